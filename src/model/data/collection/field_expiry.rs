//! Expiry times of hash fields: an index by time and by name, and a summary at the start of the head.
//!
//! A hash with at least one such time has a head of format version 2. Every other hash keeps version 1.
//!
//! ```text
//! 0x21 | next page | key's expiry | first expiry | last expiry | index, as a string | the contents of a hash
//! ```
//!
//! The three times are milliseconds since the Unix epoch, or 0 for none. The index is a sequence with two entries per
//! expiring field: `0, time, name`, and `1, digest of the name, name` with the time as its value. A sequence counts its
//! entries, so one lookup finds how many fields have expired, however many they are.
//!
//! Nothing is written at the moment that a field expires. Readers hide the field from then on
//! ([`super::Pages::now_ms`]), and a later write removes it.
//!
//! **The row's expiry time.** If every field expires, the row of the key expires with the last one. So the key disappears
//! for every reader, also for those that do not look into collections. The head then remembers the key's own expiry time.
//! Writers convert with [`to_row`] and [`key_expiry_ms`].
//!
//! ## Invariants and what guards each
//!
//! - A hash shows exactly the fields that have not expired, and its row expires with the last of them: guarded by
//!   `model::data::collection::tests::expiring_fields::expiring_fields_match_the_model`.

use bytes::Bytes;

use super::encoding::{Reader, put_number, put_string};
use super::entry::{Entry, TreeLayout, Value};
use super::name_index::cursor_of;
use super::pager::Pager;
use super::sequence::Sequence;
use super::{CollectionError, Kind, PageNumber};

/// The latest expiry time of a field, as in Redis.
pub const EXPIRY_MAX_MS: u64 = (1 << 46) - 1;

/// The first byte of the head of a hash with expiring fields.
pub(super) const TAG: u8 = 2 << 4 | Kind::Hash as u8;

const LAYOUT: TreeLayout = TreeLayout { has_keys: true, has_values: true, counts: true };
const BY_TIME: u8 = 0;
const BY_NAME: u8 = 1;
const TIME_BYTES: usize = 6;
const MISMATCH: CollectionError = CollectionError::Damaged("the expiry times do not match the fields");

/// What a head records about expiry, so that its pages need not be read.
#[derive(Clone, Copy)]
struct Summary {
    next_page: PageNumber,
    /// The key's own expiry time. Valid only while the row expires at `last_ms`.
    key_ms: Option<u64>,
    first_ms: u64,
    /// Set only if every field expires.
    last_ms: Option<u64>,
}

impl Summary {
    /// Also returns the length of the summary. `head` may be followed by other bytes.
    fn of(head: &Bytes) -> Option<(Summary, usize)> {
        if !has_expiring_fields(head) {
            return None;
        }
        let mut reader = Reader::new(head);
        reader.byte().ok()?;
        let summary = Summary::read(reader.number().ok()?, &mut reader).ok()?;
        Some((summary, reader.position()))
    }

    fn read(next_page: PageNumber, reader: &mut Reader) -> Result<Summary, CollectionError> {
        let time = |ms: u64| (ms > 0).then_some(ms);
        Ok(Summary {
            next_page,
            key_ms: time(reader.number()?),
            first_ms: reader.number()?,
            last_ms: time(reader.number()?),
        })
    }

    fn encode(&self) -> Vec<u8> {
        let mut head = vec![TAG];
        for number in [self.next_page, self.key_ms.unwrap_or(0), self.first_ms, self.last_ms.unwrap_or(0)] {
            put_number(&mut head, number);
        }
        head
    }
}

/// Whether this is the head of a hash with expiring fields.
pub fn has_expiring_fields(head: &[u8]) -> bool {
    head.first() == Some(&TAG)
}

/// The earliest expiry time of the stored fields of a hash. It is in the past while an expired field is still stored.
pub fn first_expiry_ms(head: &Bytes) -> Option<u64> {
    Summary::of(head).map(|(summary, _)| summary.first_ms)
}

/// The key's own expiry time, given the value and the expiry time of a collection's row.
pub fn key_expiry_ms(value: &Bytes, row_expiry_ms: Option<u64>) -> Option<u64> {
    match Summary::of(value) {
        Some((summary, _)) if summary.last_ms.is_some() && summary.last_ms == row_expiry_ms => summary.key_ms,
        _ => row_expiry_ms,
    }
}

/// The value and the expiry time of the row that stores a collection. `value` starts with the collection's head.
pub fn to_row(value: Bytes, key_ms: Option<u64>) -> (Bytes, Option<u64>) {
    let Some((summary, length)) = Summary::of(&value) else { return (value, key_ms) };
    let mut row = Summary { key_ms, ..summary }.encode();
    row.extend_from_slice(&value[length..]);
    (row.into(), key_ms.into_iter().chain(summary.last_ms).min())
}

fn time_key(at_ms: u64, name: &[u8]) -> Bytes {
    [&[BY_TIME][..], &at_ms.to_be_bytes()[8 - TIME_BYTES..], name].concat().into()
}

/// The digest gives these entries the order of the hash, so that a scan reads adjacent pages.
fn name_key(name: &[u8]) -> Bytes {
    [&[BY_NAME][..], &(cursor_of(name) as u32).to_be_bytes()[..], name].concat().into()
}

fn read_time(bytes: &[u8]) -> Result<u64, CollectionError> {
    let bytes = bytes.get(..TIME_BYTES).ok_or(MISMATCH)?;
    Ok(bytes.iter().fold(0, |number, byte| number << 8 | u64::from(*byte)))
}

fn time_and_name(entry: &Entry) -> Result<(u64, Bytes), CollectionError> {
    let Some((&BY_TIME, rest)) = entry.key.split_first() else { return Err(MISMATCH) };
    Ok((read_time(rest)?, entry.key.slice(1 + TIME_BYTES..)))
}

/// The expiry times of an open hash.
pub(super) struct ExpiryIndex {
    entries: Sequence,
    now_ms: u64,
    /// The number of stored fields that have expired. Their entries are the first ones.
    expired: u64,
}

impl ExpiryIndex {
    pub fn new(now_ms: u64) -> ExpiryIndex {
        ExpiryIndex { entries: Sequence::new(LAYOUT), now_ms, expired: 0 }
    }

    /// Decodes the part of a head that follows the next page number.
    pub fn read(reader: &mut Reader, pager: &mut Pager) -> Result<ExpiryIndex, CollectionError> {
        let now_ms = pager.now_ms().ok_or(CollectionError::Damaged("this reader cannot expire fields"))?;
        let first_ms = Summary::read(pager.next(), reader)?.first_ms;
        let entries = Sequence::read(LAYOUT, &mut Reader::new(&reader.string()?))?;
        let mut index = ExpiryIndex { entries, now_ms, expired: 0 };
        if first_ms <= now_ms {
            index.expired = index.entries.rank(&time_key(now_ms.min(EXPIRY_MAX_MS) + 1, &[]), pager)?;
        }
        if index.expired > index.count() { Err(MISMATCH) } else { Ok(index) }
    }

    /// The number of stored fields that have an expiry time.
    pub fn count(&self) -> u64 {
        self.entries.count() / 2
    }

    pub fn expired_count(&self) -> u64 {
        self.expired
    }

    pub fn has_passed(&self, at_ms: u64) -> bool {
        at_ms <= self.now_ms
    }

    /// The expiry time of each name. Reports the missing pages together.
    pub fn times(&mut self, names: &[Bytes], pager: &mut Pager) -> Result<Vec<Option<u64>>, CollectionError> {
        let keys: Vec<Bytes> = names.iter().map(|name| name_key(name)).collect();
        let values = self.entries.values(&keys, pager)?;
        values.iter().map(|value| value.as_deref().map(read_time).transpose()).collect()
    }

    /// Checks that the pages for a change of these names are in memory.
    pub fn prefetch(&mut self, names: &[Bytes], pager: &mut Pager) -> Result<(), CollectionError> {
        let times = names.iter().zip(self.times(names, pager)?);
        let keys: Vec<Bytes> = times.filter_map(|(name, at_ms)| Some(time_key(at_ms?, name))).collect();
        self.entries.prefetch(&keys, pager)?;
        pager.check_missing()
    }

    /// The names of up to `count` expired fields, the oldest first.
    pub fn expired_names(&mut self, count: u64, pager: &mut Pager) -> Result<Vec<Bytes>, CollectionError> {
        let entries = self.entries.range(0..count.min(self.expired), pager)?;
        entries.iter().map(|entry| Ok(time_and_name(entry)?.1)).collect()
    }

    /// Adds a future time for a name that has none.
    pub fn insert(&mut self, name: &[u8], at_ms: u64, pager: &mut Pager) -> Result<(), CollectionError> {
        let key = time_key(at_ms, name);
        let value = Value::Inline(key.slice(1..=TIME_BYTES));
        self.entries.put(Entry { key, ..Entry::default() }, pager)?;
        self.entries.put(Entry { key: name_key(name), value }, pager)
    }

    /// Removes the time of a name, and returns whether it had passed.
    pub fn remove(&mut self, name: &[u8], pager: &mut Pager) -> Result<bool, CollectionError> {
        let key = name_key(name);
        let Some(value) = self.entries.values(std::slice::from_ref(&key), pager)?.pop().flatten() else {
            return Ok(false);
        };
        let at_ms = read_time(&value)?;
        for key in [key, time_key(at_ms, name)] {
            self.entries.get(&key, pager)?.ok_or(MISMATCH)?;
            let at = self.entries.rank(&key, pager)?;
            self.entries.remove(at..at.saturating_add(1), pager)?;
        }
        let has_passed = self.has_passed(at_ms);
        self.expired = self.expired.checked_sub(u64::from(has_passed)).ok_or(MISMATCH)?;
        Ok(has_passed)
    }

    fn time_at(&mut self, position: u64, pager: &mut Pager) -> Result<u64, CollectionError> {
        let entries = self.entries.range(position..position + 1, pager)?;
        Ok(time_and_name(entries.first().ok_or(MISMATCH)?)?.0)
    }

    /// Rebalances the index, and returns the start of the head, or `None` if no field expires. `fields` is the number of
    /// stored fields. The hash must not allocate a page afterwards.
    pub fn finish(mut self, fields: u64, pager: &mut Pager) -> Result<Option<Vec<u8>>, CollectionError> {
        self.entries.balance(pager)?;
        let count = self.count();
        if count == 0 {
            return Ok(None);
        }
        let first_ms = self.time_at(0, pager)?;
        let last_ms = if count == fields { Some(self.time_at(count - 1, pager)?) } else { None };
        let mut index = Vec::new();
        self.entries.write(pager, &mut index);
        let mut head = Summary { next_page: pager.next(), key_ms: None, first_ms, last_ms }.encode();
        put_string(&mut head, &index);
        Ok(Some(head))
    }
}
