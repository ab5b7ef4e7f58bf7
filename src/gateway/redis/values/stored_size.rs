//! `MEMORY USAGE`: estimates the bytes that a key occupies in one replica, before compression and without its older
//! versions. The size of a collection with pages is extrapolated from a few of its elements.

use bytes::Bytes;
use nodenomad_model::data::collection::dict::{Hash, Set};
use nodenomad_model::data::collection::list::List;
use nodenomad_model::data::collection::sorted_set::SortedSet;
use nodenomad_model::data::collection::stream::Stream;
use nodenomad_model::data::collection::{Kind, may_have_pages};
use nodenomad_resp::reply::Reply;

use crate::collections::arguments::{integer_arg, is_keyword, syntax_error, unknown_subcommand};
use crate::collections::view::{CommandError, KeyContent, WriteBuffer};
use crate::error_replies::wrong_arity;

const DEFAULT_SAMPLES: u64 = 5;
/// An allowance for the timestamp, the expiry time and the lengths of a row, and (below) for those of an element.
const ROW_OVERHEAD_BYTES: u64 = 24;
const ELEMENT_OVERHEAD_BYTES: usize = 8;

/// `MEMORY USAGE key [SAMPLES count]`. A count of 0 examines all elements.
pub fn run(args: &[Bytes], keys: &WriteBuffer) -> Result<Reply, CommandError> {
    if !is_keyword(&args[1], "USAGE") {
        return Err(unknown_subcommand("MEMORY", &args[1]));
    }
    let [_, _, key, options @ ..] = args else { return Err(wrong_arity("memory|usage").into()) };
    let mut samples = DEFAULT_SAMPLES;
    for option in options.chunks(2) {
        samples = match option {
            [name, count] if is_keyword(name, "SAMPLES") => match integer_arg(count)? {
                ..0 => return Err(syntax_error()),
                0 => u64::MAX,
                count => count as u64,
            },
            _ => return Err(syntax_error()),
        };
    }
    let value_bytes = match keys.row(key)?.map(|row| row.content) {
        None => return Ok(Reply::Nil),
        Some(KeyContent::Collection { kind, head }) if may_have_pages(&head) => {
            extrapolate(kind, key, samples, keys)?
        }
        Some(KeyContent::String(value) | KeyContent::Collection { head: value, .. }) => value.len() as u64,
    };
    Ok(Reply::Integer((ROW_OVERHEAD_BYTES + key.len() as u64 + value_bytes) as i64))
}

fn extrapolate(kind: Kind, key: &Bytes, samples: u64, keys: &WriteBuffer) -> Result<u64, CommandError> {
    let pair_bytes = |(name, value): &(Bytes, Bytes)| name.len() + value.len();
    let (length, sizes): (u64, Vec<usize>) = match kind {
        Kind::Hash => {
            let mut hash: Hash = keys.open(key)?;
            (hash.len(), hash.scan(0, samples.min(hash.len()))?.1.iter().map(pair_bytes).collect())
        }
        Kind::Set => {
            let mut set: Set = keys.open(key)?;
            (set.len(), set.scan(0, samples.min(set.len()))?.1.iter().map(pair_bytes).collect())
        }
        Kind::List => {
            let mut list: List = keys.open(key)?;
            (list.len(), list.range(0..samples.min(list.len()))?.iter().map(Bytes::len).collect())
        }
        // Each member is stored twice, in the order of the names and in that of the scores.
        Kind::SortedSet => {
            let mut set: SortedSet = keys.open(key)?;
            let members = set.range(0..samples.min(set.len()))?;
            (
                set.len(),
                members.iter().map(|(member, score)| 2 * (member.len() + size_of_val(score))).collect(),
            )
        }
        Kind::Stream => {
            let mut stream: Stream = keys.open(key)?;
            let entries = stream.range(0..samples.min(stream.len()))?;
            let sizes = entries
                .iter()
                .map(|(id, fields)| size_of_val(id) + fields.iter().map(Bytes::len).sum::<usize>());
            (stream.len(), sizes.collect())
        }
    };
    let sampled_bytes: usize = sizes.iter().map(|bytes| bytes + ELEMENT_OVERHEAD_BYTES).sum();
    Ok((sampled_bytes as u64).saturating_mul(length) / sizes.len().max(1) as u64)
}
