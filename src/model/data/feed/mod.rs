//! # Change feeds (change data capture): every change in a key range, exactly once, in timestamp order
//!
//! A subscriber specifies keys and a timestamp, and receives every later change to those keys: puts, deletes
//! and TTL expirations. All changes of one write or one transaction have the same timestamp and are delivered
//! together. Servers keep no subscriber state. Each request carries the last delivered timestamp, so any node
//! can resume the feed after a split, a migration or a crash.
//!
//! ## Resolved timestamps
//!
//! A timestamp is *resolved* on a shard once nothing more can be written at or below it and all such writes
//! have been applied. A shard delivers changes up to its resolved timestamp. Timestamps increase in log
//! order, so the resolved timestamp is the highest applied timestamp, with one exception: a transaction that
//! has locked a key can still write it at any timestamp above that of the lock, so no higher timestamp is
//! resolved for that key.
//!
//! An idle shard does not advance its resolved timestamp by itself. When asked to resolve T, its leader takes
//! the same steps as before a read at T: it advances its clock past T, commits a timestamp ceiling that binds
//! the next leader, and asks the primary shards of conflicting locks for the status of their transactions at
//! T.
//!
//! ## Multiple shards
//!
//! Each shard returns its own changes in order. The subscriber merges them into a single order
//! ([`ChangeMerger`]) and delivers a change once every shard has resolved its timestamp. Lagging shards are
//! asked to resolve that timestamp only while a change is waiting, so an idle feed causes no such requests.
//!
//! After a split, a merge or a migration, the subscriber partitions its requests again, starting from the
//! last delivered timestamp. It discards the buffered changes above that timestamp, and the shards return
//! them again.
//!
//! ## Expirations
//!
//! Nothing is written when a key expires, so expirations are derived from the MVCC versions. A version that
//! expires at T, and has not been replaced by then, is a change at T ([`changes_of`]).
//!
//! ## Invariants and what guards each
//!
//! - A shard's feed matches a scan of all its versions, regardless of flushes and pagination: guarded by
//!   `node::store::tests::feeds::change_feed_matches_the_model`.
//! - Every change is delivered once and in order, and changes with the same timestamp are delivered together:
//!   guarded by `tests::parts_merge_into_one_ordered_feed`,
//!   `cluster::feed::changes_are_delivered_once_and_in_order_despite_faults`.

mod merger;
mod versions;

#[cfg(test)]
mod tests;

pub use merger::{ChangeMerger, ChangeSet};
pub use versions::{VersionPage, VersionPageBuilder, VersionQuery, version_bytes};

use std::collections::BTreeMap;

use bytes::Bytes;

use super::key::Key;
use super::row::{RowKind, Version};
use crate::clock::time::Timestamp;

/// Approximate memory that a change uses in addition to its key and value.
const CHANGE_OVERHEAD_BYTES: usize = 64;

/// A change to one key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change {
    /// The key that changed.
    pub key: Key,
    /// The timestamp of the change.
    pub stamp: Timestamp,
    /// The kind of change.
    pub kind: ChangeKind,
}

/// The kind of a change to a key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ChangeKind {
    /// The key was set to a value.
    Put {
        /// The new value.
        value: Bytes,
        /// When the value expires, in milliseconds since the Unix epoch; `None` if it has no TTL.
        expires_at_ms: Option<u64>,
    },
    /// The key holds a collection, and the collection changed.
    Collection,
    /// The key was deleted.
    Deleted,
    /// The key's TTL expired.
    Expired,
}

/// One page of the changes after a timestamp.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChangePage {
    /// The changes, sorted by timestamp and then by key.
    pub changes: Vec<Change>,
    /// The resolved timestamp: the page contains every change up to and including it.
    pub settled: Timestamp,
}

impl Change {
    /// Returns the change that writing `version` made to `key`.
    #[doc(hidden)]
    pub fn of(key: &Key, version: &Version) -> Change {
        let kind = match &version.value {
            None => ChangeKind::Deleted,
            Some(_) if version.kind == RowKind::Collection => ChangeKind::Collection,
            Some(value) => {
                ChangeKind::Put { value: value.clone(), expires_at_ms: version.expires_at.map(Timestamp::ms) }
            }
        };
        Change { key: key.clone(), stamp: version.stamp, kind }
    }

    /// Returns the change that reports the expiration of `key` at `stamp`.
    pub fn expired(key: &Key, stamp: Timestamp) -> Change {
        Change { key: key.clone(), stamp, kind: ChangeKind::Expired }
    }

    /// Returns the approximate memory that the change uses, in bytes.
    pub fn bytes(&self) -> usize {
        let value_bytes = match &self.kind {
            ChangeKind::Put { value, .. } => value.len(),
            ChangeKind::Collection | ChangeKind::Deleted | ChangeKind::Expired => 0,
        };
        CHANGE_OVERHEAD_BYTES + self.key.as_bytes().len() + value_bytes
    }
}

/// Calls `emit` for each change to `key` with a timestamp above `after` and at most `upto`. `versions` lists
/// the key's versions, newest first. Each comes with the timestamp at which it was replaced, if that does not
/// follow from the preceding version.
pub fn changes_of<'a>(
    key: &Key,
    versions: impl Iterator<Item = (&'a Version, Timestamp)>,
    (after, upto): (Timestamp, Timestamp),
    mut emit: impl FnMut(Change),
) {
    let is_in_range = |stamp: Timestamp| stamp > after && stamp <= upto;
    let mut next = Timestamp::MAX;
    for (version, replaced_at) in versions {
        if version.kind == RowKind::Page {
            continue; // Neither the pages of a collection nor delete records are changes.
        }
        let ended_at = version.expires_at.filter(|end| *end < replaced_at.min(next));
        if let Some(end) = ended_at.filter(|end| is_in_range(*end) && version.value.is_some()) {
            emit(Change::expired(key, end));
        }
        if is_in_range(version.stamp) {
            emit(Change::of(key, version));
        }
        next = version.stamp;
    }
}

/// Builds a [`ChangePage`] from changes in any order, keeping the earliest changes that fit in a size limit.
pub struct ChangePageBuilder {
    changes: BTreeMap<(Timestamp, Key), Change>,
    bytes: usize,
    bytes_max: usize,
    upto: Timestamp,
}

impl ChangePageBuilder {
    /// Creates a builder for changes up to `upto`, limited to about `bytes_max` bytes. Changes with the same
    /// timestamp are never split across pages.
    pub fn new(upto: Timestamp, bytes_max: usize) -> ChangePageBuilder {
        ChangePageBuilder { changes: BTreeMap::new(), bytes: 0, bytes_max, upto }
    }

    /// Adds a change. If the size limit is exceeded, drops the latest changes and lowers the page's resolved
    /// timestamp.
    pub fn add(&mut self, change: Change) {
        if change.stamp > self.upto {
            return;
        }
        self.bytes += change.bytes();
        self.changes.insert((change.stamp, change.key.clone()), change);
        while self.bytes > self.bytes_max {
            let ends = self.changes.first_key_value().zip(self.changes.last_key_value());
            let Some(last) = ends.filter(|(first, last)| first.0.0 < last.0.0).map(|(_, last)| last.0.0)
            else {
                return;
            };
            let dropped = self.changes.split_off(&(last, Key::FIRST));
            self.bytes -= dropped.values().map(Change::bytes).sum::<usize>();
            self.upto = last.previous();
        }
    }

    /// Returns the retained changes and the timestamp up to which they are complete.
    pub fn page(self) -> ChangePage {
        ChangePage { changes: self.changes.into_values().collect(), settled: self.upto }
    }
}
