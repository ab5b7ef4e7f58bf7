//! Determines the size at which each shard is split ([`nodenomad_model::shard_size`]).

use std::collections::{BTreeMap, BTreeSet};

use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::map::{NodeState, Shard, ShardMap};
use nodenomad_model::shard_size::{self, SMALL_SPLIT_BYTES, SizeFacts};

use super::{Controller, ControllerRound};

/// The size limits of all shards in one round.
pub struct SplitLimits<'a> {
    /// Splits in progress count as done.
    pub facts: SizeFacts,
    map: &'a ShardMap,
    explicit: Option<u64>,
    /// The nodes with B-tree replicas. Their reports do not name the shards, so all their shards stay small.
    unconverted: BTreeSet<NodeId>,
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
            unconverted: self.reports.unconverted_nodes(),
        }
    }
}

impl SplitLimits<'_> {
    /// Returns the size at which a shard is split, or 0 if splits by size are disabled.
    pub fn of(&self, shard: ShardId) -> u64 {
        let has_runs = |shard: &Shard| shard.replicas.iter().all(|one| !self.unconverted.contains(&one.node));
        match self.map.shard(shard) {
            Some(shard) if has_runs(shard) && shard_size::can_be_large(self.map, shard) => {
                shard_size::split_bytes(self.explicit, &self.facts)
            }
            _ => self.explicit.unwrap_or(SMALL_SPLIT_BYTES),
        }
    }
}
