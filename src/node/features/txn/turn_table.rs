//! The turn queues of the shards that this node leads, and the tasks that wait in them.
//!
//! [`nodenomad_model::requests::turns`] has the rules. While the node has no queue, a write pays one atomic load.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use nodenomad_model::data::key::Key;
use nodenomad_model::id::ShardId;
use nodenomad_model::requests::turns::{EntryId, QUEUE_MAX, Turn, TurnQueue, Wakeup};
use nodenomad_net::exec::Exec;
use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};

/// The maximum number of turns in all queues of a node.
pub const NODE_TURNS_MAX: usize = 4 * QUEUE_MAX;

/// Cheap to clone.
#[derive(Clone)]
pub(super) struct TurnTable(Arc<Table>);

struct Table {
    origin: Instant,
    queues: Mutex<BTreeMap<ShardId, ShardQueue>>,
    queue_count: AtomicUsize,
}

#[derive(Default)]
struct ShardQueue {
    queue: TurnQueue,
    waiters: BTreeMap<EntryId, oneshot::Sender<Wakeup>>,
    /// The queue stays while a place refers to it, because a new queue would reuse its entry IDs.
    places: usize,
}

/// An entry of a queue. Dropping the place removes the entry, unless it is a turn that has [started](Place::start).
pub struct Place {
    table: TurnTable,
    shard: ShardId,
    entry: Option<EntryId>,
    wakeup: oneshot::Receiver<Wakeup>,
}

impl TurnTable {
    pub fn new() -> TurnTable {
        let (queues, queue_count) = Default::default();
        TurnTable(Arc::new(Table { origin: Instant::now(), queues, queue_count }))
    }

    pub fn is_empty(&self) -> bool {
        self.0.queue_count.load(Ordering::Relaxed) == 0
    }

    /// Returns `None` if the queue or the node has too many turns.
    pub fn add_turn(&self, shard: ShardId, turn: Turn) -> Option<Place> {
        let turns: usize = self.0.queues.lock().values().map(|it| it.queue.turns()).sum();
        self.add(shard, |queue, now| if turns < NODE_TURNS_MAX { queue.add_turn(turn, now) } else { None })
    }

    /// Returns `None` if the write need not wait.
    pub fn add_write(&self, shard: ShardId, keys: impl Iterator<Item = Key>) -> Option<Place> {
        self.add(shard, |queue, _| queue.add_write(keys))
    }

    /// Returns one of `keys` whose writes must wait for another turn than `own`.
    pub fn find_blocked(&self, shard: ShardId, mut keys: impl Iterator<Item = Key>, own: u64) -> Option<Key> {
        let queues = self.0.queues.lock();
        let queue = &queues.get(&shard)?.queue;
        keys.find(|key| queue.blocks(key, own))
    }

    pub fn release(&self, shard: ShardId, id: u64) {
        self.update(shard, |it, now| it.queue.release(id, now));
    }

    /// Makes a held turn overrun after at most `limit`.
    pub fn limit(&self, shard: ShardId, id: u64, limit: Duration, exec: Exec) {
        let Some(until) = self.update(shard, |it, now| it.queue.shorten(id, now + limit)) else { return };
        let table = self.clone();
        exec.spawn(async move {
            sleep_until(table.0.origin + until).await;
            table.update(shard, |it, now| it.queue.advance(now));
        });
    }

    /// Removes the queues in which only penalties were left.
    pub fn sweep(&self) {
        let shards: Vec<ShardId> = self.0.queues.lock().keys().copied().collect();
        for shard in shards {
            self.update(shard, |it, now| it.queue.advance(now));
        }
    }

    fn add(
        &self,
        shard: ShardId,
        add: impl FnOnce(&mut TurnQueue, Duration) -> Option<EntryId>,
    ) -> Option<Place> {
        self.update(shard, |it, now| {
            let entry = add(&mut it.queue, now)?;
            let (sender, wakeup) = oneshot::channel();
            it.waiters.insert(entry, sender);
            it.places += 1;
            Some(Place { table: self.clone(), shard, entry: Some(entry), wakeup })
        })
    }

    fn update<T>(&self, shard: ShardId, change: impl FnOnce(&mut ShardQueue, Duration) -> T) -> T {
        let mut queues = self.0.queues.lock();
        let changed = queues.entry(shard).or_default();
        let result = change(changed, self.0.origin.elapsed());
        for (entry, wakeup) in changed.queue.take_wakeups() {
            if let Some(waiter) = changed.waiters.remove(&entry) {
                let _ = waiter.send(wakeup); // the place may be about to be dropped
            }
        }
        if changed.places == 0 && changed.queue.is_empty() {
            queues.remove(&shard);
        }
        self.0.queue_count.store(queues.len(), Ordering::Relaxed);
        result
    }
}

impl Place {
    /// Waits until the entry is ready or dropped, and returns whether it is ready.
    pub(super) async fn is_ready(&mut self) -> bool {
        (&mut self.wakeup).await == Ok(Wakeup::Ready)
    }

    /// Leaves a granted turn in the queue until it is released or overruns.
    pub(super) fn start(mut self) {
        self.entry = None;
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        self.table.update(self.shard, |it, now| {
            it.places -= 1;
            if let Some(entry) = self.entry {
                it.waiters.remove(&entry);
                it.queue.remove(entry, now);
            }
        });
    }
}
