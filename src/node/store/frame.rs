//! Everything that a store shows at one moment, key by key, whatever is flushed, swept or forgotten by then.
//!
//! Promises: what is applied meanwhile is not in it; versions that no read at or above the watermark asked
//! for can see are left out, whether they are gone yet or not.

use std::borrow::Cow;
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::ops::ControlFlow;
use std::sync::Arc;

use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::row::Version;
use nodenomad_model::time::Timestamp;
use nodenomad_model::wire;

use super::engine::{EngineError, Picture};
use super::error::StoreError;
use super::handle::{Applier, Shared, Store};
use super::memtable::Memtable;
use super::record::Outline;

/// A version, and when it was replaced if that is not evident from another one. Lent where it is in memory:
/// the first clone of a value takes memory for as long as the value is there.
pub(super) type VersionUntil<'a> = (Cow<'a, Version>, Timestamp);

/// All versions in one place, in order of key.
type Source<'a> = Box<dyn Iterator<Item = Result<(Cow<'a, Key>, VersionUntil<'a>), EngineError>> + 'a>;

/// Everything there is at one moment.
pub(super) struct Frame {
    pub applied: wire::LogId,
    pub state: wire::ShardState,
    pub range: Option<KeyRange>,
    /// The newest first.
    memory: Vec<Arc<Memtable>>,
    picture: Arc<dyn Picture>,
}

impl Store {
    pub(super) fn frame(&self) -> Result<Frame, StoreError> {
        let applier = self.shared.applier.lock();
        self.shared.check_usable()?;
        let nothing = || StoreError::Unfit("nothing was applied yet".into());
        Ok(self.shared.frame(&applier, applier.applied.ok_or_else(nothing)?))
    }
}

impl Shared {
    /// All that is visible. `applied`: the last entry of it.
    pub(super) fn frame(&self, applier: &Applier, applied: wire::LogId) -> Frame {
        let (state, range) = (applier.state.to_wire(), applier.state.range.clone());
        let mut seen = self.seen.write();
        Frame { applied, state, range, memory: seen.memory.picture(), picture: seen.picture.clone() }
    }
}

impl Frame {
    /// True if that is the picture of the file in it.
    pub fn shows(&self, picture: &Arc<dyn Picture>) -> bool {
        Arc::ptr_eq(&self.picture, picture)
    }

    /// Calls `see` with each key of a range in order, and its versions that a read at or above `watermark`
    /// can see, newest first, if there are any, until it breaks off.
    pub fn each(
        &self,
        range: &KeyRange,
        watermark: Timestamp,
        see: impl FnMut(&Key, &[VersionUntil<'_>]) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        self.each_stored(range, watermark, if_visible(see))
    }

    /// Like [`Frame::each`], but also calls `see` for keys without such versions, so that it can bound its work.
    pub fn each_stored(
        &self,
        range: &KeyRange,
        watermark: Timestamp,
        see: impl FnMut(&Key, &[VersionUntil<'_>]) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        merge(self.sources(range)?, watermark, see)
    }

    /// Like [`Frame::each`], for a caller that needs only the changes after `watermark`: the file is not
    /// read if it can have nothing of that.
    pub fn each_newer(
        &self,
        range: &KeyRange,
        watermark: Timestamp,
        see: impl FnMut(&Key, &[VersionUntil<'_>]) -> ControlFlow<()>,
    ) -> Result<(), EngineError> {
        match !has_newer(&*self.picture, watermark) && !has_ends(&*self.picture) {
            true => merge(self.in_memory(range).collect(), watermark, if_visible(see)),
            false => self.each(range, watermark, see),
        }
    }

    /// All versions of all keys of a range, each source in order of key, with the time they were replaced if
    /// that is not evident from another version.
    fn sources(&self, range: &KeyRange) -> Result<Vec<Source<'_>>, EngineError> {
        let owned = |key, version, until| (Cow::Owned(key), (Cow::Owned(version), until));
        let latest = self.picture.scan(range, false)?;
        let latest = latest.map(move |row| row.map(|(key, version)| owned(key, version, Timestamp::MAX)));
        let mut sources: Vec<Source<'_>> = vec![Box::new(latest)];
        for run in self.picture.history(range)? {
            let run = run.map(move |row| row.map(|(key, version, until)| owned(key, version, until)));
            sources.push(Box::new(run));
        }
        sources.extend(self.in_memory(range));
        Ok(sources)
    }

    fn in_memory(&self, range: &KeyRange) -> impl Iterator<Item = Source<'_>> {
        self.memory.iter().map(|table| -> Source<'_> {
            let rows: Vec<_> = table.range(range).collect();
            let rows = rows
                .into_iter()
                .flat_map(|(key, versions)| versions.iter().map(move |version| (key, version)));
            let lent = |(key, version)| Ok((Cow::Borrowed(key), (Cow::Borrowed(version), Timestamp::MAX)));
            Box::new(rows.map(lent))
        })
    }
}

/// True if the file may have versions above a timestamp. Those that came of a merge have stamps of another shard.
pub(super) fn has_newer(picture: &dyn Picture, than: Timestamp) -> bool {
    let flushed = picture.head().state.as_ref();
    flushed.is_some_and(|state| state.highest_stamp > than.0 || state.taking.is_some())
}

/// True if a time to live in the file may end some day.
pub(super) fn has_ends(picture: &dyn Picture) -> bool {
    let tally = picture.head().tally.unwrap_or_default();
    tally.mortal > tally.tombstones
}

/// Skips the keys that have no visible version.
fn if_visible(
    mut see: impl FnMut(&Key, &[VersionUntil<'_>]) -> ControlFlow<()>,
) -> impl FnMut(&Key, &[VersionUntil<'_>]) -> ControlFlow<()> {
    move |key, versions| if versions.is_empty() { ControlFlow::Continue(()) } else { see(key, versions) }
}

/// Calls `see` with each key and its versions of all sources, as [`Frame::each_stored`] says.
fn merge(
    mut sources: Vec<Source<'_>>,
    watermark: Timestamp,
    mut see: impl FnMut(&Key, &[VersionUntil<'_>]) -> ControlFlow<()>,
) -> Result<(), EngineError> {
    let mut heap = BinaryHeap::new();
    for source in 0..sources.len() {
        advance(&mut sources, source, &mut heap)?;
    }
    let mut versions: Vec<VersionUntil<'_>> = Vec::new();
    while let Some(Reverse(Row { key, version, source })) = heap.pop() {
        versions.push(version);
        advance(&mut sources, source, &mut heap)?;
        if heap.peek().is_some_and(|next| next.0.key == key) {
            continue;
        }
        needed(&mut versions, watermark);
        if see(&key, &versions).is_break() {
            return Ok(());
        }
        versions.clear();
    }
    Ok(())
}

/// One version from one source.
struct Row<'a> {
    key: Cow<'a, Key>,
    version: VersionUntil<'a>,
    source: usize,
}

impl Ord for Row<'_> {
    fn cmp(&self, other: &Self) -> std::cmp::Ordering {
        (&self.key, self.source).cmp(&(&other.key, other.source))
    }
}

impl PartialOrd for Row<'_> {
    fn partial_cmp(&self, other: &Self) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl PartialEq for Row<'_> {
    fn eq(&self, other: &Self) -> bool {
        self.cmp(other).is_eq()
    }
}

impl Eq for Row<'_> {}

fn advance<'a>(
    sources: &mut [Source<'a>],
    source: usize,
    heap: &mut BinaryHeap<Reverse<Row<'a>>>,
) -> Result<(), EngineError> {
    if let Some((key, version)) = sources[source].next().transpose()? {
        heap.push(Reverse(Row { key, version, source }));
    }
    Ok(())
}

/// Leaves of a key's versions those that a read at or above the watermark can see, newest first.
fn needed(versions: &mut Vec<VersionUntil<'_>>, watermark: Timestamp) {
    versions.sort_unstable_by_key(|(version, _)| Reverse(version.stamp));
    // A row of a history run may have been replaced by something that is gone by now.
    versions.retain(|(version, until)| version.stamp > watermark || *until > watermark);
    // What was given away and has come back is among the history of before, too: sweeps leave that to the
    // watermark.
    versions.dedup_by_key(|(version, _)| version.stamp);
    let above = versions.partition_point(|(version, _)| version.stamp > watermark);
    let at = versions.get(above).is_some_and(|(version, _)| !Outline::of(version).is_void(watermark));
    versions.truncate(above + usize::from(at));
}
