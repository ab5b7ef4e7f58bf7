//! Conditional transactions (if, then, else) in a single request, with no prior reads.
//!
//! The conditions are evaluated and the chosen branch is executed atomically, across any keys. An operation
//! cannot depend on the result of another operation; use [`Client::txn`] for that.

use std::time::Duration;

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Database, Key};
use nodenomad_model::wire::operation::Change;
use nodenomad_model::wire::{self, Operation, Transaction};

use super::TxnAttempts;
use super::commit::Committed;
use crate::error::{Cause, Error};
use crate::kv::{self, Client, Expected, ReadOptions, Value};

/// A conditional transaction: conditions, and the operations to execute if they hold and if they do not.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Branches {
    /// The conditions, which must all hold. Each key can appear only once.
    pub conditions: Vec<(Bytes, Expected)>,
    /// The operations to execute atomically if all conditions hold. Each key can appear only once.
    pub then: Vec<BranchOperation>,
    /// The operations to execute atomically if a condition does not hold. Each key can appear only once.
    pub otherwise: Vec<BranchOperation>,
}

/// One operation of a branch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BranchOperation {
    /// Reads a key.
    Get {
        /// The key to read.
        key: Bytes,
    },
    /// Sets the value of a key.
    Put {
        /// The key to write.
        key: Bytes,
        /// The new value.
        value: Bytes,
        /// The time until the key expires; `None` if it never expires.
        ttl: Option<Duration>,
    },
    /// Deletes a key.
    Delete {
        /// The key to delete.
        key: Bytes,
    },
    /// Adds to the decimal integer that a key holds.
    Incr {
        /// The key that holds the integer.
        key: Bytes,
        /// The amount to add, which may be negative.
        by: i64,
    },
}

/// The result of a conditional transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BranchOutcome {
    /// Whether the conditions held. If so, `then` was executed, and otherwise `otherwise`.
    pub held: bool,
    /// The commit timestamp.
    pub stamp: Timestamp,
    /// One result for each operation of the executed branch, in order. `None` if the response was lost and
    /// the retry could only confirm that the transaction committed.
    pub results: Option<Vec<BranchResult>>,
}

/// The result of one operation of a branch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BranchResult {
    /// The value that a `Get` read, or `None` if the key does not exist.
    Found(Option<Value>),
    /// A `Put` was applied.
    Written,
    /// A `Delete` was applied.
    Deleted {
        /// Whether the key existed before the operation.
        existed: bool,
    },
    /// The sum after an `Incr`.
    Number(i64),
}

impl Client {
    /// Atomically evaluates the conditions and executes one of the branches. Retries after conflicts.
    ///
    /// # Errors
    /// The same as for [`Client::txn`].
    pub async fn if_then_else(&self, branches: Branches) -> Result<BranchOutcome, Error> {
        let (mut attempts, transaction) = (TxnAttempts::new(self), branches.to_wire()?);
        loop {
            match attempts.commit(&transaction).await {
                Ok(committed) => return self.to_branch_outcome(&branches, committed).await,
                Err(error) => attempts.back_off_or_fail(error).await?,
            }
        }
    }

    /// Like [`Client::if_then_else`], but does not retry after a conflict.
    ///
    /// # Errors
    /// [`Error::Conflict`] if another transaction conflicted; nothing was changed.
    pub async fn if_then_else_once(&self, branches: &Branches) -> Result<BranchOutcome, Error> {
        let committed = self.commit_wire(branches.to_wire()?, |_| Ok::<_, Error>(())).await?;
        self.to_branch_outcome(branches, committed).await
    }

    async fn to_branch_outcome(
        &self,
        branches: &Branches,
        committed: Committed,
    ) -> Result<BranchOutcome, Error> {
        let Committed { stamp, otherwise, results } = committed;
        let done = if otherwise { &branches.otherwise } else { &branches.then };
        let results = match results {
            None => None,
            Some(results) if results.len() == done.len() => {
                let mut branch_results = Vec::with_capacity(done.len());
                for (operation, result) in done.iter().zip(results) {
                    branch_results.push(match operation {
                        // The key exists, but its value was too large to fit in the response.
                        BranchOperation::Get { key } if result.existed && result.found.is_none() => {
                            let at = ReadOptions { at: Some(stamp), ..ReadOptions::default() };
                            BranchResult::Found(self.get_with(key, &at).await?)
                        }
                        _ => operation.result(result),
                    });
                }
                Some(branch_results)
            }
            Some(_) => {
                let what = "the results belong to another transaction";
                return Err(Error::Internal(Cause::Senseless { what }));
            }
        };
        Ok(BranchOutcome { held: !otherwise, stamp, results })
    }
}

impl Branches {
    fn to_wire(&self) -> Result<Transaction, Error> {
        let conditions = self.conditions.iter().map(|(key, expected)| {
            let condition = Some(expected.clone().into_wire());
            let change = Some(Change::Check(wire::Check {}));
            Ok(Operation { key: Key::from_name(key)?.to_bytes(), condition, change })
        });
        let branch = |operations: &[BranchOperation]| {
            operations.iter().map(BranchOperation::to_wire).collect::<Result<_, Error>>()
        };
        Ok(Transaction {
            conditions: conditions.collect::<Result<_, Error>>()?,
            then: branch(&self.then)?,
            otherwise: branch(&self.otherwise)?,
            ..Transaction::default()
        })
    }
}

impl BranchOperation {
    fn to_wire(&self) -> Result<Operation, Error> {
        match self {
            BranchOperation::Get { key } => {
                kv::operation(Database::default(), key, Change::Get(wire::Get {}))
            }
            BranchOperation::Put { key, value, ttl } => {
                kv::put(Database::default(), key, value.clone(), *ttl)
            }
            BranchOperation::Delete { key } => kv::delete(Database::default(), key),
            BranchOperation::Incr { key, by } => kv::operation(
                Database::default(),
                key,
                Change::Increment(wire::Increment { by: *by, ..Default::default() }),
            ),
        }
    }

    fn result(&self, result: wire::Result) -> BranchResult {
        match self {
            BranchOperation::Get { .. } => {
                BranchResult::Found(result.found.filter(|found| !found.deleted).map(|found| {
                    let ends = Some(Timestamp(found.expires_at)).filter(|at| *at != Timestamp::ZERO);
                    let (stamp, expires_at_ms) = (Timestamp(found.stamp), ends.map(Timestamp::ms));
                    Value { value: found.value, stamp, expires_at_ms }
                }))
            }
            BranchOperation::Put { .. } => BranchResult::Written,
            BranchOperation::Delete { .. } => BranchResult::Deleted { existed: result.existed },
            BranchOperation::Incr { .. } => BranchResult::Number(result.number),
        }
    }
}
