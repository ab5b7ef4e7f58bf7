//! Serializes a value as a `DUMP` payload.

use bytes::Bytes;

use super::rdb::{self, Writer};
use super::{groups, stream};
use crate::collections::view::{CommandError, KeyContent, WriteBuffer};
use nodenomad_model::collection::Kind;
use nodenomad_model::collection::dict::{Hash, Set};
use nodenomad_model::collection::list::List;
use nodenomad_model::collection::sorted_set::SortedSet;

/// `content` is the content of the key's row.
pub fn payload(key: &Bytes, content: KeyContent, keys: &WriteBuffer) -> Result<Bytes, CommandError> {
    let mut writer = Writer::default();
    match content {
        KeyContent::String(string) => {
            writer.raw(&[rdb::STRING]);
            writer.string(&string);
        }
        KeyContent::Collection { kind, .. } => collection(kind, key, keys, &mut writer)?,
    }
    Ok(writer.finish())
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
            writer.raw(&[rdb::STREAM]);
            let mut opened = keys.open(key)?;
            stream::write(&mut opened, writer)?;
            groups::write(&mut opened, writer)?;
        }
    }
    Ok(())
}
