//! Partitions a transaction by shard: one part per shard, or several if one log entry cannot hold the shard's
//! part.
//!
//! Guarantees: each operation and each read dependency is in exactly one part, and each part belongs to one
//! shard of the given map. The last part belongs to the primary shard. This module sends no requests.

use std::collections::BTreeMap;

use nodenomad_model::data::key::{Key, KeyError, KeyRange};
use nodenomad_model::id::ShardId;
use nodenomad_model::metadata::map::ShardMap;
use nodenomad_model::shard::txn::{PART_OPERATIONS_MAX, range_of, span_of};
use nodenomad_model::wire::{Operation, ReadSetEntry, Span, Transaction, read_set_entry};
use nodenomad_net::fault::{Bug, Knob, knob, planted};
use prost::Message;

/// Maximum size of a part, in bytes. A larger operation gets a part of its own.
const PART_MAX_BYTES: usize = 4 << 20;

/// The part of a transaction that is sent to one shard in one request.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct TxnPart {
    pub transaction: Transaction,
    /// The index of each of this part's operations in the whole transaction.
    pub indexes: Vec<usize>,
    pub bytes: usize,
}

/// A transaction that is partitioned by shard.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct PartitionedTxn {
    /// The parts that are prepared (locked) first, each with one of its keys for routing.
    pub others: Vec<(Key, TxnPart)>,
    /// The part that is sent to the primary shard with the decision.
    pub last: TxnPart,
}

/// Returns the primary key, whose shard decides the transaction. Returns `None` if the transaction has no
/// operations or conditions.
pub fn primary_key(transaction: &Transaction) -> Option<Result<Key, KeyError>> {
    let lists = [&transaction.then, &transaction.otherwise, &transaction.conditions];
    let first = lists.into_iter().find_map(|list| list.first())?;
    Some(Key::from_internal(first.key.clone()))
}

/// Partitions a transaction by shard. Returns `None` if the shard map does not cover all of its keys.
pub fn partition(
    map: &ShardMap,
    txn: &Transaction,
    primary: &Key,
) -> Result<Option<PartitionedTxn>, KeyError> {
    let primary = map.shard_of(primary).map(|shard| shard.id);
    let mut parts: BTreeMap<ShardId, Vec<(Key, TxnPart)>> = BTreeMap::new();
    let mut add = |shard: ShardId, key: Key, bytes: usize, put: &dyn Fn(&mut TxnPart)| {
        let shard_parts = parts.entry(shard).or_default();
        let is_full = |part: &TxnPart| {
            part.indexes.len() + part.transaction.relies_on.len() >= PART_OPERATIONS_MAX
                || part.bytes > 0 && part.bytes + bytes > knob(Knob::TransactionPartBytes, PART_MAX_BYTES)
        };
        if shard_parts.last().is_none_or(|(_, part)| is_full(part) && !planted(Bug::OnePartAShard)) {
            let transaction = empty_part(txn);
            shard_parts.push((key, TxnPart { transaction, ..TxnPart::default() }));
        }
        let (_, part) = shard_parts.last_mut().expect("the shard has at least one part");
        part.bytes += bytes;
        put(part);
    };
    for dependency in &txn.relies_on {
        for (shard, key, dependency) in split_dependency(map, dependency)? {
            let Some(shard) = shard else { return Ok(None) };
            add(shard, key, dependency.encoded_len(), &|part| {
                part.transaction.relies_on.push(dependency.clone())
            });
        }
    }
    for (index, operation) in txn.then.iter().enumerate() {
        let key = Key::from_internal(operation.key.clone())?;
        let Some(shard) = map.shard_of(&key) else { return Ok(None) };
        add(shard.id, key, operation.encoded_len(), &|part| {
            part.transaction.then.push(operation.clone());
            part.indexes.push(index);
        });
    }
    let Some(primary) = primary else { return Ok(None) };
    let last = parts.get_mut(&primary).and_then(Vec::pop).map(|(_, part)| part);
    let last = last.unwrap_or_else(|| TxnPart { transaction: empty_part(txn), ..TxnPart::default() });
    Ok(Some(PartitionedTxn { others: parts.into_values().flatten().collect(), last }))
}

/// Returns a part of `txn` without reads and operations.
fn empty_part(txn: &Transaction) -> Transaction {
    Transaction { snapshot: txn.snapshot, fence: txn.fence.clone(), ..Transaction::default() }
}

/// Whether the whole transaction belongs to one shard and fits in one log entry.
pub fn is_single_part(map: &ShardMap, txn: &Transaction, primary: &Key) -> Result<bool, KeyError> {
    let Some(shard) = map.shard_of(primary) else { return Ok(false) };
    let operations = || txn.conditions.iter().chain(&txn.then).chain(&txn.otherwise);
    let count = operations().count() + txn.relies_on.len();
    let is_inside = |operation: &Operation| shard.range.contains_stored(&operation.key);
    if count > PART_OPERATIONS_MAX || !operations().all(is_inside) || txn.encoded_len() > PART_MAX_BYTES * 4 {
        return Ok(false);
    }
    for dependency in &txn.relies_on {
        let is_local = match &dependency.what {
            Some(read_set_entry::What::Key(key)) => shard.range.contains_stored(key),
            _ => split_dependency(map, dependency)?.iter().all(|(of, ..)| *of == Some(shard.id)),
        };
        if !is_local {
            return Ok(false);
        }
    }
    Ok(true)
}

/// Splits a read dependency by shard. The shard is `None` for a key that no shard in the map holds.
fn split_dependency(
    map: &ShardMap,
    dependency: &ReadSetEntry,
) -> Result<Vec<(Option<ShardId>, Key, ReadSetEntry)>, KeyError> {
    match &dependency.what {
        None => Ok(Vec::new()),
        Some(read_set_entry::What::Key(key)) => {
            let key = Key::from_internal(key.clone())?;
            Ok(vec![(map.shard_of(&key).map(|shard| shard.id), key, dependency.clone())])
        }
        Some(read_set_entry::What::Span(span)) => {
            let range = range_of(span.clone())?;
            let pieces = map.shards_in(&range).map(|shard| {
                let piece = shard.range.intersection(&range);
                let what = Some(read_set_entry::What::Span(span_of(&piece)));
                (Some(shard.id), piece.start, ReadSetEntry { what, ..dependency.clone() })
            });
            Ok(pieces.collect())
        }
    }
}

impl PartitionedTxn {
    /// The key spans that are locked by all parts except the last.
    pub fn spans(&self) -> Vec<Span> {
        self.others.iter().filter_map(|(_, part)| part.span()).collect()
    }
}

impl TxnPart {
    /// The span from the part's first key to its last key, which contains all of its locks.
    pub fn span(&self) -> Option<Span> {
        let keys = self
            .transaction
            .then
            .iter()
            .filter_map(|operation| Key::from_internal(operation.key.clone()).ok());
        let keys = keys.map(|key| KeyRange::new(key.clone(), Some(key.successor())));
        let dependency =
            self.transaction.relies_on.iter().filter_map(|dependency| match dependency.what.clone()? {
                read_set_entry::What::Key(key) => {
                    let key = Key::from_internal(key).ok()?;
                    Some(KeyRange::new(key.clone(), Some(key.successor())))
                }
                read_set_entry::What::Span(span) => range_of(span).ok(),
            });
        let joined = keys.chain(dependency).reduce(|one, other| {
            let end = one.end.zip(other.end).map(|(one, other)| one.max(other));
            KeyRange::new(one.start.min(other.start), end)
        });
        joined.map(|range| span_of(&range))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_model::wire::{Put, ShardRecord, operation};

    fn key(name: &str) -> Key {
        Key::from_name(name.as_bytes()).unwrap()
    }

    /// Returns a map of three shards, which start at the first user key, `h` and `p`.
    fn map() -> ShardMap {
        let starts = [Key::FIRST_USER, key("h"), key("p")];
        let mut map = ShardMap::default();
        for (n, start) in starts.iter().enumerate() {
            let end = starts.get(n + 1).map(Key::to_bytes).unwrap_or_default();
            let record = ShardRecord {
                shard: n as u64 + 1,
                start: start.to_bytes(),
                end,
                epoch: 1,
                ..Default::default()
            };
            let name = nodenomad_model::metadata::system::SystemKey::Shard(ShardId(n as u64 + 1)).key();
            map.set(
                &name,
                Some(&record.encode_to_vec()),
                nodenomad_model::clock::time::Timestamp(n as u64 + 1),
            )
            .unwrap();
        }
        map
    }

    fn put(name: &str, bytes: usize) -> Operation {
        let put = Put { value: vec![7; bytes].into(), ttl_ms: 0, ..Default::default() };
        Operation { key: key(name).to_bytes(), condition: None, change: Some(operation::Change::Put(put)) }
    }

    #[test]
    fn each_operation_is_in_one_part_and_the_primary_is_last() {
        let all = KeyRange::new(key("a"), Some(key("i")));
        let relies_on = vec![ReadSetEntry {
            what: Some(read_set_entry::What::Span(span_of(&all))),
            ..Default::default()
        }];
        let then = vec![put("i", 1), put("a", 1), put("z", 1), put("j", 1)];
        let txn = Transaction { snapshot: 5, relies_on, then, ..Default::default() };
        let primary = primary_key(&txn).unwrap().unwrap();
        assert_eq!((&primary, is_single_part(&map(), &txn, &primary)), (&key("i"), Ok(false)));
        let parts = partition(&map(), &txn, &primary).unwrap().unwrap();
        assert_eq!(parts.last.indexes, [0, 3]);
        assert_eq!(parts.others.iter().map(|(_, part)| part.indexes.clone()).collect::<Vec<_>>(), [[1], [2]]);
        let dependency = |part: &TxnPart| part.transaction.relies_on.len();
        assert_eq!(
            (dependency(&parts.last), dependency(&parts.others[0].1), dependency(&parts.others[1].1)),
            (1, 1, 0)
        );
        let span = range_of(parts.others[0].1.span().unwrap()).unwrap();
        assert_eq!(span, KeyRange::new(key("a"), Some(key("h"))));
        let single_shard = Transaction { then: vec![put("i", 1), put("j", 1)], ..Default::default() };
        assert_eq!(is_single_part(&map(), &single_shard, &primary), Ok(true));
    }

    #[test]
    fn large_parts_are_split() {
        let then = ["a", "b", "c", "d", "e"].map(|name| put(name, PART_MAX_BYTES / 2 - 99)).to_vec();
        let txn = Transaction { then, ..Default::default() };
        let parts = partition(&map(), &txn, &key("a")).unwrap().unwrap();
        assert_eq!((parts.others.len(), parts.last.indexes.len()), (2, 1));
    }
}
