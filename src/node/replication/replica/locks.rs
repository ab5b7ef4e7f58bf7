//! Reads and writes of one replica that meet a transaction's locks.
//!
//! Promises: what a transaction may have written is not answered without knowing what became of it. Does not
//! ask its home: whoever called does (`node::txn`), and comes back.

use tokio::time::Instant;

use nodenomad_model::evaluate::{Fate, Holder, part_of};
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::time::Timestamp;
use nodenomad_model::txn::TxnId;
use nodenomad_model::wire::{Outcome, Step};
use nodenomad_net::fault::{Bug, Knob, knob, planted};
use nodenomad_net::wire::Consistency;

use super::{ReadError, ReadRequest, Rejected, Replica};

/// Transactions of which it is remembered up to when they were undecided; more than read at once.
const PAST_MAX: usize = 4096;
/// Most locks last for milliseconds.
const OLD_MS: u64 = 1_000;

impl Replica {
    /// Has a step of a transaction done.
    pub async fn step(&self, step: Step) -> Result<Outcome, Rejected> {
        let (begin, part) = (Instant::now(), part_of(&step).filter(|part| !part.then.is_empty()));
        if let Some(part) = part {
            self.asked.note(part.then.len(), |n| &part.then[n].key);
            self.counts.add_written(part.then.len());
        }
        let is_work = part.is_some();
        let outcome = self.proposer.step(step).await;
        if is_work {
            self.counts.write_seconds.observe_time(begin.elapsed());
            self.pause.waited(begin);
        }
        outcome
    }

    /// To be called by who may answer, before a row is read.
    ///
    /// # Errors
    /// `Held` if a transaction is to write one of these keys, and may have done so by the time asked for.
    pub(super) fn check_held(&self, range: &KeyRange, request: &ReadRequest) -> Result<(), ReadError> {
        if !self.store.has_locks() {
            return Ok(());
        }
        let upto = match (request.at, request.consistency) {
            (Some(at), _) => at,
            (None, Consistency::Linearizable) => Timestamp::MAX,
            (None, Consistency::Session) => request.seen,
            (None, Consistency::Stale) => return Ok(()),
        };
        let past = self.past.lock();
        let is_past = |holder: &Holder| past.get(&holder.id).is_some_and(|undecided| *undecided >= upto);
        match self.store.holder_in(range, upto, is_past) {
            Some(holder) => Err(ReadError::Held(Box::new(holder))),
            None => Ok(()),
        }
    }

    /// The same for one key.
    pub(super) fn check_key_held(&self, key: &Key, request: &ReadRequest) -> Result<(), ReadError> {
        match self.store.has_locks() {
            true => self.check_held(&KeyRange::of(key), request),
            false => Ok(()),
        }
    }

    /// A snapshot timestamp for this shard's part of `range`, and the key at which the shard ends.
    ///
    /// The timestamp is at or above every acknowledged write to those keys. It is also no older than the cluster
    /// time, because reads judge expiry at it and commits are refused once it is too old. Reads of this shard at that
    /// timestamp need no further confirmation of leadership.
    ///
    /// # Errors
    /// `Busy` until this node knows the cluster time, shortly after it starts.
    pub async fn fresh_time(
        &self,
        range: &KeyRange,
        request: ReadRequest,
    ) -> Result<(Timestamp, Option<Key>), ReadError> {
        let settled = match request.at {
            Some(at) => self.prepare_at(at).await.map(|()| at)?,
            None => self.settle_present().await?,
        };
        self.store.wake().await;
        let own = self.store.state(|state| state.range.clone());
        let own = own.filter(|own| own.contains(&range.start)).ok_or(ReadError::WrongShard)?;
        // What is committed and still locked may be stamped above all that this node has heard of.
        if !planted(Bug::SnapshotPastLocks) {
            self.check_held(&range.intersection(&own), &request)?;
        }
        Ok((settled.max(self.store.state(|state| state.highest_stamp)), own.end))
    }

    /// Transactions that have had locks here for more than a second.
    pub fn old_locks(&self) -> Vec<Holder> {
        if !self.store.has_locks() {
            return Vec::new();
        }
        let old = Timestamp::from_ms(self.clock.glance().ms().saturating_sub(OLD_MS));
        self.store.whole_state(|state| {
            let old = state.txns.parts().filter(|(_, part)| part.since < old);
            old.map(|(id, part)| Holder { id, home: part.home.clone(), since: part.since }).collect()
        })
    }

    /// Whatever becomes of this transaction is stamped above that.
    pub fn note_undecided(&self, id: TxnId, upto: Timestamp) {
        let mut past = self.past.lock();
        if past.len() >= knob(Knob::UndecidedCache, PAST_MAX) {
            past.clear(); // who needs one of them asks again
        }
        let known = past.entry(id).or_default();
        *known = upto.max(*known);
    }

    /// What becomes of a transaction whose home is here. If it is undecided it will be committed above `at`, or
    /// never. With `is_fresh` the answer is no older than the question.
    ///
    /// # Errors
    /// If this replica cannot say so.
    pub async fn fate(
        &self,
        (id, home): (TxnId, &Key),
        at: Timestamp,
        is_fresh: bool,
    ) -> Result<Fate, ReadError> {
        // Nothing will be stamped at or below what was applied.
        if self.store.state(|state| state.highest_stamp) < at {
            self.prepare_at(at).await?;
        }
        if is_fresh {
            self.confirm().await?;
        }
        let found = self.store.whole_state(|state| {
            let is_home = state.range.as_ref().is_some_and(|range| range.contains(home));
            is_home.then(|| state.fate(id))
        });
        found.ok_or(ReadError::WrongShard)
    }
}
