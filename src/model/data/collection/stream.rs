//! Streams: logs of entries with strictly increasing ids. Each entry consists of fields and values.
//!
//! An id is stored as two numbers: milliseconds and a sequence number. Each is encoded as its length in bytes
//! followed by those bytes in big-endian order. This encoding preserves the order of ids and typically takes
//! half of the 16 bytes of a fixed-width encoding.
//!
//! The head of a stream with [consumer groups](super::consumer_groups) has an empty string in place of the last
//! id. Releases that do not know groups reject that head, so they cannot drop the groups by rewriting it.

use std::fmt;
use std::ops::Range;

use bytes::Bytes;

use super::encoding::{Reader, put_number, put_sortable, put_string};
use super::entry::{Entry, TreeLayout, Value, count_within};
use super::pager::Pager;
use super::record_map::RecordMap;
use super::sequence::Sequence;
use super::{Changes, Collection, CollectionError, Kind, Pages, decode_head, encode_head};

const LAYOUT: TreeLayout = TreeLayout { has_keys: true, has_values: true, counts: true };

/// Identifies an entry of a stream.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Id {
    /// The first part of the id, usually the entry's Unix time in milliseconds.
    pub ms: u64,
    /// Distinguishes entries with the same `ms`.
    pub sequence: u64,
}

/// An open stream. Unlike other collections, a stream continues to exist when it has no entries.
pub struct Stream<'a> {
    pub(super) pager: Pager<'a>,
    entries: Sequence,
    /// The records of the consumer groups.
    pub(super) records: RecordMap,
    /// The highest id that the stream has ever had.
    pub last: Id,
    /// The highest id that was explicitly deleted. Trimming does not affect it.
    pub last_deleted: Id,
    /// The number of entries ever added.
    pub added: u64,
}

impl fmt::Display for Id {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}-{}", self.ms, self.sequence)
    }
}

impl Id {
    /// The highest possible id.
    pub const MAX: Id = Id { ms: u64::MAX, sequence: u64::MAX };

    /// Returns the next higher id, or `None` for the highest.
    pub fn next(self) -> Option<Id> {
        match self.sequence.checked_add(1) {
            Some(sequence) => Some(Id { sequence, ..self }),
            None => Some(Id { ms: self.ms.checked_add(1)?, sequence: 0 }),
        }
    }

    /// Returns the next lower id, or `None` for `0-0`.
    pub fn previous(self) -> Option<Id> {
        match self.sequence.checked_sub(1) {
            Some(sequence) => Some(Id { sequence, ..self }),
            None => Some(Id { ms: self.ms.checked_sub(1)?, sequence: u64::MAX }),
        }
    }

    pub(super) fn key(self) -> Bytes {
        let mut key = Vec::with_capacity(16);
        put_sortable(&mut key, self.ms);
        put_sortable(&mut key, self.sequence);
        key.into()
    }

    pub(super) fn read(key: &Bytes) -> Result<Id, CollectionError> {
        let mut reader = Reader::new(key);
        let mut number = || {
            let length = reader.byte()?;
            let bytes = reader.take(length.into())?;
            match (length, bytes.first()) {
                (9.., _) | (_, Some(0)) => Err(CollectionError::Damaged("a stream id is malformed")),
                _ => Ok(bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte))),
            }
        };
        let id = Id { ms: number()?, sequence: number()? };
        if reader.is_done() { Ok(id) } else { Err(CollectionError::Damaged("a stream id is too long")) }
    }
}

fn read_fields(value: &Bytes) -> Result<Vec<Bytes>, CollectionError> {
    let (mut reader, mut fields) = (Reader::new(value), Vec::new());
    while !reader.is_done() {
        fields.push(reader.string()?);
    }
    Ok(fields)
}

impl<'a> Collection<'a> for Stream<'a> {
    const KIND: Kind = Kind::Stream;

    fn open(head: Option<&Bytes>, pages: Box<dyn Pages + 'a>) -> Result<Self, CollectionError> {
        let (mut reader, pager) = decode_head(Self::KIND, head, pages)?;
        let mut records = RecordMap::new();
        if reader.is_done() {
            let (entries, zero) = (Sequence::new(LAYOUT), Id::default());
            return Ok(Stream { pager, entries, records, last: zero, last_deleted: zero, added: 0 });
        }
        let mut last = reader.string()?;
        if last.is_empty() {
            records = RecordMap::read(&reader.string()?)?;
            last = reader.string()?;
        }
        let (last, last_deleted) = (Id::read(&last)?, Id::read(&reader.string()?)?);
        let added = reader.number()?;
        Ok(Stream {
            pager,
            entries: Sequence::read(LAYOUT, &mut reader)?,
            records,
            last,
            last_deleted,
            added,
        })
    }

    fn finish(mut self) -> Result<Changes, CollectionError> {
        self.entries.balance(&mut self.pager)?;
        let mut rest = Vec::new();
        if let Some(records) = self.records.finish(&mut self.pager)? {
            put_string(&mut rest, &[]);
            put_string(&mut rest, &records);
        }
        put_string(&mut rest, &self.last.key());
        put_string(&mut rest, &self.last_deleted.key());
        put_number(&mut rest, self.added);
        self.entries.write(&mut self.pager, &mut rest);
        let head = encode_head(Self::KIND, &self.pager, rest);
        Ok(self.pager.finish(Some(head)))
    }
}

impl Stream<'_> {
    /// Returns the number of entries.
    pub fn len(&self) -> u64 {
        self.entries.count()
    }

    /// Returns whether the stream has no entries.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Appends an entry. Panics unless `id` is higher than every id that the stream has had.
    pub fn append(&mut self, id: Id, fields: &[Bytes]) -> Result<(), CollectionError> {
        assert!(id > self.last, "stream ids must increase");
        let mut value = Vec::new();
        fields.iter().for_each(|field| put_string(&mut value, field));
        let entry = Entry { key: id.key(), value: Value::Inline(value.into()) };
        self.entries.insert(self.len(), entry, &mut self.pager)?;
        (self.last, self.added) = (id, self.added + 1);
        Ok(())
    }

    /// Counts the entries whose id is lower than `id`.
    pub fn below(&mut self, id: Id) -> Result<u64, CollectionError> {
        self.entries.rank(&id.key(), &mut self.pager)
    }

    /// Returns the entries at these positions, each with its fields and values.
    pub fn range(&mut self, range: Range<u64>) -> Result<Vec<(Id, Vec<Bytes>)>, CollectionError> {
        self.range_within(range, u64::MAX)
    }

    /// Like [`Self::range`], but ends with the element at which the result reaches `max_bytes`.
    pub(super) fn range_within(
        &mut self,
        range: Range<u64>,
        max_bytes: u64,
    ) -> Result<Vec<(Id, Vec<Bytes>)>, CollectionError> {
        let mut entries = self.entries.range(range, &mut self.pager)?;
        entries.truncate(count_within(&entries, max_bytes));
        let values = self.pager.values(entries.iter().map(|entry| &entry.value))?;
        let read = |(entry, value): (&Entry, &Bytes)| Ok((Id::read(&entry.key)?, read_fields(value)?));
        entries.iter().zip(&values).map(read).collect()
    }

    /// Returns the stored size of each entry at these positions, without reading overflow pages.
    pub fn sizes(&mut self, range: Range<u64>) -> Result<Vec<u64>, CollectionError> {
        Ok(self.entries.range(range, &mut self.pager)?.iter().map(|entry| entry.value.len()).collect())
    }

    /// Like [`Self::sizes`], for each of these entries, if it exists.
    pub fn sizes_of(&mut self, ids: &[Id]) -> Result<Vec<Option<u64>>, CollectionError> {
        let keys: Vec<Bytes> = ids.iter().map(|id| id.key()).collect();
        let entries = self.entries.get_each(&keys, &mut self.pager)?;
        Ok(entries.into_iter().map(|entry| Some(entry?.value.len())).collect())
    }

    /// Returns the id of the oldest entry.
    pub fn first_id(&mut self) -> Result<Option<Id>, CollectionError> {
        self.entries.range(0..1, &mut self.pager)?.first().map(|entry| Id::read(&entry.key)).transpose()
    }

    /// Returns whether each of these entries exists.
    pub fn contains(&mut self, ids: &[Id]) -> Result<Vec<bool>, CollectionError> {
        let keys: Vec<Bytes> = ids.iter().map(|id| id.key()).collect();
        Ok(self.entries.get_each(&keys, &mut self.pager)?.iter().map(Option::is_some).collect())
    }

    /// Returns the fields and values of each of these entries, if it exists.
    pub fn get(&mut self, ids: &[Id]) -> Result<Vec<Option<Vec<Bytes>>>, CollectionError> {
        let keys: Vec<Bytes> = ids.iter().map(|id| id.key()).collect();
        let values = self.entries.values(&keys, &mut self.pager)?;
        values.iter().map(|value| value.as_ref().map(read_fields).transpose()).collect()
    }

    /// Removes the entries at these positions, for trimming. Does not update `last_deleted`.
    pub fn remove(&mut self, range: Range<u64>) -> Result<(), CollectionError> {
        self.entries.remove(range, &mut self.pager)
    }

    /// Returns the number of records in which the consumer groups are stored.
    pub fn record_count(&self) -> u64 {
        self.records.count()
    }

    /// Copies the records at these positions. Once `target` has received all records, it has the same groups,
    /// consumers and pending entries as this stream. It must have had no groups of its own.
    pub fn copy_records(&mut self, range: Range<u64>, target: &mut Stream) -> Result<(), CollectionError> {
        let records = self.records.range(range, &mut self.pager)?;
        target.records.extend_from(&self.records, records, &mut target.pager)
    }

    /// Deletes entries by id and returns how many of them existed.
    pub fn delete(&mut self, ids: &[Id]) -> Result<u64, CollectionError> {
        let keys: Vec<Bytes> = ids.iter().map(|id| id.key()).collect();
        self.entries.prefetch(&keys, &mut self.pager)?;
        self.pager.check_missing()?;
        let before = self.len();
        for (id, key) in ids.iter().zip(&keys) {
            let at = self.entries.rank(key, &mut self.pager)?;
            let found = self.entries.range(at..at.saturating_add(1), &mut self.pager)?;
            if found.first().is_some_and(|entry| entry.key == *key) {
                self.remove(at..at + 1)?;
                self.last_deleted = self.last_deleted.max(*id);
            }
        }
        Ok(before - self.len())
    }
}
