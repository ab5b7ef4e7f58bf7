//! Metrics of the write-ahead log.

use std::sync::atomic::AtomicU64;

use prometheus_client::metrics::counter::Counter;

use nodenomad_machine::histogram::Histogram;

use super::recent_syncs::RecentSyncs;

/// The metrics of one log, updated by the committer and by callers that request admission for entries.
#[derive(Debug)]
pub struct WalMetrics {
    pub(super) segments: AtomicU64,
    pub(super) segment_bytes: AtomicU64,
    /// See [`super::Wal::durable_position`].
    pub(super) durable_position: AtomicU64,
    /// Size of each batch, in bytes.
    pub batch_bytes: Histogram,
    /// Number of jobs (appends, votes, barriers) acknowledged by each batch.
    pub batch_jobs: Histogram,
    /// Duration of each sync.
    pub sync_seconds: Histogram,
    /// How long the latest batches took to become durable, including the write before the sync.
    pub recent_syncs: RecentSyncs,
    /// Bytes of entries copied out of old segments so that those segments could be reclaimed.
    pub rewritten_bytes: Counter,
    /// Number of appends rejected for lack of disk space.
    pub rejected: Counter,
}

impl Default for WalMetrics {
    fn default() -> WalMetrics {
        WalMetrics {
            segments: AtomicU64::new(0),
            segment_bytes: AtomicU64::new(0),
            durable_position: AtomicU64::new(0),
            batch_bytes: Histogram::for_bytes(),
            batch_jobs: Histogram::for_counts(),
            sync_seconds: Histogram::for_seconds(),
            recent_syncs: RecentSyncs::default(),
            rewritten_bytes: Counter::default(),
            rejected: Counter::default(),
        }
    }
}
