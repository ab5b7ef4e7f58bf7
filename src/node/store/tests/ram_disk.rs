//! An in-memory disk for tests, which can fail after a given number of operations and simulate power loss.

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::{Mutex, MutexGuard};

use nodenomad_machine::disk::{Disk, DiskFile, EntryMetadata, conformance};
use nodenomad_net::rng::Rng;

const SECTOR_BYTES: usize = 512;
const COPY_PIECE_BYTES: usize = 4096;

/// An in-memory disk. Clones share the same contents.
#[derive(Clone)]
pub struct RamDisk {
    names: Arc<Mutex<Names>>,
    /// The number of modifying operations that succeed before the disk fails.
    operations_left: Arc<AtomicU64>,
    during_copy: Arc<Mutex<Option<Hook>>>,
}

/// A callback that runs at a specific point.
type Hook = Box<dyn Fn() + Send>;

#[derive(Default)]
struct Names {
    now: BTreeMap<PathBuf, Arc<Mutex<Content>>>,
    synced: BTreeMap<PathBuf, Arc<Mutex<Content>>>,
}

#[derive(Default)]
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
    operations_left: Arc<AtomicU64>,
}

impl Default for RamDisk {
    fn default() -> Self {
        RamDisk {
            names: Arc::default(),
            operations_left: Arc::new(AtomicU64::new(u64::MAX)),
            during_copy: Arc::default(),
        }
    }
}

impl RamDisk {
    /// Makes the disk fail after `changes` more modifying operations.
    pub fn fail_after(&self, changes: u64) {
        self.operations_left.store(changes, Ordering::Relaxed);
    }

    /// Calls `hook` in the middle of every copy.
    pub fn during_copy(&self, hook: impl Fn() + Send + 'static) {
        *self.during_copy.lock() = Some(Box::new(hook));
    }

    /// Returns the disk after a power loss: all synced data, and a random part of the unsynced data.
    pub fn cut_power(&self, seed: u64) -> RamDisk {
        let rng = Rng::from_seed(seed);
        let names = self.names.lock();
        let surviving = if rng.between(0, 2) == 0 { &names.now } else { &names.synced };
        // The names of one file keep sharing it.
        let mut files = BTreeMap::new();
        let file = |(path, content): (&PathBuf, &Arc<Mutex<Content>>)| {
            let image = content.lock().after_power_loss(&rng);
            let after = Content { now: image.clone(), synced: image, pending: Vec::new() };
            let shared = files.entry(Arc::as_ptr(content)).or_insert_with(|| Arc::new(Mutex::new(after)));
            (path.clone(), shared.clone())
        };
        let now: BTreeMap<_, _> = surviving.iter().map(file).collect();
        let names = Names { synced: now.clone(), now };
        RamDisk { names: Arc::new(Mutex::new(names)), ..RamDisk::default() }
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
        count_operation(&self.operations_left)?;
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

fn count_operation(operations_left: &AtomicU64) -> io::Result<()> {
    let spent = operations_left.fetch_update(Ordering::Relaxed, Ordering::Relaxed, |operations_left| {
        match operations_left {
            u64::MAX => Some(operations_left),
            _ => operations_left.checked_sub(1),
        }
    });
    spent.map(|_| ()).map_err(|_| io::Error::other("the disk is broken"))
}

impl Disk for RamDisk {
    fn open(&self, path: &Path, create: bool) -> io::Result<Arc<dyn DiskFile>> {
        let mut names = self.names.lock();
        if create && !names.now.contains_key(path) {
            count_operation(&self.operations_left)?;
            names.now.insert(path.to_owned(), Arc::default());
        }
        let content = names.now.get(path).cloned().ok_or(io::ErrorKind::NotFound)?;
        Ok(Arc::new(RamFile { content, operations_left: self.operations_left.clone() }))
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
        count_operation(&self.operations_left)?;
        let mut names = self.names.lock();
        let content = names.now.remove(from).ok_or(io::ErrorKind::NotFound)?;
        names.now.insert(to.to_owned(), content);
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        count_operation(&self.operations_left)?;
        self.names.lock().now.remove(path).map(|_| ()).ok_or_else(|| io::ErrorKind::NotFound.into())
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        count_operation(&self.operations_left)?;
        self.names.lock().now.retain(|name, _| !name.starts_with(path));
        Ok(())
    }

    fn copy(&self, from: &Path, to: &Path) -> io::Result<()> {
        count_operation(&self.operations_left)?;
        // Copy in chunks, as a real disk does, so that concurrent writes tear the copy.
        let (content, mut now) = (self.content(from)?, Vec::new());
        loop {
            let content = content.lock();
            let end = content.now.len().min(now.len() + COPY_PIECE_BYTES);
            match content.now.get(now.len()..end) {
                Some(piece) if !piece.is_empty() => now.extend_from_slice(piece),
                _ => break,
            }
            MutexGuard::unlock_fair(content);
        }
        self.during_copy.lock().iter().for_each(|hook| hook());
        let pending = vec![Change::Length(now.len()), Change::Write(0, now.clone())];
        let content = Content { now, synced: Vec::new(), pending };
        self.names.lock().now.insert(to.to_owned(), Arc::new(Mutex::new(content)));
        Ok(())
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        self.add_name(to, self.content(from)?)
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        count_operation(&self.operations_left)?;
        let mut names = self.names.lock();
        let Names { now, synced } = &mut *names;
        synced.retain(|path, _| path.parent() != Some(dir));
        let inside = now.iter().filter(|(path, _)| path.parent() == Some(dir));
        synced.extend(inside.map(|(path, content)| (path.clone(), content.clone())));
        Ok(())
    }

    fn free_bytes(&self) -> io::Result<u64> {
        Ok(u64::MAX)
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
        let content = self.content.lock();
        let start = usize::try_from(offset).unwrap();
        let part = content.now.get(start..start + buffer.len()).ok_or(io::ErrorKind::UnexpectedEof)?;
        buffer.copy_from_slice(part);
        Ok(())
    }

    fn try_read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        self.read_at(offset, buffer)
    }

    fn write_at(&self, offset: u64, bytes: &[u8]) -> io::Result<()> {
        count_operation(&self.operations_left)?;
        self.content.lock().change(Change::Write(offset as usize, bytes.to_vec()));
        Ok(())
    }

    fn set_len(&self, len: u64) -> io::Result<()> {
        count_operation(&self.operations_left)?;
        self.content.lock().change(Change::Length(len as usize));
        Ok(())
    }

    fn sync_data(&self) -> io::Result<()> {
        count_operation(&self.operations_left)?;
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
