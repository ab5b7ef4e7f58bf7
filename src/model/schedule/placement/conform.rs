//! Brings shards into line with their policies: adds, moves and removes replicas after a class or a label has changed.
//!
//! Each choice depends only on the shard's own replicas and on the nodes of its group. It does not depend on how full
//! or busy a node is at that moment, and a change waits for its node instead of taking another. The order in which
//! concurrent jobs finish therefore does not affect the result, and a forecast predicts it exactly. For the same
//! reason, these changes wait for the splits at the ends of a class, and rebalancing waits for these changes.
//!
//! A healthy replica on the wrong node is never removed without a replacement, unless the shard has too many.
//!
//! ## Invariants and what guards each
//!
//! - No replica is created on a node that its policy excludes, and planning converges: guarded by
//!   `model::schedule::placement::tests::classes::random_changes_respect_the_filters_and_converge`.
//! - The result does not depend on the order of the jobs: guarded by
//!   `model::schedule::placement::tests::classes::forecast_matches_any_order_of_execution`,
//!   `cluster::placement::each_strategy_makes_the_moves_of_its_dry_run`.

use std::cmp::Reverse;
use std::collections::BTreeSet;

use super::groups::{Groups, nodes_after};
use super::policy::Policy;
use super::{Limits, Liveness, Planner, Proposal, Reason, has_final_voters};
use crate::id::{NodeId, ReplicaId, ShardId};
use crate::metadata::config::Settings;
use crate::metadata::map::{Replica, Shard, ShardMap};
use crate::wire::{Direction, JobRecord, Migration};

/// Checks that the policy of `shard` allows a replica on `to` in place of the one on `from`.
///
/// # Errors
///
/// Returns the rule that the move would violate.
pub fn check_policy(
    map: &ShardMap,
    settings: &Settings,
    liveness: &Liveness,
    shard: &Shard,
    (from, to): (NodeId, NodeId),
) -> Result<(), String> {
    if Policy::of_shard(map, shard) == Policy::DEFAULT && Policy::DEFAULT.suits(map, to) {
        return Ok(());
    }
    let groups = Groups::new(map, settings, liveness);
    let group = groups.of(shard.id);
    let others = shard.replicas.iter().map(|replica| replica.node).filter(|node| ![from, to].contains(node));
    match group.admits(map, &others.collect::<Vec<_>>(), to) {
        true => Ok(()),
        false => Err(format!("its replicas belong on {}", group.policy.describe_nodes())),
    }
}

/// Returns the shards whose policy needs a change that only the undo window of a migration delays.
pub fn delayed_by_undo_window(map: &ShardMap, settings: &Settings, liveness: &Liveness) -> Vec<ShardId> {
    let is_open = |job: &&JobRecord| {
        let can_undo = |migration: &Migration| migration.direction() == Direction::Forward;
        job.shard != ShardId::META.0 && has_final_voters(job) && job.migration.as_ref().is_some_and(can_undo)
    };
    let shards: Vec<&Shard> =
        map.jobs().filter(is_open).filter_map(|job| map.shard(ShardId(job.shard))).collect();
    if shards.is_empty()
        || (map.classes().is_empty() && map.members().all(|node| map.labels(node.id).is_empty()))
    {
        return Vec::new();
    }
    let planner = Planner::new(map, settings, liveness, Limits::NONE);
    let needs_change = |shard: &&Shard| {
        let (group, nodes) = (planner.groups.of(shard.id), nodes_after(map, shard));
        let healthy: Vec<&Replica> =
            planner.healthy_replicas(shard).filter(|replica| nodes.contains(&replica.node)).collect();
        let (kept, _) = group.partition(map, &healthy);
        healthy.len() == nodes.len()
            && (kept.len() < group.balance.replicas() || healthy.len() > group.copies)
    };
    shards.into_iter().filter(needs_change).map(|shard| shard.id).collect()
}

/// Returns true if a job that adapts a shard to its class is running.
pub fn is_conforming(map: &ShardMap) -> bool {
    let has_reason = |job: &JobRecord, reason: Reason| job.reason == reason.to_string();
    map.jobs().any(|job| {
        let is_paused =
            job.migration.as_ref().is_some_and(|migration| migration.direction() == Direction::Paused);
        let resizes = || has_reason(job, Reason::Grow) || has_reason(job, Reason::Shrink);
        has_reason(job, Reason::Class) && !is_paused
            || !map.classes().is_empty() && (resizes() || job.split.is_some())
    })
}

impl Planner<'_> {
    /// Returns the number of replicas that a shard should have now. A replica on the wrong node counts until another
    /// node can replace it.
    pub(super) fn wanted(&self, shard: &Shard, healthy: &[&Replica]) -> usize {
        let group = self.groups.of(shard.id);
        group.copies.min(group.balance.replicas() + group.partition(self.map, healthy).1.len())
    }

    /// Chooses the node for a replica that the shard's policy needs in addition to those on `kept`. Returns `None` if
    /// there is no such node, or if it cannot receive the replica yet.
    pub(super) fn conforming_target(&self, shard: &Shard, kept: &[NodeId]) -> Option<NodeId> {
        let group = self.groups.of(shard.id);
        let is_usable = |node: NodeId| {
            shard.replica_on(node).is_none()
                && group.admits(self.map, kept, node)
                && self.liveness.disk_shortfall(node, shard.id).is_none()
        };
        let node = group.balance.first_fit(shard.ring_position, group.ideal(shard.id), kept, is_usable)?;
        (!self.awaits_boundary && !self.is_busy(node) && self.can_receive(shard, node)).then_some(node)
    }

    /// Moves one replica that violates the shard's policy. All replicas of the shard are healthy.
    pub(super) fn plan_conforming_move(&self, shard: &Shard, healthy: &[&Replica]) -> Option<Proposal> {
        let (kept, misplaced) = self.groups.of(shard.id).partition(self.map, healthy);
        if misplaced.is_empty() || !self.is_responsive(shard) {
            return None;
        }
        let add = self.conforming_target(shard, &kept)?;
        // Another pair could put a quorum into one region or zone until the next move.
        let mut nodes: Vec<NodeId> = healthy.iter().map(|replica| replica.node).collect();
        nodes.push(add);
        let out = misplaced
            .into_iter()
            .max_by_key(|replica| (self.neighbors(&nodes, replica.node), replica.node))?;
        let mut voters: BTreeSet<ReplicaId> = shard.voters().map(|replica| replica.id).collect();
        let add_votes = voters.remove(&out.id);
        let (add, remove) = (Some(add), Some(out.id));
        Some(Proposal { shard: shard.id, add, remove, voters, add_votes, reason: Reason::Class })
    }

    /// Chooses the replica that a shard with too many gives up. It waits until all of them respond, so that the
    /// remaining replicas are known to work.
    pub(super) fn conforming_surplus(&self, shard: &Shard, healthy: &[&Replica]) -> Option<NodeId> {
        if self.awaits_boundary || !self.is_responsive(shard) {
            return None;
        }
        let group = self.groups.of(shard.id);
        let (kept, _) = group.partition(self.map, healthy);
        let nodes: Vec<NodeId> = healthy.iter().map(|replica| replica.node).collect();
        let ideal = group.ideal(shard.id);
        let order = |node: &NodeId| {
            (!kept.contains(node), self.neighbors(&nodes, *node), !ideal.contains(node), Reverse(*node))
        };
        nodes.iter().copied().max_by_key(order)
    }

    pub(super) fn is_responsive(&self, shard: &Shard) -> bool {
        shard.replicas.iter().all(|replica| self.liveness.is_reachable(replica.node))
    }

    /// Counts the `nodes` in the region of `node`, and those in its zone.
    fn neighbors(&self, nodes: &[NodeId], node: NodeId) -> (usize, usize) {
        let zone = |node: NodeId| self.map.node(node).map(|known| &known.zone);
        let in_region = nodes.iter().filter(|other| self.map.region(**other) == self.map.region(node));
        (in_region.count(), nodes.iter().filter(|other| zone(**other) == zone(node)).count())
    }
}
