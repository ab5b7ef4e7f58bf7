//! The bounded queue between a feed and one stream.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::Bytes;
use nodenomad_client::{Change, ChangeKind, ChangeSet};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use parking_lot::Mutex;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore};

/// The capacity of one stream's queue, in bytes.
pub const QUEUE_MAX_BYTES: usize = 4 << 20;
/// What a change takes in a queue besides its key and value, in bytes.
const CHANGE_OVERHEAD_BYTES: usize = 256;

/// The memory that all queues of a node share.
#[derive(Clone)]
pub struct QueueBudget(Arc<Semaphore>);

/// A change set, with its share of the budget.
pub struct QueuedSet {
    pub set: ChangeSet,
    pub bytes: usize,
    permit: Option<OwnedSemaphorePermit>,
}

/// The changes to one range that a stream has not delivered yet.
pub struct Queue {
    range: KeyRange,
    state: Mutex<State>,
    changed: Notify,
}

struct State {
    /// The queue has received every change set after this timestamp.
    complete_after: Timestamp,
    sets: VecDeque<QueuedSet>,
    bytes: usize,
}

/// What follows a stream's position.
pub enum Popped {
    Set(QueuedSet),
    /// The changes up to this timestamp are not in the queue.
    GapUntil(Timestamp),
    Empty,
}

/// Copies changes, which would otherwise keep the whole page in memory that they arrived in.
pub fn copy<'a>(stamp: Timestamp, changes: impl IntoIterator<Item = &'a Change>) -> ChangeSet {
    let copy = |change: &Change| {
        let mut kind = change.kind.clone();
        if let ChangeKind::Put { value, .. } = &mut kind {
            *value = Bytes::copy_from_slice(value);
        }
        Change { key: change.key.sibling(change.key.name()), stamp, kind }
    };
    ChangeSet { stamp, changes: changes.into_iter().map(copy).collect() }
}

impl QueueBudget {
    pub fn new(bytes: usize) -> QueueBudget {
        QueueBudget(Arc::new(Semaphore::new(bytes)))
    }

    /// Charges a change set to the budget, if it fits.
    pub fn charge(&self, set: ChangeSet) -> QueuedSet {
        let bytes: usize = set.changes.iter().map(|change| change.bytes() + CHANGE_OVERHEAD_BYTES).sum();
        let permit =
            u32::try_from(bytes).ok().and_then(|n| Arc::clone(&self.0).try_acquire_many_owned(n).ok());
        QueuedSet { set, bytes, permit }
    }
}

impl QueuedSet {
    pub fn is_within_budget(&self) -> bool {
        self.permit.is_some()
    }
}

impl Queue {
    /// Creates a queue that will receive every change set after `after`.
    pub fn new(range: KeyRange, after: Timestamp) -> Queue {
        let state = State { complete_after: after, sets: VecDeque::new(), bytes: 0 };
        Queue { range, state: Mutex::new(state), changed: Notify::new() }
    }

    pub fn range(&self) -> &KeyRange {
        &self.range
    }

    /// Appends a change set. If it does not fit, the queue is emptied, which leaves a gap up to that set.
    pub fn push(&self, queued: QueuedSet) {
        let mut state = self.state.lock();
        if queued.is_within_budget()
            && (state.sets.is_empty() || state.bytes + queued.bytes <= QUEUE_MAX_BYTES)
        {
            state.bytes += queued.bytes;
            state.sets.push_back(queued);
        } else {
            *state = State { complete_after: queued.set.stamp, sets: VecDeque::new(), bytes: 0 };
        }
        self.wake();
    }

    /// Removes and returns the first change set after `position`.
    pub fn pop(&self, position: Timestamp) -> Popped {
        let mut state = self.state.lock();
        if position < state.complete_after {
            return Popped::GapUntil(state.complete_after);
        }
        while let Some(queued) = state.sets.pop_front() {
            state.bytes -= queued.bytes;
            if queued.set.stamp > position {
                return Popped::Set(queued);
            }
        }
        state.sets.shrink_to(4);
        Popped::Empty
    }

    /// Whether a stream at `position` has nothing to deliver.
    pub fn is_empty_after(&self, position: Timestamp) -> bool {
        let state = self.state.lock();
        position >= state.complete_after && state.sets.is_empty()
    }

    /// Whether [`Queue::pop`] would return a change set.
    pub fn has_set_after(&self, position: Timestamp) -> bool {
        let state = self.state.lock();
        position >= state.complete_after && state.sets.back().is_some_and(|last| last.set.stamp > position)
    }

    pub fn wake(&self) {
        self.changed.notify_one();
    }

    /// Returns if [`Queue::wake`] has been called since the last return.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }
}

#[cfg(test)]
mod tests {
    use nodenomad_model::data::key::Key;
    use nodenomad_net::rng::Rng;

    use super::*;

    #[test]
    fn an_overflow_is_reported_as_a_gap() {
        let rng = Rng::from_seed(7);
        let large = Bytes::from(vec![0; QUEUE_MAX_BYTES]);
        for budget_bytes in [0, QUEUE_MAX_BYTES / 2, 2 * QUEUE_MAX_BYTES] {
            let (budget, queue) =
                (QueueBudget::new(budget_bytes), Queue::new(KeyRange::user(), Timestamp(0)));
            let (mut pushed, mut position, mut from_queue, mut gaps) = (0, 0, 0, 0);
            for _ in 0..5000 {
                if rng.between(0, 2) == 0 {
                    pushed += 1;
                    let value = large.slice(..rng.between(0, QUEUE_MAX_BYTES as u64 / 3) as usize);
                    let (key, stamp) = (Key::from_name(b"k").unwrap(), Timestamp(pushed));
                    let changes =
                        vec![Change { key, stamp, kind: ChangeKind::Put { value, expires_at_ms: None } }];
                    queue.push(budget.charge(ChangeSet { stamp, changes }));
                    assert!(queue.state.lock().bytes <= budget_bytes.min(QUEUE_MAX_BYTES));
                    continue;
                }
                match queue.pop(Timestamp(position)) {
                    Popped::Set(queued) => {
                        (position, from_queue) = (position + 1, from_queue + 1);
                        assert_eq!(queued.set.stamp.0, position);
                    }
                    Popped::GapUntil(end) => {
                        assert!(position < end.0 && end.0 <= pushed);
                        (position, gaps) = (end.0, gaps + 1);
                    }
                    Popped::Empty => assert_eq!(position, pushed),
                }
            }
            assert!(gaps > 0 && (from_queue > 0) == (budget_bytes > 0));
            drop(queue);
            assert_eq!(budget.0.available_permits(), budget_bytes);
        }
    }
}
