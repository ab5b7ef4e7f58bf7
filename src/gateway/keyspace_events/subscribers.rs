//! Delivers keyspace notifications to the subscribers on this node.
//!
//! The events of commands arrive through the relay. Nothing is written when a key expires, so `expired` events come from
//! the change feed. Each node reads the feed for its own subscribers, which needs no election and yields no duplicates.
//! A node without such subscribers does not read the feed.
//!
//! If events are known to be lost, the subscriptions end, as for any other pub/sub message.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use nodenomad_client::{Client, Error};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::requests::glob;
use nodenomad_node::features::pubsub::Delivery;
use nodenomad_node::serve::NodeRequestHandler;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};
use tokio::task::yield_now;

use super::encoding::{Event, decode};
use super::flags::EventFlags;
use super::publisher::EventPublisher;
use crate::channels::RelayReceiver;
use crate::key_watch::KeyWatch;

const KEYSPACE_PREFIX: &str = "__keyspace@";
const KEYEVENT_PREFIX: &str = "__keyevent@";
/// The number of events after which the subscribers' connections get a turn to write.
const EVENTS_PER_TURN: usize = 256;
/// The pause before a change feed that has failed is started again.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// Sinks by the ID of their subscription, for each channel or pattern.
type Subscriptions = BTreeMap<Bytes, BTreeMap<u64, Arc<dyn EventSink>>>;

/// Receives the notifications of a subscriber.
pub trait EventSink: Send + Sync {
    /// Queues a notification, which the subscriber must get only if it is allowed to read `key`.
    fn send_event(&self, key: Key, event: Delivery);

    /// Ends the subscription, because notifications were lost.
    fn report_gap(&self);
}

/// The keyspace notifications of one node.
pub struct EventSubscribers {
    requests: Arc<NodeRequestHandler>,
    pub publisher: Arc<EventPublisher>,
    registry: Mutex<Registry>,
    /// Notified when the first subscription begins or the last one ends.
    relay_demand: Notify,
    /// The time since which subscribers have wanted `expired` events, if they do.
    expirations_since: watch::Sender<Option<Timestamp>>,
}

/// The subscriptions that can match a notification's channel.
#[derive(Default)]
struct Registry {
    last_id: u64,
    channels: Subscriptions,
    patterns: Subscriptions,
    /// Created with the first subscription, which must not miss an event while the background task is woken.
    new_relay: Option<RelayReceiver>,
}

/// One subscription to notifications. Dropping it ends the subscription.
pub struct EventSubscription {
    subscribers: Arc<EventSubscribers>,
    id: u64,
    name: Bytes,
    is_pattern: bool,
}

impl EventSubscribers {
    pub(crate) fn new(requests: Arc<NodeRequestHandler>) -> Arc<EventSubscribers> {
        let (publisher, registry, relay_demand, expirations_since) = Default::default();
        let subscribers =
            Arc::new(EventSubscribers { requests, publisher, registry, relay_demand, expirations_since });
        subscribers.load_flags();
        subscribers
    }

    /// Subscribes a sink, unless the channel or pattern cannot match a notification's channel. The sink must not
    /// have this subscription yet.
    pub fn subscribe(
        self: &Arc<EventSubscribers>,
        sink: Arc<dyn EventSink>,
        name: &[u8],
        is_pattern: bool,
    ) -> Option<EventSubscription> {
        let literal = if is_pattern { &glob::prefix(name) } else { name };
        let may_match = |prefix: &str| {
            literal.starts_with(prefix.as_bytes()) || is_pattern && prefix.as_bytes().starts_with(literal)
        };
        if !may_match(KEYSPACE_PREFIX) && !may_match(KEYEVENT_PREFIX) {
            return None;
        }
        let (name, mut registry) = (Bytes::copy_from_slice(name), self.registry.lock());
        if registry.is_empty() {
            registry.new_relay = Some(RelayReceiver::new(&self.requests.messages));
            self.relay_demand.notify_one();
        }
        registry.last_id += 1;
        let id = registry.last_id;
        registry.of_kind(is_pattern).entry(name.clone()).or_default().insert(id, sink);
        self.update_demand(&registry);
        Some(EventSubscription { subscribers: Arc::clone(self), id, name, is_pattern })
    }

    /// Applies the flags in this node's copy of the cluster settings, and returns them.
    pub fn load_flags(&self) -> EventFlags {
        let registry = self.registry.lock();
        let cluster = self.requests.view.current();
        let flags = EventFlags::from_bits(cluster.settings.redis_keyspace_events as u16);
        self.publisher.set_flags(flags);
        self.update_demand(&registry);
        flags
    }

    fn update_demand(&self, registry: &Registry) {
        let flags = self.publisher.flags();
        let is_wanted = flags.is_on() && flags.contains(EventFlags::EXPIRED) && !registry.is_empty();
        if self.expirations_since.borrow().is_some() != is_wanted {
            self.expirations_since.send_replace(is_wanted.then(|| self.requests.clock.agreed()));
        }
    }

    /// Publishes and delivers events, and follows the setting. Never returns. `client` has the node's privileges, and
    /// is awaited only when `expired` events are wanted.
    pub(crate) async fn run(&self, client: BoxFuture<'_, Client>) {
        let follow_setting = async {
            let mut metadata = self.requests.view.watch();
            self.load_flags();
            while metadata.changed().await.is_ok() {
                self.load_flags();
            }
        };
        tokio::join!(
            follow_setting,
            self.follow_relay(),
            self.publisher.run(&self.requests.messages),
            self.follow_expirations(client)
        );
    }

    /// Delivers relayed events whenever there are subscribers.
    async fn follow_relay(&self) {
        let mut relayed = None;
        loop {
            tokio::select! {
                biased;
                () = self.relay_demand.notified() => {}
                () = self.deliver_relayed(&mut relayed) => {}
            }
            let mut registry = self.registry.lock();
            relayed = registry.new_relay.take().or(relayed).filter(|_| !registry.is_empty());
        }
    }

    async fn deliver_relayed(&self, relayed: &mut Option<RelayReceiver>) {
        let Some(relayed) = relayed else { return std::future::pending().await };
        loop {
            let Some(message) = relayed.next().await else {
                *relayed = RelayReceiver::new(&self.requests.messages);
                self.close_all();
                continue;
            };
            let (mut rest, mut count) = (&message[..], 0);
            while !rest.is_empty() {
                let Some((flags, event)) = decode(&mut rest) else {
                    self.close_all();
                    break;
                };
                self.deliver(flags, event);
                count += 1;
                if count % EVENTS_PER_TURN == 0 {
                    yield_now().await;
                }
            }
        }
    }

    /// Delivers `expired` events whenever subscribers want them.
    async fn follow_expirations(&self, client: BoxFuture<'_, Client>) {
        let mut demand = self.expirations_since.subscribe();
        // This cannot fail, because `self` owns the sender.
        let _ = demand.wait_for(Option::is_some).await;
        let client = client.await;
        loop {
            let since = *demand.borrow_and_update();
            tokio::select! {
                biased;
                _ = demand.changed() => {}
                () = self.deliver_expirations(&client, since.unwrap_or_default()), if since.is_some() => {}
            }
        }
    }

    async fn deliver_expirations(&self, client: &Client, mut since: Timestamp) {
        loop {
            let Err(error) = self.watch_expirations(client, since).await;
            tracing::warn!(%error, "cannot watch for expired keys; closing the subscribers of keyspace notifications");
            since = self.requests.clock.agreed();
            self.close_all();
            tokio::time::sleep(RESTART_DELAY).await;
        }
    }

    async fn watch_expirations(&self, client: &Client, since: Timestamp) -> Result<Infallible, Error> {
        let mut watch = KeyWatch::start(client, Some(since)).await?;
        loop {
            let changes = match watch.next().await {
                // The watch resumes when the shard has a leader again.
                Err(error) if error.retryable() => continue,
                changes => changes?,
            };
            for turn in changes.chunks(EVENTS_PER_TURN) {
                for key in turn.iter().filter(|change| change.is_expiration()).map(|change| change.key()) {
                    let Some(database) = key.database() else { continue };
                    self.deliver(
                        self.publisher.flags(),
                        Event { database, name: "expired", key: key.name() },
                    );
                }
                yield_now().await;
            }
        }
    }

    fn deliver(&self, flags: EventFlags, Event { database, name, key: key_name }: Event<'_>) {
        let Ok(key) = database.key(key_name) else { return };
        let registry = self.registry.lock();
        for (flag, prefix, subject, message) in [
            (EventFlags::KEYSPACE_CHANNEL, KEYSPACE_PREFIX, key_name, name.as_bytes()),
            (EventFlags::KEYEVENT_CHANNEL, KEYEVENT_PREFIX, name.as_bytes(), key_name),
        ] {
            if !flags.contains(flag) {
                continue;
            }
            let channel =
                Bytes::from([format!("{prefix}{}__:", database.number()).as_bytes(), subject].concat());
            let message = Bytes::copy_from_slice(message);
            let direct = registry.channels.get(&channel).map(|sinks| (None, sinks));
            let matching = registry.patterns.iter().filter(|(pattern, _)| glob::matches(pattern, &channel));
            for (pattern, sinks) in
                direct.into_iter().chain(matching.map(|(pattern, all)| (Some(pattern), all)))
            {
                let event = Delivery {
                    pattern: pattern.cloned(),
                    channel: channel.clone(),
                    message: message.clone(),
                };
                for sink in sinks.values() {
                    sink.send_event(key.clone(), event.clone());
                }
            }
        }
    }

    fn close_all(&self) {
        let registry = self.registry.lock();
        let all = registry.channels.values().chain(registry.patterns.values()).flat_map(BTreeMap::values);
        all.for_each(|sink| sink.report_gap());
    }
}

impl Registry {
    fn of_kind(&mut self, is_pattern: bool) -> &mut Subscriptions {
        if is_pattern { &mut self.patterns } else { &mut self.channels }
    }

    fn is_empty(&self) -> bool {
        self.channels.is_empty() && self.patterns.is_empty()
    }
}

impl EventSubscription {
    pub fn name(&self) -> Bytes {
        self.name.clone()
    }
}

impl Drop for EventSubscription {
    fn drop(&mut self) {
        let mut registry = self.subscribers.registry.lock();
        let all = registry.of_kind(self.is_pattern);
        if let Some(sinks) = all.get_mut(&self.name) {
            sinks.remove(&self.id);
            if sinks.is_empty() {
                all.remove(&self.name);
            }
        }
        if registry.is_empty() {
            self.subscribers.relay_demand.notify_one();
        }
        self.subscribers.update_demand(&registry);
    }
}
