//! Makes a plan, and turns it into the steps that can start now.

use super::facts::{Inputs, Phase};
use super::layout::{Layout, Piece, PlannedMove, Resource};
use super::search::{Search, can_lead};
use super::split_points::SplitPoint;
use super::splitting::{self, Division};
use crate::id::{NodeId, ShardId};
use crate::schedule::forecast::{PredictedChange, forecast_by};
use crate::schedule::leadership::{LeaderTransfer, TRANSFER_BATCH_MAX, transfer_target};
use crate::schedule::ledger::{Change, Ledger};
use crate::schedule::placement::{self, Groups, Limits, Proposal, Rebalancer, has_final_voters};

/// What a step is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Goal {
    /// A node is busy.
    Relief,
    /// The load is uneven.
    Load,
    /// The data is uneven.
    Size,
}

/// What a step does.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Transfers the shard's leadership.
    Transfer(LeaderTransfer),
    /// Migrates a replica, after the transfer that makes it the leader.
    Move(Proposal, Option<LeaderTransfer>),
    /// Ends the undo window of the shard's last migration, which delays the next.
    CloseUndoWindow,
    /// Splits the shard at these points, which ascend.
    Split(Vec<SplitPoint>),
    /// Splits the shard in the middle of its data.
    Halve,
}

/// One step of a plan.
#[derive(Clone, Debug, PartialEq)]
pub struct Step {
    /// The shard that changes.
    pub shard: ShardId,
    /// The node that is relieved.
    pub source: NodeId,
    /// What the step is for.
    pub goal: Goal,
    /// What the step does.
    pub action: Action,
}

/// Returns the steps that can start now, the most valuable first. A shard's transfer precedes its move.
pub fn plan(inputs: Inputs<'_>, limits: Limits) -> Vec<Step> {
    plan_with(inputs, limits, false)
}

fn plan_with(inputs: Inputs<'_>, limits: Limits, is_forecast: bool) -> Vec<Step> {
    let Inputs { map, settings, liveness, facts } = inputs;
    if !facts.shards.keys().any(|shard| inputs.is_weighed(*shard)) {
        return Vec::new();
    }
    let groups = Groups::new(map, settings, liveness);
    let start = Layout::new(inputs, &groups);
    let busy = inputs.busy_nodes();
    let search = Search::new(&start, !busy.is_empty());
    let goal = if search.is_urgent { Goal::Relief } else { Goal::Load };
    let (mut layout, transfers, has_moves) = match search.fill(&start) {
        Some(filled) => (filled, Vec::new(), true),
        None => {
            let mut layout = start.clone();
            // A copy can take minutes, and its source has no spare capacity before it ends.
            layout.during_copies(|layout| search.transfer(layout));
            // The transfers that follow a move are planned again once that move has started.
            let transfers = layout.pieces.iter().filter_map(|piece| transfer(&layout, piece, goal));
            let transfers: Vec<Step> = transfers.take(TRANSFER_BATCH_MAX).collect();
            let has_moves = search.run(&mut layout, Resource::Work) > 0;
            (layout, transfers, has_moves)
        }
    };
    let is_reversed = !layout.pieces.iter().any(Piece::has_large_copy) && search.reverse(&mut layout);
    let is_uneven = is_reversed || has_moves || !transfers.is_empty();
    let division = if is_forecast { None } else { splitting::for_load(&start, &layout, search, &busy) };
    let step = |index: usize, site: usize, goal: Goal, action: Action| Step {
        shard: start.pieces[index].shard.id,
        source: start.sites[site].id,
        goal,
        action,
    };
    if let Some(Division { mut splits, layout: mut divided }) = division {
        // The large shards that stay whole need not wait for the splits.
        let is_split = |id: ShardId| splits.iter().any(|(index, _)| start.pieces[*index].shard.id == id);
        for piece in divided.pieces.iter_mut().filter(|piece| !piece.is_large() || is_split(piece.shard.id)) {
            piece.first_move = None;
        }
        // A shard cannot be split while it is copied.
        splits.retain(|(index, _)| start.pieces[*index].copied_to.is_none());
        let transfers = if splits.is_empty() { transfers } else { Vec::new() };
        let split =
            |(index, points)| step(index, start.pieces[index].leader, Goal::Relief, Action::Split(points));
        return splits.into_iter().map(split).chain(transfers).chain(moves(&divided, goal, limits)).collect();
    }
    if search.run(&mut layout, Resource::Bytes) == 0 && !is_uneven {
        let is_settled = !is_forecast && facts.phase != Phase::Relieving && map.jobs().all(has_final_voters);
        let halved = is_settled.then(|| splitting::for_size(&layout, search)).flatten();
        // The load of the halves is unknown, and a busy cluster would not move the one that has it.
        let halved =
            halved.filter(|(index, _)| !search.is_urgent || layout.pieces[*index].work.of_leader() == 0.0);
        return halved
            .map(|(index, site)| step(index, site, Goal::Size, Action::Halve))
            .into_iter()
            .collect();
    }

    let mut steps: Vec<Step> = transfers.into_iter().chain(moves(&layout, goal, limits)).collect();
    // A move for size would compete with the relief for the processors, and block the transfers of its shard.
    let is_relief_running = facts.phase == Phase::Relieving && start.is_moving_work();
    if !is_forecast && (is_relief_running || steps.iter().any(|step| step.goal == Goal::Relief)) {
        steps.retain(|step| step.goal != Goal::Size);
    }
    steps
}

fn transfer(layout: &Layout<'_>, piece: &Piece<'_>, goal: Goal) -> Option<Step> {
    let Inputs { map, liveness, .. } = layout.inputs;
    let shard = piece.shard.id;
    let from = piece.facts?.leader;
    let to = layout.sites[piece.leader].id;
    // A new leader would restart a copy.
    let is_free = || map.job(shard).is_none_or(|job| job.migration.is_some() && has_final_voters(job));
    if from == to || !piece.can_transfer || piece.work.leading == 0.0 || !is_free() {
        return None;
    }
    let heir = transfer_target(map, liveness, shard, to).ok().filter(|_| liveness.can_follow(from, to))?;
    Some(Step {
        shard,
        source: from,
        goal,
        action: Action::Transfer(LeaderTransfer { shard, from, to, heir }),
    })
}

/// Returns the transfer that lets the leaving replica of a large shard send the copy. The target leads afterwards.
fn transfer_to_source(
    layout: &Layout<'_>,
    piece: &Piece<'_>,
    planned: PlannedMove,
) -> Option<LeaderTransfer> {
    let Inputs { map, liveness, .. } = layout.inputs;
    let (shard, from, to) = (piece.shard.id, piece.facts?.leader, layout.sites[planned.from].id);
    let can_both_lead = [planned.from, planned.to].into_iter().all(|at| can_lead(layout, piece, at));
    let heir = transfer_target(map, liveness, shard, to).ok()?;
    (piece.is_large() && from != to && can_both_lead).then_some(LeaderTransfer { shard, from, to, heir })
}

fn moves(layout: &Layout<'_>, load_goal: Goal, limits: Limits) -> Vec<Step> {
    let Inputs { map, settings, liveness, .. } = layout.inputs;
    let mut planned: Vec<_> = layout.pieces.iter().filter_map(|it| Some((it, it.first_move?))).collect();
    planned.retain(|(_, it)| it.from != it.to && !it.is_dependent);
    planned.sort_by_key(|(_, it)| (it.resource == Resource::Bytes, it.rank));
    let Some(mut rebalancer) = Rebalancer::new(map, settings, liveness, limits) else { return Vec::new() };
    let mut receivers: Vec<usize> =
        layout.pieces.iter().filter_map(|it| it.copied_to.filter(|_| it.is_large())).collect();
    let steps = planned.into_iter().filter_map(|(piece, it)| {
        let (shard, source) = (piece.shard, layout.sites[it.from].id);
        let goal = if it.resource == Resource::Work { load_goal } else { Goal::Size };
        // The first of several new nodes must not take the replicas that the others will need.
        let is_limited = piece.is_large() && goal == Goal::Relief;
        if is_limited && receivers.iter().filter(|at| **at == it.to).count() >= limits.large_copies {
            return None;
        }
        let action = match map.job(shard.id) {
            None => {
                let transfer = transfer_to_source(layout, piece, it);
                transfer.iter().for_each(|transfer| rebalancer.expect_leader(shard.id, transfer.to));
                let proposal = rebalancer.start_move(shard, source, layout.sites[it.to].id)?;
                receivers.extend(piece.is_large().then_some(it.to));
                Action::Move(proposal, transfer)
            }
            Some(job)
                if goal == Goal::Relief
                    && layout.inputs.may_skip_undo()
                    && job.migration.is_some()
                    && has_final_voters(job) =>
            {
                Action::CloseUndoWindow
            }
            Some(_) => return None,
        };
        Some(Step { shard: shard.id, source, goal, action })
    });
    steps.collect()
}

/// Returns true if [`rebalance_by_count`] certainly has nothing to do. This check is much cheaper.
pub fn is_even_by_count(inputs: Inputs<'_>) -> bool {
    let Inputs { map, settings, liveness, .. } = inputs;
    !map.shards().any(|shard| inputs.is_weighed(shard.id)) && !placement::is_uneven(map, settings, liveness)
}

/// Returns the moves that spread the small, idle shards by count, and that restore the zone constraint for any shard.
pub fn rebalance_by_count(inputs: Inputs<'_>, ledger: &Ledger, limits: Limits) -> Vec<Proposal> {
    let Inputs { map, settings, liveness, .. } = inputs;
    let rebalancer = Rebalancer::new(map, settings, liveness, limits);
    rebalancer.map_or(Vec::new(), |it| {
        it.by_count(&|shard| !ledger.allows(shard, Change::Move), &|shard| !inputs.is_weighed(shard))
    })
}

/// Like [`crate::schedule::forecast::forecast`], but with the moves for load and size. It assumes that no shard is split.
pub fn forecast(inputs: Inputs<'_>) -> Vec<PredictedChange> {
    let mut facts = inputs.facts.clone();
    forecast_by(inputs.map, inputs.settings, inputs.liveness, &mut |map, liveness| {
        let now = Inputs { map, liveness, facts: &facts, ..inputs };
        let steps = plan_with(now, Limits::NONE, true);
        if !steps.iter().any(|step| matches!(step.action, Action::Move(..))) {
            return rebalance_by_count(now, &Ledger::default(), Limits::NONE);
        }
        facts.phase = if steps[0].goal == Goal::Relief { Phase::Relieving } else { Phase::Balancing };
        let mut proposals = Vec::new();
        for step in steps {
            let Some(shard) = facts.shards.get_mut(&step.shard) else { continue };
            match step.action {
                Action::Transfer(transfer) => shard.leader = transfer.to,
                Action::Move(proposal, transfer) => {
                    let leads = shard.leader == step.source || transfer.is_some();
                    shard.leader = proposal.add.filter(|_| leads).unwrap_or(shard.leader);
                    proposals.push(proposal);
                }
                Action::CloseUndoWindow | Action::Split(_) | Action::Halve => {}
            }
        }
        proposals
    })
}
