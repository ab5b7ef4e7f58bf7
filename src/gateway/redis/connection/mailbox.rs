//! A connection's bounded queue of out-of-band messages, other than those of `PUBLISH`.
//!
//! A sender never waits. If the queue overflows, the connection is closed, so a client never misses a message
//! unknowingly.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

use crate::reply::Reply;
use nodenomad_gateway::Delivery;
use nodenomad_gateway::memory::Reservation;
use nodenomad_model::key::Key;

/// The maximum memory of a connection's unread messages.
pub const MAILBOX_MAX_BYTES: usize = 32 << 20;

/// A queued message. Permissions are checked when it leaves the queue.
pub enum Mail {
    /// A keyspace notification about this key.
    Event(Key, Delivery),
    /// A line of `MONITOR`.
    Monitored(String),
    /// Keys that this connection tracks have changed. `None` stands for all keys.
    Invalidation(Option<Vec<Key>>),
    /// The payload of an invalidation that another connection has redirected to this one.
    Redirected(Reply),
}

pub struct Mailbox {
    queue: Mutex<Queue>,
    memory: Reservation,
    arrived: Notify,
    close_signal: Arc<Notify>,
}

#[derive(Default)]
struct Queue {
    mail: VecDeque<Mail>,
    bytes: usize,
    has_overflowed: bool,
}

impl Mail {
    fn bytes(&self) -> usize {
        let key_bytes = |key: &Key| size_of::<Key>() + key.as_bytes().len();
        size_of::<Mail>()
            + match self {
                Mail::Event(key, event) => key_bytes(key) + event.channel.len() + event.message.len(),
                Mail::Monitored(line) => line.len(),
                Mail::Invalidation(keys) => keys.iter().flatten().map(key_bytes).sum(),
                Mail::Redirected(payload) => payload.memory_bytes(),
            }
    }
}

impl Mailbox {
    pub fn new(memory: Reservation, close_signal: Arc<Notify>) -> Mailbox {
        Mailbox { queue: Mutex::default(), memory, arrived: Notify::new(), close_signal }
    }

    pub fn send(&self, mail: Mail) {
        let mut queue = self.queue.lock();
        let bytes = queue.bytes + mail.bytes();
        if queue.has_overflowed || bytes > MAILBOX_MAX_BYTES || self.memory.try_grow(bytes).is_err() {
            *queue = Queue { has_overflowed: true, ..Queue::default() };
            return self.close_signal.notify_one();
        }
        queue.bytes = bytes;
        queue.mail.push_back(mail);
        self.arrived.notify_one();
    }

    /// Waits until there may be mail.
    pub async fn arrived(&self) {
        self.arrived.notified().await;
    }

    /// Removes the oldest messages, until they add up to `bytes`.
    pub fn take(&self, bytes: usize) -> Vec<Mail> {
        let (mut queue, mut taken) = (self.queue.lock(), Vec::new());
        let left_bytes = queue.bytes.saturating_sub(bytes);
        while queue.bytes > left_bytes
            && let Some(mail) = queue.mail.pop_front()
        {
            queue.bytes -= mail.bytes();
            taken.push(mail);
        }
        match queue.mail.is_empty() {
            true => queue.mail = VecDeque::new(),
            false => self.arrived.notify_one(),
        }
        self.memory.shrink(queue.bytes);
        taken
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;
    use nodenomad_gateway::memory::Budget;

    #[test]
    fn an_overflow_closes_the_connection_and_nothing_follows_the_gap() {
        const MIB: usize = 1 << 20;
        for (budget_bytes, fitting) in
            [(2 * MAILBOX_MAX_BYTES, MAILBOX_MAX_BYTES / MIB - 1), (4 * MIB + MIB / 2, 4)]
        {
            let close_signal = Arc::<Notify>::default();
            let mailbox = Mailbox::new(Budget::new(budget_bytes).reservation(), Arc::clone(&close_signal));
            let send = |count: usize| (0..count).for_each(|_| mailbox.send(Mail::Monitored("x".repeat(MIB))));
            send(fitting);
            assert_eq!(mailbox.take(1).len(), 1);
            send(1);
            assert!(close_signal.notified().now_or_never().is_none());
            send(2);
            assert!(close_signal.notified().now_or_never().is_some());
            assert!(mailbox.take(usize::MAX).is_empty());
        }
    }
}
