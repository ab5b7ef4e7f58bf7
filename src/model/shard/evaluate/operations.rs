//! Atomic evaluation of a list of operations: either all of them succeed or none does.
//!
//! Guarantees: conditions and results reflect the rows at the entry's timestamp, and nothing is written. This
//! module does not check bounds, locks or request identities.

use bytes::Bytes;

use super::{Rows, WriteError, part_of, to_row};
use crate::clock::time::Timestamp;
use crate::data::key::Key;
use crate::data::row::{Expiry, PendingVersion, RowKind, Version, fix_expiry, is_fixed_expiry};
use crate::shard::delete_record::DELETE_RECORDS_SINCE;
use crate::version::ClusterVersion;
use crate::wire::{self, Operation, Outcome, Refusal, condition, operation, outcome};

/// The maximum total bytes of values returned in the results of one list. Further results report only that
/// the key exists; a caller that needs the value reads it at the timestamp of the response.
pub const FOUND_MAX_BYTES: usize = 1 << 20;

/// An entry of a lower version ignores [`wire::Put::expires_at_ms`].
const ABSOLUTE_EXPIRY_SINCE: ClusterVersion = ClusterVersion(3);
/// An entry of a lower version ignores [`wire::Increment::canonical`].
const CANONICAL_INCREMENT_SINCE: ClusterVersion = ClusterVersion(3);
/// An entry of a lower version ignores [`wire::Increment::ttl_ms`].
const INCREMENT_TTL_SINCE: ClusterVersion = ClusterVersion(3);

/// The result of successfully evaluating a list of operations.
#[derive(Default)]
pub struct Evaluation {
    /// One result per operation.
    pub results: Vec<wire::Result>,
    pub drafts: Vec<(Key, PendingVersion)>,
    /// The earliest expiry time of the versions that were read.
    pub earliest_expiry: Option<Timestamp>,
}

/// Why a list of operations has no effect.
pub enum EvaluationFailure {
    /// A condition was false.
    Condition(wire::ConditionFailed),
    /// An increment is not possible.
    Refused(Refusal),
    /// The sum of an increment is outside its bounds.
    BoundExceeded(wire::BoundExceeded),
}

impl EvaluationFailure {
    /// Converts the failure to the outcome that a shard at `epoch` returns.
    pub fn outcome(self, epoch: u64) -> Outcome {
        let kind = match self {
            EvaluationFailure::Condition(failed) => outcome::Kind::ConditionFailed(failed),
            EvaluationFailure::BoundExceeded(exceeded) => outcome::Kind::BoundExceeded(exceeded),
            EvaluationFailure::Refused(reason) => {
                outcome::Kind::Refused(wire::Refused { reason: reason.into(), epoch })
            }
        };
        Outcome { stamp: 0, kind: Some(kind) }
    }
}

/// Evaluates operations that have passed [`check_operations`]. See [`wire::Batch::records_deletes`].
pub fn evaluate_operations<R: Rows>(
    operations: &[Operation],
    stamp: Timestamp,
    version: ClusterVersion,
    records_deletes: bool,
    rows: &R,
) -> Result<Result<Evaluation, EvaluationFailure>, R::Error> {
    let mut evaluation = Evaluation {
        results: Vec::with_capacity(operations.len()),
        drafts: Vec::with_capacity(operations.len()),
        earliest_expiry: None,
    };
    let mut found_bytes = 0;
    for (n, operation) in operations.iter().enumerate() {
        let key = Key::from_internal(operation.key.clone()).expect("the operations have been validated");
        let found = match needs_old_version(operation) {
            true if needs_old_value(operation) => rows.newest(&key)?,
            true => rows.newest_without_value(&key)?,
            false => None,
        };
        let is_recorded = records_deletes
            && version >= DELETE_RECORDS_SINCE
            && matches!(operation.change, Some(operation::Change::Delete(_)))
            && key.database().is_some();
        let record = is_recorded.then(|| delete_record(found.as_ref(), stamp));
        let found = found.filter(|version| version.live_at(stamp).is_some());
        if !condition_holds(operation.condition.as_ref(), found.as_ref()) {
            return Ok(Err(EvaluationFailure::Condition(condition_failed(n, found))));
        }
        if let Some(end) = found.as_ref().and_then(|version| version.expires_at) {
            evaluation.earliest_expiry = Some(evaluation.earliest_expiry.map_or(end, |known| known.min(end)));
        }
        let mut result = wire::Result { existed: found.is_some(), ..Default::default() };
        match change(operation, found, version, &mut result) {
            Ok(draft) => evaluation.drafts.extend(draft.or(record).map(|draft| (key, draft))),
            Err(reason) => return Ok(Err(EvaluationFailure::Refused(reason))),
        }
        if matches!(&operation.change, Some(operation::Change::Increment(it)) if !it.allows(result.number)) {
            // The outcome is stored, and must not keep the whole log entry in memory.
            let key = Bytes::copy_from_slice(&operation.key);
            return Ok(Err(EvaluationFailure::BoundExceeded(wire::BoundExceeded { key })));
        }
        found_bytes += result.found.as_ref().map_or(0, |found| found.value.len());
        if found_bytes > FOUND_MAX_BYTES {
            result.found = None;
        }
        evaluation.results.push(result);
    }
    Ok(Ok(evaluation))
}

/// Returns the [`crate::shard::delete_record`] for a key that is absent at `stamp`, and has the version `newest`.
fn delete_record(newest: Option<&Version>, stamp: Timestamp) -> PendingVersion {
    // A version that is replaced at the instant of its expiry reports no expiry, so watches must see this delete.
    let expiring = newest.filter(|version| version.expires_at == Some(stamp));
    PendingVersion { value: None, life: Expiry::Forever, kind: expiring.map_or(RowKind::Page, |it| it.kind) }
}

/// Validates the structure of operations, without using any state.
pub fn check_operations(operations: &[Operation]) -> Result<(), WriteError> {
    for operation in operations {
        Key::from_internal(operation.key.clone())?;
        if operation.change.is_none() {
            return Err(WriteError::NoChange);
        }
    }
    if operations.len() > 1 {
        let mut keys: Vec<_> = operations.iter().map(|operation| &operation.key).collect();
        keys.sort_unstable();
        if keys.windows(2).any(|pair| pair[0] == pair[1]) {
            return Err(WriteError::KeyTwice);
        }
    }
    Ok(())
}

/// Any condition needs the value, because its failure reports the value.
fn needs_old_value(operation: &Operation) -> bool {
    operation.condition.is_some()
        || matches!(operation.change, Some(operation::Change::Get(_) | operation::Change::Increment(_)))
}

/// A blind put must not cost a read.
fn needs_old_version(operation: &Operation) -> bool {
    match &operation.change {
        Some(operation::Change::Put(put)) => {
            operation.condition.is_some() || put.keeps_expiry || put.fixed_expiry && put.expires_at_ms != 0
        }
        _ => true,
    }
}

/// The keys whose stored versions the evaluation of `batch` may read, with duplicates. Ranges are not included.
pub fn keys_read_by(batch: &wire::Batch) -> impl Iterator<Item = Key> {
    reads_of(batch).map(|(key, _)| key)
}

/// Like [`keys_read_by`], but each key comes with whether its value is needed too.
pub fn reads_of(batch: &wire::Batch) -> impl Iterator<Item = (Key, bool)> {
    let parts = || batch.steps.iter().filter_map(part_of);
    let of_writes = batch.writes.iter().flat_map(|write| &write.operations);
    let of_parts = parts().flat_map(|part| part.conditions.iter().chain(&part.then).chain(&part.otherwise));
    let operations = of_writes.chain(of_parts).filter(|operation| needs_old_version(operation));
    let read_set = parts().flat_map(|part| &part.relies_on).filter_map(|entry| match &entry.what {
        Some(wire::read_set_entry::What::Key(key)) => Some((key, false)),
        _ => None,
    });
    let keys = operations.map(|operation| (&operation.key, needs_old_value(operation))).chain(read_set);
    keys.filter_map(|(key, needs_value)| Some((Key::from_internal(key.clone()).ok()?, needs_value)))
}

/// Returns whether `condition` holds for a key. `found` is the key's live version, if it has one.
pub fn condition_holds(condition: Option<&wire::Condition>, found: Option<&Version>) -> bool {
    match condition.and_then(|condition| condition.kind.as_ref()) {
        None => true,
        Some(condition::Kind::Absent(absent)) => *absent == found.is_none(),
        Some(condition::Kind::Value(value)) => {
            found.and_then(|version| version.value.as_ref()) == Some(value)
        }
        Some(condition::Kind::Stamp(stamp)) => found.map(|version| version.stamp.0) == Some(*stamp),
    }
}

fn condition_failed(operation: usize, found: Option<Version>) -> wire::ConditionFailed {
    wire::ConditionFailed {
        operation: operation as u32,
        present: found.is_some(),
        stamp: found.as_ref().map_or(0, |version| version.stamp.0),
        value: found.and_then(|version| version.value).unwrap_or_default(),
        value_left_out: false,
    }
}

/// Evaluates one operation and returns its pending write, if it has one.
fn change(
    operation: &Operation,
    found: Option<Version>,
    version: ClusterVersion,
    result: &mut wire::Result,
) -> Result<Option<PendingVersion>, Refusal> {
    match operation.change.as_ref().expect("the operations have been validated") {
        operation::Change::Check(_) => Ok(None),
        operation::Change::Get(_) => {
            result.found = found.as_ref().map(|found| Box::new(to_row(found)));
            Ok(None)
        }
        operation::Change::Delete(_) => {
            Ok(found.map(|found| PendingVersion { value: None, life: Expiry::Forever, kind: found.kind }))
        }
        operation::Change::Put(put) => {
            let keeps_expiry = put.keeps_expiry && found.as_ref().is_some_and(|it| it.kind == RowKind::Value);
            let old_end = found.and_then(|found| found.expires_at);
            if put.renews && old_end.is_some_and(is_fixed_expiry) {
                return Ok(None);
            }
            let expiry = match (put.ttl_ms, put.expires_at_ms) {
                _ if keeps_expiry => old_end.map_or(Expiry::Forever, Expiry::Until),
                (0, _) => Expiry::Forever,
                (_, at_ms @ 1..) if version >= ABSOLUTE_EXPIRY_SINCE => {
                    let kept = old_end.filter(|end| put.fixed_expiry && end.ms() == at_ms);
                    Expiry::Until(kept.unwrap_or(fix_expiry(at_ms, put.fixed_expiry)))
                }
                (ms, _) => Expiry::For { ms, is_fixed: put.fixed_expiry },
            };
            let kind = RowKind::from_number(put.kind);
            Ok(Some(PendingVersion { value: Some(put.value.clone()), life: expiry, kind }))
        }
        operation::Change::Increment(increment) => {
            if found.as_ref().is_some_and(|found| found.kind != RowKind::Value) {
                return Err(Refusal::NotANumber);
            }
            let old = match found.as_ref().and_then(|version| version.value.as_ref()) {
                None => 0,
                Some(value) => {
                    let canonical = increment.canonical && version >= CANONICAL_INCREMENT_SINCE;
                    let is_accepted = |number: &i64| !canonical || number.to_string().as_bytes() == value;
                    parse_number(value).filter(is_accepted).ok_or(Refusal::NotANumber)?
                }
            };
            result.number = old.checked_add(increment.by).ok_or(Refusal::Overflow)?;
            let value = Some(Bytes::from(result.number.to_string()));
            let expiry = match (found, increment.ttl_ms) {
                (Some(found), _) => found.expires_at.map_or(Expiry::Forever, Expiry::Until),
                (None, ms @ 1..) if version >= INCREMENT_TTL_SINCE => {
                    Expiry::For { ms, is_fixed: increment.fixed_expiry }
                }
                (None, _) => Expiry::Forever,
            };
            Ok(Some(PendingVersion { value, life: expiry, kind: RowKind::Value }))
        }
    }
}

/// Parses a number from decimal text, the format that `kv incr` and users write.
fn parse_number(value: &[u8]) -> Option<i64> {
    std::str::from_utf8(value).ok()?.parse().ok()
}
