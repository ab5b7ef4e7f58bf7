//! Adds the changes of index entries to a transaction before it is committed. [`nodenomad_schema`] has the rules.
//!
//! The coordinator reads the rows that the transaction overwrites and the unique entries that it touches, and adds both
//! to the read set. The entries are therefore exact if the transaction commits, even if the client wrote blindly.
//!
//! These reads name a timestamp at or above the snapshot. A read of the newest version would not do: a shard whose clock
//! is behind the snapshot could afterwards accept a write below the snapshot, which the validation would not notice.
//!
//! ## Invariants and what guards each
//!
//! - A write between the coordinator's read and the commit is a conflict, whatever the clocks say: guarded by
//!   `cluster::schema::fence::a_write_below_a_snapshot_from_a_faster_clock_is_not_missed`.

use std::collections::{BTreeMap, BTreeSet};

use futures_util::{StreamExt, TryStreamExt, stream};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::Version;
use nodenomad_model::shard::fence::is_write;
use nodenomad_model::shard::txn::KEYS_MAX;
use nodenomad_model::wire::{
    Conflict, Operation, Outcome, ReadSetEntry, Transaction, outcome, read_set_entry,
};
use nodenomad_net::fault::{Bug, planted};
use nodenomad_schema::{IndexUpdate, Schemas, StoredSchema, index};
use tokio::time::Instant;

use super::TxnCoordinator;
use super::error::CommitError;
use super::route::RouteError;
use crate::metadata_view::ClusterMetadata;

/// Maximum number of index entries that one transaction changes.
pub const INDEX_CHANGES_MAX: usize = 2 * KEYS_MAX;
/// Number of rows that one transaction reads at a time.
const PARALLEL_READS: usize = 32;

/// Returns the schema whose indexes an operation affects. In a backfill, a check of a row affects them too.
pub(super) fn indexed_by<'s>(
    schemas: &'s Schemas,
    operation: &Operation,
    is_backfill: bool,
) -> Option<&'s StoredSchema> {
    schemas.indexed(&operation.key).filter(|_| is_backfill || is_write(operation))
}

impl TxnCoordinator {
    /// Extends a transaction without conditions by the entries for its operations. Returns a conflict instead if one of
    /// the rows has already changed since the transaction's snapshot.
    pub(super) async fn add_index_entries(
        &self,
        rules: &ClusterMetadata,
        txn: &mut Transaction,
        is_backfill: bool,
        deadline: Instant,
    ) -> Result<Option<Outcome>, CommitError> {
        let (mut keys, mut indexed) = (Vec::new(), Vec::new());
        for operation in &txn.then {
            if let Some(stored) = indexed_by(&rules.schemas, operation, is_backfill) {
                keys.push(Key::from_internal(operation.key.clone())?);
                indexed.push((stored, operation));
            }
        }
        if keys.is_empty() {
            return Ok(None);
        }
        let now = self.fresh_timestamp(&keys.iter().map(KeyRange::of).collect::<Vec<_>>()).await;
        let too_few =
            || CommitError::NotDone("too few nodes responded to obtain a read timestamp".to_owned());
        let now = now.ok_or_else(too_few)?;
        if txn.snapshot == 0 {
            txn.snapshot = now.0;
        }
        let (snapshot, mut update) = (Timestamp(txn.snapshot), IndexUpdate::default());
        if is_backfill {
            // A repair names the missing entries in its read set.
            update.repair(txn.relies_on.iter().filter_map(read_key).collect());
        }
        // The client's snapshot may be older than the history that the shards retain.
        let at = if planted(Bug::IndexReadsNewest) { Timestamp::ZERO } else { snapshot.max(now) };
        for (keys, indexed) in keys.chunks(PARALLEL_READS).zip(indexed.chunks(PARALLEL_READS)) {
            let rows = self.read_all(keys, at, deadline).await?;
            if let Some(conflict) = first_conflict(&rows, snapshot) {
                return Ok(Some(conflict));
            }
            for ((key, old), (stored, operation)) in rows.iter().zip(indexed) {
                update.add(stored, key, operation, old.as_ref());
            }
            if update.entry_count() > INDEX_CHANGES_MAX {
                let message = format!("a transaction can change at most {INDEX_CHANGES_MAX} index entries");
                return Err(CommitError::Rejected(message));
            }
        }
        let unique = update.unique_entries();
        let found = self.read_all(&unique, at, deadline).await?;
        if let Some(conflict) = first_conflict(&found, snapshot) {
            return Ok(Some(conflict));
        }
        let holders: BTreeMap<_, _> = found
            .iter()
            .filter_map(|(key, entry)| Some((key.clone(), entry.as_ref()?.value.clone()?)))
            .collect();
        let entries = match update.finish(&holders) {
            Ok(entries) => entries,
            Err(duplicate) => {
                // `at` does not cover the shards of the entries, so the value may have been released already.
                let newest = self.read_all(&unique, Timestamp::ZERO, deadline).await?;
                let stamp = |entry: &Option<Version>| entry.as_ref().map(|entry| entry.stamp);
                let changed = found.iter().zip(&newest).find(|(then, now)| stamp(&then.1) != stamp(&now.1));
                return match changed {
                    Some(((key, _), _)) => Ok(Some(conflict(key))),
                    None => Err(self.reject(&keys[0], rules, duplicate).await),
                };
            }
        };
        // A dependency on existence alone does not cover the value.
        let known: BTreeSet<_> =
            txn.relies_on.iter().filter(|read| !read.there).filter_map(read_key).collect();
        let unique = unique.iter().filter(|_| !planted(Bug::UniqueEntryNotValidated));
        let reads = keys.iter().chain(unique).map(Key::to_bytes).filter(|key| !known.contains(key));
        let reads = reads
            .map(|key| ReadSetEntry { what: Some(read_set_entry::What::Key(key)), ..Default::default() });
        txn.relies_on.extend(reads);
        txn.then.extend(entries);
        Ok(None)
    }

    /// Reads the live versions as of `at`, or the newest ones if `at` is zero.
    async fn read_all(
        &self,
        keys: &[Key],
        at: Timestamp,
        deadline: Instant,
    ) -> Result<Vec<(Key, Option<Version>)>, CommitError> {
        let read = |key: Key| async move { self.read(&key, at, deadline).await.map(|found| (key, found)) };
        let found: Result<_, RouteError> =
            stream::iter(keys.to_vec()).map(read).buffered(PARALLEL_READS).try_collect().await;
        found.map_err(|error| CommitError::NotDone(error.to_string()))
    }
}

fn first_conflict(rows: &[(Key, Option<Version>)], snapshot: Timestamp) -> Option<Outcome> {
    let (key, _) =
        rows.iter().find(|(_, found)| found.as_ref().is_some_and(|found| found.stamp > snapshot))?;
    Some(conflict(key))
}

fn conflict(key: &Key) -> Outcome {
    Outcome { stamp: 0, kind: Some(outcome::Kind::Conflict(Conflict { key: key.to_bytes(), with: None })) }
}

fn read_key(read: &ReadSetEntry) -> Option<bytes::Bytes> {
    if let Some(read_set_entry::What::Key(key)) = &read.what { Some(key.clone()) } else { None }
}

/// Removes what an outcome says about index entries. `operations` has the lengths of the client's two branches.
pub(super) fn hide_index_entries(outcome: &mut Outcome, operations: [usize; 2], primary: &Key) {
    match &mut outcome.kind {
        Some(outcome::Kind::Applied(applied)) => {
            applied.results.truncate(operations[usize::from(applied.otherwise)])
        }
        Some(outcome::Kind::Conflict(conflict)) if index::parse_key(&conflict.key).is_some() => {
            conflict.key = primary.to_bytes();
        }
        _ => {}
    }
}
