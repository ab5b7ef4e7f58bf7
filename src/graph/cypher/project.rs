//! `WITH` and `RETURN`: turn matches into rows by grouping, deduplicating, sorting and limiting them.
//!
//! Each match has a weight, which is the number of paths that it stands for. Without sorting and grouping, rows become
//! available at once. With `ORDER BY` and `LIMIT`, only the best rows so far are kept.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::evaluate::Scope;
use super::failures::{finite, overflow, wrong_type};
use super::syntax::{Aggregate, Projection};
use super::value::{Match, Row, Value, row_bytes};
use crate::budget::Meter;
use crate::error::GraphError;
use nodenomad_query::AggregateKind;

/// The state of one aggregate in one group.
#[derive(Default)]
struct Accumulator {
    seen: BTreeSet<Value>,
    count: i64,
    integers: i128,
    /// The sum of the floats, if there are any.
    floats: Option<f64>,
    /// The collected values, or the minimum or maximum.
    values: Vec<Value>,
}

struct Output {
    sort_key: Row,
    row: Row,
    weight: u64,
}

pub(super) struct Projector {
    clause: Arc<Projection>,
    /// The number of slots in a match.
    width: usize,
    /// Whether the groups come out in the order of their first matches, instead of by their keys.
    keeps_order: bool,
    /// Each group's position by its first match, and its accumulators, by the columns that have no aggregate.
    groups: BTreeMap<Row, (usize, Vec<Accumulator>)>,
    seen: BTreeSet<Row>,
    outputs: Vec<Output>,
    to_skip: u64,
    /// The number of rows that `LIMIT` still allows.
    remaining: u64,
    /// The memory of `groups` and `seen`, and that of `outputs`.
    state_bytes: usize,
    output_bytes: usize,
}

impl Accumulator {
    /// Adds a value `weight` times, and returns the memory that this took.
    fn add(&mut self, of: &Aggregate, value: Value, weight: u64, meter: &Meter) -> Result<usize, GraphError> {
        if value.is_null() || (of.distinct && !self.seen.insert(value.clone())) {
            return Ok(0);
        }
        let (weight, mut bytes) = if of.distinct { (1, value.bytes()) } else { (weight, 0) };
        self.count = self.count.checked_add_unsigned(weight).ok_or_else(overflow)?;
        match (of.kind, value) {
            (AggregateKind::Count, _) => {}
            // The count fits in 63 bits, so the sum fits in 127.
            (AggregateKind::Sum | AggregateKind::Avg, Value::Integer(n)) => {
                self.integers += i128::from(n) * i128::from(weight)
            }
            (AggregateKind::Sum | AggregateKind::Avg, Value::Float(n)) => {
                *self.floats.get_or_insert(0.0) += n * weight as f64
            }
            (AggregateKind::Sum | AggregateKind::Avg, other) => {
                return Err(wrong_type("a sum or an average", "numbers", &other));
            }
            (AggregateKind::Min | AggregateKind::Max, value) => {
                let wanted = if of.kind == AggregateKind::Min { Ordering::Less } else { Ordering::Greater };
                if self.values.first().is_none_or(|best| value.cmp(best) == wanted) {
                    bytes += value.bytes().saturating_sub(self.values.first().map_or(0, Value::bytes));
                    self.values = vec![value];
                }
            }
            (AggregateKind::Collect, value) => {
                bytes = bytes.saturating_add(value.bytes().saturating_mul(weight as usize));
                meter.check_memory(bytes)?;
                self.values.extend(std::iter::repeat_n(value, weight as usize));
            }
        }
        Ok(bytes)
    }

    fn finish(mut self, kind: AggregateKind) -> Result<Value, GraphError> {
        let total = self.integers as f64 + self.floats.unwrap_or(0.0);
        match kind {
            AggregateKind::Count => Ok(Value::Integer(self.count)),
            AggregateKind::Sum if self.floats.is_some() => finite(total),
            AggregateKind::Sum => i64::try_from(self.integers).map(Value::Integer).map_err(|_| overflow()),
            AggregateKind::Avg if self.count == 0 => Ok(Value::Null),
            AggregateKind::Avg => finite(total / self.count as f64),
            AggregateKind::Min | AggregateKind::Max => Ok(self.values.pop().unwrap_or_default()),
            AggregateKind::Collect => Ok(Value::List(self.values.into())),
        }
    }
}

impl Projector {
    pub fn new(clause: Arc<Projection>, width: usize, keeps_order: bool) -> Projector {
        let mut groups = BTreeMap::new();
        if clause.is_one_group() {
            groups.insert(vec![Value::Null; clause.columns.len()], (0, accumulators(&clause)));
        }
        Projector {
            width,
            keeps_order,
            groups,
            seen: BTreeSet::new(),
            outputs: Vec::new(),
            to_skip: clause.skip,
            remaining: clause.limit.unwrap_or(u64::MAX),
            state_bytes: 0,
            output_bytes: 0,
            clause,
        }
    }

    pub fn bytes(&self) -> usize {
        self.state_bytes + self.output_bytes
    }

    /// Whether further matches cannot change the result.
    pub fn is_full(&self) -> bool {
        self.remaining == 0
    }

    pub fn add(&mut self, slots: &[Value], weight: u64, meter: &Meter) -> Result<(), GraphError> {
        let clause = self.clause.clone();
        let scope = Scope::of(slots, meter);
        let mut evaluator = scope.evaluator();
        let columns = clause.columns.iter().map(|(_, expr)| match expr.has_aggregate() {
            true => Ok(Value::Null),
            false => evaluator.evaluate(expr),
        });
        let columns = columns.collect::<Result<Row, _>>()?;
        if clause.aggregates.is_empty() {
            self.emit(columns, scope, weight)?;
        } else {
            let position = self.groups.len();
            let (_, group) = self.groups.entry(columns).or_insert_with_key(|columns| {
                self.state_bytes += row_bytes(columns) + clause.aggregates.len() * size_of::<Accumulator>();
                (position, accumulators(&clause))
            });
            for (accumulator, of) in group.iter_mut().zip(&clause.aggregates) {
                let value = evaluator.evaluate(&of.argument)?;
                self.state_bytes += accumulator.add(of, value, weight, meter)?;
                meter.check_memory(self.state_bytes)?;
            }
        }
        Ok(meter.check_memory(self.bytes())?)
    }

    /// Takes the rows that are final already.
    pub fn take_ready(&mut self) -> Vec<Match> {
        if self.clause.order.is_empty() { self.take_outputs() } else { Vec::new() }
    }

    /// Takes the remaining rows after the last match.
    pub fn finish(mut self, meter: &Meter) -> Result<Vec<Match>, GraphError> {
        let clause = self.clause.clone();
        let mut groups = Vec::from_iter(std::mem::take(&mut self.groups));
        if self.keeps_order {
            groups.sort_by_key(|(_, (position, _))| *position);
        }
        for (key, (_, group)) in groups {
            let folded = group.into_iter().zip(&clause.aggregates).map(|(state, of)| state.finish(of.kind));
            let aggregates = folded.collect::<Result<Row, _>>()?;
            let scope = Scope { slots: &[], aggregates: &aggregates, columns: &key, meter: Some(meter) };
            let mut evaluator = scope.evaluator();
            let columns =
                clause.columns.iter().zip(&key).map(|((_, expr), value)| match expr.has_aggregate() {
                    true => evaluator.evaluate(expr),
                    false => Ok(value.clone()),
                });
            self.emit(columns.collect::<Result<_, _>>()?, scope, 1)?;
            meter.check_memory(self.output_bytes)?;
        }
        if !clause.order.is_empty() {
            self.sort();
            for mut output in std::mem::take(&mut self.outputs) {
                output.weight = self.admit(output.weight);
                self.outputs.push(output);
            }
        }
        Ok(self.take_outputs())
    }

    fn emit(&mut self, row: Row, scope: Scope<'_>, mut weight: u64) -> Result<(), GraphError> {
        if self.clause.distinct {
            if !self.seen.insert(row.clone()) {
                return Ok(());
            }
            self.state_bytes += row_bytes(&row);
            weight = 1;
        }
        if self.clause.order.is_empty() {
            weight = self.admit(weight);
        }
        if weight == 0 {
            return Ok(());
        }
        let mut evaluator = Scope { columns: &row, ..scope }.evaluator();
        let sort_key = self.clause.order.iter().map(|(expr, _)| evaluator.evaluate(expr));
        let sort_key = sort_key.collect::<Result<Row, _>>()?;
        let output = Output { sort_key, row, weight };
        self.output_bytes += self.bytes_of(&output);
        self.outputs.push(output);
        let needed = usize::try_from(self.to_skip.saturating_add(self.remaining)).unwrap_or(usize::MAX);
        if !self.clause.order.is_empty() && self.outputs.len() / 2 > needed {
            self.sort();
            self.outputs.truncate(needed);
            self.output_bytes = self.outputs.iter().map(|kept| self.bytes_of(kept)).sum();
        }
        Ok(())
    }

    /// Includes the match that a row of `WITH` becomes.
    fn bytes_of(&self, output: &Output) -> usize {
        let slots = if self.clause.slots.is_some() { self.width } else { 0 };
        row_bytes(&output.sort_key) + row_bytes(&output.row) + slots * size_of::<Value>()
    }

    /// Applies `SKIP` and `LIMIT` to the next `rows` rows, and returns how many of them are in the result.
    fn admit(&mut self, rows: u64) -> u64 {
        let skipped = rows.min(self.to_skip);
        let admitted = (rows - skipped).min(self.remaining);
        self.to_skip -= skipped;
        self.remaining -= admitted;
        admitted
    }

    fn sort(&mut self) {
        let order = &self.clause.order;
        self.outputs.sort_by(|a, b| {
            let keys = a.sort_key.iter().zip(&b.sort_key).zip(order);
            let mut orders = keys.map(|((a, b), (_, descends))| if *descends { b.cmp(a) } else { a.cmp(b) });
            orders.find(|order| order.is_ne()).unwrap_or(Ordering::Equal)
        });
    }

    fn take_outputs(&mut self) -> Vec<Match> {
        self.output_bytes = 0;
        let outputs = self.outputs.drain(..).filter(|output| output.weight > 0);
        let place = |row: Row| {
            let Some(targets) = &self.clause.slots else { return row };
            let mut slots = vec![Value::Null; self.width];
            targets.iter().zip(row).for_each(|(slot, value)| slots[*slot] = value);
            slots
        };
        outputs.map(|output| Match { slots: place(output.row), weight: output.weight }).collect()
    }
}

fn accumulators(clause: &Projection) -> Vec<Accumulator> {
    clause.aggregates.iter().map(|_| Accumulator::default()).collect()
}
