//! The cost model of requests, and the rules that say whether a node's processors are busy.
//!
//! Measured CPU time cannot be divided among shards. A node with fewer requests makes smaller batches, so its CPU use
//! barely falls, and the time includes copying and verification. The planner therefore spreads *work*, which is computed
//! from the requests and stays the same wherever it runs. CPU time only decides whether spreading is urgent.

/// The costs in nanoseconds of processor time. Their ratios matter, and their scale hardly does.
const READ_NS: u64 = 8_000;
const READ_BYTE_NS: u64 = 2;
const QUERY_PAGE_NS: u64 = 300_000;
const GATEWAY_REQUEST_NS: u64 = 15_000;
/// What each replica spends on a write.
const APPLY_NS: u64 = 10_000;
const APPLY_BYTE_NS: u64 = 4;
/// What the leader spends on a write in addition.
const PROPOSE_NS: u64 = 11_000;
const PROPOSE_BYTE_NS: u64 = 3;

/// This many rows in a page cost as much as one single-key read, measured in CPU time on all nodes.
pub const ROWS_PER_READ: u64 = 8;

/// A report averages the work of at least this period.
pub const LOAD_WINDOW_MS: u64 = 3500;

/// A node that has used this share of the processor time that it can get is busy.
pub const BUSY: f64 = 0.8;
/// A node can take no work if other processes take this share of its capacity and leave less than this share unused.
const CONTENDED: f64 = 0.25;

/// The requests that a replica has served, in single-key requests.
#[derive(Clone, Copy, Debug, Default)]
pub struct Served {
    /// The reads.
    pub reads: u64,
    /// The size of their results.
    pub read_bytes: u64,
    /// The pages of queries.
    pub query_pages: u64,
    /// The writes.
    pub writes: u64,
    /// The size of the writes.
    pub written_bytes: u64,
}

/// The work of a shard, in seconds of processor time. As a rate, it is a number of processors.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Work {
    /// The work of each replica, including the leader.
    pub following: f64,
    /// The additional work of the leader.
    pub leading: f64,
}

/// A node's processor time during the last seconds, in processors.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub struct Processors {
    /// The node's quota, or the number of its processors if that is less.
    pub capacity: f64,
    /// What the node has used.
    pub used: f64,
    /// The idle capacity of those processors, limited by the unused part of each quota of the node.
    pub idle: f64,
}

impl Served {
    /// Returns the cost of these requests.
    pub fn work(self) -> Work {
        let seconds = |count: u64, cost_ns: u64| count as f64 * cost_ns as f64 / 1e9;
        Work {
            following: seconds(self.writes, APPLY_NS) + seconds(self.written_bytes, APPLY_BYTE_NS),
            leading: seconds(self.reads, READ_NS)
                + seconds(self.read_bytes, READ_BYTE_NS)
                + seconds(self.query_pages, QUERY_PAGE_NS)
                + seconds(self.writes, PROPOSE_NS)
                + seconds(self.written_bytes, PROPOSE_BYTE_NS),
        }
    }
}

/// Returns the seconds that a gateway spends on parsing and forwarding. This work does not move with a replica.
pub fn of_gateway(requests: u64) -> f64 {
    requests as f64 * GATEWAY_REQUEST_NS as f64 / 1e9
}

impl Work {
    /// Returns all work of the leader.
    pub fn of_leader(self) -> f64 {
        self.following + self.leading
    }

    /// Multiplies the work by `factor`.
    #[must_use]
    pub fn scaled(self, factor: f64) -> Work {
        Work { following: self.following * factor, leading: self.leading * factor }
    }
}

impl std::ops::AddAssign for Work {
    fn add_assign(&mut self, other: Work) {
        self.following += other.following;
        self.leading += other.leading;
    }
}

impl Processors {
    /// Returns the share that the node has used of the time that it could get.
    pub fn utilization(self) -> f64 {
        (self.used / self.available().max(f64::MIN_POSITIVE)).min(1.0)
    }

    /// Returns false if the node shares saturated processors, so that more work would only slow its neighbors.
    pub fn can_take_work(self) -> bool {
        let margin = self.capacity * CONTENDED;
        self.capacity - self.available() < margin || self.idle >= margin
    }

    fn available(self) -> f64 {
        self.capacity.min(self.used + self.idle)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn quota_and_neighbors_limit_a_node() {
        let classify = |capacity, used, idle| {
            let processors = Processors { capacity, used, idle };
            (processors.utilization() >= BUSY, processors.can_take_work())
        };
        assert_eq!(classify(0.2, 0.19, 7.0), (true, true), "at its quota");
        assert_eq!(classify(8.0, 7.5, 0.2), (true, true), "alone on a saturated machine");
        assert_eq!(classify(8.0, 1.0, 3.0), (false, true), "beside an application");
        assert_eq!(classify(2.0, 0.7, 0.1), (true, false), "beside other nodes");
        assert_eq!(classify(2.0, 0.0, 0.0), (false, false));
    }
}
