//! Migration plans: a batch of moves that a user reviews and the cluster then executes unchanged.
//!
//! ```text
//! waiting --begin--> running --its migration ends--> finished
//! ```
//!
//! A plan is a durable record. Its moves start in order as ordinary migrations, each as soon as the
//! configured limits allow. The start of a move is recorded atomically with the creation of its migration,
//! and its end is recorded when it is observed. A new leader therefore resumes the plan, and no move runs
//! twice.
//!
//! A plan is valid only for the placement that it was computed for ([`placement_fingerprint`]). Once the plan
//! has started, each move is validated again before it starts. A move that is temporarily impossible waits. A
//! move that is permanently impossible or did not complete stops the plan, because the later moves assumed
//! its success. Migrations that are already running continue to their end.
//!
//! ## Invariants and what guards each
//!
//! - Moves start in order, once each, and within the limits: guarded by
//!   `tests::plan_completes_despite_leader_changes`.
//! - A plan for a different placement is rejected: guarded by
//!   `tests::invalid_or_outdated_plans_are_rejected`.
//! - A permanently impossible move stops the plan, and a temporarily impossible one waits: guarded by
//!   `tests::failed_or_impossible_move_stops_the_plan`, `tests::temporarily_blocked_move_waits`.

use std::collections::BTreeSet;

use super::migration::{self, MigrationAction, MigrationRefusal, Move, MoveRequest};
use crate::id::{MigrationId, NodeId, PlanId, ShardId};
use crate::metadata::config::Settings;
use crate::metadata::map::ShardMap;
use crate::schedule::forecast::with_jobs_finished;
use crate::schedule::placement::{Liveness, Policy, can_start, has_final_voters};
use crate::wire::{Direction, JobRecord, MigrationEnd, PlanRecord, PlannedMove};

/// The maximum number of moves in one plan. Starting and finishing each move takes a separate metadata write.
pub const MOVES_MAX: usize = 10_000;
/// The maximum number of plans that are retained. The oldest is pruned first.
pub const PLANS_MAX: usize = 32;

/// Why a plan was rejected. Nothing was changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum PlanRefusal {
    /// The plan has no moves.
    #[error("the plan has no moves")]
    Empty,
    /// The plan has this many moves, which is more than [`MOVES_MAX`].
    #[error("the plan has {0} moves; the limit is {MOVES_MAX}")]
    TooLong(usize),
    /// The plan moves this shard more than once.
    #[error("the plan moves {0} twice; put the second move in a later plan")]
    Twice(ShardId),
    /// The placement has changed since the plan was computed.
    #[error("replicas or nodes have changed since the plan was made")]
    Changed,
    /// This other plan is still in progress.
    #[error("{0} is in progress; the cluster runs one plan at a time")]
    Another(PlanId),
    /// One of the moves is invalid. `number` counts from 1.
    #[error("move {number} of the plan: {refusal}")]
    Move {
        /// The position of the move in the plan, counting from 1.
        number: usize,
        /// Why the move was rejected.
        refusal: MigrationRefusal,
    },
    /// The plan does not exist.
    #[error("plan {0} does not exist")]
    NoPlan(PlanId),
}

/// Returns a fingerprint of the placement as it will be once all running jobs have finished. It is equal for
/// the same nodes, labels, replicas and policies, and differs otherwise.
pub fn placement_fingerprint(map: &ShardMap) -> String {
    let map = with_jobs_finished(map);
    let mut hasher = blake3::Hasher::new();
    let mut number = |number: u64| {
        hasher.update(&number.to_le_bytes());
    };
    for node in map.nodes() {
        number(node.id.0);
        number(node.state as u64);
        number(u64::from(node.weight));
    }
    for shard in map.shards() {
        number(shard.id.0);
        number(shard.replicas.len() as u64);
        for replica in &shard.replicas {
            number(replica.id.0);
            number(replica.node.0);
            number(replica.role as u64);
        }
    }
    for node in map.nodes().filter(|node| !map.labels(node.id).is_empty()) {
        hasher.update(format!("{} {};", node.id, map.labels(node.id).join(" ")).as_bytes());
    }
    for shard in map.shards() {
        let policy = Policy::of_shard(&map, shard);
        if policy != Policy::DEFAULT {
            let Policy { copies, strategy, label, cold, spill } = policy;
            let (copies, label) = (copies.unwrap_or(0), label.unwrap_or_default());
            hasher.update(format!("{} {copies} {strategy} {label} {cold} {spill};", shard.id).as_bytes());
        }
    }
    hasher.finalize().to_hex()[..16].to_owned()
}

/// Checks that a plan can start from the current state, and returns its record without an id.
///
/// # Errors
///
/// Returns the first reason that prevents the plan from starting.
pub fn begin(
    map: &ShardMap,
    settings: &Settings,
    liveness: &Liveness,
    fingerprint: &str,
    moves: &[PlannedMove],
    now_ms: u64,
) -> Result<PlanRecord, PlanRefusal> {
    if let Some(other) = active(map) {
        return Err(PlanRefusal::Another(PlanId(other.id)));
    }
    match moves.len() {
        0 => return Err(PlanRefusal::Empty),
        count if count > MOVES_MAX => return Err(PlanRefusal::TooLong(count)),
        _ if fingerprint != placement_fingerprint(map) => return Err(PlanRefusal::Changed),
        _ => {}
    }
    let map = &with_jobs_finished(map);
    let mut shards = BTreeSet::new();
    for (number, planned) in moves.iter().enumerate() {
        if !shards.insert(planned.shard) {
            return Err(PlanRefusal::Twice(ShardId(planned.shard)));
        }
        migration::check(map, settings, liveness, request(planned))
            .map_err(|refusal| PlanRefusal::Move { number: number + 1, refusal })?;
    }
    let fresh = |planned: &PlannedMove| PlannedMove { migration: 0, over: false, ..*planned };
    Ok(PlanRecord {
        moves: moves.iter().map(fresh).collect(),
        started_at_ms: now_ms,
        ..PlanRecord::default()
    })
}

/// Returns the plan in progress, if there is one.
pub fn active(map: &ShardMap) -> Option<&PlanRecord> {
    map.plans().find(|plan| plan.ended_at_ms == 0)
}

/// The status of a migration that a plan started.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PlannedMoveStatus {
    /// The migration is still running.
    UnderWay,
    /// The cutover is complete and the target serves the shard, but the migration can still be undone.
    Served,
    /// The migration ended with this outcome.
    Ended(MigrationEnd),
    /// The migration ended so long ago that its outcome is no longer recorded.
    Forgotten,
}

/// The next step of a plan.
#[derive(Clone, Debug, PartialEq)]
pub enum PlanStep {
    /// Start the move at `index` as a migration, and store the migration's id in the plan's record.
    Begin {
        /// The position of the move in the plan, counting from 0.
        index: usize,
        /// The validated move to start.
        proposed: Move,
    },
    /// Replace the plan's record with this one.
    Rewrite(PlanRecord),
    /// Write this job record, which closes the undo window of a migration that blocks the next move.
    Close(JobRecord),
    /// Do nothing now. The text gives the reason, unless the plan is only waiting for its own moves.
    Wait(Option<String>),
}

/// Returns the next step of a plan in progress.
pub fn next(
    plan: &PlanRecord,
    map: &ShardMap,
    settings: &Settings,
    liveness: &Liveness,
    status: impl Fn(&PlannedMove) -> PlannedMoveStatus,
    now_ms: u64,
) -> PlanStep {
    let mut record = plan.clone();
    let mut served = 0;
    for planned in record.moves.iter_mut().filter(|planned| planned.migration != 0 && !planned.over) {
        let status = status(planned);
        served += usize::from(status == PlannedMoveStatus::Served);
        planned.over = !matches!(status, PlannedMoveStatus::UnderWay | PlannedMoveStatus::Served);
        let failed = matches!(status, PlannedMoveStatus::Ended(end) if end != MigrationEnd::EndDone);
        if failed && record.stopped.is_empty() {
            record.stopped = format!("{} did not complete", MigrationId(planned.migration));
        }
    }
    let is_over =
        |planned: &PlannedMove| planned.over || (planned.migration == 0 && !record.stopped.is_empty());
    // The plan does not wait for undo windows. No move depends on these migrations, so a user may still undo
    // them.
    if record.moves.iter().filter(|planned| !is_over(planned)).count() == served {
        record.ended_at_ms = now_ms;
    }
    if record != *plan {
        return PlanStep::Rewrite(record);
    }
    let first = plan.moves.iter().position(|planned| planned.migration == 0);
    let Some(index) = first.filter(|_| plan.stopped.is_empty()) else { return PlanStep::Wait(None) };
    if let Some(job) = map.job(ShardId(plan.moves[index].shard)) {
        return match migration::apply_action(job, MigrationAction::Keep, now_ms) {
            Ok(kept) if kept != *job => PlanStep::Close(kept),
            _ => {
                PlanStep::Wait(Some(format!("s{} is busy with another operation: {}", job.shard, job.reason)))
            }
        };
    }
    match migration::begin(map, settings, liveness, request(&plan.moves[index])) {
        Ok(proposed) if can_start(map, settings, liveness, proposed.proposal()) => {
            PlanStep::Begin { index, proposed }
        }
        Ok(_) => PlanStep::Wait(None),
        Err(refusal) if is_transient(&refusal) => PlanStep::Wait(Some(refusal.to_string())),
        Err(refusal) => PlanStep::Rewrite(PlanRecord { stopped: refusal.to_string(), ..plan.clone() }),
    }
}

/// Returns the record of a plan that is stopped, so that it starts no further moves.
pub fn stopped(plan: &PlanRecord) -> PlanRecord {
    let stopped = if plan.stopped.is_empty() { "the plan was stopped" } else { &plan.stopped };
    PlanRecord { stopped: stopped.to_owned(), ..plan.clone() }
}

/// Returns whether a migration has completed its cutover and is not being undone.
pub fn is_served(job: &JobRecord) -> bool {
    has_final_voters(job)
        && job.migration.as_ref().is_some_and(|migration| migration.direction() != Direction::Undo)
}

/// Converts a planned move to a request. Zone constraints were checked when the plan was computed.
fn request(planned: &PlannedMove) -> MoveRequest {
    MoveRequest {
        shard: ShardId(planned.shard),
        from: Some(NodeId(planned.from_node)),
        to: NodeId(planned.to_node),
        force: true,
        keep_p99_us: 0,
    }
}

/// Returns whether the reason for a rejection may be temporary.
fn is_transient(refusal: &MigrationRefusal) -> bool {
    matches!(
        refusal,
        MigrationRefusal::Silent { .. }
            | MigrationRefusal::NoRoom { .. }
            | MigrationRefusal::NoQuorum { .. }
            | MigrationRefusal::TooMany
    )
}

#[cfg(test)]
mod tests;
