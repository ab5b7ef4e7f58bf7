//! The registry of this node's subscribers, with a bounded message queue for each.
//!
//! A subscriber never sees a gap: its queue ends where a message is missing. Unread messages share one budget, in
//! which a message counts once, plus a small overhead for each queue that holds it. Past the budget, the slowest
//! subscribers are evicted.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use nodenomad_model::requests::glob;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio::time::Instant;

/// Maximum total size of a subscriber's unread messages, in bytes. A subscriber that exceeds it is evicted.
pub const BACKLOG_MAX_BYTES: usize = 32 << 20;
/// What each queued message counts besides its contents. It bounds the length of a queue of empty messages.
pub const QUEUED_OVERHEAD_BYTES: usize = 160;
/// A subscriber with a smaller backlog is not evicted for the node's budget.
const SLOW_BYTES: usize = 64 << 10;
/// Maximum number of channels and patterns per subscriber.
pub const CHANNELS_MAX: usize = 10_000;
/// Maximum number of distinct patterns per node. Every message is matched against all of them.
pub const PATTERNS_MAX: usize = 10_000;

/// A message as delivered to a subscriber.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Delivery {
    /// The pattern that matched, or `None` for a subscription to the channel itself.
    pub pattern: Option<Bytes>,
    pub channel: Bytes,
    pub message: Bytes,
}

/// Why a subscription was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SubscriptionLimit {
    #[error("a connection can subscribe to at most {CHANNELS_MAX} channels and patterns")]
    PerConnection,
    #[error("a node accepts subscriptions to at most {PATTERNS_MAX} different patterns")]
    Patterns,
}

/// All subscribers on this node.
pub struct Subscribers {
    registry: Mutex<Registry>,
    budget_bytes: usize,
    held_bytes: Arc<AtomicUsize>,
}

/// A channel name and a message, which count against the budget until the last reference to them is dropped.
struct Counted {
    bytes: Vec<u8>,
    held_bytes: Arc<AtomicUsize>,
}

#[derive(Default)]
struct Registry {
    last_id: u64,
    senders: BTreeMap<u64, Sender>,
    /// The IDs of the subscribers of each channel.
    channels: BTreeMap<Bytes, BTreeSet<u64>>,
    patterns: BTreeMap<Bytes, BTreeSet<u64>>,
}

struct Sender {
    queue: mpsc::UnboundedSender<Delivery>,
    backlog_bytes: Arc<AtomicUsize>,
    evicted: Arc<Notify>,
    since: Instant,
}

/// One subscriber. Dropping it cancels its subscriptions.
pub struct Subscriber {
    subscribers: Arc<Subscribers>,
    id: u64,
    queue: mpsc::UnboundedReceiver<Delivery>,
    backlog_bytes: Arc<AtomicUsize>,
    /// The last message stays in the backlog until the next one is requested, because it may still be being written.
    last_bytes: usize,
    channels: BTreeSet<Bytes>,
    patterns: BTreeSet<Bytes>,
}

impl Subscribers {
    pub fn new(budget_bytes: usize) -> Arc<Subscribers> {
        Arc::new(Subscribers { registry: Mutex::default(), budget_bytes, held_bytes: Arc::default() })
    }

    /// A new subscriber. When `evicted` is notified, its owner must drop it and the message that it holds.
    pub fn register(self: &Arc<Subscribers>, evicted: Arc<Notify>) -> Subscriber {
        let (sender, queue) = mpsc::unbounded_channel();
        let backlog_bytes = Arc::<AtomicUsize>::default();
        let sender =
            Sender { queue: sender, backlog_bytes: backlog_bytes.clone(), evicted, since: Instant::now() };
        let mut all = self.registry.lock();
        all.last_id += 1;
        let id = all.last_id;
        all.senders.insert(id, sender);
        drop(all);
        let (channels, patterns) = (BTreeSet::new(), BTreeSet::new());
        Subscriber {
            subscribers: Arc::clone(self),
            id,
            queue,
            backlog_bytes,
            last_bytes: 0,
            channels,
            patterns,
        }
    }

    /// Delivers a message to the channel's subscribers, and returns the number of deliveries.
    pub fn deliver(&self, channel: &Bytes, message: &Bytes) -> u64 {
        let mut all = self.registry.lock();
        let subscribers = all.receivers(channel);
        if subscribers.is_empty() {
            return 0;
        }
        // A copy, because the original can share the memory of a much larger buffer.
        let bytes = [&channel[..], message].concat();
        let added_bytes = bytes.len() + subscribers.len() * QUEUED_OVERHEAD_BYTES;
        let held_bytes = self.held_bytes.fetch_add(added_bytes, Ordering::Relaxed) + added_bytes;
        all.evict_slowest(held_bytes.saturating_sub(self.budget_bytes));
        let mut message = Bytes::from_owner(Counted { bytes, held_bytes: Arc::clone(&self.held_bytes) });
        let (channel, mut delivered) = (message.split_to(channel.len()), 0);
        for (id, pattern) in subscribers {
            let delivery = Delivery { pattern, channel: channel.clone(), message: message.clone() };
            match all.senders.get(&id).is_some_and(|sender| sender.send(delivery)) {
                true => delivered += 1,
                false => {
                    self.release_overhead(1);
                    all.evict(id);
                }
            }
        }
        delivered
    }

    /// Returns the overhead of messages that have left a queue to the budget.
    fn release_overhead(&self, messages: usize) {
        self.held_bytes.fetch_sub(messages * QUEUED_OVERHEAD_BYTES, Ordering::Relaxed);
    }

    /// The number of deliveries that a message to `channel` would cause.
    pub fn count(&self, channel: &Bytes) -> u64 {
        self.registry.lock().receivers(channel).len() as u64
    }

    /// A message published at `missed_at` did not arrive. Closes the queue of every subscriber that existed
    /// by then.
    pub fn close_after_gap(&self, missed_at: Instant) {
        let mut all = self.registry.lock();
        let Registry { senders, channels, patterns, .. } = &mut *all;
        for id in channels.values().chain(patterns.values()).flatten() {
            if senders.get(id).is_some_and(|sender| sender.since <= missed_at) {
                senders.remove(id);
            }
        }
    }

    /// The number of subscribers of each given channel.
    pub fn counts(&self, channels: &[Bytes]) -> Vec<u64> {
        let all = self.registry.lock();
        channels.iter().map(|channel| all.channels.get(channel).map_or(0, |ids| ids.len() as u64)).collect()
    }

    /// The channels that match a pattern.
    pub fn channels(&self, pattern: &[u8]) -> Vec<Bytes> {
        let all = self.registry.lock();
        let matching = all.channels.keys().filter(|channel| glob::matches(pattern, channel));
        matching.take(CHANNELS_MAX).cloned().collect()
    }

    pub fn patterns(&self) -> u64 {
        self.registry.lock().patterns.len() as u64
    }
}

impl Registry {
    /// The subscribers that receive a channel's messages, each with its matching pattern, if any.
    fn receivers(&self, channel: &Bytes) -> Vec<(u64, Option<Bytes>)> {
        let direct = self.channels.get(channel).into_iter().flatten().map(|id| (*id, None));
        let matching = self.patterns.iter().filter(|(pattern, _)| glob::matches(pattern, channel));
        let by_pattern =
            matching.flat_map(|(pattern, ids)| ids.iter().map(|id| (*id, Some(pattern.clone()))));
        direct.chain(by_pattern).collect()
    }

    fn evict(&mut self, id: u64) {
        self.senders.remove(&id).iter().for_each(|sender| sender.evicted.notify_one());
    }

    /// Evicts the subscribers with the largest backlogs, until these add up to `excess_bytes`.
    fn evict_slowest(&mut self, mut excess_bytes: usize) {
        while excess_bytes > 0 {
            let backlogs =
                self.senders.iter().map(|(id, sender)| (sender.backlog_bytes.load(Ordering::Relaxed), *id));
            let Some((bytes @ SLOW_BYTES.., id)) = backlogs.max() else { return };
            self.evict(id);
            excess_bytes = excess_bytes.saturating_sub(bytes);
        }
    }

    fn remove_subscription(&mut self, id: u64, name: &Bytes, is_pattern: bool) {
        let all = if is_pattern { &mut self.patterns } else { &mut self.channels };
        if let Some(ids) = all.get_mut(name) {
            ids.remove(&id);
            if ids.is_empty() {
                all.remove(name);
            }
        }
    }
}

impl Sender {
    /// Queues a message. Returns false if the subscriber's queue is full or the subscriber was dropped.
    fn send(&self, delivery: Delivery) -> bool {
        let bytes = delivery.bytes();
        let before = self.backlog_bytes.fetch_add(bytes, Ordering::Relaxed);
        before + bytes <= BACKLOG_MAX_BYTES && self.queue.send(delivery).is_ok()
    }
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        self.held_bytes.fetch_sub(self.bytes.len(), Ordering::Relaxed);
    }
}

impl Delivery {
    fn bytes(&self) -> usize {
        self.channel.len() + self.message.len() + QUEUED_OVERHEAD_BYTES
    }
}

impl Subscriber {
    /// Subscribes to a channel, or to all channels that match a pattern.
    ///
    /// # Errors
    ///
    /// Fails without changing anything if a limit would be exceeded.
    pub fn subscribe(&mut self, name: &Bytes, is_pattern: bool) -> Result<(), SubscriptionLimit> {
        if self.count() >= CHANNELS_MAX {
            return Err(SubscriptionLimit::PerConnection);
        }
        let mut subscribers = self.subscribers.registry.lock();
        let (own, all) = match is_pattern {
            true if subscribers.patterns.len() >= PATTERNS_MAX
                && !subscribers.patterns.contains_key(name) =>
            {
                return Err(SubscriptionLimit::Patterns);
            }
            true => (&mut self.patterns, &mut subscribers.patterns),
            false => (&mut self.channels, &mut subscribers.channels),
        };
        let name = Bytes::copy_from_slice(name);
        own.insert(name.clone());
        all.entry(name).or_default().insert(self.id);
        Ok(())
    }

    pub fn unsubscribe(&mut self, name: &Bytes, is_pattern: bool) {
        let own = if is_pattern { &mut self.patterns } else { &mut self.channels };
        if own.remove(name) {
            self.subscribers.registry.lock().remove_subscription(self.id, name, is_pattern);
        }
    }

    /// The subscribed channels, or the subscribed patterns.
    pub fn names(&self, is_pattern: bool) -> Vec<Bytes> {
        let own = if is_pattern { &self.patterns } else { &self.channels };
        own.iter().cloned().collect()
    }

    /// The number of subscribed channels and patterns.
    pub fn count(&self) -> usize {
        self.channels.len() + self.patterns.len()
    }

    pub fn patterns(&self) -> usize {
        self.patterns.len()
    }

    /// The next message. Returns `None` once messages were lost, because the subscriber was too slow or this
    /// node was unreachable.
    pub async fn next(&mut self) -> Option<Delivery> {
        self.backlog_bytes.fetch_sub(std::mem::take(&mut self.last_bytes), Ordering::Relaxed);
        let delivery = self.queue.recv().await?;
        self.subscribers.release_overhead(1);
        self.last_bytes = delivery.bytes();
        Some(delivery)
    }
}

impl Drop for Subscriber {
    fn drop(&mut self) {
        let mut all = self.subscribers.registry.lock();
        for (names, is_pattern) in [(&self.channels, false), (&self.patterns, true)] {
            names.iter().for_each(|name| all.remove_subscription(self.id, name, is_pattern));
        }
        all.senders.remove(&self.id);
        self.subscribers.release_overhead(self.queue.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(n: usize) -> Bytes {
        format!("*{n}").into()
    }

    #[test]
    fn patterns_on_one_node_are_bounded() {
        let all = Subscribers::new(usize::MAX);
        let (mut one, mut other) = (all.register(Arc::default()), all.register(Arc::default()));
        (0..PATTERNS_MAX).for_each(|n| one.subscribe(&name(n), true).unwrap());
        assert_eq!(one.subscribe(&name(0), false), Err(SubscriptionLimit::PerConnection));
        assert_eq!(other.subscribe(&name(PATTERNS_MAX), true), Err(SubscriptionLimit::Patterns));
        assert_eq!(other.subscribe(&name(0), true), Ok(()), "the pattern is already registered");
        assert_eq!(other.subscribe(&name(0), false), Ok(()));
    }

    #[test]
    fn past_the_budget_the_slowest_subscriber_is_evicted() {
        use futures_util::FutureExt;
        const MIB: usize = 1 << 20;
        let (all, message) = (Subscribers::new(4 * MIB + MIB / 2), Bytes::from(vec![0; MIB]));
        let subscribe = |channel: usize| {
            let evicted = Arc::<Notify>::default();
            let mut subscriber = all.register(evicted.clone());
            subscriber.subscribe(&name(channel), false).unwrap();
            (subscriber, evicted)
        };
        let is_evicted =
            |(_, evicted): &(Subscriber, Arc<Notify>)| evicted.notified().now_or_never().is_some();
        let (slow, crowd): (_, Vec<_>) = (subscribe(0), (0..50).map(|_| subscribe(1)).collect());
        (0..3).for_each(|_| assert_eq!(all.deliver(&name(0), &message), 1));
        assert_eq!(all.deliver(&name(1), &message), 50, "a message counts once");
        assert!(!is_evicted(&slow));
        assert_eq!(all.deliver(&name(1), &message), 50);
        assert!(is_evicted(&slow) && !crowd.iter().any(is_evicted));
        drop((slow, crowd));
        assert_eq!(all.held_bytes.load(Ordering::Relaxed), 0);
    }

    #[tokio::test]
    async fn a_backlog_is_limited_by_its_bytes_alone() {
        let all = Subscribers::new(usize::MAX);
        let mut paused = all.register(Arc::default());
        paused.subscribe(&name(0), false).unwrap();
        let message = Bytes::from(vec![0; 1000]);
        (0..10_000).for_each(|n| assert_eq!(all.deliver(&name(0), &message), 1, "message {n}"));
        for _ in 0..10_000 {
            assert!(paused.next().await.is_some());
        }
        assert_eq!(all.held_bytes.load(Ordering::Relaxed), 0);

        let most = BACKLOG_MAX_BYTES / QUEUED_OVERHEAD_BYTES;
        assert!((0..most).any(|_| all.deliver(&name(0), &Bytes::new()) == 0), "empty messages count too");
        drop(paused);
        assert_eq!(all.held_bytes.load(Ordering::Relaxed), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn missed_message_closes_only_earlier_subscriptions() {
        let all = Subscribers::new(usize::MAX);
        let channel = Bytes::from_static(b"news");
        let (mut before, mut idle) = (all.register(Arc::default()), all.register(Arc::default()));
        before.subscribe(&channel, false).unwrap();
        assert_eq!(all.deliver(&channel, &channel), 1);
        tokio::time::advance(std::time::Duration::from_millis(5)).await;
        let missed_at = Instant::now();
        tokio::time::advance(std::time::Duration::from_millis(5)).await;
        let mut after = all.register(Arc::default());
        after.subscribe(&channel, false).unwrap();
        all.close_after_gap(missed_at);
        assert!(before.next().await.is_some(), "messages before the gap are delivered");
        assert_eq!(before.next().await, None);
        idle.subscribe(&channel, false).unwrap();
        assert_eq!(all.deliver(&channel, &channel), 2);
        assert!(after.next().await.is_some() && idle.next().await.is_some());
    }
}
