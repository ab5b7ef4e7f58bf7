//! Who leads which shard, by what nodes report.

use std::collections::BTreeMap;
use std::sync::Arc;

use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_net::wire::{NodeStatus, ReplicaStatus};

/// What is known of one shard from whoever leads it.
#[derive(Clone, Copy)]
pub struct LeaderReport<'a> {
    pub leader: NodeId,
    pub status: &'a ReplicaStatus,
}

/// The leader of each shard, by the highest term that claims to be one.
pub fn leaders(statuses: &[Arc<NodeStatus>]) -> BTreeMap<ShardId, LeaderReport<'_>> {
    let mut seen: BTreeMap<ShardId, LeaderReport> = BTreeMap::new();
    for node in statuses {
        for replica in node.replicas.iter().filter(|replica| replica.is_leader()) {
            let newer =
                seen.get(&ShardId(replica.shard)).is_none_or(|known| known.status.term < replica.term);
            if newer {
                let known = LeaderReport { leader: NodeId(node.node), status: replica };
                seen.insert(ShardId(replica.shard), known);
            }
        }
    }
    seen
}
