//! Passes the publications and subscriptions of native clients to the node's gateways.
//!
//! The gateways own the permissions of channels and the keyspace notifications, so all protocols share one
//! implementation. The node cannot import them, and calls them through [`ChannelService`].

use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use nodenomad_model::metadata::access::directory::key_id;
use nodenomad_model::reports::client_table::{Protocol, Usage};
use nodenomad_model::schedule::balance::work::of_gateway;
use nodenomad_net::rpc::FrameStream;
use nodenomad_net::transport::{Connection, Peer};
use nodenomad_net::wire::channel_publish_reply::Outcome;
use nodenomad_net::wire::{
    ChannelFrame, ChannelPublish, ChannelPublishReply, ChannelRefusal, ChannelSubscribe, Failure,
    FailureCode, MapRequest, channel_frame, request,
};
use prost::Message;

use super::NodeRequestHandler;
use super::access::gateway_auth::{GatewayCaller, GatewayCredential};
use super::failures::{failure, forbidden, invalid, replaying};

/// Publishes and subscribes with the permissions of a native client.
pub trait ChannelService: Send + Sync {
    /// Returns the number of receivers. After a failure, nothing was published.
    fn publish(
        self: Arc<Self>,
        caller: GatewayCaller,
        request: ChannelPublish,
    ) -> BoxFuture<'static, Result<u64, Failure>>;

    /// Sends the frames of a subscription until it ends. After a failure, nothing was sent.
    fn subscribe(
        self: Arc<Self>,
        caller: GatewayCaller,
        request: ChannelSubscribe,
        frames: &mut FrameStream,
    ) -> BoxFuture<'_, Result<(), Failure>>;
}

impl NodeRequestHandler {
    pub(super) async fn serve_publish(&self, from: &dyn Connection, body: Bytes) -> ChannelPublishReply {
        let outcome = match self.publish_for(from, body).await {
            Ok(receivers) => Outcome::Receivers(receivers),
            Err(failure) => Outcome::Refusal(to_refusal(failure)),
        };
        ChannelPublishReply { outcome: Some(outcome) }
    }

    async fn publish_for(&self, from: &dyn Connection, body: Bytes) -> Result<u64, Failure> {
        let permit = self.limiter.try_acquire(body.len());
        let _permit = permit.map_err(|full| failure(FailureCode::FailureBusy, full))?;
        let usage = Usage { requests: 1, bytes: body.len() as u64, work: of_gateway(1), ..Usage::default() };
        let request = ChannelPublish::decode(body).map_err(invalid)?;
        let caller = self.channel_caller(from)?;
        let service = self.started_channel_service()?;
        let client = caller.client_id(Protocol::Native);
        self.check_rate(client, 1, false).map_err(|it| failure(FailureCode::FailureBusy, it.message))?;
        self.clients.record(client, usage, None);
        service.publish(caller, request).await
    }

    pub(super) async fn serve_subscribe(&self, from: &dyn Connection, head: Bytes, mut frames: FrameStream) {
        let served = tokio::select! {
            biased;
            () = from.closed() => return,
            served = self.subscribe_for(from, head, &mut frames) => served,
        };
        if let Err(failure) = served {
            let frame = ChannelFrame { body: Some(channel_frame::Body::Refusal(to_refusal(failure))) };
            // The client may be gone.
            let _ = frames.send(frame.encode_to_vec().into()).await;
            let _ = frames.finish().await;
        }
    }

    async fn subscribe_for(
        &self,
        from: &dyn Connection,
        head: Bytes,
        frames: &mut FrameStream,
    ) -> Result<(), Failure> {
        let request = ChannelSubscribe::decode(head).map_err(invalid)?;
        let caller = self.channel_caller(from)?;
        let service = self.started_channel_service()?;
        service.subscribe(caller, request, frames).await
    }

    fn channel_caller(&self, from: &dyn Connection) -> Result<GatewayCaller, Failure> {
        // A member's client may act for a gateway's caller, whose permissions this node cannot see.
        let Peer::Client(name) = from.peer() else {
            return Err(forbidden("only a user can publish and subscribe through the native protocol"));
        };
        // A node that refuses even the shard map is outdated, and so is its copy of the permissions.
        self.check_request(from.peer(), &request::Body::Map(MapRequest::default()))?;
        if self.is_replaying() {
            return Err(replaying());
        }
        // Only the transport of an insecure cluster has no keys.
        let credential = match from.key_hash() {
            Some(hash) => GatewayCredential::Certificate(key_id(&hash)),
            None => GatewayCredential::Guest,
        };
        Ok(GatewayCaller { user: Some((name.clone(), credential)), address: from.remote_addr() })
    }

    fn started_channel_service(&self) -> Result<Arc<dyn ChannelService>, Failure> {
        let service = self.channel_service.lock().as_ref().and_then(Weak::upgrade);
        service.ok_or_else(|| failure(FailureCode::FailureBusy, "the node is starting"))
    }
}

fn to_refusal(failure: Failure) -> ChannelRefusal {
    ChannelRefusal { code: failure.code, message: failure.message }
}
