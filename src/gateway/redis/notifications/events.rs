//! Derives a command's keyspace events from the rows that it wrote.
//!
//! A command that wrote nothing has no events. Commands are identified by name, and one that is not listed here has
//! no events either.

use bytes::Bytes;
use nodenomad_gateway::keyspace_events::FIELDS_EXPIRED;
use nodenomad_gateway::keyspace_events::encoding::Event;
use nodenomad_gateway::keyspace_events::flags::EventFlags;
use nodenomad_model::data::key::Database;
use nodenomad_resp::number::parse_integer;
use nodenomad_resp::reply::Reply;

use crate::collections::arguments::{is_keyword, is_zadd_increment};
use crate::collections::hash_expiry::{DELETED, ExpiryChange, FieldOptions};
use crate::command_table::Command;

const GENERIC: EventFlags = EventFlags::GENERIC;
const STRING: EventFlags = EventFlags::STRING;
const LIST: EventFlags = EventFlags::LIST;
const SET: EventFlags = EventFlags::SET;
const HASH: EventFlags = EventFlags::HASH;
const SORTED_SET: EventFlags = EventFlags::SORTED_SET;
const STREAM: EventFlags = EventFlags::STREAM;

/// What a command did to one key.
#[derive(Clone, Debug)]
pub struct RowWrite {
    pub key: Bytes,
    /// The key is known to have been absent.
    pub was_absent: bool,
    pub is_deletion: bool,
    /// The time of a collection command, in milliseconds since the Unix epoch.
    pub now_ms: u64,
    /// The key held a hash with expired fields. Every write of such a hash removes some.
    pub removes_expired_fields: bool,
}

/// The class and name of an event.
type EventType = (EventFlags, &'static str);

const DEL: EventType = (GENERIC, "del");
const NEW: EventType = (EventFlags::NEW, "new");
const EXPIRE: EventType = (GENERIC, "expire");

/// Calls `emit` with each event of a command and its class, in the order of Redis.
pub fn derive(
    database: Database,
    args: &[Bytes],
    reply: &Reply,
    writes: &[RowWrite],
    emit: &mut dyn FnMut(EventFlags, Event<'_>),
) {
    let (command, mut out) = (args[0].to_ascii_lowercase(), Emitter { database, writes, emit });
    let has_option = |from: usize, options: &[&str]| {
        args.iter().skip(from).any(|arg| options.iter().any(|option| is_keyword(arg, option)))
    };
    let database_at = |at: usize| Database::new(u8::try_from(parse_integer(args.get(at)?)?).ok()?);
    for write in writes.iter().filter(|write| write.removes_expired_fields) {
        out.event((HASH, FIELDS_EXPIRED), &write.key);
    }
    match (&command[..], args) {
        // These two can write another database, whose rows are not among `writes`.
        (b"move", [_, key, _]) if *reply == Reply::Integer(1) => {
            out.event((GENERIC, "move_from"), key);
            out.database = database_at(2).unwrap_or(database);
            out.event((GENERIC, "move_to"), key);
        }
        (b"copy", [_, _, to, options @ ..]) if *reply == Reply::Integer(1) => {
            let option = options.iter().rposition(|option| is_keyword(option, "DB"));
            out.database = option.and_then(|at| database_at(at + 4)).unwrap_or(database);
            out.event(NEW, to);
            out.event((GENERIC, "copy_to"), to);
        }
        _ if writes.is_empty() => {}
        (b"rename" | b"renamenx", [_, from, to]) => {
            out.event(NEW, to);
            out.event((GENERIC, "rename_from"), from);
            out.event((GENERIC, "rename_to"), to);
        }
        (b"set" | b"setex" | b"psetex", [_, key, ..]) => {
            out.change((STRING, "set"), key);
            if command != b"set" || has_option(3, &["EX", "PX", "EXAT", "PXAT"]) {
                out.event(EXPIRE, key);
            }
        }
        (b"rpoplpush" | b"brpoplpush", [_, from, to, ..]) => {
            out.change((LIST, "lpush"), to);
            out.change((LIST, "rpop"), from);
        }
        (b"lmove" | b"blmove", [_, from, to, from_end, to_end, ..]) => {
            out.change((LIST, if is_keyword(to_end, "LEFT") { "lpush" } else { "rpush" }), to);
            out.change((LIST, if is_keyword(from_end, "LEFT") { "lpop" } else { "rpop" }), from);
        }
        (b"hexpire" | b"hexpireat" | b"hpexpire" | b"hpexpireat", [_, key, ..]) => {
            let has_deleted = matches!(reply, Reply::Array(all) if all.contains(&Reply::Integer(DELETED)));
            out.change((HASH, if has_deleted { "hdel" } else { "hexpire" }), key);
        }
        (b"hgetex", _) => out.fields_with_expiry(Command::Hgetex, args, &writes[0]),
        (b"hsetex", _) => out.fields_with_expiry(Command::Hsetex, args, &writes[0]),
        (b"smove", [_, from, to, _]) => {
            out.change((SET, "srem"), from);
            out.change((SET, "sadd"), to);
        }
        _ => {
            if let Some(event) = replacement_event(&command, args) {
                writes.iter().for_each(|write| out.replacement(event, write));
            } else if let Some(event) = update_event(&command, args) {
                writes.iter().for_each(|write| out.change(event, &write.key));
            }
        }
    }
}

/// The event of a command that reports only `del` if it deletes its key.
fn replacement_event(command: &[u8], args: &[Bytes]) -> Option<EventType> {
    Some(match command {
        b"del" | b"unlink" | b"getdel" => DEL,
        b"getex" if args.get(2).is_some_and(|option| is_keyword(option, "PERSIST")) => (GENERIC, "persist"),
        b"expire" | b"pexpire" | b"expireat" | b"pexpireat" | b"getex" => EXPIRE,
        b"persist" => (GENERIC, "persist"),
        b"restore" => (GENERIC, "restore"),
        b"setnx" | b"getset" | b"mset" | b"msetnx" | b"bitop" => (STRING, "set"),
        b"sort" => (LIST, "sortstore"),
        b"sdiffstore" => (SET, "sdiffstore"),
        b"sinterstore" => (SET, "sinterstore"),
        b"sunionstore" => (SET, "sunionstore"),
        b"zdiffstore" => (SORTED_SET, "zdiffstore"),
        b"zinterstore" => (SORTED_SET, "zinterstore"),
        b"zunionstore" => (SORTED_SET, "zunionstore"),
        b"zrangestore" => (SORTED_SET, "zrangestore"),
        b"geosearchstore" => (SORTED_SET, "geosearchstore"),
        b"georadius" | b"georadiusbymember" => (SORTED_SET, "georadiusstore"),
        _ => return None,
    })
}

/// The event of a command that changes a value. `del` follows it if the command removes the last element.
fn update_event(command: &[u8], args: &[Bytes]) -> Option<EventType> {
    // In `LMPOP` and its relatives, the end follows the keys, and precedes an optional `COUNT n`.
    let pops_from = |end: &str| {
        args.iter()
            .rev()
            .take(3)
            .step_by(2)
            .find(|arg| parse_integer(arg).is_none())
            .is_some_and(|arg| is_keyword(arg, end))
    };
    Some(match command {
        b"append" => (STRING, "append"),
        b"setrange" => (STRING, "setrange"),
        b"incr" | b"decr" | b"incrby" | b"decrby" => (STRING, "incrby"),
        b"incrbyfloat" => (STRING, "incrbyfloat"),
        b"setbit" | b"bitfield" => (STRING, "setbit"),
        b"pfadd" | b"pfmerge" => (STRING, "pfadd"),
        b"lpush" | b"lpushx" => (LIST, "lpush"),
        b"rpush" | b"rpushx" => (LIST, "rpush"),
        b"lmpop" | b"blmpop" if pops_from("LEFT") => (LIST, "lpop"),
        b"lpop" | b"blpop" => (LIST, "lpop"),
        b"rpop" | b"brpop" | b"lmpop" | b"blmpop" => (LIST, "rpop"),
        b"linsert" => (LIST, "linsert"),
        b"lrem" => (LIST, "lrem"),
        b"lset" => (LIST, "lset"),
        b"ltrim" => (LIST, "ltrim"),
        b"hset" | b"hmset" | b"hsetnx" => (HASH, "hset"),
        b"hdel" | b"hgetdel" => (HASH, "hdel"),
        b"hpersist" => (HASH, "hpersist"),
        b"hincrby" => (HASH, "hincrby"),
        b"hincrbyfloat" => (HASH, "hincrbyfloat"),
        b"sadd" => (SET, "sadd"),
        b"spop" => (SET, "spop"),
        b"srem" => (SET, "srem"),
        b"zadd" if is_zadd_increment(args) => (SORTED_SET, "zincr"),
        b"zadd" | b"geoadd" => (SORTED_SET, "zadd"),
        b"zincrby" => (SORTED_SET, "zincr"),
        b"zmpop" | b"bzmpop" if pops_from("MIN") => (SORTED_SET, "zpopmin"),
        b"zpopmin" | b"bzpopmin" => (SORTED_SET, "zpopmin"),
        b"zpopmax" | b"bzpopmax" | b"zmpop" | b"bzmpop" => (SORTED_SET, "zpopmax"),
        b"zrem" => (SORTED_SET, "zrem"),
        b"zremrangebylex" => (SORTED_SET, "zremrangebylex"),
        b"zremrangebyrank" => (SORTED_SET, "zremrangebyrank"),
        b"zremrangebyscore" => (SORTED_SET, "zremrangebyscore"),
        b"xadd" => (STREAM, "xadd"),
        b"xdel" => (STREAM, "xdel"),
        b"xsetid" => (STREAM, "xsetid"),
        b"xtrim" => (STREAM, "xtrim"),
        b"xgroup" => match &args.get(1)?.to_ascii_lowercase()[..] {
            b"create" => (STREAM, "xgroup-create"),
            b"createconsumer" => (STREAM, "xgroup-createconsumer"),
            b"delconsumer" => (STREAM, "xgroup-delconsumer"),
            b"destroy" => (STREAM, "xgroup-destroy"),
            b"setid" => (STREAM, "xgroup-setid"),
            _ => return None,
        },
        _ => return None,
    })
}

struct Emitter<'a> {
    database: Database,
    writes: &'a [RowWrite],
    emit: &'a mut dyn FnMut(EventFlags, Event<'_>),
}

impl Emitter<'_> {
    fn event(&mut self, (class, name): EventType, key: &Bytes) {
        (self.emit)(class, Event { database: self.database, name, key });
    }

    /// Emits an event if the command wrote the key, with `new` before it and `del` after it where they apply.
    fn change(&mut self, event: EventType, key: &Bytes) {
        let Some(write) = self.writes.iter().rfind(|write| write.key == key) else { return };
        let RowWrite { was_absent, is_deletion, .. } = *write;
        if was_absent && !is_deletion {
            self.event(NEW, key);
        }
        self.event(event, key);
        if is_deletion {
            self.event(DEL, key);
        }
    }

    /// The events of `HGETEX` or `HSETEX`.
    fn fields_with_expiry(&mut self, command: Command, args: &[Bytes], write: &RowWrite) {
        let is_set = command == Command::Hsetex;
        let expiry_event =
            match FieldOptions::parse(command, args, write.now_ms, Default::default()).map(|it| it.expiry) {
                Ok(ExpiryChange::At(at_ms)) if at_ms <= write.now_ms => Some((HASH, "hdel")),
                Ok(ExpiryChange::At(_)) => Some((HASH, "hexpire")),
                Ok(ExpiryChange::Clear) if !is_set => Some((HASH, "hpersist")),
                _ => None,
            };
        let set_event = is_set.then_some((HASH, "hset"));
        let events =
            [write.was_absent.then_some(NEW), set_event, expiry_event, write.is_deletion.then_some(DEL)];
        events.into_iter().flatten().for_each(|event| self.event(event, &write.key));
    }

    fn replacement(&mut self, event: EventType, write: &RowWrite) {
        match (write.is_deletion, write.was_absent) {
            (true, true) => {}
            (true, false) => self.event(DEL, &write.key),
            (false, was_absent) => {
                if was_absent {
                    self.event(NEW, &write.key);
                }
                self.event(event, &write.key);
            }
        }
    }
}
