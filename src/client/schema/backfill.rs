//! Fills new indexes and empties dropped ones while clients keep writing. Both start only when the change is in force.
//!
//! A backfill transaction only names rows. Its coordinator reads them and writes their entries, with the rows in the
//! read set. A row that is written after the scan needs no backfill, because its writer has added the entries.

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::wire::{Check, Delete, Operation, Owner, Transaction, operation};
use nodenomad_schema::{RowRole, StoredSchema};

use super::pages::{OnProgress, Phase};
use crate::data::range::StoredRow;
use crate::error::Error;
use crate::kv::{Client, ReadOptions};
use crate::request::retry::{Retry, RetryKind};
use crate::request::write::WriteOutcome;

pub(super) fn operation_on(key: &Key, change: operation::Change) -> Operation {
    Operation { key: key.to_bytes(), condition: None, change: Some(change) }
}

impl Client {
    /// Adds all rows to the indexes that are not ready. Returns the timestamp from which these indexes are complete.
    pub(super) async fn backfill(
        &self,
        stored: &StoredSchema,
        progress: OnProgress<'_>,
    ) -> Result<Timestamp, Error> {
        // The claim makes the coordinator use a version that has the new indexes.
        let writer = self.with_claim(Owner::Indexer, stored.record.since);
        let (mut remaining, mut done, mut complete_at) = (stored.range(), 0, Timestamp::ZERO);
        while let Some(mut page) = self.next_page(&mut remaining).await? {
            done += page.rows.len() as u64;
            page.rows.retain(|row| stored.schema.role(row.key.name()) == RowRole::Document);
            complete_at = complete_at.max(writer.backfill_rows(page.rows).await?);
            progress(Phase::Indexing, done);
        }
        // Earlier snapshots can contain rows that were deleted before the scan reached them.
        Ok(complete_at.max(self.fresh_snapshot_of(&[stored.range()]).await?.at()))
    }

    async fn backfill_rows(&self, mut rows: Vec<StoredRow>) -> Result<Timestamp, Error> {
        let (mut retry, mut batch, mut latest) = (self.new_retry(), rows.len(), Timestamp::ZERO);
        while !rows.is_empty() {
            let count = batch.min(rows.len());
            let then =
                rows[..count].iter().map(|row| operation_on(&row.key, operation::Change::Check(Check {})));
            let transaction = Transaction { then: then.collect(), ..Transaction::default() };
            match self.forward_commit(transaction).await {
                Ok(committed) => {
                    rows.drain(..count);
                    (retry, batch, latest) = (self.new_retry(), count * 2, latest.max(committed.stamp));
                }
                // The transaction is idempotent, so an unknown outcome is retried too.
                Err(error @ (Error::Conflict(_) | Error::Unknown(_))) => {
                    retry.attempt().map_err(|_| error)?;
                    retry.back_off(&self.0.rng).await;
                    let keys: Vec<Key> = rows[..count].iter().map(|row| row.key.clone()).collect();
                    let current = self.get_many(&keys, &ReadOptions::default()).await?;
                    rows.retain(|row| match current.get(&row.key) {
                        Some(found) => found.as_ref().is_some_and(|found| found.value.stamp == row.stamp),
                        None => true,
                    });
                    batch = count.div_ceil(2);
                }
                Err(error) => return Err(error),
            }
        }
        Ok(latest)
    }

    /// Deletes the entries of an index that no writer maintains any longer.
    pub(super) async fn delete_entries(
        &self,
        mut remaining: KeyRange,
        progress: OnProgress<'_>,
    ) -> Result<(), Error> {
        let mut done = 0;
        while let Some(page) = self.next_page(&mut remaining).await? {
            done += page.rows.len() as u64;
            self.delete_hidden(page.rows.into_iter().map(|row| row.key).collect()).await?;
            progress(Phase::Cleaning, done);
        }
        Ok(())
    }

    /// Deletes keys of the hidden keyspace.
    #[doc(hidden)]
    pub async fn delete_hidden(&self, keys: Vec<Key>) -> Result<(), Error> {
        let mut deletes: Vec<_> =
            keys.iter().map(|key| operation_on(key, operation::Change::Delete(Delete {}))).collect();
        while !deletes.is_empty() {
            if let WriteOutcome::Applied { results, .. } = self.0.write(&deletes).await? {
                deletes.drain(..results.len());
            }
        }
        Ok(())
    }

    pub(super) fn new_retry(&self) -> Retry {
        Retry::new(RetryKind::Read, self.0.timeout)
    }
}
