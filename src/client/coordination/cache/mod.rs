//! A read-through client cache with bounded staleness, kept current by the change feed.
//!
//! **Guarantee.** A read returns a value that was the key's current value at most `max_staleness` before the read
//! began. This holds during partitions and leader changes, and does not depend on synchronized clocks.
//!
//! A watch usually updates an entry within one round trip, but a silent watch proves nothing: the client may be
//! partitioned. The cache therefore also *confirms* itself four times per bound. It notes its monotonic clock,
//! obtains a timestamp above every acknowledged write, and applies the feed up to that timestamp. Entries are served
//! only while the start of the last confirmation is within the bound. At other times, reads go to the cluster.
//!
//! If the feed has a gap, because the history was garbage-collected, the cache is emptied and subscribes again.
//!
//! ## Invariants and what guards each
//!
//! - No read returns a value that was replaced, deleted or expired before the bound: guarded by
//!   `cluster::client_cache::staleness_is_bounded_despite_faults`,
//!   `cluster::client_cache::gap_in_the_feed_empties_the_cache`.
//! - A slow read never overwrites a newer change, and a late change never overwrites a newer read: guarded by
//!   `entries::tests::read_that_overlaps_a_change_is_not_stored`, `entries::tests::older_changes_are_ignored`.
//! - The entries never exceed the capacity: guarded by `entries::tests::least_recently_used_entries_are_evicted`.

mod entries;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::feed::ChangeSet;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_net::backoff::Backoff;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::watch::Watch;
use crate::error::Error;
use crate::kv::{Client, ReadOptions, Value};
use entries::Entries;

/// The staleness bound of [`Client::cached`].
pub const CACHE_STALENESS_DEFAULT: Duration = Duration::from_secs(1);
/// With several confirmations per bound, one slow confirmation does not interrupt the hits.
const CONFIRMATIONS_PER_BOUND: u32 = 4;
/// Limits the load that a very small bound causes.
const CONFIRMATION_INTERVAL_MIN: Duration = Duration::from_millis(5);
/// Confirmations pause after this long without a read, so that idle shards can hibernate.
const IDLE_AFTER: Duration = Duration::from_secs(60);
/// The delay after a failure of the feed.
const RETRY_DELAY: Duration = Duration::from_millis(250);

/// A cache of the plain values under one prefix. Clones share the entries, and dropping the last clone ends the
/// subscription.
///
/// The cache confirms its staleness bound four times per bound, with two requests for each shard of the prefix. It measures
/// the bound with the monotonic clock, so it can serve old values for up to one bound after the machine was suspended.
#[derive(Clone)]
pub struct Cache {
    shared: Arc<Shared>,
    _task: Arc<AbortOnDrop>,
}

/// Counters of a [`Cache`] since it was created, and its current size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct CacheStats {
    /// Reads that were served from the cache.
    pub hits: u64,
    /// Reads that went to the cluster.
    pub misses: u64,
    /// Entries that were removed to stay within the capacity.
    pub evictions: u64,
    /// How often the cache was emptied because its feed could not continue.
    pub resets: u64,
    /// The memory that the entries use, including an estimate of their overhead.
    pub bytes: usize,
}

struct AbortOnDrop(JoinHandle<()>);

struct Shared {
    client: Client,
    range: KeyRange,
    max_staleness: Duration,
    state: Mutex<State>,
    /// Resumes the confirmations after an idle period.
    read_again: Notify,
}

struct State {
    entries: Entries,
    /// Every change up to this timestamp has been applied. `None` while there is no subscription.
    position: Option<Timestamp>,
    /// Every write that was acknowledged before this instant has been applied.
    confirmed_at: Instant,
    last_read_at: Instant,
    stats: CacheStats,
}

impl Client {
    /// Returns a cache of up to `capacity_bytes` for the keys under `prefix`. Its reads are at most
    /// [`CACHE_STALENESS_DEFAULT`] out of date.
    ///
    /// # Errors
    /// The same as for [`Client::watch`].
    pub async fn cached(&self, prefix: &[u8], capacity_bytes: usize) -> Result<Cache, Error> {
        self.cached_with(prefix, capacity_bytes, CACHE_STALENESS_DEFAULT).await
    }

    /// Like [`Client::cached`], with another staleness bound. A bound below a few round trips yields no hits.
    pub async fn cached_with(
        &self,
        prefix: &[u8],
        capacity_bytes: usize,
        max_staleness: Duration,
    ) -> Result<Cache, Error> {
        let (range, now) = (self.1.with_prefix(prefix)?, Instant::now());
        let watch = self.watch(range.clone(), None).await?;
        let state = Mutex::new(State {
            entries: Entries::new(capacity_bytes),
            position: Some(watch.progress()),
            confirmed_at: now,
            last_read_at: now,
            stats: CacheStats::default(),
        });
        let shared =
            Arc::new(Shared { client: self.clone(), range, max_staleness, state, read_again: Notify::new() });
        let task = self.0.exec.spawn(Arc::clone(&shared).maintain(watch));
        Ok(Cache { shared, _task: Arc::new(AbortOnDrop(task)) })
    }
}

impl Cache {
    /// Returns a value that the key had at most [`Cache::max_staleness`] ago. Absent keys are cached too. A key
    /// outside the prefix or in the memory tier is always read from the cluster.
    ///
    /// # Errors
    /// The same as for [`Client::get`], if the cache cannot serve the read.
    pub async fn get(&self, key: &[u8]) -> Result<Option<Value>, Error> {
        let Shared { client, max_staleness, state, read_again, .. } = &*self.shared;
        let stored = client.1.key(key)?;
        let is_covered = self.shared.covers(&stored);
        let ticket = {
            let mut state = state.lock();
            let now = Instant::now();
            if now - std::mem::replace(&mut state.last_read_at, now) >= IDLE_AFTER {
                read_again.notify_one();
            }
            if is_covered
                && now - state.confirmed_at < *max_staleness
                && let Some(found) = state.entries.get(&stored)
            {
                state.stats.hits += 1;
                return Ok(found);
            }
            state.stats.misses += 1;
            (is_covered && state.position.is_some()).then(|| state.entries.begin_read(&stored)).flatten()
        };
        // A weaker read could return a value from before the changes that were already applied.
        let found = client.get_with(key, &ReadOptions::default()).await?;
        // The read may have revealed that the key is in the memory tier.
        if let Some(ticket) = ticket.filter(|_| self.shared.covers(&stored)) {
            state.lock().entries.finish_read(&stored, ticket, found.as_ref());
        }
        Ok(found)
    }

    /// Like [`Client::put`]. Later reads from this cache see the write without waiting for the feed.
    pub async fn put(&self, key: &[u8], value: impl Into<Bytes>) -> Result<Timestamp, Error> {
        let result = self.shared.client.put(key, value).await;
        self.invalidate(key);
        result
    }

    /// Like [`Client::delete`]. Later reads from this cache see the deletion without waiting for the feed.
    pub async fn delete(&self, key: &[u8]) -> Result<bool, Error> {
        let result = self.shared.client.delete(key).await;
        self.invalidate(key);
        result
    }

    /// Makes the next read of a key go to the cluster. Call it after a transaction to read your own writes.
    pub fn invalidate(&self, key: &[u8]) {
        if let Ok(key) = self.shared.client.1.key(key) {
            self.shared.state.lock().entries.remove(&key);
        }
    }

    /// The bound on how far a read can be out of date.
    pub fn max_staleness(&self) -> Duration {
        self.shared.max_staleness
    }

    /// Returns the counters and the current size.
    pub fn stats(&self) -> CacheStats {
        let state = self.shared.state.lock();
        CacheStats { evictions: state.entries.evictions(), bytes: state.entries.bytes(), ..state.stats }
    }
}

impl Shared {
    /// Whether the feed reports the changes of this key.
    fn covers(&self, key: &Key) -> bool {
        self.range.contains(key) && !self.client.is_in_memory(key)
    }

    /// Keeps the entries current, and subscribes again whenever the feed cannot continue.
    async fn maintain(self: Arc<Self>, mut watch: Watch) {
        loop {
            let error = tokio::select! {
                biased;
                error = self.follow(&mut watch) => error,
                error = self.keep_confirming() => error,
            };
            tracing::debug!(?error, "emptying a client cache, because its feed cannot continue");
            self.state.lock().reset();
            let mut backoff =
                Backoff::from_ms(RETRY_DELAY.as_millis() as u64, IDLE_AFTER.as_millis() as u64 / 4);
            watch = loop {
                sleep(backoff.delay()).await;
                let began = Instant::now();
                if let Ok(watch) = self.client.watch(self.range.clone(), None).await {
                    let mut state = self.state.lock();
                    (state.position, state.confirmed_at) = (Some(watch.progress()), began);
                    break watch;
                }
            };
        }
    }

    /// Applies changes as they happen, until the watch ends.
    async fn follow(&self, watch: &mut Watch) -> Option<Error> {
        loop {
            // The progress of a quiet watch keeps an idle cache within the retained history.
            let Ok(next) = timeout(IDLE_AFTER / 4, watch.next()).await else {
                self.state.lock().advance(watch.progress());
                continue;
            };
            match next? {
                Ok(set) => self.state.lock().apply(set),
                Err(error) if error.retryable() => sleep(RETRY_DELAY).await,
                Err(error) => return Some(error),
            }
        }
    }

    /// Confirms the cache periodically, until that fails permanently.
    async fn keep_confirming(&self) -> Option<Error> {
        let interval =
            (self.max_staleness / CONFIRMATIONS_PER_BOUND).clamp(CONFIRMATION_INTERVAL_MIN, IDLE_AFTER / 4);
        loop {
            while self.is_idle() {
                self.read_again.notified().await;
            }
            let began = Instant::now();
            match self.catch_up().await {
                Ok(()) => self.state.lock().confirmed_at = began,
                Err(error) if error.retryable() => sleep(RETRY_DELAY).await,
                Err(error) => return Some(error),
            }
            sleep_until(began + interval).await;
        }
    }

    fn is_idle(&self) -> bool {
        self.state.lock().last_read_at.elapsed() >= IDLE_AFTER
    }

    /// Applies every write that was acknowledged before the call.
    async fn catch_up(&self) -> Result<(), Error> {
        let upto = self.client.fresh_snapshot_of(std::slice::from_ref(&self.range)).await?.at();
        let after = self.state.lock().position.expect("confirmations run only during a subscription");
        // Always ask every leader, which also makes the client fetch a changed class.
        let mut sets = self.client.watch_until(self.range.clone(), after.min(upto.previous()), upto);
        while let Some(set) = sets.try_next().await? {
            self.state.lock().apply(set);
        }
        self.state.lock().advance(upto);
        Ok(())
    }
}

impl State {
    /// The watch and the confirmations both deliver every change in order, so the later delivery is skipped.
    fn apply(&mut self, set: ChangeSet) {
        if self.position < Some(set.stamp) {
            self.position = Some(set.stamp);
            set.changes.iter().for_each(|change| self.entries.apply(change));
        }
    }

    fn advance(&mut self, upto: Timestamp) {
        self.position = self.position.max(Some(upto));
    }

    fn reset(&mut self) {
        self.entries.clear();
        self.position = None;
        self.stats.resets += 1;
    }
}

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}
