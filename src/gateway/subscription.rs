//! Pub/sub subscriptions: the channels and patterns of one connection. The permission is checked for each new
//! name, and again for all names whenever the cluster metadata changes.

use std::sync::Arc;

use bytes::Bytes;
use nodenomad_node::features::pubsub::{Delivery, Subscriber, SubscriptionLimit};
use nodenomad_node::metadata_view::ClusterMetadata;
use tokio::sync::{Notify, watch};

use super::caller::{Caller, Denied};
use super::channels::{is_reserved, shard_channel_name};

/// The subscriptions of one connection. Dropping this value ends them all.
pub struct Subscription {
    caller: Caller,
    listener: Subscriber,
    shard_channels: usize,
    metadata: watch::Receiver<Arc<ClusterMetadata>>,
}

/// Why a name was not added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SubscribeError {
    Denied(Denied),
    TooMany(SubscriptionLimit),
}

impl Subscription {
    /// An empty subscription. When `evicted` is notified, it has fallen too far behind, and the connection must close.
    pub fn new(caller: &Caller, evicted: Arc<Notify>) -> Subscription {
        let requests = caller.requests();
        Subscription {
            caller: caller.clone(),
            listener: requests.messages.new_subscriber(evicted),
            shard_channels: 0,
            metadata: requests.view.watch(),
        }
    }

    /// The connection has authenticated again, so the new caller's permissions apply.
    pub fn set_caller(&mut self, caller: &Caller) {
        self.caller = caller.clone();
        self.metadata.mark_changed();
    }

    pub fn allows(&self, name: &[u8], is_pattern: bool) -> bool {
        self.caller.is_allowed_to_subscribe(name, is_pattern)
    }

    pub fn add(&mut self, name: &Bytes, is_pattern: bool) -> Result<(), SubscribeError> {
        if !self.allows(name, is_pattern) {
            return Err(SubscribeError::Denied(self.caller.deny("subscribe to messages")));
        }
        let before = self.count();
        self.listener.subscribe(name, is_pattern).map_err(SubscribeError::TooMany)?;
        if !is_pattern && shard_channel_name(name).is_some() {
            self.shard_channels += self.count() - before;
        }
        Ok(())
    }

    pub fn remove(&mut self, name: &Bytes, is_pattern: bool) {
        let before = self.count();
        self.listener.unsubscribe(name, is_pattern);
        if !is_pattern && shard_channel_name(name).is_some() {
            self.shard_channels -= before - self.count();
        }
    }

    /// The subscribed patterns if `is_pattern` is set, otherwise the subscribed channels.
    pub fn names(&self, is_pattern: bool) -> Vec<Bytes> {
        self.listener.names(is_pattern)
    }

    /// The number of channels and patterns.
    pub fn count(&self) -> usize {
        self.listener.count()
    }

    pub fn patterns(&self) -> usize {
        self.listener.patterns()
    }

    /// The number of channels that carry [shard channels](crate::channels::shard_channel).
    pub fn shard_channels(&self) -> usize {
        self.shard_channels
    }

    /// The next message. `None` means that the connection must close: messages were lost, or the caller is no longer
    /// allowed to receive them.
    pub async fn next(&mut self) -> Option<Delivery> {
        loop {
            tokio::select! {
                biased;
                Ok(()) = self.metadata.changed() => {}
                message = self.listener.next() => match message {
                    Some(Delivery { pattern: Some(_), channel, .. }) if is_reserved(&channel) => continue,
                    message => return message,
                },
            }
            let is_allowed =
                |is_pattern| self.names(is_pattern).iter().all(|name| self.allows(name, is_pattern));
            if !(is_allowed(false) && is_allowed(true)) {
                return None;
            }
        }
    }
}
