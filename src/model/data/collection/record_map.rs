//! An ordered map from byte strings to byte strings, with range counts. It holds the consumer groups of a
//! stream.
//!
//! The map is a [`Sequence`], so a small map is stored entirely in the head. The methods that take several
//! keys report all their missing pages together.

use std::ops::Range;

use bytes::Bytes;

use super::CollectionError;
use super::encoding::{Reader, put_number};
use super::entry::{Entry, TreeLayout, Value};
use super::pager::Pager;
use super::sequence::Sequence;

const LAYOUT: TreeLayout = TreeLayout { has_keys: true, has_values: true, counts: true };

pub(super) struct RecordMap {
    /// The highest number that [`RecordMap::allocate_number`] has returned.
    last_number: u64,
    records: Sequence,
}

impl RecordMap {
    pub fn new() -> RecordMap {
        RecordMap { last_number: 0, records: Sequence::new(LAYOUT) }
    }

    pub fn read(encoded: &Bytes) -> Result<RecordMap, CollectionError> {
        let mut reader = Reader::new(encoded);
        Ok(RecordMap { last_number: reader.number()?, records: Sequence::read(LAYOUT, &mut reader)? })
    }

    /// Rebalances and encodes the map. Returns `None` if the map is empty.
    pub fn finish(mut self, pager: &mut Pager) -> Result<Option<Vec<u8>>, CollectionError> {
        if self.last_number == 0 {
            return Ok(None);
        }
        self.records.balance(pager)?;
        let mut encoded = Vec::new();
        put_number(&mut encoded, self.last_number);
        self.records.write(pager, &mut encoded);
        Ok((self.records.count() > 0).then_some(encoded))
    }

    /// Returns a positive number that no record uses yet. Call this before inserting the first record.
    pub fn allocate_number(&mut self) -> Result<u64, CollectionError> {
        let next = self.last_number.checked_add(1);
        self.last_number = next.ok_or(CollectionError::Damaged("a record number overflows"))?;
        Ok(self.last_number)
    }

    /// Checks that the pages for all `keys` are in memory.
    pub fn prefetch<'k>(
        &mut self,
        keys: impl IntoIterator<Item = &'k Bytes>,
        pager: &mut Pager,
    ) -> Result<(), CollectionError> {
        self.records.prefetch(keys, pager)?;
        pager.check_missing()
    }

    pub fn get(&mut self, keys: &[Bytes], pager: &mut Pager) -> Result<Vec<Option<Bytes>>, CollectionError> {
        self.records.values(keys, pager)
    }

    /// Inserts or replaces a record.
    pub fn put(&mut self, key: Bytes, value: Bytes, pager: &mut Pager) -> Result<(), CollectionError> {
        if self.records.get(&key, pager)?.is_none() {
            return self.records.put(Entry { key, value: Value::Inline(value) }, pager);
        }
        let at = self.records.rank(&key, pager)?;
        if at >= self.records.count() {
            return Err(CollectionError::Damaged("the records are out of order"));
        }
        self.records.replace(at, Value::Inline(value), pager)
    }

    /// Removes a record if it exists.
    pub fn remove(&mut self, key: &[u8], pager: &mut Pager) -> Result<(), CollectionError> {
        if self.records.get(key, pager)?.is_none() {
            return Ok(());
        }
        let at = self.records.rank(key, pager)?;
        self.records.remove(at..at.saturating_add(1), pager)
    }

    /// Returns the positions of the records whose keys are in this range.
    pub fn positions(
        &mut self,
        keys: &Range<Bytes>,
        pager: &mut Pager,
    ) -> Result<Range<u64>, CollectionError> {
        self.prefetch([&keys.start, &keys.end], pager)?;
        let start = self.records.rank(&keys.start, pager)?;
        Ok(start..self.records.rank(&keys.end, pager)?.max(start))
    }

    /// Returns the keys and values at these positions.
    pub fn range(
        &mut self,
        positions: Range<u64>,
        pager: &mut Pager,
    ) -> Result<Vec<(Bytes, Bytes)>, CollectionError> {
        let entries = self.records.range(positions, pager)?;
        let values = pager.values(entries.iter().map(|entry| &entry.value))?;
        Ok(entries.into_iter().map(|entry| entry.key).zip(values).collect())
    }

    pub fn count(&self) -> u64 {
        self.records.count()
    }

    /// Adds records of `source`, and takes over its counter, because the records contain numbers from it.
    pub fn extend_from(
        &mut self,
        source: &RecordMap,
        records: Vec<(Bytes, Bytes)>,
        pager: &mut Pager,
    ) -> Result<(), CollectionError> {
        self.last_number = source.last_number;
        records.into_iter().try_for_each(|(key, value)| self.put(key, value, pager))
    }

    /// Removes the records whose keys are in this range.
    pub fn remove_range(&mut self, keys: &Range<Bytes>, pager: &mut Pager) -> Result<(), CollectionError> {
        let positions = self.positions(keys, pager)?;
        self.records.remove(positions, pager)
    }
}
