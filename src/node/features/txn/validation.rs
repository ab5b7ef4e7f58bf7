//! Read validation without locks, which makes a read-only transaction strictly serializable.
//!
//! Timestamps follow real time only as well as the clocks agree. After a reader has read A at the timestamp T, one
//! client can write A above T, and then another can write B below T on a shard with a slower clock. The reader sees the
//! later write without the earlier one, although it has met no version above T.
//!
//! So the client sends its read set after all its reads have returned. The leader of each shard confirms its leadership,
//! and checks that nothing in its part has been written, deleted or has expired since T. Each value was then still
//! current at the moment at which the last read returned, and that moment is the transaction's serialization point.
//! Comparing the values of a second read would not suffice, because it misses a key that was created and deleted again.
//!
//! A write lock may belong to a transaction that has committed, so the leader asks the lock's primary shard. A
//! transaction that is still undecided takes effect after the serialization point, and is no conflict.
//!
//! A part travels as a `Prepare` step without an identity. It enters no log, and can be repeated.
//!
//! ## Invariants and what guards each
//!
//! - A validated read never has a later write without an earlier one: guarded by
//!   `cluster::strict_reads::strict_transactions_follow_real_time`.
//! - Every change of the read set is a conflict, and an undecided transaction is none: guarded by
//!   `cluster::strict_reads::validation_notices_exactly_the_changes_of_the_read_set`.

use std::collections::BTreeSet;

use futures_util::future::join_all;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyError, KeyRange};
use nodenomad_model::shard::txn::{TxnId, range_of};
use nodenomad_model::wire::{
    self, Outcome, ReadSetEntry, Refusal, Step, Transaction, outcome, read_set_entry, step,
};
use nodenomad_net::wire::PeerFailureCode;
use nodenomad_replication::replica::{ReadError, Replica};
use tokio::time::Instant;

use super::error::CommitError;
use super::lock_resolver::LockStatus;
use super::parts::partition;
use super::{StepError, TxnCoordinator};

impl TxnCoordinator {
    /// Validates the read set of a transaction without operations, on all its shards in parallel.
    pub async fn validate(&self, txn: &Transaction, deadline: Instant) -> Result<Outcome, CommitError> {
        // The client retries, and this node may have a newer shard map by then.
        let moving = || CommitError::NotDone("the transaction's keys are moving between shards".to_owned());
        let cluster = self.deps.view.current();
        // No shard decides anything, so any key can stand in for the primary key.
        let mut parts = partition(&cluster.map, txn, &Key::FIRST_USER)?.ok_or_else(moving)?;
        parts.others.push((Key::FIRST_USER, parts.last));
        let mut requests = Vec::with_capacity(parts.others.len());
        for (_, part) in parts.others {
            let Some(span) = part.span() else { continue };
            let key = Key::from_internal(span.start)?;
            let prepare = wire::Prepare { part: Some(part.transaction), ..wire::Prepare::default() };
            let step = Step { identity: None, kind: Some(step::Kind::Prepare(prepare)) };
            requests.push(async move { self.step(&key, step, deadline).await });
        }
        for response in join_all(requests).await {
            let response = response.map_err(|error| CommitError::NotDone(error.to_string()))?;
            match response.kind {
                Some(outcome::Kind::Applied(_)) => {}
                Some(outcome::Kind::Conflict(_)) => return Ok(response),
                _ => return Err(moving()),
            }
        }
        Ok(Outcome { stamp: txn.snapshot, kind: Some(outcome::Kind::Applied(wire::Applied::default())) })
    }

    /// Validates a part of a read set, in a shard that this node leads.
    pub(super) async fn validate_part(
        &self,
        replica: &Replica,
        prepare: &wire::Prepare,
    ) -> Result<Outcome, StepError> {
        let part = prepare
            .part
            .as_ref()
            .ok_or_else(|| StepError::new(PeerFailureCode::PeerFailed, "an empty request"))?;
        let ranges: Result<Vec<KeyRange>, KeyError> = part.relies_on.iter().map(range_of_entry).collect();
        let ranges = ranges.map_err(|error| StepError::new(PeerFailureCode::PeerFailed, error))?;
        let kind = match self.find_change(replica, part, &ranges).await {
            Ok(None) => outcome::Kind::Applied(wire::Applied::default()),
            Ok(Some(key)) => outcome::Kind::Conflict(wire::Conflict { key: key.to_bytes(), with: None }),
            // As a failure, the request would be repeated, although the part may never fit into one shard again.
            Err(ReadError::WrongShard) => {
                outcome::Kind::Refused(wire::Refused { reason: Refusal::OutOfBounds.into(), epoch: 0 })
            }
            Err(error) => return Err(error.into()),
        };
        Ok(Outcome { stamp: 0, kind: Some(kind) })
    }

    /// Returns a key that may have changed since the snapshot. `ranges` has the keys of each entry of the read set.
    async fn find_change(
        &self,
        replica: &Replica,
        part: &Transaction,
        ranges: &[KeyRange],
    ) -> Result<Option<Key>, ReadError> {
        let now = replica.prepare_validation(ranges).await?;
        let mut uncommitted: BTreeSet<TxnId> = BTreeSet::new();
        for (entry, range) in part.relies_on.iter().zip(ranges) {
            if entry.ends_at_ms != 0 && entry.ends_at_ms <= now.ms() {
                return Ok(Some(range.start.clone()));
            }
            // Locks come first, because a lock that is resolved in between leaves a version. The replica's cache of
            // undecided transactions is of no use here: its entries can be older than this request.
            loop {
                let holder =
                    replica.store.find_lock_holder(range, now, |holder| uncommitted.contains(&holder.id));
                let Some(holder) = holder else { break };
                let status = self.check_lock(replica, &holder, None).await.map_err(|_| ReadError::Busy)?;
                if matches!(status, LockStatus::Resolved { committed_at: Some(_) }) {
                    return Ok(Some(range.start.clone()));
                }
                uncommitted.insert(holder.id);
            }
            match replica.changed_since(range, Timestamp(part.snapshot)).await {
                Ok(None) => {}
                // A tombstone may have been garbage-collected.
                Err(ReadError::TooOld { .. }) => return Ok(Some(range.start.clone())),
                changed => return changed,
            }
        }
        Ok(None)
    }
}

fn range_of_entry(entry: &ReadSetEntry) -> Result<KeyRange, KeyError> {
    match entry.what.clone() {
        Some(read_set_entry::What::Key(key)) => Ok(KeyRange::of(&Key::from_internal(key)?)),
        Some(read_set_entry::What::Span(span)) => range_of(span),
        None => Err(KeyError::Empty),
    }
}
