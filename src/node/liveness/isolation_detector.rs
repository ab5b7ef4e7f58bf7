//! Derives the verdict of [`crate::liveness::isolation`] from the node heartbeats, the relays and the shard map.

use std::time::Duration;

use nodenomad_model::id::NodeId;
use nodenomad_model::metadata::map::Shard;
use nodenomad_model::requests::commit_progress::Verdict;
use nodenomad_replication::shards::Shards;
use tokio::time::sleep;

use super::node_heartbeat::NodeHeartbeats;
use super::relay::Relays;
use crate::metadata_view::ClusterView;

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Keeps the verdict up to date. Runs forever.
pub async fn watch(
    own: NodeId,
    view: ClusterView,
    shards: Shards,
    heartbeats: NodeHeartbeats,
    relays: Relays,
) {
    let isolation = heartbeats.isolation();
    let mut views = view.watch();
    loop {
        tokio::select! {
            biased;
            () = isolation.recovered.notified() => {}
            Ok(()) = views.changed(), if isolation.blocks_any() => {}
            () = sleep(CHECK_INTERVAL) => {}
        }
        let mut verdict = heartbeats.assess_links(|node| relays.path(node).relay.is_some());
        if verdict != Verdict::default() {
            let cluster = view.current();
            let blocked = cluster.map.shards().filter(|shard| is_blocked(&verdict, own, shard, &shards));
            verdict.blocked = blocked.map(|shard| shard.id).collect();
        }
        isolation.publish(verdict);
    }
}

fn is_blocked(verdict: &Verdict, own: NodeId, shard: &Shard, shards: &Shards) -> bool {
    let voters: Vec<NodeId> = shard.voters().map(|voter| voter.node).collect();
    // During a migration, the log of a replica can have newer voters than the map.
    verdict.blocks(own, &voters, false)
        && shards.get(shard.id).is_none_or(|replica| {
            let membership = replica.group.status().membership;
            let voters = membership.members.iter().filter(|member| membership.votes(member.replica));
            let voters: Vec<NodeId> = voters.map(|member| NodeId(member.node)).collect();
            verdict.blocks(own, &voters, replica.group.leadership().here)
        })
}
