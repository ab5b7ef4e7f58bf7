//! Divides the CPU time of a node between requests and the classes of background work.
//!
//! Each class is guaranteed a share of the node's capacity, and requests and replication keep the rest. A class may
//! also use idle time, but it leaves as much time idle as the requests use. Without that headroom, background work would
//! use up a CPU quota, the kernel would stop the whole node for the rest of each period, and the slowed requests would
//! seem to need less time.
//!
//! Copies take their time from flushes and compactions before they take it from the requests. Those can wait until a
//! copy has relieved the node, and their shares rise with their debt if they cannot.
//!
//! For example, a drain gets a sixth of a node whose requests could use all of it, and 0.8 of a node whose requests use
//! a tenth. `net::scheduler` enforces the result.

use std::time::Duration;

use super::placement::{Reason, is_copying};
use crate::metadata::map::ShardMap;

const MAINTENANCE_SHARE: f64 = 0.1;
/// The shares without debt.
const COPY_SHARE_MIN: f64 = 1.0 / 6.0;
const FLUSH_SHARE_MIN: f64 = 0.125;
const COMPACTION_SHARE_MIN: f64 = 0.05;
/// What flushes and compactions each keep beside a copy.
const DEFERRED_SHARE_MIN: f64 = 0.05;
/// With fewer runs left before writes are throttled, compactions have a debt however small their backlog is.
const LAST_RUNS: f64 = 4.0;
/// Only deep stacks throttle writes, so a backlog alone, such as garbage, gets at most about a sixth of the capacity.
const BACKLOG_DEBT_MAX: f64 = 0.35;
/// A node whose requests use less than this share of its capacity leaves other processes to the kernel.
const QUIET_SHARE: f64 = 0.05;
/// For how long a class can save its allowance. Under a quota, this is the kernel's usual period, because a node that
/// has used up its quota runs only at the start of each period, and its timers are late. Otherwise it covers a
/// late timer.
const QUOTA_BURST_S: f64 = 0.1;
const BURST_S: f64 = 0.01;
/// A deficit that would take longer to repay is forgiven, so that a long step cannot make a waiting call time out.
const WAIT_MAX_S: f64 = 2.0;

/// A class of background work.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WorkClass {
    /// Flushes of memtables.
    Flush,
    /// The compactions that writes make necessary.
    Compaction,
    /// Sending, receiving and verifying new replicas, splits, and the flushes and compactions that a job waits for.
    Copy,
    /// Scrubs, backups, and the compactions that no write waits for.
    Maintenance,
}

/// The recent use of a node's CPU time, in processors.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct CpuUsage {
    /// The node's quota, or the number of its processors.
    pub capacity: f64,
    /// Whether the capacity is a quota.
    pub is_quota: bool,
    /// What all threads of the node used.
    pub used: f64,
    /// What the node could have used in addition.
    pub unused: f64,
}

/// The CPU time that a class may use.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Allowance {
    /// The rate, in processors.
    pub processors: f64,
    /// Whether the rate exceeds the guaranteed share, so that the work can run at low priority.
    pub is_idle_time: bool,
    burst_s: f64,
}

/// A token bucket of CPU time. Work may start while the bucket has no deficit, and is charged afterwards.
#[derive(Clone, Copy, Debug, Default)]
pub struct CpuBucket {
    granted_s: f64,
}

impl WorkClass {
    /// All classes, in the order of their numeric values.
    pub const ALL: [WorkClass; 4] =
        [WorkClass::Flush, WorkClass::Compaction, WorkClass::Copy, WorkClass::Maintenance];

    /// The name in metrics and reports.
    pub fn name(self) -> &'static str {
        match self {
            WorkClass::Flush => "flush",
            WorkClass::Compaction => "compaction",
            WorkClass::Copy => "copy",
            WorkClass::Maintenance => "maintenance",
        }
    }

    /// The guaranteed share of the capacity. `debt` is 0 when the work becomes due, and 1 when writes must wait for it.
    /// The square keeps the share small while a delay is harmless.
    pub fn share(self, debt: f64) -> f64 {
        let following_debt = |min: f64| min + (1.0 - min) * debt.clamp(0.0, 1.0).powi(2);
        match self {
            WorkClass::Flush => following_debt(FLUSH_SHARE_MIN),
            WorkClass::Compaction => following_debt(COMPACTION_SHARE_MIN),
            WorkClass::Copy => COPY_SHARE_MIN * (1.0 + debt.clamp(0.0, 1.0)),
            WorkClass::Maintenance => MAINTENANCE_SHARE,
        }
    }
}

/// The debt of copies. Requests wait for a rebalancing, which gives them more nodes, so its copies get twice the share.
/// Any other copy only takes time from them.
pub fn copy_debt(map: &ShardMap) -> f64 {
    let reason = Reason::Rebalance.to_string();
    if map.jobs().any(|job| is_copying(job) && job.reason == reason) { 1.0 } else { 0.0 }
}

/// The debt of flushes. They start at half of the memory budget, and writes are throttled beyond the budget.
pub fn flush_debt(used_bytes: u64, budget_bytes: u64) -> f64 {
    (2.0 * used_bytes as f64 / budget_bytes.max(1) as f64 - 1.0).clamp(0.0, 1.0)
}

/// The debt of compactions: the bytes that they must rewrite, against those that can be flushed before writes are
/// throttled. That happens when the deepest stack has grown by `runs_left`, and a flush writes up to half of the memory
/// budget. Flushes can be much smaller, so the last runs raise the debt by themselves.
pub fn compaction_debt(backlog_bytes: u64, runs_left: u64, budget_bytes: u64) -> f64 {
    let space_bytes = runs_left as f64 * budget_bytes as f64 / 2.0;
    let of_bytes = backlog_bytes as f64 / (backlog_bytes as f64 + space_bytes).max(1.0);
    of_bytes.min(BACKLOG_DEBT_MAX).max(1.0 - runs_left as f64 / LAST_RUNS)
}

/// Returns what `class` may use next. `by_class` is the part of `usage.used` that each class used.
pub fn allowance(class: WorkClass, debt: f64, usage: &CpuUsage, by_class: &[f64; 4]) -> Allowance {
    let background: f64 = by_class.iter().sum();
    let requests = (usage.used - background).max(0.0);
    let left = (usage.capacity - requests - background).max(0.0);
    let unused = if requests < usage.capacity * QUIET_SHARE { left } else { usage.unused.min(left) };
    let idle = by_class[class as usize] + unused - requests;
    let mut guaranteed = class.share(debt) * usage.capacity;
    if matches!(class, WorkClass::Flush | WorkClass::Compaction) {
        let copies = by_class[WorkClass::Copy as usize];
        guaranteed = (guaranteed - copies).max(DEFERRED_SHARE_MIN * usage.capacity);
    }
    Allowance {
        processors: guaranteed.max(idle),
        // If other processes leave nothing unused, a thread of low priority would not get the guaranteed share.
        is_idle_time: idle > guaranteed && usage.unused > requests,
        burst_s: if usage.is_quota { QUOTA_BURST_S } else { BURST_S },
    }
}

impl CpuBucket {
    /// Adds the allowance for `elapsed`. `charged` is the total of all charges.
    pub fn refill(&mut self, allowance: Allowance, elapsed: Duration, charged: Duration) {
        let Allowance { processors, burst_s, .. } = allowance;
        let charged_s = charged.as_secs_f64();
        let granted_s = self.granted_s + processors * elapsed.as_secs_f64();
        self.granted_s =
            granted_s.max(charged_s - processors * WAIT_MAX_S).min(charged_s + processors * burst_s);
    }

    /// How long work must still wait if the total of the charges was `ticket` when it began to wait. Later charges do not
    /// count, so work that wakes late cannot starve.
    pub fn wait(&self, allowance: Allowance, ticket: Duration) -> Duration {
        let seconds = (ticket.as_secs_f64() - self.granted_s) / allowance.processors;
        // That is not a valid duration without a deficit, or if the capacity is unknown.
        Duration::try_from_secs_f64(seconds).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the shares of requests and of each class after some rounds on a node with a quota. The `busy` classes use
    /// their whole allowance, and requests get what they want of the rest, but at least the share of one thread.
    fn steady_shares(wanted: f64, busy: &[WorkClass]) -> (f64, [f64; 4]) {
        let capacity = 0.2;
        let mut usage = CpuUsage { capacity, is_quota: true, used: 0.0, unused: capacity };
        let (mut requests, mut by_class) = (0.0, [0.0; 4]);
        for _ in 0..8 {
            let allowed = |class| allowance(class, 0.0, &usage, &by_class).processors;
            let allowed =
                WorkClass::ALL.map(|class| if busy.contains(&class) { allowed(class) } else { 0.0 });
            let total: f64 = allowed.iter().sum();
            requests = (wanted * capacity).min((capacity - total).max(capacity / (busy.len() + 1) as f64));
            by_class = allowed.map(|one| one * ((capacity - requests) / total).min(1.0));
            let used = requests + by_class.iter().sum::<f64>();
            usage = CpuUsage { used, unused: capacity - used, ..usage };
        }
        let rounded = |processors: f64| (processors / capacity * 100.0).round() / 100.0;
        (rounded(requests), by_class.map(rounded))
    }

    #[test]
    fn requests_keep_what_the_shares_leave() {
        use WorkClass::{Compaction, Copy, Maintenance};
        assert_eq!(steady_shares(1.0, &[Copy]), (0.83, [0.0, 0.0, 0.17, 0.0]));
        assert_eq!(steady_shares(1.0, &[Compaction, Copy, Maintenance]), (0.68, [0.0, 0.05, 0.17, 0.1]));
    }

    #[test]
    fn any_class_uses_idle_time_but_leaves_headroom() {
        assert_eq!(steady_shares(0.0, &[WorkClass::Maintenance]), (0.0, [0.0, 0.0, 0.0, 1.0]));
        assert_eq!(steady_shares(0.1, &[WorkClass::Copy]), (0.1, [0.0, 0.0, 0.8, 0.0]));
        assert_eq!(steady_shares(0.5, &[WorkClass::Copy]), (0.5, [0.0, 0.0, 0.17, 0.0]));
    }

    #[test]
    fn other_processes_slow_only_a_node_that_serves_requests() {
        let with = |used, unused| {
            let usage = CpuUsage { capacity: 2.0, is_quota: false, used, unused };
            let allowance = allowance(WorkClass::Maintenance, 0.0, &usage, &[0.0; 4]);
            (allowance.processors, allowance.is_idle_time)
        };
        assert_eq!(with(0.0, 0.0), (2.0, false));
        assert_eq!(with(0.5, 0.0), (0.2, false));
        assert_eq!(with(0.5, 1.5), (1.0, true));
    }

    #[test]
    fn copies_take_their_time_from_flushes_and_compactions_first() {
        let usage = CpuUsage { capacity: 1.0, is_quota: true, used: 1.0, unused: 0.0 };
        let percents = |class, debt| {
            let beside = |copy| allowance(class, debt, &usage, &[0.0, 0.0, copy, 0.0]).processors;
            [0.0, 0.05, WorkClass::Copy.share(1.0)].map(|copy| (beside(copy) * 100.0).round())
        };
        assert_eq!(percents(WorkClass::Compaction, BACKLOG_DEBT_MAX), [17.0, 12.0, 5.0]);
        assert_eq!(percents(WorkClass::Flush, 0.3), [20.0, 15.0, 5.0]);
        for class in [WorkClass::Flush, WorkClass::Compaction] {
            assert_eq!(percents(class, 1.0), [100.0, 95.0, 67.0], "writes wait for this work");
        }
    }

    #[test]
    fn shares_of_flushes_and_compactions_follow_the_debt() {
        for class in [WorkClass::Flush, WorkClass::Compaction] {
            let shares = [0.0, 0.25, 0.5, 0.75, 1.0, 9.0].map(|debt| class.share(debt));
            assert!(shares.is_sorted() && shares[1] < 0.2 && shares[4..] == [1.0; 2], "{shares:?}");
        }
    }

    #[test]
    fn debts_reach_one_where_writes_are_throttled() {
        assert_eq!([0, 50, 75, 100, 200].map(|used| flush_debt(used, 100)), [0.0, 0.0, 0.5, 1.0, 1.0]);
        assert_eq!(
            [0, 100, 300, 900].map(|backlog| compaction_debt(backlog, 6, 100)),
            [0.0, 0.25, 0.35, 0.35]
        );
        assert_eq!([4, 2, 1, 0].map(|runs_left| compaction_debt(0, runs_left, 100)), [0.0, 0.5, 0.75, 1.0]);
    }

    #[test]
    fn bucket_saves_one_burst_and_repays_a_deficit() {
        let allowance = Allowance { processors: 0.25, is_idle_time: false, burst_s: 1.0 };
        let (mut bucket, ms) = (CpuBucket::default(), Duration::from_millis);
        let mut wait_ms = |elapsed_ms, charged_ms, ticket_ms| {
            bucket.refill(allowance, ms(elapsed_ms), ms(charged_ms));
            bucket.wait(allowance, ms(ticket_ms)).as_millis()
        };
        assert_eq!([wait_ms(60_000, 0, 0), wait_ms(0, 500, 500)], [0, 1000]);
        assert_eq!([wait_ms(1000, 750, 500), wait_ms(0, 750, 750)], [0, 1000], "later charges do not count");
        assert_eq!(wait_ms(0, 9000, 9000), 2000);
        assert_eq!(bucket.wait(Allowance { processors: 0.0, ..allowance }, ms(9000)), ms(0));
    }
}
