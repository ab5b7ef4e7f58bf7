//! A subscriber's bounded queue of out-of-band messages, other than published ones.
//!
//! A sender never waits. If the queue overflows, the subscriber is closed, so it never misses a message unknowingly.

use std::collections::VecDeque;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::sync::Notify;

use super::memory::Reservation;

/// The maximum memory of a subscriber's unread messages.
pub const MAILBOX_MAX_BYTES: usize = 32 << 20;

/// A message that can wait in a [`Mailbox`].
pub trait MailSize {
    /// The memory that the message takes.
    fn bytes(&self) -> usize;
}

pub struct Mailbox<M> {
    queue: Mutex<Queue<M>>,
    memory: Reservation,
    arrived: Notify,
    close_signal: Arc<Notify>,
}

struct Queue<M> {
    mail: VecDeque<M>,
    bytes: usize,
    has_overflowed: bool,
}

impl<M> Default for Queue<M> {
    fn default() -> Queue<M> {
        Queue { mail: VecDeque::new(), bytes: 0, has_overflowed: false }
    }
}

impl<M: MailSize> Mailbox<M> {
    pub fn new(memory: Reservation, close_signal: Arc<Notify>) -> Mailbox<M> {
        Mailbox { queue: Mutex::default(), memory, arrived: Notify::new(), close_signal }
    }

    pub fn send(&self, mail: M) {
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
    pub fn take(&self, bytes: usize) -> Vec<M> {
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
    use crate::memory::Budget;

    impl MailSize for String {
        fn bytes(&self) -> usize {
            size_of::<String>() + self.len()
        }
    }

    #[test]
    fn an_overflow_closes_the_connection_and_nothing_follows_the_gap() {
        const MIB: usize = 1 << 20;
        for (budget_bytes, fitting) in
            [(2 * MAILBOX_MAX_BYTES, MAILBOX_MAX_BYTES / MIB - 1), (4 * MIB + MIB / 2, 4)]
        {
            let close_signal = Arc::<Notify>::default();
            let mailbox =
                Mailbox::<String>::new(Budget::new(budget_bytes).reservation(), Arc::clone(&close_signal));
            let send = |count: usize| (0..count).for_each(|_| mailbox.send("x".repeat(MIB)));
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
