//! Commands about sets.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::arguments::{Draw, ScanOptions, check_drawn, cursor, from, is, pop_count, syntax};
use super::reply::Reply;
use super::table::Command;
use super::view::{Draft, Halt, all_of};
use nodenomad_model::collection::Collection;
use nodenomad_model::collection::chance::Chance;
use nodenomad_model::collection::dict;

/// Carries out a command about sets.
pub fn run(command: Command, words: &[Bytes], keys: &mut Draft, chance: &mut Chance) -> Result<Reply, Halt> {
    use Command::*;
    let (key, rest) = (&words[1], &words[2..]);
    match command {
        Sadd | Srem => return change(command, key, rest, keys),
        Smove => return move_member(key, &rest[0], &rest[1], keys),
        Spop => return pop(key, rest, keys, chance),
        Srandmember => return draw(key, rest, keys, chance),
        Sscan => return scan(key, rest, keys),
        Sintercard => return count_common(&words[1..], keys),
        Sdiff | Sinter | Sunion => {
            let members = combine(command, &words[1..], keys)?;
            return Ok(Reply::Set(members.into_iter().map(Reply::Bulk).collect()));
        }
        Sdiffstore | Sinterstore | Sunionstore => {
            let members = combine(command, rest, keys)?;
            let mut set = keys.begin::<dict::Set>()?;
            for member in &members {
                set.put(member, Bytes::new())?;
            }
            keys.replace(key, set.finish()?);
            return Ok(Reply::Integer(members.len() as i64));
        }
        _ => {}
    }
    let mut set: dict::Set = keys.open(key)?;
    Ok(match command {
        Scard => Reply::Integer(set.len() as i64),
        Sismember => Reply::flag(set.contains(&rest[0])?),
        Smismember => {
            set.look_for(rest)?;
            let found = rest.iter().map(|member| set.contains(member).map(Reply::flag));
            Reply::Array(found.collect::<Result<_, _>>()?)
        }
        // What remains is `SMEMBERS`.
        _ => Reply::Set(set.names()?.into_iter().map(Reply::Bulk).collect()),
    })
}

fn change(command: Command, key: &Bytes, members: &[Bytes], keys: &mut Draft) -> Result<Reply, Halt> {
    let mut set: dict::Set = keys.open(key)?;
    set.look_for(members)?;
    let mut changed = 0;
    for member in members {
        changed += i64::from(match command {
            Command::Sadd => set.put(member, Bytes::new())?,
            _ => set.remove(member)?,
        });
    }
    if changed > 0 {
        keys.keep(key, set.finish()?)?;
    }
    Ok(Reply::Integer(changed))
}

fn move_member(from: &Bytes, to: &Bytes, member: &Bytes, keys: &mut Draft) -> Result<Reply, Halt> {
    let mut source: dict::Set = keys.open(from)?;
    if source.is_empty() {
        return Ok(Reply::Integer(0));
    }
    let mut target: dict::Set = keys.open(to)?;
    if from == to {
        return Ok(Reply::flag(source.contains(member)?));
    }
    if !source.remove(member)? {
        return Ok(Reply::Integer(0));
    }
    let is_new = target.put(member, Bytes::new())?;
    let (source, target) = (source.finish()?, target.finish()?);
    keys.keep(from, source)?;
    if is_new {
        keys.keep(to, target)?;
    }
    Ok(Reply::Integer(1))
}

/// `SPOP key [count]`
fn pop(key: &Bytes, words: &[Bytes], keys: &mut Draft, chance: &mut Chance) -> Result<Reply, Halt> {
    let count = match words {
        [] => None,
        [count] => Some(pop_count(count)?),
        _ => return Err(syntax()),
    };
    let mut set: dict::Set = keys.open(key)?;
    let drawn = set.draw_different(count.unwrap_or(1), chance)?;
    let members: Vec<Bytes> = drawn.into_iter().map(|(member, _)| member).collect();
    if members.len() as u64 == set.len() {
        drop(set);
        keys.remove(key);
    } else if !members.is_empty() {
        set.look_for(&members)?;
        for member in &members {
            set.remove(member)?;
        }
        keys.keep(key, set.finish()?)?;
    }
    let mut members = members.into_iter();
    Ok(match count {
        Some(_) => Reply::Set(members.map(Reply::Bulk).collect()),
        None => Reply::of(members.next()),
    })
}

/// `SRANDMEMBER key [count]`
fn draw(key: &Bytes, words: &[Bytes], keys: &Draft, chance: &mut Chance) -> Result<Reply, Halt> {
    let draw = match words {
        [] => None,
        [count] => Some(Draw::parse(count)?),
        _ => return Err(syntax()),
    };
    let mut set: dict::Set = keys.open(key)?;
    let drawn = match draw.map(Draw::check).transpose()? {
        None => return Ok(Reply::of(set.draw_different(1, chance)?.pop().map(|(member, _)| member))),
        Some(Draw::Different(count)) => set.draw_different(count, chance)?,
        Some(Draw::Any(count)) => set.draw(count, chance)?,
    };
    check_drawn(drawn.iter().map(|(member, _)| member))?;
    Ok(Reply::Array(drawn.into_iter().map(|(member, _)| Reply::Bulk(member)).collect()))
}

fn scan(key: &Bytes, words: &[Bytes], keys: &mut Draft) -> Result<Reply, Halt> {
    let from = cursor(&words[0])?;
    let mut set: dict::Set = keys.open(key)?;
    if set.is_empty() {
        return Ok(Reply::Array(vec![Reply::bulk("0"), Reply::Array(Vec::new())]));
    }
    let options = ScanOptions::parse(&words[1..])?;
    let (next, found) = set.scan(from, options.count)?;
    Ok(options.reply(next, found.into_iter().map(|(member, _)| (member, None))))
}

/// `SINTERCARD numkeys key ... [LIMIT limit]`
fn count_common(words: &[Bytes], keys: &Draft) -> Result<Reply, Halt> {
    let count = from(1, &words[0], "ERR numkeys should be greater than 0")? as usize;
    if count >= words.len() {
        return Err(Halt::refuse("ERR Number of keys can't be greater than number of args"));
    }
    let (names, options) = words[1..].split_at(count);
    let mut limit = 0;
    for option in options.chunks(2) {
        match option {
            [name, most] if is(name, "LIMIT") => limit = from(0, most, "ERR LIMIT can't be negative")?,
            _ => return Err(syntax()),
        }
    }
    let common = combine(Command::Sinter, names, keys)?.len() as u64;
    Ok(Reply::Integer(if limit > 0 { common.min(limit) } else { common } as i64))
}

/// What sets have together, or what only the first has, or all that is in one of them.
fn combine(command: Command, names: &[Bytes], keys: &Draft) -> Result<Vec<Bytes>, Halt> {
    let mut sets = names.iter().map(|name| keys.open::<dict::Set>(name)).collect::<Result<Vec<_>, _>>()?;
    let is_union = matches!(command, Command::Sunion | Command::Sunionstore);
    let is_common = matches!(command, Command::Sinter | Command::Sinterstore);
    if is_union {
        let (all, mut seen) = (all_of(sets.iter_mut().map(dict::Set::names))?, BTreeSet::new());
        return Ok(all.into_iter().flatten().filter(|member| seen.insert(member.clone())).collect());
    }
    if is_common {
        // The fewer there are to be looked for, the better.
        sets.sort_by_key(dict::Set::len);
    }
    let mut sets = sets.into_iter();
    let mut members = sets.next().map_or(Ok(Vec::new()), |mut first| first.names())?;
    for mut set in sets.filter(|set| is_common || !set.is_empty()) {
        set.look_for(&members)?;
        let mut left = Vec::new();
        for member in members {
            if set.contains(&member)? == is_common {
                left.push(member);
            }
        }
        members = left;
    }
    Ok(members)
}
