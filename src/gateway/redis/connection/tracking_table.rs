//! The invalidation table for client-side caching: which connections may have cached which keys.
//!
//! While any connection tracks keys, the gateway reads the change feed of all databases. The feed reports writes through
//! any node and any protocol, and expirations. A key enters the table before it is read, so every later change finds it.
//! The feed lags, so an earlier change may find it too, which costs the client only a cache miss.
//!
//! Whenever the feed has a gap or a shard is unreachable, all caches are invalidated.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use nodenomad_client::Error;
use nodenomad_gateway::Host;
use nodenomad_gateway::key_watch::{KeyChange, KeyWatch};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use parking_lot::Mutex;
use tokio::sync::oneshot;

use crate::connection::connections::Connection;
use crate::connection::mailbox::Mail;

/// The maximum memory of the tracked keys of a node. Beyond it, keys are invalidated although they have not changed.
pub const TRACKED_MAX_BYTES: usize = 32 << 20;
/// The maximum number of different `BCAST` prefixes on a node. Every change is compared with all of them.
pub const PREFIXES_MAX: usize = 1000;
/// The maximum memory of the `NOLOOP` writes that the feed has not reported yet. Further writes cause invalidations.
const OWN_WRITES_MAX_BYTES: usize = 4 << 20;
const ENTRY_OVERHEAD_BYTES: usize = 96;
/// The maximum number of keys in one invalidation.
const MESSAGE_KEYS_MAX: usize = 256;
/// The pause between two probes of the shards, and the time limit of a probe.
const PROBE_INTERVAL: Duration = Duration::from_secs(5);
/// The pause before a change feed that has failed is started again.
const RESTART_DELAY: Duration = Duration::from_secs(1);

/// Identifies one period in which a connection tracks keys, so that the entries of an earlier period are ignored.
type TrackerId = u64;

/// The invalidation table of one gateway.
pub struct TrackingTable {
    host: Host,
    table: Mutex<Table>,
    /// Held while the feed starts.
    starting: tokio::sync::Mutex<()>,
}

#[derive(Default)]
struct Table {
    last_id: TrackerId,
    connections: BTreeMap<TrackerId, Arc<Connection>>,
    keys: BTreeSet<(Key, TrackerId)>,
    key_bytes: usize,
    prefixes: BTreeMap<Bytes, BTreeSet<TrackerId>>,
    /// The string that a `NOLOOP` connection has written to each key since the key's last reported change.
    own_writes: BTreeMap<Key, (TrackerId, Bytes)>,
    own_write_bytes: usize,
    /// Dropped to stop the feed.
    feed: Option<oneshot::Sender<()>>,
}

/// A connection's entry in the table. Dropping it ends the tracking.
pub struct Tracker {
    table: Arc<TrackingTable>,
    id: TrackerId,
    has_announced_writes: AtomicBool,
}

impl TrackingTable {
    pub fn new(host: Host) -> Arc<TrackingTable> {
        Arc::new(TrackingTable { host, table: Mutex::default(), starting: tokio::sync::Mutex::default() })
    }

    /// The numbers of tracking connections, of tracked keys and of prefixes.
    pub fn counts(&self) -> [usize; 3] {
        let table = self.table.lock();
        [table.connections.len(), table.keys.len(), table.prefixes.len()]
    }

    /// Registers a connection. Every change that a later read does not see is reported.
    ///
    /// # Errors
    ///
    /// If the change feed cannot be started.
    pub async fn register(self: &Arc<TrackingTable>, connection: &Arc<Connection>) -> Result<Tracker, Error> {
        // The feed is not stopped while this entry exists.
        let id = self.table.lock().add(connection);
        let tracker = Tracker { table: Arc::clone(self), id, has_announced_writes: false.into() };
        let _starting = self.starting.lock().await;
        if self.table.lock().feed.is_none() {
            let watch = self.host.watch_keys(None).await?;
            let ((feed, stopped), table) = (oneshot::channel(), Arc::clone(self));
            self.table.lock().feed = Some(feed);
            let classes = self.host.classes().version();
            self.host.until_stopped(async move {
                tokio::select! {
                    biased;
                    _ = stopped => {}
                    () = table.follow_classes(classes) => {}
                    () = table.probe_shards() => {}
                    () = table.follow_feed(watch) => {}
                }
            });
        }
        Ok(tracker)
    }

    async fn follow_feed(&self, mut watch: KeyWatch) {
        loop {
            match watch.next().await {
                Ok(changes) => {
                    for changes in changes.chunks(MESSAGE_KEYS_MAX) {
                        self.table.lock().invalidate(changes);
                        tokio::task::yield_now().await;
                    }
                }
                // One shard without a leader delays the changes of all shards.
                Err(error) if error.retryable() => self.table.lock().invalidate_all(),
                Err(error) => {
                    tracing::warn!(%error, "the change feed for client-side caching failed; starting it again");
                    watch = self.restart_feed().await;
                    self.table.lock().invalidate_all();
                }
            }
        }
    }

    async fn restart_feed(&self) -> KeyWatch {
        loop {
            self.table.lock().invalidate_all();
            tokio::time::sleep(RESTART_DELAY).await;
            if let Ok(watch) = self.host.watch_keys(None).await {
                return watch;
            }
        }
    }

    /// A feed can wait for an unreachable shard indefinitely, and then looks like a quiet one. Starting a watch needs
    /// a response from the leader of every shard, so that serves as a probe.
    async fn probe_shards(&self) {
        loop {
            tokio::time::sleep(PROBE_INTERVAL).await;
            if !matches!(tokio::time::timeout(PROBE_INTERVAL, self.host.watch_keys(None)).await, Ok(Ok(_))) {
                self.table.lock().invalidate_all();
            }
        }
    }

    /// A change of the data classes may move cached keys to the memory tier, which has no change feed.
    async fn follow_classes(&self, mut version: Timestamp) {
        let mut metadata = self.host.metadata_changes();
        loop {
            let current = self.host.classes().version();
            if std::mem::replace(&mut version, current) != current {
                self.table.lock().invalidate_all();
            }
            metadata.changed().await;
        }
    }
}

impl Tracker {
    /// Reports the next change of a key.
    pub fn track(&self, key: Key) {
        self.table.table.lock().track(key, self.id);
    }

    /// Reports every change of the keys with these prefixes. Returns false if that would exceed [`PREFIXES_MAX`].
    pub fn add_prefixes(&self, prefixes: &[Bytes]) -> bool {
        let all = &mut self.table.table.lock().prefixes;
        let fits =
            all.len() + prefixes.iter().filter(|prefix| !all.contains_key(*prefix)).count() <= PREFIXES_MAX;
        for prefix in prefixes.iter().filter(|_| fits) {
            all.entry(prefix.clone()).or_default().insert(self.id);
        }
        fits
    }

    /// Invalidates a key if this connection tracks it, without waiting for the feed.
    pub fn invalidate(&self, key: Key) {
        let (mut table, entry) = (self.table.table.lock(), (key, self.id));
        if table.keys.contains(&entry) {
            table.expel(entry);
        }
    }

    /// Announces that this connection is about to store a string, and needs no invalidation for that write. If the write
    /// fails, the connection must call [`Tracker::cancel_own_writes`].
    pub fn expect_own_write(&self, key: Key, value: &[u8]) {
        let mut table = self.table.table.lock();
        self.has_announced_writes.store(true, Ordering::Relaxed);
        table.take_own_write(&key);
        let bytes = table.own_write_bytes + entry_bytes(&key) + value.len();
        if bytes <= OWN_WRITES_MAX_BYTES {
            table.own_write_bytes = bytes;
            table.own_writes.insert(key, (self.id, Bytes::copy_from_slice(value)));
        }
    }

    /// Withdraws the announced writes. Another client's write of the same value may have been taken for one of them, so
    /// the whole cache is invalidated.
    pub fn cancel_own_writes(&self) {
        if self.has_announced_writes.swap(false, Ordering::Relaxed) {
            let mut table = self.table.table.lock();
            table.forget_own_writes(self.id);
            table.send(self.id, None);
        }
    }
}

impl Drop for Tracker {
    fn drop(&mut self) {
        let mut table = self.table.table.lock();
        table.connections.remove(&self.id);
        table.forget_own_writes(self.id);
        table.prefixes.retain(|_, trackers| {
            trackers.remove(&self.id);
            !trackers.is_empty()
        });
        // Otherwise this connection's keys stay until they change or are evicted, because finding them needs a scan.
        if table.connections.is_empty() {
            *table = Table { last_id: table.last_id, ..Table::default() };
        }
    }
}

impl Table {
    fn add(&mut self, connection: &Arc<Connection>) -> TrackerId {
        self.last_id += 1;
        self.connections.insert(self.last_id, Arc::clone(connection));
        self.last_id
    }

    fn track(&mut self, key: Key, id: TrackerId) {
        let entry = (key, id);
        if self.keys.contains(&entry) {
            return;
        }
        self.key_bytes += entry_bytes(&entry.0);
        // Evicting the neighbors of new keys spreads the evictions like the reads.
        while self.key_bytes > TRACKED_MAX_BYTES
            && let Some(victim) = self.keys.range(&entry..).next().or(self.keys.first())
        {
            self.expel(victim.clone());
        }
        self.keys.insert(entry);
    }

    /// Removes an entry, and invalidates its key.
    fn expel(&mut self, entry: (Key, TrackerId)) {
        self.keys.remove(&entry);
        self.key_bytes -= entry_bytes(&entry.0);
        self.send(entry.1, Some(vec![entry.0]));
    }

    fn send(&self, id: TrackerId, keys: Option<Vec<Key>>) {
        if let Some(connection) = self.connections.get(&id) {
            connection.mailbox.send(Mail::Invalidation(keys));
        }
    }

    fn invalidate(&mut self, changes: &[KeyChange]) {
        let mut broadcasts: BTreeMap<TrackerId, BTreeSet<&Key>> = BTreeMap::new();
        for change in changes {
            // The feed does not name the writer, so a write is recognized by its value. Any change of the key ends the
            // announcement, which therefore cannot hide a later change.
            let key = change.key();
            let writer = self.take_own_write(key).filter(|(_, value)| change.stored(value)).map(|(id, _)| id);
            let entries = self.keys.range((key.clone(), 0)..=(key.clone(), TrackerId::MAX));
            for entry in entries.filter(|(_, id)| Some(*id) != writer).cloned().collect::<Vec<_>>() {
                self.expel(entry);
            }
            let matching = self.prefixes.iter().filter(|(prefix, _)| key.name().starts_with(prefix));
            for id in matching.flat_map(|(_, trackers)| trackers).filter(|id| Some(**id) != writer) {
                broadcasts.entry(*id).or_default().insert(key);
            }
        }
        for (id, keys) in broadcasts {
            self.send(id, Some(keys.into_iter().cloned().collect()));
        }
    }

    fn take_own_write(&mut self, key: &Key) -> Option<(TrackerId, Bytes)> {
        let (id, value) = self.own_writes.remove(key)?;
        self.own_write_bytes -= entry_bytes(key) + value.len();
        Some((id, value))
    }

    fn forget_own_writes(&mut self, id: TrackerId) {
        for (key, (_, value)) in self.own_writes.extract_if(.., |_, (writer, _)| *writer == id) {
            self.own_write_bytes -= entry_bytes(&key) + value.len();
        }
    }

    fn invalidate_all(&mut self) {
        (self.keys, self.key_bytes, self.own_writes, self.own_write_bytes) = Default::default();
        self.connections.keys().for_each(|id| self.send(*id, None));
    }
}

fn entry_bytes(key: &Key) -> usize {
    ENTRY_OVERHEAD_BYTES + key.as_bytes().len()
}
