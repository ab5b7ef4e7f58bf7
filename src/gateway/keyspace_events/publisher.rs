//! Relays the events of committed transactions to all gateways, in batches.
//!
//! One message is in flight at a time, so the events of one gateway stay in order. If the queue overflows,
//! events are dropped and the subscribers are notified of the gap.

use std::any::Any;
use std::sync::atomic::{AtomicU16, Ordering};

use nodenomad_node::features::pubsub::PubSub;
use parking_lot::Mutex;
use tokio::sync::Notify;

use super::encoding::GAP;
use super::flags::EventFlags;
use crate::channels::RELAY_CHANNEL;

/// The maximum size of the encoded events that wait to be relayed.
pub const QUEUED_MAX_BYTES: usize = 8 << 20;

/// The outgoing events of one gateway.
#[derive(Debug, Default)]
pub struct EventPublisher {
    /// A copy of the cluster setting, which every write consults.
    flags: AtomicU16,
    queue: Mutex<Queue>,
    queued: Notify,
}

#[derive(Debug, Default)]
struct Queue {
    records: Vec<u8>,
    ends_with_gap: bool,
    guards: Vec<Box<dyn Any + Send>>,
}

impl EventPublisher {
    pub fn flags(&self) -> EventFlags {
        EventFlags::from_bits(self.flags.load(Ordering::Relaxed))
    }

    pub(super) fn set_flags(&self, flags: EventFlags) {
        self.flags.store(flags.bits(), Ordering::Relaxed);
    }

    /// Queues encoded events. `guard` is dropped when they have been relayed or discarded.
    pub fn publish(&self, records: &[u8], guard: Box<dyn Any + Send>) {
        let mut queue = self.queue.lock();
        if records.is_empty() || queue.ends_with_gap {
            return;
        }
        queue.ends_with_gap = queue.records.len() + records.len() > QUEUED_MAX_BYTES;
        let accepted = if queue.ends_with_gap { &GAP } else { records };
        queue.records.extend_from_slice(accepted);
        queue.guards.push(guard);
        self.queued.notify_one();
    }

    /// Relays the queued events. Never returns.
    pub(super) async fn run(&self, messages: &PubSub) {
        loop {
            self.queued.notified().await;
            let Queue { records, guards, .. } = std::mem::take(&mut *self.queue.lock());
            if !records.is_empty() {
                messages.publish(RELAY_CHANNEL, records.into()).await;
            }
            drop(guards);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_overflow_ends_the_queue_with_a_gap() {
        let publisher = EventPublisher::default();
        for bytes in [QUEUED_MAX_BYTES - 10, 11, 1] {
            publisher.publish(&vec![1; bytes], Box::new(()));
        }
        let records = &publisher.queue.lock().records;
        assert_eq!(records[QUEUED_MAX_BYTES - 11..], [1, 0, 0]);
    }
}
