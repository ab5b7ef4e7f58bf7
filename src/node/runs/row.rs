//! A borrowed version of a key, and its encoding within a block.
//!
//! ```text
//! | flags u8 | key length u16 | timestamp u64 | key | expiry u64, if flagged | value |
//! ```
//!
//! The flags are 1 for a value (without it, the row is a tombstone), 2 for an expiry, 4 for the root of a collection,
//! and 8 for a page of a collection. The value extends to the end of the row.

use std::cmp::Reverse;

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::data::row::{RowKind, Version};

const HAS_VALUE: u8 = 1;
const EXPIRES: u8 = 2;
const IS_COLLECTION: u8 = 4;
const IS_PAGE: u8 = 8;
const HEADER_BYTES: usize = 11;

/// The order of rows: by key, and then newest first.
pub type SortKey<'a> = (&'a [u8], Reverse<Timestamp>);

/// A key and one of its versions. The fields are those of [`Version`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Row<'a> {
    pub key: &'a [u8],
    pub stamp: Timestamp,
    pub expires_at: Option<Timestamp>,
    pub value: Option<&'a [u8]>,
    pub kind: RowKind,
}

impl<'a> Row<'a> {
    pub fn new(key: &'a Key, version: &'a Version) -> Row<'a> {
        let Version { stamp, expires_at, kind, .. } = *version;
        Row { key: key.as_bytes(), stamp, expires_at, value: version.value.as_deref(), kind }
    }

    /// A row with a plain value that never expires.
    pub(crate) fn plain(key: &'a [u8], stamp: Timestamp, value: &'a [u8]) -> Row<'a> {
        Row { key, stamp, expires_at: None, value: Some(value), kind: RowKind::Value }
    }

    /// Copies the value, so that the version does not keep a block alive outside the cache's budget.
    pub fn to_version(self) -> Version {
        let Row { stamp, expires_at, kind, .. } = self;
        Version { stamp, expires_at, value: self.value.map(Bytes::copy_from_slice), kind }
    }

    /// Bytes of the key and the value.
    pub fn bytes(&self) -> usize {
        self.key.len() + self.value.map_or(0, <[u8]>::len)
    }

    pub(crate) fn sort_key(&self) -> SortKey<'a> {
        (self.key, Reverse(self.stamp))
    }

    pub(crate) fn encoded_bytes(&self) -> usize {
        HEADER_BYTES + self.expires_at.map_or(0, |_| size_of::<u64>()) + self.bytes()
    }

    pub(crate) fn encode(&self, to: &mut Vec<u8>) {
        let mut flags = match self.kind {
            RowKind::Value => 0,
            RowKind::Collection => IS_COLLECTION,
            RowKind::Page => IS_PAGE,
        };
        flags |= if self.value.is_some() { HAS_VALUE } else { 0 };
        flags |= if self.expires_at.is_some() { EXPIRES } else { 0 };
        let key_bytes = u16::try_from(self.key.len()).expect("the writer rejects longer keys");
        to.push(flags);
        to.extend_from_slice(&key_bytes.to_le_bytes());
        to.extend_from_slice(&self.stamp.0.to_le_bytes());
        to.extend_from_slice(self.key);
        if let Some(end) = self.expires_at {
            to.extend_from_slice(&end.0.to_le_bytes());
        }
        to.extend_from_slice(self.value.unwrap_or_default());
    }

    /// Returns `None` if `encode` cannot have produced the bytes.
    #[inline]
    pub(crate) fn decode(stored: &'a [u8]) -> Option<Row<'a>> {
        let (&[flags, low, high, stamp @ ..], rest) = stored.split_first_chunk::<HEADER_BYTES>()?;
        let (key, rest) = rest.split_at_checked(u16::from_le_bytes([low, high]).into())?;
        let kind = match flags & !(HAS_VALUE | EXPIRES) {
            0 => RowKind::Value,
            IS_COLLECTION => RowKind::Collection,
            IS_PAGE => RowKind::Page,
            _ => return None,
        };
        let (expires_at, rest) = match flags & EXPIRES {
            0 => (None, rest),
            _ => rest
                .split_first_chunk()
                .map(|(end, rest)| (Some(Timestamp(u64::from_le_bytes(*end))), rest))?,
        };
        let value = match flags & HAS_VALUE {
            0 if rest.is_empty() => None,
            0 => return None,
            _ => Some(rest),
        };
        Some(Row { key, stamp: Timestamp(u64::from_le_bytes(stamp)), expires_at, value, kind })
    }
}
