//! A hash-ordered index of entries by name, for hash fields and set members.
//!
//! Entries are sorted by the first four bytes of the BLAKE3 digest of the name, and then by the name. Any
//! number is therefore a valid scan cursor, regardless of concurrent insertions and deletions, and a random
//! number selects a random position.

use bytes::Bytes;

use super::CollectionError;
use super::entry::{Entry, TreeLayout, Value};
use super::pager::Pager;
use super::rng::Rng;
use super::tree::{Tree, TreePosition};

const DIGEST_BYTES: usize = 4;
/// Sampling picks one of this many consecutive entries. Otherwise a name that follows a large gap between
/// digests would be picked more often.
const NEIGHBOURS: u64 = 32;

pub(super) struct NameIndex {
    pub tree: Tree,
}

/// Returns the scan cursor of a key, which is its digest prefix.
fn position(key: &[u8]) -> u64 {
    key[..DIGEST_BYTES].iter().fold(0, |number, byte| number << 8 | u64::from(*byte))
}

/// Returns the scan cursor of a name.
pub(super) fn cursor_of(name: &[u8]) -> u64 {
    position(blake3::hash(name).as_bytes())
}

fn key_of(name: &[u8]) -> Bytes {
    [&blake3::hash(name).as_bytes()[..DIGEST_BYTES], name].concat().into()
}

/// Strips the digest from the key of an entry, leaving the name.
fn strip_digest(entry: Entry) -> Entry {
    Entry { key: entry.key.slice(DIGEST_BYTES..), value: entry.value }
}

impl NameIndex {
    pub const fn layout(has_values: bool) -> TreeLayout {
        TreeLayout { has_keys: true, has_values, counts: false }
    }

    /// Checks that the pages for all `names` are in memory, and reports the missing pages together.
    pub fn prefetch(&mut self, names: &[Bytes], pager: &mut Pager) -> Result<(), CollectionError> {
        let keys: Vec<Bytes> = names.iter().map(|name| key_of(name)).collect();
        self.tree.prefetch(&keys, pager)?;
        pager.check_missing()
    }

    pub fn get(&mut self, name: &[u8], pager: &mut Pager) -> Result<Option<Value>, CollectionError> {
        Ok(self.tree.get(TreePosition::Key(&key_of(name)), pager)?.map(|entry| entry.value))
    }

    /// Inserts or replaces a value and returns the previous one.
    pub fn put(
        &mut self,
        name: &[u8],
        value: Value,
        pager: &mut Pager,
    ) -> Result<Option<Value>, CollectionError> {
        self.tree.put(key_of(name), value, pager)
    }

    pub fn take(&mut self, name: &[u8], pager: &mut Pager) -> Result<Option<Value>, CollectionError> {
        Ok(self.tree.take(&key_of(name), pager)?.map(|entry| entry.value))
    }

    pub fn all(&mut self, pager: &mut Pager) -> Result<Vec<Entry>, CollectionError> {
        Ok(self.tree.range(TreePosition::Start, u64::MAX, pager)?.into_iter().map(strip_digest).collect())
    }

    /// See [`Tree::take_only_leaf`].
    pub fn take_only_leaf(&mut self, pager: &mut Pager) -> Vec<Entry> {
        self.tree.take_only_leaf(pager).into_iter().map(strip_digest).collect()
    }

    /// Returns the next cursor (0 at the end) and at least `count` entries from cursor `from` on, unless
    /// fewer remain.
    pub fn scan(
        &mut self,
        from: u64,
        count: u64,
        pager: &mut Pager,
    ) -> Result<(u64, Vec<Entry>), CollectionError> {
        let Ok(digest) = u32::try_from(from) else { return Ok((0, Vec::new())) };
        let mut wanted = count.saturating_add(1);
        loop {
            let mut found = self.tree.range(TreePosition::Key(&digest.to_be_bytes()), wanted, pager)?;
            if (found.len() as u64) < wanted {
                return Ok((0, found.into_iter().map(strip_digest).collect()));
            }
            // Names with the same digest share a cursor, so they must be returned in the same batch.
            let next = found.last().map_or(0, |entry| position(&entry.key));
            let complete = found.partition_point(|entry| position(&entry.key) < next);
            if complete as u64 >= count {
                found.truncate(complete);
                return Ok((next, found.into_iter().map(strip_digest).collect()));
            }
            wanted = wanted.saturating_mul(2);
        }
    }

    /// Samples entries at random, with replacement.
    pub fn sample(
        &mut self,
        times: u64,
        rng: &mut Rng,
        pager: &mut Pager,
    ) -> Result<Vec<Entry>, CollectionError> {
        let mut sampled = Vec::new();
        for _ in 0..times {
            let (at, choice) = (rng.next_u64() as u32, rng.next_u64());
            let mut near =
                self.tree.range_if_loaded(TreePosition::Key(&at.to_be_bytes()), NEIGHBOURS, pager)?;
            if near.len() < NEIGHBOURS as usize {
                // Wrap around to the first entry.
                near.extend(self.tree.range_if_loaded(
                    TreePosition::Start,
                    NEIGHBOURS - near.len() as u64,
                    pager,
                )?);
            }
            if !near.is_empty() {
                sampled.push(strip_digest(near.swap_remove((choice % near.len() as u64) as usize)));
            }
        }
        pager.check_missing()?;
        Ok(sampled)
    }
}
