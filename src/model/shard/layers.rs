//! Layered transactions, which commit several versions of a key in one log entry.
//!
//! A *layer* is a set of writes with one timestamp. The layers of a transaction get consecutive timestamps, and the last
//! of them is the commit timestamp. Either all layers commit or none does, and readers see them as separate writes. The
//! transaction must fit in one `Decide` step, because a lock holds only one version.
//!
//! [`Transaction`] cannot gain fields, so `then` lists the layers one after another, each in key order. Each layer shares
//! a key with the previous one, so it starts where the order breaks. The read set ends with an empty entry as a mark,
//! which makes any other transaction invalid.

use crate::wire::operation::Change;
use crate::wire::{Operation, Step, Transaction, step};

/// Divides the operations of a layered transaction.
pub fn split(operations: &[Operation]) -> impl Iterator<Item = &[Operation]> {
    operations.chunk_by(|one, next| one.key < next.key)
}

/// Whether a transaction has the mark, several layers, and only operations that cannot fail.
pub fn is_layered(txn: &Transaction) -> bool {
    let cannot_fail = |operation: &Operation| {
        matches!(operation.change, Some(Change::Put(_) | Change::Delete(_)))
            && operation.condition.as_ref().is_none_or(|condition| condition.kind.is_none())
    };
    txn.relies_on.last().is_some_and(|mark| mark.what.is_none())
        && txn.conditions.is_empty()
        && txn.otherwise.is_empty()
        && txn.then.iter().all(cannot_fail)
        && split(&txn.then).nth(1).is_some()
}

/// The number of consecutive timestamps that these steps take.
pub fn timestamps_of(steps: &[Step]) -> u64 {
    let count = |step: &Step| {
        let Some(step::Kind::Decide(decide)) = &step.kind else { return 1 };
        decide
            .part
            .as_ref()
            .filter(|part| is_layered(part))
            .map_or(1, |part| split(&part.then).count() as u64)
    };
    steps.iter().map(count).sum()
}
