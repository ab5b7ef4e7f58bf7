//! Reconciles a shard's record in the shard map with the shard's own Raft log.
//!
//! The log is the source of truth for the shard's membership, bounds and epoch. The record in the meta shard
//! follows the log, never the reverse.
//!
//! ## Invariants and what guards each
//!
//! - The map follows the shard's own log and never regresses: guarded by
//!   `tests::map_follows_the_log_and_never_regresses`.

use std::collections::BTreeSet;

use crate::data::key::{Key, KeyRange};
use crate::id::ReplicaId;
use crate::wire::{Member, Membership, ReplicaRecord, ReplicaRole, ShardRecord, VoterSet};

/// Returns the target voters of a joint membership, or `None` if the membership is not joint. A coordinator
/// that finds a joint membership completes it, even if there is no job.
pub fn joint(membership: &Membership) -> Option<BTreeSet<ReplicaId>> {
    let last = membership.configs.last().filter(|_| membership.configs.len() > 1);
    last.map(|config| ids(&config.replicas))
}

/// Returns the shard's record after a job that ended with these replicas.
pub fn finished(record: &ShardRecord, replicas: Vec<ReplicaRecord>, epoch: u64) -> ShardRecord {
    ShardRecord { replicas, epoch: epoch.max(record.epoch), ..record.clone() }
}

/// Returns a record that matches the state in the shard's own log: its applied membership, its epoch and, if
/// given, its bounds. Returns `None` if `record` already matches or is newer.
///
/// The epoch increases with every uniform membership and every change of bounds, so a report with a lower
/// epoch is stale. A report with the same epoch may add replicas to the record, but never removes any.
pub fn map_repair(
    record: &ShardRecord,
    membership: &Membership,
    epoch: u64,
    bounds: Option<&KeyRange>,
) -> Option<ShardRecord> {
    if epoch < record.epoch || membership.configs.len() != 1 || voters(membership).is_empty() {
        return None;
    }
    let mut repaired = ShardRecord { epoch, replicas: replicas(membership), ..record.clone() };
    if let Some(KeyRange { start, end }) = bounds {
        repaired.start = start.to_bytes();
        repaired.end = end.as_ref().map(Key::to_bytes).unwrap_or_default();
    }
    let same_bounds = repaired.start == record.start && repaired.end == record.end;
    if epoch == record.epoch && !(dropped(record, &repaired).is_empty() && same_bounds) {
        return None;
    }
    // The order of replicas is irrelevant, so a reordering needs no repair.
    let sorted = |record: &ShardRecord| {
        let mut record = record.clone();
        record.replicas.sort_by_key(|replica| replica.replica);
        record
    };
    (sorted(&repaired) != sorted(record)).then_some(repaired)
}

/// Returns the replicas that are in `before` but not in `after`. They must be retired in the same write that
/// stores `after`.
pub fn dropped(before: &ShardRecord, after: &ShardRecord) -> Vec<ReplicaId> {
    let kept: BTreeSet<u64> = after.replicas.iter().map(|replica| replica.replica).collect();
    let gone = before.replicas.iter().filter(|replica| !kept.contains(&replica.replica));
    gone.map(|replica| ReplicaId(replica.replica)).collect()
}

/// Returns the replica records of a uniform membership.
pub fn replicas(membership: &Membership) -> Vec<ReplicaRecord> {
    let voters = voters(membership);
    let record = |member: &Member| {
        let role = match voters.contains(&ReplicaId(member.replica)) {
            true => ReplicaRole::RoleVoter,
            false => ReplicaRole::RoleLearner,
        };
        ReplicaRecord { replica: member.replica, node: member.node, role: role.into() }
    };
    membership.members.iter().map(record).collect()
}

/// Returns all voters, from both halves of a joint membership.
pub(super) fn voters(membership: &Membership) -> BTreeSet<ReplicaId> {
    let all = membership.configs.iter().flat_map(|VoterSet { replicas }| replicas);
    all.map(|id| ReplicaId(*id)).collect()
}

pub(super) fn ids(numbers: &[u64]) -> BTreeSet<ReplicaId> {
    numbers.iter().copied().map(ReplicaId).collect()
}

#[cfg(test)]
mod tests;
