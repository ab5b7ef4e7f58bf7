//! An in-memory sort that keeps only the rows that a `LIMIT` can still return (top-N).

use std::cmp::Ordering;

use nodenomad_query::Value;

use super::select::Direction;

/// Rows are pruned when this many more than the needed ones have been added, or twice the needed ones.
const PRUNE_SLACK: usize = 1024;

/// Rows that are equal in all sort keys are ordered by their last value.
pub(super) struct Sorter {
    keys: Vec<(usize, Direction)>,
    needed: usize,
    rows: Vec<Vec<Value>>,
    bytes: usize,
    /// Whether the first `needed` rows are sorted, so that the last of them bounds the result.
    is_pruned: bool,
}

pub(super) fn row_size(row: &[Value]) -> usize {
    size_of::<Vec<Value>>() + row.iter().map(Value::size).sum::<usize>()
}

fn compare(keys: &[(usize, Direction)], a: &[Value], b: &[Value]) -> Ordering {
    let mut orders = keys.iter().map(|(position, direction)| {
        let (a, b) = (&a[*position], &b[*position]);
        let is_reversed =
            if a.is_null() || b.is_null() { !direction.nulls_first } else { direction.descending };
        if is_reversed { b.cmp(a) } else { a.cmp(b) }
    });
    orders.find(|order| order.is_ne()).unwrap_or_else(|| a.last().cmp(&b.last()))
}

impl Sorter {
    pub(super) fn new(keys: Vec<(usize, Direction)>, needed: Option<u64>) -> Sorter {
        let needed = needed.and_then(|needed| usize::try_from(needed).ok()).unwrap_or(usize::MAX);
        Sorter { keys, needed, rows: Vec::new(), bytes: 0, is_pruned: false }
    }

    pub(super) fn add(&mut self, row: Vec<Value>) {
        let last_needed = self.rows.get(self.needed.wrapping_sub(1)).filter(|_| self.is_pruned);
        if last_needed.is_some_and(|last| compare(&self.keys, &row, last).is_ge()) {
            return;
        }
        self.bytes += row_size(&row);
        self.rows.push(row);
        if self.rows.len() >= self.needed.saturating_add(self.needed.max(PRUNE_SLACK)) {
            self.prune();
        }
    }

    /// Returns whether the rows that are still needed fit in `limit` bytes.
    pub(super) fn fits(&mut self, limit: usize) -> bool {
        if self.bytes > limit && self.rows.len() > self.needed {
            self.prune();
        }
        self.bytes <= limit
    }

    pub(super) fn clear(&mut self) {
        self.rows.clear();
        self.bytes = 0;
        self.is_pruned = false;
    }

    pub(super) fn size(&self) -> usize {
        self.bytes
    }

    fn prune(&mut self) {
        self.rows.sort_by(|a, b| compare(&self.keys, a, b));
        self.rows.truncate(self.needed);
        self.bytes = self.rows.iter().map(|row| row_size(row)).sum();
        self.is_pruned = true;
    }

    pub(super) fn finish(mut self) -> Vec<Vec<Value>> {
        self.prune();
        self.rows
    }
}
