//! The planner's inputs: what nodes have measured, and what must stay as it is.

use std::collections::{BTreeMap, BTreeSet};

use super::split_points::{Obstacle, SplitPoint};
use super::work::{BUSY, Processors, Work};
use crate::id::{NodeId, ShardId};
use crate::metadata::config::Settings;
use crate::metadata::map::ShardMap;
use crate::schedule::ledger::Ledger;
use crate::schedule::placement::Liveness;

/// Shards of this size are balanced by their bytes, and smaller ones by count.
pub(super) const LARGE_BYTES: u64 = 16 << 20;
/// Below this load, requests do not explain why a node is busy, and are not worth a copy.
const LOAD_MIN: f64 = 0.05;
/// A shard with less than this share of the highest work of a node is idle.
const ACTIVE_SHARE: f64 = 0.001;

/// The measurements of one node.
#[derive(Clone, Copy, Debug, Default)]
pub struct NodeFacts {
    /// Its processor time.
    pub processors: Processors,
    /// The work that would not move with a replica, in processors.
    pub fixed_work: f64,
    /// True if the node delays writes, because it cannot flush or compact them fast enough.
    pub is_throttling: bool,
}

/// The measurements of one shard that has a leader.
#[derive(Clone, Debug)]
pub struct ShardFacts {
    /// The node of its leader.
    pub leader: NodeId,
    /// Its work, in processors.
    pub work: Work,
    /// Its operations per second.
    pub per_s: u64,
    /// The size of its keys and their newest values. It is unknown while the shard stores rows of another.
    pub live_bytes: Option<u64>,
    /// Leaders report split points only for their busiest shards.
    pub split_points: Result<Vec<SplitPoint>, Obstacle>,
    /// The region in which its leader must stay, because most requests come from there.
    pub region: Option<String>,
}

/// The state of the cluster that is not in its metadata.
#[derive(Clone, Debug, Default)]
pub struct Facts {
    /// The nodes that report their load.
    pub nodes: BTreeMap<NodeId, NodeFacts>,
    /// The user shards.
    pub shards: BTreeMap<ShardId, ShardFacts>,
    /// The shards that are balanced by load: those that [`Facts::active_now`] has recently returned.
    pub active: BTreeSet<ShardId>,
    /// The shards that must stay as they are.
    pub ledger: Ledger,
    /// The nodes that have recently given a large replica.
    pub givers: BTreeSet<NodeId>,
    /// The nodes that have recently taken one.
    pub takers: BTreeSet<NodeId>,
    /// The nodes that must not receive replicas.
    pub avoided: BTreeSet<NodeId>,
    /// True for some minutes after a node has joined a cluster whose overload had already proved to be no spike.
    pub is_growing: bool,
    /// Whether balancing is in progress.
    pub phase: Phase,
}

/// The hysteresis of balancing: it starts for a large imbalance, and continues until the imbalance is small.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Phase {
    /// No step was made recently.
    #[default]
    Steady,
    /// Steps are in progress.
    Balancing,
    /// Steps are in progress because a node was busy.
    Relieving,
}

/// Everything from which a plan is made.
#[derive(Clone, Copy)]
pub struct Inputs<'a> {
    /// The shard map.
    pub map: &'a ShardMap,
    /// The cluster settings.
    pub settings: &'a Settings,
    /// The health of the nodes, and the sizes of the shards.
    pub liveness: &'a Liveness,
    /// The load.
    pub facts: &'a Facts,
}

impl Facts {
    /// Returns the shards whose work is worth spreading. There are none if all nodes have little load, or share saturated processors.
    pub fn active_now(&self, map: &ShardMap) -> Vec<ShardId> {
        let loaded = self.loaded_nodes(map);
        let Some(most) = loaded.into_values().max_by(f64::total_cmp) else { return Vec::new() };
        if !self.nodes.values().any(|node| node.processors.can_take_work()) {
            return Vec::new();
        }
        let active = self.shards.iter().filter(|(_, shard)| shard.work.of_leader() >= most * ACTIVE_SHARE);
        active.map(|(id, _)| *id).collect()
    }

    /// Returns the work of the replicas of each node on which it is significant.
    fn loaded_nodes(&self, map: &ShardMap) -> BTreeMap<NodeId, f64> {
        let mut all: BTreeMap<NodeId, f64> = BTreeMap::new();
        for (id, shard) in self.shards.iter().filter(|(_, shard)| shard.work.of_leader() > 0.0) {
            *all.entry(shard.leader).or_default() += shard.work.leading;
            for replica in map.shard(*id).iter().flat_map(|known| &known.replicas) {
                *all.entry(replica.node).or_default() += shard.work.following;
            }
        }
        // A shard saturates a few threads long before it saturates a large machine.
        let least = |node: &NodeFacts| LOAD_MIN * node.processors.capacity.min(4.0);
        all.retain(|id, work| self.nodes.get(id).is_some_and(|node| *work >= least(node)));
        all
    }
}

impl Inputs<'_> {
    /// Returns the nodes whose requests saturate their processors, their disk, or one shard.
    pub fn busy_nodes(&self) -> BTreeSet<NodeId> {
        let is_saturated = |node: &NodeFacts| node.is_throttling || node.processors.utilization() >= BUSY;
        let loaded = self.facts.loaded_nodes(self.map).into_keys();
        let saturated = loaded.filter(|id| self.facts.nodes.get(id).is_some_and(is_saturated));
        let limit = self.settings.split_per_s;
        let fast = self.facts.shards.values().filter(|shard| limit > 0 && shard.per_s > limit);
        saturated.chain(fast.map(|shard| shard.leader)).collect()
    }

    /// Returns true if the planner splits shards for their load. Otherwise [`crate::schedule::sizing`] does, by their request
    /// rate: the user has set that rate, or a node does not report its load.
    pub fn splits_for_load(&self) -> bool {
        !self.facts.nodes.is_empty()
            && self.settings.split_per_s == Settings::default().split_per_s
            && self.map.explicit_setting("split_per_s").is_none()
    }

    /// Returns true if urgent moves get no undo window, because the user has not set one.
    pub fn may_skip_undo(&self) -> bool {
        self.map.explicit_setting("undo_window_ms").is_none()
    }

    /// Returns the undo window of an automatic migration.
    pub(crate) fn undo_window_ms(&self, is_urgent: bool) -> u64 {
        if is_urgent && self.may_skip_undo() { 0 } else { self.settings.undo_window_ms }
    }

    pub(crate) fn bytes(&self, shard: ShardId) -> u64 {
        self.liveness.stored_bytes.get(&shard).copied().unwrap_or(0)
    }

    /// Returns false for the shards that are balanced by count.
    pub fn is_weighed(&self, shard: ShardId) -> bool {
        self.facts.active.contains(&shard) || self.bytes(shard) >= LARGE_BYTES
    }
}
