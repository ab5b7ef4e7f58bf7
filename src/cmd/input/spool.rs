//! Input that is read several times. Standard input and pipes are first copied to a temporary file.

use std::fs::File;
use std::io::{self, BufRead, BufWriter, Read, Seek, Write};
use std::path::Path;

use tokio::io::{AsyncBufRead, AsyncBufReadExt};
use tokio::task::coop::consume_budget;

use super::detect::begins_json;
use super::source::{self, file_size, is_stdin};
use crate::output::failure::{Failure, OrFail};

/// A JSON array whose first line is at least this long is divided into lines.
const LONG_LINE_BYTES: usize = 1 << 20;

/// An open regular file. Its streams share one position, so only the latest may be read.
pub struct Spool {
    file: File,
    size: u64,
}

impl Spool {
    pub async fn open(path: &Path) -> Result<Spool, Failure> {
        let what = || format!("cannot read {}", path.display());
        if let Some(size) = file_size(path).filter(|_| !is_stdin(path)) {
            return Ok(Spool { file: File::open(path).or_fail(what)?, size });
        }
        Spool::copy(source::open(path)?, what, |chunk, to| to.write_all(chunk)).await
    }

    pub fn size(&self) -> u64 {
        self.size
    }

    /// Starts another pass over the input.
    pub fn stream(&self) -> Result<Box<dyn AsyncBufRead + Unpin>, Failure> {
        self.rewound().map(source::stream).or_fail(cannot_read)
    }

    /// If the input is a JSON array on one long line, returns a copy that has a line for each item. Readers hold a
    /// whole line in memory.
    pub async fn with_array_in_lines(&self) -> Result<Option<Spool>, Failure> {
        let mut line = Vec::new();
        let start = self.rewound().or_fail(cannot_read)?.take(LONG_LINE_BYTES as u64);
        io::BufReader::new(start).read_until(b'\n', &mut line).or_fail(cannot_read)?;
        let text = line.strip_prefix(b"\xef\xbb\xbf").unwrap_or(&line).trim_ascii_start();
        if line.len() < LONG_LINE_BYTES
            || line.contains(&b'\r')
            || !text.starts_with(b"[")
            || !begins_json(text)
        {
            return Ok(None);
        }
        let mut depth = 0_usize;
        let mut in_string = false;
        let mut is_escaped = false;
        let divide = |chunk: &[u8], to: &mut BufWriter<File>| {
            chunk.iter().try_for_each(|&byte| {
                in_string ^= byte == b'"' && !is_escaped;
                is_escaped = byte == b'\\' && !is_escaped;
                match byte {
                    b'[' | b'{' if !in_string => depth += 1,
                    b']' | b'}' if !in_string => depth = depth.saturating_sub(1),
                    b',' if !in_string && depth == 1 => return to.write_all(b",\n"),
                    _ => {}
                }
                to.write_all(&[byte])
            })
        };
        Spool::copy(self.stream()?, cannot_read, divide).await.map(Some)
    }

    async fn copy(
        mut from: Box<dyn AsyncBufRead + Unpin>,
        what: impl Fn() -> String,
        mut write: impl FnMut(&[u8], &mut BufWriter<File>) -> io::Result<()>,
    ) -> Result<Spool, Failure> {
        let mut to = BufWriter::new(tempfile::tempfile().map_err(temporary_failure)?);
        loop {
            let chunk = from.fill_buf().await.or_fail(&what)?;
            let length = chunk.len();
            if length == 0 {
                let size = to.stream_position().map_err(temporary_failure)?;
                let file = to.into_inner().map_err(|error| temporary_failure(error.into_error()))?;
                return Ok(Spool { file, size });
            }
            write(chunk, &mut to).map_err(temporary_failure)?;
            from.consume(length);
            consume_budget().await;
        }
    }

    fn rewound(&self) -> io::Result<File> {
        let mut file = self.file.try_clone()?;
        file.rewind()?;
        Ok(file)
    }
}

fn cannot_read() -> String {
    "cannot read the input".to_owned()
}

pub fn temporary_failure(error: io::Error) -> Failure {
    Failure::from_io(format!("cannot use a temporary file in {}", std::env::temp_dir().display()), &error)
        .hint("set TMPDIR to a writable folder with free space")
}
