//! Change feed queries, answered from the change cache or, if the cache does not reach back far enough, by
//! scanning all versions.
//!
//! A query returns all changes of a key range between two timestamps, or the earliest of them. The caller
//! supplies the resolved timestamp, which this module does not know.

use std::convert::Infallible;
use std::ops::ControlFlow;

use nodenomad_model::feed::{
    Change, ChangeKind, ChangePage, ChangePageBuilder, VersionPage, VersionPageBuilder, VersionQuery,
    changes_of,
};
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::time::Timestamp;
use nodenomad_net::fault::{Knob, knob};

use super::engine::EngineError;
use super::error::StoreError;
use super::feed::{ChangeCache, ChangeListener, FeedPosition, is_single_key};
use super::handle::{ReadView, Store};
use super::memtable::Memtable;
use super::store_snapshot::{StoreSnapshot, has_expiries, has_newer};
use super::writer::Snapshot;

/// Maximum bytes of a page that is served from the change cache.
const CACHED_PAGE_BYTES: usize = 1 << 20;
/// Maximum bytes of a page that requires a scan of all versions.
const SCANNED_PAGE_BYTES: usize = 4 << 20;
/// Maximum bytes of expiry times that one scan of all versions collects.
const EXPIRY_PAGE_BYTES: usize = 4 << 20;

/// Selects changes by key range and time.
#[derive(Clone, Debug)]
pub struct ChangeQuery {
    pub range: KeyRange,
    /// Exclusive lower bound of the timestamps.
    pub after: Timestamp,
    /// Inclusive upper bound of the timestamps. It must not exceed the resolved timestamp.
    pub upto: Timestamp,
    /// A hint that no entry before this timestamp changed any of the keys after `after`. 0 means unknown.
    pub from: Timestamp,
}

/// Changes of a key range that may become deliverable soon.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PendingChanges {
    /// The lowest timestamp of a write above the resolved timestamp.
    pub written: Option<Timestamp>,
    /// The next time at which a key may expire.
    pub next_expiry: Option<Timestamp>,
}

/// The result of looking a query up in the change cache.
enum CacheLookup {
    /// The writes, and the expiry times with their keys.
    Hit(ChangePageBuilder, Vec<(Timestamp, Key)>),
    /// The expiry times in the queried interval have not been loaded.
    ExpiriesUnknown,
    /// The query reaches further back than the cache.
    Miss,
}

impl Store {
    /// Returns the changes that `query` selects, earliest first.
    ///
    /// # Errors
    /// `BelowWatermark` if the required history has been garbage-collected, and the errors of [`Store::get`].
    pub async fn changes(&self, query: &ChangeQuery) -> Result<ChangePage, StoreError> {
        if matches!(self.query_cache(query), CacheLookup::ExpiriesUnknown) {
            self.load_expiries(query).await?;
        }
        match self.query_cache(query) {
            CacheLookup::Hit(mut earliest, expiries) => {
                for (end, key) in expiries {
                    // The version may have been replaced before it expired.
                    if self.get(&key, Some(end))?.is_some_and(|version| version.expires_at == Some(end)) {
                        earliest.add(Change::expired(&key, end));
                    }
                }
                Ok(earliest.page())
            }
            CacheLookup::ExpiriesUnknown | CacheLookup::Miss => self.scan_changes(query).await,
        }
    }

    /// Returns the first page of the versions that `query` selects. Its upper bound must not exceed the
    /// resolved timestamp.
    ///
    /// # Errors
    /// The same as for [`Store::changes`].
    pub async fn versions_between(&self, query: VersionQuery) -> Result<VersionPage, StoreError> {
        self.shared.check_usable()?;
        let mut first =
            VersionPageBuilder::new(query.clone(), knob(Knob::ChangePageBytes, SCANNED_PAGE_BYTES));
        let Some(file) = self.versions_in_memory(&query, &mut first)? else { return Ok(first.page()) };
        let page = self.shared.exec.blocking(move || {
            for rows in file.versions(&query.range, Some(query.after))? {
                first.walk(rows.map(|row| row.map(|(key, version, _)| (key, version))))?;
            }
            Ok(first.page())
        });
        page.await.map_err(|error| self.shared.classify_error(error))
    }

    /// Collects the matching versions in memory. Returns a snapshot of the file if the file may hold more.
    fn versions_in_memory(
        &self,
        VersionQuery { range, after, upto, .. }: &VersionQuery,
        first: &mut VersionPageBuilder,
    ) -> Result<Option<Snapshot>, StoreError> {
        let view = self.shared.view.read();
        let copy = |cache: &mut ChangeCache| {
            let requested =
                cache.versions(range, *after, Timestamp::ZERO).filter(|(_, version)| version.stamp <= *upto);
            let copies = requested.map(|(key, version)| (key.clone(), version.clone()));
            (*after >= cache.since).then(|| copies.collect::<Vec<_>>())
        };
        if let Some(cache) = self.shared.feed.with_cache(|| view.feed_start(), copy) {
            // Release the lock, so that writes do not wait for the sorting.
            drop(view);
            cache.iter().for_each(|(key, version)| first.add(key, version));
            return Ok(None);
        }
        if *after < view.state.watermark {
            return Err(StoreError::BelowWatermark { watermark: view.state.watermark });
        }
        for table in view.memory.tables() {
            let rows =
                table.range(range).flat_map(|(key, versions)| versions.iter().map(move |one| (key, one)));
            let Ok(()) = first.walk(rows.map(Ok::<_, Infallible>));
        }
        Ok(has_newer(&*view.snapshot, *after).then(|| view.snapshot.clone()))
    }

    /// Returns the earliest write in `range` above the resolved timestamp, and the next time at which a key
    /// in it may expire.
    ///
    /// # Errors
    /// Those of [`Store::get`].
    pub fn pending_changes(
        &self,
        range: &KeyRange,
        resolved: Timestamp,
    ) -> Result<PendingChanges, StoreError> {
        let inspect = |cache: &mut ChangeCache| {
            let written = cache.changes(range, resolved, Timestamp::ZERO);
            let written = written.map(|change| change.stamp).min();
            // For a single key, reading the key is faster than searching the expiry index.
            PendingChanges {
                written,
                next_expiry: if is_single_key(range) { None } else { cache.expiries.next(range, resolved) },
            }
        };
        let mut pending_changes = self.shared.feed.with_active_cache(inspect).unwrap_or_default();
        if is_single_key(range) {
            let newest = self.get(&range.start, None)?.and_then(|version| version.expires_at);
            pending_changes.next_expiry = newest.filter(|end| *end > resolved);
        }
        Ok(pending_changes)
    }

    /// Registers a listener for the next change in `range`.
    pub fn listen(&self, range: &KeyRange) -> ChangeListener {
        self.shared.feed.listen(range)
    }

    /// Records that a request needs the changes after `after`, until the result is dropped.
    pub fn register_feed_position(&self, after: Timestamp) -> FeedPosition {
        self.shared.feed.register_position(after)
    }

    /// Returns the lowest registered position.
    pub fn oldest_feed_position(&self) -> Option<Timestamp> {
        self.shared.feed.oldest_position()
    }

    /// Looks `query` up in the change cache, and starts the cache if it is not active.
    fn query_cache(&self, query: &ChangeQuery) -> CacheLookup {
        let ChangeQuery { range, after, upto, from } = query;
        let view = self.shared.view.read();
        let begin = || view.feed_start();
        self.shared.feed.with_cache(begin, |cache| {
            if *after < cache.since {
                return CacheLookup::Miss;
            }
            if cache.expiries.complete_upto <= *upto && cache.expiries.complete_upto < Timestamp::MAX {
                return CacheLookup::ExpiriesUnknown;
            }
            let mut earliest = ChangePageBuilder::new(*upto, knob(Knob::ChangePageBytes, CACHED_PAGE_BYTES));
            cache.changes(range, *after, *from).for_each(|change| earliest.add(change));
            CacheLookup::Hit(earliest, cache.expiries.between(range, (*after, *upto)))
        })
    }

    /// Loads upcoming expiry times into the cache, including times beyond the end of `query`.
    async fn load_expiries(&self, query: &ChangeQuery) -> Result<(), StoreError> {
        let _guard = self.shared.feed.expiry_scan.lock().await;
        let Some(known) = self.shared.feed.with_active_cache(ChangeCache::begin_expiry_scan) else {
            return Ok(());
        };
        if known > query.upto {
            return Ok(()); // another task has already loaded them
        }
        // Take the snapshot only after the cache has begun to record new expiry times, so that none is
        // missed.
        let snapshot = self.snapshot()?;
        let after = known.max(Timestamp(snapshot.state.watermark));
        let found = self.shared.exec.blocking(move || snapshot.expiries(after)).await;
        let found = found.map_err(|error| self.shared.classify_error(error))?;
        let expiries = found.changes.into_iter().map(|change| (change.stamp, change.key));
        self.shared.feed.with_active_cache(|cache| {
            cache.add_scanned_expiries(expiries, (after, found.settled), query.after)
        });
        Ok(())
    }

    /// Answers `query` by scanning all versions in its range.
    async fn scan_changes(&self, query: &ChangeQuery) -> Result<ChangePage, StoreError> {
        let snapshot = self.snapshot()?;
        if query.after < Timestamp(snapshot.state.watermark) {
            return Err(StoreError::BelowWatermark { watermark: Timestamp(snapshot.state.watermark) });
        }
        let query = query.clone();
        let page = self.shared.exec.blocking(move || snapshot.changes(&query));
        page.await.map_err(|error| self.shared.classify_error(error))
    }
}

impl StoreSnapshot {
    /// Returns the changes that `query` selects.
    fn changes(&self, query: &ChangeQuery) -> Result<ChangePage, EngineError> {
        let mut earliest =
            ChangePageBuilder::new(query.upto, knob(Knob::ChangePageBytes, SCANNED_PAGE_BYTES));
        self.for_each_change(&query.range, (query.after, query.upto), |change| earliest.add(change))?;
        Ok(earliest.page())
    }

    /// Returns the earliest expirations later than `after`.
    fn expiries(&self, after: Timestamp) -> Result<ChangePage, EngineError> {
        let mut earliest =
            ChangePageBuilder::new(Timestamp::MAX, knob(Knob::ExpiryPageBytes, EXPIRY_PAGE_BYTES));
        let all = KeyRange::new(Key::FIRST, None);
        self.for_each_change(&all, (after, Timestamp::MAX), |change| {
            if change.kind == ChangeKind::Expired {
                earliest.add(change);
            }
        })?;
        Ok(earliest.page())
    }

    fn for_each_change(
        &self,
        range: &KeyRange,
        stamps: (Timestamp, Timestamp),
        mut emit: impl FnMut(Change),
    ) -> Result<(), EngineError> {
        let Some(own) = &self.range else { return Ok(()) };
        self.for_each_newer(&own.intersection(range), stamps.0, |key, versions| {
            let versions = versions.iter().map(|(version, until)| (&**version, *until));
            changes_of(key, versions, stamps, &mut emit);
            ControlFlow::Continue(())
        })
    }
}

impl ReadView {
    /// Returns the highest timestamp so far, and the timestamp up to which all expiry times are known without
    /// a scan.
    fn feed_start(&self) -> (Timestamp, Timestamp) {
        let highest = self.state.highest_stamp;
        (highest, if self.has_expiries() { highest } else { Timestamp::MAX })
    }

    /// Returns true if any version may have a TTL.
    fn has_expiries(&self) -> bool {
        has_expiries(&*self.snapshot) || self.memory.tables().any(Memtable::has_expiries)
    }
}
