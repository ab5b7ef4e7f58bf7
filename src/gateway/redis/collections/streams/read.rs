//! `XREAD`: reads the entries after a given ID from each of several streams.

use bytes::Bytes;

use super::{entry_reply, parse_id};
use crate::collections::arguments::{integer_arg, is_keyword, syntax_error, timeout_ms};
use crate::collections::reply_budget::ReplyBudget;
use crate::collections::view::{CommandError, WriteBuffer};
use crate::reply::Reply;
use nodenomad_model::collection::stream::{Id, Stream};

/// The maximum number of entries that one `XREAD` returns from a stream. Small entries are stored in the tree pages, so
/// their sizes cannot be known without reading them.
pub const READ_ENTRIES_MAX: u64 = 100_000;

/// The key arguments: the first half of the arguments after `STREAMS`.
pub fn keys(args: &[Bytes]) -> &[Bytes] {
    let begin = args.iter().position(|arg| is_keyword(arg, "STREAMS")).map_or(args.len(), |at| at + 1);
    &args[begin..begin + (args.len() - begin) / 2]
}

/// `XREAD [COUNT count] [BLOCK ms] STREAMS key ... id ...`. Reads once, so `BLOCK` is only validated. `$` stands for the
/// stream's current last ID, and `+` reads its last entry.
pub fn run(args: &[Bytes], keys: &WriteBuffer) -> Result<Reply, CommandError> {
    let mut count = None;
    let mut options = &args[1..];
    let streams = loop {
        match options {
            [name, value, rest @ ..] if is_keyword(name, "COUNT") => {
                count = u64::try_from(integer_arg(value)?).ok().filter(|count| *count > 0);
                options = rest;
            }
            [name, value, rest @ ..] if is_keyword(name, "BLOCK") => {
                timeout_ms(value)?;
                options = rest;
            }
            [name, streams @ ..] if is_keyword(name, "STREAMS") && !streams.is_empty() => break streams,
            [name, _, _, ..] if is_keyword(name, "GROUP") => {
                return Err(CommandError::reject(
                    "ERR The GROUP option is only supported by XREADGROUP. You called XREAD instead.",
                ));
            }
            [name, ..] if is_keyword(name, "NOACK") => {
                return Err(CommandError::reject(
                    "ERR The NOACK option is only supported by XREADGROUP. You called XREAD instead.",
                ));
            }
            _ => return Err(syntax_error()),
        }
    };
    if !streams.len().is_multiple_of(2) {
        return Err(CommandError::reject(
            "ERR Unbalanced 'xread' list of streams: for each stream key an ID or '$' must be specified.",
        ));
    }
    let (names, ids) = streams.split_at(streams.len() / 2);
    let mut since = Vec::with_capacity(names.len());
    for (name, id) in names.iter().zip(ids) {
        let stream: Stream = keys.open(name)?;
        let id = match &id[..] {
            b"$" => Some(stream.last),
            b"+" => None,
            b">" => {
                return Err(CommandError::reject(
                    "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> \
                     <consumer> option.",
                ));
            }
            id => Some(parse_id(id, 0)?),
        };
        since.push((name, id));
    }
    let found = ReplyBudget::read_each(since.into_iter(), |(name, last), budget| {
        read_one(name, last, count, keys, budget)
    })?;
    let found: Vec<_> = found.into_iter().flatten().collect();
    Ok(if found.is_empty() { Reply::NilArray } else { Reply::Named(found) })
}

/// A stream's key and up to `count` of its entries after `last`, if there are any. `None` selects the last entry.
fn read_one(
    name: &Bytes,
    last: Option<Id>,
    count: Option<u64>,
    keys: &WriteBuffer,
    budget: &mut ReplyBudget,
) -> Result<Option<(Reply, Reply)>, CommandError> {
    let mut stream: Stream = keys.open(name)?;
    let start = match last {
        Some(last) => last.next().map_or(Ok(stream.len()), |next| stream.below(next))?,
        None => stream.len().saturating_sub(1),
    };
    let end = stream.len().min(start.saturating_add(count.unwrap_or(u64::MAX).min(READ_ENTRIES_MAX)));
    if start >= end {
        return Ok(None);
    }
    let fitting = budget.admit(stream.sizes(start..end)?)? as u64;
    let entries = stream.range(start..start + fitting)?.into_iter().map(entry_reply).collect();
    Ok(Some((Reply::Bulk(name.clone()), Reply::Array(entries))))
}
