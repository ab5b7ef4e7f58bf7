//! The store itself: what its parts share, how it is opened and closed, and what can be asked without reading
//! rows.
//!
//! Promises: opening removes what an interrupted copy or installation left, and finds the state of the last
//! flush. Does not decide when to flush; it only says that it should.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use parking_lot::{Mutex, RwLock};
use tokio::sync::Notify;

use nodenomad_machine::disk::{Disk, newer};
use nodenomad_machine::versions::Versions;
use nodenomad_model::evaluate::{Birth, Holder, ShardState};
use nodenomad_model::id::ShardId;
use nodenomad_model::job::verify::Word;
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::repeat::{RepeatSize, RepeatTable};
use nodenomad_model::time::Timestamp;
use nodenomad_model::txn::TxnTable;
use nodenomad_model::wire;
use nodenomad_net::exec::Exec;
use nodenomad_net::fault::{Bug, planted};

use super::approach::Approach;
use super::backend::Rot;
use super::budget::{Held, MemoryBudget};
use super::cache::{CacheBudget, CacheShare};
use super::deletions::Deletions;
use super::engine::{BoxError, Engine, EngineError, Picture};
use super::error::{FailedEarlier, StoreError};
use super::feed::{Feed, FeedBudget};
use super::file::{ShardFile, UNFINISHED};
use super::layers::Layers;
use super::place::{OpenFile, Place};
use super::record::{BadRecord, Head};

/// The shard's file in its directory.
pub const FILE_NAME: &str = "shard.redb";
/// What the names of private copies in the replica's directory end in; opening the store removes them.
pub const COPY_SUFFIX: &str = ".copy";
/// What the names of files being received into the replica's directory end in; opening the store removes
/// them.
pub const RECEIVED_SUFFIX: &str = ".received";

/// Bounds of a store's memory.
#[derive(Clone, Debug)]
pub struct StoreOptions {
    /// For what is not flushed yet, together with other stores.
    pub memory: Arc<MemoryBudget>,
    /// For pages of files, the same.
    pub cache: Arc<CacheBudget>,
    /// Told when a shard is split, of all stores that share it.
    pub births: Arc<Notify>,
    /// Of the cluster: what the program supports, and what is known.
    pub versions: Versions,
    /// For what is kept for those who listen, the same.
    pub feeds: FeedBudget,
    /// Receives the collections that any of the stores deletes.
    pub deletions: Arc<Deletions>,
}

impl StoreOptions {
    /// With as much for pages as may ever be for what is not flushed yet.
    pub fn new(memory: Arc<MemoryBudget>) -> StoreOptions {
        let cache = CacheBudget::new(memory.limit_bytes());
        let (births, versions, feeds) = (Arc::default(), Versions::default(), FeedBudget::default());
        StoreOptions { memory, cache, births, versions, feeds, deletions: Arc::default() }
    }
}

/// What a shard's file durably holds.
#[derive(Clone, Debug, PartialEq)]
pub struct Basis {
    /// The last log entry whose effect it holds.
    pub applied: Option<wire::LogId>,
    pub membership: wire::Membership,
    /// Without the repeat table, which stays in the file.
    pub state: ShardState,
}

/// Numbers about a store.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StoreStats {
    /// Estimate: keys present.
    pub keys: u64,
    /// Estimate: bytes of keys and newest values.
    pub live_bytes: u64,
    /// Keys in the file, deleted ones included.
    pub file_rows: u64,
    /// History tables in the file.
    pub history_runs: u64,
    /// Replaced versions in them.
    pub history_rows: u64,
    /// Bytes of their keys and values.
    pub history_bytes: u64,
    /// Keys in memory.
    pub memtable_rows: u64,
    /// Memory these take, overhead included.
    pub memtable_bytes: u64,
}

/// The storage of one replica of a shard. Clones share it.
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
    /// Locked for whole batches, by whoever applies; before `seen` where both are.
    pub applier: Mutex<Applier>,
    /// What readers see; locked briefly.
    pub seen: RwLock<ReadView>,
    /// Held by whoever writes the file or needs it not to be written; before the others.
    pub place: Arc<tokio::sync::Mutex<Place>>,
    pub failed: AtomicBool,
    /// The file does not hold what was written.
    pub rot: Rot,
    pub closed: AtomicBool,
    /// A transaction has locks here: whoever reads or writes looks for them.
    pub has_locks: AtomicBool,
    /// That, or one whose home is here may have some elsewhere.
    pub knows_transactions: AtomicBool,
    /// See [`Store::take_new_pages`].
    pub has_new_pages: AtomicBool,
    /// The file lacks some of what is in memory, and has no name yet: should it be lost, it is made anew.
    pub is_unfinished: AtomicBool,
    /// Held by whoever makes a copy for a split; before the others.
    pub preparing: tokio::sync::Mutex<()>,
    /// How near the copy for a split is that is in the writer's place.
    pub approach: Approach,
    /// The answer to the last entry that asked for a digest; after the others where more are locked.
    pub word: Mutex<Word>,
    /// For those who listen; after what is seen.
    pub feed: Arc<Feed>,
}

/// The full replicated state, at the end of the last batch.
pub(super) struct Applier {
    pub state: ShardState,
    pub applied: Option<wire::LogId>,
    pub membership: wire::Membership,
    pub uniform: Option<wire::Membership>,
    /// The birth that was told last; 0: none.
    pub told_birth: u64,
}

/// What readers see: changes only as a whole.
pub(super) struct ReadView {
    pub memory: Layers,
    /// How much memory that takes.
    pub held: Held,
    pub picture: Arc<dyn Picture>,
    /// Without the repeat table, and what is known of transactions.
    pub state: ShardState,
    /// Keys that transactions are to write.
    pub holders: BTreeMap<Key, Holder>,
    pub applied: Option<wire::LogId>,
    pub membership: wire::Membership,
    pub repeats: RepeatSize,
}

impl Store {
    /// Opens the store of a replica in its directory, both made if absent. Blocks.
    ///
    /// # Errors
    /// `Damaged` if the file cannot be what this store has written; `Failed` if the disk refuses.
    pub fn create_or_open(
        disk: Arc<dyn Disk>,
        dir: &Path,
        shard: ShardId,
        exec: Exec,
        options: StoreOptions,
    ) -> Result<Store, StoreError> {
        let path = dir.join(FILE_NAME);
        let rot = Rot::default();
        let opened = prepare(&*disk, dir, shard).and_then(|()| {
            let file = ShardFile::open(&*disk, &path, options.cache.share(), &rot)?;
            let inherited = file.picture().inherited()?;
            Ok(OpenFile { file, rot, inherited, lacks: Vec::new() })
        });
        let open = opened.map_err(|error| sort(&path, error))?;
        Store::with(open, disk, dir, shard, exec, options)
    }

    /// The store of a replica whose file is open already.
    ///
    /// # Errors
    /// As of [`Store::create_or_open`].
    pub fn with(
        OpenFile { file, rot, inherited, lacks }: OpenFile,
        disk: Arc<dyn Disk>,
        dir: &Path,
        shard: ShardId,
        exec: Exec,
        options: StoreOptions,
    ) -> Result<Store, StoreError> {
        let applier = checked(&file, shard).map_err(|error| sort(&dir.join(FILE_NAME), error))?;
        options.versions.learn(applier.state.version).map_err(|_| StoreError::Failed(newer().into()))?;
        let mut memory = Layers::new(inherited);
        memory.put_over(&lacks);
        let seen = ReadView::of(file.picture(), memory, &applier, Held::new(options.memory.clone()));
        let has_locks = AtomicBool::new(!applier.state.txns.is_idle());
        let place = Place::new(Box::new(file));
        let feed = Feed::new(options.feeds.clone());
        let shared = Shared {
            exec,
            disk,
            dir: dir.to_owned(),
            shard,
            options,
            applier: Mutex::new(applier),
            seen: RwLock::new(seen),
            place: Arc::new(tokio::sync::Mutex::new(place)),
            failed: AtomicBool::new(false),
            rot,
            closed: AtomicBool::new(false),
            has_locks,
            // Whoever looks after them finds out.
            knows_transactions: AtomicBool::new(true),
            has_new_pages: AtomicBool::new(false),
            is_unfinished: AtomicBool::new(false),
            preparing: tokio::sync::Mutex::default(),
            approach: Approach::new(),
            word: Mutex::default(),
            feed,
        };
        Ok(Store { shared: Arc::new(shared) })
    }

    /// True once anything was read from the file that is not what was written: the replica must be replaced.
    pub fn is_damaged(&self) -> bool {
        self.shared.rot.is_set()
    }

    /// Removes all that a replica stored, durably. Its store must be closed.
    pub fn destroy(disk: &dyn Disk, dir: &Path) -> Result<(), StoreError> {
        let removed = disk.remove_dir(dir).and_then(|()| disk.sync_dir(parent(dir)));
        removed.map_err(|error| StoreError::Failed(error.into()))
    }

    /// The replica's directory, for copies and files received.
    pub fn dir(&self) -> &Path {
        &self.shared.dir
    }

    /// The disk it is on.
    pub fn disk(&self) -> &Arc<dyn Disk> {
        &self.shared.disk
    }

    /// Where its blocking work is done.
    pub fn exec(&self) -> &Exec {
        &self.shared.exec
    }

    /// What the file durably holds.
    pub fn base(&self) -> Basis {
        let seen = self.shared.seen.read();
        if planted(Bug::PurgePastDurable) {
            let (membership, state) = (seen.membership.clone(), seen.state.clone());
            return Basis { applied: seen.applied, membership, state };
        }
        let picture = seen.picture.clone();
        drop(seen);
        basis_of(&*picture)
    }

    /// The last log entry whose effect the file durably holds: a part of [`Store::base`] that costs nothing.
    pub fn flushed(&self) -> Option<wire::LogId> {
        self.shared.seen.read().picture.head().applied
    }

    /// The newest applied entry and the membership then, as readers see them.
    pub fn applied(&self) -> (Option<wire::LogId>, wire::Membership) {
        let seen = self.shared.seen.read();
        (seen.applied, seen.membership.clone())
    }

    /// Reads the replicated state as readers see it. Its repeat table is left out and appears empty. `read`
    /// runs under a lock that applying waits for, so it must be quick, and must not call the store.
    pub fn state<R>(&self, read: impl FnOnce(&ShardState) -> R) -> R {
        read(&self.shared.seen.read().state)
    }

    /// The cluster's version, as far as it is known.
    pub fn versions(&self) -> &Versions {
        &self.shared.options.versions
    }

    /// For what is not flushed yet, together with other stores.
    pub fn budget(&self) -> &MemoryBudget {
        &self.shared.options.memory
    }

    /// Memory that the memtables take, in bytes.
    pub fn memtable_bytes(&self) -> usize {
        self.shared.seen.read().memory.bytes()
    }

    /// Versions written since the last flush: what a restart has to write again.
    pub fn unflushed_writes(&self) -> u64 {
        self.shared.seen.read().memory.writes()
    }

    /// Keys in the memtables.
    pub fn memtable_rows(&self) -> usize {
        self.shared.seen.read().memory.rows()
    }

    /// Keys in the file, deleted ones included.
    pub fn flushed_rows(&self) -> u64 {
        self.stats().file_rows
    }

    /// Numbers about this store; cheap.
    pub fn stats(&self) -> StoreStats {
        let seen = self.shared.seen.read();
        let head = seen.picture.head();
        let tally = head.tally.unwrap_or_default();
        let (memory_keys, memory_live) = seen.memory.live();
        // Whether a key in memory is new to the file is not known; it is taken to be as likely as in the last
        // flush.
        let new = |n: u64| if tally.rows == 0 { n } else { n * tally.new_permille / 1000 };
        StoreStats {
            keys: tally.rows - tally.tombstones + new(memory_keys),
            live_bytes: tally.bytes + new(memory_live),
            file_rows: tally.rows,
            history_runs: head.runs.len() as u64,
            history_rows: head.runs.iter().map(|run| run.rows).sum(),
            history_bytes: head.runs.iter().map(|run| run.bytes).sum(),
            memtable_rows: seen.memory.rows() as u64,
            memtable_bytes: seen.memory.bytes() as u64,
        }
    }

    /// Whether a page of a collection was written since the last call.
    pub fn take_new_pages(&self) -> bool {
        self.shared.has_new_pages.swap(false, Ordering::Relaxed)
    }

    /// How much the shard's repeat table holds.
    pub fn repeats(&self) -> RepeatSize {
        self.shared.seen.read().repeats
    }

    /// Returns once the stores that share this one's budget are within the wall, or the store has failed or
    /// was closed (which the next call says). Somebody must flush meanwhile. The meta shard never waits: it
    /// is small, and all others need it.
    pub async fn wait_for_room(&self) {
        let Shared { options, shard, .. } = &*self.shared;
        loop {
            let mut changed = std::pin::pin!(options.memory.changed());
            changed.as_mut().enable();
            if *shard == ShardId::META || !options.memory.is_full() || self.shared.check_usable().is_err() {
                return;
            }
            changed.await;
        }
    }

    /// Closes the file, once whoever writes it is done. What is in memory is forgotten; the log has it.
    pub async fn close(&self) {
        self.shared.closed.store(true, Ordering::Release);
        self.shared.options.memory.wake();
        self.shared.feed.end();
        let mut place = self.shared.place.clone().lock_owned().await;
        if let Some(prepared) = self.shared.unprepare(&mut place) {
            self.shared.exec.blocking(move || drop(prepared)).await;
        }
        if let Some(engine) = place.engine.take() {
            self.shared.exec.blocking(move || drop(engine)).await;
        }
    }
}

impl Shared {
    /// # Errors
    /// `Closed`; `Failed` if a write has failed before.
    pub fn check_usable(&self) -> Result<(), StoreError> {
        if self.failed.load(Ordering::Acquire) {
            return Err(self.stopped(FailedEarlier.into()));
        }
        match self.closed.load(Ordering::Acquire) {
            true => Err(StoreError::Closed),
            false => Ok(()),
        }
    }

    /// After a failed write nothing may be believed of the file.
    pub fn fail(&self, error: impl Into<BoxError>) -> StoreError {
        self.failed.store(true, Ordering::Release);
        self.options.memory.wake();
        self.stopped(error.into())
    }

    /// Why nothing goes on: damage if there is any, for after it nothing else that fails means anything.
    fn stopped(&self, source: BoxError) -> StoreError {
        match self.rot.is_set() {
            true => StoreError::Damaged { path: self.path(), source },
            false => StoreError::Failed(source),
        }
    }

    /// What a failed read of the file means.
    pub fn sort(&self, error: EngineError) -> StoreError {
        if matches!(error, EngineError::Damaged(_)) {
            self.rot.set();
        }
        match self.rot.is_set() {
            true => StoreError::Damaged { path: self.path(), source: error.into() },
            false => sort(&self.path(), error),
        }
    }

    pub fn path(&self) -> PathBuf {
        self.dir.join(FILE_NAME)
    }
}

impl Applier {
    /// The state that a file holds.
    pub fn of(picture: &dyn Picture) -> Result<Applier, EngineError> {
        let head = picture.head();
        basis(head)?;
        Ok(Applier {
            state: picture.state()?,
            applied: head.applied,
            membership: head.membership.clone().unwrap_or_default(),
            uniform: head.uniform.clone(),
            told_birth: 0,
        })
    }
}

impl ReadView {
    /// Just what the file holds, of which these rows belong in memory.
    pub fn of(picture: Arc<dyn Picture>, memory: Layers, applier: &Applier, held: Held) -> ReadView {
        let mut seen = ReadView {
            memory,
            held,
            picture,
            state: summary(&applier.state),
            holders: holders(&applier.state),
            applied: applier.applied,
            membership: applier.membership.clone(),
            repeats: applier.state.repeats.size(),
        };
        seen.count_memory();
        seen
    }

    /// To be called when rows came or went.
    pub fn count_memory(&mut self) {
        self.held.set(self.memory.bytes());
    }

    /// The part of `range` that is the shard's.
    pub fn own(&self, range: &KeyRange) -> Option<KeyRange> {
        self.state.range.as_ref().map(|own| own.intersection(range))
    }

    /// # Errors
    /// `Forgotten` if a read at `at` could not be answered right.
    pub fn check_remembered(&self, at: Option<Timestamp>) -> Result<(), StoreError> {
        match at {
            Some(at) if !self.state.remembers(at) => {
                Err(StoreError::Forgotten { watermark: self.state.watermark })
            }
            _ => Ok(()),
        }
    }
}

/// The state without its repeat table and its transactions, which are large.
pub(super) fn summary(state: &ShardState) -> ShardState {
    ShardState {
        shard: state.shard,
        range: state.range.clone(),
        epoch: state.epoch,
        highest_stamp: state.highest_stamp,
        ceiling: state.ceiling,
        watermark: state.watermark,
        repeats: RepeatTable::default(),
        birth: state.birth.as_ref().map(|birth| {
            let child = summary(&birth.child);
            Box::new(Birth { child, membership: birth.membership.clone(), leader: birth.leader })
        }),
        frozen_by: state.frozen_by,
        attempts_over: state.attempts_over,
        taking: state.taking.clone(),
        version: state.version,
        txns: TxnTable::default(),
    }
}

/// Who is to write which key.
pub(super) fn holders(state: &ShardState) -> BTreeMap<Key, Holder> {
    let holder = |id, since| {
        let part = state.txns.part(id).expect("who holds a key has locks here");
        Holder { id, home: part.home.clone(), since }
    };
    state.txns.held().map(|(key, held)| (key.clone(), holder(held.by, held.since))).collect()
}

/// What a file with this head holds.
pub(super) fn basis(head: &Head) -> Result<Basis, BadRecord> {
    let membership = head.membership.clone().unwrap_or_default();
    Ok(Basis { applied: head.applied, membership, state: head.summary()? })
}

/// What an open file holds.
pub(super) fn basis_of(picture: &dyn Picture) -> Basis {
    basis(picture.head()).expect("a head is checked when its file is opened, and of our making after that")
}

/// Opens a file and checks that it is this shard's.
pub(super) fn open_checked(
    disk: &dyn Disk,
    path: &Path,
    shard: ShardId,
    cache: CacheShare,
    rot: &Rot,
) -> Result<(ShardFile, Applier), EngineError> {
    let file = ShardFile::open(disk, path, cache, rot)?;
    let applier = checked(&file, shard)?;
    Ok((file, applier))
}

fn checked(file: &ShardFile, shard: ShardId) -> Result<Applier, EngineError> {
    let applier = Applier::of(&*file.picture())?;
    if applier.state.shard != shard {
        return Err(EngineError::Damaged(format!("it is of shard {}, not {shard}", applier.state.shard)));
    }
    Ok(applier)
}

/// The directory a name is in.
pub(super) fn parent(path: &Path) -> &Path {
    path.parent().unwrap_or(Path::new(""))
}

pub(super) fn sort(path: &Path, error: EngineError) -> StoreError {
    match error {
        EngineError::Damaged(_) => StoreError::Damaged { path: path.to_owned(), source: error.into() },
        EngineError::Disk(source) => StoreError::Failed(source),
    }
}

/// Leaves nothing in the directory but what was finished, and makes the file if there is none.
fn prepare(disk: &dyn Disk, dir: &Path, shard: ShardId) -> Result<(), EngineError> {
    disk.create_dir(dir)?;
    disk.sync_dir(parent(dir))?;
    for name in disk.list(dir)? {
        if [UNFINISHED, COPY_SUFFIX, RECEIVED_SUFFIX].iter().any(|suffix| name.ends_with(suffix)) {
            disk.remove(&dir.join(name))?;
        }
    }
    match disk.exists(&dir.join(FILE_NAME))? {
        // A process that was killed leaves writes and a name that no sync has followed. What is read from
        // here on may be relied upon (the log below it may go), so it must be on the disk.
        true => {
            disk.open(&dir.join(FILE_NAME), false)?.sync_data()?;
            Ok(disk.sync_dir(dir)?)
        }
        false => ShardFile::create(disk, dir, FILE_NAME, shard),
    }
}
