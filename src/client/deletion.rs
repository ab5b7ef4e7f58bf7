//! Deletes all keys of a range, for `FLUSHDB`, `FLUSHALL` and `nomad kv del --prefix`.
//!
//! From cluster version 4 on, a data job deletes the keys on disk. The client deletes the keys of the memory tier,
//! which has no transactions, and below that version all keys. A deletion is not atomic, and skips the rows of graphs
//! and views. The pages of collections are left to the garbage collector, as after the deletion of one key.

use futures_util::TryStreamExt;

use super::batch::BatchOperation;
use super::effects::Effects;
use super::error::Error;
use super::kv::Client;
use super::range::{ListedKey, RangeQuery};
use nodenomad_model::key::{Database, KeyRange};

/// Decides whether a deletion may go on without waiting for its pending deletes, whose keys have this number and size.
#[doc(hidden)]
pub type MayBuffer<'a> = &'a (dyn Fn(usize, usize) -> bool + Sync);

#[doc(hidden)]
impl Client {
    /// Deletes the keys of `ranges` in concurrent batches, without a job. `effects` counts them.
    pub async fn delete_ranges(
        &self,
        ranges: &[KeyRange],
        effects: &Effects,
        may_buffer: MayBuffer<'_>,
    ) -> Result<(), Error> {
        for database in (0..Database::COUNT).filter_map(Database::new) {
            let parts: Vec<KeyRange> =
                ranges.iter().map(|range| range.intersection(&database.range())).collect();
            for part in parts.into_iter().filter(|part| !part.is_empty()) {
                let deleted = self.database(database).delete_range(part, may_buffer).await;
                effects.commit(effects.record(0, deleted)?);
            }
        }
        Ok(())
    }

    /// Deletes the keys in a range of the client's database, and returns their number.
    async fn delete_range(&self, range: KeyRange, may_buffer: MayBuffer<'_>) -> Result<u64, Error> {
        let mut keys = self.keys(RangeQuery::new(range));
        let mut deletes = self.batcher();
        let mut pending = (0, 0);
        loop {
            let key = match keys.try_next().await {
                Ok(Some(listed)) => listed.key,
                Ok(None) => return Ok(deletes.finish().await?.applied),
                Err(error) => return Err(deletes.abort(error).await),
            };
            pending = (pending.0 + 1, pending.1 + key.len());
            if let Err(error) = deletes.push(BatchOperation::Delete { key }).await {
                return Err(deletes.abort(error).await);
            }
            if !may_buffer(pending.0, pending.1) {
                deletes.flush().await?;
                pending = (0, 0);
            }
        }
    }

    /// Whether any of the ranges has a key.
    pub async fn has_any_key(&self, ranges: &[KeyRange]) -> Result<bool, Error> {
        for range in ranges {
            if self.first_key(range.clone()).await?.is_some() {
                return Ok(true);
            }
        }
        Ok(false)
    }

    /// Returns the first key of a range, if it has one.
    pub async fn first_key(&self, range: KeyRange) -> Result<Option<ListedKey>, Error> {
        // A node counts the pages of collections toward a limit, so a limit of one would take a request for each.
        self.keys(RangeQuery::new(range)).try_next().await
    }
}
