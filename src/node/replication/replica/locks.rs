//! Transaction steps, and reads that encounter a transaction's locks, on one replica.
//!
//! A key that a transaction may have written is not served until the transaction's status is known. This
//! module does not query the primary shard for the status. The caller does that (`node::features::txn`) and then
//! retries.

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::shard::evaluate::{LockHolder, TxnStatus, part_of};
use nodenomad_model::shard::txn::TxnId;
use nodenomad_model::wire::{Outcome, Step};
use nodenomad_net::fault::{Bug, Knob, knob, planted};
use nodenomad_net::wire::Consistency;
use tokio::time::Instant;

use super::{ReadError, ReadRequest, Replica, WriteError};

/// Maximum entries in the cache of undecided transactions. It exceeds the number of concurrent readers.
const UNDECIDED_CACHE_MAX: usize = 4096;
/// The age at which a lock counts as old. Most locks are held for milliseconds.
const OLD_LOCK_AGE_MS: u64 = 1_000;

impl Replica {
    /// Proposes one step of a transaction and returns its outcome.
    pub async fn step(&self, step: Step) -> Result<Outcome, WriteError> {
        let (begin, part) = (Instant::now(), part_of(&step).filter(|part| !part.then.is_empty()));
        if let Some(part) = part {
            self.key_sample.record_transaction(part.then.len(), |n| &part.then[n].key);
            self.counts.add_written(part.then.len(), prost::Message::encoded_len(part));
        }
        let is_work = part.is_some();
        let outcome = self.proposer.step(step).await;
        if is_work {
            self.counts.write_seconds.observe_time(begin.elapsed());
            self.write_pause.record_wait(begin);
        }
        outcome
    }

    /// Checks for conflicting locks. Call this after the replica is allowed to serve the read, and before
    /// reading any row.
    ///
    /// # Errors
    /// `Locked` if a transaction has a write lock on one of these keys and may have committed by the read
    /// timestamp.
    pub(super) fn check_locks(&self, range: &KeyRange, request: &ReadRequest) -> Result<(), ReadError> {
        if !self.store.has_locks() {
            return Ok(());
        }
        let upto = match (request.at, request.consistency) {
            (Some(at), _) => at,
            (None, Consistency::Linearizable) => Timestamp::MAX,
            (None, Consistency::Session) => request.seen,
            (None, Consistency::Stale) => return Ok(()),
        };
        let cache = self.undecided.lock();
        let commits_later =
            |holder: &LockHolder| cache.get(&holder.id).is_some_and(|undecided| *undecided >= upto);
        match self.store.find_lock_holder(range, upto, commits_later) {
            Some(holder) => Err(ReadError::Locked(Box::new(holder))),
            None => Ok(()),
        }
    }

    /// Checks for a conflicting lock on one key.
    pub(super) fn check_key_lock(&self, key: &Key, request: &ReadRequest) -> Result<(), ReadError> {
        match self.store.has_locks() {
            true => self.check_locks(&KeyRange::of(key), request),
            false => Ok(()),
        }
    }

    /// A snapshot timestamp for this shard's part of `range`, and the key at which the shard ends.
    ///
    /// The timestamp is at or above every acknowledged write to those keys. It is also no older than the
    /// cluster time, because reads evaluate expiry at it and commits are rejected once it is too old. Reads
    /// of this shard at that timestamp need no further confirmation of leadership.
    ///
    /// # Errors
    /// `Busy` until this node knows the cluster time, shortly after it starts.
    pub async fn snapshot_timestamp(
        &self,
        range: &KeyRange,
        request: ReadRequest,
    ) -> Result<(Timestamp, Option<Key>), ReadError> {
        let resolved = match request.at {
            Some(at) => self.prepare_at(at).await.map(|()| at)?,
            None => self.resolve_present().await?,
        };
        let own = self.store.state(|state| state.range.clone());
        let own = own.filter(|own| own.contains(&range.start)).ok_or(ReadError::WrongShard)?;
        // A committed transaction that still holds locks may have a timestamp above any that this node has
        // seen.
        if !planted(Bug::SnapshotPastLocks) {
            self.check_locks(&range.intersection(&own), &request)?;
        }
        Ok((resolved.max(self.store.state(|state| state.highest_stamp)), own.end))
    }

    /// Returns the transactions that have held locks on this shard for more than a second.
    pub fn old_locks(&self) -> Vec<LockHolder> {
        if !self.store.has_locks() {
            return Vec::new();
        }
        let old = Timestamp::from_ms(self.clock.peek().ms().saturating_sub(OLD_LOCK_AGE_MS));
        self.store.with_full_state(|state| {
            let old = state.txns.parts().filter(|(_, part)| part.since < old);
            old.map(|(id, part)| LockHolder { id, home: part.home.clone(), since: part.since }).collect()
        })
    }

    /// Records that this transaction, if it commits, gets a timestamp above `upto`.
    pub fn record_undecided(&self, id: TxnId, upto: Timestamp) {
        let mut cache = self.undecided.lock();
        if cache.len() >= knob(Knob::UndecidedCache, UNDECIDED_CACHE_MAX) {
            cache.clear(); // a reader that needs an evicted entry queries the status again
        }
        let known = cache.entry(id).or_default();
        *known = upto.max(*known);
    }

    /// Returns the status of a transaction whose primary shard is this one. An undecided transaction will
    /// commit above `at`, or not at all. With `is_fresh`, the status is at least as recent as the call.
    ///
    /// # Errors
    /// Fails if this replica cannot determine the status.
    pub async fn txn_status(
        &self,
        (id, primary): (TxnId, &Key),
        at: Timestamp,
        is_fresh: bool,
    ) -> Result<TxnStatus, ReadError> {
        // No new write gets a timestamp at or below the highest one applied.
        if self.store.state(|state| state.highest_stamp) < at {
            self.prepare_at(at).await?;
        }
        if is_fresh {
            self.confirm().await?;
        }
        let found = self.store.with_full_state(|state| {
            let is_primary = state.range.as_ref().is_some_and(|range| range.contains(primary));
            is_primary.then(|| state.txn_status(id))
        });
        found.ok_or(ReadError::WrongShard)
    }
}
