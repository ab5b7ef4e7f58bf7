//! Leadership claims: confirm a leader by counting the replicas that still hold its vote, without involving
//! any Raft core. The `vote_check` module of [`crate::replica`] gives the rules and their reasons.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use openraft::ServerState;
use smallvec::SmallVec;

use crate::raft::types::StoredMembership;
use nodenomad_model::id::NodeId;
use nodenomad_model::wire::Vote;
use nodenomad_net::fault::{Bug, planted};

use super::{ConfirmedLeadership, Group};

/// Whether a read counts as a use of its group, which wakes the group or keeps it awake.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Wake {
    /// Only if a vote check cannot confirm the leader.
    #[default]
    IfNeeded,
    Always,
}

/// Voters with their nodes. Each check lists them for each shard, so usual numbers need no allocation.
pub type Voters = SmallVec<(u64, NodeId), 2>;

/// A replica's claim that it is still the leader.
#[derive(Debug)]
pub struct LeaderClaim {
    /// The leader's vote, which identifies it to the other replicas.
    pub vote: Vote,
    /// The result to return once a majority has acknowledged the claim.
    pub confirmed: ConfirmedLeadership,
    members: Arc<StoredMembership>,
    /// The distinct replicas that hold the leader's vote, including the leader.
    acked_by: SmallVec<u64, 3>,
}

impl LeaderClaim {
    /// Records that `replica` holds the leader's vote.
    pub fn acknowledge(&mut self, replica: u64) {
        if !self.acked_by.contains(&replica) {
            self.acked_by.push(replica);
        }
    }

    /// Returns true once a majority of each voter set has acknowledged the claim.
    pub fn has_quorum(&self) -> bool {
        self.is_quorum(&self.acked_by)
    }

    /// Returns the voters that a quorum does not need if the first nodes of `preferred` acknowledge the claim.
    /// Returns none if all of `preferred` together are too few.
    pub fn spare_voters(&self, preferred: &[NodeId]) -> Voters {
        let mut needed = self.acked_by.clone();
        for next in preferred {
            needed.extend(self.other_voters().filter(|(_, node)| node == next).map(|(replica, _)| replica));
            if self.is_quorum(&needed) {
                return self.other_voters().filter(|(replica, _)| !needed.contains(replica)).collect();
            }
        }
        Voters::new()
    }

    fn is_quorum(&self, replicas: &[u64]) -> bool {
        let counts = |voters: &std::collections::BTreeSet<u64>, replica: &u64| {
            voters.contains(replica) || planted(Bug::LearnerCounts) && *replica == self.vote.replica
        };
        let sets = self.members.membership().get_joint_config();
        !sets.is_empty()
            && sets.iter().all(|voters| {
                replicas.iter().filter(|replica| counts(voters, replica)).count() > voters.len() / 2
            })
    }

    /// The other voters.
    pub fn other_voters(&self) -> impl Iterator<Item = (u64, NodeId)> {
        let members = self.members.membership();
        let votes = |replica: &u64| members.get_joint_config().iter().any(|voters| voters.contains(replica));
        let other_voters =
            members.nodes().filter(move |(replica, _)| **replica != self.vote.replica && votes(replica));
        other_voters.map(|(replica, member_node)| (*replica, NodeId(member_node.node)))
    }
}

/// Tracks proposals that were abandoned before the Raft core processed them. The core may still append such a
/// proposal, but it does so before it handles any later request.
#[derive(Debug, Default)]
pub(super) struct AbandonedProposals {
    count: AtomicU64,
    /// How many abandoned proposals precede a request that the core has responded to.
    processed: AtomicU64,
    /// The end of the log at that response. None of those proposals is after this index.
    log_end: AtomicU64,
}

impl AbandonedProposals {
    pub fn add(&self) {
        self.count.fetch_add(1, Ordering::AcqRel);
    }

    /// Returns the number of abandoned proposals. Read it before sending a request to the core, and pass it
    /// to [`AbandonedProposals::mark_processed`] after the response.
    pub fn count(&self) -> u64 {
        self.count.load(Ordering::Acquire)
    }

    pub fn mark_processed(&self, count: u64, log_end: u64) {
        if self.processed.load(Ordering::Acquire) < count {
            self.log_end.fetch_max(log_end, Ordering::AcqRel);
            self.processed.fetch_max(count, Ordering::AcqRel);
        }
    }

    /// Returns true if the core may not have processed every abandoned proposal yet.
    fn has_pending(&self) -> bool {
        self.processed.load(Ordering::Acquire) < self.count()
    }
}

impl Group {
    /// Returns this replica's current leadership claim. Returns `None` if it is not the leader, or if a
    /// ReadIndex round is required: to wake the group, at the start of a term, and after abandoned proposals.
    pub fn claim(&self, wake: Wake) -> Option<LeaderClaim> {
        if wake == Wake::Always && self.record_use() || self.is_silent() || self.abandoned.has_pending() {
            return None;
        }
        // The metrics of a parked core do not show that it was shut down.
        if wake == Wake::IfNeeded && self.core.is_shut_down() {
            return None;
        }
        let own = self.replica.0;
        let (term, members) = self.core.with_metrics(|metrics| {
            let leads = metrics.state == ServerState::Leader && metrics.current_leader == Some(own);
            let is_running_leader = leads && metrics.running_state.is_ok();
            is_running_leader.then(|| (metrics.current_term, metrics.membership_config.clone()))
        })?;
        let (log, vote) = (self.log.state(), Vote { term, replica: own, committed: true });
        let applied = *self.applied.borrow();
        let has_begun = applied.term == term || planted(Bug::ReadBeforeFirstEntry);
        if log.vote != Some(vote) || !has_begun {
            return None;
        }
        let announced_commit =
            if planted(Bug::ToldCommitIgnored) { 0 } else { self.announced_commit.load(Ordering::Acquire) };
        let confirmed = ConfirmedLeadership {
            term,
            index: applied.index.max(announced_commit),
            log_end: log.last.map_or(0, |last| last.index),
        };
        Some(LeaderClaim { vote, confirmed, members, acked_by: SmallVec::from([own]) })
    }

    /// Returns true if an abandoned proposal may still be applied.
    pub fn may_apply_abandoned(&self) -> bool {
        self.abandoned.has_pending()
            || self.applied.borrow().index < self.abandoned.log_end.load(Ordering::Acquire)
    }
}

#[cfg(test)]
mod tests {
    use std::collections::{BTreeMap, BTreeSet};

    use openraft::Membership;

    use super::*;
    use crate::raft::types::MemberNode;

    fn claim(own: u64, sets: &[&[u64]]) -> LeaderClaim {
        let sets: Vec<BTreeSet<u64>> = sets.iter().map(|set| set.iter().copied().collect()).collect();
        let nodes: BTreeMap<u64, MemberNode> =
            (1..=9).map(|id| (id, MemberNode { node: 100 + id })).collect();
        let members = StoredMembership::new(None, Membership::new(sets, nodes).unwrap());
        let vote = Vote { term: 3, replica: own, committed: true };
        let confirmed = ConfirmedLeadership { term: 3, index: 0, log_end: 0 };
        LeaderClaim { vote, confirmed, members: Arc::new(members), acked_by: SmallVec::from([own]) }
    }

    /// Returns how many acknowledgements from `order` the claim needs to reach a quorum.
    fn needed(mut claim: LeaderClaim, order: &[u64]) -> usize {
        let mut count = 0;
        while !claim.has_quorum() {
            claim.acknowledge(order[count]);
            count += 1;
        }
        count
    }

    #[test]
    fn quorum_needs_a_majority_of_each_voter_set() {
        assert_eq!(needed(claim(1, &[&[1]]), &[]), 0);
        assert_eq!(needed(claim(1, &[&[1, 2, 3]]), &[2]), 1);
        assert_eq!(needed(claim(1, &[&[1, 2, 3, 4, 5]]), &[2, 2, 2, 3]), 4, "each replica counts once");
        assert_eq!(needed(claim(1, &[&[1, 2, 3, 4]]), &[9, 2, 3]), 3, "a non-voter does not count");
        assert_eq!(needed(claim(1, &[&[1, 2, 3], &[1, 4, 5]]), &[2, 3, 4]), 3);
    }

    #[test]
    fn non_voting_leader_does_not_count_itself() {
        assert_eq!(needed(claim(1, &[&[2, 3, 4]]), &[2, 3]), 2);
        assert_eq!(needed(claim(1, &[&[1, 2, 3], &[2, 3, 4]]), &[2, 3]), 2);
    }

    #[test]
    fn voters_are_spare_only_if_the_preferred_ones_are_a_quorum() {
        let spare = |sets: &[&[u64]], preferred: &[u64]| -> Vec<u64> {
            let preferred: Vec<NodeId> = preferred.iter().map(|replica| NodeId(100 + replica)).collect();
            claim(1, sets).spare_voters(&preferred).into_iter().map(|(replica, _)| replica).collect()
        };
        assert_eq!(spare(&[&[1, 2, 3]], &[3, 2]), [2]);
        assert_eq!(spare(&[&[1, 2, 3]], &[9, 2]), [3], "a non-voter does not count");
        assert_eq!(spare(&[&[1, 2, 3, 4, 5]], &[5, 2, 3]), [3, 4]);
        assert_eq!(spare(&[&[1, 2, 3], &[1, 4, 5]], &[2, 4, 3]), [3, 5]);
        assert!(spare(&[&[1, 2, 3]], &[]).is_empty());
        assert!(spare(&[&[1, 2, 3, 4, 5]], &[2]).is_empty());
        assert!(spare(&[&[2, 3, 4]], &[2]).is_empty(), "the leader is not a voter");
    }

    #[test]
    fn only_the_other_voters_are_asked() {
        let other_voters: Vec<_> = claim(1, &[&[1, 2, 3], &[2, 3, 4]]).other_voters().collect();
        assert_eq!(other_voters, [(2, NodeId(102)), (3, NodeId(103)), (4, NodeId(104))]);
    }
}
