//! FIFO wait queues for clients that are blocked on a key.
//!
//! Each gateway has one queue per key. A client retries its command only if it is first in one of its queues:
//! when data arrives, and when it becomes the first. So the client that has waited longest is served first,
//! and the other waiters cost nothing. Stream readers consume no entries and may each want different ones, so
//! all of them are woken. Each consumer group receives every entry, so it has its own order of waiters.
//!
//! After a write, a gateway sends a notice to the other gateways if it knows that they have waiters for the
//! key. A gateway announces a key when its queue is created, and repeats that while the queue exists. Notices
//! can be lost, so each gateway also polls all keys that have a queue, many per request, and wakes the first
//! waiter of each key that has changed.
//!
//! No elements are reserved for waiters. The queues of different gateways compete like any other
//! transactions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::sync::broadcast::error::RecvError;
use tokio::time::{Instant, sleep};

use nodenomad_gateway::{CONTROL_MAX_BYTES, Host};
use nodenomad_model::key::{Database, KEY_MAX_BYTES, Key};
use nodenomad_model::time::Timestamp;
use nodenomad_net::wire::KeyNotice;

/// The maximum number of keys for which a gateway tracks waiters on other nodes. Waiters on further keys
/// learn of writes later, by polling.
pub const REMOTE_KEYS_MAX: usize = 65_536;
/// The maximum total size of those keys.
pub const REMOTE_KEYS_MAX_BYTES: usize = 8 << 20;
/// The interval at which keys with waiters are polled and announced again.
pub const POLL_INTERVAL: Duration = Duration::from_secs(10);
/// How long an announcement stays valid on other gateways.
const ANNOUNCEMENT_TTL: Duration = Duration::from_secs(30);
/// The maximum number of keys in one notice, and in one read.
const BATCH_KEYS: usize = 512;

type DatabaseKey = (Database, Bytes);

/// The wait queues of one gateway.
pub struct WaitQueues {
    host: Host,
    table: Mutex<QueueTable>,
}

#[derive(Default)]
struct QueueTable {
    last_id: u64,
    waiter_count: usize,
    local: BTreeMap<DatabaseKey, KeyQueue>,
    /// The keys that have waiters on other gateways, and when each announcement expires.
    remote: BTreeMap<DatabaseKey, Instant>,
    remote_bytes: usize,
}

/// The clients that wait for one key.
#[derive(Default)]
struct KeyQueue {
    /// The waiters of each mode, in order of arrival. No mode is empty.
    waiters: BTreeMap<WaitMode, BTreeMap<u64, Arc<Notify>>>,
    /// The key's version when the gateway last polled it.
    seen: Option<Timestamp>,
}

/// Whether a blocked client consumes the data or only reads it.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WaitMode {
    Consume,
    /// Competes only with the other clients in this consumer group.
    ConsumeInGroup(Bytes),
    Read,
}

/// A client's entry in one or more wait queues. Dropping it leaves the queues.
pub struct Waiter {
    queues: Arc<WaitQueues>,
    id: u64,
    mode: WaitMode,
    names: Vec<DatabaseKey>,
    wakeup: Arc<Notify>,
}

impl QueueTable {
    fn expire(&mut self, now: Instant) {
        self.remote.retain(|_, until| now < *until);
        self.remote_bytes = self.remote.keys().map(|(_, key)| key.len()).sum();
    }
}

impl KeyQueue {
    fn is_first(&self, mode: &WaitMode, id: u64) -> bool {
        self.waiters.get(mode).and_then(|waiters| waiters.keys().next()) == Some(&id)
    }

    fn has_groups(&self) -> bool {
        self.waiters.keys().any(|mode| matches!(mode, WaitMode::ConsumeInGroup(_)))
    }

    fn wake(&self) {
        for (mode, waiters) in &self.waiters {
            let count = if *mode == WaitMode::Read { waiters.len() } else { 1 };
            waiters.values().take(count).for_each(|wakeup| wakeup.notify_one());
        }
    }

    fn remove(&mut self, mode: &WaitMode, id: u64) {
        let was_first = self.is_first(mode, id);
        let Some(waiters) = self.waiters.get_mut(mode) else { return };
        waiters.remove(&id);
        match waiters.values().next() {
            None => drop(self.waiters.remove(mode)),
            // More elements may be available for the next waiter.
            Some(next) if was_first && *mode != WaitMode::Read => next.notify_one(),
            Some(_) => {}
        }
    }
}

impl WaitQueues {
    pub fn new(host: Host) -> Arc<WaitQueues> {
        Arc::new(WaitQueues { host, table: Mutex::default() })
    }

    /// Joins the back of the queues of these keys. Returns once new queues have been announced to the other
    /// gateways, so that they report every write after the caller's next attempt.
    pub async fn enter(self: &Arc<WaitQueues>, database: Database, keys: &[Bytes], mode: WaitMode) -> Waiter {
        let (waiter, new) = self.join_queues(database, keys, mode);
        for batch in batches(&new) {
            // Boxed, so that long-blocked clients do not each carry this future.
            Box::pin(self.host.notify(notice(batch, false))).await;
        }
        waiter
    }

    /// Joins the queues, and also returns the keys whose queues this call created.
    fn join_queues(
        self: &Arc<WaitQueues>,
        database: Database,
        keys: &[Bytes],
        mode: WaitMode,
    ) -> (Waiter, Vec<DatabaseKey>) {
        let wakeup = Arc::new(Notify::new());
        // A queue can outlive the command that created it, and must not keep that command's buffer in memory.
        let mut names: Vec<DatabaseKey> =
            keys.iter().map(|key| (database, Bytes::copy_from_slice(key))).collect();
        names.sort_unstable();
        names.dedup();
        let mut table = self.table.lock();
        table.last_id += 1;
        table.waiter_count += 1;
        let id = table.last_id;
        let new = names.iter().filter(|name| !table.local.contains_key(name)).cloned().collect();
        for name in &names {
            let queue = table.local.entry(name.clone()).or_default();
            queue.waiters.entry(mode.clone()).or_default().insert(id, Arc::clone(&wakeup));
        }
        (Waiter { queues: Arc::clone(self), id, mode, names, wakeup }, new)
    }

    /// The number of blocked clients.
    pub fn count(&self) -> usize {
        self.table.lock().waiter_count
    }

    /// Whether a client of this gateway waits for one of these keys.
    pub fn has_waiters(&self, database: Database, keys: &[Bytes]) -> bool {
        let table = self.table.lock();
        !table.local.is_empty() && keys.iter().any(|key| table.local.contains_key(&(database, key.clone())))
    }

    /// Wakes the local and remote waiters of keys that may have received data.
    pub fn signal_ready(&self, keys: &[Key]) {
        let table = self.table.lock();
        for name in keys.iter().filter_map(|key| Some((key.database()?, key.to_name()))) {
            table.local.get(&name).into_iter().for_each(KeyQueue::wake);
            if table.remote.get(&name).is_some_and(|until| Instant::now() < *until) {
                let (host, notice) = (self.host.clone(), notice(&[name], true));
                self.host.exec().spawn(async move { host.notify(notice).await });
            }
        }
    }

    /// Processes notices from other gateways.
    pub async fn receive_notices(&self) {
        let mut notices = self.host.notices();
        loop {
            match notices.recv().await {
                Ok(notice) if notice.contended => {}
                Ok(notice) => self.handle_notice(notice),
                Err(RecvError::Lagged(_)) => {}
                Err(RecvError::Closed) => return,
            }
        }
    }

    fn handle_notice(&self, KeyNotice { database, key, came, more, .. }: KeyNotice) {
        let Some(database) = u8::try_from(database).ok().and_then(Database::new) else { return };
        let (mut table, until) = (self.table.lock(), Instant::now() + ANNOUNCEMENT_TTL);
        for name in [key].into_iter().chain(more).map(|key| (database, key)) {
            if came {
                table.local.get(&name).into_iter().for_each(KeyQueue::wake);
            } else if let Some(known) = table.remote.get_mut(&name) {
                *known = until;
            } else if table.remote.len() < REMOTE_KEYS_MAX && table.remote_bytes < REMOTE_KEYS_MAX_BYTES {
                table.remote_bytes += name.1.len();
                // Copy the key, because it shares a buffer with the rest of the notice.
                table.remote.insert((database, Bytes::copy_from_slice(&name.1)), until);
            }
        }
    }

    /// Periodically polls and announces the keys that have waiters, to recover from lost notices. Never
    /// returns.
    pub async fn poll_periodically(&self) {
        loop {
            sleep(POLL_INTERVAL).await;
            self.table.lock().expire(Instant::now());
            let names: Vec<DatabaseKey> = self.table.lock().local.keys().cloned().collect();
            for batch in batches(&names) {
                self.host.notify(notice(batch, false)).await;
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
            let Some(queue) = table.local.get_mut(&(names[0].0, key.to_name())) else { continue };
            let version = found.as_ref().ok().and_then(|found| found.get(&key).copied());
            // The stream of a group existed when its readers began to wait, even if no poll has seen it.
            let is_deleted = version.is_none() && queue.has_groups();
            // If the read failed, wake the waiters so that they check the key themselves.
            if std::mem::replace(&mut queue.seen, version) != version || is_deleted || found.is_err() {
                queue.wake();
            }
        }
    }
}

/// Splits sorted keys into batches that each fit in a notice and belong to one database.
fn batches(names: &[DatabaseKey]) -> Vec<&[DatabaseKey]> {
    let longest = names.iter().map(|(_, key)| key.len()).max().unwrap_or(0).clamp(1, KEY_MAX_BYTES);
    let batch_size = BATCH_KEYS.min(CONTROL_MAX_BYTES / longest);
    names.chunk_by(|one, next| one.0 == next.0).flat_map(|names| names.chunks(batch_size)).collect()
}

fn notice(names: &[DatabaseKey], has_data: bool) -> KeyNotice {
    let ((database, key), more) = names.split_first().expect("no batch is empty");
    let more = more.iter().map(|(_, key)| key.clone()).collect();
    KeyNotice { database: database.number().into(), key: key.clone(), came: has_data, more, contended: false }
}

impl Waiter {
    /// Whether this client is first in the queue of at least one of its keys.
    pub fn is_first(&self) -> bool {
        let table = self.queues.table.lock();
        let mut queues = self.names.iter().filter_map(|name| table.local.get(name));
        queues.any(|queue| queue.is_first(&self.mode, self.id))
    }

    /// Waits until the command should be retried.
    pub async fn wait(&self) {
        self.wakeup.notified().await;
    }
}

impl Drop for Waiter {
    fn drop(&mut self) {
        let mut table = self.queues.table.lock();
        table.waiter_count -= 1;
        for name in &self.names {
            let Some(queue) = table.local.get_mut(name) else { continue };
            queue.remove(&self.mode, self.id);
            if queue.waiters.is_empty() {
                table.local.remove(name);
            }
        }
    }
}
