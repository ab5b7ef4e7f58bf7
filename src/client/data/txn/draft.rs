//! The read set and write buffer of a transaction that has not committed yet.
//!
//! The read set contains exactly what was read from the cluster. Reads see the transaction's own writes. Both
//! the read set and the write buffer have size limits. This module performs no I/O.

use std::collections::BTreeMap;

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::shard::txn::ABSENT_KEYS_MAX;
use nodenomad_model::wire::operation::Change;
use nodenomad_model::wire::{Increment, Operation, Put, ReadSetEntry, Span, Transaction, read_set_entry};

use super::{TRANSACTION_KEYS_MAX, TRANSACTION_MAX_BYTES};
use crate::data::range::{RangeQuery, Row};
use crate::error::Cause;
use crate::kv::Value;

/// The read set and buffered writes of a transaction. A draft can be saved, for example in a file, and
/// resumed later with [`Client::resume`](crate::Client::resume).
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Draft {
    /// The snapshot timestamp, or zero if nothing has been read.
    pub(super) at: Timestamp,
    read_keys: BTreeMap<Key, ReadDependency>,
    /// The ranges in the read set, by start and end key, each with the earliest expiry time of its rows.
    spans: BTreeMap<(Key, Option<Key>), u64>,
    changes: BTreeMap<Key, Change>,
    /// The key of the first addition. It becomes the primary key, which takes no lock.
    first_added: Option<Key>,
    /// The writes that commit at lower timestamps than `changes`; see [`nodenomad_model::shard::layers`].
    earlier_layers: Vec<Operation>,
    /// Size of the buffered keys and values, in bytes.
    bytes: usize,
    /// Number of rows that range scans have returned.
    rows: usize,
    /// Number of absent keys in the read set that do not count towards [`TRANSACTION_KEYS_MAX`].
    exempt_keys: usize,
    /// Whether the puts may go to a prefix that is full.
    pub(super) is_removal: bool,
}

/// A key's entry in the read set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ReadDependency {
    /// Whether the transaction depends only on the key's existence, and not on its value.
    exists_only: bool,
    /// When the key expires, in milliseconds since 1970, or 0 if it does not expire.
    ends_at_ms: u64,
}

/// A buffered write of an uncommitted transaction, for display.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum PlannedWrite {
    /// Sets the value of a key.
    Put {
        /// The key to write.
        key: Bytes,
        /// The new value.
        value: Bytes,
    },
    /// Deletes a key.
    Delete {
        /// The key to delete.
        key: Bytes,
    },
    /// Adds to the decimal integer that a key holds.
    Incr {
        /// The key that holds the integer.
        key: Bytes,
        /// The amount to add, which may be negative.
        by: i64,
    },
}

impl Draft {
    /// Creates an empty transaction that reads at this timestamp.
    pub fn at(at: Timestamp) -> Draft {
        Draft { at, ..Draft::default() }
    }

    /// The snapshot timestamp, or `None` if nothing has been read.
    pub fn snapshot(&self) -> Option<Timestamp> {
        Some(self.at).filter(|at| *at != Timestamp::ZERO)
    }

    /// The number of keys and ranges in the read set.
    pub fn reads(&self) -> usize {
        self.read_keys.len() + self.spans.len()
    }

    /// The keys in the read set, without their keyspace prefix.
    pub fn keys_read(&self) -> impl Iterator<Item = Bytes> {
        self.read_keys.keys().map(Key::to_name)
    }

    /// The buffered writes, in key order.
    pub fn changes(&self) -> impl Iterator<Item = PlannedWrite> {
        self.changes.iter().map(|(key, change)| {
            let key = key.to_name();
            match change {
                Change::Put(put) => PlannedWrite::Put { key, value: put.value.clone() },
                Change::Increment(add) => PlannedWrite::Incr { key, by: add.by },
                _ => PlannedWrite::Delete { key },
            }
        })
    }

    /// Whether the transaction has no writes.
    pub fn is_read_only(&self) -> bool {
        self.changes.is_empty()
    }

    /// A key of the read set, or the start of one of its ranges.
    pub(super) fn first_read(&self) -> Option<&Key> {
        self.read_keys.keys().next().or_else(|| self.spans.keys().next().map(|(start, _)| start))
    }

    pub(super) fn change(&self, key: &Key) -> Option<&Change> {
        self.changes.get(key)
    }

    pub(super) fn put(&mut self, key: Key, change: Change) -> Result<(), Cause> {
        let value_size = |change: &Change| match change {
            Change::Put(put) => put.value.len(),
            _ => 0,
        };
        let old = self.changes.get(&key).map_or(0, |old| value_size(old) + key.as_bytes().len());
        let bytes = self.bytes - old + value_size(&change) + key.as_bytes().len();
        if bytes > TRANSACTION_MAX_BYTES {
            return Err(Cause::TransactionBytes { max: TRANSACTION_MAX_BYTES });
        }
        self.changes.insert(key, change);
        self.bytes = bytes;
        self.check_keys()
    }

    /// Combines an increment with the write that is already buffered for the key.
    pub(super) fn increment(&mut self, key: Key, increment: Increment) -> Result<(), Cause> {
        let change = add(&key, self.change(&key), increment)?;
        self.put(key, change)
    }

    /// Like [`Draft::increment`], for a key that the transaction has not read.
    pub(super) fn add(&mut self, key: Key, increment: Increment) -> Result<(), Cause> {
        self.increment(key.clone(), increment)?;
        self.first_added.get_or_insert(key);
        Ok(())
    }

    /// Buffers a put that keeps the expiry time which the key has after the transaction's earlier writes.
    pub(super) fn put_keeping_expiry(&mut self, key: Key, put: Put) -> Result<(), Cause> {
        let put = match self.change(&key) {
            Some(Change::Put(earlier)) => Put { value: put.value, kind: put.kind, ..earlier.clone() },
            Some(Change::Delete(_)) => put,
            _ => Put { keeps_expiry: true, ..put },
        };
        self.put(key, Change::Put(put))
    }

    /// Applies the buffered write of a key to its value in the snapshot.
    pub(super) fn overlay_value(&self, key: &Key, stored: Option<Value>) -> Result<Option<Value>, Cause> {
        let Some(change) = self.change(key) else { return Ok(stored) };
        let row = |it: Value| Row {
            key: key.to_name(),
            value: it.value,
            stamp: it.stamp,
            expires_at_ms: it.expires_at_ms,
        };
        let own = apply_change(key, change, stored.map(row))?;
        Ok(own.map(|it| Value { value: it.value, stamp: it.stamp, expires_at_ms: it.expires_at_ms }))
    }

    /// Whether the buffered write of a key makes its stored value irrelevant.
    pub(super) fn overwrites(&self, key: &Key) -> bool {
        matches!(self.change(key), Some(Change::Put(_) | Change::Delete(_)))
    }

    pub(super) fn end_layer(&mut self) {
        for (key, change) in std::mem::take(&mut self.changes) {
            self.earlier_layers.push(Operation {
                key: key.to_bytes(),
                condition: None,
                change: Some(change),
            });
        }
    }

    /// Adds a key to the read set. With `exists_only`, the transaction depends only on the key's existence.
    pub(super) fn add_read_dependency(
        &mut self,
        key: Key,
        exists_only: bool,
        ends_at_ms: Option<u64>,
    ) -> Result<(), Cause> {
        let dependency = ReadDependency { exists_only, ends_at_ms: ends_at_ms.unwrap_or(0) };
        let merged = self.read_keys.entry(key).or_insert(dependency);
        merged.exists_only &= exists_only;
        if let Some(ends_at_ms) = ends_at_ms.filter(|ms| merged.ends_at_ms == 0 || *ms < merged.ends_at_ms) {
            merged.ends_at_ms = ends_at_ms;
        }
        self.check_keys()
    }

    pub(super) fn add_range_dependency(&mut self, range: KeyRange) -> Result<(), Cause> {
        self.spans.entry((range.start, range.end)).or_insert(0);
        self.check_keys()
    }

    /// Merges the buffered writes into the rows that the cluster returned, and adds the scanned range to the
    /// read set. `stored` must contain as many rows as [`Draft::rows_to_fetch`] returns, or all rows of the
    /// range.
    pub(super) fn overlay(&mut self, query: &RangeQuery, stored: Vec<Row>) -> Result<Vec<Row>, Cause> {
        self.count_rows(stored.len())?;
        let mut rows: BTreeMap<Key, Option<Row>> = BTreeMap::new();
        for row in stored {
            rows.insert(query.range.start.in_same_keyspace(&row.key)?, Some(row));
        }
        let ends: Vec<(Key, u64)> =
            rows.iter().filter_map(|(key, row)| Some((key.clone(), row.as_ref()?.expires_at_ms?))).collect();
        for (key, _) in self.changes.range(query.range.start.clone()..) {
            if !query.range.contains(key) {
                break;
            }
            rows.entry(key.clone()).or_insert(None);
        }
        let limit = query.limit.map_or(usize::MAX, |limit| usize::try_from(limit).unwrap_or(usize::MAX));
        let mut shown: Vec<(Key, Row)> = Vec::new();
        // A row beyond the limit may not have been fetched, so its addition must not be evaluated.
        while shown.len() < limit {
            let next = if query.reverse { rows.pop_last() } else { rows.pop_first() };
            let Some((key, found)) = next else { break };
            let row = match self.change(&key) {
                Some(change) => apply_change(&key, change, found)?,
                None => found,
            };
            shown.extend(row.map(|row| (key, row)));
        }
        let seen = match (shown.last(), query.reverse) {
            // Rows beyond the last returned row are not part of the read set.
            (Some((last, _)), false) if shown.len() >= limit => {
                KeyRange::new(query.range.start.clone(), Some(last.successor()))
            }
            (Some((last, _)), true) if shown.len() >= limit => {
                KeyRange::new(last.clone(), query.range.end.clone())
            }
            _ => query.range.clone(),
        };
        if limit > 0 && !seen.is_empty() {
            let ends = ends.into_iter().filter(|(key, _)| seen.contains(key)).map(|(_, at_ms)| at_ms);
            let ends_at_ms = ends.min().unwrap_or(0);
            self.spans.insert((seen.start, seen.end), ends_at_ms);
            self.check_keys()?;
        }
        Ok(shown.into_iter().map(|(_, row)| row).collect())
    }

    /// How many rows to fetch for a range scan: the limit, plus the rows that this transaction has deleted.
    pub(super) fn rows_to_fetch(&self, query: &RangeQuery) -> Option<u64> {
        let inside = self.changes.range(query.range.start.clone()..);
        let inside = inside.take_while(|(key, _)| query.range.contains(key));
        let deleted = inside.filter(|(_, change)| matches!(change, Change::Delete(_))).count() as u64;
        query.limit.map(|limit| if limit == 0 { 0 } else { limit.saturating_add(deleted) })
    }

    pub(super) fn exempt_absent_keys(&mut self, count: usize) {
        self.exempt_keys = ABSENT_KEYS_MAX.min(self.exempt_keys + count);
    }

    fn count_rows(&mut self, rows: usize) -> Result<(), Cause> {
        self.rows += rows;
        self.check_keys()
    }

    fn check_keys(&self) -> Result<(), Cause> {
        match self.read_keys.len() + self.spans.len() + self.changes.len() + self.rows
            > TRANSACTION_KEYS_MAX + self.exempt_keys
        {
            true => Err(Cause::TransactionKeys { max: TRANSACTION_KEYS_MAX }),
            false => Ok(()),
        }
    }

    /// Encodes the transaction for a commit request.
    #[doc(hidden)]
    pub fn to_wire(&self) -> Transaction {
        let keys = self.read_keys.iter().map(|(key, dependency)| ReadSetEntry {
            what: Some(read_set_entry::What::Key(key.to_bytes())),
            there: dependency.exists_only,
            ends_at_ms: dependency.ends_at_ms,
        });
        let spans = self.spans.iter().map(|((start, end), ends_at_ms)| {
            let end = end.as_ref().map(Key::to_bytes).unwrap_or_default();
            let what = Some(read_set_entry::What::Span(Span { start: start.to_bytes(), end }));
            ReadSetEntry { what, there: false, ends_at_ms: *ends_at_ms }
        });
        let primary = self.first_added.as_ref().filter(|_| self.earlier_layers.is_empty());
        let others = self.changes.iter().filter(|(key, _)| Some(*key) != primary);
        let last_layer =
            primary.and_then(|key| self.changes.get_key_value(key)).into_iter().chain(others).map(
                |(key, change)| Operation {
                    key: key.to_bytes(),
                    condition: None,
                    change: Some(change.clone()),
                },
            );
        let then = self.earlier_layers.iter().cloned().chain(last_layer).map(|mut operation| {
            if self.is_removal && matches!(operation.change, Some(Change::Put(_))) {
                operation.mark_as_removal();
            }
            operation
        });
        let layer_mark = (!self.earlier_layers.is_empty()).then(ReadSetEntry::default);
        Transaction {
            snapshot: self.at.0,
            relies_on: keys.chain(spans).chain(layer_mark).collect(),
            then: then.collect(),
            ..Transaction::default()
        }
    }

    /// The inverse of [`Draft::to_wire`].
    pub(super) fn from_wire(stored: Transaction) -> Result<Draft, Cause> {
        let mut draft = Draft::at(Timestamp(stored.snapshot));
        for dependency in stored.relies_on {
            match dependency.what {
                Some(read_set_entry::What::Key(key)) => {
                    let ends_at_ms = Some(dependency.ends_at_ms);
                    draft.add_read_dependency(Key::from_internal(key)?, dependency.there, ends_at_ms)?;
                }
                Some(read_set_entry::What::Span(span)) => {
                    let end = Some(span.end).filter(|end| !end.is_empty());
                    let end = end.map(Key::from_internal).transpose()?;
                    draft.spans.insert((Key::from_internal(span.start)?, end), dependency.ends_at_ms);
                }
                None => return Err(Cause::NoDraft),
            }
        }
        for operation in stored.then {
            let key = Key::from_internal(operation.key)?;
            match operation.change.ok_or(Cause::NoDraft)? {
                Change::Increment(increment) if !draft.read_keys.contains_key(&key) => {
                    draft.add(key, increment)?
                }
                change => draft.put(key, change)?,
            }
        }
        Ok(draft)
    }
}

/// Applies a buffered write to the row that the cluster returned.
fn apply_change(key: &Key, change: &Change, found: Option<Row>) -> Result<Option<Row>, Cause> {
    let own = |value| Row { key: key.to_name(), value, stamp: Timestamp::ZERO, expires_at_ms: None };
    Ok(match change {
        Change::Put(put) => Some(own(put.value.clone())),
        Change::Increment(add) => {
            let sum = bounded_sum(key, found.as_ref().map(|row| &row.value), add)?;
            let expires_at_ms = found.and_then(|row| row.expires_at_ms);
            Some(Row { expires_at_ms, ..own(Bytes::from(sum.to_string())) })
        }
        Change::Delete(_) => None,
        Change::Check(_) | Change::Get(_) => found,
    })
}

/// Adds `by` to the number in `value`. A missing value counts as 0.
pub(super) fn sum(key: &Key, value: Option<&Bytes>, by: i64) -> Result<i64, Cause> {
    let number = match value {
        None => Some(0),
        Some(value) => std::str::from_utf8(value).ok().and_then(|text| text.parse::<i64>().ok()),
    };
    let number = number.ok_or_else(|| Cause::NotANumber { key: key.to_name() })?;
    number.checked_add(by).ok_or_else(|| Cause::SumTooLarge { key: key.to_name() })
}

/// A transaction must not see a sum outside its bounds, or it could write that sum with a put.
fn bounded_sum(key: &Key, value: Option<&Bytes>, increment: &Increment) -> Result<i64, Cause> {
    let number = sum(key, value, increment.by)?;
    if increment.allows(number) { Ok(number) } else { Err(Cause::BoundExceeded { key: key.to_name() }) }
}

/// Returns the one write that has the effect of `before` and then `increment`.
fn add(key: &Key, before: Option<&Change>, increment: Increment) -> Result<Change, Cause> {
    let (put, old) = match before {
        Some(Change::Put(put)) => (put.clone(), Some(&put.value)),
        Some(Change::Delete(_)) => (Put::default(), None),
        Some(Change::Increment(earlier)) => {
            let both = earlier.followed_by(&increment).map(Change::Increment);
            return both.ok_or_else(|| Cause::SumTooLarge { key: key.to_name() });
        }
        _ => return Ok(Change::Increment(increment)),
    };
    let number = bounded_sum(key, old, &increment)?;
    Ok(Change::Put(Put { value: Bytes::from(number.to_string()), ..put }))
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_model::wire;
    use proptest::prelude::*;

    fn key(name: &str) -> Key {
        Key::from_name(name.as_bytes()).unwrap()
    }

    fn row(name: &str, value: &str) -> Row {
        let (key, value) = (Bytes::from(name.to_owned()), Bytes::from(value.to_owned()));
        Row { key, value, stamp: Timestamp(7), expires_at_ms: None }
    }

    fn query(start: &str, end: &str, limit: Option<u64>) -> RangeQuery {
        RangeQuery { limit, ..RangeQuery::new(KeyRange::new(key(start), Some(key(end)))) }
    }

    fn put(draft: &mut Draft, name: &str, value: &str) {
        let value = Bytes::from(value.to_owned());
        draft.put(key(name), Change::Put(Put { value, ttl_ms: 0, ..Default::default() })).unwrap();
    }

    fn shown(rows: &[Row]) -> String {
        let text = |row: &Row| format!("{}={}", row.key.escape_ascii(), row.value.escape_ascii());
        rows.iter().map(text).collect::<Vec<_>>().join(" ")
    }

    #[test]
    fn range_includes_own_writes_and_records_the_scanned_span() {
        let mut draft = Draft::at(Timestamp(9));
        put(&mut draft, "b", "own");
        draft.put(key("c"), Change::Delete(wire::Delete {})).unwrap();
        draft.put(key("d"), Change::Increment(Increment { by: 2, ..Default::default() })).unwrap();
        let stored = || vec![row("a", "1"), row("c", "3"), row("d", "4")];
        let two = query("a", "z", Some(2));
        assert_eq!(draft.rows_to_fetch(&two), Some(3));
        assert_eq!(shown(&draft.overlay(&two, stored()).unwrap()), "a=1 b=own");
        let seen = draft.spans.keys().next().unwrap().clone();
        assert_eq!(seen, (key("a"), Some(key("b").successor())));
        assert_eq!(shown(&draft.overlay(&query("a", "z", None), stored()).unwrap()), "a=1 b=own d=6");
        let last = RangeQuery { reverse: true, ..query("a", "z", Some(1)) };
        assert_eq!(shown(&draft.overlay(&last, stored()).unwrap()), "d=6");
        assert!(draft.spans.contains_key(&(key("d"), Some(key("z")))));
    }

    #[test]
    fn a_range_ignores_an_addition_beyond_its_limit() {
        let mut draft = Draft::at(Timestamp(9));
        draft.add(key("m"), Increment::within(-1, 0..)).unwrap();
        let first = query("a", "z", Some(1));
        assert_eq!(shown(&draft.overlay(&first, vec![row("a", "1")]).unwrap()), "a=1");
        assert_eq!(shown(&draft.overlay(&first, vec![row("m", "5")]).unwrap()), "m=4");
        assert!(matches!(draft.overlay(&first, Vec::new()), Err(Cause::BoundExceeded { .. })));
    }

    #[test]
    fn increments_are_combined() {
        let name = key("n");
        let by = |by| Increment::within(by, ..);
        let once = add(&name, None, by(3)).unwrap();
        assert_eq!(
            add(&name, Some(&once), by(-1)).unwrap(),
            Change::Increment(Increment { by: 2, ..Default::default() })
        );
        let deleted = Change::Delete(wire::Delete {});
        assert_eq!(
            add(&name, Some(&deleted), by(3)).unwrap(),
            Change::Put(Put { value: "3".into(), ttl_ms: 0, ..Default::default() })
        );
        let text = Change::Put(Put { value: "x".into(), ttl_ms: 0, ..Default::default() });
        assert!(matches!(add(&name, Some(&text), by(1)), Err(Cause::NotANumber { .. })));
        let below = add(&name, Some(&deleted), Increment::within(-1, 0..));
        assert!(matches!(below, Err(Cause::BoundExceeded { .. })));
        assert!(matches!(sum(&name, Some(&"9223372036854775807".into()), 1), Err(Cause::SumTooLarge { .. })));
    }

    #[test]
    fn the_first_addition_is_the_primary_key() {
        let mut draft = Draft::default();
        put(&mut draft, "a", "order");
        draft.add(key("z"), Increment::within(-1, 0..)).unwrap();
        draft.add(key("m"), Increment::within(1, ..)).unwrap();
        let keys: Vec<Bytes> = draft.to_wire().then.into_iter().map(|operation| operation.key).collect();
        assert_eq!(keys, ["z", "a", "m"].map(|name| key(name).to_bytes()));
        assert_eq!(Draft::from_wire(draft.to_wire()).unwrap(), draft);
    }

    #[test]
    fn size_limits_are_enforced() {
        let mut draft = Draft::default();
        let large = || {
            Change::Put(Put {
                value: vec![0; TRANSACTION_MAX_BYTES / 2].into(),
                ttl_ms: 0,
                ..Default::default()
            })
        };
        draft.put(key("a"), large()).unwrap();
        draft.put(key("a"), large()).unwrap(); // Replaces the previous write.
        draft.put(key("b"), Change::Delete(wire::Delete {})).unwrap();
        assert!(matches!(draft.put(key("c"), large()), Err(Cause::TransactionBytes { .. })));
        let all = query("a", "z", None);
        let many = (0..TRANSACTION_KEYS_MAX).map(|n| row(&format!("k{n:06}"), "")).collect();
        assert!(matches!(draft.overlay(&all, many), Err(Cause::TransactionKeys { .. })));
    }

    #[test]
    fn absent_keys_have_their_own_limit() {
        let mut draft = Draft::default();
        draft.exempt_absent_keys(ABSENT_KEYS_MAX + 1);
        draft.count_rows(TRANSACTION_KEYS_MAX + ABSENT_KEYS_MAX).unwrap();
        assert!(draft.add_read_dependency(key("a"), false, None).is_err());
    }

    #[test]
    fn reading_a_value_overrides_an_existence_dependency() {
        let mut draft = Draft::at(Timestamp(9));
        draft.add_read_dependency(key("a"), true, Some(5)).unwrap();
        assert!(draft.to_wire().relies_on[0].there);
        draft.add_read_dependency(key("a"), false, Some(5)).unwrap();
        draft.add_read_dependency(key("a"), true, Some(5)).unwrap();
        let relied = &draft.to_wire().relies_on;
        assert_eq!((relied.len(), relied[0].there, relied[0].ends_at_ms), (1, false, 5));
    }

    proptest! {
        #[test]
        fn draft_round_trips_through_its_encoding(puts in prop::collection::btree_map("[a-f]{1,3}", "[0-9]{0,3}", 0..6),
                                        reads in prop::collection::vec(("[a-f]{1,3}", any::<bool>()), 0..6)) {
            let mut draft = Draft::at(Timestamp(9));
            for (name, value) in &puts {
                put(&mut draft, name, value);
            }
            for (name, there) in &reads {
                draft.add_read_dependency(key(name), *there, None).unwrap();
            }
            prop_assert_eq!(Draft::from_wire(draft.to_wire()).unwrap(), draft);
        }
    }
}
