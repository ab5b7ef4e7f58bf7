//! `XGROUP`, and the group lookups and lag arithmetic that the commands for consumer groups share.

use bytes::Bytes;
use nodenomad_model::data::collection::Collection;
use nodenomad_model::data::collection::consumer_groups::{Consumer, Group};
use nodenomad_model::data::collection::stream::{Id, Stream};
use nodenomad_resp::reply::Reply;

use super::{parse_id, subcommand_syntax_error};
use crate::collections::arguments::{integer_arg, is_keyword, unknown_subcommand};
use crate::collections::view::{CommandError, WriteBuffer};
use crate::error_replies::wrong_arity;

/// The maximum number of entries that one `XREADGROUP` delivers from a stream, or one `XAUTOCLAIM` claims.
/// It keeps a read without `COUNT` within the rows of a transaction, however long the backlog is.
pub const DELIVERED_MAX: u64 = 20_000;
/// A command that finds no entries updates the consumer's seen time at most this often, so that polling is
/// usually a read.
const SEEN_RESOLUTION_MS: u64 = 1000;
const NO_STREAM: &str = "ERR The XGROUP subcommand requires the key to exist. Note that for CREATE you may want to \
                         use the MKSTREAM option to create an empty stream automatically.";

/// Opens a stream and one of its groups. `context` ends the error text if either is missing.
pub(super) fn open_group<'k>(
    keys: &'k WriteBuffer,
    key: &Bytes,
    name: &Bytes,
    context: &str,
) -> Result<(Stream<'k>, Group), CommandError> {
    let mut stream: Stream = keys.open(key)?;
    let Some(group) = stream.group(name)? else {
        let (key, name) = (String::from_utf8_lossy(key), String::from_utf8_lossy(name));
        return Err(CommandError::reject(format!(
            "NOGROUP No such key '{key}' or consumer group '{name}'{context}"
        )));
    };
    Ok((stream, group))
}

/// Returns a group of a stream that is known to exist.
pub(super) fn require_group(stream: &mut Stream, key: &Bytes, name: &Bytes) -> Result<Group, CommandError> {
    stream.group(name)?.ok_or_else(|| {
        let (key, name) = (String::from_utf8_lossy(key), String::from_utf8_lossy(name));
        CommandError::reject(format!("NOGROUP No such consumer group '{name}' for key name '{key}'"))
    })
}

/// A consumer that tries to read or claim entries.
pub(super) struct Attempt {
    pub consumer: Consumer,
    /// Whether the stream must be written even if the attempt changes nothing else.
    pub must_be_recorded: bool,
}

impl Attempt {
    /// Creates the consumer if necessary, and sets its seen time.
    pub fn begin(
        stream: &mut Stream,
        group: &Group,
        name: &Bytes,
        now_ms: u64,
    ) -> Result<Self, CommandError> {
        let (mut consumer, is_new) = stream.ensure_consumer(group, name, now_ms)?;
        let must_be_recorded = is_new || now_ms.abs_diff(consumer.seen_ms) >= SEEN_RESOLUTION_MS;
        consumer.seen_ms = now_ms;
        Ok(Attempt { consumer, must_be_recorded })
    }
}

/// The numbers from which the position of a group among all entries ever added is derived.
pub(super) struct StreamCounters {
    length: u64,
    added: u64,
    first: Id,
    last: Id,
    last_deleted: Id,
}

impl StreamCounters {
    pub fn of(stream: &mut Stream) -> Result<StreamCounters, CommandError> {
        let (first, length) = (stream.first_id()?.unwrap_or_default(), stream.len());
        let Stream { added, last, last_deleted, .. } = *stream;
        Ok(StreamCounters { length, added, first, last, last_deleted })
    }

    /// Whether an entry from `id` on was deleted with `XDEL`.
    fn has_gap_from(&self, id: Id) -> bool {
        self.length > 0 && self.last_deleted != Id::default() && self.last_deleted >= id
    }

    /// The number of entries ever added up to `id`. It is known only at the ends of the stream.
    fn added_up_to(&self, id: Id) -> Option<u64> {
        if self.added == 0 || id == self.last || self.length == 0 && id < self.last {
            return Some(self.added);
        }
        let is_known = id < self.last && id <= self.first && !self.has_gap_from(self.first);
        is_known.then(|| self.added.saturating_sub(self.length) + u64::from(id == self.first))
    }

    /// Moves a group to the next entry of the stream.
    pub fn advance(&self, group: &mut Group, id: Id) {
        // Entries that were trimmed or deleted before their delivery count as read.
        let skips = group.last_delivered < self.first || self.has_gap_from(group.last_delivered);
        group.entries_read = match group.entries_read {
            Some(read) if !skips => Some(read.saturating_add(1).min(i64::MAX as u64)),
            read if self.added == 0 => read,
            _ => self.added_up_to(id),
        };
        group.last_delivered = id;
    }

    /// The number of entries that a group has yet to deliver, if it is known. It is negative if a client has set
    /// too high a number of read entries.
    pub fn lag(&self, group: &Group) -> Option<i64> {
        if self.length == 0 || group.last_delivered < self.first && !self.has_gap_from(self.first) {
            return Some(self.length as i64);
        }
        let read = match group.entries_read {
            Some(read) if !self.has_gap_from(group.last_delivered) => read,
            _ => self.added_up_to(group.last_delivered)?,
        };
        Some(self.added.wrapping_sub(read) as i64)
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Subcommand {
    Create,
    SetId,
    Destroy,
    CreateConsumer,
    DeleteConsumer,
}

/// `[MKSTREAM] [ENTRIESREAD count]`
#[derive(Default)]
struct GroupOptions {
    creates_stream: bool,
    entries_read: Option<u64>,
}

impl GroupOptions {
    /// Returns `None` for a syntax error.
    fn parse(subcommand: Subcommand, mut args: &[Bytes]) -> Result<Option<GroupOptions>, CommandError> {
        let mut options = GroupOptions::default();
        loop {
            args = match args {
                [] => return Ok(Some(options)),
                [name, rest @ ..] if subcommand == Subcommand::Create && is_keyword(name, "MKSTREAM") => {
                    options.creates_stream = true;
                    rest
                }
                [name, count, rest @ ..] if is_keyword(name, "ENTRIESREAD") => {
                    let count = integer_arg(count)?;
                    if count < -1 {
                        return Err(CommandError::reject("ERR value for ENTRIESREAD must be positive or -1"));
                    }
                    options.entries_read = u64::try_from(count).ok();
                    rest
                }
                _ => return Ok(None),
            }
        }
    }
}

/// `XGROUP subcommand key group ...`. `args` starts with the subcommand.
pub(super) fn run(args: &[Bytes], keys: &mut WriteBuffer, now_ms: u64) -> Result<Reply, CommandError> {
    use Subcommand::*;
    let lowercase = String::from_utf8_lossy(&args[0]).to_ascii_lowercase();
    let subcommand = match (lowercase.as_str(), args.len()) {
        ("create", 4..) => Create,
        ("setid", 4..) => SetId,
        ("destroy", 3) => Destroy,
        ("createconsumer", 4) => CreateConsumer,
        ("delconsumer", 4) => DeleteConsumer,
        ("create" | "setid" | "destroy" | "createconsumer" | "delconsumer" | "help", _) => {
            return Err(wrong_arity(&format!("xgroup|{lowercase}")).into());
        }
        _ => return Err(unknown_subcommand("XGROUP", &args[0])),
    };
    let (key, name, option_args) = (&args[1], &args[2], args.get(4..).unwrap_or_default());
    let syntax_error = || subcommand_syntax_error("XGROUP", &args[0]);
    let options = GroupOptions::parse(subcommand, option_args)?.ok_or_else(syntax_error)?;
    let mut stream: Stream = keys.open(key)?;
    if !options.creates_stream && keys.row(key)?.is_none() {
        return Err(CommandError::reject(NO_STREAM));
    }
    let reply = match subcommand {
        Create if option_args.len() > 3 => return Err(syntax_error()),
        Create => {
            let id = if args[3] == "$" { stream.last } else { parse_id(&args[3], 0)? };
            let created = stream.create_group(name, id, options.entries_read)?;
            created.ok_or_else(|| CommandError::reject("BUSYGROUP Consumer Group name already exists"))?;
            Reply::OK
        }
        SetId => {
            let mut group = require_group(&mut stream, key, name)?;
            group.last_delivered = match &args[3][..] {
                _ if option_args.len() > 2 => return Err(syntax_error()),
                b"$" => stream.last,
                b"-" => Id::default(),
                b"+" => Id::MAX,
                id => parse_id(id, 0)?,
            };
            group.entries_read = options.entries_read;
            stream.update_group(&group)?;
            Reply::OK
        }
        Destroy => {
            let Some(group) = stream.group(name)? else { return Ok(Reply::Integer(0)) };
            stream.remove_group(&group)?;
            Reply::Integer(1)
        }
        CreateConsumer => {
            let group = require_group(&mut stream, key, name)?;
            let (_, true) = stream.ensure_consumer(&group, &args[3], now_ms)? else {
                return Ok(Reply::Integer(0));
            };
            Reply::Integer(1)
        }
        DeleteConsumer => {
            let group = require_group(&mut stream, key, name)?;
            let Some(consumer) = stream.consumer(&group, &args[3])? else { return Ok(Reply::Integer(0)) };
            Reply::Integer(stream.remove_consumer(&group, &consumer)? as i64)
        }
    };
    keys.update(key, stream.finish()?)?;
    Ok(reply)
}
