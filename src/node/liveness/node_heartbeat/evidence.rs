//! What the node heartbeats show about links, addresses and voters, for the health report and for decisions.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use nodenomad_model::id::NodeId;
use nodenomad_model::requests::commit_progress::Verdict;
use nodenomad_net::transport::{Address, IDLE_TIMEOUT_MS};
use nodenomad_net::wire::{LinkEvidence, NodeHeartbeatReply};
use prost::Message;
use tokio::time::{Instant, timeout};

use super::address::OwnAddress;
use super::lag::obstacles;
use super::links::PeerLinks;
use super::{NodeHeartbeats, RESPONSE_TIMEOUT};
use crate::liveness::isolation::Isolation;

/// Maximum length of an address that is tested, in bytes.
const ADDRESS_MAX_BYTES: usize = 256;

impl NodeHeartbeats {
    /// How long `node` has not responded, if the link to it is down. Unlike [`Self::is_alive`], this does not count the
    /// pauses of this node.
    pub fn link_down_for(&self, node: NodeId) -> Option<Duration> {
        self.0.links.lock().down_for(node)
    }

    /// The peers whose links are not down.
    pub fn responsive_peers(&self) -> Vec<NodeId> {
        self.0.links.lock().up()
    }

    /// The links that `node` last reported as down. `None` if it has never responded.
    pub fn links_reported_by(&self, node: NodeId) -> Option<PeerLinks> {
        self.0.links.lock().reported_by(node)
    }

    /// Whether the peers reach this node at its advertised address.
    pub fn own_address(&self) -> &OwnAddress {
        &self.0.own_address
    }

    pub fn isolation(&self) -> &Isolation {
        &self.0.isolation
    }

    /// Why this node is cut off from the majority, if it is.
    pub fn cut_off_cause(&self) -> Option<&'static str> {
        let verdict = self.0.isolation.verdict();
        (verdict.is_cut_off() && !verdict.blocked.is_empty()).then(|| verdict.cause())
    }

    /// Returns a verdict without its shards, and reports the unreachable peers to the failure detector.
    pub(crate) fn assess_links(&self, has_relay: impl Fn(NodeId) -> bool) -> Verdict {
        let was_lossy = self.0.isolation.verdict().is_lossy;
        let mut unreachable = self.0.links.lock().silent();
        unreachable.retain(|node| !has_relay(*node));
        let mut links = self.0.links.lock();
        let deaf = unreachable.iter().copied().filter(|node| links.has_timed_out(*node)).collect();
        self.0.handshake.suspicions().set_deaf(deaf);
        links.assess(unreachable, was_lossy)
    }

    /// Records a response that has taken `delay`, or with `None`, the first message of a new process.
    pub(super) fn record_contact(&self, node: NodeId, delay: Option<Duration>) {
        self.0.links.lock().record_contact(node, delay);
        if let Some(delay) = delay {
            self.0.shards.heartbeat().distances.record(node, delay);
        }
        if self.0.isolation.verdict().unreachable.contains(&node) {
            self.0.isolation.recovered.notify_one();
        }
    }

    /// Keeps waiting for a heartbeat that has timed out, because a slow peer still makes progress.
    pub(super) async fn await_late_response(self, node: NodeId, call: BoxFuture<'static, Option<Bytes>>) {
        let begin = Instant::now();
        if let Ok(Some(response)) = timeout(Duration::from_millis(IDLE_TIMEOUT_MS), call).await
            && NodeHeartbeatReply::decode(response).is_ok_and(|reply| reply.incarnation != 0)
        {
            self.record_contact(node, Some(RESPONSE_TIMEOUT + begin.elapsed()));
        }
    }

    /// How long this node has been sending heartbeats without a pause.
    pub fn running_for(&self) -> Duration {
        self.0.links.lock().running_for()
    }

    /// The links that are down or have lost heartbeats.
    pub fn link_evidence(&self) -> Vec<LinkEvidence> {
        self.0.links.lock().evidence()
    }

    /// The IDs of the voters that make no progress, in the shards that this node leads.
    pub fn lagging_replicas(&self) -> Vec<u64> {
        self.0.lag.lock().lagging.clone()
    }

    /// Returns the part of a reply that describes this node's links and fitness. A probe has no `address`, and gets none.
    pub(super) fn link_report(&self, node: NodeId, address: String, padding: Bytes) -> NodeHeartbeatReply {
        if !(1..=ADDRESS_MAX_BYTES).contains(&address.len()) {
            return NodeHeartbeatReply::default();
        }
        let incarnation = self.0.peer_states.lock().get(&node).map_or(0, |peer| peer.incarnation);
        let address = Some(self.0.address_tester.request(node, incarnation, Address(address)));
        let down_links = self.0.links.lock().down().to_vec();
        let fitness = Some(self.own_fitness());
        let recent_moves = self.own_moves();
        let marked_replicas = self.0.shards.damage().marked_replicas();
        let packet_loss = self.0.links.lock().packet_loss_to(node);
        let majority_loss = Some(self.0.links.lock().majority_loss);
        NodeHeartbeatReply {
            down_links,
            address,
            fitness,
            recent_moves,
            marked_replicas,
            padding,
            packet_loss,
            majority_loss,
            ..NodeHeartbeatReply::default()
        }
    }

    /// Draws the conclusions from a round of heartbeats.
    pub(super) fn evaluate_round(&self) {
        let links = self.0.links.lock();
        let now = links.now();
        let nodes = links.down().iter().copied().map(NodeId);
        let down: BTreeMap<NodeId, Duration> =
            nodes.filter_map(|node| Some((node, links.down_for(node)?))).collect();
        let responses: Vec<Option<&NodeHeartbeatReply>> = links.current_responses().collect();
        self.0.own_address.update(&responses);
        drop(links);
        let found = obstacles(&self.0.shards.all(), &down);
        self.0.lag.lock().update(now, found);
        self.0.address_tester.expire();
    }
}
