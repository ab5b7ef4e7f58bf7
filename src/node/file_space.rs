//! # Reusable space inside shard files
//!
//! Reclaims and estimates free space inside shard files while the disk is full ([`super::disk_space`]). Space freed
//! by deletes is reused within a shard's file. No file is compacted on a full disk, so that is the only space that
//! deletes gain. A shard whose file has reusable space accepts growing writes until that space is used up.
//!
//! Deleted rows stay readable as MVCC history for a while. Removing them takes three steps, which this module
//! drives because no other writes occur: the leader commits a timestamp ceiling, which advances the shard's
//! watermark; a flush persists the watermark; and a sweep removes the versions below the persisted watermark.
//! Each replica performs the last two steps independently.
//!
//! Free space inside a file is not tracked, so it is estimated. Stored data occupies at most twice its size,
//! because tree pages are at least half full and a large value is rounded up to a power of two. The rest of
//! the file is free.
//!
//! ## Invariants and what guards each
//!
//! - After deletes on a full disk, writes are accepted again automatically: guarded by
//!   `cluster::disk::deletes_on_a_full_disk_free_space`.
//! - A file without reusable space gets no growing writes: guarded by
//!   `cluster::node::full_disk_allows_deletes_and_restarts`, `tests::stored_data_counts_twice_its_size`.
//!
//! The disk reserve must absorb the writes that arrive between two checks.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use nodenomad_model::id::ShardId;
use nodenomad_net::exec::Exec;

use super::clock::Clock;
use super::disk_space::DiskSpace;
use super::replica::Replica;
use super::shards::Shards;
use super::store::{FILE_NAME, StoreStats};

/// How often reusable space is estimated on a full disk, and how often old versions are garbage-collected.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const GC_INTERVAL: Duration = Duration::from_secs(10);
/// Maximum time spent sweeping one shard before moving on to the next.
const SWEEP_TIME_MAX: Duration = Duration::from_secs(1);
/// Less reusable space than this, in bytes, counts as none, because even a new file has some.
const REUSABLE_MIN_BYTES: u64 = 8 << 20;

/// Reclaims and estimates space inside shard files whenever the disk is full. Runs forever.
pub async fn watch(clock: Clock, disk_space: Arc<DiskSpace>, shards: Shards, exec: Exec) {
    let mut collected_at = Instant::now();
    loop {
        sleep(CHECK_INTERVAL).await;
        if disk_space.check().is_ok() {
            disk_space.set_reusable_bytes(BTreeMap::new());
            continue;
        }
        let replicas = shards.all();
        let data_replicas = replicas.iter().filter(|replica| replica.shard != ShardId::META);
        if collected_at.elapsed() >= GC_INTERVAL {
            for replica in data_replicas.clone() {
                collect_garbage(replica, &clock, &disk_space).await;
            }
            collected_at = Instant::now();
        }
        let mut reusable = BTreeMap::new();
        for replica in data_replicas {
            // A file whose size cannot be read counts as having no space.
            let file_bytes = file_bytes(replica, exec).await.unwrap_or(0);
            reusable.insert(replica.shard, reusable_bytes(file_bytes, &replica.store.stats()));
        }
        disk_space.set_reusable_bytes(reusable);
    }
}

/// Removes versions that can no longer be read from a shard's file.
async fn collect_garbage(replica: &Replica, clock: &Clock, disk_space: &DiskSpace) {
    let stats = replica.store.stats();
    if stats.memtable_rows == 0 && stats.history_rows == 0 && stats.file_rows <= stats.keys {
        return;
    }
    if replica.group.leadership().here {
        // If the proposal fails, the next leader makes it.
        let _ = replica.proposer.reserve(clock.now()).await;
    }
    // A failed flush is detected by the next regular flush, which stops the node.
    if !disk_space.fits_flush(stats.memtable_bytes).await || replica.flush().await.is_err() {
        return;
    }
    let begin = Instant::now();
    while begin.elapsed() < SWEEP_TIME_MAX && replica.store.sweep().await.is_ok_and(|more| more) {}
}

async fn file_bytes(replica: &Replica, exec: Exec) -> io::Result<u64> {
    let (disk, path) = (replica.store.disk().clone(), replica.store.dir().join(FILE_NAME));
    exec.blocking(move || disk.open(&path, false)?.len()).await
}

/// Estimates the reusable bytes in a file of this size.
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
