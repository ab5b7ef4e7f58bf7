//! Several sorted sets, or sets, together: all of their members, those in each, those in the first alone.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::super::arguments::{from, is, syntax, whole};
use super::super::number::score;
use super::super::reply::Reply;
use super::super::table::Command;
use super::super::view::{Content, Draft, Halt, Row, all_of};
use super::{ranges, told};
use nodenomad_model::collection::Kind;
use nodenomad_model::collection::dict::Set;
use nodenomad_model::collection::sorted_set::SortedSet;

/// What to do.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Work {
    Union,
    Common,
    FirstAlone,
}

/// What becomes of the scores of one member.
#[derive(Clone, Copy)]
enum Aggregate {
    Sum,
    Min,
    Max,
}

impl Aggregate {
    fn of(self, a: f64, b: f64) -> f64 {
        match self {
            // Both infinities together are 0.
            Aggregate::Sum if (a + b).is_nan() => 0.0,
            Aggregate::Sum => a + b,
            Aggregate::Min => a.min(b),
            Aggregate::Max => a.max(b),
        }
    }
}

struct Query {
    work: Work,
    /// One a key.
    weights: Vec<f64>,
    aggregate: Aggregate,
    with_scores: bool,
    /// Members to count at most; 0: all.
    limit: u64,
}

/// Carries out a command about several sets.
pub fn run(command: Command, words: &[Bytes], keys: &mut Draft) -> Result<Reply, Halt> {
    use Command::*;
    let (name, work) = match command {
        Zunion => ("zunion", Work::Union),
        Zunionstore => ("zunionstore", Work::Union),
        Zinter => ("zinter", Work::Common),
        Zinterstore => ("zinterstore", Work::Common),
        Zintercard => ("zintercard", Work::Common),
        Zdiff => ("zdiff", Work::FirstAlone),
        _ => ("zdiffstore", Work::FirstAlone),
    };
    let is_stored = matches!(command, Zunionstore | Zinterstore | Zdiffstore);
    let words_of_keys = &words[if is_stored { 2 } else { 1 }..];
    let count = whole(&words_of_keys[0])?;
    let Some(count) = usize::try_from(count).ok().filter(|count| *count > 0) else {
        return Err(Halt::refuse(format!("ERR at least 1 input key is needed for '{name}' command")));
    };
    if count >= words_of_keys.len() {
        return Err(syntax());
    }
    let (names, options) = words_of_keys[1..].split_at(count);
    let sources = names.iter().map(|name| open(name, keys)).collect::<Result<Vec<_>, _>>()?;
    let query = Query::parse(command, work, count, options)?;
    let members = query.run(sources)?;
    Ok(match command {
        Zintercard if query.limit > 0 => Reply::Integer((members.len() as u64).min(query.limit) as i64),
        Zintercard => Reply::Integer(members.len() as i64),
        _ if is_stored => return ranges::store(&words[1], members, keys),
        _ => told(members, query.with_scores),
    })
}

impl Query {
    /// `[WEIGHTS weight ...] [AGGREGATE SUM|MIN|MAX] [WITHSCORES] [LIMIT limit]`, as far as the command has
    /// them.
    fn parse(command: Command, work: Work, count: usize, words: &[Bytes]) -> Result<Query, Halt> {
        use Command::*;
        let (is_counted, is_stored) =
            (command == Zintercard, matches!(command, Zunionstore | Zinterstore | Zdiffstore));
        let has_weights = work != Work::FirstAlone && !is_counted;
        let (weights, aggregate) = (vec![1.0; count], Aggregate::Sum);
        let mut query = Query { work, weights, aggregate, with_scores: false, limit: 0 };
        let mut options = words;
        while let [option, rest @ ..] = options {
            options = rest;
            match (option.to_ascii_uppercase().as_slice(), rest) {
                (b"WEIGHTS", _) if has_weights && rest.len() >= count => {
                    let weights = rest[..count].iter().map(|weight| score(weight));
                    let weights: Option<Vec<f64>> = weights.collect();
                    query.weights = weights.ok_or_else(|| Halt::refuse("ERR weight value is not a float"))?;
                    options = &rest[count..];
                }
                (b"AGGREGATE", [how, rest @ ..]) if has_weights => {
                    query.aggregate = match how {
                        _ if is(how, "SUM") => Aggregate::Sum,
                        _ if is(how, "MIN") => Aggregate::Min,
                        _ if is(how, "MAX") => Aggregate::Max,
                        _ => return Err(syntax()),
                    };
                    options = rest;
                }
                (b"WITHSCORES", _) if !is_counted && !is_stored => query.with_scores = true,
                (b"LIMIT", [limit, rest @ ..]) if is_counted => {
                    query.limit = from(0, limit, "ERR LIMIT can't be negative")?;
                    options = rest;
                }
                _ => return Err(syntax()),
            }
        }
        Ok(query)
    }

    /// In the order of their scores.
    fn run(&self, sources: Vec<Source>) -> Result<Vec<(Bytes, f64)>, Halt> {
        let mut sources: Vec<(Source, f64)> = sources.into_iter().zip(self.weights.iter().copied()).collect();
        if self.work != Work::FirstAlone {
            // Sums of fractions depend on their order, and Redis begins with the smallest.
            sources.sort_by_key(|(source, _)| source.len());
        }
        let members = if self.work == Work::Union { self.join(sources)? } else { self.narrow(sources)? };
        // -0 is 0.
        let members = members.into_iter().map(|(member, score)| (member, score + 0.0));
        let mut members: Vec<(Bytes, f64)> = members.collect();
        members.sort_by(|a, b| a.1.total_cmp(&b.1).then_with(|| a.0.cmp(&b.0)));
        Ok(members)
    }

    /// All members of all sources.
    fn join(&self, mut sources: Vec<(Source, f64)>) -> Result<BTreeMap<Bytes, f64>, Halt> {
        let all = all_of(sources.iter_mut().map(|(source, weight)| Ok::<_, Halt>((source.all()?, *weight))))?;
        let mut members = BTreeMap::new();
        for (source, weight) in all {
            for (member, score) in source {
                let score = weigh(score, weight);
                let joined = members.get(&member).map_or(score, |old| self.aggregate.of(*old, score));
                members.insert(member, joined);
            }
        }
        Ok(members)
    }

    /// Those members of the first source that the others have too, or have not.
    fn narrow(&self, sources: Vec<(Source, f64)>) -> Result<BTreeMap<Bytes, f64>, Halt> {
        let mut sources = sources.into_iter();
        let Some((mut first, weight)) = sources.next() else { return Ok(BTreeMap::new()) };
        let first = first.all()?.into_iter().map(|(member, score)| (member, weigh(score, weight)));
        let mut members: BTreeMap<Bytes, f64> = first.collect();
        for (mut source, weight) in sources {
            let names: Vec<Bytes> = members.keys().cloned().collect();
            for (name, found) in names.iter().zip(source.scores(&names)?) {
                match (self.work, found) {
                    (Work::Common, Some(score)) => {
                        let joined = self.aggregate.of(members[name], weigh(score, weight));
                        members.insert(name.clone(), joined);
                    }
                    (Work::Common, None) | (_, Some(_)) => _ = members.remove(name),
                    (_, None) => {}
                }
            }
        }
        Ok(members)
    }
}

/// Infinitely much of nothing is nothing.
fn weigh(score: f64, weight: f64) -> f64 {
    if (score * weight).is_nan() { 0.0 } else { score * weight }
}

/// What scores are taken from. Those of a set are 1.
enum Source<'s> {
    Sorted(SortedSet<'s>),
    Plain(Set<'s>),
}

fn open<'s>(name: &Bytes, keys: &'s Draft) -> Result<Source<'s>, Halt> {
    Ok(match keys.row(name)? {
        Some(Row { content: Content::Collection { kind: Kind::Set, .. }, .. }) => {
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

    fn all(&mut self) -> Result<Vec<(Bytes, f64)>, Halt> {
        Ok(match self {
            Source::Sorted(set) => set.range(0..set.len())?,
            Source::Plain(set) => set.names()?.into_iter().map(|name| (name, 1.0)).collect(),
        })
    }

    fn scores(&mut self, names: &[Bytes]) -> Result<Vec<Option<f64>>, Halt> {
        match self {
            Source::Sorted(set) => {
                set.look_for(names)?;
                names.iter().map(|name| Ok(set.score(name)?)).collect()
            }
            Source::Plain(set) => {
                set.look_for(names)?;
                names.iter().map(|name| Ok(set.contains(name)?.then_some(1.0))).collect()
            }
        }
    }
}
