//! A compact set of rows with constant-time lookup, ordered iteration and random sampling.
//!
//! A cache's hit rate depends on how many rows fit, so a row is one allocation for its key and value, plus a header in
//! a slab. Two indexes refer to the slab by 32-bit positions: a hash table, and sorted blocks that act as a B-tree with
//! two levels. Rows are copied in, so they never keep a network buffer alive.

use std::collections::BTreeSet;
use std::hash::{BuildHasher, RandomState};

use hashbrown::HashTable;
use nodenomad_model::clock::time::Timestamp;

use super::usage::Usage;

/// The memory of a row besides its allocation: its header, and its average cost in the hash table (24 bytes) and in
/// the sorted blocks (8 bytes).
pub const ROW_OVERHEAD_BYTES: u64 = size_of::<Row>() as u64 + 24 + 8;
/// Headers in one page of the slab. The slab grows by pages, so it is never copied.
const PAGE_ROWS: usize = 1024;
/// Maximum number of positions in a sorted block.
const BLOCK_MAX: usize = 512;

/// A key with its value. The default is an unused position of the slab.
#[derive(Default)]
pub(crate) struct Row {
    data: Box<[u8]>,
    key_len: u16,
    pub stamp: Timestamp,
    /// [`Timestamp::MAX`] if the row never expires.
    pub expires_at: Timestamp,
    pub usage: Usage,
}

/// A row's position in the slab. It is valid until the row is removed or the set is compacted.
pub(crate) type Position = u32;

#[derive(Default)]
pub(crate) struct RowSet {
    pages: Vec<Vec<Row>>,
    holes: BTreeSet<Position>,
    /// Each entry keeps its hash, so that a resize reads no keys.
    by_hash: HashTable<(u32, Position)>,
    /// The hash is keyed, because users choose the keys. No result depends on it.
    hasher: RandomState,
    /// All positions in key order. No block is empty.
    blocks: Vec<Vec<Position>>,
    bytes: u64,
}

/// The bytes that count toward a table's limit for a row whose key and value together have `data_bytes`.
pub fn row_cost(data_bytes: usize) -> u64 {
    // The allocator has four size classes between two powers of two.
    let step = (data_bytes.next_power_of_two() / 8).clamp(16, 64 << 10);
    data_bytes.next_multiple_of(step) as u64 + ROW_OVERHEAD_BYTES
}

impl Row {
    pub fn new(key: &[u8], value: &[u8], stamp: Timestamp, expires_at: Timestamp, usage: Usage) -> Row {
        let key_len = u16::try_from(key.len()).expect("a valid key is shorter than 64 KiB");
        Row { data: [key, value].concat().into(), key_len, stamp, expires_at, usage }
    }

    pub fn key(&self) -> &[u8] {
        &self.data[..self.key_len.into()]
    }

    pub fn value(&self) -> &[u8] {
        &self.data[self.key_len.into()..]
    }

    pub fn cost(&self) -> u64 {
        row_cost(self.data.len())
    }

    /// The expiry time in milliseconds since 1970, or 0 if the row never expires.
    pub fn expires_at_ms(&self) -> u64 {
        if self.expires_at == Timestamp::MAX { 0 } else { self.expires_at.ms() }
    }
}

impl RowSet {
    pub fn len(&self) -> usize {
        self.by_hash.len()
    }

    /// The sum of [`row_cost`] over all rows.
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// The number of positions in the slab, used or not.
    pub fn positions(&self) -> usize {
        self.len() + self.holes.len()
    }

    pub fn is_used(&self, position: Position) -> bool {
        // Every key has at least its keyspace byte.
        self.row(position).key_len > 0
    }

    pub fn row(&self, position: Position) -> &Row {
        &self.pages[position as usize / PAGE_ROWS][position as usize % PAGE_ROWS]
    }

    pub fn row_mut(&mut self, position: Position) -> &mut Row {
        &mut self.pages[position as usize / PAGE_ROWS][position as usize % PAGE_ROWS]
    }

    pub fn find(&self, key: &[u8]) -> Option<Position> {
        let hash = self.hash(key);
        let found = self.by_hash.find(widen(hash), |entry| entry.0 == hash && self.row(entry.1).key() == key);
        found.map(|entry| entry.1)
    }

    /// Replaces a row by one with the same key.
    pub fn replace(&mut self, position: Position, row: Row) {
        self.bytes = self.bytes + row.cost() - self.row(position).cost();
        *self.row_mut(position) = row;
    }

    /// Adds a row whose key is not in the set.
    pub fn insert(&mut self, row: Row) {
        let (hash, (block, index)) = (self.hash(row.key()), self.lower_bound(row.key()));
        self.bytes += row.cost();
        let position = self.allocate();
        *self.row_mut(position) = row;
        self.by_hash.insert_unique(widen(hash), (hash, position), |entry| widen(entry.0));
        if self.blocks.is_empty() {
            self.blocks.push(Vec::new());
        }
        self.blocks[block].insert(index, position);
        if self.blocks[block].len() == BLOCK_MAX {
            let upper = self.blocks[block].split_off(BLOCK_MAX / 2);
            self.blocks.insert(block + 1, upper);
        }
    }

    pub fn remove(&mut self, position: Position) -> Row {
        let key = self.row(position).key();
        let (hash, (block, index)) = (self.hash(key), self.lower_bound(key));
        self.by_hash
            .find_entry(widen(hash), |entry| entry.1 == position)
            .expect("every row is indexed")
            .remove();
        self.blocks[block].remove(index);
        let left = self.blocks[block].len();
        if left == 0 {
            self.blocks.remove(block);
        } else if self.blocks.get(block + 1).is_some_and(|next| left + next.len() <= BLOCK_MAX / 2) {
            let next = self.blocks.remove(block + 1);
            self.blocks[block].extend(next);
        }
        self.holes.insert(position);
        let row = std::mem::take(self.row_mut(position));
        self.bytes -= row.cost();
        row
    }

    /// Returns the row that a random number selects. The set must not be empty.
    pub fn sample(&self, random: u64) -> Position {
        let position = (random % self.positions() as u64) as Position;
        if self.is_used(position) {
            return position;
        }
        let block = &self.blocks[(random >> 32) as usize % self.blocks.len()];
        block[(random >> 16) as usize % block.len()]
    }

    /// The rows at or above `key`, in ascending order.
    pub fn ascending_from(&self, key: &[u8]) -> impl Iterator<Item = &Row> + use<'_> {
        let (block, index) = self.lower_bound(key);
        self.blocks[block..].iter().flatten().skip(index).map(|position| self.row(*position))
    }

    /// The rows below `key`, in descending order.
    pub fn descending_below(&self, key: &[u8]) -> impl Iterator<Item = &Row> + use<'_> {
        let (block, index) = self.lower_bound(key);
        let partial = self.blocks.get(block).map_or(&[][..], |block| &block[..index]);
        self.blocks[..block].iter().flatten().chain(partial).rev().map(|position| self.row(*position))
    }

    /// Frees at most `limit` unused positions, and shrinks the hash table. Returns true if many positions are still
    /// unused.
    pub fn compact(&mut self, limit: usize) -> bool {
        let is_sparse = |set: &RowSet| set.holes.len() > set.len() / 8;
        for _ in 0..limit {
            if !is_sparse(self) {
                break;
            }
            let last = self.positions() as Position - 1;
            let moved = self.is_used(last).then(|| self.remove(last));
            self.holes.remove(&last);
            self.pages.last_mut().and_then(Vec::pop);
            self.pages.pop_if(|page| page.is_empty());
            moved.into_iter().for_each(|row| self.insert(row));
        }
        if self.by_hash.capacity() > 8 * self.len() {
            self.by_hash.shrink_to(2 * self.len(), |entry| widen(entry.0));
        }
        is_sparse(self)
    }

    /// Returns the lowest unused position.
    fn allocate(&mut self) -> Position {
        self.holes.pop_first().unwrap_or_else(|| {
            let position = self.len();
            if position.is_multiple_of(PAGE_ROWS) {
                self.pages.push(Vec::new());
            }
            self.pages[position / PAGE_ROWS].push(Row::default());
            position as Position
        })
    }

    /// The block, and the index in it, at which `key` is or would be inserted.
    fn lower_bound(&self, key: &[u8]) -> (usize, usize) {
        let block = self.blocks.partition_point(|block| self.row(block[0]).key() <= key).saturating_sub(1);
        let is_below = |position: &Position| self.row(*position).key() < key;
        (block, self.blocks.get(block).map_or(0, |block| block.partition_point(is_below)))
    }

    fn hash(&self, key: &[u8]) -> u32 {
        self.hasher.hash_one(key) as u32
    }
}

/// The hash table uses both the lowest and the highest bits of a hash.
fn widen(hash: u32) -> u64 {
    u64::from(hash).wrapping_mul(0x9e37_79b9_7f4a_7c15)
}
