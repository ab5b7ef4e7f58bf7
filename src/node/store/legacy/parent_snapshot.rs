//! The snapshot with which the child of a split reads its parent's B-tree file until it has a file of its own.
//!
//! The snapshot also returns the parent's keys. The store hides them, like any rows outside a shard's bounds.

use std::sync::Arc;

use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::row::Version;
use nodenomad_model::time::Timestamp;

use crate::engine::{EngineError, FrozenState, HistoryScan, ReadSnapshot, RowScan};
use crate::record::{FileHeader, TableStats};

pub struct ParentSnapshot {
    parent: Arc<dyn ReadSnapshot>,
    header: FileHeader,
}

impl ParentSnapshot {
    /// `child` is the child's state at the split. The statistics assume that the child gets half of the rows.
    pub fn new(parent: Arc<dyn ReadSnapshot>, child: &FrozenState) -> ParentSnapshot {
        let all = parent.header().tally.unwrap_or_default();
        let tombstones = all.tombstones / 2;
        let mortal = tombstones + (all.mortal - all.tombstones);
        let tally = TableStats { rows: all.rows / 2, tombstones, mortal, bytes: all.bytes / 2, ..all };
        let header = child.header(FileHeader { tally: Some(tally), ..FileHeader::default() });
        ParentSnapshot { parent, header }
    }
}

impl ReadSnapshot for ParentSnapshot {
    fn header(&self) -> &FileHeader {
        &self.header
    }

    fn get(&self, key: &Key, at: Option<Timestamp>) -> Result<Option<Version>, EngineError> {
        self.parent.get(key, at)
    }

    fn scan<'a>(&'a self, range: &KeyRange, reverse: bool) -> Result<RowScan<'a>, EngineError> {
        self.parent.scan(range, reverse)
    }

    fn changed_since(&self, range: &KeyRange, since: Timestamp) -> Result<Option<Key>, EngineError> {
        self.parent.changed_since(range, since)
    }

    fn versions<'a>(
        &'a self,
        range: &KeyRange,
        changed_after: Option<Timestamp>,
    ) -> Result<Vec<HistoryScan<'a>>, EngineError> {
        self.parent.versions(range, changed_after)
    }
}
