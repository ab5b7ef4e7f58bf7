//! `XREAD`: reads the entries after a given ID from each of several streams.

use bytes::Bytes;

use super::{entry_reply, parse_id};
use crate::collections::arguments::{integer_arg, is_keyword, syntax_error};
use crate::collections::view::{CommandError, WriteBuffer, collect_all};
use crate::number::parse_integer;
use crate::reply::Reply;
use nodenomad_model::collection::stream::{Id, Stream};

/// A parsed `XREAD`, with each `$` resolved to an ID.
pub struct XreadQuery {
    /// Each stream's key, and the last ID that the client has seen.
    pub since: Vec<(Bytes, Id)>,
    /// The maximum number of entries per stream, or `None` for all.
    pub count: Option<u64>,
    /// How long to block if there are no entries. 0 means indefinitely.
    pub block_ms: Option<u64>,
}

/// The key arguments: the first half of the arguments after `STREAMS`.
pub fn keys(args: &[Bytes]) -> &[Bytes] {
    let begin = args.iter().position(|arg| is_keyword(arg, "STREAMS")).map_or(args.len(), |at| at + 1);
    &args[begin..begin + (args.len() - begin) / 2]
}

/// Parses the value of a `BLOCK` option.
pub(super) fn parse_block_ms(arg: &Bytes) -> Result<u64, CommandError> {
    let message = "ERR timeout is not an integer or out of range";
    let ms = parse_integer(arg).ok_or_else(|| CommandError::reject(message))?;
    u64::try_from(ms).map_err(|_| CommandError::reject("ERR timeout is negative"))
}

/// Reads once, ignoring any `BLOCK` option.
pub fn run(args: &[Bytes], keys: &WriteBuffer) -> Result<Reply, CommandError> {
    let query = XreadQuery::parse(args, keys)?;
    Ok(query.read(keys)?.unwrap_or(Reply::NilArray))
}

impl XreadQuery {
    /// Parses `XREAD [COUNT count] [BLOCK ms] STREAMS key ... id ...`. `$` stands for the stream's current
    /// last ID.
    pub fn parse(args: &[Bytes], keys: &WriteBuffer) -> Result<XreadQuery, CommandError> {
        let (mut count, mut block_ms, mut options) = (None, None, &args[1..]);
        let streams = loop {
            match options {
                [name, value, rest @ ..] if is_keyword(name, "COUNT") => {
                    count = u64::try_from(integer_arg(value)?).ok().filter(|count| *count > 0);
                    options = rest;
                }
                [name, value, rest @ ..] if is_keyword(name, "BLOCK") => {
                    block_ms = Some(parse_block_ms(value)?);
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
                b"$" => stream.last,
                b">" => {
                    return Err(CommandError::reject(
                        "ERR The > ID can be specified only when calling XREADGROUP using the GROUP <group> \
                         <consumer> option.",
                    ));
                }
                id => parse_id(id, 0)?,
            };
            since.push((name.clone(), id));
        }
        Ok(XreadQuery { since, count, block_ms })
    }

    /// Returns the available entries, or `None` if there are none. `XREAD BLOCK` retries when one of the
    /// streams changes.
    pub fn read(&self, keys: &WriteBuffer) -> Result<Option<Reply>, CommandError> {
        let found = collect_all(self.since.iter().map(|(name, last)| self.read_one(name, *last, keys)))?;
        let found: Vec<_> = found.into_iter().flatten().collect();
        Ok(if found.is_empty() { None } else { Some(Reply::Named(found)) })
    }

    /// A stream's key and its entries after `last`, if there are any.
    fn read_one(
        &self,
        name: &Bytes,
        last: Id,
        keys: &WriteBuffer,
    ) -> Result<Option<(Reply, Reply)>, CommandError> {
        let mut stream: Stream = keys.open(name)?;
        let start = last.next().map_or(Ok(stream.len()), |next| stream.below(next))?;
        let end = self.count.map_or(stream.len(), |count| stream.len().min(start.saturating_add(count)));
        if start >= end {
            return Ok(None);
        }
        let entries = stream.range(start..end)?.into_iter().map(entry_reply).collect();
        Ok(Some((Reply::Bulk(name.clone()), Reply::Array(entries))))
    }
}
