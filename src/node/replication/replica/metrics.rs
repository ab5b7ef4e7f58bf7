//! Replica metrics, both node-wide and per shard.

use std::sync::atomic::{AtomicU64, Ordering};

use nodenomad_machine::histogram::Histogram;
use nodenomad_model::schedule::balance::work::{ROWS_PER_READ, Served};
use prometheus_client::metrics::counter::Counter;

/// This many keys in a multi-key write cost as much as one single-key write, measured in CPU time on all
/// nodes.
const KEYS_PER_WRITE: u64 = 3;

/// Metrics shared by all replicas of a node.
#[derive(Debug)]
pub struct ReplicaMetrics {
    /// Writes per proposed entry. An entry that only raises the timestamp ceiling has none.
    pub entry_writes: Histogram,
    /// Reads served per read round.
    pub round_reads: Histogram,
    /// Duration of read rounds.
    pub round_seconds: Histogram,
    /// Shards per vote check request to a peer.
    pub check_shards: Histogram,
    /// Reads waiting per vote check request.
    pub check_reads: Histogram,
    /// Read rounds that fell back to ReadIndex because no vote check could confirm them.
    pub check_fallbacks: Counter,
    /// The size of the files that scrubs have verified.
    pub scrubbed_bytes: Counter,
}

/// Request metrics of one replica. They are dropped with the replica.
#[derive(Debug)]
pub struct ShardMetrics {
    /// Latency from the arrival of a write to its outcome or rejection.
    pub write_seconds: Histogram,
    /// Latency of reads of a key or a page.
    pub read_seconds: Histogram,
    /// The work of multi-key requests beyond their first key, expressed in single-key requests.
    extra_operations: AtomicU64,
    /// The scans of backups and garbage collection that have started.
    background_scans: AtomicU64,
    /// The pages of queries, which `read_seconds` does not include.
    query_pages: AtomicU64,
    /// The part of [`Self::operations`] that passes through the Raft log, and its size.
    logged_operations: AtomicU64,
    logged_bytes: AtomicU64,
    /// The size of the values that were read by their keys.
    read_bytes: AtomicU64,
}

impl ShardMetrics {
    /// Counts the keys and the bytes of a write.
    pub fn add_written(&self, keys: usize, bytes: usize) {
        let extra = (keys as u64).saturating_sub(1) / KEYS_PER_WRITE;
        self.add(extra);
        self.logged_operations.fetch_add(1 + extra, Ordering::Relaxed);
        self.logged_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// Counts the size of a value that was read.
    pub fn add_read_bytes(&self, bytes: usize) {
        self.read_bytes.fetch_add(bytes as u64, Ordering::Relaxed);
    }

    /// The requests since the replica was opened. Writes to the memory tier are not replicated, so they count as reads.
    pub fn served(&self) -> Served {
        let writes = self.logged_operations.load(Ordering::Relaxed);
        Served {
            reads: self.operations().saturating_sub(writes),
            read_bytes: self.read_bytes.load(Ordering::Relaxed),
            query_pages: self.query_pages.load(Ordering::Relaxed),
            writes,
            written_bytes: self.logged_bytes.load(Ordering::Relaxed),
        }
    }

    /// Counts the rows of a page.
    pub fn add_read(&self, rows: usize) {
        self.add((rows as u64).saturating_sub(1) / ROWS_PER_READ);
    }

    fn add(&self, extra_operations: u64) {
        if extra_operations > 0 {
            self.extra_operations.fetch_add(extra_operations, Ordering::Relaxed);
        }
    }

    /// The number of reads and writes in each latency bucket of [`nodenomad_model::reports::latency::COARSE`]. Empty
    /// if there were no requests.
    pub fn latency_counts(&self) -> Vec<u64> {
        let counts = self.write_seconds.counts().zip(self.read_seconds.counts());
        let sum: Vec<u64> = counts.map(|(writes, reads)| writes + reads).collect();
        if sum.iter().any(|count| *count > 0) { sum } else { Vec::new() }
    }

    /// Announces a scan that does not show that an application uses the shard. Call it before the scan, so that
    /// [`Self::client_requests`] is never too high.
    pub fn add_background_scan(&self) {
        self.background_scans.fetch_add(1, Ordering::SeqCst);
    }

    /// Counts one page of a query.
    pub fn add_query_page(&self) {
        self.query_pages.fetch_add(1, Ordering::Relaxed);
    }

    /// The number of reads, writes and pages of queries, except background scans.
    pub fn client_requests(&self) -> u64 {
        let requests = self.write_seconds.count() + self.read_seconds.count();
        requests.saturating_sub(self.background_scans.load(Ordering::SeqCst))
            + self.query_pages.load(Ordering::Relaxed)
    }

    /// The total load, expressed in single-key requests.
    pub fn operations(&self) -> u64 {
        let requests = self.write_seconds.count() + self.read_seconds.count();
        requests + self.extra_operations.load(Ordering::Relaxed)
    }
}

impl Default for ReplicaMetrics {
    fn default() -> ReplicaMetrics {
        ReplicaMetrics {
            entry_writes: Histogram::for_counts(),
            round_reads: Histogram::for_counts(),
            round_seconds: Histogram::for_seconds(),
            check_shards: Histogram::for_counts(),
            check_reads: Histogram::for_counts(),
            check_fallbacks: Counter::default(),
            scrubbed_bytes: Counter::default(),
        }
    }
}

impl Default for ShardMetrics {
    fn default() -> ShardMetrics {
        ShardMetrics {
            write_seconds: Histogram::for_seconds_coarse(),
            read_seconds: Histogram::for_seconds_coarse(),
            extra_operations: AtomicU64::new(0),
            background_scans: AtomicU64::new(0),
            query_pages: AtomicU64::new(0),
            logged_operations: AtomicU64::new(0),
            logged_bytes: AtomicU64::new(0),
            read_bytes: AtomicU64::new(0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batched_keys_count_as_less_load() {
        let counts = ShardMetrics::default();
        (0..100).for_each(|_| counts.add_written(1, 10));
        (0..100).for_each(|_| counts.add_read(0));
        assert_eq!(counts.operations(), 0, "requests are counted when they complete");
        counts.add_written(301, 3010);
        assert_eq!(counts.operations(), 100);
        counts.add_read(801);
        assert_eq!(counts.operations(), 200);
    }
}
