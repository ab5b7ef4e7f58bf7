//! String commands, and the parsing of their expiry options.

use bytes::{Bytes, BytesMut};
use nodenomad_client::Error;
use nodenomad_model::data::key::VALUE_MAX_BYTES;
use nodenomad_resp::number::{add_decimals, parse_integer, parse_score};
use nodenomad_resp::reply::Reply;

use crate::command_table::Command;
use crate::commands::keyspace::{Keyspace, StoredValue};
use crate::error_replies::{
    NOT_A_FLOAT, NOT_AN_INTEGER, OVERFLOW, SYNTAX, TOO_LONG, WRONG_TYPE, wrong_arity,
};

/// When a key expires.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Expiry {
    Never,
    /// Keep the key's current TTL.
    Keep,
    After {
        ms: u64,
    },
    At {
        ms: u64,
    },
}

/// Whether `SET` requires the key to be absent (`NX`) or present (`XX`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SetCondition {
    Always,
    Absent,
    Present,
}

/// The options that follow the key and value of `SET`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct SetOptions {
    pub expiry: Expiry,
    pub condition: SetCondition,
    /// Return the previous value.
    pub get: bool,
}

impl Expiry {
    /// The expiry time in milliseconds since the Unix epoch. `stored` is the key's current value.
    pub fn at_ms(self, keys: &Keyspace, now_ms: u64, stored: Option<&StoredValue>) -> Option<u64> {
        match self {
            Expiry::Never => None,
            Expiry::Keep => stored.and_then(|stored| stored.expires_at_ms),
            Expiry::After { ms } => Some(now_ms.saturating_add(keys.step_after(now_ms).extend(ms))),
            Expiry::At { ms } => Some(ms),
        }
    }

    /// Parses an `EX`, `PX`, `EXAT` or `PXAT` option. Returns `None` for any other option.
    fn parse(option: &[u8], time: Option<&Bytes>, command: &str) -> Option<Result<Expiry, Reply>> {
        let (is_seconds, is_absolute) = match option.to_ascii_uppercase().as_slice() {
            b"EX" => (true, false),
            b"PX" => (false, false),
            b"EXAT" => (true, true),
            b"PXAT" => (false, true),
            _ => return None,
        };
        Some(time.ok_or_else(|| Reply::error(SYNTAX)).and_then(|time| {
            let ms = expire_time(time, is_seconds, command)?;
            Ok(if is_absolute { Expiry::At { ms } } else { Expiry::After { ms } })
        }))
    }
}

/// Parses a positive time and converts it to milliseconds.
pub fn expire_time(text: &[u8], is_seconds: bool, command: &str) -> Result<u64, Reply> {
    let time = parse_integer(text).ok_or_else(|| Reply::error(NOT_AN_INTEGER))?;
    let ms = time.checked_mul(if is_seconds { 1000 } else { 1 }).filter(|ms| *ms > 0);
    // Reject times in the far future, which overflow in Redis too.
    let ms = ms.filter(|ms| *ms < i64::MAX / 2).ok_or_else(|| invalid_time(command))?;
    Ok(ms as u64)
}

pub fn invalid_time(command: &str) -> Reply {
    Reply::error(format!("ERR invalid expire time in '{command}' command"))
}

impl SetOptions {
    /// Parses the options that follow the key and value.
    pub fn parse(args: &[Bytes]) -> Result<SetOptions, Reply> {
        let mut options = SetOptions { expiry: Expiry::Never, condition: SetCondition::Always, get: false };
        let mut at = 0;
        while let Some(arg) = args.get(at) {
            let has_no_expiry = options.expiry == Expiry::Never;
            match arg.to_ascii_uppercase().as_slice() {
                b"NX" if options.condition != SetCondition::Present => {
                    options.condition = SetCondition::Absent
                }
                b"XX" if options.condition != SetCondition::Absent => {
                    options.condition = SetCondition::Present
                }
                b"GET" => options.get = true,
                b"KEEPTTL" if has_no_expiry => options.expiry = Expiry::Keep,
                _ => match Expiry::parse(arg, args.get(at + 1), "set") {
                    Some(expiry) if has_no_expiry => {
                        options.expiry = expiry?;
                        at += 1;
                    }
                    _ => return Err(Reply::error(SYNTAX)),
                },
            }
            at += 1;
        }
        Ok(options)
    }
}

/// Executes a string command. Returns `None` for any other command.
pub async fn run(command: Command, args: &[Bytes], keys: &mut Keyspace) -> Result<Option<Reply>, Error> {
    use Command::*;
    let key = args.get(1).cloned().unwrap_or_default();
    let arg = |at: usize| args[at].clone();
    if needs_string(command) && keys.get(&key).await?.is_some_and(|stored| !stored.is_string()) {
        return Ok(Some(Reply::error(WRONG_TYPE)));
    }
    Ok(Some(match command {
        Get => Reply::bulk_or_nil(keys.get(&key).await?.map(|stored| stored.value)),
        Set => match SetOptions::parse(&args[3..]) {
            Ok(options) => set(keys, &key, arg(2), options).await?,
            Err(error_reply) => error_reply,
        },
        Setex | Psetex => {
            let name = if command == Setex { "setex" } else { "psetex" };
            match expire_time(&args[2], command == Setex, name) {
                Ok(ms) => {
                    let options = SetOptions {
                        expiry: Expiry::After { ms },
                        condition: SetCondition::Always,
                        get: false,
                    };
                    set(keys, &key, arg(3), options).await?
                }
                Err(error_reply) => error_reply,
            }
        }
        Setnx => {
            let is_absent = !keys.exists(&key).await?;
            if is_absent {
                keys.put(&key, StoredValue::persistent(arg(2)));
            }
            Reply::flag(is_absent)
        }
        Getset => {
            let options = SetOptions { expiry: Expiry::Never, condition: SetCondition::Always, get: true };
            set(keys, &key, arg(2), options).await?
        }
        Getdel => {
            let stored = keys.get(&key).await?;
            if stored.is_some() {
                keys.delete(&key);
            }
            Reply::bulk_or_nil(stored.map(|stored| stored.value))
        }
        Getex => getex(keys, &key, &args[2..]).await?,
        Mget => {
            keys.prefetch(&args[1..]).await?;
            let mut all = Vec::with_capacity(args.len() - 1);
            for key in &args[1..] {
                let stored = keys.get(key).await?.filter(StoredValue::is_string);
                all.push(Reply::bulk_or_nil(stored.map(|stored| stored.value)));
            }
            Reply::Array(all)
        }
        Mset | Msetnx => set_many(command, keys, &args[1..]).await?,
        Append | Setrange | Strlen | Getrange | Substr => {
            substring_command(command, keys, &key, args).await?
        }
        Incr => increment(keys, &key, Some(1)).await?,
        Decr => increment(keys, &key, Some(-1)).await?,
        Incrby => increment(keys, &key, parse_integer(&args[2])).await?,
        Decrby if parse_integer(&args[2]) == Some(i64::MIN) => Reply::error("ERR decrement would overflow"),
        Decrby => increment(keys, &key, parse_integer(&args[2]).map(|by| -by)).await?,
        Incrbyfloat => {
            let stored = keys.get(&key).await?;
            let old = stored.as_ref().map_or(&b"0"[..], |stored| &stored.value);
            match add_decimals(old, &args[2]) {
                Some(sum) => {
                    keys.put(&key, StoredValue::updated(stored.as_ref(), sum.clone()));
                    Reply::bulk(sum)
                }
                None if parse_score(old).is_some() && parse_score(&args[2]).is_some_and(f64::is_infinite) => {
                    Reply::error("ERR increment would produce NaN or Infinity")
                }
                None => Reply::error(NOT_A_FLOAT),
            }
        }
        _ => return Ok(None),
    }))
}

/// Whether the command fails on a key that holds a collection.
fn needs_string(command: Command) -> bool {
    use Command::*;
    matches!(
        command,
        Append
            | Decr
            | Decrby
            | Get
            | Getdel
            | Getex
            | Getrange
            | Getset
            | Incr
            | Incrby
            | Incrbyfloat
            | Setrange
            | Strlen
            | Substr
    )
}

async fn set(keys: &mut Keyspace, key: &Bytes, value: Bytes, options: SetOptions) -> Result<Reply, Error> {
    let needs_old =
        options.get || options.condition != SetCondition::Always || options.expiry == Expiry::Keep;
    let stored = if needs_old { keys.get(key).await? } else { None };
    if options.get && stored.as_ref().is_some_and(|stored| !stored.is_string()) {
        return Ok(Reply::error(WRONG_TYPE));
    }
    let condition_holds = match options.condition {
        SetCondition::Always => true,
        SetCondition::Absent => stored.is_none(),
        SetCondition::Present => stored.is_some(),
    };
    if condition_holds {
        let now_ms = if options.expiry == Expiry::Never { 0 } else { keys.now_ms().await? };
        match options.expiry.at_ms(keys, now_ms, stored.as_ref()) {
            Some(at_ms) if at_ms <= now_ms => keys.delete(key),
            _ if options.expiry == Expiry::Keep => {
                keys.put(key, StoredValue::updated(stored.as_ref(), value))
            }
            expires_at_ms => keys.put(key, StoredValue { expires_at_ms, ..StoredValue::persistent(value) }),
        }
    }
    Ok(match (options.get, condition_holds) {
        (true, _) => Reply::bulk_or_nil(stored.map(|stored| stored.value)),
        (false, true) => Reply::OK,
        (false, false) => Reply::Nil,
    })
}

async fn getex(keys: &mut Keyspace, key: &Bytes, args: &[Bytes]) -> Result<Reply, Error> {
    let expiry = match args {
        [] => Expiry::Keep,
        [arg] if arg.eq_ignore_ascii_case(b"PERSIST") => Expiry::Never,
        [option, time] => match Expiry::parse(option, Some(time), "getex") {
            // As in Redis, the time is not validated if the key does not exist.
            Some(_) if !keys.exists(key).await? => return Ok(Reply::Nil),
            Some(Ok(expiry)) => expiry,
            Some(Err(error_reply)) => return Ok(error_reply),
            None => return Ok(Reply::error(SYNTAX)),
        },
        _ => return Ok(Reply::error(SYNTAX)),
    };
    let Some(stored) = keys.get(key).await? else { return Ok(Reply::Nil) };
    let now_ms = keys.now_ms().await?;
    match expiry.at_ms(keys, now_ms, Some(&stored)) {
        expires_at_ms if expires_at_ms == stored.expires_at_ms => {}
        Some(at_ms) if at_ms <= now_ms => keys.delete(key),
        expires_at_ms => keys.put(key, StoredValue { expires_at_ms, ..stored.clone() }),
    }
    Ok(Reply::Bulk(stored.value))
}

async fn set_many(command: Command, keys: &mut Keyspace, pairs: &[Bytes]) -> Result<Reply, Error> {
    let name = if command == Command::Mset { "mset" } else { "msetnx" };
    if !pairs.len().is_multiple_of(2) {
        return Ok(wrong_arity(name));
    }
    if command == Command::Msetnx {
        let names: Vec<Bytes> = pairs.iter().step_by(2).cloned().collect();
        if keys.exists_each(&names).await?.contains(&true) {
            return Ok(Reply::Integer(0));
        }
    }
    for pair in pairs.chunks(2) {
        keys.put(&pair[0], StoredValue::persistent(pair[1].clone()));
    }
    Ok(if command == Command::Mset { Reply::OK } else { Reply::Integer(1) })
}

/// Increments an integer. `by` is `None` if the argument was not an integer.
async fn increment(keys: &mut Keyspace, key: &Bytes, by: Option<i64>) -> Result<Reply, Error> {
    let stored = keys.get(key).await?;
    let old = stored.as_ref().map_or(Some(0), |stored| parse_integer(&stored.value));
    let (Some(by), Some(old)) = (by, old) else { return Ok(Reply::error(NOT_AN_INTEGER)) };
    let Some(sum) = old.checked_add(by) else { return Ok(Reply::error(OVERFLOW)) };
    keys.put(key, StoredValue::updated(stored.as_ref(), sum.to_string()));
    Ok(Reply::Integer(sum))
}

/// Executes the commands that read or change part of a string.
async fn substring_command(
    command: Command,
    keys: &mut Keyspace,
    key: &Bytes,
    args: &[Bytes],
) -> Result<Reply, Error> {
    let stored = keys.get(key).await?;
    let old = stored.as_ref().map(|stored| stored.value.clone()).unwrap_or_default();
    let (start, new) = match command {
        Command::Strlen => return Ok(Reply::Integer(old.len() as i64)),
        Command::Getrange | Command::Substr => {
            let (Some(start), Some(end)) = (parse_integer(&args[2]), parse_integer(&args[3])) else {
                return Ok(Reply::error(NOT_AN_INTEGER));
            };
            return Ok(Reply::Bulk(substring(&old, start, end)));
        }
        Command::Append => (old.len(), &args[2]),
        _ => match parse_integer(&args[2]) {
            Some(start) if start < 0 => return Ok(Reply::error("ERR offset is out of range")),
            Some(start) => (start as usize, &args[3]),
            None => return Ok(Reply::error(NOT_AN_INTEGER)),
        },
    };
    if command == Command::Setrange && new.is_empty() {
        return Ok(Reply::Integer(old.len() as i64));
    }
    let end = start.saturating_add(new.len());
    if end > VALUE_MAX_BYTES {
        return Ok(Reply::error(TOO_LONG));
    }
    let mut value = BytesMut::from(&old[..]);
    value.resize(old.len().max(end), 0);
    value[start..end].copy_from_slice(new);
    let length = value.len() as i64;
    keys.put(key, StoredValue::updated(stored.as_ref(), value.freeze()));
    Ok(Reply::Integer(length))
}

/// The bytes from `start` to `end`, inclusive. Negative offsets count from the end.
fn substring(value: &Bytes, start: i64, end: i64) -> Bytes {
    let length = value.len() as i64;
    let from_start = |at: i64| if at < 0 { length.saturating_add(at) } else { at };
    let is_backwards = start < 0 && end < 0 && start > end;
    let (start, end) = (from_start(start).max(0), from_start(end).max(0).min(length - 1));
    if is_backwards || start > end { Bytes::new() } else { value.slice(start as usize..=end as usize) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn args(line: &str) -> Vec<Bytes> {
        line.split(' ').filter(|arg| !arg.is_empty()).map(|arg| Bytes::from(arg.to_owned())).collect()
    }

    #[test]
    fn set_options_are_parsed() {
        let read = |line: &str| SetOptions::parse(&args(line));
        let all = read("px 1500 nx get").unwrap();
        assert_eq!(
            all,
            SetOptions { expiry: Expiry::After { ms: 1500 }, condition: SetCondition::Absent, get: true }
        );
        assert_eq!(read("EXAT 5").unwrap().expiry, Expiry::At { ms: 5000 });
        for invalid in ["nx xx", "keepttl ex 5", "ex 5 px 5", "ex", "fast"] {
            assert_eq!(read(invalid), Err(Reply::error(SYNTAX)), "{invalid}");
        }
        assert_eq!(read("ex 0"), Err(invalid_time("set")));
        assert_eq!(read("ex 9223372036854775807"), Err(invalid_time("set")));
        assert_eq!(read("ex x"), Err(Reply::error(NOT_AN_INTEGER)));
    }

    #[test]
    fn substring_offsets_count_from_both_ends() {
        let value = Bytes::from_static(b"This is a string");
        let part = |start, end| String::from_utf8(substring(&value, start, end).to_vec()).unwrap();
        assert_eq!((part(0, 3), part(-3, -1)), ("This".to_owned(), "ing".to_owned()));
        assert_eq!((part(0, -1).len(), part(10, 100)), (16, "string".to_owned()));
        assert_eq!((part(5, 3), part(-1, -5)), (String::new(), String::new()));
        assert_eq!(part(-100, -100), "T", "offsets before the start are clamped to the first byte");
        assert_eq!(substring(&Bytes::new(), 0, -1), Bytes::new());
    }
}
