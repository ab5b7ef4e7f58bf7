//! Serves both hops of a relayed call ([`crate::liveness::relay`]).
//!
//! The relay only ever connects directly, and neither hop accepts a relay call as its payload, so there is no second
//! hop. The limits of the two connections bound the calls in progress.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use prost::Message;
use tokio::time::{Instant, timeout_at};

use nodenomad_model::id::NodeId;
use nodenomad_net::error_chain::one_line;
use nodenomad_net::kind;
use nodenomad_net::rpc::CallError;
use nodenomad_net::transport::{Connection, Peer};
use nodenomad_net::wire::relay_reply::Outcome;
use nodenomad_net::wire::{RelayReply, RelayRequest, RelayedCall};

use super::NodeRequestHandler;
use super::in_process::StandInConnection;

/// The kinds of calls that can be relayed.
const RELAYABLE: [u16; 3] = [kind::CLIENT_REQUEST, kind::TRANSACTION, kind::MESSAGE];
/// How long a relay waits for its connection to the target. A request's timeout starts only when it arrives there.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

impl NodeRequestHandler {
    /// Forwards a call to its target, and returns an encoded [`RelayReply`].
    pub(super) async fn serve_relay(&self, from: &dyn Connection, body: Bytes) -> Bytes {
        self.forward(from, body).await.unwrap_or_else(encode_outcome)
    }

    async fn forward(&self, from: &dyn Connection, body: Bytes) -> Result<Bytes, Outcome> {
        let request = RelayRequest::decode(body).unwrap_or_default();
        let (Peer::Node(origin), Some(_)) = (from.peer(), relayable(request.kind)) else {
            return Err(not_relayable());
        };
        let target = NodeId(request.target);
        let unreachable = || Outcome::NotSent(format!("{} cannot reach {target}", self.reports.node()));
        if !self.heartbeats.is_alive(target) {
            return Err(unreachable());
        }
        let deadline = Instant::now() + Duration::from_millis(request.timeout_ms.into());
        let connect = self.addresses.peers().caller(target, from.class());
        let Ok(Ok(caller)) = timeout_at(deadline.min(Instant::now() + CONNECT_TIMEOUT), connect).await else {
            return Err(unreachable());
        };
        // Probes have no body.
        if !request.body.is_empty() {
            self.counts.relayed.inc();
        }
        let call = RelayedCall {
            origin: origin.0,
            address: from.remote_addr().to_string(),
            key_hash: from.key_hash().map(|hash| Bytes::copy_from_slice(&hash)).unwrap_or_default(),
            kind: request.kind,
            body: request.body,
        };
        match timeout_at(deadline, caller.call(kind::RELAYED, call.encode_to_vec().into())).await {
            Ok(Ok(reply)) => Ok(reply),
            Ok(Err(error @ CallError::Lost(_))) => Err(Outcome::Lost(one_line(&error))),
            Ok(Err(error)) => Err(Outcome::NotSent(one_line(&error))),
            Err(_) => Err(Outcome::Lost(format!("{target} did not respond in time"))),
        }
    }

    /// Serves a forwarded call as if its origin had sent it directly, and returns an encoded [`RelayReply`]. The future
    /// is boxed because the dispatch is recursive.
    pub(super) fn serve_relayed<'a>(&'a self, from: &'a dyn Connection, body: Bytes) -> BoxFuture<'a, Bytes> {
        Box::pin(async move {
            let call = RelayedCall::decode(body).unwrap_or_default();
            let (Some(kind), Ok(address)) = (relayable(call.kind), call.address.parse::<SocketAddr>()) else {
                return encode_outcome(not_relayable());
            };
            let origin = StandInConnection {
                peer: Peer::Node(NodeId(call.origin)),
                class: from.class(),
                address,
                key_hash: <[u8; 32]>::try_from(&call.key_hash[..]).ok(),
            };
            if self.is_blocked(&origin.peer, kind) {
                return encode_outcome(Outcome::NotSent(
                    "the origin or the target is no longer a member".to_owned(),
                ));
            }
            if !self.accept_call(&origin, kind) {
                return encode_outcome(Outcome::Response(Bytes::new()));
            }
            encode_outcome(Outcome::Response(self.dispatch(&origin, kind, call.body).await))
        })
    }
}

fn relayable(kind: u32) -> Option<u16> {
    RELAYABLE.into_iter().find(|relayable| u32::from(*relayable) == kind)
}

fn not_relayable() -> Outcome {
    Outcome::NotSent("this call cannot be relayed".to_owned())
}

fn encode_outcome(outcome: Outcome) -> Bytes {
    RelayReply { outcome: Some(outcome) }.encode_to_vec().into()
}
