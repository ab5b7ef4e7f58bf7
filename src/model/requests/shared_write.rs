//! The rule for which independent writes can share a request. Clients and nodes both apply it, so it bounds the
//! request and its response.

use prost::Message;

use crate::wire::Operation;
use crate::wire::operation::Change;

/// Maximum number of writes in one request.
pub const SHARED_WRITES_MAX: usize = 64;
/// Maximum encoded size of an operation that shares a request, in bytes. A full request then needs no extra stream.
pub const SHARED_OPERATION_MAX_BYTES: usize = 3 << 10;

/// Whether a write can share a request.
///
/// A conditional write cannot. If it fails, its outcome has the key's value, which alone can fill a response. The shard
/// does not keep a long value for a retry, so an outcome that did not fit would be lost.
pub fn is_shareable(operations: &[Operation]) -> bool {
    let [operation] = operations else { return false };
    operation.condition.is_none()
        && matches!(operation.change, Some(Change::Put(_) | Change::Delete(_) | Change::Increment(_)))
        && operation.encoded_len() <= SHARED_OPERATION_MAX_BYTES
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wire::{Condition, Delete, Get, Increment, Put};

    fn operation(change: Change) -> Operation {
        Operation { key: "key".into(), condition: None, change: Some(change) }
    }

    fn put(bytes: usize) -> Operation {
        operation(Change::Put(Put { value: vec![0; bytes].into(), ..Put::default() }))
    }

    #[test]
    fn only_one_small_unconditional_change_is_shareable() {
        assert!(is_shareable(&[put(3000)]));
        assert!(is_shareable(&[operation(Change::Delete(Delete::default()))]));
        assert!(is_shareable(&[operation(Change::Increment(Increment::default()))]));
        assert!(!is_shareable(&[]));
        assert!(!is_shareable(&[put(1), put(1)]));
        assert!(!is_shareable(&[put(SHARED_OPERATION_MAX_BYTES)]));
        assert!(!is_shareable(&[operation(Change::Get(Get::default()))]));
        assert!(!is_shareable(&[Operation { condition: Some(Condition::default()), ..put(1) }]));
    }
}
