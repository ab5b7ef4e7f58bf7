//! Automatic shard splitting and merging: decides when a shard is too large or too hot, and when two shards
//! are small enough to merge.
//!
//! These are the rules of the settings. With default settings, nodes split for load and merge by the measured use of
//! their processors instead.
//!
//! *By size*: once a shard holds `split_bytes`, it is split at the midpoint of its data.
//!
//! *By load*: a shard is split if its request rate exceeds `split_per_s`, and is so far above a node's fair
//! share that leader balancing ([`super::leadership`]) cannot spread the work. If leader balancing is
//! sufficient, a split would only add cost, because each shard has its own log and its own batches. The split
//! key is chosen from a sample of requested keys, so that each half receives half of the requests. The key
//! must divide both the older and the newer half of the sample, which shows that the pattern is stable.
//! - *A single hot key* cannot be divided by a split. No key has a quarter of the requests on each side, so
//!   the shard is not split.
//! - *Ascending keys*, such as times and counters, direct all requests to the moving end of the range. A
//!   median key has no older requests above it and all newer requests above it. Such shards are not split by
//!   load, but are still split by size.
//!
//! *Merging*: two adjacent shards are merged if they together hold at most a quarter of `split_bytes`, are
//! nearly idle, and have been so for `merge_after_ms`. Only shards that were split automatically are merged
//! automatically.
//!
//! ## Invariants and what guards each
//!
//! - With constant size and load, a split never triggers a merge, and a merge never triggers a split: guarded
//!   by `tests::splits_and_merges_do_not_oscillate`.
//! - Splitting by load stops after a few splits: guarded by
//!   `tests::load_splits_stop_once_leaders_can_be_balanced`.
//! - The split key divides the requests roughly in half, or there is no split key: guarded by
//!   `tests::split_key_divides_the_requests_in_half`, `tests::one_hot_key_and_ascending_keys_are_not_split`.
//!
//! This module only decides. It does not measure shards, wait, or perform splits.

use std::collections::{BTreeMap, BTreeSet};

use super::placement::Policy;
use crate::data::key::Key;
use crate::id::ShardId;
use crate::metadata::config::Settings;
use crate::metadata::map::{NodeState, Shard, ShardMap};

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
/// The growth limit of a shard that has just reached `split_bytes`, and the lowest limit.
const GROWTH_MAX_BYTES_PER_S: u64 = 16 << 20;
const GROWTH_MIN_BYTES_PER_S: u64 = 1 << 20;
/// The sizes, in percent of `split_bytes`, from which the lowest growth limit applies, and from which none applies.
const GROWTH_SLOWEST_PERCENT: u64 = 160;
const GROWTH_UNLIMITED_PERCENT: u64 = 300;

/// The size and load of a shard, as its leader reports them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardSize {
    /// The shard.
    pub shard: ShardId,
    /// The size of its keys and their newest values, in bytes.
    pub live_bytes: u64,
    /// The load, in operations per second.
    pub per_s: u64,
    /// True if the shard must not be split or merged now: another operation is in progress, or its size is
    /// unknown because it still stores rows of other shards.
    pub stays: bool,
}

/// Why a shard is split.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SplitReason {
    /// The shard is too large.
    Size,
    /// The shard receives too many requests.
    Load,
}

/// Returns the shards to split: first the oversized shards, largest first, and then the hot shards, busiest
/// first.
pub fn shards_to_split(
    map: &ShardMap,
    settings: &Settings,
    sizes: &[ShardSize],
) -> Vec<(ShardId, SplitReason)> {
    if map.shards().count() >= SHARDS_MAX {
        return Vec::new();
    }
    let nodes = map.members().filter(|node| node.state == NodeState::Member).count() as u64;
    let share = sizes.iter().map(|size| size.per_s).sum::<u64>() / nodes.max(1);
    let busy = settings.split_per_s.max(share + share * ABOVE_SHARE_PERCENT / 100);
    let free = || sizes.iter().filter(|size| !size.stays && size.shard != ShardId::META);
    let is_large = |size: &&ShardSize| settings.split_bytes > 0 && size.live_bytes >= settings.split_bytes;
    let is_busy = |size: &&ShardSize| settings.split_per_s > 0 && nodes > 1 && size.per_s > busy;
    let mut large: Vec<&ShardSize> = free().filter(is_large).collect();
    let mut busy: Vec<&ShardSize> = free().filter(|size| !is_large(size)).filter(is_busy).collect();
    large.sort_by_key(|size| (std::cmp::Reverse(size.live_bytes), size.shard));
    busy.sort_by_key(|size| (std::cmp::Reverse(size.per_s), size.shard));
    let by = |by: SplitReason| move |size: &ShardSize| (size.shard, by);
    large.into_iter().map(by(SplitReason::Size)).chain(busy.into_iter().map(by(SplitReason::Load))).collect()
}

/// Returns how many bytes per second a shard may grow while it waits for its split, or `None` if there is no limit.
///
/// Nodes no longer apply this limit, because a split copies no data. It remains for programs that use it. The rate falls
/// linearly with the size. A shard that is far larger than `split_bytes` has no limit.
pub fn growth_limit_bytes_per_s(split_bytes: u64, live_bytes: u64) -> Option<u64> {
    let percent = live_bytes.saturating_mul(100).checked_div(split_bytes)?;
    let rate = GROWTH_MAX_BYTES_PER_S * GROWTH_SLOWEST_PERCENT.saturating_sub(percent)
        / (GROWTH_SLOWEST_PERCENT - 100);
    (100..GROWTH_UNLIMITED_PERCENT).contains(&percent).then_some(rate.max(GROWTH_MIN_BYTES_PER_S))
}

/// Returns the (left, right) pairs of adjacent shards that can be merged if they remain small and idle. Each
/// shard is in at most one pair.
pub fn shards_to_merge(map: &ShardMap, settings: &Settings, sizes: &[ShardSize]) -> Vec<(ShardId, ShardId)> {
    if settings.merge_after_ms == 0 {
        return Vec::new();
    }
    let known: BTreeMap<ShardId, &ShardSize> = sizes.iter().map(|size| (size.shard, size)).collect();
    let quiet_per_s = quiet_per_s(settings);
    let bytes_max = settings.split_bytes / MERGE_BYTES_DIVISOR;
    let fits = |left: &Shard, right: &Shard| {
        let (Some(left), Some(right)) = (known.get(&left.id), known.get(&right.id)) else { return false };
        let is_quiet = left.per_s + right.per_s <= quiet_per_s;
        let is_small = left.live_bytes + right.live_bytes <= bytes_max;
        !left.stays && !right.stays && is_quiet && is_small && right.live_bytes <= MERGED_MAX_BYTES
    };
    let mut by_start: Vec<&Shard> = map.shards().filter(|shard| shard.id != ShardId::META).collect();
    by_start.sort_by(|one, other| one.range.start.cmp(&other.range.start));
    let (mut pairs, mut paired) = (Vec::new(), BTreeSet::new());
    for two in by_start.windows(2) {
        let (left, right) = (two[0], two[1]);
        let touch = left.range.end.as_ref() == Some(&right.range.start);
        let is_removable = right.by_itself && map.classes().boundary_owner(&right.range.start).is_none();
        let is_alike = || Policy::of_shard(map, left) == Policy::of_shard(map, right);
        if is_removable && touch && is_alike() && !paired.contains(&left.id) && fits(left, right) {
            paired.insert(right.id);
            pairs.push((left.id, right.id));
        }
    }
    pairs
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
