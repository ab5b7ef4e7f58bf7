//! One-hop relaying around a broken link, for the calls of gateways, transaction coordinators and publish/subscribe.
//!
//! ```text
//! origin --RELAY--> relay --RELAYED--> target
//! ```
//!
//! While a member does not respond to node heartbeats, a background task probes it through the members that do not
//! report it as down, and remembers the first one that delivers the probe. Requests only look up that choice. A dead
//! member has no relay, so requests to it take the direct path and fail as quickly as they would without this module.
//! The reports alone would not ensure that, because they lag by up to a second.
//!
//! The relay passes the body on unchanged, so the request keeps its timeout, its write identity and its gateway's
//! caller. The relay adds the origin's identity, under which the target authorizes and audits the call
//! (`serve::relay`). Both hops use the connection class of the call, so that a client's long poll never occupies a
//! connection that Raft needs.
//!
//! Raft messages, node heartbeats and status reports are never relayed. They are the evidence of the broken link, and a
//! node that the meta leader cannot reach must not look fit for new replicas.
//!
//! ## Invariants and what guards each
//!
//! - Writes resume within 10 s of a link's failure, and each is applied once: guarded by
//!   `cluster::relay::writes_resume_exactly_once_on_three_nodes`,
//!   `cluster::relay::writes_resume_exactly_once_on_five_nodes`.
//! - A relayed request keeps its permissions and its origin: guarded by
//!   `cluster::relay::a_relayed_request_keeps_its_permissions_and_its_origin`.
//! - Only members can relay, for one hop, and no Raft message: guarded by
//!   `cluster::relay::only_members_can_relay_and_only_for_one_hop`.
//! - Requests to a dead member take no detour: guarded by
//!   `cluster::relay::a_dead_relay_is_replaced_and_a_dead_target_has_none`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use nodenomad_model::id::NodeId;
use nodenomad_net::kind;
use nodenomad_net::peers::Peers;
use nodenomad_net::relay::CallPath;
use nodenomad_net::transport::Class;
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use super::node_heartbeat::{NodeHeartbeats, PeerLinks};
use crate::metadata_view::ClusterView;

/// The pause between two searches for relays, while a member is silent.
const SEARCH_INTERVAL: Duration = Duration::from_millis(500);
/// The timeout of a probe: that of a node heartbeat for each hop.
const PROBE_TIMEOUT: Duration = Duration::from_millis(800);
/// How many members one search tries for each target, which bounds the probes until all peers report it as down.
const CANDIDATES_MAX: usize = 4;

/// The relays through which this node reaches members behind a broken link. Clones share their state.
#[derive(Clone)]
pub struct Relays {
    node: NodeId,
    heartbeats: NodeHeartbeats,
    /// The relay of each target, as of the last search.
    chosen: Arc<Mutex<BTreeMap<NodeId, NodeId>>>,
}

impl Relays {
    pub fn new(node: NodeId, heartbeats: NodeHeartbeats) -> Relays {
        Relays { node, heartbeats, chosen: Arc::default() }
    }

    /// Returns how a call reaches `target` now.
    pub fn path(&self, target: NodeId) -> CallPath {
        let chosen = self.chosen.lock().get(&target).copied();
        let is_useful =
            |relay: &NodeId| !self.heartbeats.is_alive(target) && self.heartbeats.is_alive(*relay);
        CallPath { target, relay: chosen.filter(is_useful) }
    }

    /// Searches for relays forever.
    pub async fn run(self, view: ClusterView, peers: Peers) {
        let mut are_all_alive = true;
        loop {
            if are_all_alive {
                self.heartbeats.wait_for_silent_peer().await;
            } else {
                sleep(SEARCH_INTERVAL).await;
            }
            let cluster = view.current();
            let (alive, silent): (Vec<NodeId>, Vec<NodeId>) = cluster
                .map
                .members()
                .map(|member| member.id)
                .filter(|node| *node != self.node)
                .partition(|node| self.heartbeats.is_alive(*node));
            are_all_alive = silent.is_empty();
            let searches: Vec<_> =
                silent.iter().map(|target| self.choose_relay(&peers, *target, &alive)).collect();
            let relays = join_all(searches).await;
            *self.chosen.lock() =
                silent.into_iter().zip(relays).filter_map(|(target, relay)| Some((target, relay?))).collect();
        }
    }

    /// Returns the first of the `alive` members that reaches `target`.
    async fn choose_relay(&self, peers: &Peers, target: NodeId, alive: &[NodeId]) -> Option<NodeId> {
        let relays = candidates(target, alive, |relay| self.heartbeats.links_reported_by(relay));
        for relay in relays {
            let probe = async {
                let caller = peers.caller(relay, Class::Control).await.ok()?;
                // An empty message is the liveness probe of publish/subscribe.
                let path = CallPath { target, relay: Some(relay) };
                path.call(&caller, kind::MESSAGE, Bytes::new(), PROBE_TIMEOUT).await.ok()
            };
            if matches!(timeout(PROBE_TIMEOUT, probe).await, Ok(Some(_))) {
                return Some(relay);
            }
        }
        None
    }
}

/// The first of the `alive` members that do not report their link to `target` as down.
fn candidates(
    target: NodeId,
    alive: &[NodeId],
    links_of: impl Fn(NodeId) -> Option<PeerLinks>,
) -> Vec<NodeId> {
    let may_reach = |relay: &NodeId| links_of(*relay).is_none_or(|links| !links.down.contains(&target));
    alive.iter().copied().filter(may_reach).take(CANDIDATES_MAX).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn members_that_report_the_target_as_down_do_not_count_toward_the_limit() {
        let target = NodeId(99);
        let alive: Vec<NodeId> = (1..=20).map(NodeId).collect();
        assert_eq!(candidates(target, &alive, |_| None), alive[..CANDIDATES_MAX]);
        let links_of = |relay: NodeId| {
            let down = if relay.0 <= 10 { vec![target] } else { Vec::new() };
            Some(PeerLinks { down, age: Duration::ZERO })
        };
        assert_eq!(candidates(target, &alive, links_of), alive[10..10 + CANDIDATES_MAX]);
    }
}
