//! Raft snapshots as files: copying a B-tree file, and installing a file received from another replica. That file holds
//! either a B-tree, or the manifest of runs that were received with it ([`super::transfer`]).
//!
//! A copy is taken while the file is not being written, and is read and verified completely before it is
//! returned. It is not durable, because its consumer starts over after a crash. A received file is verified
//! completely before it is installed. It then replaces the shard's file atomically, and reads in progress
//! continue on the old file. A crash at any point leaves either the old file or the new one. This module does
//! not send or receive files.

use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use nodenomad_machine::disk::{Disk, DiskFile, newer_format_error};
use nodenomad_model::id::ShardId;
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::version::SUPPORTED;
use nodenomad_model::wire;
use nodenomad_net::fault::{Bug, planted};
use nodenomad_runs::RunStream;

use super::backend::CorruptionFlag;
use super::block_checksums::block_checksum;
use super::budget::MemoryReservation;
use super::cache::CacheShare;
use super::database::catch_corruption;
use super::dirty::BLOCK_BYTES;
use super::engine::EngineError;
use super::error::StoreError;
use super::handle::{
    Applier, DurableState, ReadView, Shared, Store, checked, classify_error, durable_state_of, parent,
};
use super::legacy::file::TEMPORARY_CACHE_BYTES;
use super::lsm::directory::{RunDirectory, RunOptions};
use super::lsm::snapshot::RunSnapshot;
use super::lsm::transfer::StagedRuns;
use super::memtable_stack::MemtableStack;
use super::record::FileHeader;
use super::writer::{Engine, OpenFile, SweepProgress, WriterState};
use tokio::sync::OwnedMutexGuard;

/// Bytes read at once for a digest.
const READ_BYTES: usize = 1 << 20;

/// Cache size for inspecting a file, in bytes, and the limit of its open run files.
const INSPECT_CACHE_BYTES: u64 = 16 << 20;
const INSPECT_DESCRIPTORS: usize = 64;

/// A private copy of the shard's file.
#[derive(Clone, Debug, PartialEq)]
pub struct FileCopy {
    /// The state that the copy holds.
    pub state: DurableState,
    /// The size of the copy, in bytes.
    pub bytes: u64,
    /// The BLAKE3 hash of the copy.
    pub digest: [u8; 32],
}

impl Store {
    /// Copies the B-tree file, as of the last flush, to `to`, overwriting any file there. The caller owns the copy
    /// and must remove it. Opening the store also removes files in its directory whose names end in `.copy`.
    ///
    /// # Errors
    /// `Copy` on a disk error, or if the store has sorted runs. The store is then unchanged. Also `Failed` and `Closed`.
    pub async fn copy_file(&self, to: &Path) -> Result<FileCopy, StoreError> {
        let writer = self.shared.writer.clone().lock_owned().await;
        self.shared.check_usable()?;
        let (shared, path) = (self.shared.clone(), to.to_owned());
        let copy = move || {
            let Some(Engine::Tree(tree)) = &writer.engine else {
                return Err(std::io::Error::other("the replica has been converted to sorted runs"));
            };
            let checksums = tree.block_checksums();
            shared.disk.copy(&shared.path(), &path)?;
            let snapshot = shared.view.read().snapshot.clone();
            Ok((durable_state_of(&*snapshot), checksums))
        };
        // Run at normal priority, because flushes wait for the copy, and eventually writes do too.
        let copied: std::io::Result<_> = self.shared.exec.blocking(copy).await;
        let (state, checksums) = copied.map_err(|error| StoreError::Copy(error.into()))?;
        // The copy is private, so the writer lock is not needed while it is read.
        let (shared, to) = (self.shared.clone(), to.to_owned());
        let read = move || {
            let mut hasher = blake3::Hasher::new();
            let file = shared.disk.open(&to, false)?;
            let bytes = read_all(&*file, &checksums, |part| {
                hasher.update(part);
            })?;
            Ok(FileCopy { state, bytes, digest: hasher.finalize().into() })
        };
        let copied: std::io::Result<FileCopy> = self.shared.exec.low_priority(read).await;
        if copied.as_ref().is_err_and(|error| error.kind() == std::io::ErrorKind::InvalidData) {
            self.verify().await;
        }
        copied.map_err(|error| StoreError::Copy(error.into()))
    }

    /// Verifies the block checksums of the shard's own file, and marks the store as damaged on a mismatch.
    async fn verify(&self) {
        let writer = self.shared.writer.clone().lock_owned().await;
        let Some(Engine::Tree(tree)) = &writer.engine else { return };
        let checksums = tree.block_checksums();
        let shared = self.shared.clone();
        let verify = move || {
            let file = shared.disk.open(&shared.path(), false)?;
            let read = read_all(&*file, &checksums, |_| {});
            drop(writer);
            if read.as_ref().is_err_and(|error| error.kind() == std::io::ErrorKind::InvalidData) {
                shared.corruption.set();
            }
            read
        };
        if let Err(error) = self.shared.exec.low_priority(verify).await {
            tracing::error!(path = %self.shared.path().display(), %error, "verification of the shard's file failed");
        }
    }

    /// Runs the checks of [`Store::install`] on a received file, so that a bad file is rejected before it has
    /// any effect.
    ///
    /// # Errors
    /// `Damaged`, `Copy` or `Mismatch`.
    pub async fn check_received(&self, file: &Path, expected: &wire::LogId) -> Result<(), StoreError> {
        let (shared, file, expected) = (self.shared.clone(), file.to_owned(), *expected);
        self.shared.exec.low_priority(move || shared.check_received(&file, expected).map(drop)).await
    }

    /// Replaces the shard's file with the file at `from`, and discards the memtables. The file must be on the
    /// same disk, belong to this shard, and end exactly at the log entry `expected`. It is moved, so `from`
    /// no longer exists afterwards.
    ///
    /// # Errors
    /// `Damaged`, `Copy`, `Mismatch` and `Stale` leave both the store and `from` unchanged. `Failed` stops
    /// the store. Also `Closed`.
    pub async fn install(&self, from: &Path, expected: &wire::LogId) -> Result<DurableState, StoreError> {
        let writer = self.shared.writer.clone().lock_owned().await;
        self.shared.check_usable()?;
        let (shared, from, expected) = (self.shared.clone(), from.to_owned(), *expected);
        self.shared.exec.low_priority(move || shared.install(writer, &from, expected)).await
    }
}

/// Verifies a whole shard file and its runs, which must not be open. Returns its state and its number of keys.
///
/// # Errors
/// The same as for [`Store::create_or_open`].
pub fn inspect(disk: &Arc<dyn Disk>, path: &Path, shard: ShardId) -> Result<(DurableState, u64), StoreError> {
    let inspected = catch_corruption(|| {
        let corruption = CorruptionFlag::default();
        let options = RunOptions::new(INSPECT_CACHE_BYTES, INSPECT_DESCRIPTORS);
        let directory = RunDirectory::new(disk.clone(), parent(path), &options, &corruption)?;
        let file = OpenFile::open(path, &directory, CacheShare::temporary(INSPECT_CACHE_BYTES), &corruption)?;
        let OpenFile { engine, state, inherited } = checked(file, shard)?;
        if state.version > SUPPORTED.highest {
            return Err(newer_format_error().into());
        }
        let snapshot = engine.snapshot();
        for run in snapshot.runs().into_iter().flat_map(|runs| runs.manifest().files()) {
            let mut bytes = RunStream::new(run.file().clone());
            while bytes.next_chunk(READ_BYTES)?.is_some() {}
        }
        let everything = KeyRange::new(Key::FIRST, None);
        let mut keys = 0;
        for row in snapshot.scan(&everything, false)? {
            row?;
            keys += 1;
        }
        for (key, _) in inherited.iter() {
            keys += u64::from(snapshot.get(key, None)?.is_none());
        }
        for mut rows in snapshot.versions(&everything, None)? {
            rows.try_for_each(|row| row.map(|_| ()))?;
        }
        Ok((durable_state_of(&*snapshot), keys))
    });
    inspected.map_err(|error| classify_error(path, error))
}

impl Shared {
    fn install(
        &self,
        mut writer: OwnedMutexGuard<WriterState>,
        from: &Path,
        expected: wire::LogId,
    ) -> Result<DurableState, StoreError> {
        if writer.engine.is_none() {
            return Err(StoreError::Closed);
        }
        let _runs = self.check_received(from, expected)?;
        // Block applying until the new file is in place.
        let mut applier = self.applier.lock();
        if let Some(applied) = applier.applied.filter(|applied| applied.index > expected.index)
            && !planted(Bug::StaleSnapshot)
        {
            return Err(StoreError::Stale { offered: expected, applied });
        }
        self.replace_file(from)?;
        let OpenFile { engine, state, inherited } =
            self.open_installed(from).map_err(|error| self.fail(error))?;
        let state = Applier::new(engine.snapshot().header(), state);
        let reservation = MemoryReservation::new(self.options.memory.clone());
        let view =
            ReadView::from_snapshot(engine.snapshot(), MemtableStack::new(inherited), &state, reservation);
        let durable = durable_state_of(&*view.snapshot);
        *applier = state;
        self.permanent_keys.clear();
        // Until readers see the new file, either file may have locks.
        self.has_locks.store(true, Ordering::Release);
        self.notify_split(&mut applier);
        let old = {
            let mut current = self.view.write();
            // The change cache does not have the changes that arrived with the file.
            self.feed.reset();
            std::mem::replace(&mut *current, view)
        };
        self.has_locks.store(!applier.state.txns.is_idle(), Ordering::Release);
        self.may_have_transactions.store(true, Ordering::Relaxed);
        drop(applier);
        let retired = writer.engine.replace(engine);
        writer.sweep_progress = SweepProgress::Due;
        self.usage.lock().allocated_bytes = None;
        drop(old);
        // Reads of the old file continue, and the last reader closes it.
        retired.into_iter().for_each(Engine::retire);
        *self.staged.lock() = StagedRuns::default();
        self.options.runs.changed.notify_one();
        self.remove_unused_runs(&writer)?;
        Ok(durable)
    }

    /// Verifies every page of a received file, then closes and syncs it. Returns its runs, if it has any, which keeps
    /// them from being removed.
    fn check_received(&self, path: &Path, expected: wire::LogId) -> Result<Option<RunSnapshot>, StoreError> {
        let checked = catch_corruption(|| {
            let cache = CacheShare::temporary(TEMPORARY_CACHE_BYTES);
            let file = OpenFile::open(path, &self.directory, cache, &CorruptionFlag::default())?;
            let snapshot = file.engine.snapshot();
            let found = (snapshot.header().clone(), snapshot.runs().cloned());
            drop((snapshot, file));
            self.disk.open(path, false)?.sync_data()?;
            Ok(found)
        });
        let (header, runs) = checked.map_err(|error| match error {
            EngineError::Damaged(_) | EngineError::DamagedRun(_) => {
                StoreError::Damaged { path: path.to_owned(), source: error.into() }
            }
            EngineError::Disk(source) => StoreError::Copy(source),
            error => StoreError::Copy(error.into()),
        })?;
        self.check_matches(&header, expected).map(|()| runs)
    }

    fn check_matches(&self, header: &FileHeader, expected: wire::LogId) -> Result<(), StoreError> {
        let found = header.state.as_ref().map(|state| state.shard);
        if found != Some(self.shard.0) {
            return Err(StoreError::Mismatch(format!("it belongs to shard {found:?}, not {}", self.shard.0)));
        }
        let known = self.options.versions.observe(header.version());
        known.map_err(|unsupported| StoreError::Copy(unsupported.into()))?;
        if header.applied != Some(expected) {
            let found = header.applied;
            return Err(StoreError::Mismatch(format!("it ends at log entry {found:?}, not {expected:?}")));
        }
        Ok(())
    }

    /// Opens the received file after it has been renamed.
    fn open_installed(&self, from: &Path) -> Result<OpenFile, EngineError> {
        if parent(from) != self.dir {
            self.disk.sync_dir(parent(from))?;
        }
        let file =
            OpenFile::open(&self.path(), &self.directory, self.options.cache.share(), &self.corruption)?;
        checked(file, self.shard)
    }
}

/// Reads a whole file and verifies its blocks against `checksums`. Returns its size.
fn read_all(file: &dyn DiskFile, checksums: &[u32], mut consume: impl FnMut(&[u8])) -> std::io::Result<u64> {
    let bytes = file.len()?;
    let mut buffer = vec![0; READ_BYTES];
    let mut offset = 0;
    while offset < bytes {
        let part = &mut buffer[..READ_BYTES.min((bytes - offset) as usize)];
        file.read_at(offset, part)?;
        check_blocks(part, checksums, offset)?;
        consume(part);
        offset += part.len() as u64;
    }
    Ok(bytes)
}

/// Verifies copied blocks against the source's checksums. A hash computed from the copy alone would not
/// reveal corruption.
pub(super) fn check_blocks(bytes: &[u8], checksums: &[u32], offset: u64) -> std::io::Result<()> {
    let first = offset as usize / BLOCK_BYTES;
    for (n, block) in bytes.chunks(BLOCK_BYTES).enumerate() {
        let known = checksums.get(first + n).copied().unwrap_or(0);
        if known != 0 && known != block_checksum(block) {
            let at = (first + n) * BLOCK_BYTES;
            let message = format!("checksum mismatch at byte {at}");
            return Err(std::io::Error::new(std::io::ErrorKind::InvalidData, message));
        }
    }
    Ok(())
}
