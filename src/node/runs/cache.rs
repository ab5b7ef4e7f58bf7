//! The caches that all runs of a node share: decoded blocks and open descriptors.
//!
//! Indexes and filters have a share of their own, so that reads of data cannot evict them. Each opened run gets a new
//! ID for its cache keys. A file number or a path can thus be reused, and nothing ever needs to be invalidated: the
//! blocks of a closed run are evicted like any other unused blocks.
//!
//! The hash function is fixed, and the number of shards does not depend on the machine. The same calls therefore cause
//! the same evictions, as the simulation requires.

use std::hash::{BuildHasherDefault, Hash, Hasher};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{OptionsBuilder, UnitWeighter, Weighter};

use nodenomad_machine::disk::DiskFile;

use super::block::Block;

/// Independently locked parts of a block cache. A small cache has fewer.
const SHARDS: usize = 16;
const TYPICAL_BLOCK_BYTES: u64 = 4096;
/// An allowance for the memory that a cached block needs besides its contents.
const BLOCK_OVERHEAD_BYTES: u64 = 160;

/// The capacities of a [`RunCache`].
#[derive(Clone, Copy, Debug)]
pub struct CacheOptions {
    pub data_bytes: u64,
    /// For indexes and filters.
    pub index_bytes: u64,
    /// Files that stay open. Each read in progress can hold one more.
    pub descriptors: usize,
}

/// How much of each capacity in [`CacheOptions`] is in use.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheUsage {
    pub data_bytes: u64,
    pub index_bytes: u64,
    pub descriptors: usize,
}

/// The block cache and the descriptor cache of a node.
pub struct RunCache {
    pub(crate) data: BlockCache,
    pub(crate) indexes: BlockCache,
    pub(crate) descriptors: Cache<RunId, Arc<dyn DiskFile>, UnitWeighter, FixedHasher>,
    next_run: AtomicU64,
}

/// Identifies one opening of a run.
#[derive(Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct RunId(u64);

/// Blocks by run and offset.
pub(crate) struct BlockCache {
    blocks: Cache<(RunId, u64), Block, BlockWeighter, FixedHasher>,
    /// A larger block is not cached, because it would evict much of its shard.
    block_max_bytes: u64,
}

#[derive(Clone)]
struct BlockWeighter;

type FixedHasher = BuildHasherDefault<FoldedMultiply>;

/// A fast hash function for the integers in cache keys, which clients do not choose.
#[derive(Default)]
pub(crate) struct FoldedMultiply(u64);

impl RunCache {
    pub fn new(options: CacheOptions) -> Arc<RunCache> {
        let descriptors = options.descriptors as u64;
        Arc::new(RunCache {
            data: BlockCache::new(options.data_bytes),
            indexes: BlockCache::new(options.index_bytes),
            // One shard makes the bound exact.
            descriptors: new_cache(1, descriptors, descriptors, UnitWeighter),
            next_run: AtomicU64::new(1),
        })
    }

    pub fn usage(&self) -> CacheUsage {
        CacheUsage {
            data_bytes: self.data.blocks.weight(),
            index_bytes: self.indexes.blocks.weight(),
            descriptors: self.descriptors.len(),
        }
    }

    /// Closes the cached descriptors. Runs reopen their files on demand.
    pub fn close_files(&self) {
        self.descriptors.clear();
    }

    pub(crate) fn new_run_id(&self) -> RunId {
        RunId(self.next_run.fetch_add(1, Ordering::Relaxed))
    }
}

impl std::fmt::Debug for RunCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_tuple("RunCache").field(&self.usage()).finish()
    }
}

impl BlockCache {
    fn new(bytes: u64) -> BlockCache {
        let blocks = new_cache(SHARDS, bytes / TYPICAL_BLOCK_BYTES, bytes, BlockWeighter);
        BlockCache { block_max_bytes: blocks.shard_capacity() / 4, blocks }
    }

    pub fn get(&self, run: RunId, offset: u64) -> Option<Block> {
        self.blocks.get(&(run, offset))
    }

    pub fn insert(&self, run: RunId, offset: u64, block: &Block) {
        if block.as_bytes().len() as u64 <= self.block_max_bytes {
            self.blocks.insert((run, offset), block.clone());
        }
    }
}

fn new_cache<K: Eq + Hash, V: Clone, W: Weighter<K, V> + Clone>(
    shards: usize,
    items: u64,
    capacity: u64,
    weighter: W,
) -> Cache<K, V, W, FixedHasher> {
    let options = OptionsBuilder::new()
        .shards(shards)
        .estimated_items_capacity(items as usize)
        .weight_capacity(capacity)
        .build()
        .expect("the capacity is set");
    Cache::with_options(options, weighter, FixedHasher::default(), DefaultLifecycle::default())
}

impl Weighter<(RunId, u64), Block> for BlockWeighter {
    fn weight(&self, _: &(RunId, u64), block: &Block) -> u64 {
        block.as_bytes().len() as u64 + BLOCK_OVERHEAD_BYTES
    }
}

impl Hasher for FoldedMultiply {
    fn write_u64(&mut self, number: u64) {
        let product = u128::from(self.0 ^ number) * 0x9e37_79b9_7f4a_7c15;
        self.0 = (product >> 64) as u64 ^ product as u64;
    }

    fn write(&mut self, bytes: &[u8]) {
        bytes.iter().for_each(|byte| self.write_u64((*byte).into()));
    }

    fn finish(&self) -> u64 {
        self.0
    }
}
