//! Queries between the gateways of different nodes, which change no data and are served from memory.
//!
//! They share the calls between gateways with the forwarding of jobs, whose requests use other field numbers. A release
//! that does not know a query returns an empty response, as does a gateway that has no result. So queries need no
//! cluster version.

use bytes::Bytes;
use prost::{Message, Oneof};

use nodenomad_gateway::{Caller, Host};
use nodenomad_model::id::NodeId;

#[derive(Clone, Oneof)]
pub enum PeerQuery {
    /// The stored key at which the caller's scan with this cursor continues.
    #[prost(uint64, tag = "1130")]
    ScanPosition(u64),
    /// The gateway's address for clients, if it runs in cluster mode.
    #[prost(message, tag = "1131")]
    ClusterAddress(NoArguments),
    /// The gateway's address for Sentinel clients, if its node can serve requests.
    #[prost(message, tag = "1132")]
    SentinelAddress(NoArguments),
    /// Kills the caller's functions if true, and otherwise their other scripts. Has an answer if there were any.
    #[prost(bool, tag = "1140")]
    Kill(bool),
}

#[derive(Clone, Message)]
pub struct NoArguments {}

#[derive(Message)]
struct Request {
    #[prost(oneof = "PeerQuery", tags = "1130, 1131, 1132, 1140")]
    query: Option<PeerQuery>,
}

#[derive(Message)]
struct Response {
    #[prost(bytes = "bytes", optional, tag = "1130")]
    answer: Option<Bytes>,
}

/// The node has no gateway, or has not responded.
pub struct Unreachable;

impl PeerQuery {
    /// Sends the query to another node, and returns the response of its gateway, if there is one.
    pub async fn send(
        self,
        node: NodeId,
        caller: &Caller,
        host: &Host,
    ) -> Result<Option<Bytes>, Unreachable> {
        let request = Request { query: Some(self) }.encode_to_vec();
        let response = host.call_gateway(node, caller, request.into()).await.ok_or(Unreachable)?;
        Ok(Response::decode(response).unwrap_or_default().answer)
    }

    /// Returns the response to a call from another gateway, or `None` if the call is not a query.
    pub fn respond(request: &[u8], answer: impl FnOnce(PeerQuery) -> Option<Bytes>) -> Option<Bytes> {
        let query = Request::decode(request).ok()?.query?;
        Some(Response { answer: answer(query) }.encode_to_vec().into())
    }
}
