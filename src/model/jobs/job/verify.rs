//! Replica consistency check: compares digests to determine whether replicas hold the same data.
//!
//! A verification entry in the shard's log starts the check. Each replica that applies the entry computes a
//! digest of its data at that point, so all digests describe the same state, regardless of what each replica
//! has flushed. Replicas send their digests asynchronously in their reports. Some never do, because they
//! received a snapshot from beyond the entry or have restarted since. [`compare_digests`] evaluates the
//! reports.
//!
//! Guarantees: the new replica passes only if it and a majority of the voters computed the same digest at the
//! same entry. This module does not compute digests.
//!
//! ## Invariants and what guards each
//!
//! - Only digests for the requested entry count: guarded by
//!   `tests::only_digests_for_the_requested_entry_count`.
//! - A voter that differs from the majority does not affect the result: guarded by
//!   `tests::majority_of_voters_decides`.
//! - The check waits while a replica is still computing its digest, and is repeated if too few replicas can
//!   respond: guarded by `tests::verification_is_repeated_when_too_few_can_respond`.

use std::collections::{BTreeMap, BTreeSet};

use crate::id::ReplicaId;
use crate::version::ClusterVersion;

/// From this version on, a shard keeps a write checksum, and a verification entry can have a narrower scope.
pub const PARTIAL_DIGESTS_SINCE: ClusterVersion = ClusterVersion(6);

/// A digest of all data in a shard.
pub type Digest = [u8; 32];

/// A replica's verification state. All fields describe the same moment.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct DigestReport {
    /// The last log index that the replica had applied.
    pub applied_index: u64,
    /// The index of the last verification entry that the replica applied, or 0 if it has applied none since
    /// it started.
    pub asked_index: u64,
    /// The digest for that entry, once it is computed.
    pub digest: Option<Digest>,
}

/// The result of comparing digests.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// The new replica has the same data as a majority of the voters.
    Same,
    /// A majority of the voters agree, and the new replica differs from them.
    Differs,
    /// All voters have responded, and no majority of them agree.
    Split,
    /// A replica is still computing its digest.
    Wait,
    /// Another verification entry is needed, because none was proposed or too few replicas can respond.
    Ask,
}

/// The state of one replica's digest for the requested entry.
enum DigestState {
    Ready(Digest),
    Pending,
    /// The replica skipped the entry, or has lost its digest.
    Lost,
}

/// Compares the digests for the entry at `asked_index`, the last verification entry that the shard's leader
/// applied. An entry at or before `joined_index`, where the new replica joined, is too old to count.
pub fn compare_digests(
    asked_index: u64,
    joined_index: u64,
    voters: &BTreeSet<ReplicaId>,
    new_replica: ReplicaId,
    reports: &BTreeMap<ReplicaId, DigestReport>,
) -> Verdict {
    if asked_index <= joined_index {
        return Verdict::Ask;
    }
    let digest_state = |id: &ReplicaId| {
        reports.get(id).map_or(DigestState::Pending, |report| report.digest_state(asked_index))
    };
    let majority = voters.len() / 2 + 1;
    let mut digest_counts: BTreeMap<Digest, usize> = BTreeMap::new();
    let mut working = 0;
    for voter in voters {
        match digest_state(voter) {
            DigestState::Ready(digest) => *digest_counts.entry(digest).or_default() += 1,
            DigestState::Pending => working += 1,
            DigestState::Lost => {}
        }
    }
    let answered: usize = digest_counts.values().sum();
    let agreed = digest_counts.iter().find_map(|(digest, count)| (*count >= majority).then_some(*digest));
    match (agreed, digest_state(&new_replica)) {
        (_, DigestState::Lost) => Verdict::Ask,
        (Some(agreed), DigestState::Ready(own)) if agreed == own => Verdict::Same,
        (Some(_), DigestState::Ready(_)) => Verdict::Differs,
        (Some(_), DigestState::Pending) => Verdict::Wait,
        (None, _) if answered == voters.len() => Verdict::Split,
        (None, _) if answered + working < majority => Verdict::Ask,
        (None, _) if working > 0 => Verdict::Wait,
        // The responses that arrived have no majority, and the other replicas have lost their digests.
        (None, _) => Verdict::Ask,
    }
}

impl DigestReport {
    /// Stands for a replica whose digest no verdict waits for.
    pub const LOST: DigestReport = DigestReport { applied_index: u64::MAX, asked_index: 0, digest: None };

    fn digest_state(&self, asked_index: u64) -> DigestState {
        match self.digest {
            Some(digest) if self.asked_index == asked_index => DigestState::Ready(digest),
            None if self.asked_index == asked_index => DigestState::Pending,
            _ if self.applied_index < asked_index => DigestState::Pending,
            _ => DigestState::Lost,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ASKED: u64 = 50;
    const NEW: ReplicaId = ReplicaId(4);

    fn reported(content: u8) -> DigestReport {
        DigestReport { applied_index: 60, asked_index: ASKED, digest: Some([content; 32]) }
    }

    fn working() -> DigestReport {
        DigestReport { applied_index: 60, asked_index: ASKED, digest: None }
    }

    fn behind() -> DigestReport {
        DigestReport { applied_index: ASKED - 1, asked_index: 7, digest: Some([1; 32]) }
    }

    fn lost() -> DigestReport {
        DigestReport { applied_index: ASKED, asked_index: 0, digest: None }
    }

    fn verdict(voters: &[DigestReport], new_replica: DigestReport) -> Verdict {
        let ids: BTreeSet<ReplicaId> = (1..=voters.len() as u64).map(ReplicaId).collect();
        let mut reports: BTreeMap<_, _> = ids.iter().copied().zip(voters.iter().copied()).collect();
        reports.insert(NEW, new_replica);
        compare_digests(ASKED, 10, &ids, NEW, &reports)
    }

    #[test]
    fn only_digests_for_the_requested_entry_count() {
        let ids = BTreeSet::from([ReplicaId(1)]);
        let reports = BTreeMap::from([(ReplicaId(1), reported(1)), (NEW, reported(1))]);
        assert_eq!(compare_digests(ASKED, ASKED - 1, &ids, NEW, &reports), Verdict::Same);
        assert_eq!(
            compare_digests(ASKED, ASKED, &ids, NEW, &reports),
            Verdict::Ask,
            "the replica joined after the verification entry"
        );
        assert_eq!(compare_digests(0, 0, &ids, NEW, &reports), Verdict::Ask, "no verification was requested");
        assert_eq!(
            compare_digests(ASKED + 11, 10, &ids, NEW, &reports),
            Verdict::Wait,
            "no replica has reached the entry"
        );
        assert_eq!(
            compare_digests(ASKED + 5, 10, &ids, NEW, &reports),
            Verdict::Ask,
            "both replicas skipped the entry"
        );
        assert_eq!(
            compare_digests(ASKED, 10, &ids, NEW, &BTreeMap::new()),
            Verdict::Wait,
            "no replica has reported"
        );
    }

    #[test]
    fn majority_of_voters_decides() {
        assert_eq!(verdict(&[reported(1), reported(1), reported(1)], reported(1)), Verdict::Same);
        assert_eq!(verdict(&[reported(1), reported(1), reported(9)], reported(1)), Verdict::Same);
        assert_eq!(verdict(&[reported(1), reported(1), reported(9)], reported(9)), Verdict::Differs);
        assert_eq!(verdict(&[reported(1), reported(1), lost()], reported(2)), Verdict::Differs);
        assert_eq!(
            verdict(&[reported(1), reported(1), working()], reported(1)),
            Verdict::Same,
            "a majority is enough"
        );
        assert_eq!(verdict(&[reported(1), reported(2), reported(3)], reported(1)), Verdict::Split);
        assert_eq!(verdict(&[reported(1)], reported(1)), Verdict::Same);
        assert_eq!(verdict(&[reported(1)], reported(2)), Verdict::Differs);
    }

    #[test]
    fn verification_is_repeated_when_too_few_can_respond() {
        assert_eq!(verdict(&[reported(1), reported(1), reported(1)], working()), Verdict::Wait);
        assert_eq!(verdict(&[reported(1), reported(1), reported(1)], behind()), Verdict::Wait);
        assert_eq!(verdict(&[reported(1), reported(1), reported(1)], lost()), Verdict::Ask);
        assert_eq!(verdict(&[reported(1), working(), lost()], reported(1)), Verdict::Wait);
        assert_eq!(verdict(&[reported(1), behind(), behind()], reported(1)), Verdict::Wait);
        assert_eq!(verdict(&[reported(1), lost(), lost()], reported(1)), Verdict::Ask);
        assert_eq!(
            verdict(&[reported(1), reported(2), lost()], reported(1)),
            Verdict::Ask,
            "two different digests are inconclusive"
        );
        assert_eq!(
            verdict(&[working(), lost(), lost()], reported(1)),
            Verdict::Ask,
            "one voter is not a majority"
        );
    }
}
