//! Serializes a value as a `DUMP` payload.

use bytes::Bytes;
use nodenomad_model::data::collection::Kind;
use nodenomad_model::data::collection::dict::{Hash, Set};
use nodenomad_model::data::collection::field_expiry::has_expiring_fields;
use nodenomad_model::data::collection::list::List;
use nodenomad_model::data::collection::sorted_set::SortedSet;

use super::rdb::{self, Writer};
use super::{groups, stream};
use crate::collections::view::{CommandError, KeyContent, WriteBuffer};

/// `content` is the content of the key's row.
pub fn payload(key: &Bytes, content: KeyContent, keys: &WriteBuffer) -> Result<Bytes, CommandError> {
    let mut writer = Writer::default();
    match content {
        KeyContent::String(string) => {
            writer.raw(&[rdb::STRING]);
            writer.string(&string);
        }
        KeyContent::Collection { head, .. } if has_expiring_fields(&head) => {
            return expiring_hash(keys.open(key)?);
        }
        KeyContent::Collection { kind, .. } => collection(kind, key, keys, &mut writer)?,
    }
    Ok(writer.finish())
}

/// The earliest time comes first. Each field has its distance from that time plus 1, or 0 if it does not expire.
fn expiring_hash(mut hash: Hash) -> Result<Bytes, CommandError> {
    let (names, values): (Vec<Bytes>, Vec<Bytes>) = hash.all()?.into_iter().unzip();
    let times = hash.expiry_times(&names)?;
    let mut writer = Writer::default();
    // The fields that had times may all have expired.
    let earliest_ms = times.iter().flatten().copied().min();
    writer.raw(&[if earliest_ms.is_some() { rdb::HASH_EXPIRING } else { rdb::HASH }]);
    earliest_ms.into_iter().for_each(|ms| writer.raw(&ms.to_le_bytes()));
    writer.length(names.len() as u64);
    for ((name, value), at_ms) in names.iter().zip(&values).zip(times) {
        if let Some(earliest_ms) = earliest_ms {
            writer.length(at_ms.map_or(0, |at_ms| at_ms - earliest_ms + 1));
        }
        writer.string(name);
        writer.string(value);
    }
    Ok(if earliest_ms.is_some() { writer.finish_as(rdb::VERSION_7_4) } else { writer.finish() })
}

fn collection(kind: Kind, key: &Bytes, keys: &WriteBuffer, writer: &mut Writer) -> Result<(), CommandError> {
    match kind {
        Kind::List => {
            let mut list: List = keys.open(key)?;
            writer.raw(&[rdb::LIST]);
            writer.length(list.len());
            list.range(0..list.len())?.iter().for_each(|item| writer.string(item));
        }
        Kind::Set => {
            let mut set: Set = keys.open(key)?;
            writer.raw(&[rdb::SET]);
            writer.length(set.len());
            set.names()?.iter().for_each(|member| writer.string(member));
        }
        Kind::Hash => {
            let mut hash: Hash = keys.open(key)?;
            writer.raw(&[rdb::HASH]);
            writer.length(hash.len());
            for (name, value) in hash.all()? {
                writer.string(&name);
                writer.string(&value);
            }
        }
        Kind::SortedSet => {
            let mut set: SortedSet = keys.open(key)?;
            writer.raw(&[rdb::SORTED_SET]);
            writer.length(set.len());
            for (member, score) in set.range(0..set.len())? {
                writer.string(&member);
                writer.raw(&score.to_le_bytes());
            }
        }
        Kind::Stream => {
            writer.raw(&[rdb::STREAM_7_2]);
            let mut opened = keys.open(key)?;
            stream::write(&mut opened, writer)?;
            groups::write(&mut opened, writer)?;
        }
    }
    Ok(())
}
