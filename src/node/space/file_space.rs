//! # Garbage collection on a full disk
//!
//! Makes deletes free space while the disk is full ([`super::disk_space`]). Deleted rows stay readable as MVCC history
//! for a while. Removing them takes three steps. This module drives the first two, because no other writes occur: the
//! leader commits an empty entry, which advances the shard's watermark, and each replica persists the watermark
//! with a flush. [`crate::upkeep::compactor`] then compacts every partition with garbage, within the disk reserve.
//!
//! The write-ahead log returns its space too, as soon as the disk is nearly full. Flushed entries are purged regardless
//! of `log_keep_bytes`, unless a follower needs them, and unused segments are removed.
//!
//! ## Invariants and what guards each
//!
//! - After deletes on a full disk, writes are accepted again automatically: guarded by
//!   `cluster::disk::deletes_on_a_full_disk_free_space`.
//! - After any workload whose keys expire or are deleted, an idle node frees their space and accepts writes: guarded by
//!   `cluster::space::idle_nodes_free_the_space_of_any_workload`.

use std::sync::Arc;
use std::time::Duration;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::id::ShardId;
use nodenomad_replication::replica::Replica;
use nodenomad_replication::shards::Shards;
use nodenomad_wal::Wal;
use tokio::time::{Instant, sleep};

use super::disk_space::DiskSpace;

/// How often the free space is checked, and how often old versions are garbage-collected.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const GC_INTERVAL: Duration = Duration::from_secs(10);
/// A Raft log of up to this size pins no segment of the write-ahead log, because trimming copies its entries.
const SHORT_LOG_BYTES: u64 = 16 << 10;

/// Collects garbage whenever the disk is full. Runs forever.
pub async fn watch(wal: Wal, disk_space: Arc<DiskSpace>, shards: Shards) {
    let mut collected_at = Instant::now();
    loop {
        sleep(CHECK_INTERVAL).await;
        if !disk_space.has_spare_space() {
            for replica in shards.all().iter().filter(|replica| replica.log_bytes() > SHORT_LOG_BYTES) {
                // A follower does not know what the other replicas will need if it becomes their leader.
                if replica.group.leadership().here || disk_space.check().is_err() {
                    replica.purge_replicated_log().await;
                }
            }
            wal.trim().await;
        }
        if disk_space.check().is_err() && collected_at.elapsed() >= GC_INTERVAL {
            for replica in shards.all().iter().filter(|replica| replica.shard != ShardId::META) {
                collect_garbage(replica, &disk_space).await;
            }
            collected_at = Instant::now();
        }
    }
}

/// Advances and persists a replica's watermark, and removes its unused run files.
async fn collect_garbage(replica: &Replica, disk_space: &DiskSpace) {
    let store = &replica.store;
    let stats = store.stats();
    let watermark = replica.idle_watermark();
    let advances = watermark > store.state(|state| state.watermark);
    let has_long_log = replica.log_bytes() > SHORT_LOG_BYTES;
    let may_have_garbage = stats.memtable_rows > 0
        || stats.history_rows > 0
        || stats.file_rows > stats.keys
        || store.may_have_expired_rows(watermark);
    if !(may_have_garbage || has_long_log) || !store.is_file_complete() {
        return;
    }
    let needs_entry = (may_have_garbage && advances) || (has_long_log && replica.has_only_last_entry());
    if needs_entry && replica.group.leadership().here {
        // If the proposal fails, the next leader makes it.
        let _ = replica.proposer.reserve(Timestamp::ZERO).await;
    }
    // A failed flush is detected by the next regular flush, which stops the node.
    if disk_space.fits_flush_of(store).await && replica.flush().await.is_ok() {
        let _ = store.sweep().await;
    }
}
