//! Predicts what a migration does to unique fields, from the rows in key order. This module does no I/O.
//!
//! Two results must not share a value. A result can take the value that a later row gives up, as in `p = p + 1`, but
//! only if both rows change in one transaction. Such rows and all rows between them form a *group*.
//!
//! Memory is bounded: if the values do not fit, the largest are left to a further pass over the rows.

use std::collections::BTreeMap;

use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_schema::{StoredSchema, Violation};

use super::check::entries_of;
use super::rewrite::Migration;
use crate::data::range::StoredRow;

/// Maximum number of rows that a migration changes together because they exchange unique values.
#[doc(hidden)]
pub const GROUP_ROWS_MAX: u64 = 5_000;
/// Maximum size of these rows, in bytes.
#[doc(hidden)]
pub const GROUP_MAX_BYTES: usize = 32 << 20;
/// Maximum number of groups in one migration.
#[doc(hidden)]
pub const GROUPS_MAX: usize = 100_000;
/// Maximum size of the values that one pass remembers.
const PASS_MAX_BYTES: usize = 128 << 20;

/// A row, with the number and the size of the rows up to it.
#[derive(Clone)]
struct Position {
    key: Key,
    rows: u64,
    bytes: usize,
}

/// Disjoint runs of rows that must each change in one transaction, by their first keys.
#[derive(Default)]
pub(super) struct Groups(BTreeMap<Key, (Position, Position)>);

/// The state of the passes over the rows.
pub(super) struct UniqueValues<'a> {
    stored: &'a StoredSchema,
    /// The unique indexes that are not built yet, or whose fields the migration sets.
    indexes: Vec<u64>,
    /// The index entries that this pass checks.
    pass: KeyRange,
    /// The entries of the results so far, each with its row if the migration gives the entry to that row.
    taken: BTreeMap<Key, Option<Position>>,
    taken_bytes: usize,
    max_bytes: usize,
    rows: u64,
    bytes: usize,
    pub groups: Groups,
}

impl Groups {
    /// If a transaction that ends before `next` would divide a group, returns the first key after that group.
    pub fn end_of(&self, next: &Key) -> Option<Key> {
        let (_, (_, last)) = self.0.range(..next).next_back()?;
        (last.key >= *next).then(|| last.key.successor())
    }

    /// Adds a run of rows, and merges it with the groups that it overlaps. Returns false if a limit is exceeded.
    fn add(&mut self, mut first: Position, mut last: Position) -> bool {
        while let Some((_, group)) = self.0.range(..=&last.key).next_back()
            && group.1.key >= first.key
        {
            let (start, end) = group.clone();
            self.0.remove(&start.key);
            first = if start.key < first.key { start } else { first };
            last = if end.key > last.key { end } else { last };
        }
        let fits = last.rows.saturating_sub(first.rows) < GROUP_ROWS_MAX
            && last.bytes.saturating_sub(first.bytes) <= GROUP_MAX_BYTES
            && self.0.len() < GROUPS_MAX;
        if fits {
            self.0.insert(first.key.clone(), (first, last));
        }
        fits
    }
}

impl<'a> UniqueValues<'a> {
    pub fn new(stored: &'a StoredSchema, migration: &Migration) -> Self {
        let unique = stored.maintained().filter(|index| index.unique);
        let affected = unique.filter(|index| {
            let definition = stored.maintained_as(index);
            let mut columns = definition.iter().flat_map(|it| &it.columns);
            index.ready_at == 0 || columns.any(|column| migration.sets(&column.path[0]))
        });
        UniqueValues {
            stored,
            indexes: affected.map(|index| index.id).collect(),
            pass: KeyRange::new(Key::FIRST, None),
            taken: BTreeMap::new(),
            taken_bytes: 0,
            max_bytes: PASS_MAX_BYTES,
            rows: 0,
            bytes: 0,
            groups: Groups::default(),
        }
    }

    /// Adds the next row, before and after the migration.
    pub fn add(&mut self, before: &StoredRow, after: &StoredRow) -> Result<(), String> {
        if self.indexes.is_empty() {
            return Ok(());
        }
        self.rows += 1;
        self.bytes += after.bytes();
        // The key is copied, because it would keep its whole page in memory.
        let here = Position { key: after.key.sibling(after.key.name()), rows: self.rows, bytes: self.bytes };
        let [old, new] = [before, after].map(|row| {
            let mut entries = entries_of(self.stored, row);
            entries.retain(|(index, entry)| self.indexes.contains(&index.id) && self.pass.contains(entry));
            entries
        });
        let mut problem = None;
        for (index, entry) in old.iter().filter(|it| it.0.ready_at != 0 && !new.contains(it)) {
            if let Some(Some(taker)) = self.taken.get(entry)
                && !self.groups.add(taker.clone(), here.clone())
            {
                let text = "is unique, and too many rows take each other's values; first migrate them to unused values";
                problem = Some(Violation::new(text).inside(&index.field));
            }
        }
        for added @ (index, entry) in &new {
            let taker = (!old.contains(added)).then(|| here.clone());
            match self.taken.get(entry) {
                // The index kept these rows distinct, so a client has moved the value between two pages.
                Some(None) if taker.is_none() && index.ready_at != 0 => {}
                Some(_) => {
                    let text = "must be unique, but an earlier key would have the same value";
                    problem = Some(Violation::new(text).inside(&index.field));
                }
                None => {
                    self.taken_bytes += size(entry, &taker);
                    self.taken.insert(entry.clone(), taker);
                }
            }
        }
        while self.taken_bytes > self.max_bytes
            && let Some((entry, taker)) = self.taken.pop_last()
        {
            self.taken_bytes -= size(&entry, &taker);
            self.pass.end = Some(entry);
        }
        problem.map_or(Ok(()), |violation| Err(violation.to_string()))
    }

    /// Returns true if values are left, for which all rows must be added again.
    pub fn start_next_pass(&mut self) -> bool {
        let Some(start) = self.pass.end.take() else { return false };
        self.pass.start = start;
        self.taken.clear();
        self.taken_bytes = 0;
        self.rows = 0;
        self.bytes = 0;
        true
    }
}

fn size(entry: &Key, taker: &Option<Position>) -> usize {
    let taker_bytes = taker.as_ref().map_or(0, |taker| taker.key.as_bytes().len());
    size_of::<(Key, Option<Position>)>() + entry.as_bytes().len() + taker_bytes
}

#[cfg(test)]
mod tests {
    use nodenomad_model::clock::time::Timestamp;
    use nodenomad_model::data::row::RowKind;
    use nodenomad_schema::Schema;

    use super::*;

    fn key(n: u64) -> Key {
        Key::from_name(format!("/{n:05}").as_bytes()).unwrap()
    }

    /// Row `n` has the value `n` before the migration. Returns the first and the last row of each group.
    fn predict(rows: u64, max_bytes: usize, result: impl Fn(u64) -> u64) -> Result<Vec<(Key, Key)>, String> {
        let text =
            r#"{"title": "t", "x-prefix": "/", "properties": {"p": {"type": "integer", "x-unique": true}}}"#;
        let mut stored = StoredSchema::successor(None, Schema::parse(text).unwrap(), text, 1);
        stored.record.indexes[0].ready_at = 1;
        let row = |n, p| {
            let value = Some(format!(r#"{{"p":{p}}}"#).into());
            StoredRow { key: key(n), value, stamp: Timestamp(1), expires_at_ms: None, kind: RowKind::Value }
        };
        let migration = Migration::default().set("p = 0").unwrap();
        let mut values = UniqueValues { max_bytes, ..UniqueValues::new(&stored, &migration) };
        loop {
            (1..=rows).try_for_each(|n| values.add(&row(n, n), &row(n, result(n))))?;
            if !values.start_next_pass() {
                return Ok(values
                    .groups
                    .0
                    .into_values()
                    .map(|(first, last)| (first.key, last.key))
                    .collect());
            }
        }
    }

    #[test]
    fn any_number_of_passes_finds_the_same_duplicates_and_groups() {
        for max_bytes in [PASS_MAX_BYTES, 1000] {
            assert_eq!(predict(40, max_bytes, |n| n - 1), Ok(vec![]));
            assert_eq!(predict(40, max_bytes, |n| n + 1), Ok(vec![(key(1), key(40))]));
            let swaps = predict(40, max_bytes, |n| match n {
                3 | 9 => 12 - n,
                8 | 12 => 20 - n,
                30 | 31 => 61 - n,
                _ => n,
            });
            assert_eq!(swaps, Ok(vec![(key(3), key(12)), (key(30), key(31))]));
            for (row, value) in [(1, 40), (40, 39)] {
                let duplicate = predict(40, max_bytes, |n| if n == row { value } else { n });
                assert!(duplicate.unwrap_err().contains("must be unique"));
            }
        }
    }

    #[test]
    fn a_group_is_bounded() {
        assert!(predict(GROUP_ROWS_MAX, PASS_MAX_BYTES, |n| n + 1).is_ok());
        assert!(
            predict(GROUP_ROWS_MAX + 1, PASS_MAX_BYTES, |n| n + 1).unwrap_err().contains("too many rows")
        );
    }
}
