//! `XACK` and `XPENDING`: acknowledge and list the entries that a group has delivered.

use std::ops::RangeInclusive;

use bytes::Bytes;
use nodenomad_model::data::collection::Collection;
use nodenomad_model::data::collection::consumer_groups::{ConsumerNumber, Group, PendingEntry};
use nodenomad_model::data::collection::stream::{Id, Stream};
use nodenomad_resp::reply::Reply;

use super::groups::open_group;
use super::{id_reply, parse_bound, parse_id};
use crate::collections::arguments::{integer_arg, is_keyword, syntax_error};
use crate::collections::view::{CommandError, WriteBuffer, collect_all};

/// A search for idle entries doubles its batches. After the first one, they have at least this many entries.
const SEARCH_BATCH_MIN: u64 = 64;

/// How long ago an entry was last delivered.
pub(super) fn idle_ms(entry: &PendingEntry, now_ms: u64) -> i64 {
    now_ms.saturating_sub(entry.delivered_ms) as i64
}

/// `XACK key group id ...`
pub(super) fn acknowledge(
    key: &Bytes,
    args: &[Bytes],
    keys: &mut WriteBuffer,
) -> Result<Reply, CommandError> {
    let mut stream: Stream = keys.open(key)?;
    let Some(group) = stream.group(&args[0])? else { return Ok(Reply::Integer(0)) };
    let ids = args[1..].iter().map(|arg| parse_id(arg, 0)).collect::<Result<Vec<_>, _>>()?;
    let removed = stream.remove_pending(&group, &ids)?;
    if removed > 0 {
        keys.update(key, stream.finish()?)?;
    }
    Ok(Reply::Integer(removed as i64))
}

/// `XPENDING key group [[IDLE ms] start end count [consumer]]`
pub(super) fn list(
    key: &Bytes,
    args: &[Bytes],
    keys: &WriteBuffer,
    now_ms: u64,
) -> Result<Reply, CommandError> {
    let query = (args.len() > 1).then(|| PendingQuery::parse(&args[1..])).transpose()?;
    let (mut stream, group) = open_group(keys, key, &args[0], "")?;
    let Some(query) = query else { return summary(&mut stream, &group) };
    let consumer = match query.consumer.map(|name| stream.consumer(&group, name)).transpose()? {
        Some(None) => return Ok(Reply::Array(Vec::new())),
        found => found.flatten().map(|consumer| consumer.number()),
    };
    let found = query.search(&mut stream, &group, consumer, now_ms)?;
    let describe = |(entry, owner): (&PendingEntry, Bytes)| {
        let (idle, deliveries) = (idle_ms(entry, now_ms), entry.deliveries as i64);
        Reply::Array(vec![
            id_reply(entry.id),
            Reply::Bulk(owner),
            Reply::Integer(idle),
            Reply::Integer(deliveries),
        ])
    };
    Ok(Reply::Array(found.iter().zip(stream.owners(&group, &found)?).map(describe).collect()))
}

/// The number of pending entries, their lowest and highest ID, and their number for each consumer that has any.
fn summary(stream: &mut Stream, group: &Group) -> Result<Reply, CommandError> {
    let Some((first, last)) = stream.pending_bounds(group)? else {
        return Ok(Reply::Array(vec![Reply::Integer(0), Reply::Nil, Reply::Nil, Reply::NilArray]));
    };
    let consumers = stream.consumers(group)?;
    let counts = collect_all(consumers.iter().map(|it| stream.pending_count(group, Some(it.number()))))?;
    let owners = consumers.iter().zip(&counts).filter(|(_, count)| **count > 0).map(|(consumer, count)| {
        Reply::Array(vec![Reply::Bulk(consumer.name().clone()), Reply::bulk(count.to_string())])
    });
    let total = Reply::Integer(stream.pending_count(group, None)? as i64);
    Ok(Reply::Array(vec![total, id_reply(first), id_reply(last), Reply::Array(owners.collect())]))
}

struct PendingQuery<'a> {
    min_idle_ms: i64,
    ids: RangeInclusive<Id>,
    count: u64,
    consumer: Option<&'a Bytes>,
}

impl<'a> PendingQuery<'a> {
    fn parse(args: &'a [Bytes]) -> Result<PendingQuery<'a>, CommandError> {
        // Redis ignores further arguments, up to the length of the longest form.
        let (min_idle_ms, args) = match args {
            _ if !(3..=6).contains(&args.len()) => return Err(syntax_error()),
            [name, ms, rest @ ..] if is_keyword(name, "IDLE") => (integer_arg(ms)?, rest),
            _ => (0, args),
        };
        let [start, end, count, rest @ ..] = args else { return Err(syntax_error()) };
        let count = integer_arg(count)?.max(0) as u64;
        let ids = parse_bound(start, false)?..=parse_bound(end, true)?;
        Ok(PendingQuery { min_idle_ms, ids, count, consumer: rest.first() })
    }

    fn search(
        &self,
        stream: &mut Stream,
        group: &Group,
        consumer: Option<ConsumerNumber>,
        now_ms: u64,
    ) -> Result<Vec<PendingEntry>, CommandError> {
        let (mut found, mut next, mut batch_size) = (Vec::new(), Some(*self.ids.start()), self.count);
        while let Some(start) = next.filter(|_| (found.len() as u64) < self.count) {
            let batch = stream.pending_range(group, consumer, start..=*self.ids.end(), batch_size)?;
            next = batch.last().filter(|_| batch.len() as u64 == batch_size).and_then(|last| last.id.next());
            found.extend(batch.into_iter().filter(|entry| idle_ms(entry, now_ms) >= self.min_idle_ms));
            batch_size = batch_size.saturating_mul(2).max(SEARCH_BATCH_MIN);
        }
        found.truncate(usize::try_from(self.count).unwrap_or(usize::MAX));
        Ok(found)
    }
}
