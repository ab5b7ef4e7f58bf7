//! Leadership transfers that an operator or the planner requests.
//!
//! Nothing is persisted: each shard elects its own leader, and a failed transfer changes nothing.

use std::time::Duration;

use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::metadata::map::ShardMap;
use nodenomad_model::schedule::leadership::{self, LeaderTransfer, LeadershipRefusal};
use nodenomad_model::schedule::ledger::Hold;
use nodenomad_net::wire::{self, AdminReply, LeadReply, PlacementReply, PlacementStep, placement_step::Step};
use nodenomad_replication::replica::LEADER_TRANSFER_TIMEOUT;
use tokio::time::Instant;

use super::placement_client::PlacementClient;
use crate::meta::controller::Controller;
use crate::meta::controller::admin::AdminError;
use crate::meta::metadata::MetaError;
use crate::meta::reports::leaders::leaders;

/// Interval between checks whether the target of a transfer has become the leader.
const TRANSFER_POLL_INTERVAL: Duration = Duration::from_millis(20);

impl Controller {
    /// Transfers the leadership of a shard to a node. Idempotent.
    pub(crate) async fn lead_set(&self, request: wire::LeadSet) -> Result<AdminReply, AdminError> {
        let (shard, node) = (ShardId(request.shard), NodeId(request.node));
        let (cluster, mut liveness) = self.cluster_and_liveness()?;
        liveness.damaged.extend(self.reports.marked_replicas());
        let target = leadership::transfer_target(&cluster.map, &liveness, shard, node)?;
        let leader = self.leader_of(&cluster.map, shard).await?;
        let mut leader =
            leader.ok_or_else(|| AdminError::Busy(format!("shard {shard} currently has no leader")))?;
        let mut write_pause_us = 0;
        // The reports are slightly stale, so the target may already be the leader.
        if is_leader(&self.placement_client.send_to_leader(node, transfer_step(shard, target)).await, target)
        {
            leader = node;
        } else {
            let voters = cluster.map.shard(shard).into_iter().flat_map(|known| known.voters());
            let others = voters
                .map(|voter| voter.node)
                .filter(|of| ![leader, node].contains(of) && liveness.is_reachable(*of));
            let candidates: Vec<NodeId> = [leader, node].into_iter().chain(others).collect();
            write_pause_us =
                transfer_until_leader(&self.placement_client, shard, &candidates, target).await?;
        }
        self.state.planner.hold(shard, Hold::ChosenLeader);
        let lead = LeadReply { before: leader.0, write_pause_us };
        Ok(AdminReply { lead: Some(lead), ..AdminReply::default() })
    }

    /// Requests a transfer that the planner has chosen. The next status reports show whether it succeeded.
    pub(crate) async fn request_transfer(&self, LeaderTransfer { shard, from, to, heir }: LeaderTransfer) {
        tracing::info!(%shard, %from, %to, "transferring leadership");
        let _ = self.placement_client.send_to_leader(from, transfer_step(shard, heir)).await;
    }

    /// Returns the leader of a shard according to the nodes' reports. If no node reports leading it, asks its
    /// voters.
    pub(crate) async fn leader_of(
        &self,
        map: &ShardMap,
        shard: ShardId,
    ) -> Result<Option<NodeId>, MetaError> {
        let term = self.metadata.leader_term().ok_or(MetaError::NoLocalReplica)?;
        let reported = leaders(&self.reports.statuses(term)).get(&shard).map(|seen| seen.leader);
        Ok(match (reported, map.shard(shard)) {
            (None, Some(known)) => self.placement_client.find_leader(known).await,
            _ => reported,
        })
    }
}

/// Asks the current leader to transfer leadership until `target` leads. A transfer is an election, which
/// another replica can win. Returns the longest time that a write waited for the transfer, in microseconds.
async fn transfer_until_leader(
    steps: &PlacementClient,
    shard: ShardId,
    nodes: &[NodeId],
    target: ReplicaId,
) -> Result<u64, AdminError> {
    let start = Instant::now();
    let mut write_pause_us = 0;
    while start.elapsed() < LEADER_TRANSFER_TIMEOUT {
        for node in nodes {
            let reply = steps.send_to_leader(*node, transfer_step(shard, target)).await;
            write_pause_us = reply.as_ref().map_or(0, |reply| reply.write_pause_us).max(write_pause_us);
            if is_leader(&reply, target) {
                return Ok(write_pause_us);
            }
        }
        tokio::time::sleep(TRANSFER_POLL_INTERVAL).await;
    }
    Err(AdminError::Busy(format!(
        "timed out waiting for replica {target} to become the leader of shard {shard}"
    )))
}

/// Returns true if a successful reply names `target` as the leader.
fn is_leader(reply: &Option<PlacementReply>, target: ReplicaId) -> bool {
    reply.as_ref().is_some_and(|reply| reply.failure.is_none() && reply.leader == target.0)
}

fn transfer_step(shard: ShardId, target: ReplicaId) -> PlacementStep {
    PlacementStep { shard: shard.0, step: Some(Step::HandOver(target.0)), ..PlacementStep::default() }
}

impl From<LeadershipRefusal> for AdminError {
    fn from(refusal: LeadershipRefusal) -> AdminError {
        let text = refusal.to_string();
        match refusal {
            LeadershipRefusal::NoShard(_) | LeadershipRefusal::NoNode(_) => AdminError::NotFound(text),
            LeadershipRefusal::NotThere { .. } | LeadershipRefusal::Learner { .. } => {
                AdminError::Invalid(text)
            }
            LeadershipRefusal::Silent { .. } | LeadershipRefusal::Damaged { .. } => {
                AdminError::Forbidden(text)
            }
        }
    }
}
