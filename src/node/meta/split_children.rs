//! Creates this node's child replicas after one of its shards has been split.

use std::sync::Arc;
use std::time::Duration;

use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::metadata::map::ShardMap;
use nodenomad_model::shard::evaluate::ShardState;
use nodenomad_replication::replica::{Replica, ReplicaError};
use nodenomad_replication::shards::Shards;

use crate::metadata_view::ClusterView;
use crate::space::disk_space::DiskSpace;

/// Delay before retrying after a failure to create a replica.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Creates the child replicas of split shards. Runs forever.
pub async fn follow(view: ClusterView, shards: Shards, disk_space: Arc<DiskSpace>, own: NodeId) {
    let split_applied = shards.split_notifier();
    loop {
        let mut done = has_loaded_map(&view.current().map, own);
        for replica in shards.all().iter() {
            let Some((child, id)) = pending_child(&view.current().map, replica, own) else { continue };
            let _creating = shards.begin_creation(child);
            if shards.get(child).is_none() && !has_disk_space(replica, &disk_space).await {
                tracing::warn!(shard = %replica.shard, %child, "not enough disk space to create the child replica of a split");
                done = false;
            } else if let Err(error) = create_child(&shards, replica, child, id).await {
                let shard = replica.shard;
                tracing::warn!(%shard, %child, %error, "cannot create the child replica of a split");
                done = false;
            }
            // A replacement has opened first. If its job is abandoned, the shard needs the child replica after all.
            done &= shards.get(child).is_none_or(|open| open.id == id);
        }
        let retry = async {
            match done {
                true => std::future::pending().await,
                false => tokio::time::sleep(RETRY_DELAY).await,
            }
        };
        tokio::select! {
            biased;
            () = split_applied.notified() => {}
            () = retry => {}
        }
    }
}

/// Returns true if there is disk space for the child's file, and for the parent's unflushed rows.
async fn has_disk_space(parent: &Replica, disk_space: &DiskSpace) -> bool {
    disk_space.fits_flush(2 * parent.store.memtable_bytes() as u64).await
}

async fn create_child(
    shards: &Shards,
    parent: &Replica,
    child: ShardId,
    id: ReplicaId,
) -> Result<(), ReplicaError> {
    // Boxed, because this future is large and rarely needed.
    Box::pin(shards.create_child(parent, child, id)).await
}

/// Returns the child replica that this node should create for `parent`. A retired replica is excluded,
/// because it may have existed here and voted. Until this node has loaded the shard map, it cannot tell which
/// replicas are retired, and creates none.
fn pending_child(map: &ShardMap, parent: &Replica, own: NodeId) -> Option<(ShardId, ReplicaId)> {
    let child_of = |state: &ShardState| {
        let split = state.birth.as_ref()?;
        Some((split.child.shard, split.replica_on(own)?))
    };
    parent.store.state(child_of).filter(|(_, id)| has_loaded_map(map, own) && !map.is_retired(*id))
}

/// A new replica of the meta shard replays its log, so a map can name the cluster but not yet this node.
fn has_loaded_map(map: &ShardMap, own: NodeId) -> bool {
    map.node(own).is_some()
}
