//! Publish/subscribe for gRPC, REST and the native protocol, with the limits and permissions of the Redis gateway.

use bytes::Bytes;
use futures_util::FutureExt;
use nodenomad_model::metadata::access::Verb;
use nodenomad_node::features::pubsub::MESSAGE_MAX_BYTES;
use tokio::time::Instant;

use super::Host;
use crate::caller::Caller;
use crate::memory::WAIT_MAX;
use crate::message_stream::{ChannelNames, MessageStream, PubSubError, check_name};

/// A message is copied for this node's subscribers, and into a request for each of two other nodes.
const MESSAGE_COPIES: usize = 3;

impl Host {
    /// Publishes a message to the whole cluster, and returns the number of receivers. After an error, nothing was
    /// published. If the call is cancelled, the message may reach only some subscribers.
    pub async fn publish(&self, caller: &Caller, channel: Bytes, message: Bytes) -> Result<u64, PubSubError> {
        check_name(&channel)?;
        if message.len() > MESSAGE_MAX_BYTES {
            return Err(PubSubError::TooLarge {
                what: "the size of a message in bytes",
                max: MESSAGE_MAX_BYTES,
            });
        }
        let memory = self.0.execution_memory.reservation();
        let reserved = memory.grow(MESSAGE_COPIES * message.len(), Instant::now() + WAIT_MAX).await;
        reserved.map_err(|_| PubSubError::Overloaded("this message"))?;
        self.check_running()?;
        caller.publish(channel, message).await.map_err(|_| PubSubError::denied(caller, Verb::Write))
    }

    /// Subscribes to all names or to none. The subscription is active when this call returns.
    pub fn subscribe(&self, caller: &Caller, names: ChannelNames) -> Result<MessageStream, PubSubError> {
        self.check_running()?;
        MessageStream::open(&self.0.node, &self.0.events, &self.0.request_memory, caller, names)
    }

    /// A client can retry a refusal at another node, but not a publication that the shutdown has interrupted.
    fn check_running(&self) -> Result<(), PubSubError> {
        match self.stopping().now_or_never() {
            Some(()) => Err(PubSubError::Stopping),
            None => Ok(()),
        }
    }
}
