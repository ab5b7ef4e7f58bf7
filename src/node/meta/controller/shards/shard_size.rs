//! Determines the size at which each shard is split ([`nodenomad_model::schedule::shard_size`]).

use std::collections::BTreeMap;

use nodenomad_model::id::ShardId;
use nodenomad_model::metadata::map::{NodeState, ShardMap};
use nodenomad_model::schedule::shard_size::{self, SMALL_SPLIT_BYTES, SizeFacts};

use crate::meta::controller::{Controller, ControllerRound};

/// The size limits of all shards in one round.
pub struct SplitLimits<'a> {
    /// Splits in progress count as done.
    pub facts: SizeFacts,
    map: &'a ShardMap,
    explicit: Option<u64>,
}

impl Controller {
    /// Collects the inputs of the limits. It visits all shards, so call it once per round.
    pub fn split_limits<'a>(&self, round: &ControllerRound<'a>) -> SplitLimits<'a> {
        let map = &round.cluster.map;
        let reported: BTreeMap<u64, (u32, u64)> = round
            .statuses
            .iter()
            .map(|status| (status.node, (status.processors, status.disk_bytes)))
            .collect();
        let members = map.members().filter(|node| node.state == NodeState::Member);
        let members = members.map(|node| reported.get(&node.id.0).copied().unwrap_or_default());
        let shards = map.shards().filter(|shard| shard.id != ShardId::META).count();
        let splits = map.jobs().filter(|job| job.split.is_some()).count();
        SplitLimits {
            facts: SizeFacts::new(shards + splits, members),
            map,
            explicit: map.explicit_setting("split_bytes"),
        }
    }
}

impl SplitLimits<'_> {
    /// Returns the size at which a shard is split, or 0 if splits by size are disabled.
    pub fn of(&self, shard: ShardId) -> u64 {
        match self.can_link(shard) {
            true => shard_size::split_bytes(self.explicit, &self.facts),
            false => self.explicit.unwrap_or(SMALL_SPLIT_BYTES),
        }
    }

    /// Returns true if the shard's sorted runs can be linked, so that neither a split nor a merge copies it.
    pub fn can_link(&self, shard: ShardId) -> bool {
        self.map.shard(shard).is_some_and(|shard| shard_size::can_be_large(self.map, shard))
    }
}
