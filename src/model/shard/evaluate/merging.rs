//! Applies the log entries of a shard merge to the two shards. [`crate::jobs::job::merge`] describes the protocol.
//!
//! Each entry carries an attempt number. An entry of a finished attempt has no effect, so late entries are
//! harmless. Duplicate entries are harmless too.

use std::sync::Arc;

use bytes::Bytes;

use super::{ApplyError, Rows, ShardState};
use crate::clock::time::Timestamp;
use crate::data::key::Key;
use crate::data::row::{RowKind, Version};
use crate::version::ClusterVersion;
use crate::wire;

/// The data ingested so far from a shard that is being absorbed. Its rows are in this shard's store, outside
/// its bounds.
#[derive(Clone, Debug, PartialEq)]
pub struct MergeIngest {
    /// The number of the merge attempt.
    pub attempt: u64,
    /// The last key that was ingested.
    pub after: Bytes,
    /// The replicated state of the absorbed shard. Set once all its rows have been ingested.
    pub rest: Option<ShardState>,
}

impl MergeIngest {
    pub(super) fn from_wire(stored: wire::IncomingMerge) -> Result<MergeIngest, crate::data::key::KeyError> {
        let rest = stored.rest.map(|rest| ShardState::from_wire(*rest)).transpose()?;
        Ok(MergeIngest { attempt: stored.attempt, after: stored.after, rest })
    }

    pub(super) fn to_wire(&self) -> wire::IncomingMerge {
        let rest = self.rest.as_ref().map(|rest| Box::new(rest.to_wire()));
        wire::IncomingMerge { attempt: self.attempt, after: self.after.clone(), rest }
    }
}

impl ShardState {
    /// Returns whether the shard is frozen for a merge. A frozen shard accepts no writes and does not raise
    /// its read ceiling.
    pub fn is_frozen(&self) -> bool {
        self.frozen_by != 0
    }

    /// The merge attempt in progress, if its rows arrive as linked files instead of log entries.
    pub fn linking_attempt(&self) -> Option<u64> {
        let taking = self.taking.as_ref().filter(|taking| !taking.after.is_empty())?;
        (taking.after == self.range.as_ref()?.start.as_bytes()).then_some(taking.attempt)
    }

    pub(super) fn apply_freeze(&mut self, attempt: u64) {
        if attempt > self.attempts_over && self.range.is_some() {
            self.frozen_by = attempt;
        }
    }

    pub(super) fn apply_abort_merge(&mut self, attempt: u64) {
        self.attempts_over = self.attempts_over.max(attempt);
        if self.frozen_by <= attempt {
            self.frozen_by = 0;
        }
        self.taking.take_if(|taking| taking.attempt <= attempt);
    }

    /// Ingests a chunk of rows if it directly follows the rows ingested so far.
    pub(super) fn apply_ingest<R: Rows>(
        &mut self,
        ingest: wire::Ingest,
        rows: &mut R,
    ) -> Result<(), ApplyError<R::Error>> {
        let follows = match &self.taking {
            None => ingest.after.is_empty(),
            Some(taking) => {
                (taking.attempt, &taking.after) == (ingest.attempt, &ingest.after) && taking.rest.is_none()
            }
        };
        // Rows from a newer version than the entry's would be interpreted under the wrong rules.
        let is_later = ClusterVersion::from_wire(ingest.version) > self.version;
        // Neither shard can change its tier from now on. Without its last chunk, the merge times out.
        let is_other_tier = ingest.rest.as_ref().is_some_and(|rest| {
            let tier = rest.tier.as_ref().map(wire::TierState::tier).unwrap_or_default();
            tier != self.tier.tier || tier == wire::ShardTier::Closing
        });
        if ingest.attempt <= self.attempts_over || !follows || is_later || is_other_tier {
            return Ok(());
        }
        let mut after = ingest.after;
        for row in ingest.rows {
            let key = Key::from_internal(row.key).map_err(|_| ApplyError::Malformed)?;
            after = key.to_bytes();
            for version in row.versions {
                rows.write(key.clone(), from_row(version));
            }
        }
        let rest = ingest.rest.map(ShardState::from_wire).transpose();
        let rest = rest.map_err(|_| ApplyError::Malformed)?;
        self.taking = Some(Arc::new(MergeIngest { attempt: ingest.attempt, after, rest }));
        Ok(())
    }

    /// Completes a merge: extends this shard's range to cover the ingested keys.
    pub(super) fn apply_take_over(&mut self, attempt: u64) {
        let is_due = attempt > self.attempts_over;
        let taking =
            self.taking.take_if(|taking| is_due && taking.attempt == attempt && taking.rest.is_some());
        let Some(taken) = taking else { return };
        let rest = taken.rest.as_ref().expect("`rest` was checked above");
        let (Some(range), Some(absorbed)) = (&mut self.range, &rest.range) else { return };
        assert_eq!(range.end.as_ref(), Some(&absorbed.start), "only adjacent shards can be merged");
        assert!(rest.version <= self.version, "the shard's version was raised before any rows were ingested");
        range.end = absorbed.end.clone();
        self.attempts_over = attempt;
        self.epoch = self.epoch.max(rest.epoch) + 1;
        self.ceiling = self.ceiling.max(rest.ceiling);
        // Reject timestamps at or below the absorbed shard's ceiling, so that the reads it served stay valid
        // under any leader of this shard.
        self.highest_stamp = self.highest_stamp.max(rest.highest_stamp).max(rest.ceiling);
        self.watermark = self.watermark.max(rest.watermark);
        self.fence.absorb(rest.fence, self.highest_stamp);
        self.repeats.merge(&rest.repeats, self.version);
        self.txns.absorb(rest.txns.clone());
    }
}

/// Converts a row version to its wire representation.
pub fn to_row(version: &Version) -> wire::RowVersion {
    wire::RowVersion {
        stamp: version.stamp.0,
        expires_at: version.expires_at.map_or(0, |at| at.0),
        value: version.value.clone().unwrap_or_default(),
        deleted: version.value.is_none(),
        kind: version.kind.number(),
    }
}

/// Converts a row version from its wire representation.
pub fn from_row(row: wire::RowVersion) -> Version {
    Version {
        stamp: Timestamp(row.stamp),
        expires_at: (row.expires_at != 0).then_some(Timestamp(row.expires_at)),
        value: (!row.deleted).then_some(row.value),
        kind: RowKind::from_number(row.kind),
    }
}
