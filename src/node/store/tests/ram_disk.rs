//! An in-memory disk for tests, which can fail after a given number of operations and simulate power loss.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use crate::RUN_SUFFIX;
use nodenomad_machine::disk::{Disk, DiskFile, EntryMetadata, conformance};
use nodenomad_net::rng::Rng;

const SECTOR_BYTES: usize = 512;

/// An in-memory disk. Clones share the same contents.
#[derive(Clone, Default)]
pub struct RamDisk {
    names: Arc<Mutex<Names>>,
    faults: Arc<Mutex<Faults>>,
}

/// The kind of a modifying operation.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Access {
    /// Creates or writes a run file.
    RunWrite,
    Sync,
    Other,
}

#[derive(Default)]
struct Faults {
    /// The number of modifying operations that succeed before one fails.
    operations_left: Option<u64>,
    /// If set, only one operation fails, with this error number. Otherwise all later ones fail too.
    transient: Option<i32>,
    /// The first operation that failed.
    refused: Option<Access>,
    is_full: bool,
    free_bytes: Option<u64>,
    is_uncached: bool,
    read_bytes: usize,
}

#[derive(Default)]
struct Names {
    now: BTreeMap<PathBuf, Arc<Mutex<Content>>>,
    synced: BTreeMap<PathBuf, Arc<Mutex<Content>>>,
}

#[derive(Clone, Default)]
struct Content {
    now: Vec<u8>,
    synced: Vec<u8>,
    pending: Vec<Change>,
}

#[derive(Clone)]
enum Change {
    Write(usize, Vec<u8>),
    Length(usize),
}

struct RamFile {
    content: Arc<Mutex<Content>>,
    faults: Arc<Mutex<Faults>>,
    writes: Access,
}

impl RamDisk {
    /// Makes the disk fail after `changes` more modifying operations.
    pub fn fail_after(&self, changes: u64) {
        *self.faults.lock() = Faults { operations_left: Some(changes), ..Faults::default() };
    }

    /// Makes only the operation after `changes` more modifying operations fail, with this error number.
    pub fn fail_once_after(&self, changes: u64, errno: i32) {
        *self.faults.lock() =
            Faults { operations_left: Some(changes), transient: Some(errno), ..Faults::default() };
    }

    /// Refuses new files and any growth of a file.
    pub fn fill(&self) {
        self.faults.lock().is_full = true;
    }

    /// Sets the free space that the disk reports. It does not limit any write.
    pub fn report_free_bytes(&self, bytes: u64) {
        self.faults.lock().free_bytes = Some(bytes);
    }

    /// Makes every nonblocking read miss the operating system's cache.
    pub fn evict_cache(&self) {
        self.faults.lock().is_uncached = true;
    }

    /// The bytes that were read since the last call.
    pub fn take_read_bytes(&self) -> usize {
        std::mem::take(&mut self.faults.lock().read_bytes)
    }

    /// Ends all faults. Returns the operation at which the disk began to fail, if it did.
    pub fn repair(&self) -> Option<Access> {
        std::mem::take(&mut *self.faults.lock()).refused
    }

    /// Returns the disk after a power loss: all synced data, and a random part of the unsynced data. Of the unsynced
    /// changes to directories, all, none or some survive.
    pub fn cut_power(&self, seed: u64) -> RamDisk {
        let rng = Rng::from_seed(seed);
        let names = self.names.lock();
        let surviving_halves = rng.between(0, 3);
        let paths: BTreeSet<&PathBuf> = names.now.keys().chain(names.synced.keys()).collect();
        // The names of one file keep sharing it.
        let mut files = BTreeMap::new();
        let file = |path: &PathBuf| {
            let surviving = if rng.between(0, 2) < surviving_halves { &names.now } else { &names.synced };
            let content = surviving.get(path)?;
            let shared = files.entry(Arc::as_ptr(content)).or_insert_with(|| {
                let image = content.lock().after_power_loss(&rng);
                Arc::new(Mutex::new(Content { now: image.clone(), synced: image, pending: Vec::new() }))
            });
            Some((path.clone(), shared.clone()))
        };
        let now: BTreeMap<_, _> = paths.into_iter().filter_map(file).collect();
        let names = Names { synced: now.clone(), now };
        RamDisk { names: Arc::new(Mutex::new(names)), ..RamDisk::default() }
    }

    /// Returns the disk after the process was killed: nothing is lost, and nothing has become durable.
    pub fn kill(&self) -> RamDisk {
        let names = self.names.lock();
        let mut files = BTreeMap::new();
        let mut file = |(path, content): (&PathBuf, &Arc<Mutex<Content>>)| {
            let copy = || Arc::new(Mutex::new(content.lock().clone()));
            (path.clone(), files.entry(Arc::as_ptr(content)).or_insert_with(copy).clone())
        };
        let now = names.now.iter().map(&mut file).collect();
        let synced = names.synced.iter().map(&mut file).collect();
        RamDisk { names: Arc::new(Mutex::new(Names { now, synced })), ..RamDisk::default() }
    }

    /// Changes bits of the byte at `offset`.
    pub fn flip(&self, path: impl AsRef<Path>, offset: u64) {
        self.content(path.as_ref()).unwrap().lock().now[offset as usize] ^= 0x55;
    }

    fn add_name(&self, path: &Path, content: Arc<Mutex<Content>>) -> io::Result<()> {
        let mut names = self.names.lock();
        if names.now.contains_key(path) {
            return Err(io::ErrorKind::AlreadyExists.into());
        }
        self.faults.lock().allocate(access_to(path))?;
        names.now.insert(path.to_owned(), content);
        Ok(())
    }

    fn content(&self, path: &Path) -> io::Result<Arc<Mutex<Content>>> {
        self.names.lock().now.get(path).cloned().ok_or_else(|| io::ErrorKind::NotFound.into())
    }
}

impl Content {
    fn change(&mut self, change: Change) {
        apply(&mut self.now, &change);
        self.pending.push(change);
    }

    fn after_power_loss(&self, rng: &Rng) -> Vec<u8> {
        let mut image = self.synced.clone();
        for change in &self.pending {
            match (rng.between(0, 3), change) {
                (0, _) => {}
                (1, Change::Write(offset, bytes)) if bytes.len() > SECTOR_BYTES => {
                    let sectors = rng.between(0, (bytes.len() / SECTOR_BYTES) as u64) as usize;
                    apply(&mut image, &Change::Write(*offset, bytes[..sectors * SECTOR_BYTES].to_vec()));
                }
                _ => apply(&mut image, change),
            }
        }
        image
    }
}

fn apply(image: &mut Vec<u8>, change: &Change) {
    match change {
        Change::Length(len) => image.resize(*len, 0),
        Change::Write(offset, bytes) => {
            let end = offset + bytes.len();
            image.resize(image.len().max(end), 0);
            image[*offset..end].copy_from_slice(bytes);
        }
    }
}

impl Faults {
    /// Counts a modifying operation, and decides whether it fails.
    fn count(&mut self, access: Access) -> io::Result<()> {
        if self.operations_left != Some(0) {
            self.operations_left = self.operations_left.map(|left| left - 1);
            return Ok(());
        }
        self.refused.get_or_insert(access);
        let Some(errno) = self.transient else { return Err(io::Error::other("the disk is broken")) };
        self.operations_left = None;
        Err(io::Error::from_raw_os_error(errno))
    }

    /// Like `count`, for an operation that needs space.
    fn allocate(&mut self, access: Access) -> io::Result<()> {
        if self.is_full { Err(io::ErrorKind::StorageFull.into()) } else { self.count(access) }
    }
}

impl RamFile {
    /// Applies a change that reaches up to the offset `end`.
    fn change(&self, change: Change, end: usize) -> io::Result<()> {
        let mut content = self.content.lock();
        match end > content.now.len() {
            true => self.faults.lock().allocate(self.writes)?,
            false => self.faults.lock().count(self.writes)?,
        }
        content.change(change);
        Ok(())
    }
}

fn access_to(path: &Path) -> Access {
    if path.to_string_lossy().ends_with(RUN_SUFFIX) { Access::RunWrite } else { Access::Other }
}

impl Disk for RamDisk {
    fn open(&self, path: &Path, create: bool) -> io::Result<Arc<dyn DiskFile>> {
        let mut names = self.names.lock();
        if create && !names.now.contains_key(path) {
            self.faults.lock().allocate(access_to(path))?;
            names.now.insert(path.to_owned(), Arc::default());
        }
        let content = names.now.get(path).cloned().ok_or(io::ErrorKind::NotFound)?;
        Ok(Arc::new(RamFile { content, faults: self.faults.clone(), writes: access_to(path) }))
    }

    fn create_new(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        self.add_name(path, Arc::default())?;
        self.open(path, false)
    }

    fn create_dir(&self, _path: &Path) -> io::Result<()> {
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let names = self.names.lock();
        let inside = names.now.keys().filter(|path| path.parent() == Some(dir));
        Ok(inside.map(|path| path.file_name().unwrap().to_str().unwrap().to_owned()).collect())
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        Ok(self.names.lock().now.contains_key(path))
    }

    fn metadata(&self, path: &Path) -> io::Result<EntryMetadata> {
        Ok(EntryMetadata::File { bytes: self.content(path)?.lock().now.len() as u64, modified_at_ms: 0 })
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.faults.lock().count(Access::Other)?;
        let mut names = self.names.lock();
        let content = names.now.remove(from).ok_or(io::ErrorKind::NotFound)?;
        names.now.insert(to.to_owned(), content);
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        self.faults.lock().count(Access::Other)?;
        self.names.lock().now.remove(path).map(|_| ()).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        self.faults.lock().count(Access::Other)?;
        self.names.lock().now.retain(|name, _| !name.starts_with(path));
        Ok(())
    }

    fn copy(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.faults.lock().count(Access::Other)?;
        let now = self.content(from)?.lock().now.clone();
        let pending = vec![Change::Length(now.len()), Change::Write(0, now.clone())];
        let content = Content { now, synced: Vec::new(), pending };
        self.names.lock().now.insert(to.to_owned(), Arc::new(Mutex::new(content)));
        Ok(())
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.add_name(to, self.content(from)?)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        self.faults.lock().count(Access::Sync)?;
        let mut names = self.names.lock();
        let Names { now, synced } = &mut *names;
        synced.retain(|path, _| path.parent() != Some(dir));
        let inside = now.iter().filter(|(path, _)| path.parent() == Some(dir));
        synced.extend(inside.map(|(path, content)| (path.clone(), content.clone())));
        Ok(())
    }

    fn free_bytes(&self) -> io::Result<u64> {
        Ok(self.faults.lock().free_bytes.unwrap_or(u64::MAX))
    }

    fn size_bytes(&self) -> io::Result<u64> {
        Ok(u64::MAX)
    }
}

impl DiskFile for RamFile {
    fn len(&self) -> io::Result<u64> {
        Ok(self.content.lock().now.len() as u64)
    }

    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.faults.lock().read_bytes += buffer.len();
        let content = self.content.lock();
        let start = usize::try_from(offset).unwrap();
        let part = content.now.get(start..start + buffer.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
        buffer.copy_from_slice(part);
        Ok(())
    }

    fn try_read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        if self.faults.lock().is_uncached {
            return Err(io::ErrorKind::WouldBlock.into());
        }
        self.read_at(offset, buffer)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        self.change(Change::Write(offset as usize, bytes.to_vec()), offset as usize + bytes.len())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        self.change(Change::Length(len as usize), len as usize)
    }

    fn sync_data(&self) -> io::Result<()> {
        self.faults.lock().count(Access::Sync)?;
        let mut content = self.content.lock();
        for change in std::mem::take(&mut content.pending) {
            apply(&mut content.synced, &change);
        }
        Ok(())
    }
}

#[test]
fn ram_disk_conforms() {
    conformance::check(&RamDisk::default(), Path::new("")).unwrap();
}
