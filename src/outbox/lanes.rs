//! The lanes in memory: their pending operations, the clients that wait for them, and an index by key.
//!
//! A lane holds only operations that are durable. Only the writer task adds operations and lanes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::NodeId;
use nodenomad_net::wire::{AcceptResult, LaneHeader, LaneOperation, LaneStatus};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use crate::lane_file::LaneName;
use crate::write;

/// The memory that a group of operations uses.
pub type Usage = Arc<AtomicU64>;

/// An operation in memory.
pub struct Pending {
    pub operation: LaneOperation,
    pub key: Key,
    pub bytes: u64,
    usage: Usage,
    state: Mutex<PendingState>,
}

#[derive(Default)]
struct PendingState {
    client: Option<oneshot::Sender<AcceptResult>>,
    /// A transaction may have refused the operation without a dead letter, because its client was waiting.
    may_be_refused: bool,
    times: DeliveryTimes,
}

/// What is known about when an operation was committed.
#[derive(Clone, Copy, Default)]
pub struct DeliveryTimes {
    /// The snapshot of the last transaction that tried to deliver it. It was not committed at that time.
    pub attempted: Option<Timestamp>,
    /// It was committed at or before this time.
    pub committed: Option<Timestamp>,
}

pub struct Lane {
    pub name: LaneName,
    pub header: LaneHeader,
    pub range: KeyRange,
    /// Signals new operations to the lane's task.
    pub wake: Notify,
    /// The node that holds the second copy, and how many operations it has.
    pub holder: tokio::sync::Mutex<Option<(NodeId, u64)>>,
    pub state: Mutex<LaneState>,
}

pub struct LaneState {
    pub delivered: u64,
    /// `None` is an operation that is corrupt on disk.
    pub pending: VecDeque<Option<Arc<Pending>>>,
    bytes: u64,
    lost: u64,
    /// Whether this node appends its writes to the lane.
    pub is_open: bool,
    /// When the lane last made progress or stopped being empty.
    pub progressed_at: Instant,
    pub problem: String,
}

/// All lanes on a node.
#[derive(Default)]
pub struct Lanes {
    pub all: BTreeMap<LaneName, Arc<Lane>>,
    /// The number of this node's next lane.
    pub next: u64,
    /// This node's delivered lanes whose progress rows may still exist.
    pub finished: BTreeSet<u64>,
    /// This node's operations that the local replica may not have applied, oldest first.
    pub by_key: BTreeMap<Key, VecDeque<Arc<Pending>>>,
    /// Those of them that have been delivered, and their size.
    delivered: VecDeque<Arc<Pending>>,
    delivered_bytes: u64,
}

impl Pending {
    /// Charges the operation to `usage` until it is dropped.
    pub fn new(operation: LaneOperation, usage: &Usage) -> Arc<Pending> {
        let key = operation.write.as_ref().and_then(|write| Key::from_internal(write.key.clone()).ok());
        let bytes = write::memory_bytes(&operation);
        usage.fetch_add(bytes, Ordering::Relaxed);
        // Keys were validated on acceptance. An operation without a write is dead-lettered.
        let key = key.unwrap_or(Key::FIRST_USER);
        Arc::new(Pending { operation, key, bytes, usage: Arc::clone(usage), state: Mutex::default() })
    }

    pub fn wait(&self) -> oneshot::Receiver<AcceptResult> {
        let (sender, receiver) = oneshot::channel();
        self.state.lock().client = Some(sender);
        receiver
    }

    pub fn is_awaited(&self) -> bool {
        self.state.lock().client.as_ref().is_some_and(|client| !client.is_closed())
    }

    /// Claims the right to refuse the operation without a dead letter. Fails if the client no longer waits.
    pub fn begin_refusal(&self) -> bool {
        let mut state = self.state.lock();
        let is_awaited = state.client.is_some();
        state.may_be_refused |= is_awaited;
        is_awaited
    }

    /// Ends the client's wait. Returns whether the operation is certain to be delivered or dead-lettered.
    pub fn stop_waiting(&self) -> bool {
        let mut state = self.state.lock();
        state.client = None;
        !state.may_be_refused
    }

    pub fn answer(&self, result: AcceptResult) {
        let mut state = self.state.lock();
        if let Some(client) = state.client.take() {
            // The client may have gone.
            let _ = client.send(result);
        }
    }

    pub fn times(&self) -> DeliveryTimes {
        self.state.lock().times
    }

    /// Hides the operation from overlay reads at once. Its transaction may not have involved the key's shard.
    pub fn set_refused(&self) {
        self.state.lock().times.committed = Some(Timestamp::ZERO);
    }

    pub fn set_attempted(&self, snapshot: Timestamp) {
        self.state.lock().times.attempted = Some(snapshot);
    }
}

impl Drop for Pending {
    fn drop(&mut self) {
        self.usage.fetch_sub(self.bytes, Ordering::Relaxed);
    }
}

impl Lane {
    pub fn new(name: LaneName, header: LaneHeader, delivered: u64, is_open: bool) -> Arc<Lane> {
        let start = Key::from_internal(header.start.clone()).unwrap_or(Key::FIRST_USER);
        let state = LaneState {
            delivered,
            pending: VecDeque::new(),
            bytes: 0,
            lost: 0,
            is_open,
            progressed_at: Instant::now(),
            problem: String::new(),
        };
        Arc::new(Lane {
            name,
            range: KeyRange::new(start, Key::from_internal(header.end.clone()).ok()),
            header,
            wake: Notify::new(),
            holder: tokio::sync::Mutex::default(),
            state: Mutex::new(state),
        })
    }

    pub fn delivered(&self) -> u64 {
        self.state.lock().delivered
    }

    pub fn length(&self) -> u64 {
        self.state.lock().length()
    }

    pub fn is_empty(&self) -> bool {
        self.state.lock().pending.is_empty()
    }

    /// Adds durable operations, the first of which has the sequence number `first`.
    pub fn extend(&self, first: u64, operations: impl Iterator<Item = Option<Arc<Pending>>>) {
        let mut state = self.state.lock();
        if state.pending.is_empty() {
            state.progressed_at = Instant::now();
        }
        // The owner of a copied lane may have delivered them while they were being written here.
        let known = state.length().checked_sub(first).expect("a lane has no gaps");
        for operation in operations.skip(usize::try_from(known).unwrap_or(usize::MAX)) {
            state.bytes += operation.as_ref().map_or(0, |pending| pending.bytes);
            state.lost += u64::from(operation.is_none());
            state.pending.push_back(operation);
        }
        self.wake.notify_one();
    }

    /// Returns the sequence number of the first pending operation at or after `from`, and consecutive intact operations
    /// from there. They are at most `count`, and have at most about `max_bytes`.
    pub fn read(&self, from: u64, count: usize, max_bytes: u64) -> (u64, Vec<Arc<Pending>>) {
        let state = self.state.lock();
        let first = from.clamp(state.delivered, state.length());
        let mut bytes = 0;
        let operations =
            state.pending.range((first - state.delivered) as usize..).take(count).map_while(|pending| {
                let pending = pending.as_ref().filter(|_| bytes < max_bytes)?;
                bytes += pending.bytes;
                Some(Arc::clone(pending))
            });
        (first, operations.collect())
    }

    /// Removes the operations below `delivered`, which were committed by `stamp`, and returns them.
    pub fn advance(&self, delivered: u64, stamp: Timestamp) -> Vec<Arc<Pending>> {
        let mut state = self.state.lock();
        if delivered <= state.delivered {
            return Vec::new();
        }
        let count = (delivered.min(state.length()) - state.delivered) as usize;
        let done: Vec<Arc<Pending>> = state.pending.drain(..count).flatten().collect();
        state.lost -= (count - done.len()) as u64;
        state.bytes -= done.iter().map(|pending| pending.bytes).sum::<u64>();
        (state.delivered, state.progressed_at) = (delivered, Instant::now());
        state.problem.clear();
        for pending in &done {
            let mut state = pending.state.lock();
            state.times.committed.get_or_insert(stamp);
            state.client = None;
        }
        done
    }

    pub fn status(&self) -> LaneStatus {
        let state = self.state.lock();
        LaneStatus {
            lane: Some(self.name.into()),
            pending: state.pending.len() as u64,
            bytes: state.bytes,
            oldest_ms: state
                .pending
                .iter()
                .flatten()
                .next()
                .map_or(0, |pending| pending.operation.accepted_ms),
            lost: state.lost,
            problem: state.problem.clone(),
        }
    }
}

impl LaneState {
    pub fn length(&self) -> u64 {
        self.delivered + self.pending.len() as u64
    }
}

impl Lanes {
    pub fn of(&self, node: u64) -> impl DoubleEndedIterator<Item = &Arc<Lane>> {
        self.all
            .range(LaneName { node, number: 0 }..=LaneName { node, number: u64::MAX })
            .map(|(_, lane)| lane)
    }

    pub fn index(&mut self, pending: &Arc<Pending>) {
        self.by_key.entry(pending.key.clone()).or_default().push_back(Arc::clone(pending));
    }

    /// Keeps delivered operations in the index until `is_applied` holds for them, or they exceed `max_bytes`.
    pub fn retire(
        &mut self,
        delivered: Vec<Arc<Pending>>,
        max_bytes: u64,
        is_applied: impl Fn(&Pending) -> bool,
    ) {
        self.delivered_bytes += delivered.iter().map(|pending| pending.bytes).sum::<u64>();
        self.delivered.extend(delivered);
        while self
            .delivered
            .front()
            .is_some_and(|oldest| self.delivered_bytes > max_bytes || is_applied(oldest))
        {
            let Some(oldest) = self.delivered.pop_front() else { break };
            self.delivered_bytes -= oldest.bytes;
            let Some(of_key) = self.by_key.get_mut(&oldest.key) else { continue };
            if let Some(at) = of_key.iter().position(|pending| Arc::ptr_eq(pending, &oldest)) {
                of_key.remove(at);
            }
            if of_key.is_empty() {
                self.by_key.remove(&oldest.key);
            }
        }
    }
}
