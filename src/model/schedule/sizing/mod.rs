//! Splitting at fixed limits: decides when a shard is too large or too hot.
//!
//! *By size*: once a shard reaches its limit ([`super::shard_size`]), it is split at the midpoint of its data.
//!
//! *By load*, if the user has set `split_per_s`: a shard is split if its request rate exceeds that setting, and is so
//! far above a node's fair share that leader balancing cannot spread the work. If leader balancing is
//! sufficient, a split would only add cost, because each shard has its own log and its own batches. The split
//! key is chosen from a sample of requested keys, so that each half receives half of the requests. The key
//! must divide both the older and the newer half of the sample, which shows that the pattern is stable.
//! - *A single hot key* cannot be divided by a split. No key has a quarter of the requests on each side, so
//!   the shard is not split.
//! - *Ascending keys*, such as times and counters, direct all requests to the moving end of the range. A
//!   median key has no older requests above it and all newer requests above it. Such shards are not split by
//!   load, but are still split by size.
//!
//! ## Invariants and what guards each
//!
//! - Splitting by load stops after a few splits: guarded by
//!   `tests::load_splits_stop_once_leaders_can_be_balanced`.
//! - The split key divides the requests roughly in half, or there is no split key: guarded by
//!   `tests::split_key_divides_the_requests_in_half`, `tests::one_hot_key_and_ascending_keys_are_not_split`.
//!
//! This module only decides. It does not measure shards, wait, or perform splits.

use bytes::Bytes;

use crate::data::key::Key;
use crate::id::ShardId;
use crate::metadata::config::Settings;
use crate::metadata::map::{NodeState, ShardMap};

/// Automatic splitting stops when the cluster has this many shards.
pub const SHARDS_MAX: usize = 10_000;
/// Maximum size of a shard that is merged into its neighbor, in bytes. Its data passes through the neighbor's
/// Raft log.
pub const MERGED_MAX_BYTES: u64 = 16 << 20;
/// If one shard's load exceeds the mean load per node by this percentage, moving the node's other leaders
/// cannot compensate for it.
const ABOVE_SHARE_PERCENT: u64 = 20;
/// Two shards are merged only if they together hold at most `split_bytes` divided by this.
pub(crate) const MERGE_BYTES_DIVISOR: u64 = 4;
/// Two shards are merged only if their combined load is at most `split_per_s` divided by this.
const MERGE_LOAD_DIVISOR: u64 = 20;
/// The load limit for a merge if splitting by load is disabled, in operations per second.
const QUIET_PER_S: u64 = 500;
/// Minimum percentage of the requests that must fall on each side of a split key.
const SIDE_MIN_PERCENT: usize = 25;
/// Minimum number of sampled requests for choosing a split key.
const SAMPLES_MIN: usize = 128;

/// The size and load of a shard, as its leader reports them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardSize {
    /// The shard.
    pub shard: ShardId,
    /// The size of its keys and their newest values, in bytes.
    pub live_bytes: u64,
    /// The size at which it is split, or 0.
    pub limit_bytes: u64,
    /// The load, in operations per second.
    pub per_s: u64,
    /// True if the shard must not be split or merged now: another operation is in progress, or its size is
    /// unknown because it still stores rows of other shards.
    pub stays: bool,
}

/// Where to split a shard.
#[derive(Clone, Debug, PartialEq)]
pub enum SplitPosition {
    /// At this internal key.
    At(Bytes),
    /// At the key that divides the shard's bytes in half.
    SizeMidpoint,
    /// At the key that divides the shard's requests in half.
    LoadMidpoint,
}

/// Returns the shards to split: first the oversized shards, largest first, and then the hot shards, busiest
/// first.
pub fn shards_to_split(
    map: &ShardMap,
    split_per_s: u64,
    sizes: &[ShardSize],
) -> Vec<(ShardId, SplitPosition)> {
    if map.shards().count() >= SHARDS_MAX {
        return Vec::new();
    }
    let nodes = map.members().filter(|node| node.state == NodeState::Member).count() as u64;
    let share = sizes.iter().map(|size| size.per_s).sum::<u64>() / nodes.max(1);
    let busy = split_per_s.max(share + share * ABOVE_SHARE_PERCENT / 100);
    let free = || sizes.iter().filter(|size| !size.stays && size.shard != ShardId::META);
    let is_large = |size: &&ShardSize| (1..=size.live_bytes).contains(&size.limit_bytes);
    let is_busy = |size: &&ShardSize| split_per_s > 0 && nodes > 1 && size.per_s > busy;
    let mut large: Vec<&ShardSize> = free().filter(is_large).collect();
    let mut busy: Vec<&ShardSize> = free().filter(|size| !is_large(size)).filter(is_busy).collect();
    large.sort_by_key(|size| (std::cmp::Reverse(size.live_bytes), size.shard));
    busy.sort_by_key(|size| (std::cmp::Reverse(size.per_s), size.shard));
    let large = large.into_iter().map(|size| (size.shard, SplitPosition::SizeMidpoint));
    large.chain(busy.into_iter().map(|size| (size.shard, SplitPosition::LoadMidpoint))).collect()
}

/// Returns the operations per second up to which two shards count as idle.
pub(crate) fn quiet_per_s(settings: &Settings) -> u64 {
    match settings.split_per_s {
        0 => QUIET_PER_S,
        limit => limit / MERGE_LOAD_DIVISOR,
    }
}

/// Returns a key that divides the requests roughly in half, if there is one. `sampled` holds the requested
/// keys, oldest first.
pub fn load_split_key(sampled: &[Key]) -> Option<Key> {
    if sampled.len() < SAMPLES_MIN {
        return None;
    }
    let (older, newer) = sampled.split_at(sampled.len() / 2);
    let sorted = |part: &[Key]| {
        let mut part = part.to_vec();
        part.sort();
        part
    };
    let halves = [sorted(older), sorted(newer)];
    let lesser_percent = |key: &Key| {
        let of = |half: &Vec<Key>| {
            let below = half.partition_point(|sampled| sampled < key);
            below.min(half.len() - below) * 100 / half.len()
        };
        halves.iter().map(of).min().unwrap_or(0)
    };
    let best = sampled.iter().map(|key| (lesser_percent(key), key)).max()?;
    Some(best).filter(|(percent, _)| *percent >= SIDE_MIN_PERCENT).map(|(_, key)| key.clone())
}

#[cfg(test)]
mod tests;
