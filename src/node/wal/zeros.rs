//! Preallocation of zero-filled files for segments. Overwriting a file costs half as much as growing it.

use std::io;
use std::path::Path;

use nodenomad_machine::disk::{Disk, DiskFile};

/// Bytes written per call.
const CHUNK_BYTES: u64 = 1 << 20;

/// Creates a zero-filled file. On return its contents are durable, but its directory entry is not.
pub fn create(disk: &dyn Disk, path: &Path, bytes: u64) -> io::Result<()> {
    let file = disk.open_direct(path, true)?;
    let mut at = 0;
    while at < bytes {
        at += fill_chunk(&*file, at, bytes)?;
    }
    file.sync_data()
}

/// Like [`create`], but allocates the space without writing zeros. This is immediate, but the first write to
/// each block costs as much as growing a file. Fails with `Unsupported` if the file system cannot do this.
pub fn reserve(disk: &dyn Disk, path: &Path, bytes: u64) -> io::Result<()> {
    let file = disk.open(path, true)?;
    match file.reserve(bytes)? {
        true => file.sync_data(),
        false => Err(io::ErrorKind::Unsupported.into()),
    }
}

/// Writes one chunk of zeros at offset `at` of a file of `bytes` bytes. Returns the length of the chunk.
pub fn fill_chunk(file: &dyn DiskFile, at: u64, bytes: u64) -> io::Result<u64> {
    let chunk = CHUNK_BYTES.min(bytes - at);
    file.write_zeros(at, chunk as usize)?;
    Ok(chunk)
}
