//! Scrubbing rules: which shards to scrub together, what a comparison of digests proves, and when a damaged replica
//! can be set aside.
//!
//! A replica with a corrupt or diverged store still has an intact log, so its vote is as good as any other. It is
//! therefore only *marked* at first, and keeps voting until the shard can spare it.
//!
//! ## Invariants and what guards each
//!
//! - A voter is set aside only while a sound replica leads and the others form a quorum of every voter set: guarded
//!   by `tests::a_voter_is_set_aside_only_if_the_others_form_a_quorum`.
//! - A shard has one voter set aside at a time: guarded by `tests::voters_are_set_aside_one_at_a_time`.
//! - Leadership goes only to a sound voter that is up to date: guarded by
//!   `tests::a_damaged_leader_passes_leadership_to_a_sound_voter`.
//! - One comparison never condemns a replica: guarded by `tests::a_difference_must_be_found_twice`.

use std::collections::{BTreeMap, BTreeSet};

use super::job::verify::Verdict;
use crate::id::{NodeId, ReplicaId};
use crate::metadata::map::Shard;
use crate::schedule::fitness::LAG_MAX;
use crate::wire::{Membership, MigrationCheck, MigrationEnd, MigrationRecord, VoterSet};

/// The state of a replica's data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Condition {
    /// No damage is known.
    Sound,
    /// The voters differ without a majority, so no replica is known to be right or wrong.
    Disputed,
    /// The data is corrupt, or differs from the majority's. The replica still votes.
    Damaged,
    /// The replica has stopped voting, or is about to.
    SetAside,
}

/// The present state of a replica.
#[derive(Clone, Copy, Debug)]
pub struct ObservedReplica {
    /// The state of its data.
    pub condition: Condition,
    /// The last entry that it has applied.
    pub applied_index: u64,
    /// Whether the leader's node reaches its node.
    pub is_reachable: bool,
}

/// The next step toward the repair of a shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Remedy {
    /// Make this replica the leader.
    TransferTo(ReplicaId),
    /// Close this replica, so that placement replaces it.
    SetAside(ReplicaId),
}

/// Returns the next step for a shard with damaged replicas, or `None` if no step is safe now. `membership` is that of
/// `leader`, and `replicas` has those that have just responded.
pub fn remedy(
    leader: ReplicaId,
    membership: &Membership,
    replicas: &BTreeMap<ReplicaId, ObservedReplica>,
) -> Option<Remedy> {
    let leading = replicas.get(&leader)?;
    let follows = |id: ReplicaId| {
        replicas.get(&id).is_some_and(|replica| {
            replica.condition != Condition::SetAside
                && replica.is_reachable
                && replica.applied_index + LAG_MAX >= leading.applied_index
        })
    };
    let all_in = |condition: Condition| {
        replicas.iter().filter(move |(_, replica)| replica.condition == condition).map(|(id, _)| *id)
    };
    match leading.condition {
        Condition::Sound => {}
        Condition::Disputed => return None,
        Condition::Damaged | Condition::SetAside => {
            let voters = &membership.configs.last()?.replicas;
            let heir = all_in(Condition::Sound).find(|id| voters.contains(&id.0) && follows(*id));
            return heir.map(Remedy::TransferTo);
        }
    }
    let is_rebuilding = all_in(Condition::SetAside).any(|id| membership.votes(id.0));
    let has_quorum_without = |voters: &VoterSet, damaged: ReplicaId| {
        let others = voters.replicas.iter().filter(|id| **id != damaged.0 && follows(ReplicaId(**id)));
        2 * others.count() > voters.replicas.len()
    };
    let can_be_spared = |id: &ReplicaId| {
        !membership.votes(id.0)
            || (!is_rebuilding && membership.configs.iter().all(|voters| has_quorum_without(voters, *id)))
    };
    all_in(Condition::Damaged).find(can_be_spared).map(Remedy::SetAside)
}

/// Combines a replica's verdicts from two comparisons. Returns `None` if they prove nothing.
pub fn confirmed(first: Verdict, second: Verdict) -> Option<Verdict> {
    match (first, second) {
        (_, Verdict::Same) | (Verdict::Same, Verdict::Wait | Verdict::Ask) => Some(Verdict::Same),
        (Verdict::Differs, Verdict::Differs) | (Verdict::Split, Verdict::Split) => Some(second),
        _ => None,
    }
}

/// Returns whether `shard`, last scrubbed at `scrubbed_ms`, may hold rows that `moved` has copied without comparing them.
/// Replica IDs increase, so this includes the children of later splits.
pub fn awaits_scrub(shard: &Shard, scrubbed_ms: u64, moved: &MigrationRecord) -> bool {
    let migration = moved.migration.as_ref().filter(|it| it.check() == MigrationCheck::Files);
    let Some(target) = migration.and_then(|migration| migration.target) else { return false };
    moved.end() == MigrationEnd::EndDone
        && scrubbed_ms < moved.ended_at_ms
        && shard.replica_on(NodeId(target.node)).is_some_and(|replica| replica.id.0 >= target.replica)
}

/// Selects shards that share no node, so that each node scrubs one replica at a time. Earlier candidates are preferred.
pub fn disjoint(mut candidates: Vec<&Shard>) -> Vec<&Shard> {
    let mut busy = BTreeSet::new();
    candidates.retain(|shard| {
        let is_free = shard.replicas.iter().all(|replica| !busy.contains(&replica.node));
        if is_free {
            busy.extend(shard.replicas.iter().map(|replica| replica.node));
        }
        is_free
    });
    candidates
}

#[cfg(test)]
mod tests {
    use super::Condition::{Damaged, Disputed, SetAside, Sound};
    use super::*;

    const CURRENT: u64 = 1000;

    /// The replicas 1, 2 and so on.
    fn observe(conditions: &[Condition]) -> BTreeMap<ReplicaId, ObservedReplica> {
        let observed = |&condition| ObservedReplica { condition, applied_index: CURRENT, is_reachable: true };
        (1..).map(ReplicaId).zip(conditions.iter().map(observed)).collect()
    }

    /// Replica 1 leads.
    fn step(configs: &[&[u64]], replicas: &BTreeMap<ReplicaId, ObservedReplica>) -> Option<Remedy> {
        let configs = configs.iter().map(|voters| VoterSet { replicas: voters.to_vec() }).collect();
        remedy(ReplicaId(1), &Membership { configs, ..Membership::default() }, replicas)
    }

    fn aside(id: u64) -> Option<Remedy> {
        Some(Remedy::SetAside(ReplicaId(id)))
    }

    #[test]
    fn a_voter_is_set_aside_only_if_the_others_form_a_quorum() {
        let mut replicas = observe(&[Sound, Damaged, Sound]);
        assert_eq!(step(&[&[1, 2, 3]], &replicas), aside(2));
        assert_eq!(step(&[&[1, 2]], &replicas), None, "two voters need each other");
        assert_eq!(step(&[&[1, 2, 3], &[1, 2, 4]], &replicas), None, "the new voter is missing");
        assert_eq!(step(&[&[1]], &replicas), aside(2), "no quorum needs a learner");
        let sound = replicas[&ReplicaId(3)];
        for unfit in [
            ObservedReplica { is_reachable: false, ..sound },
            ObservedReplica { applied_index: CURRENT - LAG_MAX - 1, ..sound },
        ] {
            replicas.insert(ReplicaId(3), unfit);
            assert_eq!(step(&[&[1, 2, 3]], &replicas), None, "{unfit:?}");
        }
        assert_eq!(step(&[&[1, 2, 3]], &observe(&[Disputed, Damaged, Disputed])), None);
    }

    #[test]
    fn voters_are_set_aside_one_at_a_time() {
        assert_eq!(step(&[&[1, 2, 3]], &observe(&[Sound, Damaged, Damaged])), aside(2));
        assert_eq!(step(&[&[1, 2, 3]], &observe(&[Sound, SetAside, Damaged])), None);
        let five = observe(&[Sound, SetAside, Damaged, Sound, Sound]);
        assert_eq!(step(&[&[1, 2, 3, 4, 5]], &five), None);
        assert_eq!(step(&[&[1, 3, 4]], &five), aside(3), "replica 4 has replaced replica 2");
    }

    #[test]
    fn a_damaged_leader_passes_leadership_to_a_sound_voter() {
        let mut replicas = observe(&[Damaged, Damaged, Sound]);
        assert_eq!(step(&[&[1, 2, 3]], &replicas), Some(Remedy::TransferTo(ReplicaId(3))));
        assert_eq!(step(&[&[1, 2]], &replicas), None, "the sound replica is a learner");
        replicas.get_mut(&ReplicaId(3)).unwrap().applied_index = 0;
        assert_eq!(step(&[&[1, 2, 3]], &replicas), None);
    }

    #[test]
    fn a_difference_must_be_found_twice() {
        use Verdict::{Ask, Differs, Same, Split};
        for found in [Differs, Split] {
            assert_eq!(confirmed(found, found), Some(found));
            assert_eq!(confirmed(found, Same), Some(Same));
            assert_eq!([confirmed(Same, found), confirmed(Ask, found), confirmed(found, Ask)], [None; 3]);
        }
        assert_eq!((confirmed(Same, Ask), confirmed(Ask, Ask)), (Some(Same), None));
    }
}
