//! FIFO wait queues for clients that are blocked on a key.
//!
//! Each gateway has one queue per key and [`WaitMode`]. When data may have arrived, the queue becomes *ready*, and its
//! first client claims the clients at the front for a [`Round`]. So clients are served in order of arrival, many per
//! commit, and cost nothing while they wait. Stream readers consume no entries and may each want different ones, so
//! all of them are woken.
//!
//! **Notices.** After a write, a gateway sends a notice to the other gateways if it knows that they have waiters for the
//! key. A gateway announces a key when its queue is created, and repeats that while the queue exists. Notices
//! can be lost, so each gateway also polls all keys that have a queue, many per request. It announces and polls
//! at once when another gateway starts, or a silent node responds again.
//!
//! **Order between nodes.** While several gateways wait for one list or sorted set, each announces the age of its
//! first client whenever that client changes. A gateway starts no round while another has an older client, for at most
//! [`YIELD_TIMEOUT`] after that gateway's last report. A round serves all of a gateway's clients as far as the elements
//! last, so single elements go to the oldest client in the cluster, and bursts go to the nodes in turn.
//!
//! The order is advisory, and no elements are reserved. Commit validation alone ensures that each is popped once.

pub mod catch_up;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::broadcast::Receiver;
use tokio::sync::broadcast::error::RecvError;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, timeout};

use crate::txn::remote_waiters::{Announcement, DatabaseKey, RemoteWaiters, YIELD_TIMEOUT};
pub use crate::txn::remote_waiters::{REMOTE_KEYS_MAX, REMOTE_KEYS_MAX_BYTES};
use nodenomad_gateway::{CONTROL_MAX_BYTES, Caller, Host};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Database, KEY_MAX_BYTES, Key};
use nodenomad_net::wire::KeyNotice;

use crate::txn::round::{BlockedClient, ROUND_BYTES, ROUND_CLIENTS, Round};

/// The interval at which keys with waiters are polled and announced again.
pub const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// The maximum number of keys in one notice, and in one read.
const BATCH_KEYS: usize = 512;

/// The wait queues of one gateway.
pub struct WaitQueues {
    host: Host,
    table: Mutex<QueueTable>,
    /// Another gateway has missed announcements.
    poll_now: Notify,
}

#[derive(Default)]
struct QueueTable {
    /// The last number that was given to a waiter, an announcement, a signal, a round or a read.
    last_number: u64,
    waiters: BTreeMap<u64, WaiterEntry>,
    local: BTreeMap<DatabaseKey, KeyQueues>,
    remote: RemoteWaiters,
}

/// A client that is about to wait.
pub struct Arrival {
    pub client: Arc<BlockedClient>,
    pub caller: Caller,
    /// The command needs a transaction of its own kind ([`crate::txn::batch::JobKind::AvailablePop`]).
    pub pops_available_keys: bool,
    pub mode: WaitMode,
}

struct WaiterEntry {
    arrival: Arrival,
    since: Instant,
    names: Vec<DatabaseKey>,
    /// The client belongs to a round that has not ended.
    is_claimed: bool,
    /// The number of a stream reader's last attempt that found no entries.
    last_empty_read: u64,
}

/// The clients that wait for one key.
#[derive(Default)]
struct KeyQueues {
    /// No queue is empty.
    by_mode: BTreeMap<WaitMode, Queue>,
    /// The key's version when the gateway last polled it.
    seen: Option<Timestamp>,
    /// Other gateways may be yielding to a client of this one, so they must learn when that client leaves.
    has_announced_age: bool,
    /// The connections that wait for these queues to [`catch_up`]. Dropped to wake them.
    observers: Option<watch::Sender<()>>,
}

#[derive(Default)]
struct Queue {
    /// By waiter number, which is the order of arrival.
    clients: BTreeMap<u64, Arc<BlockedClient>>,
    /// Set from the time when data may have arrived until a round begins.
    ready_since: Option<Instant>,
    /// The next round has only one client, because the error of the last round may concern only one.
    serves_one: bool,
    /// The number of the last round that found no data left.
    last_drained_round: u64,
}

/// The clients of one mode compete for the same data.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WaitMode {
    PopList,
    PopSortedSet,
    /// Each consumer group receives every entry, so it has its own queue.
    ConsumeInGroup(Bytes),
    Read,
}

/// A client's entry in one or more wait queues. Dropping it leaves the queues.
pub struct Waiter {
    queues: Arc<WaitQueues>,
    number: u64,
}

/// What a waiter must do next.
pub enum NextStep {
    Serve(Claim),
    /// An older client of another node goes first, but not beyond this time.
    Yield(Instant),
    Wait,
}

/// The clients of a round, which no other round can serve until the claim is dropped.
pub struct Claim {
    pub round: Arc<Round>,
    pub end: RoundEnd,
    /// The round has found data for a client.
    pub has_served: bool,
    queues: Arc<WaitQueues>,
    name: DatabaseKey,
    mode: WaitMode,
    numbers: Vec<u64>,
    round_number: u64,
    since: Instant,
    /// Another node has an older client, and has not reported in time.
    is_out_of_turn: bool,
}

/// How a round has ended.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum RoundEnd {
    Drained,
    /// Data may be left for further clients.
    Unfinished,
    /// The round has had no effect, and its first client must try alone.
    Split,
}

impl WaitMode {
    fn is_pop(&self) -> bool {
        matches!(self, WaitMode::PopList | WaitMode::PopSortedSet)
    }
}

impl Arrival {
    /// Whether both commands can run in one transaction, which the node authorizes for one user.
    fn can_share(&self, other: &Arrival) -> bool {
        self.caller.is_same_user(&other.caller) && self.pops_available_keys == other.pops_available_keys
    }
}

impl Queue {
    fn set_ready(&mut self) {
        self.ready_since.get_or_insert_with(Instant::now);
        self.wake_first_if_ready();
    }

    fn wake_first_if_ready(&self) {
        if let (Some(first), Some(_)) = (self.clients.values().next(), self.ready_since) {
            first.wakeup.notify_one();
        }
    }
}

impl KeyQueues {
    fn has_groups(&self) -> bool {
        self.by_mode.keys().any(|mode| matches!(mode, WaitMode::ConsumeInGroup(_)))
    }

    fn set_ready(&mut self) {
        for (mode, queue) in &mut self.by_mode {
            match mode {
                WaitMode::Read => queue.clients.values().for_each(|client| client.wakeup.notify_one()),
                _ => queue.set_ready(),
            }
        }
    }

    fn wake_observers(&mut self) {
        self.observers = None;
    }

    fn oldest_popper(&self) -> Option<u64> {
        let queues = self.by_mode.iter().filter(|(mode, _)| mode.is_pop());
        queues.filter_map(|(_, queue)| queue.clients.keys().next().copied()).min()
    }
}

impl QueueTable {
    fn next_number(&mut self) -> u64 {
        self.last_number += 1;
        self.last_number
    }

    /// Removes a waiter from its queues, and adds the keys that must be announced again to `changed`.
    fn remove(&mut self, number: u64, changed: &mut Vec<DatabaseKey>) {
        let Some(WaiterEntry { arrival: Arrival { mode, .. }, names, .. }) = self.waiters.remove(&number)
        else {
            return;
        };
        for name in names {
            let Some(queues) = self.local.get_mut(&name) else { continue };
            queues.wake_observers();
            let must_announce = queues.has_announced_age && queues.oldest_popper() == Some(number);
            let Some(queue) = queues.by_mode.get_mut(&mode) else { continue };
            queue.clients.remove(&number);
            queue.wake_first_if_ready();
            if queue.clients.is_empty() {
                queues.by_mode.remove(&mode);
            }
            if queues.by_mode.is_empty() {
                self.local.remove(&name);
            }
            changed.extend(must_announce.then_some(name));
        }
    }

    /// The notices that announce these keys. They have ages only for keys that other gateways wait for too, so that a
    /// queue that is used through one node needs no further notices.
    fn announcements(&mut self, node: u64, mut names: Vec<DatabaseKey>) -> Vec<KeyNotice> {
        names.sort_unstable();
        names.dedup();
        self.last_number += 1;
        let mut waited_us = |name: &DatabaseKey| {
            let queues = self.local.get_mut(name)?;
            let oldest = queues.oldest_popper().filter(|_| self.remote.is_watched(name));
            queues.has_announced_age = oldest.is_some();
            Some(self.waiters.get(&oldest?)?.since.elapsed().as_micros().max(1) as u64)
        };
        let announce = |batch: &[DatabaseKey]| KeyNotice {
            node,
            sequence: self.last_number,
            waited_us: batch.iter().map(|name| waited_us(name).unwrap_or(0)).collect(),
            ..notice(batch)
        };
        batches(&names).into_iter().map(announce).collect()
    }

    /// Claims the clients at the front of a queue that can share a transaction with the first one.
    fn claim_front(&mut self, name: &DatabaseKey, mode: &WaitMode) -> Vec<(u64, Arc<BlockedClient>)> {
        let Some(queue) = self.local.get_mut(name).and_then(|queues| queues.by_mode.get_mut(mode)) else {
            return Vec::new();
        };
        let limit = if std::mem::take(&mut queue.serves_one) { 1 } else { ROUND_CLIENTS };
        let (mut claimed, mut bytes) = (Vec::<(u64, Arc<BlockedClient>)>::new(), 0);
        for (number, client) in queue.clients.iter().take(limit) {
            let (entry, first) =
                (&self.waiters[number], claimed.first().map(|(first, _)| &self.waiters[first]));
            bytes += client.bytes();
            let fits = |first: &WaiterEntry| bytes <= ROUND_BYTES && first.arrival.can_share(&entry.arrival);
            if entry.is_claimed || !first.is_none_or(fits) {
                break;
            }
            claimed.push((*number, Arc::clone(client)));
        }
        queue.ready_since = None;
        for (number, _) in &claimed {
            self.waiters.entry(*number).and_modify(|entry| entry.is_claimed = true);
        }
        claimed
    }

    /// Lets other rounds claim a waiter. Its other queues may have become ready during the round.
    fn release(&mut self, number: u64, changed: &mut Vec<DatabaseKey>) {
        let Some(entry) = self.waiters.get_mut(&number) else { return };
        entry.is_claimed = false;
        if entry.arrival.client.has_left() {
            return self.remove(number, changed);
        }
        let queues =
            entry.names.iter().filter_map(|name| self.local.get(name)?.by_mode.get(&entry.arrival.mode));
        queues.for_each(Queue::wake_first_if_ready);
    }
}

impl WaitQueues {
    pub fn new(host: Host) -> Arc<WaitQueues> {
        Arc::new(WaitQueues { host, table: Mutex::default(), poll_now: Notify::new() })
    }

    /// Joins the back of the queues of these keys. Returns once new queues have been announced to the other
    /// gateways, so that they report every write after the caller's next attempt.
    pub async fn enter(
        self: &Arc<WaitQueues>,
        database: Database,
        keys: &[Bytes],
        arrival: Arrival,
    ) -> Waiter {
        let (waiter, notices) = self.join_queues(database, keys, arrival);
        for notice in notices {
            // Boxed, so that long-blocked clients do not each carry this future.
            Box::pin(self.host.notify(notice)).await;
        }
        waiter
    }

    /// Joins the queues, and also returns the announcements of those that this call created.
    fn join_queues(
        self: &Arc<WaitQueues>,
        database: Database,
        keys: &[Bytes],
        arrival: Arrival,
    ) -> (Waiter, Vec<KeyNotice>) {
        // A queue can outlive the command that created it, and must not keep that command's buffer in memory.
        let mut names: Vec<DatabaseKey> =
            keys.iter().map(|key| (database, Bytes::copy_from_slice(key))).collect();
        names.sort_unstable();
        names.dedup();
        let (mut table, mut new, since) = (self.table.lock(), Vec::new(), Instant::now());
        let number = table.next_number();
        for name in &names {
            let queue =
                table.local.entry(name.clone()).or_default().by_mode.entry(arrival.mode.clone()).or_default();
            if queue.clients.is_empty() {
                queue.ready_since = Some(since);
                new.push(name.clone());
            }
            queue.clients.insert(number, Arc::clone(&arrival.client));
        }
        if new.is_empty() && arrival.mode != WaitMode::Read {
            arrival.client.set_waited();
        }
        table
            .waiters
            .insert(number, WaiterEntry { arrival, since, names, is_claimed: false, last_empty_read: 0 });
        (Waiter { queues: Arc::clone(self), number }, table.announcements(self.host.node().0, new))
    }

    /// The number of blocked clients.
    pub fn count(&self) -> usize {
        self.table.lock().waiters.len()
    }

    /// Whether a client of this gateway waits for one of these keys, or a client of another is known to pop from one.
    pub fn has_waiters(&self, database: Database, keys: &[Bytes]) -> bool {
        let (table, now) = (self.table.lock(), Instant::now());
        let mut names = keys.iter().map(|key| (database, key.clone()));
        names.any(|name| table.local.contains_key(&name) || table.remote.older_than(&name, now).is_some())
    }

    /// Wakes the local and remote waiters of keys that may have received data.
    pub fn signal_ready(&self, keys: &[Key]) {
        let mut table = self.table.lock();
        for name in keys.iter().filter_map(|key| Some((key.database()?, key.to_name()))) {
            table.local.get_mut(&name).into_iter().for_each(KeyQueues::set_ready);
            if table.remote.is_watched(&name) {
                self.send(KeyNotice { came: true, ..notice(&[name]) });
            }
        }
    }

    /// Makes all local waiters check their keys.
    pub fn wake_all(&self) {
        self.table.lock().local.values_mut().for_each(KeyQueues::set_ready);
    }

    fn send(&self, notice: KeyNotice) {
        let host = self.host.clone();
        self.host.exec().spawn(async move { host.notify(notice).await });
    }

    fn announce(&self, table: &mut QueueTable, names: Vec<DatabaseKey>) {
        table.announcements(self.host.node().0, names).into_iter().for_each(|notice| self.send(notice));
    }

    /// Exchanges notices with the other gateways.
    pub async fn run(&self) {
        let notices = self.host.notices();
        tokio::join!(self.receive_notices(notices), self.request_announcements(), self.poll_periodically());
    }

    /// Repeats the request when the members change, because a node that has just started may not know all of them.
    async fn request_announcements(&self) {
        let mut changes = self.host.metadata_changes();
        loop {
            let members = self.host.members();
            self.host.request_announcements().await;
            while self.host.members() == members {
                changes.changed().await;
            }
        }
    }

    async fn receive_notices(&self, mut notices: Receiver<KeyNotice>) {
        loop {
            match notices.recv().await {
                Ok(notice) if notice.contended => {}
                Ok(notice) if notice.wants_announcements => self.poll_now.notify_one(),
                Ok(notice) => self.handle_notice(notice),
                Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => return,
            }
        }
    }

    fn handle_notice(&self, notice: KeyNotice) {
        let KeyNotice { database, key, came, more, node, sequence, waited_us, .. } = notice;
        let Some(database) = u8::try_from(database).ok().and_then(Database::new) else { return };
        let (mut table, mut unannounced, received_at) = (self.table.lock(), Vec::new(), Instant::now());
        for (position, name) in [key].into_iter().chain(more).map(|key| (database, key)).enumerate() {
            if came {
                table.local.get_mut(&name).into_iter().for_each(KeyQueues::set_ready);
                continue;
            }
            let waited = waited_us.get(position).filter(|us| **us > 0).map(|us| Duration::from_micros(*us));
            table.remote.record(&name, Announcement { node, sequence, received_at, waited });
            table.local.get_mut(&name).into_iter().for_each(KeyQueues::wake_observers);
            let Some(queues) = table.local.get(&name) else { continue };
            // A client may have been yielding to the sender.
            queues.by_mode.values().for_each(Queue::wake_first_if_ready);
            if !queues.has_announced_age && queues.oldest_popper().is_some() && table.remote.is_watched(&name)
            {
                unannounced.push(name);
            }
        }
        self.announce(&mut table, unannounced);
    }

    /// Periodically polls and announces the keys that have waiters, to recover from lost notices. Never
    /// returns.
    async fn poll_periodically(&self) {
        loop {
            let _ = timeout(POLL_INTERVAL, self.poll_now.notified()).await;
            self.table.lock().remote.expire();
            let names: Vec<DatabaseKey> = self.table.lock().local.keys().cloned().collect();
            for batch in batches(&names) {
                let notices = self.table.lock().announcements(self.host.node().0, batch.to_vec());
                for notice in notices {
                    self.host.notify(notice).await;
                }
                self.poll_keys(batch).await;
            }
        }
    }

    async fn poll_keys(&self, names: &[DatabaseKey]) {
        let keys: Vec<_> = names.iter().filter_map(|(database, key)| database.key(key).ok()).collect();
        // If this replica lags, a later poll sees the write.
        let found = self.host.versions(&keys).await;
        let mut table = self.table.lock();
        for key in keys {
            let Some(queues) = table.local.get_mut(&(names[0].0, key.to_name())) else { continue };
            let version = found.as_ref().ok().and_then(|found| found.get(&key).copied());
            // The stream of a group existed when its readers began to wait, even if no poll has seen it.
            let is_deleted = version.is_none() && queues.has_groups();
            // If the read failed, wake the waiters so that they check the key themselves.
            if std::mem::replace(&mut queues.seen, version) != version || is_deleted || found.is_err() {
                queues.set_ready();
            }
        }
    }
}

/// Splits sorted keys into batches that each fit in a notice and belong to one database.
fn batches(names: &[DatabaseKey]) -> Vec<&[DatabaseKey]> {
    /// The encoding of a key's length and of its age.
    const OVERHEAD_BYTES: usize = 16;
    let longest = names.iter().map(|(_, key)| key.len()).max().unwrap_or(0).min(KEY_MAX_BYTES);
    let batch_size = BATCH_KEYS.min(CONTROL_MAX_BYTES / (longest + OVERHEAD_BYTES));
    names.chunk_by(|one, next| one.0 == next.0).flat_map(|names| names.chunks(batch_size)).collect()
}

fn notice(names: &[DatabaseKey]) -> KeyNotice {
    let ((database, key), more) = names.split_first().expect("no batch is empty");
    let more = more.iter().map(|(_, key)| key.clone()).collect();
    KeyNotice { database: database.number().into(), key: key.clone(), more, ..KeyNotice::default() }
}

impl Waiter {
    /// Claims a round if this client is the first in a ready queue. Must be called again after each wakeup.
    pub fn next_step(&self) -> NextStep {
        let mut table = self.queues.table.lock();
        let Some(entry) = table.waiters.get(&self.number).filter(|entry| !entry.is_claimed) else {
            return NextStep::Wait;
        };
        let (mode, since) = (&entry.arrival.mode, entry.since);
        let ready = entry.names.iter().filter_map(|name| {
            let queue = table.local.get(name)?.by_mode.get(mode)?;
            let ready_since =
                queue.ready_since.filter(|_| queue.clients.keys().next() == Some(&self.number))?;
            let reported_at = table.remote.older_than(name, since).filter(|_| mode.is_pop());
            Some((reported_at.map(|at| at.max(ready_since) + YIELD_TIMEOUT), name))
        });
        let (name, is_out_of_turn) = match ready.min() {
            None => return NextStep::Wait,
            Some((Some(until), _)) if Instant::now() < until => return NextStep::Yield(until),
            Some((until, name)) => (name.clone(), until.is_some()),
        };
        let mode = mode.clone();
        let (numbers, clients) = table.claim_front(&name, &mode).into_iter().unzip();
        let round = Round::new(clients, mode.is_pop().then(|| name.1.clone()));
        let (queues, end) = (Arc::clone(&self.queues), RoundEnd::Unfinished);
        NextStep::Serve(Claim {
            round,
            end,
            has_served: false,
            queues,
            name,
            mode,
            numbers,
            round_number: table.next_number(),
            since,
            is_out_of_turn,
        })
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        let (mut table, mut changed) = (self.queues.table.lock(), Vec::new());
        table.remove(self.number, &mut changed);
        self.queues.announce(&mut table, changed);
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        let (mut table, mut changed) = (self.queues.table.lock(), Vec::new());
        // The round found data that an older client has left alone, so that client's node does not serve it.
        if self.is_out_of_turn && self.has_served {
            table.remote.disregard_older(&self.name, self.since);
        }
        self.numbers.iter().for_each(|number| table.release(*number, &mut changed));
        table.local.get_mut(&self.name).into_iter().for_each(KeyQueues::wake_observers);
        match table.local.get_mut(&self.name).and_then(|queues| queues.by_mode.get_mut(&self.mode)) {
            Some(queue) if self.end == RoundEnd::Drained => {
                queue.last_drained_round = queue.last_drained_round.max(self.round_number);
            }
            Some(queue) => {
                queue.serves_one = self.end == RoundEnd::Split;
                queue.set_ready();
            }
            None => {}
        }
        self.queues.announce(&mut table, changed);
    }
}
