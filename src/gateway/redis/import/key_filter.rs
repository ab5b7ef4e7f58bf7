//! A Bloom filter of keys, in a fixed amount of memory. It can report a key that was not inserted, but misses none.

use std::hash::{DefaultHasher, Hash, Hasher};

use nodenomad_model::data::key::Database;

const FILTER_BYTES: usize = 16 << 20;

/// Allocates its memory with the first key.
#[derive(Default)]
pub struct KeyFilter(Vec<u8>);

impl KeyFilter {
    pub fn insert(&mut self, database: Database, key: &[u8]) {
        self.0.resize(FILTER_BYTES, 0);
        bits(database, key).into_iter().for_each(|(at, bit)| self.0[at] |= bit);
    }

    pub fn may_contain(&self, database: Database, key: &[u8]) -> bool {
        !self.0.is_empty() && bits(database, key).into_iter().all(|(at, bit)| self.0[at] & bit != 0)
    }
}

/// The byte and the bit of each of a key's positions.
fn bits(database: Database, key: &[u8]) -> [(usize, u8); 3] {
    let mut hasher = DefaultHasher::new();
    (database, key).hash(&mut hasher);
    let hash = hasher.finish();
    [0, 1, 2].map(|round: u64| {
        let bit = hash.wrapping_add(round * (hash >> 32));
        ((bit >> 3) as usize % FILTER_BYTES, 1 << (bit & 7))
    })
}
