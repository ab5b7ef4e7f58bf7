//! Lists keys within a transaction: those of its snapshot, overlaid with its own writes.
//!
//! The listed range joins the read set. So a transaction that writes is retried if another client has created, changed
//! or deleted any key in that range.

use std::collections::BTreeMap;

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_client::{Error, ListedKey, RangeQuery, Snapshot};
use nodenomad_model::data::key::KeyRange;

use super::Keyspace;

impl Keyspace {
    pub async fn snapshot(&self) -> Result<Snapshot, Error> {
        self.require_fresh_snapshot()?;
        self.txn.snapshot_of(&self.ranges).await
    }

    /// Lists the keys at the start of a range, in order, and also returns the rest of the range. `limit` applies to
    /// the keys of the snapshot, so the transaction's own writes can lengthen or empty the list.
    pub async fn list(
        &mut self,
        range: KeyRange,
        limit: u64,
    ) -> Result<(Vec<ListedKey>, Option<KeyRange>), Error> {
        if range.is_empty() {
            return Ok((Vec::new(), None));
        }
        let query = RangeQuery { limit: Some(limit), ..RangeQuery::new(range.clone()) };
        let stored: Vec<ListedKey> = self.snapshot().await?.keys(query).try_collect().await?;
        self.listed_keys += stored.len();
        let last = stored.last().filter(|_| stored.len() as u64 == limit);
        let next = last.map(|last| range.start.sibling(&last.key).successor());
        let listed = KeyRange::new(range.start.clone(), next.clone().or(range.end.clone()));
        let mut keys: BTreeMap<Bytes, Option<u8>> =
            stored.into_iter().map(|it| (it.key, it.collection)).collect();
        let own = self.written.range(listed.start.to_name()..);
        for (name, stored) in own.take_while(|(name, _)| listed.contains(&listed.start.sibling(name))) {
            match stored {
                Some(stored) => keys.insert(name.clone(), stored.collection().map(|(_, head)| head[0])),
                None => keys.remove(name),
            };
        }
        self.txn.add_range_dependency(listed)?;
        let rest = next.map(|next| KeyRange::new(next, range.end)).filter(|rest| !rest.is_empty());
        Ok((keys.into_iter().map(|(key, collection)| ListedKey { key, collection }).collect(), rest))
    }
}
