//! Repairs indexes in place after a loss of writes, while clients keep writing.
//!
//! Each correction has its row and its entry in the read set. A page is compared again until it needs no correction.
//! As in a backfill, the coordinator computes a missing entry from its row.

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::wire::{Check, Delete, Owner, ReadSetEntry, Transaction, operation, read_set_entry};
use nodenomad_schema::StoredSchema;

use super::backfill::operation_on;
use super::check::{CheckReport, WrongEntry};
use crate::error::Error;
use crate::kv::Client;

/// The number of corrections in one transaction, unless it conflicts.
const BATCH_ENTRIES: usize = 256;

impl Client {
    /// Makes the ready indexes match the rows. Returns false if rows share a unique value. Only a member can do this.
    #[doc(hidden)]
    pub async fn repair_indexes(&self, stored: &StoredSchema) -> Result<bool, Error> {
        // Stray entries come first, because they can hold the unique values of other rows.
        let passes: Vec<_> =
            stored.maintained().filter(|index| index.ready_at != 0).map(Some).chain([None]).collect();
        let mut is_complete = true;
        for index in passes {
            let mut remaining = index.map_or_else(|| stored.range(), |index| stored.index_of(index).all());
            loop {
                let mut rest = remaining.clone();
                let Some(page) = self.next_page(&mut rest).await? else { break };
                let mut report = CheckReport::default();
                let wrong = match index {
                    Some(index) => self.find_stray_entries(stored, index, &page, &mut report).await?,
                    None => self.find_missing_entries(stored, &page, &mut report).await?,
                };
                if wrong.is_empty() {
                    is_complete &= report.is_clean();
                    remaining = rest;
                }
                self.correct_entries(wrong, page.at).await?;
            }
        }
        Ok(is_complete)
    }

    async fn correct_entries(&self, mut wrong: Vec<WrongEntry>, at: Timestamp) -> Result<(), Error> {
        wrong.sort_by(|one, other| one.entry.cmp(&other.entry));
        wrong.dedup_by(|one, other| one.entry == other.entry);
        let writer = self.with_claim(Owner::Indexer, 0);
        let mut batches: Vec<&[WrongEntry]> = wrong.chunks(BATCH_ENTRIES).collect();
        while let Some(batch) = batches.pop() {
            let mut transaction = Transaction { snapshot: at.0, ..Transaction::default() };
            for WrongEntry { entry, row, is_missing } in batch {
                for key in [entry, row] {
                    let what = Some(read_set_entry::What::Key(key.to_bytes()));
                    transaction.relies_on.push(ReadSetEntry { what, ..ReadSetEntry::default() });
                }
                transaction.then.push(match *is_missing {
                    true => operation_on(row, operation::Change::Check(Check {})),
                    false => operation_on(entry, operation::Change::Delete(Delete {})),
                });
            }
            transaction.then.sort_by(|one, other| one.key.cmp(&other.key));
            transaction.then.dedup_by(|one, other| one.key == other.key);
            match writer.forward_commit(transaction).await {
                // A batch is invalid if two of its rows share a unique value.
                Err(Error::Conflict(_) | Error::Invalid(_)) if batch.len() > 1 => {
                    batches.extend(batch.chunks(batch.len().div_ceil(2)))
                }
                Ok(_) | Err(Error::Conflict(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
