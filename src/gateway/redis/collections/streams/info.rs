//! `XINFO`: describes a stream, its consumer groups and their consumers.

use bytes::Bytes;
use nodenomad_model::data::collection::consumer_groups::{Consumer, Group, PendingEntry};
use nodenomad_model::data::collection::stream::{Id, Stream};
use nodenomad_resp::reply::Reply;

use super::groups::{StreamCounters, require_group};
use super::{NODE_ENTRIES, entry_reply, id_reply, subcommand_syntax_error};
use crate::collections::arguments::{integer_arg, is_keyword, unknown_subcommand};
use crate::collections::view::{CommandError, WriteBuffer, collect_all};
use crate::error_replies::{NO_SUCH_KEY, wrong_arity};

/// The default length of each list of entries in `XINFO STREAM key FULL`.
const DEFAULT_SHOWN: u64 = 10;

/// `XINFO STREAM key [FULL [COUNT count]]`, `XINFO GROUPS key` and `XINFO CONSUMERS key group`. `args` starts
/// with the subcommand.
pub(super) fn run(args: &[Bytes], keys: &WriteBuffer, now_ms: u64) -> Result<Reply, CommandError> {
    let name = String::from_utf8_lossy(&args[0]).to_ascii_lowercase();
    match (name.as_str(), args.len()) {
        ("stream", 2..) | ("groups", 2) | ("consumers", 3) => {}
        ("stream" | "groups" | "consumers" | "help", _) => {
            return Err(wrong_arity(&format!("xinfo|{name}")).into());
        }
        _ => return Err(unknown_subcommand("XINFO", &args[0])),
    }
    let (key, options) = (&args[1], &args[2..]);
    let stream: &mut Stream = &mut keys.open(key)?;
    match options {
        _ if keys.row(key)?.is_none() => Err(CommandError::reject(NO_SUCH_KEY)),
        _ if name == "groups" => groups_info(stream),
        [group] if name == "consumers" => {
            let group = require_group(stream, key, group)?;
            consumers_info(stream, &group, now_ms)
        }
        [] => stream_info(stream, None),
        [full] if is_keyword(full, "FULL") => stream_info(stream, Some(DEFAULT_SHOWN)),
        [full, name, count] if is_keyword(full, "FULL") && is_keyword(name, "COUNT") => {
            let count = u64::try_from(integer_arg(count)?).unwrap_or(DEFAULT_SHOWN);
            stream_info(stream, Some(if count == 0 { u64::MAX } else { count }))
        }
        _ => Err(subcommand_syntax_error("XINFO", &args[0])),
    }
}

fn number(number: u64) -> Reply {
    Reply::Integer(number as i64)
}

/// Describes each item. The pages that the items need are requested together.
fn describe_each<T>(
    items: &[T],
    describe: impl FnMut(&T) -> Result<Reply, CommandError>,
) -> Result<Reply, CommandError> {
    collect_all(items.iter().map(describe)).map(Reply::Array)
}

/// The fields that describe how far a group has read.
fn position(group: &Group, counters: &StreamCounters) -> [(&'static str, Reply); 3] {
    [
        ("last-delivered-id", id_reply(group.last_delivered)),
        ("entries-read", group.entries_read.map_or(Reply::Nil, number)),
        ("lag", counters.lag(group).map_or(Reply::Nil, Reply::Integer)),
    ]
}

fn groups_info(stream: &mut Stream) -> Result<Reply, CommandError> {
    let counters = StreamCounters::of(stream)?;
    describe_each(&stream.groups()?, |group| {
        let counts = [
            ("name", Reply::Bulk(group.name().clone())),
            ("consumers", number(stream.consumer_count(group)?)),
            ("pending", number(stream.pending_count(group, None)?)),
        ];
        Ok(Reply::fields(counts.into_iter().chain(position(group, &counters))))
    })
}

fn consumers_info(stream: &mut Stream, group: &Group, now_ms: u64) -> Result<Reply, CommandError> {
    let since = |ms: u64| number(now_ms.saturating_sub(ms));
    describe_each(&stream.consumers(group)?, |consumer| {
        Ok(Reply::fields([
            ("name", Reply::Bulk(consumer.name().clone())),
            ("pending", number(stream.pending_count(group, Some(consumer.number()))?)),
            ("idle", since(consumer.seen_ms)),
            ("inactive", consumer.active_ms.map_or(Reply::Integer(-1), since)),
        ]))
    })
}

/// The reply to `XINFO STREAM`. Its lists have up to `shown` entries. If `shown` is `None`, it has only the first
/// and the last entry, and the number of groups.
fn stream_info(stream: &mut Stream, shown: Option<u64>) -> Result<Reply, CommandError> {
    let length = stream.len();
    // The number of nodes that Redis would have if all entries were small and none had been deleted.
    let nodes = length.div_ceil(NODE_ENTRIES);
    let mut fields = vec![
        ("length", number(length)),
        ("radix-tree-keys", number(nodes)),
        ("radix-tree-nodes", number(nodes + 1)),
        ("last-generated-id", id_reply(stream.last)),
        ("max-deleted-entry-id", id_reply(stream.last_deleted)),
        ("entries-added", number(stream.added)),
        ("recorded-first-entry-id", id_reply(stream.first_id()?.unwrap_or_default())),
    ];
    match shown {
        Some(shown) => {
            let (entries, counters) = (stream.range(0..length.min(shown))?, StreamCounters::of(stream)?);
            let groups =
                describe_each(&stream.groups()?, |group| full_group(stream, group, &counters, shown))?;
            fields.push(("entries", Reply::Array(entries.into_iter().map(entry_reply).collect())));
            fields.push(("groups", groups));
        }
        None => {
            fields.push(("groups", number(stream.group_count()?)));
            for (name, at) in [("first-entry", 0), ("last-entry", length.saturating_sub(1))] {
                fields.push((name, stream.range(at..at + 1)?.pop().map_or(Reply::Nil, entry_reply)));
            }
        }
    }
    Ok(Reply::fields(fields))
}

fn pending_reply(entry: &PendingEntry, owner: Option<Bytes>) -> Reply {
    let names = [id_reply(entry.id)].into_iter().chain(owner.map(Reply::Bulk));
    Reply::Array(names.chain([number(entry.delivered_ms), number(entry.deliveries)]).collect())
}

fn full_group(
    stream: &mut Stream,
    group: &Group,
    counters: &StreamCounters,
    shown: u64,
) -> Result<Reply, CommandError> {
    let pending = stream.pending_range(group, None, Id::default()..=Id::MAX, shown)?;
    let owned = pending.iter().zip(stream.owners(group, &pending)?);
    let lists = [
        ("pel-count", number(stream.pending_count(group, None)?)),
        ("pending", Reply::Array(owned.map(|(entry, owner)| pending_reply(entry, Some(owner))).collect())),
        (
            "consumers",
            describe_each(&stream.consumers(group)?, |it| full_consumer(stream, group, it, shown))?,
        ),
    ];
    let name = ("name", Reply::Bulk(group.name().clone()));
    Ok(Reply::fields([name].into_iter().chain(position(group, counters)).chain(lists)))
}

fn full_consumer(
    stream: &mut Stream,
    group: &Group,
    consumer: &Consumer,
    shown: u64,
) -> Result<Reply, CommandError> {
    let pending = stream.pending_range(group, Some(consumer.number()), Id::default()..=Id::MAX, shown)?;
    Ok(Reply::fields([
        ("name", Reply::Bulk(consumer.name().clone())),
        ("seen-time", number(consumer.seen_ms)),
        ("active-time", consumer.active_ms.map_or(Reply::Integer(-1), number)),
        ("pel-count", number(stream.pending_count(group, Some(consumer.number()))?)),
        ("pending", Reply::Array(pending.iter().map(|entry| pending_reply(entry, None)).collect())),
    ]))
}
