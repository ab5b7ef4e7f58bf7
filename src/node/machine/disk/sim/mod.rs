//! An in-memory simulated disk for crash testing and fault injection.
//!
//! Every file has durable contents and a list of unsynced writes, and directory entries are tracked the same
//! way. On a power cut, each unsynced write is independently kept, partly kept (its first sectors, or
//! arbitrary sectors) or lost, and each unsynced directory change is kept or lost. The random number
//! generator decides. From then on every operation through an old handle fails, so the destructors of the
//! crashed node cannot clean up.
//!
//! Hard links share their file's contents, durability and space. Each name becomes durable with the sync of
//! its own directory.
//!
//! Modification times are the Unix epoch until the disk is given a clock.
//!
//! Not simulated: latency (the thread abstraction simulates it), and a disk that falsely reports a successful
//! sync.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;

use super::{Disk, DiskFile, EntryMetadata, link};
use crate::wall_clock::WallClock;
use file::{FileState, SimFile};
use nodenomad_net::io_digest::IoDigest;
use nodenomad_net::rng::Rng;

mod content;
mod file;

/// The unit of atomic writes, in bytes.
const SECTOR: usize = 512;
/// The error number of "Input/output error" on Linux and macOS.
const EIO: i32 = 5;

/// A handle to a simulated disk. Clones refer to the same disk until the power is cut.
#[derive(Clone)]
pub struct SimDisk {
    state: Arc<Mutex<State>>,
    /// The incarnation that this handle belongs to. Handles from before a crash are stale, and their
    /// operations fail.
    incarnation: u64,
}

/// A kind of disk operation.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum DiskOp {
    Read,
    /// A write to a file, a link, or an exclusive creation.
    Write,
    /// A sync of a file or of a directory.
    Sync,
}

/// What happens to unsynced data on a power cut.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum PowerLoss {
    /// The outcome of each write and each directory change is chosen independently at random.
    #[default]
    Random,
    /// All unsynced data is lost.
    All,
    /// Everything is kept except the end of each file's last write.
    Torn,
    /// Everything is kept except one sector of each file's last write, often in the middle.
    MissingSector,
}

#[derive(Default)]
struct State {
    incarnation: u64,
    files: BTreeMap<u64, FileState>,
    next_file: u64,
    /// Files that were unlinked and may no longer be referenced.
    unlinked: BTreeSet<u64>,
    /// The directory entries that programs see. `durable_names` holds those that are synced.
    names: BTreeMap<PathBuf, u64>,
    durable_names: BTreeMap<PathBuf, u64>,
    dirs: BTreeSet<PathBuf>,
    /// For each kind of operation, how many of the next operations fail.
    failing: BTreeMap<DiskOp, u32>,
    capacity_bytes: Option<u64>,
    /// A digest of all writes and syncs so far.
    digest: IoDigest,
    /// Number of further writes and syncs that succeed. All later ones fail.
    ops_left: Option<u32>,
    /// Whether the first operation that fails must be a sync.
    stops_at_sync: bool,
    wall: Option<Arc<dyn WallClock>>,
    /// Decides which nonblocking reads miss the cache. Without it, none does.
    misses: Option<Rng>,
    lacks_links: bool,
    renames_need_space: bool,
}

impl SimDisk {
    /// Creates an empty disk.
    pub fn new() -> SimDisk {
        SimDisk { state: Arc::default(), incarnation: 0 }
    }

    /// Cuts the power, which makes this handle and its clones stale. Returns a handle to the disk as it is
    /// after the restart.
    pub fn power_cut(&self, rng: &Rng) -> SimDisk {
        self.power_cut_with(PowerLoss::Random, rng)
    }

    /// Like [`SimDisk::power_cut`], with `loss` selecting which unsynced data is lost.
    pub fn power_cut_with(&self, loss: PowerLoss, rng: &Rng) -> SimDisk {
        let mut state = self.state.lock();
        state.incarnation += 1;
        state.ops_left = None;
        state.lose_unsynced_names(loss, rng);
        for file in state.files.values_mut() {
            file.lose_unsynced_writes(loss, rng);
        }
        let named: BTreeSet<u64> = state.names.values().copied().collect();
        state.files.retain(|id, _| named.contains(id));
        state.unlinked.clear();
        SimDisk { state: self.state.clone(), incarnation: state.incarnation }
    }

    /// Simulates a process crash without a machine crash: existing handles become stale, and all writes are
    /// kept, whether synced or not.
    pub fn crash_process(&self) -> SimDisk {
        let mut state = self.state.lock();
        state.incarnation += 1;
        SimDisk { state: self.state.clone(), incarnation: state.incarnation }
    }

    /// Returns an independent disk with the same contents.
    pub fn deep_copy(&self) -> SimDisk {
        let state = self.state.lock();
        let files = state.files.iter().map(|(id, file)| (*id, FileState::from_durable(file.cached.clone())));
        let copy = State {
            files: files.collect(),
            next_file: state.next_file,
            names: state.names.clone(),
            durable_names: state.names.clone(),
            dirs: state.dirs.clone(),
            wall: state.wall.clone(),
            ..State::default()
        };
        SimDisk { state: Arc::new(Mutex::new(copy)), incarnation: 0 }
    }

    /// Returns a valid handle to the disk after the last power cut, for a caller that holds a stale handle.
    pub fn reopen(&self) -> SimDisk {
        SimDisk { state: self.state.clone(), incarnation: self.state.lock().incarnation }
    }

    /// Returns a digest of all writes and syncs so far.
    pub fn digest(&self) -> IoDigest {
        self.state.lock().digest
    }

    /// Allows `ops` more writes and syncs, then fails all of them until the power is cut. A test can crash at
    /// any point of a sequence by choosing the count.
    pub fn stop_after(&self, ops: u32) {
        let mut state = self.state.lock();
        (state.ops_left, state.stops_at_sync) = (Some(ops), false);
    }

    /// Like [`SimDisk::stop_after`], but the first failure is a sync, so all writes before that sync succeed.
    pub fn stop_at_sync(&self, ops: u32) {
        let mut state = self.state.lock();
        (state.ops_left, state.stops_at_sync) = (Some(ops), true);
    }

    /// Returns an independent disk with the contents that `dir` would have if the power were cut now and all
    /// unsynced data were lost.
    pub fn durable_copy(&self, dir: &Path) -> SimDisk {
        let state = self.state.lock();
        let (mut copy, mut named) = (State { dirs: state.dirs.clone(), ..State::default() }, BTreeMap::new());
        for (path, id) in state.durable_names.iter().filter(|(path, _)| path.starts_with(dir)) {
            let content = state.files.get(id).map(|file| file.durable.clone()).unwrap_or_default();
            copy.files.insert(*id, FileState::from_durable(content));
            named.insert(path.clone(), *id);
        }
        (copy.names, copy.next_file) = (named.clone(), state.next_file);
        copy.durable_names = named;
        SimDisk { state: Arc::new(Mutex::new(copy)), incarnation: 0 }
    }

    /// Sets the clock that provides the modification times of future writes.
    pub fn set_clock(&self, wall: Arc<dyn WallClock>) {
        self.state.lock().wall = Some(wall);
    }

    /// Makes a random quarter of the nonblocking reads fail with `WouldBlock`. Only those reads use `rng`.
    pub fn report_misses(&self, rng: Rng) {
        self.state.lock().misses = Some(rng);
    }

    /// Simulates a file system without hard links, on which [`Disk::link`] copies.
    pub fn disable_links(&self) {
        self.state.lock().lacks_links = true;
    }

    /// Simulates a file system such as XFS, on which [`Disk::rename`] fails if no space is free.
    pub fn require_space_for_renames(&self) {
        self.state.lock().renames_need_space = true;
    }

    /// Makes the next `count` operations of this kind fail with `EIO`.
    pub fn fail(&self, op: DiskOp, count: u32) {
        self.state.lock().failing.insert(op, count);
    }

    /// Limits the capacity to the current usage plus `bytes`.
    pub fn leave_free(&self, bytes: u64) {
        let mut state = self.state.lock();
        state.capacity_bytes = Some(state.used_bytes() + bytes);
    }

    /// Limits the capacity to `bytes`.
    pub fn set_capacity(&self, bytes: u64) {
        self.state.lock().capacity_bytes = Some(bytes);
    }

    /// Total size of the files on the disk, in bytes.
    pub fn used_bytes(&self) -> u64 {
        self.state.lock().used_bytes()
    }

    /// Flips one bit of a file, in both its durable and its cached contents.
    pub fn flip_bit(&self, path: &Path, offset: u64, bit: u32) {
        let mut state = self.state.lock();
        let id = *state.names.get(path).expect("the file exists");
        let file = state.files.get_mut(&id).expect("every directory entry refers to a file");
        for content in [&mut file.cached, &mut file.durable] {
            let mut byte = [0];
            if content.read(offset, &mut byte).is_ok() {
                content.write(offset, &[byte[0] ^ (1 << bit)]);
            }
        }
    }

    fn open_file(&self, state: &mut State, id: u64) -> Arc<dyn DiskFile> {
        state.files.get_mut(&id).expect("every directory entry refers to a file").handles += 1;
        Arc::new(SimFile { disk: self.clone(), id })
    }

    fn lock_if_current(&self) -> io::Result<parking_lot::MutexGuard<'_, State>> {
        let state = self.state.lock();
        match state.incarnation == self.incarnation {
            true => Ok(state),
            false => Err(io::Error::other("the power was cut")),
        }
    }
}

impl Default for SimDisk {
    fn default() -> SimDisk {
        SimDisk::new()
    }
}

impl State {
    fn now_ms(&self) -> u64 {
        self.wall.as_ref().map_or(0, |wall| wall.now_ms())
    }

    fn create(&mut self, path: &Path) -> u64 {
        let id = self.next_file;
        self.next_file += 1;
        self.files.insert(id, FileState::empty(self.now_ms()));
        self.names.insert(path.to_owned(), id);
        id
    }

    fn check_name_is_free(&self, path: &Path) -> io::Result<()> {
        match self.names.contains_key(path) || self.dirs.contains(path) {
            true => Err(io::ErrorKind::AlreadyExists.into()),
            false => Ok(()),
        }
    }

    /// Whether the file at `path` has another name, now or after a power cut.
    fn has_other_name(&self, path: &Path) -> bool {
        let mut entries = self.names.iter().chain(&self.durable_names);
        self.names.get(path).is_some_and(|id| entries.any(|(name, other)| other == id && name != path))
    }

    /// A file counts once, and stops using space when the removal of its last name is durable.
    fn used_bytes(&self) -> u64 {
        let named: BTreeSet<u64> = self.names.values().chain(self.durable_names.values()).copied().collect();
        named.iter().filter_map(|id| self.files.get(id)).map(|file| file.cached.len).sum()
    }

    /// Drops files that have no directory entry, durable or not, and no open handle.
    fn drop_unlinked(&mut self) {
        if self.unlinked.is_empty() {
            return;
        }
        let named: BTreeSet<u64> = self.names.values().chain(self.durable_names.values()).copied().collect();
        let State { files, unlinked, .. } = self;
        unlinked.retain(|id| !named.contains(id) && files.get(id).is_some_and(|file| file.handles > 0));
        files.retain(|id, file| file.handles > 0 || named.contains(id));
    }

    fn check_fault(&mut self, op: DiskOp) -> io::Result<()> {
        if let Some(left) = self.ops_left.as_mut().filter(|_| op != DiskOp::Read) {
            if *left == 0 && (op == DiskOp::Sync || !self.stops_at_sync) {
                self.stops_at_sync = false;
                return Err(io::Error::from_raw_os_error(EIO));
            }
            *left = left.saturating_sub(1);
        }
        match self.failing.get_mut(&op) {
            Some(count) if *count > 0 => {
                *count -= 1;
                Err(io::Error::from_raw_os_error(EIO))
            }
            _ => Ok(()),
        }
    }

    fn check_space(&self, more: u64) -> io::Result<()> {
        match self.capacity_bytes {
            Some(capacity) if self.used_bytes() + more > capacity => Err(io::ErrorKind::StorageFull.into()),
            _ => Ok(()),
        }
    }

    /// Keeps or reverts each unsynced directory change.
    fn lose_unsynced_names(&mut self, loss: PowerLoss, rng: &Rng) {
        let paths: BTreeSet<PathBuf> = self.names.keys().chain(self.durable_names.keys()).cloned().collect();
        for path in paths {
            let (current, durable) = (self.names.get(&path).copied(), self.durable_names.get(&path).copied());
            let lost = || match loss {
                PowerLoss::Random => rng.between(0, 2) == 0,
                PowerLoss::All => true,
                PowerLoss::Torn | PowerLoss::MissingSector => false,
            };
            if current != durable && lost() {
                match durable {
                    Some(id) => drop(self.names.insert(path, id)),
                    None => drop(self.names.remove(&path)),
                }
            }
        }
        self.durable_names = self.names.clone();
    }
}

impl Disk for SimDisk {
    fn open(&self, path: &Path, create: bool) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.lock_if_current()?;
        let id = match state.names.get(path) {
            Some(id) => *id,
            None if create => state.create(path),
            None => return Err(io::ErrorKind::NotFound.into()),
        };
        Ok(self.open_file(&mut state, id))
    }

    fn create_new(&self, path: &Path) -> io::Result<Arc<dyn DiskFile>> {
        let mut state = self.lock_if_current()?;
        state.check_name_is_free(path)?;
        state.check_fault(DiskOp::Write)?;
        let id = state.create(path);
        Ok(self.open_file(&mut state, id))
    }

    fn create_dir(&self, path: &Path) -> io::Result<()> {
        self.lock_if_current()?.dirs.insert(path.to_owned());
        Ok(())
    }

    fn list(&self, dir: &Path) -> io::Result<Vec<String>> {
        let state = self.lock_if_current()?;
        let below = state.names.keys().chain(&state.dirs);
        let names: BTreeSet<String> = below
            .filter_map(|path| path.strip_prefix(dir).ok()?.components().next())
            .map(|name| name.as_os_str().to_string_lossy().into_owned())
            .collect();
        Ok(names.into_iter().collect())
    }

    fn exists(&self, path: &Path) -> io::Result<bool> {
        let state = self.lock_if_current()?;
        Ok(state.names.contains_key(path) || state.dirs.contains(path))
    }

    fn metadata(&self, path: &Path) -> io::Result<EntryMetadata> {
        let state = self.lock_if_current()?;
        match state.names.get(path).and_then(|id| state.files.get(id)) {
            Some(file) => {
                Ok(EntryMetadata::File { bytes: file.cached.len, modified_at_ms: file.modified_at_ms })
            }
            None if state.dirs.iter().chain(state.names.keys()).any(|name| name.starts_with(path)) => {
                Ok(EntryMetadata::Directory)
            }
            None => Err(io::ErrorKind::NotFound.into()),
        }
    }

    fn rename(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.lock_if_current()?;
        if state.renames_need_space {
            state.check_space(1)?;
        }
        let id = state.names.remove(from).ok_or(io::ErrorKind::NotFound)?;
        let replaced = state.names.insert(to.to_owned(), id);
        state.unlinked.extend(replaced);
        state.drop_unlinked();
        Ok(())
    }

    fn remove(&self, path: &Path) -> io::Result<()> {
        let mut state = self.lock_if_current()?;
        let id = state.names.remove(path).ok_or(io::ErrorKind::NotFound)?;
        state.unlinked.insert(id);
        state.drop_unlinked();
        Ok(())
    }

    fn remove_dir(&self, path: &Path) -> io::Result<()> {
        let mut state = self.lock_if_current()?;
        let State { names, unlinked, .. } = &mut *state;
        unlinked.extend(names.extract_if(.., |name, _| name.starts_with(path)).map(|(_, id)| id));
        state.drop_unlinked();
        state.dirs.retain(|name| !name.starts_with(path));
        Ok(())
    }

    fn copy(&self, from: &Path, to: &Path) -> io::Result<()> {
        let source = self.open(from, false)?;
        let mut bytes = vec![0; source.len()? as usize];
        source.read_at(0, &mut bytes)?;
        if self.lock_if_current()?.has_other_name(to) {
            self.remove(to)?;
        }
        let target = self.open(to, true)?;
        target.set_len(0)?;
        target.write_at(0, &bytes)
    }

    fn link(&self, from: &Path, to: &Path) -> io::Result<()> {
        let mut state = self.lock_if_current()?;
        if state.lacks_links {
            drop(state);
            return link::by_copy(self, from, to, |copy| {
                self.lock_if_current()?.check_name_is_free(to)?;
                self.rename(copy, to)
            });
        }
        let id = *state.names.get(from).ok_or(io::ErrorKind::NotFound)?;
        state.check_name_is_free(to)?;
        state.check_fault(DiskOp::Write)?;
        state.names.insert(to.to_owned(), id);
        Ok(())
    }

    fn lacks_links(&self) -> bool {
        self.state.lock().lacks_links
    }

    fn sync_dir(&self, dir: &Path) -> io::Result<()> {
        let mut state = self.lock_if_current()?;
        state.check_fault(DiskOp::Sync)?;
        let inside = |path: &Path| path.parent() == Some(dir);
        let State { names, durable_names, dirs, unlinked, .. } = &mut *state;
        // The removal of a subdirectory also removes everything in it.
        let removed = |path: &Path| {
            let mut ancestors = path.ancestors().skip(1).take_while(|ancestors| *ancestors != dir);
            path.starts_with(dir) && ancestors.any(|ancestors| !dirs.contains(ancestors))
        };
        unlinked
            .extend(durable_names.extract_if(.., |path, _| inside(path) || removed(path)).map(|(_, id)| id));
        durable_names
            .extend(names.iter().filter(|(path, _)| inside(path)).map(|(path, id)| (path.clone(), *id)));
        state.drop_unlinked();
        Ok(())
    }

    fn free_bytes(&self) -> io::Result<u64> {
        let state = self.lock_if_current()?;
        Ok(state.capacity_bytes.map_or(1 << 40, |capacity| capacity.saturating_sub(state.used_bytes())))
    }

    fn size_bytes(&self) -> io::Result<u64> {
        Ok(self.lock_if_current()?.capacity_bytes.unwrap_or(1 << 40))
    }
}

#[cfg(test)]
mod tests;
