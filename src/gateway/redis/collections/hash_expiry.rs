//! The hash commands with a `FIELDS` clause: those that set, clear and report the expiry times of fields, and `HGETEX`,
//! `HSETEX` and `HGETDEL`. As in Redis 8, options can precede or follow the clause.

use Command::*;
use bytes::Bytes;
use nodenomad_model::clock::cluster_time::PendingStep;
use nodenomad_model::data::collection::Collection;
use nodenomad_model::data::collection::dict::Hash;
use nodenomad_model::data::collection::field_expiry::EXPIRY_MAX_MS;
use nodenomad_resp::number::parse_integer;
use nodenomad_resp::reply::Reply;

use crate::collections::arguments::{echoed, integer_arg, is_keyword};
use crate::collections::view::{CommandError, WriteBuffer};
use crate::command_table::{Command, CommandEntry};
use crate::error_replies::wrong_arity;

/// The replies for one field.
const NO_FIELD: i64 = -2;
const NO_EXPIRY: i64 = -1;
const CONDITION_FAILED: i64 = 0;
const CHANGED: i64 = 1;
pub const DELETED: i64 = 2;

const FIELDS_TWICE: &str = "ERR FIELDS keyword specified multiple times";
const TOO_FEW_FIELDS: &str = "ERR wrong number of arguments";

/// What `HGETEX` or `HSETEX` does to the expiry times of its fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ExpiryChange {
    Keep,
    Clear,
    /// Milliseconds since the Unix epoch.
    At(u64),
}

/// The arguments of `HGETEX` or `HSETEX`.
pub struct FieldOptions<'a> {
    /// For `HSETEX`, each field is followed by its value.
    fields: &'a [Bytes],
    pub expiry: ExpiryChange,
    /// `FXX` requires that all fields exist, and `FNX` that none does.
    must_exist: Option<bool>,
}

pub fn has_fields_clause(command: Command) -> bool {
    matches!(command, Hexpire | Hexpireat | Hgetex | Hpexpire | Hpexpireat | Hsetex)
        || matches!(command, Hexpiretime | Hgetdel | Hpersist | Hpexpiretime | Hpttl | Httl)
}

/// The fields that any hash command names. The list can also have the options that follow a `FIELDS` clause.
pub fn named_fields(command: Command, args: &[Bytes]) -> Vec<Bytes> {
    let rest = args.get(2..).unwrap_or_default();
    let names = match command {
        Hexists | Hget | Hincrby | Hincrbyfloat | Hsetnx | Hstrlen => &rest[..1],
        Hdel | Hmget | Hmset | Hset => rest,
        _ if has_fields_clause(command) => {
            let keyword = rest.iter().position(|arg| is_keyword(arg, "FIELDS"));
            keyword.and_then(|at| rest.get(at + 2..)).unwrap_or_default()
        }
        _ => return Vec::new(),
    };
    names.iter().step_by(if matches!(command, Hmset | Hset | Hsetex) { 2 } else { 1 }).cloned().collect()
}

/// Executes a command that has a `FIELDS` clause.
pub fn run(
    entry: &CommandEntry,
    args: &[Bytes],
    keys: &mut WriteBuffer,
    now_ms: u64,
    step: PendingStep,
) -> Result<Reply, CommandError> {
    let key = &args[1];
    // Only `HSETEX` checks its arguments before the type of the key.
    let set_options =
        (entry.command == Hsetex).then(|| FieldOptions::parse(Hsetex, args, now_ms, step)).transpose()?;
    let mut hash: Hash = keys.open(key)?;
    let (reply, has_changed) = match (entry.command, set_options) {
        (_, Some(options)) => set(&mut hash, &options)?,
        (Hgetex, _) => {
            let options = FieldOptions::parse(Hgetex, args, now_ms, step)?;
            get(&mut hash, options.fields, options.expiry)?
        }
        // The start of the epoch has always passed.
        (Hgetdel, _) => get(&mut hash, only_fields(args)?, ExpiryChange::At(0))?,
        (Hpersist, _) => persist(&mut hash, only_fields(args)?)?,
        (Hexpire | Hexpireat | Hpexpire | Hpexpireat, _) => expire(&mut hash, entry, args, now_ms, step)?,
        (command, _) => return report(&mut hash, command, only_fields(args)?, now_ms, step),
    };
    if has_changed {
        keys.update(key, hash.finish()?)?;
    }
    Ok(reply)
}

/// A reply, and whether the hash has changed.
type Outcome = Result<(Reply, bool), CommandError>;

fn integers(numbers: Vec<i64>) -> Reply {
    Reply::Array(numbers.into_iter().map(Reply::Integer).collect())
}

fn unknown_argument(arg: &Bytes) -> CommandError {
    CommandError::reject(format!("ERR unknown argument: {}", String::from_utf8_lossy(echoed(arg))))
}

fn field_count(arg: &Bytes, error: &str) -> Result<usize, CommandError> {
    let count = parse_integer(arg).and_then(|count| usize::try_from(count).ok());
    count.filter(|count| *count > 0).ok_or_else(|| CommandError::reject(error))
}

/// Parses `key FIELDS numfields field...`.
fn only_fields(args: &[Bytes]) -> Result<&[Bytes], CommandError> {
    if !is_keyword(&args[2], "FIELDS") {
        return Err(CommandError::reject(
            "ERR Mandatory argument FIELDS is missing or not at the right position",
        ));
    }
    if field_count(&args[3], "ERR Number of fields must be a positive integer")? != args.len() - 4 {
        return Err(CommandError::reject("ERR The `numfields` parameter must match the number of arguments"));
    }
    Ok(&args[4..])
}

/// Parses a time in units of `unit_ms` after `from_ms`, for the command with this name.
fn parse_time(
    arg: &Bytes,
    unit_ms: u64,
    from: Option<(u64, PendingStep)>,
    name: &str,
) -> Result<u64, CommandError> {
    let time = u64::try_from(integer_arg(arg)?)
        .map_err(|_| CommandError::reject("ERR invalid expire time, must be >= 0"))?;
    let (from_ms, step) = from.unwrap_or_default();
    let at_ms = Some(step.extend(time.saturating_mul(unit_ms)).saturating_add(from_ms))
        .filter(|ms| *ms <= EXPIRY_MAX_MS);
    at_ms.ok_or_else(|| CommandError::reject(format!("ERR invalid expire time in '{name}' command")))
}

impl FieldOptions<'_> {
    /// `command` is `HGETEX` or `HSETEX`.
    pub fn parse(
        command: Command,
        args: &[Bytes],
        now_ms: u64,
        step: PendingStep,
    ) -> Result<FieldOptions<'_>, CommandError> {
        let is_set = command == Hsetex;
        let name = if is_set { "hsetex" } else { "hgetex" };
        let keyword_without_time = if is_set { "KEEPTTL" } else { "PERSIST" };
        let mut fields = None;
        let mut expiry = None;
        let mut must_exist = None;
        let mut rest = &args[2..];
        while let Some(option) = rest.split_off_first() {
            let keyword = option.to_ascii_uppercase();
            let has_time = matches!(&keyword[..], b"EX" | b"PX" | b"EXAT" | b"PXAT");
            let is_expiry = has_time || keyword == keyword_without_time.as_bytes();
            match &keyword[..] {
                b"FIELDS" if fields.is_some() => return Err(CommandError::reject(FIELDS_TWICE)),
                b"FIELDS" => {
                    let count = rest.split_off_first().ok_or_else(|| wrong_arity(name))?;
                    let count = field_count(count, "ERR invalid number of fields")?;
                    let taken = rest.split_off(..count.saturating_mul(if is_set { 2 } else { 1 }));
                    fields = Some(taken.ok_or_else(|| CommandError::reject(TOO_FEW_FIELDS))?);
                }
                b"FNX" | b"FXX" if is_set && must_exist.is_some() => {
                    return Err(CommandError::reject(
                        "ERR Only one of FXX or FNX arguments can be specified",
                    ));
                }
                b"FNX" | b"FXX" if is_set => must_exist = Some(keyword == b"FXX"),
                _ if !is_expiry => return Err(unknown_argument(option)),
                _ if expiry.is_some() => {
                    return Err(CommandError::reject(format!(
                        "ERR Only one of EX, PX, EXAT, PXAT or {keyword_without_time} arguments can be specified"
                    )));
                }
                _ if has_time => {
                    let time = rest
                        .split_off_first()
                        .ok_or_else(|| CommandError::reject("ERR missing expire time"))?;
                    let unit_ms = if keyword.starts_with(b"E") { 1000 } else { 1 };
                    let from = (!keyword.ends_with(b"AT")).then_some((now_ms, step));
                    expiry = Some(ExpiryChange::At(parse_time(time, unit_ms, from, name)?));
                }
                _ => expiry = Some(if is_set { ExpiryChange::Keep } else { ExpiryChange::Clear }),
            }
        }
        Ok(FieldOptions {
            fields: fields.ok_or_else(|| wrong_arity(name))?,
            expiry: expiry.unwrap_or(if is_set { ExpiryChange::Clear } else { ExpiryChange::Keep }),
            must_exist,
        })
    }
}

/// Parses `[NX|XX|GT|LT] FIELDS numfields field...`. Returns the condition in capitals, and the fields.
fn parse_expire_options(mut rest: &[Bytes]) -> Result<(Option<Vec<u8>>, &[Bytes]), CommandError> {
    let mut fields = None;
    let mut conditions = Vec::new();
    while let Some(option) = rest.split_off_first() {
        let keyword = option.to_ascii_uppercase();
        match &keyword[..] {
            b"FIELDS" if fields.is_some() => return Err(CommandError::reject(FIELDS_TWICE)),
            b"FIELDS" if rest.len() < 2 => {
                return Err(CommandError::reject(
                    "ERR FIELDS requires at least numfields and one field argument",
                ));
            }
            b"FIELDS" => {
                let count = field_count(&rest[0], "ERR Parameter `numFields` should be greater than 0")?;
                let (taken, after) =
                    rest[1..].split_at_checked(count).ok_or_else(|| CommandError::reject(TOO_FEW_FIELDS))?;
                fields = Some(taken);
                rest = after;
            }
            b"NX" | b"XX" | b"GT" | b"LT" => conditions.push(keyword),
            _ => return Err(unknown_argument(option)),
        }
    }
    let fields = fields.ok_or_else(|| CommandError::reject("ERR missing FIELDS argument"))?;
    conditions.dedup();
    if conditions.len() > 1 {
        return Err(CommandError::reject("ERR Multiple condition flags specified"));
    }
    Ok((conditions.pop(), fields))
}

/// `None` if the field is absent, and `Some(None)` if it does not expire.
fn expiry_of(hash: &mut Hash, field: &Bytes) -> Result<Option<Option<u64>>, CommandError> {
    Ok(if hash.contains(field)? { hash.expiry_times(std::slice::from_ref(field))?.pop() } else { None })
}

/// `HEXPIRE key seconds [NX|XX|GT|LT] FIELDS numfields field...` and its relatives.
fn expire(hash: &mut Hash, entry: &CommandEntry, args: &[Bytes], now_ms: u64, step: PendingStep) -> Outcome {
    let unit_ms = if matches!(entry.command, Hexpire | Hexpireat) { 1000 } else { 1 };
    let from = matches!(entry.command, Hexpire | Hpexpire).then_some((now_ms, step));
    let at_ms = parse_time(&args[2], unit_ms, from, entry.name)?;
    let (condition, fields) = parse_expire_options(&args[3..])?;
    // A field without an expiry time counts as expiring later than any other.
    let is_allowed = |old_ms: Option<u64>| match condition.as_deref() {
        Some(b"NX") => old_ms.is_none(),
        Some(b"XX") => old_ms.is_some(),
        Some(b"GT") => old_ms.is_some_and(|old_ms| at_ms > old_ms),
        Some(b"LT") => old_ms.is_none_or(|old_ms| at_ms < old_ms),
        _ => true,
    };
    hash.prefetch(fields)?;
    let mut results = Vec::with_capacity(fields.len());
    for field in fields {
        results.push(match expiry_of(hash, field)? {
            None => NO_FIELD,
            Some(old_ms) if !is_allowed(old_ms) => CONDITION_FAILED,
            Some(_) => {
                hash.set_expiry(field, Some(at_ms))?;
                if at_ms <= now_ms { DELETED } else { CHANGED }
            }
        });
    }
    let has_changed = results.iter().any(|result| *result >= CHANGED);
    Ok((integers(results), has_changed))
}

/// `HPERSIST key FIELDS numfields field...`
fn persist(hash: &mut Hash, fields: &[Bytes]) -> Outcome {
    hash.prefetch(fields)?;
    let mut results = Vec::with_capacity(fields.len());
    for field in fields {
        results.push(match expiry_of(hash, field)? {
            None => NO_FIELD,
            Some(None) => NO_EXPIRY,
            Some(Some(_)) => {
                hash.set_expiry(field, None)?;
                CHANGED
            }
        });
    }
    let has_changed = results.contains(&CHANGED);
    Ok((integers(results), has_changed))
}

/// `HTTL key FIELDS numfields field...` and its relatives. Unlike `TTL`, they round seconds up.
fn report(
    hash: &mut Hash,
    command: Command,
    fields: &[Bytes],
    now_ms: u64,
    step: PendingStep,
) -> Result<Reply, CommandError> {
    let unit_ms = if matches!(command, Hexpiretime | Httl) { 1000 } else { 1 };
    let reported_ms = |at_ms: u64| {
        if matches!(command, Hpttl | Httl) { step.deduct(at_ms.saturating_sub(now_ms)) } else { at_ms }
    };
    hash.prefetch(fields)?;
    let mut results = Vec::with_capacity(fields.len());
    for field in fields {
        results.push(match expiry_of(hash, field)? {
            None => NO_FIELD,
            Some(None) => NO_EXPIRY,
            Some(Some(at_ms)) => reported_ms(at_ms).div_ceil(unit_ms) as i64,
        });
    }
    Ok(integers(results))
}

/// `HGETEX` and `HGETDEL`. A field that is named twice can be gone the second time.
fn get(hash: &mut Hash, fields: &[Bytes], change: ExpiryChange) -> Outcome {
    hash.prefetch(fields)?;
    let values = hash.get(fields)?;
    let mut replies = Vec::with_capacity(fields.len());
    let mut has_changed = false;
    for (field, value) in fields.iter().zip(values) {
        let old = expiry_of(hash, field)?;
        replies.push(Reply::bulk_or_nil(value.filter(|_| old.is_some())));
        has_changed |= match (change, old) {
            (ExpiryChange::At(at_ms), Some(_)) => hash.set_expiry(field, Some(at_ms))?,
            (ExpiryChange::Clear, Some(Some(_))) => hash.set_expiry(field, None)?,
            _ => false,
        };
    }
    Ok((Reply::Array(replies), has_changed))
}

/// `HSETEX`
fn set(hash: &mut Hash, options: &FieldOptions) -> Outcome {
    let pairs = options.fields.as_chunks::<2>().0;
    let fields: Vec<Bytes> = pairs.iter().map(|[field, _]| field.clone()).collect();
    hash.prefetch(&fields)?;
    if let Some(must_exist) = options.must_exist {
        for field in &fields {
            if hash.contains(field)? != must_exist {
                return Ok((Reply::flag(false), false));
            }
        }
    }
    for [field, value] in pairs {
        hash.update(field, value.clone())?;
        match options.expiry {
            ExpiryChange::Keep => {}
            ExpiryChange::Clear => _ = hash.set_expiry(field, None)?,
            ExpiryChange::At(at_ms) => _ = hash.set_expiry(field, Some(at_ms))?,
        }
    }
    Ok((Reply::flag(true), true))
}
