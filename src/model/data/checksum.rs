//! An order-independent checksum of rows, with which a backup is verified against the shards.
//!
//! Each row is hashed with BLAKE3, and the hashes are added modulo 2^128. The checksum of a range is therefore the sum
//! of the checksums of its pieces, wherever shards and pages divide it. It detects faults, not deliberate collisions.
//!
//! Clients and nodes of different releases compare checksums, so the encoding of a row must not change.

use std::ops::AddAssign;

use super::key::Key;
use super::row::RowKind;
use crate::clock::time::Timestamp;

/// The number of rows in a set, and a digest of them. The default is the checksum of no rows.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Checksum {
    /// The number of rows.
    pub rows: u64,
    /// The sum of the rows' hashes, modulo 2^128.
    pub digest: u128,
}

impl Checksum {
    /// The checksum of one row. `value` is `None` if an incremental backup omits it.
    pub fn of_row(
        key: &Key,
        stamp: Timestamp,
        expires_at_ms: Option<u64>,
        kind: RowKind,
        value: Option<&[u8]>,
    ) -> Checksum {
        let mut hasher = blake3::Hasher::new();
        let numbers = [
            key.as_bytes().len() as u64,
            stamp.0,
            expires_at_ms.unwrap_or(0),
            kind.number().into(),
            value.is_some().into(),
        ];
        hasher.update(numbers.map(u64::to_be_bytes).as_flattened());
        hasher.update(key.as_bytes()).update(value.unwrap_or_default());
        let mut digest = [0; size_of::<u128>()];
        hasher.finalize_xof().fill(&mut digest);
        Checksum { rows: 1, digest: u128::from_be_bytes(digest) }
    }
}

impl AddAssign for Checksum {
    fn add_assign(&mut self, other: Checksum) {
        self.rows = self.rows.wrapping_add(other.rows);
        self.digest = self.digest.wrapping_add(other.digest);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn every_field_of_a_row_changes_the_digest() {
        let (a, ab) = (Key::from_name(b"a").unwrap(), Key::from_name(b"ab").unwrap());
        let rows = [
            Checksum::of_row(&a, Timestamp(1), None, RowKind::Value, Some(b"b")),
            Checksum::of_row(&ab, Timestamp(1), None, RowKind::Value, Some(b"")),
            Checksum::of_row(&ab, Timestamp(1), None, RowKind::Value, None),
            Checksum::of_row(&a, Timestamp(2), None, RowKind::Value, Some(b"b")),
            Checksum::of_row(&a, Timestamp(1), Some(5), RowKind::Value, Some(b"b")),
            Checksum::of_row(&a, Timestamp(1), None, RowKind::Collection, Some(b"b")),
            Checksum::of_row(&a, Timestamp(1), None, RowKind::Value, Some(b"c")),
        ];
        assert_eq!(rows.iter().map(|row| row.digest).collect::<BTreeSet<_>>().len(), rows.len());
    }
}
