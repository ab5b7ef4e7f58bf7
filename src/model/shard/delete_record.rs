//! Tombstones for absent keys, so that an undo or a restore finds every acknowledged delete in the MVCC history.
//!
//! Deleting an absent key normally writes nothing. But a key can be absent only because of a flush or a recovery, and a
//! client that ends a session then must not see it return. While a job or a history cut holds the history of a shard, its
//! leader therefore sets [`crate::wire::Batch::records_deletes`], and such a delete writes a *delete record*. It is a
//! tombstone of the kind [`RowKind::Page`], which change feeds skip, and it is garbage-collected like any other.
//!
//! An undo gives old values new timestamps. In the keys of a history cut, it also deletes the [`revert_marker`] of each
//! key in the same transaction. That record tells the restore which versions of the key cancel each other.

use crate::clock::time::Timestamp;
use crate::data::key::Key;
use crate::data::row::{RowKind, Version};
use crate::version::ClusterVersion;

/// From this version on, shards write delete records, and history cuts hold them for their restores.
pub const DELETE_RECORDS_SINCE: ClusterVersion = ClusterVersion(6);

/// No collection has a page with this number ([`Key::pages`]).
const MARKER_PAGE: u64 = u64::MAX;
/// A key with more versions than this counts as changed.
const VERSIONS_MAX: usize = 64;

/// Whether a version of a key that is not a page is a delete record.
pub fn is_delete_record(version: &Version) -> bool {
    version.value.is_none() && version.kind == RowKind::Page
}

/// Returns the key that an undo deletes when it resets `key` to its state before `reverted`.
pub fn revert_marker(key: &Key, reverted: Timestamp) -> Key {
    key.page(reverted.0, MARKER_PAGE)
}

/// The inverse of [`revert_marker`].
pub fn parse_revert_marker(marker: &Key) -> Option<(Key, Timestamp)> {
    let (key, reverted) = marker.owner_of_page().filter(|_| marker.page_number() == Some(MARKER_PAGE))?;
    Some((key, Timestamp(reverted)))
}

/// The writes and deletes of one key since a history cut, without those that were undone.
#[derive(Clone, Debug, Default)]
pub struct KeyWrites {
    stamps: Vec<Timestamp>,
    has_more: bool,
    /// The timestamp of the newest undo, or zero.
    pub undone_at: Timestamp,
}

impl KeyWrites {
    /// Adds a version. All versions must precede the first call of [`KeyWrites::revert`], as they do in a scan.
    pub fn add(&mut self, stamp: Timestamp) {
        match self.stamps.len() < VERSIONS_MAX {
            true => self.stamps.push(stamp),
            false => self.has_more = true,
        }
    }

    /// Applies the marker that an undo has written at `undone_at`.
    pub fn revert(&mut self, reverted: Timestamp, undone_at: Timestamp) {
        self.stamps.retain(|stamp| !(reverted..=undone_at).contains(stamp));
        self.undone_at = self.undone_at.max(undone_at);
    }

    /// Whether a version after `time` is still in effect.
    pub fn has_any_after(&self, time: Timestamp) -> bool {
        self.has_more || self.stamps.last().is_some_and(|stamp| *stamp > time)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_undo_cancels_only_the_versions_since_its_job() {
        let is_changed = |stamps: &[u64], reverts: &[(u64, u64)]| {
            let mut writes = KeyWrites::default();
            stamps.iter().for_each(|stamp| writes.add(Timestamp(*stamp)));
            reverts.iter().for_each(|(reverted, at)| writes.revert(Timestamp(*reverted), Timestamp(*at)));
            writes.has_any_after(Timestamp::ZERO)
        };
        assert!(!is_changed(&[2, 3], &[(2, 3)]) && !is_changed(&[2, 3, 4, 5], &[(2, 5), (3, 4)]));
        assert!(is_changed(&[1, 2, 3], &[(2, 3)]) && is_changed(&[2, 3, 4], &[(2, 3)]));
        assert!(is_changed(&Vec::from_iter(1..=100), &[(1, 99)]));
    }
}
