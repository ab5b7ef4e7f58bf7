//! Crash-safe shard splits: a shard transfers the upper part of its key range to a new shard.
//!
//! A split is a job of the shard being split, the *parent*. Its record names the new shard (the *child*), the
//! child's first key, and a child replica on each node that has a parent replica. All ids are reserved
//! together with the record.
//!
//! A single entry in the parent's log performs the split. From that entry on, the parent's range ends before
//! the split key, and the parent stores the child's initial state. Each parent replica creates the child
//! replica on its node from its own data (`node::store::files::split_child`). The entry also names
//! the leader of the child's first term, which avoids an election: all child replicas are created as having
//! voted for that leader (`node::replication::replica::split_child`).
//!
//! The parent retains the child's data until the split is *finalized*, which requires that every child
//! replica either exists with complete files or has been replaced.
//!
//! ## Invariants and what guards each
//!
//! - The split entry takes effect only at the epoch in the job's record. A job is abandoned only after the
//!   epoch has increased, which fences off late duplicates of the entry: guarded by
//!   `tests::abandoned_split_is_fenced`.
//! - The records of the parent, the child and the job change in one write, so every key always belongs to
//!   exactly one shard: guarded by `tests::halves_cover_the_parent_range`,
//!   `cluster::split::split_survives_any_power_cut`.
//! - The parent deletes the child's data only when the child no longer needs it: guarded by
//!   `tests::split_is_finalized_when_no_child_replica_is_pending`.
//!
//! | crash point | state that the new coordinator observes | next step |
//! |---|---|---|
//! | before the record is written | no job; the reserved ids are skipped | nothing |
//! | LEARN: while the split is announced | which replicas are prepared | waits, and requests the others |
//! | LEARN: before or after the entry is proposed | no child; the epoch matches the record | `Split` again, which is idempotent |
//! | LEARN: the entry is applied | the parent has the child | `Record` |
//! | LEARN: the epoch differs and there is no child | a split that can no longer happen | `Abandon` |
//! | after `Record` | both shards are in the map; the job is in REMOVE | waits, then `Settle` |
//! | after `Settle` | the parent has no pending child | `End` |
//!
//! This module does not choose the split key, does not move the child's replicas (they start on the parent's
//! nodes), and performs no I/O.

use std::collections::BTreeSet;

use super::JobReason;
use super::shard_record::{joint, replicas};
use crate::id::{NodeId, ReplicaId};
use crate::metadata::map::Shard;
use crate::wire::{JobPhase, JobRecord, Membership, ShardRecord, SplitJob};

/// The observed state of a split: the parent's as reported by its leader, and the child replicas' as reported
/// by their nodes.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct SplitStatus {
    /// The newest membership in the leader's log, committed or not.
    pub membership: Membership,
    /// The last log index that the parent's leader has applied.
    pub applied_index: u64,
    /// The parent's epoch.
    pub epoch: u64,
    /// The id of the child of a split that is not finalized yet, or 0 if there is none.
    pub birth: u64,
    /// Nodes that have sent a heartbeat within the last few seconds.
    pub alive: BTreeSet<NodeId>,
    /// Nodes that are considered lost.
    pub gone: BTreeSet<NodeId>,
    /// Replicas whose nodes report data loss, or that will never be created.
    pub damaged: BTreeSet<ReplicaId>,
    /// The child replicas that have been created.
    pub made: BTreeSet<ReplicaId>,
    /// Whether all parent replicas know of the split, and can create their child.
    pub prepared: bool,
    /// The current Unix time in milliseconds.
    pub now_ms: u64,
}

/// The next step of a split.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Do nothing now, and check again later.
    Wait(JobReason),
    /// Ask the parent's leader to propose the split entry.
    Split,
    /// Ask the parent's leader to increment the epoch, so that the split entry can no longer take effect.
    Fence,
    /// Atomically write the records of the parent and the child, and move the job to REMOVE.
    Record {
        /// The parent's epoch after the split.
        epoch: u64,
    },
    /// Ask the parent's leader to finalize the split.
    Settle,
    /// Delete the job. If the split is not finalized yet, that happens later (see [`pending_replica`]).
    End,
    /// Write tombstones for the child's replicas and delete the job. The parent is unchanged.
    Abandon(JobReason),
}

/// How long a split waits for nodes and replicas, in milliseconds. Other jobs of the shard wait meanwhile.
pub const WAIT_MAX_MS: u64 = 60_000;

/// How long a split waits until all replicas are [prepared](SplitStatus::prepared), in milliseconds.
pub const PREPARE_MAX_MS: u64 = 300_000;

/// Returns the next step of a split job. `child` is the child's entry in the shard map, if it has one.
pub fn next(
    job: &JobRecord,
    split: &SplitJob,
    observed: Option<&SplitStatus>,
    child: Option<&Shard>,
) -> Step {
    let Some(observed) = observed else { return Step::Wait(JobReason::NoLeader) };
    let is_late = observed.now_ms.saturating_sub(job.started_at_ms) > WAIT_MAX_MS;
    if job.phase() == JobPhase::JobRemove {
        return match finalize(split, observed, child) {
            Step::Wait(_) if is_late => Step::End,
            step => step,
        };
    }
    if observed.birth == split.child {
        return Step::Record { epoch: observed.epoch };
    }
    if observed.epoch != split.epoch {
        return Step::Abandon(JobReason::Changed);
    }
    let committed = observed.membership.log_id.is_none_or(|id| id.index <= observed.applied_index);
    if !committed || joint(&observed.membership).is_some() {
        return if is_late { Step::Fence } else { Step::Wait(JobReason::Uncommitted) };
    }
    for member in &observed.membership.members {
        let (node, id) = (NodeId(member.node), ReplicaId(member.replica));
        if observed.gone.contains(&node) || observed.damaged.contains(&id) {
            return Step::Fence;
        }
        if !observed.alive.contains(&node) {
            return if is_late { Step::Fence } else { Step::Wait(JobReason::Silent(node)) };
        }
    }
    match observed.now_ms.saturating_sub(job.started_at_ms) > PREPARE_MAX_MS {
        _ if observed.prepared => Step::Split,
        true => Step::Fence,
        false => Step::Wait(JobReason::Preparing),
    }
}

fn finalize(split: &SplitJob, observed: &SplitStatus, child: Option<&Shard>) -> Step {
    if observed.birth != split.child {
        return Step::End;
    }
    match pending_replica(&split.membership.clone().unwrap_or_default(), &observed.made, child) {
        None => Step::Settle,
        Some((node, id)) if observed.gone.contains(&node) || observed.damaged.contains(&id) => Step::End,
        Some((node, _)) => Step::Wait(JobReason::Making(node)),
    }
}

/// Returns a child replica that still has to be created from the parent's data, and its node, or `None` if
/// there is none. `child` is the child's entry in the shard map; replicas that it no longer lists have been
/// replaced and are ignored.
pub fn pending_replica(
    first: &Membership,
    made: &BTreeSet<ReplicaId>,
    child: Option<&Shard>,
) -> Option<(NodeId, ReplicaId)> {
    let mut members = first.members.iter().map(|member| (NodeId(member.node), ReplicaId(member.replica)));
    let listed = |id: &ReplicaId| child.is_none_or(|child| child.replica(*id).is_some());
    members.find(|(_, id)| listed(id) && !made.contains(id))
}

/// Returns the records of the parent and the child after the split.
pub fn halves(parent: &ShardRecord, split: &SplitJob, epoch: u64) -> (ShardRecord, ShardRecord) {
    let upper = ShardRecord {
        shard: split.child,
        start: split.at.clone(),
        end: parent.end.clone(),
        epoch: split.epoch + 1,
        replicas: replicas(&split.membership.clone().unwrap_or_default()),
        ring_position: split.ring_position,
        by_itself: split.by_itself,
    };
    let lower = ShardRecord { end: split.at.clone(), epoch: epoch.max(parent.epoch), ..parent.clone() };
    (lower, upper)
}

#[cfg(test)]
mod tests;
