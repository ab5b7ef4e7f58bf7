//! Range commands on sorted sets: by rank, by score or lexicographic, in either direction.

use std::ops::Range;

use bytes::Bytes;
use nodenomad_model::data::collection::Collection;
use nodenomad_model::data::collection::sorted_set::SortedSet;
use nodenomad_resp::reply::Reply;

use super::members_reply;
use crate::collections::arguments::{index_range, integer_arg, syntax_error};
use crate::collections::range_removal::{DeferredRemoval, Removal};
use crate::collections::view::{CommandError, WriteBuffer};
use crate::command_table::Command;

const INVALID_SCORE_BOUND: &str = "ERR min or max is not a float";
const INVALID_LEX_BOUND: &str = "ERR min or max not valid string range item";

/// How the two bounds of a range are interpreted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum RangeKind {
    Rank,
    Score,
    Lex,
}

/// One bound of a range.
#[derive(Clone, Debug, PartialEq)]
enum RangeBound {
    Rank(i64),
    Score {
        score: f64,
        is_exclusive: bool,
    },
    /// A lexicographic bound, which assumes that all members have the same score.
    Lex {
        name: Bytes,
        is_exclusive: bool,
    },
    /// `-`: before all members.
    First,
    /// `+`: after all members.
    Last,
}

impl RangeBound {
    fn parse(by: RangeKind, arg: &Bytes) -> Result<RangeBound, CommandError> {
        match by {
            RangeKind::Rank => integer_arg(arg).map(RangeBound::Rank),
            RangeKind::Score => {
                let is_exclusive = arg.first() == Some(&b'(');
                let text = std::str::from_utf8(&arg[usize::from(is_exclusive)..]).unwrap_or("x");
                // As in Redis, an empty bound is 0 and a bound that overflows is infinite.
                let score = if text.is_empty() { Some(0.0) } else { text.trim_start().parse().ok() };
                let score = score
                    .filter(|score: &f64| !score.is_nan())
                    .ok_or_else(|| CommandError::reject(INVALID_SCORE_BOUND))?;
                Ok(RangeBound::Score { score, is_exclusive })
            }
            RangeKind::Lex => match (&arg[..], arg.first()) {
                (b"-", _) => Ok(RangeBound::First),
                (b"+", _) => Ok(RangeBound::Last),
                (_, Some(mark @ (b'(' | b'['))) => {
                    Ok(RangeBound::Lex { name: arg.slice(1..), is_exclusive: *mark == b'(' })
                }
                _ => Err(CommandError::reject(INVALID_LEX_BOUND)),
            },
        }
    }

    /// The rank at which a range with this bound starts, or ends (exclusively) if `is_end` is set.
    fn rank(&self, is_end: bool, set: &mut SortedSet) -> Result<u64, CommandError> {
        Ok(match self {
            RangeBound::Rank(_) => unreachable!("rank bounds are resolved as a pair"),
            RangeBound::Score { score, is_exclusive } => set.below(*score, is_end != *is_exclusive)?,
            RangeBound::Lex { name, is_exclusive } => set.before(name, is_end != *is_exclusive)?,
            RangeBound::First => 0,
            RangeBound::Last => set.len(),
        })
    }
}

/// The ranks between two bounds. In a reverse range, rank bounds count from the last member.
fn resolve(
    from: &RangeBound,
    to: &RangeBound,
    is_reverse: bool,
    set: &mut SortedSet,
) -> Result<Range<u64>, CommandError> {
    if let (RangeBound::Rank(first), RangeBound::Rank(last)) = (from, to) {
        let (range, length) = (index_range(*first, *last, set.len()), set.len());
        return Ok(if is_reverse { length - range.end..length - range.start } else { range });
    }
    let (start, end) = (from.rank(false, set)?, to.rank(true, set)?);
    Ok(start..end.max(start))
}

/// The parsed arguments that follow the key.
struct Query {
    from: RangeBound,
    to: RangeBound,
    is_reverse: bool,
    /// The offset and count of `LIMIT`. A negative count means all.
    limit: (i64, i64),
    with_scores: bool,
}

impl Query {
    /// Parses `min max [BYSCORE|BYLEX] [REV] [LIMIT offset count] [WITHSCORES]`. The older commands imply
    /// some of these options by their names.
    fn parse(command: Command, args: &[Bytes]) -> Result<Query, CommandError> {
        use Command::*;
        let is_generic = matches!(command, Zrange | Zrangestore);
        let mut by = match command {
            Zrangebyscore | Zrevrangebyscore => RangeKind::Score,
            Zrangebylex | Zrevrangebylex => RangeKind::Lex,
            _ => RangeKind::Rank,
        };
        let mut is_reverse = matches!(command, Zrevrange | Zrevrangebyscore | Zrevrangebylex);
        let (mut limit, mut with_scores, mut options) = (None, false, &args[2..]);
        while let [option, rest @ ..] = options {
            options = rest;
            match (option.to_ascii_uppercase().as_slice(), rest) {
                (b"WITHSCORES", _) if command != Zrangestore => with_scores = true,
                (b"LIMIT", [offset, count, rest @ ..]) => {
                    limit = Some((integer_arg(offset)?, integer_arg(count)?));
                    options = rest;
                }
                (b"REV", _) if is_generic && !is_reverse => is_reverse = true,
                (b"BYSCORE", _) if is_generic && by == RangeKind::Rank => by = RangeKind::Score,
                (b"BYLEX", _) if is_generic && by == RangeKind::Rank => by = RangeKind::Lex,
                _ => return Err(syntax_error()),
            }
        }
        if limit.is_some() && by == RangeKind::Rank {
            return Err(CommandError::reject(
                "ERR syntax error, LIMIT is only supported in combination with either BYSCORE or BYLEX",
            ));
        }
        if with_scores && by == RangeKind::Lex {
            return Err(CommandError::reject(
                "ERR syntax error, WITHSCORES not supported in combination with BYLEX",
            ));
        }
        let is_swapped = is_reverse && by != RangeKind::Rank;
        let (from, to) = if is_swapped { (&args[1], &args[0]) } else { (&args[0], &args[1]) };
        let (from, to) = (RangeBound::parse(by, from)?, RangeBound::parse(by, to)?);
        Ok(Query { from, to, is_reverse, limit: limit.unwrap_or((0, -1)), with_scores })
    }

    fn run(&self, set: &mut SortedSet) -> Result<Vec<(Bytes, f64)>, CommandError> {
        let range = resolve(&self.from, &self.to, self.is_reverse, set)?;
        let (offset, count) = self.limit;
        let length = range.end - range.start;
        let skipped = u64::try_from(offset).unwrap_or(length).min(length);
        let taken = u64::try_from(count).unwrap_or(length).min(length - skipped);
        if !self.is_reverse {
            let start = range.start + skipped;
            return Ok(set.range(start..start + taken)?);
        }
        let end = range.end - skipped;
        let mut members = set.range(end - taken..end)?;
        members.reverse();
        Ok(members)
    }
}

/// Executes a range command.
pub fn run(command: Command, args: &[Bytes], keys: &mut WriteBuffer) -> Result<Reply, CommandError> {
    use Command::*;
    let (key, rest) = (&args[1], &args[2..]);
    let by = match command {
        Zcount | Zremrangebyscore => RangeKind::Score,
        Zlexcount | Zremrangebylex => RangeKind::Lex,
        Zremrangebyrank => RangeKind::Rank,
        Zrangestore => {
            let query = Query::parse(command, &rest[1..])?;
            let members = query.run(&mut keys.open(&rest[0])?)?;
            return store(key, members, keys);
        }
        _ => {
            let query = Query::parse(command, rest)?;
            return Ok(members_reply(query.run(&mut keys.open(key)?)?, query.with_scores));
        }
    };
    let (from, to) = (RangeBound::parse(by, &rest[0])?, RangeBound::parse(by, &rest[1])?);
    let mut set: SortedSet = keys.open(key)?;
    let range = resolve(&from, &to, false, &mut set)?;
    let count = (range.end - range.start) as i64;
    if count == 0 || matches!(command, Zcount | Zlexcount) {
        return Ok(Reply::Integer(count));
    }
    if keys.must_defer(count as u64) {
        drop(set);
        keys.defer(key, DeferredRemoval::Known(Removal::Members(range)));
    } else {
        set.remove_range(range)?;
        keys.update(key, set.finish()?)?;
    }
    Ok(Reply::Integer(count))
}

/// Replaces the key's value, of any type, with these members. The reply is their number.
pub fn store(key: &Bytes, members: Vec<(Bytes, f64)>, keys: &mut WriteBuffer) -> Result<Reply, CommandError> {
    let mut set = keys.create::<SortedSet>()?;
    for (member, score) in &members {
        set.put(member, *score)?;
    }
    keys.replace(key, set.finish()?);
    Ok(Reply::Integer(members.len() as i64))
}
