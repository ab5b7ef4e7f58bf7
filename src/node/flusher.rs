//! Schedules memtable flushes and the garbage collection (sweeping) of old versions.
//!
//! Memtables are flushed one at a time, largest first. The cost of a flush depends on the fraction of the
//! file's rows that it touches, so a few full memtables are cheaper than many small ones. A flush starts when
//! the node's memory budget is used up, when a shard's unflushed log grows long, or when data has been in
//! memory for a long time (to keep replay after a restart short). The last two triggers are staggered across
//! nodes, because clients wait for a quorum of a shard's replicas, which should not all flush at once.
//!
//! A shard is also flushed soon after a burst of writes has ended. Only a flush finds out which keys in
//! memory replace or delete keys in the file, so until then the shard's reported size is an estimate.
//!
//! A flush becomes a compaction when the shard's file would otherwise waste much space ([`super::space_reclaimer`]).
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
//!   need it soon: guarded by `cluster::node::memory_freed_by_a_flush_is_released`.
//! - Memory is bounded, because applying entries waits for a flush: guarded by
//!   `node::store::tests::flushing::waiting_for_memory_ends_after_a_flush_or_close`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use prometheus_client::metrics::counter::Counter;
use tokio::time::Instant;

use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_net::exec::Exec;
use nodenomad_net::fault::{Point, fault};

use super::disk_space::DiskSpace;
use super::histogram::Histogram;
use super::meta::view::ClusterView;
use super::replica::Replica;
use super::shards::Shards;
use super::space_reclaimer::SpaceReclaimer;
use super::store::{FlushKind, MemoryBudget, Store, StoreError};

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
/// How often old versions are swept.
const SWEEP_INTERVAL: Duration = Duration::from_secs(60);
/// How often shards are swept while they hold rows outside their key range.
const TRIM_INTERVAL: Duration = Duration::from_secs(1);
/// Maximum duration of such a sweep per shard, because other work waits for the same disk.
const TRIM_TIME_MAX: Duration = Duration::from_millis(50);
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

/// While a split is imminent, memory use can exceed the budget by the budget divided by this number. At that
/// level each write is delayed by 25 ms.
const SPLIT_OVERDRAFT_DIVISOR: u64 = 4;
/// While a splitting shard cannot be flushed, another shard is flushed only if that frees the budget divided
/// by this number.
const MIN_FLUSH_DIVISOR: u64 = 32;

/// Metrics of flushes and sweeps.
#[derive(Debug)]
pub struct FlushMetrics {
    pub flush_seconds: Histogram,
    /// The duration of the flushes that were compactions.
    pub compaction_seconds: Histogram,
    /// The memory that flushed rows occupied.
    pub flushed_bytes: Counter,
    /// Checks at which a flush was due but did not fit on the disk.
    pub postponed: Counter,
    /// The duration of one sweep pass over one shard.
    pub sweep_seconds: Histogram,
}

impl Default for FlushMetrics {
    fn default() -> FlushMetrics {
        FlushMetrics {
            flush_seconds: Histogram::for_seconds(),
            compaction_seconds: Histogram::for_seconds(),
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
    pub metrics: Arc<FlushMetrics>,
    pub disk_space: Arc<DiskSpace>,
    pub memory: Arc<MemoryBudget>,
    pub reclaimer: SpaceReclaimer,
    pub exec: Exec,
    pub release_memory: fn(),
}

impl Flusher {
    /// Runs until a flush fails, and returns the error. The node must then stop.
    pub async fn run(mut self) -> StoreError {
        let (mut dirty, stagger) = (DirtyShards::default(), stagger_offset(self.node));
        let start = Instant::now();
        let (mut scanned, mut swept, mut trimmed, mut parked) = (start, start, start, start);
        let (mut held_bytes, mut table_peak_bytes) = (0, 0);
        let mut freed = FreedMemory { has_freed: false, checked_at: start, ingested_bytes: 0 };
        loop {
            let before = std::mem::replace(&mut held_bytes, self.memory.used_bytes());
            let is_idle = held_bytes == before && !self.memory.is_flush_due();
            tokio::time::sleep(if is_idle { IDLE_CHECK_INTERVAL } else { CHECK_INTERVAL }).await;
            self.memory.set_limit(self.view.current().settings.memtable_bytes);
            let mut due = None;
            if self.memory.is_flush_due() || fault(Point::EarlyFlush) {
                due = self.largest();
            } else if scanned.elapsed() >= SCAN_INTERVAL {
                scanned = Instant::now();
                due = dirty.overdue(stagger, &self.shards.all(), |replica| self.can_write_file(replica));
            }
            if due.is_none() {
                due = self.reclaimer.next_compaction(|shard| dirty.is_being_written(shard)).await;
            }
            if let Some(replica) = due {
                dirty.0.remove(&replica.shard); // writes that arrive during the flush count as new
                if let Err(error) = self.flush(&replica).await {
                    return error;
                }
                freed.has_freed = true;
            }
            let (all, trims) = (swept.elapsed() >= SWEEP_INTERVAL, trimmed.elapsed() >= TRIM_INTERVAL);
            if all || trims || fault(Point::EarlySweep) {
                trimmed = Instant::now();
                swept = if all { trimmed } else { swept };
                match self.sweep(|replica| all || !trims || replica.store.can_trim()).await {
                    Ok(swept) => freed.has_freed |= swept,
                    Err(error) => return error,
                }
                if all {
                    self.purge_logs().await; // some groups have fallen asleep since their last flush
                }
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
            if freed.should_release(self.ingested_bytes()) {
                self.exec.low_priority(self.release_memory).await;
            }
        }
    }

    /// Total bytes written to memtables since startup, excluding memtables that were dropped with their
    /// shards.
    fn ingested_bytes(&self) -> u64 {
        self.metrics.flushed_bytes.get() + self.memory.used_bytes()
    }

    /// Whether a shard's file may be written. During a split it may not, unless memory is exhausted.
    fn can_write_file(&self, replica: &Replica) -> bool {
        // Above the limit, every write would wait for memory until the split is ready, so flush. An imminent
        // split gets extra memory, because it would wait for the flush, and clients would wait for the split.
        let limit_bytes = self.memory.limit_bytes();
        let spare_bytes =
            if replica.store.is_split_imminent() { limit_bytes / SPLIT_OVERDRAFT_DIVISOR } else { 0 };
        self.memory.used_bytes() >= limit_bytes + spare_bytes || !replica.store.is_splitting()
    }

    /// The flushable shard with the largest memtable, if flushing it frees enough memory.
    fn largest(&self) -> Option<Arc<Replica>> {
        let all = self.shards.all();
        let free = all.iter().filter(|replica| self.can_write_file(replica));
        let largest = free.max_by_key(|replica| replica.store.memtable_bytes())?;
        let waits = all.iter().any(|replica| !self.can_write_file(replica));
        let min_bytes = if waits { self.memory.limit_bytes() / MIN_FLUSH_DIVISOR } else { 0 };
        (largest.store.memtable_bytes() as u64 >= min_bytes).then(|| largest.clone())
    }

    async fn flush(&self, replica: &Replica) -> Result<(), StoreError> {
        let bytes = replica.store.memtable_bytes() as u64;
        if !self.disk_space.fits_flush(bytes).await {
            self.metrics.postponed.inc();
            return Ok(()); // `disk_space` has logged the problem; the WAL retains the unflushed data
        }
        let start = Instant::now();
        let kind = self.reclaimer.flush_kind(replica).await;
        if let Err(error) = replica.flush_as(kind).await {
            return if is_gone(&error) { Ok(()) } else { Err(error) };
        }
        self.purge_logs().await;
        self.metrics.flushed_bytes.inc_by(bytes);
        self.metrics.flush_seconds.observe_time(start.elapsed());
        if kind == FlushKind::Compaction {
            self.metrics.compaction_seconds.observe_time(start.elapsed());
        }
        tracing::debug!(shard = %replica.shard, ?kind, ms = start.elapsed().as_millis() as u64, "flushed");
        Ok(())
    }

    async fn purge_logs(&self) {
        let keep_bytes = match fault(Point::EarlyForget) {
            true => 0,
            false => self.view.current().settings.log_keep_bytes,
        };
        purge_logs(&self.shards.all(), keep_bytes, self.disk_space.has_spare_space()).await;
    }

    /// Parks sleeping replicas to release their memory. Returns false if the pass ended before all were
    /// parked.
    async fn park(&self) -> Result<bool, StoreError> {
        let start = Instant::now();
        let unread = if fault(Point::EarlyPark) { Duration::ZERO } else { PARK_INTERVAL };
        for replica in self.shards.all().iter().filter(|replica| replica.group.is_asleep()) {
            if start.elapsed() >= PARK_TIME_MAX || self.memory.is_flush_due() {
                return Ok(false);
            }
            if let Err(error) = replica.park(unread).await
                && !is_gone(&error)
            {
                return Err(error);
            }
        }
        Ok(true)
    }

    /// Runs one bounded sweep pass over each selected shard, and returns whether there was any. Remaining
    /// garbage waits for the next pass.
    async fn sweep(&self, which: impl Fn(&Replica) -> bool) -> Result<bool, StoreError> {
        let mut swept = false;
        for replica in self.shards.all().iter().filter(|one| which(one) && self.can_write_file(one)) {
            swept = true;
            let start = Instant::now();
            // A split leaves many rows to remove at once, and the shard cannot split again until they are
            // gone.
            loop {
                let one = Instant::now();
                match replica.store.sweep().await {
                    Err(error) if !is_gone(&error) => return Err(error),
                    Err(_) => break,
                    Ok(_) => self.metrics.sweep_seconds.observe_time(one.elapsed()),
                }
                if !replica.store.can_trim() || start.elapsed() >= TRIM_TIME_MAX || self.memory.is_flush_due()
                {
                    break;
                }
            }
        }
        Ok(swept)
    }
}

/// Purges flushed log entries, longest log first, until all logs together hold at most `keep_bytes`. The
/// remainder is retained for lagging replicas. A sleeping group has no lagging replica, so all its flushed
/// entries are purged. The log of a shard that was never flushed cannot be purged, and does not count towards
/// the limit. `has_space` means that the disk can retain additional entries for replicas that are receiving a
/// snapshot.
async fn purge_logs(replicas: &[Arc<Replica>], keep_bytes: u64, has_space: bool) {
    let flushed = replicas.iter().filter(|replica| replica.store.durable_state().applied.is_some());
    let mut logs: Vec<_> = flushed.map(|replica| (replica.log_bytes(), replica)).collect();
    for (_, replica) in logs.extract_if(.., |(_, replica)| replica.group.is_asleep()) {
        replica.purge_log_with(has_space).await;
    }
    logs.sort_by_key(|(bytes, _)| std::cmp::Reverse(*bytes));
    let mut held_bytes: u64 = logs.iter().map(|(bytes, _)| bytes).sum();
    for (bytes, replica) in logs {
        if held_bytes <= keep_bytes {
            return;
        }
        replica.purge_log_with(has_space).await;
        held_bytes -= bytes; // an upper bound; the remainder is checked after the next flush
    }
}

/// Whether the error concerns only this replica and the disk still works: the replica was removed after it
/// was listed, the node is stopping, or the replica is damaged and will be set aside.
fn is_gone(error: &StoreError) -> bool {
    matches!(error, StoreError::Closed | StoreError::Damaged { .. })
}

/// Tracks whether flushes, sweeps or the memory tier have freed memory, and the write volume at the last check.
struct FreedMemory {
    has_freed: bool,
    checked_at: Instant,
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
    fn overdue(
        &mut self,
        stagger: f64,
        replicas: &[Arc<Replica>],
        can_write_file: impl Fn(&Replica) -> bool,
    ) -> Option<Arc<Replica>> {
        let before = std::mem::take(&mut self.0);
        let is_dirty = |store: &Store| store.memtable_bytes() > 0 || store.needs_flush_before_sweep();
        for replica in replicas.iter().filter(|replica| is_dirty(&replica.store)) {
            let (now, writes) = (Instant::now(), replica.store.unflushed_writes());
            let known = before.get(&replica.shard);
            let since = known.map_or(now, |known| known.since);
            let written_at =
                known.filter(|known| known.writes == writes).map_or(now, |known| known.written_at);
            self.0.insert(replica.shard, Unflushed { since, writes, written_at });
        }
        let overdue = |replica: &&Arc<Replica>| {
            let after = match replica.store.needs_flush_before_sweep() {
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
        replicas.iter().find(|replica| overdue(replica) && can_write_file(replica)).cloned()
    }
}

/// The node's stagger offset, from 0 to 1. It is needed because the replicas of a shard hold the same data
/// for the same time, and would otherwise flush together. Multiples of the golden ratio are far apart for the
/// first few nodes (Knuth, The Art of Computer Programming, section 6.4, theorem S), and a node's offset does
/// not change when other nodes join or leave.
fn stagger_offset(node: NodeId) -> f64 {
    (node.0 as f64 * 0.618_033_988_749_894_9).fract()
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

    #[test]
    fn freed_memory_is_kept_while_the_write_rate_is_high() {
        let mut freed = FreedMemory { has_freed: true, checked_at: Instant::now(), ingested_bytes: 0 };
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
