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
//!   `model::placement::tests::rebalancing::new_node_receives_its_share`.
//! - Shards that the caller pins are not moved: guarded by
//!   `model::placement::tests::rebalancing::pinned_shards_are_not_moved`.
//! - A shard is moved only while all its voters are responsive: guarded by
//!   `model::placement::tests::rebalancing::nothing_moves_while_a_voter_is_unresponsive`.

use std::collections::BTreeSet;

use super::super::assign::{ShardPlacement, assign};
use super::super::config::Settings;
use super::super::id::{NodeId, ReplicaId, ShardId};
use super::super::map::{Replica, Shard, ShardMap};
use super::super::wire::JobRecord;
use super::{Limits, Liveness, Planner, Proposal, Reason, TARGET_SILENT_MAX_MS};

/// Returns true if a node is outside its watermarks or a shard violates the zone constraint. It examines each
/// shard once.
pub fn is_uneven(map: &ShardMap, settings: &Settings, liveness: &Liveness) -> bool {
    let planner = Planner::new(map, settings, liveness, Limits::of(settings));
    planner.balance.is_uneven()
        || user_shards(map).any(|shard| planner.balance.crowded(&nodes_after(map, shard)).is_some())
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
    let mut planner = Planner::new(map, settings, liveness, limits);
    let shards: Vec<&Shard> = user_shards(map).collect();
    let placed: Vec<ShardPlacement> = shards
        .iter()
        .map(|shard| ShardPlacement {
            ring_position: shard.ring_position,
            nodes: nodes_after(map, shard),
            stays: map.job(shard.id).is_some() || pinned.contains(&shard.id),
        })
        .collect();
    let wanted = assign(planner.sites.clone(), &placed, planner.replicas);
    let mut proposals = Vec::new();
    for ((shard, now), wanted) in shards.into_iter().zip(&placed).zip(&wanted) {
        let proposal = if now.stays { None } else { planner.next_move(shard, wanted) };
        if let Some(proposal) = proposal.filter(|proposal| planner.can_start(proposal)) {
            planner.start(&proposal);
            proposals.push(proposal);
        }
    }
    proposals
}

fn user_shards(map: &ShardMap) -> impl Iterator<Item = &Shard> {
    map.shards().filter(|shard| shard.id != ShardId::META)
}

/// Returns the nodes that will hold a shard once its job, if it has one, has finished.
fn nodes_after(map: &ShardMap, shard: &Shard) -> Vec<NodeId> {
    let job: Option<&JobRecord> = map.job(shard.id);
    let gone = |replica: &&Replica| job.is_some_and(|job| job.remove == replica.id.0);
    let stay = shard.replicas.iter().filter(|replica| !gone(replica)).map(|replica| replica.node);
    let mut nodes: Vec<NodeId> = stay.collect();
    let added = job.and_then(|job| job.add.as_ref()).map(|add| NodeId(add.node));
    nodes.extend(added.filter(|node| !nodes.contains(node)));
    nodes
}

impl Planner<'_> {
    /// Returns the first move from a shard's current placement toward `wanted`. One job moves one replica.
    pub(super) fn next_move(&self, shard: &Shard, wanted: &[NodeId]) -> Option<Proposal> {
        let fits = |node: &NodeId| self.can_receive(shard, *node) && !self.is_busy(*node);
        let add = wanted.iter().copied().find(fits)?;
        // If several replicas have to move, the wrong pair would put two in one region until the next move.
        let leaving = shard.replicas.iter().filter(|replica| !wanted.contains(&replica.node));
        let out = leaving.min_by_key(|replica| self.map.region(replica.node) != self.map.region(add))?;
        let is_responsive = |replica: &Replica| self.liveness.silent_ms(replica.node) <= TARGET_SILENT_MAX_MS;
        if !shard.replicas.iter().all(is_responsive) {
            return None;
        }
        let mut voters: BTreeSet<ReplicaId> = shard.voters().map(|replica| replica.id).collect();
        let add_votes = voters.remove(&out.id);
        let (remove, reason) = (Some(out.id), Reason::Rebalance);
        Some(Proposal { shard: shard.id, add: Some(add), remove, voters, add_votes, reason })
    }
}
