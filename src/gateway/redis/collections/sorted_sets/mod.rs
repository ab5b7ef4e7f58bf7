//! Sorted set commands.

pub mod ranges;
pub mod combine;

use bytes::Bytes;
use nodenomad_model::data::collection::rng::Rng;
use nodenomad_model::data::collection::sorted_set::SortedSet;
use nodenomad_model::data::collection::{Collection, End};
use nodenomad_resp::reply::Reply;

use crate::collections::arguments::{
    Sample, ScanOptions, check_sample_bytes, count_option, counted_keys, empty_scan, float_arg, is_keyword,
    parse_cursor, pop_count, score_text, syntax_error,
};
use crate::collections::view::{CommandError, WriteBuffer};
use crate::command_table::Command;
use crate::error_replies::wrong_arity;

const NAN_SCORE: &str = "ERR resulting score is not a number (NaN)";

/// Executes a sorted set command.
pub fn run(
    command: Command,
    args: &[Bytes],
    keys: &mut WriteBuffer,
    rng: &mut Rng,
) -> Result<Reply, CommandError> {
    use Command::*;
    let (key, rest) = (&args[1], &args[2..]);
    match command {
        Zadd => return add(key, rest, keys),
        Zincrby => {
            let by = float_arg(&rest[0])?;
            return Ok(increment(key, &rest[1], by, AddConditions::default(), keys)?
                .map_or(Reply::Nil, Reply::Double));
        }
        Zrem => return remove(key, rest, keys),
        Zpopmin | Zpopmax => return pop(command, key, rest, keys),
        Zmpop => return pop_from_several(&args[1..], keys),
        Zrandmember => return random_members(key, rest, keys, rng),
        Zscan => return scan(key, rest, keys),
        Zrank | Zrevrank => return rank(command, key, rest, keys),
        Zunion | Zunionstore | Zinter | Zinterstore | Zintercard | Zdiff | Zdiffstore => {
            return combine::run(command, args, keys);
        }
        Zcard | Zscore | Zmscore => {}
        _ => return ranges::run(command, args, keys),
    }
    let mut set: SortedSet = keys.open(key)?;
    Ok(match command {
        Zscore => set.score(&rest[0])?.map_or(Reply::Nil, Reply::Double),
        Zmscore => {
            set.prefetch(rest)?;
            let scores = rest.iter().map(|member| set.score(member));
            Reply::Array(
                scores
                    .map(|score| Ok(score?.map_or(Reply::Nil, Reply::Double)))
                    .collect::<Result<_, CommandError>>()?,
            )
        }
        // The only remaining command is `ZCARD`.
        _ => Reply::Integer(set.len() as i64),
    })
}

/// Builds a reply of members, with or without their scores.
fn members_reply(members: Vec<(Bytes, f64)>, with_scores: bool) -> Reply {
    match with_scores {
        true => {
            let pairs =
                members.into_iter().map(|(member, score)| (Reply::Bulk(member), Reply::Double(score)));
            Reply::Pairs(pairs.collect())
        }
        false => Reply::bulks(members.into_iter().map(|(member, _)| member)),
    }
}

/// The `NX`, `XX`, `GT` and `LT` conditions of `ZADD`.
#[derive(Clone, Copy, Default)]
struct AddConditions {
    only_new: bool,
    only_existing: bool,
    only_greater: bool,
    only_less: bool,
}

impl AddConditions {
    fn allow(self, old: Option<f64>, new: f64) -> bool {
        match old {
            None => !self.only_existing,
            Some(old) => !(self.only_new || self.only_greater && new <= old || self.only_less && new >= old),
        }
    }
}

/// `ZADD key [NX|XX] [GT|LT] [CH] [INCR] score member ...`
fn add(key: &Bytes, args: &[Bytes], keys: &mut WriteBuffer) -> Result<Reply, CommandError> {
    let (mut conditions, mut counts_changed, mut increments, mut at) =
        (AddConditions::default(), false, false, 0);
    for arg in args {
        match arg.to_ascii_uppercase().as_slice() {
            b"NX" => conditions.only_new = true,
            b"XX" => conditions.only_existing = true,
            b"GT" => conditions.only_greater = true,
            b"LT" => conditions.only_less = true,
            b"CH" => counts_changed = true,
            b"INCR" => increments = true,
            _ => break,
        }
        at += 1;
    }
    let pairs = &args[at..];
    if pairs.is_empty() || !pairs.len().is_multiple_of(2) {
        return Err(syntax_error());
    }
    if conditions.only_new && conditions.only_existing {
        return Err(CommandError::reject("ERR XX and NX options at the same time are not compatible"));
    }
    let limits = [conditions.only_new, conditions.only_greater, conditions.only_less];
    if limits.into_iter().filter(|is_set| *is_set).count() > 1 {
        return Err(CommandError::reject(
            "ERR GT, LT, and/or NX options at the same time are not compatible",
        ));
    }
    if increments && pairs.len() > 2 {
        return Err(CommandError::reject("ERR INCR option supports a single increment-element pair"));
    }
    let pairs = pairs.chunks(2).map(|pair| Ok((pair[1].clone(), Some(float_arg(&pair[0])?))));
    let pairs = pairs.collect::<Result<Vec<_>, CommandError>>()?;
    if let ([(member, Some(by))], true) = (&pairs[..], increments) {
        return Ok(increment(key, member, *by, conditions, keys)?.map_or(Reply::Nil, Reply::Double));
    }
    let mut set: SortedSet = keys.open(key)?;
    set.prefetch_for_update(&pairs)?;
    let (mut added, mut changed) = (0, 0);
    for (member, score) in &pairs {
        let (old, score) = (set.score(member)?, score.unwrap_or_default());
        if conditions.allow(old, score) && old != Some(score) {
            set.put(member, score)?;
            added += i64::from(old.is_none());
            changed += 1;
        }
    }
    if changed > 0 {
        keys.update(key, set.finish()?)?;
    }
    Ok(Reply::Integer(if counts_changed { changed } else { added }))
}

/// Increments a score. Returns the new score, or `None` if the conditions prevent the update.
fn increment(
    key: &Bytes,
    member: &Bytes,
    by: f64,
    conditions: AddConditions,
    keys: &mut WriteBuffer,
) -> Result<Option<f64>, CommandError> {
    let mut set: SortedSet = keys.open(key)?;
    let old = set.score(member)?;
    let new = old.unwrap_or(0.0) + by;
    if conditions.only_new && old.is_some() || conditions.only_existing && old.is_none() {
        return Ok(None);
    }
    if new.is_nan() {
        return Err(CommandError::reject(NAN_SCORE));
    }
    if !conditions.allow(old, new) {
        return Ok(None);
    }
    if old != Some(new) {
        set.prefetch_for_update(&[(member.clone(), Some(new))])?;
        set.put(member, new)?;
        keys.update(key, set.finish()?)?;
    }
    Ok(Some(new))
}

fn remove(key: &Bytes, members: &[Bytes], keys: &mut WriteBuffer) -> Result<Reply, CommandError> {
    let mut set: SortedSet = keys.open(key)?;
    let removals: Vec<_> = members.iter().map(|member| (member.clone(), None)).collect();
    set.prefetch_for_update(&removals)?;
    let mut removed = 0;
    for member in members {
        removed += i64::from(set.remove(member)?.is_some());
    }
    if removed > 0 {
        keys.update(key, set.finish()?)?;
    }
    Ok(Reply::Integer(removed))
}

/// `ZPOPMIN key [count]`
fn pop(command: Command, key: &Bytes, args: &[Bytes], keys: &mut WriteBuffer) -> Result<Reply, CommandError> {
    let count = match args {
        [] => None,
        [count] => Some(pop_count(count)?),
        _ => return Err(syntax_error()),
    };
    let end = if command == Command::Zpopmin { End::First } else { End::Last };
    let popped = pop_first(std::slice::from_ref(key), end, count.unwrap_or(1), keys)?;
    let members = popped.map(|(_, members)| members).unwrap_or_default();
    Ok(match count {
        Some(_) => members_reply(members, true),
        // Without a count, the reply is a flat array instead of an array of pairs.
        None => {
            let parts =
                members.into_iter().flat_map(|(member, score)| [Reply::Bulk(member), Reply::Double(score)]);
            Reply::Array(parts.collect())
        }
    })
}

/// `ZMPOP numkeys key ... MIN|MAX [COUNT count]`
fn pop_from_several(args: &[Bytes], keys: &mut WriteBuffer) -> Result<Reply, CommandError> {
    let (names, rest) = counted_keys(args)?;
    let end = match rest.first() {
        Some(arg) if is_keyword(arg, "MIN") => End::First,
        Some(arg) if is_keyword(arg, "MAX") => End::Last,
        _ => return Err(syntax_error()),
    };
    let popped = pop_first(names, end, count_option(&rest[1..])?, keys)?;
    let pair = |(member, score)| Reply::Array(vec![Reply::Bulk(member), Reply::Double(score)]);
    Ok(popped.map_or(Reply::NilArray, |(name, members)| {
        Reply::Array(vec![Reply::Bulk(name), Reply::Array(members.into_iter().map(pair).collect())])
    }))
}

/// A key, and members with their scores.
type Popped = (Bytes, Vec<(Bytes, f64)>);

/// Pops up to `count` members from the first non-empty set.
fn pop_first(
    names: &[Bytes],
    end: End,
    count: u64,
    keys: &mut WriteBuffer,
) -> Result<Option<Popped>, CommandError> {
    for name in names {
        let mut set: SortedSet = keys.open(name)?;
        if set.is_empty() {
            continue;
        }
        let (length, count) = (set.len(), count.min(set.len()));
        let range = if end == End::First { 0..count } else { length - count..length };
        let mut members = set.range(range.clone())?;
        if end == End::Last {
            members.reverse();
        }
        if count > 0 {
            set.remove_range(range)?;
            keys.update(name, set.finish()?)?;
        }
        return Ok(Some((name.clone(), members)));
    }
    Ok(None)
}

/// `ZRANDMEMBER key [count [WITHSCORES]]`
fn random_members(
    key: &Bytes,
    args: &[Bytes],
    keys: &WriteBuffer,
    rng: &mut Rng,
) -> Result<Reply, CommandError> {
    let requested = if args.is_empty() { None } else { Some(Sample::parse_with_option(args, "WITHSCORES")?) };
    let mut set: SortedSet = keys.open(key)?;
    let Some((sample, with_scores)) = requested else {
        return Ok(Reply::bulk_or_nil(set.sample(1, rng)?.pop().map(|(member, _)| member)));
    };
    let members = match sample.check()? {
        Sample::Distinct(count) => set.sample_distinct(count, rng)?,
        Sample::WithReplacement(count) => set.sample(count, rng)?,
    };
    check_sample_bytes(members.iter().map(|(member, _)| member))?;
    Ok(members_reply(members, with_scores))
}

fn scan(key: &Bytes, args: &[Bytes], keys: &WriteBuffer) -> Result<Reply, CommandError> {
    let from = parse_cursor(&args[0])?;
    let mut set: SortedSet = keys.open(key)?;
    if set.is_empty() {
        return Ok(empty_scan());
    }
    let options = ScanOptions::parse(Command::Zscan, &args[1..])?;
    let (next, found) = set.scan(from, options.count)?;
    Ok(options.reply(next, found.into_iter().map(|(member, score)| (member, Some(score_text(score))))))
}

/// `ZRANK key member [WITHSCORE]`
fn rank(command: Command, key: &Bytes, args: &[Bytes], keys: &WriteBuffer) -> Result<Reply, CommandError> {
    let is_reverse = command == Command::Zrevrank;
    let with_score = match args {
        [_] => false,
        [_, option] if is_keyword(option, "WITHSCORE") => true,
        [_, _] => return Err(syntax_error()),
        _ => return Err(wrong_arity(if is_reverse { "zrevrank" } else { "zrank" }).into()),
    };
    let mut set: SortedSet = keys.open(key)?;
    let Some(score) = set.score(&args[0])? else {
        return Ok(if with_score { Reply::NilArray } else { Reply::Nil });
    };
    let rank = set.rank(&args[0], score)?;
    let rank = Reply::Integer(if is_reverse { set.len() - 1 - rank } else { rank } as i64);
    Ok(if with_score { Reply::Array(vec![rank, Reply::Double(score)]) } else { rank })
}
