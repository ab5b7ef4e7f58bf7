//! Atomic replacement of private files that belong to a user or a node.
//!
//! A reader sees either the old file or the new file, even after a power failure. A file may contain a key,
//! so only its owner can read it from the moment it is created. Reads have a size limit. Files are not
//! locked.

use std::fs::{DirBuilder, File, OpenOptions};
use std::io::{self, Read, Write};
use std::os::unix::fs::{DirBuilderExt, OpenOptionsExt};
use std::path::{Path, PathBuf};

use nodenomad_model::requests::text;

/// Maximum size of a file to read, in bytes. A context with three PEM blocks is about a tenth of this size.
pub const FILE_MAX_BYTES: u64 = 64 * 1024;

/// A private file under a temporary name. Dropping it before the rename removes it.
pub struct PartialFile {
    path: PathBuf,
    /// Open for writing.
    pub file: File,
}

impl PartialFile {
    /// Fails if `path` exists.
    pub fn create(path: PathBuf) -> io::Result<PartialFile> {
        let file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&path)?;
        Ok(PartialFile { path, file })
    }

    /// Durably replaces `destination`, which must be in the same folder.
    pub fn rename_to(mut self, destination: &Path) -> io::Result<()> {
        self.file.sync_all()?;
        std::fs::rename(&self.path, destination)?;
        self.path = PathBuf::new(); // Another writer can now take the temporary name.
        File::open(destination.with_file_name("."))?.sync_all()
    }
}

impl Drop for PartialFile {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.path);
    }
}

/// Atomically replaces `path` with a file that only its owner can access.
pub fn write(path: &Path, bytes: &[u8]) -> io::Result<()> {
    let name = path.file_name().ok_or(io::ErrorKind::InvalidInput)?;
    let temporary = path.with_file_name(format!(".{}.{}.new", name.to_string_lossy(), std::process::id()));
    // A crashed process with the same process ID may have left this file behind.
    let _ = std::fs::remove_file(&temporary);
    let mut partial = PartialFile::create(temporary)?;
    partial.file.write_all(bytes)?;
    partial.rename_to(path)
}

/// Creates an empty file that only its owner can access. Returns `false` if the file already exists.
pub fn reserve(path: &Path) -> io::Result<bool> {
    match OpenOptions::new().write(true).create_new(true).mode(0o600).open(path) {
        Ok(_) => Ok(true),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => Ok(false),
        Err(error) => Err(error),
    }
}

/// Reads a text file of at most [`FILE_MAX_BYTES`] that a user may have edited; see [`text::to_string`].
pub fn read(path: &Path) -> io::Result<String> {
    text::to_string(&read_bytes(path, FILE_MAX_BYTES)?).map_err(invalid)
}

/// Reads a UTF-8 file of at most `max_bytes`, without normalizing it.
pub fn read_up_to(path: &Path, max_bytes: u64) -> io::Result<String> {
    String::from_utf8(read_bytes(path, max_bytes)?).map_err(invalid)
}

fn read_bytes(path: &Path, max_bytes: u64) -> io::Result<Vec<u8>> {
    let mut bytes = Vec::new();
    let read = File::open(path)?.take(max_bytes + 1).read_to_end(&mut bytes)?;
    match read as u64 > max_bytes {
        true => Err(io::Error::other(format!("the file is larger than the limit of {max_bytes} bytes"))),
        false => Ok(bytes),
    }
}

fn invalid(error: impl std::error::Error + Send + Sync + 'static) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

/// Creates a directory and its missing parents, accessible only to their owner.
pub fn make_folder(path: &Path) -> io::Result<()> {
    DirBuilder::new().recursive(true).mode(0o700).create(path)
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::os::unix::fs::PermissionsExt;

    #[test]
    fn write_replaces_the_file_and_makes_it_private() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a.toml");
        std::fs::write(&path, "old").unwrap();
        write(&path, b"new").unwrap();
        assert_eq!(read(&path).unwrap(), "new");
        assert_eq!(std::fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
        assert_eq!(std::fs::read_dir(folder.path()).unwrap().count(), 1);
    }

    #[test]
    fn oversized_file_is_rejected() {
        let folder = tempfile::tempdir().unwrap();
        let path = folder.path().join("a.toml");
        std::fs::write(&path, vec![b'x'; FILE_MAX_BYTES as usize + 1]).unwrap();
        assert!(read(&path).is_err());
    }
}
