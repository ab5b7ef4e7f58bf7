//! The RPC client that sends placement steps to a shard's leader, on this node or another.
//!
//! A successful reply was confirmed by a quorum of the shard after the step. Without a reply, the step may or
//! may not have been executed.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::metadata::map::Shard;
use nodenomad_net::kind;
use nodenomad_net::peers::Peers;
use nodenomad_net::wire::placement_step::Step;
use nodenomad_net::wire::{PlacementReply, PlacementStep};
use nodenomad_replication::shards::Shards;

use crate::liveness::member_call::call_member;

/// Timeout of one step. The next round checks whether a step that timed out took effect.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);

/// Sends placement steps to shard leaders. Clones share their state.
#[derive(Clone)]
pub struct PlacementClient {
    pub peers: Peers,
    pub shards: Shards,
}

impl PlacementClient {
    /// Sends a step to a shard's leader, or only requests the shard's status. The reply may be a refusal.
    pub async fn send_to_leader(&self, leader: NodeId, step: PlacementStep) -> Option<PlacementReply> {
        let response = tokio::time::timeout(STEP_TIMEOUT, async {
            let local = self.shards.get(ShardId(step.shard));
            if let Some(replica) = local.filter(|replica| replica.group.leadership().here) {
                return Some(replica.handle_placement_step(step).await);
            }
            self.call(leader, &step).await
        });
        response.await.ok()?
    }

    /// Like [`PlacementClient::send_to_leader`], but returns only a successful reply. Without a step, it requests the
    /// shard's status.
    pub async fn step(
        &self,
        shard: ShardId,
        leader: Option<NodeId>,
        step: Option<Step>,
    ) -> Option<PlacementReply> {
        let request = PlacementStep { shard: shard.0, step, ..PlacementStep::default() };
        self.send_to_leader(leader?, request).await.filter(|reply| reply.failure.is_none())
    }

    /// Sends a step to the replica on `node`, whether or not it is the leader. `own` is the ID of this node.
    pub async fn send_to_replica(
        &self,
        own: NodeId,
        node: NodeId,
        step: PlacementStep,
    ) -> Option<PlacementReply> {
        let response = tokio::time::timeout(STEP_TIMEOUT, async {
            if node == own {
                let local = self.shards.get(ShardId(step.shard))?;
                return Some(local.handle_placement_step(step).await);
            }
            self.call(node, &step).await
        });
        response.await.ok()?
    }

    async fn call(&self, node: NodeId, step: &PlacementStep) -> Option<PlacementReply> {
        call_member(&self.peers, node, kind::PLACEMENT, step).await
    }

    /// Asks a shard's voters which node leads it now. The status reports are slightly stale: right after a
    /// leadership transfer, no node has reported being the leader yet.
    pub async fn find_leader(&self, shard: &Shard) -> Option<NodeId> {
        let mut responses: FuturesUnordered<_> =
            shard.voters().map(|voter| self.step(shard.id, Some(voter.node), None)).collect();
        while let Some(response) = responses.next().await {
            if let Some(leader) = response.and_then(|reply| shard.replica(ReplicaId(reply.leader))) {
                return Some(leader.node);
            }
        }
        None
    }
}
