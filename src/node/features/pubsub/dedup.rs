//! Message deduplication with sequence numbers and a sliding window, so that a resent message is not
//! delivered twice.
//!
//! A publishing node numbers its messages, starting again in each incarnation. For each publisher
//! incarnation, every member remembers which of the last [`WINDOW`] numbers it has received, and treats older
//! numbers as received. To keep that correct, a publisher does not start a message while another one that is
//! a full window older is still in flight.
//!
//! The messages themselves are not stored.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// The number of recent messages per publisher that members can deduplicate.
pub const WINDOW: u64 = 65_536;
/// Maximum number of publisher incarnations that a member remembers, at 8 KiB each. The least recently used
/// one is evicted.
const PUBLISHERS_MAX: usize = 1024;
const WORD_BITS: u64 = u64::BITS as u64;

/// Allocates the sequence numbers of a publishing node.
pub struct SequenceAllocator {
    pub incarnation: u64,
    allocated: Mutex<Allocated>,
    released: Notify,
}

#[derive(Default)]
struct Allocated {
    last: u64,
    in_flight: BTreeSet<u64>,
}

/// The sequence number of a message. The message counts as in flight until this is dropped.
pub struct SequenceNumber<'a> {
    pub value: u64,
    allocator: &'a SequenceAllocator,
}

impl SequenceAllocator {
    pub fn new(incarnation: u64) -> SequenceAllocator {
        SequenceAllocator { incarnation, allocated: Mutex::default(), released: Notify::new() }
    }

    /// Allocates the next number. Waits while that would push an in-flight message out of the window.
    pub async fn next(&self) -> SequenceNumber<'_> {
        loop {
            let released = self.released.notified();
            if let Some(number) = self.allocated.lock().next() {
                return SequenceNumber { value: number, allocator: self };
            }
            released.await;
        }
    }
}

impl Allocated {
    fn next(&mut self) -> Option<u64> {
        let next = self.last + 1;
        if self.in_flight.first().is_some_and(|first| next - first >= WINDOW) {
            return None;
        }
        self.last = next;
        self.in_flight.insert(next);
        Some(next)
    }
}

impl Drop for SequenceNumber<'_> {
    fn drop(&mut self) {
        self.allocator.allocated.lock().in_flight.remove(&self.value);
        self.allocator.released.notify_waiters();
    }
}

/// The messages that a member has received.
#[derive(Default)]
pub struct SeenMessages {
    clock: u64,
    publishers: BTreeMap<u64, PublisherWindow>,
}

struct PublisherWindow {
    highest: u64,
    /// A ring buffer with one bit per sequence number.
    received: Box<[u64]>,
    used_at: u64,
}

impl SeenMessages {
    /// Records a received message. Returns false if it is a duplicate.
    pub fn insert(&mut self, window: u64, number: u64) -> bool {
        self.clock += 1;
        if self.publishers.len() >= PUBLISHERS_MAX && !self.publishers.contains_key(&window) {
            let oldest = self.publishers.iter().min_by_key(|(_, window)| window.used_at).map(|(id, _)| *id);
            oldest.map(|id| self.publishers.remove(&id));
        }
        let window = self.publishers.entry(window).or_insert_with(PublisherWindow::new);
        window.used_at = self.clock;
        window.insert(number)
    }
}

impl PublisherWindow {
    fn new() -> PublisherWindow {
        PublisherWindow { highest: 0, received: vec![0; (WINDOW / WORD_BITS) as usize].into(), used_at: 0 }
    }

    fn insert(&mut self, number: u64) -> bool {
        if number.saturating_add(WINDOW) <= self.highest {
            return false;
        }
        if number > self.highest {
            // Clear the slots of the skipped numbers, which still hold the bits of older numbers.
            if number - self.highest >= WINDOW {
                self.received.fill(0);
            } else {
                (self.highest + 1..=number).for_each(|between| _ = self.set(between, false));
            }
            self.highest = number;
        }
        !self.set(number, true)
    }

    /// Sets the bit for `number`, and returns its previous value.
    fn set(&mut self, number: u64, received: bool) -> bool {
        let slot = number % WINDOW;
        let (word, bit) = (&mut self.received[(slot / WORD_BITS) as usize], 1 << (slot % WORD_BITS));
        let before = *word & bit != 0;
        *word = if received { *word | bit } else { *word & !bit };
        before
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use futures_util::FutureExt;
    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// Numbers arrive in any order, with small and large gaps, and some are repeated.
        #[test]
        fn each_number_is_accepted_once(steps in prop::collection::vec((-40_000i64..40_000, any::<bool>()), 1..200)) {
            let (mut seen, mut all, mut last) = (SeenMessages::default(), BTreeSet::new(), 1i64);
            for (step, is_far) in steps {
                last = (last + if is_far { step } else { step % 8 }).max(1);
                let number = last as u64;
                let highest = all.last().copied().unwrap_or(0);
                let is_new = number + WINDOW > highest && all.insert(number);
                prop_assert_eq!(seen.insert(7, number), is_new, "{} after {}", number, highest);
            }
        }
    }

    #[test]
    fn least_recently_used_publisher_is_evicted() {
        let mut seen = SeenMessages::default();
        assert!(seen.insert(0, 1));
        for incarnation in 1..2 * PUBLISHERS_MAX as u64 {
            assert!(seen.insert(incarnation, 1));
            assert!(!seen.insert(0, 1), "an active publisher is remembered");
        }
        assert_eq!(seen.publishers.len(), PUBLISHERS_MAX);
    }

    #[test]
    fn allocation_waits_while_the_window_is_full() {
        let numbers = SequenceAllocator::new(1);
        let next = || numbers.next().now_or_never();
        let first = next().unwrap();
        for _ in 1..WINDOW {
            assert!(next().is_some());
        }
        assert!(next().is_none());
        drop(first);
        assert_eq!(next().unwrap().value, WINDOW + 1);
    }
}
