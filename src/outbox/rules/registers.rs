//! Last-writer-wins registers, counters and times to live. The fields of a hash use the same rules.

use bytes::Bytes;
use nodenomad_model::data::row::RowKind;
use nodenomad_model::metadata::class::Conflict;
use nodenomad_net::planted_bug::{Bug, planted};
use nodenomad_net::wire::available_write::Change;
use nodenomad_net::wire::{AvailableWrite, DeadLetter, DeadLetterReason, Elements, VersionKind};

use super::execution::{Done, Execution};
use crate::keys;
use crate::rows::{MergeCall, Need, Row, Rows, Stop};
use crate::vector::{Context, Vector, Verdict};
use crate::write::Refusal;

/// A put or delete of a key or of one of its fields. `None` is an absent value.
pub struct Replacement<'a> {
    pub field: Option<&'a Bytes>,
    pub base: Option<Bytes>,
    pub current: Option<Bytes>,
    pub late: Option<Bytes>,
}

/// What becomes of a register.
pub struct Resolution {
    /// The new value, or `None` if the register stays as it is.
    pub change: Option<Option<Bytes>>,
    pub is_conflict: bool,
}

/// Decides a put or delete, updates the vector, and keeps the loser of a conflict if the class says so.
pub fn resolve(
    rows: &mut Rows,
    execution: &Execution<'_>,
    write: Replacement<'_>,
) -> Result<Resolution, Stop> {
    let mut vector = execution.vector(rows, write.field)?;
    let verdict = vector.replace(&execution.context);
    if planted(Bug::TimeOfDelivery) && verdict != Verdict::Loses {
        vector.replace(&Context { time_ms: execution.now_ms, ..execution.context });
    }
    // Equal values lose nothing, but equal changes of a base may still have to be added up.
    let may_merge = matches!(execution.class.conflict, Conflict::Merge(_)) && write.late.is_some();
    let is_conflict = verdict != Verdict::Supersedes && (write.current != write.late || may_merge);
    let mut change = (verdict != Verdict::Loses).then(|| write.late.clone());
    if is_conflict && execution.class.conflict != Conflict::Last {
        match merge(rows, execution, &write)? {
            Ok(merged) => {
                vector.mark_merged();
                change = Some(Some(merged));
            }
            Err(message) => rows.add_letter(loser(execution, &write, verdict, message))?,
        }
    }
    if planted(Bug::DeleteForgotten) && change == Some(None) {
        vector = Vector::default();
    }
    if change.is_some() {
        execution.set_vector(rows, write.field, vector);
    }
    Ok(Resolution { change, is_conflict })
}

/// Returns the merged value, or the message for the dead letter of the loser.
fn merge(
    rows: &Rows,
    execution: &Execution<'_>,
    write: &Replacement<'_>,
) -> Result<Result<Bytes, String>, Need> {
    let (Conflict::Merge(name), Some(current), Some(late)) =
        (&execution.class.conflict, &write.current, &write.late)
    else {
        return Ok(Err("a concurrent write replaced it".to_owned()));
    };
    let Some(function) = rows.get(&keys::function(name))? else {
        return Ok(Err(format!(
            "a concurrent write replaced it, because merge function {name} does not exist"
        )));
    };
    let call = MergeCall {
        source: function.value,
        key: execution.key.to_name(),
        field: write.field.cloned(),
        base: write.base.clone(),
        current: current.clone(),
        late: late.clone(),
    };
    let Some(result) = rows.merged.get(&call) else { return Err(Need::Merge(Box::new(call))) };
    let failed =
        |error| format!("a concurrent write replaced it, because merge function {name} failed: {error}");
    Ok(result.clone().map_err(failed))
}

/// The dead letter whose write restores the losing value.
fn loser(
    execution: &Execution<'_>,
    write: &Replacement<'_>,
    verdict: Verdict,
    message: String,
) -> DeadLetter {
    let mut letter = execution.letter(Refusal::new(DeadLetterReason::DeadConflict, message));
    let (value, ttl_ms) = match verdict {
        Verdict::Wins(rival) => {
            (letter.node, letter.accepted_ms, letter.user) = (rival.node, rival.time_ms, String::new());
            (write.current.clone(), 0)
        }
        Verdict::Loses | Verdict::Supersedes => (write.late.clone(), execution.write().ttl_ms),
    };
    let change = match (write.field.cloned(), value) {
        (None, Some(value)) => Change::Put(value),
        (None, None) => Change::Delete(true),
        (Some(field), Some(value)) => Change::MapPut(Elements { items: vec![field, value] }),
        (Some(field), None) => Change::MapRemove(Elements { items: vec![field] }),
    };
    letter.write =
        Some(AvailableWrite { key: execution.key.to_bytes(), seen: 0, ttl_ms, change: Some(change) });
    letter
}

/// Puts a value, or deletes the key if `late` is `None`.
pub fn replace(rows: &mut Rows, execution: &Execution<'_>, late: Option<Bytes>) -> Result<Done, Stop> {
    let row = rows.get(execution.key)?;
    let is_collection = row.as_ref().is_some_and(|row| row.kind != RowKind::Value);
    if is_collection && late.is_some() && execution.vector(rows, None)?.has_unobserved(&execution.context) {
        let message = "the key holds a collection that was changed concurrently";
        return Err(Refusal::new(DeadLetterReason::DeadWrongType, message).into());
    }
    let expires_at_ms = execution.expiry_from(execution.context.time_ms);
    let has_expired = expires_at_ms.is_some_and(|end_ms| end_ms <= execution.now_ms);
    if has_expired && planted(Bug::ExpiredPutDropped) {
        return Ok(Done::default());
    }
    let existed = row.is_some();
    let write = Replacement {
        field: None,
        base: execution.operation.base.clone(),
        current: row.map(|row| row.value).filter(|_| !is_collection),
        // A put that has already expired would have replaced the old value and then vanished.
        late: late.filter(|_| !has_expired),
    };
    let Resolution { change, is_conflict } = resolve(rows, execution, write)?;
    if let Some(value) = change {
        rows.replaced.insert(execution.key.clone());
        rows.set(execution.key.clone(), value.map(|value| Row::new(value, RowKind::Value, expires_at_ms)));
    }
    Ok(Done { conflicts: is_conflict.into(), ..Done::with(existed.into()) })
}

/// Parses a counter. An absent counter is 0.
pub fn count(value: Option<&Bytes>) -> Result<i64, Refusal> {
    let Some(value) = value else { return Ok(0) };
    let number = std::str::from_utf8(value).ok().and_then(|text| text.parse().ok());
    number.ok_or_else(|| Refusal::new(DeadLetterReason::DeadNotANumber, "the stored value is not a number"))
}

pub fn overflow() -> Refusal {
    Refusal::new(DeadLetterReason::DeadOverflow, "the sum does not fit in 64 bits")
}

pub fn increment(rows: &mut Rows, execution: &Execution<'_>, by: i64) -> Result<Done, Stop> {
    change_counter(rows, execution, |count| count.checked_add(by).ok_or_else(overflow))
}

pub fn reset(rows: &mut Rows, execution: &Execution<'_>) -> Result<Done, Stop> {
    if rows.get(execution.key)?.is_none() {
        return Ok(Done::default());
    }
    change_counter(rows, execution, |current| match &execution.operation.base {
        _ if execution.context.is_ordinary() => Ok(0),
        Some(observed) => current.checked_sub(count(Some(observed))?).ok_or_else(overflow),
        None => {
            Err(Refusal::new(DeadLetterReason::DeadInvalid, "the accepting node could not read the counter"))
        }
    })
}

fn change_counter(
    rows: &mut Rows,
    execution: &Execution<'_>,
    change: impl FnOnce(i64) -> Result<i64, Refusal>,
) -> Result<Done, Stop> {
    let row = rows.get(execution.key)?;
    if row.as_ref().is_some_and(|row| row.kind != RowKind::Value) {
        return Err(Refusal::new(
            DeadLetterReason::DeadWrongType,
            "the key holds a collection, not a counter",
        )
        .into());
    }
    let sum = change(count(row.as_ref().map(|row| &row.value))?)?;
    let expires_at_ms = row.map_or_else(|| execution.expiry_from(execution.now_ms), |row| row.expires_at_ms);
    rows.set(execution.key.clone(), Some(Row::new(sum.to_string().into(), RowKind::Value, expires_at_ms)));
    execution.record(rows, None, VersionKind::VersionUpdate)?;
    Ok(Done::with(sum))
}

pub fn expire(rows: &mut Rows, execution: &Execution<'_>) -> Result<Done, Stop> {
    let Some(row) = rows.get(execution.key)? else { return Ok(Done::default()) };
    let mut expires_at_ms = execution.expiry_from(execution.context.time_ms);
    if execution.vector(rows, None)?.has_unobserved_expiry(&execution.context) {
        expires_at_ms = expires_at_ms.zip(row.key_expiry_ms()).map(|(own, other)| own.max(other));
    }
    let is_live = expires_at_ms.is_none_or(|end_ms| end_ms > execution.now_ms);
    rows.set(execution.key.clone(), is_live.then(|| row.with_key_expiry(expires_at_ms)));
    execution.record(rows, None, VersionKind::VersionExpiry)?;
    Ok(Done::with(1))
}
