//! Write backpressure, based on one memory budget for the memtables of all stores on a node.
//!
//! Writes are throttled ([`throttle`]) while the memtables exceed the budget or a stack has 12 runs. At twice
//! the budget, the *hard limit*, no entries are applied until a flush frees memory. At 24 runs, a replica applies none
//! until a compaction finishes.
//!
//! ## Invariants and what guards each
//!
//! - All memtables of a node count against the budget until they are dropped or flushed: guarded by
//!   `tests::dropping_a_reservation_releases_its_memory`,
//!   `node::store::tests::flushing::stores_share_one_budget`.
//! - Writes are not delayed within the budget and below 12 runs: guarded by
//!   `tests::pressure_grows_with_memory_and_runs`.
//! - Overload neither stalls writes nor lowers their throughput by much: guarded by
//!   `tests::twice_the_sustainable_rate_keeps_the_throughput`.
//! - Lowering the budget does not stall writes, and the new value is eventually reached: guarded by
//!   `tests::lowering_the_limit_does_not_stall_writes`.
//!
//! This module does not decide which store to flush.

mod throttle;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::sync::futures::Notified;
use tokio::time::Instant;

use throttle::Throttle;

/// Budget usage at which a flush is due, in percent. The rest is for writes that arrive during the flush.
const FLUSH_THRESHOLD_PERCENT: u64 = 75;
/// The budget is never lowered below this percentage of the memory in use. At that point the pressure is a third.
const FLOOR_PERCENT: u64 = 75;
/// The memory that a new key and its version need in a memtable, apart from their bytes.
const KEY_OVERHEAD_BYTES: u64 = 264;
/// A write takes at most the budget divided by this in tokens, so that a few large writes cannot lock out all others.
const WRITE_COST_DIVISOR: u64 = 32;
/// The longest delay of a follower's response. It is well within the timeout of an append and the leader's lease. It is
/// also below the longest wait of the node's own writes, which the other leaders therefore cannot lock out.
const APPEND_DELAY_MAX: Duration = Duration::from_millis(400);
/// With this many runs in a stack, writes are throttled.
pub const STACK_THROTTLE_RUNS: u64 = 12;
/// With this many runs in a stack, a replica applies no entries until a compaction finishes.
pub(super) const STACK_MAX_RUNS: u64 = 24;

/// The memtable memory budget of a node. Shared by its stores, the flusher and write admission.
#[derive(Debug)]
pub struct MemoryBudget {
    cap_bytes: u64,
    limit_bytes: AtomicU64,
    used_bytes: AtomicU64,
    stack_depth: AtomicU64,
    /// The total time for which flushes have paused.
    paused_us: AtomicU64,
    throttle: Mutex<Throttle>,
    changed: Notify,
}

/// One store's share of the used memory. Released on drop.
pub(super) struct MemoryReservation {
    budget: Arc<MemoryBudget>,
    bytes: u64,
}

impl MemoryBudget {
    /// Creates a budget of `cap_bytes`. A limit that is set later cannot exceed this cap.
    pub fn new(cap_bytes: u64) -> Arc<MemoryBudget> {
        Arc::new(MemoryBudget {
            cap_bytes,
            limit_bytes: AtomicU64::new(cap_bytes),
            used_bytes: AtomicU64::new(0),
            stack_depth: AtomicU64::new(0),
            paused_us: AtomicU64::new(0),
            throttle: Mutex::new(Throttle::new()),
            changed: Notify::new(),
        })
    }

    /// Sets the budget, up to the cap. The budget decreases only as fast as usage does, so call this
    /// repeatedly until the target is reached. An immediate decrease would stall all writes until most data
    /// was flushed.
    pub fn set_limit(&self, bytes: u64) {
        let floor_bytes = (self.used_bytes() / 100 * FLOOR_PERCENT).min(self.limit_bytes());
        let limit_bytes = bytes.max(floor_bytes).min(self.cap_bytes);
        if self.limit_bytes.swap(limit_bytes, Ordering::Relaxed) < limit_bytes {
            self.wake();
        }
    }

    /// The budget, in bytes.
    pub fn limit_bytes(&self) -> u64 {
        self.limit_bytes.load(Ordering::Relaxed)
    }

    /// Total memory used by the memtables, in bytes.
    pub fn used_bytes(&self) -> u64 {
        self.used_bytes.load(Ordering::Relaxed)
    }

    /// Returns true if usage is high enough that a store should be flushed.
    pub fn is_flush_due(&self) -> bool {
        self.used_bytes() > self.limit_bytes() / 100 * FLUSH_THRESHOLD_PERCENT
    }

    /// Returns true if usage exceeds the hard limit.
    pub fn is_full(&self) -> bool {
        self.used_bytes() > 2 * self.limit_bytes()
    }

    /// Returns true if a store whose deepest stack has `depth` runs must wait for a compaction.
    pub fn is_stack_full(&self, depth: u64) -> bool {
        depth >= STACK_MAX_RUNS && self.stack_depth.load(Ordering::Relaxed) > 0
    }

    /// Records the deepest stack of runs on this node that a compaction can shorten. Nothing waits for a compaction
    /// while this is 0.
    pub fn set_stack_depth(&self, depth: u64) {
        if self.stack_depth.swap(depth, Ordering::Relaxed) > depth {
            self.wake();
        }
    }

    /// Adds to [`MemoryBudget::flush_pauses`].
    pub(super) fn record_flush_pause(&self, pause: Duration) {
        self.paused_us.fetch_add(pause.as_micros() as u64, Ordering::Relaxed);
    }

    /// The total time for which flushes have paused, because they did not have to hurry.
    pub fn flush_pauses(&self) -> Duration {
        Duration::from_micros(self.paused_us.load(Ordering::Relaxed))
    }

    /// How near the memtables or the deepest stack are to their hard limit, up to 1. `None` unless writes are throttled.
    fn pressure(&self) -> Option<f64> {
        let limit_bytes = self.limit_bytes().max(1);
        let excess_bytes = self.used_bytes().saturating_sub(limit_bytes);
        let free_runs = STACK_THROTTLE_RUNS - 1;
        let excess_runs = self.stack_depth.load(Ordering::Relaxed).saturating_sub(free_runs);
        (excess_bytes > 0 || excess_runs > 0).then(|| {
            let of_runs = excess_runs as f64 / (STACK_MAX_RUNS - free_runs) as f64;
            (excess_bytes as f64 / limit_bytes as f64).max(of_runs).min(1.0)
        })
    }

    /// Returns how long a write of `keys` keys and `bytes` encoded bytes must wait, or `None` if it must be refused.
    /// A wait takes at most half of the time until `deadline`, because a write that times out has an unknown outcome.
    pub fn admit(&self, keys: usize, bytes: usize, deadline: Instant) -> Option<Duration> {
        let Some(pressure) = self.pressure() else { return Some(Duration::ZERO) };
        let mut throttle = self.throttle.lock();
        let now = Instant::now();
        throttle.take(now, pressure, self.cost(keys, bytes), deadline.duration_since(now) / 2)
    }

    /// Returns how long a follower must delay its response to an append, which it cannot refuse. `size` returns the
    /// keys and bytes that the append writes, and is called only under pressure.
    pub fn admit_replicated(&self, size: impl FnOnce() -> (usize, usize)) -> Duration {
        let Some(pressure) = self.pressure() else { return Duration::ZERO };
        let (keys @ 1.., bytes) = size() else { return Duration::ZERO };
        let wait =
            self.throttle.lock().take(Instant::now(), pressure, self.cost(keys, bytes), APPEND_DELAY_MAX);
        wait.unwrap_or(APPEND_DELAY_MAX)
    }

    fn cost(&self, keys: usize, bytes: usize) -> u64 {
        (bytes as u64 + keys as u64 * KEY_OVERHEAD_BYTES).min(self.limit_bytes() / WRITE_COST_DIVISOR)
    }

    /// Records how long a flush of `bytes` of memory took without its pauses, which determines the rate of throttled
    /// writes.
    pub fn record_flush(&self, bytes: u64, duration: Duration) {
        self.throttle.lock().record_flush(bytes, duration);
    }

    /// How long a write that arrives now would wait.
    pub fn write_delay(&self) -> Duration {
        self.pressure().map_or(Duration::ZERO, |pressure| self.throttle.lock().wait(Instant::now(), pressure))
    }

    /// The number of writes that were delayed or refused.
    pub fn throttled_writes(&self) -> u64 {
        self.throttle.lock().throttled
    }

    /// For how long writes have been throttled, without a pause of a few seconds. `None` if they are not.
    pub fn throttled_for(&self) -> Option<Duration> {
        self.throttle.lock().throttled_for(Instant::now())
    }

    /// Resolves when memory is released, the limit increases, or a store stops.
    pub(super) fn changed(&self) -> Notified<'_> {
        self.changed.notified()
    }

    /// Wakes all tasks that wait for memory, so that they check again.
    pub(super) fn wake(&self) {
        self.changed.notify_waiters();
    }
}

impl MemoryReservation {
    pub fn new(budget: Arc<MemoryBudget>) -> MemoryReservation {
        MemoryReservation { budget, bytes: 0 }
    }

    /// Sets the size of the reservation.
    pub fn set(&mut self, bytes: usize) {
        let (old, new) = (std::mem::replace(&mut self.bytes, bytes as u64), bytes as u64);
        if new >= old {
            self.budget.used_bytes.fetch_add(new - old, Ordering::Relaxed);
        } else {
            self.budget.used_bytes.fetch_sub(old - new, Ordering::Relaxed);
            self.budget.wake();
        }
    }
}

impl Drop for MemoryReservation {
    fn drop(&mut self) {
        self.set(0);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    const MIB: usize = 1 << 20;

    fn budget(mib: usize) -> Arc<MemoryBudget> {
        MemoryBudget::new((mib * MIB) as u64)
    }

    #[test]
    fn pressure_grows_with_memory_and_runs() {
        let budget = budget(128);
        let mut reservation = MemoryReservation::new(budget.clone());
        let mut with = |mib: usize, depth| {
            reservation.set(mib * MIB);
            budget.set_stack_depth(depth);
            let percent = budget.pressure().map(|pressure| (pressure * 100.0) as u64);
            (budget.is_flush_due(), percent, budget.is_full() || budget.is_stack_full(depth))
        };
        assert_eq!(with(0, 0), (false, None, false));
        assert_eq!(with(97, 0), (true, None, false));
        assert_eq!(with(192, 12), (true, Some(50), false));
        assert_eq!(with(256, 0), (true, Some(100), false));
        assert_eq!(with(1000, 0), (true, Some(100), true));
        assert_eq!(with(0, 12), (false, Some(7), false));
        assert_eq!(with(192, 24), (true, Some(100), true));
        assert_eq!(with(128, 11), (true, None, false));
        for _ in 0..100 {
            assert_eq!(budget.admit(1, 16 * MIB, Instant::now()), Some(Duration::ZERO));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn appends_are_delayed_within_a_bound_and_leave_tokens_for_own_writes() {
        let budget = budget(128);
        assert_eq!(budget.admit_replicated(|| unreachable!("there is no pressure")), Duration::ZERO);
        // At this pressure, the rate is 1 MiB/s.
        budget.set_stack_depth(STACK_MAX_RUNS);
        let append = || budget.admit_replicated(|| (1, MIB / 4 - KEY_OVERHEAD_BYTES as usize)).as_millis();
        assert_eq!([(); 5].map(|()| append()), [0, 250, 400, 400, 400]);
        assert_eq!(budget.admit_replicated(|| (0, 100)), Duration::ZERO, "an append without writes");
        let own = budget.admit(1, 100, Instant::now() + Duration::from_secs(10));
        assert_eq!(own, Some(Duration::from_millis(500)));
    }

    /// A node that flushes its largest memtable, and compacts one run at a time.
    #[derive(Clone, Copy, Debug)]
    struct ModelNode {
        shards: usize,
        /// Entries that the node applies per write that it admits. Other leaders send the rest.
        applied_per_write: usize,
        flush_mib_per_s: usize,
        compact_mib_per_s: usize,
    }

    impl ModelNode {
        const TICKS_PER_S: usize = 500;

        /// Offers twice the sustainable rate, in one write per tick. Returns the writes applied in each second.
        async fn overload(self, seconds: usize) -> Vec<usize> {
            let per_tick = |mib_per_s: usize| mib_per_s * MIB / Self::TICKS_PER_S;
            let growth_bytes = 2 * per_tick(self.flush_mib_per_s.min(self.compact_mib_per_s));
            let write_bytes = growth_bytes / self.applied_per_write;
            let budget = budget(64);
            let mut reservation = MemoryReservation::new(budget.clone());
            let (mut memtables, mut stack) = (vec![0; self.shards], Vec::new());
            let (mut frozen_bytes, mut flushed_at, mut compacted_bytes) = (0, 0, 0);
            let (mut waiting, mut applied) = (BTreeMap::<Instant, usize>::new(), vec![0; seconds]);
            for tick in 0..seconds * Self::TICKS_PER_S {
                tokio::time::advance(Duration::from_secs(1) / Self::TICKS_PER_S as u32).await;
                let now = Instant::now();
                if let Some(wait) = budget.admit(0, write_bytes, now + Duration::from_secs(2)) {
                    *waiting.entry(now + wait).or_default() += 1;
                }
                while let Some(due) = waiting.first_entry().filter(|due| *due.key() <= now) {
                    let writes = due.remove();
                    applied[tick / Self::TICKS_PER_S] += writes;
                    for bytes in &mut memtables {
                        *bytes += writes * growth_bytes / self.shards;
                    }
                }
                reservation.set(memtables.iter().sum::<usize>() + frozen_bytes);
                assert!(!budget.is_full() && !budget.is_stack_full(stack.len() as u64), "{self:?} stalls");
                if frozen_bytes > 0 && tick >= flushed_at {
                    let seconds = frozen_bytes as f64 / (self.flush_mib_per_s * MIB) as f64;
                    budget.record_flush(frozen_bytes as u64, Duration::from_secs_f64(seconds));
                    stack.push(std::mem::take(&mut frozen_bytes));
                    reservation.set(memtables.iter().sum());
                }
                if frozen_bytes == 0 && budget.is_flush_due() {
                    frozen_bytes = std::mem::take(memtables.iter_mut().max().unwrap());
                    flushed_at = tick + frozen_bytes / per_tick(self.flush_mib_per_s);
                }
                if let Some(&oldest_bytes) = stack.first() {
                    compacted_bytes += per_tick(self.compact_mib_per_s);
                    if compacted_bytes >= oldest_bytes {
                        compacted_bytes -= stack.remove(0);
                    }
                }
                budget.set_stack_depth(stack.len() as u64);
            }
            applied
        }
    }

    #[tokio::test(start_paused = true)]
    async fn twice_the_sustainable_rate_keeps_the_throughput() {
        let single =
            ModelNode { shards: 1, applied_per_write: 1, flush_mib_per_s: 40, compact_mib_per_s: 400 };
        for node in [
            single,
            ModelNode { shards: 8, ..single },
            ModelNode { shards: 8, applied_per_write: 3, ..single },
            ModelNode { flush_mib_per_s: 200, compact_mib_per_s: 50, ..single },
        ] {
            let applied = node.overload(60).await;
            assert!(!applied.contains(&0), "{node:?}: {applied:?}");
            // Half of the offered writes are sustainable. The others must have been refused.
            for window in applied[30..].chunks(10) {
                let percent = window.iter().sum::<usize>() * 100 / (10 * ModelNode::TICKS_PER_S / 2);
                assert!((80..=120).contains(&percent), "{node:?}: {applied:?}");
            }
        }
    }

    #[test]
    fn dropping_a_reservation_releases_its_memory() {
        let budget = budget(1);
        let mut reservation =
            [MemoryReservation::new(budget.clone()), MemoryReservation::new(budget.clone())];
        reservation[0].set(10);
        reservation[1].set(5);
        reservation[0].set(7);
        assert_eq!(budget.used_bytes(), 12);
        drop(reservation);
        assert_eq!(budget.used_bytes(), 0);
    }

    #[test]
    fn no_limit_exceeds_the_cap() {
        let budget = budget(8);
        budget.set_limit(1 << 40);
        assert_eq!(budget.limit_bytes(), 8 << 20);
        budget.set_limit(1 << 20);
        assert_eq!(budget.limit_bytes(), 1 << 20);
    }

    #[test]
    fn lowering_the_limit_does_not_stall_writes() {
        let budget = budget(128);
        let mut reservation = MemoryReservation::new(budget.clone());
        reservation.set(100 * MIB);
        while budget.limit_bytes() > 10 << 20 {
            budget.set_limit(10 << 20);
            assert!(budget.is_flush_due() && !budget.is_full() && budget.pressure() < Some(0.4));
            // At a constant pressure, writes arrive as fast as they are flushed.
            reservation.set(budget.limit_bytes() as usize / 100 * 115);
        }
        assert_eq!(budget.limit_bytes(), 10 << 20);
    }
}
