//! A round of heartbeats on demand, for a caller that cannot wait until a link counts as down.

use futures_util::future::join_all;
use nodenomad_model::id::NodeId;
use nodenomad_net::peers::Peers;

use super::NodeHeartbeats;
use crate::liveness::stall;

impl NodeHeartbeats {
    /// Whether this node neither sends nor responds to heartbeats, because its disk hangs.
    pub fn is_stalled(&self) -> bool {
        stall::stalled(&self.0.wal).is_some()
    }

    /// Sends a heartbeat to each of `members` now, and returns those that respond within
    /// [`RESPONSE_TIMEOUT`](super::RESPONSE_TIMEOUT). The round wakes no group, and counts no loss against a link. A node
    /// with a stalled disk stays silent, and reaches no member.
    pub async fn reach_now(&self, peers: &Peers, members: Vec<NodeId>) -> Vec<NodeId> {
        if self.is_stalled() {
            return Vec::new();
        }
        let mut requests = Vec::new();
        for node in members {
            if node != self.0.node {
                let response = self.send(peers, node, self.0.handshake.heartbeat_for(node));
                requests.push(async move { response.await.is_ok().then_some(node) });
            }
        }
        join_all(requests).await.into_iter().flatten().collect()
    }
}
