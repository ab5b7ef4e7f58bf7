//! Spreads a flush over time, so that it takes no burst of CPU time from the requests that run beside it.
//!
//! A flush pauses only while writes keep arriving and fit into the budget. It therefore runs at full speed at
//! shutdown, and while writes are throttled. A flush that starts during an overload stops pausing earlier, when the next
//! flush is due.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::time::Instant;

use nodenomad_net::exec::{DutyCycle, Exec};

use super::MemoryBudget;

/// Writes have stopped once the memtables have kept their size for this long.
const QUIET_AFTER: Duration = Duration::from_millis(100);

pub struct FlushPacer<'a> {
    budget: &'a MemoryBudget,
    exec: Exec,
    duty_cycle: DutyCycle,
    is_overloaded: bool,
    /// The size of the memtables at the last step, and when it last differed from that at the step before.
    used_bytes: u64,
    written_at: Option<Instant>,
}

impl FlushPacer<'_> {
    pub fn new(budget: &MemoryBudget, exec: Exec) -> FlushPacer<'_> {
        let used_bytes = budget.used_bytes();
        let is_overloaded = budget.throttled_for().is_some();
        FlushPacer {
            budget,
            exec,
            duty_cycle: exec.duty_cycle(),
            is_overloaded,
            used_bytes,
            written_at: None,
        }
    }

    /// Sleeps if the flush can afford it. Call this after each small step.
    pub fn step(&mut self) {
        let now = Instant::now();
        if self.should_pause(now) {
            self.duty_cycle.pause();
            self.budget.paused_us.fetch_add(now.elapsed().as_micros() as u64, Ordering::Relaxed);
        } else {
            self.duty_cycle = self.exec.duty_cycle();
        }
    }

    fn should_pause(&mut self, now: Instant) -> bool {
        let used_bytes = self.budget.used_bytes();
        if std::mem::replace(&mut self.used_bytes, used_bytes) != used_bytes {
            self.written_at = Some(now);
        }
        let is_urgent =
            used_bytes >= self.budget.limit_bytes() || self.is_overloaded && self.budget.is_flush_due();
        self.written_at.is_some_and(|at| now - at < QUIET_AFTER) && !is_urgent
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_flush_pauses_only_while_writes_arrive_and_memory_suffices() {
        let (budget, now) = (MemoryBudget::new(1000), Instant::now());
        let mut pacer = FlushPacer::new(&budget, Exec::Threads);
        let mut pauses_at = |ms, used_bytes| {
            budget.used_bytes.store(used_bytes, Ordering::Relaxed);
            pacer.should_pause(now + Duration::from_millis(ms))
        };
        assert!(!pauses_at(0, 0));
        assert!(pauses_at(1, 500) && pauses_at(100, 500) && !pauses_at(101, 500));
        assert!(pauses_at(102, 999) && !pauses_at(103, 1000));
        pacer.is_overloaded = true;
        for (used_bytes, pauses) in [(750, true), (751, false)] {
            budget.used_bytes.store(used_bytes, Ordering::Relaxed);
            assert_eq!(pacer.should_pause(now + Duration::from_millis(104)), pauses);
        }
    }
}
