//! One directory tree over up to three disks: unencrypted files, the log, and everything else.

use std::io;
use std::path::Path;
use std::sync::Arc;

use crate::disk::{Disk, DiskFile, EntryMetadata};

/// The directory of the write-ahead log, in the data directory or in a log directory.
pub const WAL: &str = "wal";
/// The files that are read without a key, and their temporary names. They hold no user data. Every other
/// file is encrypted, so a new kind of file is protected by default.
const UNENCRYPTED: [&str; 6] =
    ["member.json", "member.new", "node.json", "node.new", "http-address", "http-address.new"];

pub struct RoutedDisk {
    /// The data directory as it is stored.
    pub stored: Arc<dyn Disk>,
    /// The data directory, through the encryption if there is any.
    pub data: Arc<dyn Disk>,
    /// The separate log directory, through the encryption if there is any.
    pub log: Option<Arc<dyn Disk>>,
}

impl RoutedDisk {
    fn route(&self, path: &Path) -> &Arc<dyn Disk> {
        match &self.log {
            Some(log) if path.starts_with(WAL) => log,
            _ if UNENCRYPTED.iter().any(|name| path == Path::new(name)) => &self.stored,
            _ => &self.data,
        }
    }

    fn route_both(&self, from: &Path, to: &Path) -> io::Result<&Arc<dyn Disk>> {
        match Arc::ptr_eq(self.route(from), self.route(to)) {
            true => Ok(self.route(from)),
            false => Err(io::ErrorKind::CrossesDevices.into()),
        }
    }
}

impl Disk for RoutedDisk {
    fn open(&self, path: &Path, create: bool) -> io::Result<Arc<dyn DiskFile>> {
        self.route(path).open(path, create)
    }

    fn open_direct(&self, path: &Path, create: bool) -> io::Result<Arc<dyn DiskFile>> {
        self.route(path).open_direct(path, create)
    }

    fn create_new(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.route(path).create_new(path)
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.route(path).create_dir(path)
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let mut names = self.route(dir).list(dir)?;
        if let Some(log) = self.log.as_ref().filter(|_| dir == Path::new("")) {
            names.retain(|name| name != WAL);
            names.extend(log.exists(Path::new(WAL))?.then(|| WAL.to_owned()));
            names.sort();
        }
        Ok(names)
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        self.route(path).exists(path)
    }

    fn metadata(&self, path: &Path) -> io::Result<EntryMetadata> {
        self.route(path).metadata(path)
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.route_both(from, to)?.rename(from, to)
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.route(path).remove(path)
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.route(path).remove_dir(path)
    }

    fn copy(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.route_both(from, to)?.copy(from, to)
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.route_both(from, to)?.link(from, to)
    }

    fn lacks_links(&self) -> bool {
        self.data.lacks_links()
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.route(dir).sync_dir(dir)
    }

    fn free_bytes(&self) -> io::Result<u64> {
        self.data.free_bytes()
    }

    fn size_bytes(&self) -> io::Result<u64> {
        self.data.size_bytes()
    }

    fn log_disk(&self) -> Option<Arc<dyn Disk>> {
        self.log.clone()
    }
}
