//! Crash-safe shard merges: a shard absorbs the key range of its right neighbour.
//!
//! The data of a small right shard is copied through the left shard's Raft log, and the replicas of the
//! two shards need not be on the same nodes. A merge is a job of both shards: it has two identical records,
//! which are created and deleted in one write. Its log entries carry an *attempt* number, and a shard ignores
//! the entries of attempts that it has finished.
//!
//! Shards on the same nodes can have any size, because the module `link_merge` replaces the copy with hard links.
//!
//! | step | target | state afterwards |
//! |---|---|---|
//! | `Check` | metadata | every replica of the left shard was clean, and must confirm that once more |
//! | `StandStill` | metadata | the start time of the freeze is recorded |
//! | `Freeze` | right | the shard accepts no writes and does not raise its ceiling; requests for its keys wait |
//! | `Copy`, repeatedly | both | the right shard's rows are in the left shard's store, outside its bounds |
//! | `Decide` | metadata | all rows are copied and verified; the merge can no longer be aborted |
//! | `TakeOver` | left | the left shard owns the keys, and keeps all guarantees given for them |
//! | `Record` | metadata | the shard map is updated, the right shard's replicas are retired, and both jobs are deleted |
//! | `Forgo` | right, left | the merge is aborted (only before `Decide`): each shard is unchanged, and its job is deleted |
//!
//! ## Why no write is lost and no read is stale
//!
//! The right shard's rows do not change once it is frozen, so each of its leaders hands over the same data. A
//! read that was confirmed there before the freeze is ordered before it: the read returns the state at a
//! moment when no other shard could write those keys. A read that is confirmed after the freeze is rejected.
//! The right shard guaranteed its readers that no write would happen at or below a certain timestamp. The
//! left shard keeps that guarantee by rejecting timestamps up to that one (`evaluate::merging`).
//!
//! ## Invariants and what guards each
//!
//! - Ingested rows never mix with stale rows for the same keys, on any replica, whenever that replica is
//!   created. The freeze waits until every replica of the left shard is *clean* (`replica::cleanup`), meaning
//!   that neither its store nor its log contains data that the shard gave up. Cleanliness is checked twice,
//!   so that no snapshot of an unclean replica can still be installed: guarded by
//!   `tests::freeze_waits_until_all_replicas_are_clean`.
//! - An entry of a finished attempt has no effect, whenever it arrives: guarded by
//!   `tests::merge_is_atomic_under_crashes`.
//! - A merge is either committed or aborted, never both, by a compare-and-set of the job's record: guarded by
//!   `tests::merge_is_atomic_under_crashes`.
//! - Every key always has a shard that will serve it, and never has two shards that accept writes: guarded by
//!   `tests::merge_is_atomic_under_crashes`, `cluster::merge::merge_survives_any_power_cut`.
//!
//! | crash point | state that the new coordinator observes | next step |
//! |---|---|---|
//! | before the records are written | no job | nothing |
//! | LEARN | which replicas are clean | continues |
//! | VERIFY: before or after any entry | each shard's state for the attempt | continues; the steps are idempotent |
//! | LEARN or VERIFY: timeout or lost replica | the same | aborts by moving to REMOVE |
//! | REMOVE | which shards have aborted the attempt | sends `Forgo` to those that have not; deletes the jobs of the others |
//! | PROMOTE: before or after `TakeOver` | the end of the left shard's range | `TakeOver` again, or `Record` |
//! | after `Record` | no jobs, one shard | nothing |
//!
//! This module does not choose which shards to merge (see [`crate::schedule::sizing`]) and performs no I/O.

use std::collections::BTreeSet;

use super::JobReason;
use super::shard_record::joint;
use crate::id::{NodeId, ReplicaId};
use crate::schedule::sizing::MERGED_MAX_BYTES;
use crate::wire::{JobPhase, JobRecord, Membership, MergeJob, ShardRecord};

/// How long a merge waits for its preconditions before it aborts, in milliseconds. Other jobs of both shards
/// wait meanwhile.
pub const WAIT_MAX_MS: u64 = 60_000;
/// How long the right shard may stay frozen before the merge is either committed or aborted, in milliseconds.
pub const FROZEN_MAX_MS: u64 = 5_000;

/// The state of one shard of a merge, as reported by its leader.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MergeShardStatus {
    /// The newest membership in the leader's log, committed or not.
    pub membership: Membership,
    /// The last log index that the leader has applied.
    pub applied_index: u64,
    /// The shard's epoch.
    pub epoch: u64,
    /// The merge attempt for which the shard is frozen, or 0 if it is not frozen.
    pub frozen_by: u64,
    /// The highest merge attempt that the shard has finished.
    pub attempts_over: u64,
    /// The attempt whose rows the shard is ingesting, or 0 if there is none.
    pub taking: u64,
    /// Whether all rows of that attempt have been ingested.
    pub taking_all: bool,
    /// The size of the shard's keys, values and history, in bytes.
    pub stored_bytes: u64,
    /// Whether the shard has a split that is not finalized yet.
    pub has_birth: bool,
}

/// The observed state of both shards of a merge and of the nodes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MergeStatus {
    /// The left shard, or `None` if its leader is unknown.
    pub left: Option<MergeShardStatus>,
    /// The right shard, or `None` if its leader is unknown.
    pub right: Option<MergeShardStatus>,
    /// Whether the left shard's job record still exists.
    pub left_job: bool,
    /// Whether the right shard's job record still exists.
    pub right_job: bool,
    /// The replicas of the left shard that hold no data outside its bounds as of the job's `left_index`, and
    /// that have reached the job's `checked_index`.
    pub tidy: BTreeSet<ReplicaId>,
    /// Whether both shards have identical copies of the right shard's rows, or `None` if they have not been
    /// compared.
    pub same: Option<bool>,
    /// Nodes that have sent a heartbeat within the last few seconds.
    pub alive: BTreeSet<NodeId>,
    /// Nodes that are considered lost.
    pub gone: BTreeSet<NodeId>,
    /// Replicas that have lost data.
    pub damaged: BTreeSet<ReplicaId>,
    /// The current Unix time in milliseconds.
    pub now_ms: u64,
}

/// The next step of a merge.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Do nothing now, and check again later.
    Wait(JobReason),
    /// Record in both jobs that all replicas are clean, and that each must be clean again after reaching
    /// `index`. By then, any earlier snapshot of an unclean replica is too old to be installed.
    Check {
        /// The log index that the left shard's leader had applied at the first check.
        index: u64,
    },
    /// Move both jobs to VERIFY and record the time. From now on, requests may have to wait.
    StandStill,
    /// Propose the freeze entry to the right shard.
    Freeze,
    /// Copy the next chunk of rows from the right shard to the left shard.
    Copy,
    /// Compare the rows that the two shards hold.
    Compare,
    /// Commit the merge by moving both jobs to PROMOTE.
    Decide,
    /// Propose the takeover entry to the left shard.
    TakeOver,
    /// Update the left shard's record, delete the right shard's record and both jobs, and retire the right
    /// shard's replicas.
    Record {
        /// The left shard's epoch after the takeover.
        epoch: u64,
    },
    /// Abort the merge by moving both jobs to REMOVE.
    GiveUp(JobReason),
    /// Propose the abort entry to the right shard.
    ForgoRight,
    /// Propose the abort entry to the left shard.
    ForgoLeft,
    /// Delete the job of one of the shards.
    End(MergeSide),
}

/// Selects one of the two shards of a merge.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MergeSide {
    /// The shard with the lower keys, which absorbs the other.
    Left,
    /// The shard with the higher keys, which is absorbed.
    Right,
}

/// Returns the next step of a merge. `job` is the left shard's job.
pub fn next(job: &JobRecord, merge: &MergeJob, observed: &MergeStatus) -> Step {
    match job.phase() {
        JobPhase::JobRemove | JobPhase::JobDone => abort(merge, observed),
        JobPhase::JobPromote => take_over(merge, observed),
        JobPhase::JobVerify => copy(merge, observed),
        JobPhase::JobUnspecified | JobPhase::JobLearn => learn(job, merge, observed),
    }
}

fn learn(job: &JobRecord, merge: &MergeJob, observed: &MergeStatus) -> Step {
    let waited_ms = observed.now_ms.saturating_sub(job.started_at_ms);
    let (Some(left), Some(right)) = (&observed.left, &observed.right) else {
        return wait_or_abort(waited_ms, WAIT_MAX_MS, JobReason::NoLeader);
    };
    let attempt = merge.attempt;
    if left.attempts_over >= attempt || right.attempts_over >= attempt || left.has_birth || right.has_birth {
        return Step::GiveUp(JobReason::Changed);
    }
    match freeze_blocker(observed, left, right) {
        None if merge.checked_index != 0 => Step::StandStill,
        None => Step::Check { index: left.applied_index },
        Some((reason, true)) => Step::GiveUp(reason),
        Some((reason, false)) => wait_or_abort(waited_ms, WAIT_MAX_MS, reason),
    }
}

fn copy(merge: &MergeJob, observed: &MergeStatus) -> Step {
    if observed.now_ms.saturating_sub(merge.frozen_at_ms) > FROZEN_MAX_MS {
        return Step::GiveUp(JobReason::Slow);
    }
    let (Some(left), Some(right)) = (&observed.left, &observed.right) else {
        return Step::Wait(JobReason::NoLeader);
    };
    if right.frozen_by != merge.attempt {
        return Step::Freeze;
    }
    if left.taking != merge.attempt || !left.taking_all {
        return Step::Copy;
    }
    match observed.same {
        None => Step::Compare,
        Some(true) => Step::Decide,
        Some(false) => Step::GiveUp(JobReason::Split),
    }
}

/// Returns why the right shard cannot be frozen yet, and whether that reason aborts the merge.
fn freeze_blocker(
    observed: &MergeStatus,
    left: &MergeShardStatus,
    right: &MergeShardStatus,
) -> Option<(JobReason, bool)> {
    if right.stored_bytes > MERGED_MAX_BYTES {
        return Some((JobReason::TooLarge, true));
    }
    for side in [left, right] {
        let committed = side.membership.log_id.is_none_or(|id| id.index <= side.applied_index);
        if !committed || joint(&side.membership).is_some() {
            return Some((JobReason::Uncommitted, false));
        }
        for member in &side.membership.members {
            let (node, id) = (NodeId(member.node), ReplicaId(member.replica));
            if observed.gone.contains(&node) || observed.damaged.contains(&id) {
                return Some((JobReason::Gone(node), true));
            }
            if !observed.alive.contains(&node) {
                return Some((JobReason::Silent(node), false));
            }
        }
    }
    let mut members = left.membership.members.iter();
    let unclean = members.find(|member| !observed.tidy.contains(&ReplicaId(member.replica)));
    unclean.map(|member| (JobReason::Trimming(NodeId(member.node)), false))
}

fn wait_or_abort(waited_ms: u64, limit_ms: u64, reason: JobReason) -> Step {
    if waited_ms > limit_ms { Step::GiveUp(reason) } else { Step::Wait(reason) }
}

fn take_over(merge: &MergeJob, observed: &MergeStatus) -> Step {
    let Some(left) = &observed.left else { return Step::Wait(JobReason::NoLeader) };
    match left.attempts_over >= merge.attempt {
        true => Step::Record { epoch: left.epoch },
        false => Step::TakeOver,
    }
}

/// Aborts the merge on each shard independently, so that a shard without a leader keeps only its own job.
fn abort(merge: &MergeJob, observed: &MergeStatus) -> Step {
    let is_over =
        |side: &Option<MergeShardStatus>| side.as_ref().map(|side| side.attempts_over >= merge.attempt);
    match (is_over(&observed.right), is_over(&observed.left)) {
        (Some(false), _) if observed.right_job => Step::ForgoRight,
        (Some(true), _) if observed.right_job => Step::End(MergeSide::Right),
        (_, Some(false)) if observed.left_job => Step::ForgoLeft,
        (_, Some(true)) if observed.left_job => Step::End(MergeSide::Left),
        _ => Step::Wait(JobReason::NoLeader),
    }
}

/// Returns the left shard's record after it has absorbed the right shard.
pub fn merged(left: &ShardRecord, right: &ShardRecord, epoch: u64) -> ShardRecord {
    ShardRecord { end: right.end.clone(), epoch: epoch.max(left.epoch), ..left.clone() }
}

#[cfg(test)]
mod tests;
