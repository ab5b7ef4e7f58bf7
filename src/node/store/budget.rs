//! Write backpressure, based on one memory budget for the memtables of all stores on a node.
//!
//! Within the budget, writes are not delayed. Above it, each write is delayed in proportion to the excess, so
//! that the write rate and the flush rate reach a balance. At twice the budget, the *hard limit*, no entries
//! are applied until a flush frees memory.
//!
//! ## Invariants and what guards each
//!
//! - All memtables of a node count against the budget until they are dropped or flushed: guarded by
//!   `tests::dropping_a_reservation_releases_its_memory`,
//!   `node::store::tests::flushing::stores_share_one_budget`.
//! - Writes are not delayed within the budget, and the delay below the hard limit is bounded: guarded by
//!   `tests::write_delay_grows_with_the_excess`.
//! - Lowering the budget does not stall writes, and the new value is eventually reached: guarded by
//!   `tests::lowering_the_limit_does_not_stall_writes`.
//!
//! This module does not decide which store to flush.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use tokio::sync::Notify;
use tokio::sync::futures::Notified;

/// Budget usage at which a flush is due, in percent. The rest is for writes that arrive during the flush.
const FLUSH_THRESHOLD_PERCENT: u64 = 75;
/// The budget is never lowered below this percentage of the memory in use. At that point writes are delayed
/// by 33 ms.
const FLOOR_PERCENT: u64 = 75;
/// The maximum delay of a write, in microseconds, which is reached at the hard limit.
const DELAY_MAX_US: u64 = 100_000;
/// With this many runs in a stack, a replica applies no entries until a compaction finishes.
const STACK_MAX_RUNS: u64 = 24;

/// The memtable memory budget of a node. Shared by its stores, the flusher and write admission.
#[derive(Debug)]
pub struct MemoryBudget {
    cap_bytes: u64,
    limit_bytes: AtomicU64,
    used_bytes: AtomicU64,
    stack_depth: AtomicU64,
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

    /// Returns true if adding `bytes` at once would not exceed the hard limit.
    pub fn fits(&self, bytes: u64) -> bool {
        self.used_bytes() + bytes <= 2 * self.limit_bytes()
    }

    /// How long a write is currently delayed before it is admitted.
    pub fn write_delay(&self) -> Duration {
        let limit_bytes = self.limit_bytes().max(1);
        let excess_bytes = self.used_bytes().saturating_sub(limit_bytes).min(limit_bytes);
        Duration::from_micros(excess_bytes * DELAY_MAX_US / limit_bytes)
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
    use super::*;

    const MIB: usize = 1 << 20;

    fn budget(mib: usize) -> Arc<MemoryBudget> {
        MemoryBudget::new((mib * MIB) as u64)
    }

    #[test]
    fn write_delay_grows_with_the_excess() {
        let budget = budget(128);
        let mut reservation = MemoryReservation::new(budget.clone());
        let mut with = |mib: usize| {
            reservation.set(mib * MIB);
            (budget.is_flush_due(), budget.write_delay().as_millis(), budget.is_full())
        };
        assert_eq!(with(0), (false, 0, false));
        assert_eq!(with(97), (true, 0, false));
        assert_eq!(with(128), (true, 0, false));
        assert_eq!(with(192), (true, 50, false));
        assert_eq!(with(256), (true, 100, false));
        assert_eq!(with(1000), (true, 100, true));
    }

    #[test]
    fn a_bulk_addition_must_fit_below_the_hard_limit() {
        let budget = budget(8);
        let mut reservation = MemoryReservation::new(budget.clone());
        reservation.set(12 * MIB);
        assert!(budget.fits(4 * MIB as u64));
        assert!(!budget.fits(4 * MIB as u64 + 1));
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
            assert!(budget.is_flush_due() && !budget.is_full() && budget.write_delay().as_millis() < 40);
            // At a constant delay, writes arrive as fast as they are flushed.
            reservation.set(budget.limit_bytes() as usize / 100 * 115);
        }
        assert_eq!(budget.limit_bytes(), 10 << 20);
    }
}
