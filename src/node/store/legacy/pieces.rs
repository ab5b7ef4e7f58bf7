//! Overflow storage: large values are kept in pieces outside their rows (key-value separation).
//!
//! redb gives a row that does not fit a page its own page, rounded up to a power of two, so a 4 KiB value
//! takes 8 KiB. A flush also moves replaced versions into a history run. A large value would thus be written
//! twice, each time with up to 100% padding. Instead, the value is cut into pieces that exactly fill pages of
//! one, two, four or more blocks. The pieces are stored in their own table under increasing numbers. The row
//! holds the number of the first piece and the remainder of the value. When the row moves to a history run,
//! the pieces stay in place.
//!
//! A value is either read back completely or reported as corrupt. This module does not track references: the
//! code that drops the last row with a value must remove its pieces.

use bytes::Bytes;
use redb::{ReadOnlyTable, Table, TableDefinition, WriteTransaction};

use nodenomad_model::row::Version;

use crate::dirty::BLOCK_BYTES;
use crate::engine::EngineError;
use crate::record::{self, OverflowRef, VersionHeader};

/// Maps the number of a piece to its bytes.
pub const PIECES: TableDefinition<u64, &[u8]> = TableDefinition::new("pieces");

/// Overhead of a page that holds a single piece: redb 4 starts a leaf with 4 bytes, followed by the value's
/// end offset and the key.
const LEAF_HEAD_BYTES: usize = 4 + size_of::<u32>() + size_of::<u64>();

/// The table of pieces, open for writing.
pub struct PieceTable<'t> {
    table: Table<'t, u64, &'static [u8]>,
    /// The number of the next piece.
    pub next: u64,
}

impl<'t> PieceTable<'t> {
    /// Opens the table, creating it if necessary. New pieces are numbered from `next`.
    pub fn open(transaction: &'t WriteTransaction, next: u64) -> Result<PieceTable<'t>, EngineError> {
        Ok(PieceTable { table: transaction.open_table(PIECES)?, next })
    }

    /// Appends the encoded version to `to`, and stores most of a large value in this table. Returns the
    /// version's header.
    pub fn encode(&mut self, version: &Version, to: &mut Vec<u8>) -> Result<VersionHeader, EngineError> {
        let mut header = VersionHeader::of(version);
        let (mut rest, first) = (version.value.as_deref().unwrap_or_default(), self.next);
        while let Some(bytes) = piece_bytes(rest.len()) {
            let (piece, left) = rest.split_at(bytes);
            if self.table.insert(self.next, piece)?.is_some() {
                return Err(EngineError::Damaged(
                    "the number for a new piece of a large value is already in use".into(),
                ));
            }
            self.next += 1;
            rest = left;
        }
        if self.next > first {
            let bytes = header.value_bytes.unwrap_or(0) - rest.len();
            let bytes = u32::try_from(bytes).expect("the size of a value is limited");
            header.overflow = Some(OverflowRef { first, bytes });
        }
        record::encode(&header, rest, to);
        Ok(header)
    }

    /// Removes the pieces of a value that no row references any more.
    pub fn remove(&mut self, overflow: OverflowRef) -> Result<(), EngineError> {
        let (mut number, mut left) = (overflow.first, overflow.bytes as usize);
        while left > 0 {
            let piece = self.table.remove(number)?;
            left = remaining_after(left, piece.as_ref().map_or(&[], |piece| piece.value()))?;
            number += 1;
        }
        Ok(())
    }
}

/// Assembles a version with its complete value from a decoded row. `pieces` is `None` if the file has no
/// table of pieces.
pub fn read_version(
    pieces: Option<&ReadOnlyTable<u64, &'static [u8]>>,
    (header, rest): (VersionHeader, &[u8]),
) -> Result<Version, EngineError> {
    let value = match (header.value_bytes, header.overflow) {
        (None, _) => None,
        (Some(_), None) => Some(Bytes::copy_from_slice(rest)),
        (Some(value_bytes), Some(overflow)) => {
            let mut value = Vec::with_capacity(value_bytes);
            let (mut number, mut left) = (overflow.first, overflow.bytes as usize);
            while left > 0 {
                let piece = pieces.map(|pieces| pieces.get(number)).transpose()?.flatten();
                let piece = piece.as_ref().map_or(&[][..], |piece| piece.value());
                left = remaining_after(left, piece)?;
                value.extend_from_slice(piece);
                number += 1;
            }
            value.extend_from_slice(rest);
            Some(value.into())
        }
    };
    Ok(Version { stamp: header.stamp, expires_at: header.expires_at, value, kind: header.kind })
}

/// Returns the size of the next piece when `left` bytes of the value remain. Returns `None` if the remainder
/// does not fill a page and stays in the row.
fn piece_bytes(left: usize) -> Option<usize> {
    let blocks = (left + LEAF_HEAD_BYTES) / BLOCK_BYTES;
    blocks.checked_ilog2().map(|order| (BLOCK_BYTES << order) - LEAF_HEAD_BYTES)
}

/// Returns the bytes that remain after `piece`. An empty piece counts as missing.
fn remaining_after(left: usize, piece: &[u8]) -> Result<usize, EngineError> {
    let rest = left.checked_sub(piece.len()).filter(|_| !piece.is_empty());
    rest.ok_or_else(|| {
        EngineError::Damaged("a piece of a large value is missing or has the wrong size".into())
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use redb::{Database, ReadableDatabase, ReadableTableMetadata, backends::InMemoryBackend};

    use super::*;
    use nodenomad_model::row::RowKind;
    use nodenomad_model::time::Timestamp;

    fn version(bytes: usize) -> Version {
        let value = (0..bytes).map(|n| (n % 251) as u8).collect::<Vec<_>>();
        Version {
            stamp: Timestamp(bytes as u64),
            expires_at: None,
            value: Some(value.into()),
            kind: RowKind::Value,
        }
    }

    /// Writes values of these sizes in order. Returns their encoded rows and headers.
    fn written(database: &Database, sizes: &[usize]) -> Vec<(Vec<u8>, VersionHeader)> {
        let transaction = database.begin_write().unwrap();
        let mut pieces = PieceTable::open(&transaction, 0).unwrap();
        let write = |bytes: &usize| {
            let mut stored = Vec::new();
            let header = pieces.encode(&version(*bytes), &mut stored).unwrap();
            (stored, header)
        };
        let rows = sizes.iter().map(write).collect();
        drop(pieces);
        transaction.commit().unwrap();
        rows
    }

    fn database() -> Database {
        Database::builder().create_with_backend(InMemoryBackend::new()).unwrap()
    }

    fn table(database: &Database) -> ReadOnlyTable<u64, &'static [u8]> {
        database.begin_read().unwrap().open_table(PIECES).unwrap()
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 30, ..ProptestConfig::default() })]

        #[test]
        fn values_round_trip_and_removal_leaves_no_pieces(sizes in prop::collection::vec(0..100_000usize, 1..8)) {
            let database = database();
            let rows = written(&database, &sizes);
            let pieces = table(&database);
            for ((stored, header), bytes) in rows.iter().zip(&sizes) {
                prop_assert_eq!(header.value_bytes, Some(*bytes));
                prop_assert!(stored.len() < BLOCK_BYTES + 32, "{} of {}", stored.len(), bytes);
                prop_assert_eq!(read_version(Some(&pieces), record::decode(stored).unwrap()).unwrap(), version(*bytes));
            }
            let transaction = database.begin_write().unwrap();
            let mut open = PieceTable::open(&transaction, 0).unwrap();
            for overflow in rows.iter().filter_map(|(_, header)| header.overflow) {
                open.remove(overflow).unwrap();
                prop_assert!(open.remove(overflow).is_err(), "the pieces are already removed");
            }
            drop(open);
            transaction.commit().unwrap();
            prop_assert_eq!(table(&database).len().unwrap(), 0);
            // A read transaction that began earlier still sees the pieces.
            for ((stored, _), bytes) in rows.iter().zip(&sizes) {
                prop_assert_eq!(read_version(Some(&pieces), record::decode(stored).unwrap()).unwrap(), version(*bytes));
            }
        }
    }

    /// Without pieces, a 4 KiB value would take 8 KiB.
    #[test]
    fn pieces_fill_their_pages() {
        for bytes in [4 << 10, 8 << 10, 12 << 10, 16 << 10, 64 << 10] {
            let database = database();
            written(&database, &[bytes; 100]);
            let transaction = database.begin_write().unwrap();
            let pages = transaction.open_table(PIECES).unwrap().stats().unwrap();
            let share = pages.fragmented_bytes() as f64 / (bytes * 100) as f64;
            assert!(share < 0.05, "{share} of values of {bytes} bytes");
        }
    }

    #[test]
    fn a_missing_piece_is_reported_as_damage() {
        let database = database();
        let (stored, _) = &written(&database, &[5000])[0];
        let row = record::decode(stored).unwrap();
        assert!(matches!(read_version(None, row), Err(EngineError::Damaged(_))));
        let empty = self::database();
        written(&empty, &[]);
        assert!(matches!(read_version(Some(&table(&empty)), row), Err(EngineError::Damaged(_))));
    }
}
