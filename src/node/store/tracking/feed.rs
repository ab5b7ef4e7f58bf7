//! The change feed of a shard: an in-memory cache of recent writes, and the listeners that wait for new ones.
//!
//! The cache starts with the first query and is dropped after [`IDLE_TIMEOUT`] without a query. A query that
//! reaches further back than the cache scans the store instead (see `changes`).
//!
//! The cache holds every write applied above a known timestamp, so a miss is always detected. A listener is
//! woken by the first change of its keys after it registers, and by any event that may move those keys to
//! another shard. Memory is bounded per store and per node. This module does not know the resolved timestamp.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::feed::{Change, version_bytes};
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::{RowKind, Version};
use nodenomad_net::fault::{Knob, knob};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::backlog::Backlogs;

/// Maximum size of one shard's change cache, in bytes.
pub const CHANGE_CACHE_MAX_BYTES: usize = 8 << 20;
/// The lower limit that applies while the node's caches together exceed their budget.
const CHANGE_CACHE_REDUCED_BYTES: usize = 256 << 10;
/// Maximum number of upcoming expiry times in the cache.
pub(crate) const EXPIRIES_MAX: usize = 65_536;
/// Most listeners have already received the expirations that are this many milliseconds older than the newest
/// write.
const DELIVERED_WITHIN_MS: u64 = 5_000;
/// The cache is dropped after this long without a query.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);

/// The memory budget for the change caches of all shards on a node.
#[derive(Clone, Debug)]
pub struct FeedBudget {
    used_bytes: Arc<AtomicUsize>,
    /// Past this total, each shard keeps only [`CHANGE_CACHE_REDUCED_BYTES`].
    limit_bytes: usize,
    /// They have a limit of the same size.
    pub(crate) backlogs: Arc<Backlogs>,
}

impl FeedBudget {
    pub fn new(limit_bytes: usize) -> FeedBudget {
        FeedBudget { used_bytes: Arc::default(), limit_bytes, backlogs: Arc::new(Backlogs::new(limit_bytes)) }
    }
}

impl Default for FeedBudget {
    fn default() -> FeedBudget {
        FeedBudget::new(usize::MAX)
    }
}

/// The change feed of one store.
pub(crate) struct ChangeFeed {
    is_active: AtomicBool,
    state: Mutex<FeedState>,
    /// Held during a scan for expiry times.
    pub expiry_scan: tokio::sync::Mutex<()>,
    pub budget: FeedBudget,
    /// Identifies this store's backlogs.
    pub store_id: u64,
}

#[derive(Default)]
struct FeedState {
    cache: Option<ChangeCache>,
    waiters: Waiters,
    /// The positions of the requests in progress, each with a unique number.
    positions: BTreeSet<(Timestamp, u64)>,
    next_position: u64,
}

/// Recent writes and expiry times, cached while the shard has listeners.
pub(crate) struct ChangeCache {
    /// The cache holds every write applied above this timestamp.
    pub since: Timestamp,
    /// In the order of application.
    written: VecDeque<CachedWrite>,
    bytes: usize,
    pub expiries: ExpiryIndex,
    last_query_at: Instant,
}

struct CachedWrite {
    /// The timestamp of the log entry. A transaction's versions have a lower timestamp.
    at: Timestamp,
    key: Key,
    version: Version,
}

/// The known expiry times of keys with a TTL.
pub(crate) struct ExpiryIndex {
    by_expiry: BTreeSet<(Timestamp, Key)>,
    /// New writes record their expiry time only if it is at or below this timestamp.
    record_upto: Timestamp,
    /// The index holds all expiry times up to this timestamp.
    pub complete_upto: Timestamp,
}

/// Registered listeners. Each is woken once.
#[derive(Default)]
struct Waiters {
    next: u64,
    /// Listeners for a single key.
    by_key: HashMap<Key, Vec<(u64, Arc<WakeSignal>)>>,
    /// Listeners for a key range.
    by_range: BTreeMap<u64, (KeyRange, Arc<WakeSignal>)>,
}

/// Wakes one listener.
#[derive(Default)]
struct WakeSignal {
    notify: Notify,
    /// The timestamp of the entry that caused the wakeup, or 0 if no entry did.
    at: AtomicU64,
}

/// A registration for the next change in a key range. Dropping it unregisters the listener.
pub struct ChangeListener {
    feed: Arc<ChangeFeed>,
    id: u64,
    range: KeyRange,
    wake: Arc<WakeSignal>,
}

/// The registered position of a request in progress. Dropping it unregisters the position.
pub struct FeedPosition {
    feed: Arc<ChangeFeed>,
    entry: (Timestamp, u64),
}

impl ChangeFeed {
    pub fn new(budget: FeedBudget) -> Arc<ChangeFeed> {
        let state = Mutex::default();
        Arc::new(ChangeFeed {
            is_active: AtomicBool::new(false),
            state,
            expiry_scan: tokio::sync::Mutex::default(),
            store_id: budget.backlogs.new_store_id(),
            budget,
        })
    }

    /// Returns true if writes must be recorded. The caller must hold the view's write lock.
    pub fn is_active(&self) -> bool {
        self.is_active.load(Ordering::Acquire)
    }

    /// Calls `access` on the cache, starting the cache if necessary. The caller must hold the view's read
    /// lock, so that nothing is applied concurrently. For a new cache, `begin` returns the highest applied
    /// timestamp and the timestamp up to which all expiry times are known.
    pub fn with_cache<R>(
        &self,
        begin: impl FnOnce() -> (Timestamp, Timestamp),
        access: impl FnOnce(&mut ChangeCache) -> R,
    ) -> R {
        let mut state = self.state.lock();
        let cache = state.cache.get_or_insert_with(|| {
            self.is_active.store(true, Ordering::Release);
            let (since, complete_upto) = begin();
            ChangeCache::new(since, complete_upto)
        });
        cache.last_query_at = Instant::now();
        access(cache)
    }

    /// Calls `access` on the cache only if the cache is active.
    pub fn with_active_cache<R>(&self, access: impl FnOnce(&mut ChangeCache) -> R) -> Option<R> {
        self.state.lock().cache.as_mut().map(access)
    }

    /// Records writes to the shard's own keys, each with the timestamp of its log entry, and wakes their
    /// listeners.
    pub fn record<'a>(&self, written: impl Iterator<Item = (Timestamp, &'a Key, &'a Version)>) {
        let mut state = self.state.lock();
        let FeedState { cache: Some(cache), waiters, .. } = &mut *state else { return };
        if cache.last_query_at.elapsed() > IDLE_TIMEOUT {
            self.budget.used_bytes.fetch_sub(cache.bytes, Ordering::Relaxed);
            state.cache = None;
            self.is_active.store(false, Ordering::Release);
            return;
        }
        let before = cache.bytes;
        for (at, key, version) in written {
            cache.add(at, key, version);
            if version.kind != RowKind::Page {
                waiters.wake(key, at);
            }
        }
        let others = self.budget.used_bytes.load(Ordering::Relaxed).saturating_sub(before);
        let max_bytes = if others + cache.bytes > self.budget.limit_bytes {
            CHANGE_CACHE_REDUCED_BYTES
        } else {
            knob(Knob::ChangeCacheBytes, CHANGE_CACHE_MAX_BYTES)
        };
        cache.trim(max_bytes);
        self.budget.used_bytes.fetch_add(cache.bytes, Ordering::Relaxed);
        self.budget.used_bytes.fetch_sub(before, Ordering::Relaxed);
    }

    /// Drops the cache and wakes all listeners. Used when the shard gains rows that were not written through
    /// it.
    pub fn reset(&self) {
        let mut state = self.state.lock();
        if let Some(cache) = state.cache.take() {
            self.budget.used_bytes.fetch_sub(cache.bytes, Ordering::Relaxed);
        }
        self.is_active.store(false, Ordering::Release);
        state.waiters.wake_all();
    }

    /// Wakes all listeners, because the shard may have lost some or all of its keys.
    pub fn wake_all(&self) {
        self.state.lock().waiters.wake_all();
    }

    /// Registers a listener for the next change in `range`.
    pub fn listen(self: &Arc<Self>, range: &KeyRange) -> ChangeListener {
        let wake = Arc::new(WakeSignal::default());
        let id = self.state.lock().waiters.add(range, &wake);
        ChangeListener { feed: self.clone(), id, range: range.clone(), wake }
    }

    pub fn register_position(self: &Arc<Self>, after: Timestamp) -> FeedPosition {
        let mut state = self.state.lock();
        state.next_position += 1;
        let entry = (after, state.next_position);
        state.positions.insert(entry);
        FeedPosition { feed: self.clone(), entry }
    }

    pub fn oldest_position(&self) -> Option<Timestamp> {
        self.state.lock().positions.first().map(|(after, _)| *after)
    }
}

impl Drop for FeedPosition {
    fn drop(&mut self) {
        self.feed.state.lock().positions.remove(&self.entry);
    }
}

impl Drop for ChangeFeed {
    fn drop(&mut self) {
        self.reset();
    }
}

impl ChangeCache {
    fn new(since: Timestamp, complete_upto: Timestamp) -> ChangeCache {
        let expiries = ExpiryIndex { by_expiry: BTreeSet::new(), record_upto: Timestamp::MAX, complete_upto };
        ChangeCache { since, written: VecDeque::new(), bytes: 0, expiries, last_query_at: Instant::now() }
    }

    fn add(&mut self, at: Timestamp, key: &Key, version: &Version) {
        // Copy the bytes, because the originals would keep their whole log entry in memory.
        let own = Key::from_internal(Bytes::copy_from_slice(key.as_bytes()))
            .expect("a copy of a valid key is valid");
        let value = version.value.as_ref().map(|value| Bytes::copy_from_slice(value));
        if let Some(end) = version.expires_at {
            self.expiries.record(end, own.clone());
        }
        assert!(self.written.back().is_none_or(|last| last.at <= at), "entries are applied in order");
        self.bytes += version_bytes(key, version);
        self.written.push_back(CachedWrite { at, key: own, version: Version { value, ..*version } });
    }

    fn trim(&mut self, max_bytes: usize) {
        while self.bytes > max_bytes {
            let Some(oldest) = self.written.pop_front() else { break };
            self.bytes -= version_bytes(&oldest.key, &oldest.version);
            self.since = self.since.max(oldest.at);
        }
        let now_ms = self.written.back().map_or(self.since, |written| written.at).ms();
        self.trim_expiries(Timestamp::from_ms(now_ms.saturating_sub(DELIVERED_WITHIN_MS)));
    }

    /// Evicts expiry times while there are too many: first those that most listeners have received, then the
    /// latest ones. Keys that expire at the earliest time are never separated, so that listeners always make
    /// progress.
    fn trim_expiries(&mut self, delivered: Timestamp) {
        let ExpiryIndex { by_expiry, record_upto, complete_upto } = &mut self.expiries;
        while let Some(&(first, _)) = by_expiry.first() {
            let is_too_many = by_expiry.len() > knob(Knob::ExpiryCacheKeys, EXPIRIES_MAX);
            if first <= self.since || is_too_many && first <= delivered {
                by_expiry.pop_first();
                self.since = self.since.max(first);
                continue;
            }
            let last = by_expiry.last().map_or(first, |(last, _)| *last);
            if !is_too_many || first == last {
                return;
            }
            by_expiry.pop_last();
            *record_upto = last.previous().min(*record_upto);
            *complete_upto = (*complete_upto).min(*record_upto);
        }
    }

    /// Call this before scanning all versions for expiry times. From then on, new writes record their expiry
    /// time however late it is. Returns the timestamp up to which the index is complete.
    pub fn begin_expiry_scan(&mut self) -> Timestamp {
        self.expiries.record_upto = Timestamp::MAX;
        self.expiries.complete_upto
    }

    /// Adds the result of a scan, which found all expiry times in `(after, upto]`. The listener that caused
    /// the scan has received all changes up to `delivered`.
    pub fn add_scanned_expiries(
        &mut self,
        found: impl Iterator<Item = (Timestamp, Key)>,
        (after, upto): (Timestamp, Timestamp),
        delivered: Timestamp,
    ) {
        found.for_each(|(end, key)| self.expiries.record(end, key));
        if after > self.expiries.complete_upto {
            self.since = self.since.max(after);
        }
        self.expiries.complete_upto = upto.min(self.expiries.record_upto);
        self.trim_expiries(delivered);
    }

    /// Returns the versions in `range` that are newer than `after`, from log entries at or after `from`.
    pub fn versions<'a>(
        &'a self,
        range: &'a KeyRange,
        after: Timestamp,
        from: Timestamp,
    ) -> impl Iterator<Item = (&'a Key, &'a Version)> {
        let from = from.max(after.plus(1));
        let first = self.written.partition_point(|written| written.at < from);
        let later = self.written.range(first..).map(|written| (&written.key, &written.version));
        later.filter(move |(key, version)| version.stamp > after && range.contains(key))
    }

    /// Like `versions`, but as changes for listeners. Pages of collections are omitted, because a
    /// collection's head row represents its changes.
    pub fn changes<'a>(
        &'a self,
        range: &'a KeyRange,
        after: Timestamp,
        from: Timestamp,
    ) -> impl Iterator<Item = Change> {
        let visible = self.versions(range, after, from).filter(|(_, version)| version.kind != RowKind::Page);
        visible.map(|(key, version)| Change::of(key, version))
    }
}

impl ExpiryIndex {
    /// Records that a version of `key` expires at `end`.
    fn record(&mut self, end: Timestamp, key: Key) {
        if end <= self.record_upto {
            self.by_expiry.insert((end, key));
        }
    }

    /// Returns the expiry times in `(after, upto]` of the keys in `range`.
    pub fn between(&self, range: &KeyRange, (after, upto): (Timestamp, Timestamp)) -> Vec<(Timestamp, Key)> {
        let inside = self.later(after).take_while(|(end, _)| *end <= upto);
        inside.filter(|(_, key)| range.contains(key)).cloned().collect()
    }

    /// Returns the next time at which a key in `range` may expire, or `None` if none will.
    pub fn next(&self, range: &KeyRange, after: Timestamp) -> Option<Timestamp> {
        let next = self.later(after).find(|(_, key)| range.contains(key)).map(|(end, _)| *end);
        // Queries that miss the cache do not extend the index, so its end can be below the watermark.
        next.or((self.complete_upto < Timestamp::MAX).then(|| self.complete_upto.max(after)))
    }

    fn later(&self, after: Timestamp) -> impl Iterator<Item = &(Timestamp, Key)> {
        self.by_expiry.range((after.plus(1), Key::FIRST)..)
    }
}

impl Waiters {
    fn add(&mut self, range: &KeyRange, wake: &Arc<WakeSignal>) -> u64 {
        self.next += 1;
        match is_single_key(range) {
            true => self.by_key.entry(range.start.clone()).or_default().push((self.next, wake.clone())),
            false => _ = self.by_range.insert(self.next, (range.clone(), wake.clone())),
        }
        self.next
    }

    fn remove(&mut self, id: u64, range: &KeyRange) {
        self.by_range.remove(&id);
        if let Some(of_key) = self.by_key.get_mut(&range.start) {
            of_key.retain(|(other, _)| *other != id);
            if of_key.is_empty() {
                self.by_key.remove(&range.start);
            }
        }
    }

    fn wake(&mut self, key: &Key, at: Timestamp) {
        if !self.by_key.is_empty() {
            self.by_key.remove(key).into_iter().flatten().for_each(|(_, wake)| wake.fire(at));
        }
        if !self.by_range.is_empty() {
            let woken = self.by_range.extract_if(.., |_, (range, _)| range.contains(key));
            woken.for_each(|(_, (_, wake))| wake.fire(at));
        }
    }

    fn wake_all(&mut self) {
        let of_keys = std::mem::take(&mut self.by_key).into_values().flatten().map(|(_, wake)| wake);
        let of_ranges = std::mem::take(&mut self.by_range).into_values().map(|(_, wake)| wake);
        of_keys.chain(of_ranges).for_each(|wake| wake.fire(Timestamp::ZERO));
    }
}

impl WakeSignal {
    fn fire(&self, at: Timestamp) {
        self.at.store(at.0, Ordering::Release);
        self.notify.notify_one();
    }
}

impl ChangeListener {
    /// Waits until the keys have changed or may have changed. Returns the timestamp of the first entry that
    /// changed them, or 0 if the wakeup had another cause.
    pub async fn woken(&self) -> Timestamp {
        self.wake.notify.notified().await;
        Timestamp(self.wake.at.load(Ordering::Acquire))
    }
}

impl Drop for ChangeListener {
    fn drop(&mut self) {
        self.feed.state.lock().waiters.remove(self.id, &self.range);
    }
}

/// Returns true if `range` can contain only one key.
pub(crate) fn is_single_key(range: &KeyRange) -> bool {
    let Some(end) = range.end.as_ref().map(Key::as_bytes) else { return false };
    end.split_last() == Some((&0, range.start.as_bytes()))
}
