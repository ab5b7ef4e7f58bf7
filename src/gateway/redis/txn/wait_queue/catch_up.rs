//! Lets a connection that has pushed data wait until the clients that were already blocked have been served.
//!
//! The connection makes the queues of its keys ready on every node that has one. A queue has *caught up* when those
//! clients have left it, or when a round that began after that signal has found no data. Clients that arrive after the
//! push do not count, so a busy queue cannot hold the connection.
//!
//! A node that yields to an older client of another node says so instead of waiting, because it may never start a round.
//! The connection then queries all nodes again, unless one of them has found that no element is left.
//!
//! ## Invariants and what guards each
//!
//! - A blocked client on any node is served before the pusher's next command: guarded by
//!   `cluster::redis_order::a_blocked_client_is_served_before_the_next_command_of_the_pusher`.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join;
use nodenomad_gateway::Caller;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::NodeId;
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::{KeyQueues, QueueTable, WaitMode, WaitQueues, Waiter};
use crate::txn::barrier::{self, BarrierReply, Condition, Served};
use crate::txn::remote_waiters::DatabaseKey;

/// A connection waits for blocked clients until this long after its push.
pub const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(1);
/// The pause before the nodes are queried again, in which they announce their next clients to each other.
const RETRY_INTERVAL: Duration = Duration::from_millis(2);

/// The awaited keys that a connection has written.
pub struct Pushes {
    pub keys: BTreeSet<Key>,
    /// The time of the last write.
    pub at: Instant,
    /// Identifies the script that has made all these writes, if there is one.
    pub script: Option<u64>,
}

/// The state of one key's queues on one node.
enum Progress {
    Served,
    Drained,
    Yielding,
    /// The channel closes when the state may have changed.
    Pending(watch::Receiver<()>),
}

impl WaitQueues {
    /// Whether no client is known to be blocked, on any node.
    pub fn is_idle(&self) -> bool {
        let table = self.table.lock();
        table.local.is_empty() && table.remote.is_empty()
    }

    /// Whether a client on any node may be blocked on the key.
    pub fn is_awaited(&self, key: &Key) -> bool {
        let table = self.table.lock();
        name_of(key).is_some_and(|name| table.local.contains_key(&name) || table.remote.is_watched(&name))
    }

    /// Waits until the clients that were blocked before these pushes have been served.
    pub async fn catch_up(&self, caller: &Caller, Pushes { keys, at, .. }: Pushes) {
        let deadline = at + CATCH_UP_TIMEOUT;
        let mut keys = Vec::from_iter(keys);
        while Instant::now() < deadline {
            let age_us = at.elapsed().as_micros() as u64;
            let condition =
                Condition::Served(Served { keys: keys.iter().map(Key::to_bytes).collect(), age_us });
            let other_nodes = barrier::wait(&self.host, caller, self.nodes_awaiting(&keys), condition);
            let all_nodes = timeout_at(deadline, join(self.serve_before(&keys, at), other_nodes)).await;
            let Ok((own_reply, mut replies)) = all_nodes else { return };
            replies.push(own_reply);
            keys.retain(|key| {
                let key = key.to_bytes();
                replies.iter().any(|reply| reply.yielding.contains(&key))
                    && !replies.iter().any(|reply| reply.drained.contains(&key))
            });
            if keys.is_empty() {
                return;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Handles the barrier of another node.
    pub async fn handle_barrier(&self, Served { keys, age_us }: Served) -> BarrierReply {
        let keys = Vec::from_iter(keys.into_iter().filter_map(|key| Key::from_internal(key).ok()));
        let now = Instant::now();
        let pushed_at = now.checked_sub(Duration::from_micros(age_us)).unwrap_or(now);
        timeout(CATCH_UP_TIMEOUT, self.serve_before(&keys, pushed_at)).await.unwrap_or_default()
    }

    fn nodes_awaiting(&self, keys: &[Key]) -> Vec<NodeId> {
        let table = self.table.lock();
        let nodes = keys.iter().filter_map(name_of).flat_map(|name| table.remote.watchers(&name));
        BTreeSet::from_iter(nodes).into_iter().map(NodeId).collect()
    }

    /// Waits until this node's queues for these keys have caught up or yield.
    async fn serve_before(&self, keys: &[Key], pushed_at: Instant) -> BarrierReply {
        let signal = self.table.lock().signal(keys);
        let mut reply = BarrierReply::default();
        for key in keys {
            let Some(name) = name_of(key) else { continue };
            loop {
                let progress = self.table.lock().progress(&name, pushed_at, signal);
                match progress {
                    Progress::Served => {}
                    Progress::Drained => reply.drained.push(key.to_bytes()),
                    Progress::Yielding => reply.yielding.push(key.to_bytes()),
                    Progress::Pending(mut change) => {
                        let _ = change.changed().await;
                        continue;
                    }
                }
                break;
            }
        }
        reply
    }
}

impl QueueTable {
    /// Makes the queues of these keys ready, and returns the number of that signal. The notice of the push may still be
    /// in flight.
    fn signal(&mut self, keys: &[Key]) -> u64 {
        for name in keys.iter().filter_map(name_of) {
            self.local.get_mut(&name).into_iter().for_each(KeyQueues::set_ready);
        }
        self.next_number()
    }

    fn progress(&mut self, name: &DatabaseKey, pushed_at: Instant, signal: u64) -> Progress {
        let QueueTable { local, waiters, remote, .. } = self;
        let Some(queues) = local.get_mut(name) else { return Progress::Served };
        let mut progress = Progress::Served;
        for (mode, queue) in &queues.by_mode {
            let entries = queue.clients.keys().map(|number| &waiters[number]);
            let mut earlier = entries.take_while(|entry| entry.since <= pushed_at);
            let unserved = match mode {
                WaitMode::Read => earlier.find(|entry| entry.last_empty_read < signal),
                _ => earlier.next().filter(|_| queue.last_drained_round < signal),
            };
            match unserved {
                None if mode.is_pop() && queue.last_drained_round > signal => progress = Progress::Drained,
                None => {}
                Some(first)
                    if mode.is_pop()
                        && !first.is_claimed
                        && remote.older_than(name, first.since).is_some() =>
                {
                    progress = Progress::Yielding;
                }
                Some(_) => return Progress::Pending(queues.observers.get_or_insert_default().subscribe()),
            }
        }
        progress
    }
}

impl Waiter {
    /// Returns the number of a stream reader's attempt that is about to begin.
    pub fn begin_read(&self) -> u64 {
        self.queues.table.lock().next_number()
    }

    /// Records that this attempt has found no entries.
    pub fn record_empty_read(&self, attempt: u64) {
        let mut table = self.queues.table.lock();
        let QueueTable { local, waiters, .. } = &mut *table;
        let Some(entry) = waiters.get_mut(&self.number) else { return };
        entry.last_empty_read = attempt;
        for name in &entry.names {
            local.get_mut(name).into_iter().for_each(KeyQueues::wake_observers);
        }
    }
}

fn name_of(key: &Key) -> Option<DatabaseKey> {
    Some((key.database()?, key.to_name()))
}
