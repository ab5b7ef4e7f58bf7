//! Requests that a client inside this node makes without a connection. They have the node's privileges; requests for
//! a gateway's caller were authorized before ([`super::callers`]).

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::future::{BoxFuture, pending, ready};
use prost::Message;

use nodenomad_model::id::NodeId;
use nodenomad_net::transport::{Class, Connection, Peer, Pipe};
use nodenomad_net::wire::{Reply, Request};

use super::Requests;

/// Whom a member sees where it asks itself.
struct Within(Peer);

impl Requests {
    /// Answers a request that this member has made itself.
    pub async fn answer_within(self: Arc<Requests>, node: NodeId, request: Request) -> Reply {
        let bytes = request.encoded_len();
        self.take_in(&Within(Peer::Node(node)), bytes, || Ok(request)).await
    }
}

impl Connection for Within {
    fn peer(&self) -> &Peer {
        &self.0
    }

    fn class(&self) -> Class {
        Class::Client
    }

    fn remote_addr(&self) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], 0))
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
