//! The `RETURN` clause: turns matches into result rows by grouping, deduplicating, sorting and limiting them.
//!
//! Each match has a weight, which is the number of paths that it stands for. Without sorting and grouping, rows become
//! available at once. With `ORDER BY` and `LIMIT`, only the best rows so far are kept.

use std::cmp::Ordering;
use std::collections::{BTreeMap, BTreeSet};

use super::evaluate::{Scope, finite, overflow, wrong_type};
use super::syntax::{Aggregate, Statement};
use super::value::Value;
use crate::budget::Meter;
use crate::element::OVERHEAD_BYTES;
use crate::error::GraphError;
use nodenomad_query::AggregateKind;

pub(super) type Row = Vec<Value>;

pub(super) fn row_bytes(row: &[Value]) -> usize {
    OVERHEAD_BYTES + row.iter().map(Value::bytes).sum::<usize>()
}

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

pub(super) struct Projection<'s> {
    statement: &'s Statement,
    /// The accumulators by the values of the columns that have no aggregate.
    groups: BTreeMap<Row, Vec<Accumulator>>,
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

impl<'s> Projection<'s> {
    pub fn new(statement: &'s Statement) -> Projection<'s> {
        let mut groups = BTreeMap::new();
        if statement.columns.iter().all(|(_, expr)| expr.has_aggregate()) {
            // Aggregates without a grouping key return a row even if nothing matches.
            groups.insert(vec![Value::Null; statement.columns.len()], accumulators(statement));
        }
        let (to_skip, remaining) = (statement.skip, statement.limit.unwrap_or(u64::MAX));
        let (seen, outputs) = (BTreeSet::new(), Vec::new());
        Projection { statement, groups, seen, outputs, to_skip, remaining, state_bytes: 0, output_bytes: 0 }
    }

    pub fn bytes(&self) -> usize {
        self.state_bytes + self.output_bytes
    }

    /// Whether further matches cannot change the result.
    pub fn is_full(&self) -> bool {
        self.remaining == 0
    }

    pub fn add(&mut self, slots: &[Value], weight: u64, meter: &Meter) -> Result<(), GraphError> {
        let (statement, scope, mut computed) = (self.statement, Scope::of(slots), 0);
        let columns = statement.columns.iter().map(|(_, expr)| match expr.has_aggregate() {
            true => Ok(Value::Null),
            false => scope.evaluate_in_row(expr, &mut computed),
        });
        let columns = columns.collect::<Result<Row, _>>()?;
        if statement.aggregates.is_empty() {
            self.emit(columns, scope, weight)?;
        } else {
            let group = self.groups.entry(columns).or_insert_with_key(|columns| {
                self.state_bytes +=
                    row_bytes(columns) + statement.aggregates.len() * size_of::<Accumulator>();
                accumulators(statement)
            });
            for (accumulator, of) in group.iter_mut().zip(&statement.aggregates) {
                let value = scope.evaluate_in_row(&of.argument, &mut computed)?;
                self.state_bytes += accumulator.add(of, value, weight, meter)?;
                meter.check_memory(self.state_bytes)?;
            }
        }
        Ok(meter.check_memory(self.bytes())?)
    }

    /// Takes the rows that are final already, each with the number of its repetitions.
    pub fn take_ready(&mut self) -> Vec<(Row, u64)> {
        if self.statement.order.is_empty() { self.take_outputs() } else { Vec::new() }
    }

    /// Takes the remaining rows after the last match.
    pub fn finish(&mut self, meter: &Meter) -> Result<Vec<(Row, u64)>, GraphError> {
        let statement = self.statement;
        for (key, group) in std::mem::take(&mut self.groups) {
            let folded =
                group.into_iter().zip(&statement.aggregates).map(|(state, of)| state.finish(of.kind));
            let aggregates = folded.collect::<Result<Row, _>>()?;
            let scope = Scope { slots: &[], aggregates: &aggregates, columns: &key };
            let mut computed = 0;
            let columns =
                statement.columns.iter().zip(&key).map(|((_, expr), value)| match expr.has_aggregate() {
                    true => scope.evaluate_in_row(expr, &mut computed),
                    false => Ok(value.clone()),
                });
            self.emit(columns.collect::<Result<_, _>>()?, scope, 1)?;
            meter.check_memory(self.output_bytes)?;
        }
        if !statement.order.is_empty() {
            self.sort();
            for mut output in std::mem::take(&mut self.outputs) {
                output.weight = self.admit(output.weight);
                self.outputs.push(output);
            }
        }
        Ok(self.take_outputs())
    }

    fn emit(&mut self, row: Row, scope: Scope<'_>, mut weight: u64) -> Result<(), GraphError> {
        let statement = self.statement;
        if statement.distinct {
            if !self.seen.insert(row.clone()) {
                return Ok(());
            }
            self.state_bytes += row_bytes(&row);
            weight = 1;
        }
        if statement.order.is_empty() {
            weight = self.admit(weight);
        }
        if weight == 0 {
            return Ok(());
        }
        let (scope, mut computed) = (Scope { columns: &row, ..scope }, 0);
        let sort_key = statement.order.iter().map(|(expr, _)| scope.evaluate_in_row(expr, &mut computed));
        let sort_key = sort_key.collect::<Result<Row, _>>()?;
        self.output_bytes += row_bytes(&sort_key) + row_bytes(&row);
        self.outputs.push(Output { sort_key, row, weight });
        let needed = usize::try_from(self.to_skip.saturating_add(self.remaining)).unwrap_or(usize::MAX);
        if !statement.order.is_empty() && self.outputs.len() / 2 > needed {
            self.sort();
            self.outputs.truncate(needed);
            self.output_bytes =
                self.outputs.iter().map(|kept| row_bytes(&kept.sort_key) + row_bytes(&kept.row)).sum();
        }
        Ok(())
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
        let order = &self.statement.order;
        self.outputs.sort_by(|a, b| {
            let keys = a.sort_key.iter().zip(&b.sort_key).zip(order);
            let mut orders = keys.map(|((a, b), (_, descends))| if *descends { b.cmp(a) } else { a.cmp(b) });
            orders.find(|order| order.is_ne()).unwrap_or(Ordering::Equal)
        });
    }

    fn take_outputs(&mut self) -> Vec<(Row, u64)> {
        self.output_bytes = 0;
        let outputs = self.outputs.drain(..).filter(|output| output.weight > 0);
        outputs.map(|output| (output.row, output.weight)).collect()
    }
}

fn accumulators(statement: &Statement) -> Vec<Accumulator> {
    statement.aggregates.iter().map(|_| Accumulator::default()).collect()
}
