//! Applies tier changes, and restricts the writes of a shard that is not in the disk tier. [`crate::shard::tier`] describes
//! the protocol.

use std::convert::Infallible;

use super::operations::{EvaluationFailure, evaluate_operations};
use super::{Rows, ShardState};
use crate::clock::time::Timestamp;
use crate::data::key::{Key, KeyRange};
use crate::data::row::Version;
use crate::shard::tier::{ShardTier, TierState};
use crate::version::{ClusterVersion, SUPPORTED};
use crate::wire::{self, Operation, operation};

/// An entry of a lower version changes no tier.
const TIERS_SINCE: ClusterVersion = ClusterVersion(3);

impl ShardState {
    pub(super) fn apply_set_tier(&mut self, change: wire::SetTier) {
        let is_allowed = match (self.tier.tier, change.tier()) {
            (ShardTier::Disk, ShardTier::Closing)
            | (ShardTier::Closing | ShardTier::Memory, ShardTier::Disk) => true,
            (ShardTier::Closing, ShardTier::Memory) => self.txns.is_idle(),
            _ => false,
        };
        let is_free = self.range.is_some() && self.is_settled() && !self.is_frozen();
        if is_allowed && is_free && change.epoch == self.epoch && self.version >= TIERS_SINCE {
            self.epoch += 1;
            self.tier = match change.tier() {
                ShardTier::Disk => TierState::default(),
                tier => TierState { tier, since_epoch: self.epoch, ..TierState::default() },
            };
        }
    }

    /// Returns true if the shard's tier allows a write with these operations in its log.
    pub(super) fn tier_accepts(&self, operations: &[Operation]) -> bool {
        let is_delete =
            |operation: &Operation| matches!(operation.change, Some(operation::Change::Delete(_)));
        match self.tier.tier {
            ShardTier::Disk => true,
            ShardTier::Closing => operations.iter().all(is_delete),
            ShardTier::Memory => false,
        }
    }
}

/// The one row that an operation of the memory tier can read.
struct SingleRow<F>(F);

impl<F: Fn() -> Option<Version>> Rows for SingleRow<F> {
    type Error = Infallible;

    fn newest(&self, _: &Key) -> Result<Option<Version>, Infallible> {
        Ok(self.0())
    }

    fn changed_since(&self, _: &KeyRange, _: Timestamp) -> Result<Option<Key>, Infallible> {
        unreachable!("only transactions validate ranges")
    }

    fn write(&mut self, _: Key, _: Version) {
        unreachable!("evaluation returns its writes")
    }
}

/// Evaluates one valid operation outside the log. `current` returns the key's version, and is called only if the
/// operation depends on it. Returns the result, and the new version if the operation writes one.
pub fn evaluate_unlogged(
    operation: &Operation,
    stamp: Timestamp,
    current: impl Fn() -> Option<Version>,
) -> Result<(wire::Result, Option<Version>), EvaluationFailure> {
    let operations = std::slice::from_ref(operation);
    let Ok(evaluation) =
        evaluate_operations(operations, stamp, SUPPORTED.highest, false, &SingleRow(current));
    let mut evaluation = evaluation?;
    let written = evaluation.drafts.pop().map(|(_, draft)| draft.version(stamp));
    Ok((evaluation.results.swap_remove(0), written))
}
