//! A fencing token for the rules that govern writes: schemas, indexes, and prefixes that only one component may write.
//!
//! The node that receives a write checks it against its own copy of the rules, which may be stale. The fence keeps such
//! a write from being applied after a newer rule has taken effect. It needs no leases and no clock.
//!
//! 1. Every change of the rules increments one cluster-wide number, in the same metadata write ([`Fences::changed`]).
//! 2. The node puts the number of the rules that it used into the write, or into each part of the transaction.
//! 3. A shard stores the highest number that it has applied ([`ShardFence`]), and refuses lower ones. The client
//!    retries. A split copies the number, and a merge takes the maximum.
//! 4. The meta leader raises the number on every shard of the changed prefix. The change is *in force* once none of
//!    them holds a lock from before. From then on, no write that was checked against older rules can take effect.
//!
//! A *guard* reserves a prefix for one [`Owner`], for example for a view. The owner's writes carry a [`claim`]. Guards
//! protect against mistakes and old programs; they do not replace permissions.
//!
//! Changes need not wait for each other, because each is tracked by its own prefix. A cluster whose rules have never
//! changed has number 0, and its writes carry nothing.
//!
//! ## Invariants and what guards each
//!
//! - A shard applies no write with a lower number than an earlier write, also after a restart, a split or a merge:
//!   guarded by `model::shard::evaluate::fencing::tests::lower_numbers_are_refused_after_restart_split_and_merge`.
//! - A change is not in force while a lock from before it remains: guarded by
//!   `model::shard::evaluate::fencing::tests::older_lock_delays_the_change`.
//! - Only the owner writes a guarded key: guarded by `tests::only_the_owner_writes_guarded_keys`.

use std::collections::BTreeMap;
use std::ops::Bound;
use std::sync::Arc;

use bytes::Bytes;
use prost::Message;

use crate::clock::time::Timestamp;
use crate::data::key::{Database, Key, KeyRange, SYSTEM_PREFIX};
use crate::wire::{self, FenceMark, FenceRecord, Guard, Operation, Owner, PendingChange, operation};

/// Maximum number of guards in a cluster.
pub const GUARDS_MAX: usize = 1024;
/// Maximum number of prefixes with a change that is not in force yet.
pub const PENDING_MAX: usize = 1024;
/// Maximum length of a guarded prefix, in bytes.
pub const PREFIX_MAX_BYTES: usize = 512;

/// The fence's part of a shard's replicated state.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ShardFence {
    /// The highest number that the shard has applied.
    pub number: u64,
    /// Locks below this timestamp may belong to transactions with a lower number.
    pub raised_at: Timestamp,
}

/// The cluster's number, its guards, and the changes that are not in force yet. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Fences {
    number: u64,
    guards: Arc<BTreeMap<Bytes, Guard>>,
    pending: Arc<Vec<PendingChange>>,
}

/// Why the rules of a prefix cannot be changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FenceError {
    /// The prefix is empty, too long, or includes the cluster metadata.
    #[error("the prefix must have 1 to {PREFIX_MAX_BYTES} bytes and must not start with `_/`")]
    Prefix,
    /// The prefix overlaps one that has another use.
    #[error("the prefix overlaps {}, which {}", .0.prefix.escape_ascii(), describe(.0.owner()))]
    Overlap(Guard),
    /// The cluster has [`GUARDS_MAX`] guards.
    #[error("at most {GUARDS_MAX} prefixes can have indexes, graphs, views or available writes")]
    TooManyGuards,
    /// [`PENDING_MAX`] changes are waiting for shards.
    #[error("{PENDING_MAX} earlier changes have not reached their shards yet")]
    TooManyPending,
}

/// Why a guard refuses a write.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum GuardError {
    /// The write does not come from the key's owner.
    #[error("cannot write {} directly, because {} {}", key.name().escape_ascii(), guard.prefix.escape_ascii(), describe(guard.owner()))]
    Guarded {
        /// The key that was to be written.
        key: Key,
        /// The guard that covers the key.
        guard: Guard,
    },
    /// The writer relies on rules that have changed since.
    #[error("{STALE_CLAIM}")]
    StaleClaim,
}

/// The message of [`GuardError::StaleClaim`], by which clients recognize the error.
pub const STALE_CLAIM: &str = crate::reason::STALE_CLAIM;

/// Describes what a prefix with this owner is used for, as the predicate of a sentence.
pub fn describe(owner: Owner) -> &'static str {
    match owner {
        Owner::Anyone => "has ordered writes inside a prefix with available writes",
        Owner::Outbox => "has available writes, which go through the outbox",
        Owner::View => "holds a materialized view",
        Owner::Graph => "holds a graph",
        Owner::Indexer => "has indexes",
    }
}

/// Returns the mark with which `owner` writes its keys. If `since` is not 0, the write is accepted only while a guard
/// has exactly this [`Guard::since`], so the writer can rely on the rules that it read.
pub fn claim(owner: Owner, since: u64) -> Option<Box<FenceMark>> {
    Some(Box::new(FenceMark { number: 0, owner: owner.into(), since }))
}

/// Returns the number in a write's mark.
pub fn number_of(mark: &Option<Box<FenceMark>>) -> u64 {
    mark.as_ref().map_or(0, |mark| mark.number)
}

/// Returns true if the operation can change its key.
pub fn is_write(operation: &Operation) -> bool {
    !matches!(operation.change, None | Some(operation::Change::Check(_) | operation::Change::Get(_)))
}

/// Returns the name of a key of database 0 that is given in its stored form. Rules apply to no other keys.
pub fn governed_name(stored: &[u8]) -> Option<&[u8]> {
    stored.strip_prefix(Key::FIRST_USER.as_bytes())
}

/// Returns the keys of a prefix that can have rules.
pub fn prefix_range(prefix: &[u8]) -> Result<KeyRange, FenceError> {
    if prefix.is_empty() || prefix.len() > PREFIX_MAX_BYTES || prefix.starts_with(SYSTEM_PREFIX) {
        return Err(FenceError::Prefix);
    }
    Database::default().with_prefix(prefix).map_err(|_| FenceError::Prefix)
}

/// Returns true if some key starts with both prefixes.
pub fn prefixes_overlap(one: &[u8], other: &[u8]) -> bool {
    one.starts_with(other) || other.starts_with(one)
}

impl ShardFence {
    /// Decodes the stored form.
    pub fn from_wire(stored: Option<wire::ShardFence>) -> ShardFence {
        let stored = stored.unwrap_or_default();
        ShardFence { number: stored.number, raised_at: Timestamp(stored.raised_at) }
    }

    /// Returns the stored form. Number 0 is omitted, because the digest of a shard covers these bytes.
    pub fn to_wire(self) -> Option<wire::ShardFence> {
        (self.number != 0).then_some(wire::ShardFence { number: self.number, raised_at: self.raised_at.0 })
    }

    /// Returns false if `number` is outdated. Otherwise, raises the shard's number to it.
    pub fn admit(&mut self, number: u64, stamp: Timestamp) -> bool {
        if number > self.number {
            *self = ShardFence { number, raised_at: stamp };
        }
        number == self.number
    }

    /// Combines the fences of two merged shards, none of whose locks is above `highest_stamp`.
    pub fn absorb(&mut self, other: ShardFence, highest_stamp: Timestamp) {
        self.raised_at = match self.number == other.number {
            true => self.raised_at.max(other.raised_at),
            false => highest_stamp.plus(1),
        };
        self.number = self.number.max(other.number);
    }
}

impl Fences {
    /// Decodes the metadata record. `None` means that the record does not exist.
    pub fn decode(stored: Option<&[u8]>) -> Result<Fences, prost::DecodeError> {
        let record = FenceRecord::decode(stored.unwrap_or_default())?;
        let guards = record.guards.into_iter().map(|guard| (guard.prefix.clone(), guard)).collect();
        Ok(Fences { number: record.number, guards: Arc::new(guards), pending: Arc::new(record.pending) })
    }

    /// Encodes the metadata record.
    pub fn encode(&self) -> Vec<u8> {
        let (guards, pending) = (self.guards().cloned().collect(), self.pending.to_vec());
        FenceRecord { number: self.number, guards, pending }.encode_to_vec()
    }

    /// Returns the number of the latest change.
    pub fn number(&self) -> u64 {
        self.number
    }

    /// Returns the mark for a write that was checked against these rules.
    pub fn mark(&self) -> Option<Box<FenceMark>> {
        (self.number != 0).then(|| Box::new(FenceMark { number: self.number, ..FenceMark::default() }))
    }

    /// Returns all guards, ordered by prefix.
    pub fn guards(&self) -> impl Iterator<Item = &Guard> {
        self.guards.values()
    }

    /// Returns the guards that cover some key with this prefix.
    pub fn overlaps<'a>(&'a self, prefix: &'a [u8]) -> impl Iterator<Item = &'a Guard> {
        self.guards().filter(move |guard| prefixes_overlap(&guard.prefix, prefix))
    }

    /// Returns the guard with the longest prefix of a key, which is given in its stored form.
    pub fn guard_of(&self, stored: &[u8]) -> Option<&Guard> {
        let mut name = governed_name(stored)?;
        loop {
            let (prefix, guard) =
                self.guards.range::<[u8], _>((Bound::Unbounded, Bound::Included(name))).next_back()?;
            if name.starts_with(prefix) {
                return Some(guard).filter(|guard| guard.owner() != Owner::Anyone);
            }
            name = &name[..name.iter().zip(prefix.iter()).take_while(|(a, b)| a == b).count()];
        }
    }

    /// Returns the changes that are not in force yet.
    pub fn pending(&self) -> &[PendingChange] {
        &self.pending
    }

    /// Returns true if every change that affects a key with this prefix is in force.
    pub fn is_in_force(&self, prefix: &[u8]) -> bool {
        !self.pending.iter().any(|change| prefixes_overlap(&change.prefix, prefix))
    }

    /// Returns the state after a change of the rules for `prefix`. The prefix is then guarded for `owner`, in place of
    /// any guard on exactly this prefix.
    pub fn changed(&self, prefix: &[u8], owner: Option<Owner>) -> Result<Fences, FenceError> {
        let mut next = self.touched(prefix)?;
        let guards = Arc::make_mut(&mut next.guards);
        let Some(owner) = owner else {
            guards.remove(prefix);
            return Ok(next);
        };
        let can_nest = |owner| matches!(owner, Owner::Outbox | Owner::Anyone);
        let is_compatible = |guard: &Guard| {
            can_nest(owner) && can_nest(guard.owner()) || guard.owner() == owner && guard.prefix == prefix
        };
        if let Some(other) = self.overlaps(prefix).find(|guard| !is_compatible(guard)) {
            return Err(FenceError::Overlap(other.clone()));
        }
        let prefix = Bytes::copy_from_slice(prefix);
        guards.insert(prefix.clone(), Guard { prefix, owner: owner.into(), since: next.number });
        if guards.len() > GUARDS_MAX {
            return Err(FenceError::TooManyGuards);
        }
        Ok(next)
    }

    /// Like [`Fences::changed`], for a change that leaves all guards as they are.
    pub fn touched(&self, prefix: &[u8]) -> Result<Fences, FenceError> {
        prefix_range(prefix)?;
        let mut next = Fences { number: self.number + 1, ..self.clone() };
        let pending = Arc::make_mut(&mut next.pending);
        pending.retain(|change| change.prefix != prefix);
        if pending.len() >= PENDING_MAX {
            return Err(FenceError::TooManyPending);
        }
        pending.push(PendingChange { prefix: Bytes::copy_from_slice(prefix), number: next.number });
        Ok(next)
    }

    /// Returns the state after a change that is stored in another record, and whose author raises the shards' numbers.
    pub fn advanced(&self) -> Fences {
        Fences { number: self.number + 1, ..self.clone() }
    }

    /// Returns the state after these changes have come into force.
    pub fn with_in_force(&self, done: &[PendingChange]) -> Fences {
        let pending = self.pending.iter().filter(|change| !done.contains(change)).cloned().collect();
        Fences { pending: Arc::new(pending), ..self.clone() }
    }

    /// Checks that the writer with this claim may execute an operation.
    pub fn check(&self, operation: &Operation, claim: &FenceMark) -> Result<(), GuardError> {
        let Some(guard) = self.guard_of(&operation.key).filter(|_| is_write(operation)) else {
            return Ok(());
        };
        let is_owner = guard.owner == claim.owner && (claim.since == 0 || claim.since == guard.since);
        if is_owner || guard.owner() == Owner::Indexer {
            return Ok(());
        }
        let key = Key::FIRST_USER.sibling(&operation.key[1..]);
        Err(GuardError::Guarded { key, guard: guard.clone() })
    }

    /// Checks that the guard on which a claim relies is unchanged.
    pub fn check_claim(&self, claim: &FenceMark) -> Result<(), GuardError> {
        // A graph can have indexes too.
        let is_claimed = |guard: &Guard| {
            guard.since == claim.since && (guard.owner == claim.owner || claim.owner() == Owner::Indexer)
        };
        if claim.since == 0 || self.guards().any(is_claimed) { Ok(()) } else { Err(GuardError::StaleClaim) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn fences(guards: &[(&str, Owner)]) -> Fences {
        let add = |fences: Fences, (prefix, owner): &(&str, Owner)| {
            fences.changed(prefix.as_bytes(), Some(*owner)).unwrap()
        };
        Fences::decode(Some(&guards.iter().fold(Fences::default(), add).encode())).unwrap()
    }

    fn may_delete(fences: &Fences, name: &str, owner: Owner, since: u64) -> bool {
        let key = Key::from_name(name.as_bytes()).unwrap().to_bytes();
        let delete =
            Operation { key, condition: None, change: Some(operation::Change::Delete(wire::Delete {})) };
        let claim = claim(owner, since).unwrap();
        fences.check_claim(&claim).and_then(|()| fences.check(&delete, &claim)).is_ok()
    }

    #[test]
    fn only_the_owner_writes_guarded_keys() {
        let guards = [
            ("/g/", Owner::Graph),
            ("/c/", Owner::Outbox),
            ("/c/a/", Owner::Anyone),
            ("/i/", Owner::Indexer),
        ];
        let fences = fences(&guards);
        for (name, allowed) in
            [("/g/x", false), ("/g", true), ("/c/a/x", true), ("/c/b", false), ("/i/x", true)]
        {
            assert_eq!(may_delete(&fences, name, Owner::Anyone, 0), allowed, "{name}");
        }
        assert!(may_delete(&fences, "/g/x", Owner::Graph, 0) && may_delete(&fences, "/g/x", Owner::Graph, 1));
        assert!(!may_delete(&fences, "/g/x", Owner::Outbox, 0));
        for owner in [Some(Owner::Graph), None] {
            assert!(!may_delete(&fences.changed(b"/g/", owner).unwrap(), "/g/x", Owner::Graph, 1));
        }
    }

    #[test]
    fn guards_with_different_uses_cannot_overlap() {
        let fences = fences(&[("/g/", Owner::Graph)]);
        for (prefix, owner) in [("/", Owner::Outbox), ("/g/", Owner::View), ("/g/x", Owner::Graph)] {
            assert!(matches!(fences.changed(prefix.as_bytes(), Some(owner)), Err(FenceError::Overlap(_))));
        }
        assert_eq!(fences.changed(b"_/nodes", None), Err(FenceError::Prefix));
    }

    #[test]
    fn finishing_an_earlier_change_leaves_a_later_one_pending() {
        let first = fences(&[("/v/", Owner::View)]);
        assert!(!first.is_in_force(b"/") && !first.is_in_force(b"/v/x") && first.is_in_force(b"/w/"));
        assert!(first.with_in_force(first.pending()).is_in_force(b"/v/"));
        assert!(!first.changed(b"/v/", None).unwrap().with_in_force(first.pending()).is_in_force(b"/v/"));
    }
}
