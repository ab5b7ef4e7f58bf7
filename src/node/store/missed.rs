//! What flushes have written while a copy for a split was being made: it lacks that.
//!
//! Promises: holds the rows of the copy's keys only, and only what is newer than the copy. Bounds nothing;
//! who adds does.

use std::sync::Arc;

use nodenomad_model::key::KeyRange;
use nodenomad_model::time::Timestamp;

use super::engine::Frozen;
use super::memtable::Memtable;

/// One flush after the other.
pub struct Missed {
    range: KeyRange,
    since: Timestamp,
    tables: Vec<MissedTable>,
}

/// What one flush has written, and the highest stamp then.
pub type MissedTable = (Arc<Memtable>, Timestamp);

impl Missed {
    /// Of a copy of these keys that has all versions up to this one.
    pub fn new(range: &KeyRange, since: Timestamp) -> Missed {
        Missed { range: range.clone(), since, tables: Vec::new() }
    }

    /// Notes what a flush has written.
    pub fn add(&mut self, frozen: &Frozen) {
        self.tables.push((Arc::new(frozen.newer(self.since, &self.range)), frozen.upto()));
    }

    /// Memory that all of it takes.
    pub fn bytes(&self) -> usize {
        self.tables.iter().map(|(table, _)| table.bytes()).sum()
    }

    /// All of it, for the copy, which gets everything else up to `upto` as well.
    pub fn take(&mut self, upto: Timestamp) -> Vec<MissedTable> {
        self.since = upto;
        std::mem::take(&mut self.tables)
    }
}
