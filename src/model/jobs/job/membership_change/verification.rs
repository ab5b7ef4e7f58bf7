//! The verify stage of a migration, which reads as few rows as possible.
//!
//! The receiver of a snapshot checks the hashes of its files, which proves that it has the sender's bytes. It also inherits
//! the sender's *write checksum*, and extends it with each version that it applies. If its replicated state, with that
//! checksum, matches a majority, only the sender's stored rows remain in doubt.
//!
//! | check | when | digests, in order |
//! |---|---|---|
//! | files | The sender is the replica that leaves in an automatic move, which therefore adds no faulty replica. | the state. A later scrub compares the rows ([`crate::jobs::scrub::awaits_scrub`]). |
//! | majority | The sender stays, or a user requested the move. | the rows of the sender and of just enough voters for a majority, while the files travel; then the state |
//! | full | The leader has changed since the new replica joined, or another check is inconclusive or finds a difference. | the rows and the state of all replicas |
//!
//! The progress is not stored, because the scope of the leader's last verification entry shows it. The write checksum
//! omits the entries from before cluster version 6.
//!
//! ## Invariants and what guards each
//!
//! - Only the full check rejects a replica, and a difference in another check leads to it: guarded by
//!   `model::jobs::job::membership_change::tests::migrations::verification_reads_as_few_rows_as_possible`.
//! - Each check detects a copy that has stored a wrong value: guarded by
//!   `cluster::verification::a_damaged_copy_is_rejected_in_both_modes`.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use super::{JobContext, Observation, Step, is_swap};
use crate::id::{NodeId, ReplicaId};
use crate::jobs::job::JobReason;
use crate::jobs::job::verify::{DigestReport, Verdict, compare_digests};
use crate::schedule::placement::Reason;
use crate::wire::{DigestScope, JobPhase, JobRecord, Member, MigrationCheck, Verify};

/// Returns the check that a migration is running, or has just passed.
pub fn current_check(job: &JobRecord, observed: &Observation) -> MigrationCheck {
    let Some(migration) = &job.migration else { return MigrationCheck::Full };
    // A term has one leader, and the last membership change has added the new replica.
    let has_one_sender = observed.membership.log_id.is_some_and(|joined| joined.term == observed.term);
    if is_swap(job) || !has_one_sender || observed.last_scope() == Some(DigestScope::Full) {
        return MigrationCheck::Full;
    }
    let sender_leaves = migration.source.is_some_and(|source| source.replica == observed.leader.0);
    match observed.cheapest_check {
        MigrationCheck::Files if !sender_leaves || job.reason == Reason::Move.to_string() => {
            MigrationCheck::Majority
        }
        check => check,
    }
}

impl Observation {
    fn joined_index(&self) -> u64 {
        self.membership.log_id.map_or(0, |log_id| log_id.index)
    }

    /// Returns the scope of the last verification entry, unless it is older than the new replica.
    fn last_scope(&self) -> Option<DigestScope> {
        (self.asked_index > self.joined_index()).then_some(self.asked_scope)
    }
}

impl JobContext<'_> {
    /// Returns the next step for a new replica that has caught up.
    pub(super) fn verification_step(&self, new_replica: ReplicaId) -> Step {
        let observed = self.observed;
        let is_full = current_check(self.job, observed) == MigrationCheck::Full;
        let compare = |replica: ReplicaId, reports: &BTreeMap<ReplicaId, DigestReport>| {
            compare_digests(observed.asked_index, observed.joined_index(), &self.voters, replica, reports)
        };
        let (replica, if_same) = match observed.last_scope() {
            Some(DigestScope::Full) => {
                return match compare(new_replica, &observed.words) {
                    Verdict::Same => Step::Advance(JobPhase::JobPromote),
                    Verdict::Differs => self.end_early(JobReason::Differs(new_replica)),
                    Verdict::Split => self.end_early(JobReason::Split),
                    Verdict::Wait => Step::Wait(JobReason::Verifying),
                    Verdict::Ask => request(DigestScope::Full),
                };
            }
            _ if is_full => return request(DigestScope::Full),
            None => return self.sample_step().unwrap_or_else(|| request(DigestScope::State)),
            Some(DigestScope::Sample) => (observed.leader, request(DigestScope::State)),
            Some(DigestScope::State) => (new_replica, Step::Advance(JobPhase::JobPromote)),
        };
        // A sample needs each of its replicas, so it must not wait for one that has failed.
        let failed = observed.membership.members.iter().filter(|member| !self.is_usable(member));
        let mut reports = observed.words.clone();
        reports.extend(failed.map(|member| (ReplicaId(member.replica), DigestReport::LOST)));
        match compare(replica, &reports) {
            Verdict::Same => if_same,
            Verdict::Wait => Step::Wait(JobReason::Verifying),
            Verdict::Differs | Verdict::Split | Verdict::Ask => request(DigestScope::Full),
        }
    }

    /// Returns the request for the digests of a bare majority, if it is due. The sample has the sender, and avoids a
    /// source that the migration is meant to relieve. A sole voter has nothing to compare.
    pub(super) fn sample_step(&self) -> Option<Step> {
        let observed = self.observed;
        let is_due = current_check(self.job, observed) == MigrationCheck::Majority
            && observed.last_scope().is_none()
            && self.voters.len() > 1;
        let mut voters: Vec<Member> = self.voters.iter().filter_map(|id| self.member(*id)).collect();
        voters.sort_by_key(|voter| {
            let id = ReplicaId(voter.replica);
            (
                id != observed.leader,
                !self.is_usable(voter),
                id == self.outgoing(),
                Reverse(self.matched(voter)),
            )
        });
        let replicas = voters.iter().take(voters.len() / 2 + 1).map(|voter| voter.replica).collect();
        is_due.then(|| Step::Verify(Verify { gently: false, scope: DigestScope::Sample.into(), replicas }))
    }

    /// Returns whether a replica responds, and has not failed.
    pub(super) fn is_usable(&self, member: &Member) -> bool {
        self.observed.alive.contains(&NodeId(member.node)) && self.failure_reason(*member).is_none()
    }
}

fn request(scope: DigestScope) -> Step {
    Step::Verify(Verify { scope: scope.into(), ..Verify::default() })
}
