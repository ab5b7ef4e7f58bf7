//! A watchdog for shard jobs: detects jobs without progress, and ends those that block a repair.
//!
//! A shard has one job at a time, and the number of jobs is limited. A job whose target never responds would therefore
//! prevent repairs indefinitely. The meta leader takes a [`Sample`] after each step of a job, and a [`Timer`] measures
//! the time since the last progress. A job is *stalled* after [`STALLED_AFTER`], and is then a health problem.
//! [`repair`] decides which stalled jobs must end. The timers are in memory, so a new meta leader restarts them.
//!
//! | progress | no progress is expected |
//! |---|---|
//! | a new phase or direction | while a migration is paused, or in its undo window |
//! | more bytes of a snapshot are sent | while the target installs a snapshot, for a time that depends on its size |
//! | the target has more of the log that the job waits for | while a replica computes a digest, or prepares a split or merge |
//!
//! ## Invariants and what guards each
//!
//! - A copy that moves is not stalled, however slow it is: guarded by `tests::slow_copy_is_not_stalled`.
//! - A verification is not stalled while a running node computes a digest, and client writes do not hide one that is
//!   stuck: guarded by `tests::verification_is_stalled_only_when_no_replica_computes`.
//! - Paused migrations and undo windows are not stalled: guarded by
//!   `cluster::stalled_jobs::paused_migration_and_undo_window_are_not_stalled`.

pub mod repair;

use std::time::Duration;

use crate::id::{MigrationId, NodeId, ReplicaId};
use crate::jobs::job::JobReason;
use crate::jobs::job::membership_change::{Observation, Step};
use crate::schedule::placement::has_final_voters;
use crate::wire::{Direction, JobPhase, JobRecord, Member};

/// A job is stalled after this time without progress.
pub const STALLED_AFTER: Duration = Duration::from_secs(30);

/// The snapshot transfer to the replica that a job waits for.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Transfer {
    /// The bytes that have been sent.
    pub bytes: u64,
    /// How long the installation is allowed to take. Zero until all bytes have been sent.
    pub installation: Duration,
}

/// The state of a job after one step.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Sample {
    /// The bytes sent to the target, and its log index. `None` if they are unknown.
    position: Option<(u64, u64)>,
    /// True if no progress is expected now.
    is_exempt: bool,
    /// The time without progress that is allowed in addition to [`STALLED_AFTER`].
    grace: Duration,
    target: Option<NodeId>,
    reason: Option<JobReason>,
}

impl Sample {
    /// The sample of a split or a merge that waits for `reason`. These jobs limit the time of their own work.
    pub fn of_resharding(reason: Option<JobReason>) -> Sample {
        let is_exempt = matches!(reason, Some(JobReason::Preparing | JobReason::Trimming(_)));
        Sample { is_exempt, reason, ..Sample::default() }
    }

    /// The sample of a membership change whose next step is `step`. `transfer` returns the transfer to a replica.
    pub fn of_membership_change(
        job: &JobRecord,
        observed: Option<&Observation>,
        step: &Step,
        transfer: impl FnOnce(ReplicaId) -> Transfer,
    ) -> Sample {
        let reason = if let Step::Wait(reason) = step { Some(*reason) } else { None };
        let is_paused = direction(job) == Some(Direction::Paused) && !has_final_voters(job);
        let is_exempt = is_paused || matches!(reason, Some(JobReason::Window { .. }));
        let sample = Sample { is_exempt, reason, ..Sample::default() };
        let Some(observed) = observed else { return sample };
        let mut members = observed.membership.members.iter();
        let copy_to = match step {
            Step::AddLearner(member) => Some(*member),
            Step::Wait(JobReason::CatchingUp { replica, .. }) => {
                members.find(|member| member.replica == replica.0).copied()
            }
            Step::Wait(JobReason::Silent(node)) => return Sample { target: Some(*node), ..sample },
            Step::Wait(JobReason::Verifying) => return sample.verifying(job, observed),
            _ => None,
        };
        let Some(Member { replica, node }) = copy_to else { return sample };
        let transfer = transfer(ReplicaId(replica));
        let matched = observed.matched.get(&ReplicaId(replica)).copied();
        Sample {
            position: Some((transfer.bytes, matched.unwrap_or(0))),
            grace: if matched.is_none() { transfer.installation } else { Duration::ZERO },
            target: Some(NodeId(node)),
            ..sample
        }
    }

    fn verifying(self, job: &JobRecord, observed: &Observation) -> Sample {
        let report = |replica: u64| observed.words.get(&ReplicaId(replica)).copied().unwrap_or_default();
        let computes = |member: &Member| {
            let report = report(member.replica);
            let is_alive = observed.alive.contains(&NodeId(member.node));
            is_alive && report.asked_index == observed.asked_index && report.digest.is_none()
        };
        // Entries after the request for digests bring the verification no further.
        let applied = |replica: u64| report(replica).applied_index.min(observed.asked_index);
        let target = job.migration.as_ref().and_then(|migration| migration.target);
        let late_target = target.filter(|target| applied(target.replica) < observed.asked_index);
        let members = &observed.membership.members;
        Sample {
            position: Some((0, members.iter().map(|member| applied(member.replica)).sum())),
            is_exempt: members.iter().any(computes),
            target: late_target.map(|target| NodeId(target.node)),
            ..self
        }
    }
}

/// Measures one job's time without progress. Its times count from any fixed instant.
#[derive(Clone, Copy, Debug, Default)]
pub struct Timer {
    stage: Option<(JobPhase, Option<Direction>)>,
    last: Sample,
    progressed_at: Duration,
    sampled_at: Duration,
}

impl Timer {
    /// Records a sample of `job`.
    pub fn record(&mut self, job: &JobRecord, sample: Sample, now: Duration) {
        let stage = Some((job.phase(), direction(job)));
        // A transfer can start again from zero, so only the previous sample is compared.
        let positions = sample.position.zip(self.last.position);
        let has_advanced = positions.is_some_and(|(new, old)| new.0 > old.0 || new.1 > old.1);
        if stage != self.stage || has_advanced || sample.is_exempt {
            self.progressed_at = now;
        }
        self.last = Sample { position: sample.position.or(self.last.position), ..sample };
        self.stage = stage;
        self.sampled_at = now;
    }

    /// Returns the stall that the last sample showed, if any.
    pub fn stall(&self) -> Option<Stall> {
        let Sample { grace, target, reason, .. } = self.last;
        let duration = self.sampled_at - self.progressed_at;
        (duration >= STALLED_AFTER + grace).then_some(Stall { duration, target, reason })
    }
}

/// What is known about a stalled job.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Stall {
    /// The time since the last progress.
    pub duration: Duration,
    /// The node for whose replica the job is waiting, if any.
    pub target: Option<NodeId>,
    reason: Option<JobReason>,
}

impl Stall {
    /// Describes what the job is waiting for.
    pub fn cause(&self) -> String {
        match (self.reason, self.target) {
            (Some(reason @ JobReason::Silent(_)), _) => reason.to_string(),
            (_, Some(node)) => format!("{node} receives no data from the shard's leader"),
            (Some(JobReason::Verifying), None) => "a voter has not reported its digest".to_owned(),
            (Some(reason), None) => reason.to_string(),
            (None, None) => "the shard's leader does not complete the next step".to_owned(),
        }
    }
}

/// Names a job in a message.
pub fn job_name(job: &JobRecord) -> String {
    match job {
        JobRecord { migration: Some(_), .. } => format!("migration {}", MigrationId(job.id)),
        JobRecord { split: Some(_), .. } => "the split".to_owned(),
        JobRecord { merge: Some(_), .. } => "the merge".to_owned(),
        _ => format!("the membership change ({})", job.reason),
    }
}

fn direction(job: &JobRecord) -> Option<Direction> {
    job.migration.as_ref().map(|migration| migration.direction())
}

#[cfg(test)]
mod tests;
