//! Crash-safe Raft membership changes with joint consensus: adding a replica to a shard, removing one, or
//! both.
//!
//! The job's record names the replica to add (whose id is reserved together with the record), the target set
//! of voters, and the replica to remove. The coordinator asks the shard's leader for the membership and the
//! learners' progress, calls [`next`], executes that one step, and repeats.
//!
//! ## Invariants and what guards each
//!
//! - A new coordinator reaches the same final state after one or two crashes of coordinators or leaders at
//!   any point, however late their requests arrive: guarded by
//!   `tests::new_coordinator_completes_job_after_any_crash`.
//! - Only committed memberships count. An uncommitted one may still be lost, and acting on it could create
//!   two disjoint majorities: guarded by `tests::joint_membership_is_completed_regardless_of_the_job`,
//!   `tests::new_coordinator_completes_job_after_any_crash`.
//! - Only one membership change runs at a time, and each is conditional on the observed membership, so a late
//!   duplicate of an earlier step is rejected: guarded by
//!   `tests::new_coordinator_completes_job_after_any_crash`.
//! - A joint membership is completed before anything else, regardless of the job: guarded by
//!   `tests::joint_membership_is_completed_regardless_of_the_job`.
//! - Except during a change, the number of voters is two or odd. A learner that would make the number even
//!   stays a learner, and the next job promotes it together with its own learner: guarded by
//!   `tests::every_job_terminates`, `tests::invalid_record_or_unknown_voter_abandons_the_job`.
//! - The voters never change to a set without a live majority, and a lagging learner is never promoted:
//!   guarded by `tests::lagging_or_unresponsive_learner_is_not_promoted`.
//! - A replica id that a job names and that is not a member when the job ends is permanently retired;
//!   otherwise an old message could bring the replica back as a voter. A voter is never removed: guarded by
//!   `tests::failure_of_the_new_node_leaves_no_stray_replica`, `tests::damaged_new_replica_is_abandoned`,
//!   `tests::retired_new_replica_is_not_added_again`, `tests::voter_is_not_removed_even_in_the_remove_phase`.
//! - A migration is atomic: it ends with the shard either unchanged or fully moved, whichever admin requests
//!   arrive and whenever: guarded by `tests::migrations::migration_is_atomic_under_any_request_or_crash`.
//! - A migration promotes a replica only after verifying that its data matches: guarded by
//!   `tests::migrations::diverged_replica_is_not_promoted`.
//! - If the outgoing replica leads a migration, its replacement leads afterwards: guarded by
//!   `tests::migrations::replacement_of_the_leader_leads_after_the_cutover_and_after_an_undo`.
//!
//! A migration ([`super::migration`]) is a job with three additions: a VERIFY phase between LEARN and
//! PROMOTE, an undo window in REMOVE during which the source replica is kept, and a direction in its record
//! that can change while it runs. Every member node has a replica of the meta shard, so a migration of that
//! shard is a *swap*: a learner replaces a voter. A swap neither adds nor removes a replica.
//!
//! The phase only records progress. It never advances beyond what the membership shows to be done.
//!
//! | crash point | state that the new coordinator observes | next step |
//! |---|---|---|
//! | before the record is written | no job; the reserved ids are skipped | plans again |
//! | LEARN: before `AddLearner` | the replica is not a member | `AddLearner` |
//! | LEARN: after `AddLearner` | a learner with unknown progress | `AddLearner` again, which only reports the progress |
//! | LEARN: before or after `Advance` | a learner that has caught up | `Advance`, or continues in PROMOTE |
//! | LEARN, VERIFY: before or after `Verify` | the last such entry that the leader applied since the replica joined | `Verify`, or waits for digests |
//! | PROMOTE: before `ChangeVoters` | the old voters | `ChangeVoters` |
//! | PROMOTE: the joint entry is not committed | an uncommitted membership | waits until it is committed or lost |
//! | PROMOTE: between the joint and uniform entries | a joint membership | `ChangeVoters` to its second half |
//! | PROMOTE: after `ChangeVoters` | the target voters, and the leader | `HandOver` if a migration's outgoing replica still leads; `Advance` or `Finish` |
//! | REMOVE: before `RemoveMember` | the replica is a learner | `RemoveMember` |
//! | REMOVE: after `RemoveMember` | the replica is not a member | `Finish` |
//! | before `Finish` | all steps are done, but the record still exists | `Finish` |
//! | after `Finish` | no job; the map and tombstones were written with its deletion | nothing |
//! | the record's direction is BACK | the new replica is a learner or not a member | `RemoveMember`; `Abandon` |
//! | the record's direction is UNDO, and it targets the old voters | the new voters | as in PROMOTE and REMOVE |
//! | abandoning: before or after `RemoveMember` | the new node is lost or its replica is damaged; the learner may still exist | `RemoveMember`; `Abandon` |
//!
//! `Advance`, `Back`, `Finish` and `Abandon` are each one compare-and-set of the job's record, atomic with
//! their other writes. This module performs no I/O, never waits, and does not know why a job was created (see
//! `placement`).

mod verification;

use std::collections::{BTreeMap, BTreeSet};

use super::JobReason;
use super::shard_record::{ids, joint, replicas, voters};
use super::verify::DigestReport;
use crate::id::{NodeId, ReplicaId};
use crate::schedule::placement::{has_final_voters, is_voter_count};
use crate::wire::{
    DigestScope, Direction, JobPhase, JobRecord, Member, Membership, Migration, MigrationCheck,
    ReplicaRecord, ReplicaRole, Verify,
};

pub use verification::current_check;

/// A learner counts as caught up when it is at most this many log entries behind.
pub const CAUGHT_UP_ENTRIES: u64 = 256;

/// The observed state of a shard, mostly reported by its leader.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Observation {
    /// The newest membership in the leader's log, committed or not.
    pub membership: Membership,
    /// The last log index that the leader has applied.
    pub applied_index: u64,
    /// The index of the last entry in the leader's log.
    pub last_index: u64,
    /// The shard's epoch at `applied_index`.
    pub epoch: u64,
    /// The last log index that each replica has, as recently reported by the leader. Remove an entry to have
    /// it requested again.
    pub matched: BTreeMap<ReplicaId, u64>,
    /// Nodes that have sent a heartbeat within the last few seconds.
    pub alive: BTreeSet<NodeId>,
    /// Nodes that are considered lost: unresponsive for longer than the limit, or no longer members.
    pub gone: BTreeSet<NodeId>,
    /// Replicas whose nodes report data loss. They will never catch up.
    pub damaged: BTreeSet<ReplicaId>,
    /// Replicas for which the leader lacked the disk space to retain its log while it sent them a snapshot.
    pub outrun: BTreeSet<ReplicaId>,
    /// Retired replicas. Their nodes do not have them, or are deleting them.
    pub retired: BTreeSet<ReplicaId>,
    /// The leader of the shard.
    pub leader: ReplicaId,
    /// Its term.
    pub term: u64,
    /// The index of the last verification entry that the leader applied, or 0 if it has applied none since it
    /// started.
    pub asked_index: u64,
    /// The scope of that entry.
    pub asked_scope: DigestScope,
    /// The cheapest check that the cluster's version and settings allow.
    pub cheapest_check: MigrationCheck,
    /// Each replica's report on verification entries.
    pub words: BTreeMap<ReplicaId, DigestReport>,
    /// The current Unix time in milliseconds.
    pub now_ms: u64,
}

/// The next step of a membership change. A step that changes the membership is rejected if the membership has
/// changed since it was observed.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// Ask the shard's leader to add this learner. If it is already a member, nothing changes and the
    /// response reports its progress.
    AddLearner(Member),
    /// Ask the shard's leader to make these replicas the voters and all other members learners.
    ChangeVoters(BTreeSet<ReplicaId>),
    /// Ask the shard's leader to remove this learner.
    RemoveMember(ReplicaId),
    /// Ask the shard's leader to propose this verification entry.
    Verify(Verify),
    /// Ask the shard's leader to transfer leadership to this voter.
    HandOver(ReplicaId),
    /// Do nothing now, and check again later.
    Wait(JobReason),
    /// Set the phase in the job's record.
    Advance(JobPhase),
    /// Set the direction in the migration's record to BACK, with this reason.
    Back(JobReason),
    /// Atomically write the shard's record with these replicas (see [`super::shard_record::finished`]), write
    /// tombstones for the retired replicas, and delete the job.
    Finish {
        /// The shard's replicas after the change.
        replicas: Vec<ReplicaRecord>,
        /// The epoch that the shard reported. The epoch in the record never decreases.
        epoch: u64,
        /// The replicas that need tombstones, so that their nodes delete them.
        retired: Vec<ReplicaId>,
    },
    /// Atomically write the tombstones and delete the job. The membership is the same as before the job.
    Abandon {
        /// Why the job was abandoned.
        reason: JobReason,
        /// The replicas that need tombstones, so that their nodes delete them.
        retired: Vec<ReplicaId>,
    },
}

/// Returns the next step of a job. `observed` is `None` while no leader of the shard is known.
pub fn next(job: &JobRecord, observed: Option<&Observation>) -> Step {
    let Some(observed) = observed else { return Step::Wait(JobReason::NoLeader) };
    let members = &observed.membership;
    let committed = members.log_id.is_none_or(|id| id.index <= observed.applied_index);
    if !committed {
        return Step::Wait(JobReason::Uncommitted);
    }
    if let Some(voters) = joint(members) {
        return Step::ChangeVoters(voters);
    }
    let context = JobContext { job, observed, voters: voters(members), target: ids(&job.voters) };
    if let Some(step) = context.direction() {
        return step;
    }
    if !context.is_valid() {
        return context.end_early(JobReason::Malformed);
    }
    match job.phase() {
        JobPhase::JobUnspecified | JobPhase::JobLearn => context.learn(),
        JobPhase::JobVerify => context.verify(),
        JobPhase::JobPromote => context.promote(),
        JobPhase::JobRemove | JobPhase::JobDone => context.remove(),
    }
}

/// Returns whether a job is a swap: a migration in which a learner and a voter exchange roles, and no replica
/// is added or removed.
pub fn is_swap(job: &JobRecord) -> bool {
    job.migration.is_some() && job.add.is_none() && job.remove == 0
}

struct JobContext<'a> {
    job: &'a JobRecord,
    observed: &'a Observation,
    voters: BTreeSet<ReplicaId>,
    target: BTreeSet<ReplicaId>,
}

impl JobContext<'_> {
    fn is_valid(&self) -> bool {
        let added = self.job.add.as_ref();
        let added_is_named = added.is_none_or(|add| add.replica != 0 && add.replica != self.job.remove);
        let votes = |add: &ReplicaRecord| self.target.contains(&ReplicaId(add.replica));
        let role_fits = added.is_none_or(|add| (add.role() == ReplicaRole::RoleVoter) == votes(add));
        let leaves = !self.target.contains(&self.outgoing());
        is_voter_count(self.target.len()) && leaves && added_is_named && role_fits
    }

    /// Returns the migration if it is a swap.
    fn swap(&self) -> Option<&Migration> {
        self.job.migration.as_ref().filter(|_| is_swap(self.job))
    }

    /// Returns the replica that the job creates or promotes.
    fn incoming(&self) -> Option<&ReplicaRecord> {
        self.job.add.as_ref().or_else(|| self.swap()?.target.as_ref())
    }

    /// Returns the replica that the job removes or demotes, or id 0 if there is none.
    fn outgoing(&self) -> ReplicaId {
        let swapped = self.swap().and_then(|swap| match swap.direction() {
            Direction::Undo => swap.target,
            _ => swap.source,
        });
        ReplicaId(swapped.map_or(self.job.remove, |replica| replica.replica))
    }

    /// Returns the step that a migration takes instead of going forward, if there is one.
    fn direction(&self) -> Option<Step> {
        let migration = self.job.migration.as_ref().filter(|_| !self.is_cut_over())?;
        match migration.direction() {
            Direction::Back => Some(self.roll_back(migration)),
            // A shard has only one job at a time, and replacing a lost voter takes priority.
            Direction::Forward | Direction::Paused if let Some(reason) = self.lost_voter(migration) => {
                Some(Step::Back(reason))
            }
            Direction::Paused => Some(Step::Wait(JobReason::Paused)),
            Direction::Forward | Direction::Undo | Direction::Keep => None,
        }
    }

    /// Returns why a voter must be replaced, ignoring the voter that a running migration already replaces.
    fn lost_voter(&self, migration: &Migration) -> Option<JobReason> {
        let is_replaced =
            |id: &ReplicaId| migration.direction() == Direction::Forward && *id == self.outgoing();
        let others = self.voters.iter().filter(|id| !is_replaced(id));
        others.filter_map(|id| self.member(*id)).find_map(|member| self.failure_reason(member))
    }

    /// Returns why a voter must be replaced during an undo. The repair takes priority, because the source
    /// replica may never become ready.
    fn lost_voter_during_undo(&self) -> Option<JobReason> {
        let undo =
            self.job.migration.as_ref().filter(|migration| migration.direction() == Direction::Undo)?;
        self.lost_voter(undo)
    }

    /// Returns whether the cutover has happened: the target voters are in place, and the job will not change
    /// them again.
    fn is_cut_over(&self) -> bool {
        let past = has_final_voters(self.job);
        let promotes = self.incoming().is_some_and(|add| add.role() == ReplicaRole::RoleVoter);
        past || (promotes && self.voters == self.target)
    }

    /// Rolls back by removing the new replica, which restores the original membership.
    fn roll_back(&self, migration: &Migration) -> Step {
        let target = migration.target.as_ref().map_or(0, |target| target.replica);
        match self.member(ReplicaId(target)).filter(|_| self.swap().is_none()) {
            Some(member) => Step::RemoveMember(ReplicaId(member.replica)),
            None => Step::Abandon { reason: JobReason::Cancelled, retired: self.retired() },
        }
    }

    fn learn(&self) -> Step {
        let Some(add) = self.incoming() else { return Step::Advance(JobPhase::JobPromote) };
        let member = Member { replica: add.replica, node: add.node };
        if let Some(reason) = self.failure_reason(member) {
            return self.end_early(reason);
        }
        let is_outrun = self.observed.outrun.contains(&ReplicaId(add.replica));
        if is_outrun && self.job.migration.is_some() {
            return self.end_early(JobReason::Outrun(ReplicaId(add.replica)));
        }
        if let Some(step) = self.member(ReplicaId(add.replica)).and_then(|_| self.sample_step()) {
            return step;
        }
        let next = match self.job.migration {
            Some(_) => JobPhase::JobVerify,
            None => JobPhase::JobPromote,
        };
        self.catch_up_step(member).unwrap_or(Step::Advance(next))
    }

    fn verify(&self) -> Step {
        let Some(add) = self.incoming() else { return Step::Advance(JobPhase::JobPromote) };
        let (id, member) = (ReplicaId(add.replica), Member { replica: add.replica, node: add.node });
        if let Some(reason) = self.failure_reason(member) {
            return self.end_early(reason);
        }
        self.catch_up_step(member).unwrap_or_else(|| self.verification_step(id))
    }

    fn promote(&self) -> Step {
        if self.voters == self.target {
            return match self.successor() {
                Some(successor) => Step::HandOver(successor),
                None if self.job.remove == 0 && self.swap().is_none() => self.finish(),
                None => Step::Advance(JobPhase::JobRemove),
            };
        }
        let Some(members) = self.target.iter().map(|id| self.member(*id)).collect::<Option<Vec<Member>>>()
        else {
            return self.end_early(JobReason::Changed);
        };
        for member in members.iter().filter(|member| !self.voters.contains(&ReplicaId(member.replica))) {
            if let Some(reason) = self.failure_reason(*member) {
                return self.end_early(reason);
            }
            if let Some(step) = self.catch_up_step(*member) {
                return self.lost_voter_during_undo().map_or(step, |reason| self.end_early(reason));
            }
        }
        let alive = |member: &&Member| self.observed.alive.contains(&NodeId(member.node));
        if members.iter().filter(alive).count() <= members.len() / 2 {
            return Step::Wait(JobReason::NoQuorum);
        }
        Step::ChangeVoters(self.target.clone())
    }

    /// Returns the next leader if a migration has demoted the current one, which leads as a learner until then. Its
    /// replacement is preferred, so that the leader's load moves with the replica, in one election.
    fn successor(&self) -> Option<ReplicaId> {
        let migration = self.job.migration.as_ref().filter(|_| self.observed.leader == self.outgoing())?;
        let is_replacement = |member: &Member| {
            [migration.source, migration.target].iter().flatten().any(|end| end.replica == member.replica)
        };
        let voters =
            self.voters.iter().filter_map(|id| self.member(*id)).filter(|member| self.is_usable(member));
        let best = voters.max_by_key(|member| (is_replacement(member), self.matched(member)))?;
        Some(ReplicaId(best.replica))
    }

    fn matched(&self, member: &Member) -> u64 {
        self.observed.matched.get(&ReplicaId(member.replica)).copied().unwrap_or(0)
    }

    fn remove(&self) -> Step {
        let id = self.outgoing();
        match self.member(id) {
            None => self.finish(),
            // The record is ahead of the membership, which only corruption can explain. Change the voters
            // first.
            Some(_) if self.voters.contains(&id) => self.promote(),
            Some(member) => match self.window_left_ms(member) {
                0 if self.swap().is_some() => self.finish(),
                0 => Step::RemoveMember(id),
                left_ms => Step::Wait(JobReason::Window { left_ms }),
            },
        }
    }

    /// Returns how much longer the source replica is kept for an undo. The result is 0 if an undo is no
    /// longer possible, or if another job needs the shard, which has only one job at a time.
    fn window_left_ms(&self, source: Member) -> u64 {
        let Some(migration) = &self.job.migration else { return 0 };
        let voters = self.target.iter().filter_map(|id| self.member(*id));
        let is_lost = |member: Member| self.failure_reason(member).is_some();
        if matches!(migration.direction(), Direction::Undo | Direction::Keep)
            || voters.chain([source]).any(is_lost)
        {
            return 0;
        }
        let (now_ms, begun_ms) = (self.observed.now_ms, migration.cut_over_at_ms);
        if begun_ms.saturating_sub(now_ms) > migration.undo_window_ms {
            return 0; // A clock was off by more than the window, and the window would be extended by as much.
        }
        migration.undo_window_ms.saturating_sub(now_ms.saturating_sub(begun_ms))
    }

    /// Returns why a replica can never become a voter, if there is a reason.
    fn failure_reason(&self, member: Member) -> Option<JobReason> {
        let (id, node) = (ReplicaId(member.replica), NodeId(member.node));
        let reasons = [
            (self.observed.gone.contains(&node), JobReason::Gone(node)),
            (self.observed.damaged.contains(&id), JobReason::Damaged(id)),
            // The shard map retired the replica while the job had removed it for a reason that no longer
            // applies.
            (self.observed.retired.contains(&id), JobReason::Retired(id)),
        ];
        reasons.into_iter().find_map(|(applies, reason)| applies.then_some(reason))
    }

    /// Returns the next step towards making a replica a caught-up learner, or `None` if it already is one.
    fn catch_up_step(&self, member: Member) -> Option<Step> {
        let (id, node) = (ReplicaId(member.replica), NodeId(member.node));
        let known = self.observed.matched.get(&id).filter(|_| self.member(id).is_some());
        if !self.observed.alive.contains(&node) {
            return Some(Step::Wait(JobReason::Silent(node)));
        }
        let Some(matched) = known else { return Some(Step::AddLearner(member)) };
        let entries = self.observed.last_index.saturating_sub(*matched);
        (entries > CAUGHT_UP_ENTRIES).then_some(Step::Wait(JobReason::CatchingUp { replica: id, entries }))
    }

    /// Ends the job early. An added replica stays if it can still become a voter, so that the next placement
    /// plan can use it.
    fn end_early(&self, reason: JobReason) -> Step {
        let forward = |migration: &&Migration| matches!(migration.direction(), Direction::Forward);
        if !self.is_cut_over() && self.job.migration.as_ref().filter(forward).is_some() {
            return Step::Back(reason);
        }
        if self.swap().is_some() {
            return self.finish();
        }
        let add = self.job.add.as_ref();
        let Some(member) = add.and_then(|add| self.member(ReplicaId(add.replica))) else {
            return Step::Abandon { reason, retired: self.retired() };
        };
        let id = ReplicaId(member.replica);
        let useless = self.failure_reason(member).is_some() && !self.voters.contains(&id);
        if useless { Step::RemoveMember(id) } else { self.finish() }
    }

    fn finish(&self) -> Step {
        let replicas = replicas(&self.observed.membership);
        Step::Finish { replicas, epoch: self.observed.epoch, retired: self.retired() }
    }

    /// Returns the job's replicas that are not in the committed, uniform membership. They will never be
    /// members again.
    fn retired(&self) -> Vec<ReplicaId> {
        let named = self.job.add.iter().map(|add| add.replica).chain([self.job.remove]);
        let gone = named.filter(|id| *id != 0 && self.member(ReplicaId(*id)).is_none());
        gone.map(ReplicaId).collect()
    }

    fn member(&self, id: ReplicaId) -> Option<Member> {
        self.observed.membership.members.iter().find(|member| member.replica == id.0).copied()
    }
}

#[cfg(test)]
mod tests;
