//! The storage tier of a shard, which is part of its replicated state.
//!
//! A class only says which tier its shards should be in. Each shard switches at one position in its log:
//!
//! | tier | the log accepts | next tier |
//! |---|---|---|
//! | disk | everything | closing |
//! | closing | deletes, and the resolution of earlier transactions | memory once the shard is empty; otherwise disk |
//! | memory | no writes, because the rows are in a table on the leader | disk, which starts empty |
//!
//! Data is never converted. A shard that entered the memory tier with rows on disk would show them again after its
//! return, so the leader proposes that change only for an empty shard. Every change raises the epoch and names the
//! epoch that it expects, so a late entry has no effect.
//!
//! ## Invariants and what guards each
//!
//! - A shard enters the memory tier only from the closing state and without locks, and then stores no rows: guarded by
//!   `model::shard::evaluate::tests::tiers::tier_changes_follow_the_table`,
//!   `model::shard::evaluate::tests::tiers::each_tier_accepts_only_its_writes`.
//! - Shards of different tiers are never merged: guarded by
//!   `model::shard::evaluate::tests::tiers::merge_needs_equal_tiers`.
//! - Rows from before a change never reappear: guarded by
//!   `cluster::memory_tier::sequences::disk_rows_do_not_survive_the_memory_tier`.

use crate::data::key::{Key, KeyError};
use crate::{reason, wire};

pub use crate::wire::ShardTier;

/// The message that refuses a write to the log of a memory shard. Clients recognize it, so it must never change.
pub const LOGGED_WRITE_REFUSED: &str = reason::LOGGED_WRITE_REFUSED;

/// A shard's tier, and what the table of a memory shard must know about its history.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct TierState {
    /// The tier.
    pub tier: ShardTier,
    /// The epoch with which the shard left the disk tier or entered the memory tier. 0 in the disk tier.
    pub since_epoch: u64,
    /// The number of splits since the shard entered the memory tier.
    pub splits: u64,
    /// The key of the last of these splits.
    pub last_split: Option<Key>,
}

impl TierState {
    /// Returns true if the shard's rows are in a table on its leader.
    pub fn is_memory(&self) -> bool {
        self.tier == ShardTier::Memory
    }

    /// Returns true if the shard is an ordinary one, and is not changing its tier.
    pub fn is_disk(&self) -> bool {
        self.tier == ShardTier::Disk
    }

    /// Returns the key from which rows may be outdated in a table that has seen only `splits` splits. The shard's range
    /// does not show this, because a merge may have returned the keys.
    pub fn lost_since(&self, splits: u64) -> Option<Key> {
        match self.splits.wrapping_sub(splits) {
            0 => None,
            1 => self.last_split.clone(),
            _ => Some(Key::FIRST),
        }
    }

    pub(crate) fn record_split(&mut self, at: &Key) {
        if self.is_memory() {
            (self.splits, self.last_split) = (self.splits + 1, Some(at.clone()));
        }
    }

    pub(crate) fn from_wire(stored: Option<wire::TierState>) -> Result<TierState, KeyError> {
        let stored = stored.unwrap_or_default();
        let (tier, since_epoch, splits) = (stored.tier(), stored.since_epoch, stored.splits);
        let last_split = Some(stored.last_split).filter(|key| !key.is_empty()).map(Key::from_internal);
        Ok(TierState { tier, since_epoch, splits, last_split: last_split.transpose()? })
    }

    pub(crate) fn to_wire(&self) -> Option<wire::TierState> {
        (!self.is_disk()).then(|| wire::TierState {
            tier: self.tier.into(),
            since_epoch: self.since_epoch,
            splits: self.splits,
            last_split: self.last_split.as_ref().map(Key::to_bytes).unwrap_or_default(),
        })
    }
}

/// Returns the message that refuses a feature on a prefix in the memory tier. `what` is a plural, such as "watches".
pub fn unsupported(what: &str, prefix: &[u8]) -> String {
    reason::fill(reason::MEMORY_TIER, &[&what, &prefix.escape_ascii()])
}

/// Returns true if `message` comes from [`unsupported`].
pub fn is_unsupported(message: &str) -> bool {
    reason::fits(reason::MEMORY_TIER, message)
}
