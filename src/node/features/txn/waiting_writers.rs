//! Prevents writer starvation by tracking the keys that transactions are waiting to write.
//!
//! Any number of transactions can hold a read lock on a key at once, and each of them blocks writes to the
//! key for a few milliseconds. If their locks keep overlapping, the key is never unlocked and a write never
//! succeeds. So while a write is waiting for a key, or was recently rejected on it, the leader rejects
//! transactions that would read-lock the key without writing it. The rejected transactions retry, as after
//! any other conflict.
//!
//! This state exists only in the leader's memory, and a new leader rebuilds it from the requests that it
//! sees. A rejected writer is expected to retry soon ([`RETRY_WINDOW`]). Once a write has succeeded, readers
//! of the key are admitted again.
//!
//! ## Invariants and what guards each
//!
//! - A write eventually succeeds, regardless of how many transactions read its key: guarded by the assertions
//!   in `sim::txn_scenarios::writer_among_readers`.
//! - The table is bounded, and its entries expire: guarded by `tests::waiter_entries_expire_and_are_bounded`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::shard::evaluate::{LockHolder, access_kind, part_of};
use nodenomad_model::shard::txn::{KeyAccess, LockConflict, TxnId, range_of};
use nodenomad_model::wire::{self, Outcome, Step, outcome, read_set_entry, step};
use nodenomad_net::fault::{Bug, planted};
use parking_lot::Mutex;
use tokio::time::Instant;

/// A rejected writer is expected to retry within this time.
const RETRY_WINDOW: Duration = Duration::from_secs(1);
/// Maximum number of registered writers. Further writers get no protection from starvation.
const WAITERS_MAX: usize = 4096;

/// A shared table of the writers that are waiting for keys. Cheap to clone.
#[derive(Clone, Default)]
pub(super) struct WaitingWriters(Arc<Mutex<BTreeMap<(Key, TxnId), Waiter>>>);

struct Waiter {
    /// The transaction that holds the conflicting lock.
    blocker: LockHolder,
    /// When the entry of a rejected writer expires. `None` while the writer is actively waiting.
    until: Option<Instant>,
}

/// Keeps a transaction registered as waiting to write a key until this guard is dropped.
pub struct WriterWaitGuard {
    writers: WaitingWriters,
    entry: (Key, TxnId),
}

impl Drop for WriterWaitGuard {
    fn drop(&mut self) {
        self.writers.0.lock().remove(&self.entry);
    }
}

impl WaitingWriters {
    /// Registers `id` as waiting to write `key`. Hold the guard while waiting.
    pub fn wait(&self, id: TxnId, key: &Key, blocker: &LockHolder) -> WriterWaitGuard {
        self.insert(id, key, blocker, None);
        WriterWaitGuard { writers: self.clone(), entry: (key.clone(), id) }
    }

    fn insert(&self, id: TxnId, key: &Key, blocker: &LockHolder, until: Option<Instant>) {
        let mut waiters = self.0.lock();
        if waiters.len() >= WAITERS_MAX {
            let now = Instant::now();
            waiters.retain(|_, waiter| waiter.until.is_none_or(|until| until > now));
        }
        if waiters.len() < WAITERS_MAX {
            waiters.insert((key.clone(), id), Waiter { blocker: blocker.clone(), until });
        }
    }

    fn is_empty(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Finds a writer that is waiting for a key in `range`, ignoring transactions from the same client as
    /// `id`.
    fn find(&self, range: &KeyRange, id: TxnId) -> Option<LockConflict> {
        let (waiters, now) = (self.0.lock(), Instant::now());
        let first = (range.start.clone(), TxnId::default());
        let mut inside = waiters.range(first..).take_while(|((key, _), _)| range.contains(key));
        let found = inside
            .find(|((_, by), waiter)| by.client != id.client && waiter.until.is_none_or(|until| until > now));
        found.map(|((key, by), _)| LockConflict { key: key.clone(), by: *by })
    }

    /// Returns the keys that a transaction is waiting for, each with its lock holder.
    pub fn waits_of(&self, id: TxnId) -> Vec<(Key, LockHolder)> {
        let waiters = self.0.lock();
        let own = waiters.iter().filter(|((_, by), waiter)| *by == id && waiter.until.is_none());
        own.map(|((key, _), waiter)| (key.clone(), waiter.blocker.clone())).collect()
    }

    /// Returns a conflict if the step would read-lock a key that another client is waiting to write.
    pub fn reject_reader(&self, step: &Step) -> Option<Outcome> {
        let Some(step::Kind::Prepare(prepare)) = &step.kind else { return None };
        if self.is_empty() || planted(Bug::WritersStarve) {
            return None;
        }
        let (id, part) = (TxnId::of(step.identity.as_ref()?), prepare.part.as_ref()?);
        let written = written_keys(step);
        let read_set = part.relies_on.iter().filter_map(|on| match on.what.clone()? {
            read_set_entry::What::Key(key) => Some(KeyRange::of(&Key::from_internal(key).ok()?)),
            read_set_entry::What::Span(span) => range_of(span).ok(),
        });
        let read_keys = part.then.iter().filter(|operation| access_kind(operation) == KeyAccess::Look);
        let read_keys = read_keys.filter_map(|operation| Key::from_internal(operation.key.clone()).ok());
        let mut all = read_set.chain(read_keys.map(|key| KeyRange::of(&key)));
        let found =
            all.find_map(|range| self.find(&range, id).filter(|found| !written.contains(&found.key)))?;
        let conflict = wire::Conflict { key: found.key.to_bytes(), with: Some(found.by.to_wire()) };
        Some(Outcome { stamp: 0, kind: Some(outcome::Kind::Conflict(conflict)) })
    }

    /// Records the outcome of a part that writes the keys in `written`. `blocker` returns the conflicting
    /// lock holder of a key, provided that the holder only reads the key.
    pub fn record_outcome(
        &self,
        id: TxnId,
        written: &[Key],
        outcome: &Outcome,
        blocker: impl FnOnce(&Key, TxnId) -> Option<LockHolder>,
    ) {
        match &outcome.kind {
            Some(outcome::Kind::Conflict(wire::Conflict { key, with: Some(with) })) => {
                let Ok(key) = Key::from_internal(key.clone()) else { return };
                if written.contains(&key)
                    && let Some(holder) = blocker(&key, TxnId::from_wire(with))
                {
                    self.insert(id, &key, &holder, Some(Instant::now() + RETRY_WINDOW));
                }
            }
            Some(outcome::Kind::Prepared(_) | outcome::Kind::Applied(_)) if !self.is_empty() => {
                let is_satisfied =
                    |key: &Key, waiter: &Waiter| waiter.until.is_some() && written.contains(key);
                self.0.lock().retain(|(key, _), waiter| !is_satisfied(key, waiter));
            }
            _ => {}
        }
    }
}

/// Returns the keys that a step writes.
pub(super) fn written_keys(step: &Step) -> Vec<Key> {
    let operations = part_of(step).into_iter().flat_map(|part| part.then.iter().chain(&part.otherwise));
    let writing = operations.filter(|operation| access_kind(operation) != KeyAccess::Look);
    writing.filter_map(|operation| Key::from_internal(operation.key.clone()).ok()).collect()
}

#[cfg(test)]
mod tests {
    use nodenomad_model::clock::time::Timestamp;
    use nodenomad_model::wire::{Identity, Operation, Prepare, Put, ReadSetEntry, Transaction, operation};

    use super::*;

    fn key(name: &str) -> Key {
        Key::from_name(name.as_bytes()).unwrap()
    }

    fn id(client: u64) -> TxnId {
        TxnId { client, ..TxnId::default() }
    }

    fn holder() -> LockHolder {
        LockHolder { id: id(9), home: key("home"), since: Timestamp(1) }
    }

    /// Returns a `Prepare` step that reads some keys and writes others.
    fn part(client: u64, relies_on: &[&str], writes: &[&str]) -> Step {
        let read_set = relies_on.iter().map(|name| ReadSetEntry {
            what: Some(read_set_entry::What::Key(key(name).to_bytes())),
            ..ReadSetEntry::default()
        });
        let put = |name: &&str| {
            let change = Some(operation::Change::Put(Put::default()));
            Operation { key: key(name).to_bytes(), condition: None, change }
        };
        let then = writes.iter().map(put).collect();
        let part = Some(Transaction { relies_on: read_set.collect(), then, ..Transaction::default() });
        let identity = Some(Identity { client, ..Identity::default() });
        Step { identity, kind: Some(step::Kind::Prepare(Prepare { part, home: key("home").to_bytes() })) }
    }

    #[tokio::test(start_paused = true)]
    async fn readers_yield_to_a_waiting_writer() {
        let writers = WaitingWriters::default();
        let guard = writers.wait(id(1), &key("k"), &holder());
        assert!(writers.reject_reader(&part(2, &["k"], &["z"])).is_some());
        assert!(
            writers.reject_reader(&part(2, &["k"], &["k"])).is_none(),
            "the transaction also writes the key"
        );
        assert!(
            writers.reject_reader(&part(1, &["k"], &["z"])).is_none(),
            "the transaction is from the same client"
        );
        assert!(writers.reject_reader(&part(2, &["l"], &["k"])).is_none());
        assert_eq!(writers.waits_of(id(1)), [(key("k"), holder())]);
        drop(guard);
        assert!(writers.reject_reader(&part(2, &["k"], &["z"])).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn waiter_entries_expire_and_are_bounded() {
        let writers = WaitingWriters::default();
        let conflict = wire::Conflict { key: key("k").to_bytes(), with: Some(id(9).to_wire()) };
        let refused = Outcome { stamp: 0, kind: Some(outcome::Kind::Conflict(conflict)) };
        let written = Outcome { stamp: 5, kind: Some(outcome::Kind::Applied(wire::Applied::default())) };
        let has_waiter = || writers.reject_reader(&part(2, &["k"], &["z"])).is_some();
        // A conflict with another writer is not starvation.
        writers.record_outcome(id(1), &[key("k")], &refused, |_, _| None);
        assert!(!has_waiter());
        writers.record_outcome(id(1), &[key("k")], &refused, |_, _| Some(holder()));
        assert!(has_waiter());
        writers.record_outcome(id(3), &[key("k")], &written, |_, _| None);
        assert!(!has_waiter(), "a write to the key has succeeded");
        writers.record_outcome(id(1), &[key("k")], &refused, |_, _| Some(holder()));
        tokio::time::advance(RETRY_WINDOW).await;
        assert!(!has_waiter(), "the writer did not retry in time");
        for n in 0..2 * WAITERS_MAX as u64 {
            writers.record_outcome(id(n), &[key("k")], &refused, |_, _| Some(holder()));
        }
        assert_eq!(writers.0.lock().len(), WAITERS_MAX);
    }
}
