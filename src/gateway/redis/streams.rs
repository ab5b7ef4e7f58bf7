//! Commands about streams, as far as they have to do with no group.

pub mod trim;
pub mod read;

use bytes::Bytes;

use super::arguments::{is, syntax, whole, wrong_arity};
use super::reply::Reply;
use super::table::Command;
use super::view::{Draft, Halt};
use nodenomad_model::collection::Collection;
use nodenomad_model::collection::stream::{Id, Stream};
use trim::Options;

const NO_ID: &str = "ERR Invalid stream ID specified as stream command argument";
const NO_KEY: &str = "ERR no such key";
const EXHAUSTED: &str = "ERR The stream has exhausted the last possible ID, unable to add more items";
/// Entries that Redis keeps together. Callers see it where a trim need not be exact.
const NODE_ENTRIES: u64 = 100;
/// Entries that `XINFO STREAM key FULL` shows unless it is told how many.
const SHOWN_USUAL: u64 = 10;
/// As much of an unknown word is repeated to whoever typed it.
const WORD_TOLD_BYTES: usize = 128;

/// Carries out a command about streams. `now_ms`: for ids that are to be made up.
pub fn run(command: Command, words: &[Bytes], keys: &mut Draft, now_ms: u64) -> Result<Reply, Halt> {
    use Command::*;
    match command {
        Xread => return read::run(words, keys),
        Xinfo => return describe(&words[1..], keys),
        _ => {}
    }
    let (key, rest) = (&words[1], &words[2..]);
    match command {
        Xadd => add(key, rest, keys, now_ms),
        Xdel => delete(key, rest, keys),
        Xtrim => {
            let (options, rest) = Options::parse(rest)?;
            if !rest.is_empty() || !options.makes_stream {
                return Err(syntax());
            }
            let trim = options.trim()?.ok_or_else(syntax)?;
            let mut stream: Stream = keys.open(key)?;
            let gone = trim.run(&mut stream)?;
            if gone > 0 {
                keys.keep(key, stream.finish()?)?;
            }
            Ok(Reply::Integer(gone as i64))
        }
        Xrange => range(key, &rest[0], &rest[1], &rest[2..], false, keys),
        Xrevrange => range(key, &rest[1], &rest[0], &rest[2..], true, keys),
        Xsetid => set_id(key, rest, keys),
        // What remains is `XLEN`.
        _ => Ok(Reply::Integer(keys.open::<Stream>(key)?.len() as i64)),
    }
}

/// `1700000000000-5`; without the sequence number that is `sequence`.
fn parse_id(word: &[u8], sequence: u64) -> Result<Id, Halt> {
    let number = |text: &[u8]| {
        let digits =
            std::str::from_utf8(text).ok().filter(|text| text.bytes().all(|byte| byte.is_ascii_digit()));
        digits.and_then(|digits| digits.parse().ok())
    };
    let mut parts = word.splitn(2, |byte| *byte == b'-');
    let ms = parts.next().and_then(number);
    let sequence = parts.next().map_or(Some(sequence), number);
    ms.zip(sequence).map(|(ms, sequence)| Id { ms, sequence }).ok_or_else(|| Halt::refuse(NO_ID))
}

fn entry_of((id, fields): (Id, Vec<Bytes>)) -> Reply {
    let fields = fields.into_iter().map(Reply::Bulk).collect();
    Reply::Array(vec![Reply::bulk(id.to_string()), Reply::Array(fields)])
}

/// `XADD key [NOMKSTREAM] [MAXLEN|MINID ...] *|id field value ...`
fn add(key: &Bytes, words: &[Bytes], keys: &mut Draft, now_ms: u64) -> Result<Reply, Halt> {
    let (options, words) = Options::parse(words)?;
    let Some((word, fields)) = words.split_first() else { return Err(wrong_arity("xadd")) };
    // What the caller leaves to us: nothing, the sequence number, or all of it.
    let (asked, is_open) = match word.strip_suffix(b"-*") {
        _ if word == "*" => (None, true),
        Some(ms) => (Some(parse_id(ms, 0)?), true),
        None => (Some(parse_id(word, 0)?), false),
    };
    let (makes_stream, trim) = (options.makes_stream, options.trim()?);
    if fields.is_empty() || !fields.len().is_multiple_of(2) {
        return Err(wrong_arity("xadd"));
    }
    if asked == Some(Id::default()) && !is_open {
        return Err(Halt::refuse("ERR The ID specified in XADD must be greater than 0-0"));
    }
    let is_there = keys.row(key)?.is_some();
    let mut stream: Stream = keys.open(key)?;
    if !is_there && !makes_stream {
        return Ok(Reply::Nil);
    }
    let next = stream.last.next().ok_or_else(|| Halt::refuse(EXHAUSTED))?;
    let id = match (asked, is_open) {
        (None, _) => next.max(Id { ms: now_ms, sequence: 0 }),
        (Some(asked), true) if asked.ms == next.ms => next,
        (Some(asked), _) => asked,
    };
    if id < next {
        let because = "ERR The ID specified in XADD is equal or smaller than the target stream top item";
        return Err(Halt::refuse(because));
    }
    stream.append(id, fields)?;
    if let Some(trim) = trim {
        trim.run(&mut stream)?;
    }
    keys.keep(key, stream.finish()?)?;
    Ok(Reply::bulk(id.to_string()))
}

fn delete(key: &Bytes, words: &[Bytes], keys: &mut Draft) -> Result<Reply, Halt> {
    let mut stream: Stream = keys.open(key)?;
    if stream.is_empty() && keys.row(key)?.is_none() {
        return Ok(Reply::Integer(0));
    }
    let ids = words.iter().map(|word| parse_id(word, 0)).collect::<Result<Vec<_>, _>>()?;
    let gone = stream.delete(&ids)?;
    if gone > 0 {
        keys.keep(key, stream.finish()?)?;
    }
    Ok(Reply::Integer(gone as i64))
}

/// A limit of a range; what it names is part of it unless a bracket stands before it.
fn limit(word: &Bytes, is_end: bool) -> Result<Id, Halt> {
    let sequence = if is_end { u64::MAX } else { 0 };
    match (&word[..], word.strip_prefix(b"(")) {
        (b"-", _) => Ok(Id::default()),
        (b"+", _) => Ok(Id::MAX),
        (_, None) => parse_id(word, sequence),
        (_, Some(outside)) => {
            let id = parse_id(outside, sequence)?;
            let (next, name) = if is_end { (id.previous(), "end") } else { (id.next(), "start") };
            next.ok_or_else(|| Halt::refuse(format!("ERR invalid {name} ID for the interval")))
        }
    }
}

/// `XRANGE key from to [COUNT count]`
fn range(
    key: &Bytes,
    from: &Bytes,
    to: &Bytes,
    words: &[Bytes],
    is_reverse: bool,
    keys: &Draft,
) -> Result<Reply, Halt> {
    let (from, to) = (limit(from, false)?, limit(to, true)?);
    let mut count = i64::MAX;
    for option in words.chunks(2) {
        match option {
            [name, number] if is(name, "COUNT") => count = whole(number)?,
            _ => return Err(syntax()),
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
    Ok(Reply::Array(entries.into_iter().map(entry_of).collect()))
}

/// `XSETID key id [ENTRIESADDED added] [MAXDELETEDID id]`
fn set_id(key: &Bytes, words: &[Bytes], keys: &mut Draft) -> Result<Reply, Halt> {
    let id = parse_id(&words[0], 0)?;
    let (mut added, mut last_deleted) = (None, None);
    for option in words[1..].chunks(2) {
        match option {
            [name, number] if is(name, "ENTRIESADDED") => {
                let number = u64::try_from(whole(number)?);
                added = Some(number.map_err(|_| Halt::refuse("ERR entries_added must be positive"))?);
            }
            [name, deleted] if is(name, "MAXDELETEDID") => {
                let deleted = parse_id(deleted, 0)?;
                if id < deleted {
                    return Err(too_small("the provided max_deleted_entry_id"));
                }
                last_deleted = Some(deleted);
            }
            _ => return Err(syntax()),
        }
    }
    if keys.row(key)?.is_none() {
        return Err(Halt::refuse(NO_KEY));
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
        let because = "ERR The entries_added specified in XSETID is smaller than the target stream length";
        return Err(Halt::refuse(because));
    }
    stream.last = id;
    stream.added = added.unwrap_or(stream.added);
    stream.last_deleted = last_deleted.unwrap_or(stream.last_deleted);
    keys.keep(key, stream.finish()?)?;
    Ok(Reply::OK)
}

fn too_small(than: &str) -> Halt {
    Halt::refuse(format!("ERR The ID specified in XSETID is smaller than {than}"))
}

/// `XINFO STREAM key [FULL [COUNT count]]`, and `XINFO GROUPS key`, which has none.
fn describe(words: &[Bytes], keys: &Draft) -> Result<Reply, Halt> {
    let (subject, rest) = (&words[0], &words[1..]);
    let name = String::from_utf8_lossy(subject).to_ascii_lowercase();
    let (key, options) = match (name.as_str(), rest) {
        ("stream" | "groups", []) => return Err(wrong_arity(&format!("xinfo|{name}"))),
        ("stream", [key, options @ ..]) => (key, options),
        ("groups", [key]) => (key, &[][..]),
        _ => {
            let told = String::from_utf8_lossy(&subject[..subject.len().min(WORD_TOLD_BYTES)]);
            return Err(Halt::refuse(format!("ERR unknown subcommand '{told}'. Try XINFO HELP.")));
        }
    };
    let is_there = keys.row(key)?.is_some();
    let stream: Stream = keys.open(key)?;
    match options {
        _ if !is_there => Err(Halt::refuse(NO_KEY)),
        _ if name == "groups" => Ok(Reply::Array(Vec::new())),
        [] => tell(stream, None),
        [full] if is(full, "FULL") => tell(stream, Some(SHOWN_USUAL)),
        [full, name, count] if is(full, "FULL") && is(name, "COUNT") => {
            let count = u64::try_from(whole(count)?).unwrap_or(SHOWN_USUAL);
            tell(stream, Some(if count == 0 { u64::MAX } else { count }))
        }
        _ => {
            let because = "ERR unknown subcommand or wrong number of arguments for 'STREAM'. Try XINFO HELP.";
            Err(Halt::refuse(because))
        }
    }
}

/// All about a stream. `shown`: how many of its entries; `None`: the first and the last.
fn tell(mut stream: Stream, shown: Option<u64>) -> Result<Reply, Halt> {
    let length = stream.len();
    let (first, last) = (stream.range(0..1)?.pop(), stream.range(length.saturating_sub(1)..length)?.pop());
    let first_id = first.as_ref().map_or(Id::default(), |(id, _)| *id);
    // As many as Redis would have, if all were small and none had been deleted.
    let nodes = length.div_ceil(NODE_ENTRIES) as i64;
    let id = |id: Id| Reply::bulk(id.to_string());
    let mut told = vec![
        ("length", Reply::Integer(length as i64)),
        ("radix-tree-keys", Reply::Integer(nodes)),
        ("radix-tree-nodes", Reply::Integer(nodes + 1)),
        ("last-generated-id", id(stream.last)),
        ("max-deleted-entry-id", id(stream.last_deleted)),
        ("entries-added", Reply::Integer(stream.added as i64)),
        ("recorded-first-entry-id", id(first_id)),
    ];
    match shown {
        Some(shown) => {
            let entries = stream.range(0..length.min(shown))?;
            told.push(("entries", Reply::Array(entries.into_iter().map(entry_of).collect())));
            told.push(("groups", Reply::Array(Vec::new())));
        }
        None => {
            told.push(("groups", Reply::Integer(0)));
            told.push(("first-entry", first.map_or(Reply::Nil, entry_of)));
            told.push(("last-entry", last.map_or(Reply::Nil, entry_of)));
        }
    }
    Ok(Reply::Map(told.into_iter().map(|(name, value)| (Reply::bulk(name), value)).collect()))
}
