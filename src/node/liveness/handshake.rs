//! The handshake that members perform on every new connection, before any vote or log entry is sent over it.
//!
//! The handshake is a node heartbeat (see [`crate::liveness::node_heartbeat`] for its other uses).
//!
//! The response tells a node whether it may still participate. If not, the node stops and reports the reason
//! and the remedy. A node cannot reliably detect either case by itself:
//!
//! - *The node was removed*, and its data has moved elsewhere. A removed node receives no more metadata
//!   updates, so its own copy of the map may list it as a member forever. Members reject its requests and
//!   close its connections. When it reconnects, the handshake reports the reason.
//! - *The node's disk was rolled back or cloned*: see [`super::incarnation`].
//!
//! ## Invariants and what guards each
//!
//! - A removed node stops, whether or not it was running at the time of its removal: guarded by
//!   `cluster::expelled::a_removed_node_is_refused_and_stops`.
//!
//! Requests are authorized in [`crate::serve`], not here.

use std::sync::Arc;

use futures_util::future::BoxFuture;
use nodenomad_machine::member::StopReason;
use nodenomad_model::id::NodeId;
use nodenomad_model::metadata::incarnation::Incarnation;
use nodenomad_net::kind;
use nodenomad_net::peers::PeerHandshake;
use nodenomad_net::rpc::Caller;
use nodenomad_net::wire::{self, NodeHeartbeat, NodeHeartbeatReply};
use prost::Message;
use tokio::sync::watch;

use super::incarnation::IncarnationTracker;
use super::suspicion::Suspicions;

/// Builds this node's handshake messages and evaluates those of its peers. Clones share their state and are
/// cheap.
#[derive(Clone)]
pub struct NodeHandshake(Arc<Shared>);

struct Shared {
    /// A random number generated at process start.
    incarnation: u64,
    incarnations: Arc<IncarnationTracker>,
    stopped: watch::Sender<Option<StopReason>>,
    suspicions: Suspicions,
}

impl NodeHandshake {
    pub fn new(
        incarnation: u64,
        incarnations: Arc<IncarnationTracker>,
        stopped: watch::Sender<Option<StopReason>>,
    ) -> NodeHandshake {
        let suspicions = Suspicions::default();
        NodeHandshake(Arc::new(Shared { incarnation: incarnation.max(1), incarnations, stopped, suspicions }))
    }

    /// The evidence of failures, to which handshakes and heartbeats contribute.
    pub fn suspicions(&self) -> &Suspicions {
        &self.0.suspicions
    }

    /// The ID that distinguishes this process from earlier ones. Never 0.
    pub fn incarnation(&self) -> u64 {
        self.0.incarnation
    }

    pub fn incarnations(&self) -> Arc<IncarnationTracker> {
        self.0.incarnations.clone()
    }

    /// Whether this node has been excluded from the cluster.
    pub fn is_expelled(&self) -> bool {
        matches!(
            &*self.0.stopped.borrow(),
            Some(StopReason::Removed | StopReason::Outdated(_) | StopReason::Revoked)
        )
    }

    /// A heartbeat for node `to` that identifies this node.
    pub fn heartbeat_for(&self, to: NodeId) -> NodeHeartbeat {
        let (own, seen) = (self.own(), self.seen(to));
        NodeHeartbeat { incarnation: self.0.incarnation, own, seen, ..NodeHeartbeat::default() }
    }

    /// This node's incarnation and log position.
    pub fn own(&self) -> Option<wire::NodeIncarnation> {
        self.0.incarnations.own().map(to_wire)
    }

    /// The last known incarnation and log position of another member.
    pub fn seen(&self, node: NodeId) -> Option<wire::NodeIncarnation> {
        self.0.incarnations.seen(node).map(to_wire)
    }

    /// Processes a member's report of its own incarnation (`own`) and of what it last saw of this node
    /// (`seen`). Returns false if the two nodes must not communicate.
    pub fn verify_peer(
        &self,
        from: NodeId,
        own: Option<wire::NodeIncarnation>,
        seen: Option<wire::NodeIncarnation>,
    ) -> bool {
        if self.is_expelled() {
            return false;
        }
        if let Some(Err(why)) = seen.map(|seen| self.0.incarnations.check_own(from, from_wire(seen))) {
            self.expel(StopReason::Outdated(why), from);
            return false;
        }
        if own.is_some() {
            // The peer tracks incarnations, and its handshake found nothing wrong with this node.
            self.0.incarnations.mark_confirmed();
        }
        let is_newest = self.0.incarnations.observe_peer(from, own.map(from_wire));
        if !is_newest {
            tracing::warn!(%from, "rejecting a node whose disk was rolled back or cloned");
        }
        is_newest
    }

    /// Processes a member's heartbeat response. Returns false if the two nodes must not communicate.
    pub fn handle_reply(&self, from: NodeId, reply: &NodeHeartbeatReply) -> bool {
        if reply.removed {
            self.on_removed(from);
        }
        !reply.removed && self.verify_peer(from, reply.own, reply.seen)
    }

    /// Stops this node because node `by` reports that it is no longer a member.
    pub fn on_removed(&self, by: NodeId) {
        self.expel(StopReason::Removed, by);
    }

    /// This node, `own`, has found that the cluster no longer accepts its certificate.
    pub fn on_revoked(&self, own: NodeId) {
        self.expel(StopReason::Revoked, own);
    }

    fn expel(&self, why: StopReason, by: NodeId) {
        self.0.stopped.send_if_modified(|stopped| {
            let is_first = stopped.is_none();
            if is_first {
                tracing::error!(%by, ?why, "stopping: this node is no longer allowed to participate in the cluster");
                *stopped = Some(why);
            }
            is_first
        });
    }
}

impl PeerHandshake for NodeHandshake {
    fn greet<'a>(&'a self, node: NodeId, caller: &'a Caller) -> BoxFuture<'a, Result<(), String>> {
        Box::pin(async move {
            self.0.suspicions.record_address(node, caller.connection().remote_addr());
            let response = caller.call(kind::PULSE, self.heartbeat_for(node).encode_to_vec().into()).await;
            let reply = NodeHeartbeatReply::decode(response.map_err(|error| error.to_string())?);
            let reply = reply.map_err(|error| error.to_string())?;
            match self.handle_reply(node, &reply) {
                true => Ok(()),
                false => {
                    Err("this node or its peer is no longer allowed to participate in the cluster".to_owned())
                }
            }
        })
    }
}

fn to_wire(life: Incarnation) -> wire::NodeIncarnation {
    let Incarnation { number, drawn, log, began_at, reaches } = life;
    wire::NodeIncarnation { number, drawn, log, began_at, reaches }
}

pub(crate) fn from_wire(life: wire::NodeIncarnation) -> Incarnation {
    let wire::NodeIncarnation { number, drawn, log, began_at, reaches } = life;
    Incarnation { number, drawn, log, began_at, reaches }
}
