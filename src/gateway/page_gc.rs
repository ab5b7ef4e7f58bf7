//! Garbage collection of collection pages.
//!
//! Deleting, overwriting or expiring a large collection changes only its head row. Its pages stay behind under keys
//! that name its generation, and no command reads them again. They are removed in three ways:
//!
//! - A gateway that replaces a collection in a transaction calls [`remove`].
//! - A shard's leader does so when it applies the deletion of a head, whichever client sent it.
//! - Every leader scans its shards periodically. It skips a shard in which it found no pages, until one is written.
//!
//! The services crate runs the last two.
//!
//! A restore can write the same generation again. So a page is removed only if it was written before the time at which
//! it was known to be garbage, in a transaction that fails if the page is written meanwhile.

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_client::{Client, Error, Txn};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::collection::may_have_pages;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::RowKind;

/// A younger page can belong to a copy whose head is written last. Such a copy ends within 30 minutes.
pub const PAGE_AGE_MIN_MS: u64 = 35 * 60 * 1000;

/// A generation of a collection that was deleted, replaced or has expired.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadGeneration {
    pub owner: Key,
    pub generation: u64,
}

/// Removes the pages that were written up to `until`, unless the owner holds that generation.
pub async fn remove(client: &Client, garbage: &DeadGeneration, until: Timestamp) -> Result<(), Error> {
    let mut remaining = garbage.owner.pages(garbage.generation);
    while let Some(last) = client.txn(|txn| remove_batch(txn, garbage, remaining.clone(), until)).await? {
        remaining.start = last.successor();
    }
    Ok(())
}

/// Handles the first pages in `range`, and returns the key of the last one.
async fn remove_batch(
    txn: Txn,
    garbage: &DeadGeneration,
    range: KeyRange,
    until: Timestamp,
) -> Result<Option<Key>, Error> {
    let snapshot = txn.snapshot_of(&[KeyRange::of(&garbage.owner), range.clone()]).await?;
    // The owner is not in the read set, because a busy new collection under that key would always conflict.
    let owner = snapshot.get_many(std::slice::from_ref(&garbage.owner)).await?.into_values().flatten().next();
    if owner.is_some_and(|it| generation(it.kind, &it.value.value) == Some(garbage.generation)) {
        return Ok(None);
    }
    let rows = snapshot.stored(range, Timestamp::MAX).try_next().await?.unwrap_or_default();
    for row in rows.iter().filter(|row| row.kind == RowKind::Page && row.stamp <= until) {
        txn.add_read_dependency(row.key.clone(), None)?;
        txn.remove(row.key.clone())?;
    }
    Ok(rows.last().map(|row| row.key.clone()))
}

/// The generation that a row names, if it is the head of a collection with pages.
pub fn generation(kind: RowKind, value: &Bytes) -> Option<u64> {
    let (head, generation) = value.split_last_chunk()?;
    (kind == RowKind::Collection && may_have_pages(&value.slice_ref(head)))
        .then(|| u64::from_be_bytes(*generation))
}
