//! Tree entries and their encoding. An entry has a key, a value, or both.

use bytes::Bytes;

use super::encoding::{Reader, number_bytes, put_number, put_string};
use super::{CollectionError, PageNumber};

/// Which fields the entries of a tree have, and whether inner pages store entry counts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct TreeLayout {
    /// Entries are sorted by key. Without keys, entries stay at the position where they were inserted.
    pub has_keys: bool,
    pub has_values: bool,
    /// Each inner page stores the number of entries below it.
    pub counts: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Entry {
    pub key: Bytes,
    pub value: Value,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Value {
    Inline(Bytes),
    /// The value is stored alone in an overflow page.
    Overflow {
        page: PageNumber,
        bytes: u64,
    },
}

impl Default for Value {
    fn default() -> Value {
        Value::Inline(Bytes::new())
    }
}

impl Value {
    pub fn len(&self) -> u64 {
        match self {
            Value::Inline(bytes) => bytes.len() as u64,
            Value::Overflow { bytes, .. } => *bytes,
        }
    }

    pub fn is_overflow(&self) -> bool {
        matches!(self, Value::Overflow { .. })
    }
}

/// The number of leading entries up to the one with which the keys and values reach `max_bytes`.
pub(super) fn count_within(entries: &[Entry], max_bytes: u64) -> usize {
    let mut bytes = 0u64;
    let last = entries.iter().position(|entry| {
        bytes = bytes.saturating_add(entry.key.len() as u64).saturating_add(entry.value.len());
        bytes >= max_bytes
    });
    last.map_or(entries.len(), |last| last + 1)
}

impl Entry {
    pub fn write(&self, layout: TreeLayout, out: &mut Vec<u8>) {
        if layout.has_keys {
            put_string(out, &self.key);
        }
        match &self.value {
            _ if !layout.has_values => {}
            Value::Inline(bytes) => {
                put_number(out, (bytes.len() as u64) << 1);
                out.extend_from_slice(bytes);
            }
            Value::Overflow { page, bytes } => {
                put_number(out, bytes << 1 | 1);
                put_number(out, *page);
            }
        }
    }

    pub fn read(layout: TreeLayout, reader: &mut Reader) -> Result<Entry, CollectionError> {
        let key = if layout.has_keys { reader.string()? } else { Bytes::new() };
        if !layout.has_values {
            return Ok(Entry { key, ..Entry::default() });
        }
        let length = reader.number()?;
        let value = match length & 1 {
            0 => Value::Inline(reader.take(length >> 1)?),
            _ => Value::Overflow { page: reader.number()?, bytes: length >> 1 },
        };
        Ok(Entry { key, value })
    }

    /// Returns the number of bytes that [`Entry::write`] writes.
    pub fn stored_bytes(&self, layout: TreeLayout) -> usize {
        let string = |length: usize, factor: u64| number_bytes(length as u64 * factor) + length;
        let key = if layout.has_keys { string(self.key.len(), 1) } else { 0 };
        key + match &self.value {
            _ if !layout.has_values => 0,
            Value::Inline(bytes) => string(bytes.len(), 2),
            Value::Overflow { page, bytes } => number_bytes(bytes << 1) + number_bytes(*page),
        }
    }
}

pub(super) fn total_stored_bytes<'e>(
    entries: impl IntoIterator<Item = &'e Entry>,
    layout: TreeLayout,
) -> usize {
    entries.into_iter().map(|entry| entry.stored_bytes(layout)).sum()
}
