//! The union, intersection and difference of sorted sets. Plain sets are also accepted as inputs.

use std::collections::BTreeMap;

use bytes::Bytes;
use nodenomad_model::data::collection::Kind;
use nodenomad_model::data::collection::dict::Set;
use nodenomad_model::data::collection::sorted_set::SortedSet;
use nodenomad_resp::number::parse_score;
use nodenomad_resp::reply::Reply;

use super::{members_reply, ranges};
use crate::collections::arguments::{integer_arg, integer_at_least, is_keyword, syntax_error};
use crate::collections::view::{CommandError, KeyContent, KeyRow, WriteBuffer, collect_all};
use crate::command_table::Command;

/// The factor by which [`count_common`] enlarges the part that it examines.
const PART_GROWTH: u64 = 16;

/// The set operation to compute.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SetOperation {
    Union,
    Intersection,
    Difference,
}

/// How to combine a member's scores from several inputs.
#[derive(Clone, Copy)]
enum Aggregate {
    Sum,
    Min,
    Max,
}

impl Aggregate {
    fn apply(self, a: f64, b: f64) -> f64 {
        match self {
            // As in Redis, the sum of opposite infinities is 0.
            Aggregate::Sum if (a + b).is_nan() => 0.0,
            Aggregate::Sum => a + b,
            Aggregate::Min => a.min(b),
            Aggregate::Max => a.max(b),
        }
    }
}

struct Query {
    operation: SetOperation,
    /// One weight for each key.
    weights: Vec<f64>,
    aggregate: Aggregate,
    with_scores: bool,
    /// The maximum number of members to count, or 0 for no limit.
    limit: u64,
}

/// Executes a union, intersection or difference command.
pub fn run(command: Command, args: &[Bytes], keys: &mut WriteBuffer) -> Result<Reply, CommandError> {
    use Command::*;
    let (name, operation) = match command {
        Zunion => ("zunion", SetOperation::Union),
        Zunionstore => ("zunionstore", SetOperation::Union),
        Zinter => ("zinter", SetOperation::Intersection),
        Zinterstore => ("zinterstore", SetOperation::Intersection),
        Zintercard => ("zintercard", SetOperation::Intersection),
        Zdiff => ("zdiff", SetOperation::Difference),
        _ => ("zdiffstore", SetOperation::Difference),
    };
    let is_stored = matches!(command, Zunionstore | Zinterstore | Zdiffstore);
    let key_args = &args[if is_stored { 2 } else { 1 }..];
    let count = integer_arg(&key_args[0])?;
    let Some(count) = usize::try_from(count).ok().filter(|count| *count > 0) else {
        return Err(CommandError::reject(format!("ERR at least 1 input key is needed for '{name}' command")));
    };
    if count >= key_args.len() {
        return Err(syntax_error());
    }
    let (names, options) = key_args[1..].split_at(count);
    let sources = names.iter().map(|name| open(name, keys)).collect::<Result<Vec<_>, _>>()?;
    let query = Query::parse(command, operation, count, options)?;
    match command {
        Zintercard => count_common(sources, query.limit),
        _ if is_stored => ranges::store(&args[1], query.run(sources)?, keys),
        _ => Ok(members_reply(query.run(sources)?, query.with_scores)),
    }
}

/// Counts the members of an intersection, up to `limit` unless that is 0. Examines growing parts of the smallest set.
pub(crate) fn count_common(mut sources: Vec<Source<'_>>, limit: u64) -> Result<Reply, CommandError> {
    sources.sort_by_key(Source::len);
    let Some((smallest, others)) = sources.split_first_mut() else { return Ok(Reply::Integer(0)) };
    let limit = if limit == 0 { u64::MAX } else { limit };
    let mut examined = limit;
    loop {
        // Each missing page restarts the command, so a large part would cost more than the whole set.
        let is_whole = examined >= smallest.len() / PART_GROWTH;
        let members = if is_whole { smallest.all()? } else { smallest.part(examined)? };
        let mut names = Vec::from_iter(members.into_iter().map(|(name, _)| name));
        for other in others.iter_mut() {
            let mut scores = other.scores(&names)?.into_iter();
            names.retain(|_| scores.next().flatten().is_some());
        }
        if is_whole || names.len() as u64 >= limit {
            return Ok(Reply::Integer(limit.min(names.len() as u64) as i64));
        }
        examined *= PART_GROWTH;
    }
}

impl Query {
    /// Parses those of `[WEIGHTS weight ...] [AGGREGATE SUM|MIN|MAX] [WITHSCORES] [LIMIT limit]` that the
    /// command accepts.
    fn parse(
        command: Command,
        operation: SetOperation,
        count: usize,
        args: &[Bytes],
    ) -> Result<Query, CommandError> {
        use Command::*;
        let (is_counted, is_stored) =
            (command == Zintercard, matches!(command, Zunionstore | Zinterstore | Zdiffstore));
        let has_weights = operation != SetOperation::Difference && !is_counted;
        let (weights, aggregate) = (vec![1.0; count], Aggregate::Sum);
        let mut query = Query { operation, weights, aggregate, with_scores: false, limit: 0 };
        let mut options = args;
        while let [option, rest @ ..] = options {
            options = rest;
            match (option.to_ascii_uppercase().as_slice(), rest) {
                (b"WEIGHTS", _) if has_weights && rest.len() >= count => {
                    let weights = rest[..count].iter().map(|weight| parse_score(weight));
                    let weights: Option<Vec<f64>> = weights.collect();
                    query.weights =
                        weights.ok_or_else(|| CommandError::reject("ERR weight value is not a float"))?;
                    options = &rest[count..];
                }
                (b"AGGREGATE", [how, rest @ ..]) if has_weights => {
                    query.aggregate = match how {
                        _ if is_keyword(how, "SUM") => Aggregate::Sum,
                        _ if is_keyword(how, "MIN") => Aggregate::Min,
                        _ if is_keyword(how, "MAX") => Aggregate::Max,
                        _ => return Err(syntax_error()),
                    };
                    options = rest;
                }
                (b"WITHSCORES", _) if !is_counted && !is_stored => query.with_scores = true,
                (b"LIMIT", [limit, rest @ ..]) if is_counted => {
                    query.limit = integer_at_least(0, limit, "ERR LIMIT can't be negative")?;
                    options = rest;
                }
                _ => return Err(syntax_error()),
            }
        }
        Ok(query)
    }

    /// Returns the resulting members, ordered by score.
    fn run(&self, sources: Vec<Source>) -> Result<Vec<(Bytes, f64)>, CommandError> {
        let mut sources: Vec<(Source, f64)> = sources.into_iter().zip(self.weights.iter().copied()).collect();
        if self.operation != SetOperation::Difference {
            // Floating-point sums depend on their order, and Redis starts with the smallest set.
            sources.sort_by_key(|(source, _)| source.len());
        }
        let members = if self.operation == SetOperation::Union {
            self.union(sources)?
        } else {
            self.intersect_or_subtract(sources)?
        };
        // Normalize -0 to 0.
        let members = members.into_iter().map(|(member, score)| (member, score + 0.0));
        let mut members: Vec<(Bytes, f64)> = members.collect();
        members.sort_by(|a, b| a.1.total_cmp(&b.1).then_with(|| a.0.cmp(&b.0)));
        Ok(members)
    }

    /// The union of all sources.
    fn union(&self, mut sources: Vec<(Source, f64)>) -> Result<BTreeMap<Bytes, f64>, CommandError> {
        let all = collect_all(
            sources.iter_mut().map(|(source, weight)| Ok::<_, CommandError>((source.all()?, *weight))),
        )?;
        let mut members = BTreeMap::new();
        for (source, weight) in all {
            for (member, score) in source {
                let score = weighted(score, weight);
                let combined = members.get(&member).map_or(score, |old| self.aggregate.apply(*old, score));
                members.insert(member, combined);
            }
        }
        Ok(members)
    }

    /// The members of the first source that are in all the others (intersection) or in none of them
    /// (difference).
    fn intersect_or_subtract(
        &self,
        sources: Vec<(Source, f64)>,
    ) -> Result<BTreeMap<Bytes, f64>, CommandError> {
        let mut sources = sources.into_iter();
        let Some((mut first, weight)) = sources.next() else { return Ok(BTreeMap::new()) };
        let first = first.all()?.into_iter().map(|(member, score)| (member, weighted(score, weight)));
        let mut members: BTreeMap<Bytes, f64> = first.collect();
        for (mut source, weight) in sources {
            let names: Vec<Bytes> = members.keys().cloned().collect();
            for (name, found) in names.iter().zip(source.scores(&names)?) {
                match (self.operation, found) {
                    (SetOperation::Intersection, Some(score)) => {
                        let combined = self.aggregate.apply(members[name], weighted(score, weight));
                        members.insert(name.clone(), combined);
                    }
                    (SetOperation::Intersection, None) | (_, Some(_)) => _ = members.remove(name),
                    (_, None) => {}
                }
            }
        }
        Ok(members)
    }
}

/// Multiplies a score by a weight. As in Redis, infinity times 0 is 0.
fn weighted(score: f64, weight: f64) -> f64 {
    if (score * weight).is_nan() { 0.0 } else { score * weight }
}

/// An input of a set operation. The members of a plain set have score 1.
pub(crate) enum Source<'s> {
    Sorted(SortedSet<'s>),
    Plain(Set<'s>),
}

fn open<'s>(name: &Bytes, keys: &'s WriteBuffer) -> Result<Source<'s>, CommandError> {
    Ok(match keys.row(name)? {
        Some(KeyRow { content: KeyContent::Collection { kind: Kind::Set, .. }, .. }) => {
            Source::Plain(keys.open(name)?)
        }
        _ => Source::Sorted(keys.open(name)?),
    })
}

impl Source<'_> {
    fn len(&self) -> u64 {
        match self {
            Source::Sorted(set) => set.len(),
            Source::Plain(set) => set.len(),
        }
    }

    fn all(&mut self) -> Result<Vec<(Bytes, f64)>, CommandError> {
        Ok(match self {
            Source::Sorted(set) => set.range(0..set.len())?,
            Source::Plain(set) => set.names()?.into_iter().map(|name| (name, 1.0)).collect(),
        })
    }

    /// At least `count` distinct members. The source must have that many.
    fn part(&mut self, count: u64) -> Result<Vec<(Bytes, f64)>, CommandError> {
        Ok(match self {
            Source::Sorted(set) => set.range(0..count)?,
            Source::Plain(set) => set.scan(0, count)?.1.into_iter().map(|(name, _)| (name, 1.0)).collect(),
        })
    }

    fn scores(&mut self, names: &[Bytes]) -> Result<Vec<Option<f64>>, CommandError> {
        match self {
            Source::Sorted(set) => {
                set.prefetch(names)?;
                names.iter().map(|name| Ok(set.score(name)?)).collect()
            }
            Source::Plain(set) => {
                set.prefetch(names)?;
                names.iter().map(|name| Ok(set.contains(name)?.then_some(1.0))).collect()
            }
        }
    }
}
