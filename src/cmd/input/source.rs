//! Opens the input that a command names: a file, or stdin for `-`.

use std::fs::File;
use std::io::{self, Read, Seek};
use std::os::fd::AsFd;
use std::path::Path;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncBufRead, AsyncRead, BufReader, ReadBuf};

use crate::output::failure::{Failure, OrFail};
use crate::output::stdio;

/// Size of the read buffer for files, in bytes.
const READ_BYTES: usize = 64 * 1024;

pub fn is_stdin(path: &Path) -> bool {
    path.as_os_str() == "-"
}

/// Reads at most `limit` bytes of the input. Ctrl-C ends the process during the read.
pub fn read(path: &Path, limit: u64) -> io::Result<Vec<u8>> {
    let source: Box<dyn Read> =
        if is_stdin(path) { Box::new(io::stdin()) } else { Box::new(File::open(path)?) };
    let mut bytes = Vec::new();
    stdio::interruptible(|| source.take(limit).read_to_end(&mut bytes))?;
    Ok(bytes)
}

/// Opens the input as a stream, for one pass.
pub fn open(path: &Path) -> Result<Box<dyn AsyncBufRead + Unpin>, Failure> {
    if is_stdin(path) {
        return Ok(Box::new(BufReader::new(tokio::io::stdin())));
    }
    let mut file = File::open(path).or_fail(|| format!("cannot read {}", path.display()))?;
    // On macOS, `/dev/stdin` keeps the position of the previous pass. A pipe cannot seek, and has only one pass.
    _ = file.rewind();
    Ok(stream(file))
}

/// Reads a file from its current position.
pub fn stream(file: File) -> Box<dyn AsyncBufRead + Unpin> {
    Box::new(BufReader::with_capacity(READ_BYTES, PlainFile(file)))
}

/// Opens a regular file for another pass, after the previous one has reached its end. The file can be stdin.
pub fn reopen(path: &Path) -> Result<Box<dyn AsyncBufRead + Unpin>, Failure> {
    if is_stdin(path) {
        // A duplicate shares the position.
        let duplicate = io::stdin().as_fd().try_clone_to_owned();
        duplicate.and_then(|fd| File::from(fd).rewind()).or_fail(|| "cannot read stdin again".to_owned())?;
    }
    open(path)
}

/// Returns the size of the input, if it is a regular file.
pub fn file_size(path: &Path) -> Option<u64> {
    std::fs::metadata(path).ok().filter(std::fs::Metadata::is_file).map(|metadata| metadata.len())
}

/// A regular file as an async source. Reads are synchronous, because that is faster than handing them to
/// another thread.
struct PlainFile(File);

impl AsyncRead for PlainFile {
    fn poll_read(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
        into: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let read = self.0.read(into.initialize_unfilled())?;
        into.advance(read);
        Poll::Ready(Ok(()))
    }
}
