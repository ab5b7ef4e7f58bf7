//! Translates a primary's replication stream into blocks. This does no I/O.
//!
//! A primary sends the effects of commands: `MULTI` blocks for scripts, and explicit IDs, members and, since Redis 7,
//! expiry times. Most of them run unchanged. The translation defers expiry times, and removes the options that a replica
//! ignores. A command that it cannot reproduce is an error.
//!
//! `FLUSHDB`, `FLUSHALL` and `SWAPDB` do not fit in a transaction, and a key that arrives from a database that is not
//! copied has no value here. In these cases the translation requests a new copy.

use bytes::Bytes;
use nodenomad_client::TRANSACTION_MAX_BYTES;
use nodenomad_model::data::collection::field_expiry::EXPIRY_MAX_MS;
use nodenomad_model::data::key::Database;
use nodenomad_resp::number::parse_integer;

use super::deferral::{defer, defer_piece};
use super::error::ImportError;
use super::piece::{Piece, Scope};
use super::writer::{Block, Change, command_error};
use crate::collections;
use crate::collections::arguments::is_keyword;
use crate::command_table::{Command, CommandEntry, KeyAccess};
use crate::commands::catalog::find;
use crate::commands::unnamed_keys::Destination;
use crate::values::dump::{decode, file};

type Args = Vec<Bytes>;

pub struct Replay {
    scope: Scope,
    /// The selected database.
    pub database: u64,
    is_in_multi: bool,
    block: Block,
    block_weight: usize,
}

/// Whether only a client causes such a change. The source deletes expired keys and fields by itself.
pub fn is_client_write(change: &Change) -> bool {
    !matches!(change, Change::Command(_, args) if ["del", "unlink", "hdel", "pfcount"].iter().any(|it| args[0] == *it))
}

impl Replay {
    pub fn new(scope: Scope, database: u64) -> Replay {
        Replay { scope, database, is_in_multi: false, block: Block::default(), block_weight: 0 }
    }

    /// Takes the next command. Returns a block, which can be empty, unless the command is inside `MULTI`.
    pub fn next(&mut self, mut args: Args) -> Result<Option<Block>, ImportError> {
        let Some(name) = args.first_mut() else { return Ok(None) };
        *name = name.to_ascii_lowercase().into();
        let number =
            |at: usize| args.get(at).and_then(|it| parse_integer(it)).and_then(|it| u64::try_from(it).ok());
        let is_selected = |at: usize| number(at).is_none_or(|number| self.scope.selects(number));
        match &args[0][..] {
            b"multi" => self.is_in_multi = true,
            b"exec" => self.is_in_multi = false,
            b"select" => self.database = number(1).ok_or_else(|| unsupported(&args))?,
            // None of these changes keys. The function libraries are copied separately.
            b"ping" | b"replconf" | b"publish" | b"spublish" | b"script" | b"function" => {}
            b"swapdb" if !is_selected(1) && !is_selected(2) => {}
            b"flushall" | b"swapdb" => return Err(ImportError::Resynchronize),
            b"flushdb" if self.scope.selects(self.database) => return Err(ImportError::Resynchronize),
            _ => self.add(&args)?,
        }
        if self.is_in_multi {
            return Ok(None);
        }
        self.block_weight = 0;
        let block = std::mem::take(&mut self.block);
        if block.is_isolated && block.changes.iter().any(|it| it.database() != block.changes[0].database()) {
            return Err(ImportError::Resynchronize);
        }
        Ok(Some(block))
    }

    fn add(&mut self, args: &[Bytes]) -> Result<(), ImportError> {
        let entry = find(&args[0]).filter(|entry| entry.accepts_arity(args.len()));
        let is_selected = self.scope.selects(self.database);
        if let Some(entry) = entry.filter(|entry| matches!(entry.command, Command::Move | Command::Copy)) {
            let current = u8::try_from(self.database).ok().and_then(Database::new);
            let to = current.and_then(|current| Destination::parse(entry.command, args, current).ok());
            let to = to.map(|to| u64::from(to.database.number()));
            match (is_selected, to.is_none_or(|to| self.scope.selects(to))) {
                (false, true) => return Err(ImportError::Resynchronize),
                (true, false) if entry.command == Command::Move => {
                    return self.add(&["del".into(), args[1].clone()]);
                }
                (_, false) => return Ok(()),
                (true, true) => self.block.is_isolated |= to != Some(self.database),
            }
        }
        if !is_selected {
            return Ok(());
        }
        if args[0] == "msetex" {
            return sets_of(args).ok_or_else(|| unsupported(args))?.iter().try_for_each(|set| self.add(set));
        }
        let entry = entry.filter(|entry| entry.access != KeyAccess::None).ok_or_else(|| unsupported(args))?;
        let mut database = None;
        for key in collections::keys(entry, args) {
            let destination = Scope::destination(self.database, key);
            database = Some(destination.map_err(|why| command_error(args, why.describe().to_owned()))?);
        }
        let change = translate(entry, database.ok_or_else(|| unsupported(args))?, args)?;
        self.block_weight += change.weight();
        if self.block_weight > TRANSACTION_MAX_BYTES {
            return Err(command_error(
                args,
                "its MULTI block or script does not fit in a transaction".to_owned(),
            ));
        }
        self.block.changes.push(change);
        Ok(())
    }
}

fn unsupported(args: &[Bytes]) -> ImportError {
    command_error(args, "the gateway does not support it".to_owned())
}

/// `MSETEX count key value ... [options]`
fn sets_of(args: &[Bytes]) -> Option<Vec<Args>> {
    let count = usize::try_from(parse_integer(args.get(1)?)?).ok()?;
    let (pairs, options) = args[2..].split_at_checked(count.checked_mul(2)?)?;
    Some(pairs.chunks(2).map(|pair| [&["set".into()][..], pair, options].concat()).collect())
}

fn translate(entry: &CommandEntry, database: Database, args: &[Bytes]) -> Result<Change, ImportError> {
    let translated = match entry.name {
        "restore" => return restore(database, args),
        "set" => set(args),
        "setex" | "expire" | "expireat" | "hexpire" | "hexpireat" => {
            with_deferred_time(args.to_vec(), 2, 1000)
        }
        "psetex" | "pexpire" | "pexpireat" | "hpexpire" | "hpexpireat" => {
            with_deferred_time(args.to_vec(), 2, 1)
        }
        "getex" | "hgetex" | "hsetex" => {
            let mut options =
                args.iter().enumerate().skip(2).take_while(|(_, arg)| !is_keyword(arg, "FIELDS"));
            match options.find_map(|(at, arg)| Some((at + 1, unit_ms(arg)?))) {
                Some((at, unit_ms)) => with_deferred_time(args.to_vec(), at, unit_ms),
                None => Some(args.to_vec()),
            }
        }
        "xadd" | "xtrim" => Some(without_ignored_stream_options(args)),
        _ => Some(args.to_vec()),
    };
    translated.map(|args| Change::Command(database, args)).ok_or_else(|| unsupported(args))
}

/// The unit of the time that follows an expiry option.
fn unit_ms(option: &[u8]) -> Option<u64> {
    match &option.to_ascii_uppercase()[..] {
        b"EX" | b"EXAT" => Some(1000),
        b"PX" | b"PXAT" => Some(1),
        _ => None,
    }
}

fn with_deferred_time(mut args: Args, at: usize, unit_ms: u64) -> Option<Args> {
    let time = parse_integer(args.get(at)?)?.max(0) as u64;
    // Valkey accepts later times for fields than Redis and the gateway do.
    let max_ms = if args[0].starts_with(b"h") { EXPIRY_MAX_MS } else { u64::MAX };
    args[at] = (defer(time.checked_mul(unit_ms)?).min(max_ms) / unit_ms).to_string().into();
    Some(args)
}

/// A primary sends only a `SET` that has taken effect, so its conditions are dropped.
fn set(args: &[Bytes]) -> Option<Args> {
    let (set, mut options) = (args[..3].to_vec(), &args[3..]);
    while let [option, rest @ ..] = options {
        if let Some(unit_ms) = unit_ms(option) {
            return with_deferred_time([&set[..], options.get(..2)?].concat(), 4, unit_ms);
        }
        options = match &option.to_ascii_uppercase()[..] {
            b"KEEPTTL" => return Some([&set[..], &options[..1]].concat()),
            b"NX" | b"XX" | b"GET" => rest,
            b"IFEQ" | b"IFNE" | b"IFDEQ" | b"IFDNE" => rest.get(1..)?,
            _ => return None,
        };
    }
    Some(set)
}

/// A primary turns an approximate trim into an exact one, but leaves its `LIMIT` in place. It has also applied the
/// options that recognize a repeated `XADD`. `KEEPREF` is the default.
fn without_ignored_stream_options(args: &[Bytes]) -> Args {
    let (mut kept, mut rest) = (args[..2].to_vec(), &args[2..]);
    while let [option, after @ ..] = rest {
        let has_operator = after.first().is_some_and(|arg| arg == "=" || arg == "~");
        let (count, is_kept) = match &option.to_ascii_uppercase()[..] {
            b"MAXLEN" | b"MINID" => (2 + usize::from(has_operator), true),
            b"NOMKSTREAM" => (1, true),
            b"KEEPREF" => (1, false),
            b"LIMIT" | b"IDMPAUTO" => (2, false),
            b"IDMP" => (3, false),
            _ => (rest.len(), true),
        };
        let (option, later) = rest.split_at(count.min(rest.len()));
        if is_kept {
            kept.extend_from_slice(option);
        }
        rest = later;
    }
    kept
}

/// The payload can contain expiry times of fields, so `RESTORE` becomes a piece. Only Redis 6.2 sends a time to live,
/// and it has no expiring fields.
fn restore(database: Database, args: &[Bytes]) -> Result<Change, ImportError> {
    let time =
        parse_integer(&args[2]).and_then(|ms| u64::try_from(ms).ok()).ok_or_else(|| unsupported(args))?;
    if time > 0 && !args[4..].iter().any(|arg| is_keyword(arg, "ABSTTL")) {
        let args = with_deferred_time(args.to_vec(), 2, 1).ok_or_else(|| unsupported(args))?;
        return Ok(Change::Command(database, args));
    }
    let elements = decode::payload(&args[3]).map_err(|error| command_error(args, file::describe(error)))?;
    let expires_at_ms = Some(time).filter(|ms| *ms > 0);
    let piece =
        Piece { database, key: args[1].clone(), elements, is_first: true, is_last: true, expires_at_ms };
    Ok(Change::Piece(defer_piece(piece)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Translates commands that are separated by commas. Blocks are separated by semicolons.
    fn replay(database: Option<u8>, stream: &str) -> String {
        let scope = Scope { database: database.and_then(Database::new), value_max_bytes: 100 };
        let mut replay = Replay::new(scope, 0);
        let mut blocks = Vec::new();
        for line in stream.split(", ") {
            let block = match replay.next(line.split(' ').map(|arg| Bytes::from(arg.to_owned())).collect()) {
                Ok(block) => block.unwrap_or_default(),
                Err(error) => return error.to_string(),
            };
            let show = |change: &Change| match change {
                Change::Command(database, args) => {
                    format!("{} {}", database.number(), args.join(&b' ').escape_ascii())
                }
                other => panic!("{other:?}"),
            };
            let changes: Vec<String> = block.changes.iter().map(show).collect();
            blocks.extend((!changes.is_empty()).then(|| changes.join(", ")));
        }
        blocks.join("; ")
    }

    /// The commands have the forms that Redis 6.2, 7.2, 7.4 and 8.8 and Valkey 9.1 send.
    #[test]
    fn expiry_times_are_deferred_and_ignored_options_are_removed() {
        for (sent, expected) in [
            ("SET a PX PX 50", "set a PX PX 35000000000050"),
            ("SET a 1 NX PXAT 7", "set a 1 PXAT 35000000000007"),
            ("SET a 2 KEEPTTL", "set a 2 KEEPTTL"),
            ("SET a 2 IFEQ EX", "set a 2"),
            ("EXPIRE a 100", "expire a 35000000100"),
            ("PEXPIREAT a 7 GT", "pexpireat a 35000000000007 GT"),
            ("HPEXPIREAT h 7 NX FIELDS 1 f", "hpexpireat h 35000000000007 NX FIELDS 1 f"),
            ("HPEXPIREAT h 99999999999999 FIELDS 1 f", "hpexpireat h 70368744177663 FIELDS 1 f"),
            ("HSETEX h FNX PXAT 7 FIELDS 1 f 1", "hsetex h FNX PXAT 35000000000007 FIELDS 1 f 1"),
            ("HSETEX h KEEPTTL FIELDS 1 EX 1", "hsetex h KEEPTTL FIELDS 1 EX 1"),
            ("MSETEX 2 m 1 n 2 PXAT 7", "set m 1 PXAT 35000000000007, 0 set n 2 PXAT 35000000000007"),
            ("XADD x MAXLEN = 1 LIMIT 9 5-0 LIMIT 1", "xadd x MAXLEN = 1 5-0 LIMIT 1"),
            ("XADD x IDMP p i 5-0 a 1", "xadd x 5-0 a 1"),
            ("XTRIM x MINID = 5-0 LIMIT 10", "xtrim x MINID = 5-0"),
            ("RESTORE r 50 payload", "restore r 35000000000050 payload"),
        ] {
            assert_eq!(replay(None, sent), format!("0 {expected}"));
        }
    }

    #[test]
    fn blocks_stay_whole_and_other_databases_are_left_out() {
        let stream = "PING, MULTI, INCR a, publish c 1, SELECT 1, INCR b, EXEC, INCR c";
        assert_eq!(replay(None, stream), "0 incr a, 1 incr b; 1 incr c");
        assert_eq!(replay(Some(0), &format!("{stream}, FLUSHDB, SWAPDB 1 2, JSON.SET j")), "0 incr a");
        assert_eq!(replay(Some(0), "MOVE a 1, COPY b b DB 1, COPY b c"), "0 del a; 0 copy b c");
    }

    #[test]
    fn nothing_is_skipped_silently() {
        for stream in ["FLUSHALL", "FLUSHDB", "SWAPDB 1 0", "SELECT 1, MOVE a 0"] {
            assert_eq!(replay(Some(0), stream), ImportError::Resynchronize.to_string(), "{stream}");
        }
        for stream in
            ["JSON.SET j", "EVAL return 0", "RESTORE-ASKING k 0 x", "SET _/k 1", "SELECT 16, SET k 1"]
        {
            let error = replay(None, stream);
            assert!(error.starts_with("cannot apply the source's command"), "{stream}: {error}");
        }
    }
}
