//! Returns the disk space of overwritten, deleted and expired data to the file system.
//!
//! While a shard is written, its flushes make the watermark durable, and compactions discard the versions below it.
//! After the writes have stopped, periodic rounds take the remaining steps:
//!
//! 1. The leader commits an empty entry when that makes much of the data garbage, because only entries advance the
//!    watermark. That includes the keys that expired after the last write.
//! 2. Each replica is flushed. That makes the watermark durable, and [`crate::upkeep::compactor`] does the rest.
//! 3. The node trims its write-ahead log.
//!
//! The flusher ([`crate::upkeep::flusher`]) performs the flushes, so that it writes one file at a time.
//!
//! ## Invariants and what guards each
//!
//! - The space of deleted data is returned without further writes: guarded by
//!   `cluster::disk::deleted_data_is_returned_to_the_file_system`.
//! - The same holds for expired keys, and the entries end once they would free nothing: guarded by
//!   `cluster::space::expired_time_series_is_freed_and_its_shards_merge`,
//!   `cluster::space::idle_shard_commits_only_entries_that_free_space`.

use std::sync::Arc;
use std::time::Duration;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::id::ShardId;
use nodenomad_net::exec::Exec;
use nodenomad_replication::replica::Replica;
use nodenomad_replication::shards::Shards;
use nodenomad_wal::Wal;
use tokio::time::Instant;

/// The time between the end of one round and the start of the next.
const ROUND_INTERVAL: Duration = Duration::from_secs(20);
/// An idle shard is woken to advance its watermark only if that frees this many bytes or half of its live data, and at
/// least its live data divided by this number. Expired keys count as live data until they are compacted.
const EXPIRED_MIN_BYTES: u64 = 4 << 20;
const EXPIRED_MIN_DIVISOR: u64 = 8;
/// Shards that one round wakes. Thousands of groups must not wake at once.
const WAKES_MAX: usize = 128;
/// The log is trimmed only if it advanced by less than this since the previous round. A busier log reuses its files.
const QUIET_LOG_BYTES: u64 = 4 << 20;

/// The state of the current round.
pub struct SpaceReclaimer {
    shards: Shards,
    wal: Wal,
    exec: Exec,
    /// The shards that this round has not checked yet, or `None` between rounds.
    unchecked: Option<Vec<ShardId>>,
    /// The shards that this round has woken.
    wakes: usize,
    /// When the previous round ended, and the log's position at that time.
    ended_at: Instant,
    log_position: u64,
}

impl SpaceReclaimer {
    pub fn new(shards: Shards, wal: Wal, exec: Exec) -> SpaceReclaimer {
        let (ended_at, log_position) = (Instant::now(), wal.durable_position());
        SpaceReclaimer { shards, wal, exec, unchecked: None, wakes: 0, ended_at, log_position }
    }

    /// Continues the round, if one is due, up to the next shard that the caller should flush. Skips shards that are
    /// being written, because they will be flushed anyway.
    pub async fn next_flush(&mut self, is_being_written: impl Fn(ShardId) -> bool) -> Option<Arc<Replica>> {
        if self.unchecked.is_none() && self.ended_at.elapsed() >= ROUND_INTERVAL {
            self.unchecked = Some(self.shards.all().iter().map(|replica| replica.shard).collect());
            self.wakes = 0;
        }
        while let Some(shard) = self.unchecked.as_mut()?.pop() {
            let replica =
                self.shards.get(shard).filter(|replica| !replica.is_damaged() && !is_being_written(shard));
            let Some(replica) = replica else { continue };
            if replica.group.leadership().here && self.wakes < WAKES_MAX && has_expired_history(&replica) {
                self.wakes += 1;
                let proposer = replica.proposer.clone();
                // If the proposal fails, the next round repeats it.
                self.exec.spawn(async move { _ = proposer.reserve(Timestamp::ZERO).await });
            }
            if replica.store.is_file_complete() && replica.store.needs_flush_before_compaction() {
                return Some(replica);
            }
        }
        if self.wal.durable_position() - self.log_position < QUIET_LOG_BYTES {
            self.wal.trim().await;
        }
        (self.unchecked, self.ended_at, self.log_position) =
            (None, Instant::now(), self.wal.durable_position());
        None
    }
}

/// Whether advancing the watermark would free enough to justify waking the shard.
fn has_expired_history(replica: &Replica) -> bool {
    let live_bytes = replica.store.stats().live_bytes;
    let min_bytes = EXPIRED_MIN_BYTES.min(live_bytes / 2).max(live_bytes / EXPIRED_MIN_DIVISOR);
    replica.store.history_bytes_up_to(replica.idle_watermark()) > min_bytes
}
