//! Publish/subscribe on the channels that Redis clients, REST and gRPC use too.
//!
//! ```no_run
//! # mod nodenomad { pub use nodenomad_client as client; }
//! use futures_util::TryStreamExt;
//! use nodenomad::client::pubsub::{Channels, SubscriptionEvent};
//!
//! # async fn run(client: nodenomad::client::Client) -> Result<(), nodenomad::client::Error> {
//! let mut news = client.subscribe(Channels::new().pattern(b"news.*")).await?;
//! client.publish(b"news.tech", "hello").await?;
//! while let Some(event) = news.try_next().await? {
//!     match event {
//!         SubscriptionEvent::Message(message) => println!("{}", message.message.escape_ascii()),
//!         gap => println!("messages may have been lost: {gap:?}"),
//!     }
//! }
//! # Ok(())
//! # }
//! ```
//!
//! Messages are not stored. Any member serves both operations.
//!
//! ## Invariants and what guards each
//!
//! - A subscription moves to another member when its own fails, and reports the gap only once it is active there. A
//!   message that may have been published is not sent again: guarded by
//!   `cluster::channels::a_subscription_moves_and_reports_a_gap_when_its_node_dies`.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, Stream, StreamExt};
use nodenomad_model::id::NodeId;
use nodenomad_net::kind;
use nodenomad_net::rpc::{CallError, FrameStream, INLINE_MAX_BYTES, open_stream};
use nodenomad_net::transport::{Address, Connection};
use nodenomad_net::wire::channel_frame::Body;
use nodenomad_net::wire::channel_publish_reply::Outcome;
use nodenomad_net::wire::{
    ChannelFrame, ChannelMessage, ChannelPublish, ChannelPublishReply, ChannelRefusal, ChannelSubscribe,
    Failure,
};
use prost::Message as _;
use tokio::time::{Instant, timeout, timeout_at};

use super::error::{Cause, Error};
use super::kv::Client;
use super::request::cluster::Cluster;
use super::request::retry::{AttemptError, Retry, RetryAction, RetryKind};

/// How long a publication waits for a connection before it tries another member.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(1);

/// The channels and patterns of a subscription. Together they can have up to 256 KiB.
#[derive(Clone, Debug, Default)]
pub struct Channels(ChannelSubscribe);

/// What a [`Subscription`] yields.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum SubscriptionEvent {
    /// A message. It arrives once for its channel, and once for each matching pattern.
    Message(Message),
    /// Messages may have been lost. The subscription is already active again, so a program that now reads the state
    /// that the messages describe misses no later change.
    Gap(GapCause),
}

/// A published message.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Message {
    /// The channel to which the message was published.
    pub channel: Bytes,
    /// The pattern that has matched the channel, or `None` for a subscription to the channel itself.
    pub pattern: Option<Bytes>,
    /// The content.
    pub message: Bytes,
}

/// Why messages may have been lost.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum GapCause {
    /// The subscriber has fallen too far behind, and the member has dropped its backlog.
    TooSlow,
    /// The member has stopped, was unreachable, or has given up on a subscriber that read nothing for 30 s.
    Interrupted,
}

/// A stream of the messages of channels. Dropping it unsubscribes, and cancelling a read loses nothing.
///
/// After an error for which [`Error::retryable`] is true, the next read tries to subscribe again. Any other error, such
/// as a revoked permission, ends the stream.
pub struct Subscription(BoxStream<'static, Result<SubscriptionEvent, Error>>);

struct Subscriber {
    cluster: Arc<Cluster>,
    request: Bytes,
    /// The stream from a member, or why the last one has ended.
    link: Result<Link, GapCause>,
    unread: std::vec::IntoIter<ChannelMessage>,
}

/// A subscription at one member. It has its own connection, so that a slow subscriber cannot block requests.
struct Link {
    node: NodeId,
    frames: FrameStream,
    _connection: Arc<dyn Connection>,
}

/// One attempt at one member.
struct Target {
    node: NodeId,
    address: Address,
    within: Duration,
}

impl Channels {
    /// Returns an empty set.
    pub fn new() -> Channels {
        Channels::default()
    }

    /// Adds a channel. The user needs the permission to read the key of the same name.
    pub fn channel(mut self, name: &[u8]) -> Channels {
        self.0.channels.push(Bytes::copy_from_slice(name));
        self
    }

    /// Adds a glob pattern as in Redis. The user needs the permission to read all keys with its literal prefix.
    pub fn pattern(mut self, pattern: &[u8]) -> Channels {
        self.0.patterns.push(Bytes::copy_from_slice(pattern));
        self
    }
}

impl Client {
    /// Publishes a message, and returns the number of subscriptions for which it was queued. The user needs the
    /// permission to write the key with the name of the channel.
    ///
    /// # Errors
    ///
    /// After [`Error::Unknown`], the message may have reached all subscribers, some or none. After any other error, it
    /// has reached none.
    pub async fn publish(&self, channel: &[u8], message: impl Into<Bytes>) -> Result<u64, Error> {
        let request = ChannelPublish { channel: Bytes::copy_from_slice(channel), message: message.into() };
        let request = Bytes::from(request.encode_to_vec());
        self.0.on_any_member(RetryKind::Once, |target| self.0.publish_at(target, request.clone())).await
    }

    /// Subscribes to channels and patterns. The subscription is active when this call returns.
    ///
    /// # Errors
    ///
    /// Fails without subscribing to any name if one of them is empty or forbidden.
    pub async fn subscribe(&self, channels: Channels) -> Result<Subscription, Error> {
        let request = Bytes::from(channels.0.encode_to_vec());
        let link = Ok(self.0.subscribe(&request).await?);
        let subscriber =
            Subscriber { cluster: Arc::clone(&self.0), request, link, unread: Vec::new().into_iter() };
        let events = stream::unfold(Some(subscriber), |subscriber| async move {
            let mut subscriber = subscriber?;
            let event = subscriber.next().await;
            let continues = event.as_ref().err().is_none_or(Error::retryable);
            Some((event, continues.then_some(subscriber)))
        });
        Ok(Subscription(events.fuse().boxed()))
    }
}

impl Stream for Subscription {
    type Item = Result<SubscriptionEvent, Error>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.0.poll_next_unpin(context)
    }
}

impl Subscriber {
    async fn next(&mut self) -> Result<SubscriptionEvent, Error> {
        loop {
            if let Some(ChannelMessage { channel, message, pattern }) = self.unread.next() {
                return Ok(SubscriptionEvent::Message(Message { channel, pattern, message }));
            }
            let link = match &mut self.link {
                Ok(link) => link,
                Err(cause) => {
                    let gap = SubscriptionEvent::Gap(*cause);
                    self.link = Ok(self.cluster.subscribe(&self.request).await?);
                    return Ok(gap);
                }
            };
            let node = link.node;
            let received = receive(&mut link.frames).await;
            match received {
                Ok(Some(Body::Messages(batch))) => self.unread = batch.messages.into_iter(),
                Ok(Some(Body::TooSlow(_))) => self.link = Err(GapCause::TooSlow),
                Ok(_) => self.link = Err(GapCause::Interrupted),
                Err(error) => {
                    tracing::debug!(%node, %error, "a subscription was interrupted");
                    self.cluster.pool.record_response(node, false);
                    self.link = Err(GapCause::Interrupted);
                }
            }
        }
    }
}

impl Cluster {
    /// Makes attempts at one member after another, until one succeeds or [`Retry`] gives up.
    async fn on_any_member<T, F>(&self, kind: RetryKind, attempt: impl Fn(Target) -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, AttemptError>>,
    {
        let mut retry = Retry::new(kind, self.timeout);
        loop {
            let within = retry.attempt()?;
            let Some(target) = self.next_target(retry.turn, within) else {
                let next = retry.no_route();
                self.prepare_retry(&mut retry, None, next).await;
                continue;
            };
            let node = target.node;
            let error = match attempt(target).await {
                Ok(result) => {
                    self.pool.record_response(node, true);
                    return Ok(result);
                }
                Err(error) => error,
            };
            match &error {
                AttemptError::Unsent(Cause::Call {
                    source: CallError::TooLarge { .. } | CallError::Busy,
                    ..
                }) => {}
                error => self.pool.record_response(node, matches!(error, AttemptError::Failure(..))),
            }
            retry.on_error(error)?;
            retry.turn += 1;
            self.prepare_retry(&mut retry, None, RetryAction::OtherMember).await;
        }
    }

    fn next_target(&self, turn: usize, within: Duration) -> Option<Target> {
        let node = self.nearest(None, turn)?;
        let address = self.map().member(node)?.address.clone();
        Some(Target { node, address, within })
    }

    async fn publish_at(&self, target: Target, request: Bytes) -> Result<u64, AttemptError> {
        let Target { node, address, within } = target;
        let end = Instant::now() + within;
        let connect_within = within.min(CONNECT_TIMEOUT);
        let caller = match timeout(connect_within, self.pool.caller(node, &address)).await {
            Ok(connected) => connected.map_err(AttemptError::Unsent)?,
            Err(_) => return Err(AttemptError::Unsent(no_response(node, connect_within))),
        };
        let response = match timeout_at(end, caller.call(kind::PUBLISH, request)).await {
            Ok(Ok(response)) => response,
            Ok(Err(source @ CallError::Lost(_))) => {
                return Err(AttemptError::Lost(Cause::Call { node, source }));
            }
            Ok(Err(source)) => return Err(AttemptError::Unsent(Cause::Call { node, source })),
            Err(_) => return Err(AttemptError::Lost(no_response(node, within))),
        };
        match ChannelPublishReply::decode(response).ok().and_then(|reply| reply.outcome) {
            Some(Outcome::Receivers(receivers)) => Ok(receivers),
            Some(Outcome::Refusal(refusal)) => Err(refused(node, refusal)),
            None => Err(AttemptError::Lost(Cause::Garbled { node, what: "it has no outcome" })),
        }
    }

    async fn subscribe(&self, request: &Bytes) -> Result<Link, Error> {
        self.on_any_member(RetryKind::Read, |target| self.subscribe_at(target, request.clone())).await
    }

    async fn subscribe_at(&self, target: Target, request: Bytes) -> Result<Link, AttemptError> {
        let Target { node, address, within } = target;
        if request.len() > INLINE_MAX_BYTES {
            let source = CallError::TooLarge { bytes: request.len() };
            return Err(AttemptError::Unsent(Cause::Call { node, source }));
        }
        let opened = timeout(within, self.open_link(node, &address, request)).await;
        opened.unwrap_or_else(|_| Err(AttemptError::Unsent(no_response(node, within))))
    }

    async fn open_link(&self, node: NodeId, address: &Address, request: Bytes) -> Result<Link, AttemptError> {
        let broken = |error: io::Error| {
            AttemptError::Unsent(Cause::Open { address: address.clone(), source: Arc::new(error) })
        };
        let connection = self.pool.connect(address, Some(node)).await.map_err(AttemptError::Unsent)?;
        let mut frames = open_stream(&connection, kind::SUBSCRIBE, request).await.map_err(broken)?;
        let first = receive(&mut frames).await.map_err(broken)?;
        match first {
            Some(Body::Subscribed(_)) => Ok(Link { node, frames, _connection: connection }),
            Some(Body::Refusal(refusal)) => Err(refused(node, refusal)),
            _ => {
                Err(AttemptError::Lost(Cause::Garbled { node, what: "it does not confirm the subscription" }))
            }
        }
    }
}

/// Returns the next frame, or `None` at the end of the stream.
async fn receive(frames: &mut FrameStream) -> io::Result<Option<Body>> {
    let Some(payload) = frames.recv().await? else { return Ok(None) };
    Ok(ChannelFrame::decode(payload).map_err(io::Error::other)?.body)
}

fn no_response(node: NodeId, waited: Duration) -> Cause {
    Cause::NoAnswer { who: node.to_string(), waited_ms: waited.as_millis() as u64 }
}

fn refused(node: NodeId, ChannelRefusal { code, message }: ChannelRefusal) -> AttemptError {
    AttemptError::Failure(node, Failure { code, message, ..Failure::default() })
}
