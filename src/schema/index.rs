//! The keys of index entries: an order-preserving encoding of field values, in a table of the hidden keyspace.
//!
//! | part of the key | bytes |
//! |---|---|
//! | table | `20 10` |
//! | the schema's prefix, from which permissions are derived | its length in 2 bytes, and the prefix |
//! | index ID | 8 bytes |
//! | field value | a type tag, and the encoded boolean, number or text |
//! | separator | `00` |
//! | row, unless the index is unique | the rest of the row's key after the prefix |
//!
//! An entry's value is the name of its row's key, and it expires together with the row. Missing fields, null, arrays and
//! objects have no entry. Long text and long keys are cut and end with a hash, so an entry always fits in a key. A
//! lookup can therefore return extra rows, but never misses one.
//!
//! ID 0 is not an index. Its rows record the progress of migrations ([`progress_key`]).

use std::ops::Bound;

use nodenomad_model::fence::prefix_range;
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_query::Value;

/// The ID under which migrations record their progress.
pub const PROGRESS_ID: u64 = 0;

const TABLE: [u8; 2] = [0x20, 0x10];
const BOOLEAN: u8 = 1;
const NUMBER: u8 = 2;
const TEXT: u8 = 3;
/// Text is sorted by this many bytes.
const TEXT_SORTED_BYTES: usize = 256;
/// Rows with equal values are sorted by this many bytes of their keys.
const ROW_SORTED_BYTES: usize = 1024;

/// One index of a schema.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Index {
    /// The start of every entry's key.
    header: Vec<u8>,
    prefix_bytes: usize,
    is_unique: bool,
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
        let rest = if self.is_unique { &[][..] } else { name.get(self.prefix_bytes..)? };
        Some(match rest.split_at_checked(ROW_SORTED_BYTES) {
            Some((sorted, _)) => self.key(&[&encode(value)?, &[0], sorted, blake3::hash(rest).as_bytes()]),
            None => self.key(&[&encode(value)?, &[0], rest]),
        })
    }

    /// Returns the range of all entries.
    pub fn all(&self) -> KeyRange {
        KeyRange::new(self.key(&[]), Some(self.key(&[&[u8::MAX]])))
    }

    /// Returns a range with the entries of all values within the bounds. As in comparisons, values of another type than
    /// the bounds are outside. Returns `None` if a bound is a value that is not indexed.
    pub fn range(&self, (lower, upper): (Bound<Value>, Bound<Value>)) -> Option<KeyRange> {
        let tag = match (&lower, &upper) {
            (Bound::Included(low), Bound::Included(high)) if low == high => {
                let value = encode(low)?;
                return Some(KeyRange::new(self.key(&[&value]), Some(self.key(&[&value, &[1]]))));
            }
            (Bound::Included(value) | Bound::Excluded(value), _)
            | (_, Bound::Included(value) | Bound::Excluded(value)) => encode(value)?[0],
            (Bound::Unbounded, Bound::Unbounded) => return Some(self.all()),
        };
        let of_type = KeyRange::new(self.key(&[&[tag]]), Some(self.key(&[&[tag + 1]])));
        let start = match &lower {
            Bound::Unbounded => of_type.start.clone(),
            Bound::Included(value) => self.key(&[&edge(value, false, false)?]),
            Bound::Excluded(value) => self.key(&[&edge(value, true, false)?]),
        };
        let end = match &upper {
            Bound::Unbounded => None,
            Bound::Included(value) => Some(self.key(&[&edge(value, true, true)?])),
            Bound::Excluded(value) => Some(self.key(&[&edge(value, false, true)?])),
        };
        Some(KeyRange::new(start, end).intersection(&of_type))
    }

    fn key(&self, parts: &[&[u8]]) -> Key {
        let mut bytes = self.header.clone();
        parts.iter().for_each(|part| bytes.extend_from_slice(part));
        Key::from_internal(bytes.into()).expect("the parts of an entry are cut to fit in a key")
    }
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
        Value::Float(float) => encode_number(*float, 0),
        Value::Text(text) if text.len() <= TEXT_SORTED_BYTES => [&sorted_part(text)[..], &[0, 1]].concat(),
        Value::Text(text) => {
            [&sorted_part(text)[..], &[0, 2], blake3::hash(text.as_bytes()).as_bytes()].concat()
        }
        _ => return None,
    })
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
/// order, so the start of a range is before them all, and its end is after them all.
fn edge(value: &Value, is_after: bool, is_end: bool) -> Option<Vec<u8>> {
    match value {
        Value::Text(text) if text.len() > TEXT_SORTED_BYTES => {
            Some([&sorted_part(text)[..], &[0, 2 + u8::from(is_end)]].concat())
        }
        _ => Some([&encode(value)?[..], &[u8::from(is_after)]].concat()),
    }
}
