//! Grouping with mergeable partial aggregates.
//!
//! Each page of a scan carries its own [`Groups`], and the client merges them. No result except the order within
//! `collect` depends on the order of the merges.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, BTreeSet};

use super::budget::{WORK_MAX_BYTES, WorkBudget};
use super::error::EvalError;
use super::evaluate::Scope;
use super::expr::{Aggregate, AggregateKind, Expr};
use super::refusal::{Fault, type_in_words};
use super::sum::ExactSum;
use super::value::Value;

/// The keys by which rows are grouped, and the aggregates of each group.
#[derive(Clone, Debug, Default)]
pub struct Grouping {
    /// Without keys, all rows form one group.
    pub by: Vec<Expr>,
    /// The aggregates.
    pub aggregates: Vec<Aggregate>,
}

/// The partial result of one aggregate.
#[derive(Clone, Debug)]
pub struct Accumulator(pub(super) State);

#[derive(Clone, Debug)]
pub(super) enum State {
    Count(i64),
    Sum(ExactSum),
    Min(Value),
    Max(Value),
    Collect(Vec<Value>),
    Distinct(BTreeSet<Value>),
}

/// Partial groups, ordered by their keys.
#[derive(Clone, Debug, Default)]
pub struct Groups {
    groups: BTreeMap<Vec<Value>, Vec<Accumulator>>,
    bytes: usize,
}

impl Grouping {
    /// Rewrites `expr` so that it can be evaluated on the rows of [`Groups::finish`]: keys and aggregates become
    /// slots, and new aggregates are added to this grouping. Any column that remains in `expr` is not grouped.
    pub fn lift(&mut self, expr: &mut Expr) {
        // Compare the text, because `Value` considers the constants 2 and 2.0 equal.
        let keys: Vec<String> = self.by.iter().map(Expr::to_string).collect();
        let mut known: Vec<String> = self.aggregates.iter().map(Aggregate::to_string).collect();
        expr.rewrite(&mut |expr| {
            let text = expr.to_string();
            let Expr::Aggregate(aggregate) = expr else {
                return keys.iter().position(|key| *key == text).map(Expr::Slot);
            };
            let position = known.iter().position(|other| *other == text).unwrap_or_else(|| {
                self.aggregates.push((**aggregate).clone());
                known.push(text);
                known.len() - 1
            });
            Some(Expr::Slot(keys.len() + position))
        });
    }

    /// Returns the accumulators of a group without rows.
    pub fn accumulators(&self) -> Vec<Accumulator> {
        self.aggregates.iter().map(Accumulator::new).collect()
    }

    /// Returns a group's keys followed by the results of its aggregates.
    pub fn finish(&self, mut keys: Vec<Value>, group: Vec<Accumulator>) -> Result<Vec<Value>, EvalError> {
        for (accumulator, aggregate) in group.into_iter().zip(&self.aggregates) {
            keys.push(accumulator.finish(aggregate.kind)?);
        }
        Ok(keys)
    }
}

impl Accumulator {
    /// Returns the state of an aggregate before its first row.
    pub fn new(aggregate: &Aggregate) -> Accumulator {
        Accumulator::plain(aggregate.kind).or_distinct(aggregate.distinct)
    }

    fn plain(kind: AggregateKind) -> Accumulator {
        Accumulator(match kind {
            AggregateKind::Count => State::Count(0),
            AggregateKind::Sum | AggregateKind::Avg => State::Sum(ExactSum::default()),
            AggregateKind::Min => State::Min(Value::Null),
            AggregateKind::Max => State::Max(Value::Null),
            AggregateKind::Collect => State::Collect(Vec::new()),
        })
    }

    fn or_distinct(self, distinct: bool) -> Accumulator {
        if distinct { Accumulator(State::Distinct(BTreeSet::new())) } else { self }
    }

    /// Adds a value, and returns by how many bytes the state has grown.
    pub fn add(&mut self, value: &Value) -> Result<usize, EvalError> {
        let replace = |best: &mut Value| {
            let before = std::mem::replace(best, value.clone());
            value.size().saturating_sub(before.size())
        };
        match &mut self.0 {
            _ if value.is_null() => {}
            State::Count(count) => *count += 1,
            State::Sum(sum) => sum.add(value)?,
            State::Min(min) if min.is_null() || *value < *min => return Ok(replace(min)),
            State::Max(max) if *value > *max => return Ok(replace(max)),
            State::Collect(values) => {
                values.push(value.clone());
                return Ok(value.size());
            }
            State::Distinct(values) if !values.contains(value) => {
                let mut value = value.clone();
                value.normalize();
                let size = value.size();
                values.insert(value);
                return Ok(size);
            }
            State::Min(_) | State::Max(_) | State::Distinct(_) => {}
        }
        Ok(0)
    }

    /// Adds the rows of another state of the same aggregate, and returns by how many bytes this one has grown.
    pub fn merge(&mut self, other: &Accumulator) -> Result<usize, EvalError> {
        match &other.0 {
            State::Min(value) | State::Max(value) => self.add(value),
            State::Collect(values) => values.iter().map(|value| self.add(value)).sum(),
            State::Distinct(values) => values.iter().map(|value| self.add(value)).sum(),
            State::Count(_) | State::Sum(_) => self.combine(other, 1).map(|()| 0),
        }
    }

    /// Removes the rows of another state of the same aggregate. Only `count`, `sum` and `avg` without `DISTINCT`
    /// support this.
    pub fn subtract(&mut self, other: &Accumulator) -> Result<(), EvalError> {
        self.combine(other, -1)
    }

    fn combine(&mut self, other: &Accumulator, sign: i8) -> Result<(), EvalError> {
        match (&mut self.0, &other.0) {
            (State::Count(count), State::Count(other)) => {
                *count = count.wrapping_add(other.wrapping_mul(sign.into()));
                Ok(())
            }
            (State::Sum(sum), State::Sum(other)) => sum.merge(other, sign),
            _ => Err(EvalError::Aggregate),
        }
    }

    /// Returns the result of the aggregate.
    pub fn finish(self, kind: AggregateKind) -> Result<Value, EvalError> {
        match self.0 {
            State::Count(count) => Ok(Value::Int(count)),
            State::Sum(sum) if kind == AggregateKind::Avg => sum.average(),
            State::Sum(sum) => sum.total(),
            State::Min(value) | State::Max(value) => Ok(value),
            State::Collect(values) => Ok(Value::List(values)),
            State::Distinct(values) => {
                let mut plain = Accumulator::plain(kind);
                values.iter().try_for_each(|value| plain.add(value).map(drop))?;
                plain.finish(kind)
            }
        }
    }

    fn size(&self) -> usize {
        size_of::<Accumulator>()
            + match &self.0 {
                State::Count(_) | State::Sum(_) => 0,
                State::Min(value) | State::Max(value) => value.size(),
                State::Collect(values) => values.iter().map(Value::size).sum(),
                State::Distinct(values) => values.iter().map(Value::size).sum(),
            }
    }
}

impl Groups {
    /// The number of groups.
    pub fn len(&self) -> usize {
        self.groups.len()
    }

    /// Returns true if there are no groups.
    pub fn is_empty(&self) -> bool {
        self.groups.is_empty()
    }

    /// Estimates the bytes of memory that the groups occupy.
    pub fn size(&self) -> usize {
        self.bytes
    }

    /// Returns each group's keys and accumulators, in the order of the keys.
    pub fn iter(&self) -> impl Iterator<Item = (&Vec<Value>, &Vec<Accumulator>)> {
        self.groups.iter()
    }

    /// Adds a row to its group.
    pub fn add(
        &mut self,
        grouping: &Grouping,
        row: &dyn Scope,
        budget: &mut WorkBudget,
    ) -> Result<(), EvalError> {
        let mut keys = evaluate_all(&grouping.by, row, budget)?;
        keys.iter_mut().for_each(Value::normalize);
        let group = match self.groups.entry(keys) {
            Entry::Occupied(entry) => entry.into_mut(),
            Entry::Vacant(entry) => {
                let group = grouping.accumulators();
                self.bytes += group_size(entry.key(), &group);
                entry.insert(group)
            }
        };
        let limit = self.bytes + WORK_MAX_BYTES;
        for (accumulator, aggregate) in group.iter_mut().zip(&grouping.aggregates) {
            self.bytes += match &aggregate.argument {
                Some(argument) => {
                    let value = argument.evaluate_within(row, budget)?;
                    budget.read(value.size())?;
                    let adds = matches!(aggregate.kind, AggregateKind::Sum | AggregateKind::Avg);
                    if adds && !value.is_null() && value.as_float().is_none() {
                        budget.refuse(argument, Fault::Term(type_in_words(&value)));
                    }
                    accumulator.add(&value)?
                }
                None => accumulator.add(&Value::Bool(true))?,
            };
            if self.bytes > limit {
                return Err(EvalError::TooLarge("a group"));
            }
        }
        Ok(())
    }

    /// Adds one partial group.
    pub fn insert(&mut self, keys: Vec<Value>, group: Vec<Accumulator>) -> Result<(), EvalError> {
        match self.groups.entry(keys) {
            Entry::Occupied(mut entry) => {
                for (own, other) in entry.get_mut().iter_mut().zip(&group) {
                    self.bytes += own.merge(other)?;
                }
            }
            Entry::Vacant(entry) => {
                self.bytes += group_size(entry.key(), &group);
                entry.insert(group);
            }
        }
        Ok(())
    }

    /// Adds the partial groups of other rows.
    pub fn merge(&mut self, other: Groups) -> Result<(), EvalError> {
        other.groups.into_iter().try_for_each(|(keys, group)| self.insert(keys, group))
    }

    /// Returns one row for each group, in the order of the keys: the keys, followed by the aggregates. A grouping
    /// without keys has exactly one row, even if there was no input.
    pub fn finish(mut self, grouping: &Grouping) -> Result<Vec<Vec<Value>>, EvalError> {
        if grouping.by.is_empty() && self.groups.is_empty() {
            self.groups.insert(Vec::new(), grouping.accumulators());
        }
        self.groups.into_iter().map(|(keys, group)| grouping.finish(keys, group)).collect()
    }
}

fn group_size(keys: &[Value], group: &[Accumulator]) -> usize {
    keys.iter().map(Value::size).chain(group.iter().map(Accumulator::size)).sum()
}

/// Evaluates a row of expressions, and limits the size of the whole row.
pub(super) fn evaluate_all(
    exprs: &[Expr],
    row: &dyn Scope,
    budget: &mut WorkBudget,
) -> Result<Vec<Value>, EvalError> {
    let (mut values, mut bytes) = (Vec::with_capacity(exprs.len()), 0);
    for expr in exprs {
        let value = expr.evaluate_within(row, budget)?;
        bytes += value.size();
        if bytes > WORK_MAX_BYTES {
            return Err(EvalError::TooLarge("a result row"));
        }
        values.push(value.into_owned());
    }
    Ok(values)
}
