//! A stack of memtables: one active table that receives writes, on top of frozen, immutable ones.
//!
//! Freezing a table takes constant time. A flush or a snapshot then reads the frozen table while writes
//! continue in a new one.
//!
//! For any key, the versions in a newer table are newer than those in an older table. The caller is
//! responsible for locking.

use std::sync::Arc;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::Version;
use nodenomad_net::fault::{Knob, knob};

use super::memtable::Memtable;

/// Maximum number of frozen tables, except that a flush can always freeze another. Every read may have to
/// search each of them. With a limit of 4, the seventh migration of a shard without a flush blocked all
/// writes for 0.35 s, while the rows written since the fourth were copied.
const FROZEN_MAX: usize = 8;
/// Number of keys sampled from a table to estimate how many of its keys are also in newer tables.
const SAMPLE_ROWS: usize = 64;

#[derive(Default)]
pub struct MemtableStack {
    pub active: Memtable,
    /// Newest first.
    frozen: Vec<Arc<Memtable>>,
    /// In the child of a split, until its file is complete: the parent's tables, newest first. They are older than all
    /// other tables, also hold the parent's keys, and do not count as this stack's memory.
    borrowed: Vec<Arc<Memtable>>,
}

impl MemtableStack {
    /// Creates the stack of a split's child on top of the parent's tables.
    pub fn borrowing(borrowed: Vec<Arc<Memtable>>) -> MemtableStack {
        MemtableStack { borrowed, ..MemtableStack::default() }
    }

    /// All tables, newest first.
    pub fn tables(&self) -> impl Iterator<Item = &Memtable> {
        self.own_tables().chain(self.borrowed.iter().map(|table| &**table))
    }

    fn own_tables(&self) -> impl Iterator<Item = &Memtable> {
        std::iter::once(&self.active).chain(self.frozen.iter().map(|table| &**table))
    }

    /// Memory used, in bytes, including overhead.
    pub fn bytes(&self) -> usize {
        self.own_tables().map(Memtable::bytes).sum()
    }

    /// The number of keys. A key counts once for each table that has it.
    pub fn rows(&self) -> usize {
        self.own_tables().map(Memtable::rows).sum()
    }

    /// The number of versions that were written to these tables.
    pub fn writes(&self) -> u64 {
        self.own_tables().map(Memtable::writes).sum()
    }

    /// Estimates the number of live keys and the bytes of keys and their newest values, counting each key
    /// once. Keys outside `own` do not count.
    pub fn live(&self, own: Option<&KeyRange>) -> (u64, u64) {
        let tables: Vec<&Memtable> = self.tables().collect();
        let (mut keys, mut bytes) = (0, 0);
        for (n, table) in tables.iter().enumerate() {
            let is_newest = |key: &&Key| {
                own.is_none_or(|own| own.contains(key))
                    && !tables[..n].iter().any(|newer| newer.get(key).is_some())
            };
            let sampled = table.sample(SAMPLE_ROWS).count().max(1) as u64;
            let newest = table.sample(SAMPLE_ROWS).filter(is_newest).count() as u64;
            keys += table.live_rows() * newest / sampled;
            bytes += table.live_bytes() * newest / sampled;
        }
        (keys, bytes)
    }

    /// The newest version of `key`, or the newest one at or below `at`.
    pub fn get(&self, key: &Key, at: Option<Timestamp>) -> Option<&Version> {
        self.tables().find_map(|table| table.get(key)?.version_at(at))
    }

    /// Freezes the active table. Returns all tables, newest first.
    pub fn freeze(&mut self) -> Vec<Arc<Memtable>> {
        if self.active.rows() > 0 {
            self.frozen.insert(0, Arc::new(std::mem::take(&mut self.active)));
        }
        self.frozen.iter().chain(&self.borrowed).cloned().collect()
    }

    /// Returns immutable tables with the current contents, newest first. If many snapshots were taken without
    /// a flush, this has to clone the active table.
    pub fn snapshot(&mut self) -> Vec<Arc<Memtable>> {
        if self.frozen.len() < knob(Knob::FrozenMemtables, FROZEN_MAX) {
            return self.freeze();
        }
        let active = Arc::new(self.active.clone());
        std::iter::once(active).chain(self.frozen.iter().chain(&self.borrowed).cloned()).collect()
    }

    /// Removes frozen tables from the stack. Their rows are not freed here, because the caller still
    /// references them.
    pub fn remove(&mut self, tables: &[Arc<Memtable>]) {
        let stays = |held: &Arc<Memtable>| !tables.iter().any(|table| Arc::ptr_eq(table, held));
        self.frozen.retain(stays);
        self.borrowed.retain(stays);
    }
}

#[cfg(test)]
mod tests {
    use nodenomad_model::data::row::RowKind;

    use super::*;

    fn write(stack: &mut MemtableStack, key: &str, stamp: u64) {
        let version = Version {
            stamp: Timestamp(stamp),
            value: Some("v".into()),
            expires_at: None,
            kind: RowKind::Value,
        };
        stack.active.write(&mut vec![(Key::from_name(key.as_bytes()).unwrap(), version)], Timestamp::ZERO);
    }

    fn stamp(stack: &MemtableStack, key: &str, at: Option<u64>) -> Option<u64> {
        let version = stack.get(&Key::from_name(key.as_bytes()).unwrap(), at.map(Timestamp));
        version.map(|version| version.stamp.0)
    }

    #[test]
    fn reads_find_the_newest_version_across_frozen_tables() {
        let mut stack = MemtableStack::default();
        assert!(stack.freeze().is_empty(), "the stack is empty");
        write(&mut stack, "a", 1);
        write(&mut stack, "b", 2);
        let first = stack.snapshot();
        write(&mut stack, "a", 3);
        assert_eq!((stamp(&stack, "a", None), stamp(&stack, "a", Some(2))), (Some(3), Some(1)));
        assert_eq!((first.len(), first[0].rows()), (1, 2), "a snapshot does not change");
        assert_eq!((stack.freeze().len(), stack.rows()), (2, 3));
        assert_eq!(stack.live(None).0, 2, "each key counts once");
        write(&mut stack, "c", 4);
        stack.remove(&first);
        assert_eq!(
            (stamp(&stack, "a", None), stamp(&stack, "b", None), stamp(&stack, "c", None)),
            (Some(3), None, Some(4))
        );
    }

    #[test]
    fn borrowed_tables_are_read_but_not_counted_as_memory() {
        let mut parent = MemtableStack::default();
        write(&mut parent, "a", 1);
        write(&mut parent, "b", 2);
        let borrowed = parent.freeze();
        let mut child = MemtableStack::borrowing(borrowed.clone());
        let own = KeyRange::new(Key::from_name(b"b").unwrap(), None);
        assert_eq!((child.bytes(), child.rows(), child.live(Some(&own)).0), (0, 0, 1));
        write(&mut child, "b", 3);
        assert_eq!((stamp(&child, "b", None), stamp(&child, "b", Some(2))), (Some(3), Some(2)));
        assert_eq!(child.snapshot().len(), 2);
        child.remove(&borrowed);
        assert_eq!((stamp(&child, "b", None), stamp(&child, "b", Some(2))), (Some(3), None));
    }

    #[test]
    fn many_snapshots_do_not_create_many_tables() {
        let mut stack = MemtableStack::default();
        for stamp in 1..=100 {
            write(&mut stack, "a", stamp);
            let snapshot = stack.snapshot();
            assert_eq!(snapshot[0].get(&Key::from_name(b"a").unwrap()).unwrap().newest().stamp.0, stamp);
            assert!(stack.tables().count() <= FROZEN_MAX + 1);
        }
    }
}
