//! Local search on a [`Layout`]: repeatedly relieves the highest node by its best transfer or move.

use std::cell::LazyCell;

use super::facts::{LARGE_BYTES, Phase};
use super::layout::{Layout, Piece, PlannedMove, Resource};

/// Bounds the time of one search. Far fewer steps can run at once.
const STEPS_MAX: usize = 96;
/// The fixed cost of a migration equals that of copying this many bytes.
const MIGRATION_BYTES: f64 = (64 << 20) as f64;
/// A node below this share of the highest load is not relieved.
const SOURCE_MIN: f64 = 0.6;
/// See [`negligible_work`].
const MINOR_SHARE: f64 = 0.2;
/// A move for size may raise the use of a node's processors up to this share. No busy node makes it a source then.
const CALM: f64 = 0.45;
/// Large copies change their direction only if that lowers the cost of the layout to this share.
const REVERSAL_COST: f64 = 0.85;

/// What a step must achieve.
#[derive(Clone, Copy)]
struct Margins {
    /// The source must exceed the target by this factor.
    gap: f64,
    /// The higher of the two must fall by this share of what moves, or a small change would reverse the step.
    gain: f64,
}

const STEADY_LOAD: Margins = Margins { gap: 1.25, gain: 0.4 };
const MOVING_LOAD: Margins = Margins { gap: 1.12, gain: 0.15 };
const SIZE: Margins = Margins { gap: 1.12, gain: 0.1 };

/// The parameters of a search.
#[derive(Clone, Copy)]
pub(super) struct Search {
    pub phase: Phase,
    /// Load takes priority over fullness.
    pub is_urgent: bool,
    /// No giver takes a large replica, and no taker gives one.
    keeps_direction: bool,
    /// The load at which a node would use [`CALM`] of its processors.
    calm_load: f64,
}

/// A transfer if the piece has a replica on `to`, and otherwise a move.
#[derive(Clone, Copy)]
struct Change {
    piece: usize,
    from: usize,
    to: usize,
}

impl Search {
    pub fn new(layout: &Layout<'_>, has_busy_node: bool) -> Search {
        let facts = layout.inputs.facts;
        let used = facts.nodes.values().map(|node| node.processors.utilization()).fold(0.01, f64::max);
        let is_urgent = has_busy_node || facts.phase == Phase::Relieving;
        let calm_load = layout.peak(Resource::Work) * CALM / if is_urgent { 1.0 } else { used };
        Search { phase: facts.phase, is_urgent, keeps_direction: is_urgent, calm_load }
    }

    /// Returns the search that follows the first step.
    pub fn continued(self) -> Search {
        Search { phase: Phase::Balancing, ..self }
    }

    /// Balances the load as far as transfers can.
    pub fn transfer(self, layout: &mut Layout<'_>) {
        let mut steps = 0;
        while self.pass(layout, Resource::Work, false, &mut steps) {}
    }

    /// Balances one resource, and returns the number of steps beyond those of [`Self::transfer`].
    pub fn run(self, layout: &mut Layout<'_>, resource: Resource) -> usize {
        if resource == Resource::Work {
            self.transfer(layout);
        }
        let mut steps = 0;
        while self.pass(layout, resource, true, &mut steps) {}
        steps
    }

    /// Returns the layout that results from moves without prior transfers, as long as a growth needs large copies. A
    /// transfer among the old nodes would make the wrong replica leave, or queue its copy on a node that is still sending.
    pub fn fill<'a>(self, start: &Layout<'a>) -> Option<Layout<'a>> {
        if !start.inputs.facts.is_growing {
            return None;
        }
        let (mut filled, mut steps) = (start.clone(), 0);
        while self.pass(&mut filled, Resource::Work, true, &mut steps) {}
        let fills =
            |piece: &Piece<'_>| piece.is_large() && piece.first_move.is_some_and(|it| !it.is_dependent);
        filled.pieces.iter().any(fills).then_some(filled)
    }

    /// Moves large replicas against their recent direction, if the gain is worth it. Returns true if it has made a step.
    pub fn reverse(self, layout: &mut Layout<'_>) -> bool {
        if !self.keeps_direction || layout.inputs.facts.takers.is_empty() {
            return false;
        }
        let mut reversed = layout.clone();
        Search { keeps_direction: false, ..self }.run(&mut reversed, Resource::Work);
        let is_worthwhile = reversed.cost() < layout.cost() * REVERSAL_COST;
        if is_worthwhile {
            *layout = reversed;
        }
        is_worthwhile
    }

    /// Relieves each site for as long as that is possible. Returns true if it has made a step.
    fn pass(self, layout: &mut Layout<'_>, resource: Resource, may_move: bool, steps: &mut usize) -> bool {
        let before = *steps;
        let mut is_stuck = vec![false; layout.sites.len()];
        let mut order: Vec<usize> =
            (0..layout.sites.len()).filter(|at| layout.sites[*at].is_available).collect();
        while *steps < STEPS_MAX {
            let level = |at: &usize| layout.sites[*at].level(resource);
            order.sort_by(|one, other| level(one).total_cmp(&level(other)));
            let Some(from) = order.iter().copied().rfind(|at| !is_stuck[*at]) else { break };
            if resource == Resource::Work && level(&from) <= SOURCE_MIN * layout.peak(resource) {
                break;
            }
            // No site is far enough below this one, or below the remaining ones.
            if level(&from) <= level(&order[0]) * self.margins(resource).gap {
                break;
            }
            let transfer = (resource == Resource::Work).then(|| self.best_transfer(layout, from)).flatten();
            let moved = may_move.then(|| self.best_move(layout, resource, from, &order)).flatten();
            // A transfer to a node that a move has just relieved would often cause another move there.
            let moved = moved.filter(|(gain, _)| transfer.is_none_or(|(cheap, _)| *gain > 1.5 * cheap));
            match moved.or(transfer) {
                Some((_, change)) => {
                    apply(layout, change, resource, *steps);
                    layout.sites[change.from].has_given |= may_move;
                    layout.sites[change.to].has_taken |= may_move;
                    *steps += 1;
                }
                None => is_stuck[from] = true,
            }
        }
        *steps > before
    }

    fn margins(self, resource: Resource) -> Margins {
        match (resource, self.phase) {
            (Resource::Bytes, _) => SIZE,
            (Resource::Work, Phase::Steady) => STEADY_LOAD,
            (Resource::Work, _) => MOVING_LOAD,
        }
    }

    /// Returns by how much the higher of the two sites falls if `amount` moves, provided that this is worthwhile.
    fn gain(self, layout: &Layout<'_>, resource: Resource, change: Change, amount: f64) -> Option<f64> {
        let mut margins = self.margins(resource);
        let piece = &layout.pieces[change.piece];
        // A small gain is not worth the work that a large copy displaces.
        if resource == Resource::Work && piece.is_large() && !piece.sites.contains(&change.to) {
            margins.gain = STEADY_LOAD.gain;
        }
        let from = &layout.sites[change.from];
        let to = &layout.sites[change.to];
        let before = from.level(resource);
        let after = from.level_with(resource, -amount);
        let gain = before - after.max(to.level_with(resource, amount));
        (before > to.level(resource) * margins.gap && gain > (before - after) * margins.gain).then_some(gain)
    }

    fn best_transfer(self, layout: &Layout<'_>, from: usize) -> Option<(f64, Change)> {
        let mut best: Option<((f64, f64), Change)> = None;
        for index in layout.sites[from].pieces.iter().filter(|index| layout.pieces[**index].leader == from) {
            let piece = &layout.pieces[*index];
            for to in piece.sites.iter().copied().filter(|to| *to != from && piece.work.leading != 0.0) {
                let change = Change { piece: *index, from, to };
                let Some(gain) = self.gain(layout, Resource::Work, change, piece.work.leading) else {
                    continue;
                };
                let score = (gain, -layout.sites[to].level(Resource::Work));
                if best.is_none_or(|(most, _)| score > most) && can_lead(layout, piece, to) {
                    best = Some((score, change));
                }
            }
        }
        best.map(|((gain, _), change)| (gain, change))
    }

    /// `order` lists the sites, the lowest first.
    fn best_move(
        self,
        layout: &Layout<'_>,
        resource: Resource,
        from: usize,
        order: &[usize],
    ) -> Option<(f64, Change)> {
        let source = &layout.sites[from];
        let limit = source.level(resource) / self.margins(resource).gap;
        let targets = &order[..order.partition_point(|at| layout.sites[*at].level(resource) < limit)];
        let least = if resource == Resource::Work { negligible_work(layout, from) } else { 0.0 };
        let mut best: Option<(f64, (f64, Change))> = None;
        for index in source.pieces.iter().filter(|index| layout.pieces[**index].can_move) {
            let piece = &layout.pieces[*index];
            let amount = piece.amount(resource, from);
            let price = match resource {
                Resource::Work => price_of_relief(layout, piece, from),
                Resource::Bytes if piece.bytes < LARGE_BYTES as f64 => continue,
                Resource::Bytes => 1.0,
            };
            let to_beat = best.map_or(0.0, |(most, _)| most) * price;
            if amount < least || amount / source.capacity(resource) <= to_beat {
                continue;
            }
            let is_allowed = LazyCell::new(|| {
                let nodes = piece.sites.iter().map(|at| layout.sites[*at].id).collect();
                layout.groups.of(piece.shard.id).move_targets(layout.inputs.map, nodes, source.id)
            });
            let changes = targets.iter().map(|to| Change { piece: *index, from, to: *to });
            let mut gains = changes.filter_map(|it| Some((self.gain(layout, resource, it, amount)?, it)));
            let found = gains.find(|(gain, change)| {
                *gain > to_beat
                    && self.can_move(layout, resource, *change)
                    && (*is_allowed)(layout.sites[change.to].id)
            });
            best = found.map(|(gain, change)| (gain / price, (gain, change))).or(best);
        }
        best.map(|(_, found)| found)
    }

    fn can_move(self, layout: &Layout<'_>, resource: Resource, change: Change) -> bool {
        let piece = &layout.pieces[change.piece];
        let from = &layout.sites[change.from];
        let to = &layout.sites[change.to];
        let after = |resource: Resource| to.level_with(resource, piece.amount(resource, change.from));
        // The two resources must not undo each other's moves.
        let suits_both = match resource {
            Resource::Work => {
                let is_small = piece.bytes < LARGE_BYTES as f64;
                to.can_take_work
                    && (self.is_urgent || is_small || after(Resource::Bytes) <= from.level(Resource::Bytes))
                    && (piece.leader != change.from || can_lead(layout, piece, change.to))
            }
            Resource::Bytes => {
                let is_cautious = self.phase == Phase::Steady || self.is_urgent && piece.is_large();
                let caution = if is_cautious { 0.85 } else { 1.0 };
                let load_max = from.level(Resource::Work).max(self.calm_load) * caution;
                let region =
                    piece.facts.and_then(|it| it.region.as_ref()).filter(|_| piece.leader == change.from);
                region.is_none_or(|region| layout.inputs.map.region(to.id) == region)
                    && (piece.amount(Resource::Work, change.from) == 0.0 || after(Resource::Work) <= load_max)
            }
        };
        // The target needs space for compactions too.
        let fits = to.free_bytes >= 2.0 * piece.bytes && !piece.sites.contains(&change.to);
        let is_reversal = self.keeps_direction && piece.is_large() && (from.is_taker || to.is_giver);
        suits_both && fits && !is_reversal && !layout.inputs.facts.avoided.contains(&to.id)
    }
}

/// Returns the cost of moving the replica on `from`, in bytes.
fn price_of_relief(layout: &Layout<'_>, piece: &Piece<'_>, from: usize) -> f64 {
    // A shard makes one migration at a time, so a second one has to wait.
    let wait = if piece.first_move.is_some() || piece.has_large_copy() { 1.5 } else { 1.0 };
    // Leadership follows a large copy, which therefore relieves the leader's site too.
    let level = |at: usize| layout.sites[at].level(Resource::Work);
    let leader_share = if piece.is_large() { (level(piece.leader) / level(from)).min(1.0) } else { 1.0 };
    (piece.bytes + MIGRATION_BYTES) * wait * (3.0 / (2.0 + leader_share))
}

/// Returns the work below which a replica is not worth copying: beside much busier ones, all such replicas together
/// would hardly relieve the site.
fn negligible_work(layout: &Layout<'_>, at: usize) -> f64 {
    let amounts =
        layout.sites[at].pieces.iter().map(|index| layout.pieces[*index].amount(Resource::Work, at));
    let limit = amounts.clone().fold(0.0, f64::max) * MINOR_SHARE;
    let minor: f64 = amounts.clone().filter(|amount| *amount < limit).sum();
    if minor < amounts.sum::<f64>() * MINOR_SHARE { limit } else { 0.0 }
}

pub(super) fn can_lead(layout: &Layout<'_>, piece: &Piece<'_>, at: usize) -> bool {
    let site = &layout.sites[at];
    let has_time = site.can_take_work || piece.work.leading == 0.0;
    let Some(facts) = piece.facts.filter(|_| piece.can_transfer && site.is_available && has_time) else {
        return false;
    };
    let map = layout.inputs.map;
    let liveness = layout.inputs.liveness;
    let policy = &layout.groups.of(piece.shard.id).policy;
    // A node measures its link to another only once they share a shard.
    let is_voter = site.id != facts.leader && piece.shard.voters().any(|voter| voter.node == site.id);
    !liveness.unfit.contains(&site.id)
        && (!is_voter || liveness.can_follow(facts.leader, site.id))
        && facts.region.as_ref().is_none_or(|region| map.region(site.id) == region)
        && (policy.suits(map, site.id) || !policy.suits(map, facts.leader))
}

fn apply(
    layout: &mut Layout<'_>,
    Change { piece: index, from, to }: Change,
    resource: Resource,
    rank: usize,
) {
    if layout.pieces[index].sites.contains(&to) {
        return layout.change(index, |piece| piece.leader = to);
    }
    let is_dependent = layout.sites[from].has_taken || layout.sites[to].has_given;
    layout.sites[from].is_giver |= layout.pieces[index].is_large();
    layout.sites[to].is_taker |= layout.pieces[index].is_large();
    layout.sites[to].free_bytes -= layout.pieces[index].bytes;
    layout.change(index, |piece| {
        let first = piece.first_move.get_or_insert(PlannedMove { from, to, is_dependent, resource, rank });
        // A replica that the search moves twice is copied once.
        for at in piece.sites.iter_mut().chain([&mut piece.leader, &mut first.to]).filter(|at| **at == from) {
            *at = to;
        }
    });
}
