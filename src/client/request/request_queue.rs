//! The queues in which the concurrent operations of one client wait to share a request.
//!
//! A request costs much more than a get or a small write. The first operations are sent at once. Those that
//! arrive while they are in progress join the queue of their shard or node, which background senders empty.
//! The requests therefore grow only with the load.
//!
//! The callers of one response spread over all nodes, so requests would shrink as the cluster grows. As in Nagle's
//! algorithm, a queue therefore waits briefly while shared requests to its node are unanswered. If writes wait much
//! longer inside the node, a short queue also waits for a part of that delay, because each request adds to the node's load.
//!
//! This module sends nothing; see [`super::shared_get`], [`super::shared_write`] and [`crate::data::memory_tier`].

use std::collections::{BTreeMap, VecDeque};
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::requests::shared_write::SHARED_WRITES_MAX;
use nodenomad_model::wire::{self, Operation, Write};
use nodenomad_net::wire::{MemoryResult, Row};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Instant, sleep, timeout};

use super::retry::AttemptError;
use crate::error::Error;

/// Maximum number of operations in one queue. Further operations are sent on their own.
const QUEUED_MAX: usize = 8192;
/// A queue waits while this many requests to its node are unanswered. With two, the client and the node work at the same time.
const UNANSWERED_MAX: usize = 2;
/// The longest such wait.
const GATHER_MAX: Duration = Duration::from_millis(5);
/// An older request no longer counts as unanswered, because its shard may have stalled.
const PERMIT_LIFETIME: Duration = Duration::from_millis(50);
/// A queue with this many operations does not wait for a saturated node.
const GATHERED_ENOUGH: usize = 32;
/// A shorter one waits for the node's queuing delay, divided by this number.
const QUEUING_DIVISOR: u32 = 4;
/// The longest such wait.
const QUEUING_WAIT_MAX: Duration = Duration::from_millis(250);

/// A kind of operation that can share a request.
pub(crate) trait Shareable {
    type Result;
    /// What the operations of one queue have in common.
    type Target: Copy + Ord;
    /// An operation is queued if this many are in progress.
    const DIRECT_MAX: usize;
    /// Whether all operations of the client count for that limit, or only the direct ones of the same queue.
    const COUNTS_ALL: bool = true;
    /// Maximum number of senders of one queue.
    const SENDERS_MAX: usize;
    /// Maximum number of operations that a sender takes at a time.
    const BATCH_MAX: usize;
}

/// The result of a write and the node that executed it, or `None` if its shard is not in the memory tier.
pub(crate) type WriteResult = Result<Option<(NodeId, MemoryResult)>, Error>;

/// A write to the memory tier. Each sender has one request in progress.
impl Shareable for Operation {
    type Result = WriteResult;
    type Target = ShardId;
    const DIRECT_MAX: usize = 1;
    const COUNTS_ALL: bool = false;
    /// With more than one, the client and the node work at the same time.
    const SENDERS_MAX: usize = 3;
    const BATCH_MAX: usize = 256;
}

/// A linearizable get of the newest value.
pub(crate) struct QueuedGet {
    pub(crate) key: Key,
    pub(crate) shard: ShardId,
    pub(crate) deadline: Instant,
}

/// The queue of a get.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum GetTarget {
    /// The shards that this node leads.
    Node(NodeId),
    Shard(ShardId),
}

impl Shareable for QueuedGet {
    type Result = Result<Option<Row>, Error>;
    type Target = GetTarget;
    /// With fewer concurrent gets, the requests would be too small to pay for the sender's task.
    const DIRECT_MAX: usize = 8;
    const SENDERS_MAX: usize = 1;
    /// As many keys as a node reads concurrently.
    const BATCH_MAX: usize = 64;
}

/// One attempt of a write to the disk tier. Its sender does not wait for responses.
pub(crate) struct QueuedWrite {
    pub(crate) write: Write,
    /// The voter to try if the leader is unknown.
    pub(crate) node: NodeId,
    pub(crate) deadline: Instant,
}

/// The result of a [`QueuedWrite`].
pub(crate) enum SharedAttempt {
    Applied(Timestamp, Vec<wire::Result>),
    /// The attempt has not changed the key, and never will.
    Skipped,
    /// The whole request to this node has failed.
    Failed(NodeId, AttemptError),
}

impl Shareable for QueuedWrite {
    type Result = SharedAttempt;
    type Target = ShardId;
    const DIRECT_MAX: usize = QueuedGet::DIRECT_MAX;
    const SENDERS_MAX: usize = 1;
    const BATCH_MAX: usize = SHARED_WRITES_MAX;
}

/// The queues of each kind are allocated on their first use, because a gateway creates a client for each request.
#[derive(Default)]
pub(crate) struct ClientQueues {
    pub(crate) gets: OnceLock<Arc<RequestQueues<QueuedGet>>>,
    pub(crate) disk_writes: OnceLock<Arc<RequestQueues<QueuedWrite>>>,
    pub(crate) memory_writes: OnceLock<Arc<RequestQueues<Operation>>>,
}

/// Delivers the result of one operation to its caller.
pub(crate) type Responder<T> = oneshot::Sender<<T as Shareable>::Result>;

/// The queues of a client and its clones, which have the same timeout and the same permissions.
pub(crate) struct RequestQueues<T: Shareable> {
    queues: Mutex<BTreeMap<T::Target, Queue<T>>>,
    /// Counts the recent unanswered requests to each node.
    permits: Mutex<BTreeMap<NodeId, Arc<Semaphore>>>,
    next_ticket: AtomicU64,
    /// Each direct or queued operation holds a clone until it has ended.
    in_progress: Arc<()>,
}

struct Queue<T: Shareable> {
    direct: usize,
    senders: usize,
    /// In the order of their tickets.
    waiting: VecDeque<(u64, T, Responder<T>)>,
}

/// How an operation reaches its shard.
pub(crate) enum Entry<T: Shareable> {
    /// The caller sends the operation, and holds the guard until it has ended.
    Direct(Option<DirectGuard<T>>),
    /// The operation is in the queue. If there is a new sender, the caller must start it.
    Queued(Queued<T>, Option<Sender<T>>),
}

/// Counts an operation that its caller sends.
pub(crate) struct DirectGuard<T: Shareable> {
    queues: Arc<RequestQueues<T>>,
    target: T::Target,
    _in_progress: Arc<()>,
}

/// An operation that has joined a queue. A sender skips it if this is dropped first.
pub(crate) struct Queued<T: Shareable> {
    ticket: u64,
    _in_progress: Arc<()>,
    pub(crate) result: oneshot::Receiver<T::Result>,
}

/// The duty to empty a queue.
pub(crate) struct Sender<T: Shareable> {
    queues: Arc<RequestQueues<T>>,
    target: T::Target,
    is_counted: bool,
}

impl<T: Shareable> Default for RequestQueues<T> {
    fn default() -> Self {
        RequestQueues {
            queues: Mutex::default(),
            permits: Mutex::default(),
            next_ticket: AtomicU64::new(0),
            in_progress: Arc::default(),
        }
    }
}

impl<T: Shareable> RequestQueues<T> {
    /// `operation` is called only if the operation joins the queue.
    pub(crate) fn enter(self: &Arc<Self>, target: T::Target, operation: impl FnOnce() -> T) -> Entry<T> {
        self.update(target, |queue| {
            let others = if T::COUNTS_ALL { Arc::strong_count(&self.in_progress) - 1 } else { queue.direct };
            let in_progress = Arc::clone(&self.in_progress);
            if others < T::DIRECT_MAX && queue.senders == 0 {
                queue.direct += 1;
                let guard = DirectGuard { queues: Arc::clone(self), target, _in_progress: in_progress };
                return Entry::Direct(Some(guard));
            }
            if queue.waiting.len() >= QUEUED_MAX {
                return Entry::Direct(None);
            }
            let (respond, result) = oneshot::channel();
            let ticket = self.next_ticket.fetch_add(1, Ordering::Relaxed);
            queue.waiting.push_back((ticket, operation(), respond));
            let sender = (queue.senders < T::SENDERS_MAX).then(|| {
                queue.senders += 1;
                Sender { queues: Arc::clone(self), target, is_counted: true }
            });
            Entry::Queued(Queued { ticket, _in_progress: in_progress, result }, sender)
        })
    }

    /// Gives up an operation. Returns true if it was still in the queue, and therefore never sent.
    pub(crate) fn withdraw(&self, target: T::Target, queued: Queued<T>) -> bool {
        self.update(target, |queue| {
            let index = queue.waiting.binary_search_by_key(&queued.ticket, |(ticket, ..)| *ticket);
            index.is_ok_and(|index| queue.waiting.remove(index).is_some())
        })
    }

    fn update<R>(&self, target: T::Target, change: impl FnOnce(&mut Queue<T>) -> R) -> R {
        let mut queues = self.queues.lock();
        let queue =
            queues.entry(target).or_insert_with(|| Queue { direct: 0, senders: 0, waiting: VecDeque::new() });
        let result = change(queue);
        if queue.senders == 0 {
            // A sender that was cancelled may have left operations behind. Their callers must stop waiting.
            queue.waiting.clear();
            if queue.direct == 0 {
                queues.remove(&target);
            }
        }
        result
    }
}

/// Counts a shared request as unanswered until it is dropped.
#[derive(Default)]
pub(crate) struct Unanswered(Option<OwnedSemaphorePermit>);

impl Unanswered {
    /// Stops counting the request after [`PERMIT_LIFETIME`]. Never returns.
    pub(crate) async fn hold(self) {
        if let Some(_permit) = self.0 {
            sleep(PERMIT_LIFETIME).await;
        }
        std::future::pending().await
    }
}

impl<T: Shareable> Sender<T> {
    /// Lets a short queue grow for a part of the time that its operations would wait in the node.
    pub(crate) async fn fill(&self, queuing_delay: Duration, client_timeout: Duration) {
        let end =
            Instant::now() + (queuing_delay / QUEUING_DIVISOR).min(QUEUING_WAIT_MAX).min(client_timeout / 20);
        let is_short = || self.queues.update(self.target, |queue| queue.waiting.len() < GATHERED_ENOUGH);
        while Instant::now() + GATHER_MAX < end && is_short() {
            sleep(GATHER_MAX).await;
        }
    }

    /// Lets further operations join the queue before it is sent to `node`.
    pub(crate) async fn gather(&self, node: Option<NodeId>, client_timeout: Duration) -> Unanswered {
        let mut permit = None;
        if let Some(node) = node {
            let create = || Arc::new(Semaphore::new(UNANSWERED_MAX));
            let (permits, count) = {
                let mut all = self.queues.permits.lock();
                // The responses of other nodes keep the client busy, so one request per node is enough.
                let awaits_others =
                    all.iter().any(|(other, it)| *other != node && it.available_permits() < UNANSWERED_MAX);
                (
                    Arc::clone(all.entry(node).or_insert_with(create)),
                    if awaits_others { UNANSWERED_MAX } else { 1 },
                )
            };
            let limit = GATHER_MAX.min(client_timeout / 100);
            permit = timeout(limit, permits.acquire_many_owned(count as u32)).await.ok().and_then(Result::ok);
        }
        tokio::task::yield_now().await;
        Unanswered(permit)
    }

    /// Takes the oldest operations. After `None`, the sender has ended, and a later operation starts another one.
    pub(crate) fn next_batch(&mut self) -> Option<(Vec<T>, Vec<Responder<T>>)> {
        assert!(self.is_counted, "a sender ends only once");
        self.queues.update(self.target, |queue| {
            let awaited = std::iter::from_fn(|| queue.waiting.pop_front()).filter(|it| !it.2.is_closed());
            let batch: (Vec<_>, Vec<_>) =
                awaited.take(T::BATCH_MAX).map(|(_, operation, respond)| (operation, respond)).unzip();
            // Under the same lock, so that no operation joins the queue and counts on this sender.
            if batch.0.is_empty() {
                (queue.senders, self.is_counted) = (queue.senders - 1, false);
            }
            self.is_counted.then_some(batch)
        })
    }
}

impl<T: Shareable> Drop for Sender<T> {
    fn drop(&mut self) {
        if self.is_counted {
            self.queues.update(self.target, |queue| queue.senders -= 1);
        }
    }
}

impl<T: Shareable> Drop for DirectGuard<T> {
    fn drop(&mut self) {
        self.queues.update(self.target, |queue| queue.direct -= 1);
    }
}

/// Completes once no caller waits any more.
pub(crate) async fn abandoned<R>(callers: &mut [oneshot::Sender<R>]) {
    for caller in callers {
        caller.closed().await;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SHARD: ShardId = ShardId(1);

    type WriteQueues = Arc<RequestQueues<Operation>>;

    fn enter(queues: &WriteQueues, key: u8) -> Entry<Operation> {
        queues.enter(SHARD, || Operation { key: vec![key].into(), ..Operation::default() })
    }

    fn enqueue(queues: &WriteQueues, key: u8) -> (Queued<Operation>, Option<Sender<Operation>>) {
        let Entry::Queued(write, sender) = enter(queues, key) else { panic!("the shard is busy") };
        (write, sender)
    }

    #[test]
    fn withdrawn_and_cancelled_writes_are_never_sent() {
        let queues = WriteQueues::default();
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
    fn callers_stop_waiting_when_the_last_sender_is_cancelled() {
        let queues = WriteQueues::default();
        let _direct = enter(&queues, 0);
        let (mut write, sender) = enqueue(&queues, 1);
        drop(sender);
        assert!(matches!(write.result.try_recv(), Err(oneshot::error::TryRecvError::Closed)));
    }

    #[test]
    fn a_busy_client_sends_no_direct_write_to_any_shard() {
        let queues = Arc::new(RequestQueues::<QueuedWrite>::default());
        let write = || QueuedWrite { write: Write::default(), node: NodeId(1), deadline: Instant::now() };
        let enter = |shard: u64| queues.enter(ShardId(shard), write);
        let direct: Vec<_> = (0..8).map(enter).collect();
        assert!(direct.iter().all(|entry| matches!(entry, Entry::Direct(_))));
        let mut queued: Vec<_> = (8..16).map(enter).collect();
        assert!(queued.iter().all(|entry| matches!(entry, Entry::Queued(..))));
        drop(direct);
        assert!(matches!(enter(0), Entry::Queued(..)), "queued writes count too");
        queued.pop();
        assert!(matches!(enter(0), Entry::Direct(_)));
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_short_queue_waits_for_a_saturated_node() {
        for (queued, delay_ms, expected_ms) in
            [(1, 16, 0), (1, 404, 100), (1, 9000, 245), (GATHERED_ENOUGH, 404, 0)]
        {
            let queues = WriteQueues::default();
            let _direct = enter(&queues, 0);
            let writes: Vec<_> = (0..queued).map(|_| enqueue(&queues, 1)).collect();
            let begin = Instant::now();
            writes[0]
                .1
                .as_ref()
                .unwrap()
                .fill(Duration::from_millis(delay_ms), Duration::from_secs(10))
                .await;
            assert_eq!(begin.elapsed().as_millis(), expected_ms);
        }
    }

    #[test]
    fn senders_and_queued_writes_are_bounded() {
        let queues = WriteQueues::default();
        let direct = enter(&queues, 0);
        let (_writes, senders): (Vec<_>, Vec<_>) = (0..QUEUED_MAX).map(|_| enqueue(&queues, 1)).unzip();
        assert!(matches!(enter(&queues, 2), Entry::Direct(None)));
        let mut senders: Vec<_> = senders.into_iter().flatten().collect();
        assert_eq!(senders.len(), Operation::SENDERS_MAX);
        assert_eq!(std::iter::from_fn(|| senders[0].next_batch()).count(), QUEUED_MAX / Operation::BATCH_MAX);
        drop((direct, senders));
        assert!(queues.queues.lock().is_empty());
    }
}
