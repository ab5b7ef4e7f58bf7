//! Schedules the compactions of sorted runs for all replicas of a node.
//!
//! The store decides which compaction is due. This module orders the stores: urgent compactions first, and among
//! those the deepest stack. The backlog sets the share of CPU time that compactions get
//! ([`nodenomad_model::schedule::background`]). The depth of the deepest stack goes to the node's [`MemoryBudget`], which
//! applies backpressure. A replica that a job is removing is compacted only to avoid that backpressure.
//!
//! A compaction reserves disk space for its output ([`crate::space::disk_space`]). On a full disk, each partition with any
//! garbage is compacted.
//!
//! ## Invariants and what guards each
//!
//! - Stacks stay shallow under sustained writes: guarded by `cluster::storage::stacks_stay_shallow_under_writes`.
//! - A stack that cannot be compacted for lack of disk space holds up no write, and is compacted once there is space:
//!   guarded by `cluster::storage::a_stack_without_disk_space_blocks_no_write`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use nodenomad_model::id::ShardId;
use nodenomad_model::schedule::background::compaction_debt;
use nodenomad_net::error_chain;
use nodenomad_net::exec::Exec;
use nodenomad_net::scheduler::{Scheduler, WorkClass};
use nodenomad_replication::replica::Replica;
use nodenomad_replication::shards::Shards;
use nodenomad_store::{DueCompaction, MemoryBudget, RunOptions, STACK_THROTTLE_RUNS, Store, StoreError};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::flusher::{FlushMetrics, is_fatal};
use crate::metadata_view::ClusterView;
use crate::space::disk_space::{DiskSpace, ReserveAccess};

/// One compaction runs at a time for this many processors.
const PROCESSORS_PER_WORKER: usize = 4;
/// How often the replicas are checked while no runs change. Scans and idleness also make compactions due.
const POLL_INTERVAL: Duration = Duration::from_secs(5);
/// The minimum pause between two checks of all replicas, for each replica. It bounds their share of a processor.
const PAUSE_PER_REPLICA: Duration = Duration::from_micros(25);
/// A shard is idle once it has not been written for this long.
const IDLE_AFTER: Duration = Duration::from_secs(30);
/// How long a replica is skipped after a compaction that made no progress.
const COMPACTION_BACKOFF: Duration = Duration::from_secs(10);
/// A replica that is leaving is compacted once its deepest stack has this many runs more than the policy allows.
const LEAVING_EXTRA_RUNS: usize = 2;

/// The background task that compacts replicas.
pub struct Compactor {
    pub shards: Shards,
    pub disk_space: Arc<DiskSpace>,
    pub memory: Arc<MemoryBudget>,
    pub runs: RunOptions,
    pub metrics: Arc<FlushMetrics>,
    pub scheduler: Arc<Scheduler>,
    pub view: ClusterView,
    pub exec: Exec,
}

/// What the compactor knows about the replicas.
#[derive(Default)]
struct Schedule {
    shards: BTreeMap<ShardId, ShardActivity>,
    /// The shards with a due compaction, the most pressing one last. A [`DueCompaction`] would pin its files.
    queue: BTreeMap<Priority, Arc<Replica>>,
}

#[derive(Clone, Copy)]
struct ShardActivity {
    /// The store's count of written bytes, and when it last changed.
    written_bytes: u64,
    written_at: Instant,
    is_compacting: bool,
    /// No compaction starts before this time.
    backoff_until: Instant,
}

/// Compared field by field.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Priority {
    is_urgent: bool,
    depth: usize,
    garbage_bytes: u64,
    shard: ShardId,
}

impl Compactor {
    /// Runs until a write fails, and returns the error. The node must then stop.
    pub async fn run(self) -> StoreError {
        let workers = (self.exec.processors() / PROCESSORS_PER_WORKER).max(1);
        let mut schedule = Schedule::default();
        let mut jobs = FuturesUnordered::new();
        let mut scanned_at = Instant::now();
        self.runs.changed.notify_one(); // stacks may be deep from before a restart
        loop {
            tokio::select! {
                biased;
                () = self.wait_for_change(scanned_at) => {
                    self.scan(&mut schedule);
                    scanned_at = Instant::now();
                }
                Some((replica, outcome)) = jobs.next() => {
                    if let Err(error) = self.finish(&mut schedule, replica, outcome) {
                        return error;
                    }
                }
            }
            while jobs.len() < workers
                && let Some((_, replica)) = schedule.queue.pop_last()
                && let Some(activity) = schedule.shards.get_mut(&replica.shard)
            {
                activity.is_compacting = true;
                jobs.push(self.job(replica, activity.is_idle()));
            }
        }
    }

    async fn wait_for_change(&self, scanned_at: Instant) {
        sleep_until(scanned_at + PAUSE_PER_REPLICA * self.shards.all().len() as u32).await;
        let _ = timeout_at(scanned_at + POLL_INTERVAL, self.runs.changed.notified()).await;
    }

    /// Rebuilds the queue, and publishes the debt and the depth of the deepest stack.
    fn scan(&self, schedule: &mut Schedule) {
        let before = std::mem::take(schedule).shards;
        let now = Instant::now();
        let (mut depth, mut backlog_bytes) = (0, 0);
        for replica in self.shards.all().iter() {
            let runs = replica.store.stats().runs;
            let written_bytes = replica.store.written_bytes();
            let new =
                ShardActivity { written_bytes, written_at: now, is_compacting: false, backoff_until: now };
            let activity = match before.get(&replica.shard) {
                Some(known) if known.written_bytes == written_bytes => *known,
                Some(known) => ShardActivity { written_bytes, written_at: now, ..*known },
                None => new,
            };
            schedule.shards.insert(replica.shard, activity);
            if activity.backoff_until > now || !replica.store.is_file_complete() || replica.is_damaged() {
                continue;
            }
            if self.is_spared(replica) {
                continue;
            }
            backlog_bytes += runs.backlog_bytes;
            if self.is_deep(runs.depth as usize) {
                depth = runs.depth.max(depth);
            }
            if !activity.is_compacting {
                schedule
                    .queue
                    .extend(self.priority(replica, activity.is_idle()).map(|at| (at, replica.clone())));
            }
        }
        self.memory.set_stack_depth(depth);
        let free_runs =
            STACK_THROTTLE_RUNS.saturating_sub(depth.max(self.runs.layout.policy.runs_max as u64));
        let runs_left = if self.disk_space.check().is_err() { 0 } else { free_runs };
        let debt = compaction_debt(backlog_bytes, runs_left, self.memory.limit_bytes());
        self.scheduler.set_debt(WorkClass::Compaction, debt);
    }

    /// Records the outcome of a job, and queues the replica's next compaction.
    fn finish(
        &self,
        schedule: &mut Schedule,
        replica: Arc<Replica>,
        outcome: Result<bool, StoreError>,
    ) -> Result<(), StoreError> {
        let has_progressed = match outcome {
            Ok(has_progressed) => has_progressed,
            Err(error) if is_fatal(&error) => return Err(error),
            Err(StoreError::Closed) => false,
            Err(error) => {
                let error = error_chain::one_line(&error);
                tracing::warn!(shard = %replica.shard, error, "a compaction was abandoned");
                false
            }
        };
        // The shard's next replica on this node may be in the queue already.
        schedule.queue.retain(|at, _| at.shard != replica.shard);
        if let Some(activity) = schedule.shards.get_mut(&replica.shard) {
            activity.is_compacting = false;
            if !has_progressed {
                activity.backoff_until = Instant::now() + COMPACTION_BACKOFF;
            } else if !self.is_spared(&replica) {
                schedule.queue.extend(self.priority(&replica, activity.is_idle()).map(|at| (at, replica)));
            }
        }
        self.runs.changed.notify_one(); // the depth to publish has changed
        Ok(())
    }

    fn priority(&self, replica: &Replica, is_idle: bool) -> Option<Priority> {
        let DueCompaction { is_urgent, depth, garbage_bytes, .. } =
            self.candidates(&replica.store, is_idle).next()?;
        Some(Priority { is_urgent, depth, garbage_bytes, shard: replica.shard })
    }

    /// The compactions to try in a store, in order.
    fn candidates(&self, store: &Store, is_idle: bool) -> impl Iterator<Item = DueCompaction> + use<> {
        let is_full = self.disk_space.check().is_err();
        let due = store.due_compaction(is_idle).filter(|due| due.is_urgent || !is_full);
        due.into_iter().chain(is_full.then(|| store.most_reclaiming_compaction()).flatten())
    }

    fn is_deep(&self, depth: usize) -> bool {
        depth > self.runs.layout.policy.runs_max
    }

    /// Whether a job is removing the replica, and no write depends on its compactions.
    fn is_spared(&self, replica: &Replica) -> bool {
        let depth_max = self.runs.layout.policy.runs_max + LEAVING_EXTRA_RUNS;
        self.view.current().map.job(replica.shard).is_some_and(|job| job.remove == replica.id.0)
            && (replica.store.stats().runs.depth as usize) < depth_max
            && self.disk_space.check().is_ok()
    }

    async fn job(&self, replica: Arc<Replica>, is_idle: bool) -> (Arc<Replica>, Result<bool, StoreError>) {
        let outcome = self.compact(&replica.store, is_idle).await;
        (replica, outcome)
    }

    /// Runs the store's first candidate that fits on the disk. Returns false if trying again now would be futile.
    async fn compact(&self, store: &Store, is_idle: bool) -> Result<bool, StoreError> {
        let mut lacks_space = false;
        let mut candidates = self.candidates(store, is_idle);
        let (due, _space) = loop {
            let Some(due) = candidates.next() else { return Ok(!lacks_space) };
            let access = match due.garbage_bytes > 0 || self.is_deep(due.depth) {
                true if due.garbage_bytes > due.output_bytes() => ReserveAccess::Reclaiming,
                true => ReserveAccess::Allowed,
                false => ReserveAccess::Denied,
            };
            match self.disk_space.allocate(due.output_bytes(), access).await {
                Some(space) => break (due, space),
                None => lacks_space = true,
            }
        };
        drop(candidates); // they pin their inputs
        let start = Instant::now();
        let before = store.stats().runs;
        // Urgent compactions wait for this one's worker, so it gets their share if that is larger.
        let is_urgent = due.is_urgent;
        let share = |class| self.scheduler.share(class);
        let class = || match is_urgent || share(WorkClass::Compaction) > share(WorkClass::Maintenance) {
            true => WorkClass::Compaction,
            false => WorkClass::Maintenance,
        };
        let written = store.compact(due, class).await?;
        let Some(bytes) = written else { return Ok(true) };
        self.metrics.compaction_seconds.observe_time(start.elapsed());
        self.metrics.compaction_written_bytes.inc_by(bytes);
        // Compactions are chosen by estimates, and a wrong estimate must not cause a busy loop.
        Ok(store.stats().runs != before)
    }
}

impl ShardActivity {
    fn is_idle(&self) -> bool {
        self.written_at.elapsed() >= IDLE_AFTER
    }
}
