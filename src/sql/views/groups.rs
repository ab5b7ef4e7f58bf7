//! Applies an update to the buckets and the visible rows of a view, within a transaction.

use std::collections::BTreeMap;

use nodenomad_client::Txn;
use nodenomad_model::data::key::Key;
use nodenomad_model::data::materialized::{BUCKETS, bucket_key};
use nodenomad_model::data::row::RowKind;
use nodenomad_query::codec::{Decoder, Encoder};
use nodenomad_query::{Accumulator, DecodeError, Groups, Value, WorkBudget};

use super::definition::{ViewQuery, row_key};
use crate::error::QueryError;
use crate::pacing::Pacer;

/// Groups by their keys.
type Bucket = BTreeMap<Vec<Value>, Vec<Accumulator>>;

/// A change of a view's groups.
pub(super) enum Update {
    /// The result of the whole query.
    Replace(Groups),
    /// The changed keys' share of the result, before and after their changes.
    Difference { before: Groups, after: Groups },
}

/// Writes an update. Returns by how much the number of rows changes.
///
/// The buckets are not added to the read set, because every transaction that writes them also writes the progress row.
pub(super) async fn apply(
    txn: &Txn,
    query: &ViewQuery,
    target: &str,
    update: &Update,
) -> Result<i64, QueryError> {
    let none = Groups::default();
    let (removed, added, replaces) = match update {
        Update::Replace(all) => (&none, all, true),
        Update::Difference { before, after } => (before, after, false),
    };
    let keys: Vec<Key> = match replaces {
        true => all_buckets(target),
        false => removed.iter().chain(added.iter()).map(|(keys, _)| bucket_of(target, keys)).collect(),
    };
    let old = read(txn, &keys).await?;
    let mut new: BTreeMap<Key, Bucket> = if replaces { BTreeMap::new() } else { old.clone() };
    for (groups, is_removal) in [(added, false), (removed, true)] {
        for (keys, change) in groups.iter() {
            let bucket = new.entry(bucket_of(target, keys)).or_default();
            let group = bucket.entry(keys.clone()).or_insert_with(|| query.grouping.accumulators());
            for (own, change) in group.iter_mut().zip(change) {
                if is_removal { own.subtract(change) } else { own.merge(change).map(drop) }?;
            }
        }
    }
    let (mut growth, mut pacer) = (0, Pacer::default());
    for (key, old) in old {
        let mut new = new.remove(&key).unwrap_or_default();
        new.retain(|_, group| query.has_row(group));
        growth += new.len() as i64 - old.len() as i64;
        let encoded = encode(&new);
        if encoded == encode(&old) {
            continue;
        }
        old.keys()
            .filter(|keys| !new.contains_key(*keys))
            .try_for_each(|keys| txn.remove(row_key(target, keys)))?;
        for (keys, group) in &new {
            let mut budget = WorkBudget::default();
            let value = query.row_value(keys, group, &mut budget)?;
            let old_value = old.get(keys).and_then(|old| query.row_value(keys, old, &mut budget).ok());
            if old_value.as_ref() != Some(&value) {
                txn.write(row_key(target, keys), value.into(), RowKind::Value, None)?;
            }
            pacer.after_group(&budget).await;
        }
        if new.is_empty() { txn.remove(key) } else { txn.write(key, encoded.into(), RowKind::Value, None) }?;
    }
    Ok(growth)
}

/// Deletes all rows and buckets.
pub(super) async fn clear(txn: &Txn, target: &str) -> Result<(), QueryError> {
    for (key, bucket) in read(txn, &all_buckets(target)).await?.into_iter().filter(|(_, it)| !it.is_empty()) {
        bucket.keys().try_for_each(|keys| txn.remove(row_key(target, keys)))?;
        txn.remove(key)?;
    }
    Ok(())
}

fn all_buckets(target: &str) -> Vec<Key> {
    (0..BUCKETS).map(|bucket| bucket_key(target, bucket)).collect()
}

fn bucket_of(target: &str, keys: &[Value]) -> Key {
    let [high, low, ..] = *blake3::hash(row_key(target, keys).name()).as_bytes();
    bucket_key(target, u16::from_be_bytes([high, low]) % BUCKETS)
}

async fn read(txn: &Txn, keys: &[Key]) -> Result<BTreeMap<Key, Bucket>, QueryError> {
    let rows = txn.snapshot().await?.get_many(keys).await?.into_iter();
    let buckets =
        rows.map(|(key, row)| Ok((key, row.map_or(Ok(Bucket::new()), |row| decode(&row.value.value))?)));
    buckets.collect::<Result<_, DecodeError>>().map_err(|error| QueryError::Refused(error.to_string()))
}

fn encode(bucket: &Bucket) -> Vec<u8> {
    let mut out = Encoder::default();
    out.list(bucket, |out, (keys, group)| out.list(keys, Encoder::value).list(group, Encoder::accumulator));
    out.0
}

fn decode(stored: &[u8]) -> Result<Bucket, DecodeError> {
    let mut input = Decoder::new(stored);
    let bucket = input.list(|input| Ok((input.list(Decoder::value)?, input.list(Decoder::accumulator)?)))?;
    input.finish().map(|()| bucket)
}
