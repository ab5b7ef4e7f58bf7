//! Ranges of sorted sets: by position, by score or by name, forwards or backwards.

use std::ops::Range;

use bytes::Bytes;

use super::super::arguments::{positions, syntax, whole};
use super::super::reply::Reply;
use super::super::table::Command;
use super::super::view::{Draft, Halt};
use super::told;
use nodenomad_model::collection::Collection;
use nodenomad_model::collection::sorted_set::SortedSet;

const NO_SCORE: &str = "ERR min or max is not a float";
const NO_NAME: &str = "ERR min or max not valid string range item";

/// What the two limits of a range are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum By {
    Position,
    Score,
    Name,
}

/// One limit of a range.
#[derive(Clone, Debug, PartialEq)]
enum Limit {
    Position(i64),
    Score {
        score: f64,
        is_outside: bool,
    },
    /// The members themselves, of which all have the same score.
    Name {
        name: Bytes,
        is_outside: bool,
    },
    /// Before all names.
    First,
    /// Behind all names.
    Last,
}

impl Limit {
    fn parse(by: By, word: &Bytes) -> Result<Limit, Halt> {
        match by {
            By::Position => whole(word).map(Limit::Position),
            By::Score => {
                let is_outside = word.first() == Some(&b'(');
                let text = std::str::from_utf8(&word[usize::from(is_outside)..]).unwrap_or("x");
                // No digits are 0 here, and what is too large is infinite.
                let score = if text.is_empty() { Some(0.0) } else { text.trim_start().parse().ok() };
                let score =
                    score.filter(|score: &f64| !score.is_nan()).ok_or_else(|| Halt::refuse(NO_SCORE))?;
                Ok(Limit::Score { score, is_outside })
            }
            By::Name => match (&word[..], word.first()) {
                (b"-", _) => Ok(Limit::First),
                (b"+", _) => Ok(Limit::Last),
                (_, Some(mark @ (b'(' | b'['))) => {
                    Ok(Limit::Name { name: word.slice(1..), is_outside: *mark == b'(' })
                }
                _ => Err(Halt::refuse(NO_NAME)),
            },
        }
    }

    /// How many members are before a range that begins here; or up to its end, if it ends here.
    fn place(&self, is_end: bool, set: &mut SortedSet) -> Result<u64, Halt> {
        Ok(match self {
            Limit::Position(_) => unreachable!("both limits of a range by positions are looked at together"),
            Limit::Score { score, is_outside } => set.below(*score, is_end != *is_outside)?,
            Limit::Name { name, is_outside } => set.before(name, is_end != *is_outside)?,
            Limit::First => 0,
            Limit::Last => set.len(),
        })
    }
}

/// The positions between two limits. Backwards they count from the last member.
fn resolve(from: &Limit, to: &Limit, is_reverse: bool, set: &mut SortedSet) -> Result<Range<u64>, Halt> {
    if let (Limit::Position(first), Limit::Position(last)) = (from, to) {
        let (range, length) = (positions(*first, *last, set.len()), set.len());
        return Ok(if is_reverse { length - range.end..length - range.start } else { range });
    }
    let (start, end) = (from.place(false, set)?, to.place(true, set)?);
    Ok(start..end.max(start))
}

/// What the words behind the key ask for.
struct Query {
    from: Limit,
    to: Limit,
    is_reverse: bool,
    /// How many to leave out, and how many to take; all if negative.
    limit: (i64, i64),
    with_scores: bool,
}

impl Query {
    /// `min max [BYSCORE|BYLEX] [REV] [LIMIT offset count] [WITHSCORES]`. Older commands say some of it by
    /// their names.
    fn parse(command: Command, words: &[Bytes]) -> Result<Query, Halt> {
        use Command::*;
        let is_free = matches!(command, Zrange | Zrangestore);
        let mut by = match command {
            Zrangebyscore | Zrevrangebyscore => By::Score,
            Zrangebylex | Zrevrangebylex => By::Name,
            _ => By::Position,
        };
        let mut is_reverse = matches!(command, Zrevrange | Zrevrangebyscore | Zrevrangebylex);
        let (mut limit, mut with_scores, mut options) = (None, false, &words[2..]);
        while let [option, rest @ ..] = options {
            options = rest;
            match (option.to_ascii_uppercase().as_slice(), rest) {
                (b"WITHSCORES", _) if command != Zrangestore => with_scores = true,
                (b"LIMIT", [offset, count, rest @ ..]) => {
                    limit = Some((whole(offset)?, whole(count)?));
                    options = rest;
                }
                (b"REV", _) if is_free && !is_reverse => is_reverse = true,
                (b"BYSCORE", _) if is_free && by == By::Position => by = By::Score,
                (b"BYLEX", _) if is_free && by == By::Position => by = By::Name,
                _ => return Err(syntax()),
            }
        }
        if limit.is_some() && by == By::Position {
            return Err(Halt::refuse(
                "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
            ));
        }
        if with_scores && by == By::Name {
            return Err(Halt::refuse("ERR syntax error, WITHSCORES not supported in combination with BYLEX"));
        }
        let is_swapped = is_reverse && by != By::Position;
        let (from, to) = if is_swapped { (&words[1], &words[0]) } else { (&words[0], &words[1]) };
        let (from, to) = (Limit::parse(by, from)?, Limit::parse(by, to)?);
        Ok(Query { from, to, is_reverse, limit: limit.unwrap_or((0, -1)), with_scores })
    }

    fn run(&self, set: &mut SortedSet) -> Result<Vec<(Bytes, f64)>, Halt> {
        let range = resolve(&self.from, &self.to, self.is_reverse, set)?;
        let (offset, count) = self.limit;
        let length = range.end - range.start;
        let left_out = u64::try_from(offset).unwrap_or(length).min(length);
        let taken = u64::try_from(count).unwrap_or(length).min(length - left_out);
        if !self.is_reverse {
            let start = range.start + left_out;
            return Ok(set.range(start..start + taken)?);
        }
        let end = range.end - left_out;
        let mut members = set.range(end - taken..end)?;
        members.reverse();
        Ok(members)
    }
}

/// Carries out a command about ranges.
pub fn run(command: Command, words: &[Bytes], keys: &mut Draft) -> Result<Reply, Halt> {
    use Command::*;
    let (key, rest) = (&words[1], &words[2..]);
    let by = match command {
        Zcount | Zremrangebyscore => By::Score,
        Zlexcount | Zremrangebylex => By::Name,
        Zremrangebyrank => By::Position,
        Zrangestore => {
            let query = Query::parse(command, &rest[1..])?;
            let members = query.run(&mut keys.open(&rest[0])?)?;
            return store(key, members, keys);
        }
        _ => {
            let query = Query::parse(command, rest)?;
            return Ok(told(query.run(&mut keys.open(key)?)?, query.with_scores));
        }
    };
    let (from, to) = (Limit::parse(by, &rest[0])?, Limit::parse(by, &rest[1])?);
    let mut set: SortedSet = keys.open(key)?;
    let range = resolve(&from, &to, false, &mut set)?;
    let count = (range.end - range.start) as i64;
    if count > 0 && !matches!(command, Zcount | Zlexcount) {
        set.remove_range(range)?;
        keys.keep(key, set.finish()?)?;
    }
    Ok(Reply::Integer(count))
}

/// Puts members where anything may have been; tells how many.
pub(super) fn store(key: &Bytes, members: Vec<(Bytes, f64)>, keys: &mut Draft) -> Result<Reply, Halt> {
    let mut set = keys.begin::<SortedSet>()?;
    for (member, score) in &members {
        set.put(member, *score)?;
    }
    keys.replace(key, set.finish()?);
    Ok(Reply::Integer(members.len() as i64))
}
