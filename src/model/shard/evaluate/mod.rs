//! The replicated state machine of a shard: applies log entries, and is the only place where commands are
//! evaluated.
//!
//! Every replica calls [`ShardState::apply`] with the same entries in the same order and must reach the same
//! result. Everything here is therefore a deterministic function of the state, the rows and the entry. The
//! current time is the entry's own timestamp.
//!
//! A log can hold entries of any cluster version, and one replica may replay an entry that another has flushed. The
//! rules of every version therefore stay, each behind a private `_SINCE` constant.
//!
//! ## Invariants and what guards each
//!
//! - Timestamps increase strictly in log order. Bounds and epoch are checked here, not on the node that
//!   received the write: guarded by `tests::stale_out_of_bounds_and_invalid_writes_are_rejected`,
//!   `tests::duplicate_is_detected_before_the_epoch_check`.
//! - The ceiling, the watermark and the epoch never decrease: guarded by
//!   `tests::ceiling_watermark_and_highest_timestamp_never_decrease`.
//! - A rejected write changes nothing except the deduplication table: guarded by
//!   `tests::failed_condition_changes_nothing`,
//!   `tests::ceiling_watermark_and_highest_timestamp_never_decrease`.
//! - Expiry is evaluated at the entry's own timestamp: guarded by
//!   `tests::expiry_is_evaluated_at_the_entry_timestamp`.
//! - A split takes effect only at the epoch it was proposed for, and the rows of the child stay unchanged
//!   until the split is finalized: guarded by `tests::split_transfers_the_upper_range_exactly_once`.
//! - A shard that is frozen for a merge accepts no writes and does not raise its ceiling. The absorbing shard
//!   keeps every guarantee that the absorbed shard gave: guarded by
//!   `model::jobs::job::merge::tests::frozen_shard_rejects_writes`,
//!   `model::jobs::job::merge::tests::takeover_preserves_read_guarantees`.
//! - The shard's version never decreases, and an entry with a lower version changes nothing: guarded by
//!   `tests::shard_version_never_decreases`.
//! - An entry keeps the effect that it had in the release that wrote it: guarded by
//!   `node::store::tests::old_logs::every_starting_position_gives_the_recorded_digest`,
//!   `node::store::tests::old_logs::each_entry_gives_its_recorded_digest`.
//! - An entry with an unsupported version stops the replica: guarded by
//!   `tests::entry_with_unsupported_version_stops_the_replica`.
//! - All replicas reach the same state, regardless of what each has flushed: guarded by
//!   `node::store::tests::versions::digest_does_not_depend_on_flush_timing`,
//!   `cluster::faults::full_power_cut_loses_no_write`.

mod merging;
mod operations;
mod steps;

mod fencing;
mod tiers;

use std::sync::Arc;

use bytes::Bytes;

use super::dedup::{DedupTable, DedupVerdict};
use super::fence::{ShardFence, number_of};
use super::layers::timestamps_of;
use super::tier::TierState;
use super::txn::{TxnId, TxnTable};
use crate::clock::time::Timestamp;
use crate::data::key::{Key, KeyRange};
use crate::data::row::Version;
use crate::id::{NodeId, ReplicaId, ShardId};
use crate::version::{ClusterVersion, SUPPORTED, VersionRange};
use crate::wire::{self, Operation, Outcome, Refusal, Write, outcome};

pub use merging::{MergeIngest, from_row, to_row};
use operations::evaluate_operations;
pub use operations::{check_operations, condition_holds, keys_read_by, reads_of};
pub use steps::{TxnStatus, access_kind, committed_at, part_of};
pub use {operations::EvaluationFailure, tiers::evaluate_unlogged};

/// The newest evaluation rules that this program implements, identified by the highest cluster version that
/// it supports.
pub const RULES: u32 = SUPPORTED.highest.0;
/// The maximum number of operations in one write.
pub const OPERATIONS_MAX: usize = 1024;
/// No version has this timestamp. As a condition, it marks a dry run: the leader first checks that the put has space.
pub const DRY_RUN_STAMP: u64 = u64::MAX - 1;
/// From this version on, an entry without writes can advance the watermark beyond the shard's last write.
const IDLE_WATERMARK_SINCE: ClusterVersion = ClusterVersion(5);

/// The replicated state of a shard, excluding its rows.
#[derive(Clone, Debug, PartialEq)]
pub struct ShardState {
    /// The id of the shard.
    pub shard: ShardId,
    /// The keys that the shard owns. `None` until the genesis entry is applied.
    pub range: Option<KeyRange>,
    /// Increases with every change of bounds or membership. A command carries the epoch that it was routed
    /// with.
    pub epoch: u64,
    /// The timestamp of the latest applied change, or the watermark if that is higher. Every later write must have a
    /// higher timestamp.
    pub highest_stamp: Timestamp,
    /// An upper bound on read timestamps: no read was served above it.
    pub ceiling: Timestamp,
    /// The garbage collection watermark: history at or below this timestamp may be discarded.
    pub watermark: Timestamp,
    /// The deduplication table, which makes retried writes idempotent.
    pub repeats: DedupTable,
    /// The child of a split that is not finalized yet. Until it is, the child's rows remain in this shard's
    /// store, outside its bounds, and the watermark does not advance.
    pub birth: Option<Box<SplitChild>>,
    /// The merge attempt for which this shard is frozen, or 0 if it is not frozen.
    pub frozen_by: u64,
    /// Merge attempts up to and including this number are finished, and their entries have no effect.
    pub attempts_over: u64,
    /// The storage tier.
    pub tier: TierState,
    /// The progress of absorbing the right neighbour during a merge.
    pub taking: Option<Arc<MergeIngest>>,
    /// The cluster version whose rules are used to evaluate entries. It never decreases.
    pub version: ClusterVersion,
    /// The locks and recent outcomes of transactions.
    pub txns: TxnTable,
    /// The number of the newest write rules that the shard has seen.
    pub fence: ShardFence,
    /// A running checksum of the versions that entries have written, for [`crate::jobs::job::verify`]. The store updates
    /// it, and no rule reads it.
    pub write_checksum: u32,
}

/// The child shard of a split that is not finalized yet.
#[derive(Clone, Debug, PartialEq)]
pub struct SplitChild {
    /// The state of the child before its first log entry.
    pub child: ShardState,
    /// The initial membership of the child: one replica on each node that had a replica of the parent.
    pub membership: wire::Membership,
    /// The replica for which all initial members are created as having voted, or 0 if they have not voted.
    pub leader: u64,
}

impl SplitChild {
    /// Returns the child's replica on `node`, if it has one there.
    pub fn replica_on(&self, node: NodeId) -> Option<ReplicaId> {
        let member = self.membership.members.iter().find(|member| member.node == node.0);
        member.map(|member| ReplicaId(member.replica))
    }
}

/// The storage interface through which evaluation reads and writes the rows of a shard.
pub trait Rows {
    /// The error that a failed read returns.
    type Error;

    /// Returns the newest version of `key`, even if it is deleted or expired.
    fn newest(&self, key: &Key) -> Result<Option<Version>, Self::Error>;

    /// Like [`Rows::newest`], for a caller that ignores the bytes of the value. A store may leave them out.
    fn newest_without_value(&self, key: &Key) -> Result<Option<Version>, Self::Error> {
        self.newest(key)
    }

    /// A shortcut for existence checks, which a store can serve from a cache. It may return true only if the newest
    /// version of `key` has a value and does not expire. False is always correct.
    fn exists_permanently(&self, key: &Key) -> Result<bool, Self::Error> {
        let _ = key;
        Ok(false)
    }

    /// Returns the first key in `range` that has a version newer than `since`. `since` must not be below the
    /// watermark.
    fn changed_since(&self, range: &KeyRange, since: Timestamp) -> Result<Option<Key>, Self::Error>;

    /// Adds a version, which must be newer than all other versions of its key.
    fn write(&mut self, key: Key, version: Version);

    /// Like [`Rows::write`], for a version that was committed on another shard. Its timestamp may be lower
    /// than those of other writes that this shard applied before `at`, the timestamp of the current entry.
    fn write_late(&mut self, key: Key, version: Version, at: Timestamp) {
        let _ = at;
        self.write(key, version);
    }

    /// Sets or clears the write lock on `key`. While the lock is set, readers must check the status of the
    /// transaction that holds it.
    fn hold(&mut self, key: &Key, by: Option<LockHolder>) {
        let _ = (key, by);
    }
}

/// The transaction that holds the write lock on a key, with the information that readers need.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockHolder {
    /// The id of the transaction.
    pub id: TxnId,
    /// The primary key of the transaction. The shard that owns this key records the transaction's status.
    pub home: Key,
    /// When the lock was acquired. If the transaction commits, its commit timestamp is higher.
    pub since: Timestamp,
}

/// Why an entry cannot be applied. This error is fatal for the replica.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError<E> {
    /// The entry requires a newer cluster version than this program supports.
    #[error("the log contains an entry for cluster version {found}, which this program does not support")]
    UnknownRules {
        /// The cluster version that the entry requires.
        found: u32,
    },
    /// The entry cannot be decoded.
    #[error("the log contains a malformed entry")]
    Malformed,
    /// Reading from storage failed.
    #[error("cannot read a row")]
    Rows(#[source] E),
}

impl ShardState {
    /// Creates the state of a shard before its first entry.
    pub fn new(shard: ShardId) -> ShardState {
        ShardState {
            shard,
            range: None,
            epoch: 0,
            highest_stamp: Timestamp::ZERO,
            ceiling: Timestamp::ZERO,
            watermark: Timestamp::ZERO,
            repeats: DedupTable::default(),
            birth: None,
            frozen_by: 0,
            attempts_over: 0,
            tier: TierState::default(),
            taking: None,
            version: ClusterVersion::FIRST,
            txns: TxnTable::default(),
            fence: ShardFence::default(),
            write_checksum: 0,
        }
    }

    /// Decodes the state from its stored representation.
    pub fn from_wire(stored: wire::ShardState) -> Result<ShardState, crate::data::key::KeyError> {
        let range = match stored.exists {
            false => None,
            true => {
                let end =
                    Some(stored.end).filter(|end| !end.is_empty()).map(Key::from_internal).transpose()?;
                Some(KeyRange::new(Key::from_internal(stored.start)?, end))
            }
        };
        Ok(ShardState {
            shard: ShardId(stored.shard),
            range,
            epoch: stored.epoch,
            highest_stamp: Timestamp(stored.highest_stamp),
            ceiling: Timestamp(stored.ceiling),
            watermark: Timestamp(stored.watermark),
            repeats: DedupTable::from_wire(stored.clients, Timestamp(stored.forgotten)),
            birth: stored.birth.map(|birth| split_child_from_wire(*birth)).transpose()?.map(Box::new),
            frozen_by: stored.frozen_by,
            attempts_over: stored.attempts_over,
            tier: TierState::from_wire(stored.tier)?,
            taking: stored.taking.map(|taking| MergeIngest::from_wire(*taking)).transpose()?.map(Arc::new),
            version: ClusterVersion::from_wire(stored.version),
            txns: TxnTable::from_wire(stored.transactions)?,
            fence: ShardFence::from_wire(stored.fence),
            write_checksum: stored.write_checksum,
        })
    }

    /// Encodes the state for storage.
    pub fn to_wire(&self) -> wire::ShardState {
        let end = self.range.as_ref().and_then(|range| range.end.as_ref());
        wire::ShardState {
            shard: self.shard.0,
            start: self.range.as_ref().map(|range| range.start.to_bytes()).unwrap_or_default(),
            end: end.map(Key::to_bytes).unwrap_or_default(),
            epoch: self.epoch,
            exists: self.range.is_some(),
            highest_stamp: self.highest_stamp.0,
            ceiling: self.ceiling.0,
            watermark: self.watermark.0,
            forgotten: self.repeats.eviction_watermark().0,
            clients: self.repeats.to_wire(self.version),
            birth: self.birth.as_ref().map(|birth| {
                let (membership, leader) = (Some(birth.membership.clone()), birth.leader);
                Box::new(wire::PendingSplit {
                    child: Some(Box::new(birth.child.to_wire())),
                    membership,
                    leader,
                })
            }),
            frozen_by: self.frozen_by,
            attempts_over: self.attempts_over,
            tier: self.tier.to_wire(),
            taking: self.taking.as_ref().map(|taking| Box::new(taking.to_wire())),
            version: self.version.to_wire(),
            transactions: self.txns.to_wire(),
            fence: self.fence.to_wire(),
            write_checksum: self.write_checksum,
        }
    }

    /// Applies one log entry and returns the outcome of each of its writes, in order.
    pub fn apply<R: Rows>(
        &mut self,
        entry: wire::Entry,
        rows: &mut R,
    ) -> Result<Vec<Outcome>, ApplyError<R::Error>> {
        self.apply_with_versions(SUPPORTED, entry, rows)
    }

    /// Like [`ShardState::apply`], for a program that supports the cluster versions in `supported`.
    pub fn apply_with_versions<R: Rows>(
        &mut self,
        supported: VersionRange,
        entry: wire::Entry,
        rows: &mut R,
    ) -> Result<Vec<Outcome>, ApplyError<R::Error>> {
        let version = ClusterVersion::from_wire(entry.rules);
        if version > supported.highest {
            return Err(ApplyError::UnknownRules { found: entry.rules });
        }
        if version < self.version {
            return Ok(self.reject_outdated(entry.kind));
        }
        self.version = version;
        match entry.kind.ok_or(ApplyError::Malformed)? {
            wire::entry::Kind::Genesis(genesis) => self.apply_genesis(genesis).map(|()| Vec::new()),
            wire::entry::Kind::Batch(batch) => self.apply_batch(batch, rows),
            wire::entry::Kind::Verify(_) => Ok(Vec::new()),
            wire::entry::Kind::Split(split) => self.apply_split(split).map(|()| Vec::new()),
            wire::entry::Kind::Settled(settled) => {
                self.birth.take_if(|birth| birth.child.shard.0 == settled.child);
                Ok(Vec::new())
            }
            wire::entry::Kind::Ingest(ingest) => self.apply_ingest(ingest, rows).map(|()| Vec::new()),
            wire::entry::Kind::Freeze(freeze) => {
                self.apply_freeze(freeze.attempt);
                Ok(Vec::new())
            }
            wire::entry::Kind::SetTier(change) => {
                self.apply_set_tier(change);
                Ok(Vec::new())
            }
            wire::entry::Kind::TakeOver(take) => {
                self.apply_take_over(take.attempt);
                Ok(Vec::new())
            }
            wire::entry::Kind::Forgo(forgo) => {
                self.apply_abort_merge(forgo.attempt);
                Ok(Vec::new())
            }
        }
    }

    /// Increments the epoch after a membership change has completed. Do not call this for a change in
    /// progress.
    pub fn members_changed(&mut self) {
        self.epoch += 1;
    }

    /// Returns whether the rows outside the shard's bounds are no longer needed, either by the child of a
    /// split or by a merge.
    pub fn is_settled(&self) -> bool {
        self.birth.is_none() && self.taking.is_none()
    }

    /// Returns the id of the child of a split that is not finalized yet, or 0 if there is none.
    pub fn split_child_id(&self) -> u64 {
        self.birth.as_ref().map_or(0, |birth| birth.child.shard.0)
    }

    /// Returns the ids of the initial replicas of that child, or an empty list if there is none.
    pub fn split_child_replicas(&self) -> Vec<u64> {
        let members = self.birth.iter().flat_map(|birth| &birth.membership.members);
        members.map(|member| member.replica).collect()
    }

    /// Returns whether the history needed for a read at `at` is still retained.
    pub fn retains_history_at(&self, at: Timestamp) -> bool {
        at >= self.watermark
    }

    fn apply_genesis<E>(&mut self, genesis: wire::Genesis) -> Result<(), ApplyError<E>> {
        if self.range.is_some() {
            return Ok(()); // An interrupted bootstrap proposed the entry twice.
        }
        let key = |bytes: Bytes| Key::from_internal(bytes).map_err(|_| ApplyError::Malformed);
        let end = Some(genesis.end).filter(|end| !end.is_empty()).map(key).transpose()?;
        self.range = Some(KeyRange::new(key(genesis.start)?, end));
        self.highest_stamp = self.highest_stamp.max(Timestamp(genesis.stamp));
        Ok(())
    }

    /// Applies a split. A duplicate or late entry has a stale epoch and is ignored. A split that is not
    /// possible only increments the epoch, which is also the purpose of an entry without a split key.
    fn apply_split<E>(&mut self, split: wire::Split) -> Result<(), ApplyError<E>> {
        let Some(range) = self.range.as_mut().filter(|_| split.epoch == self.epoch) else { return Ok(()) };
        let is_free = self.birth.is_none() && self.taking.is_none() && self.frozen_by == 0;
        let at = Some(split.at).filter(|at| !at.is_empty() && is_free);
        let at = at.map(Key::from_internal).transpose().map_err(|_| ApplyError::Malformed)?;
        if let Some(at) = at.filter(|at| *at > range.start && range.contains(at)) {
            let end = range.end.replace(at.clone());
            self.tier.record_split(&at);
            let child = ShardState {
                shard: ShardId(split.child),
                range: Some(KeyRange::new(at.clone(), end)),
                epoch: split.epoch + 1,
                tier: self.tier.clone(),
                repeats: self.repeats.clone(),
                birth: None,
                taking: None,
                txns: self.txns.split_off(&at),
                ..*self
            };
            let membership = split.membership.unwrap_or_default();
            self.birth = Some(Box::new(SplitChild { child, membership, leader: split.leader }));
        }
        self.epoch += 1;
        Ok(())
    }

    fn apply_batch<R: Rows>(
        &mut self,
        batch: wire::Batch,
        rows: &mut R,
    ) -> Result<Vec<Outcome>, ApplyError<R::Error>> {
        let mut outcomes = Vec::with_capacity(batch.writes.len() + batch.steps.len());
        for (n, write) in batch.writes.into_iter().enumerate() {
            let stamp = Timestamp(batch.stamp).plus(n as u64);
            outcomes.push(self.apply_write(write, stamp, batch.records_deletes, rows)?);
        }
        let mut stamp = Timestamp(batch.stamp).plus(outcomes.len() as u64);
        for step in batch.steps {
            let next = stamp.plus(timestamps_of(std::slice::from_ref(&step)));
            outcomes
                .push(self.apply_step(step, stamp, batch.records_deletes, rows).map_err(ApplyError::Rows)?);
            stamp = next;
        }
        if self.is_frozen() {
            return Ok(outcomes);
        }
        self.ceiling = self.ceiling.max(Timestamp(batch.ceiling));
        // A linking merge has compared this watermark with the history holds of the right shard.
        if self.birth.is_none() && self.linking_attempt().is_none() {
            // Keys expire without a write, so an empty entry counts as a change at its watermark.
            if outcomes.is_empty() && self.version >= IDLE_WATERMARK_SINCE {
                self.highest_stamp = self.highest_stamp.max(Timestamp(batch.watermark.min(batch.stamp)));
            }
            // Cap the watermark at the latest change, so that reads at the current time remain possible.
            self.watermark = self.watermark.max(Timestamp(batch.watermark).min(self.highest_stamp));
        }
        Ok(outcomes)
    }

    fn apply_write<R: Rows>(
        &mut self,
        write: Write,
        stamp: Timestamp,
        records_deletes: bool,
        rows: &mut R,
    ) -> Result<Outcome, ApplyError<R::Error>> {
        if let Some(identity) = &write.identity {
            match self.repeats.check(identity) {
                DedupVerdict::Fresh => {}
                DedupVerdict::Repeat(outcome) => return Ok(outcome),
                DedupVerdict::Refused(reason) => return Ok(self.refusal(reason)),
            }
        }
        let outcome = match self.rejection_reason(&write, stamp) {
            Some(reason) => self.refusal(reason),
            None if !self.fence.admit(number_of(&write.fence), stamp) => self.refusal(Refusal::Fenced),
            None => match self.lock_conflict(&write.operations) {
                Some(locked) => locked,
                None => self
                    .evaluate(&write.operations, stamp, records_deletes, rows)
                    .map_err(ApplyError::Rows)?,
            },
        };
        if matches!(outcome.kind, Some(outcome::Kind::Applied(_))) {
            self.highest_stamp = stamp;
        }
        if let Some(identity) = &write.identity {
            self.repeats.record(identity, stamp, &outcome, self.version);
        }
        Ok(outcome)
    }

    /// Returns the reason to reject a write regardless of the rows' contents, if there is one.
    fn rejection_reason(&self, write: &Write, stamp: Timestamp) -> Option<Refusal> {
        let Some(range) = self.range.as_ref().filter(|_| !self.is_frozen()) else {
            return Some(Refusal::OutOfBounds);
        };
        if write.epoch != 0 && write.epoch != self.epoch {
            return Some(Refusal::WrongEpoch);
        }
        // The client retries after this refusal, and the leader then directs it to the right tier.
        if !self.tier_accepts(&write.operations) {
            return Some(Refusal::StaleStamp);
        }
        if stamp <= self.highest_stamp {
            return Some(Refusal::StaleStamp);
        }
        if check(write).is_err() {
            return Some(Refusal::Invalid);
        }
        let inside = |operation: &Operation| range.contains_stored(&operation.key);
        (!write.operations.iter().all(inside)).then_some(Refusal::OutOfBounds)
    }

    /// Rejects every write of an entry whose version is older than the shard's. The proposer had not learned
    /// of the upgrade yet, so the entry has no effect.
    fn reject_outdated(&self, kind: Option<wire::entry::Kind>) -> Vec<Outcome> {
        let Some(wire::entry::Kind::Batch(batch)) = kind else { return Vec::new() };
        let count = batch.writes.len() + batch.steps.len();
        (0..count).map(|_| self.refusal(Refusal::StaleStamp)).collect()
    }

    /// Builds the outcome of a write that is rejected without being evaluated.
    pub fn refusal(&self, reason: Refusal) -> Outcome {
        let refused = wire::Refused { reason: reason.into(), epoch: self.epoch };
        Outcome { stamp: 0, kind: Some(outcome::Kind::Refused(refused)) }
    }

    fn evaluate<R: Rows>(
        &self,
        operations: &[Operation],
        stamp: Timestamp,
        records_deletes: bool,
        rows: &mut R,
    ) -> Result<Outcome, R::Error> {
        let evaluation = match evaluate_operations(operations, stamp, self.version, records_deletes, rows)? {
            Ok(evaluation) => evaluation,
            Err(failed) => return Ok(failed.outcome(self.epoch)),
        };
        for (key, draft) in evaluation.drafts {
            rows.write(key, draft.version(stamp));
        }
        Ok(applied(stamp, evaluation.results))
    }
}

/// Builds the outcome of operations that were applied.
fn applied(stamp: Timestamp, results: Vec<wire::Result>) -> Outcome {
    let applied = wire::Applied { results, ..Default::default() };
    Outcome { stamp: stamp.0, kind: Some(outcome::Kind::Applied(applied)) }
}

fn split_child_from_wire(stored: wire::PendingSplit) -> Result<SplitChild, crate::data::key::KeyError> {
    let child = ShardState::from_wire(*stored.child.unwrap_or_default())?;
    Ok(SplitChild { child, membership: stored.membership.unwrap_or_default(), leader: stored.leader })
}

/// Why a write is malformed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WriteError {
    /// The write has no operations, or more than [`OPERATIONS_MAX`].
    #[error("a write must have between 1 and {OPERATIONS_MAX} operations")]
    Count,
    /// A key is invalid.
    #[error(transparent)]
    Key(#[from] crate::data::key::KeyError),
    /// Two operations have the same key.
    #[error("a write must not contain the same key twice")]
    KeyTwice,
    /// An operation specifies no change, or is a read, which only transactions allow.
    #[error("an operation does not specify a change")]
    NoChange,
}

/// Validates the structure of a write, without using any state. Called when a write is received and again
/// when it is applied.
pub fn check(write: &Write) -> Result<(), WriteError> {
    if write.operations.is_empty() || write.operations.len() > OPERATIONS_MAX {
        return Err(WriteError::Count);
    }
    // Versions without transaction support decode a `Get` as an operation without a change, and all replicas
    // must reach the same result.
    if write.operations.iter().any(|of| matches!(of.change, Some(wire::operation::Change::Get(_)))) {
        return Err(WriteError::NoChange);
    }
    check_operations(&write.operations)
}

#[cfg(test)]
mod tests;
