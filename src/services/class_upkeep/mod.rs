//! Background work for data classes on disk ([`nodenomad_model::metadata::class`]).
//!
//! | module | work |
//! |---|---|
//! | `renewal` | extends the TTL of keys that are used |
//! | `size_limit` | measures the shards of a prefix that has `max`, and evicts their oldest keys |
//!
//! Both change keys only through ordinary conditional writes. Watchers, indexes and transactions therefore see them like
//! any other write, and a concurrent write by a user always wins. Without such classes, the tasks never wake up.

mod renewal;
mod size_limit;

pub use renewal::Renewal;
pub use size_limit::SizeLimits;

use nodenomad_client::{Client, Error};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::wire::{Check, Condition, Operation, Transaction, condition, operation};
use nodenomad_net::backoff::Backoff;

/// The number of conditional writes that a task has in progress.
const CONCURRENT_WRITES: usize = 128;
/// The failure of some keys must not delay the work on the others.
const RETRY: Backoff = Backoff::from_ms(10, 10);

/// Returns an operation that applies `change` only if the key's newest version still has this timestamp.
fn if_unchanged(key: &Key, stamp: Timestamp, change: operation::Change) -> Operation {
    let condition = Condition { kind: Some(condition::Kind::Stamp(stamp.0)) };
    Operation { key: key.to_bytes(), condition: Some(condition), change: Some(change) }
}

/// Applies all operations if the conditions of all hold, and returns whether they did.
async fn apply_all(client: &Client, operations: Vec<Operation>) -> Result<bool, Error> {
    // Only the `if` clause of a transaction reports a false condition as a result.
    let check = |operation: &Operation| Operation {
        key: operation.key.clone(),
        condition: operation.condition.clone(),
        change: Some(operation::Change::Check(Check {})),
    };
    let conditions = operations.iter().map(check).collect();
    let transaction = Transaction { conditions, then: operations, ..Transaction::default() };
    Ok(!client.forward_commit(transaction).await?.otherwise)
}
