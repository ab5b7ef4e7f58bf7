//! The size at which a shard is split, unless the user has set `split_bytes`.
//!
//! Each Raft group batches its own writes, so few shards need less processor time than many. Shards therefore stay small
//! only until there are enough of them to keep all nodes busy. For example, three nodes with two processors each split
//! at 768 MiB until they have three shards, and at 8 GiB from then on.

use std::time::Duration;

use crate::id::ShardId;
use crate::metadata::class::Storage;
use crate::metadata::map::{Shard, ShardMap};

/// The limit while the cluster needs more shards. It is the default of `split_bytes`.
pub const SMALL_SPLIT_BYTES: u64 = 768 << 20;
/// The limit once the cluster has enough shards.
const LARGE_SPLIT_BYTES: u64 = 8 << 30;
/// A large shard holds at most the smallest disk divided by this, so that moving shards can still balance the disks.
const DISK_SHARE_DIVISOR: u64 = 16;
const PROCESSORS_PER_LEADER: u32 = 2;

/// The properties of a cluster that determine the limit.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct SizeFacts {
    /// The number of user shards.
    pub shards: usize,
    /// The sum of [`wanted_leaders()`] over the members.
    pub wanted_leaders: usize,
    /// The capacity of the smallest disk, or `None` if no member has reported one.
    pub smallest_disk_bytes: Option<u64>,
}

impl SizeFacts {
    /// Collects the facts from the processors and the disk capacity of each member. Both are 0 if they are unknown.
    pub fn new(shards: usize, members: impl IntoIterator<Item = (u32, u64)>) -> SizeFacts {
        let members = Vec::from_iter(members);
        SizeFacts {
            shards,
            wanted_leaders: members.iter().map(|(processors, _)| wanted_leaders(*processors)).sum(),
            smallest_disk_bytes: members.iter().map(|(_, bytes)| *bytes).filter(|bytes| *bytes > 0).min(),
        }
    }

    fn large_split_bytes(&self) -> u64 {
        let share_bytes = self.smallest_disk_bytes.unwrap_or(u64::MAX) / DISK_SHARE_DIVISOR;
        share_bytes.clamp(SMALL_SPLIT_BYTES, LARGE_SPLIT_BYTES)
    }
}

/// The size limits of all shards in one round.
pub struct SplitLimits<'a> {
    /// Splits in progress count as done.
    pub facts: SizeFacts,
    map: &'a ShardMap,
    explicit: Option<u64>,
}

impl<'a> SplitLimits<'a> {
    /// `members` are as for [`SizeFacts::new`].
    pub fn new(map: &'a ShardMap, members: &[(u32, u64)]) -> SplitLimits<'a> {
        let shards = map.shards().filter(|shard| shard.id != ShardId::META).count();
        let splits = map.jobs().filter(|job| job.split.is_some()).count();
        let facts = SizeFacts::new(shards + splits, members.iter().copied());
        SplitLimits { facts, map, explicit: map.explicit_setting("split_bytes") }
    }

    /// Returns the size at which a shard is split, or 0 if splits by size are disabled.
    pub fn of(&self, shard: ShardId) -> u64 {
        match self.can_link(shard) {
            true => split_bytes(self.explicit, &self.facts),
            false => self.explicit.unwrap_or(SMALL_SPLIT_BYTES),
        }
    }

    /// Returns true if a shard of this size would be split as soon as the cluster has one shard less.
    pub fn is_split_after_merge(&self, live_bytes: u64) -> bool {
        self.explicit.is_none()
            && self.facts.shards == self.facts.wanted_leaders
            && live_bytes >= SMALL_SPLIT_BYTES
    }

    /// Returns true if the shard's sorted runs can be linked, so that neither a split nor a merge copies it.
    pub fn can_link(&self, shard: ShardId) -> bool {
        self.map.shard(shard).is_some_and(|shard| can_be_large(self.map, shard))
    }
}

/// Returns the number of shards that one node must lead to use its processors.
pub fn wanted_leaders(processors: u32) -> usize {
    (processors / PROCESSORS_PER_LEADER).max(1) as usize
}

/// Returns the limit of a shard that can be large. `explicit` is the user's setting, and 0 disables splits by size.
pub fn split_bytes(explicit: Option<u64>, facts: &SizeFacts) -> u64 {
    match explicit {
        Some(bytes) => bytes,
        None if facts.shards < facts.wanted_leaders => SMALL_SPLIT_BYTES,
        None => facts.large_split_bytes(),
    }
}

/// Returns the limit for loading `total_bytes` into new shards, each of which receives half of the limit. Existing shards
/// take none of these writes, so they do not count.
pub fn presplit_bytes(total_bytes: u64, facts: &SizeFacts) -> u64 {
    let limit_bytes = total_bytes.saturating_mul(2).div_ceil(facts.wanted_leaders.max(1) as u64);
    limit_bytes.clamp(SMALL_SPLIT_BYTES, facts.large_split_bytes())
}

/// Whether the shard's class allows a large shard.
pub fn can_be_large(map: &ShardMap, shard: &Shard) -> bool {
    let owner = map.classes().enclosing(&shard.range);
    owner.is_none_or(|owner| owner.class.storage != Storage::Memory)
}

/// Extends the timeout of work that reads a whole small shard to a shard of `shard_bytes`.
pub fn scaled_timeout(timeout: Duration, shard_bytes: u64) -> Duration {
    timeout.saturating_mul(u32::try_from(shard_bytes.div_ceil(SMALL_SPLIT_BYTES)).unwrap_or(u32::MAX).max(1))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::metadata::config::Settings;

    const GIB: u64 = 1 << 30;

    fn three_nodes(shards: usize, disk_gib: u64) -> SizeFacts {
        SizeFacts::new(shards, [(2, disk_gib * GIB); 3])
    }

    #[test]
    fn shards_grow_once_every_node_has_its_leaders() {
        assert_eq!([0, 1, 3, 4, 64].map(wanted_leaders), [1, 1, 1, 2, 32]);
        assert_eq!(split_bytes(None, &three_nodes(2, 1000)), Settings::default().split_bytes);
        assert_eq!(split_bytes(None, &three_nodes(3, 1000)), 8 * GIB);
    }

    #[test]
    fn the_smallest_known_disk_bounds_the_limit() {
        let limits = [0, 1, 32].map(|disk_gib| split_bytes(None, &three_nodes(3, disk_gib)));
        assert_eq!(limits, [8 * GIB, SMALL_SPLIT_BYTES, 2 * GIB]);
        let facts = SizeFacts::new(9, [(8, 64 * GIB), (0, 0), (2, 32 * GIB)]);
        assert_eq!(facts, SizeFacts { shards: 9, wanted_leaders: 6, smallest_disk_bytes: Some(32 * GIB) });
    }

    #[test]
    fn timeouts_grow_with_large_shards() {
        let seconds = |bytes| scaled_timeout(Duration::from_secs(10), bytes).as_secs();
        assert_eq!([0, SMALL_SPLIT_BYTES, 6 * GIB].map(seconds), [10, 10, 80]);
    }

    #[test]
    fn an_explicit_limit_always_applies() {
        for bytes in [0, 1 << 16, SMALL_SPLIT_BYTES, 100 * GIB] {
            assert_eq!([1, 3].map(|shards| split_bytes(Some(bytes), &three_nodes(shards, 32))), [bytes; 2]);
        }
    }

    #[test]
    fn a_bulk_load_gets_one_shard_per_leader_within_the_limits() {
        let limits = [1, 6, 100].map(|gib| presplit_bytes(gib * GIB, &three_nodes(50, 1000)));
        assert_eq!(limits, [SMALL_SPLIT_BYTES, 4 * GIB, 8 * GIB]);
    }
}
