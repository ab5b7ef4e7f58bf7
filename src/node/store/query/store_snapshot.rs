//! A point-in-time snapshot of a whole store (memtables and file), which is read with a [`VersionCursor`].
//!
//! Entries applied later, flushes and compactions do not affect a snapshot.

use std::borrow::Cow;
use std::sync::Arc;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::wire;

use super::version_cursor::{VersionCursor, VersionSource, memtable_versions};
use crate::engine::{EngineError, RowScan};
use crate::error::StoreError;
use crate::handle::{Applier, Shared, Store};
use crate::lsm::snapshot::RunSnapshot;
use crate::memory::memtable::Memtable;

/// The complete contents of a store at one moment.
pub(crate) struct StoreSnapshot {
    pub applied: wire::LogId,
    pub state: wire::ShardState,
    pub range: Option<KeyRange>,
    /// Newest first.
    memory: Vec<Arc<Memtable>>,
    file: RunSnapshot,
}

impl Store {
    pub(crate) fn snapshot(&self) -> Result<StoreSnapshot, StoreError> {
        let applier = self.shared.applier.lock();
        self.shared.check_usable()?;
        let nothing_applied = || StoreError::Mismatch("no log entry has been applied yet".into());
        Ok(self.shared.snapshot(&applier, applier.applied.ok_or_else(nothing_applied)?))
    }
}

impl Shared {
    /// Takes a snapshot of the published state, whose last entry is `applied`.
    pub(crate) fn snapshot(&self, applier: &Applier, applied: wire::LogId) -> StoreSnapshot {
        let (state, range) = (applier.state.to_wire(), applier.state.range.clone());
        let mut view = self.view.write();
        StoreSnapshot { applied, state, range, memory: view.memory.snapshot(), file: view.snapshot.clone() }
    }
}

impl StoreSnapshot {
    /// A snapshot of only the rows in `file`, without any replicated state.
    pub fn of_runs(file: RunSnapshot) -> StoreSnapshot {
        let (applied, state) = Default::default();
        StoreSnapshot { applied, state, range: None, memory: Vec::new(), file }
    }

    /// The versions in `range` that a read at or above `watermark` can see.
    pub fn cursor(&self, range: &KeyRange, watermark: Timestamp) -> Result<VersionCursor<'_>, EngineError> {
        self.cursor_over(Some(self.file.versions_lazy(range, None)), range, watermark)
    }

    /// Like [`StoreSnapshot::cursor`], for a caller that needs only the changes after `after`. Skips the parts of the
    /// file that cannot contain any.
    pub fn change_cursor(
        &self,
        range: &KeyRange,
        after: Timestamp,
    ) -> Result<VersionCursor<'_>, EngineError> {
        let has_changes = has_newer(&self.file, after) || has_expiries(&self.file);
        let stored = has_changes.then(|| self.file.versions_lazy(range, Some(after)));
        self.cursor_over(stored, range, after)
    }

    fn cursor_over<'a>(
        &'a self,
        stored: Option<RowScan<'a>>,
        range: &KeyRange,
        watermark: Timestamp,
    ) -> Result<VersionCursor<'a>, EngineError> {
        let mut sources: Vec<VersionSource<'a>> = Vec::new();
        if let Some(rows) = stored {
            // A version is discarded only with all older ones, so the next newer version says when it was replaced.
            sources.push(Box::new(
                rows.map(|row| row.map(|(key, version)| (Cow::Owned(key), version, Timestamp::MAX))),
            ));
        }
        sources.extend(self.memory.iter().map(|table| memtable_versions(table, range)));
        VersionCursor::new(sources, watermark)
    }
}

/// Returns true if the file may have versions above `than`. Rows ingested for a merge carry another shard's
/// timestamps, so they always count.
pub(crate) fn has_newer(file: &RunSnapshot, than: Timestamp) -> bool {
    file.header().stamp_bound() > than
}

/// Returns true if any newest version in the file has a TTL.
pub(crate) fn has_expiries(file: &RunSnapshot) -> bool {
    let stats = file.header().tally.unwrap_or_default();
    stats.mortal > stats.tombstones
}
