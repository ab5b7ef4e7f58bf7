//! A subscription to a fixed set of channels and patterns, as gRPC, REST and the native protocol offer it.
//!
//! A stream merges published messages with keyspace notifications, and always ends with the reason. A task of its own
//! moves the messages to the reader, one batch at a time. The task therefore notices an eviction or a revocation, and
//! frees the backlog, even while the reader is blocked on a client that does not read.
//!
//! ## Invariants and what guards each
//!
//! - A subscriber that falls behind is notified, after an unbroken sequence of messages: guarded by
//!   `cluster::channels::a_slow_subscriber_learns_of_its_gap`.
//! - A stream ends when its caller loses a permission or its credential: guarded by
//!   `cluster::channels::a_user_is_restricted_to_its_channels_and_keys`,
//!   `pubsub::a_stream_ends_with_its_permission_its_credential_or_its_node`.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use nodenomad_model::data::key::Key;
use nodenomad_model::metadata::access::Verb;
use nodenomad_node::features::pubsub::{CHANNEL_MAX_BYTES, CHANNELS_MAX, Delivery};
use nodenomad_node::run::server::NodeHandle;
use nodenomad_node::serve::RequiredPermission;
use tokio::sync::{Notify, mpsc};

use super::caller::Caller;
use super::keyspace_events::subscribers::{EventSink, EventSubscribers, EventSubscription};
use super::mailbox::{MailSize, Mailbox};
use super::memory::{Budget, Reservation};
use super::subscription::{SubscribeError, Subscription};

/// A batch takes no further message once it has this size.
const BATCH_BYTES: usize = 32 << 10;
/// The memory of a subscription to one name, without the copies of the name.
const NAME_OVERHEAD_BYTES: usize = 256;

/// Why a message was not published, or why a subscription was refused or has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PubSubError {
    #[error("a channel or pattern is required, and cannot be empty")]
    NoName,
    #[error("{what} is limited to {max}")]
    TooLarge { what: &'static str, max: usize },
    #[error("the credential has been revoked or has expired")]
    Unauthenticated,
    #[error("the user is not allowed to {0} the key with the name of the channel")]
    Forbidden(Verb),
    #[error("the node has no capacity for {0}")]
    Overloaded(&'static str),
    #[error("the node is stopping")]
    Stopping,
    #[error("the subscriber has fallen too far behind, and messages were dropped")]
    TooSlow,
    #[error("messages did not reach this node")]
    Missed,
}

/// The channels and patterns of a subscription.
pub struct ChannelNames(BTreeSet<(Bytes, bool)>);

/// The messages of an active subscription. Dropping it ends the subscription.
pub struct MessageStream(mpsc::Receiver<Batch>);

type Batch = Result<Vec<Delivery>, PubSubError>;

/// The state of a stream's task.
struct Source {
    node: NodeHandle,
    caller: Caller,
    names: ChannelNames,
    subscription: Subscription,
    inbox: Arc<EventInbox>,
    too_slow: Arc<Notify>,
    _events: Vec<EventSubscription>,
    _names_memory: Reservation,
}

struct EventInbox {
    mailbox: Mailbox<KeyEvent>,
    gap: Notify,
}

struct KeyEvent {
    key: Key,
    event: Delivery,
}

impl PubSubError {
    /// The error for a caller that lacks the permission `verb`.
    pub(super) fn denied(caller: &Caller, verb: Verb) -> PubSubError {
        if caller.is_authenticated() { PubSubError::Forbidden(verb) } else { PubSubError::Unauthenticated }
    }
}

pub(super) fn check_name(name: &[u8]) -> Result<(), PubSubError> {
    match name.len() {
        0 => Err(PubSubError::NoName),
        1..=CHANNEL_MAX_BYTES => Ok(()),
        _ => Err(PubSubError::TooLarge { what: "the length of a name in bytes", max: CHANNEL_MAX_BYTES }),
    }
}

impl ChannelNames {
    /// Validates the names. A repeated name counts once.
    pub fn new(channels: Vec<Bytes>, patterns: Vec<Bytes>) -> Result<ChannelNames, PubSubError> {
        let channels = channels.into_iter().map(|name| (name, false));
        let names: BTreeSet<_> = channels.chain(patterns.into_iter().map(|name| (name, true))).collect();
        names.iter().try_for_each(|(name, _)| check_name(name))?;
        match names.len() {
            0 => Err(PubSubError::NoName),
            1..=CHANNELS_MAX => Ok(ChannelNames(names)),
            _ => {
                Err(PubSubError::TooLarge { what: "the number of channels and patterns", max: CHANNELS_MAX })
            }
        }
    }

    fn are_allowed_for(&self, caller: &Caller) -> bool {
        self.0.iter().all(|(name, is_pattern)| caller.is_allowed_to_subscribe(name, *is_pattern))
    }

    /// The request, the subscriber and the keyspace notifications can each hold a copy of a name.
    fn memory_bytes(&self) -> usize {
        self.0.iter().map(|(name, _)| 3 * name.len() + NAME_OVERHEAD_BYTES).sum()
    }
}

impl MessageStream {
    /// Subscribes to all names or to none. `memory` pays for the names and for unread notifications.
    pub(super) fn open(
        node: &NodeHandle,
        events: &Arc<EventSubscribers>,
        memory: &Budget,
        caller: &Caller,
        names: ChannelNames,
    ) -> Result<MessageStream, PubSubError> {
        let names_memory = memory.reservation();
        names_memory.try_grow(names.memory_bytes()).map_err(|_| PubSubError::Overloaded("these names"))?;
        let too_slow = Arc::<Notify>::default();
        let mut subscription = Subscription::new(caller, Arc::clone(&too_slow));
        for (name, is_pattern) in &names.0 {
            subscription.add(name, *is_pattern).map_err(|error| match error {
                SubscribeError::Denied(_) => PubSubError::denied(caller, Verb::Read),
                SubscribeError::TooMany(_) => PubSubError::Overloaded("further patterns"),
            })?;
        }
        let mailbox = Mailbox::new(memory.reservation(), Arc::clone(&too_slow));
        let inbox = Arc::new(EventInbox { mailbox, gap: Notify::new() });
        let mut event_subscriptions = Vec::new();
        for (name, is_pattern) in &names.0 {
            event_subscriptions.extend(events.subscribe(inbox.clone(), name, *is_pattern));
        }
        let source = Source {
            node: node.clone(),
            caller: caller.clone(),
            names,
            subscription,
            inbox,
            too_slow,
            _events: event_subscriptions,
            _names_memory: names_memory,
        };
        let (batches, reader) = mpsc::channel(1);
        node.exec.spawn(source.run(batches));
        Ok(MessageStream(reader))
    }

    /// Waits for at least one message. An error ends the stream. Cancelling the call loses nothing.
    pub async fn next(&mut self) -> Result<Vec<Delivery>, PubSubError> {
        self.0.recv().await.unwrap_or(Err(PubSubError::Stopping))
    }
}

impl Source {
    async fn run(mut self, batches: mpsc::Sender<Batch>) {
        let mut end = self.forward_until_end(&batches).await;
        // `Subscription` ends in the same way after a gap and after a revocation.
        if !self.names.are_allowed_for(&self.caller) {
            self.caller.deny("subscribe to messages");
            end = PubSubError::denied(&self.caller, Verb::Read);
        }
        drop(self);
        // The reader may be gone.
        let _ = batches.send(Err(end)).await;
    }

    async fn forward_until_end(&mut self, batches: &mpsc::Sender<Batch>) -> PubSubError {
        let Source { node, caller, names, subscription, inbox, too_slow, .. } = self;
        let mut access_changes = node.known.clone();
        let revoked =
            async { while names.are_allowed_for(caller) && access_changes.changed().await.is_ok() {} };
        tokio::select! {
            biased;
            () = node.stopping() => PubSubError::Stopping,
            () = batches.closed() => PubSubError::Stopping,
            () = too_slow.notified() => PubSubError::TooSlow,
            () = inbox.gap.notified() => PubSubError::Missed,
            () = revoked => PubSubError::Missed,
            () = forward(subscription, &inbox.mailbox, caller, batches) => PubSubError::Missed,
        }
    }
}

/// Passes batches to the reader, and returns when the subscription has ended.
async fn forward(
    subscription: &mut Subscription,
    mailbox: &Mailbox<KeyEvent>,
    caller: &Caller,
    batches: &mpsc::Sender<Batch>,
) {
    while let Ok(permit) = batches.reserve().await {
        // `Some(None)` is the end of the subscription.
        let mut next = tokio::select! {
            biased;
            message = subscription.next() => Some(message),
            () = mailbox.arrived() => None,
        };
        let mut batch = Vec::new();
        for KeyEvent { key, event } in mailbox.take(BATCH_BYTES) {
            if caller.is_allowed(RequiredPermission::Key(Verb::Read, key.as_bytes())) {
                batch.push(event);
            }
        }
        let mut bytes = 0;
        while let Some(message) = next.as_mut().and_then(Option::take) {
            bytes += size_of_message(&message);
            batch.push(message);
            next = if bytes < BATCH_BYTES { subscription.next().now_or_never() } else { None };
        }
        if !batch.is_empty() {
            permit.send(Ok(batch));
        }
        if next.is_some() {
            return;
        }
    }
}

fn size_of_message(Delivery { pattern, channel, message }: &Delivery) -> usize {
    size_of::<Delivery>() + pattern.as_ref().map_or(0, Bytes::len) + channel.len() + message.len()
}

impl MailSize for KeyEvent {
    fn bytes(&self) -> usize {
        size_of::<Key>() + self.key.as_bytes().len() + size_of_message(&self.event)
    }
}

impl EventSink for EventInbox {
    fn send_event(&self, key: Key, event: Delivery) {
        self.mailbox.send(KeyEvent { key, event });
    }

    fn report_gap(&self) {
        self.gap.notify_one();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_required_and_bounded() {
        let count =
            |channels: Vec<Bytes>, patterns| ChannelNames::new(channels, patterns).map(|it| it.0.len());
        let numbers = |count: usize| (0..count).map(|n| Bytes::from(n.to_string())).collect::<Vec<_>>();
        assert_eq!(count([numbers(2), numbers(2)].concat(), numbers(1)), Ok(3));
        assert_eq!(count(numbers(CHANNELS_MAX), Vec::new()), Ok(CHANNELS_MAX));
        assert_eq!(count(Vec::new(), Vec::new()), Err(PubSubError::NoName));
        assert_eq!(count(numbers(1), vec![Bytes::new()]), Err(PubSubError::NoName));
        let long = Bytes::from(vec![b'x'; CHANNEL_MAX_BYTES + 1]);
        for refused in [count(numbers(CHANNELS_MAX), numbers(1)), count(vec![long], Vec::new())] {
            assert!(matches!(refused, Err(PubSubError::TooLarge { .. })), "{refused:?}");
        }
    }
}
