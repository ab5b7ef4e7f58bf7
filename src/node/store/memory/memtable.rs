//! The memtable: the in-memory table that holds applied writes until they are flushed.
//!
//! It keeps each key's versions in timestamp order and tracks its memory use for the budget. Writing a key
//! prunes those of its versions that no read at or above the watermark can see. The memtable does no locking
//! and knows nothing about the file.
//!
//! A B-tree provides key order, and a hash index serves point lookups. With 100,000 keys, tree searches took
//! two thirds of the time needed to publish applied rows (profiled with puts from 256 clients).

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::ops::Bound;

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::Version;
use nodenomad_model::shard::evaluate::from_row;
use nodenomad_model::wire;

use super::order_key::{INLINE_KEY_BYTES, OrderKey};
use super::row_arena::{RowArena, RowIndex};
use super::version_chain::{VersionChain, version_bytes};
use crate::record::BadRecord;

/// Estimated memory per key, apart from its bytes and versions: its entries in the tree, the hash index and
/// the row arena.
const KEY_OVERHEAD_BYTES: usize = 184;

/// Keys with their recent versions, in key order.
#[derive(Clone, Default)]
pub struct Memtable {
    rows: RowArena,
    /// Maps each key to its id in `rows`, in key order.
    order: BTreeMap<OrderKey, u32>,
    /// Maps the hash of each key to its id in `rows`.
    index: RowIndex,
    /// A keyed hash, because clients choose the keys.
    hasher: RandomState,
    bytes: usize,
    live_bytes: u64,
    /// Rows whose newest version is not a tombstone.
    live_rows: u64,
    /// The number of versions written, including those pruned since.
    writes: u64,
    /// At least one version had a TTL.
    has_expiries: bool,
    /// The lowest timestamp that was written.
    lowest_stamp: Option<Timestamp>,
}

impl Memtable {
    /// Adds versions in order. Each must be newer than all existing versions of its key. Prunes the older
    /// versions of those keys that are invisible at or above the shard's `watermark`.
    pub fn write(&mut self, written: &mut Vec<(Key, Version)>, watermark: Timestamp) {
        let hashes: Vec<u64> = written.iter().map(|(key, _)| self.hasher.hash_one(key)).collect();
        // Prefetch: each write would otherwise stall on three cache misses in turn, whereas these loads are
        // independent.
        std::hint::black_box(hashes.iter().fold(0, |sum, hash| sum ^ self.prefetch(*hash)));
        for ((key, version), hash) in written.drain(..).zip(hashes) {
            self.write_one(&key, hash, version, watermark);
        }
    }

    fn write_one(&mut self, key: &Key, hash: u64, version: Version, watermark: Timestamp) {
        // Copy the value, because it shares memory with its log entry, and a small row must not keep a large
        // entry alive.
        let version = Version { value: version.value.map(|value| Bytes::copy_from_slice(&value)), ..version };
        self.bytes += version_bytes(&version);
        self.writes += 1;
        self.live_bytes += value_len(&version);
        self.live_rows += u64::from(version.value.is_some());
        self.has_expiries |= version.expires_at.is_some();
        self.lowest_stamp = Some(self.lowest_stamp.map_or(version.stamp, |lowest| lowest.min(version.stamp)));
        if let Some(row) = self.find(key, hash) {
            let versions = &mut self.rows.get_mut(row).1;
            assert!(versions.newest().stamp < version.stamp, "versions of a key are written in order");
            self.live_bytes -= value_len(versions.newest());
            self.live_rows -= u64::from(versions.newest().value.is_some());
            versions.push(version);
            self.bytes -= versions.prune(watermark);
            return;
        }
        let own = Key::from_internal(Bytes::copy_from_slice(key.as_bytes()))
            .expect("a copy of a valid key is valid");
        self.bytes += key_bytes(&own);
        self.live_bytes += own.as_bytes().len() as u64;
        self.insert(own, hash, VersionChain::new(version));
    }

    /// Adds rows in their serialized form. Each version must be newer than all existing versions of its key.
    pub fn add_rows(&mut self, rows: Vec<wire::Row>) -> Result<(), BadRecord> {
        let mut written = Vec::new();
        for row in rows {
            let key =
                Key::from_internal(row.key).map_err(|_| BadRecord("invalid key in the inherited rows"))?;
            let held = self.get(&key).map(|versions| versions.newest().stamp.0);
            let stamps = held.into_iter().chain(row.versions.iter().map(|version| version.stamp));
            if !stamps.is_sorted_by(|one, next| one < next) {
                return Err(BadRecord("inherited versions are out of order"));
            }
            written.extend(row.versions.into_iter().map(|version| (key.clone(), from_row(version))));
            self.write(&mut written, Timestamp::ZERO);
        }
        Ok(())
    }

    /// The versions of `key` in this table.
    pub fn get(&self, key: &Key) -> Option<&VersionChain> {
        // A shard that is only read would otherwise hash every key in vain.
        if self.rows() == 0 {
            return None;
        }
        self.find(key, self.hasher.hash_one(key)).map(|row| &self.rows.get(row).1)
    }

    fn find(&self, key: &Key, hash: u64) -> Option<u32> {
        self.index.find(hash, |row| self.rows.get(row).0 == *key)
    }

    /// Loads the row for `hash` into the CPU cache. The return value only keeps the loads from being
    /// optimized away.
    fn prefetch(&self, hash: u64) -> u64 {
        let row = self.index.find(hash, |_| true).map(|row| self.rows.get(row));
        row.map_or(0, |(key, versions)| {
            versions.newest().stamp.0 ^ key.as_bytes().last().map_or(0, |byte| (*byte).into())
        })
    }

    /// Adds a new key.
    fn insert(&mut self, key: Key, hash: u64, versions: VersionChain) {
        let inline = OrderKey::new(key.as_bytes());
        let row = self.rows.push((key, versions));
        self.order.insert(inline, row);
        self.index.insert(hash, row);
    }

    /// All keys in order.
    pub fn iter(&self) -> impl Iterator<Item = (&Key, &VersionChain)> {
        self.order.values().map(|row| self.row(*row))
    }

    /// The keys within `range`, in order.
    pub fn range<'a>(
        &'a self,
        range: &KeyRange,
    ) -> impl DoubleEndedIterator<Item = (&'a Key, &'a VersionChain)> + use<'a> {
        // An empty range may have its start after its end, which makes `BTreeMap::range` panic.
        let bounds = (!range.is_empty()).then(|| {
            let end = range
                .end
                .as_ref()
                .map_or(Bound::Unbounded, |end| Bound::Excluded(OrderKey::new(end.as_bytes())));
            (Bound::Included(OrderKey::new(range.start.as_bytes())), end)
        });
        let rows = bounds.into_iter().flat_map(|bounds| self.order.range(bounds));
        rows.map(|(_, row)| self.row(*row))
    }

    fn row(&self, row: u32) -> (&Key, &VersionChain) {
        let (key, versions) = self.rows.get(row);
        (key, versions)
    }

    /// Returns up to `keys` keys, evenly spaced in insertion order.
    pub fn sample(&self, keys: usize) -> impl Iterator<Item = &Key> {
        let rows = self.rows.len();
        let taken = keys.min(rows);
        (0..taken).map(move |n| &self.rows.get((n * rows / taken) as u32).0)
    }

    /// Returns true if a read at `at` may see any version.
    pub fn may_be_visible_at(&self, at: Option<Timestamp>) -> bool {
        self.lowest_stamp.is_some_and(|lowest| at.is_none_or(|at| lowest <= at))
    }

    /// Returns true if any version may have a TTL.
    pub fn has_expiries(&self) -> bool {
        self.has_expiries
    }

    /// The number of keys.
    pub fn rows(&self) -> usize {
        self.rows.len()
    }

    /// Memory used, in bytes, including overhead.
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    /// The number of versions written, which a restart would have to replay.
    pub fn writes(&self) -> u64 {
        self.writes
    }

    /// Keys that are not deleted.
    pub fn live_rows(&self) -> u64 {
        self.live_rows
    }

    /// Bytes of keys and their newest values.
    pub fn live_bytes(&self) -> u64 {
        self.live_bytes
    }
}

fn key_bytes(key: &Key) -> usize {
    let bytes = key.as_bytes().len();
    KEY_OVERHEAD_BYTES + bytes + bytes.saturating_sub(INLINE_KEY_BYTES)
}

fn value_len(version: &Version) -> u64 {
    version.value.as_ref().map_or(0, Bytes::len) as u64
}
