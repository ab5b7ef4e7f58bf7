//! A block: sorted rows with an offset array, for binary search and for iteration in both directions.
//!
//! ```text
//! | rows | the end offset of each row, u32 | the number of rows, u32 |
//! ```
//!
//! A block has at least one row. It is validated once, when it is decoded, so that access to its rows cannot fail.

use bytes::Bytes;

use super::error::Malformed;
use super::row::{Row, SortKey};

const OFFSET_BYTES: usize = size_of::<u32>();
const CACHE_LINE_BYTES: usize = 64;
/// Enough for a block of the default size.
const PREFETCH_LINES: usize = 64;

/// A valid, uncompressed block. Clones share their bytes.
#[derive(Clone)]
pub struct Block {
    bytes: Bytes,
    rows: usize,
    /// Where the rows end and the offset array begins.
    offsets_at: usize,
}

/// Collects the rows of a block.
#[derive(Default)]
pub struct BlockBuilder {
    bytes: Vec<u8>,
    ends: Vec<u32>,
}

impl Block {
    pub fn decode(bytes: Bytes) -> Result<Block, Malformed> {
        let bad_count = Malformed("a block has an invalid number of rows");
        let (rest, rows) = bytes.split_last_chunk().ok_or(bad_count)?;
        let rows = u32::from_le_bytes(*rows) as usize;
        if rows == 0 || rows > rest.len() / OFFSET_BYTES {
            return Err(bad_count);
        }
        let offsets_at = rest.len() - rows * OFFSET_BYTES;
        let block = Block { bytes, rows, offsets_at };
        let mut previous = None;
        for n in 0..rows {
            let row = block.decode_row(n).ok_or(Malformed("a block has an invalid row"))?;
            if previous.replace(row.sort_key()) >= Some(row.sort_key()) {
                return Err(Malformed("the rows of a block are out of order"));
            }
        }
        Ok(block)
    }

    pub fn as_bytes(&self) -> &[u8] {
        &self.bytes
    }

    /// Returns a part of the block's bytes without copying it.
    pub fn share(&self, part: &[u8]) -> Bytes {
        self.bytes.slice_ref(part)
    }

    pub fn rows(&self) -> usize {
        self.rows
    }

    #[inline]
    pub fn row(&self, n: usize) -> Row<'_> {
        self.decode_row(n).expect("the row exists, and was validated with its block")
    }

    pub fn last_row(&self) -> Row<'_> {
        self.row(self.rows - 1)
    }

    pub fn iter(&self) -> impl Iterator<Item = Row<'_>> {
        (0..self.rows).map(|n| self.row(n))
    }

    /// Loads the block into the processor's cache. These loads overlap, whereas each probe of [`Block::seek`] would wait
    /// for its own cache miss. A prefetch instruction would need unsafe code.
    pub fn prefetch(&self) {
        let lines = self.bytes.iter().step_by(CACHE_LINE_BYTES).take(PREFETCH_LINES);
        std::hint::black_box(lines.fold(0, |sum, byte| sum ^ byte));
    }

    /// The number of the first row at or after `target`, or of the last row if all rows are before it.
    pub fn seek(&self, target: SortKey<'_>) -> usize {
        let mut candidates = 0..self.rows - 1;
        while !candidates.is_empty() {
            let middle = candidates.start.midpoint(candidates.end);
            match self.row(middle).sort_key() < target {
                true => candidates.start = middle + 1,
                false => candidates.end = middle,
            }
        }
        candidates.start
    }

    #[inline]
    fn decode_row(&self, n: usize) -> Option<Row<'_>> {
        let (rows, offsets) = self.bytes.split_at(self.offsets_at);
        let ends = &offsets.as_chunks::<OFFSET_BYTES>().0[..self.rows];
        let end_of = |n: usize| u32::from_le_bytes(ends[n]) as usize;
        Row::decode(rows.get(n.checked_sub(1).map_or(0, end_of)..end_of(n))?)
    }
}

impl BlockBuilder {
    /// The size of the block if `row` were its last row.
    pub fn bytes_with(&self, row: &Row<'_>) -> usize {
        self.bytes.len() + row.encoded_bytes() + (self.ends.len() + 2) * OFFSET_BYTES
    }

    /// Adds a row, which must sort after the previous one.
    pub fn add(&mut self, row: &Row<'_>) {
        row.encode(&mut self.bytes);
        // The writer rejects a block long before its offsets overflow.
        self.ends.push(self.bytes.len() as u32);
    }

    /// Returns the block, unless it has no rows, and starts the next one.
    pub fn finish(&mut self) -> Option<Block> {
        let rows = self.ends.len();
        if rows == 0 {
            return None;
        }
        let offsets_at = self.bytes.len();
        let mut bytes = Vec::with_capacity(offsets_at + (rows + 1) * OFFSET_BYTES);
        bytes.append(&mut self.bytes);
        for number in self.ends.drain(..).chain([rows as u32]) {
            bytes.extend_from_slice(&number.to_le_bytes());
        }
        Some(Block { bytes: bytes.into(), rows, offsets_at })
    }
}

#[cfg(test)]
mod tests {
    use nodenomad_model::clock::time::Timestamp;

    use super::*;

    fn encoded(rows: [(&str, u64); 2]) -> Vec<u8> {
        let mut builder = BlockBuilder::default();
        for (key, stamp) in rows {
            builder.add(&Row::plain(key.as_bytes(), Timestamp(stamp), b"value"));
        }
        builder.finish().unwrap().as_bytes().to_vec()
    }

    #[test]
    fn the_builder_predicts_the_size_of_its_block() {
        let rows = Vec::from_iter((0..5).map(|n| Row::plain(b"key", Timestamp(9 - n), b"value")));
        let mut builder = BlockBuilder::default();
        rows[..4].iter().for_each(|row| builder.add(row));
        let predicted = builder.bytes_with(&rows[4]);
        builder.add(&rows[4]);
        assert_eq!(builder.finish().unwrap().as_bytes().len(), predicted);
    }

    #[test]
    fn malformed_blocks_are_rejected() {
        let valid = encoded([("a", 2), ("a", 1)]);
        assert_eq!(Block::decode(valid.clone().into()).unwrap().rows(), 2);
        let with = |at: usize, byte: u8| [&valid[..at], &[byte], &valid[at + 1..]].concat();
        let count_at = valid.len() - OFFSET_BYTES;
        for (problem, bytes) in [
            ("no count", vec![1, 0]),
            ("no rows", with(count_at, 0)),
            ("more rows than bytes", with(count_at + 3, 0xff)),
            ("an offset beyond the rows", with(count_at - OFFSET_BYTES, 35)),
            ("a truncated row", with(count_at - 2 * OFFSET_BYTES, 3)),
            ("unknown flags", with(0, 0x11)),
            ("a tombstone with a value", with(0, 0)),
            ("a truncated expiry", with(0, 3)),
            ("a key beyond its row", with(1, 7)),
            ("descending keys", encoded([("b", 1), ("a", 1)])),
            ("a repeated version", encoded([("a", 1), ("a", 1)])),
        ] {
            assert!(Block::decode(bytes.into()).is_err(), "{problem}");
        }
    }
}
