//! A batch that reports the outcome of each operation, and counts an accepted write as a success.
//!
//! It sends the same bounded writes as [`super::batch`], but holds all operations in memory. Only the last operation on
//! each key is sent, so the writes are independent of each other. No further write starts after the first failure.
//!
//! ## Invariants and what guards each
//!
//! - An operation is reported as committed only if it was applied, and as not written only if it never will be: guarded
//!   by `cluster::everyday_calls::a_batch_reports_what_it_wrote_while_a_node_dies`.

use std::collections::BTreeMap;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use nodenomad_model::data::key::Key;
use nodenomad_model::wire::Operation;

use super::available::{WriteState, to_available};
use super::batch::{BatchOperation, WRITES_IN_FLIGHT_MAX, split_into_parts};
use crate::error::{Cause, Error, ErrorOutcome};
use crate::kv::Client;
use crate::request::write::WriteOutcome;

/// What became of one operation of a batch.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum BatchState {
    /// The operation was applied.
    Committed,
    /// The operation is durable in an outbox, as [`WriteState::Accepted`] describes. Do not repeat it.
    Accepted {
        /// The number of nodes that store the write, 1 or 2.
        copies: u32,
    },
    /// The operation was not applied, and never will be.
    NotWritten,
    /// The operation may have been applied, or may still be applied.
    Unknown,
}

/// The result of [`Client::batch_each`].
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
#[must_use = "some operations may have failed"]
pub struct BatchReport {
    /// One state for each operation, in order. All operations on one key have the state of the last of them.
    pub states: Vec<BatchState>,
    /// The failure that stopped the batch, or `None` if every operation is committed or accepted. Its outcome applies
    /// only to the write that failed.
    pub error: Option<Error>,
}

impl Client {
    /// Like [`Client::batch`], but reports what became of each operation, and continues after an accepted write.
    ///
    /// # Errors
    /// [`Error::Invalid`] if an operation is malformed; nothing was sent. All other failures are in the report.
    pub async fn batch_each(&self, operations: Vec<BatchOperation>) -> Result<BatchReport, Error> {
        let mut keys = Vec::with_capacity(operations.len());
        let mut last_operations = BTreeMap::new();
        for operation in operations {
            let operation = operation.into_wire(self.1)?;
            let key = Key::from_internal(operation.key.clone())?;
            keys.push(key.clone());
            last_operations.insert(key, operation);
        }
        let mut parts = split_into_parts(self, last_operations).into_iter();
        let mut in_flight = FuturesUnordered::new();
        let mut states: BTreeMap<Key, BatchState> = BTreeMap::new();
        let mut error: Option<Error> = None;
        loop {
            while error.is_none()
                && in_flight.len() < WRITES_IN_FLIGHT_MAX
                && let Some(part) = parts.next()
            {
                in_flight.push(self.write_and_report(part));
            }
            let Some((part_keys, report)) = in_flight.next().await else { break };
            states.extend(part_keys.into_iter().zip(report.states));
            error = error.or(report.error);
        }
        let states = keys.iter().map(|key| states.get(key).copied().unwrap_or(BatchState::NotWritten));
        Ok(BatchReport { states: states.collect(), error })
    }

    /// Returns the keys of a part, and a report on those of its leading operations that were sent.
    async fn write_and_report(&self, part: Vec<(Key, Operation)>) -> (Vec<Key>, BatchReport) {
        let (keys, operations): (Vec<Key>, Vec<Operation>) = part.into_iter().unzip();
        let mut report = BatchReport::default();
        while report.error.is_none() && report.states.len() < operations.len() {
            let (is_available, run) = self.leading_run(&operations[report.states.len()..]);
            let sent = match is_available {
                true => self.accept_run(run, &mut report).await,
                false => self.commit_run(run, &mut report).await,
            };
            if let Err(error) = sent {
                report.add_failure(run.len(), error);
            }
        }
        (keys, report)
    }

    async fn commit_run(&self, run: &[Operation], report: &mut BatchReport) -> Result<(), Error> {
        match self.0.write(run).await {
            Ok(WriteOutcome::Applied { results, .. }) => {
                report.states.extend(std::iter::repeat_n(BatchState::Committed, results.len()));
                Ok(())
            }
            Ok(WriteOutcome::ConditionFailed(_)) => {
                Err(Error::Internal(Cause::Senseless { what: "an unconditional write failed its condition" }))
            }
            // The client has learned of a prefix with available writes, so the caller divides the run again.
            Err(Error::Invalid(_)) if self.leading_run(run) != (false, run) => Ok(()),
            Err(error) => Err(error),
        }
    }

    async fn accept_run(&self, run: &[Operation], report: &mut BatchReport) -> Result<(), Error> {
        let writes = run.iter().filter_map(to_available).collect();
        let (node, results) = self.accept_at(writes).await?;
        for result in &results {
            match WriteState::from_result(node, result) {
                Ok(WriteState::Committed { stamp, .. }) => {
                    self.observe(stamp);
                    report.states.push(BatchState::Committed);
                }
                Ok(WriteState::Accepted { copies }) => report.states.push(BatchState::Accepted { copies }),
                Err(error) => report.add_failure(1, error),
            }
        }
        Ok(())
    }
}

impl BatchReport {
    fn add_failure(&mut self, operations: usize, error: Error) {
        let state = match error.outcome() {
            ErrorOutcome::Failed => BatchState::NotWritten,
            ErrorOutcome::Unknown => BatchState::Unknown,
        };
        self.states.extend(std::iter::repeat_n(state, operations));
        self.error.get_or_insert(error);
    }
}
