//! The keys of index entries: an order-preserving encoding of field values, in a table of the hidden keyspace.
//!
//! | part of the key | bytes |
//! |---|---|
//! | table | `20 10` |
//! | the schema's prefix, from which permissions are derived | its length in 2 bytes, and the prefix |
//! | index ID | 8 bytes |
//! | each field's value | a type tag, and the encoded boolean, number or text, or the hash of an array or object |
//! | separator | `00` |
//! | row, unless the index is unique and no value is null | the rest of the row's key after the prefix |
//!
//! An entry's value is the name of its row's key, and it expires together with the row. Long text and long keys are cut
//! and end with a hash, so an entry always fits in a key. An integer outside the signed 64-bit range has the entry of the
//! nearest float. A lookup can therefore return extra rows, but never misses one.
//!
//! An index from `x-index` or `x-unique` has one field, and no entry for a missing field, null, an array or an object.
//! An index from `x-indexes` has one entry for every row, or one for each distinct item of its array.
//!
//! ID 0 is not an index. Its rows record the progress of migrations ([`progress_key`]).

use std::ops::Bound;

use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::shard::fence::prefix_range;
use nodenomad_query::Value;

use super::column::Column;
use super::conditions::Interval;

/// The ID under which migrations record their progress.
pub const PROGRESS_ID: u64 = 0;

const TABLE: [u8; 2] = [0x20, 0x10];
pub(crate) const NULL: u8 = 0;
pub(crate) const BOOLEAN: u8 = 1;
const NUMBER: u8 = 2;
pub(crate) const TEXT: u8 = 3;
/// The tag of arrays and objects, which are in no particular order.
pub(crate) const COMPOUND: u8 = 4;
/// The size of an encoded number, with its tag.
const NUMBER_BYTES: usize = 11;
/// Text is sorted by this many bytes.
const TEXT_SORTED_BYTES: usize = 256;
/// Rows with equal values are sorted by this many bytes of their keys.
pub(crate) const ROW_SORTED_BYTES: usize = 1024;

/// One index of a schema.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Index {
    /// The start of every entry's key.
    header: Vec<u8>,
    prefix_bytes: usize,
    is_unique: bool,
}

/// The encoded values of one field from `start` to before `end`, with whatever follows them in an entry.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Span {
    pub start: Vec<u8>,
    end: Vec<u8>,
}

impl Index {
    /// Identifies the index with this ID in the schema of `prefix`.
    pub fn new(prefix: &[u8], id: u64, is_unique: bool) -> Index {
        let header = [&TABLE[..], &(prefix.len() as u16).to_be_bytes(), prefix, &id.to_be_bytes()].concat();
        Index { header, prefix_bytes: prefix.len(), is_unique }
    }

    /// Whether each value occurs in at most one row.
    pub fn is_unique(&self) -> bool {
        self.is_unique
    }

    /// Returns the key of the entry for the row `name` whose field has `value`, if such values are indexed.
    pub fn entry(&self, value: &Value, name: &[u8]) -> Option<Key> {
        self.entry_with(&encode(value)?, self.is_unique, name)
    }

    /// Returns the sorted keys of the entries of a row in an index from `x-indexes`.
    pub(crate) fn entries(&self, columns: &[Column], document: &Value, name: &[u8]) -> Vec<Key> {
        let mut tuples = vec![(Vec::<u8>::new(), self.is_unique)];
        for column in columns {
            let mut longer = Vec::new();
            for value in column.values(document) {
                let encoded = encode_any(value);
                for (prefix, is_unique) in &tuples {
                    // As in SQL, a null conflicts with nothing.
                    longer.push(([&prefix[..], &encoded[..]].concat(), *is_unique && !value.is_null()));
                }
            }
            tuples = longer;
        }
        let entries =
            tuples.iter().filter_map(|(values, is_unique)| self.entry_with(values, *is_unique, name));
        let mut entries: Vec<Key> = entries.collect();
        entries.sort();
        entries.dedup();
        entries
    }

    fn entry_with(&self, values: &[u8], is_unique: bool, name: &[u8]) -> Option<Key> {
        let rest = if is_unique { &[][..] } else { name.get(self.prefix_bytes..)? };
        Some(match rest.split_at_checked(ROW_SORTED_BYTES) {
            Some((sorted, _)) => self.key(&[values, &[0], sorted, blake3::hash(rest).as_bytes()]),
            None => self.key(&[values, &[0], rest]),
        })
    }

    /// Returns the range of all entries.
    pub fn all(&self) -> KeyRange {
        KeyRange::new(self.key(&[]), Some(self.key(&[&[u8::MAX]])))
    }

    /// Returns a range with the entries of all values within the bounds. As in comparisons, values of another type than
    /// the bounds are outside. Returns `None` if a bound is a value that is not indexed.
    pub fn range(&self, bounds: (Bound<Value>, Bound<Value>)) -> Option<KeyRange> {
        if matches!(bounds, (Bound::Unbounded, Bound::Unbounded)) {
            return Some(self.all());
        }
        Span::of(&bounds).filter(|span| !span.has_null()).map(|span| self.span(&[], &span))
    }

    /// Returns the entries whose first fields are encoded as `prefix`, and whose next field is in `span`.
    pub(crate) fn span(&self, prefix: &[u8], span: &Span) -> KeyRange {
        KeyRange::new(self.key(&[prefix, &span.start]), Some(self.key(&[prefix, &span.end])))
    }

    fn key(&self, parts: &[&[u8]]) -> Key {
        let mut bytes = self.header.clone();
        parts.iter().for_each(|part| bytes.extend_from_slice(part));
        Key::from_internal(bytes.into()).expect("the parts of an entry are cut to fit in a key")
    }
}

impl Span {
    pub fn all() -> Span {
        Span::of_types(NULL, COMPOUND)
    }

    /// Returns the values whose tags are from `first` to `last`.
    pub fn of_types(first: u8, last: u8) -> Span {
        Span { start: vec![first], end: vec![last + 1] }
    }

    /// Returns `None` if a bound is a value that is not indexed. Null is allowed only as the single value.
    pub fn of((lower, upper): &Interval) -> Option<Span> {
        let types = match (lower, upper) {
            (Bound::Included(low), Bound::Included(high)) if low == high => {
                let start = if low.is_null() { vec![NULL] } else { encode(low)? };
                return Some(Span { end: [&start[..], &[u8::MAX]].concat(), start });
            }
            (Bound::Included(value) | Bound::Excluded(value), _)
            | (_, Bound::Included(value) | Bound::Excluded(value)) => {
                let tag = encode(value)?[0];
                Span::of_types(tag, tag)
            }
            (Bound::Unbounded, Bound::Unbounded) => return Some(Span::all()),
        };
        let start = match lower {
            Bound::Unbounded => types.start.clone(),
            Bound::Included(value) => edge(value, false, false)?,
            Bound::Excluded(value) => edge(value, true, false)?,
        };
        let end = match upper {
            Bound::Unbounded => types.end.clone(),
            Bound::Included(value) => edge(value, true, true)?,
            Bound::Excluded(value) => edge(value, false, true)?,
        };
        Some(Span { start, end }.intersection(&types))
    }

    /// Whether the span has exactly one value, which `start` encodes.
    pub fn is_point(&self) -> bool {
        self.end.strip_suffix(&[u8::MAX]) == Some(&self.start[..]) && !is_rounded(&self.start)
    }

    pub fn has_null(&self) -> bool {
        self.start == [NULL]
    }

    /// Sorts spans, and joins those that overlap.
    pub fn merged(mut spans: Vec<Span>) -> Vec<Span> {
        spans.retain(|span| span.start < span.end);
        spans.sort();
        let mut merged: Vec<Span> = Vec::new();
        for span in spans {
            match merged.last_mut() {
                Some(last) if span.start < last.end => last.end = span.end.max(last.end.clone()),
                _ => merged.push(span),
            }
        }
        merged
    }

    /// Intersects two lists of sorted, disjoint spans.
    pub fn overlap(some: &[Span], others: &[Span]) -> Vec<Span> {
        let mut shared = Vec::new();
        for one in some {
            let later = &others[others.partition_point(|other| other.end <= one.start)..];
            let overlapping = later.iter().take_while(|other| other.start < one.end);
            shared.extend(overlapping.map(|other| one.intersection(other)));
        }
        shared
    }

    fn intersection(&self, other: &Span) -> Span {
        Span {
            start: self.start.clone().max(other.start.clone()),
            end: self.end.clone().min(other.end.clone()),
        }
    }
}

/// Returns how many bytes of the first `fields` encoded values are in the order of the values, and whether these bytes
/// determine the values.
pub(crate) fn sorted_bytes(encoded: &[u8], fields: usize) -> (usize, bool) {
    let mut rest = encoded;
    for _ in 0..fields {
        let (length, is_exact) = match rest.first() {
            Some(&NULL) => (1, true),
            Some(&BOOLEAN) => (2, true),
            Some(&NUMBER) => (NUMBER_BYTES, !is_rounded(rest)),
            Some(&TEXT) => match rest.windows(2).position(|pair| pair[0] == 0 && pair[1] != u8::MAX) {
                Some(end) => (end + 2, rest[end + 1] == 1),
                None => (rest.len(), false),
            },
            _ => (1, false),
        };
        rest = rest.get(length..).unwrap_or_default();
        if !is_exact {
            return (encoded.len() - rest.len(), false);
        }
    }
    (encoded.len() - rest.len(), true)
}

/// Returns the key of the row in which a migration records its progress. `definition` identifies the migration.
pub fn progress_key(prefix: &[u8], definition: &str) -> Key {
    Index::new(prefix, PROGRESS_ID, false).key(&[&[0], blake3::hash(definition.as_bytes()).as_bytes()])
}

/// Returns the hash by which a migration recognizes a row's earlier value.
#[doc(hidden)]
pub fn fingerprint(value: &[u8]) -> [u8; 32] {
    blake3::hash(value).into()
}

/// If `stored` is a key in the table of indexes, returns the schema's prefix and the index ID.
pub fn parse_key(stored: &[u8]) -> Option<(&[u8], u64)> {
    let (length, rest) = stored.strip_prefix(&TABLE[..])?.split_first_chunk()?;
    let (prefix, rest) = rest.split_at_checked(u16::from_be_bytes(*length).into())?;
    Some((prefix, u64::from_be_bytes(*rest.first_chunk()?)))
}

/// If all keys from `start` to `end` belong to one index, returns the range of the rows that it describes.
pub fn described_rows(start: &[u8], end: &[u8]) -> Option<KeyRange> {
    let (prefix, _) = parse_key(start).filter(|index| parse_key(end) == Some(*index))?;
    prefix_range(prefix).ok()
}

/// Encodes a value. No encoding is a prefix of another.
fn encode(value: &Value) -> Option<Vec<u8>> {
    Some(match value {
        Value::Bool(value) => vec![BOOLEAN, u8::from(*value)],
        Value::Int(int) => encode_number(*int as f64, (i128::from(*int) - *int as f64 as i128) as i16),
        Value::BigInt(_) | Value::Float(_) => encode_number(value.as_float()?, 0),
        Value::Text(text) if text.len() <= TEXT_SORTED_BYTES => [&sorted_part(text)[..], &[0, 1]].concat(),
        Value::Text(text) => {
            [&sorted_part(text)[..], &[0, 2], blake3::hash(text.as_bytes()).as_bytes()].concat()
        }
        _ => return None,
    })
}

/// Like [`encode`], but also for null, arrays and objects.
fn encode_any(value: &Value) -> Vec<u8> {
    encode(value).unwrap_or_else(|| {
        let mut normal = rounded(value);
        if normal.is_null() {
            return vec![NULL];
        }
        normal.normalize();
        [&[COMPOUND][..], blake3::hash(normal.to_string().as_bytes()).as_bytes()].concat()
    })
}

/// Replaces long integers by the nearest floats, from which stored entries were computed.
fn rounded(value: &Value) -> Value {
    match value {
        Value::BigInt(_) => value.as_float().into(),
        Value::List(items) => Value::List(items.iter().map(rounded).collect()),
        Value::Object(fields) => {
            Value::Object(fields.iter().map(|(name, it)| (name.clone(), rounded(it))).collect())
        }
        other => other.clone(),
    }
}

/// Whether the first encoded value is a number that stands for several long integers.
fn is_rounded(encoded: &[u8]) -> bool {
    let number = encoded.get(..NUMBER_BYTES).filter(|number| number[0] == NUMBER);
    let end = -(i64::MIN as f64);
    number.is_some_and(|number| *number <= *encode_number(-end, 0) || *number >= *encode_number(end, 0))
}

/// Integers and fractions sort together: by the nearest float, and then by the difference from it.
fn encode_number(nearest: f64, difference: i16) -> Vec<u8> {
    // Adding zero turns -0.0 into 0.0.
    let bits = (nearest + 0.0).to_bits();
    let bits = if bits >> 63 == 1 { !bits } else { bits | 1 << 63 };
    [&[NUMBER][..], &bits.to_be_bytes(), &(difference as u16 ^ 1 << 15).to_be_bytes()].concat()
}

fn sorted_part(text: &str) -> Vec<u8> {
    let mut encoded = vec![TEXT];
    for byte in text.bytes().take(TEXT_SORTED_BYTES) {
        encoded.push(byte);
        encoded.extend((byte == 0).then_some(u8::MAX));
    }
    encoded
}

/// Returns the position before or after the entries of `value`. Long texts with the same start are in no particular
/// order, so the start of a range is before them all, and its end is after them all. The same holds for rounded integers.
fn edge(value: &Value, is_after: bool, is_end: bool) -> Option<Vec<u8>> {
    match value {
        Value::Text(text) if text.len() > TEXT_SORTED_BYTES => {
            Some([&sorted_part(text)[..], &[0, 2 + u8::from(is_end)]].concat())
        }
        _ => {
            let mut encoded = encode(value)?;
            let is_after = if is_rounded(&encoded) { is_end } else { is_after };
            encoded.extend(is_after.then_some(u8::MAX));
            Some(encoded)
        }
    }
}
