//! Connects the pure rules to a transaction: reads the rows that they need, and writes the rows that they changed.

use nodenomad_client::{Cause, Error, FoundRow, Txn};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_net::exec::Exec;
use nodenomad_net::wire::{AcceptResult, AcceptState, Failure, FailureCode};

use crate::merge;
use crate::rows::{Need, Row, Rows};
use crate::rules::Outcome;

/// Runs `work` until it has all that it needs, and adds its writes to the transaction.
pub async fn evaluate<T>(
    txn: &Txn,
    exec: Exec,
    rows: &mut Rows,
    mut work: impl FnMut(&mut Rows) -> Result<T, Need>,
) -> Result<T, Error> {
    let result = loop {
        rows.discard_writes();
        match work(rows) {
            Ok(result) => break result,
            Err(Need::Rows(keys)) => {
                let found = txn.get_many(&keys).await?;
                rows.loaded.extend(found.into_iter().map(|(key, found)| (key, found.map(row_of))));
            }
            Err(Need::Merge(call)) => {
                let run = move || {
                    let merged = merge::run(&call);
                    (*call, merged)
                };
                let (call, merged) = exec.blocking(run).await;
                rows.merged.insert(call, merged);
            }
        }
    };
    txn.declare_growth(rows.written.keys().map(|key| (key, rows.grown.contains(key))))?;
    for (key, row) in std::mem::take(&mut rows.written) {
        match row {
            None => txn.remove(key)?,
            Some(Row { value, kind, expires_at_ms: None, .. }) if rows.stays_permanent(&key) => {
                txn.update_permanent(key, value, kind)?;
            }
            Some(Row { value, kind, expires_at_ms: None, .. }) => txn.write(key, value, kind, None)?,
            Some(Row { value, kind, expires_at_ms: Some(end_ms), .. }) => {
                txn.write_until(key, value, kind, end_ms).await?;
            }
        }
    }
    Ok(result)
}

fn row_of(FoundRow { value, kind }: FoundRow) -> Row {
    Row { value: value.value, kind, stamp: value.stamp, expires_at_ms: value.expires_at_ms }
}

/// The response for an operation whose transaction has committed.
pub fn result_of(outcome: Outcome, stamp: Timestamp) -> AcceptResult {
    match outcome {
        Ok(done) => AcceptResult {
            state: AcceptState::AcceptCommitted.into(),
            stamp: stamp.0,
            number: done.number,
            stream_id: done.stream_id,
            ..AcceptResult::default()
        },
        Err(refusal) => AcceptResult {
            state: AcceptState::AcceptRefused.into(),
            reason: refusal.reason.into(),
            message: refusal.message,
            ..AcceptResult::default()
        },
    }
}

pub fn failure(code: FailureCode, message: impl ToString) -> Failure {
    Failure { code: code.into(), message: message.to_string(), ..Failure::default() }
}

/// Passes the error of a transaction on to the client on whose behalf it ran.
pub fn failure_of(error: Error) -> Failure {
    let code = match &error {
        Error::Unknown(_) => FailureCode::FailureUnknown,
        Error::Conflict(_) => FailureCode::FailureConflict,
        Error::Forbidden(_) => FailureCode::FailureForbidden,
        Error::Invalid(_) => FailureCode::FailureInvalid,
        Error::Full(_) => FailureCode::FailureFull,
        Error::Damaged(_) | Error::Internal(_) => FailureCode::FailureInternal,
        Error::Unreachable(_) | Error::TimedOut(_) | Error::NotFound(_) | Error::TooOld(_) => {
            FailureCode::FailureTimeout
        }
    };
    match error {
        // The message of a refusal is passed on unchanged, so that it keeps its reason.
        Error::Invalid(Cause::Failure { message, .. }) | Error::Full(Cause::Failure { message, .. }) => {
            failure(code, message)
        }
        _ => failure(code, error.cause()),
    }
}
