//! Repairs indexes in place after a loss of writes, while clients keep writing.
//!
//! Each correction has its row and its entry in the read set. A page is compared again until it needs no correction.

use super::check::{CheckReport, WrongEntry};
use crate::error::Error;
use crate::kv::Client;
use nodenomad_model::time::Timestamp;
use nodenomad_model::wire::{Operation, ReadSetEntry, Transaction, read_set_entry};
use nodenomad_schema::StoredSchema;

/// The number of corrections in one transaction, unless it conflicts.
const BATCH_ENTRIES: usize = 256;

impl Client {
    /// Makes the ready indexes match the rows. Returns false if rows share a unique value. Only a member can do this.
    #[doc(hidden)]
    pub async fn repair_indexes(&self, stored: &StoredSchema) -> Result<bool, Error> {
        // Stray entries come first, because they can hold the unique values of other rows.
        let passes: Vec<_> = stored
            .record
            .indexes
            .iter()
            .filter(|index| index.ready_at != 0)
            .map(Some)
            .chain([None])
            .collect();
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
        let mut batches: Vec<&[WrongEntry]> = wrong.chunks(BATCH_ENTRIES).collect();
        while let Some(batch) = batches.pop() {
            let mut transaction = Transaction { snapshot: at.0, ..Transaction::default() };
            for WrongEntry { entry, row, correction } in batch {
                for key in [entry, row] {
                    let what = Some(read_set_entry::What::Key(key.to_bytes()));
                    transaction.relies_on.push(ReadSetEntry { what, ..ReadSetEntry::default() });
                }
                let change = Some(correction.clone());
                transaction.then.push(Operation { key: entry.to_bytes(), condition: None, change });
            }
            match self.forward_commit(transaction).await {
                Err(Error::Conflict(_)) if batch.len() > 1 => {
                    batches.extend(batch.chunks(batch.len().div_ceil(2)))
                }
                Ok(_) | Err(Error::Conflict(_)) => {}
                Err(error) => return Err(error),
            }
        }
        Ok(())
    }
}
