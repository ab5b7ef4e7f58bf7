//! A point-in-time snapshot of a whole store (memtables and file), read key by key with a k-way merge.
//!
//! Entries applied later, flushes, sweeps and garbage collection do not affect a snapshot. Versions that no
//! read at or above the requested watermark can see are omitted, whether or not they have been removed yet.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::ControlFlow;
use std::sync::Arc;

use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::row::Version;
use nodenomad_model::time::Timestamp;
use nodenomad_model::wire;

use super::engine::{EngineError, ReadSnapshot};
use super::error::StoreError;
use super::handle::{Applier, Shared, Store};
use super::memtable::Memtable;
use super::record::VersionHeader;
use super::writer::Snapshot;

/// A version and the time at which it was replaced, or `Timestamp::MAX` if that follows from another version.
/// Versions in memory are borrowed, because the first clone of a value allocates memory that lives as long as
/// the value.
pub(super) type VersionUntil<'a> = (Cow<'a, Version>, Timestamp);

/// All versions of one memtable or file table, in key order.
type VersionSource<'a> = Box<dyn Iterator<Item = Result<(Cow<'a, Key>, VersionUntil<'a>), EngineError>> + 'a>;

/// The complete contents of a store at one moment.
pub(super) struct StoreSnapshot {
    pub applied: wire::LogId,
    pub state: wire::ShardState,
    pub range: Option<KeyRange>,
    /// Newest first.
    memory: Vec<Arc<Memtable>>,
    file: Snapshot,
}

impl Store {
    pub(super) fn snapshot(&self) -> Result<StoreSnapshot, StoreError> {
        let applier = self.shared.applier.lock();
        self.shared.check_usable()?;
        let nothing_applied = || StoreError::Mismatch("no log entry has been applied yet".into());
        Ok(self.shared.snapshot(&applier, applier.applied.ok_or_else(nothing_applied)?))
    }
}

impl Shared {
    /// Takes a snapshot of the published state, whose last entry is `applied`.
    pub(super) fn snapshot(&self, applier: &Applier, applied: wire::LogId) -> StoreSnapshot {
        let (state, range) = (applier.state.to_wire(), applier.state.range.clone());
        let mut view = self.view.write();
        StoreSnapshot { applied, state, range, memory: view.memory.snapshot(), file: view.snapshot.clone() }
    }
}

impl StoreSnapshot {
    /// A snapshot of only the rows in `memory` and `file`, without any replicated state.
    pub fn of_rows(memory: Vec<Arc<Memtable>>, file: Snapshot) -> StoreSnapshot {
        let (applied, state) = Default::default();
        StoreSnapshot { applied, state, range: None, memory, file }
    }

    /// Returns true if `file` is the file snapshot that this snapshot reads from.
    pub fn uses_file_snapshot(&self, file: &Snapshot) -> bool {
        self.file.is_same(file)
    }

    /// Calls `visit` for each key in `range`, in order, until it breaks. Passes the versions that a read at
    /// or above `watermark` can see, newest first, and skips keys that have none.
    pub fn for_each(
        &self,
        range: &KeyRange,
        watermark: Timestamp,
        visit: impl FnMut(&Key, &[VersionUntil<'_>]) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        self.for_each_stored(range, watermark, if_visible(visit))
    }

    /// Like [`StoreSnapshot::for_each`], but also calls `visit` for keys without visible versions, so that it
    /// can bound its work.
    pub fn for_each_stored(
        &self,
        range: &KeyRange,
        watermark: Timestamp,
        visit: impl FnMut(&Key, &[VersionUntil<'_>]) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        merge(self.sources(range, None)?, watermark, visit)
    }

    /// Like [`StoreSnapshot::for_each`], for a caller that needs only the changes after `watermark`. Skips
    /// the parts of the file that cannot contain any.
    pub fn for_each_newer(
        &self,
        range: &KeyRange,
        watermark: Timestamp,
        visit: impl FnMut(&Key, &[VersionUntil<'_>]) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        match !has_newer(&*self.file, watermark) && !has_expiries(&*self.file) {
            true => merge(self.in_memory(range).collect(), watermark, if_visible(visit)),
            false => merge(self.sources(range, Some(watermark))?, watermark, if_visible(visit)),
        }
    }

    /// Returns the iterators over `range` of the file and of each memtable.
    fn sources(
        &self,
        range: &KeyRange,
        changed_after: Option<Timestamp>,
    ) -> Result<Vec<VersionSource<'_>>, EngineError> {
        let mut sources: Vec<VersionSource<'_>> = Vec::new();
        for rows in self.file.versions(range, changed_after)? {
            let owned = |(key, version, until)| (Cow::Owned(key), (Cow::Owned(version), until));
            sources.push(Box::new(rows.map(move |row| row.map(owned))));
        }
        sources.extend(self.in_memory(range));
        Ok(sources)
    }

    fn in_memory(&self, range: &KeyRange) -> impl Iterator<Item = VersionSource<'_>> {
        self.memory.iter().map(|table| -> VersionSource<'_> {
            let rows: Vec<_> = table.range(range).collect();
            let rows = rows
                .into_iter()
                .flat_map(|(key, versions)| versions.iter().map(move |version| (key, version)));
            let borrowed =
                |(key, version)| Ok((Cow::Borrowed(key), (Cow::Borrowed(version), Timestamp::MAX)));
            Box::new(rows.map(borrowed))
        })
    }
}

/// Returns true if the file may have versions above `than`. Rows ingested for a merge carry another shard's
/// timestamps, so they always count.
pub(super) fn has_newer(file: &dyn ReadSnapshot, than: Timestamp) -> bool {
    let flushed = file.header().state.as_ref();
    flushed.is_some_and(|state| state.highest_stamp > than.0 || state.taking.is_some())
}

/// Returns true if any newest version in the file has a TTL.
pub(super) fn has_expiries(file: &dyn ReadSnapshot) -> bool {
    let stats = file.header().tally.unwrap_or_default();
    stats.mortal > stats.tombstones
}

/// Skips the keys that have no visible version.
fn if_visible(
    mut visit: impl FnMut(&Key, &[VersionUntil<'_>]) -> ControlFlow<()>,
) -> impl FnMut(&Key, &[VersionUntil<'_>]) -> ControlFlow<()> {
    move |key, versions| if versions.is_empty() { ControlFlow::Continue(()) } else { visit(key, versions) }
}

/// Merges the sources and calls `visit` with each key and its versions, as described for
/// [`StoreSnapshot::for_each_stored`].
fn merge(
    mut sources: Vec<VersionSource<'_>>,
    watermark: Timestamp,
    mut visit: impl FnMut(&Key, &[VersionUntil<'_>]) -> ControlFlow<()>,
) -> Result<(), EngineError> {
    let mut heap = BinaryHeap::new();
    for source in 0..sources.len() {
        advance(&mut sources, source, &mut heap)?;
    }
    let mut versions: Vec<VersionUntil<'_>> = Vec::new();
    while let Some(Reverse(MergeEntry { key, version, source })) = heap.pop() {
        versions.push(version);
        advance(&mut sources, source, &mut heap)?;
        if heap.peek().is_some_and(|next| next.0.key == key) {
            continue;
        }
        retain_visible(&mut versions, watermark);
        if visit(&key, &versions).is_break() {
            return Ok(());
        }
        versions.clear();
    }
    Ok(())
}

/// One version from one source.
struct MergeEntry<'a> {
    key: Cow<'a, Key>,
    version: VersionUntil<'a>,
    source: usize,
}

impl Ord for MergeEntry<'_> {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (&self.key, self.source).cmp(&(&other.key, other.source))
    }
}

impl PartialOrd for MergeEntry<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for MergeEntry<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for MergeEntry<'_> {}

fn advance<'a>(
    sources: &mut [VersionSource<'a>],
    source: usize,
    heap: &mut BinaryHeap<Reverse<MergeEntry<'a>>>,
) -> Result<(), EngineError> {
    if let Some((key, version)) = sources[source].next().transpose()? {
        heap.push(Reverse(MergeEntry { key, version, source }));
    }
    Ok(())
}

/// Keeps only those versions of a key that a read at or above the watermark can see, newest first.
fn retain_visible(versions: &mut Vec<VersionUntil<'_>>, watermark: Timestamp) {
    versions.sort_unstable_by_key(|(version, _)| Reverse(version.stamp));
    // The version that replaced a row in a history run may have been removed already.
    versions.retain(|(version, until)| version.stamp > watermark || *until > watermark);
    // A key that was split off and merged back can have duplicates in old history runs, which are dropped
    // only when the watermark passes them.
    versions.dedup_by_key(|(version, _)| version.stamp);
    let above = versions.partition_point(|(version, _)| version.stamp > watermark);
    let at =
        versions.get(above).is_some_and(|(version, _)| !VersionHeader::of(version).is_obsolete(watermark));
    versions.truncate(above + usize::from(at));
}
