//! Chooses splits by trying them on a [`Layout`], and balancing the parts.

use std::collections::BTreeSet;

use super::facts::Phase;
use super::layout::{Layout, Piece, Resource};
use super::search::Search;
use super::split_points::SplitPoint;
use crate::id::NodeId;
use crate::schedule::ledger::Change;
use crate::schedule::placement::has_final_voters;
use crate::schedule::sizing::SHARDS_MAX;

/// The sizes of the parts that are tried, in units of what the smallest node should lead.
const PART_SIZES: [f64; 3] = [2.0, 1.0, 0.5];
/// Maximum number of parts of one shard. Smaller parts need a sample of their own.
const PARTS_MAX: f64 = 12.0;
/// Parts are made equal if that changes their size by at most this share.
const EQUAL_WITHIN: f64 = 0.15;
/// A node is split for if its load is at least this share of the highest.
const NEAR_PEAK: f64 = 0.85;
/// The fullness above which a shard is split to balance the data.
const FULLNESS_MAX: f64 = 1.15;
/// A smaller shard is not split to balance the data, and neither is any for an excess below half of this.
const SPLIT_MIN_BYTES: f64 = (256 << 20) as f64;

/// The splits for load, and the layout that they allow.
pub(super) struct Division<'a> {
    /// The pieces with their points, which ascend.
    pub splits: Vec<(usize, Vec<SplitPoint>)>,
    pub layout: Layout<'a>,
}

/// Returns the splits that spread the load best, if any do. `balanced` is `start` after the steps that need no split.
pub(super) fn for_load<'a>(
    start: &Layout<'a>,
    balanced: &Layout<'a>,
    search: Search,
    busy: &BTreeSet<NodeId>,
) -> Option<Division<'a>> {
    let peak = start.relievable().map(|site| site.level(Resource::Work)).fold(0.0, f64::max);
    let mut highest = start.relievable().filter(|site| site.level(Resource::Work) >= NEAR_PEAK * peak);
    if !start.inputs.splits_for_load() || !highest.any(|site| busy.contains(&site.id)) {
        return None;
    }
    let smallest = start.available().map(|site| site.capacity(Resource::Work)).fold(f64::MAX, f64::min);
    let unit = smallest * start.mean_load(|piece| piece.work.of_leader());
    let share = smallest * start.mean_load(|it| it.work.leading + it.work.following * it.sites.len() as f64);
    // A large shard that is being copied counts too, or the others would move whole in the meantime.
    let is_free = |piece: &Piece<'_>| {
        (piece.has_large_copy() || start.inputs.map.job(piece.shard.id).is_none_or(has_final_voters))
            && start.inputs.facts.ledger.allows(piece.shard.id, Change::BalanceSplit)
    };
    // While whole shards move, only those are split whose leader would exceed a node's share.
    let has_copies = balanced.pieces.iter().any(Piece::has_large_copy);
    let mut limit: Option<f64> = None;
    let mut best = None;
    for size in PART_SIZES.into_iter().take(if has_copies { 1 } else { PART_SIZES.len() }) {
        let parts = |work: f64| if has_copies { fewest_parts(work / share) } else { work / (size * unit) };
        let free = start.pieces.iter().enumerate().filter(|(_, piece)| is_free(piece));
        let splits = free.map(|(index, piece)| (index, choose_points(piece, parts(piece.work.of_leader()))));
        let splits: Vec<(usize, Vec<SplitPoint>)> = splits.filter(|(_, it)| !it.is_empty()).collect();
        if splits.is_empty() {
            continue;
        }
        // Splits are compared with the best that whole shards allow.
        let limit = limit.get_or_insert_with(|| {
            let mut whole = balanced.clone();
            search.continued().run(&mut whole, Resource::Work);
            whole.cost() * if search.phase == Phase::Steady { 0.88 } else { 0.92 }
        });
        let mut tried = start.clone();
        for (index, points) in &splits {
            let ends: Vec<f64> =
                [0.0].into_iter().chain(points.iter().map(|it| it.below)).chain([1.0]).collect();
            tried.split(*index, &ends.windows(2).map(|two| two[1] - two[0]).collect::<Vec<_>>());
        }
        search.continued().run(&mut tried, Resource::Work);
        if !has_copies {
            search.continued().reverse(&mut tried);
        }
        if tried.cost() < *limit && tried.pieces.len() < SHARDS_MAX {
            // Smaller parts must be clearly better again.
            *limit = tried.cost() * 0.95;
            best = Some(Division { splits, layout: tried });
        }
    }
    best
}

/// Returns the number of parts for a leader that has the work of `nodes` nodes, allowing a small excess.
fn fewest_parts(nodes: f64) -> f64 {
    (nodes - EQUAL_WITHIN).min(nodes / 1.05).ceil()
}

/// Returns the points that divide a piece into `parts` of equal work. A fraction stands for a smaller last part.
fn choose_points(piece: &Piece<'_>, parts: f64) -> Vec<SplitPoint> {
    let Some(Ok(points)) = piece.facts.map(|facts| &facts.split_points) else { return Vec::new() };
    let exact = parts.clamp(1.0, PARTS_MAX);
    let parts = if (exact / exact.round() - 1.0).abs() <= EQUAL_WITHIN { exact.round() } else { exact };
    let nearest = |n: usize| {
        let distance = |point: &SplitPoint| (point.below - n as f64 / parts).abs();
        points.iter().min_by(|one, other| distance(one).total_cmp(&distance(other)))
    };
    let mut chosen: Vec<SplitPoint> = (1..parts.ceil() as usize).filter_map(nearest).cloned().collect();
    chosen.dedup();
    chosen
}

/// Returns a piece that is too large to balance, and the site that it fills. No move improves `layout`.
pub(super) fn for_size(layout: &Layout<'_>, search: Search) -> Option<(usize, usize)> {
    let is_automatic = layout.inputs.map.explicit_setting("split_bytes").is_none();
    if !is_automatic || layout.pieces.len() + 1 >= SHARDS_MAX {
        return None;
    }
    let fullness = |at: &usize| layout.sites[*at].level(Resource::Bytes);
    let sites = (0..layout.sites.len()).filter(|at| layout.sites[*at].is_available);
    let fullest = sites.max_by(|one, other| fullness(one).total_cmp(&fullness(other)))?;
    let site = &layout.sites[fullest];
    if fullness(&fullest) <= FULLNESS_MAX || site.level_with(Resource::Bytes, -SPLIT_MIN_BYTES / 2.0) <= 1.0 {
        return None;
    }
    let bytes = |index: &usize| layout.pieces[*index].bytes;
    let is_free =
        |it: &Piece<'_>| it.can_move && layout.inputs.facts.ledger.allows(it.shard.id, Change::BalanceSplit);
    let movable = site.pieces.iter().copied().filter(|index| is_free(&layout.pieces[*index]));
    let largest = movable.max_by(|one, other| bytes(one).total_cmp(&bytes(other)))?;
    let mut tried = layout.clone();
    // Halves can still be too large. The next plan then splits one of those.
    tried.split(largest, &[0.25; 4]);
    search.run(&mut tried, Resource::Bytes);
    let helps = tried.sites[fullest].level(Resource::Bytes) < fullness(&fullest) * 0.99;
    (helps && bytes(&largest) >= SPLIT_MIN_BYTES).then_some((largest, fullest))
}
