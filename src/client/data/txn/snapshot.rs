//! MVCC snapshot reads across any keys and shards.
//!
//! All reads of a snapshot use the same timestamp. They see everything that was committed at or before that
//! timestamp, and nothing later. A snapshot takes no locks and blocks no writer. It does not delay garbage
//! collection: once its timestamp is older than the retained history, reads fail with [`Error::TooOld`].

use std::collections::BTreeMap;

use futures_util::TryStreamExt;
use futures_util::stream::BoxStream;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};

use crate::data::range::{ListedKey, RangeQuery, RangeStream, StoredRow};
use crate::error::Error;
use crate::kv::{Client, Consistency, FoundRow, ReadOptions, Value};

/// A read-only view of the cluster at one timestamp. Cheap to clone.
#[derive(Clone)]
pub struct Snapshot {
    client: Client,
    at: Timestamp,
}

impl Client {
    /// Returns a snapshot at the given timestamp, for example the timestamp of a write.
    pub fn snapshot(&self, at: Timestamp) -> Snapshot {
        Snapshot { client: self.clone(), at }
    }

    /// Returns a snapshot that includes every write that was acknowledged to any client before this call.
    pub async fn fresh_snapshot(&self) -> Result<Snapshot, Error> {
        self.fresh_snapshot_of(&[]).await
    }

    /// Like [`Client::fresh_snapshot`], for a caller that will read only `keys`. Only the shards that hold
    /// these keys are contacted, so the call succeeds even while another shard has no quorum. Reads of other
    /// keys may be slightly stale.
    pub async fn fresh_snapshot_of(&self, keys: &[KeyRange]) -> Result<Snapshot, Error> {
        Ok(self.snapshot(self.0.fresh_timestamp(self.0.timeout, keys).await?))
    }
}

impl Snapshot {
    /// The snapshot's timestamp.
    pub fn at(&self) -> Timestamp {
        self.at
    }

    /// Returns the value of a key in the snapshot.
    pub async fn get(&self, key: &[u8]) -> Result<Option<Value>, Error> {
        self.client.get_with(key, &self.options()).await
    }

    /// Reads several keys from the snapshot, including collections.
    pub async fn get_many(&self, keys: &[Key]) -> Result<BTreeMap<Key, Option<FoundRow>>, Error> {
        self.client.get_many(keys, &self.options()).await
    }

    /// Returns the keys of a range in the snapshot, including the keys of collection pages.
    pub async fn pages(&self, range: KeyRange) -> Result<Vec<Key>, Error> {
        let start = range.start.clone();
        let query = RangeQuery { options: self.options(), ..RangeQuery::new(range) };
        self.client.keys_and_pages(query).map_ok(|listed| start.sibling(&listed.key)).try_collect().await
    }

    /// Like [`Client::keys`], in the snapshot. The query's `options` are ignored.
    #[doc(hidden)]
    pub fn keys(&self, query: RangeQuery) -> BoxStream<'static, Result<ListedKey, Error>> {
        self.client.keys(RangeQuery { options: self.options(), ..query })
    }

    /// Scans the rows of a range in the snapshot. The query's `options` are ignored.
    pub fn range(&self, query: RangeQuery) -> RangeStream {
        self.client.range(RangeQuery { options: self.options(), ..query })
    }

    /// Scans all stored rows of a range page by page, including collections and their pages. Used to copy a
    /// cluster's data. Rows that were written at or before `known` are returned without their values.
    pub fn stored(
        &self,
        range: KeyRange,
        known: Timestamp,
    ) -> BoxStream<'static, Result<Vec<StoredRow>, Error>> {
        self.client.stored(RangeQuery { options: self.options(), ..RangeQuery::new(range) }, known)
    }

    /// Like [`Snapshot::stored`], for a backup. A busy node delays the pages in favor of other requests.
    #[doc(hidden)]
    pub fn stored_in_background(
        &self,
        range: KeyRange,
        known: Timestamp,
    ) -> BoxStream<'static, Result<Vec<StoredRow>, Error>> {
        let query = RangeQuery { options: self.options(), ..RangeQuery::new(range) };
        self.client.stored_in_background(query, known)
    }

    /// Like [`Snapshot::stored`], for at most `limit` rows.
    #[doc(hidden)]
    pub fn first_rows(
        &self,
        range: KeyRange,
        limit: usize,
        known: Timestamp,
    ) -> BoxStream<'static, Result<Vec<StoredRow>, Error>> {
        let limit = Some(limit as u64);
        self.client.stored(RangeQuery { limit, options: self.options(), ..RangeQuery::new(range) }, known)
    }

    fn options(&self) -> ReadOptions {
        ReadOptions { consistency: Consistency::Linearizable, at: Some(self.at) }
    }
}
