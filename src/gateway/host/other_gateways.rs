//! Communication between the gateways of different nodes: notices and calls.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_net::wire::{GatewayCall, KeyNotice};
use nodenomad_node::features::pubsub::announcement_request;
use nodenomad_node::serve::GatewayCaller;
use tokio::sync::broadcast;

use super::Host;
use crate::caller::Caller;

impl Host {
    /// The members of the cluster in this node's copy of the metadata, in the order of their IDs.
    pub fn members(&self) -> Vec<NodeId> {
        self.0.node.requests.view.current().map.members().map(|node| node.id).collect()
    }

    /// Sends a notice to the gateways of all other nodes. Delivery is not guaranteed.
    pub async fn notify(&self, notice: KeyNotice) {
        self.0.node.requests.messages.notify(notice).await;
    }

    /// Makes the gateways of all other nodes announce their blocked clients again.
    pub async fn request_announcements(&self) {
        self.notify(announcement_request()).await;
    }

    /// The notices that other nodes send from now on.
    pub fn notices(&self) -> broadcast::Receiver<KeyNotice> {
        self.0.node.requests.messages.notices()
    }

    /// The shard of a key, as far as this node knows it.
    pub fn shard_of(&self, key: &Key) -> Option<ShardId> {
        Some(self.0.client.get()?.map().route(key)?.shard)
    }

    /// The leader of a key's shard, as far as this node knows it.
    pub fn leader_of(&self, key: &Key) -> Option<NodeId> {
        let client = self.0.client.get()?;
        let shard = self.shard_of(key)?;
        match self.0.node.requests.shards.get(shard) {
            Some(replica) => replica.group.leadership().node,
            None => client.known_leader(shard),
        }
    }

    /// Sends a request to the gateway of another node, which may receive it more than once. Returns `None` if that node
    /// has no gateway, or has not responded.
    pub async fn call_gateway(&self, node: NodeId, caller: &Caller, request: Bytes) -> Option<Bytes> {
        self.0.node.requests.messages.call_gateway(node, caller.identity().to_call(request)).await
    }

    /// Passes the calls of other gateways to `serve`, with the caller that their node has authenticated. This node
    /// authorizes that caller's requests like those of its own callers, so it accepts no call while it cannot do that.
    pub async fn serve_gateway_calls<F>(&self, serve: F)
    where
        F: Fn(Caller, Bytes) -> BoxFuture<'static, Option<Bytes>> + Send + Sync + 'static,
    {
        self.ready().await;
        // The node keeps the handler, so a strong reference would keep the node alive.
        let host = Arc::downgrade(&self.0);
        self.0.node.requests.messages.set_gateway_handler(Arc::new(move |call: GatewayCall| {
            let caller = host.upgrade().filter(|host| !host.node.requests.is_replaying()).and_then(|host| {
                Some(Caller::new(&host.node.requests, host.client.get()?, GatewayCaller::from_call(&call)?))
            });
            match caller {
                Some(caller) => serve(caller, call.request),
                None => Box::pin(async { None }),
            }
        }));
    }
}
