//! The channels and patterns that one connection subscribes to. The permission is checked for each new name, and again
//! for all names whenever the cluster metadata changes.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::{Notify, watch};

use super::caller::{Caller, Denied};
use nodenomad_node::messages::{Heard, Listener, TooMany};
use nodenomad_node::meta::view::Cluster;

/// Dropping it ends all its subscriptions.
pub struct Subscription {
    caller: Caller,
    listener: Listener,
    metadata: watch::Receiver<Arc<Cluster>>,
}

/// Why a name was not added.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SubscribeError {
    Denied(Denied),
    TooMany(TooMany),
}

impl Subscription {
    /// An empty subscription. When `evicted` is notified, it has fallen too far behind, and the connection must close.
    pub fn new(caller: &Caller, evicted: Arc<Notify>) -> Subscription {
        let requests = caller.requests();
        Subscription {
            caller: caller.clone(),
            listener: requests.messages.listener(evicted),
            metadata: requests.view.watch(),
        }
    }

    /// The connection has authenticated again, so the new caller's permissions apply.
    pub fn set_caller(&mut self, caller: &Caller) {
        self.caller = caller.clone();
        self.metadata.mark_changed();
    }

    pub fn allows(&self, name: &[u8], is_pattern: bool) -> bool {
        self.caller.may_subscribe(name, is_pattern)
    }

    pub fn add(&mut self, name: &Bytes, is_pattern: bool) -> Result<(), SubscribeError> {
        if !self.allows(name, is_pattern) {
            return Err(SubscribeError::Denied(self.caller.deny("subscribe to messages")));
        }
        self.listener.listen(name, is_pattern).map_err(SubscribeError::TooMany)
    }

    pub fn remove(&mut self, name: &Bytes, is_pattern: bool) {
        self.listener.stop(name, is_pattern);
    }

    /// Its patterns, or its channels.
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

    /// The next message. `None` means that the connection must close: messages were lost, or the caller is no longer
    /// allowed to receive them.
    pub async fn next(&mut self) -> Option<Heard> {
        loop {
            tokio::select! {
                biased;
                Ok(()) = self.metadata.changed() => {}
                heard = self.listener.next() => return heard,
            }
            let is_allowed =
                |is_pattern| self.names(is_pattern).iter().all(|name| self.allows(name, is_pattern));
            if !(is_allowed(false) && is_allowed(true)) {
                return None;
            }
        }
    }
}
