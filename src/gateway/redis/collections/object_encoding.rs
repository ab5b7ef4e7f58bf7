//! `OBJECT ENCODING`: reports the encoding that Redis would use for a value. NodeNomad does not use these
//! encodings, so the reply only indicates the value's size.
//!
//! In Redis the encoding also depends on the value's history. Here it depends only on the current value.

use bytes::Bytes;
use nodenomad_model::data::collection::Kind;
use nodenomad_model::data::collection::dict::{Hash, Set};
use nodenomad_model::data::collection::list::List;
use nodenomad_model::data::collection::sorted_set::SortedSet;
use nodenomad_resp::number::parse_integer;
use nodenomad_resp::reply::Reply;

use crate::collections::arguments::{is_keyword, unknown_subcommand};
use crate::collections::view::{CommandError, KeyContent, WriteBuffer};
use crate::error_replies::wrong_arity;

/// The longest string that Redis stores as `embstr`.
const EMBEDDED_BYTES: usize = 44;
/// The most set members (or, below, hash fields) that Redis stores as a `listpack`, if none is longer than
/// [`LISTPACK_VALUE_BYTES`].
const LISTPACK_MEMBERS: u64 = 128;
const LISTPACK_FIELDS: u64 = 512;
const LISTPACK_VALUE_BYTES: u64 = 64;
/// The most members of an `intset`.
const INTSET_MEMBERS: u64 = 512;
/// The maximum size of a list stored as one `listpack`, and (below) the overhead of each item. Redis stores
/// integers more compactly, which is ignored here.
const LISTPACK_BYTES: u64 = 8185;
const ITEM_OVERHEAD_BYTES: u64 = 2;

/// `OBJECT ENCODING key`
pub fn run(args: &[Bytes], keys: &WriteBuffer) -> Result<Reply, CommandError> {
    if !is_keyword(&args[1], "ENCODING") {
        return Err(unknown_subcommand("OBJECT", &args[1]));
    }
    let [_, _, key] = args else { return Err(wrong_arity("object|encoding").into()) };
    let name = match keys.row(key)?.map(|row| row.content) {
        None => return Ok(Reply::Nil),
        Some(KeyContent::String(value)) => match value.len() {
            _ if parse_integer(&value).is_some() => "int",
            ..=EMBEDDED_BYTES => "embstr",
            _ => "raw",
        },
        Some(KeyContent::Collection { kind, .. }) => collection_encoding(kind, key, keys)?,
    };
    Ok(Reply::bulk(name))
}

fn collection_encoding(kind: Kind, key: &Bytes, keys: &WriteBuffer) -> Result<&'static str, CommandError> {
    Ok(match kind {
        Kind::Hash => {
            let mut hash: Hash = keys.open(key)?;
            let is_small = hash.len() <= LISTPACK_FIELDS && hash.longest_bytes()? <= LISTPACK_VALUE_BYTES;
            match is_small {
                true if hash.has_expiry_times() => "listpackex",
                true => "listpack",
                false => "hashtable",
            }
        }
        Kind::Set => {
            let mut set: Set = keys.open(key)?;
            let is_small = set.len() <= LISTPACK_MEMBERS && set.longest_bytes()? <= LISTPACK_VALUE_BYTES;
            match is_small {
                _ if set.len() <= INTSET_MEMBERS
                    && set.names()?.iter().all(|name| parse_integer(name).is_some()) =>
                {
                    "intset"
                }
                true => "listpack",
                false => "hashtable",
            }
        }
        Kind::List => {
            let mut list: List = keys.open(key)?;
            let extra_bytes = list.len() * ITEM_OVERHEAD_BYTES;
            let is_small =
                extra_bytes <= LISTPACK_BYTES && list.item_bytes()? + extra_bytes <= LISTPACK_BYTES;
            if is_small { "listpack" } else { "quicklist" }
        }
        Kind::SortedSet => {
            let mut set: SortedSet = keys.open(key)?;
            let is_small = set.len() <= LISTPACK_MEMBERS
                && set
                    .range(0..set.len())?
                    .iter()
                    .all(|(member, _)| member.len() as u64 <= LISTPACK_VALUE_BYTES);
            if is_small { "listpack" } else { "skiplist" }
        }
        Kind::Stream => "stream",
    })
}
