//! When memtables are flushed, and what is swept.
//!
//! One at a time, the largest first: what a flush costs is decided by the share of the file's rows it holds,
//! so a few full memtables are cheaper than many small ones. A flush comes when the node's budget is used,
//! when the log behind a shard grows long, or when something has been in memory for long (so that a restart
//! replays little). For the latter two each node has a turn of its own: clients wait for a majority of a
//! shard's replicas.
//!
//! A shard is also flushed soon after a burst of writes has ended. Only a flush finds out which keys in memory
//! replace or delete keys in the file, so until then the shard's reported size is an estimate.
//!
//! ## Invariants and what guards each
//!
//! - A flush that fails stops the node: guarded by `cluster::node::a_flush_that_fails_stops_its_node`.
//! - What logs keep for replicas that lag is bounded for the node as a whole, and nothing that is in a file
//!   where nobody does: guarded by `cluster::faults::the_logs_of_all_shards_share_one_budget`,
//!   `cluster::idle::groups_that_sleep_have_hardly_a_log`.
//! - The budget is the setting's, also when that changes: guarded by
//!   `cluster::metrics::the_memory_for_writes_is_what_the_setting_says`.
//! - Memory that a flush has freed goes back to the system once writes do not need it soon, on a thread that
//!   nobody waits for: guarded by `cluster::node::what_a_flush_has_freed_is_given_back`.
//! - Memory is bounded: who applies waits for the flush: guarded by
//!   `node::store::tests::flushing::who_waits_for_room_goes_on_after_a_flush`.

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
use super::meta::view::View;
use super::replica::Replica;
use super::shards::Shards;
use super::store::{MemoryBudget, Store, StoreError};

/// How often it looks at the memory while something comes in, and while nothing does.
const LOOK_EVERY: Duration = Duration::from_millis(100);
const LOOK_IDLE_EVERY: Duration = Duration::from_millis(500);
/// How often it looks at each shard: with hundreds that is a good part of what an idle node does.
const SCAN_EVERY: Duration = Duration::from_secs(1);
/// A shard with something in memory is flushed after this long at the latest, and so much sooner at the
/// earliest.
const FLUSH_AFTER: Duration = Duration::from_secs(300);
const FLUSH_EARLIER: Duration = Duration::from_secs(120);
/// The same of one that was split or merged: what it gave away cannot be cleared away before.
const FLUSH_MOVED_AFTER: Duration = Duration::from_secs(10);
/// The same once writes have stopped, if the memtable could distort the key count by [`MISCOUNT_PERCENT`] or more.
const FLUSH_IDLE_AFTER: Duration = Duration::from_secs(30);
const MISCOUNT_PERCENT: u64 = 1;
/// Entries applied since the last flush beyond which a shard is flushed: what a restart replays.
const UNFLUSHED_MAX_ENTRIES: u64 = 200_000;
/// The same in versions written, since an entry may hold one or hundreds, and so much less on the node whose turn
/// is first.
const UNFLUSHED_MAX_WRITES: u64 = 1_000_000;
const UNFLUSHED_EARLIER_WRITES: u64 = 400_000;
/// The part of the entries for which it is not flushed again, though it would be its turn.
const WORTH_PART: u64 = 4;
/// How often old versions are swept.
const SWEEP_EVERY: Duration = Duration::from_secs(60);
/// The same while there are rows that are no longer their shard's.
const TRIM_EVERY: Duration = Duration::from_secs(1);
/// How long that goes on then, for each of them: other work waits for the same disk.
const TRIM_FOR: Duration = Duration::from_millis(50);
/// How often those that sleep are parked, and for how long: a flush that is due goes first.
const PARK_EVERY: Duration = Duration::from_secs(30);
const PARK_FOR: Duration = Duration::from_millis(50);

/// How often it is decided whether memory that is free goes back to the system.
const GIVE_BACK_EVERY: Duration = Duration::from_secs(10);
/// It does if less than this comes in: a GiB in an hour. Else it is kept, which is about what
/// `memtable_bytes` allows anyway: to give it back and take it again costs twice, and some hosts of virtual
/// machines stop them meanwhile (for 30 to 80 ms at a time, for half a minute behind a flush of 600 MiB).
const CALM_BYTES_PER_S: u64 = (1 << 30) / 3600;

/// The part of the budget by which it may be exceeded while a split is about to come: a write waits for a
/// fortieth of a second then.
const IMMINENT_SHARE: u64 = 4;
/// While the flush of another shard waits, one is worth it that frees this part of the budget.
const WORTH_SHARE: u64 = 32;

/// What flushing counts.
#[derive(Debug)]
pub struct FlushCounts {
    pub flush_seconds: Histogram,
    /// Memory that the flushed rows took.
    pub flushed_bytes: Counter,
    /// Looks at which a flush was due and the disk had no room for it.
    pub postponed: Counter,
    /// One pass over one shard.
    pub sweep_seconds: Histogram,
}

impl Default for FlushCounts {
    fn default() -> FlushCounts {
        FlushCounts {
            flush_seconds: Histogram::of_seconds(),
            flushed_bytes: Counter::default(),
            postponed: Counter::default(),
            sweep_seconds: Histogram::of_seconds(),
        }
    }
}

/// What flushing needs.
pub struct Flusher {
    pub node: NodeId,
    pub shards: Shards,
    pub view: View,
    pub counts: Arc<FlushCounts>,
    pub disk_space: Arc<DiskSpace>,
    pub memory: Arc<MemoryBudget>,
    pub exec: Exec,
    pub give_back: fn(),
}

impl Flusher {
    /// Flushes for ever, until a flush fails: then the node stops.
    pub async fn run(self) -> StoreError {
        let (mut dirty, turn) = (Dirty::default(), turn(self.node));
        let start = Instant::now();
        let (mut scanned, mut swept, mut trimmed, mut parked) = (start, start, start, start);
        let mut held_bytes = 0;
        let mut freed = Freed { is_some: false, looked: start, taken_in_bytes: 0 };
        loop {
            let before = std::mem::replace(&mut held_bytes, self.memory.held_bytes());
            let is_idle = held_bytes == before && !self.memory.is_due();
            tokio::time::sleep(if is_idle { LOOK_IDLE_EVERY } else { LOOK_EVERY }).await;
            self.memory.set_limit(self.view.now().settings.memtable_bytes);
            let mut due = None;
            if self.memory.is_due() || fault(Point::EarlyFlush) {
                due = self.largest();
            } else if scanned.elapsed() >= SCAN_EVERY {
                scanned = Instant::now();
                due = dirty.overdue(turn, &self.shards.all(), |replica| self.may_write(replica));
            }
            if let Some(replica) = due {
                dirty.0.remove(&replica.shard); // what comes in during the flush is new
                if let Err(error) = self.flush(&replica).await {
                    return error;
                }
                freed.is_some = true;
            }
            let (all, trims) = (swept.elapsed() >= SWEEP_EVERY, trimmed.elapsed() >= TRIM_EVERY);
            if all || trims || fault(Point::EarlySweep) {
                trimmed = Instant::now();
                swept = if all { trimmed } else { swept };
                match self.sweep(|replica| all || !trims || replica.store.can_trim()).await {
                    Ok(swept) => freed.is_some |= swept,
                    Err(error) => return error,
                }
                if all {
                    self.forget_logs().await; // some sleep since they were flushed
                }
            }
            if parked.elapsed() >= PARK_EVERY || fault(Point::EarlyPark) {
                match self.park().await {
                    Ok(true) => parked = Instant::now(),
                    Ok(false) => {} // it goes on after the next look
                    Err(error) => return error,
                }
            }
            if freed.goes_back(self.taken_in_bytes()) {
                self.exec.behind(self.give_back).await;
            }
        }
    }

    /// What memtables have taken in since the start, as far as it was not dropped with its shard.
    fn taken_in_bytes(&self) -> u64 {
        self.counts.flushed_bytes.get() + self.memory.held_bytes()
    }

    /// True if a shard's file may be written: not while it is being split, as long as there is memory.
    fn may_write(&self, replica: &Replica) -> bool {
        // Beyond it every write waits for memory, for as long as the split takes to be ready; one that is
        // about to come would wait for the flush, and clients for that.
        let limit_bytes = self.memory.limit_bytes();
        let spare_bytes = if replica.store.is_split_imminent() { limit_bytes / IMMINENT_SHARE } else { 0 };
        self.memory.held_bytes() >= limit_bytes + spare_bytes || !replica.store.is_splitting()
    }

    /// The shard with most in memory of those that may be flushed, if that makes room.
    fn largest(&self) -> Option<Arc<Replica>> {
        let all = self.shards.all();
        let free = all.iter().filter(|replica| self.may_write(replica));
        let largest = free.max_by_key(|replica| replica.store.memtable_bytes())?;
        let waits = all.iter().any(|replica| !self.may_write(replica));
        let worth_bytes = if waits { self.memory.limit_bytes() / WORTH_SHARE } else { 0 };
        (largest.store.memtable_bytes() as u64 >= worth_bytes).then(|| largest.clone())
    }

    async fn flush(&self, replica: &Replica) -> Result<(), StoreError> {
        let bytes = replica.store.memtable_bytes() as u64;
        if !self.disk_space.fits_flush(bytes).await {
            self.counts.postponed.inc();
            return Ok(()); // `disk_space` has told; the log keeps what is in memory
        }
        let start = Instant::now();
        if let Err(error) = replica.flush().await {
            return if is_gone(&error) { Ok(()) } else { Err(error) };
        }
        self.forget_logs().await;
        self.counts.flushed_bytes.inc_by(bytes);
        self.counts.flush_seconds.observe_time(start.elapsed());
        tracing::debug!(shard = %replica.shard, ms = start.elapsed().as_millis() as u64, "flushed");
        Ok(())
    }

    async fn forget_logs(&self) {
        let keep_bytes = match fault(Point::EarlyForget) {
            true => 0,
            false => self.view.now().settings.log_keep_bytes,
        };
        forget_logs(&self.shards.all(), keep_bytes, self.disk_space.is_roomy()).await;
    }

    /// Has those that sleep take no more memory than they need. False if there was no time for all.
    async fn park(&self) -> Result<bool, StoreError> {
        let start = Instant::now();
        let unread = if fault(Point::EarlyPark) { Duration::ZERO } else { PARK_EVERY };
        for replica in self.shards.all().iter().filter(|replica| replica.group.is_asleep()) {
            if start.elapsed() >= PARK_FOR || self.memory.is_due() {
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

    /// One bounded pass over each of these shards, if there are any; what is left waits for the next time.
    async fn sweep(&self, which: impl Fn(&Replica) -> bool) -> Result<bool, StoreError> {
        let mut swept = false;
        for replica in self.shards.all().iter().filter(|one| which(one) && self.may_write(one)) {
            swept = true;
            let start = Instant::now();
            // What was split off is much at once, and the shard is not split again before it is gone.
            loop {
                let one = Instant::now();
                match replica.store.sweep().await {
                    Err(error) if !is_gone(&error) => return Err(error),
                    Err(_) => break,
                    Ok(_) => self.counts.sweep_seconds.observe_time(one.elapsed()),
                }
                if !replica.store.can_trim() || start.elapsed() >= TRIM_FOR || self.memory.is_due() {
                    break;
                }
            }
        }
        Ok(swept)
    }
}

/// Forgets logs that are in files, the longest first, while all logs together hold more than `keep_bytes`:
/// what is kept is for replicas that lag. Of groups that sleep none does, and all that is in files is
/// forgotten. What was never flushed cannot be, and is no reason to forget others'. `has_room`: the disk has
/// room for what is kept beyond that, for those that are sent a file.
async fn forget_logs(replicas: &[Arc<Replica>], keep_bytes: u64, has_room: bool) {
    let flushed = replicas.iter().filter(|replica| replica.store.base().applied.is_some());
    let mut logs: Vec<_> = flushed.map(|replica| (replica.log_bytes(), replica)).collect();
    for (_, replica) in logs.extract_if(.., |(_, replica)| replica.group.is_asleep()) {
        replica.forget_log_with(has_room).await;
    }
    logs.sort_by_key(|(bytes, _)| std::cmp::Reverse(*bytes));
    let mut held_bytes: u64 = logs.iter().map(|(bytes, _)| bytes).sum();
    for (bytes, replica) in logs {
        if held_bytes <= keep_bytes {
            return;
        }
        replica.forget_log_with(has_room).await;
        held_bytes -= bytes; // at most; what stays is looked at after the next flush
    }
}

/// The replica was removed since the look at the list, or the node is stopping, or this replica alone is
/// damaged and will be set aside: the disk still does what it is asked.
fn is_gone(error: &StoreError) -> bool {
    matches!(error, StoreError::Closed | StoreError::Damaged { .. })
}

/// Memory that flushes and sweeps have freed, and what was taken in when it was looked at last.
struct Freed {
    is_some: bool,
    looked: Instant,
    taken_in_bytes: u64,
}

impl Freed {
    /// True if it is to go back now: writes will not need it soon.
    fn goes_back(&mut self, taken_in_bytes: u64) -> bool {
        let elapsed = self.looked.elapsed();
        if elapsed < GIVE_BACK_EVERY {
            return false;
        }
        let before_bytes = std::mem::replace(&mut self.taken_in_bytes, taken_in_bytes);
        self.looked = Instant::now();
        let Some(new_bytes) = taken_in_bytes.checked_sub(before_bytes) else {
            return false; // a shard was dropped, and what came in for others cannot be told
        };
        let is_calm = new_bytes < elapsed.as_secs() * CALM_BYTES_PER_S;
        is_calm && std::mem::take(&mut self.is_some)
    }
}

/// Since when shards have had something in memory, as far as it was looked at.
#[derive(Default)]
struct Dirty(BTreeMap<ShardId, Unflushed>);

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

impl Dirty {
    /// A shard that should be flushed though there is memory left, and may be.
    fn overdue(
        &mut self,
        turn: f64,
        replicas: &[Arc<Replica>],
        may_write: impl Fn(&Replica) -> bool,
    ) -> Option<Arc<Replica>> {
        let before = std::mem::take(&mut self.0);
        let is_dirty = |store: &Store| store.memtable_bytes() > 0 || store.holds_sweeps_up();
        for replica in replicas.iter().filter(|replica| is_dirty(&replica.store)) {
            let (now, writes) = (Instant::now(), replica.store.unflushed_writes());
            let known = before.get(&replica.shard);
            let since = known.map_or(now, |known| known.since);
            let written_at =
                known.filter(|known| known.writes == writes).map_or(now, |known| known.written_at);
            self.0.insert(replica.shard, Unflushed { since, writes, written_at });
        }
        let overdue = |replica: &&Arc<Replica>| {
            let after = match replica.store.holds_sweeps_up() {
                true => FLUSH_MOVED_AFTER,
                false => FLUSH_AFTER - FLUSH_EARLIER.mul_f64(turn),
            };
            let old = self.0.get(&replica.shard).is_some_and(|unflushed| {
                let is_idle = unflushed.written_at.elapsed() > FLUSH_IDLE_AFTER;
                unflushed.since.elapsed() > after || (is_idle && may_miscount(replica))
            });
            let flushed_index = || replica.store.flushed().map_or(0, |id| id.index);
            old || replica.store.unflushed_writes() > writes_max(turn)
                || is_log_long(turn, replica.applied().borrow().index, flushed_index)
        };
        replicas.iter().find(|replica| overdue(replica) && may_write(replica)).cloned()
    }
}

/// When a node's turn is, from 0 to 1: those of a shard hold the same, and have since the same time.
/// Multiples of the golden ratio are far apart for the first few nodes (Knuth, The Art of Computer
/// Programming, section 6.4, theorem S), and none changes when others come and go.
fn turn(node: NodeId) -> f64 {
    (node.0 as f64 * 0.618_033_988_749_894_9).fract()
}

/// What a node leaves unflushed of one shard, in versions written.
fn writes_max(turn: f64) -> u64 {
    UNFLUSHED_MAX_WRITES - (turn * UNFLUSHED_EARLIER_WRITES as f64) as u64
}

/// True once the log has passed a multiple of [`UNFLUSHED_MAX_ENTRIES`] since the last flush, counted from
/// where the node's turn is, if that is worth a flush.
fn is_log_long(turn: f64, applied_index: u64, flushed_index: impl FnOnce() -> u64) -> bool {
    let ahead = (turn * UNFLUSHED_MAX_ENTRIES as f64) as u64;
    let passed = |index: u64| (index + ahead) / UNFLUSHED_MAX_ENTRIES;
    if passed(applied_index) == 0 {
        return false;
    }
    let flushed_index = flushed_index();
    passed(applied_index) > passed(flushed_index)
        && applied_index - flushed_index >= UNFLUSHED_MAX_ENTRIES / WORTH_PART
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_flush_one_after_the_other() {
        for nodes in [[1, 2, 3], [2, 3, 4], [1, 3, 4], [1, 2, 4], [3, 4, 5]] {
            let mut flushed: Vec<u64> = Vec::new();
            for node in nodes {
                let mut flushed_index = 0;
                for index in (0..4 * UNFLUSHED_MAX_ENTRIES).step_by(500) {
                    assert!(index - flushed_index <= UNFLUSHED_MAX_ENTRIES);
                    if is_log_long(turn(NodeId(node)), index, || flushed_index) {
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
    fn what_was_flushed_just_before_its_turn_waits() {
        let (before, after) = (UNFLUSHED_MAX_ENTRIES - 1, UNFLUSHED_MAX_ENTRIES + 1);
        assert!(!is_log_long(0.0, after, || before));
        assert!(is_log_long(0.0, after + UNFLUSHED_MAX_ENTRIES / WORTH_PART, || before));
    }

    #[test]
    fn memory_that_writes_need_soon_is_kept() {
        let mut freed = Freed { is_some: true, looked: Instant::now(), taken_in_bytes: 0 };
        let mut later = |taken_in_bytes| {
            freed.looked -= GIVE_BACK_EVERY;
            freed.goes_back(taken_in_bytes)
        };
        assert!(!later(100 << 20));
        assert!(!later(120 << 20));
        assert!(later((120 << 20) + 1000));
        assert!(!later((120 << 20) + 1000), "there is nothing more");
        freed.is_some = true;
        freed.looked -= GIVE_BACK_EVERY;
        assert!(!freed.goes_back(1000), "a shard was dropped");
    }
}
