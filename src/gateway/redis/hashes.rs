//! Commands about hashes.

use bytes::Bytes;

use super::arguments::{Draw, ScanOptions, check_drawn, cursor, whole, wrong_arity};
use super::number::{add_decimals, integer};
use super::refusals::OVERFLOW;
use super::reply::Reply;
use super::table::Command;
use super::view::{Draft, Halt};
use nodenomad_model::collection::Collection;
use nodenomad_model::collection::chance::Chance;
use nodenomad_model::collection::dict::Hash;

/// Carries out a command about hashes.
pub fn run(command: Command, words: &[Bytes], keys: &mut Draft, chance: &mut Chance) -> Result<Reply, Halt> {
    use Command::*;
    let (key, rest) = (&words[1], &words[2..]);
    match command {
        Hset | Hmset => return set(command, key, rest, keys),
        Hdel => return delete(key, rest, keys),
        Hincrby => return add(key, &rest[0], whole(&rest[1])?, keys),
        Hincrbyfloat => return add_float(key, &rest[0], &rest[1], keys),
        Hscan => return scan(key, rest, keys),
        Hrandfield => return draw(key, rest, keys, chance),
        _ => {}
    }
    let mut hash: Hash = keys.open(key)?;
    let bulks = |all: Vec<Bytes>| Reply::Array(all.into_iter().map(Reply::Bulk).collect());
    Ok(match command {
        Hget => Reply::of(hash.get(rest)?.remove(0)),
        Hmget => Reply::Array(hash.get(rest)?.into_iter().map(Reply::of).collect()),
        Hexists => Reply::flag(hash.contains(&rest[0])?),
        Hlen => Reply::Integer(hash.len() as i64),
        Hstrlen => Reply::Integer(hash.value_bytes(&rest[0])?.unwrap_or(0) as i64),
        Hkeys => bulks(hash.names()?),
        Hvals => bulks(hash.all()?.into_iter().map(|(_, value)| value).collect()),
        Hgetall => Reply::Map(pairs(hash.all()?)),
        _ => {
            // What remains is `HSETNX`.
            let is_new = !hash.contains(&rest[0])?;
            if is_new {
                hash.put(&rest[0], rest[1].clone())?;
                keys.keep(key, hash.finish()?)?;
            }
            Reply::flag(is_new)
        }
    })
}

fn pairs(all: Vec<(Bytes, Bytes)>) -> Vec<(Reply, Reply)> {
    all.into_iter().map(|(field, value)| (Reply::Bulk(field), Reply::Bulk(value))).collect()
}

fn set(command: Command, key: &Bytes, pairs: &[Bytes], keys: &mut Draft) -> Result<Reply, Halt> {
    let is_old = command == Command::Hmset;
    if !pairs.len().is_multiple_of(2) {
        return Err(wrong_arity(if is_old { "hmset" } else { "hset" }));
    }
    let mut hash: Hash = keys.open(key)?;
    let fields: Vec<Bytes> = pairs.iter().step_by(2).cloned().collect();
    hash.look_for(&fields)?;
    let mut new = 0;
    for pair in pairs.chunks(2) {
        new += i64::from(hash.put(&pair[0], pair[1].clone())?);
    }
    keys.keep(key, hash.finish()?)?;
    Ok(if is_old { Reply::OK } else { Reply::Integer(new) })
}

fn delete(key: &Bytes, fields: &[Bytes], keys: &mut Draft) -> Result<Reply, Halt> {
    let mut hash: Hash = keys.open(key)?;
    hash.look_for(fields)?;
    let mut gone = 0;
    for field in fields {
        gone += i64::from(hash.remove(field)?);
    }
    if gone > 0 {
        keys.keep(key, hash.finish()?)?;
    }
    Ok(Reply::Integer(gone))
}

fn add(key: &Bytes, field: &Bytes, by: i64, keys: &mut Draft) -> Result<Reply, Halt> {
    let mut hash: Hash = keys.open(key)?;
    let old = match hash.get(std::slice::from_ref(field))?.remove(0) {
        Some(old) => integer(&old).ok_or_else(|| Halt::refuse("ERR hash value is not an integer"))?,
        None => 0,
    };
    let sum = old.checked_add(by).ok_or_else(|| Halt::refuse(OVERFLOW))?;
    hash.put(field, sum.to_string().into())?;
    keys.keep(key, hash.finish()?)?;
    Ok(Reply::Integer(sum))
}

fn add_float(key: &Bytes, field: &Bytes, by: &Bytes, keys: &mut Draft) -> Result<Reply, Halt> {
    if add_decimals(by, b"0").is_none() {
        let is_infinite = by.to_ascii_lowercase().windows(3).any(|part| part == b"inf");
        let because = if is_infinite { "value is NaN or Infinity" } else { "value is not a valid float" };
        return Err(Halt::refuse(format!("ERR {because}")));
    }
    let mut hash: Hash = keys.open(key)?;
    let old = hash.get(std::slice::from_ref(field))?.remove(0);
    let sum = add_decimals(old.as_deref().unwrap_or(b"0"), by);
    let sum = sum.ok_or_else(|| Halt::refuse("ERR hash value is not a float"))?;
    hash.put(field, sum.clone().into())?;
    keys.keep(key, hash.finish()?)?;
    Ok(Reply::bulk(sum))
}

fn scan(key: &Bytes, words: &[Bytes], keys: &mut Draft) -> Result<Reply, Halt> {
    let from = cursor(&words[0])?;
    let mut hash: Hash = keys.open(key)?;
    if hash.is_empty() {
        return Ok(Reply::Array(vec![Reply::bulk("0"), Reply::Array(Vec::new())]));
    }
    let options = ScanOptions::parse(&words[1..])?;
    let (next, found) = hash.scan(from, options.count)?;
    Ok(options.reply(next, found.into_iter().map(|(field, value)| (field, Some(value)))))
}

/// `HRANDFIELD key [count [WITHVALUES]]`
fn draw(key: &Bytes, words: &[Bytes], keys: &Draft, chance: &mut Chance) -> Result<Reply, Halt> {
    let asked = if words.is_empty() { None } else { Some(Draw::parse_with(words, "WITHVALUES")?) };
    let mut hash: Hash = keys.open(key)?;
    let Some((draw, with_values)) = asked else {
        let drawn = hash.draw_different(1, chance)?.pop();
        return Ok(Reply::of(drawn.map(|(field, _)| field)));
    };
    let drawn = match draw.check()? {
        Draw::Different(count) => hash.draw_different(count, chance)?,
        Draw::Any(count) => hash.draw(count, chance)?,
    };
    check_drawn(drawn.iter().flat_map(|(field, value)| [field, value]))?;
    Ok(match with_values {
        true => Reply::Pairs(pairs(drawn)),
        false => Reply::Array(drawn.into_iter().map(|(field, _)| Reply::Bulk(field)).collect()),
    })
}
