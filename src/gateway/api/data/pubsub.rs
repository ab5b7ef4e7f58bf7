//! Publish/subscribe in the form that both APIs send. `proto/nomad/v1/pubsub.proto` states the guarantees.

use std::future::ready;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use tokio::time::timeout;

use crate::call::Call;
use crate::grpc::Messages;
use crate::json::memory_for;
use crate::problem::{Code, Problem};
use crate::proto;
use nodenomad_gateway::{ChannelNames, Delivery, MessageStream, PubSubError};
use nodenomad_model::reason::Reason;

/// The longest pause in a stream. Clients detect a dead node by it, and proxies keep the connection open.
pub const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(5);

const CANNOT_PUBLISH: &str = "cannot publish the message";
const CANNOT_SUBSCRIBE: &str = "cannot subscribe";
const ENDED: &str = "the subscription has ended";

/// An open stream, which counts itself in the node's metrics.
struct OpenStream {
    call: Call,
    messages: MessageStream,
}

pub async fn publish(call: Call, request: proto::PublishRequest) -> Result<proto::PublishResponse, Problem> {
    let published = Box::pin(call.host().publish(call.caller(), request.channel, request.message));
    let Ok(result) = timeout(call.timeout(), published).await else {
        return Err(Problem::new(Code::UnknownOutcome, CANNOT_PUBLISH)
            .because("the request timed out, and the message may have reached some subscribers")
            .hint("publish it again only if the subscribers tolerate duplicates"));
    };
    Ok(proto::PublishResponse { receivers: result.map_err(|error| to_problem(CANNOT_PUBLISH, error))? })
}

/// Opens a stream. It starts with `subscribed`, and ends only with an error.
pub async fn subscribe(
    call: Call,
    request: proto::SubscribeRequest,
) -> Result<Messages<proto::SubscribeResponse>, Problem> {
    let names = ChannelNames::new(request.channels, request.patterns);
    let opened = names.and_then(|names| call.host().subscribe(call.caller(), names));
    let stream = OpenStream { messages: opened.map_err(|error| to_problem(CANNOT_SUBSCRIBE, error))?, call };
    stream.call.host().http_counts().streams.inc();
    let rest = stream::unfold(Some(stream), |stream| async move {
        let mut stream = stream?;
        let response = stream.next().await;
        let stream = response.is_ok().then_some(stream);
        Some((response, stream))
    });
    let first = proto::SubscribeResponse { subscribed: true, messages: Vec::new() };
    Ok(stream::once(ready(Ok(first))).chain(rest).boxed())
}

impl OpenStream {
    async fn next(&mut self) -> Result<proto::SubscribeResponse, Problem> {
        // The server polls for a response only when it has sent the previous one.
        self.call.memory().shrink(0);
        let batch = match timeout(KEEPALIVE_INTERVAL, self.messages.next()).await {
            Ok(batch) => batch.map_err(|error| to_problem(ENDED, error))?,
            Err(_) => Vec::new(),
        };
        let messages: Vec<proto::ChannelMessage> = batch.into_iter().map(to_proto).collect();
        let memory: usize = messages.iter().map(memory_for_message).sum();
        // A message cannot be split, so one that exceeds the whole budget takes all of it.
        self.call.reserve(memory.min(self.call.host().budgets().gateway_execution as usize)).await?;
        Ok(proto::SubscribeResponse { subscribed: false, messages })
    }
}

impl Drop for OpenStream {
    fn drop(&mut self) {
        self.call.host().http_counts().streams.dec();
    }
}

fn to_proto(Delivery { pattern, channel, message }: Delivery) -> proto::ChannelMessage {
    proto::ChannelMessage { channel, message, pattern: pattern.unwrap_or_default() }
}

fn memory_for_message(message: &proto::ChannelMessage) -> usize {
    memory_for(&message.channel) + memory_for(&message.message) + memory_for(&message.pattern)
}

fn to_problem(what: &str, error: PubSubError) -> Problem {
    let problem = |code| Problem::new(code, what).because(error);
    match error {
        PubSubError::NoName => problem(Code::Invalid),
        PubSubError::TooLarge { .. } => problem(Code::TooLarge),
        PubSubError::Unauthenticated => problem(Code::Unauthenticated),
        PubSubError::Forbidden(_) => problem(Code::Forbidden),
        PubSubError::Overloaded(_) => problem(Code::Overloaded),
        PubSubError::Stopping => problem(Code::Unavailable).hint("send the request to another node"),
        PubSubError::TooSlow => problem(Code::Overloaded)
            .with_reason(Some(Reason::SubscriberTooSlow))
            .hint("subscribe again, and read faster or from fewer channels"),
        PubSubError::Missed => {
            problem(Code::Unavailable).with_reason(Some(Reason::MessagesLost)).hint("subscribe again")
        }
    }
}
