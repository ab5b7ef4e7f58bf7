//! The [`Disk`] implementation for real files. The process locks the directory exclusively unless it opens it
//! as shared.

use std::fs::{File, OpenOptions, TryLockError};
use std::io;
use std::ops::Range;
use std::os::unix::fs::{FileExt, MetadataExt, OpenOptionsExt};
use std::path::{Component, Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::Mutex;
use rustix::io::Errno;

use super::removal::{self, BackgroundRemover};
use super::{Disk, DiskFile, EntryMetadata, link};

const LOCK: &str = "LOCK";
/// Zeros are written in pieces of this size.
const ZEROS_PIECE_BYTES: usize = 16 << 10;

/// A directory in the real file system.
pub struct RealDisk {
    root: PathBuf,
    /// The lock file, held while this value exists to keep other processes out. `None` if the directory is
    /// shared.
    lock: Option<File>,
    removal: BackgroundRemover,
    /// Held while a copy is made instead of a link.
    link_copy: Mutex<()>,
    lacks_links: AtomicBool,
}

impl RealDisk {
    /// Opens and locks a directory, creating it if necessary. Fails with `ResourceBusy` if another process
    /// holds the lock.
    pub fn open(root: PathBuf) -> io::Result<RealDisk> {
        std::fs::create_dir_all(&root)?;
        let mut options = private_options();
        let lock = options.create(true).truncate(false).write(true).open(root.join(LOCK))?;
        match lock.try_lock() {
            Ok(()) => Ok(RealDisk { lock: Some(lock), ..RealDisk::shared(root) }),
            Err(TryLockError::WouldBlock) => {
                let text = "the directory is in use by another process";
                Err(io::Error::new(io::ErrorKind::ResourceBusy, text))
            }
            Err(TryLockError::Error(error)) => Err(error),
        }
    }

    /// Opens a directory that other processes may read and write concurrently. The directory is created by
    /// the first call to `create_dir`. Files without write permission can still be read.
    pub fn shared(root: PathBuf) -> RealDisk {
        RealDisk {
            root,
            lock: None,
            removal: BackgroundRemover::start(),
            link_copy: Mutex::new(()),
            lacks_links: AtomicBool::new(false),
        }
    }

    fn resolve(&self, path: &Path) -> io::Result<PathBuf> {
        match path.components().all(|part| matches!(part, Component::Normal(_) | Component::CurDir)) {
            true => Ok(self.root.join(path)),
            false => {
                Err(io::Error::new(io::ErrorKind::InvalidInput, "the path points outside the directory"))
            }
        }
    }
}

/// Whether a process currently holds this directory's lock.
pub fn is_in_use(root: &Path) -> io::Result<bool> {
    match File::open(root.join(LOCK)) {
        Ok(lock) => Ok(matches!(lock.try_lock(), Err(TryLockError::WouldBlock))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(false),
        Err(error) => Err(error),
    }
}

impl Disk for RealDisk {
    fn open(&self, path: &Path, create: bool) -> io::Result<Arc<dyn DiskFile>> {
        // Other users on the machine must not be able to read keys and data.
        let mut options = private_options();
        options.read(true).write(true).create(create);
        let path = self.resolve(path)?;
        let file = match options.open(&path) {
            Err(error) if self.lock.is_none() && !create && is_write_denied(&error) => File::open(&path)?,
            file => file?,
        };
        if create {
            self.inherit_owner(&path);
        }
        Ok(Arc::new(RealFile(file)))
    }

    #[cfg(target_os = "linux")]
    fn open_direct(&self, path: &Path, create: bool) -> io::Result<Arc<dyn DiskFile>> {
        Ok(super::direct::add_to(self.open(path, create)?, &self.resolve(path)?))
    }

    fn create_new(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        Ok(Arc::new(RealFile::create_new(&self.resolve(path)?)?))
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        if self.lock.is_none() {
            create_dir_all_durably(&self.root)?;
        }
        let mut current = PathBuf::new();
        for part in path.components() {
            let parent = current.clone();
            current.push(part);
            match std::fs::create_dir(self.resolve(&current)?) {
                Ok(()) => {
                    self.inherit_owner(&self.resolve(&current)?);
                    self.sync_dir(&parent)?;
                }
                Err(error) if error.kind() == io::ErrorKind::AlreadyExists => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let entries = std::fs::read_dir(self.resolve(dir)?)?;
        let names = entries.map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
        let mut names = names.collect::<io::Result<Vec<_>>>()?;
        names.sort();
        Ok(names)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.resolve(path)?.try_exists()
    }

    fn metadata(&self, path: &Path) -> io::Result<EntryMetadata> {
        entry_metadata(&self.resolve(path)?)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let (from, to) = (self.resolve(from)?, self.resolve(to)?);
        std::fs::rename(&from, &to)?;
        // POSIX keeps both names in this case.
        if are_links_to_one_file(&from, &to) { std::fs::remove_file(from) } else { Ok(()) }
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let path = self.resolve(path)?;
        let large = removal::open_if_large(&path);
        std::fs::remove_file(path)?;
        self.free_blocks(large);
        Ok(())
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        let path = self.resolve(path)?;
        let entries = std::fs::read_dir(&path).into_iter().flatten().flatten();
        let large: Vec<File> = entries.filter_map(|entry| removal::open_if_large(&entry.path())).collect();
        match std::fs::remove_dir_all(path) {
            Err(error) if error.kind() != io::ErrorKind::NotFound => return Err(error),
            _ => self.free_blocks(large),
        }
        Ok(())
    }

    fn copy(&self, from: &Path, to: &Path) -> io::Result<()> {
        let from = RealFile(File::open(self.resolve(from)?)?);
        // Truncating the target would also destroy the contents under its other names.
        if self.exists(to)? {
            self.remove(to)?;
        }
        let to = RealFile::create_new(&self.resolve(to)?)?;
        if try_reflink(&from.0, &to.0) {
            return Ok(());
        }
        let bytes = from.len()?;
        let mut buffer = vec![0; COPY_CHUNK_BYTES];
        let mut done = 0;
        while done < bytes {
            let part = &mut buffer[..COPY_CHUNK_BYTES.min((bytes - done) as usize)];
            from.read_at(done, part)?;
            to.write_at(done, part)?;
            let end = done + part.len() as u64;
            // Write back each chunk now. If the whole copy were written back at once, at the end or whenever
            // the kernel chose, every sync of the write-ahead log would wait behind it.
            to.write_back(done..end)?;
            done = end;
        }
        Ok(())
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        match std::fs::hard_link(self.resolve(from)?, self.resolve(to)?) {
            Err(error) if is_link_unsupported(&error) => self.link_by_copy(from, to),
            linked => linked,
        }
    }

    fn lacks_links(&self) -> bool {
        self.lacks_links.load(Ordering::Relaxed)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let dir = self.resolve(dir)?;
        match &self.lock {
            Some(_) => File::open(dir)?.sync_all(),
            None => sync_if_possible(&dir),
        }
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.statvfs().map(|stats| stats.f_bavail * stats.f_frsize)
    }

    fn size_bytes(&self) -> io::Result<u64> {
        self.statvfs().map(|stats| usable_size_bytes(&stats))
    }
}

impl RealDisk {
    /// Keeps a shared directory usable for its owner after root has written to it.
    fn inherit_owner(&self, path: &Path) {
        if self.lock.is_none() && rustix::process::geteuid().is_root() {
            // Some file systems have no owners, or refuse to change them.
            _ = chown_like_parent(path);
        }
    }

    fn link_by_copy(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.lacks_links.store(true, Ordering::Relaxed);
        let _copying = self.link_copy.lock();
        link::by_copy(self, from, to, |copy| rename_to_new(&self.resolve(copy)?, &self.resolve(to)?))
    }

    /// Frees the blocks of unlinked files. The files are already removed, so nothing here can make the
    /// removal fail.
    fn free_blocks(&self, files: impl IntoIterator<Item = File>) {
        for file in files {
            self.removal.submit(file, self.free_bytes().unwrap_or(0));
        }
    }

    fn statvfs(&self) -> io::Result<rustix::fs::StatVfs> {
        Ok(rustix::fs::statvfs(&self.root)?)
    }
}

/// The used space plus the available space, which is also the base of the percentage in `df`.
fn usable_size_bytes(stats: &rustix::fs::StatVfs) -> u64 {
    (stats.f_blocks.saturating_sub(stats.f_bfree) + stats.f_bavail) * stats.f_frsize
}

/// Returns the type and metadata of the file system entry at `path`.
pub(super) fn entry_metadata(path: &Path) -> io::Result<EntryMetadata> {
    let metadata = std::fs::metadata(path)?;
    Ok(match metadata.file_type() {
        kind if kind.is_dir() => EntryMetadata::Directory,
        kind if kind.is_file() => {
            let changed_at_ms = metadata.mtime() * 1000 + metadata.mtime_nsec() / 1_000_000;
            EntryMetadata::File { bytes: metadata.len(), modified_at_ms: changed_at_ms.max(0) as u64 }
        }
        _ => EntryMetadata::Other,
    })
}

fn are_links_to_one_file(one: &Path, other: &Path) -> bool {
    let linked_file = |path: &Path| {
        let metadata = path.symlink_metadata().ok()?;
        (metadata.is_file() && metadata.nlink() > 1).then(|| (metadata.dev(), metadata.ino()))
    };
    one != other && linked_file(one).is_some_and(|file| linked_file(other) == Some(file))
}

/// Whether a link failed because the file system has no links (Linux reports `EPERM`), the names are on
/// different file systems, or the file has too many names.
fn is_link_unsupported(error: &io::Error) -> bool {
    let reasons = [Errno::PERM, Errno::OPNOTSUPP, Errno::NOTSUP, Errno::NOSYS, Errno::XDEV, Errno::MLINK];
    Errno::from_io_error(error).is_some_and(|errno| reasons.contains(&errno))
}

/// Renames a file, or fails with `AlreadyExists` if `to` exists.
fn rename_to_new(from: &Path, to: &Path) -> io::Result<()> {
    #[cfg(any(target_os = "linux", target_os = "macos"))]
    {
        use rustix::fs::{CWD, RenameFlags, renameat_with};
        match renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE) {
            Err(Errno::INVAL | Errno::NOSYS | Errno::NOTSUP) => {}
            renamed => return Ok(renamed?),
        }
    }
    // This file system has no atomic way, so a file that is created between the two calls is replaced.
    if to.try_exists()? { Err(io::ErrorKind::AlreadyExists.into()) } else { std::fs::rename(from, to) }
}

/// Uses descriptors and ignores links, because the parent's owner could point the path at another user's file.
fn chown_like_parent(path: &Path) -> io::Result<()> {
    use rustix::fs::{Mode, OFlags, openat};
    let Some((parent, name)) = path.parent().zip(path.file_name()) else { return Ok(()) };
    let parent = File::open(parent)?;
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let entry = File::from(openat(&parent, name, flags, Mode::empty())?);
    let wanted = parent.metadata()?;
    let found = entry.metadata()?;
    if found.uid() != wanted.uid() && (found.is_dir() || found.nlink() == 1 && found.size() == 0) {
        std::os::unix::fs::fchown(&entry, Some(wanted.uid()), Some(wanted.gid()))?;
    }
    Ok(())
}

fn is_write_denied(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem)
}

/// Makes a directory's entries durable. Some network file systems do not support syncing a directory; they
/// are responsible for durability themselves.
fn sync_if_possible(dir: &Path) -> io::Result<()> {
    match File::open(dir)?.sync_all() {
        Err(error) if matches!(error.kind(), io::ErrorKind::InvalidInput | io::ErrorKind::Unsupported) => {
            Ok(())
        }
        synced => synced,
    }
}

/// Durably creates a directory and its parents. Succeeds if the directory already exists.
fn create_dir_all_durably(path: &Path) -> io::Result<()> {
    if path.is_dir() {
        return Ok(());
    }
    let parent =
        path.parent().map(|parent| if parent.as_os_str().is_empty() { Path::new(".") } else { parent });
    parent.map_or(Ok(()), create_dir_all_durably)?;
    match std::fs::create_dir(path) {
        Ok(()) => parent.map_or(Ok(()), sync_if_possible),
        // Another process or thread created it first.
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists && path.is_dir() => Ok(()),
        Err(error) => Err(error),
    }
}

/// Returns options that create files readable only by their owner.
fn private_options() -> OpenOptions {
    let mut options = OpenOptions::new();
    options.mode(0o600);
    options
}

/// Makes `to` a copy-on-write clone (reflink) of `from` if the file system supports it (XFS, Btrfs). Returns
/// whether it succeeded.
#[cfg(target_os = "linux")]
fn try_reflink(from: &File, to: &File) -> bool {
    rustix::fs::ioctl_ficlone(to, from).is_ok()
}

#[cfg(not(target_os = "linux"))]
fn try_reflink(_: &File, _: &File) -> bool {
    false
}

/// Size of the chunks in which a copy is written to the device, in bytes.
const COPY_CHUNK_BYTES: usize = 1 << 20;

pub(super) struct RealFile(pub(super) File);

/// Repeats a read once after `EIO`. Callers take that error for damage, but a cable or a network volume can cause it too.
fn read_with_retry(mut read: impl FnMut() -> io::Result<()>) -> io::Result<()> {
    match read() {
        Err(error) if Errno::from_io_error(&error) == Some(Errno::IO) => read(),
        result => result,
    }
}

impl RealFile {
    fn create_new(path: &Path) -> io::Result<RealFile> {
        private_options().read(true).write(true).create_new(true).open(path).map(RealFile)
    }
}

/// Starts the writeback of a byte range, and waits as `wait_flags` say.
#[cfg(target_os = "linux")]
fn sync_range(
    file: &impl std::os::fd::AsRawFd,
    bytes: Range<u64>,
    wait_flags: libc::c_uint,
) -> io::Result<()> {
    let (start, len) = (bytes.start as i64, (bytes.end - bytes.start) as i64);
    // SAFETY: the descriptor is open, and no pointers are passed.
    match unsafe {
        libc::sync_file_range(file.as_raw_fd(), start, len, libc::SYNC_FILE_RANGE_WRITE | wait_flags)
    } {
        0 => Ok(()),
        _ => Err(io::Error::last_os_error()),
    }
}

impl DiskFile for RealFile {
    fn len(&self) -> io::Result<u64> {
        self.0.metadata().map(|metadata| metadata.len())
    }

    fn allocated_bytes(&self) -> io::Result<u64> {
        self.0.metadata().map(|metadata| std::os::unix::fs::MetadataExt::blocks(&metadata) * 512)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        read_with_retry(|| self.0.read_exact_at(buffer, offset))
    }

    #[cfg(target_os = "linux")]
    fn try_read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        use rustix::io::{ReadWriteFlags, preadv2};
        // The kernel takes the largest offset to mean the descriptor's position.
        if offset == u64::MAX {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        let len = buffer.len();
        match preadv2(&self.0, &mut [io::IoSliceMut::new(buffer)], offset, ReadWriteFlags::NOWAIT) {
            Ok(read) if read == len => Ok(()),
            // A short read can mean the end of the file or of its cached part, and an error can mean that the
            // kernel or the file system lacks the flag. The blocking read tells these apart from real errors.
            _ => Err(io::ErrorKind::WouldBlock.into()),
        }
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.0.write_all_at(bytes, offset)
    }

    /// Linux sizes a folio of the page cache by the write that creates it, and a later write dirties the whole folio.
    /// After zeros in pieces of 1 MiB, synced writes of 30 KB were accounted at 36 times their size.
    fn write_zeros(&self, offset: u64, bytes: usize) -> io::Result<()> {
        let zeros = [0; ZEROS_PIECE_BYTES];
        let write =
            |at: usize| self.write_at(offset + at as u64, &zeros[..ZEROS_PIECE_BYTES.min(bytes - at)]);
        (0..bytes).step_by(ZEROS_PIECE_BYTES).try_for_each(write)
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.0.set_len(len)
    }

    #[cfg(target_os = "linux")]
    fn reserve(&self, len: u64) -> io::Result<bool> {
        use rustix::fs::{FallocateFlags, fallocate};
        match fallocate(&self.0, FallocateFlags::empty(), 0, len) {
            Ok(()) => Ok(true),
            Err(Errno::OPNOTSUPP | Errno::NOSYS) => Ok(false),
            Err(error) => Err(error.into()),
        }
    }

    #[cfg(target_os = "linux")]
    fn write_back(&self, bytes: Range<u64>) -> io::Result<()> {
        sync_range(&self.0, bytes, libc::SYNC_FILE_RANGE_WAIT_BEFORE | libc::SYNC_FILE_RANGE_WAIT_AFTER)
    }

    #[cfg(target_os = "linux")]
    fn start_write_back(&self, bytes: Range<u64>) -> io::Result<()> {
        sync_range(&self.0, bytes, 0)
    }

    #[cfg(target_os = "linux")]
    fn drop_cache(&self, bytes: Range<u64>) {
        use rustix::fs::{Advice, fadvise};
        if let Some(len) = std::num::NonZeroU64::new(bytes.end - bytes.start) {
            // After an error, the next read merely uses the cache.
            let _ = fadvise(&self.0, bytes.start, Some(len), Advice::DontNeed);
        }
    }

    #[cfg(target_os = "linux")]
    fn prefetch(&self, bytes: Range<u64>) {
        use rustix::fs::{Advice, fadvise};
        if let Some(len) = std::num::NonZeroU64::new(bytes.end - bytes.start) {
            // After an error, the read merely waits for the device.
            let _ = fadvise(&self.0, bytes.start, Some(len), Advice::WillNeed);
        }
    }

    fn sync_data(&self) -> io::Result<()> {
        self.0.sync_data()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::conformance;

    #[test]
    fn a_read_survives_one_io_error() {
        let read = |errors: &[Errno]| {
            let mut errors = errors.iter();
            read_with_retry(|| errors.next().map_or(Ok(()), |errno| Err((*errno).into()))).is_ok()
        };
        assert!(read(&[Errno::IO]) && !read(&[Errno::IO; 2]) && !read(&[Errno::BADF]));
    }

    #[test]
    fn real_disk_conforms() {
        let dir = tempfile::tempdir().unwrap();
        conformance::check(&RealDisk::open(dir.path().to_owned()).unwrap(), Path::new("")).unwrap();
    }

    #[test]
    fn zeros_cover_exactly_their_range() {
        let dir = tempfile::tempdir().unwrap();
        let file = RealDisk::open(dir.path().to_owned()).unwrap().open(Path::new("a"), true).unwrap();
        let bytes = 2 * ZEROS_PIECE_BYTES + 7;
        file.write_at(0, &vec![1; bytes + 6]).unwrap();
        file.write_zeros(3, bytes).unwrap();
        assert!(
            std::fs::read(dir.path().join("a")).unwrap() == [&[1; 3][..], &vec![0; bytes], &[1; 3]].concat()
        );
    }

    #[test]
    fn link_shares_the_file_and_its_substitute_replaces_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::open(dir.path().to_owned()).unwrap();
        let [original, link, copy] = ["original", "link", "copy"].map(|name| dir.path().join(name));
        std::fs::write(&original, "data").unwrap();
        disk.link(Path::new("original"), Path::new("link")).unwrap();
        disk.link_by_copy(Path::new("original"), Path::new("copy")).unwrap();
        assert!(are_links_to_one_file(&original, &link) && !are_links_to_one_file(&original, &copy));
        assert_eq!(std::fs::read(&copy).unwrap(), b"data");
        assert_eq!(rename_to_new(&copy, &link).unwrap_err().kind(), io::ErrorKind::AlreadyExists);
        assert_eq!(disk.list(Path::new("")).unwrap(), [LOCK, "copy", "link", "original"]);
    }

    #[test]
    #[cfg(target_os = "linux")]
    fn nonblocking_read_succeeds_if_the_kernel_supports_it() {
        use rustix::io::{ReadWriteFlags, preadv2};
        let (file, data) = (RealFile(tempfile::tempfile().unwrap()), [7; 2000]);
        file.write_at(0, &data).unwrap();
        let probe = preadv2(&file.0, &mut [io::IoSliceMut::new(&mut [0])], 0, ReadWriteFlags::NOWAIT);
        assert_eq!(conformance::check_reads(&file, &data).unwrap() > 0, probe.is_ok());
        assert!(file.try_read_at(u64::MAX, &mut [0]).is_err());
    }

    #[test]
    fn directory_is_locked_and_paths_cannot_escape() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::open(dir.path().join("data")).unwrap();
        let second = RealDisk::open(dir.path().join("data")).map(|_| ()).unwrap_err();
        assert_eq!(second.kind(), io::ErrorKind::ResourceBusy);
        assert!(disk.open(Path::new("../x"), true).is_err());
        assert!(disk.open(Path::new("/x"), true).is_err());
        drop(disk);
        RealDisk::open(dir.path().join("data")).unwrap();
    }

    #[test]
    fn shared_directory_shows_writes_of_other_handles() {
        let dir = tempfile::tempdir().unwrap();
        let root = dir.path().join("not/yet/there");
        let (one, other) = (RealDisk::shared(root.clone()), RealDisk::shared(root.clone()));
        assert_eq!(one.list(Path::new("")).unwrap_err().kind(), io::ErrorKind::NotFound);
        assert!(!root.exists(), "reading must not create the directory");
        one.create_dir(Path::new("a")).unwrap();
        one.open(Path::new("a/b"), true).unwrap().write_at(0, b"x").unwrap();
        assert_eq!(other.metadata(Path::new("a")).unwrap(), EntryMetadata::Directory);
        let EntryMetadata::File { bytes: 1, modified_at_ms: changed_at_ms } =
            other.metadata(Path::new("a/b")).unwrap()
        else {
            panic!("expected a file of one byte");
        };
        let modified = std::fs::metadata(root.join("a/b")).unwrap().modified().unwrap();
        let since = modified.duration_since(std::time::UNIX_EPOCH).unwrap();
        assert_eq!(u128::from(changed_at_ms), since.as_millis());
        assert_eq!(other.list(Path::new("")).unwrap(), ["a"], "there is no lock");
    }

    #[test]
    fn created_files_are_private_to_the_owner() {
        use std::os::unix::fs::PermissionsExt;
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::open(dir.path().to_owned()).unwrap();
        disk.open(Path::new("a"), true).unwrap().write_at(0, b"x").unwrap();
        disk.copy(Path::new("a"), Path::new("b")).unwrap();
        disk.create_new(Path::new("c")).unwrap();
        for name in ["a", "b", "c", LOCK] {
            let mode = std::fs::metadata(dir.path().join(name)).unwrap().permissions().mode();
            assert_eq!(mode & 0o777, 0o600, "{name}");
        }
    }

    #[test]
    fn reserved_blocks_are_not_part_of_the_size() {
        let dir = tempfile::tempdir().unwrap();
        let mut stats = rustix::fs::statvfs(dir.path()).unwrap();
        stats.f_frsize = 4096;
        stats.f_blocks = 252;
        stats.f_bfree = 252 - 58;
        stats.f_bavail = 34;
        assert_eq!(usable_size_bytes(&stats), (58 + 34) * 4096);
    }

    #[test]
    fn positional_writes_copies_and_removals_work() {
        let dir = tempfile::tempdir().unwrap();
        let disk = RealDisk::open(dir.path().to_owned()).unwrap();
        disk.create_dir(Path::new("a/b")).unwrap();
        let file = disk.open(Path::new("a/b/c"), true).unwrap();
        file.write_at(5, b"xy").unwrap();
        let mut bytes = [1; 7];
        file.read_at(0, &mut bytes).unwrap();
        assert_eq!(&bytes, b"\0\0\0\0\0xy");
        assert_eq!(file.read_at(6, &mut bytes).unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        disk.copy(Path::new("a/b/c"), Path::new("a/b/d")).unwrap();
        assert_eq!(disk.list(Path::new("a/b")).unwrap(), ["c", "d"]);
        disk.remove_dir(Path::new("a")).unwrap();
        assert!(!disk.exists(Path::new("a/b/c")).unwrap());
        assert!(disk.free_bytes().unwrap() > 0 && disk.size_bytes().unwrap() >= disk.free_bytes().unwrap());
    }
}
