//! Builds a value from a `DUMP` payload. Empty collections, duplicate members and scores that are not numbers are
//! malformed, because no command could have created them.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::packed::{read_intset, read_listpack, read_ziplist};
use super::rdb::{self, Reader, malformed, require};
use super::{groups, stream};
use crate::collections::view::{CommandError, KeyContent, WriteBuffer};
use crate::error_replies::TOO_LONG;
use crate::number::parse_score;
use crate::values::budget::Budget;
use nodenomad_model::collection::dict::{Hash, Set};
use nodenomad_model::collection::list::List;
use nodenomad_model::collection::sorted_set::SortedSet;
use nodenomad_model::collection::stream::Stream;
use nodenomad_model::collection::{Collection, End, PageNumber};
use nodenomad_model::key::VALUE_MAX_BYTES;

/// The kinds of node in a list: one large item, or a listpack of items.
const PLAIN_NODE: u64 = 1;
const PACKED_NODE: u64 = 2;

/// The content of a key's row, and the pages of a collection.
type Value = (KeyContent, BTreeMap<PageNumber, Option<Bytes>>);

pub fn value(payload: &Bytes, keys: &WriteBuffer) -> Result<Value, CommandError> {
    let (reader, budget) = (&mut Reader::open(payload)?, &mut Budget::default());
    let encoding = reader.byte()?;
    let value = match encoding {
        rdb::STRING => match reader.string(budget)? {
            string if string.len() > VALUE_MAX_BYTES => return Err(CommandError::reject(TOO_LONG)),
            string => (KeyContent::String(string), BTreeMap::new()),
        },
        rdb::LIST | rdb::LIST_ZIPLISTS | rdb::LIST_LISTPACKS => {
            let mut list = keys.create::<List>()?;
            for item in elements(encoding, reader, budget)? {
                list.push(End::Last, item)?;
            }
            finish(list)?
        }
        rdb::SET | rdb::SET_INTSET | rdb::SET_LISTPACK => {
            let mut set = keys.create::<Set>()?;
            for member in elements(encoding, reader, budget)? {
                require(set.put(&member, Bytes::new())?)?;
            }
            finish(set)?
        }
        rdb::HASH | rdb::HASH_ZIPLIST | rdb::HASH_LISTPACK => {
            let mut hash = keys.create::<Hash>()?;
            for pair in elements(encoding, reader, budget)?.chunks(2) {
                require(pair.len() == 2 && hash.put(&pair[0], pair[1].clone())?)?;
            }
            finish(hash)?
        }
        rdb::SORTED_SET | rdb::SORTED_SET_ZIPLIST | rdb::SORTED_SET_LISTPACK => {
            let mut set = keys.create::<SortedSet>()?;
            for (member, score) in scored_members(encoding, reader, budget)? {
                require(!score.is_nan() && set.put(&member, score)?.is_none())?;
            }
            finish(set)?
        }
        rdb::STREAM | rdb::STREAM_7_0 => {
            let mut new = keys.create::<Stream>()?;
            stream::read(reader, budget, &mut new)?;
            groups::read(encoding, reader, budget, &mut new)?;
            finish(new)?
        }
        _ => return Err(malformed()),
    };
    require(reader.0.is_empty())?;
    Ok(value)
}

fn finish<'a, C: Collection<'a>>(collection: C) -> Result<Value, CommandError> {
    let changes = collection.finish()?;
    Ok((KeyContent::Collection { kind: C::KIND, head: changes.head.ok_or_else(malformed)? }, changes.pages))
}

/// Reads the strings of a collection. Those of a hash or a sorted set form pairs.
fn elements(encoding: u8, reader: &mut Reader, budget: &mut Budget) -> Result<Vec<Bytes>, CommandError> {
    let parts = match encoding {
        rdb::LIST | rdb::SET | rdb::LIST_ZIPLISTS | rdb::LIST_LISTPACKS => reader.length()?,
        rdb::HASH => reader.length()?.saturating_mul(2),
        _ => 1,
    };
    let mut elements = Vec::new();
    for _ in 0..parts {
        let node = if encoding == rdb::LIST_LISTPACKS { reader.length()? } else { PACKED_NODE };
        let part = reader.string(budget)?;
        match (encoding, node) {
            (rdb::LIST | rdb::SET | rdb::HASH, _) | (_, PLAIN_NODE) => elements.push(part),
            (rdb::SET_INTSET, _) => elements.extend(read_intset(part, budget)?),
            (rdb::LIST_ZIPLISTS | rdb::HASH_ZIPLIST | rdb::SORTED_SET_ZIPLIST, _) => {
                elements.extend(read_ziplist(part, budget)?);
            }
            (_, PACKED_NODE) => elements.extend(read_listpack(part, budget)?),
            _ => return Err(malformed()),
        }
    }
    Ok(elements)
}

fn scored_members(
    encoding: u8,
    reader: &mut Reader,
    budget: &mut Budget,
) -> Result<Vec<(Bytes, f64)>, CommandError> {
    if encoding == rdb::SORTED_SET {
        let members = 0..reader.length()?;
        return members
            .map(|_| Ok((reader.string(budget)?, f64::from_bits(reader.little_endian(8)?))))
            .collect();
    }
    let parse = |pair: &[Bytes]| Some((pair[0].clone(), parse_score(pair.get(1)?)?));
    elements(encoding, reader, budget)?.chunks(2).map(|pair| parse(pair).ok_or_else(malformed)).collect()
}
