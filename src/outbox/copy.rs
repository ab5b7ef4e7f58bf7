//! Copies a lane to a second node.
//!
//! A copy is always contiguous from the last known progress, so its holder can deliver it. The holder responds with the
//! length of its copy, and the owner continues from there.

use std::time::Duration;

use nodenomad_model::id::NodeId;
use nodenomad_model::metadata::map::NodeState;
use nodenomad_net::wire::LaneCopy;
use nodenomad_net::wire::outbox_request::Body;
use tokio::time::timeout;

use crate::lanes::Lane;
use crate::state::Outbox;

/// The time limit of one request to the second node.
const CALL_TIMEOUT: Duration = Duration::from_millis(400);
const CHUNK_BYTES: u64 = 256 << 10;

impl Outbox {
    /// Returns whether, within `limit`, a second node has the operations below `end` or they have been delivered.
    pub async fn copy(&self, lane: &Lane, end: u64, limit: Duration) -> bool {
        let copy = async {
            let mut holder = lane.holder.lock().await;
            let candidates = self.candidates();
            let known = holder.and_then(|(node, _)| candidates.iter().position(|other| *other == node));
            for turn in 0..candidates.len() {
                let node = candidates[(known.unwrap_or(0) + turn) % candidates.len()];
                if holder.is_none_or(|(known, _)| known != node) {
                    *holder = Some((node, 0));
                }
                if let Some((_, length)) = holder.as_mut()
                    && self.send(lane, node, length, end).await.is_some()
                {
                    return true;
                }
            }
            false
        };
        lane.delivered() >= end || timeout(limit, copy).await.unwrap_or(false)
    }

    /// The reachable members. Each node starts after itself, which spreads the copies.
    fn candidates(&self) -> Vec<NodeId> {
        let (cluster, own) = (self.node.view.current(), self.node.node);
        let members =
            cluster.map.members().filter(|node| node.state == NodeState::Member).map(|node| node.id);
        let is_usable = |node: &NodeId| *node != own && self.node.requests.heartbeats.is_alive(*node);
        let mut candidates: Vec<NodeId> = members.filter(is_usable).collect();
        candidates.sort_by_key(|node| (*node < own, *node));
        candidates
    }

    async fn send(&self, lane: &Lane, node: NodeId, length: &mut u64, end: u64) -> Option<()> {
        let client = self.client().await.with_timeout(CALL_TIMEOUT);
        while lane.delivered().max(*length) < end {
            let (first, operations) = lane.read(*length, usize::MAX, CHUNK_BYTES);
            // Nothing after a lost operation can be copied.
            operations.first()?;
            let copy = LaneCopy {
                lane: Some(lane.name.into()),
                header: Some(lane.header.clone()),
                delivered: lane.delivered(),
                first,
                operations: operations.iter().map(|pending| pending.operation.clone()).collect(),
            };
            let reply = client.outbox(Some(node), Body::Copy(copy)).await;
            let reply =
                reply.inspect_err(|error| tracing::debug!(%node, %error, "cannot copy a lane")).ok()?;
            *length = reply.number;
        }
        Some(())
    }
}
