//! Shard splits: creating the child shard's file, and choosing the split key.
//!
//! The child's rows stay in the parent, unchanged and outside its bounds, until the split is finalized. The
//! child's file can therefore be built from them at any time. Usually most of the file was prepared before
//! the split ([`super::split_copy`]), and few rows are missing. Because clients are waiting, the child starts
//! with the missing rows in memory, and its file is completed while it serves requests. After a crash during
//! that time, the file is built again.
//!
//! The child's file gets its final name only when it is complete and durable, and the parent's file is not
//! modified. The child's rows in the parent's file are invisible, and sweeps remove them later. This module
//! does not decide whether to create the child.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::FutureExt;
use tokio::sync::OwnedMutexGuard;
use tokio::time::Instant;

use nodenomad_machine::disk::Disk;
use nodenomad_model::evaluate::ShardState;
use nodenomad_model::id::ShardId;
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::time::Timestamp;
use nodenomad_model::wire;
use nodenomad_net::fault::{Point, fault};

use super::engine::{BoxError, FrozenState};
use super::error::StoreError;
use super::file::{UNFINISHED_SUFFIX, catch_corruption};
use super::handle::{FILE_NAME, Shared, Store, parent};
use super::memtable::Memtable;
use super::read::ScanOptions;
use super::record::{self, VersionHeader};
use super::split_copy::CopyPriority;
use super::writer::{OpenFile, SplitCopy, WriterState};

/// Approximate number of keys sampled as candidates for the split key.
const SPLIT_KEY_SAMPLES: u64 = 1024;
/// Rows read per page while searching for the split key. Applying is blocked while they are collected from
/// memory, and the collecting thread may be preempted during that time.
const PAGE_ROWS: usize = 256;
/// Approximate limit of such a page, in bytes.
const PAGE_BYTES: usize = 1 << 20;

/// The delay that fault injection adds before the child's file is completed.
const LATE_FILE_DELAY: Duration = Duration::from_secs(1);

/// A marker file that exists next to a child's file while that file may have to be rebuilt. Because of its
/// suffix, opening the completed store removes it.
const IN_PROGRESS_MARKER: &str = "making.new";

/// Rows that a child shard has in memory but not yet in its file.
pub struct UnwrittenRows {
    /// Newest first.
    tables: Vec<Arc<Memtable>>,
    /// The child's key range.
    range: KeyRange,
    frozen: FrozenState,
}

impl Store {
    /// Creates the file of `child` in `dir`, from the split copy if that still exists. The file has a
    /// temporary name until it is complete ([`Store::finish_child_file`]). Clients wait for this call, and
    /// each sync is slow on a busy disk, so `log_started` is awaited concurrently. It must resolve once the
    /// child's log has been created durably.
    ///
    /// # Errors
    /// `Copy` on a disk error and `Log` if `log_started` fails; the store is unchanged in both cases.
    /// `Mismatch` if `child` was not split off or its split is already finalized. Also `Damaged`, `Failed`
    /// and `Closed`.
    pub async fn create_child<E: Into<BoxError>>(
        &self,
        child: ShardId,
        dir: &Path,
        log_started: impl Future<Output = Result<(), E>>,
    ) -> Result<(OpenFile, UnwrittenRows), StoreError> {
        let (range, epoch) = self.shared.child_range(child)?;
        let _guard = self.shared.preparing.lock().await;
        let begin = Instant::now();
        let ms = || begin.elapsed().as_millis() as u64;
        let gathered = self.gather_child(child, (&range, epoch)).map(|done| (done, ms()));
        let log_started = log_started.map(|done| (done, ms()));
        let ((gathered, gathered_ms), (log_started, log_ms)) = tokio::join!(gathered, log_started);
        let (SplitCopy { copy, path, .. }, unwritten) = gathered?;
        let named = match log_started {
            Ok(()) => self.move_to_child_dir(&path, dir).await,
            Err(error) => Err(StoreError::Log(error.into())),
        };
        if let Err(error) = named {
            let disk = self.shared.disk.clone();
            // The copy may be the reason that the disk is full.
            let _ = self.shared.exec.blocking(move || disk.remove(&path)).await;
            return Err(error);
        }
        self.sync_old_dir();
        tracing::debug!(%child, gathered_ms, log_ms, ms = ms(), "created the child shard's file");
        Ok((copy, unwritten))
    }

    /// Moves the split copy into the child's directory, durably. Call this only after the child's log exists,
    /// because a directory with neither a log nor a file is treated as a new, empty replica.
    async fn move_to_child_dir(&self, path: &Path, dir: &Path) -> Result<(), StoreError> {
        let (disk, path, dir) = (self.shared.disk.clone(), path.to_owned(), dir.to_owned());
        let name = move || {
            disk.create_dir(&dir)?;
            disk.open(&dir.join(IN_PROGRESS_MARKER), true)?;
            disk.rename(&path, &unfinished_path(&dir))?;
            disk.sync_dir(&dir)?;
            disk.sync_dir(parent(&dir))
        };
        let named: io::Result<()> = self.shared.exec.blocking(name).await;
        named.map_err(|error| StoreError::Copy(error.into()))
    }

    /// Returns a future that writes the missing rows to a child's file and gives the file its final name.
    /// Flushes are blocked until it completes. Call this right after opening the child's store, before
    /// sharing the store.
    pub fn finish_child_file(
        &self,
        unwritten: UnwrittenRows,
    ) -> impl Future<Output = Result<(), StoreError>> + Send + 'static {
        let shared = self.shared.clone();
        shared.is_unfinished.store(true, Ordering::Release);
        let writer = shared.writer.clone().try_lock_owned().expect("the store has not been shared yet");
        async move {
            let exec = shared.exec;
            if fault(Point::LateFile) {
                tokio::time::sleep(LATE_FILE_DELAY).await;
            }
            exec.low_priority(move || shared.finish_child_file(writer, &unwritten)).await
        }
    }

    /// Returns true once the shard's file is complete and durable under its final name.
    pub fn is_file_complete(&self) -> bool {
        !self.shared.is_unfinished.load(Ordering::Acquire)
    }

    /// Syncs the parent's directory in the background, so that the removal of the split copy's old name
    /// becomes durable. If a power failure restores that name, the next start removes it.
    fn sync_old_dir(&self) {
        let (exec, disk, dir) = (self.shared.exec, self.shared.disk.clone(), self.shared.dir.clone());
        exec.spawn(async move {
            if let Err(error) = exec.blocking(move || disk.sync_dir(&dir)).await {
                tracing::warn!(%error, "cannot sync the shard's directory");
            }
        });
    }

    /// Takes the split copy and collects its missing rows in memory. The caller must hold `preparing`.
    async fn gather_child(
        &self,
        child: ShardId,
        (range, epoch): (&KeyRange, u64),
    ) -> Result<(SplitCopy, UnwrittenRows), StoreError> {
        let is_match = |split_copy: &SplitCopy| split_copy.matches(range, epoch);
        let mut writer = self.shared.writer.clone().lock_owned().await;
        if !writer.split_copy.as_ref().is_some_and(is_match) {
            drop(writer);
            self.prepare_split_locked(range).await?;
            writer = self.shared.writer.clone().lock_owned().await;
        }
        self.shared.check_usable()?;
        let split_copy = self.shared.take_split_copy(&mut writer).filter(is_match);
        self.shared.catch_up.finish();
        let discarded = || StoreError::Copy("the copy prepared for the split was discarded".into());
        let mut split_copy = split_copy.ok_or_else(discarded)?;
        let shared = self.shared.clone();
        let gather = move || {
            let unwritten = shared.unwritten_rows(child, &mut split_copy)?;
            drop(writer); // moved into this closure so that the lock is held until here
            split_copy.copy.unwritten = unwritten.tables.clone();
            match catch_corruption(|| split_copy.copy.file.assume_state(&unwritten.frozen))
                .map(|()| unwritten)
            {
                Ok(unwritten) => Ok((split_copy, unwritten)),
                Err(error) => {
                    let _ = shared.disk.remove(&split_copy.path); // the copy may be the reason that the disk is full
                    Err(shared.copy_error(error))
                }
            }
        };
        self.shared.exec.blocking(gather).await
    }

    /// Returns true if a split copy for `child` exists and is not being written.
    pub fn is_prepared_for(&self, child: ShardId) -> bool {
        let (Ok((range, epoch)), Ok(writer)) =
            (self.shared.child_range(child), self.shared.writer.try_lock())
        else {
            return false;
        };
        writer.split_copy.as_ref().is_some_and(|split_copy| split_copy.matches(&range, epoch))
    }

    /// The size of the shard's file, in bytes.
    pub async fn file_bytes(&self) -> std::io::Result<u64> {
        let shared = self.shared.clone();
        self.shared.exec.blocking(move || shared.disk.open(&shared.path(), false)?.len()).await
    }

    /// Returns the key that divides the bytes of keys and newest values roughly in half, or `None` if there
    /// are fewer than two keys. Reads all rows, one page at a time.
    ///
    /// # Errors
    /// Those of [`Store::get`].
    pub async fn split_key(&self) -> Result<Option<Key>, StoreError> {
        let store = self.clone();
        self.shared.exec.low_priority(move || store.find_split_key()).await
    }

    fn find_split_key(&self) -> Result<Option<Key>, StoreError> {
        let Some(mut range) = self.state(|state| state.range.clone()) else { return Ok(None) };
        let mut samples = KeySamples::new(self.stats().live_bytes / SPLIT_KEY_SAMPLES);
        loop {
            let live_at = self.state(|state| state.highest_stamp);
            let (limit, max_bytes) = (PAGE_ROWS, PAGE_BYTES);
            let page = ScanOptions { at: None, live_at, limit, max_bytes, reverse: false };
            let page = self.range(&range, &page)?;
            for (key, version) in page.rows {
                let bytes = VersionHeader::of(&version).row_bytes(key.as_bytes().len());
                samples.add(key, bytes);
            }
            match page.next {
                Some(next) => range.start = next,
                None => return Ok(samples.split_key()),
            }
        }
    }

    /// Returns true if sweeps can remove rows that no longer belong to this shard.
    pub fn can_trim(&self) -> bool {
        let view = self.shared.view.read();
        let header = view.snapshot.header();
        header.has_foreign && header.state.as_ref().is_some_and(record::is_settled)
    }
}

impl Shared {
    /// Returns the key range of `child` and its epoch at the split.
    fn child_range(&self, child: ShardId) -> Result<(KeyRange, u64), StoreError> {
        let given = |state: &ShardState| {
            let split = state.birth.as_ref().filter(|split| split.child.shard == child)?;
            Some((split.child.range.clone()?, split.child.epoch))
        };
        given(&self.view.read().state).ok_or_else(|| unknown_child_error(child))
    }

    /// Collects the child's rows in memory that are newer than the split copy. These rows no longer change.
    /// The caller must hold the writer lock.
    fn unwritten_rows(
        &self,
        child: ShardId,
        split_copy: &mut SplitCopy,
    ) -> Result<UnwrittenRows, StoreError> {
        let split = {
            let applier = self.applier.lock();
            let split = applier.state.birth.as_ref().filter(|split| split.child.shard == child);
            split.cloned().ok_or_else(|| unknown_child_error(child))?
        };
        let prefetched = split_copy.prefetched.take();
        let since = prefetched.as_ref().map_or(split_copy.since, |prefetched| prefetched.upto);
        let last = self.newer((since, Timestamp::MAX), &split_copy.range, CopyPriority::Urgent);
        let frozen = FrozenState {
            table: Arc::default(),
            state: split.child.to_wire(),
            applied: wire::LogId::default(),
            membership: split.membership.clone(),
            uniform: Some(split.membership.clone()),
            only_range: Some(split_copy.range.clone()),
            since: split_copy.since,
        };
        let tables =
            std::iter::once(Arc::new(last)).chain(prefetched.map(|prefetched| prefetched.table)).collect();
        Ok(UnwrittenRows { tables, range: split_copy.range.clone(), frozen })
    }

    /// Writes the missing rows to a child's file and gives the file its final name. Blocks.
    fn finish_child_file(
        &self,
        mut writer: OwnedMutexGuard<WriterState>,
        UnwrittenRows { tables, range, frozen }: &UnwrittenRows,
    ) -> Result<(), StoreError> {
        let engine = writer.engine.as_mut().ok_or(StoreError::Closed)?;
        let rows: Vec<_> = tables.iter().rev().flat_map(|table| table.to_rows(frozen.since, range)).collect();
        let snapshot =
            catch_corruption(|| engine.append_inherited(&rows, frozen)).map_err(|error| self.fail(error))?;
        writer.sweep_progress.record_write();
        let named = self.disk.rename(&unfinished_path(&self.dir), &self.path());
        named.and_then(|()| self.disk.sync_dir(&self.dir)).map_err(|error| self.fail(error))?;
        let _ = self.disk.remove(&self.dir.join(IN_PROGRESS_MARKER)); // the marker is ignored once the file is complete
        let old = std::mem::replace(&mut self.view.write().snapshot, snapshot);
        drop(old);
        self.is_unfinished.store(false, Ordering::Release);
        Ok(())
    }
}

/// Returns true if `dir` holds a child replica whose file was incomplete when the node stopped. That file
/// must be rebuilt.
pub fn is_incomplete_child(disk: &dyn Disk, dir: &Path) -> io::Result<bool> {
    Ok(!disk.exists(&dir.join(FILE_NAME))? && disk.exists(&dir.join(IN_PROGRESS_MARKER))?)
}

/// Removes a child's incomplete file, to free disk space for rebuilding it.
pub fn remove_incomplete_child(disk: &dyn Disk, dir: &Path) -> io::Result<()> {
    let path = unfinished_path(dir);
    match disk.exists(&path)? {
        true => disk.remove(&path),
        false => Ok(()),
    }
}

/// The temporary name of a child's file until it is complete.
fn unfinished_path(dir: &Path) -> PathBuf {
    dir.join(format!("{FILE_NAME}{UNFINISHED_SUFFIX}"))
}

impl SplitCopy {
    /// Returns true if this copy is for a child with this key range, and was made in the epoch of that split
    /// or later.
    fn matches(&self, range: &KeyRange, epoch: u64) -> bool {
        self.range == *range && self.epoch + 1 >= epoch
    }
}

fn unknown_child_error(child: ShardId) -> StoreError {
    StoreError::Mismatch(format!(
        "{child} was not split off from this shard, or its split is already finalized"
    ))
}

/// Shortens a split key in the hidden keyspace to its shortest prefix that is greater than `below`. Every client can
/// see the bounds of shards, and an index entry contains a field's value. The result reveals only what all keys from
/// `below` to `key` have in common, and one more byte.
pub fn shorten_hidden_key(key: Key, below: &Key) -> Key {
    if !key.is_hidden() {
        return key;
    }
    let common = key.as_bytes().iter().zip(below.as_bytes()).take_while(|(one, other)| one == other).count();
    // The name excludes the keyspace byte. Its first byte, which identifies the table, always stays.
    key.sibling(&key.name()[..common.max(1).min(key.name().len())])
}

/// Samples of keys in ascending order, each with the total bytes that precede it.
struct KeySamples {
    step: u64,
    samples: Vec<(u64, Key)>,
    before: u64,
}

impl KeySamples {
    /// Samples one key about every `step` bytes.
    fn new(step: u64) -> KeySamples {
        KeySamples { step: step.max(1), samples: Vec::new(), before: 0 }
    }

    fn add(&mut self, key: Key, bytes: u64) {
        let next =
            self.samples.last().map_or(0, |(before, _)| if *before == 0 { 1 } else { before + self.step });
        if self.before >= next {
            self.samples.push((self.before, key));
        }
        self.before += bytes;
    }

    /// Returns the sample closest to the middle, other than the first key. A shortened key can move the split back to
    /// the end of the first third.
    fn split_key(self) -> Option<Key> {
        let half = self.before / 2;
        let (middle, key) = self.samples.iter().skip(1).min_by_key(|(before, _)| before.abs_diff(half))?;
        let (_, below) = self.samples.iter().rfind(|(before, _)| *before <= middle * 2 / 3)?;
        Some(shorten_hidden_key(key.clone(), below))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn split_key_halves_the_bytes() {
        let of = |sizes: &[u64]| {
            let mut samples = KeySamples::new(1);
            for (n, bytes) in sizes.iter().enumerate() {
                samples.add(Key::from_name(&[b'a' + n as u8]).unwrap(), *bytes);
            }
            samples.split_key().map(|key| key.as_bytes().last().copied().unwrap())
        };
        assert_eq!(of(&[]), None);
        assert_eq!(of(&[5]), None, "one key cannot be halved");
        assert_eq!(of(&[5, 5]), Some(b'b'));
        assert_eq!(of(&[1, 1, 1, 1]), Some(b'c'));
        assert_eq!(of(&[9, 1, 1, 1]), Some(b'b'));
        assert_eq!(of(&[1, 1, 1, 9]), Some(b'd'));
    }

    #[test]
    fn split_key_contains_no_whole_index_entry() {
        let entry = |rest: &str| Key::FIRST_HIDDEN.sibling(&[b"\x10header/", rest.as_bytes()].concat());
        let mut samples = KeySamples::new(1);
        (0..200).for_each(|n| samples.add(entry(&format!("123-45-{:04}/row", 17 + n)), 40));
        assert_eq!(samples.split_key(), Some(entry("123-45-01")));
        let user = Key::from_name(b"user").unwrap();
        assert_eq!(shorten_hidden_key(entry("a"), &user), Key::FIRST_HIDDEN.sibling(b"\x10"));
        assert_eq!(shorten_hidden_key(entry("abc"), &entry("a")), entry("ab"));
        assert_eq!(shorten_hidden_key(user.clone(), &Key::FIRST_USER), user);
    }
}
