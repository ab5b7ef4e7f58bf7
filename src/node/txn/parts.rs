//! Cuts a transaction into parts: one a shard, and several where one entry could not hold it.
//!
//! Promises: each operation and each thing relied on is in one part, and each part in one shard, by the map
//! given; the home shard has the last one. Does not send anything.

use std::collections::BTreeMap;

use prost::Message;

use nodenomad_model::id::ShardId;
use nodenomad_model::key::{Key, KeyError, KeyRange};
use nodenomad_model::map::ShardMap;
use nodenomad_model::txn::{PART_OPERATIONS_MAX, range_of, span_of};
use nodenomad_model::wire::{Operation, Reliance, Span, Transaction, reliance};
use nodenomad_net::fault::{Bug, Knob, knob, planted};

/// Bytes of one part; a larger single operation still goes, alone.
const PART_MAX_BYTES: usize = 4 << 20;

/// A part of a transaction.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Part {
    pub transaction: Transaction,
    /// Which of all operations of the transaction these are.
    pub places: Vec<usize>,
    pub bytes: usize,
}

/// A transaction, cut.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Parts {
    /// To be locked first, each with one of its keys.
    pub others: Vec<(Key, Part)>,
    /// Of the home shard.
    pub last: Part,
}

/// The key that says where a transaction is decided; `None`: it asks for nothing.
pub fn home_of(transaction: &Transaction) -> Option<Result<Key, KeyError>> {
    let lists = [&transaction.then, &transaction.otherwise, &transaction.conditions];
    let first = lists.into_iter().find_map(|list| list.first())?;
    Some(Key::from_internal(first.key.clone()))
}

/// `None`: the map does not say who has all of it.
pub fn cut(map: &ShardMap, whole: &Transaction, home: &Key) -> Result<Option<Parts>, KeyError> {
    let home = map.shard_of(home).map(|shard| shard.id);
    let mut parts: BTreeMap<ShardId, Vec<(Key, Part)>> = BTreeMap::new();
    let mut add = |shard: ShardId, key: Key, bytes: usize, put: &dyn Fn(&mut Part)| {
        let of_shard = parts.entry(shard).or_default();
        let is_full = |part: &Part| {
            part.places.len() + part.transaction.relies_on.len() >= PART_OPERATIONS_MAX
                || part.bytes > 0 && part.bytes + bytes > knob(Knob::TransactionPartBytes, PART_MAX_BYTES)
        };
        if of_shard.last().is_none_or(|(_, part)| is_full(part) && !planted(Bug::OnePartAShard)) {
            let transaction = Transaction { snapshot: whole.snapshot, ..Transaction::default() };
            of_shard.push((key, Part { transaction, ..Part::default() }));
        }
        let (_, part) = of_shard.last_mut().expect("there is one now");
        part.bytes += bytes;
        put(part);
    };
    for relied in &whole.relies_on {
        for (shard, key, relied) in in_shards(map, relied)? {
            let Some(shard) = shard else { return Ok(None) };
            add(shard, key, relied.encoded_len(), &|part| part.transaction.relies_on.push(relied.clone()));
        }
    }
    for (place, operation) in whole.then.iter().enumerate() {
        let key = Key::from_internal(operation.key.clone())?;
        let Some(shard) = map.shard_of(&key) else { return Ok(None) };
        add(shard.id, key, operation.encoded_len(), &|part| {
            part.transaction.then.push(operation.clone());
            part.places.push(place);
        });
    }
    let Some(home) = home else { return Ok(None) };
    let last = parts.get_mut(&home).and_then(Vec::pop).map(|(_, part)| part);
    let last = last.unwrap_or_else(|| Part {
        transaction: Transaction { snapshot: whole.snapshot, ..Transaction::default() },
        ..Part::default()
    });
    Ok(Some(Parts { others: parts.into_values().flatten().collect(), last }))
}

/// True if one shard holds all of it, and one entry can.
pub fn is_one(map: &ShardMap, whole: &Transaction, home: &Key) -> Result<bool, KeyError> {
    let Some(shard) = map.shard_of(home) else { return Ok(false) };
    let operations = || whole.conditions.iter().chain(&whole.then).chain(&whole.otherwise);
    let count = operations().count() + whole.relies_on.len();
    let is_inside = |operation: &Operation| {
        Key::from_internal(operation.key.clone()).is_ok_and(|key| shard.range.contains(&key))
    };
    if count > PART_OPERATIONS_MAX || !operations().all(is_inside) || whole.encoded_len() > PART_MAX_BYTES * 4
    {
        return Ok(false);
    }
    for relied in &whole.relies_on {
        if in_shards(map, relied)?.iter().any(|(of, ..)| *of != Some(shard.id)) {
            return Ok(false);
        }
    }
    Ok(true)
}

/// What is relied on, shard by shard; a range that no shard holds all of is of nobody.
fn in_shards(map: &ShardMap, relied: &Reliance) -> Result<Vec<(Option<ShardId>, Key, Reliance)>, KeyError> {
    match &relied.what {
        None => Ok(Vec::new()),
        Some(reliance::What::Key(key)) => {
            let key = Key::from_internal(key.clone())?;
            Ok(vec![(map.shard_of(&key).map(|shard| shard.id), key, relied.clone())])
        }
        Some(reliance::What::Span(span)) => {
            let range = range_of(span.clone())?;
            let pieces = map.shards_in(&range).map(|shard| {
                let piece = shard.range.intersection(&range);
                let what = Some(reliance::What::Span(span_of(&piece)));
                (Some(shard.id), piece.start, Reliance { what, ..relied.clone() })
            });
            Ok(pieces.collect())
        }
    }
}

impl Parts {
    /// Where all but the last have locks.
    pub fn spans(&self) -> Vec<Span> {
        self.others.iter().filter_map(|(_, part)| part.span()).collect()
    }
}

impl Part {
    /// From its first to its last key: where it has locks.
    pub fn span(&self) -> Option<Span> {
        let keys = self
            .transaction
            .then
            .iter()
            .filter_map(|operation| Key::from_internal(operation.key.clone()).ok());
        let keys = keys.map(|key| KeyRange::new(key.clone(), Some(key.successor())));
        let relied = self.transaction.relies_on.iter().filter_map(|relied| match relied.what.clone()? {
            reliance::What::Key(key) => {
                let key = Key::from_internal(key).ok()?;
                Some(KeyRange::new(key.clone(), Some(key.successor())))
            }
            reliance::What::Span(span) => range_of(span).ok(),
        });
        let joined = keys.chain(relied).reduce(|one, other| {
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

    /// Shards that begin with the first user key, `h` and `p`.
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
            let name = nodenomad_model::system::SystemKey::Shard(ShardId(n as u64 + 1)).key();
            map.set(&name, Some(&record.encode_to_vec()), nodenomad_model::time::Timestamp(n as u64 + 1))
                .unwrap();
        }
        map
    }

    fn put(name: &str, bytes: usize) -> Operation {
        let put = Put { value: vec![7; bytes].into(), ttl_ms: 0, ..Default::default() };
        Operation { key: key(name).to_bytes(), condition: None, change: Some(operation::Change::Put(put)) }
    }

    #[test]
    fn every_operation_is_in_one_part_and_the_home_comes_last() {
        let all = KeyRange::new(key("a"), Some(key("i")));
        let relies_on =
            vec![Reliance { what: Some(reliance::What::Span(span_of(&all))), ..Default::default() }];
        let then = vec![put("i", 1), put("a", 1), put("z", 1), put("j", 1)];
        let whole = Transaction { snapshot: 5, relies_on, then, ..Default::default() };
        let home = home_of(&whole).unwrap().unwrap();
        assert_eq!((&home, is_one(&map(), &whole, &home)), (&key("i"), Ok(false)));
        let parts = cut(&map(), &whole, &home).unwrap().unwrap();
        assert_eq!(parts.last.places, [0, 3]);
        assert_eq!(parts.others.iter().map(|(_, part)| part.places.clone()).collect::<Vec<_>>(), [[1], [2]]);
        let relied = |part: &Part| part.transaction.relies_on.len();
        assert_eq!((relied(&parts.last), relied(&parts.others[0].1), relied(&parts.others[1].1)), (1, 1, 0));
        let span = range_of(parts.others[0].1.span().unwrap()).unwrap();
        assert_eq!(span, KeyRange::new(key("a"), Some(key("h"))));
        let alone = Transaction { then: vec![put("i", 1), put("j", 1)], ..Default::default() };
        assert_eq!(is_one(&map(), &alone, &home), Ok(true));
    }

    #[test]
    fn large_parts_go_in_several() {
        let then = ["a", "b", "c", "d", "e"].map(|name| put(name, PART_MAX_BYTES / 2 - 99)).to_vec();
        let whole = Transaction { then, ..Default::default() };
        let parts = cut(&map(), &whole, &key("a")).unwrap().unwrap();
        assert_eq!((parts.others.len(), parts.last.places.len()), (2, 1));
    }
}
