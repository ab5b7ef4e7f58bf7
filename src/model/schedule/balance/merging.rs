//! Chooses the neighbors to merge, and brings them to the same nodes.
//!
//! Only automatic boundaries are removed. Small, idle shards always merge. Others merge while the cluster has more
//! shards than it needs, unless the planner would split the result again, or the user has set `merge_after_ms`.
//! Active shards merge only if there are more of them than the planner makes to spread their load.

use super::facts::Inputs;
use super::layout::{Layout, Piece, Resource};
use super::search::Search;
use super::splitting;
use super::work::Work;
use crate::id::{NodeId, ShardId};
use crate::metadata::map::{NodeState, Shard};
use crate::schedule::ledger::Change;
use crate::schedule::placement::{Groups, Limits, Policy, Proposal, Rebalancer};
use crate::schedule::shard_size::SplitLimits;
use crate::schedule::sizing::{MERGE_BYTES_DIVISOR, MERGED_MAX_BYTES, quiet_per_s};

/// A merged shard may have this many times the work that the largest node should lead.
const WORK_MAX: f64 = 1.2;

/// A merge may raise the cost of the layout by this factor. A split must lower it by more.
const COST_MAX: f64 = 1.05;

/// How many waiting periods a boundary waits for a newer one beside it. That one may need two, if it is refused once.
const PERIODS_BESIDE_NEWER: u32 = 3;

/// Returns the (left, right) neighbors that can be merged if they stay as they are, in key order.
pub fn merge_candidates(inputs: Inputs<'_>, limits: &SplitLimits<'_>) -> Vec<(ShardId, ShardId)> {
    let Inputs { map, settings, facts, .. } = inputs;
    let mut sizes = facts.shards.values().filter_map(|shard| shard.live_bytes);
    if settings.merge_after_ms == 0 || sizes.any(|bytes| limits.is_split_after_merge(bytes)) {
        return Vec::new();
    }
    let mut shards: Vec<&Shard> = map.shards().filter(|shard| shard.id != ShardId::META).collect();
    shards.sort_by(|one, other| one.range.start.cmp(&other.range.start));
    let has_surplus =
        shards.len() > limits.facts.wanted_leaders && map.explicit_setting("merge_after_ms").is_none();
    let members = || map.members().filter(|node| node.state == NodeState::Member);
    let capacities =
        || members().filter_map(|node| facts.nodes.get(&node.id)).map(|node| node.processors.capacity);
    let all_work: f64 = facts.shards.values().map(|shard| shard.work.of_leader()).sum();
    let work_max = WORK_MAX * all_work * capacities().fold(0.0, f64::max) / capacities().sum::<f64>();
    let merges_under_load = has_surplus && inputs.splits_for_load();
    // Splits make parts for the smallest node, so nodes of different sizes need more than one shard each.
    let parts = capacities().sum::<f64>() / capacities().fold(f64::MAX, f64::min);
    let parts = (parts.round() as usize).min(2 * members().count());
    let is_busy = !inputs.busy_nodes().is_empty();
    let spreads_load = |pair: [ShardId; 2]| {
        // A busy cluster copies replicas for a merge only if even parts of half the size would be fewer.
        let factor = || if is_busy && needs_colocation(inputs, pair.into()) { 2 } else { 1 };
        pair.iter().any(|id| facts.active.contains(id)) && facts.active.len() <= parts * factor()
    };
    let bytes_max = |shard: ShardId| match limits.of(shard) {
        large if has_surplus && large > settings.split_bytes => large / 2,
        _ => settings.split_bytes / MERGE_BYTES_DIVISOR,
    };
    let fits = |pair: [ShardId; 2]| {
        let [Some(left), Some(right)] = pair.map(|id| facts.shards.get(&id)) else { return false };
        let is_idle = is_idle(inputs, pair);
        let is_light = merges_under_load && left.work.of_leader() + right.work.of_leader() <= work_max;
        inputs.bytes(pair[0]) + inputs.bytes(pair[1]) <= bytes_max(pair[0])
            && (is_idle || is_light && !spreads_load(pair))
            && (is_copied(inputs, pair.into()) || pair.into_iter().all(|id| limits.can_link(id)))
    };
    let can_merge = |left: &Shard, right: &Shard| {
        right.by_itself
            && left.range.end.as_ref() == Some(&right.range.start)
            && fits([left.id, right.id])
            && map.classes().boundary_owner(&right.range.start).is_none()
            && Policy::of_shard(map, left) == Policy::of_shard(map, right)
    };
    shards.windows(2).filter(|two| can_merge(two[0], two[1])).map(|two| (two[0].id, two[1].id)).collect()
}

/// Returns for how many waiting periods two shards must be candidates before they are merged.
///
/// Splits for load are undone in reverse order, which restores the balanced layout that preceded them. Another order
/// can leave two small shards that are not neighbors. A boundary is as old as the shard that starts at it.
pub fn waiting_periods(inputs: Inputs<'_>, (left, right): (ShardId, ShardId)) -> u32 {
    let map = inputs.map;
    let next = map.shard(right).and_then(|shard| map.shard_of(shard.range.end.as_ref()?));
    let is_beside_newer = map.shard(left).into_iter().chain(next).any(|it| it.by_itself && it.id > right);
    if is_beside_newer && !is_idle(inputs, [left, right]) { PERIODS_BESIDE_NEWER } else { 1 }
}

fn is_idle(inputs: Inputs<'_>, pair: [ShardId; 2]) -> bool {
    let per_s: u64 = pair.iter().filter_map(|id| inputs.facts.shards.get(id)).map(|shard| shard.per_s).sum();
    per_s <= quiet_per_s(inputs.settings) && pair.iter().all(|id| !inputs.facts.active.contains(id))
}

/// Returns true if the right shard can be copied through the log, which pauses its writes for longer than linking.
fn is_copied(inputs: Inputs<'_>, pair: (ShardId, ShardId)) -> bool {
    is_idle(inputs, pair.into()) && inputs.bytes(pair.1) <= MERGED_MAX_BYTES
}

/// Returns true if two shards must move to the same nodes before they are merged.
pub fn needs_colocation(inputs: Inputs<'_>, pair: (ShardId, ShardId)) -> bool {
    let shards = inputs.map.shard(pair.0).zip(inputs.map.shard(pair.1));
    !is_copied(inputs, pair) && shards.is_some_and(|(left, right)| !only_in(left, right).is_empty())
}

fn only_in(one: &Shard, other: &Shard) -> Vec<NodeId> {
    one.replicas.iter().map(|replica| replica.node).filter(|node| other.replica_on(*node).is_none()).collect()
}

/// Returns true if load and data can be balanced as well after a merge as before it.
pub fn is_worth_merging(inputs: Inputs<'_>, pair: (ShardId, ShardId)) -> bool {
    let may_move = inputs.settings.rebalance != 0
        && inputs.facts.ledger.allows(smaller_first(inputs, pair)[0], Change::Colocation);
    if !may_move && needs_colocation(inputs, pair) {
        return false;
    }
    if !inputs.is_weighed(pair.0) && !inputs.is_weighed(pair.1) {
        return true;
    }
    let groups = Groups::new(inputs.map, inputs.settings, inputs.liveness);
    let mut layout = Layout::new(inputs, &groups);
    let search = Search::new(&layout, !inputs.busy_nodes().is_empty()).continued();
    let position = |id: ShardId| layout.pieces.iter().position(|piece| piece.shard.id == id);
    let [Some(moving), Some(staying)] = smaller_first(inputs, pair).map(position) else { return false };
    let before = layout.cost();
    let Piece { work, bytes, can_move, .. } = layout.pieces[moving];
    layout.change(moving, |piece| (piece.work, piece.bytes) = (Work::default(), 0.0));
    layout.change(staying, |piece| {
        piece.work += work;
        piece.bytes += bytes;
        piece.can_move |= can_move;
    });
    search.run(&mut layout, Resource::Work);
    search.run(&mut layout, Resource::Bytes);
    layout.cost() <= before * COST_MAX && splitting::for_size(&layout, search).is_none()
}

/// Returns the next move that brings two shards to the same nodes, if one can start now.
pub fn colocating_move(inputs: Inputs<'_>, pair: (ShardId, ShardId)) -> Option<Proposal> {
    let Inputs { map, settings, liveness, facts } = inputs;
    let [Some(moving), Some(staying)] = smaller_first(inputs, pair).map(|id| map.shard(id)) else {
        return None;
    };
    if !facts.ledger.allows(moving.id, Change::Colocation) {
        return None;
    }
    let mut rebalancer = Rebalancer::new(map, settings, liveness, Limits::of(settings))?;
    let to = only_in(staying, moving).into_iter().find(|node| !facts.avoided.contains(node))?;
    only_in(moving, staying).into_iter().find_map(|from| rebalancer.start_move(moving, from, to))
}

fn smaller_first(inputs: Inputs<'_>, (left, right): (ShardId, ShardId)) -> [ShardId; 2] {
    if inputs.bytes(left) < inputs.bytes(right) { [left, right] } else { [right, left] }
}
