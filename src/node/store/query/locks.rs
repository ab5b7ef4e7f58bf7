//! Queries about transactions: which transaction holds the write lock on a key, and the status of a
//! transaction.
//!
//! If no transaction holds locks on the shard, a query reads only one atomic flag. This module knows nothing
//! about other shards.

use std::sync::atomic::Ordering;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::shard::evaluate::{LockHolder, ShardState};

use crate::handle::Store;

impl Store {
    /// Returns true if a transaction holds locks on this shard.
    pub fn has_locks(&self) -> bool {
        self.shared.has_locks.load(Ordering::Acquire)
    }

    /// Returns true if lock resolution may have work: this shard has locks, or is the primary of a
    /// transaction that may have locks elsewhere.
    pub fn may_have_transactions(&self) -> bool {
        self.shared.may_have_transactions.load(Ordering::Relaxed)
    }

    /// Returns a transaction that locked a key in `range` at or below `upto`, skipping those for which
    /// `is_ignored` is true.
    pub fn find_lock_holder(
        &self,
        range: &KeyRange,
        upto: Timestamp,
        is_ignored: impl Fn(&LockHolder) -> bool,
    ) -> Option<LockHolder> {
        if !self.has_locks() || range.is_empty() {
            return None;
        }
        let view = self.shared.view.read();
        let locked = view.holders.range(range.start.clone()..).take_while(|(key, _)| range.contains(key));
        let mut holders = locked.map(|(_, holder)| holder);
        holders.find(|holder| holder.since <= upto && !is_ignored(holder)).cloned()
    }

    /// Returns the lowest `commit_bound` among the transactions that hold write locks in `range`, or `None`
    /// if there are none. `commit_bound` gives a lower bound for a transaction's commit timestamp.
    pub fn min_commit_bound(
        &self,
        range: &KeyRange,
        commit_bound: impl Fn(&LockHolder) -> Timestamp,
    ) -> Option<Timestamp> {
        if !self.has_locks() || range.is_empty() {
            return None;
        }
        let view = self.shared.view.read();
        let locked = view.holders.range(range.start.clone()..).take_while(|(key, _)| range.contains(key));
        locked.map(|(_, holder)| commit_bound(holder)).min()
    }

    /// Calls `read` with the complete replicated state. Applying is blocked during the call, so `read` must
    /// be quick and must not call the store.
    pub fn with_full_state<R>(&self, read: impl FnOnce(&ShardState) -> R) -> R {
        read(&self.shared.applier.lock().state)
    }
}
