//! Converts the B-tree files of a starting node to sorted runs, one at a time and the smallest first.
//!
//! Opening a store converts it. This module does that before any replica runs, because a replica that won an election
//! could not serve until the last conversion had ended. Each conversion needs space for a copy of its replica, and then
//! frees the B-tree, so the small ones free disk space for the large ones.

use std::io;

use nodenomad_machine::disk::Disk;
use nodenomad_model::id::{ReplicaId, ShardId};
use nodenomad_replication::replica::{ReplicaError, directory};
use nodenomad_replication::shards::{damage_reason, list_replicas};
use nodenomad_store::{FILE_NAME, Store, StoreError, is_tree_file};
use tokio::time::Instant;

use super::running::NodeDeps;

/// Converts every replica that has a B-tree file, and reports the progress as the reason for not being ready.
pub async fn convert_replicas(deps: &NodeDeps) -> Result<(), ReplicaError> {
    let disk = deps.disk.clone();
    let trees = deps.exec.blocking(move || list_trees(&*disk)).await;
    let trees = trees.map_err(|error| StoreError::Failed(error.into()))?;
    let count = trees.len();
    for (number, (bytes, shard, id)) in (1..).zip(trees) {
        let mib = bytes.div_ceil(1 << 20);
        let progress = format!("converting replica {number} of {count} to sorted runs ({shard}, {mib} MiB)");
        tracing::info!("{progress}");
        let _hold = deps.readiness.hold(progress);
        let start = Instant::now();
        let (disk, exec, options) = (deps.disk.clone(), deps.exec, deps.store.clone());
        let convert =
            move || Store::create_or_open(disk, &directory(shard, id), shard, exec, options).map(drop);
        match exec.blocking(convert).await {
            Ok(()) => {
                tracing::info!(%shard, ms = start.elapsed().as_millis() as u64, "converted the replica")
            }
            // Opening the replica finds the damage again, and sets the replica aside.
            Err(StoreError::Damaged { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// The replicas with a B-tree file and its size, in ascending order. Omits those that were set aside. Blocks.
fn list_trees(disk: &dyn Disk) -> io::Result<Vec<(u64, ShardId, ReplicaId)>> {
    let mut trees = Vec::new();
    for (shard, id) in list_replicas(disk)? {
        let dir = directory(shard, id);
        if damage_reason(disk, shard, id)?.is_none() && is_tree_file(disk, &dir) {
            trees.push((disk.open(&dir.join(FILE_NAME), false)?.allocated_bytes()?, shard, id));
        }
    }
    trees.sort_unstable();
    Ok(trees)
}
