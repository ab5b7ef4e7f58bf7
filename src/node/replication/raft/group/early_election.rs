//! Early elections: voters that suspect their leader elect a successor without waiting for Raft's timeouts.
//!
//! openraft's followers refuse votes for one second after the leader's last message, and campaign half a second or more
//! after that. An early election replaces only the pre-vote round. The caller decides whether a replica suspects its
//! leader (`node::liveness::failover`).
//!
//! 1. A suspecting voter sends *early ballots* to the other voters, in rounds. An early ballot is a pre-vote with the
//!    flag `leadership_transfer`. It reaches no Raft core, and wakes no replica.
//! 2. A voter grants the ballot if it also suspects the leader and the candidate has a better [`Standing`] than itself.
//!    It then supports no other candidate, including itself, for [`PROMISE`]. If the voter stands better, it campaigns.
//! 3. With a majority of every voter set, the candidate starts a real election. Suspecting voters skip their lease for
//!    its vote request, and apply all other rules of Raft.
//!
//! The promises keep two candidates from splitting the votes. The election timeouts keep running, and expire at about
//! the time when a silent leader becomes suspect. An ordinary candidate therefore gets a promise too, and its pre-vote is
//! refused if an early candidate came first. Those refusals end after [`CAMPAIGN_MAX`] without a leader, so that ordinary
//! elections take over if an early candidate cannot win. No read depends on the lease, so a false suspicion of a majority
//! costs an election, and that of a minority costs nothing.
//!
//! ## Invariants and what guards each
//!
//! - The candidate has a log that its supporters accept, and voters support one candidate at a time: guarded by
//!   `tests::longer_log_wins_and_rank_breaks_ties`, `tests::voter_supports_one_candidate_at_a_time`,
//!   `cluster::failover::follower_with_the_longer_log_wins_the_only_election`.
//! - An early candidate delays ordinary elections only for a limited time: guarded by
//!   `tests::first_of_an_early_and_an_ordinary_candidate_gets_the_support`.
//! - A minority cannot start an election: guarded by `tests::quorum_needs_a_majority_of_both_voter_sets`,
//!   `cluster::failover::false_evidence_at_one_voter_does_not_wake_a_hibernating_group`.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::stream::{FuturesUnordered, StreamExt};
use openraft::raft::{VoteRequest, VoteResponse};
use tokio::time::{Instant, sleep_until, timeout};

use crate::raft::types::{Types, Vote, log_id};

use super::Group;

/// The shortest interval between two rounds of early ballots.
const ROUND_INTERVAL: Duration = Duration::from_millis(50);
/// How long a voter supports only one candidate.
const PROMISE: Duration = Duration::from_millis(100);
/// A campaign ends after this time, in which the ordinary election timeouts expire.
const CAMPAIGN_MAX: Duration = Duration::from_secs(2);

/// One replica's part in early elections.
#[derive(Debug)]
pub(super) struct EarlyElection {
    /// When the last message of a leader arrived, or when the replica started.
    heard_at: Instant,
    promise: Option<Promise>,
    /// The last term that this replica has ended with an early election. Raft's metrics show the next term with a delay.
    ended_term: Option<u64>,
    is_campaigning: bool,
}

/// A replica's support for one candidate.
#[derive(Clone, Copy, Debug)]
struct Promise {
    candidate: u64,
    until: Instant,
    /// Whether the candidate holds an early election.
    is_early: bool,
}

/// Orders candidates by their logs, and then by their rank.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Standing {
    /// The term and index of the last entry.
    log: Option<(u64, u64)>,
    /// `None` for a replica that cannot lead.
    rank: Option<Reverse<u64>>,
}

impl EarlyElection {
    pub(super) fn new(now: Instant) -> EarlyElection {
        EarlyElection { heard_at: now, promise: None, ended_term: None, is_campaigning: false }
    }

    fn can_support(&self, candidate: u64, now: Instant) -> bool {
        self.promise.is_none_or(|promise| promise.candidate == candidate || promise.until <= now)
    }

    /// Promises support to `candidate`, unless another candidate has it.
    fn support(&mut self, candidate: u64, now: Instant) -> bool {
        let can_support = self.can_support(candidate, now);
        if can_support {
            self.promise = Some(Promise { candidate, until: now + PROMISE, is_early: true });
        }
        can_support
    }

    /// Promises support to an ordinary candidate. Returns false for a pre-vote that would compete with an early election.
    fn support_ordinary(&mut self, candidate: u64, pre_vote: bool, now: Instant) -> bool {
        let is_taken =
            self.promise.is_some_and(|promise| promise.is_early) && !self.can_support(candidate, now);
        if pre_vote && is_taken && now < self.heard_at + CAMPAIGN_MAX {
            return false;
        }
        self.promise = Some(Promise { candidate, until: now + PROMISE, is_early: false });
        true
    }

    /// Returns true if this replica, `own`, may start the election that ends `term`. It may do so once.
    fn stand(&mut self, own: u64, term: u64, now: Instant) -> bool {
        self.support(own, now) && self.ended_term.replace(term) != Some(term)
    }
}

fn is_quorum(voter_sets: &[BTreeSet<u64>], granted: &BTreeSet<u64>) -> bool {
    voter_sets.iter().all(|voters| 2 * voters.intersection(granted).count() > voters.len())
}

fn log_of(request: &VoteRequest<Types>) -> Option<(u64, u64)> {
    request.last_log_id.as_ref().map(|last| (last.leader_id.term, last.index))
}

impl Group {
    /// The time since the last message of a leader.
    pub fn leader_silence(&self) -> Duration {
        self.early_election.lock().heard_at.elapsed()
    }

    pub(super) fn record_leader_message(&self) {
        self.early_election.lock().heard_at = Instant::now();
    }

    /// Keeps early and ordinary candidates from competing. Returns false if the request must be refused.
    pub(super) fn admit_candidate(&self, request: &VoteRequest<Types>, pre_vote: bool) -> bool {
        let candidate = request.vote.leader_id.voted_for;
        // A candidate with a shorter log gets no promise. Raft refuses it, and makes it wait longer.
        log_of(request) < self.last_entry()
            || self.early_election.lock().support_ordinary(candidate, pre_vote, Instant::now())
    }

    /// Handles an early ballot. A replica that `wants_to_lead` prefers itself to a candidate that stands worse.
    pub fn handle_early_ballot(
        &self,
        request: &VoteRequest<Types>,
        suspects_leader: bool,
        wants_to_lead: bool,
    ) -> VoteResponse<Types> {
        let candidate = request.vote.leader_id.voted_for;
        let rank = |replica: u64| Some(Reverse(self.election_rank(replica)));
        let own_rank = if wants_to_lead && self.can_lead() { rank(self.replica.0) } else { None };
        let own = Standing { log: self.last_entry(), rank: own_rank };
        let other = Standing { log: log_of(request), rank: rank(candidate) };
        let vote = self.core.with_metrics(|metrics| metrics.vote);
        let vote_granted = suspects_leader
            && request.vote.leader_id.term > vote.leader_id.term
            && other > own
            && self.early_election.lock().support(candidate, Instant::now());
        VoteResponse { vote, vote_granted, last_log_id: None }
    }

    /// Campaigns in the background while `suspects_leader` returns true, unless a campaign is in progress.
    pub fn campaign(&self, suspects_leader: impl Fn(&Group) -> bool + Send + Sync + 'static) {
        if !self.can_lead() || std::mem::replace(&mut self.early_election.lock().is_campaigning, true) {
            return;
        }
        let group = self.clone();
        self.core.exec().spawn(async move {
            let term = group.leadership().term;
            let end = Instant::now() + CAMPAIGN_MAX;
            let goes_on = || group.leadership().term == term && suspects_leader(&group);
            while Instant::now() < end && goes_on() {
                let next_round = Instant::now() + ROUND_INTERVAL;
                // The heartbeat interval covers a round trip to the most distant node.
                let limit = Duration::from_millis(group.core.network().heartbeat.interval_ms());
                if timeout(limit, group.poll_voters(term)).await.unwrap_or(false) && goes_on() {
                    group.elect_early(term).await;
                }
                sleep_until(next_round).await;
            }
            group.early_election.lock().is_campaigning = false;
        });
    }

    /// Sends one round of early ballots. Returns true once a quorum has granted them.
    async fn poll_voters(&self, term: u64) -> bool {
        let own = self.replica.0;
        if !self.early_election.lock().can_support(own, Instant::now()) {
            return false;
        }
        let members = self.members();
        let voter_sets = members.membership().get_joint_config();
        let leader = self.leadership().replica.map(|leader| leader.0);
        let request = VoteRequest::<Types> {
            vote: Vote::new(term + 1, own),
            last_log_id: self.last_entry().map(|(term, index)| log_id(term, index)),
            leadership_transfer: true,
        };
        let mut ballots = FuturesUnordered::new();
        for (replica, member) in members.membership().nodes() {
            if *replica != own
                && Some(*replica) != leader
                && voter_sets.iter().any(|set| set.contains(replica))
            {
                ballots.push(self.core.network().send_early_ballot(*replica, *member, request.clone()));
            }
        }
        let mut granted = BTreeSet::from([own]);
        while let Some(supporter) = ballots.next().await {
            granted.extend(supporter);
            if is_quorum(voter_sets, &granted) {
                return true;
            }
        }
        false
    }

    async fn elect_early(&self, term: u64) {
        let Ok(core) = self.core().await else { return };
        if !self.early_election.lock().stand(self.replica.0, term, Instant::now()) {
            return;
        }
        tracing::debug!(shard = %self.shard, term, "a quorum suspects the leader; starting an early election");
        // Fails only if the group has stopped.
        let _ = core.trigger().elect(false).await;
        // A candidate needs its ticks, to send heartbeats or to try again.
        self.update_sleep(|sleep| sleep.record_use(Instant::now()));
    }

    fn can_lead(&self) -> bool {
        let is_stalled = self.sleep.lock().is_apply_stalled();
        !is_stalled && !self.is_silent() && self.is_voter(self.replica) && self.failure().is_none()
    }

    fn last_entry(&self) -> Option<(u64, u64)> {
        self.log.state().last.map(|last| (last.term, last.index))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn longer_log_wins_and_rank_breaks_ties() {
        let standing =
            |term, index, rank: Option<u64>| Standing { log: Some((term, index)), rank: rank.map(Reverse) };
        assert!(standing(2, 5, Some(1)) > standing(1, 9, Some(0)));
        assert!(standing(2, 6, Some(1)) > standing(2, 5, Some(0)));
        assert!(standing(2, 5, Some(0)) > standing(2, 5, Some(1)));
        assert!(standing(2, 5, Some(1)) > standing(2, 5, None), "a replica that cannot lead yields");
        assert!(standing(2, 5, Some(0)) < standing(2, 6, None), "but not to a shorter log");
    }

    #[test]
    fn voter_supports_one_candidate_at_a_time() {
        let start = Instant::now();
        let mut voter = EarlyElection::new(start);
        assert!(voter.support(2, start) && !voter.support(3, start) && !voter.stand(1, 7, start));
        assert!(voter.support(2, start + ROUND_INTERVAL), "the next round renews the promise");
        assert!(!voter.support(3, start + PROMISE));
        let later = start + ROUND_INTERVAL + PROMISE;
        assert!(voter.stand(1, 7, later) && !voter.support(2, later));
        assert!(!voter.stand(1, 7, later) && voter.stand(1, 8, later), "one election per term");
    }

    #[test]
    fn first_of_an_early_and_an_ordinary_candidate_gets_the_support() {
        let start = Instant::now();
        let mut voter = EarlyElection::new(start);
        assert!(voter.support(2, start) && !voter.support_ordinary(3, true, start));
        assert!(voter.support_ordinary(3, false, start), "only Raft decides a real vote");
        assert!(!voter.support(2, start) && !voter.stand(1, 7, start));
        assert!(voter.support_ordinary(4, true, start), "ordinary candidates compete as Raft prescribes");
        let later = start + CAMPAIGN_MAX;
        assert!(
            voter.support(2, later) && voter.support_ordinary(3, true, later),
            "the early election has failed"
        );
    }

    #[test]
    fn quorum_needs_a_majority_of_both_voter_sets() {
        let joint = [BTreeSet::from([1, 2, 3]), BTreeSet::from([1, 2, 4])];
        assert!(is_quorum(&joint[..1], &BTreeSet::from([2, 3])));
        assert!(!is_quorum(&joint, &BTreeSet::from([2, 3])));
        assert!(is_quorum(&joint, &BTreeSet::from([2, 3, 4])));
        assert!(!is_quorum(&[BTreeSet::from([1, 2, 3, 4])], &BTreeSet::from([2, 3, 9])));
    }
}
