//! Operation counts and latency histograms, per client and merged across clients.
//!
//! Latencies cover completed operations only. Failures and unknown outcomes are counted separately.
//! Histograms keep three significant digits.

use std::collections::BTreeMap;
use std::time::Duration;

use hdrhistogram::Histogram;

use crate::bench::workload::OpKind;
use crate::output::exit::Exit;
use nodenomad_client::{self as client, ErrorOutcome, Reason};

/// Number of significant digits in a recorded latency.
const DIGITS: u8 = 3;
/// Latencies are capped at this many microseconds (one day).
const LATENCY_MAX_US: u128 = 86_400_000_000;

/// The outcome of an operation.
pub enum OpOutcome {
    Done,
    /// The operation completed, but its condition did not hold and nothing changed.
    ConditionFailed,
    Failed(OperationError),
    /// The operation failed, because the cluster had more load than it could serve.
    Overloaded(OperationError),
    Unknown(OperationError),
}

/// The error or incorrect response of an operation.
#[derive(Clone, Debug)]
pub struct OperationError {
    pub exit: Exit,
    /// The chain of causes, outermost first.
    pub because: Vec<String>,
}

/// Statistics for one operation type.
pub struct OpStats {
    pub done: u64,
    pub condition_failed: u64,
    pub errors: u64,
    /// The part of `errors` that is due to overload.
    pub overloaded: u64,
    pub unknown: u64,
    /// Latencies of completed operations, in microseconds.
    pub latency_us: Histogram<u32>,
    /// The slowest operation.
    pub slowest: SlowestOp,
}

/// The latency and start time of the slowest operation.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SlowestOp {
    pub took: Duration,
    /// The start time, relative to the start of measurement.
    pub after: Duration,
}

/// Statistics for all operations of one client, or of all clients.
#[derive(Default)]
pub struct Tally {
    counts: BTreeMap<OpKind, OpStats>,
    error: Option<OperationError>,
}

impl Default for OpStats {
    fn default() -> OpStats {
        let latency_us = Histogram::new(DIGITS).expect("DIGITS is a valid precision");
        let slowest = SlowestOp::default();
        OpStats { done: 0, condition_failed: 0, errors: 0, overloaded: 0, unknown: 0, latency_us, slowest }
    }
}

impl OpStats {
    /// Returns the number of completed operations.
    pub fn completed(&self) -> u64 {
        self.done + self.condition_failed
    }

    /// Adds the statistics in `other`.
    pub fn merge(&mut self, other: &OpStats) {
        self.done += other.done;
        self.condition_failed += other.condition_failed;
        self.errors += other.errors;
        self.overloaded += other.overloaded;
        self.unknown += other.unknown;
        self.latency_us.add(&other.latency_us).expect("an auto-resizing histogram accepts any value");
        self.slowest = self.slowest.max(other.slowest);
    }
}

impl Tally {
    /// Records an operation. `after` is its start time, relative to the start of measurement.
    pub fn record(&mut self, kind: OpKind, outcome: OpOutcome, after: Duration, took: Duration) {
        let count = self.counts.entry(kind).or_default();
        let error = match outcome {
            OpOutcome::Done | OpOutcome::ConditionFailed => {
                let field = match outcome {
                    OpOutcome::Done => &mut count.done,
                    _ => &mut count.condition_failed,
                };
                *field += 1;
                let us = took.as_micros().clamp(1, LATENCY_MAX_US) as u64;
                count.latency_us.record(us).expect("an auto-resizing histogram accepts any value");
                count.slowest = count.slowest.max(SlowestOp { took, after });
                return;
            }
            OpOutcome::Failed(error) => {
                count.errors += 1;
                error
            }
            OpOutcome::Overloaded(error) => {
                count.errors += 1;
                count.overloaded += 1;
                error
            }
            OpOutcome::Unknown(error) => {
                count.unknown += 1;
                error
            }
        };
        self.error.get_or_insert(error);
    }

    /// Adds the tally of another client.
    pub fn merge(&mut self, other: Tally) {
        for (kind, count) in other.counts {
            self.counts.entry(kind).or_default().merge(&count);
        }
        if let Some(error) = other.error {
            self.error.get_or_insert(error);
        }
    }

    /// Returns the statistics for each operation type, in the order of [`OpKind`].
    pub fn counts(&self) -> impl Iterator<Item = (OpKind, &OpStats)> {
        self.counts.iter().map(|(kind, count)| (*kind, count))
    }

    /// Returns the statistics for all operation types together.
    pub fn total(&self) -> OpStats {
        let mut total = OpStats::default();
        self.counts.values().for_each(|count| total.merge(count));
        total
    }

    /// Returns the first recorded error, if any.
    pub fn first_error(&self) -> Option<&OperationError> {
        self.error.as_ref()
    }
}

impl OpOutcome {
    /// Converts an error of the client library to an outcome.
    pub fn from_error(error: &client::Error) -> OpOutcome {
        let exit = Exit::from_code(i64::from(error.exit_code()));
        let because = crate::output::failure::Failure::new(exit, "").caused_by(error).because;
        let operation_error = OperationError { exit, because };
        match error.outcome() {
            ErrorOutcome::Unknown => OpOutcome::Unknown(operation_error),
            ErrorOutcome::Failed if error.reason() == Some(Reason::Overloaded) => {
                OpOutcome::Overloaded(operation_error)
            }
            ErrorOutcome::Failed => OpOutcome::Failed(operation_error),
        }
    }

    /// Creates the outcome for an incorrect response.
    pub fn incorrect(what: String) -> OpOutcome {
        OpOutcome::Failed(OperationError { exit: Exit::Damaged, because: vec![what] })
    }

    /// Returns true if the operation completed with a correct response.
    pub fn is_completed(&self) -> bool {
        matches!(self, OpOutcome::Done | OpOutcome::ConditionFailed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_are_counted_separately_without_latency() {
        let failure = || OperationError { exit: Exit::Unreachable, because: vec!["gone".to_owned()] };
        let (mut one, mut other) = (Tally::default(), Tally::default());
        let ms = Duration::from_millis;
        one.record(OpKind::Put, OpOutcome::Done, ms(2), ms(2));
        one.record(OpKind::Cas, OpOutcome::ConditionFailed, ms(3), ms(3));
        other.record(OpKind::Put, OpOutcome::Done, ms(40), ms(4));
        other.record(OpKind::Put, OpOutcome::Failed(failure()), ms(9_000), ms(9_000));
        other.record(OpKind::Put, OpOutcome::Unknown(failure()), ms(9_000), ms(9_000));
        let held_back = client::Error::TimedOut(client::Cause::WindowFull);
        other.record(OpKind::Put, OpOutcome::from_error(&held_back), ms(9_000), ms(9_000));
        one.merge(other);
        let counts: Vec<_> = one.counts().map(|(kind, count)| (kind, count.completed())).collect();
        assert_eq!(counts, [(OpKind::Put, 2), (OpKind::Cas, 1)]);
        let total = one.total();
        assert_eq!((total.done, total.condition_failed, total.errors, total.unknown), (2, 1, 2, 1));
        assert_eq!(total.overloaded, 1);
        assert_eq!((total.latency_us.len(), total.latency_us.max() / 100), (3, 40));
        assert_eq!(total.slowest, SlowestOp { took: ms(4), after: ms(40) });
        assert_eq!(one.first_error().unwrap().because, ["gone"]);
    }
}
