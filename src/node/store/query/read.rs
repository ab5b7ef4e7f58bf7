//! MVCC reads: point lookups and paged range scans.
//!
//! Each result is consistent, because the memtables and the file are read as of the same instant. A read
//! below the watermark is rejected instead of returning wrong data. The work per page is bounded, even if the
//! range has no live rows. The caller must check that it is allowed to read (leases and timestamp ceilings),
//! and must also check expiry for point lookups.
//!
//! Each read has a blocking and an asynchronous form. Both take their snapshot when they start. The asynchronous form
//! first tries the caches, and on a miss repeats the read on a thread that may wait for the disk.

use std::cmp::Ordering;
use std::iter::Peekable;
use std::sync::Arc;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::Version;
use nodenomad_net::fault::{Bug, Knob, knob, planted};
use nodenomad_net::scheduler::WorkClass;
use nodenomad_runs::{Finger, LazyVersion};
use tokio::sync::Semaphore;

use crate::engine::{EngineError, RowScan};
use crate::error::StoreError;
use crate::handle::{ReadView, Store};
use crate::lsm::snapshot::RunSnapshot;
use crate::memory::memtable::Memtable;
use crate::memory::version_chain::VersionChain;
use crate::projection::Projection;
use crate::record::VersionHeader;
use crate::tracking::feed::is_single_key;

/// Maximum number of keys that one page examines, including deleted and expired ones.
pub const SCAN_KEYS_MAX: usize = 4096;
/// Maximum bytes of deleted and expired rows that one page examines, in addition to the rows that it returns.
pub const SCAN_BYTES_MAX: u64 = 32 << 20;
/// Minimum number of memtable keys that a page examines, even if its limit is lower.
const MEMORY_KEYS_MIN: usize = 64;

/// The parameters of one page of a range scan.
#[derive(Clone, Copy, Debug)]
pub struct ScanOptions {
    /// The read timestamp, or `None` for the newest versions.
    pub at: Option<Timestamp>,
    /// Rows that expire at or below this timestamp are omitted.
    pub live_at: Timestamp,
    /// Maximum number of rows. 0 is treated as 1.
    pub limit: usize,
    /// Maximum bytes of keys and values. The first row may exceed it.
    pub max_bytes: usize,
    /// Scan backwards from the end of the range.
    pub reverse: bool,
    pub projection: Projection,
}

impl ScanOptions {
    /// Options for a forward scan of the newest versions, including expired ones.
    pub fn newest(limit: usize, max_bytes: usize) -> ScanOptions {
        ScanOptions {
            at: None,
            live_at: Timestamp::ZERO,
            limit,
            max_bytes,
            reverse: false,
            projection: Projection::ALL,
        }
    }
}

/// One page of a range scan.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ScanPage {
    /// Live rows, in scan order.
    pub rows: Vec<(Key, Version)>,
    /// Set if there may be more rows: the start of the remaining range or, in a reverse scan, its exclusive
    /// end.
    pub next: Option<Key>,
}

/// The rows written after a given timestamp.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RecentChanges {
    /// The newest version of each key, including deleted and expired keys, in no particular order.
    pub rows: Vec<(Key, Version)>,
    /// The result is complete up to this timestamp.
    pub highest_stamp: Timestamp,
}

/// A read after its first half, which consults the memtables under the view lock.
enum Started<R: FileRead> {
    Done(R::Output),
    Pending(R, RunSnapshot),
}

/// The second half of a read, which can be repeated.
trait FileRead: Send + 'static {
    type Output: Send + 'static;

    fn read(&self, file: &RunSnapshot) -> Result<Self::Output, EngineError>;
}

struct KeyRead {
    key: Key,
    at: Option<Timestamp>,
    projection: Projection,
}

pub(crate) struct PageRead {
    range: KeyRange,
    options: ScanOptions,
    /// The rows collected from the memtables.
    pub(crate) rows: Vec<(Key, Option<Version>)>,
    /// The first memtable key that was not collected.
    beyond: Option<Key>,
}

impl Store {
    /// Returns the newest version of `key`, or the newest one at or below `at`. Tombstones and expired
    /// versions are returned too, unless they were garbage-collected. Returns `None` for a key outside the shard.
    ///
    /// # Errors
    /// `BelowWatermark` for a timestamp below the watermark. `Damaged` or `Failed` if the file cannot be
    /// read.
    pub fn get(&self, key: &Key, at: Option<Timestamp>) -> Result<Option<Version>, StoreError> {
        self.get_with(key, at, Projection::ALL)
    }

    pub(crate) fn get_with(
        &self,
        key: &Key,
        at: Option<Timestamp>,
        projection: Projection,
    ) -> Result<Option<Version>, StoreError> {
        self.finish_blocking(self.start_get(key, at, projection)?)
    }

    /// Like [`Store::get`], for a runtime thread.
    ///
    /// # Errors
    /// Those of [`Store::get`].
    pub async fn get_async(&self, key: &Key, at: Option<Timestamp>) -> Result<Option<Version>, StoreError> {
        self.finish(self.start_get(key, at, Projection::ALL)?, &self.shared.options.runs.disk_reads).await
    }

    /// Loads the blocks that a read of the newest version of `key` needs into the cache.
    pub(crate) async fn prefetch_key(&self, key: &Key, projection: Projection) -> Result<(), StoreError> {
        self.finish(self.start_get(key, None, projection)?, &self.shared.options.runs.prefetch_reads)
            .await
            .map(drop)
    }

    /// Returns the rows with a timestamp above `since`, or `None` if some of them may be only in the file.
    /// Scans every key in memory, so it suits shards that are rarely written.
    pub fn changes_since(&self, since: Timestamp) -> Option<RecentChanges> {
        let view = self.shared.view.read();
        if since < view.snapshot.header().stamp_bound() {
            return None;
        }
        let rows =
            view.memory.tables().flat_map(Memtable::iter).map(|(key, versions)| (key, versions.newest()));
        // Another memtable may have a newer version.
        let is_newest = |key: &Key, version: &Version| {
            view.memory.get(key, None).is_some_and(|newest| newest.stamp == version.stamp)
        };
        let changed = rows.filter(|(key, version)| version.stamp > since && is_newest(key, version));
        let rows = changed.map(|(key, version)| (key.clone(), version.clone())).collect();
        Some(RecentChanges { rows, highest_stamp: view.state.highest_stamp })
    }

    /// Returns a page of the live rows in this shard's part of `range`. A page can be empty and still have a
    /// `next`.
    ///
    /// # Errors
    /// Those of [`Store::get`].
    pub fn range(&self, range: &KeyRange, options: &ScanOptions) -> Result<ScanPage, StoreError> {
        match is_single_key(range) {
            true => {
                let found = self.get_with(&range.start, options.at, options.projection)?;
                Ok(page_of_key(&range.start, found, options))
            }
            false => self.finish_blocking(self.start_page(range, options)?),
        }
    }

    /// Like [`Store::range`], for a runtime thread.
    ///
    /// # Errors
    /// Those of [`Store::get`].
    pub async fn range_async(&self, range: &KeyRange, options: &ScanOptions) -> Result<ScanPage, StoreError> {
        let permits = &self.shared.options.runs.disk_reads;
        match is_single_key(range) {
            true => {
                let started = self.start_get(&range.start, options.at, options.projection)?;
                Ok(page_of_key(&range.start, self.finish(started, permits).await?, options))
            }
            false => self.finish(self.start_page(range, options)?, permits).await,
        }
    }

    /// Like [`Store::range_async`], within the node's share of CPU time for maintenance.
    ///
    /// # Errors
    /// Those of [`Store::get`].
    pub async fn range_in_background(
        &self,
        range: &KeyRange,
        options: &ScanOptions,
    ) -> Result<ScanPage, StoreError> {
        let lane = self.lane(WorkClass::Maintenance);
        // A step can have low priority, so it must not hold the view lock, for which writes wait.
        match lane.metered(async { self.start_page(range, options) }).await? {
            Started::Done(page) => Ok(page),
            Started::Pending(read, runs) => {
                lane.step(move || read.read(&runs)).await.map_err(|error| self.late_read_error(error))
            }
        }
    }

    /// The first `limit` rows of `range` in key order, expired rows included, up to `max_bytes` of keys and
    /// values (the first row may exceed that).
    ///
    /// A single page can end early, because deleted keys count against its work limit. This method reads as
    /// many pages as it needs, so the rows are not a snapshot if the shard is written meanwhile.
    ///
    /// # Errors
    /// Those of [`Store::get`].
    pub fn first_rows(
        &self,
        range: &KeyRange,
        limit: usize,
        max_bytes: usize,
    ) -> Result<Vec<(Key, Version)>, StoreError> {
        let (mut remaining, mut rows, mut bytes) = (range.clone(), Vec::new(), 0);
        loop {
            let page = self.range(&remaining, &ScanOptions::newest(limit - rows.len(), max_bytes))?;
            for (key, version) in page.rows {
                bytes += VersionHeader::of(&version).row_bytes(key.as_bytes().len());
                if bytes > max_bytes as u64 && !rows.is_empty() {
                    return Ok(rows);
                }
                rows.push((key, version));
            }
            match page.next {
                Some(next) if rows.len() < limit => remaining.start = next,
                _ => return Ok(rows),
            }
        }
    }

    fn start_get(
        &self,
        key: &Key,
        at: Option<Timestamp>,
        projection: Projection,
    ) -> Result<Started<KeyRead>, StoreError> {
        let view = self.shared.view.read();
        view.check_watermark(at)?;
        if !view.state.range.as_ref().is_some_and(|own| own.contains(key)) {
            return Ok(Started::Done(None));
        }
        Ok(match view.memory.get(key, at) {
            Some(version) if projection.needs_value(version) => Started::Done(Some(version.clone())),
            Some(version) => Started::Done(Some(LazyVersion::from(version).without_value())),
            None => Started::Pending(KeyRead { key: key.clone(), at, projection }, view.snapshot.clone()),
        })
    }

    fn start_page(&self, range: &KeyRange, options: &ScanOptions) -> Result<Started<PageRead>, StoreError> {
        let view = self.shared.view.read();
        view.check_watermark(options.at)?;
        Ok(match view.own_part(range).filter(|range| !range.is_empty()) {
            Some(range) => Started::Pending(gather(&view, range, options), view.snapshot.clone()),
            None => Started::Done(ScanPage::default()),
        })
    }

    fn finish_blocking<R: FileRead>(&self, started: Started<R>) -> Result<R::Output, StoreError> {
        match started {
            Started::Done(output) => Ok(output),
            Started::Pending(read, file) => {
                read.read(&file).map_err(|error| self.shared.classify_error(error))
            }
        }
    }

    /// Needs one of `permits` to wait for the disk.
    async fn finish<R: FileRead>(
        &self,
        started: Started<R>,
        permits: &Arc<Semaphore>,
    ) -> Result<R::Output, StoreError> {
        let Started::Pending(read, runs) = started else {
            return self.finish_blocking(started);
        };
        let output = match read.read(&runs.nonblocking()) {
            // Boxed, so that a read from memory does not carry this future.
            Err(EngineError::WouldBlock) => {
                Box::pin(async {
                    let permit = permits.clone().acquire_owned().await;
                    self.shared.exec.blocking(move || (read.read(&runs), permit).0).await
                })
                .await
            }
            output => output,
        };
        output.map_err(|error| self.late_read_error(error))
    }

    /// The files of a store that was closed during a read may have been removed, which is not damage.
    fn late_read_error(&self, error: EngineError) -> StoreError {
        self.shared.check_usable().err().unwrap_or_else(|| self.shared.classify_error(error))
    }
}

impl FileRead for KeyRead {
    type Output = Option<Version>;

    fn read(&self, file: &RunSnapshot) -> Result<Option<Version>, EngineError> {
        file.get_lazy(&self.key, self.at)?.map(|version| self.projection.apply(version)).transpose()
    }
}

impl FileRead for PageRead {
    type Output = ScanPage;

    fn read(&self, snapshot: &RunSnapshot) -> Result<ScanPage, EngineError> {
        let PageRead { range, options, rows, beyond } = self;
        let file = snapshot.scan_lazy(range, options.reverse).peekable();
        let (memory, finger) = (rows.iter().peekable(), Finger::default());
        MergeScan { snapshot, finger, memory, file, beyond: beyond.clone(), options }.page()
    }
}

/// The page of a range that has only one key. It needs no search of the memtables' trees, and no cursor in the file.
fn page_of_key(key: &Key, found: Option<Version>, options: &ScanOptions) -> ScanPage {
    let live = found.filter(|found| found.live_at(options.live_at).is_some());
    ScanPage { rows: Vec::from_iter(live.map(|found| (key.clone(), found))), next: None }
}

/// Collects the memtable rows that a page may need.
pub(crate) fn gather(view: &ReadView, range: KeyRange, options: &ScanOptions) -> PageRead {
    let tables = view.memory.tables().filter(|table| table.may_be_visible_at(options.at));
    let tables = tables.map(|table| table.range(&range));
    let (rows, beyond) = match options.reverse {
        false => gather_from(tables.map(Iterator::peekable).collect(), options),
        true => gather_from(tables.map(|rows| rows.rev().peekable()).collect(), options),
    };
    PageRead { range, options: *options, rows, beyond }
}

/// Merges `tables`, which are ordered newest first, in scan order. Returns each key with its version at the
/// read timestamp if that version is in memory, and the first key that was not collected.
fn gather_from<'a>(
    mut tables: Vec<Peekable<impl Iterator<Item = (&'a Key, &'a VersionChain)>>>,
    options: &ScanOptions,
) -> (Vec<(Key, Option<Version>)>, Option<Key>) {
    let min_keys = knob(Knob::ScanMemtableKeys, MEMORY_KEYS_MIN);
    let max_keys = options.limit.max(min_keys).min(knob(Knob::ScanKeys, SCAN_KEYS_MAX));
    let (mut rows, mut bytes) = (Vec::new(), 0);
    loop {
        let keys = tables.iter_mut().filter_map(|table| table.peek().map(|row| row.0));
        let next = if options.reverse { keys.max() } else { keys.min() };
        let is_full = rows.len() >= max_keys || (rows.len() >= min_keys && bytes > options.max_bytes);
        let Some(key) = next.filter(|_| !is_full) else { return (rows, next.cloned()) };
        let in_memory = tables.iter_mut().filter_map(|table| table.next_if(|row| row.0 == key));
        // Advance every table past the key.
        let visible = in_memory.fold(None, |found, row| found.or_else(|| row.1.version_at(options.at)));
        let value = visible.and_then(|version| version.live_at(options.live_at));
        bytes += value.map_or(0, |value| key.as_bytes().len() + value.len());
        rows.push((key.clone(), visible.cloned()));
    }
}

/// Compares two keys in scan order. `None` sorts last.
fn scan_order(a: Option<&Key>, b: Option<&Key>, reverse: bool) -> Ordering {
    match (a, b) {
        (Some(a), Some(b)) if reverse => b.cmp(a),
        (Some(a), Some(b)) => a.cmp(b),
        (a, b) => b.is_some().cmp(&a.is_some()),
    }
}

/// Merges memtable rows and file rows into one page.
struct MergeScan<'a> {
    snapshot: &'a RunSnapshot,
    finger: Finger,
    memory: Peekable<std::slice::Iter<'a, (Key, Option<Version>)>>,
    file: Peekable<RowScan<'a>>,
    beyond: Option<Key>,
    options: &'a ScanOptions,
}

impl MergeScan<'_> {
    fn page(mut self) -> Result<ScanPage, EngineError> {
        let mut page = ScanPage::default();
        let (mut visited, mut skipped_bytes, mut page_bytes) = (0, 0, 0);
        let mut last: Option<Key> = None;
        let limit = self.options.limit.max(1);
        let keys_max = knob(Knob::ScanKeys, SCAN_KEYS_MAX);
        let bytes_max = knob(Knob::ScanBytes, SCAN_BYTES_MAX as usize) as u64;
        while let Some((key, version)) = self.step()? {
            let key_bytes = key.as_bytes().len();
            let read_bytes =
                version.as_ref().map_or(0, |version| key_bytes + version.resident_bytes()) as u64;
            let live = version.filter(|version| version.head().live_at(self.options.live_at).is_some());
            let needed = live.as_ref().filter(|version| self.options.projection.needs_value(version.head()));
            // An omitted value counts if it was read anyway, because the size of a page also bounds its work.
            let bytes = needed.map_or(read_bytes, |version| (key_bytes + version.value_bytes()) as u64);
            let full = page.rows.len() == limit || visited == keys_max || skipped_bytes > bytes_max;
            let over =
                live.is_some() && !page.rows.is_empty() && page_bytes + bytes > self.options.max_bytes as u64;
            if full || over || self.is_beyond(&key) {
                page.next = if self.options.reverse { last } else { Some(self.resume_key(key)) };
                return Ok(page);
            }
            visited += 1;
            match live {
                Some(version) => {
                    page_bytes += bytes;
                    page.rows.push((key.clone(), self.options.projection.apply(version)?));
                }
                None => skipped_bytes += bytes,
            }
            last = Some(key);
        }
        // The file is exhausted, but the memtables may have more keys.
        page.next = if self.options.reverse { self.beyond.and(last) } else { self.beyond };
        Ok(page)
    }

    /// Returns the next key and its version at the read timestamp.
    fn step(&mut self) -> Result<Option<(Key, Option<LazyVersion<'static>>)>, EngineError> {
        if let Some(Err(error)) = self.file.next_if(Result::is_err) {
            return Err(error);
        }
        let stored = self.file.peek().and_then(|row| row.as_ref().ok()).map(|row| &row.0);
        let in_memory = self.memory.peek().map(|row| &row.0);
        if stored.is_none() && in_memory.is_none() {
            return Ok(None);
        }
        let order = scan_order(in_memory, stored, self.options.reverse);
        let in_memory = if order.is_le() { self.memory.next().cloned() } else { None };
        let stored = match order.is_ge() {
            true => self.file.next().transpose()?,
            false => None,
        };
        match (in_memory, stored) {
            (Some((key, Some(version))), _) => Ok(Some((key, Some(version.into())))),
            (_, Some((key, newest))) => {
                let version = match self.options.at {
                    Some(at) if newest.head().stamp > at => {
                        self.snapshot.get_near(&mut self.finger, &key, Some(at))?
                    }
                    _ => Some(newest),
                };
                Ok(Some((key, version)))
            }
            (in_memory, None) => Ok(in_memory.map(|(key, _)| (key, None))),
        }
    }

    /// Where a forward scan continues if the page ends before `key`. Once the gathered memtable keys are used
    /// up, `key` comes from the file, and the memtables may hold more keys before it.
    ///
    /// A reverse scan continues below the last key that it visited, so it cannot skip those keys.
    fn resume_key(&self, key: Key) -> Key {
        match &self.beyond {
            Some(beyond) if *beyond < key && !planted(Bug::ScanSkipsMemtable) => beyond.clone(),
            _ => key,
        }
    }

    fn is_beyond(&self, key: &Key) -> bool {
        self.beyond
            .as_ref()
            .is_some_and(|beyond| scan_order(Some(key), Some(beyond), self.options.reverse).is_ge())
    }
}
