//! # Linearizability and serializability checkers for client histories
//!
//! A history records the operations that clients ran on one key, with their results and their start and end
//! times. It is *linearizable* if each operation can be assigned an instant between its start and its end
//! such that, in the order of those instants, every result is what a single copy of the key would have
//! returned (Herlihy and Wing, TOPLAS 1990). Linearizability is compositional: if the history of every key is
//! linearizable, so is the history of the whole cluster. Keys can therefore be checked separately.
//!
//! An operation has one of three outcomes. *Done*: its result must be explained. *Failed*: it had no effect
//! and never will, so it is omitted from the history. *Unknown*: it takes effect at any time after its start,
//! or never.
//!
//! ## Invariants and what guards each
//!
//! - A history is reported as linearizable if and only if some order explains it: guarded by
//!   `tests::verdict_matches_brute_force`, `tests::known_good_histories_pass`,
//!   `tests::known_bad_histories_are_rejected`.
//! - Large histories are checked in a practical amount of time: guarded by
//!   `tests::checks_a_hundred_thousand_operations`.
//! - A history of multi-key transactions is accepted if and only if some order explains it: guarded by
//!   `transactions::tests::verdict_matches_brute_force`, `transactions::tests::each_anomaly_is_found`.
//!
//! Except for transactions, this module does not check several keys together; a scan is checked row by row.
//! It does not model expiration, and it does not record histories.

mod search;
mod transactions;

#[cfg(test)]
mod tests;

pub use search::{STATES_MAX, check_linearizability};
pub use transactions::{Anomaly, CycleKind, Outcome, Transaction, check_transactions};

/// One operation on one key.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Operation {
    /// The client that ran the operation. Used only in reports.
    pub client: u32,
    /// When the request was sent, on any monotonic clock that all clients share.
    pub begin: u64,
    /// When the response arrived, or `None` if the outcome is unknown.
    pub end: Option<u64>,
    /// The request and its result.
    pub action: Action,
}

/// A request and its result. A key is modeled as a register that holds a number or is absent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Action {
    /// A read that received a response. A read without a response carries no information.
    Get {
        /// The value that was read, or `None` if the key was absent.
        found: Option<u64>,
    },
    /// An unconditional write.
    Put {
        /// The value that was written.
        value: u64,
    },
    /// A delete.
    Delete {
        /// Whether the key existed, or `None` if the outcome is unknown.
        existed: Option<bool>,
    },
    /// A compare-and-set: writes `value` if the key holds `expected`.
    Cas {
        /// The expected value, or `None` if the key is expected to be absent.
        expected: Option<u64>,
        /// The value to write.
        value: u64,
        /// The result that the client received.
        told: CasOutcome,
    },
    /// An increment. An absent key counts as 0.
    Incr {
        /// The amount to add.
        by: i64,
        /// The new value, or `None` if the outcome is unknown.
        sum: Option<i64>,
    },
}

/// The outcome of a compare-and-set.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum CasOutcome {
    /// The condition held, and the value was written.
    Done,
    /// The condition did not hold.
    Failed {
        /// The value that the key held, or `None` if it was absent.
        found: Option<u64>,
    },
    /// The client received no response.
    Unknown,
}

/// The result of a linearizability check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Verdict {
    /// Some order of the operations explains all results.
    Linearizable,
    /// No order of the operations explains all results.
    Impossible {
        /// The index of an operation whose result no order explains.
        operation: usize,
        /// The value of the key after the longest valid order that was found before that operation.
        state: Option<u64>,
    },
    /// The search gave up because there were too many orders to try. Use fewer operations per key, or fewer
    /// with an unknown outcome.
    Undecided,
}

impl Action {
    /// Applies the action to a key that holds `state`, and returns the new state. Returns `None` if the
    /// recorded result is impossible in `state`.
    pub fn step(&self, state: Option<u64>) -> Option<Option<u64>> {
        match *self {
            Action::Get { found } => (found == state).then_some(state),
            Action::Put { value } => Some(Some(value)),
            Action::Delete { existed } => {
                existed.is_none_or(|existed| existed == state.is_some()).then_some(None)
            }
            Action::Cas { expected, value, told: outcome } => {
                let holds = state == expected;
                match outcome {
                    CasOutcome::Done => holds.then_some(Some(value)),
                    CasOutcome::Failed { found } => (!holds && found == state).then_some(state),
                    CasOutcome::Unknown => Some(if holds { Some(value) } else { state }),
                }
            }
            Action::Incr { by, sum } => {
                let after = (state.unwrap_or(0) as i64).wrapping_add(by);
                sum.is_none_or(|sum| sum == after).then_some(Some(after as u64))
            }
        }
    }

    /// Returns the values that the action observed in the key or expected it to hold.
    fn observed_values(&self) -> impl Iterator<Item = u64> {
        let (one, other) = match *self {
            Action::Get { found } => (found, None),
            Action::Cas { expected, told: CasOutcome::Failed { found }, .. } => (expected, found),
            Action::Cas { expected, .. } => (expected, None),
            Action::Put { .. } | Action::Delete { .. } | Action::Incr { .. } => (None, None),
        };
        one.into_iter().chain(other)
    }
}
