//! `XREADGROUP`: delivers the new entries of streams to one consumer of a group, or repeats the consumer's
//! pending entries.
//!
//! A delivery advances the group in the same transaction that reads the entries. Concurrent deliveries
//! therefore conflict, on any node, and no entry is delivered to two consumers.

use bytes::Bytes;
use nodenomad_model::data::collection::Collection;
use nodenomad_model::data::collection::consumer_groups::{Consumer, Group, PendingEntry};
use nodenomad_model::data::collection::stream::{Id, Stream};
use nodenomad_resp::reply::Reply;

use super::groups::{Attempt, DELIVERED_MAX, StreamCounters, open_group};
use super::{entry_reply, id_reply, parse_id};
use crate::collections::arguments::{integer_arg, is_keyword, syntax_error, timeout_ms};
use crate::collections::reply_budget::ReplyBudget;
use crate::collections::view::{CommandError, WriteBuffer, collect_all};
use crate::command_table::{Command, CommandEntry, KeyAccess, NONE, entry};

/// The `XREADGROUP` that a blocked client repeats. It writes only if it delivers entries, because every write
/// wakes the blocked clients again.
pub const RETRY: CommandEntry =
    entry("xreadgroup|retry", Command::Xreadgroup, -7, NONE, KeyAccess::ReadWrite);

const ERROR_CONTEXT: &str = " in XREADGROUP with GROUP option";

/// `XREADGROUP GROUP group consumer [COUNT count] [BLOCK ms] [NOACK] STREAMS key ... id ...`
#[derive(Clone, Copy)]
pub struct GroupQuery<'a> {
    pub group: &'a Bytes,
    consumer: &'a Bytes,
    /// The maximum number of entries per stream.
    count: u64,
    /// How long to block if there are no entries. 0 means indefinitely.
    pub block_ms: Option<u64>,
    /// Whether the delivered entries become pending.
    expects_ack: bool,
    pub keys: &'a [Bytes],
    ids: &'a [Bytes],
}

/// The key arguments. A command with invalid options has none.
pub fn keys(args: &[Bytes]) -> &[Bytes] {
    GroupQuery::parse(args).map_or(&[], |query| query.keys)
}

/// Reads once, ignoring any `BLOCK` option.
pub(super) fn run(
    entry: &CommandEntry,
    args: &[Bytes],
    keys: &mut WriteBuffer,
    now_ms: u64,
) -> Result<Reply, CommandError> {
    let query = GroupQuery::parse(args)?;
    let validate = |(key, id): (&Bytes, &Bytes)| {
        open_group(keys, key, query.group, ERROR_CONTEXT)?;
        history_start(id)
    };
    // Every stream records its missing pages, but a later stream's error must not precede an earlier one's.
    let validated: Vec<_> = query.keys.iter().zip(query.ids).map(validate).collect();
    let starts = validated.into_iter().collect::<Result<Vec<_>, _>>()?;
    let is_retry = entry.name == RETRY.name;
    let streams = || query.keys.iter().zip(starts.iter().copied());
    // Each stream returns at least one entry anyway.
    let shares = match query.count {
        1 => None,
        _ => {
            let sizes = collect_all(streams().map(|(key, start)| query.sizes(key, start, keys, now_ms)))?;
            ReplyBudget::for_streams(keys).shares(&sizes)
        }
    };
    let found = collect_all(streams().enumerate().map(|(at, (key, start))| {
        let count = shares.as_ref().map_or(query.count, |shares| shares[at]);
        GroupQuery { count, ..query }.read(key, start, keys, now_ms, is_retry)
    }))?;
    let found: Vec<_> = found.into_iter().flatten().collect();
    Ok(if found.is_empty() { Reply::NilArray } else { Reply::Named(found) })
}

/// The first pending ID to repeat, or `None` to deliver new entries.
fn history_start(id: &Bytes) -> Result<Option<Id>, CommandError> {
    match &id[..] {
        b">" => Ok(None),
        [sign @ (b'$' | b'+')] => Err(CommandError::reject(format!(
            "ERR The {0} ID is meaningless in the context of XREADGROUP: you want to read the history of this consumer \
             by specifying a proper ID, or use the > ID to get new messages. The {0} ID would just return an empty \
             result set.",
            char::from(*sign)
        ))),
        // As in Redis, the highest ID means `>`.
        id => Ok(parse_id(id, 0)?.next()),
    }
}

impl<'a> GroupQuery<'a> {
    pub fn parse(args: &'a [Bytes]) -> Result<GroupQuery<'a>, CommandError> {
        let (mut names, mut count, mut block_ms, mut expects_ack) = (None, DELIVERED_MAX, None, true);
        let mut options = &args[1..];
        let streams = loop {
            options = match options {
                [name, group, consumer, rest @ ..] if is_keyword(name, "GROUP") => {
                    names = Some((group, consumer));
                    rest
                }
                [name, value, rest @ ..] if is_keyword(name, "COUNT") => {
                    let wanted = u64::try_from(integer_arg(value)?).ok().filter(|count| *count > 0);
                    count = wanted.unwrap_or(u64::MAX).min(DELIVERED_MAX);
                    rest
                }
                [name, value, rest @ ..] if is_keyword(name, "BLOCK") => {
                    block_ms = Some(timeout_ms(value)?);
                    rest
                }
                [name, rest @ ..] if is_keyword(name, "NOACK") => {
                    expects_ack = false;
                    rest
                }
                [name, streams @ ..] if is_keyword(name, "STREAMS") && !streams.is_empty() => break streams,
                _ => return Err(syntax_error()),
            }
        };
        if !streams.len().is_multiple_of(2) {
            return Err(CommandError::reject(
                "ERR Unbalanced 'xreadgroup' list of streams: for each stream key an ID or '>' must be specified.",
            ));
        }
        let (group, consumer) =
            names.ok_or_else(|| CommandError::reject("ERR Missing GROUP option for XREADGROUP"))?;
        let (keys, ids) = streams.split_at(streams.len() / 2);
        Ok(GroupQuery { group, consumer, count, block_ms, expects_ack, keys, ids })
    }

    /// The sizes of the entries that [`Self::read`] would return. It changes nothing.
    fn sizes(
        &self,
        key: &Bytes,
        history_start: Option<Id>,
        keys: &WriteBuffer,
        now_ms: u64,
    ) -> Result<Vec<u64>, CommandError> {
        let (mut stream, group) = open_group(keys, key, self.group, ERROR_CONTEXT)?;
        let consumer = Attempt::begin(&mut stream, &group, self.consumer, now_ms)?.consumer;
        if let Some(start) = history_start {
            let pending =
                stream.pending_range(&group, Some(consumer.number()), start..=Id::MAX, self.count)?;
            let ids: Vec<Id> = pending.iter().map(|entry| entry.id).collect();
            return Ok(stream.sizes_of(&ids)?.into_iter().map(Option::unwrap_or_default).collect());
        }
        let Some(next) = group.last_delivered.next() else { return Ok(Vec::new()) };
        let start = stream.below(next)?;
        Ok(stream.sizes(start..start.saturating_add(self.count))?)
    }

    /// A stream's key and its entries. Returns `None` if new entries were requested and there are none.
    fn read(
        &self,
        key: &Bytes,
        history_start: Option<Id>,
        keys: &mut WriteBuffer,
        now_ms: u64,
        is_retry: bool,
    ) -> Result<Option<(Reply, Reply)>, CommandError> {
        let (mut stream, mut group) = open_group(keys, key, self.group, ERROR_CONTEXT)?;
        let Attempt { mut consumer, must_be_recorded } =
            Attempt::begin(&mut stream, &group, self.consumer, now_ms)?;
        let entries = match history_start {
            Some(start) => self.repeat_pending(&mut stream, &group, &consumer, start, now_ms)?,
            None => self.deliver(&mut stream, &mut group, &mut consumer, now_ms)?,
        };
        if !entries.is_empty() || must_be_recorded && !is_retry {
            stream.update_consumer(&group, &consumer)?;
            keys.update(key, stream.finish()?)?;
        }
        let is_reported = history_start.is_some() || !entries.is_empty();
        Ok(is_reported.then(|| (Reply::Bulk(key.clone()), Reply::Array(entries))))
    }

    fn deliver(
        &self,
        stream: &mut Stream,
        group: &mut Group,
        consumer: &mut Consumer,
        now_ms: u64,
    ) -> Result<Vec<Reply>, CommandError> {
        let Some(next) = group.last_delivered.next() else { return Ok(Vec::new()) };
        let start = stream.below(next)?;
        let entries = stream.range(start..start.saturating_add(self.count))?;
        if entries.is_empty() {
            return Ok(Vec::new());
        }
        let counters = StreamCounters::of(stream)?;
        entries.iter().for_each(|(id, _)| counters.advance(group, *id));
        stream.update_group(group)?;
        if self.expects_ack {
            let owner = consumer.number();
            let pending = |id: Id| PendingEntry { id, consumer: owner, delivered_ms: now_ms, deliveries: 1 };
            stream.put_pending(group, &entries.iter().map(|(id, _)| pending(*id)).collect::<Vec<_>>())?;
            consumer.active_ms = Some(now_ms);
        }
        Ok(entries.into_iter().map(entry_reply).collect())
    }

    /// Delivers the consumer's pending entries again. A deleted entry is reported without fields.
    fn repeat_pending(
        &self,
        stream: &mut Stream,
        group: &Group,
        consumer: &Consumer,
        start: Id,
        now_ms: u64,
    ) -> Result<Vec<Reply>, CommandError> {
        let pending = stream.pending_range(group, Some(consumer.number()), start..=Id::MAX, self.count)?;
        let found = stream.get(&pending.iter().map(|entry| entry.id).collect::<Vec<_>>())?;
        let (mut replies, mut repeated) = (Vec::with_capacity(pending.len()), Vec::new());
        for (entry, fields) in pending.into_iter().zip(found) {
            let Some(fields) = fields else {
                replies.push(Reply::Array(vec![id_reply(entry.id), Reply::NilArray]));
                continue;
            };
            let deliveries = entry.deliveries.saturating_add(1);
            repeated.push(PendingEntry { delivered_ms: now_ms, deliveries, ..entry });
            replies.push(entry_reply((entry.id, fields)));
        }
        stream.put_pending(group, &repeated)?;
        Ok(replies)
    }
}
