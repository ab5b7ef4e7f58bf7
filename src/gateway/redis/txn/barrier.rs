//! Barriers: calls between gateways that return once the other gateway has executed earlier side effects.
//!
//! A barrier changes no data, so it is safe to repeat. It is decoded from the same bytes as the other calls between
//! gateways, whose tags it does not use. Releases that share a cluster must agree on the tags.

use bytes::Bytes;
use futures_util::future::join_all;
use prost::{Message, Oneof};

use nodenomad_gateway::{Caller, Host};
use nodenomad_model::id::NodeId;

#[derive(Message)]
pub struct Barrier {
    #[prost(oneof = "Condition", tags = "1120, 1121")]
    pub condition: Option<Condition>,
}

#[derive(Oneof)]
pub enum Condition {
    #[prost(message, tag = "1120")]
    Published(Published),
    #[prost(message, tag = "1121")]
    Served(Served),
}

/// The messages before a position in [commit order](super::commit_order) have been published.
#[derive(Message)]
pub struct Published {
    #[prost(fixed32, repeated, tag = "1")]
    pub key_hashes: Vec<u32>,
    #[prost(uint64, tag = "2")]
    pub committed_at: u64,
    #[prost(uint32, tag = "3")]
    pub index: u32,
}

/// The clients that were blocked on these keys before a push have been served.
#[derive(Message)]
pub struct Served {
    /// As they are stored.
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub keys: Vec<Bytes>,
    /// The time since the push.
    #[prost(uint64, tag = "2")]
    pub age_us: u64,
}

/// The response to a barrier. It is empty, except for [`Served`].
#[derive(Message)]
pub struct BarrierReply {
    /// The keys in which a client has found no element left.
    #[prost(bytes = "bytes", repeated, tag = "1")]
    pub drained: Vec<Bytes>,
    /// The keys whose clients have not been served, because another node has an older client.
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub yielding: Vec<Bytes>,
}

/// Waits until the condition holds on these nodes. Skips a node that has no gateway or does not respond.
pub async fn wait(
    host: &Host,
    caller: &Caller,
    nodes: Vec<NodeId>,
    condition: Condition,
) -> Vec<BarrierReply> {
    if nodes.is_empty() {
        return Vec::new();
    }
    let request = Bytes::from(Barrier { condition: Some(condition) }.encode_to_vec());
    let calls =
        Vec::from_iter(nodes.into_iter().map(|node| host.call_gateway(node, caller, request.clone())));
    let responses = join_all(calls).await;
    responses.into_iter().flatten().filter_map(|response| BarrierReply::decode(response).ok()).collect()
}
