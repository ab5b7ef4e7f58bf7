//! The file system abstraction: a directory tree of files with explicit syncs.
//!
//! The write-ahead log and the shard files use only this interface. It has three implementations: real files
//! ([`real`]), a copy-on-write overlay that leaves real files unmodified ([`overlay`]), and a simulated disk
//! ([`sim`]) that loses unsynced data on a power cut. [`encrypted`] adds encryption to any of them.
//!
//! Durability assumptions: a write is durable once `sync_data` has returned without error. A directory change
//! (creation, link, rename, removal) is durable once `sync_dir` on that directory has returned without error. After
//! a power cut, unsynced data may be complete, partial or missing. After a failed sync the contents of the
//! disk are unknown, so callers stop instead of retrying.
//!
//! A file can have several names: after [`Disk::link`], and after a power cut during a rename. To start a file
//! afresh, remove its name instead of truncating it.
//!
//! ## Invariants and what guards each
//!
//! - The simulated disk can lose unsynced data, and handles from before a power cut have no effect: guarded
//!   by `sim::tests::only_synced_data_is_guaranteed_to_survive`.
//! - A directory has one owner unless it is opened as shared, and no path can escape it: guarded by
//!   `real::tests::directory_is_locked_and_paths_cannot_escape`.
//! - An open file stays readable after it is removed: guarded by
//!   `removal::tests::open_file_stays_readable_after_removal`.
//! - Creating a link or a new file never replaces a name, and removing or replacing one name leaves the others
//!   intact: guarded by the assertions in `conformance::check_links` and in `conformance::check_creation`.
//! - After a power cut, a link to a synced file is complete or missing, even if it had to be copied: guarded by
//!   `sim::tests::link_is_complete_or_missing_after_a_power_cut`.
//! - A direct write changes no other bytes, and later reads see it: guarded by
//!   `direct::tests::aligned_and_unaligned_writes_change_only_their_own_bytes`,
//!   `direct::tests::readahead_during_a_write_leaves_no_stale_page`.

mod removal;
mod link;
#[cfg(target_os = "linux")]
mod direct;
pub mod real;
pub mod overlay;
pub mod sim;
pub mod encrypted;
pub mod conformance;

use std::io;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;

/// Whether the error means that the disk is full or a quota is exceeded.
pub fn is_out_of_space(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Whether the error means that this process, or the whole machine, has reached its limit of open files.
pub fn is_out_of_descriptors(error: &io::Error) -> bool {
    matches!(error.raw_os_error(), Some(libc::EMFILE | libc::ENFILE))
}

/// The error for a file that only a newer version of the program can read. The file is not corrupt and must
/// be left unchanged.
#[derive(Clone, Copy, Debug, thiserror::Error)]
#[error("the file was written by a newer version of nomad, in a format that this version does not support")]
struct NewerFormat;

/// Creates the error for a file whose format version is newer than all supported versions.
pub fn newer_format_error() -> io::Error {
    io::Error::other(NewerFormat)
}

/// Whether the error means that a file's format version is too new.
pub fn is_newer_format(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|why| why.is::<NewerFormat>())
}

/// The type and metadata of a directory entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryMetadata {
    Directory,
    File {
        bytes: u64,
        /// Modification time in milliseconds since the Unix epoch, according to the clock of the machine that
        /// stores the file.
        modified_at_ms: u64,
    },
    /// A socket, a pipe or a device.
    Other,
}

/// A directory tree. Paths are relative to its root.
pub trait Disk: Send + Sync + 'static {
    /// Opens a file for reading and writing. With `create`, a missing file is created; its directory must
    /// exist.
    fn open(&self, path: &Path, create: bool) -> io::Result<Arc<dyn DiskFile>>;

    /// Like [`Disk::open`], for a file whose writes are each synced at once. Writes of whole sectors may then bypass
    /// the page cache.
    fn open_direct(&self, path: &Path, create: bool) -> io::Result<Arc<dyn DiskFile>> {
        self.open(path, create)
    }

    /// Creates an empty file and opens it. Fails with `AlreadyExists` if the name is taken.
    fn create_new(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>>;

    /// Creates a directory and its parents. Succeeds if the directory already exists.
    fn create_dir(&self, path: &Path) -> io::Result<()>;

    /// Returns the sorted names of a directory's entries.
    fn list(&self, dir: &Path) -> io::Result<Vec<String>>;

    fn exists(&self, path: &Path) -> io::Result<bool>;

    /// Returns the type and metadata of the entry at `path` without opening it.
    fn metadata(&self, path: &Path) -> io::Result<EntryMetadata>;

    /// Atomically renames a file, replacing any existing file at `to`.
    fn rename(&self, from: &Path, to: &Path) -> io::Result<()>;

    fn remove(&self, path: &Path) -> io::Result<()>;

    /// Removes a directory and its contents. Succeeds if the directory does not exist.
    fn remove_dir(&self, path: &Path) -> io::Result<()>;

    /// Makes an independent copy of a file's current contents, replacing `to`. The copy is not synced.
    /// Other names of the replaced file keep their contents.
    fn copy(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Gives a file the additional name `to` (a hard link). Fails with `AlreadyExists` if that name is taken.
    ///
    /// Sync the file first, and do not change it afterwards: where the file system has no links, `to` is a
    /// copy. A crash can then leave a temporary file next to `to`, whose name ends in `.copy`.
    fn link(&self, from: &Path, to: &Path) -> io::Result<()>;

    /// Whether [`Disk::link`] is known to copy. A disk may find that out only at its first link.
    fn lacks_links(&self) -> bool {
        false
    }

    /// Makes the directory entries of `dir` durable.
    fn sync_dir(&self, dir: &Path) -> io::Result<()>;

    /// Available space, in bytes.
    fn free_bytes(&self) -> io::Result<u64>;

    /// Used plus available space, in bytes. Blocks that the file system reserves, for example for root, are neither.
    fn size_bytes(&self) -> io::Result<u64>;

    /// The disk that holds `wal/`, if that is a separate one with its own free space.
    fn log_disk(&self) -> Option<Arc<dyn Disk>> {
        None
    }
}

/// An open file. All access is positional, so the handle can be shared.
pub trait DiskFile: Send + Sync + 'static {
    fn len(&self) -> io::Result<u64>;

    fn is_empty(&self) -> io::Result<bool> {
        self.len().map(|len| len == 0)
    }

    /// The disk space that the file occupies, which is less than its length if it has holes.
    fn allocated_bytes(&self) -> io::Result<u64> {
        self.len()
    }

    /// Fills `buffer` starting at `offset`. Fails with `UnexpectedEof` if the file is too short.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()>;

    /// Like [`DiskFile::read_at`], but fails with `WouldBlock` instead of waiting for the device. The contents
    /// of `buffer` are then unspecified. Repeat the read with `read_at` on a thread that may block, because a
    /// disk that cannot tell what is cached refuses every attempt.
    fn try_read_at(&self, _offset: u64, _buffer: &mut [u8]) -> io::Result<()> {
        Err(io::ErrorKind::WouldBlock.into())
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()>;

    /// Writes zeros that small, synced writes will later replace.
    fn write_zeros(&self, offset: u64, bytes: usize) -> io::Result<()> {
        self.write_at(offset, &vec![0; bytes])
    }

    /// Truncates the file or extends it with zeros.
    fn set_len(&self, len: u64) -> io::Result<()>;

    /// Extends the file by allocating space that reads as zeros, without writing them (`fallocate`). Returns
    /// false and changes nothing if the file system does not support this.
    fn reserve(&self, _len: u64) -> io::Result<bool> {
        Ok(false)
    }

    /// Starts writeback of this byte range and waits until the device has accepted it. This leaves less work
    /// for the next sync and shortens the syncs of other files. It gives no durability guarantee and may do
    /// nothing.
    fn write_back(&self, _bytes: Range<u64>) -> io::Result<()> {
        Ok(())
    }

    /// Like [`DiskFile::write_back`], but does not wait for the device.
    fn start_write_back(&self, _bytes: Range<u64>) -> io::Result<()> {
        Ok(())
    }

    /// Asks the operating system to drop the clean pages of this byte range from its cache, so that the next read
    /// reaches the device. It may do nothing.
    fn drop_cache(&self, _bytes: Range<u64>) {}

    /// Asks the operating system to start reading this byte range into its cache, so that the device can serve many
    /// ranges in parallel. It may do nothing.
    fn prefetch(&self, _bytes: Range<u64>) {}

    /// Makes the file's contents and length durable.
    fn sync_data(&self) -> io::Result<()>;
}
