//! Schedules memtable flushes and the removal (sweeping) of unused run files.
//!
//! Memtables are flushed one at a time, largest first, because a few full memtables are cheaper than many small
//! ones. A flush starts when up to half of the node's memory budget is used, when a memtable is very large, when a
//! shard's unflushed log grows long, or when data has been in memory for a long time (to keep replay after a restart
//! short). The triggers are staggered across nodes, because clients wait for a quorum of a shard's replicas, which
//! should not all flush at once.
//!
//! On a disk that is filling up, the largest memtable is flushed earlier ([`crate::space::disk_space`]).
//!
//! A flush never waits for a compaction of runs ([`super::compactor`]). A store whose file is incomplete after a split
//! is skipped.
//!
//! A shard is also flushed soon after a burst of writes has ended. Only a flush finds out which keys in
//! memory replace or delete keys in the file, so until then the shard's reported size is an estimate.
//!
//! ## Invariants and what guards each
//!
//! - A failed flush stops the node: guarded by `cluster::node::a_flush_that_fails_stops_its_node`.
//! - The log retained for lagging replicas is bounded per node, and a sleeping group, in which no replica
//!   lags, retains no flushed entries: guarded by `cluster::faults::the_logs_of_all_shards_share_one_budget`,
//!   `cluster::idle::hibernating_groups_purge_their_logs`.
//! - The memory budget follows its setting, also when the setting changes: guarded by
//!   `cluster::metrics::memtable_limit_follows_the_setting`.
//! - Memory freed by a flush is returned to the operating system, on a background thread, unless writes will
//!   need it soon: guarded by `cluster::node::memory_freed_by_a_flush_is_released`. Near the memory limit, it is
//!   returned even then: guarded by `tests::freed_memory_is_released_near_the_limit`.
//! - Memory is bounded, because applying entries waits for a flush: guarded by
//!   `node::store::tests::flushing::waiting_for_memory_ends_after_a_flush_or_close`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use nodenomad_machine::histogram::Histogram;
use nodenomad_machine::process::UsageSample;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::schedule::log_retention::LogAllowance;
use nodenomad_net::error_chain;
use nodenomad_net::exec::Exec;
use nodenomad_net::fault::{Knob, Point, fault, knob};
use nodenomad_replication::replica::Replica;
use nodenomad_replication::shards::Shards;
use nodenomad_store::{MemoryBudget, Store, StoreError};
use prometheus_client::metrics::counter::Counter;
use tokio::time::Instant;

use crate::liveness::node_heartbeat::NodeHeartbeats;
use crate::metadata_view::ClusterView;
use crate::space::disk_space::DiskSpace;
use crate::space::space_reclaimer::SpaceReclaimer;

/// How often memory use is checked while writes arrive, and while the node is idle.
const CHECK_INTERVAL: Duration = Duration::from_millis(100);
const IDLE_CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// How often every shard is checked. With hundreds of shards, this scan is a large part of an idle node's
/// work.
const SCAN_INTERVAL: Duration = Duration::from_secs(1);
/// The maximum age of unflushed data, and the maximum amount by which staggering shortens that age.
const FLUSH_AFTER: Duration = Duration::from_secs(300);
const FLUSH_STAGGER_MAX: Duration = Duration::from_secs(120);
/// The maximum age after a split or merge. The rows that the shard gave away cannot be removed until it is
/// flushed.
const FLUSH_MOVED_AFTER: Duration = Duration::from_secs(10);
/// The delay of a flush once writes have stopped, if the memtable could distort the key count by
/// [`MISCOUNT_PERCENT`] or more.
const FLUSH_IDLE_AFTER: Duration = Duration::from_secs(30);
const MISCOUNT_PERCENT: u64 = 1;
/// A shard is flushed after this many applied entries, which bounds the replay after a restart.
const UNFLUSHED_MAX_ENTRIES: u64 = 200_000;
/// The same bound in written versions, because an entry can hold one version or hundreds, and the maximum
/// amount by which staggering lowers that bound.
const UNFLUSHED_MAX_WRITES: u64 = 1_000_000;
const WRITES_STAGGER_MAX: u64 = 400_000;
/// A shard skips its staggered flush if it has fewer unflushed entries than the maximum divided by this
/// number.
const MIN_ENTRIES_DIVISOR: u64 = 4;
/// The pause after a flush ran out of disk space or file descriptors.
const POSTPONED_BACKOFF: Duration = Duration::from_secs(1);
/// How often unused run files are swept.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// How often sleeping replicas are parked, and the time limit of one pass. A due flush takes priority.
const PARK_INTERVAL: Duration = Duration::from_secs(30);
const PARK_TIME_MAX: Duration = Duration::from_millis(50);

/// How often the flusher decides whether to return free memory to the operating system.
const RELEASE_INTERVAL: Duration = Duration::from_secs(10);
/// Free memory is returned only if the write rate is below this: 1 GiB per hour. Otherwise it is kept, which
/// is roughly what `memtable_bytes` allows anyway. Returning and reacquiring memory costs twice, and some
/// hypervisors pause the virtual machine meanwhile (30 to 80 ms at a time, for half a minute after a flush of
/// 600 MiB).
const LOW_RATE_BYTES_PER_S: u64 = (1 << 30) / 3600;
/// Free memory is returned at any write rate while the process uses more than this share of its memory limit. The
/// flusher checks that at the given interval.
const RESIDENT_MAX_PERCENT: u64 = 75;
const RESIDENT_CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A memtable is flushed at this size, or as the largest one once the budget divided by
/// `FLUSH_DIVISOR` is used.
const MEMTABLE_MAX_BYTES: u64 = 256 << 20;
const FLUSH_DIVISOR: u64 = 2;
/// Staggering lowers the part of both sizes above `UNSTAGGERED_BYTES` by up to this share. Small flushes are too short
/// to delay requests, and making them smaller would only cause more compactions.
const MEMORY_STAGGER_MAX: f64 = 0.5;
const UNSTAGGERED_BYTES: u64 = 64 << 20;
/// While stores that cannot be flushed hold the memory, another store is flushed only if that frees the budget divided
/// by the first number, or if the other stores together hold the budget divided by the second.
const MIN_FLUSH_DIVISOR: u64 = 32;
const MIN_FLUSHABLE_DIVISOR: u64 = 4;

/// Metrics of flushes, sweeps and compactions.
#[derive(Debug)]
pub struct FlushMetrics {
    pub flush_seconds: Histogram,
    pub compaction_seconds: Histogram,
    /// The size of the runs that compactions wrote.
    pub compaction_written_bytes: Counter,
    /// The memory that flushed rows occupied.
    pub flushed_bytes: Counter,
    /// Checks at which a flush was due but did not fit on the disk.
    pub postponed: Counter,
    /// The duration of one sweep of one shard.
    pub sweep_seconds: Histogram,
}

impl Default for FlushMetrics {
    fn default() -> FlushMetrics {
        FlushMetrics {
            flush_seconds: Histogram::for_seconds(),
            compaction_seconds: Histogram::for_seconds(),
            compaction_written_bytes: Counter::default(),
            flushed_bytes: Counter::default(),
            postponed: Counter::default(),
            sweep_seconds: Histogram::for_seconds(),
        }
    }
}

/// The background task that flushes, sweeps and parks replicas.
pub struct Flusher {
    pub node: NodeId,
    pub shards: Shards,
    pub view: ClusterView,
    pub heartbeats: NodeHeartbeats,
    pub metrics: Arc<FlushMetrics>,
    pub disk_space: Arc<DiskSpace>,
    pub memory: Arc<MemoryBudget>,
    pub reclaimer: SpaceReclaimer,
    pub exec: Exec,
    pub release_memory: fn(),
    pub resource_usage: fn() -> UsageSample,
    pub memory_limit_bytes: u64,
}

impl Flusher {
    /// Runs until a flush fails, and returns the error. The node must then stop.
    pub async fn run(mut self) -> StoreError {
        let (mut dirty, stagger) = (DirtyShards::default(), stagger_offset(self.node));
        let start = Instant::now();
        let (mut scanned, mut swept, mut parked) = (start, start, start);
        let (mut held_bytes, mut table_peak_bytes) = (0, 0);
        let mut freed =
            FreedMemory { has_freed: false, checked_at: start, sampled_at: start, ingested_bytes: 0 };
        let mut has_flushed = false;
        loop {
            let before = std::mem::replace(&mut held_bytes, self.memory.used_bytes());
            if !(std::mem::take(&mut has_flushed)
                && (self.is_memory_short() || self.disk_space.is_flush_due()))
            {
                let is_idle = held_bytes == before && !self.memory.is_flush_due();
                tokio::time::sleep(if is_idle { IDLE_CHECK_INTERVAL } else { CHECK_INTERVAL }).await;
            }
            self.memory.set_limit(self.view.current().settings.memtable_bytes);
            let mut due = self.due_for_memory();
            if due.is_none() && scanned.elapsed() >= SCAN_INTERVAL {
                scanned = Instant::now();
                due = dirty.overdue(stagger, &self.shards.all());
            }
            if due.is_none() {
                due = self.reclaimer.next_flush(|shard| dirty.is_being_written(shard)).await;
            }
            if let Some(replica) = due {
                dirty.0.remove(&replica.shard); // writes that arrive during the flush count as new
                match self.flush(&replica).await {
                    Ok(is_done) => has_flushed = is_done,
                    Err(error) => return error,
                }
                freed.has_freed = true;
            }
            let is_sweep_due = swept.elapsed() >= SWEEP_INTERVAL;
            if is_sweep_due || fault(Point::EarlySweep) {
                if let Err(error) = self.sweep().await {
                    return error;
                }
                freed.has_freed = true;
            }
            if is_sweep_due {
                swept = Instant::now();
                self.purge_logs().await; // some groups have fallen asleep since their last flush
            }
            if parked.elapsed() >= PARK_INTERVAL || fault(Point::EarlyPark) {
                match self.park().await {
                    Ok(true) => parked = Instant::now(),
                    Ok(false) => {} // continue after the next check
                    Err(error) => return error,
                }
            }
            let table_bytes = self.shards.table_budget().used_bytes();
            table_peak_bytes = table_bytes.max(table_peak_bytes);
            if table_bytes < table_peak_bytes / 4 * 3 {
                (freed.has_freed, table_peak_bytes) = (true, table_bytes);
            }
            let resident_bytes = || (self.resource_usage)().memory_bytes;
            if freed.should_release(self.ingested_bytes())
                || freed.must_release(resident_bytes, self.memory_limit_bytes)
            {
                self.exec.low_priority(self.release_memory).await;
            }
        }
    }

    /// Total bytes written to memtables since startup, excluding memtables that were dropped with their
    /// shards.
    fn ingested_bytes(&self) -> u64 {
        self.metrics.flushed_bytes.get() + self.memory.used_bytes()
    }

    /// Whether the memtables are large enough that one of them may be due.
    fn is_memory_short(&self) -> bool {
        let threshold_bytes = MEMTABLE_MAX_BYTES.min(self.memory.limit_bytes() / FLUSH_DIVISOR);
        self.memory.used_bytes() > staggered(threshold_bytes, stagger_offset(self.node))
    }

    /// The flushable replica with the largest memtable, if its flush is due for the sake of memory or disk space.
    fn due_for_memory(&self) -> Option<Arc<Replica>> {
        let is_early = fault(Point::EarlyFlush);
        let is_disk_short = self.disk_space.is_flush_due();
        if !is_early && !is_disk_short && !self.is_memory_short() {
            return None;
        }
        let all = self.shards.all();
        let flushable = all.iter().filter(|replica| replica.store.is_file_complete());
        let sizes = Vec::from_iter(flushable.map(|replica| (replica.store.memtable_bytes() as u64, replica)));
        let (largest_bytes, largest) = *sizes.iter().max_by_key(|(bytes, _)| *bytes)?;
        let memory = MemoryUse {
            limit_bytes: self.memory.limit_bytes(),
            used_bytes: self.memory.used_bytes(),
            flushable_bytes: sizes.iter().map(|(bytes, _)| bytes).sum(),
            largest_bytes,
        };
        let is_due = memory.is_flush_due(stagger_offset(self.node));
        // Flushing the other stores gains little while a store that cannot be flushed holds the memory.
        let frees_disk = is_disk_short && memory.flushable_bytes > memory.used_bytes / 2;
        (is_early || is_due || frees_disk).then(|| largest.clone())
    }

    /// Returns false if the flush was not possible. The WAL then retains the data, and a later check tries again.
    async fn flush(&self, replica: &Replica) -> Result<bool, StoreError> {
        let (bytes, is_memory_short) = (replica.store.memtable_bytes() as u64, self.is_memory_short());
        if !self.disk_space.fits_flush_of(&replica.store).await {
            self.metrics.postponed.inc();
            return Ok(false); // `disk_space` has logged the problem
        }
        let start = Instant::now();
        let earlier_pauses = self.memory.flush_pauses();
        match replica.flush().await {
            Ok(()) => {}
            Err(error) if is_fatal(&error) => return Err(error),
            Err(error @ StoreError::Postponed(_)) => {
                let error = error_chain::one_line(&error);
                tracing::warn!(shard = %replica.shard, error, "a flush was postponed");
                self.metrics.postponed.inc();
                tokio::time::sleep(POSTPONED_BACKOFF).await;
                return Ok(false);
            }
            Err(_) => return Ok(false),
        }
        self.purge_logs().await;
        // Other flushes are mostly small, so their fixed costs would understate the rate.
        if is_memory_short {
            let pauses = self.memory.flush_pauses() - earlier_pauses;
            self.memory.record_flush(bytes, start.elapsed().saturating_sub(pauses));
        }
        self.metrics.flushed_bytes.inc_by(bytes);
        self.metrics.flush_seconds.observe_time(start.elapsed());
        tracing::debug!(shard = %replica.shard, ms = start.elapsed().as_millis() as u64, "flushed");
        Ok(true)
    }

    async fn purge_logs(&self) {
        let cluster = self.view.current();
        let explicit = match fault(Point::EarlyForget) {
            true => Some(0),
            false => cluster.map.explicit_setting("log_keep_bytes"),
        };
        let has_space = self.disk_space.has_spare_space();
        let spare_bytes = self.disk_space.log_free_bytes().saturating_sub(self.disk_space.reserve_bytes());
        let mut allowance = (explicit.is_none() && has_space)
            .then(|| LogAllowance::new(self.memory_limit_bytes, spare_bytes));
        let retained_after = |replica: &Replica| {
            let allowance = allowance.as_mut()?;
            let log = replica.needed_log(|node| self.heartbeats.is_alive(node))?;
            allowance.admit(&log, replica.store.stats().live_bytes).then_some(log.after_index)
        };
        let keep_bytes =
            explicit.unwrap_or(knob(Knob::LogKeepBytes, cluster.settings.log_keep_bytes as usize) as u64);
        purge_logs(&self.shards.all(), keep_bytes, has_space, retained_after).await;
    }

    /// Parks sleeping replicas to release their memory. Returns false if the pass ended before all were
    /// parked.
    async fn park(&self) -> Result<bool, StoreError> {
        let start = Instant::now();
        for replica in
            self.shards.all().iter().filter(|one| one.group.is_asleep() && one.store.is_file_complete())
        {
            if start.elapsed() >= PARK_TIME_MAX || self.memory.is_flush_due() {
                return Ok(false);
            }
            if let Err(error) = replica.park().await
                && is_fatal(&error)
            {
                return Err(error);
            }
        }
        Ok(true)
    }

    /// Removes the unused run files of each shard.
    async fn sweep(&self) -> Result<(), StoreError> {
        for replica in self.shards.all().iter().filter(|one| one.store.is_file_complete()) {
            let start = Instant::now();
            match replica.store.sweep().await {
                Ok(()) => self.metrics.sweep_seconds.observe_time(start.elapsed()),
                Err(error) if is_fatal(&error) => return Err(error),
                Err(_) => {}
            }
        }
        Ok(())
    }
}

/// Purges flushed log entries, longest log first, until all logs together hold at most `keep_bytes`. The
/// remainder is retained for lagging replicas. A sleeping group has no lagging replica, so all its flushed
/// entries are purged. The log of a shard that was never flushed cannot be purged, and does not count towards
/// the limit. `has_space` means that the disk can retain additional entries for replicas that are receiving a
/// snapshot. `retained_after` returns the index after which a log is retained beyond the limit, if any.
async fn purge_logs(
    replicas: &[Arc<Replica>],
    keep_bytes: u64,
    has_space: bool,
    mut retained_after: impl FnMut(&Replica) -> Option<u64>,
) {
    let flushed = replicas.iter().filter(|replica| replica.store.durable_state().applied.is_some());
    let mut logs: Vec<_> = flushed.map(|replica| (replica.log_bytes(), replica)).collect();
    for (_, replica) in logs.extract_if(.., |(_, replica)| replica.group.is_asleep()) {
        replica.purge_log_up_to(u64::MAX, has_space).await;
    }
    logs.sort_by_key(|(bytes, _)| std::cmp::Reverse(*bytes));
    let mut held_bytes: u64 = logs.iter().map(|(bytes, _)| bytes).sum();
    for (bytes, replica) in logs {
        if held_bytes <= keep_bytes {
            return;
        }
        replica.purge_log_up_to(retained_after(replica).unwrap_or(u64::MAX), has_space).await;
        held_bytes -= bytes; // an upper bound; the remainder is checked after the next flush
    }
}

/// Whether the node must stop. It continues if the operation can be repeated, or if the error concerns only one replica:
/// the replica was removed after it was listed, the node is stopping, or the replica is damaged and will be set aside.
pub(crate) fn is_fatal(error: &StoreError) -> bool {
    !matches!(error, StoreError::Closed | StoreError::Damaged { .. } | StoreError::Postponed(_))
}

/// The memtables of a node, and its budget for them.
#[derive(Clone, Copy)]
struct MemoryUse {
    limit_bytes: u64,
    used_bytes: u64,
    /// The total and the maximum over the stores that can be flushed.
    flushable_bytes: u64,
    largest_bytes: u64,
}

impl MemoryUse {
    /// Whether the largest memtable is due.
    fn is_flush_due(&self, stagger: f64) -> bool {
        let threshold_bytes = staggered(self.limit_bytes / FLUSH_DIVISOR, stagger);
        self.largest_bytes >= staggered(MEMTABLE_MAX_BYTES, stagger)
            || (self.used_bytes > threshold_bytes && self.is_flush_useful())
    }

    fn is_flush_useful(&self) -> bool {
        self.largest_bytes >= self.limit_bytes / MIN_FLUSH_DIVISOR
            || self.flushable_bytes >= self.limit_bytes / MIN_FLUSHABLE_DIVISOR
    }
}

/// Tracks whether flushes, sweeps or the memory tier have freed memory, and the write volume at the last check.
struct FreedMemory {
    has_freed: bool,
    checked_at: Instant,
    /// When the resident memory was last read.
    sampled_at: Instant,
    ingested_bytes: u64,
}

impl FreedMemory {
    /// Whether to return the freed memory now, because writes will not need it soon.
    fn should_release(&mut self, ingested_bytes: u64) -> bool {
        let elapsed = self.checked_at.elapsed();
        if elapsed < RELEASE_INTERVAL {
            return false;
        }
        let before_bytes = std::mem::replace(&mut self.ingested_bytes, ingested_bytes);
        self.checked_at = Instant::now();
        let Some(new_bytes) = ingested_bytes.checked_sub(before_bytes) else {
            return false; // a shard was dropped, so the write volume of the others is unknown
        };
        let is_low_rate = new_bytes < elapsed.as_secs() * LOW_RATE_BYTES_PER_S;
        is_low_rate && std::mem::take(&mut self.has_freed)
    }

    /// Whether to return the freed memory now, because the process is near its limit.
    fn must_release(&mut self, resident_bytes: impl FnOnce() -> u64, limit_bytes: u64) -> bool {
        if !self.has_freed || self.sampled_at.elapsed() < RESIDENT_CHECK_INTERVAL {
            return false;
        }
        self.sampled_at = Instant::now();
        resident_bytes() > limit_bytes / 100 * RESIDENT_MAX_PERCENT && std::mem::take(&mut self.has_freed)
    }
}

/// When each shard was first seen with unflushed data.
#[derive(Default)]
struct DirtyShards(BTreeMap<ShardId, Unflushed>);

#[derive(Clone, Copy)]
struct Unflushed {
    since: Instant,
    /// The number of unflushed writes, and when it last changed.
    writes: u64,
    written_at: Instant,
}

/// Whether a flush could correct the shard's key count noticeably. With an empty file the count is exact.
fn may_miscount(replica: &Replica) -> bool {
    let stats = replica.store.stats();
    replica.shard != ShardId::META
        && stats.file_rows > 0
        && stats.memtable_rows * 100 >= stats.file_rows * MISCOUNT_PERCENT
}

impl DirtyShards {
    fn is_being_written(&self, shard: ShardId) -> bool {
        self.0.get(&shard).is_some_and(|unflushed| unflushed.written_at.elapsed() < FLUSH_IDLE_AFTER)
    }

    /// Returns a flushable shard whose flush is due although memory is still available.
    fn overdue(&mut self, stagger: f64, replicas: &[Arc<Replica>]) -> Option<Arc<Replica>> {
        let before = std::mem::take(&mut self.0);
        let is_dirty = |store: &Store| store.memtable_bytes() > 0 || store.needs_flush_to_trim();
        for replica in replicas.iter().filter(|replica| is_dirty(&replica.store)) {
            let (now, writes) = (Instant::now(), replica.store.unflushed_writes());
            let known = before.get(&replica.shard);
            let since = known.map_or(now, |known| known.since);
            let written_at =
                known.filter(|known| known.writes == writes).map_or(now, |known| known.written_at);
            self.0.insert(replica.shard, Unflushed { since, writes, written_at });
        }
        let overdue = |replica: &&Arc<Replica>| {
            let after = match replica.store.needs_flush_to_trim() {
                true => FLUSH_MOVED_AFTER,
                false => FLUSH_AFTER - FLUSH_STAGGER_MAX.mul_f64(stagger),
            };
            let old = self.0.get(&replica.shard).is_some_and(|unflushed| {
                let is_idle = unflushed.written_at.elapsed() > FLUSH_IDLE_AFTER;
                unflushed.since.elapsed() > after || (is_idle && may_miscount(replica))
            });
            let flushed_index = || replica.store.flushed().map_or(0, |id| id.index);
            old || replica.store.unflushed_writes() > writes_max(stagger)
                || is_log_long(stagger, replica.applied().borrow().index, flushed_index)
        };
        replicas.iter().find(|replica| overdue(replica) && replica.store.is_file_complete()).cloned()
    }
}

/// The node's stagger offset, from 0 to 1. It is needed because the replicas of a shard hold the same data
/// for the same time, and would otherwise flush together. Multiples of the golden ratio are far apart for the
/// first few nodes (Knuth, The Art of Computer Programming, section 6.4, theorem S), and a node's offset does
/// not change when other nodes join or leave.
fn stagger_offset(node: NodeId) -> f64 {
    (node.0 as f64 * 0.618_033_988_749_894_9).fract()
}

/// A size at which memtables are flushed, on a node with this stagger offset.
fn staggered(bytes: u64, stagger: f64) -> u64 {
    bytes - (bytes.saturating_sub(UNSTAGGERED_BYTES) as f64 * stagger * MEMORY_STAGGER_MAX) as u64
}

/// The maximum number of unflushed versions per shard on a node with this stagger offset.
fn writes_max(stagger: f64) -> u64 {
    UNFLUSHED_MAX_WRITES - (stagger * WRITES_STAGGER_MAX as f64) as u64
}

/// Whether the log index, shifted by the node's stagger offset, has passed a multiple of
/// [`UNFLUSHED_MAX_ENTRIES`] since the last flush, and enough entries have accumulated to justify a flush.
fn is_log_long(stagger: f64, applied_index: u64, flushed_index: impl FnOnce() -> u64) -> bool {
    let ahead = (stagger * UNFLUSHED_MAX_ENTRIES as f64) as u64;
    let passed = |index: u64| (index + ahead) / UNFLUSHED_MAX_ENTRIES;
    if passed(applied_index) == 0 {
        return false;
    }
    let flushed_index = flushed_index();
    passed(applied_index) > passed(flushed_index)
        && applied_index - flushed_index >= UNFLUSHED_MAX_ENTRIES / MIN_ENTRIES_DIVISOR
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn runs_are_flushed_at_half_the_budget_if_that_frees_memory() {
        let is_due = |used: u64, flushable: u64, largest: u64| {
            let [used_bytes, flushable_bytes, largest_bytes] =
                [used, flushable, largest].map(|mib| mib << 20);
            MemoryUse { limit_bytes: 1 << 30, used_bytes, flushable_bytes, largest_bytes }.is_flush_due(0.0)
        };
        assert!(!is_due(512, 512, 255) && is_due(513, 513, 1) && is_due(256, 256, 256));
        assert!(!is_due(900, 255, 31), "stores that cannot be flushed hold the memory");
        assert!(is_due(900, 32, 32) && is_due(900, 256, 1));
    }

    #[test]
    fn only_large_flushes_start_early() {
        let sizes = [1, 64, 256].map(|mib| staggered(mib << 20, 1.0) >> 20);
        assert_eq!(sizes, [1, 64, 160]);
    }

    #[test]
    fn flushes_are_staggered_across_nodes() {
        for nodes in [[1, 2, 3], [2, 3, 4], [1, 3, 4], [1, 2, 4], [3, 4, 5]] {
            let mut flushed: Vec<u64> = Vec::new();
            for node in nodes {
                let mut flushed_index = 0;
                for index in (0..4 * UNFLUSHED_MAX_ENTRIES).step_by(500) {
                    assert!(index - flushed_index <= UNFLUSHED_MAX_ENTRIES);
                    if is_log_long(stagger_offset(NodeId(node)), index, || flushed_index) {
                        flushed_index = index;
                        flushed.push(index);
                    }
                }
            }
            flushed.sort_unstable();
            assert!(flushed.len() >= 9);
            let apart = flushed.windows(2).map(|pair| pair[1] - pair[0]).min();
            assert!(apart >= Some(UNFLUSHED_MAX_ENTRIES / 8), "{nodes:?}: {flushed:?}");
        }
    }

    #[test]
    fn recently_flushed_shard_skips_its_staggered_flush() {
        let (before, after) = (UNFLUSHED_MAX_ENTRIES - 1, UNFLUSHED_MAX_ENTRIES + 1);
        assert!(!is_log_long(0.0, after, || before));
        assert!(is_log_long(0.0, after + UNFLUSHED_MAX_ENTRIES / MIN_ENTRIES_DIVISOR, || before));
    }

    fn freed_memory() -> FreedMemory {
        let now = Instant::now();
        FreedMemory { has_freed: true, checked_at: now, sampled_at: now, ingested_bytes: 0 }
    }

    #[test]
    fn freed_memory_is_released_near_the_limit() {
        let mut freed = freed_memory();
        let mut later = |resident_bytes| {
            freed.sampled_at -= RESIDENT_CHECK_INTERVAL;
            freed.must_release(|| resident_bytes, 1000)
        };
        assert!(!later(750));
        assert!(later(751));
        assert!(!later(751), "no more memory has been freed");
    }

    #[test]
    fn freed_memory_is_kept_while_the_write_rate_is_high() {
        let mut freed = freed_memory();
        let mut later = |ingested_bytes| {
            freed.checked_at -= RELEASE_INTERVAL;
            freed.should_release(ingested_bytes)
        };
        assert!(!later(100 << 20));
        assert!(!later(120 << 20));
        assert!(later((120 << 20) + 1000));
        assert!(!later((120 << 20) + 1000), "no more memory has been freed");
        freed.has_freed = true;
        freed.checked_at -= RELEASE_INTERVAL;
        assert!(!freed.should_release(1000), "a shard was dropped");
    }
}
