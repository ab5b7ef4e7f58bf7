//! Batching of the messages that one node publishes on a channel.
//!
//! A sequencer broadcasts one request at a time, so a channel's rate would be one message per round trip. Instead, a node
//! has one request in progress for each channel, and the messages that are published during it share the next one. No
//! message waits for a timer, and the messages of a channel leave in the order in which they were queued.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::oneshot;

/// Maximum number of messages in a batch, and (below) their maximum size. A larger message is sent alone.
pub const BATCH_MAX: usize = 256;
const BATCH_MAX_BYTES: usize = 32 << 10;

/// A message, and the channel for the number of its receivers.
pub type QueuedMessage = (Bytes, oneshot::Sender<u64>);

/// The queues of the channels that have a request in progress. Each publisher waits for its message, so the limits on
/// connections and requests bound them.
#[derive(Default)]
pub struct OutgoingQueues(Mutex<BTreeMap<Bytes, VecDeque<QueuedMessage>>>);

impl OutgoingQueues {
    /// Returns true if the channel was idle. The caller must then call [`OutgoingQueues::next_batch`] until it is empty.
    pub fn push(&self, channel: Bytes, message: QueuedMessage) -> bool {
        let mut queues = self.0.lock();
        let entry = queues.entry(channel);
        let was_idle = matches!(entry, Entry::Vacant(_));
        entry.or_default().push_back(message);
        was_idle
    }

    /// Takes the oldest messages whose publishers still wait. After an empty batch, the channel is idle.
    pub fn next_batch(&self, channel: &Bytes, max_messages: usize) -> Vec<QueuedMessage> {
        let mut queues = self.0.lock();
        let queue = queues.get_mut(channel).expect("a busy channel has a queue");
        let mut batch: Vec<QueuedMessage> = Vec::new();
        let mut bytes = 0;
        while batch.len() < max_messages
            && let Some((message, responder)) = queue
                .pop_front_if(|(message, _)| batch.is_empty() || bytes + message.len() <= BATCH_MAX_BYTES)
        {
            if !responder.is_closed() {
                bytes += message.len();
                batch.push((message, responder));
            }
        }
        if batch.is_empty() {
            queues.remove(channel);
        }
        batch
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_are_bounded_keep_the_order_and_skip_cancelled_messages() {
        let queues = OutgoingQueues::default();
        let channel = Bytes::from_static(b"news");
        let push = |bytes: usize| {
            let (responder, receivers) = oneshot::channel();
            (queues.push(channel.clone(), (vec![0; bytes].into(), responder)), receivers)
        };
        let mut pushed = Vec::from([1, 2, 3, 4, 5, BATCH_MAX_BYTES + 1, 6].map(push));
        assert!(pushed[0].0 && pushed[1..].iter().all(|(was_idle, _)| !was_idle));
        pushed.remove(1);
        let next = || Vec::from_iter(queues.next_batch(&channel, 3).iter().map(|(message, _)| message.len()));
        let batches = [next(), next(), next(), next(), next()];
        assert_eq!(batches, [vec![1, 3, 4], vec![5], vec![BATCH_MAX_BYTES + 1], vec![6], vec![]]);
        assert!(push(1).0, "the channel is idle again");
    }
}
