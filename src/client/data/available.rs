//! Writes to prefixes with `writes=available`: their two successful states, and how ordinary writes reach the outbox.
//!
//! [`Client::put`], [`Client::delete`] and [`Client::incr`] return the result of a commit, which an accepted write does
//! not have yet. They report it as [`Error::Unknown`], because existing callers already handle a write that may take
//! effect later. [`Error::accepted_copies`] recognizes that case. The [`crate::types`] return a [`WriteState`] instead.

use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::id::NodeId;
use nodenomad_model::metadata::class::Writes;
use nodenomad_model::reason::{ACCEPTED, Reason};
use nodenomad_model::wire::{self, Operation, Refusal, operation};
use nodenomad_net::compile_once;
use nodenomad_net::wire::available_write::Change;
use nodenomad_net::wire::{AcceptResult, AcceptState, AvailableWrite, DeadLetterReason, FailureCode};

use crate::error::{Cause, Error};
use crate::kv::Client;
use crate::request::write::WriteOutcome;

/// How far a successful write has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[must_use = "an accepted write is not committed yet"]
pub enum WriteState {
    /// A quorum has committed the write, and linearizable reads see it.
    Committed {
        /// Timestamp of the commit.
        stamp: Timestamp,
        /// The result that the method describes, such as the sum of a counter.
        number: i64,
    },
    /// The write is durable in a node's outbox. It will be delivered once, or moved to the dead-letter queue. Do not
    /// repeat it.
    Accepted {
        /// The number of nodes that store the write, 1 or 2.
        copies: u32,
    },
}

impl WriteState {
    /// Interprets the result that `node` returned for one write.
    #[doc(hidden)]
    pub fn from_result(node: NodeId, result: &AcceptResult) -> Result<WriteState, Error> {
        let failure = |code| Cause::Failure { node, code, message: result.message.clone() };
        let refusal = |reason| Error::Invalid(Cause::Refused { node, reason });
        match result.state() {
            AcceptState::AcceptCommitted => {
                Ok(WriteState::Committed { stamp: Timestamp(result.stamp), number: result.number })
            }
            AcceptState::AcceptAccepted => Ok(WriteState::Accepted { copies: result.copies }),
            AcceptState::AcceptUnknown => Err(Error::Unknown(failure(FailureCode::FailureUnknown))),
            AcceptState::AcceptRefused => Err(match result.reason() {
                DeadLetterReason::DeadNotANumber => refusal(Refusal::NotANumber),
                DeadLetterReason::DeadOverflow => refusal(Refusal::Overflow),
                DeadLetterReason::DeadForbidden => Error::Forbidden(failure(FailureCode::FailureForbidden)),
                _ => Error::Invalid(failure(FailureCode::FailureInvalid)),
            }),
        }
    }
}

impl Error {
    /// If the write was accepted by an outbox but not committed, returns how many nodes store it.
    pub fn accepted_copies(&self) -> Option<u32> {
        let (Error::Unknown(_), Some(Reason::Accepted { copies })) = (self, self.reason()) else {
            return None;
        };
        Some(copies)
    }
}

impl Client {
    /// Whether the key has a class with `writes=available`, according to the classes that this client knows.
    pub fn has_available_writes(&self, key: &[u8]) -> bool {
        self.1.key(key).is_ok_and(|key| self.classes().of(&key).writes == Writes::Available)
    }

    /// Like `Cluster::write`, but sends the leading operations to an outbox if their class requires it.
    pub(crate) async fn write(&self, operations: &[Operation]) -> Result<WriteOutcome, Error> {
        if operations.iter().any(Operation::needs_bounds_version) {
            Box::pin(self.require_bounds_version()).await?;
        }
        let (mut is_available, mut leading) = self.leading_run(operations);
        while !is_available {
            let result = self.0.write(leading).await;
            if !matches!(result, Err(Error::Invalid(_))) {
                return result;
            }
            // The client may have learned of a new class during the attempt.
            let refused = leading.len();
            (is_available, leading) = self.leading_run(&operations[..refused]);
            if !is_available && leading.len() == refused {
                return result;
            }
        }
        self.write_to_outbox(leading).await
    }

    /// Returns whether the first operation needs an outbox, and the operations up to the first that differs.
    pub(crate) fn leading_run<'a>(&self, operations: &'a [Operation]) -> (bool, &'a [Operation]) {
        let classes = self.classes();
        // A write with a condition or a bound takes the ordinary path, on which the node refuses it with the reason.
        let needs_outbox = |operation: &Operation| {
            classes.of_stored(&operation.key).writes == Writes::Available && to_available(operation).is_some()
        };
        let first = needs_outbox(&operations[0]);
        let others = operations[1..].iter().take_while(|operation| needs_outbox(operation) == first).count();
        (first, &operations[..=others])
    }

    #[compile_once]
    async fn write_to_outbox(&self, operations: &[Operation]) -> Result<WriteOutcome, Error> {
        // An outbox cannot recognize the retry of a gateway's caller, and would apply the write twice.
        if self.0.write_id.is_some_and(|id| id.in_doubt) {
            let message = "a write to a prefix with writes=available cannot be retried safely".to_owned();
            let node = self.0.nearest_member().unwrap_or_default();
            return Err(Error::Unknown(Cause::Failure { node, code: FailureCode::FailureUnknown, message }));
        }
        let (node, results) = self.accept_at(operations.iter().filter_map(to_available).collect()).await?;
        let (mut newest, mut applied) = (Timestamp::ZERO, Vec::with_capacity(results.len()));
        for (operation, result) in operations.iter().zip(&results) {
            match WriteState::from_result(node, result) {
                Ok(WriteState::Committed { stamp, number }) => {
                    newest = newest.max(stamp);
                    applied.push(match operation.change {
                        Some(operation::Change::Increment(_)) => {
                            wire::Result { number, ..Default::default() }
                        }
                        _ => wire::Result { existed: number != 0, ..Default::default() },
                    });
                }
                Ok(WriteState::Accepted { copies }) => return Err(accepted_error(node, copies)),
                // The other writes may have taken effect.
                Err(error) if results.len() > 1 => return Err(Error::Unknown(error.cause().clone())),
                Err(error) => return Err(error),
            }
        }
        self.0.session.observe(newest);
        Ok(WriteOutcome::Applied { stamp: newest, results: applied })
    }
}

/// The error with which a method that returns the result of a commit reports an accepted write.
pub(crate) fn accepted_error(node: NodeId, copies: u32) -> Error {
    let message = ACCEPTED[usize::from(copies > 1)].to_owned();
    Error::Unknown(Cause::Failure { node, code: FailureCode::FailureUnknown, message })
}

pub(crate) fn to_available(operation: &Operation) -> Option<AvailableWrite> {
    let (change, ttl_ms) = match operation.change.as_ref().filter(|_| operation.condition.is_none())? {
        operation::Change::Put(put) => (Change::Put(put.value.clone()), put.ttl_ms),
        operation::Change::Delete(_) => (Change::Delete(true), 0),
        operation::Change::Increment(it) if !it.is_bounded() => (Change::Increment(it.by), it.ttl_ms),
        _ => return None,
    };
    Some(AvailableWrite { key: operation.key.clone(), seen: 0, ttl_ms, change: Some(change) })
}
