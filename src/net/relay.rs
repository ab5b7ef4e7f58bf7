//! Calls that reach a member either directly or through one other member, the *relay*.
//!
//! A relayed call fails like a direct one: [`CallError::NotSent`] means that the target will never execute it, and
//! [`CallError::Lost`] that the outcome is unknown. Callers therefore keep their rules for retries. This module does
//! not choose relays.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use prost::Message;

use crate::kind;
use crate::rpc::{CallError, Caller};
use crate::wire::relay_reply::Outcome;
use crate::wire::{RelayReply, RelayRequest};
use nodenomad_model::id::NodeId;

/// How a call reaches a member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallPath {
    /// The member that serves the call.
    pub target: NodeId,
    /// The member that forwards the call. `None` for a direct call.
    pub relay: Option<NodeId>,
}

impl CallPath {
    /// The member to which the caller connects.
    pub fn first_hop(self) -> NodeId {
        self.relay.unwrap_or(self.target)
    }

    /// Makes a call. `caller` must be connected to [`CallPath::first_hop`]. A relay waits at most `within` for the
    /// target, but this function has no timeout of its own.
    pub async fn call(
        self,
        caller: &Caller,
        kind: u16,
        body: Bytes,
        within: Duration,
    ) -> Result<Bytes, CallError> {
        if self.relay.is_none() {
            return caller.call(kind, body).await;
        }
        let timeout_ms = u32::try_from(within.as_millis()).unwrap_or(u32::MAX);
        let request = RelayRequest { target: self.target.0, kind: kind.into(), body, timeout_ms };
        let reply = caller.call(kind::RELAY, request.encode_to_vec().into()).await?;
        let error = |why: String| Arc::new(io::Error::other(why));
        match RelayReply::decode(reply).unwrap_or_default().outcome {
            Some(Outcome::Response(response)) => Ok(response),
            Some(Outcome::NotSent(why)) => Err(CallError::NotSent(error(why))),
            Some(Outcome::Lost(why)) => Err(CallError::Lost(error(why))),
            None => Err(CallError::Lost(error(format!("{} did not report an outcome", self.first_hop())))),
        }
    }
}
