//! # Unsafe recovery: rebuilds a user shard that has lost its quorum from one surviving replica
//!
//! Raft cannot tell which writes a lost majority has acknowledged. Recovery therefore ends the shard's Raft group, and
//! starts a new group with the data of one survivor. An operator must declare the other nodes destroyed. This module has
//! the rules. The meta leader executes them, with one record for each shard in the cluster metadata.
//!
//! | step | effect | after a crash |
//! |---|---|---|
//! | start | One write removes the lost nodes and stores the records. Members now refuse those nodes, and no job runs on the shards. | All or nothing is stored. |
//! | set aside | Every other replica that may exist is closed and durably marked, so the old group has no member left. The leader then chooses the source, and stops if it would lose more than the operator has accepted. | The requests to the nodes are repeated. |
//! | rebuild | The source's node applies its whole log, and copies the newest rows into a sole voter with a new replica ID. | The new replica is marked as set aside until it is complete, and is built again. |
//! | publish | Once the new replica leads, one write puts it into the map, retires the old replicas, and deletes the record. | The next round repeats it. |
//!
//! A shard whose running voters are all marked as damaged is recovered too, because it cannot repair itself. Their gaps
//! are known only once they are set aside, so its first plan usually stops there.
//!
//! Placement then adds replicas. A second plan for the same shard replaces the record, and treats the unpublished replica
//! as one more survivor, because that replica may have accepted writes.
//!
//! The new state ([`restarted_state`]) has no history and no deduplication table. Every reader that depends on the
//! history, such as a watch, a view or the backup log, therefore starts again. A transaction without a record on its
//! primary shard is "unknown" to its client, and its locks are released.
//!
//! Lost nodes that return stop at their first contact with a member. If they reach only each other, they can still form the
//! old quorum. Nothing but the operator's declaration excludes that.
//!
//! ## Invariants and what guards each
//!
//! - A shard that has a quorum with a sound voter, or whose lost nodes respond, is not recovered: guarded by
//!   `cluster::shard_recovery::each_refusal_changes_nothing`.
//! - The new replica runs only after all survivors have stopped, whenever the power fails: guarded by
//!   `cluster::shard_recovery::recovery_survives_a_power_cut_at_each_step`.
//! - A lost node stops although the map still lists its replicas: guarded by
//!   `cluster::shard_recovery::returning_nodes_stop_and_shards_are_recovered_in_turn`.
//! - No timestamp is used again, and no retry is evaluated again: guarded by
//!   `tests::restarted_state_refuses_everything_from_before`.
//! - A range is left empty only if the operator has accepted it: guarded by
//!   `tests::missing_ranges_cover_all_that_the_source_lacks`,
//!   `cluster::shard_recovery::damage_after_the_plan_needs_a_new_plan`,
//!   `cluster::shard_recovery::a_block_that_is_corrupt_in_every_replica_costs_only_its_keys`.
//! - The source is never older than the accepted one: guarded by
//!   `node::meta::controller::shards::recoveries::tests::a_plan_must_not_lose_more_than_the_accepted_one`.
//! - The rows that a survivor holds for the child of a split are deleted only if the operator has accepted it: guarded by
//!   `cluster::shard_recovery::rows_of_a_missed_split_are_not_deleted_silently`.

use std::collections::BTreeSet;

use crate::clock::time::Timestamp;
use crate::data::key::KeyRange;
use crate::id::{NodeId, ReplicaId, ShardId};
use crate::metadata::map::{Replica, Shard, ShardMap};
use crate::shard::dedup::DedupTable;
use crate::shard::evaluate::ShardState;
use crate::version::ClusterVersion;
use crate::wire::{LogId, Member, VoterSet};

/// Maximum number of shards in one request. They start in one write to the cluster metadata.
pub const SHARDS_MAX: usize = 128;
/// Maximum number of lost nodes in one request.
pub const LOST_MAX: usize = 128;
/// Maximum number of missing ranges of one shard. Further ranges are reported as one.
pub const MISSING_MAX: usize = 64;
/// How far the new term and epoch are above the known ones. The lost replicas may have advanced both unobserved.
pub const UNOBSERVED_CHANGES_MAX: u64 = 1000;
/// The lowest version of a recovered shard. Every release must derive the same state from the same source.
const SHARD_RECOVERY_SINCE: ClusterVersion = ClusterVersion(4);

/// Why shards are not recovered. Nothing has changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RecoveryRefusal {
    /// The meta shard cannot record its own recovery.
    #[error("s0 is the meta shard, which cannot be recovered in place")]
    MetaShard,
    /// The shard does not exist.
    #[error("shard {0} does not exist")]
    NoShard(ShardId),
    /// The node does not exist.
    #[error("node {0} does not exist")]
    NoNode(NodeId),
    /// The request exceeds [`SHARDS_MAX`] or [`LOST_MAX`].
    #[error("one recovery can have at most {SHARDS_MAX} shards and {LOST_MAX} lost nodes")]
    TooMany,
    /// No shard was named, and none needs a recovery.
    #[error("every user shard has a quorum without the lost nodes")]
    NothingToRecover,
    /// Removing this node is not necessary for the recovery.
    #[error("{0} has no replica of these shards")]
    Unrelated(NodeId),
    /// A node that was named as lost is alive.
    #[error("{0} responds, so it is not lost")]
    Responds(NodeId),
    /// A node that was not named as lost cannot set its replica aside.
    #[error("{1} has a replica of {0} and does not respond")]
    Silent(ShardId, NodeId),
    /// The shard can still elect a leader.
    #[error("{0} still has a quorum")]
    HasQuorum(ShardId),
    /// It is not known which shard owns the keys.
    #[error("a split or merge of {0} is not finished")]
    Resizing(ShardId),
    /// A survivor cannot be read for another reason than damage.
    #[error("{0} cannot read its replica: {1}")]
    Unreadable(NodeId, String),
    /// More keys are missing, or the source is older, than the operator has accepted.
    #[error("{0} would lose more than the plan showed")]
    LosesMore(ShardId),
}

/// What the new replica's state takes from the cluster instead of from the source.
#[derive(Clone, Debug)]
pub struct Restart {
    /// The shard's keys according to the map. A lagging source may have other bounds.
    pub range: KeyRange,
    /// The new epoch.
    pub epoch: u64,
    /// A timestamp above all that the old replicas have used or promised.
    pub stamp: Timestamp,
    /// The cluster's fence number.
    pub fence: u64,
}

impl RecoveryRefusal {
    /// Returns what an operator can do about the refusal.
    pub fn hint(&self) -> String {
        match self {
            RecoveryRefusal::MetaShard => "nomad recover --help".to_owned(),
            RecoveryRefusal::NoShard(_) => "nomad shard ls".to_owned(),
            RecoveryRefusal::NoNode(_) => "nomad node ls".to_owned(),
            RecoveryRefusal::TooMany => "recover the shards in several commands".to_owned(),
            RecoveryRefusal::Unrelated(node) => format!("omit it from --lost; nomad node remove {node}"),
            RecoveryRefusal::NothingToRecover
            | RecoveryRefusal::Responds(_)
            | RecoveryRefusal::HasQuorum(_) => "nomad doctor".to_owned(),
            RecoveryRefusal::Silent(_, node) => format!("start {node}; if it is destroyed, add it to --lost"),
            RecoveryRefusal::Resizing(shard) => {
                format!("nomad why shard {shard}; if it cannot finish, see nomad recover --help")
            }
            RecoveryRefusal::Unreadable(node, _) => format!("nomad why node {node}"),
            RecoveryRefusal::LosesMore(_) => "run the command again to see the new plan".to_owned(),
        }
    }
}

/// Returns the shard, unless the map shows that it cannot be recovered.
pub fn recoverable(map: &ShardMap, id: ShardId) -> Result<&Shard, RecoveryRefusal> {
    if id == ShardId::META {
        return Err(RecoveryRefusal::MetaShard);
    }
    let shard = map.shard(id).ok_or(RecoveryRefusal::NoShard(id))?;
    // The bounds of a split are final once the map has its child.
    let is_resizing = map.job(id).is_some_and(|job| {
        job.merge.is_some()
            || job.split.as_ref().is_some_and(|split| map.shard(ShardId(split.child)).is_none())
    });
    if is_resizing { Err(RecoveryRefusal::Resizing(id)) } else { Ok(shard) }
}

/// Returns every replica of a shard that may exist, including one that a job is adding.
pub fn possible_replicas(map: &ShardMap, shard: &Shard) -> Vec<Member> {
    let listed = shard.replicas.iter().map(|replica| Member { replica: replica.id.0, node: replica.node.0 });
    let added = map.job(shard.id).and_then(|job| job.add);
    let added = added.filter(|add| shard.replica(ReplicaId(add.replica)).is_none());
    listed.chain(added.map(|add| Member { replica: add.replica, node: add.node })).collect()
}

/// Returns true if each voter set has a majority among the `running` replicas.
pub fn has_quorum(voters: &[VoterSet], running: &BTreeSet<u64>) -> bool {
    let has_majority = |set: &VoterSet| {
        2 * set.replicas.iter().filter(|id| running.contains(*id)).count() > set.replicas.len()
    };
    !voters.is_empty() && voters.iter().all(has_majority)
}

/// Returns the user shards that have no quorum without the `lost` nodes and the `damaged` replicas.
pub fn without_quorum(
    map: &ShardMap,
    lost: &BTreeSet<NodeId>,
    damaged: &BTreeSet<ReplicaId>,
) -> Vec<ShardId> {
    let is_lost = |voter: &&Replica| lost.contains(&voter.node) || damaged.contains(&voter.id);
    let lacks_quorum = |shard: &&Shard| 2 * shard.voters().filter(is_lost).count() >= shard.voters().count();
    map.shards().filter(lacks_quorum).map(|shard| shard.id).filter(|id| *id != ShardId::META).collect()
}

/// Returns ascending ranges that contain all keys of `shard` that a source cannot supply. `held` is the source's range,
/// if it has data, and `unknown` has the ascending ranges that damage hides.
pub fn missing_ranges(shard: &KeyRange, held: Option<&KeyRange>, unknown: &[KeyRange]) -> Vec<KeyRange> {
    let Some(held) = held else { return vec![shard.clone()] };
    let below = KeyRange::new(shard.start.clone(), Some(held.start.clone()));
    let hidden = unknown.iter().map(|range| range.intersection(held));
    let above = held.end.clone().map(|end| KeyRange::new(end, None));
    let all = [below].into_iter().chain(hidden).chain(above).map(|range| range.intersection(shard));
    let mut missing: Vec<KeyRange> = all.filter(|range| !range.is_empty()).collect();
    if missing.len() > MISSING_MAX {
        missing[MISSING_MAX - 1].end = missing[missing.len() - 1].end.clone();
        missing.truncate(MISSING_MAX);
    }
    missing
}

/// Returns true if each missing range lies within an accepted one.
pub fn is_accepted(missing: &[KeyRange], accepted: &[KeyRange]) -> bool {
    missing.iter().all(|range| accepted.iter().any(|known| known.intersection(range) == *range))
}

/// Orders logs by their last entries, as an election does.
pub fn log_position(last: Option<LogId>) -> Option<(u64, u64)> {
    last.map(|last| (last.term, last.index))
}

/// Returns the keys whose rows a replica stores: its own, and those of the child of a split that is not finalized.
pub fn stored_range(state: &ShardState) -> Option<KeyRange> {
    let own = state.range.as_ref()?;
    let highest = state.birth.as_ref().and_then(|split| split.child.range.as_ref()).unwrap_or(own);
    Some(KeyRange::new(own.start.clone(), highest.end.clone()))
}

/// Returns the part of `stored` that splits have taken from `shard`, unless each new owner `has_copy` of its own.
pub fn surplus(
    map: &ShardMap,
    shard: ShardId,
    stored: &KeyRange,
    has_copy: impl Fn(&Shard) -> bool,
) -> Option<KeyRange> {
    let above = KeyRange::new(map.shard(shard)?.range.end.clone()?, None).intersection(stored);
    let lacks_copy = |owner: &Shard| !owner.range.intersection(&above).is_empty() && !has_copy(owner);
    map.shards().any(lacks_copy).then_some(above)
}

/// Returns the state of the new replica. It keeps the locks and the transaction records of `source`.
pub fn restarted_state(mut source: ShardState, restart: Restart) -> ShardState {
    let stamp = restart.stamp.max(source.highest_stamp).max(source.ceiling);
    if let Some(end) = &restart.range.end {
        source.txns.split_off(end);
    }
    source.fence.admit(restart.fence, stamp);
    ShardState {
        range: Some(restart.range),
        epoch: restart.epoch,
        highest_stamp: stamp,
        ceiling: stamp,
        watermark: stamp,
        repeats: DedupTable::from_wire(Vec::new(), stamp),
        birth: None,
        frozen_by: 0,
        attempts_over: source.attempts_over.max(source.frozen_by),
        taking: None,
        version: source.version.max(SHARD_RECOVERY_SINCE),
        ..source
    }
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::data::key::Key;
    use crate::metadata::system::SystemKey;
    use crate::shard::dedup::DedupVerdict;
    use crate::shard::evaluate::TxnStatus;
    use crate::shard::txn::{TxnId, TxnOutcome};
    use crate::wire::{JobRecord, MergeJob, Refusal, ShardRecord, SplitJob};

    fn range(start: &str, end: &str) -> KeyRange {
        let key = |name: &str| Key::from_name(name.as_bytes()).unwrap();
        KeyRange::new(key(start), Some(key(end)))
    }

    #[test]
    fn missing_ranges_cover_all_that_the_source_lacks() {
        let shard = range("c", "m");
        assert_eq!(missing_ranges(&shard, None, &[]), [range("c", "m")]);
        assert_eq!(missing_ranges(&shard, Some(&range("c", "z")), &[range("p", "q")]), []);
        let missing = missing_ranges(&shard, Some(&range("c", "k")), &[range("a", "d"), range("j", "z")]);
        assert_eq!(missing, [range("c", "d"), range("j", "k"), range("k", "m")]);
        assert!(is_accepted(&missing, &missing) && is_accepted(&missing, &[range("c", "m")]));
        assert!(!is_accepted(&missing, &missing[1..]));

        let many: Vec<_> = (100..300).map(|n| range(&format!("d{n}"), &format!("d{n}x"))).collect();
        let bounded = missing_ranges(&shard, Some(&shard), &many);
        assert!(bounded.len() == MISSING_MAX && is_accepted(&many, &bounded), "{bounded:?}");
    }

    #[test]
    fn a_joint_membership_needs_both_majorities() {
        let joint = [VoterSet { replicas: vec![1, 2, 3] }, VoterSet { replicas: vec![1, 2, 4] }];
        assert!(has_quorum(&joint, &BTreeSet::from([1, 2])));
        assert!(!has_quorum(&joint, &BTreeSet::from([1, 3])));
        assert!(!has_quorum(&[], &BTreeSet::from([1])));
    }

    #[test]
    fn undecided_bounds_prevent_a_recovery() {
        let id = ShardId(1);
        let check = |job: JobRecord| {
            let shard =
                ShardRecord { shard: id.0, start: Key::FIRST_USER.to_bytes(), ..ShardRecord::default() };
            let rows = [
                (SystemKey::Shard(id).key(), shard.encode_to_vec(), Timestamp(1)),
                (SystemKey::Job(id).key(), JobRecord { shard: id.0, ..job }.encode_to_vec(), Timestamp(1)),
            ];
            recoverable(&ShardMap::from_rows(rows).unwrap(), id).err()
        };
        let split = Some(Box::new(SplitJob { child: 2, ..SplitJob::default() }));
        let merge = Some(Box::<MergeJob>::default());
        assert_eq!(check(JobRecord { split, ..JobRecord::default() }), Some(RecoveryRefusal::Resizing(id)));
        assert_eq!(check(JobRecord { merge, ..JobRecord::default() }), Some(RecoveryRefusal::Resizing(id)));
        assert_eq!(check(JobRecord::default()), None);
    }

    #[test]
    fn restarted_state_refuses_everything_from_before() {
        let txn = |sequence| TxnId { begin: Timestamp(5), client: 1, sequence };
        let mut source = ShardState { ceiling: Timestamp(90), frozen_by: 7, ..ShardState::new(ShardId(1)) };
        source.txns.end(txn(1), TxnOutcome { committed_at: Some(Timestamp(6)), open: None });
        let restart = Restart { range: range("c", "m"), epoch: 1004, stamp: Timestamp(80), fence: 3 };
        let mut state = restarted_state(source, restart);
        assert_eq!((state.highest_stamp, state.epoch, state.is_frozen()), (Timestamp(90), 1004, false));
        assert!(!state.retains_history_at(Timestamp(89)));
        assert!(!state.fence.admit(2, Timestamp(91)));
        assert_eq!(state.repeats.check(&txn(2).identity()), DedupVerdict::Refused(Refusal::Forgotten));
        assert_eq!(state.txn_status(txn(1)), TxnStatus::Committed(Timestamp(6)));
        assert_eq!(state.txn_status(txn(2)), TxnStatus::Forgotten);
    }
}
