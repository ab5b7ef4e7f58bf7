//! Hash commands.

use bytes::Bytes;
use nodenomad_model::data::collection::Collection;
use nodenomad_model::data::collection::dict::Hash;
use nodenomad_model::data::collection::rng::Rng;
use nodenomad_resp::number::{add_decimals, parse_integer};
use nodenomad_resp::reply::Reply;

use crate::collections::arguments::{
    Sample, ScanOptions, check_sample_bytes, empty_scan, integer_arg, parse_cursor,
};
use crate::collections::reply_budget::PARTIAL_REPLY_BYTES;
use crate::collections::view::{CommandError, WriteBuffer};
use crate::command_table::Command;
use crate::error_replies::{NOT_A_FLOAT, OVERFLOW, wrong_arity};

/// Executes a hash command.
pub fn run(
    command: Command,
    args: &[Bytes],
    keys: &mut WriteBuffer,
    rng: &mut Rng,
) -> Result<Reply, CommandError> {
    use Command::*;
    let (key, rest) = (&args[1], &args[2..]);
    match command {
        Hset | Hmset => return set(command, key, rest, keys),
        Hdel => return delete(key, rest, keys),
        Hincrby => return increment(key, &rest[0], integer_arg(&rest[1])?, keys),
        Hincrbyfloat => return increment_float(key, &rest[0], &rest[1], keys),
        Hscan => return scan(key, rest, keys),
        Hrandfield => return random_fields(key, rest, keys, rng),
        _ => {}
    }
    let mut hash: Hash = keys.open(key)?;
    Ok(match command {
        Hget => Reply::bulk_or_nil(hash.get(rest)?.remove(0)),
        Hmget => Reply::Array(hash.get(rest)?.into_iter().map(Reply::bulk_or_nil).collect()),
        Hexists => Reply::flag(hash.contains(&rest[0])?),
        Hlen => Reply::Integer(hash.len() as i64),
        Hstrlen => Reply::Integer(hash.value_bytes(&rest[0])?.unwrap_or(0) as i64),
        Hkeys => Reply::bulks(hash.names()?),
        Hvals => Reply::bulks(hash.all()?.into_iter().map(|(_, value)| value)),
        Hgetall => Reply::Map(pairs(hash.all()?)),
        _ => {
            // The only remaining command is `HSETNX`.
            let is_new = !hash.contains(&rest[0])?;
            if is_new {
                hash.put(&rest[0], rest[1].clone())?;
                keys.update(key, hash.finish()?)?;
            }
            Reply::flag(is_new)
        }
    })
}

fn pairs(all: Vec<(Bytes, Bytes)>) -> Vec<(Reply, Reply)> {
    all.into_iter().map(|(field, value)| (Reply::Bulk(field), Reply::Bulk(value))).collect()
}

fn set(
    command: Command,
    key: &Bytes,
    pairs: &[Bytes],
    keys: &mut WriteBuffer,
) -> Result<Reply, CommandError> {
    let is_hmset = command == Command::Hmset;
    if !pairs.len().is_multiple_of(2) {
        return Err(wrong_arity(if is_hmset { "hmset" } else { "hset" }).into());
    }
    let mut hash: Hash = keys.open(key)?;
    let fields: Vec<Bytes> = pairs.iter().step_by(2).cloned().collect();
    hash.prefetch(&fields)?;
    let mut new = 0;
    for pair in pairs.chunks(2) {
        new += i64::from(hash.put(&pair[0], pair[1].clone())?);
    }
    keys.update(key, hash.finish()?)?;
    Ok(if is_hmset { Reply::OK } else { Reply::Integer(new) })
}

fn delete(key: &Bytes, fields: &[Bytes], keys: &mut WriteBuffer) -> Result<Reply, CommandError> {
    let mut hash: Hash = keys.open(key)?;
    hash.prefetch(fields)?;
    let mut removed = 0;
    for field in fields {
        removed += i64::from(hash.remove(field)?);
    }
    if removed > 0 {
        keys.update(key, hash.finish()?)?;
    }
    Ok(Reply::Integer(removed))
}

fn increment(key: &Bytes, field: &Bytes, by: i64, keys: &mut WriteBuffer) -> Result<Reply, CommandError> {
    let mut hash: Hash = keys.open(key)?;
    let old = match hash.get(std::slice::from_ref(field))?.remove(0) {
        Some(old) => {
            parse_integer(&old).ok_or_else(|| CommandError::reject("ERR hash value is not an integer"))?
        }
        None => 0,
    };
    let sum = old.checked_add(by).ok_or_else(|| CommandError::reject(OVERFLOW))?;
    hash.update(field, sum.to_string().into())?;
    keys.update(key, hash.finish()?)?;
    Ok(Reply::Integer(sum))
}

fn increment_float(
    key: &Bytes,
    field: &Bytes,
    by: &Bytes,
    keys: &mut WriteBuffer,
) -> Result<Reply, CommandError> {
    if add_decimals(by, b"0").is_none() {
        let is_infinite = by.to_ascii_lowercase().windows(3).any(|part| part == b"inf");
        return Err(CommandError::reject(if is_infinite {
            "ERR value is NaN or Infinity"
        } else {
            NOT_A_FLOAT
        }));
    }
    let mut hash: Hash = keys.open(key)?;
    let old = hash.get(std::slice::from_ref(field))?.remove(0);
    let sum = add_decimals(old.as_deref().unwrap_or(b"0"), by);
    let sum = sum.ok_or_else(|| CommandError::reject("ERR hash value is not a float"))?;
    hash.update(field, sum.clone().into())?;
    keys.update(key, hash.finish()?)?;
    Ok(Reply::bulk(sum))
}

fn scan(key: &Bytes, args: &[Bytes], keys: &mut WriteBuffer) -> Result<Reply, CommandError> {
    let from = parse_cursor(&args[0])?;
    let mut hash: Hash = keys.open(key)?;
    if hash.is_empty() {
        return Ok(empty_scan());
    }
    let options = ScanOptions::parse(Command::Hscan, &args[1..])?;
    let (next, found) = hash.scan_within(from, options.count, PARTIAL_REPLY_BYTES)?;
    let entries = found.into_iter().map(|(field, value)| (field, (!options.omits_values).then_some(value)));
    Ok(options.reply(next, entries))
}

/// `HRANDFIELD key [count [WITHVALUES]]`
fn random_fields(
    key: &Bytes,
    args: &[Bytes],
    keys: &WriteBuffer,
    rng: &mut Rng,
) -> Result<Reply, CommandError> {
    let requested = if args.is_empty() { None } else { Some(Sample::parse_with_option(args, "WITHVALUES")?) };
    let mut hash: Hash = keys.open(key)?;
    let Some((sample, with_values)) = requested else {
        let entries = hash.sample_distinct(1, rng)?.pop();
        return Ok(Reply::bulk_or_nil(entries.map(|(field, _)| field)));
    };
    let entries = match sample.check()? {
        Sample::Distinct(count) => hash.sample_distinct(count, rng)?,
        Sample::WithReplacement(count) => hash.sample(count, rng)?,
    };
    check_sample_bytes(entries.iter().flat_map(|(field, value)| [field, value]))?;
    Ok(match with_values {
        true => Reply::Pairs(pairs(entries)),
        false => Reply::bulks(entries.into_iter().map(|(field, _)| field)),
    })
}
