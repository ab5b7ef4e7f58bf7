//! Placement of the meta shard: which nodes replicate it, and which of them vote.

use std::collections::BTreeSet;

use super::{Limits, Liveness, META_VOTERS_MAX, Planner, Proposal, Reason, is_voter_count};
use crate::id::{NodeId, ReplicaId, ShardId};
use crate::metadata::config::Settings;
use crate::metadata::locality::Locality;
use crate::metadata::map::{Node, Replica, Role, Shard, ShardMap};

/// Returns true if the planner would leave the meta shard unchanged with `voters` as its voters.
pub fn is_stable_meta_voter_set(
    map: &ShardMap,
    settings: &Settings,
    liveness: &Liveness,
    voters: &BTreeSet<ReplicaId>,
) -> bool {
    let Some(mut meta) = map.shard(ShardId::META).cloned() else { return false };
    for replica in &mut meta.replicas {
        replica.role = if voters.contains(&replica.id) { Role::Voter } else { Role::Learner };
    }
    Planner::new(map, settings, liveness, Limits::NONE).plan_meta_shard(&meta).is_none()
}

impl Planner<'_> {
    /// Adjusts the meta shard to the cluster's members: first removes the replicas of nodes that left, then
    /// adds replicas on nodes that joined, and then corrects the voters.
    pub(super) fn plan_meta_shard(&self, shard: &Shard) -> Option<Proposal> {
        let reason = Reason::Meta;
        let belongs = |replica: &&Replica| {
            !matches!(self.fault(replica), Some(Reason::Leave | Reason::Retired | Reason::Damaged))
        };
        let can_vote =
            |replica: &&Replica| replica.role == Role::Voter || self.can_promote(shard, replica.node);
        let stay: Vec<&Replica> = shard.replicas.iter().filter(belongs).filter(can_vote).collect();
        let out = shard.replicas.iter().find(|replica| !belongs(replica));
        let absent = |node: &&Node| shard.replica_on(node.id).is_none() && self.can_receive(shard, node.id);
        let add = match out.map(|out| (self.fault(out), out.node)) {
            None => self.map.members().find(absent).map(|node| node.id),
            Some((Some(Reason::Damaged), node)) => Some(node).filter(|node| self.can_rebuild_on(*node)),
            Some(_) => None,
        };
        if add.is_none() && out.is_some_and(|out| self.fault(out) == Some(Reason::Damaged)) {
            return None; // Fewer voters would not be safer.
        }
        let (voters, add_votes) = self.meta_voters(shard, &stay, add);
        let now: BTreeSet<ReplicaId> = shard.voters().map(|replica| replica.id).collect();
        let changes = out.is_some() || add.is_some() || voters != now;
        let is_valid = is_voter_count(voters.len() + usize::from(add_votes));
        let (shard, remove) = (shard.id, out.map(|replica| replica.id));
        (changes && is_valid).then_some(Proposal { shard, add, remove, voters, add_votes, reason })
    }

    /// Chooses as many voters as the cluster size requires, from the healthy replicas and, if necessary, from
    /// draining nodes. If those are too few, the current voters keep voting, except for [`Self::surviving_voters`].
    fn meta_voters(
        &self,
        shard: &Shard,
        stay: &[&Replica],
        add: Option<NodeId>,
    ) -> (BTreeSet<ReplicaId>, bool) {
        let newcomer = usize::from(add.is_some());
        let is_draining = |replica: &&Replica| self.fault(replica) == Some(Reason::Drain);
        let wanted = match self.voter_count(shard, stay.len() + newcomer) {
            // One of two voters cannot be removed, so a draining node gives up its vote first.
            2 if stay.iter().any(is_draining) => 1,
            count => count.clamp(1, META_VOTERS_MAX),
        };
        let fit = |drain: bool| -> Vec<&Replica> {
            let fits = |fault: Option<Reason>| fault.is_none() || (drain && fault == Some(Reason::Drain));
            stay.iter().copied().filter(|replica| fits(self.fault(replica))).collect()
        };
        let enough = [fit(false), fit(true)].into_iter().find(|fit| fit.len() + newcomer >= wanted);
        if let Some(fit) = enough {
            return self.choose_voters(&fit, add, wanted);
        }
        let voting: Vec<&Replica> = stay.iter().copied().filter(|r| r.role == Role::Voter).collect();
        let voting = self.surviving_voters(&voting).unwrap_or(voting);
        match voting.is_empty() {
            true => self.choose_voters(stay, None, 1),
            false => self.choose_voters(&voting, None, self.voter_count(shard, voting.len())),
        }
    }

    /// Returns true if the learner on `node` can become a voter. A new leader does not know at once who is silent, so
    /// it waits for the node's report instead of returning the votes that [`Self::surviving_voters`] has taken.
    fn can_promote(&self, shard: &Shard, node: NodeId) -> bool {
        let has_reported = self.liveness.hears.is_empty() || self.liveness.hears.contains_key(&node);
        let responds = has_reported && self.liveness.is_reachable(node);
        !self.avoided.contains(&node) && (responds || shard.replicas.len() < META_VOTERS_MAX)
    }

    /// Returns the three voters that remain if two of five are lost. Three of three tolerate another failure, and three
    /// of five do not.
    ///
    /// A commit then needs only two disks. All five therefore keep their votes while a user shard still counts on a lost
    /// node, or if a zone or a region would gain a majority, as it can during the outage of another one.
    fn surviving_voters<'r>(&self, voting: &[&'r Replica]) -> Option<Vec<&'r Replica>> {
        let is_lost = |replica: &Replica| self.fault(replica) == Some(Reason::Repair);
        let survivors: Vec<&Replica> = voting.iter().copied().filter(|replica| !is_lost(replica)).collect();
        let user_shards = self.map.shards().filter(|shard| shard.id != ShardId::META);
        let is_safer = (voting.len(), survivors.len()) == (META_VOTERS_MAX, 3)
            && !user_shards.flat_map(|shard| shard.voters()).any(is_lost)
            && self.majority_domains(&survivors).is_subset(&self.majority_domains(voting));
        is_safer.then_some(survivors)
    }

    /// Returns the region, as `(region, None)`, and the zone that hold a majority of `voters`.
    fn majority_domains(&self, voters: &[&Replica]) -> BTreeSet<(&str, Option<&str>)> {
        let mut domains = Vec::new();
        for node in voters.iter().filter_map(|voter| self.map.node(voter.node)) {
            let Locality { region, zone } = Locality::parse(&node.zone);
            domains.extend([(region, None), (region, Some(zone))]);
        }
        let all = domains.iter().copied();
        all.filter(|domain| 2 * domains.iter().filter(|other| *other == domain).count() > voters.len())
            .collect()
    }
}
