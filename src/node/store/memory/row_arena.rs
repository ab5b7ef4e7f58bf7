//! An append-only arena for a memtable's rows, with stable row ids and a partitioned hash index.
//!
//! Adding a row never moves other rows or rehashes all keys, so its cost does not depend on the number of
//! rows. That matters because inserts block both applying and reading. Growing a single vector and rehashing
//! a single hash table blocked them for up to half a second (traced while loading five million keys).

use hashbrown::HashTable;
use nodenomad_model::data::key::Key;

use super::version_chain::VersionChain;

/// The number of rows allocated at once.
const CHUNK_ROWS: usize = 1024;
/// The number of partitions of the hash index. Each grows independently and without reading any row.
const PARTITIONS: usize = 64;

/// A row: a key and its versions.
pub type Row = (Key, VersionChain);

/// Rows in insertion order. Rows are never removed.
#[derive(Clone, Default)]
pub struct RowArena {
    /// All chunks except the last are full.
    chunks: Vec<Vec<Row>>,
}

/// Maps key hashes to row ids.
#[derive(Clone)]
pub struct RowIndex {
    partitions: Vec<HashTable<IndexEntry>>,
}

#[derive(Clone, Copy)]
struct IndexEntry {
    row: u32,
    tag: u32,
}

impl RowArena {
    pub fn len(&self) -> usize {
        let full = self.chunks.len().saturating_sub(1) * CHUNK_ROWS;
        full + self.chunks.last().map_or(0, Vec::len)
    }

    pub fn get(&self, row: u32) -> &Row {
        &self.chunks[row as usize / CHUNK_ROWS][row as usize % CHUNK_ROWS]
    }

    pub fn get_mut(&mut self, row: u32) -> &mut Row {
        &mut self.chunks[row as usize / CHUNK_ROWS][row as usize % CHUNK_ROWS]
    }

    /// Adds a row and returns its id.
    pub fn push(&mut self, row: Row) -> u32 {
        let row_id = u32::try_from(self.len()).expect("a memtable has fewer than 2^32 rows");
        match self.chunks.last_mut().filter(|chunk| chunk.len() < CHUNK_ROWS) {
            Some(chunk) => chunk.push(row),
            None => {
                // The first chunk grows on demand, because most shards of a node have few rows in memory.
                let mut chunk = Vec::with_capacity(if self.chunks.is_empty() { 0 } else { CHUNK_ROWS });
                chunk.push(row);
                self.chunks.push(chunk);
            }
        }
        row_id
    }
}

impl Default for RowIndex {
    fn default() -> RowIndex {
        RowIndex { partitions: (0..PARTITIONS).map(|_| HashTable::new()).collect() }
    }
}

impl RowIndex {
    /// Returns the row with this hash for which `is_match` is true. `is_match` is rarely called for any other
    /// row.
    pub fn find(&self, hash: u64, mut is_match: impl FnMut(u32) -> bool) -> Option<u32> {
        let tag = tag(hash);
        let found = self.partitions[partition(hash)]
            .find(spread(tag), |entry| entry.tag == tag && is_match(entry.row));
        found.map(|entry| entry.row)
    }

    /// Adds a row that is not in the index yet.
    pub fn insert(&mut self, hash: u64, row: u32) {
        let entry = IndexEntry { row, tag: tag(hash) };
        self.partitions[partition(hash)].insert_unique(spread(entry.tag), entry, |entry| spread(entry.tag));
    }
}

/// The upper half of the hash. It is long enough to make false matches rare, and also selects the bucket
/// within a partition.
fn tag(hash: u64) -> u32 {
    (hash >> 32) as u32
}

/// Selects the partition, using bits that are not part of the tag.
fn partition(hash: u64) -> usize {
    hash as usize % PARTITIONS
}

/// Spreads the tag over 64 bits, because the hash table uses both the lowest and the highest bits.
/// Multiplying by an odd number (2^64 over the golden ratio) is Fibonacci hashing: Knuth, The Art of Computer
/// Programming, volume 3, section 6.4.
fn spread(tag: u32) -> u64 {
    u64::from(tag).wrapping_mul(0x9E37_79B9_7F4A_7C15)
}

#[cfg(test)]
mod tests {
    use nodenomad_model::clock::time::Timestamp;
    use nodenomad_model::data::row::Version;

    use super::*;

    fn row(n: u64) -> Row {
        (Key::from_name(&n.to_be_bytes()).unwrap(), VersionChain::new(Version::tombstone(Timestamp(n))))
    }

    #[test]
    fn rows_do_not_move_when_the_arena_grows() {
        let mut rows = RowArena::default();
        let mut first = None;
        for n in 0..3 * CHUNK_ROWS + 1 {
            assert_eq!((rows.len(), rows.push(row(n as u64))), (n, n as u32));
            if n == CHUNK_ROWS {
                first = Some(std::ptr::from_ref(rows.get(CHUNK_ROWS as u32)));
            }
        }
        assert!((0..rows.len()).all(|n| rows.get(n as u32).1.newest().stamp.0 == n as u64));
        assert_eq!(first, Some(std::ptr::from_ref(rows.get(CHUNK_ROWS as u32))));
    }

    /// Includes hashes that share the partition bits or the whole tag.
    #[test]
    fn every_row_is_found_by_its_hash() {
        let hashes =
            |n: u64| [n, n << 32, n << 6, n.wrapping_mul(0x2545_F491_4F6C_DD1D), ((n % 7) << 32) | n];
        for kind in 0..5 {
            let mut index = RowIndex::default();
            let count = 5000;
            for n in 0..count {
                let hash = hashes(n)[kind];
                assert_eq!(index.find(hash, |row| u64::from(row) == n), None);
                index.insert(hash, n as u32);
            }
            for n in 0..count {
                assert_eq!(index.find(hashes(n)[kind], |row| u64::from(row) == n), Some(n as u32));
            }
        }
    }
}
