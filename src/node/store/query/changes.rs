//! Change feed queries, answered from the change cache or, if the cache does not reach back far enough, by
//! scanning all versions into a `backlog`.
//!
//! A query returns all changes of a key range between two timestamps, or the earliest of them. The caller
//! supplies the resolved timestamp, which this module does not know.

use std::collections::VecDeque;
use std::convert::Infallible;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::feed::{
    Change, ChangeKind, ChangePage, ChangePageBuilder, VersionPage, VersionPageBuilder, VersionQuery,
    changes_of, version_bytes,
};
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::Version;
use nodenomad_net::fault::{Knob, knob};
use nodenomad_runs::LazyVersion;

use super::store_snapshot::{StoreSnapshot, has_expiries, has_newer};
use crate::engine::{EngineError, RowScan, load};
use crate::error::StoreError;
use crate::handle::{ReadView, Store};
use crate::lsm::snapshot::RunSnapshot;
use crate::memory::memtable::Memtable;
use crate::projection::Projection;
use crate::tracking::backlog::BacklogScope;
use crate::tracking::feed::{ChangeCache, ChangeListener, FeedPosition, is_single_key};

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
                    let version = self.get_with(&key, Some(end), Projection::NO_VALUES)?;
                    if version.is_some_and(|version| version.expires_at == Some(end)) {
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
        let page_bytes = knob(Knob::ChangePageBytes, SCANNED_PAGE_BYTES);
        let mut first = VersionPageBuilder::new(query.clone(), page_bytes);
        let Some(file) = self.versions_in_memory(&query, &mut first)? else { return Ok(first.page()) };
        let page = self.shared.exec.blocking(move || {
            let rows = file.versions_lazy(&query.range, Some(query.after));
            first.walk(page_candidates(rows, &query, page_bytes))?;
            Ok(first.page())
        });
        page.await.map_err(|error| self.shared.classify_error(error))
    }

    /// Collects the matching versions in memory. Returns a snapshot of the file if the file may hold more.
    fn versions_in_memory(
        &self,
        VersionQuery { range, after, upto, .. }: &VersionQuery,
        first: &mut VersionPageBuilder,
    ) -> Result<Option<RunSnapshot>, StoreError> {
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
        Ok(has_newer(&view.snapshot, *after).then(|| view.snapshot.clone()))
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
            let newest = self.get_with(&range.start, None, Projection::NO_VALUES)?;
            pending_changes.next_expiry =
                newest.and_then(|version| version.expires_at).filter(|end| *end > resolved);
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

    /// Answers `query` from a backlog, for which it scans all versions in the range if necessary.
    async fn scan_changes(&self, query: &ChangeQuery) -> Result<ChangePage, StoreError> {
        let store = self.clone();
        let query = query.clone();
        self.shared.exec.blocking(move || store.with_values(store.backlog_page(&query)?, query.after)).await
    }

    fn backlog_page(&self, query: &ChangeQuery) -> Result<ChangePage, StoreError> {
        let ChangeQuery { after, upto, .. } = *query;
        let backlogs = &self.shared.feed.budget.backlogs;
        let page_bytes = knob(Knob::ChangePageBytes, SCANNED_PAGE_BYTES);
        let scope =
            BacklogScope { store: self.shared.feed.store_id, range: query.range.clone(), after, upto };
        self.shared.check_usable()?;
        self.shared.view.read().check_watermark(Some(after))?;
        if let Some(page) = backlogs.page(&scope, page_bytes) {
            return Ok(page);
        }
        let snapshot = self.snapshot()?;
        let watermark = Timestamp(snapshot.state.watermark);
        if after < watermark {
            return Err(StoreError::BelowWatermark { watermark });
        }
        let Some(own) = &snapshot.range else { return Ok(ChangePage { changes: Vec::new(), settled: upto }) };
        // The backlog must not claim keys that the shard gains later.
        let mut backlog = backlogs.builder(BacklogScope { range: own.intersection(&query.range), ..scope });
        snapshot
            .for_each_change(&query.range, (after, upto), |change, value_bytes| {
                backlog.add(&change, value_bytes)
            })
            .map_err(|error| self.shared.classify_error(error))?;
        Ok(backlogs.start(backlog.finish(), page_bytes))
    }

    /// Looks up the values for the puts of a backlog's page, which starts after `after`.
    fn with_values(&self, mut page: ChangePage, after: Timestamp) -> Result<ChangePage, StoreError> {
        for change in page.changes.iter_mut().filter(|change| matches!(change.kind, ChangeKind::Put { .. })) {
            match self.get(&change.key, Some(change.stamp))? {
                Some(version) if version.stamp == change.stamp => *change = Change::of(&change.key, &version),
                // The key has moved to another shard, which the caller finds when it checks the bounds.
                _ => return Ok(ChangePage { changes: Vec::new(), settled: after }),
            }
        }
        Ok(page)
    }
}

/// The versions of `rows` that can belong on the first page of `query`, with their values.
///
/// A page has the oldest versions of a key, but the file has the newest first. Only the oldest matching versions of each
/// key are loaded: enough to overflow the page, so that the page ends before the omitted ones. Versions that do not match
/// pass without their large values, because the page counts them to bound its work.
fn page_candidates<'a>(
    rows: RowScan<'a>,
    query: &'a VersionQuery,
    page_bytes: usize,
) -> impl Iterator<Item = Result<(Key, Version), EngineError>> + 'a {
    let size = |(key, version): &(Key, LazyVersion<'_>)| {
        version_bytes(key, &version.without_value()) + version.value_bytes()
    };
    let mut rows = rows.peekable();
    // The matching versions of one key, newest first.
    let mut oldest: VecDeque<(Key, LazyVersion<'static>)> = VecDeque::new();
    let mut bytes = 0;
    std::iter::from_fn(move || {
        while let Some(row) = rows
            .next_if(|row| row.as_ref().ok().zip(oldest.front()).is_none_or(|(row, held)| row.0 == held.0))
        {
            let (key, version) = match row {
                Ok(row) => row,
                Err(error) => return Some(Err(error)),
            };
            let stamp = version.head().stamp;
            if stamp <= query.after
                || stamp > query.upto
                || (&key, stamp) < (&query.range.start, query.start_stamp)
            {
                return Some(Ok((key, version.head().clone())));
            }
            let row = (key, version);
            bytes += size(&row);
            oldest.push_back(row);
            while oldest.len() > 2 && bytes - size(&oldest[0]) > page_bytes {
                bytes -= size(&oldest[0]);
                oldest.pop_front();
            }
        }
        let (key, version) = oldest.pop_back().inspect(|row| bytes -= size(row))?;
        Some(load(version).map(|version| (key, version)))
    })
}

impl StoreSnapshot {
    /// Returns the earliest expirations later than `after`.
    fn expiries(&self, after: Timestamp) -> Result<ChangePage, EngineError> {
        let mut earliest =
            ChangePageBuilder::new(Timestamp::MAX, knob(Knob::ExpiryPageBytes, EXPIRY_PAGE_BYTES));
        let all = KeyRange::new(Key::FIRST, None);
        self.for_each_change(&all, (after, Timestamp::MAX), |change, _| {
            if change.kind == ChangeKind::Expired {
                earliest.add(change);
            }
        })?;
        Ok(earliest.page())
    }

    /// Emits each change without its value, but with the size of that value.
    fn for_each_change(
        &self,
        range: &KeyRange,
        stamps: (Timestamp, Timestamp),
        mut emit: impl FnMut(Change, usize),
    ) -> Result<(), EngineError> {
        let Some(own) = &self.range else { return Ok(()) };
        let mut rows = self.change_cursor(&own.intersection(range), stamps.0)?;
        while let Some(key) = rows.next_key()? {
            while let Some((version, until)) = rows.next_version()? {
                let emit = |change| emit(change, version.value_bytes());
                changes_of(&key, std::iter::once((&version.without_value(), until)), stamps, emit);
            }
        }
        Ok(())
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
        has_expiries(&self.snapshot) || self.memory.tables().any(Memtable::has_expiries)
    }
}
