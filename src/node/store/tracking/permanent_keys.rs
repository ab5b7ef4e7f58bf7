//! A cache of keys that exist and do not expire, for the existence checks of transactions.
//!
//! Every edge of a graph requires that both of its vertices exist. Without this cache, each check searches all
//! memtables and runs of the shard, on the one task that applies its log.
//!
//! The stores of a node share one set-associative table of a fixed size. An entry has the whole key, so a hit is never a
//! hash collision. It also has the *generation* of its store, which forgets all its keys by taking a new generation. The
//! hash function is fixed, as the simulation requires. Keys that collide only evict each other.
//!
//! Replicas cache different keys and must still reach the same result, so a hit must always agree with the rows. A key is
//! added only after a lookup within the shard's bounds. Its newest version can then change only in these ways:
//!
//! | change | effect on the cache |
//! |---|---|
//! | a write: a plain one, a commit, the resolution of a lock, or a row of a merge | `Rows::write` removes the key, unless it stays permanent |
//! | a split, after which the rows of the child are discarded | every entry other than a batch empties the cache |
//! | the installation of a snapshot | empties the cache |
//! | the creation of a replica, a restart, or the salvage of a damaged one | the new store starts without a generation |
//!
//! Range deletes and data jobs consist of writes. Flushes and compactions never remove a newest version that is
//! permanent and within the bounds. Locks and the shard's tier are checked before the cache.
//!
//! ## Invariants and what guards each
//!
//! - A key leaves the cache when it is deleted or gets a TTL: guarded by
//!   `node::store::tests::existence::existence_checks_follow_deletes_and_expiry`,
//!   `node::store::tests::existence::existence_checks_follow_locks_and_their_resolution`.
//! - A store forgets its keys when its rows change in any other way than by a batch: guarded by
//!   `node::store::tests::existence::splits_and_installed_files_empty_the_cache`.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

/// An entry has a generation of eight bytes, the length of a key, and the key. A longer key is not cached.
const ENTRY_BYTES: usize = 64;
const KEY_OFFSET: usize = 9;
/// The number of entries among which a key can be stored.
const WAYS: usize = 4;
/// Independently locked parts of the table. Each is allocated when it gets its first key.
const PARTITIONS: usize = 16;
/// The generation of a store that has no key in the table.
const NO_GENERATION: u64 = 0;

type Entry = [u8; ENTRY_BYTES];
const VACANT: Entry = [0; ENTRY_BYTES];

/// The table that all stores of a node share.
pub struct PermanentKeyTable {
    /// The entries of each set are ordered newest first.
    partitions: [Mutex<Vec<[Entry; WAYS]>>; PARTITIONS],
    sets_per_partition: usize,
    last_generation: AtomicU64,
}

/// The keys of one store, in their stored form. Hold the applier lock to change them.
pub struct PermanentKeys {
    table: Arc<PermanentKeyTable>,
    generation: AtomicU64,
}

/// An entry, and where it belongs in the table.
struct Location {
    entry: Entry,
    partition: usize,
    set: usize,
}

impl PermanentKeyTable {
    pub fn new(bytes: u64) -> Arc<PermanentKeyTable> {
        Arc::new(PermanentKeyTable {
            partitions: Default::default(),
            sets_per_partition: (bytes as usize / (PARTITIONS * WAYS * ENTRY_BYTES)).max(1),
            last_generation: AtomicU64::new(NO_GENERATION),
        })
    }
}

impl std::fmt::Debug for PermanentKeyTable {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("PermanentKeyTable").finish_non_exhaustive()
    }
}

impl PermanentKeys {
    pub fn new(table: Arc<PermanentKeyTable>) -> PermanentKeys {
        PermanentKeys { table, generation: AtomicU64::new(NO_GENERATION) }
    }

    pub fn contains(&self, key: &[u8]) -> bool {
        let Some(Location { entry, partition, set }) = self.locate(key) else { return false };
        self.table.partitions[partition].lock().get(set).is_some_and(|ways| ways.contains(&entry))
    }

    /// Adds a key that is not in the cache, and evicts the oldest entry of its set.
    pub fn insert(&self, key: &[u8]) {
        if self.generation.load(Ordering::Relaxed) == NO_GENERATION {
            let generation = self.table.last_generation.fetch_add(1, Ordering::Relaxed) + 1;
            self.generation.store(generation, Ordering::Relaxed);
        }
        let Some(Location { entry, partition, set }) = self.locate(key) else { return };
        let mut sets = self.table.partitions[partition].lock();
        sets.resize(self.table.sets_per_partition, [VACANT; WAYS]);
        sets[set].rotate_right(1);
        sets[set][0] = entry;
    }

    pub fn remove(&self, key: &[u8]) {
        let Some(Location { entry, partition, set }) = self.locate(key) else { return };
        let mut sets = self.table.partitions[partition].lock();
        for way in sets.get_mut(set).into_iter().flatten().filter(|way| **way == entry) {
            *way = VACANT;
        }
    }

    pub fn clear(&self) {
        self.generation.store(NO_GENERATION, Ordering::Relaxed);
    }

    /// Returns `None` if the key cannot be in the table.
    fn locate(&self, key: &[u8]) -> Option<Location> {
        let generation = self.generation.load(Ordering::Relaxed);
        if generation == NO_GENERATION || key.len() > ENTRY_BYTES - KEY_OFFSET {
            return None;
        }
        let mut entry = VACANT;
        entry[..KEY_OFFSET - 1].copy_from_slice(&generation.to_le_bytes());
        entry[KEY_OFFSET - 1] = key.len() as u8;
        entry[KEY_OFFSET..][..key.len()].copy_from_slice(key);
        let hash = crc32c::crc32c(&entry) as usize;
        let set = hash / PARTITIONS % self.table.sets_per_partition;
        Some(Location { entry, partition: hash % PARTITIONS, set })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_store_finds_only_its_own_keys_and_the_table_does_not_grow() {
        let table = PermanentKeyTable::new(0);
        let own = PermanentKeys::new(table.clone());
        let other = PermanentKeys::new(table);
        own.insert(b"key");
        other.insert(b"other");
        assert!(own.contains(b"key") && !other.contains(b"key") && !own.contains(b"key\0"));

        let longest = [7; ENTRY_BYTES - KEY_OFFSET];
        let too_long = [7; ENTRY_BYTES - KEY_OFFSET + 1];
        own.insert(&too_long);
        assert!(!own.contains(&too_long) && !own.contains(&longest));
        own.insert(&longest);
        assert!(own.contains(&longest));

        own.clear();
        own.insert(b"new");
        assert!(!own.contains(&longest) && other.contains(b"other"));

        (0..1000_u32).for_each(|n| own.insert(&n.to_be_bytes()));
        let kept = (0..1000_u32).filter(|n| own.contains(&n.to_be_bytes())).count();
        assert_eq!(kept, PARTITIONS * WAYS);
    }
}
