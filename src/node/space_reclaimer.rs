//! Returns the disk space of overwritten and deleted data to the file system.
//!
//! While a shard is written, some of its flushes become compactions. After the writes have stopped, periodic rounds
//! take the remaining steps:
//!
//! 1. The leader commits an empty entry when much of the history has expired, because only entries advance the
//!    watermark.
//! 2. Each replica compacts its file.
//! 3. The node trims its write-ahead log.
//!
//! The flusher ([`super::flusher`]) performs the compactions, so that it writes one file at a time.
//!
//! ## Invariants and what guards each
//!
//! - The space of deleted data is returned without further writes: guarded by
//!   `cluster::disk::deleted_data_is_returned_to_the_file_system`.

use std::sync::Arc;
use std::time::Duration;

use tokio::time::Instant;

use nodenomad_model::id::ShardId;
use nodenomad_model::time::Timestamp;
use nodenomad_net::exec::Exec;

use super::disk_space::DiskSpace;
use super::replica::Replica;
use super::shards::Shards;
use super::store::FlushKind;
use super::wal::Wal;

/// The time between the end of one round and the start of the next.
const ROUND_INTERVAL: Duration = Duration::from_secs(20);
/// An idle shard is woken to advance its watermark only if that frees this much history, and at least its live data
/// divided by this number.
const EXPIRED_MIN_BYTES: u64 = 4 << 20;
const EXPIRED_MIN_DIVISOR: u64 = 8;
/// The log is trimmed only if it advanced by less than this since the previous round. A busier log reuses its files.
const QUIET_LOG_BYTES: u64 = 4 << 20;

/// The state of the current round.
pub struct SpaceReclaimer {
    shards: Shards,
    disk_space: Arc<DiskSpace>,
    wal: Wal,
    exec: Exec,
    /// The shards that this round has not checked yet, or `None` between rounds.
    unchecked: Option<Vec<ShardId>>,
    /// When the previous round ended, and the log's position at that time.
    ended_at: Instant,
    log_position: u64,
}

impl SpaceReclaimer {
    pub fn new(shards: Shards, disk_space: Arc<DiskSpace>, wal: Wal, exec: Exec) -> SpaceReclaimer {
        let (ended_at, log_position) = (Instant::now(), wal.durable_position());
        SpaceReclaimer { shards, disk_space, wal, exec, unchecked: None, ended_at, log_position }
    }

    /// Decides whether the next flush of a shard compacts its file.
    pub async fn flush_kind(&self, replica: &Replica) -> FlushKind {
        match replica.store.due_compaction_bytes().await {
            Some(bytes) if self.disk_space.fits_compaction(bytes).await => FlushKind::Compaction,
            _ => FlushKind::InPlace,
        }
    }

    /// Continues the round, if one is due, up to the next shard that the caller should flush. Skips shards that are
    /// being written, because they will be flushed anyway.
    pub async fn next_compaction(
        &mut self,
        is_being_written: impl Fn(ShardId) -> bool,
    ) -> Option<Arc<Replica>> {
        if self.unchecked.is_none() && self.ended_at.elapsed() >= ROUND_INTERVAL {
            self.unchecked = Some(self.shards.all().iter().map(|replica| replica.shard).collect());
        }
        while let Some(shard) = self.unchecked.as_mut()?.pop() {
            let replica =
                self.shards.get(shard).filter(|replica| !replica.is_damaged() && !is_being_written(shard));
            let Some(replica) = replica else { continue };
            self.advance_watermark(&replica);
            if self.flush_kind(&replica).await == FlushKind::Compaction {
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

    fn advance_watermark(&self, replica: &Replica) {
        let min_bytes = EXPIRED_MIN_BYTES.max(replica.store.stats().live_bytes / EXPIRED_MIN_DIVISOR);
        if replica.expired_history_bytes() >= min_bytes && replica.group.leadership().here {
            let proposer = replica.proposer.clone();
            // If the proposal fails, the next round repeats it.
            self.exec.spawn(async move { _ = proposer.reserve(Timestamp::ZERO).await });
        }
    }
}
