//! Serves publish/subscribe to native clients (`proto/channels.proto`).
//!
//! A publication is one call. A subscription is a stream on a connection of its own, because a subscriber that stops
//! reading uses up its connection's flow control window. The node sends `subscribed`, and then batches of messages.
//! Every end of the stream means that messages may have been lost. The client then subscribes again, and a refusal
//! reports a lost permission, so only a slow subscriber needs a last frame with the reason.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use nodenomad_net::rpc::FrameStream;
use nodenomad_net::wire::channel_frame::Body;
use nodenomad_net::wire::{
    ChannelFrame, ChannelMessage, ChannelMessages, ChannelPublish, ChannelSubscribe, Failure, FailureCode,
};
use nodenomad_node::features::pubsub::Delivery;
use nodenomad_node::serve::{ChannelService, GatewayCaller};
use prost::Message;
use tokio::time::{Instant, timeout};

use super::{Host, HostState};
use crate::memory::WAIT_MAX;
use crate::message_stream::{ChannelNames, MessageStream, PubSubError};

/// The time within which a native subscriber must take a frame, in addition to the time that the frame takes at the
/// lowest rate.
pub const FRAME_TIMEOUT: Duration = Duration::from_secs(30);
const FRAME_MIN_BYTES_PER_S: usize = 64 << 10;

impl ChannelService for HostState {
    fn publish(
        self: Arc<Self>,
        caller: GatewayCaller,
        request: ChannelPublish,
    ) -> BoxFuture<'static, Result<u64, Failure>> {
        Box::pin(async move {
            let host = Host(self);
            let caller = host.caller(caller.user, caller.address).await;
            host.publish(&caller, request.channel, request.message).await.map_err(to_failure)
        })
    }

    fn subscribe(
        self: Arc<Self>,
        caller: GatewayCaller,
        request: ChannelSubscribe,
        frames: &mut FrameStream,
    ) -> BoxFuture<'_, Result<(), Failure>> {
        Box::pin(async move {
            let host = Host(self);
            let names = ChannelNames::new(request.channels, request.patterns).map_err(to_failure)?;
            let caller = host.caller(caller.user, caller.address).await;
            let messages = host.subscribe(&caller, names).map_err(to_failure)?;
            if let Err(error) = host.stream_messages(messages, frames).await {
                tracing::debug!(%error, "a native subscription has failed");
            }
            Ok(())
        })
    }
}

impl Host {
    async fn stream_messages(&self, mut messages: MessageStream, frames: &mut FrameStream) -> io::Result<()> {
        self.send_frame(frames, Body::Subscribed(true)).await?;
        let end = loop {
            match messages.next().await {
                Ok(batch) => {
                    let batch = ChannelMessages { messages: batch.into_iter().map(to_message).collect() };
                    self.send_frame(frames, Body::Messages(batch)).await?;
                }
                Err(end) => break end,
            }
        };
        if end == PubSubError::TooSlow {
            self.send_frame(frames, Body::TooSlow(true)).await?;
        }
        timeout(FRAME_TIMEOUT, frames.finish()).await?
    }

    async fn send_frame(&self, frames: &mut FrameStream, body: Body) -> io::Result<()> {
        let frame = ChannelFrame { body: Some(body) };
        let bytes = frame.encoded_len();
        // The subscribers of a message share its memory, but each has its own encoding.
        let memory = self.0.execution_memory.reservation();
        let reserved = memory.grow(bytes, Instant::now() + WAIT_MAX).await;
        reserved.map_err(|_| io::Error::from(io::ErrorKind::OutOfMemory))?;
        let payload = frame.encode_to_vec();
        drop(frame);
        let limit = FRAME_TIMEOUT + Duration::from_secs((bytes / FRAME_MIN_BYTES_PER_S) as u64);
        timeout(limit, frames.send(payload.into())).await?
    }
}

fn to_message(Delivery { pattern, channel, message }: Delivery) -> ChannelMessage {
    ChannelMessage { channel, message, pattern }
}

fn to_failure(error: PubSubError) -> Failure {
    let code = match error {
        PubSubError::NoName => FailureCode::FailureInvalid,
        PubSubError::TooLarge { .. } => FailureCode::FailureTooLarge,
        PubSubError::Unauthenticated | PubSubError::Forbidden(_) => FailureCode::FailureForbidden,
        PubSubError::Overloaded(_) | PubSubError::Stopping | PubSubError::TooSlow | PubSubError::Missed => {
            FailureCode::FailureBusy
        }
    };
    Failure { code: code.into(), message: error.to_string(), ..Failure::default() }
}
