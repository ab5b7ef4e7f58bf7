//! # Garbage collection on a full disk
//!
//! Makes deletes free space while the disk is full ([`super::disk_space`]). Deleted rows stay readable as MVCC history
//! for a while. Removing them takes three steps. This module drives the first two, because no other writes occur: the
//! leader commits an empty entry, which advances the shard's watermark, and each replica persists the watermark
//! with a flush. The third step removes the versions below the persisted watermark:
//!
//! | the replica has | removal | the space goes to |
//! |---|---|---|
//! | sorted runs | [`super::compactor`] compacts every partition with garbage, within the disk reserve | the file system |
//! | a B-tree file | this module sweeps the file, which is never compacted on a full disk | later writes to the same shard |
//!
//! A shard whose B-tree file has reusable space accepts growing writes until that space is used up. The space is not
//! tracked, so it is estimated. Stored data occupies at most twice its size, because tree pages are at least half full
//! and a large value is rounded up to a power of two. The rest of the file is free.
//!
//! The write-ahead log returns its space too, as soon as the disk is nearly full. Flushed entries are purged regardless
//! of `log_keep_bytes`, unless a follower needs them, and unused segments are removed.
//!
//! ## Invariants and what guards each
//!
//! - After deletes on a full disk, writes are accepted again automatically: guarded by
//!   `cluster::disk::deletes_on_a_full_disk_free_space`,
//!   `cluster::disk::deletes_on_a_full_disk_free_space_inside_a_tree_file`.
//! - After any workload whose keys expire or are deleted, an idle node frees their space and accepts writes: guarded by
//!   `cluster::space::idle_nodes_free_the_space_of_any_workload`.
//! - A file without reusable space gets no growing writes: guarded by
//!   `cluster::node::full_disk_allows_deletes_and_restarts`, `tests::stored_data_counts_twice_its_size`.
//!
//! The disk reserve must absorb the writes that arrive between two checks.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use nodenomad_model::id::ShardId;
use nodenomad_model::time::Timestamp;

use super::disk_space::DiskSpace;
use super::replica::Replica;
use super::shards::Shards;
use super::store::StoreStats;
use super::wal::Wal;

/// How often reusable space is estimated on a full disk, and how often old versions are garbage-collected.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const GC_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum time spent sweeping one shard before moving on to the next.
const SWEEP_TIME_MAX: Duration = Duration::from_secs(1);
/// Less reusable space than this, in bytes, counts as none, because even a new file has some.
const REUSABLE_MIN_BYTES: u64 = 8 << 20;
/// A Raft log of up to this size pins no segment of the write-ahead log, because trimming copies its entries.
const SHORT_LOG_BYTES: u64 = 16 << 10;

/// Collects garbage, and estimates the space inside B-tree files, whenever the disk is full. Runs forever.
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
        if disk_space.check().is_ok() {
            disk_space.set_reusable_bytes(BTreeMap::new());
            continue;
        }
        let replicas = shards.all();
        let data_replicas = replicas.iter().filter(|replica| replica.shard != ShardId::META);
        if collected_at.elapsed() >= GC_INTERVAL {
            for replica in data_replicas.clone() {
                collect_garbage(replica, &disk_space).await;
            }
            collected_at = Instant::now();
        }
        let mut reusable = BTreeMap::new();
        for replica in data_replicas.filter(|replica| replica.store.stats().runs.is_none()) {
            // A file whose size cannot be read counts as having no space.
            let file_bytes = replica.store.file_bytes().await.unwrap_or(0);
            reusable.insert(replica.shard, reusable_bytes(file_bytes, &replica.store.stats()));
        }
        disk_space.set_reusable_bytes(reusable);
    }
}

/// Advances and persists a replica's watermark, and sweeps its files.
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
    if !(may_have_garbage || has_long_log) || !store.can_flush() {
        return;
    }
    let needs_entry = (may_have_garbage && advances) || (has_long_log && replica.has_only_last_entry());
    if needs_entry && replica.group.leadership().here {
        // If the proposal fails, the next leader makes it.
        let _ = replica.proposer.reserve(Timestamp::ZERO).await;
    }
    // A failed flush is detected by the next regular flush, which stops the node.
    if !disk_space.fits_flush_of(&replica.store).await || replica.flush().await.is_err() {
        return;
    }
    let begin = Instant::now();
    while begin.elapsed() < SWEEP_TIME_MAX && replica.store.sweep().await.is_ok_and(|more| more) {}
}

/// Estimates the reusable bytes in a B-tree file of this size.
fn reusable_bytes(file_bytes: u64, stats: &StoreStats) -> u64 {
    let stored_bytes = stats.live_bytes + stats.history_bytes + stats.memtable_bytes;
    Some(file_bytes.saturating_sub(2 * stored_bytes)).filter(|free| *free >= REUSABLE_MIN_BYTES).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stored_data_counts_twice_its_size() {
        let stats = |live: u64, history: u64, memtable: u64| StoreStats {
            live_bytes: live << 20,
            history_bytes: history << 20,
            memtable_bytes: memtable << 20,
            ..StoreStats::default()
        };
        assert_eq!(reusable_bytes(100 << 20, &stats(20, 5, 5)), 40 << 20);
        assert_eq!(reusable_bytes(100 << 20, &stats(0, 50, 0)), 0, "history still occupies the file");
        assert_eq!(reusable_bytes(100 << 20, &stats(200, 0, 0)), 0);
        assert_eq!(reusable_bytes(7 << 20, &stats(0, 0, 0)), 0, "a new file");
    }
}
