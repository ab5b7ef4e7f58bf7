//! What a store says of transactions: who is to write a key, and how one ended.
//!
//! Promises: where no transaction has locks, whoever asks looks at one flag. Does not know who else must be
//! asked.

use std::sync::atomic::Ordering;

use nodenomad_model::evaluate::{Holder, ShardState};
use nodenomad_model::key::KeyRange;
use nodenomad_model::time::Timestamp;

use super::handle::Store;

impl Store {
    /// True if a transaction has locks here.
    pub fn has_locks(&self) -> bool {
        self.shared.has_locks.load(Ordering::Acquire)
    }

    /// True if there may be something to look after: locks, or a transaction that may have some elsewhere.
    pub fn knows_transactions(&self) -> bool {
        self.shared.knows_transactions.load(Ordering::Relaxed)
    }

    /// Somebody who is to write one of these keys, locked at or below `upto`, but for those left out.
    pub fn holder_in(
        &self,
        range: &KeyRange,
        upto: Timestamp,
        is_left_out: impl Fn(&Holder) -> bool,
    ) -> Option<Holder> {
        if !self.has_locks() || range.is_empty() {
            return None;
        }
        let seen = self.shared.seen.read();
        let held = seen.holders.range(range.start.clone()..).take_while(|(key, _)| range.contains(key));
        let mut holders = held.map(|(_, holder)| holder);
        holders.find(|holder| holder.since <= upto && !is_left_out(holder)).cloned()
    }

    /// The lowest stamp at which somebody may still write one of these keys, as `lies_above` says of each
    /// transaction that is to; `None`: nobody is.
    pub fn held_above(
        &self,
        range: &KeyRange,
        lies_above: impl Fn(&Holder) -> Timestamp,
    ) -> Option<Timestamp> {
        if !self.has_locks() || range.is_empty() {
            return None;
        }
        let seen = self.shared.seen.read();
        let held = seen.holders.range(range.start.clone()..).take_while(|(key, _)| range.contains(key));
        held.map(|(_, holder)| lies_above(holder)).min()
    }

    /// Looks at the replicated state, whole. Nobody applies meanwhile, so it must be quick, and must not call
    /// the store.
    pub fn whole_state<R>(&self, look: impl FnOnce(&ShardState) -> R) -> R {
        look(&self.shared.applier.lock().state)
    }
}
