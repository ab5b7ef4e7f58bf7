//! Stream commands: dispatch, IDs, and the commands that add, delete and list entries.

pub mod trim;
pub mod read;
pub mod groups;
pub mod read_group;
mod pending;
pub mod claim;
mod info;

use bytes::Bytes;
use nodenomad_model::data::collection::Collection;
use nodenomad_model::data::collection::stream::{Id, Stream};
use nodenomad_resp::reply::Reply;

use crate::collections::arguments::{echoed, integer_arg, is_keyword, syntax_error};
use crate::collections::range_removal::{DeferredRemoval, Removal};
use crate::collections::view::{CommandError, WriteBuffer};
use crate::command_table::{Command, CommandEntry};
use crate::error_replies::{NO_SUCH_KEY, wrong_arity};
use trim::TrimOptions;

const INVALID_ID: &str = "ERR Invalid stream ID specified as stream command argument";
const EXHAUSTED: &str = "ERR The stream has exhausted the last possible ID, unable to add more items";
/// The number of entries in a radix tree node of Redis. Clients can observe it through approximate trimming.
const NODE_ENTRIES: u64 = 100;

/// Executes a stream command. `now_ms` is used to generate IDs and to measure idle times.
pub fn run(
    entry: &CommandEntry,
    args: &[Bytes],
    keys: &mut WriteBuffer,
    now_ms: u64,
) -> Result<Reply, CommandError> {
    use Command::*;
    match entry.command {
        Xread => return read::run(args, keys),
        Xreadgroup => return read_group::run(entry, args, keys, now_ms),
        Xgroup => return groups::run(&args[1..], keys, now_ms),
        Xinfo => return info::run(&args[1..], keys, now_ms),
        _ => {}
    }
    let (key, rest) = (&args[1], &args[2..]);
    match entry.command {
        Xack => pending::acknowledge(key, rest, keys),
        Xpending => pending::list(key, rest, keys, now_ms),
        Xclaim => claim::claim(key, rest, keys, now_ms),
        Xautoclaim => claim::claim_idle(key, rest, keys, now_ms),
        Xadd => add(key, rest, keys, now_ms),
        Xdel => delete(key, rest, keys),
        Xtrim => {
            let (options, rest) = TrimOptions::parse(rest)?;
            if !rest.is_empty() || !options.creates_stream {
                return Err(syntax_error());
            }
            let trim = options.trim()?.ok_or_else(syntax_error)?;
            let mut stream: Stream = keys.open(key)?;
            let removed = trim.count(&mut stream)?;
            if keys.must_defer(removed) {
                drop(stream);
                keys.defer(key, DeferredRemoval::Known(Removal::OldestEntries(removed)));
            } else if removed > 0 {
                stream.remove(0..removed)?;
                keys.update(key, stream.finish()?)?;
            }
            Ok(Reply::Integer(removed as i64))
        }
        Xrange => range(key, &rest[0], &rest[1], &rest[2..], false, keys),
        Xrevrange => range(key, &rest[1], &rest[0], &rest[2..], true, keys),
        Xsetid => set_id(key, rest, keys),
        // The only remaining command is `XLEN`.
        _ => Ok(Reply::Integer(keys.open::<Stream>(key)?.len() as i64)),
    }
}

/// Parses an ID such as `1700000000000-5`. If it has no sequence number, `sequence` is used.
fn parse_id(arg: &[u8], sequence: u64) -> Result<Id, CommandError> {
    let number = |text: &[u8]| {
        let digits =
            std::str::from_utf8(text).ok().filter(|text| text.bytes().all(|byte| byte.is_ascii_digit()));
        digits.and_then(|digits| digits.parse().ok())
    };
    let mut parts = arg.splitn(2, |byte| *byte == b'-');
    let ms = parts.next().and_then(number);
    let sequence = parts.next().map_or(Some(sequence), number);
    ms.zip(sequence).map(|(ms, sequence)| Id { ms, sequence }).ok_or_else(|| CommandError::reject(INVALID_ID))
}

fn subcommand_syntax_error(command: &str, subcommand: &Bytes) -> CommandError {
    let subcommand = String::from_utf8_lossy(echoed(subcommand));
    CommandError::reject(format!(
        "ERR unknown subcommand or wrong number of arguments for '{subcommand}'. Try {command} HELP."
    ))
}

fn id_reply(id: Id) -> Reply {
    Reply::bulk(id.to_string())
}

fn entry_reply((id, fields): (Id, Vec<Bytes>)) -> Reply {
    Reply::Array(vec![id_reply(id), Reply::bulks(fields)])
}

/// `XADD key [NOMKSTREAM] [MAXLEN|MINID ...] *|id field value ...`
fn add(key: &Bytes, args: &[Bytes], keys: &mut WriteBuffer, now_ms: u64) -> Result<Reply, CommandError> {
    let (options, args) = TrimOptions::parse(args)?;
    let Some((arg, fields)) = args.split_first() else { return Err(wrong_arity("xadd").into()) };
    // The client gives the whole ID, only its time (`ms-*`), or nothing (`*`).
    let (requested, is_generated) = match arg.strip_suffix(b"-*") {
        _ if arg == "*" => (None, true),
        Some(ms) => (Some(parse_id(ms, 0)?), true),
        None => (Some(parse_id(arg, 0)?), false),
    };
    let (creates_stream, trim) = (options.creates_stream, options.trim()?);
    if fields.is_empty() || !fields.len().is_multiple_of(2) {
        return Err(wrong_arity("xadd").into());
    }
    if requested == Some(Id::default()) && !is_generated {
        return Err(CommandError::reject("ERR The ID specified in XADD must be greater than 0-0"));
    }
    let exists = keys.row(key)?.is_some();
    let mut stream: Stream = keys.open(key)?;
    if !exists && !creates_stream {
        return Ok(Reply::Nil);
    }
    let next = stream.last.next().ok_or_else(|| CommandError::reject(EXHAUSTED))?;
    let id = match (requested, is_generated) {
        (None, _) => next.max(Id { ms: now_ms, sequence: 0 }),
        (Some(requested), true) if requested.ms == next.ms => next,
        (Some(requested), _) => requested,
    };
    if id < next {
        let message = "ERR The ID specified in XADD is equal or smaller than the target stream top item";
        return Err(CommandError::reject(message));
    }
    stream.append(id, fields)?;
    let removed = trim.map_or(Ok(0), |trim| trim.count(&mut stream))?;
    let is_deferred = keys.must_defer(removed);
    stream.remove(0..if is_deferred { 0 } else { removed })?;
    keys.update(key, stream.finish()?)?;
    if is_deferred {
        keys.defer(key, DeferredRemoval::Known(Removal::OldestEntries(removed)));
    }
    Ok(id_reply(id))
}

fn delete(key: &Bytes, args: &[Bytes], keys: &mut WriteBuffer) -> Result<Reply, CommandError> {
    let mut stream: Stream = keys.open(key)?;
    if stream.is_empty() && keys.row(key)?.is_none() {
        return Ok(Reply::Integer(0));
    }
    let ids = args.iter().map(|arg| parse_id(arg, 0)).collect::<Result<Vec<_>, _>>()?;
    let removed = stream.delete(&ids)?;
    if removed > 0 {
        keys.update(key, stream.finish()?)?;
    }
    Ok(Reply::Integer(removed as i64))
}

/// Parses a range bound, which is inclusive unless it starts with `(`.
fn parse_bound(arg: &Bytes, is_end: bool) -> Result<Id, CommandError> {
    let sequence = if is_end { u64::MAX } else { 0 };
    match (&arg[..], arg.strip_prefix(b"(")) {
        (b"-", _) => Ok(Id::default()),
        (b"+", _) => Ok(Id::MAX),
        (_, None) => parse_id(arg, sequence),
        (_, Some(exclusive)) => {
            let id = parse_id(exclusive, sequence)?;
            let (next, name) = if is_end { (id.previous(), "end") } else { (id.next(), "start") };
            next.ok_or_else(|| CommandError::reject(format!("ERR invalid {name} ID for the interval")))
        }
    }
}

/// `XRANGE key from to [COUNT count]`
fn range(
    key: &Bytes,
    from: &Bytes,
    to: &Bytes,
    args: &[Bytes],
    is_reverse: bool,
    keys: &WriteBuffer,
) -> Result<Reply, CommandError> {
    let (from, to) = (parse_bound(from, false)?, parse_bound(to, true)?);
    let mut count = i64::MAX;
    for option in args.chunks(2) {
        match option {
            [name, number] if is_keyword(name, "COUNT") => count = integer_arg(number)?,
            _ => return Err(syntax_error()),
        }
    }
    let mut stream: Stream = keys.open(key)?;
    if count <= 0 && keys.row(key)?.is_some() {
        return Ok(Reply::NilArray);
    }
    let start = stream.below(from)?;
    let end = to.next().map_or(Ok(stream.len()), |next| stream.below(next))?.max(start);
    let count = (count.max(0) as u64).min(end - start);
    let taken = if is_reverse { end - count..end } else { start..start + count };
    let mut entries = stream.range(taken)?;
    if is_reverse {
        entries.reverse();
    }
    Ok(Reply::Array(entries.into_iter().map(entry_reply).collect()))
}

/// `XSETID key id [ENTRIESADDED added] [MAXDELETEDID id]`
fn set_id(key: &Bytes, args: &[Bytes], keys: &mut WriteBuffer) -> Result<Reply, CommandError> {
    let id = parse_id(&args[0], 0)?;
    let (mut added, mut last_deleted) = (None, None);
    for option in args[1..].chunks(2) {
        match option {
            [name, number] if is_keyword(name, "ENTRIESADDED") => {
                let number = u64::try_from(integer_arg(number)?);
                added = Some(number.map_err(|_| CommandError::reject("ERR entries_added must be positive"))?);
            }
            [name, deleted] if is_keyword(name, "MAXDELETEDID") => {
                let deleted = parse_id(deleted, 0)?;
                if id < deleted {
                    return Err(too_small("the provided max_deleted_entry_id"));
                }
                last_deleted = Some(deleted);
            }
            _ => return Err(syntax_error()),
        }
    }
    if keys.row(key)?.is_none() {
        return Err(CommandError::reject(NO_SUCH_KEY));
    }
    let mut stream: Stream = keys.open(key)?;
    if id < stream.last_deleted {
        return Err(too_small("current max_deleted_entry_id"));
    }
    let length = stream.len();
    let last = stream.range(length.saturating_sub(1)..length)?;
    if last.first().is_some_and(|(last, _)| id < *last) {
        return Err(too_small("the target stream top item"));
    }
    if added.is_some_and(|added| added < length) {
        let message = "ERR The entries_added specified in XSETID is smaller than the target stream length";
        return Err(CommandError::reject(message));
    }
    stream.last = id;
    stream.added = added.unwrap_or(stream.added);
    stream.last_deleted = last_deleted.unwrap_or(stream.last_deleted);
    keys.update(key, stream.finish()?)?;
    Ok(Reply::OK)
}

fn too_small(than: &str) -> CommandError {
    CommandError::reject(format!("ERR The ID specified in XSETID is smaller than {than}"))
}
