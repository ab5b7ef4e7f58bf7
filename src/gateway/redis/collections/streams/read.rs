//! `XREAD`: reads the entries after a given ID from each of several streams.

use bytes::Bytes;
use nodenomad_model::data::collection::stream::{Id, Stream};
use nodenomad_resp::reply::Reply;

use super::{entry_reply, parse_id};
use crate::collections::arguments::{integer_arg, is_keyword, syntax_error, timeout_ms};
use crate::collections::reply_budget::ReplyBudget;
use crate::collections::view::{CommandError, WriteBuffer, collect_all};

/// Small entries are stored in the tree pages, so their sizes cannot be known without reading them. The size of a longer
/// backlog is extrapolated from this many entries, and only they are returned if it seems too large.
const SAMPLED_ENTRIES: u64 = 10_000;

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
    let backlogs = collect_all(since.into_iter().map(|(name, last)| backlog(name, last, count, keys)))?;
    let (starts, sizes): (Vec<u64>, Vec<Vec<u64>>) = backlogs.into_iter().unzip();
    let shares = ReplyBudget::for_streams(keys).shares(&sizes);
    let read = |(at, name): (usize, &Bytes)| -> Result<_, CommandError> {
        let share = shares.as_ref().map_or(sizes[at].len() as u64, |shares| shares[at]);
        let entries = keys.open::<Stream>(name)?.range(starts[at]..starts[at] + share)?;
        Ok((Reply::Bulk(name.clone()), Reply::Array(entries.into_iter().map(entry_reply).collect())))
    };
    let found = collect_all(names.iter().enumerate().filter(|(at, _)| !sizes[*at].is_empty()).map(read))?;
    Ok(if found.is_empty() { Reply::NilArray } else { Reply::Named(found) })
}

/// The first position and the sizes of up to `count` entries after `last`. `None` selects the last entry.
fn backlog(
    name: &Bytes,
    last: Option<Id>,
    count: Option<u64>,
    keys: &WriteBuffer,
) -> Result<(u64, Vec<u64>), CommandError> {
    let mut stream: Stream = keys.open(name)?;
    let start = match last {
        Some(last) => last.next().map_or(Ok(stream.len()), |next| stream.below(next))?,
        None => stream.len().saturating_sub(1),
    };
    let wanted = stream.len().saturating_sub(start).min(count.unwrap_or(u64::MAX));
    if wanted == 0 {
        return Ok((start, Vec::new()));
    }
    let sampled = wanted.min(SAMPLED_ENTRIES);
    let mut sizes = stream.sizes(start..start + sampled)?;
    if wanted > sampled
        && ReplyBudget::for_streams(keys).can_hold(sizes.iter().copied().cycle().take(wanted as usize))
    {
        sizes.extend(stream.sizes(start + sampled..start + wanted)?);
    }
    Ok((start, sizes))
}
