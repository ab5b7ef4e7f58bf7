//! # Liveness probes that keep a copied disk from replacing a running member
//!
//! By its [incarnation](crate::liveness::incarnation), a node on a current copy of a disk looks like a node that has restarted at a
//! new address. The difference is that the original still responds. Both sides test that:
//!
//! - A node whose advertised address has changed calls its previous address before it contacts any member
//!   (`server::previous_address`).
//! - A member that is greeted by a new incarnation from another address first calls the incarnation that it knows.
//!
//! If the original responds, the copy stops permanently. Otherwise a supervisor would restart the copy until the original
//! is down for a moment. If the original is silent, the node has moved, and has waited for [`PROBE_TIMEOUT`] on each side.
//!
//! ## Invariants and what guards each
//!
//! - A member that responds is not replaced: guarded by `cluster::expelled::copy_of_a_cluster_displaces_no_member`.
//! - Copies that have met each other stop no original: guarded by
//!   `cluster::expelled::report_of_a_copy_stops_no_original`.

use std::time::Duration;

use prost::Message;
use tokio::time::timeout;

use nodenomad_model::id::NodeId;
use nodenomad_net::kind;
use nodenomad_net::peers::Peers;
use nodenomad_net::transport::Connection;
use nodenomad_net::wire::{NodeHeartbeat, NodeHeartbeatReply, NodeIncarnation};

use super::handshake::{NodeHandshake, from_wire};

/// How long the original has to respond. It must be well below the timeout of a handshake.
pub const PROBE_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the response that refuses a heartbeat from a copy of `node`, or `None` if the usual checks apply.
pub(crate) async fn refuse_copy(
    handshake: &NodeHandshake,
    peers: &Peers,
    from: &dyn Connection,
    node: NodeId,
    heartbeat: &NodeHeartbeat,
) -> Option<NodeHeartbeatReply> {
    let claimed = heartbeat.own?;
    let known = handshake.seen(node).filter(|known| known.drawn != claimed.drawn)?;
    let refusal = |seen| NodeHeartbeatReply { own: handshake.own(), seen: Some(seen), ..Default::default() };
    let probe = async {
        let original =
            peers.open_control(node).filter(|it| it.connection().remote_addr() != from.remote_addr())?;
        let response = original.call(kind::PULSE, handshake.heartbeat_for(node).encode_to_vec().into()).await;
        NodeHeartbeatReply::decode(response.ok()?).ok()?.own
    };
    if matches!(timeout(PROBE_TIMEOUT, probe).await, Ok(Some(responder)) if responder.drawn == known.drawn) {
        tracing::warn!(%node, from = %from.remote_addr(), "refusing a copy of a member that still responds");
        // Every release stops when it learns of another process with its own incarnation number.
        return Some(refusal(NodeIncarnation { number: claimed.number, ..known }));
    }
    // An unknown process that has met a copy of this node is probably a copy too. It gives up the connection, because it
    // finds this node outdated. If this node really was replaced, the responses to its own heartbeats say so.
    handshake.incarnations().is_later_copy(node, from_wire(heartbeat.seen?)).then(|| refusal(known))
}
