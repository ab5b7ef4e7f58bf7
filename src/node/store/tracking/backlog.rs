//! A time-ordered index of the changes that a watch has yet to receive.
//!
//! Rows are stored by key, but a watch delivers them by time, so finding even one page of old changes takes a scan of
//! the whole range. That scan records the timestamps and keys of many pages in a *backlog*, and each page then looks up
//! only its own values. Changes at or below a resolved timestamp never change, so a backlog needs no updates.
//!
//! A node bounds the memory of all its backlogs by dropping some of their changes, which only causes another scan.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::feed::{Change, ChangeKind, ChangePage};
use nodenomad_model::data::key::{Key, KeyRange};
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// The largest budget, which keeps the offsets of keys far below `u32::MAX`.
const BUDGET_MAX_BYTES: usize = 128 << 20;
/// One scan of a node can fill the whole budget. Concurrent scans collect at most this many bytes each.
const CONCURRENT_SCAN_BYTES: usize = 4 << 20;
const BACKLOGS_MAX: usize = 1024;
/// A backlog that has not been read for this long gives way to new ones.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);

/// The backlogs of a node.
#[derive(Debug)]
pub struct Backlogs {
    limit_bytes: usize,
    /// Oldest first, each with the time of its last use.
    kept: Mutex<Vec<(Backlog, Instant)>>,
    large_scan: Mutex<()>,
    next_store: AtomicU64,
}

/// Selects the changes of a store's keys in `(after, upto]`.
#[derive(Clone, Debug)]
pub struct BacklogScope {
    /// From [`Backlogs::new_store_id`].
    pub store: u64,
    pub range: KeyRange,
    pub after: Timestamp,
    pub upto: Timestamp,
}

/// Collects the earliest changes of a scope, which arrive in key order.
pub struct BacklogBuilder<'a> {
    backlog: Backlog,
    max_bytes: usize,
    _large_scan: Option<MutexGuard<'a, ()>>,
}

/// All changes of its scope, by timestamp and then by key.
#[derive(Debug)]
pub struct Backlog {
    scope: BacklogScope,
    /// Where the last request started. Other watches may still need the earlier changes.
    position: Timestamp,
    entries: Vec<Entry>,
    keys: Vec<u8>,
}

#[derive(Debug)]
struct Entry {
    stamp: Timestamp,
    key_at: u32,
    key_bytes: u16,
    value_bytes: u32,
    kind: EntryKind,
}

#[derive(Debug)]
enum EntryKind {
    Put,
    Collection,
    Deleted,
    Expired,
}

impl Backlogs {
    pub fn new(limit_bytes: usize) -> Backlogs {
        Backlogs {
            limit_bytes: limit_bytes.min(BUDGET_MAX_BYTES),
            kept: Mutex::default(),
            large_scan: Mutex::default(),
            next_store: AtomicU64::default(),
        }
    }

    pub fn new_store_id(&self) -> u64 {
        self.next_store.fetch_add(1, Ordering::Relaxed)
    }

    pub fn builder(&self, scope: BacklogScope) -> BacklogBuilder<'_> {
        let large_scan = self.large_scan.try_lock();
        let max_bytes = match large_scan {
            Some(_) => self.limit_bytes,
            None => self.limit_bytes.min(CONCURRENT_SCAN_BYTES),
        };
        let backlog = Backlog { position: scope.after, scope, entries: Vec::new(), keys: Vec::new() };
        BacklogBuilder { backlog, max_bytes, _large_scan: large_scan }
    }

    /// The first page of `scope`, if a backlog has it. The puts of the page lack their values and expiry times.
    pub fn page(&self, scope: &BacklogScope, page_bytes: usize) -> Option<ChangePage> {
        let mut kept = self.kept.lock();
        let position = kept.iter().position(|(backlog, _)| backlog.serves(scope))?;
        let (backlog, used_at) = &mut kept[position];
        *used_at = Instant::now();
        backlog.position = scope.after;
        let page = backlog.page(scope, page_bytes);
        if !backlog.has_changes_after(page.settled) {
            kept.remove(position);
        }
        Some(page)
    }

    /// Returns the first page of a new backlog like [`Backlogs::page`], and keeps the backlog if it has more.
    pub fn start(&self, backlog: Backlog, page_bytes: usize) -> ChangePage {
        let page = backlog.page(&backlog.scope, page_bytes);
        if !backlog.has_changes_after(page.settled) {
            return page;
        }
        let mut kept = self.kept.lock();
        kept.retain(|(_, used_at)| used_at.elapsed() < IDLE_TIMEOUT);
        if kept.len() == BACKLOGS_MAX {
            kept.remove(0);
        }
        kept.push((backlog, Instant::now()));
        // A watch of many shards reads their backlogs in turn, so evicting whole backlogs would make every page a miss.
        while kept.iter().map(|(backlog, _)| backlog.bytes()).sum::<usize>() > self.limit_bytes
            && let Some(largest) = (0..kept.len()).max_by_key(|n| kept[*n].0.bytes())
        {
            if !kept[largest].0.shrink() {
                kept.remove(largest);
            }
        }
        page
    }
}

impl BacklogBuilder<'_> {
    /// Adds a change, whose own value is ignored.
    pub fn add(&mut self, change: &Change, value_bytes: usize) {
        let backlog = &mut self.backlog;
        if change.stamp > backlog.scope.upto {
            return;
        }
        let (kind, value_bytes) = match change.kind {
            ChangeKind::Put { .. } => (EntryKind::Put, value_bytes as u32),
            ChangeKind::Collection => (EntryKind::Collection, 0),
            ChangeKind::Deleted => (EntryKind::Deleted, 0),
            ChangeKind::Expired => (EntryKind::Expired, 0),
        };
        let key = change.key.as_bytes();
        let key_at =
            u32::try_from(backlog.keys.len()).expect("the keys of one timestamp are far below 4 GiB");
        let key_bytes = u16::try_from(key.len()).expect("a stored key is below 64 KiB");
        backlog.keys.extend_from_slice(key);
        backlog.entries.push(Entry { stamp: change.stamp, key_at, key_bytes, value_bytes, kind });
        if backlog.bytes() > self.max_bytes {
            backlog.shrink();
            // The changes of one timestamp stay together, and can exceed the limit.
            self.max_bytes = self.max_bytes.max(backlog.bytes() + backlog.bytes() / 8);
        }
    }

    pub fn finish(mut self) -> Backlog {
        self.backlog.sort();
        self.backlog.entries.shrink_to_fit();
        self.backlog.keys.shrink_to_fit();
        self.backlog
    }
}

impl Backlog {
    fn bytes(&self) -> usize {
        size_of_val(&self.entries[..]) + self.keys.len()
    }

    fn has_changes_after(&self, stamp: Timestamp) -> bool {
        self.entries.last().is_some_and(|last| last.stamp > stamp)
    }

    /// An exhausted backlog serves nothing, because an empty page means that the watch has caught up.
    fn serves(&self, wanted: &BacklogScope) -> bool {
        let BacklogScope { store, range, after, .. } = &self.scope;
        *store == wanted.store
            && *range == wanted.range
            && *after <= wanted.after
            && self.has_changes_after(wanted.after)
    }

    /// The sort is stable, so the changes of one timestamp stay in key order.
    fn sort(&mut self) {
        self.entries.sort_by_key(|entry| entry.stamp);
    }

    /// Drops the delivered changes, or else about the latest quarter, but keeps the next timestamp. Returns whether it
    /// dropped any change.
    fn shrink(&mut self) -> bool {
        self.sort();
        let before = self.entries.len();
        if self.entries[0].stamp > self.position {
            self.scope.upto = self.entries[before * 3 / 4].stamp.previous().max(self.entries[0].stamp);
        }
        self.scope.after = self.position;
        self.entries.retain(|entry| entry.stamp > self.scope.after && entry.stamp <= self.scope.upto);
        self.entries.shrink_to_fit();
        let mut keys =
            Vec::with_capacity(self.entries.iter().map(|entry| usize::from(entry.key_bytes)).sum());
        for entry in &mut self.entries {
            let key = entry.key(&self.keys);
            entry.key_at = keys.len() as u32;
            keys.extend_from_slice(key);
        }
        self.keys = keys;
        self.entries.len() < before
    }

    /// The changes of the first timestamp can exceed `max_bytes`.
    fn page(&self, wanted: &BacklogScope, max_bytes: usize) -> ChangePage {
        let upto = wanted.upto.min(self.scope.upto);
        let later = &self.entries[self.entries.partition_point(|entry| entry.stamp <= wanted.after)..];
        let mut changes = Vec::new();
        let mut bytes = 0;
        for group in
            later.chunk_by(|one, next| one.stamp == next.stamp).take_while(|group| group[0].stamp <= upto)
        {
            let earlier = changes.len();
            for entry in group {
                let change = entry.change(&self.keys);
                bytes += change.bytes() + entry.value_bytes as usize;
                changes.push(change);
            }
            if bytes > max_bytes && earlier > 0 {
                changes.truncate(earlier);
                return ChangePage { changes, settled: group[0].stamp.previous() };
            }
        }
        ChangePage { changes, settled: upto }
    }
}

impl Entry {
    fn key<'a>(&self, keys: &'a [u8]) -> &'a [u8] {
        &keys[self.key_at as usize..][..self.key_bytes.into()]
    }

    fn change(&self, keys: &[u8]) -> Change {
        let key = Key::from_internal(Bytes::copy_from_slice(self.key(keys)))
            .expect("a copy of a valid key is valid");
        let kind = match self.kind {
            EntryKind::Put => ChangeKind::Put { value: Bytes::new(), expires_at_ms: None },
            EntryKind::Collection => ChangeKind::Collection,
            EntryKind::Deleted => ChangeKind::Deleted,
            EntryKind::Expired => ChangeKind::Expired,
        };
        Change { key, stamp: self.stamp, kind }
    }
}

#[cfg(test)]
mod tests {
    use nodenomad_net::rng::Rng;

    use super::*;

    fn scope_of(store: u64) -> BacklogScope {
        BacklogScope { store, range: KeyRange::user(), after: Timestamp::ZERO, upto: Timestamp(2) }
    }

    /// Starts a backlog of two pages, so that reading the first page does not exhaust it.
    fn start_backlog(backlogs: &Backlogs, store: u64) {
        let mut builder = backlogs.builder(scope_of(store));
        for stamp in [1, 2] {
            builder.add(&Change::expired(&Key::from_name(b"k").unwrap(), Timestamp(stamp)), 0);
        }
        backlogs.start(builder.finish(), 0);
    }

    fn kept_stores(backlogs: &Backlogs) -> Vec<u64> {
        backlogs.kept.lock().iter().map(|(backlog, _)| backlog.scope.store).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn a_new_backlog_evicts_only_the_idle_ones() {
        const TICK: Duration = Duration::from_millis(1);
        let backlogs = Backlogs::new(BUDGET_MAX_BYTES);
        start_backlog(&backlogs, 0);
        start_backlog(&backlogs, 1);
        tokio::time::advance(IDLE_TIMEOUT - TICK).await;
        start_backlog(&backlogs, 2);
        assert_eq!(kept_stores(&backlogs), [0, 1, 2]);
        assert!(backlogs.page(&scope_of(0), 0).is_some());
        tokio::time::advance(TICK).await;
        start_backlog(&backlogs, 3);
        assert_eq!(kept_stores(&backlogs), [0, 2, 3], "a read restarts the timeout");
    }

    #[tokio::test(start_paused = true)]
    async fn a_backlog_beyond_the_limit_evicts_the_oldest() {
        const LIMIT: u64 = BACKLOGS_MAX as u64;
        let backlogs = Backlogs::new(BUDGET_MAX_BYTES);
        (0..LIMIT).for_each(|store| start_backlog(&backlogs, store));
        assert_eq!(kept_stores(&backlogs), Vec::from_iter(0..LIMIT));
        start_backlog(&backlogs, LIMIT);
        assert_eq!(kept_stores(&backlogs), Vec::from_iter(1..=LIMIT));
    }

    /// Four watches of two stores take turns at random, under budgets from nothing to plenty.
    #[test]
    fn pages_have_every_change_once_and_in_order_within_the_budget() {
        const END: Timestamp = Timestamp(100);
        for seed in 0..100 {
            let rng = Rng::from_seed(seed);
            let backlogs = Backlogs::new(1 << rng.between(0, 15));
            let stamps = 1 << rng.between(0, 7);
            let change = |n: u8| {
                Change::expired(&Key::from_name(&[n]).unwrap(), Timestamp(1 + rng.between(0, stamps)))
            };
            let stores = [0, 1].map(|_| Vec::from_iter((0..200).map(change)));
            let mut watches = [0, 0, 1, 1].map(|store| (store, Timestamp::ZERO, Vec::new()));
            while watches.iter().any(|watch| watch.1 < END) {
                let (store, after, received) = &mut watches[rng.between(0, 4) as usize];
                let upto = after.plus(rng.between(1, 100));
                let scope =
                    BacklogScope { store: *store as u64, range: KeyRange::user(), after: *after, upto };
                let page = backlogs.page(&scope, 500).unwrap_or_else(|| {
                    let mut builder = backlogs.builder(scope);
                    stores[*store]
                        .iter()
                        .filter(|one| one.stamp > *after)
                        .for_each(|one| builder.add(one, 0));
                    backlogs.start(builder.finish(), 500)
                });
                assert!(page.settled > *after && page.settled <= upto, "seed {seed}");
                assert!(!page.changes.is_empty() || page.settled == upto, "seed {seed}");
                let bytes: usize = backlogs.kept.lock().iter().map(|kept| kept.0.bytes()).sum();
                assert!(bytes <= backlogs.limit_bytes, "seed {seed}");
                *after = page.settled;
                received.extend(page.changes);
            }
            for (store, _, received) in watches {
                let mut expected = stores[store].clone();
                expected.sort_by_key(|one| one.stamp);
                assert_eq!(received, expected, "seed {seed}");
            }
        }
    }
}
