//! `OBJECT ENCODING`: how Redis would keep what a key holds. Here it says only how much that is.
//!
//! Redis remembers what a value once was; this goes by what it is now.

use bytes::Bytes;

use super::arguments::{is, wrong_arity};
use super::number::integer;
use super::reply::Reply;
use super::view::{Content, Draft, Halt};
use nodenomad_model::collection::Kind;
use nodenomad_model::collection::dict::{Hash, Set};
use nodenomad_model::collection::list::List;
use nodenomad_model::collection::sorted_set::SortedSet;

/// Up to here Redis keeps a string together with its object.
const EMBEDDED_BYTES: usize = 44;
/// Members, and fields, that it keeps in one piece if none is longer than [`SHORT_BYTES`].
const FEW: u64 = 128;
const FEW_FIELDS: u64 = 512;
const SHORT_BYTES: u64 = 64;
/// Members of a set that are all integers.
const FEW_INTEGERS: u64 = 512;
/// What the items of a list may take to be kept in one piece, and what each takes beside its text. Integers
/// take less, which is not looked at.
const PIECE_BYTES: u64 = 8185;
const ITEM_EXTRA_BYTES: u64 = 2;

/// `OBJECT ENCODING key`
pub fn run(words: &[Bytes], keys: &Draft) -> Result<Reply, Halt> {
    if !is(&words[1], "ENCODING") {
        let told = String::from_utf8_lossy(&words[1][..words[1].len().min(128)]);
        return Err(Halt::refuse(format!("ERR unknown subcommand '{told}'. Try OBJECT HELP.")));
    }
    let [_, _, key] = words else { return Err(wrong_arity("object|encoding")) };
    let name = match keys.row(key)?.map(|row| row.content) {
        None => return Ok(Reply::Nil),
        Some(Content::String(value)) => match value.len() {
            _ if integer(&value).is_some() => "int",
            ..=EMBEDDED_BYTES => "embstr",
            _ => "raw",
        },
        Some(Content::Collection { kind, .. }) => of_collection(kind, key, keys)?,
    };
    Ok(Reply::bulk(name))
}

fn of_collection(kind: Kind, key: &Bytes, keys: &Draft) -> Result<&'static str, Halt> {
    Ok(match kind {
        Kind::Hash => {
            let mut hash: Hash = keys.open(key)?;
            let is_small = hash.len() <= FEW_FIELDS && hash.longest_bytes()? <= SHORT_BYTES;
            if is_small { "listpack" } else { "hashtable" }
        }
        Kind::Set => {
            let mut set: Set = keys.open(key)?;
            let is_small = set.len() <= FEW && set.longest_bytes()? <= SHORT_BYTES;
            match is_small {
                _ if set.len() <= FEW_INTEGERS && set.names()?.iter().all(|name| integer(name).is_some()) => {
                    "intset"
                }
                true => "listpack",
                false => "hashtable",
            }
        }
        Kind::List => {
            let mut list: List = keys.open(key)?;
            let extra_bytes = list.len() * ITEM_EXTRA_BYTES;
            let is_small = extra_bytes <= PIECE_BYTES && list.item_bytes()? + extra_bytes <= PIECE_BYTES;
            if is_small { "listpack" } else { "quicklist" }
        }
        Kind::SortedSet => {
            let mut set: SortedSet = keys.open(key)?;
            let is_small = set.len() <= FEW
                && set.range(0..set.len())?.iter().all(|(member, _)| member.len() as u64 <= SHORT_BYTES);
            if is_small { "listpack" } else { "skiplist" }
        }
        Kind::Stream => "stream",
    })
}
