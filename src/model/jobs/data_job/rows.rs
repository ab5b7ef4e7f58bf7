//! The keys and encodings of a job's rows in the hidden keyspace.

use bytes::Bytes;

use super::wire::{KeyList, Range};
use crate::data::key::{Key, KeyError, KeyRange};

/// Maximum number of kept keys that a progress row names. The receipts name all of them.
pub const KEPT_EXAMPLES_MAX: usize = 10;

const PROGRESS_TABLE: u8 = 0x70;
const RECEIPT_TABLE: u8 = 0x71;

/// Returns the key of a job's progress row.
pub fn progress_key(job: u64) -> Key {
    Key::FIRST_HIDDEN.sibling(&[&[PROGRESS_TABLE][..], &job.to_be_bytes()].concat())
}

/// Returns the key of one of a job's receipts.
pub fn receipt_key(job: u64, number: u64) -> Key {
    Key::FIRST_HIDDEN.sibling(&[&[RECEIPT_TABLE][..], &job.to_be_bytes(), &number.to_be_bytes()].concat())
}

/// Whether a key, in its stored form, is that of a progress row or of a receipt.
pub fn is_job_key(stored: &[u8]) -> bool {
    Key::is_hidden_bytes(stored) && matches!(stored.get(1), Some(&(PROGRESS_TABLE | RECEIPT_TABLE)))
}

impl KeyList {
    /// Encodes keys. Only ascending keys compress well.
    pub fn new(keys: &[Key]) -> KeyList {
        let mut lengths = Vec::with_capacity(2 * keys.len());
        let mut suffixes = Vec::new();
        let mut previous: &[u8] = &[];
        for key in keys.iter().map(Key::as_bytes) {
            let shared = key.iter().zip(previous).take_while(|(one, other)| one == other).count();
            lengths.extend([shared as u32, (key.len() - shared) as u32]);
            suffixes.extend_from_slice(&key[shared..]);
            previous = key;
        }
        KeyList { lengths, suffixes: suffixes.into() }
    }

    /// Decodes the keys. Returns `None` if the list is damaged.
    pub fn keys(&self) -> Option<Vec<Key>> {
        let mut keys: Vec<Key> = Vec::with_capacity(self.lengths.len() / 2);
        let mut rest = &self.suffixes[..];
        for pair in self.lengths.chunks(2) {
            let &[shared, own] = pair else { return None };
            let prefix = keys.last().map_or(&[][..], Key::as_bytes).get(..shared as usize)?;
            let suffix = rest.split_off(..own as usize)?;
            keys.push(Key::from_internal(Bytes::from([prefix, suffix].concat())).ok()?);
        }
        rest.is_empty().then_some(keys)
    }
}

impl Range {
    /// Encodes a range of user keys.
    pub fn new(range: &KeyRange) -> Range {
        let range = range.clone().without_hidden();
        Range {
            start: range.start.to_bytes(),
            end: range.end.as_ref().map(Key::to_bytes).unwrap_or_default(),
        }
    }

    /// Validates a range from a client. It must contain at least one key, and only user keys.
    pub fn parse(&self) -> Result<KeyRange, KeyError> {
        let end = Key::from_internal(self.end.clone())?;
        let range = KeyRange::new(Key::from_internal(self.start.clone())?, Some(end)).without_hidden();
        if range.start.is_system() || range.is_empty() { Err(KeyError::Keyspace) } else { Ok(range) }
    }

    /// Whether the range has a key in common with another one.
    pub fn overlaps(&self, other: &KeyRange) -> bool {
        other.start.as_bytes() < &self.end[..]
            && other.end.as_ref().is_none_or(|end| &self.start[..] < end.as_bytes())
    }

    /// Whether the range contains a key, which is given in its stored form.
    pub fn contains(&self, stored: &[u8]) -> bool {
        (&self.start[..]..&self.end[..]).contains(&stored)
    }
}
