//! Set commands.

use std::collections::BTreeSet;

use bytes::Bytes;
use nodenomad_model::data::collection::rng::Rng;
use nodenomad_model::data::collection::{Collection, dict};
use nodenomad_resp::reply::Reply;

use crate::collections::arguments::{
    Sample, ScanOptions, check_sample_bytes, empty_scan, integer_at_least, is_keyword, parse_cursor,
    pop_count, syntax_error,
};
use crate::collections::sorted_sets::combine::{Source, count_common};
use crate::collections::view::{CommandError, WriteBuffer, collect_all};
use crate::command_table::Command;

/// Executes a set command.
pub fn run(
    command: Command,
    args: &[Bytes],
    keys: &mut WriteBuffer,
    rng: &mut Rng,
) -> Result<Reply, CommandError> {
    use Command::*;
    let (key, rest) = (&args[1], &args[2..]);
    match command {
        Sadd | Srem => return add_or_remove(command, key, rest, keys),
        Smove => return move_member(key, &rest[0], &rest[1], keys),
        Spop => return pop(key, rest, keys, rng),
        Srandmember => return random_members(key, rest, keys, rng),
        Sscan => return scan(key, rest, keys),
        Sintercard => return intersection_size(&args[1..], keys),
        Sdiff | Sinter | Sunion => {
            let members = combine(command, &args[1..], keys)?;
            return Ok(Reply::Set(members.into_iter().map(Reply::Bulk).collect()));
        }
        Sdiffstore | Sinterstore | Sunionstore => {
            let members = combine(command, rest, keys)?;
            let mut set = keys.create::<dict::Set>()?;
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
            set.prefetch(rest)?;
            let found = rest.iter().map(|member| set.contains(member).map(Reply::flag));
            Reply::Array(found.collect::<Result<_, _>>()?)
        }
        // The only remaining command is `SMEMBERS`.
        _ => Reply::Set(set.names()?.into_iter().map(Reply::Bulk).collect()),
    })
}

fn add_or_remove(
    command: Command,
    key: &Bytes,
    members: &[Bytes],
    keys: &mut WriteBuffer,
) -> Result<Reply, CommandError> {
    let mut set: dict::Set = keys.open(key)?;
    set.prefetch(members)?;
    let mut changed = 0;
    for member in members {
        changed += i64::from(match command {
            Command::Sadd => set.put(member, Bytes::new())?,
            _ => set.remove(member)?,
        });
    }
    if changed > 0 {
        keys.update(key, set.finish()?)?;
    }
    Ok(Reply::Integer(changed))
}

fn move_member(
    from: &Bytes,
    to: &Bytes,
    member: &Bytes,
    keys: &mut WriteBuffer,
) -> Result<Reply, CommandError> {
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
    keys.update(from, source)?;
    if is_new {
        keys.update(to, target)?;
    }
    Ok(Reply::Integer(1))
}

/// `SPOP key [count]`
fn pop(key: &Bytes, args: &[Bytes], keys: &mut WriteBuffer, rng: &mut Rng) -> Result<Reply, CommandError> {
    let count = match args {
        [] => None,
        [count] => Some(pop_count(count)?),
        _ => return Err(syntax_error()),
    };
    let mut set: dict::Set = keys.open(key)?;
    let chosen = set.sample_distinct(count.unwrap_or(1), rng)?;
    let members: Vec<Bytes> = chosen.into_iter().map(|(member, _)| member).collect();
    if members.len() as u64 == set.len() {
        drop(set);
        keys.remove(key);
    } else if !members.is_empty() {
        set.prefetch(&members)?;
        for member in &members {
            set.remove(member)?;
        }
        keys.update(key, set.finish()?)?;
    }
    let mut members = members.into_iter();
    Ok(match count {
        Some(_) => Reply::Set(members.map(Reply::Bulk).collect()),
        None => Reply::bulk_or_nil(members.next()),
    })
}

/// `SRANDMEMBER key [count]`
fn random_members(
    key: &Bytes,
    args: &[Bytes],
    keys: &WriteBuffer,
    rng: &mut Rng,
) -> Result<Reply, CommandError> {
    let sample = match args {
        [] => None,
        [count] => Some(Sample::parse(count)?),
        _ => return Err(syntax_error()),
    };
    let mut set: dict::Set = keys.open(key)?;
    let chosen = match sample.map(Sample::check).transpose()? {
        None => return Ok(Reply::bulk_or_nil(set.sample_distinct(1, rng)?.pop().map(|(member, _)| member))),
        Some(Sample::Distinct(count)) => set.sample_distinct(count, rng)?,
        Some(Sample::WithReplacement(count)) => set.sample(count, rng)?,
    };
    check_sample_bytes(chosen.iter().map(|(member, _)| member))?;
    Ok(Reply::bulks(chosen.into_iter().map(|(member, _)| member)))
}

fn scan(key: &Bytes, args: &[Bytes], keys: &mut WriteBuffer) -> Result<Reply, CommandError> {
    let from = parse_cursor(&args[0])?;
    let mut set: dict::Set = keys.open(key)?;
    if set.is_empty() {
        return Ok(empty_scan());
    }
    let options = ScanOptions::parse(Command::Sscan, &args[1..])?;
    let (next, found) = set.scan(from, options.count)?;
    Ok(options.reply(next, found.into_iter().map(|(member, _)| (member, None))))
}

/// `SINTERCARD numkeys key ... [LIMIT limit]`
fn intersection_size(args: &[Bytes], keys: &WriteBuffer) -> Result<Reply, CommandError> {
    let count = integer_at_least(1, &args[0], "ERR numkeys should be greater than 0")? as usize;
    if count >= args.len() {
        return Err(CommandError::reject("ERR Number of keys can't be greater than number of args"));
    }
    let (names, options) = args[1..].split_at(count);
    let mut limit = 0;
    for option in options.chunks(2) {
        match option {
            [name, max] if is_keyword(name, "LIMIT") => {
                limit = integer_at_least(0, max, "ERR LIMIT can't be negative")?
            }
            _ => return Err(syntax_error()),
        }
    }
    let sets = names.iter().map(|name| keys.open(name).map(Source::Plain));
    count_common(sets.collect::<Result<Vec<_>, _>>()?, limit)
}

/// Computes the intersection, difference or union of sets.
fn combine(command: Command, names: &[Bytes], keys: &WriteBuffer) -> Result<Vec<Bytes>, CommandError> {
    let mut sets = names.iter().map(|name| keys.open::<dict::Set>(name)).collect::<Result<Vec<_>, _>>()?;
    let is_union = matches!(command, Command::Sunion | Command::Sunionstore);
    let is_intersection = matches!(command, Command::Sinter | Command::Sinterstore);
    if is_union {
        let (all, mut seen) = (collect_all(sets.iter_mut().map(dict::Set::names))?, BTreeSet::new());
        return Ok(all.into_iter().flatten().filter(|member| seen.insert(member.clone())).collect());
    }
    if is_intersection {
        // Start with the smallest set, to minimize lookups.
        sets.sort_by_key(dict::Set::len);
    }
    let mut sets = sets.into_iter();
    let mut members = sets.next().map_or(Ok(Vec::new()), |mut first| first.names())?;
    for mut set in sets.filter(|set| is_intersection || !set.is_empty()) {
        set.prefetch(&members)?;
        let mut remaining = Vec::new();
        for member in members {
            if set.contains(&member)? == is_intersection {
                remaining.push(member);
            }
        }
        members = remaining;
    }
    Ok(members)
}
