//! Commands about sorted sets.

pub mod ranges;
pub mod combine;

use bytes::Bytes;

use super::arguments::{
    Draw, ScanOptions, check_drawn, count_option, counted_keys, cursor, is, pop_count, score_text, syntax,
    wrong_arity,
};
use super::number::score;
use super::reply::Reply;
use super::table::Command;
use super::view::{Draft, Halt};
use nodenomad_model::collection::chance::Chance;
use nodenomad_model::collection::sorted_set::SortedSet;
use nodenomad_model::collection::{Collection, End};

const NO_NUMBER: &str = "ERR resulting score is not a number (NaN)";

/// Carries out a command about sorted sets.
pub fn run(command: Command, words: &[Bytes], keys: &mut Draft, chance: &mut Chance) -> Result<Reply, Halt> {
    use Command::*;
    let (key, rest) = (&words[1], &words[2..]);
    match command {
        Zadd => return add(key, rest, keys),
        Zincrby => {
            let by = parse_score(&rest[0])?;
            return Ok(
                increment(key, &rest[1], by, Rules::default(), keys)?.map_or(Reply::Nil, Reply::Double)
            );
        }
        Zrem => return remove(key, rest, keys),
        Zpopmin | Zpopmax => return pop(command, key, rest, keys),
        Zmpop => return pop_from_several(&words[1..], keys),
        Zrandmember => return draw(key, rest, keys, chance),
        Zscan => return scan(key, rest, keys),
        Zrank | Zrevrank => return rank(command, key, rest, keys),
        Zunion | Zunionstore | Zinter | Zinterstore | Zintercard | Zdiff | Zdiffstore => {
            return combine::run(command, words, keys);
        }
        Zcard | Zscore | Zmscore => {}
        _ => return ranges::run(command, words, keys),
    }
    let mut set: SortedSet = keys.open(key)?;
    Ok(match command {
        Zscore => set.score(&rest[0])?.map_or(Reply::Nil, Reply::Double),
        Zmscore => {
            set.look_for(rest)?;
            let scores = rest.iter().map(|member| set.score(member));
            Reply::Array(
                scores
                    .map(|score| Ok(score?.map_or(Reply::Nil, Reply::Double)))
                    .collect::<Result<_, Halt>>()?,
            )
        }
        // What remains is `ZCARD`.
        _ => Reply::Integer(set.len() as i64),
    })
}

fn parse_score(word: &Bytes) -> Result<f64, Halt> {
    score(word).ok_or_else(|| Halt::refuse("ERR value is not a valid float"))
}

/// Members, with or without their scores.
fn told(members: Vec<(Bytes, f64)>, with_scores: bool) -> Reply {
    match with_scores {
        true => {
            let pairs =
                members.into_iter().map(|(member, score)| (Reply::Bulk(member), Reply::Double(score)));
            Reply::Pairs(pairs.collect())
        }
        false => Reply::Array(members.into_iter().map(|(member, _)| Reply::Bulk(member)).collect()),
    }
}

/// When `ZADD` does what it says.
#[derive(Clone, Copy, Default)]
struct Rules {
    only_new: bool,
    only_old: bool,
    only_greater: bool,
    only_less: bool,
}

impl Rules {
    fn allow(self, old: Option<f64>, new: f64) -> bool {
        match old {
            None => !self.only_old,
            Some(old) => !(self.only_new || self.only_greater && new <= old || self.only_less && new >= old),
        }
    }
}

/// `ZADD key [NX|XX] [GT|LT] [CH] [INCR] score member ...`
fn add(key: &Bytes, words: &[Bytes], keys: &mut Draft) -> Result<Reply, Halt> {
    let (mut rules, mut counts_changed, mut increments, mut at) = (Rules::default(), false, false, 0);
    for word in words {
        match word.to_ascii_uppercase().as_slice() {
            b"NX" => rules.only_new = true,
            b"XX" => rules.only_old = true,
            b"GT" => rules.only_greater = true,
            b"LT" => rules.only_less = true,
            b"CH" => counts_changed = true,
            b"INCR" => increments = true,
            _ => break,
        }
        at += 1;
    }
    let pairs = &words[at..];
    if pairs.is_empty() || !pairs.len().is_multiple_of(2) {
        return Err(syntax());
    }
    if rules.only_new && rules.only_old {
        return Err(Halt::refuse("ERR XX and NX options at the same time are not compatible"));
    }
    let limits = [rules.only_new, rules.only_greater, rules.only_less];
    if limits.into_iter().filter(|is_set| *is_set).count() > 1 {
        return Err(Halt::refuse("ERR GT, LT, and/or NX options at the same time are not compatible"));
    }
    if increments && pairs.len() > 2 {
        return Err(Halt::refuse("ERR INCR option supports a single increment-element pair"));
    }
    let pairs = pairs.chunks(2).map(|pair| Ok((pair[1].clone(), Some(parse_score(&pair[0])?))));
    let pairs = pairs.collect::<Result<Vec<_>, Halt>>()?;
    if let ([(member, Some(by))], true) = (&pairs[..], increments) {
        return Ok(increment(key, member, *by, rules, keys)?.map_or(Reply::Nil, Reply::Double));
    }
    let mut set: SortedSet = keys.open(key)?;
    set.look_for_places(&pairs)?;
    let (mut added, mut changed) = (0, 0);
    for (member, score) in &pairs {
        let (old, score) = (set.score(member)?, score.unwrap_or_default());
        if rules.allow(old, score) && old != Some(score) {
            set.put(member, score)?;
            added += i64::from(old.is_none());
            changed += 1;
        }
    }
    if changed > 0 {
        keys.keep(key, set.finish()?)?;
    }
    Ok(Reply::Integer(if counts_changed { changed } else { added }))
}

/// Adds to a score; tells the new one, or nothing if the rules forbid it.
fn increment(
    key: &Bytes,
    member: &Bytes,
    by: f64,
    rules: Rules,
    keys: &mut Draft,
) -> Result<Option<f64>, Halt> {
    let mut set: SortedSet = keys.open(key)?;
    let old = set.score(member)?;
    let new = old.unwrap_or(0.0) + by;
    if rules.only_new && old.is_some() || rules.only_old && old.is_none() {
        return Ok(None);
    }
    if new.is_nan() {
        return Err(Halt::refuse(NO_NUMBER));
    }
    if !rules.allow(old, new) {
        return Ok(None);
    }
    if old != Some(new) {
        set.look_for_places(&[(member.clone(), Some(new))])?;
        set.put(member, new)?;
        keys.keep(key, set.finish()?)?;
    }
    Ok(Some(new))
}

fn remove(key: &Bytes, members: &[Bytes], keys: &mut Draft) -> Result<Reply, Halt> {
    let mut set: SortedSet = keys.open(key)?;
    let places: Vec<_> = members.iter().map(|member| (member.clone(), None)).collect();
    set.look_for_places(&places)?;
    let mut gone = 0;
    for member in members {
        gone += i64::from(set.remove(member)?.is_some());
    }
    if gone > 0 {
        keys.keep(key, set.finish()?)?;
    }
    Ok(Reply::Integer(gone))
}

/// `ZPOPMIN key [count]`
fn pop(command: Command, key: &Bytes, words: &[Bytes], keys: &mut Draft) -> Result<Reply, Halt> {
    let count = match words {
        [] => None,
        [count] => Some(pop_count(count)?),
        _ => return Err(syntax()),
    };
    let end = if command == Command::Zpopmin { End::First } else { End::Last };
    let popped = pop_first(std::slice::from_ref(key), end, count.unwrap_or(1), keys)?;
    let members = popped.map(|(_, members)| members).unwrap_or_default();
    Ok(match count {
        Some(_) => told(members, true),
        // One alone is no pair among others.
        None => {
            let parts =
                members.into_iter().flat_map(|(member, score)| [Reply::Bulk(member), Reply::Double(score)]);
            Reply::Array(parts.collect())
        }
    })
}

/// `ZMPOP numkeys key ... MIN|MAX [COUNT count]`
fn pop_from_several(words: &[Bytes], keys: &mut Draft) -> Result<Reply, Halt> {
    let (names, rest) = counted_keys(words)?;
    let end = match rest.first() {
        Some(word) if is(word, "MIN") => End::First,
        Some(word) if is(word, "MAX") => End::Last,
        _ => return Err(syntax()),
    };
    let popped = pop_first(names, end, count_option(&rest[1..])?, keys)?;
    let pair = |(member, score)| Reply::Array(vec![Reply::Bulk(member), Reply::Double(score)]);
    Ok(popped.map_or(Reply::NilArray, |(name, members)| {
        Reply::Array(vec![Reply::Bulk(name), Reply::Array(members.into_iter().map(pair).collect())])
    }))
}

/// A key, and members with their scores.
pub type Popped = (Bytes, Vec<(Bytes, f64)>);

/// Pops so many members, if there are, from the first of these sets that has any. `BZPOPMIN` and its like
/// wait until there is one.
pub fn pop_first(names: &[Bytes], end: End, count: u64, keys: &mut Draft) -> Result<Option<Popped>, Halt> {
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
            keys.keep(name, set.finish()?)?;
        }
        return Ok(Some((name.clone(), members)));
    }
    Ok(None)
}

/// `ZRANDMEMBER key [count [WITHSCORES]]`
fn draw(key: &Bytes, words: &[Bytes], keys: &Draft, chance: &mut Chance) -> Result<Reply, Halt> {
    let asked = if words.is_empty() { None } else { Some(Draw::parse_with(words, "WITHSCORES")?) };
    let mut set: SortedSet = keys.open(key)?;
    let Some((draw, with_scores)) = asked else {
        return Ok(Reply::of(set.draw(1, chance)?.pop().map(|(member, _)| member)));
    };
    let drawn = match draw.check()? {
        Draw::Different(count) => set.draw_different(count, chance)?,
        Draw::Any(count) => set.draw(count, chance)?,
    };
    check_drawn(drawn.iter().map(|(member, _)| member))?;
    Ok(told(drawn, with_scores))
}

fn scan(key: &Bytes, words: &[Bytes], keys: &Draft) -> Result<Reply, Halt> {
    let from = cursor(&words[0])?;
    let mut set: SortedSet = keys.open(key)?;
    if set.is_empty() {
        return Ok(Reply::Array(vec![Reply::bulk("0"), Reply::Array(Vec::new())]));
    }
    let options = ScanOptions::parse(&words[1..])?;
    let (next, found) = set.scan(from, options.count)?;
    Ok(options.reply(next, found.into_iter().map(|(member, score)| (member, Some(score_text(score))))))
}

/// `ZRANK key member [WITHSCORE]`
fn rank(command: Command, key: &Bytes, words: &[Bytes], keys: &Draft) -> Result<Reply, Halt> {
    let is_reverse = command == Command::Zrevrank;
    let with_score = match words {
        [_] => false,
        [_, option] if is(option, "WITHSCORE") => true,
        [_, _] => return Err(syntax()),
        _ => return Err(wrong_arity(if is_reverse { "zrevrank" } else { "zrank" })),
    };
    let mut set: SortedSet = keys.open(key)?;
    let Some(score) = set.score(&words[0])? else {
        return Ok(if with_score { Reply::NilArray } else { Reply::Nil });
    };
    let rank = set.rank(&words[0], score)?;
    let rank = Reply::Integer(if is_reverse { set.len() - 1 - rank } else { rank } as i64);
    Ok(if with_score { Reply::Array(vec![rank, Reply::Double(score)]) } else { rank })
}
