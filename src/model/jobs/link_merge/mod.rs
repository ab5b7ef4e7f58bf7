//! Merges by hard links: each replica of the left shard adopts the run files of the right shard's replica on its node.
//!
//! This module replaces the steps `Copy` and `Compare` of [`crate::jobs::job::merge`], so a merge reads and writes no rows. The
//! cleanliness checks, the commit point, the takeover and the abort are the same.
//!
//! | step | target | state afterwards |
//! |---|---|---|
//! | `Probe` | every node | both replicas have sorted runs on a disk with hard links; otherwise the merge copies or aborts |
//! | `Begin` | left log | the attempt links; flushes keep rows outside the bounds, and the watermark stands still |
//! | `Prepare` | every node | that entry is flushed, and the right replica has little left to flush |
//! | `StandStill`, `Freeze` | metadata, right log | requests for the right shard's keys wait |
//! | `Link` | every node | the right replica has flushed the freeze, and the left manifest durably lists its runs |
//! | `Confirm` | left log, every node | each left replica has applied the right shard's state, and still has the links |
//!
//! `Decide` follows. A new coordinator repeats the steps of the current phase, which are idempotent. The probe also
//! aborts an automatic merge if the [`tables_overflow`].
//!
//! ## Why every replica has the rows at the takeover
//!
//! Applying an entry never links. Every member links before the decision, and the job prevents membership changes. A later
//! member cannot replay the log from its start, because the cleanliness check has purged that on every replica. It
//! receives a snapshot, which includes the linked runs. A snapshot that was taken before its sender linked is older than
//! the entry of `Confirm`, so no replica installs it after that step.
//!
//! ## Invariants and what guards each
//!
//! - A merge is decided only after every replica has confirmed its links: guarded by
//!   `tests::decision_follows_all_steps_after_any_restart`.
//! - A replica without the links counts as damaged at the takeover, and never serves the range as empty: guarded by
//!   `node::store::tests::links::takeover_without_links_is_damage`.
//! - The merged shard has exactly the rows of both shards: guarded by
//!   `node::store::tests::links::linked_merges_match_the_model`.

use std::collections::BTreeSet;

use crate::data::key::Key;
use crate::id::{NodeId, ReplicaId, ShardId};
use crate::jobs::job::JobReason;
use crate::jobs::job::merge::{self, MergeStatus, Step, WAIT_MAX_MS};
use crate::metadata::map::{Shard, ShardMap};
use crate::shard::evaluate::ShardState;
use crate::wire::{Ingest, JobRecord, MergeJob, Row};

/// How long a node may take for one [`ReplicaStep`], in milliseconds.
pub const STEP_MAX_MS: u64 = 3_000;
/// The shortest result of [`preparation_limit_ms`], and the divisor of the job's age in it.
const PREPARATION_MIN_MS: u64 = 1_000;
const PREPARATION_AGE_DIVISOR: u64 = 10;
/// A client whose last write is older than this is not expected to retry it.
const RETRY_AGE_MAX_MS: u64 = 60_000;

/// A step that every node of the left shard executes. The numbers are sent between members.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ReplicaStep {
    /// Check that linking is possible.
    Probe = 1,
    /// Flush before the freeze.
    Prepare = 2,
    /// Flush the frozen replica, and link its runs.
    Link = 3,
    /// Pass the right shard's state through the left shard's log, and check the links again.
    Confirm = 4,
}

/// What the coordinator knows about linking.
#[derive(Clone, Copy, Debug, Default)]
pub struct LinkStatus {
    /// [`can_link`] holds, and no node has refused the probe.
    pub is_possible: bool,
    /// The left shard has applied [`begin_entry`], so this attempt can no longer copy.
    pub has_begun: bool,
    /// The last step that all nodes have completed in this round of the coordinator.
    pub completed: Option<ReplicaStep>,
}

/// The next step of a merge of either kind.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// A step that the copying merge has too.
    Job(Step),
    /// Propose [`begin_entry`] to the left shard.
    Begin,
    /// Send a step to every node of the left shard.
    Replicas(ReplicaStep),
}

impl ReplicaStep {
    /// Returns the step with this number.
    pub fn from_wire(number: u32) -> Option<ReplicaStep> {
        let all = [ReplicaStep::Probe, ReplicaStep::Prepare, ReplicaStep::Link, ReplicaStep::Confirm];
        all.into_iter().find(|step| *step as u32 == number)
    }
}

/// Whether the shard map allows two adjacent shards to merge by linking. Their nodes can still refuse the probe.
pub fn can_link(map: &ShardMap, left: &Shard, right: &Shard) -> bool {
    let voters = |shard: &Shard| BTreeSet::from_iter(shard.voters().map(|voter| voter.node));
    let has_other_job = |shard: &Shard| map.job(shard.id).is_some_and(|job| job.merge.is_none());
    voters(left) == voters(right)
        && left.replicas.iter().all(|replica| right.replica_on(replica.node).is_some())
        && !has_other_job(left)
        && !has_other_job(right)
}

/// How long one round of the coordinator waits for a step before the freeze. Other jobs wait meanwhile, so the limit
/// grows only for a merge whose nodes have been too slow for it.
pub fn preparation_limit_ms(job: &JobRecord, now_ms: u64) -> u64 {
    let age_ms = now_ms.saturating_sub(job.started_at_ms);
    (age_ms / PREPARATION_AGE_DIVISOR).clamp(PREPARATION_MIN_MS, STEP_MAX_MS)
}

/// Whether the merged shard would forget a client that can still retry, or would refuse further locks.
pub fn tables_overflow(mut left: ShardState, right: ShardState, now_ms: u64) -> bool {
    left.repeats.merge(&right.repeats, left.version);
    left.txns.absorb(right.txns);
    left.repeats.eviction_watermark().ms() > now_ms.saturating_sub(RETRY_AGE_MAX_MS) || left.txns.is_full()
}

/// The commands that migrate `shard` from the nodes `from` to the nodes `to`.
pub fn migrate_commands(shard: ShardId, from: &BTreeSet<NodeId>, to: &BTreeSet<NodeId>) -> Vec<String> {
    from.difference(to)
        .zip(to.difference(from))
        .map(|(from, to)| format!("nomad migrate --shard {} --from {} --to {}", shard.0, from.0, to.0))
        .collect()
}

/// The entry that makes an attempt link. It ingests the left shard's own first key without a version, which writes
/// nothing, and leaves a position that no copy can reach.
pub fn begin_entry(attempt: u64, left_start: &Key) -> Ingest {
    let rows = vec![Row { key: left_start.to_bytes(), versions: Vec::new() }];
    Ingest { attempt, rows, ..Ingest::default() }
}

/// Returns the next step of a merge. `job` is the left shard's job.
pub fn next(job: &JobRecord, merge: &MergeJob, mut observed: MergeStatus, link: LinkStatus) -> Action {
    if !link.is_possible && !link.has_begun {
        return Action::Job(merge::next(job, merge, &observed));
    }
    if let Some(right) = &mut observed.right {
        right.stored_bytes = 0; // only a copy has a size limit
    }
    if link.has_begun {
        // Both cleanliness checks preceded the entry, after which no replica reports itself as clean.
        let members = observed.left.iter().flat_map(|left| &left.membership.members);
        observed.tidy = members.map(|member| ReplicaId(member.replica)).collect();
        observed.same = (link.completed == Some(ReplicaStep::Confirm)).then_some(true);
    }
    let is_late = observed.now_ms.saturating_sub(job.started_at_ms) > WAIT_MAX_MS;
    match (merge::next(job, merge, &observed), link.has_begun, link.completed) {
        (Step::StandStill, true, Some(ReplicaStep::Prepare)) => Action::Job(Step::StandStill),
        (Step::StandStill, ..) if is_late => Action::Job(Step::GiveUp(JobReason::Slow)),
        (Step::StandStill, false, Some(ReplicaStep::Probe)) => Action::Begin,
        (Step::StandStill, false, _) => Action::Replicas(ReplicaStep::Probe),
        (Step::StandStill, true, _) => Action::Replicas(ReplicaStep::Prepare),
        (Step::Copy, true, Some(ReplicaStep::Link)) | (Step::Compare, true, _) => {
            Action::Replicas(ReplicaStep::Confirm)
        }
        (Step::Copy, true, _) => Action::Replicas(ReplicaStep::Link),
        (step, ..) => Action::Job(step),
    }
}

#[cfg(test)]
mod tests;
