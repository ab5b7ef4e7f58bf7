//! The queues in which concurrent writes to the memory tier wait to share a request.
//!
//! A request costs much more than an operation on a table in memory. The first write to a shard is sent at once. Writes
//! that arrive while it is in progress join the shard's queue, and a few background senders empty that queue, each with
//! one request at a time. No write waits for a timer, so the requests grow only with the load.
//!
//! This module sends nothing; see [`super::memory_tier`].

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use prost::Message;
use tokio::sync::oneshot;

use super::error::Error;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::wire::Operation;
use nodenomad_net::wire::MemoryResult;

/// Maximum number of senders of one shard. With more than one, the client and the node work at the same time.
const SENDERS_MAX: usize = 3;
/// Maximum number of writes in one queue. Further writes are sent on their own.
const QUEUED_MAX: usize = 8192;
/// A larger write is sent on its own. It would gain little, and delay the others.
const OPERATION_MAX_BYTES: usize = 16 << 10;
/// Maximum number of writes that a sender takes at a time.
const BATCH_MAX: usize = 256;

/// The result of a write and the node that executed it, or `None` if its shard is not in the memory tier.
pub(super) type WriteResult = Result<Option<(NodeId, MemoryResult)>, Error>;

/// The queues of a client and its clones, which have the same timeout and the same permissions.
#[derive(Default)]
pub(super) struct WriteQueues {
    queues: Mutex<BTreeMap<ShardId, Queue>>,
    next_ticket: AtomicU64,
}

#[derive(Default)]
struct Queue {
    has_direct_write: bool,
    senders: usize,
    /// In the order of their tickets.
    writes: VecDeque<(u64, Operation, oneshot::Sender<WriteResult>)>,
}

/// How a write reaches its shard.
pub(super) enum Entry {
    /// The caller sends the write, and holds the guard until it has ended.
    Direct(Option<DirectWrite>),
    /// The write is in the queue. If there is a new sender, the caller must start it.
    Queued(QueuedWrite, Option<Sender>),
}

/// Marks a shard as busy, so that further writes are queued.
pub(super) struct DirectWrite(Arc<WriteQueues>, ShardId);

/// A write that has joined a queue. A sender skips it if this is dropped first.
pub(super) struct QueuedWrite {
    ticket: u64,
    pub(super) result: oneshot::Receiver<WriteResult>,
}

/// The duty to empty a queue.
pub(super) struct Sender {
    queues: Arc<WriteQueues>,
    shard: ShardId,
    is_counted: bool,
}

impl WriteQueues {
    pub(super) fn enter(self: &Arc<Self>, shard: ShardId, operation: &Operation) -> Entry {
        if operation.encoded_len() > OPERATION_MAX_BYTES {
            return Entry::Direct(None);
        }
        self.update(shard, |queue| {
            if !queue.has_direct_write && queue.senders == 0 {
                queue.has_direct_write = true;
                return Entry::Direct(Some(DirectWrite(Arc::clone(self), shard)));
            }
            if queue.writes.len() >= QUEUED_MAX {
                return Entry::Direct(None);
            }
            let (respond, result) = oneshot::channel();
            let ticket = self.next_ticket.fetch_add(1, Ordering::Relaxed);
            queue.writes.push_back((ticket, operation.clone(), respond));
            let sender = (queue.senders < SENDERS_MAX).then(|| {
                queue.senders += 1;
                Sender { queues: Arc::clone(self), shard, is_counted: true }
            });
            Entry::Queued(QueuedWrite { ticket, result }, sender)
        })
    }

    /// Gives up a write. Returns true if it was never sent.
    pub(super) fn withdraw(&self, shard: ShardId, write: QueuedWrite) -> bool {
        self.update(shard, |queue| {
            let index = queue.writes.binary_search_by_key(&write.ticket, |(ticket, ..)| *ticket);
            index.is_ok_and(|index| queue.writes.remove(index).is_some())
        })
    }

    fn update<T>(&self, shard: ShardId, change: impl FnOnce(&mut Queue) -> T) -> T {
        let mut queues = self.queues.lock();
        let queue = queues.entry(shard).or_default();
        let result = change(queue);
        if !queue.has_direct_write && queue.senders == 0 && queue.writes.is_empty() {
            queues.remove(&shard);
        }
        result
    }
}

impl Sender {
    /// Takes the oldest writes. After `None`, the sender has ended, and a later write starts another one.
    pub(super) fn next_batch(&mut self) -> Option<(Vec<Operation>, Vec<oneshot::Sender<WriteResult>>)> {
        assert!(self.is_counted, "a sender ends only once");
        self.queues.update(self.shard, |queue| {
            let awaited =
                std::iter::from_fn(|| queue.writes.pop_front()).filter(|write| !write.2.is_closed());
            let batch: (Vec<_>, Vec<_>) =
                awaited.take(BATCH_MAX).map(|(_, operation, respond)| (operation, respond)).unzip();
            // Under the same lock, so that no write joins the queue and counts on this sender.
            if batch.0.is_empty() {
                (queue.senders, self.is_counted) = (queue.senders - 1, false);
            }
            self.is_counted.then_some(batch)
        })
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        if self.is_counted {
            self.queues.update(self.shard, |queue| queue.senders -= 1);
        }
    }
}

impl Drop for DirectWrite {
    fn drop(&mut self) {
        self.0.update(self.1, |queue| queue.has_direct_write = false);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: ShardId = ShardId(1);

    fn enter(queues: &Arc<WriteQueues>, key: u8) -> Entry {
        queues.enter(SHARD, &Operation { key: vec![key].into(), ..Operation::default() })
    }

    fn enqueue(queues: &Arc<WriteQueues>, key: u8) -> (QueuedWrite, Option<Sender>) {
        let Entry::Queued(write, sender) = enter(queues, key) else { panic!("the shard is busy") };
        (write, sender)
    }

    #[test]
    fn withdrawn_and_cancelled_writes_are_never_sent() {
        let queues = Arc::default();
        let direct = enter(&queues, 0);
        let [(sent, sender), (withdrawn, _), (cancelled, _), (_last, _)] =
            [1, 2, 3, 4].map(|n| enqueue(&queues, n));
        assert!(queues.withdraw(SHARD, withdrawn));
        drop((cancelled, direct));
        let mut sender = sender.unwrap();
        let keys: Vec<u8> = sender.next_batch().unwrap().0.iter().map(|it| it.key[0]).collect();
        assert_eq!(keys, [1, 4]);
        assert!(!queues.withdraw(SHARD, sent), "its outcome is unknown");
        assert!(sender.next_batch().is_none());
    }

    #[test]
    fn senders_and_queued_writes_are_bounded() {
        let queues = Arc::default();
        let direct = enter(&queues, 0);
        let (_writes, senders): (Vec<_>, Vec<_>) = (0..QUEUED_MAX).map(|_| enqueue(&queues, 1)).unzip();
        assert!(matches!(enter(&queues, 2), Entry::Direct(None)));
        let mut senders: Vec<_> = senders.into_iter().flatten().collect();
        assert_eq!(senders.len(), SENDERS_MAX);
        assert_eq!(std::iter::from_fn(|| senders[0].next_batch()).count(), QUEUED_MAX / BATCH_MAX);
        drop((direct, senders));
        assert!(queues.queues.lock().is_empty());
    }
}
