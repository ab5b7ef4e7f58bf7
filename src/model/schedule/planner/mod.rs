//! The planner: one deterministic function that decides the automatic transfers, splits, moves and merges.
//!
//! The meta leader calls [`Planner::plan`] in every round with the map, the nodes' reports and the time, and executes the
//! result. The planner remembers only timers and its [`Ledger`]. A new meta leader starts the timers again, and counts the
//! running jobs as done.
//!
//! | priority | decision | rule |
//! |---|---|---|
//! | 1 | repairs, drains, and moves for classes | [`placement`] |
//! | 2 | transfers, splits and moves for load and size | [`balance`] |
//! | 3 | splits at a limit, or else a merge and its moves | [`super::sizing`], [`balance::merge_candidates`] |
//! | 4 | the moves and leaders of small, idle shards by count; leaders by region | [`balance::rebalance_by_count`], [`super::workload`] |
//!
//! For example, when three nodes join three saturated ones, each old node sends the shard that it leads to one new node,
//! two seconds after the last join. A shard that no single node could lead is split first.
//!
//! The planner does not decide the splits at the boundaries of classes, or the tier of a shard.
//!
//! ## Invariants and what guards each
//!
//! - No rule changes a shard against its holds: guarded by `tests::balancing::pins_classes_and_settings_take_priority`,
//!   `tests::rules::holds_stop_moves_and_transfers_by_count`.
//! - A growing cluster copies little more than its final layout needs, and a node sends one large copy at a time: guarded
//!   by `tests::growth::saturated_nodes_grow_at_once_with_few_bytes`.

mod leaders;
mod splits;
mod resizing;

use std::collections::BTreeMap;

use super::balance::split_points::SplitPoint;
use super::balance::{self, Action, Facts, Goal, Inputs, Note, Phase, Schedule, Step};
use super::leadership::LeaderTransfer;
use super::ledger::{Change, Hold, Ledger};
use super::placement::{self, Limits, Liveness, Proposal, Reason};
use super::shard_size::SplitLimits;
use super::sizing::SplitPosition;
use super::workload::{RegionRates, RoundTrips};
use crate::clock::time::Timestamp;
use crate::data::key::Key;
use crate::id::ShardId;
use crate::metadata::config::Settings;
use crate::metadata::map::ShardMap;
use leaders::Leaders;
use resizing::Resizing;
use splits::Splits;

/// Load and size are balanced at most once for each round of reports.
const BALANCE_INTERVAL_MS: u64 = 750;
/// After this time, the reports show the effect of a transfer.
const TRANSFER_DELAY_MS: u64 = 1800;
/// How long an unchanged map is not balanced by count again. Liveness and disk space can change without the map.
const EVEN_FOR_MS: u64 = 30_000;
/// Before a shard of this size moves for its load, a large range without requests is split off.
const TRIM_MIN_BYTES: u64 = 256 << 20;

/// What the meta leader knows in one round.
pub struct Reports<'a> {
    /// The shard map.
    pub map: &'a ShardMap,
    /// The cluster settings.
    pub settings: &'a Settings,
    /// The health of the nodes, and the sizes of the shards.
    pub liveness: &'a Liveness,
    /// The measured load, and the avoided nodes.
    pub facts: Facts,
    /// The processors and the disk capacity of each member that is not draining. Both are 0 if they are unknown.
    pub machines: Vec<(u32, u64)>,
    /// The regions from which each shard's requests come.
    pub rates: BTreeMap<ShardId, RegionRates<'a>>,
    /// The round-trip times between the nodes.
    pub round_trips: RoundTrips,
    /// The limits on concurrent rebalancing.
    pub limits: Limits,
    /// False while an operator's plan runs, or the cluster is opening or replacing a member.
    pub may_rebalance: bool,
}

/// What to start now, in the order of the fields.
#[derive(Debug, Default)]
pub struct Plan {
    /// The leadership transfers.
    pub transfers: Vec<LeaderTransfer>,
    /// The shards whose undo window ends, because it delays a relief.
    pub closed_undo_windows: Vec<ShardId>,
    /// The splits.
    pub splits: Vec<(ShardId, SplitPosition)>,
    /// The left and the right shard of a merge. Report its start to [`Planner::record_merge`].
    pub merge: Option<(ShardId, ShardId)>,
    /// The changes of replicas.
    pub moves: Vec<Move>,
    /// True if the moves are repairs, drains or moves for classes.
    pub is_required: bool,
    /// The outlook for load and size, if this round has examined them.
    pub notes: Option<Vec<Note>>,
    /// The texts of the notes whose steps are due.
    pub announcements: Vec<String>,
}

/// A change of replicas.
#[derive(Debug)]
pub struct Move {
    /// The change.
    pub proposal: Proposal,
    /// How long a migration keeps its source replica.
    pub undo_window_ms: u64,
    /// If there are any, pass them to [`Planner::split_off_cold_half`] first.
    pub split_points: Vec<SplitPoint>,
}

/// What the planner remembers between rounds. Times come from a monotonic clock.
#[derive(Debug, Default)]
pub struct Planner {
    /// The held shards. The caller adds the holds that do not follow from the planner's own steps.
    pub ledger: Ledger,
    schedule: Schedule,
    next_balance_ms: u64,
    splits: Splits,
    resizing: Resizing,
    leaders: Leaders,
    /// The version of the map in which nothing could be moved by count, and until when that holds.
    even: Option<(Timestamp, u64)>,
}

impl Planner {
    /// Forgets everything but the ledger, because the observations of an earlier term were interrupted.
    pub fn begin_term(&mut self, now_ms: u64) {
        let ledger = std::mem::take(&mut self.ledger);
        *self = Planner { ledger, splits: Splits::new(now_ms), ..Planner::default() };
    }

    /// Adds what the planner remembers to the measured facts.
    pub fn complete(&mut self, facts: &mut Facts, map: &ShardMap, now_ms: u64) {
        facts.shards.retain(|shard, _| map.shard(*shard).is_some());
        self.ledger.observe(map, now_ms);
        self.ledger.release(|shard, hold, _| {
            facts.shards.get(&shard).is_some_and(|it| *hold == Hold::Unconfirmed(it.leader))
        });
        let merging = self.resizing.merging().into_iter().flat_map(<[ShardId; 2]>::from);
        self.ledger.replace(&Hold::Merge, merging.map(|shard| (shard, None)));
        facts.ledger.clone_from(&self.ledger);
        self.leaders.add_regions(facts);
        self.splits.inherit(facts, map, now_ms);
        self.schedule.complete(facts, map, now_ms);
    }

    /// Returns everything that should start now.
    pub fn plan(&mut self, mut reports: Reports<'_>, now_ms: u64) -> Plan {
        let Reports { map, settings, liveness, limits, .. } = reports;
        self.complete(&mut reports.facts, map, now_ms);
        let inputs = Inputs { map, settings, liveness, facts: &reports.facts };
        let required = placement::plan_required(map, settings, liveness, &inputs.facts.avoided);
        let mut plan = Plan { is_required: !required.is_empty(), ..Plan::default() };
        let may_move = reports.may_rebalance && !plan.is_required;
        for proposal in required {
            // A draining node should be empty soon, and an undo would violate a class.
            let is_final = matches!(proposal.reason, Reason::Drain | Reason::Class);
            plan.moves.push(Move::new(proposal, if is_final { 0 } else { settings.undo_window_ms }));
        }

        let mut steps = self.due_steps(inputs, limits, now_ms, &mut plan);
        let has_steps = !steps.is_empty();
        steps.retain(|step| may_move || !matches!(step.action, Action::Move(..)));
        self.start(inputs, steps, now_ms, &mut plan);
        plan.splits.extend(self.splits.next(map, &mut self.ledger, now_ms));
        let is_load_known = self.splits.is_load_known(now_ms);

        let mut size_limits = SplitLimits::new(map, &reports.machines);
        // New nodes lower the size limit, and those splits would delay the copies that relieve the old nodes.
        if inputs.facts.phase == Phase::Relieving || inputs.facts.is_growing {
            size_limits.facts.wanted_leaders = size_limits.facts.wanted_leaders.min(size_limits.facts.shards);
        }
        if let Some(sizes) = self.resizing.begin_check(inputs, &size_limits, now_ms) {
            let split = self.resizing.split(inputs, &sizes, now_ms);
            let is_calm = is_load_known && !has_steps;
            let pair =
                split.is_none().then(|| self.resizing.merge(inputs, &size_limits, &sizes, is_calm, now_ms));
            plan.splits.extend(split);
            match pair.flatten() {
                Some(pair) if balance::needs_colocation(inputs, pair) => {
                    let proposal = balance::colocating_move(inputs, pair).filter(|_| may_move);
                    plan.moves.extend(proposal.map(|it| Move::new(it, inputs.undo_window_ms(true))));
                }
                pair => plan.merge = pair,
            }
        }

        if is_load_known {
            plan.transfers.extend(self.leaders.plan(&reports, &mut self.ledger, now_ms));
        }
        if is_load_known && may_move && plan.moves.is_empty() {
            let proposals = self.move_by_count(inputs, limits, now_ms).into_iter();
            plan.moves.extend(proposals.map(|it| Move::new(it, settings.undo_window_ms)));
        }
        plan
    }

    /// Ends the attempt to start a merge. The pair waits for another period, unless its obstacle is temporary.
    pub fn record_merge(&mut self, right: ShardId, is_retried: bool) {
        self.resizing.release(right, is_retried);
    }

    /// Replaces a move by a split, if hardly any request is for the half of the data on one side of `middle`. That half
    /// then need not move. Returns false if the move should start.
    pub fn split_off_cold_half(&mut self, map: &ShardMap, planned: &Move, middle: &Key, now_ms: u64) -> bool {
        let point = splits::cold_boundary(&planned.split_points, middle);
        point.is_some_and(|point| self.splits.start(map, planned.proposal.shard, vec![point.clone()], now_ms))
    }

    /// Returns the steps for load and size whose cause has lasted long enough.
    fn due_steps(&mut self, inputs: Inputs<'_>, limits: Limits, now_ms: u64, plan: &mut Plan) -> Vec<Step> {
        self.splits.count_shards(inputs, now_ms);
        let is_load_known = self.splits.is_load_known(now_ms);
        if now_ms < self.next_balance_ms || !(is_load_known || self.splits.is_inherited()) {
            return Vec::new();
        }
        self.next_balance_ms = now_ms + BALANCE_INTERVAL_MS;
        let mut steps = balance::plan(inputs, limits);
        // The sizes of both parts of a split are estimates until it has finished.
        if !is_load_known || inputs.map.jobs().any(|job| job.split.is_some() || job.merge.is_some()) {
            steps.retain(|step| step.goal != Goal::Size);
        }
        let notes = balance::explain(inputs, &steps);
        let due = self.schedule.due(inputs, &steps, now_ms);
        let announced = steps.iter().zip(&notes).filter(|(step, _)| due.contains(step));
        plan.announcements = announced.map(|(_, note)| note.text.clone()).collect();
        plan.notes = Some(notes);
        due
    }

    fn start(&mut self, inputs: Inputs<'_>, steps: Vec<Step>, now_ms: u64, plan: &mut Plan) {
        // The source would keep applying the shard's writes during an undo window.
        let undo_window_ms = inputs.undo_window_ms(steps.iter().any(|step| step.goal == Goal::Relief));
        for Step { shard, source, goal, action } in steps {
            match action {
                Action::Transfer(transfer) => plan.transfers.push(transfer),
                Action::Move(proposal, transfer) => {
                    if inputs.liveness.is_large(shard) {
                        plan.transfers.retain(|other| other.shard != shard);
                        plan.transfers.extend(transfer);
                        self.ledger.hold(shard, Hold::Transferred, now_ms);
                        self.schedule.record_copy(source, proposal.add, now_ms);
                    }
                    let may_trim = goal == Goal::Relief
                        && inputs.splits_for_load()
                        && inputs.bytes(shard) >= TRIM_MIN_BYTES
                        && self.ledger.allows(shard, Change::BalanceSplit);
                    let facts = inputs.facts.shards.get(&shard).filter(|_| may_trim);
                    let split_points = facts.and_then(|it| it.split_points.clone().ok()).unwrap_or_default();
                    plan.moves.push(Move { proposal, undo_window_ms, split_points });
                }
                Action::CloseUndoWindow => plan.closed_undo_windows.push(shard),
                Action::Split(points) => _ = self.splits.start(inputs.map, shard, points, now_ms),
                Action::Halve => plan.splits.push((shard, SplitPosition::SizeMidpoint)),
            }
        }
        for transfer in &plan.transfers {
            self.ledger.hold(transfer.shard, Hold::Unconfirmed(transfer.to), now_ms);
            self.ledger.hold(transfer.shard, Hold::Transferred, now_ms);
            self.next_balance_ms = now_ms + TRANSFER_DELAY_MS;
        }
    }

    fn move_by_count(&mut self, inputs: Inputs<'_>, limits: Limits, now_ms: u64) -> Vec<Proposal> {
        let Inputs { map, settings, facts, .. } = inputs;
        let is_known =
            self.even.is_some_and(|(version, until_ms)| version == map.version() && now_ms < until_ms);
        if settings.rebalance == 0 || is_known || balance::is_even_by_count(inputs) {
            return Vec::new();
        }
        let mut proposals = balance::rebalance_by_count(inputs, &self.ledger, limits);
        proposals.retain(|proposal| proposal.add.is_none_or(|node| !facts.avoided.contains(&node)));
        self.even = proposals.is_empty().then_some((map.version(), now_ms + EVEN_FOR_MS));
        proposals
    }
}

impl Move {
    fn new(proposal: Proposal, undo_window_ms: u64) -> Move {
        Move { proposal, undo_window_ms, split_points: Vec::new() }
    }
}

#[cfg(test)]
mod tests;
