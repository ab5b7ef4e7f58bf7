//! The `Store` handle: shared state, closing, and queries that read no rows.
//!
//! The store reports when a flush is due, but the caller decides when to flush.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};

use nodenomad_machine::disk::Disk;
use nodenomad_machine::versions::VersionTracker;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::ShardId;
use nodenomad_model::jobs::job::verify::DigestReport;
use nodenomad_model::shard::dedup::{DedupTable, DedupTableSize};
use nodenomad_model::shard::evaluate::{LockHolder, ShardState, SplitChild};
use nodenomad_model::shard::txn::TxnTable;
use nodenomad_model::wire;
use nodenomad_net::exec::Exec;
use nodenomad_net::fault::{Bug, planted};
use nodenomad_net::scheduler::{Lane, Scheduler, WorkClass};
use parking_lot::{Mutex, RwLock};
use tokio::sync::{Notify, RwLockReadGuard};

use super::backend::CorruptionFlag;
use super::budget::{MemoryBudget, MemoryReservation};
use super::database::UNFINISHED_SUFFIX;
use super::engine::{BoxError, EngineError};
use super::error::{FailedEarlier, StoreError};
use super::lsm::directory::{RunDirectory, RunOptions};
use super::lsm::engine::RunEngine;
use super::lsm::manifest::Manifest;
use super::lsm::snapshot::RunSnapshot;
use super::lsm::transfer::StagedRuns;
use super::memory::memtable_stack::MemtableStack;
use super::record::{BadRecord, FileHeader};
use super::tracking::deletions::Deletions;
use super::tracking::expiring_hashes::ExpiringHashes;
use super::tracking::feed::{ChangeFeed, FeedBudget};
use super::tracking::permanent_keys::PermanentKeys;
use super::writer::WriterState;

/// The name of the shard's file in the replica's directory.
pub const FILE_NAME: &str = "shard.redb";
/// The suffix of the copies that were made to send a B-tree file. Opening the store removes them.
pub(super) const COPY_SUFFIX: &str = ".copy";
/// The suffix of files that are being received into the replica's directory. Opening the store removes them.
pub const RECEIVED_SUFFIX: &str = ".received";
/// The limit of open run files, unless the options set another.
const RUN_DESCRIPTORS: usize = 256;

/// Memory budgets and other resources that the stores of a node share.
#[derive(Clone, Debug)]
pub struct StoreOptions {
    /// The budget for memtables.
    pub memory: Arc<MemoryBudget>,
    /// The block cache and the sizes of sorted runs.
    pub runs: RunOptions,
    /// Divides the CPU time for background work.
    pub scheduler: Arc<Scheduler>,
    /// Notified when any of the stores applies a split.
    pub splits: Arc<Notify>,
    /// The cluster versions that this program supports, and the highest one known to be in use.
    pub versions: VersionTracker,
    /// The budget for change caches.
    pub feeds: FeedBudget,
    /// Receives the collections that any of the stores deletes.
    pub deletions: Arc<Deletions>,
    /// Receives the hashes with expiring fields that any of the stores writes.
    pub expiring_hashes: Arc<ExpiringHashes>,
}

impl StoreOptions {
    /// Creates options whose caches are about as large as the memtable budget.
    pub fn new(memory: Arc<MemoryBudget>) -> StoreOptions {
        let (splits, versions, feeds) = (Arc::default(), VersionTracker::default(), FeedBudget::default());
        let runs = RunOptions::new(memory.limit_bytes().min(1 << 30), RUN_DESCRIPTORS);
        StoreOptions {
            memory,
            runs,
            scheduler: Arc::default(),
            splits,
            versions,
            feeds,
            deletions: Arc::default(),
            expiring_hashes: Arc::default(),
        }
    }
}

/// The state that a shard's file holds durably.
#[derive(Clone, Debug, PartialEq)]
pub struct DurableState {
    /// The last log entry whose effect is in the file.
    pub applied: Option<wire::LogId>,
    pub membership: wire::Membership,
    /// The replicated state without the deduplication table, which stays in the file.
    pub state: ShardState,
}

/// The MVCC storage of one shard replica. Clones share the same store.
#[derive(Clone)]
pub struct Store {
    pub(super) shared: Arc<Shared>,
}

pub(super) struct Shared {
    pub exec: Exec,
    pub disk: Arc<dyn Disk>,
    pub dir: PathBuf,
    pub shard: ShardId,
    pub options: StoreOptions,
    /// Locked for a whole batch of entries. Lock it before `view`.
    pub applier: Mutex<Applier>,
    /// The state that readers see. Locked only briefly.
    pub view: RwLock<ReadView>,
    /// The writer lock, held to write the file or to prevent writes to it. Lock it before `applier` and
    /// `view`.
    pub writer: Arc<tokio::sync::Mutex<WriterState>>,
    pub failed: AtomicBool,
    /// Set when the file is found to be corrupt.
    pub corruption: CorruptionFlag,
    pub closed: AtomicBool,
    /// A transaction holds locks on this shard, so reads and writes must check for them.
    pub has_locks: AtomicBool,
    /// A transaction holds locks on this shard, or has its primary here and may hold locks on other shards.
    pub may_have_transactions: AtomicBool,
    /// See [`Store::take_new_pages`].
    pub has_new_pages: AtomicBool,
    /// See [`Store::written_bytes`].
    pub written_bytes: AtomicU64,
    /// How many more batches of entries are prefetched ([`super::query::prefetch`]).
    pub prefetch_batches: AtomicU32,
    pub permanent_keys: PermanentKeys,
    /// This is the child of a split, and its file is incomplete and has a temporary name. The file is rebuilt
    /// if it is lost.
    pub is_unfinished: AtomicBool,
    pub directory: Arc<RunDirectory>,
    /// The received files of a snapshot that is not installed yet.
    pub staged: Arc<Mutex<StagedRuns>>,
    /// Held for a whole compaction of runs. Lock it before `writer`. Says whether there was an earlier one.
    pub compacting: tokio::sync::Mutex<bool>,
    /// Held for reading by each child of a split that still reads this store's files, and by each job that creates
    /// files without the writer lock. Only closing locks it for writing.
    pub borrowers: Arc<tokio::sync::RwLock<()>>,
    /// The result and the scope of the last entry that requested a digest. Lock it after all other locks.
    pub digest_report: Mutex<(DigestReport, wire::DigestScope)>,
    /// See [`Store::set_replica`].
    pub replica: AtomicU64,
    /// Each job that waits for a flush or a compaction of this store holds a clone ([`Store::awaited_by_job`]).
    pub waiting_jobs: Arc<()>,
    /// The change feed. Lock it after `view`.
    pub feed: Arc<ChangeFeed>,
}

/// The contents of a store that is being opened.
pub(super) struct StoreParts {
    pub directory: Arc<RunDirectory>,
    pub corruption: CorruptionFlag,
    /// `None` for the child of a split.
    pub engine: Option<RunEngine>,
    pub snapshot: RunSnapshot,
    /// The complete replicated state of `snapshot`.
    pub state: ShardState,
    pub memory: MemtableStack,
}

/// The full replicated state, at the end of the last batch.
pub(super) struct Applier {
    pub state: ShardState,
    pub applied: Option<wire::LogId>,
    pub membership: wire::Membership,
    pub uniform: Option<wire::Membership>,
    /// The id of the last split that the node was notified of, or 0.
    pub notified_split: u64,
}

/// The state that readers see. It is updated atomically.
pub(super) struct ReadView {
    pub memory: MemtableStack,
    /// The memtables' share of the memory budget.
    pub reservation: MemoryReservation,
    pub snapshot: RunSnapshot,
    /// The replicated state without the deduplication table and the transaction table.
    pub state: ShardState,
    /// The keys that transactions have locked for writing.
    pub holders: BTreeMap<Key, LockHolder>,
    pub applied: Option<wire::LogId>,
    pub membership: wire::Membership,
    pub dedup_size: DedupTableSize,
}

impl Store {
    pub(super) fn from_parts(parts: StoreParts, exec: Exec, options: StoreOptions) -> Store {
        let StoreParts { directory, corruption, engine, snapshot, state, memory } = parts;
        let applier = Applier::new(snapshot.header(), state);
        let view = ReadView::from_snapshot(
            snapshot,
            memory,
            &applier,
            MemoryReservation::new(options.memory.clone()),
        );
        let has_locks = AtomicBool::new(!applier.state.txns.is_idle());
        let is_unfinished = AtomicBool::new(engine.is_none());
        let writer = WriterState { engine };
        let feed = ChangeFeed::new(options.feeds.clone());
        let permanent_keys = PermanentKeys::new(options.runs.permanent_keys.clone());
        let shared = Shared {
            exec,
            disk: directory.disk.clone(),
            dir: directory.path.clone(),
            shard: applier.state.shard,
            options,
            applier: Mutex::new(applier),
            view: RwLock::new(view),
            writer: Arc::new(tokio::sync::Mutex::new(writer)),
            failed: AtomicBool::new(false),
            corruption,
            closed: AtomicBool::new(false),
            has_locks,
            // Start with true, so that lock resolution checks the actual state.
            may_have_transactions: AtomicBool::new(true),
            has_new_pages: AtomicBool::new(false),
            written_bytes: AtomicU64::new(0),
            prefetch_batches: AtomicU32::new(0),
            permanent_keys,
            is_unfinished,
            directory,
            staged: Arc::default(),
            compacting: tokio::sync::Mutex::default(),
            borrowers: Arc::default(),
            waiting_jobs: Arc::default(),
            digest_report: Mutex::default(),
            replica: AtomicU64::new(0),
            feed,
        };
        Store { shared: Arc::new(shared) }
    }

    /// Returns true once a read has detected corruption in the file. The replica must then be replaced.
    pub fn is_damaged(&self) -> bool {
        self.shared.corruption.is_set()
    }

    /// Durably removes all data of a replica. Its store must be closed. A crash can leave any of the files, and the
    /// store may then open as damaged, so the caller must repeat the removal after a restart.
    pub fn destroy(disk: &dyn Disk, dir: &Path) -> Result<(), StoreError> {
        let removed = disk.remove_dir(dir).and_then(|()| disk.sync_dir(parent(dir)));
        removed.map_err(|error| StoreError::Failed(error.into()))
    }

    /// The replica's directory, which also holds received files.
    pub fn dir(&self) -> &Path {
        &self.shared.dir
    }

    /// The disk that holds the store.
    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.shared.disk
    }

    /// The executor for the store's blocking work.
    pub fn exec(&self) -> &Exec {
        &self.shared.exec
    }

    /// The node's lane for background work of `class`.
    pub fn lane(&self, class: WorkClass) -> Lane {
        self.shared.lane(class)
    }

    /// Priority inheritance: until the result is dropped, the store's flushes and compactions get at least the share of
    /// copies. That includes those in progress, whose locks the caller would wait for.
    #[must_use]
    pub fn awaited_by_job(&self) -> Arc<()> {
        self.shared.waiting_jobs.clone()
    }

    /// The state that the file holds durably.
    pub fn durable_state(&self) -> DurableState {
        let view = self.shared.view.read();
        if planted(Bug::PurgePastDurable) {
            let (membership, state) = (view.membership.clone(), view.state.clone());
            return DurableState { applied: view.applied, membership, state };
        }
        let snapshot = view.snapshot.clone();
        drop(view);
        durable_state_of(&snapshot)
    }

    /// The last log entry whose effect is durable in the file. Cheaper than [`Store::durable_state`].
    pub fn flushed(&self) -> Option<wire::LogId> {
        self.shared.view.read().snapshot.header().applied
    }

    /// The last applied entry and the membership at that entry, as readers see them.
    pub fn applied(&self) -> (Option<wire::LogId>, wire::Membership) {
        let view = self.shared.view.read();
        (view.applied, view.membership.clone())
    }

    /// Calls `read` with the replicated state as readers see it, in which the deduplication table appears
    /// empty. `read` runs under a lock that blocks applying, so it must be quick and must not call the store.
    pub fn state<R>(&self, read: impl FnOnce(&ShardState) -> R) -> R {
        read(&self.shared.view.read().state)
    }

    /// The supported cluster versions, and the highest one known to be in use.
    pub fn versions(&self) -> &VersionTracker {
        &self.shared.options.versions
    }

    /// The memtable budget, which is shared with other stores.
    pub fn budget(&self) -> &MemoryBudget {
        &self.shared.options.memory
    }

    /// Memory used by the memtables, in bytes.
    pub fn memtable_bytes(&self) -> usize {
        self.shared.view.read().memory.bytes()
    }

    /// The number of versions written since the last flush, which a restart would have to replay.
    pub fn unflushed_writes(&self) -> u64 {
        self.shared.view.read().memory.writes()
    }

    /// Keys in the memtables.
    pub fn memtable_rows(&self) -> usize {
        self.shared.view.read().memory.rows()
    }

    /// The size of all keys and values that were written since the store was opened, including the keys of deletes.
    pub fn written_bytes(&self) -> u64 {
        self.shared.written_bytes.load(Ordering::Relaxed)
    }

    /// The schedule that all stores of the node share.
    pub fn expiring_hashes(&self) -> &ExpiringHashes {
        &self.shared.options.expiring_hashes
    }

    /// Whether a page of a collection, or a hash with expiring fields, was written since the last call.
    pub fn take_new_pages(&self) -> bool {
        self.shared.has_new_pages.swap(false, Ordering::Relaxed)
    }

    /// The size of the shard's deduplication table.
    pub fn dedup_size(&self) -> DedupTableSize {
        self.shared.view.read().dedup_size
    }

    /// Returns true once the shard's file is complete and durable under its final name. Until then, a flush waits.
    pub fn is_file_complete(&self) -> bool {
        !self.shared.is_unfinished.load(Ordering::Acquire)
    }

    /// Waits until the shared memtable budget is within its hard limit and no stack of runs is too deep, or until the
    /// store has failed or is closed, which the next call on the store reports. Other tasks must flush and compact in
    /// the meantime. The meta shard never waits, because it is small and all other shards depend on it.
    pub async fn wait_for_memory(&self) {
        let Shared { options, shard, .. } = &*self.shared;
        loop {
            let mut changed = std::pin::pin!(options.memory.changed());
            changed.as_mut().enable();
            let depth = self.shared.view.read().snapshot.stats().depth;
            // No compaction shortens the stacks of a damaged store, whose shard may still need its vote.
            let must_wait =
                options.memory.is_full() || (options.memory.is_stack_full(depth) && !self.is_damaged());
            if *shard == ShardId::META || !must_wait || self.shared.check_usable().is_err() {
                return;
            }
            changed.await;
        }
    }

    /// Waits for the current writer, compaction, import and split, and closes the file. The memtables are not flushed,
    /// because the log has their entries.
    pub async fn close(&self) {
        self.shared.closed.store(true, Ordering::Release);
        self.shared.options.memory.wake();
        self.shared.feed.reset();
        // The caller may remove the directory next, so nothing may be reading or writing its files.
        drop(self.shared.borrowers.write().await);
        drop(self.shared.compacting.lock().await);
        let mut writer = self.shared.writer.clone().lock_owned().await;
        if let Some(engine) = writer.engine.take() {
            self.shared.exec.blocking(move || drop(engine)).await;
        }
    }
}

impl Shared {
    pub fn lane(&self, class: WorkClass) -> Lane {
        self.options.scheduler.lane(self.exec, class)
    }

    /// The class in which work of the class `own` runs now ([`Store::awaited_by_job`]).
    pub fn inherited_class(&self, own: WorkClass) -> WorkClass {
        let share = |class| self.options.scheduler.share(class);
        let is_awaited = Arc::strong_count(&self.waiting_jobs) > 1;
        if is_awaited && share(own) < share(WorkClass::Copy) { WorkClass::Copy } else { own }
    }

    /// # Errors
    /// `Closed` if the store is closed, or `Failed` if an earlier write failed.
    pub fn check_usable(&self) -> Result<(), StoreError> {
        if self.failed.load(Ordering::Acquire) {
            return Err(self.failure_error(FailedEarlier.into()));
        }
        match self.closed.load(Ordering::Acquire) {
            true => Err(StoreError::Closed),
            false => Ok(()),
        }
    }

    /// Delays closing until the guard is dropped. Call this within a blocking job that creates files without the writer
    /// lock, because the job outlives a cancelled caller and that caller's locks.
    ///
    /// # Errors
    /// Those of [`Shared::check_usable`].
    pub fn borrow_directory(&self) -> Result<RwLockReadGuard<'_, ()>, StoreError> {
        let borrowed = self.borrowers.try_read();
        self.check_usable()?;
        borrowed.map_err(|_| StoreError::Closed)
    }

    /// Marks the store as failed, because the file cannot be trusted after a failed write.
    pub fn fail(&self, error: impl Into<BoxError>) -> StoreError {
        self.failed.store(true, Ordering::Release);
        self.options.memory.wake();
        self.failure_error(error.into())
    }

    /// Returns the error of a failed store. Corruption takes precedence, because other failures may be its
    /// consequence.
    fn failure_error(&self, source: BoxError) -> StoreError {
        match self.corruption.is_set() {
            true => StoreError::Damaged { path: self.path(), source },
            false => StoreError::Failed(source),
        }
    }

    /// Converts an error from reading the file, and records any corruption.
    pub fn classify_error(&self, error: EngineError) -> StoreError {
        if error.is_damage() {
            self.corruption.set();
        }
        match self.corruption.is_set() {
            true => StoreError::Damaged { path: self.path(), source: error.into() },
            false => classify_error(&self.path(), error),
        }
    }

    /// Converts an error from writing runs or their manifest. Only a lack of resources leaves the store usable.
    pub fn write_error(&self, error: EngineError) -> StoreError {
        match error {
            EngineError::Exhausted(source) => {
                // The cache may hold the descriptors that the next attempt needs.
                self.options.runs.cache.close_files();
                StoreError::Postponed(source)
            }
            EngineError::Damaged(_) | EngineError::DamagedRun(_) => {
                self.corruption.set();
                self.fail(error)
            }
            error => self.fail(error),
        }
    }

    /// Removes the run files that neither the durable manifest nor a reader refers to. Blocks.
    ///
    /// # Errors
    /// `Failed` if the directory cannot be synced.
    pub fn remove_unused_runs(&self, writer: &WriterState) -> Result<(), StoreError> {
        // After a failed commit or rename, the manifest on disk may be another than the one in memory.
        let Some(engine) = writer.engine.as_ref().filter(|_| self.check_usable().is_ok()) else {
            return Ok(());
        };
        let listed: BTreeSet<u64> = engine.snapshot().manifest().files().map(|one| one.number).collect();
        match self.directory.remove_unused(|number| listed.contains(&number)) {
            // Without a descriptor for the sync, the space is only freed later.
            Ok(()) | Err(EngineError::Exhausted(_)) => Ok(()),
            Err(error) => Err(self.write_error(error)),
        }
    }

    pub fn path(&self) -> PathBuf {
        self.dir.join(FILE_NAME)
    }

    /// Durably renames the file at `from` to the shard's file name.
    pub fn replace_file(&self, from: &Path) -> Result<(), StoreError> {
        let renamed = self.disk.rename(from, &self.path()).and_then(|()| self.disk.sync_dir(&self.dir));
        renamed.map_err(|error| self.fail(error))
    }
}

impl Applier {
    /// `state` is the complete form of the state in `header`.
    pub fn new(header: &FileHeader, state: ShardState) -> Applier {
        Applier {
            state,
            applied: header.applied,
            membership: header.membership.clone().unwrap_or_default(),
            uniform: header.uniform.clone(),
            notified_split: 0,
        }
    }
}

impl ReadView {
    /// Creates the view of a newly opened file. `memory` holds the rows that are not in the snapshot.
    pub fn from_snapshot(
        snapshot: RunSnapshot,
        memory: MemtableStack,
        applier: &Applier,
        reservation: MemoryReservation,
    ) -> ReadView {
        let mut view = ReadView {
            memory,
            reservation,
            snapshot,
            state: summary(&applier.state),
            holders: holders(&applier.state),
            applied: applier.applied,
            membership: applier.membership.clone(),
            dedup_size: applier.state.repeats.size(),
        };
        view.update_reservation();
        view
    }

    /// Updates the memory reservation. Call this after adding or removing rows.
    pub fn update_reservation(&mut self) {
        self.reservation.set(self.memory.bytes());
    }

    /// The estimated live keys and bytes of this shard in the memtables.
    pub fn live_in_memory(&self) -> (u64, u64) {
        self.memory.live(self.state.range.as_ref())
    }

    /// The part of `range` that belongs to this shard.
    pub fn own_part(&self, range: &KeyRange) -> Option<KeyRange> {
        self.state.range.as_ref().map(|own| own.intersection(range))
    }

    /// # Errors
    /// `BelowWatermark` if the versions for a read at `at` may have been garbage-collected.
    pub fn check_watermark(&self, at: Option<Timestamp>) -> Result<(), StoreError> {
        match at {
            Some(at) if !self.state.retains_history_at(at) => {
                Err(StoreError::BelowWatermark { watermark: self.state.watermark })
            }
            _ => Ok(()),
        }
    }
}

/// Copies the state without its deduplication table and its transaction table, which are large.
pub(super) fn summary(state: &ShardState) -> ShardState {
    ShardState {
        shard: state.shard,
        range: state.range.clone(),
        epoch: state.epoch,
        highest_stamp: state.highest_stamp,
        ceiling: state.ceiling,
        watermark: state.watermark,
        repeats: DedupTable::default(),
        birth: state.birth.as_ref().map(|birth| {
            let child = summary(&birth.child);
            Box::new(SplitChild { child, membership: birth.membership.clone(), leader: birth.leader })
        }),
        frozen_by: state.frozen_by,
        attempts_over: state.attempts_over,
        tier: state.tier.clone(),
        taking: state.taking.clone(),
        version: state.version,
        txns: TxnTable::default(),
        fence: state.fence,
        write_checksum: state.write_checksum,
    }
}

/// Maps each locked key to the transaction that holds its write lock.
pub(super) fn holders(state: &ShardState) -> BTreeMap<Key, LockHolder> {
    let holder = |id, since| {
        let part = state.txns.part(id).expect("a lock holder has an entry in the transaction table");
        LockHolder { id, home: part.home.clone(), since }
    };
    state.txns.held().map(|(key, lock)| (key.clone(), holder(lock.by, lock.since))).collect()
}

/// Returns the durable state that `header` describes.
pub(super) fn durable_state_from(header: &FileHeader) -> Result<DurableState, BadRecord> {
    let membership = header.membership.clone().unwrap_or_default();
    Ok(DurableState { applied: header.applied, membership, state: header.summary()? })
}

/// Returns the durable state of an open file.
pub(super) fn durable_state_of(snapshot: &RunSnapshot) -> DurableState {
    durable_state_from(snapshot.header())
        .expect("the header was validated on open, or written by this process")
}

/// Checks that the state of a file belongs to `shard`.
pub(super) fn check_shard(state: &ShardState, shard: ShardId) -> Result<(), EngineError> {
    match state.shard {
        found if found == shard => Ok(()),
        found => Err(EngineError::Damaged(format!("it belongs to shard {found}, not {shard}"))),
    }
}

/// The name of the next shard file in `dir` until it is complete.
pub(super) fn unfinished_path(dir: &Path) -> PathBuf {
    dir.join(format!("{FILE_NAME}{UNFINISHED_SUFFIX}"))
}

/// The directory that contains `path`.
pub(super) fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(Path::new(""))
}

pub(super) fn classify_error(path: &Path, error: EngineError) -> StoreError {
    match error {
        EngineError::Damaged(_) | EngineError::DamagedRun(_) => {
            StoreError::Damaged { path: path.to_owned(), source: error.into() }
        }
        EngineError::Disk(source) => StoreError::Failed(source),
        EngineError::Exhausted(_) | EngineError::WouldBlock => StoreError::Failed(error.into()),
    }
}

/// Durably writes the shard file of a replica that is not open, in place of any other.
pub(super) fn write_manifest(
    directory: &Arc<RunDirectory>,
    corruption: &CorruptionFlag,
    contents: (FileHeader, &wire::ShardState),
    manifest: Manifest,
) -> Result<(), EngineError> {
    let unfinished = unfinished_path(&directory.path);
    let location = (directory, unfinished.as_path());
    drop(RunEngine::create(location, corruption, contents, manifest)?);
    directory.disk.rename(&unfinished, &directory.path.join(FILE_NAME))?;
    Ok(directory.disk.sync_dir(&directory.path)?)
}
