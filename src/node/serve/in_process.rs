//! In-process requests, which a client inside this node makes without a network connection. They have the
//! node's privileges. Requests for a gateway's caller have already been authorized ([`super::access::gateway_auth`]).

use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;

use futures_util::future::{BoxFuture, pending, ready};
use prost::Message;

use nodenomad_model::id::NodeId;
use nodenomad_net::compile_once;
use nodenomad_net::containment::OnPanic;
use nodenomad_net::transport::{Class, Connection, Peer, Pipe};
use nodenomad_net::wire::{Reply, Request, RequestContext};

use super::NodeRequestHandler;

/// Identifies the caller of a request that has no connection of its own: this node, or the origin of a relayed call.
pub(super) struct StandInConnection {
    pub peer: Peer,
    pub class: Class,
    pub address: SocketAddr,
    pub key_hash: Option<[u8; 32]>,
}

impl NodeRequestHandler {
    /// Serves a request that this node has made itself.
    #[compile_once]
    pub async fn serve_in_process(
        self: Arc<NodeRequestHandler>,
        node: NodeId,
        request: Request,
        context: RequestContext,
    ) -> Reply {
        self.sample_own_origin(&request);
        let bytes = request.encoded_len();
        let own = StandInConnection {
            peer: Peer::Node(node),
            class: Class::Client,
            address: SocketAddr::from(([127, 0, 0, 1], 0)),
            key_hash: None,
        };
        let served = pin!(self.admit_and_serve(&own, bytes, || Ok((request, context))));
        // The request runs on its caller's task, but modifies the node's state.
        OnPanic::Exit.apply_async(served).await
    }
}

impl Connection for StandInConnection {
    fn peer(&self) -> &Peer {
        &self.peer
    }

    fn class(&self) -> Class {
        self.class
    }

    fn key_hash(&self) -> Option<[u8; 32]> {
        self.key_hash
    }

    fn remote_addr(&self) -> SocketAddr {
        self.address
    }

    fn open(&self) -> BoxFuture<'_, io::Result<Pipe>> {
        Box::pin(ready(Err(io::ErrorKind::Unsupported.into())))
    }

    fn accept(&self) -> BoxFuture<'_, io::Result<Pipe>> {
        Box::pin(pending())
    }

    fn closed(&self) -> BoxFuture<'_, ()> {
        Box::pin(pending())
    }

    fn close(&self, _reason: &str) {}
}
