//! A merged view of a file snapshot and a memtable, which reads as if the memtable had been flushed.
//!
//! Rows are returned in the order of the file's tables, so that a new file can be written from them
//! sequentially. This module only reads.

use std::cmp::Ordering;

use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::time::Timestamp;

use crate::engine::{EngineError, HistoryScan, ReadSnapshot, RowScan};
use crate::memtable::Memtable;
use crate::record::VersionHeader;
use crate::version_chain::VersionChain;

/// A file snapshot and a memtable from the same moment.
#[derive(Clone, Copy)]
pub struct MemtableOverlay<'a> {
    pub file: &'a dyn ReadSnapshot,
    pub memtable: &'a Memtable,
    pub range: &'a KeyRange,
    /// The shard's watermark at that moment.
    pub watermark: Timestamp,
}

/// Counts the keys in the memtable, and how many of them are not in the file.
#[derive(Default)]
pub struct KeyOverlap {
    pub keys: u64,
    pub new_keys: u64,
}

impl<'a> MemtableOverlay<'a> {
    /// Returns the newest versions, except tombstones and expired versions that the watermark has made
    /// obsolete. Counts the memtable's keys in `overlap`.
    pub fn newest(self, overlap: &'a mut KeyOverlap) -> Result<RowScan<'a>, EngineError> {
        let mut file = self.file.scan(self.range, false)?.peekable();
        let mut memtable = self.memtable.range(self.range).peekable();
        let merged = std::iter::from_fn(move || {
            let order = match (file.peek(), memtable.peek()) {
                (Some(Ok((stored, _))), Some((in_memory, _))) => stored.cmp(in_memory),
                (Some(_), _) => Ordering::Less,
                (None, _) => Ordering::Greater,
            };
            let stored = if order.is_le() { file.next() } else { None };
            let in_memory = if order.is_ge() { memtable.next() } else { None };
            if in_memory.is_some() {
                overlap.keys += 1;
                overlap.new_keys += u64::from(stored.is_none());
            }
            in_memory.map(|(key, versions)| Ok((key.clone(), versions.newest().clone()))).or(stored)
        });
        Ok(Box::new(merged.filter(move |row| match row {
            Ok((_, version)) => !VersionHeader::of(version).is_obsolete(self.watermark),
            Err(_) => true,
        })))
    }

    /// Returns the versions, from the file or the memtable, that the memtable's versions replaced and that a
    /// read at or above the watermark can still see.
    pub fn replaced(self) -> HistoryScan<'a> {
        Box::new(
            self.memtable.range(self.range).flat_map(move |(key, versions)| self.replaced_of(key, versions)),
        )
    }

    fn replaced_of(self, key: &Key, versions: &VersionChain) -> Vec<<HistoryScan<'a> as Iterator>::Item> {
        let mut replaced = Vec::new();
        let mut until = versions.newest().stamp;
        for version in versions.iter().skip(1) {
            if until <= self.watermark {
                return replaced;
            }
            replaced.push(Ok((key.clone(), version.clone(), until)));
            until = version.stamp;
        }
        if until <= self.watermark {
            return replaced;
        }
        match self.file.get(key, None) {
            Ok(None) => {}
            Ok(Some(stored)) => {
                assert!(stored.stamp < until, "versions of a key are older in the file than in memory");
                replaced.push(Ok((key.clone(), stored, until)));
            }
            Err(error) => replaced.push(Err(error)),
        }
        replaced
    }
}
