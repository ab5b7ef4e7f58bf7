//! # Distributed transactions: optimistic concurrency control with two-phase commit
//!
//! A transaction reads from an MVCC snapshot, its client buffers the writes, and then it commits. The commit
//! validates that the read set is unchanged, and makes all writes visible at one timestamp, whichever shards
//! hold the keys. Correctness does not depend on clocks.
//!
//! This module contains each shard's transaction state ([`TxnTable`]), which is part of its replicated state.
//! [`super::evaluate`] (`steps`) applies the protocol steps to it, and `node::features::txn` sends them.
//!
//! ## The steps
//!
//! The first key that a transaction writes is its *primary key*, and the shard that holds that key is its
//! *primary*. The primary decides the outcome, after all other shards have prepared. The node that receives
//! the client's request is the coordinator.
//!
//! | step | shards | effect |
//! |---|---|---|
//! | `Prepare` | all but the primary, in parallel | validates the shard's part, and locks its read set and write set |
//! | `Decide` | primary | validates and writes its own part, and records the commit at its own timestamp; or records the abort |
//! | `Resolve` | all but the primary | writes the locked values at the commit timestamp, or releases them; leaves a marker |
//! | `Close` | primary | records that no locks remain, so the commit record may eventually be pruned |
//! | `Abort` | primary; any node may send it | records the abort, unless the transaction is already decided |
//!
//! A single-shard transaction needs only `Decide`. It takes one log entry, and only the deduplication table
//! records it.
//!
//! The timestamp of `Decide` is higher than that of every `Prepare`, and lower than the expiry time of every
//! key in the read set. At that timestamp all locks are held, so the read set is unchanged and no other
//! writer has intervened. It is the transaction's serialization point.
//!
//! ## Lock conflicts
//!
//! - *A plain write* waits for the lock before it is proposed, and is rejected if it finds a lock when it is
//!   applied.
//! - *A transaction* is rejected with `Conflict`. Transactions never wait for each other, so they cannot
//!   deadlock.
//! - *A read* at a timestamp T before the lock ignores the lock, because the commit timestamp will be higher.
//!   Otherwise the reader asks the primary for the status, as a read at T. If the transaction committed at or
//!   below T, or aborted, the reader resolves the lock and then reads. If it is undecided, the primary will
//!   no longer commit anything at or below T, so the reader ignores the lock.
//! - *An expired lock* is one older than [`LOCK_LIMIT_MS`]. A request that encounters it sends `Abort` to the
//!   primary and resolves the lock according to the response. A large transaction may need more time, so its
//!   coordinator sends heartbeats to the primary, and the transaction is not aborted while they arrive.
//!   Heartbeats are kept only in memory; losing one costs a retry. A writer sends `Abort` sooner if the
//!   coordinator seems to have failed.
//!
//! ## Durability and crash recovery
//!
//! Every step is in a shard's log before its result is reported.
//!
//! | crash | remaining state | recovery |
//! |---|---|---|
//! | coordinator, before `Decide` | locks, and no record on the primary | a request that meets a lock, or the locked shard's leader after the limit, sends `Abort`, then `Resolve` |
//! | coordinator, after `Decide` | locks, and the commit record, which lists the other parts | the same; the primary's leader also sends `Resolve`, then `Close` |
//! | coordinator, after some `Resolve` steps | some locks | the same |
//! | leader of any shard | the contents of its log | the next leader continues |
//!
//! `Decide` and `Abort` are evaluated when they are applied, and the first one wins permanently. An abort
//! is therefore reported to the client only after the primary has recorded it. Otherwise a late duplicate of
//! `Decide` could commit a transaction that the client is already retrying.
//!
//! ## Late and duplicate messages
//!
//! The client assigns the transaction's id ([`TxnId`]), so all duplicates of all steps refer to the same
//! transaction. `Prepare` is rejected by a shard that has a marker, and is idempotent on a shard that has the
//! locks. Transactions that began below the *horizon* are not remembered, and their steps are not executed.
//! For such a transaction, a missing record on the primary means "aborted" to a shard that holds one of its
//! locks, and "unknown" to its client.
//!
//! A client that received no response asks again, but that request does not execute the transaction. It makes
//! the primary abort the transaction if it is undecided, and returns the outcome. Otherwise a second
//! coordinator, which might evaluate a condition differently from the first, would commit the writes that
//! both had locked.
//!
//! ## Splits and merges
//!
//! A lock moves with its key, and the commit record moves with the primary key. A split copies the markers to
//! both shards, and a merge combines them.
//!
//! ## Invariants and what guards each
//!
//! - If two transactions need conflicting locks on a key, one is rejected: guarded by
//!   `tests::locks_block_conflicting_access`.
//! - A transaction that commits in one shard commits in all, at one timestamp and with an unchanged read set,
//!   despite lost, late or duplicate messages and crashes: guarded by
//!   `model::shard::evaluate::steps::tests::histories_are_serializable_under_faults`; that each rule above is
//!   necessary, by `model::shard::evaluate::steps::tests::each_protocol_rule_is_necessary`.
//! - Splitting a table and merging the halves loses nothing: guarded by
//!   `tests::table_survives_encoding_split_and_merge`.
//! - Encoding and decoding a table loses nothing: guarded by
//!   `tests::table_survives_encoding_split_and_merge`.
//! - The number of recorded outcomes is bounded, and transactions older than the records are rejected:
//!   guarded by `tests::horizon_advances_when_too_many_outcomes_are_recorded`.

mod name;
mod encoding;

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

use bytes::Bytes;

use crate::clock::time::Timestamp;
use crate::data::key::{Key, KeyRange};
use crate::data::row::PendingVersion;
use crate::wire::{self, Identity};

pub use encoding::{range_of, span_of};
pub use name::{ParseTransactionNameError, TransactionName};

/// The maximum number of keys that a transaction reads and writes.
pub const KEYS_MAX: usize = 100_000;
/// The number of absent keys that a transaction of the Redis gateway can read in addition to [`KEYS_MAX`].
pub const ABSENT_KEYS_MAX: usize = 300_000;
/// The maximum bytes of keys and values that a transaction writes.
pub const WRITTEN_MAX_BYTES: usize = 64 << 20;
/// The maximum encoded size of a transaction in bytes, including the framing of each key and the read set.
pub const BYTES_MAX: usize = WRITTEN_MAX_BYTES + (8 << 20);
/// The maximum number of operations in one part, so that no log entry blocks a shard for long. A larger part
/// is divided into several.
pub const PART_OPERATIONS_MAX: usize = 8_192;
/// The maximum duration of a commit in milliseconds, regardless of the client's timeout.
pub const COMMIT_LIMIT_MS: u64 = 30_000;
/// The age in milliseconds, measured by command timestamps, after which other nodes may resolve a lock
/// without waiting for its coordinator.
pub const LOCK_LIMIT_MS: u64 = 4_000;
/// The minimum time in milliseconds for which a transaction's outcome is retained, unless [`ENDED_MAX`] is
/// exceeded.
pub const HORIZON_MS: u64 = 600_000;
/// The maximum number of transaction outcomes that a shard retains.
pub const ENDED_MAX: usize = 65_536;
/// The limit on the bytes of locked keys and values in a shard, beyond which further locks are rejected. It
/// fits the largest transaction, with room for others. Every flush writes all locked data, and a merge is
/// aborted if it encounters too much of it.
pub const HELD_MAX_BYTES: usize = WRITTEN_MAX_BYTES + (16 << 20);

/// Identifies a transaction. Ids sort by start time, which is also the order in which outcomes are pruned.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct TxnId {
    /// The highest timestamp that its client had seen when it first tried to commit.
    pub begin: Timestamp,
    /// The id of the client.
    pub client: u64,
    /// The client's sequence number for this request.
    pub sequence: u64,
}

/// A shard's replicated transaction state: its lock table and the outcomes of recent transactions.
#[derive(Clone, Debug, Default)]
pub struct TxnTable {
    horizon: Timestamp,
    parts: BTreeMap<TxnId, TxnLocks>,
    /// The write locks.
    held: BTreeMap<Key, WriteIntent>,
    held_bytes: usize,
    /// The read locks on keys, and the transactions with read locks on ranges. Both are derived from `parts`.
    read_locks: BTreeMap<Key, BTreeMap<TxnId, KeyRequirement>>,
    range_readers: BTreeSet<TxnId>,
    ended: BTreeMap<TxnId, TxnOutcome>,
    /// The ended transactions that may still have locks in other shards.
    open: BTreeSet<TxnId>,
}

/// The locks that one transaction holds in this shard.
#[derive(Clone, Debug, PartialEq)]
pub struct TxnLocks {
    /// The primary key of the transaction.
    pub home: Key,
    /// The timestamp of the transaction's first lock in this shard.
    pub since: Timestamp,
    keys: BTreeSet<Key>,
    read_locks: BTreeMap<Key, KeyRequirement>,
    spans: Vec<KeyRange>,
}

/// A write lock, with the value that the transaction will write (a write intent).
#[derive(Clone, Debug, PartialEq)]
pub struct WriteIntent {
    /// The transaction that holds the lock.
    pub by: TxnId,
    /// The timestamp at which the lock was acquired.
    pub since: Timestamp,
    /// The version to write if the transaction commits.
    pub draft: PendingVersion,
}

/// An element of a read set: data that must not change before the transaction commits.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ReadDependency {
    /// A single key, and what must remain true of it.
    Key(Key, KeyRequirement),
    /// A range in which no key may be written.
    Span(KeyRange),
}

/// What must remain true of a key in a read set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum KeyRequirement {
    /// The key must exist, with any value.
    There,
    /// The key must not be written.
    Unchanged,
}

/// How an operation accesses a key, which determines the locks that it conflicts with.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum KeyAccess {
    /// The operation only reads the key.
    Look,
    /// The operation writes a value, and does not delete the key or give it a TTL.
    Change,
    /// The operation deletes the key or gives it a TTL, so the key may cease to exist.
    Remove,
}

/// The recorded outcome of a transaction.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TxnOutcome {
    /// The commit timestamp, or `None` if the transaction aborted.
    pub committed_at: Option<Timestamp>,
    /// Where the transaction may still have locks. Set only on the primary, until all locks are known to be
    /// resolved.
    pub open: Option<UnresolvedParts>,
}

/// The parts of a committed transaction that may still have locks.
#[derive(Clone, Debug, PartialEq)]
pub struct UnresolvedParts {
    /// The primary key of the transaction.
    pub home: Key,
    /// The key ranges of the parts in other shards.
    pub others: Vec<wire::Span>,
}

/// A lock that conflicts with an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LockConflict {
    /// The locked key.
    pub key: Key,
    /// The transaction that holds the lock.
    pub by: TxnId,
}

impl TxnId {
    /// Returns the id of the transaction that a request identity names.
    pub fn of(identity: &Identity) -> TxnId {
        let (client, sequence) = (identity.client, identity.sequence);
        TxnId { begin: Timestamp(identity.first_seen), client, sequence }
    }

    /// Converts an id from its wire representation.
    pub fn from_wire(id: &wire::TransactionId) -> TxnId {
        TxnId { begin: Timestamp(id.begin), client: id.client, sequence: id.sequence }
    }

    /// Converts the id to its wire representation.
    pub fn to_wire(self) -> wire::TransactionId {
        wire::TransactionId { client: self.client, sequence: self.sequence, begin: self.begin.0 }
    }

    /// Returns a request identity for steps that are not sent by the transaction's client.
    pub fn identity(self) -> Identity {
        let TxnId { begin, client, sequence } = self;
        Identity { client, sequence, first_seen: begin.0, lowest_awaited: sequence }
    }
}

impl fmt::Display for TxnId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "t{:016x}-{}-{}", self.client, self.sequence, self.begin)
    }
}

impl TxnTable {
    /// Returns whether there are no locks, in which case lock checks can be skipped.
    pub fn is_idle(&self) -> bool {
        self.parts.is_empty()
    }

    /// Returns whether the table has reached its limit of locked bytes or of unresolved commits.
    pub fn is_full(&self) -> bool {
        self.held_bytes >= HELD_MAX_BYTES || self.open.len() >= ENDED_MAX
    }

    /// Returns the horizon. Steps of transactions that began below it are rejected.
    pub fn horizon(&self) -> Timestamp {
        self.horizon
    }

    /// Returns whether a transaction with this shard as its primary may still have locks in other shards.
    pub fn has_open(&self) -> bool {
        !self.open.is_empty()
    }

    /// Returns the outcome of a transaction, if it is still recorded.
    pub fn ended(&self, id: TxnId) -> Option<&TxnOutcome> {
        self.ended.get(&id)
    }

    /// Returns the committed transactions that may still have locks in other shards, with their commit
    /// timestamps.
    pub fn open(&self) -> impl Iterator<Item = (TxnId, Timestamp, &UnresolvedParts)> {
        let open = self.open.iter().filter_map(|id| Some((*id, self.ended.get(id)?)));
        open.filter_map(|(id, end)| Some((id, end.committed_at?, end.open.as_ref()?)))
    }

    /// Returns the transactions that hold locks in this shard, oldest first.
    pub fn parts(&self) -> impl Iterator<Item = (TxnId, &TxnLocks)> {
        self.parts.iter().map(|(id, part)| (*id, part))
    }

    /// Returns the locks that a transaction holds in this shard.
    pub fn part(&self, id: TxnId) -> Option<&TxnLocks> {
        self.parts.get(&id)
    }

    /// Returns all write locks, in key order.
    pub fn held(&self) -> impl Iterator<Item = (&Key, &WriteIntent)> {
        self.held.iter()
    }

    /// Returns the write lock on a key, if there is one.
    pub fn holder(&self, key: &Key) -> Option<&WriteIntent> {
        self.held.get(key)
    }

    /// Returns a lock that conflicts with this access to `key`, ignoring the locks of transaction `by`.
    pub fn conflicting_lock(&self, key: &Key, access: KeyAccess, by: Option<TxnId>) -> Option<LockConflict> {
        let found = |id: TxnId| Some(LockConflict { key: key.clone(), by: id });
        if let Some(held) = self.held.get(key).filter(|held| Some(held.by) != by) {
            return found(held.by);
        }
        let conflicts = |need: KeyRequirement| match access {
            KeyAccess::Look => false,
            KeyAccess::Change => need == KeyRequirement::Unchanged,
            KeyAccess::Remove => true,
        };
        let mut read_locks = self.read_locks.get(key).into_iter().flatten();
        let key_conflict =
            read_locks.find(|(id, need)| Some(**id) != by && conflicts(**need)).map(|(id, _)| *id);
        let in_span = || {
            let others = self.range_readers.iter().filter(|id| Some(**id) != by && access != KeyAccess::Look);
            let relies = |id: &&TxnId| self.parts[id].spans.iter().any(|span| span.contains(key));
            others.copied().find(|id| relies(&id))
        };
        key_conflict.or_else(in_span).and_then(found)
    }

    /// Returns a write lock within `range`, ignoring the locks of transaction `by`.
    pub fn writer_in(&self, range: &KeyRange, by: Option<TxnId>) -> Option<LockConflict> {
        let mut inside = self.held.range(range.start.clone()..).take_while(|(key, _)| range.contains(key));
        let found = inside.find(|(_, held)| Some(held.by) != by);
        found.map(|(key, held)| LockConflict { key: key.clone(), by: held.by })
    }

    /// Locks the write set and the read set of a part. The transaction's existing locks stay unchanged.
    pub fn lock(
        &mut self,
        id: TxnId,
        primary: &Key,
        since: Timestamp,
        writes: Vec<(Key, PendingVersion)>,
        relies_on: Vec<ReadDependency>,
    ) {
        let is_nonempty = |on: &ReadDependency| !matches!(on, ReadDependency::Span(span) if span.is_empty());
        let relies_on: Vec<_> = relies_on.into_iter().filter(is_nonempty).collect();
        if writes.is_empty() && relies_on.is_empty() {
            return;
        }
        let part = self.parts.entry(id).or_insert_with(|| TxnLocks::new(primary.clone(), since));
        for (key, draft) in writes {
            let before = self.held.get(&key).map(|held| held.by);
            assert!(before.is_none_or(|by| by == id), "{key:?} is held by another transaction");
            if before.is_none() {
                self.held_bytes += held_bytes(&key, &draft);
                part.keys.insert(key.clone());
                self.held.insert(key, WriteIntent { by: id, since, draft });
            }
        }
        for dependency in relies_on {
            match dependency {
                ReadDependency::Key(key, need) => {
                    let need = part.read_locks.get(&key).map_or(need, |known| need.max(*known));
                    part.read_locks.insert(key.clone(), need);
                    self.read_locks.entry(key).or_default().insert(id, need);
                }
                ReadDependency::Span(span) if part.spans.contains(&span) => {}
                ReadDependency::Span(span) => {
                    part.spans.push(span);
                    self.range_readers.insert(id);
                }
            }
        }
    }

    /// Releases all locks of a transaction and returns its pending writes.
    pub fn release(&mut self, id: TxnId) -> Vec<(Key, WriteIntent)> {
        let Some(part) = self.parts.remove(&id) else { return Vec::new() };
        self.range_readers.remove(&id);
        for key in part.read_locks.keys() {
            let Some(needs) = self.read_locks.get_mut(key) else { continue };
            needs.remove(&id);
            if needs.is_empty() {
                self.read_locks.remove(key);
            }
        }
        let held = part.keys.into_iter().filter_map(|key| self.held.remove_entry(&key)).collect::<Vec<_>>();
        self.held_bytes -= held.iter().map(|(key, held)| held_bytes(key, &held.draft)).sum::<usize>();
        held
    }

    /// Records the outcome of a transaction, unless it is already recorded or is below the horizon.
    pub fn end(&mut self, id: TxnId, end: TxnOutcome) {
        let is_open = end.open.is_some();
        if self.ended.contains_key(&id) || id.begin < self.horizon && !is_open {
            return;
        }
        self.ended.insert(id, end);
        if is_open {
            self.open.insert(id);
        }
    }

    /// Records that a transaction has no locks left in any shard.
    pub fn close(&mut self, id: TxnId) {
        if self.open.remove(&id) {
            self.ended.get_mut(&id).expect("an open transaction has a recorded outcome").open = None;
        }
    }

    /// Prunes outcomes older than [`HORIZON_MS`], and further ones if there are more than [`ENDED_MAX`].
    pub fn prune(&mut self, now: Timestamp) {
        let old = Timestamp::from_ms(now.ms().saturating_sub(HORIZON_MS));
        self.horizon = self.horizon.max(old);
        let mut surplus = self.ended.len().saturating_sub(ENDED_MAX);
        let horizon = self.horizon;
        let is_prunable = |id: &TxnId, surplus: usize| surplus > 0 || id.begin < horizon;
        let mut pruned = Vec::new();
        for (id, end) in &self.ended {
            if !is_prunable(id, surplus) {
                break;
            }
            if end.open.is_none() {
                pruned.push(*id);
                surplus = surplus.saturating_sub(1);
            }
        }
        for id in pruned {
            self.ended.remove(&id);
            self.horizon = self.horizon.max(id.begin.plus(1));
        }
    }

    /// Removes and returns the state that belongs to the keys from `at` on.
    pub fn split_off(&mut self, at: &Key) -> TxnTable {
        let (ended, open) = (self.ended.clone(), self.open.clone());
        let mut upper = TxnTable { horizon: self.horizon, ended, open, ..TxnTable::default() };
        for id in self.open.clone() {
            let is_above = self.ended[&id].open.as_ref().is_some_and(|open| open.home >= *at);
            if is_above { self.close(id) } else { upper.close(id) }
        }
        for id in self.parts.keys().copied().collect::<Vec<_>>() {
            let part = self.parts[&id].clone();
            let held = self.release(id);
            let (above, below): (Vec<_>, Vec<_>) = held.into_iter().partition(|(key, _)| key >= at);
            self.insert_locks(
                id,
                &part,
                below,
                part.dependencies_in(&KeyRange::new(Key::FIRST, Some(at.clone()))),
            );
            upper.insert_locks(id, &part, above, part.dependencies_in(&KeyRange::new(at.clone(), None)));
        }
        upper
    }

    /// Merges in the table of a shard whose keys this shard takes over.
    pub fn absorb(&mut self, mut other: TxnTable) {
        self.horizon = self.horizon.max(other.horizon);
        for (id, end) in std::mem::take(&mut other.ended) {
            let known = self.ended.entry(id).or_default();
            let open = known.open.take().or(end.open);
            if open.is_some() {
                self.open.insert(id);
            }
            *known = TxnOutcome { committed_at: known.committed_at.or(end.committed_at), open };
        }
        for id in other.parts.keys().copied().collect::<Vec<_>>() {
            let part = other.parts[&id].clone();
            let held = other.release(id);
            self.insert_locks(id, &part, held, part.dependencies_in(&KeyRange::new(Key::FIRST, None)));
        }
    }

    fn insert_locks(
        &mut self,
        id: TxnId,
        part: &TxnLocks,
        held: Vec<(Key, WriteIntent)>,
        relies_on: Vec<ReadDependency>,
    ) {
        if held.is_empty() && relies_on.is_empty() {
            return;
        }
        self.lock(id, &part.home, part.since, Vec::new(), relies_on);
        let into = self.parts.entry(id).or_insert_with(|| TxnLocks::new(part.home.clone(), part.since));
        into.since = into.since.min(part.since);
        for (key, held) in held {
            self.held_bytes += held_bytes(&key, &held.draft);
            into.keys.insert(key.clone());
            self.held.insert(key, held);
        }
    }
}

impl TxnLocks {
    fn new(primary: Key, since: Timestamp) -> TxnLocks {
        TxnLocks {
            home: primary,
            since,
            keys: BTreeSet::new(),
            read_locks: BTreeMap::new(),
            spans: Vec::new(),
        }
    }

    /// Returns the first locked key, the number of locks, and the timestamp of the first lock.
    pub fn summary(&self) -> Option<(Key, u64, Timestamp)> {
        let ranges = self.spans.iter().map(|span| &span.start);
        let first = self.keys.iter().chain(self.read_locks.keys()).chain(ranges).min()?;
        Some((first.clone(), (self.keys.len() + self.read_locks.len() + self.spans.len()) as u64, self.since))
    }

    /// Returns the read dependencies within `range`.
    fn dependencies_in(&self, range: &KeyRange) -> Vec<ReadDependency> {
        let keys = self.read_locks.iter().filter(|(key, _)| range.contains(key));
        let keys = keys.map(|(key, need)| ReadDependency::Key(key.clone(), *need));
        let spans = self.spans.iter().map(|span| span.intersection(range)).filter(|span| !span.is_empty());
        keys.chain(spans.map(ReadDependency::Span)).collect()
    }
}

/// Compares only the replicated fields. The others are derived from them.
impl PartialEq for TxnTable {
    fn eq(&self, other: &TxnTable) -> bool {
        (self.horizon, &self.parts, &self.held, &self.ended)
            == (other.horizon, &other.parts, &other.held, &other.ended)
    }
}

fn held_bytes(key: &Key, draft: &PendingVersion) -> usize {
    key.as_bytes().len() + draft.value.as_ref().map_or(0, Bytes::len)
}
