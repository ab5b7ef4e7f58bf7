//! Cluster-wide publish/subscribe. A published message reaches the channel's subscribers on every node.
//! Messages are not stored, so only current subscribers receive them.
//!
//! ```text
//! publisher's node --> the channel's sequencer --> every member --> local subscribers
//!                  <-- number of receivers,    <--
//!                      and unreachable members
//! ```
//!
//! Each channel has a sequencer node, chosen by rendezvous hashing, so all nodes with the same map choose the
//! same one. The sequencer broadcasts one batch of messages (`outgoing`) at a time. Because every message goes to all members, a
//! subscription is local to the subscriber's node, and takes effect as soon as it is acknowledged.
//!
//! A sequencer that does not respond may have delivered the message to all members, some, or none. The
//! publisher's node therefore sends the same message to the next candidate. Members deduplicate messages by
//! sequence number (`dedup`), so only those that missed the message deliver it. As a last resort, the
//! publisher's node acts as the sequencer itself. A sequencer that does not know all members, for example
//! just after startup, declines.
//!
//! An unresponsive member is waited for once, and then skipped until it responds again (`peers`). The
//! publisher's node later tells that member that it missed a message, and the member closes the connections
//! of the clients that were subscribed at that time. Subscribers thus learn of the gap, although later
//! messages may reach them first.
//!
//! ## Invariants and what guards each
//!
//! - While the publisher and the subscriber are alive, a message is delivered exactly once, or the
//!   subscriber's connection is closed: guarded by
//!   `cluster::messages::messages_are_delivered_when_the_sequencer_crashes`,
//!   `cluster::messages::subscriber_is_notified_of_missed_messages`.
//! - While a channel's sequencer responds, all subscribers receive its messages in the same order: guarded by
//!   `cluster::messages::all_subscribers_see_the_same_order`.
//! - A resent message is not delivered twice: guarded by `dedup::tests::each_number_is_accepted_once`.
//!
//! A node does not know the subscribers of other nodes: every message goes to all members and is matched against all
//! their patterns, whose number is bounded.

mod dedup;
mod outgoing;
mod subscribers;
mod peers;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{BoxFuture, join_all};
use nodenomad_model::data::key::VALUE_MAX_BYTES;
use nodenomad_model::id::NodeId;
use nodenomad_net::wire::{
    GatewayCall, KeyNotice, ListenersReply, MessageReply, MessageRequest, MissedMessage, Publish,
    message_request::Body,
};
use parking_lot::Mutex;
use prost::Message as _;
use tokio::sync::{Notify, broadcast, oneshot};
use tokio::time::Instant;

use dedup::{SeenMessages, SequenceAllocator};
use outgoing::{BATCH_MAX, OutgoingQueues};
use peers::{NoResponse, PubSubPeers};

pub use peers::{CONTROL_MAX_BYTES, PubSubDeps, announcement_request};
pub use subscribers::{
    BACKLOG_MAX_BYTES, CHANNELS_MAX, Delivery, PATTERNS_MAX, QUEUED_OVERHEAD_BYTES, Subscriber,
    SubscriptionLimit,
};

/// Maximum size of a message: the same as that of a value.
pub const MESSAGE_MAX_BYTES: usize = VALUE_MAX_BYTES;
/// Maximum length of a channel name in a publish request.
pub const CHANNEL_MAX_BYTES: usize = 128 << 10;
/// Maximum number of notices queued for a gateway. When the queue is full, the oldest is dropped.
const NOTICES_MAX: usize = 1024;
/// Number of locks that serialize broadcasts. Channels that hash to the same lock wait for each other.
const LOCK_STRIPES: usize = 64;

/// Handles a call from the gateway of another node. `None` means that the gateway has stopped.
pub type GatewayHandler = Arc<dyn Fn(GatewayCall) -> BoxFuture<'static, Option<Bytes>> + Send + Sync>;

/// A node's publish/subscribe service.
pub struct PubSub {
    node: NodeId,
    remote: Arc<PubSubPeers>,
    subscribers: Arc<subscribers::Subscribers>,
    sequence: SequenceAllocator,
    outgoing: OutgoingQueues,
    seen: Mutex<SeenMessages>,
    broadcast_locks: [tokio::sync::Mutex<()>; LOCK_STRIPES],
    notices: broadcast::Sender<KeyNotice>,
    gateway: Mutex<Option<GatewayHandler>>,
}

impl PubSub {
    /// `incarnation` is unique across all incarnations of all nodes. `budget_bytes` bounds the messages that
    /// subscribers have not read.
    pub fn new(deps: PubSubDeps, incarnation: u64, budget_bytes: usize) -> PubSub {
        let notices = broadcast::Sender::new(NOTICES_MAX);
        PubSub {
            node: deps.node,
            remote: PubSubPeers::new(deps, notices.clone()),
            subscribers: subscribers::Subscribers::new(budget_bytes),
            sequence: SequenceAllocator::new(incarnation),
            outgoing: OutgoingQueues::default(),
            seen: Mutex::default(),
            broadcast_locks: std::array::from_fn(|_| tokio::sync::Mutex::default()),
            notices,
            gateway: Mutex::default(),
        }
    }

    /// A new subscriber. When `evicted` is notified, it has fallen too far behind and its owner must drop it.
    pub fn new_subscriber(&self, evicted: Arc<Notify>) -> Subscriber {
        self.subscribers.register(evicted)
    }

    /// Publishes a message to all subscribers of its channel, and returns their number.
    ///
    /// The message can overtake those that [`PubSub::enqueue`] has queued, so a channel must use only one of the two. The
    /// channels of clients use the queue.
    pub async fn publish(&self, channel: Bytes, message: Bytes) -> u64 {
        self.publish_batch(channel, message, &[]).await
    }

    /// Like [`PubSub::publish`], but concurrent messages share a request. The message has its place among the queued
    /// messages of its channel as soon as this returns.
    pub fn enqueue(self: &Arc<PubSub>, channel: Bytes, message: Bytes) -> impl Future<Output = u64> + use<> {
        let (responder, receivers) = oneshot::channel();
        if self.outgoing.push(channel.clone(), (message, responder)) {
            // A task of its own, because a batch must not end when one of its publishers is cancelled.
            self.remote.exec.spawn(Arc::clone(self).send_queued(channel));
        }
        // The task is dropped only when the node stops.
        async { receivers.await.unwrap_or(0) }
    }

    async fn send_queued(self: Arc<PubSub>, channel: Bytes) {
        loop {
            let (mut further, responders): (Vec<Bytes>, Vec<oneshot::Sender<u64>>) =
                self.outgoing.next_batch(&channel, BATCH_MAX).into_iter().unzip();
            if further.is_empty() {
                return;
            }
            let first = further.remove(0);
            let receivers = self.publish_batch(channel.clone(), first, &further).await;
            for responder in responders {
                let _ = responder.send(receivers); // the publisher may have disconnected
            }
        }
    }

    /// A batch has one sequence number, and is delivered and resent as a whole.
    async fn publish_batch(&self, channel: Bytes, message: Bytes, further: &[Bytes]) -> u64 {
        let number = self.sequence.next().await;
        let (incarnation, number) = (self.sequence.incarnation, number.value);
        let members = self.members().into_iter().collect();
        let publish = Publish { channel, message, passed_on: false, life: incarnation, number, members };
        let MessageReply { mut receivers, missed, .. } =
            self.send_to_sequencer(publish.clone(), further).await;
        for node in missed.into_iter().map(NodeId) {
            match node == self.node {
                true => receivers += self.deliver(&publish, further),
                false => self.remote.record_missed(node),
            }
        }
        receivers
    }

    fn members(&self) -> BTreeSet<u64> {
        self.remote.all().into_iter().chain([self.node]).map(|node| node.0).collect()
    }

    fn knows_all_members(&self, members: &[u64]) -> bool {
        let known = self.members();
        members.iter().all(|node| known.contains(node))
    }

    async fn send_to_sequencer(&self, publish: Publish, further: &[Bytes]) -> MessageReply {
        for sequencer in self.sequencers(&publish.channel) {
            // A sequencer that did not respond may have reached some members. The next candidate reaches the
            // rest.
            if let Ok(reply) =
                self.remote.request_with(sequencer, Body::Publish(publish.clone()), further).await
                && !reply.declined
            {
                return reply;
            }
        }
        self.broadcast_message(publish, further).await
    }

    /// Sends a notice to the gateways of all other members. Delivery is best-effort, and does not wait for
    /// the gateways to process it.
    pub async fn notify(&self, notice: KeyNotice) {
        let remote = self.remote.all().into_iter();
        join_all(remote.map(|node| self.remote.request(node, Body::Notice(notice.clone())))).await;
    }

    /// Subscribes to the notices that other members send to this node's gateways.
    pub fn notices(&self) -> broadcast::Receiver<KeyNotice> {
        self.notices.subscribe()
    }

    /// Calls the gateway of another member, which may receive the call more than once. Waits for as long as that member
    /// responds to probes. Returns `None` if the member has no gateway, or has not responded.
    pub async fn call_gateway(&self, node: NodeId, call: GatewayCall) -> Option<Bytes> {
        self.remote.request(node, Body::Gateway(call)).await.ok()?.gateway_response
    }

    pub fn set_gateway_handler(&self, handler: GatewayHandler) {
        *self.gateway.lock() = Some(handler);
    }

    /// Collects subscription statistics from the whole cluster: the subscriber count of each given channel,
    /// the number of patterns, and the active channels that match `pattern`.
    pub async fn subscriptions(&self, channels: &[Bytes], pattern: Option<Bytes>) -> ListenersReply {
        let query = nodenomad_net::wire::Listeners { channels: channels.to_vec(), pattern };
        let remote = self.remote.all().into_iter();
        let replies =
            join_all(remote.map(|node| self.remote.request(node, Body::Listeners(query.clone())))).await;
        let mut sum = self.local_subscriptions(&query);
        let mut names = BTreeSet::from_iter(std::mem::take(&mut sum.channels));
        for listeners in replies.into_iter().flatten().filter_map(|reply| reply.listeners) {
            sum.counts.iter_mut().zip(listeners.counts).for_each(|(sum, count)| *sum += count);
            sum.patterns += listeners.patterns;
            names.extend(listeners.channels);
        }
        sum.channels = names.into_iter().collect();
        sum
    }

    /// Handles a request from another member.
    pub async fn handle_request(&self, body: Bytes) -> MessageReply {
        let empty = MessageReply::default();
        let MessageRequest { body, further } = MessageRequest::decode(body).unwrap_or_default();
        match body {
            Some(Body::Publish(publish)) if publish.passed_on => {
                MessageReply { receivers: self.deliver(&publish, &further), ..empty }
            }
            Some(Body::Publish(publish)) if !self.knows_all_members(&publish.members) => {
                MessageReply { declined: true, ..empty }
            }
            Some(Body::Publish(publish)) => self.broadcast_message(publish, &further).await,
            Some(Body::Listeners(query)) => {
                MessageReply { listeners: Some(self.local_subscriptions(&query)), ..empty }
            }
            Some(Body::Notice(notice)) => {
                let _ = self.notices.send(notice); // this node may have no gateway
                empty
            }
            Some(Body::Gateway(call)) => {
                let handler = self.gateway.lock().clone();
                match handler {
                    Some(handler) => MessageReply { gateway_response: handler(call).await, ..empty },
                    None => empty,
                }
            }
            Some(Body::Missed(MissedMessage { ago_ms })) => {
                // If this node started after the missed message, so did all its subscriptions.
                if let Some(at) = Instant::now().checked_sub(Duration::from_millis(ago_ms)) {
                    self.subscribers.close_after_gap(at);
                }
                empty
            }
            // A liveness probe. The response must not be empty, because an empty response means that the call
            // is forbidden.
            None => MessageReply { listeners: Some(ListenersReply::default()), ..empty },
        }
    }

    /// Broadcasts a message to all members, acting as the channel's sequencer.
    async fn broadcast_message(&self, publish: Publish, further: &[Bytes]) -> MessageReply {
        let _guard = self.broadcast_locks
            [rendezvous_hash(&publish.channel, NodeId(0)) as usize % LOCK_STRIPES]
            .lock()
            .await;
        let publish = Publish { passed_on: true, members: Vec::new(), ..publish };
        let remote = self.remote.all();
        let requests = remote
            .iter()
            .map(|node| self.remote.request_with(*node, Body::Publish(publish.clone()), further));
        let mut sum = MessageReply::default();
        for (node, requests) in remote.iter().zip(join_all(requests).await) {
            match requests {
                Ok(requests) => sum.receivers += requests.receivers,
                Err(NoResponse) => sum.missed.push(node.0),
            }
        }
        sum.receivers += self.deliver(&publish, further);
        sum
    }

    /// Delivers a batch to this node's subscribers, unless it is a duplicate. Returns the receivers of its first message.
    fn deliver(&self, publish: &Publish, further: &[Bytes]) -> u64 {
        let is_new = publish.number == 0 || self.seen.lock().insert(publish.life, publish.number);
        if !is_new {
            return self.subscribers.count(&publish.channel);
        }
        let receivers = self.subscribers.deliver(&publish.channel, &publish.message);
        for message in further {
            self.subscribers.deliver(&publish.channel, message);
        }
        receivers
    }

    fn local_subscriptions(&self, query: &nodenomad_net::wire::Listeners) -> ListenersReply {
        ListenersReply {
            counts: self.subscribers.counts(&query.channels),
            channels: query.pattern.as_ref().map(|it| self.subscribers.channels(it)).unwrap_or_default(),
            patterns: self.subscribers.patterns(),
        }
    }

    /// The channel's sequencer and its fallbacks, in order: all nodes that rank before this one.
    fn sequencers(&self, channel: &Bytes) -> Vec<NodeId> {
        let own = rendezvous_hash(channel, self.node);
        let remote = self.remote.all().into_iter().map(|node| (rendezvous_hash(channel, node), node));
        let mut before: Vec<_> = remote.filter(|(weight, _)| *weight < own).collect();
        before.sort_unstable();
        before.into_iter().map(|(_, node)| node).collect()
    }
}

/// The rendezvous hash. The node with the lowest value is the channel's sequencer.
fn rendezvous_hash(channel: &[u8], node: NodeId) -> u64 {
    let mut hasher = blake3::Hasher::new();
    hasher.update(&node.0.to_le_bytes()).update(channel);
    u64::from_le_bytes(*hasher.finalize().as_bytes().first_chunk().expect("a hash has at least 8 bytes"))
}
