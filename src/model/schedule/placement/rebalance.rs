//! Replica rebalancing: migrations that bring every node within 10% of its share and spread replicas across
//! regions and zones.
//!
//! [`super::super::assign`] computes the target placement, and this module turns it into a few migrations at
//! a time. Calling it again after each migration converges to a state where every node is within its
//! watermarks. It then proposes nothing, so replicas do not oscillate.
//!
//! ## Invariants and what guards each
//!
//! - A new node receives its share, and nothing else moves: guarded by
//!   `model::schedule::placement::tests::rebalancing::new_node_receives_its_share`.
//! - Shards that the caller pins are not moved: guarded by
//!   `model::schedule::placement::tests::rebalancing::pinned_shards_are_not_moved`.
//! - A shard is moved only while all its voters are responsive: guarded by
//!   `model::schedule::placement::tests::rebalancing::nothing_moves_while_a_voter_is_unresponsive`.

use std::collections::BTreeSet;

use super::super::assign::{ShardPlacement, assign};
use super::conform::is_conforming;
use super::groups::{Group, nodes_after};
use super::{Limits, Liveness, Planner, Proposal, Reason};
use crate::id::{NodeId, ReplicaId, ShardId};
use crate::metadata::config::Settings;
use crate::metadata::map::{Replica, Shard, ShardMap};

/// Returns true if a node is outside its watermarks or a shard violates the zone constraint. It examines each
/// shard once.
pub fn is_uneven(map: &ShardMap, settings: &Settings, liveness: &Liveness) -> bool {
    let planner = Planner::new(map, settings, liveness, Limits::of(settings));
    planner.groups.all.iter().any(|group| is_group_uneven(map, group))
}

fn is_group_uneven(map: &ShardMap, group: &Group<'_>) -> bool {
    group.balance.is_uneven()
        || group.shards.iter().any(|shard| group.balance.crowded(&nodes_after(map, shard)).is_some())
}

/// Returns the rebalancing migrations to start in addition to the jobs in progress. Call it when
/// [`super::plan`] has nothing more urgent. The shards in `pinned` are not moved.
pub fn rebalance(
    map: &ShardMap,
    settings: &Settings,
    liveness: &Liveness,
    pinned: &BTreeSet<ShardId>,
    limits: Limits,
) -> Vec<Proposal> {
    Rebalancer::new(map, settings, liveness, limits)
        .map_or(Vec::new(), |it| it.by_count(&|shard| pinned.contains(&shard), &|_| true))
}

/// Starts rebalancing migrations within the limits on concurrent copying.
pub(crate) struct Rebalancer<'a>(Planner<'a>);

impl<'a> Rebalancer<'a> {
    /// Returns `None` while shards are being adapted to their classes.
    pub fn new(
        map: &'a ShardMap,
        settings: &Settings,
        liveness: &'a Liveness,
        limits: Limits,
    ) -> Option<Self> {
        let planner = Planner::new(map, settings, liveness, limits);
        (!planner.awaits_boundary && !is_conforming(map)).then_some(Rebalancer(planner))
    }

    /// Spreads the shards for which `counts` is true, and those that violate the zone constraint.
    pub fn by_count(
        mut self,
        is_held: &dyn Fn(ShardId) -> bool,
        counts: &dyn Fn(ShardId) -> bool,
    ) -> Vec<Proposal> {
        let map = self.0.map;
        let stays = |shard: &Shard| map.job(shard.id).is_some() || is_held(shard.id);
        let mut targets: Vec<(&Shard, Vec<NodeId>)> = Vec::new();
        for group in &self.0.groups.all {
            let mut shards = group.shards.clone();
            shards.retain(|shard| {
                counts(shard.id) || group.balance.crowded(&nodes_after(map, shard)).is_some()
            });
            let placement = |shard: &&Shard| ShardPlacement {
                ring_position: shard.ring_position,
                nodes: nodes_after(map, shard),
                stays: stays(shard),
            };
            let placed: Vec<ShardPlacement> = shards.iter().map(placement).collect();
            let wanted = assign(group.sites.clone(), &placed, group.balance.replicas());
            targets.extend(shards.into_iter().zip(wanted));
        }
        let movable = targets.into_iter().filter(|(shard, _)| !stays(shard));
        movable.filter_map(|(shard, wanted)| self.start(shard, &wanted)).collect()
    }

    /// Counts `node` as the sender of a shard's next copy.
    pub fn expect_leader(&mut self, shard: ShardId, node: NodeId) {
        self.0.next_leaders.insert(shard, node);
    }

    /// Returns the migration of one replica, if it is allowed and can start now.
    pub fn start_move(&mut self, shard: &Shard, from: NodeId, to: NodeId) -> Option<Proposal> {
        let map = self.0.map;
        let nodes = nodes_after(map, shard);
        if map.job(shard.id).is_some()
            || !self.0.groups.of(shard.id).move_targets(map, nodes.clone(), from)(to)
        {
            return None;
        }
        self.start(
            shard,
            &nodes.into_iter().map(|node| if node == from { to } else { node }).collect::<Vec<_>>(),
        )
    }

    fn start(&mut self, shard: &Shard, wanted: &[NodeId]) -> Option<Proposal> {
        let proposal = self.0.next_move(shard, wanted).filter(|proposal| self.0.can_start(proposal))?;
        self.0.start(&proposal);
        Some(proposal)
    }
}

impl Planner<'_> {
    /// Returns the first move from a shard's current placement toward `wanted`. One job moves one replica.
    pub(super) fn next_move(&self, shard: &Shard, wanted: &[NodeId]) -> Option<Proposal> {
        let fits = |node: &NodeId| self.can_receive(shard, *node) && !self.is_busy(*node);
        let add = wanted.iter().copied().find(fits)?;
        // If several replicas have to move, the wrong pair would put two in one region until the next move.
        let makes_room = |out: &&Replica| {
            let others = shard.replicas.iter().map(|replica| replica.node).filter(|node| *node != out.node);
            self.groups.of(shard.id).admits(self.map, &others.collect::<Vec<_>>(), add)
        };
        let leaving =
            shard.replicas.iter().filter(|replica| !wanted.contains(&replica.node)).filter(makes_room);
        let out = leaving.min_by_key(|replica| self.map.region(replica.node) != self.map.region(add))?;
        if !self.is_responsive(shard) {
            return None;
        }
        let mut voters: BTreeSet<ReplicaId> = shard.voters().map(|replica| replica.id).collect();
        let add_votes = voters.remove(&out.id);
        let (remove, reason) = (Some(out.id), Reason::Rebalance);
        Some(Proposal { shard: shard.id, add: Some(add), remove, voters, add_votes, reason })
    }
}
