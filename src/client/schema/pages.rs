//! Reads a range in pages that each have their own snapshot, so that a job of any length stays within the MVCC history.

use futures_util::TryStreamExt;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::data::row::RowKind;
use nodenomad_net::fault::{Knob, knob};

use crate::data::range::{RangeQuery, StoredRow};
use crate::error::Error;
use crate::kv::{Client, ReadOptions};

/// Maximum number of rows in a page.
pub(super) const PAGE_ROWS: usize = 512;
/// A page ends once its values have this many bytes.
const PAGE_BYTES: usize = 8 << 20;

/// A step of an operation on a schema.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Phase {
    /// Waiting until every shard enforces the change.
    Fencing,
    /// Validating rows.
    Checking,
    /// Adding rows to new indexes.
    Indexing,
    /// Deleting the entries of dropped indexes.
    Cleaning,
    /// Rewriting rows.
    Migrating,
}

/// Receives the current step of an operation, and the number of rows that the step has processed.
pub type OnProgress<'a> = &'a (dyn Fn(Phase, u64) + Send + Sync);

/// Some rows as of one timestamp.
pub(super) struct Page {
    pub at: Timestamp,
    pub rows: Vec<StoredRow>,
}

impl Client {
    /// Reads the first rows of `remaining` from a fresh snapshot, and removes them from the range.
    pub(super) async fn next_page(&self, remaining: &mut KeyRange) -> Result<Option<Page>, Error> {
        if remaining.is_empty() {
            return Ok(None);
        }
        let at = self.fresh_snapshot_of(std::slice::from_ref(remaining)).await?.at();
        let page = self.page_at(remaining, at, PAGE_ROWS).await?;
        Ok(page.map(|rows| Page { at, rows }))
    }

    /// Like [`Client::next_page`], as of `at` and with at most `limit` rows. Pages of Redis collections are skipped.
    pub(super) async fn page_at(
        &self,
        remaining: &mut KeyRange,
        at: Timestamp,
        limit: usize,
    ) -> Result<Option<Vec<StoredRow>>, Error> {
        let limit = knob(Knob::BatchOperations, limit) as u64;
        let options = ReadOptions { at: Some(at), ..ReadOptions::default() };
        let query = RangeQuery { limit: Some(limit), options, ..RangeQuery::new(remaining.clone()) };
        let (mut stream, mut rows, mut bytes) = (self.stored(query, Timestamp::ZERO), Vec::new(), 0);
        while bytes < PAGE_BYTES
            && let Some(more) = stream.try_next().await?
        {
            bytes += more.iter().map(StoredRow::bytes).sum::<usize>();
            rows.extend(more);
        }
        let Some(last) = rows.last() else { return Ok(None) };
        remaining.start = last.key.successor();
        rows.retain(|row| row.kind != RowKind::Page);
        Ok(Some(rows))
    }
}
