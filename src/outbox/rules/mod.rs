//! The CRDT and conflict rules: pure functions that apply an operation to rows in their ordinary format.
//!
//! | type | an operation that has not observed another |
//! |---|---|
//! | counter | Increments add up. A reset subtracts the value that it observed. |
//! | register, hash field | The later put or delete wins, or a merge function combines two puts. |
//! | set, flag | A remove deletes only the adds that it observed. |
//! | list, stream | Elements are added in the order of delivery. |
//! | time to live | The longer of two wins. |
//!
//! All operations are applied in one order, that of their transactions, so the rules need not commute.

mod execution;
mod registers;
mod collections;

#[cfg(test)]
mod tests;

use bytes::Bytes;

use crate::rows::{Need, Rows, Stop};
use crate::write::Refusal;
pub use execution::{Done, Execution};
use nodenomad_model::data::collection::End;
use nodenomad_net::wire::DeadLetterReason;
use nodenomad_net::wire::available_write::Change;

/// A batch ends after this many calls of merge functions, so that its snapshot does not grow old.
const MERGES_MAX: usize = 16;

pub type Outcome = Result<Done, Refusal>;

/// Applies one operation, or nothing of it.
pub fn execute(rows: &mut Rows, execution: &Execution<'_>) -> Result<Outcome, Need> {
    match rows.atomically(|rows| apply(rows, execution)) {
        Ok(done) => {
            if execution.write().change.as_ref().is_some_and(may_add_data) {
                rows.grown.insert(execution.key.clone());
            }
            Ok(Ok(done))
        }
        Err(Stop::Refused(refusal)) => Ok(Err(refusal)),
        Err(Stop::Need(need)) => Err(need),
    }
}

fn may_add_data(change: &Change) -> bool {
    use Change::{Delete, Expire, FlagOff, MapRemove, SetRemove};
    !matches!(change, Delete(_) | Expire(_) | FlagOff(_) | MapRemove(_) | SetRemove(_))
}

/// Runs `step` for the first operations of a batch, at least one. It goes on after a missing row, so that the rows of
/// all operations are read together.
pub fn execute_leading<T>(
    rows: &mut Rows,
    count: usize,
    mut step: impl FnMut(&mut Rows, usize) -> Result<T, Need>,
) -> Result<Vec<T>, Need> {
    let (mut results, mut missing) = (Vec::new(), Vec::new());
    for index in 0..count {
        match step(rows, index) {
            Ok(result) => results.push(result),
            Err(Need::Rows(keys)) => missing.extend(keys),
            // The function's arguments may still change.
            Err(Need::Merge(_)) if !missing.is_empty() => {}
            Err(Need::Merge(_)) if index > 0 && rows.merged.len() >= MERGES_MAX => break,
            Err(merge) => return Err(merge),
        }
    }
    if missing.is_empty() { Ok(results) } else { Err(Need::Rows(missing)) }
}

fn apply(rows: &mut Rows, execution: &Execution<'_>) -> Result<Done, Stop> {
    let Some(change) = &execution.write().change else {
        return Err(
            Refusal::new(DeadLetterReason::DeadInvalid, "this release does not know the operation").into()
        );
    };
    execution.prefetch(rows)?;
    let holds_collection = rows.get(execution.key)?.is_some_and(|row| row.collection().is_some());
    match change {
        Change::Put(value) => registers::replace(rows, execution, Some(value.clone())),
        Change::Delete(_) if holds_collection => collections::delete(rows, execution),
        Change::Delete(_) => registers::replace(rows, execution, None),
        Change::Increment(by) => registers::increment(rows, execution, *by),
        Change::Reset(_) => registers::reset(rows, execution),
        Change::Expire(_) => registers::expire(rows, execution),
        Change::SetAdd(members) => collections::add::<false>(rows, execution, &members.items, Bytes::new()),
        Change::SetRemove(members) => collections::remove::<false>(rows, execution, &members.items),
        Change::FlagOn(flags) => {
            collections::add::<true>(rows, execution, &flags.items, Bytes::from_static(b"1"))
        }
        Change::FlagOff(flags) => collections::remove::<true>(rows, execution, &flags.items),
        Change::MapPut(pairs) => {
            let pairs =
                pairs.items.as_chunks::<2>().0.iter().map(|[name, value]| (name, Some(value.clone())));
            collections::replace_fields(rows, execution, pairs.collect())
        }
        Change::MapRemove(names) => collections::replace_fields(
            rows,
            execution,
            names.items.iter().map(|name| (name, None)).collect(),
        ),
        Change::MapIncrement(add) => collections::increment_field(rows, execution, &add.field, add.by),
        Change::PushFront(items) => collections::push(rows, execution, End::First, &items.items),
        Change::PushBack(items) => collections::push(rows, execution, End::Last, &items.items),
        Change::StreamAppend(fields) => collections::append(rows, execution, &fields.items),
    }
}
