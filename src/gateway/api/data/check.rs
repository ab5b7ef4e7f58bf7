//! The dry run of a put or a delete.
//!
//! The write is sent with a condition that no version satisfies. So the node that would apply it checks the permission,
//! the size, the class, the schema and the guards, and the shard then reports the current row instead of writing. Where
//! no condition is allowed, the gateway's own node makes those checks.

use futures_util::TryStreamExt;
use nodenomad_client::schema::{Schema, Violation};
use nodenomad_client::{Cause, Error};
use nodenomad_gateway::RequiredPermission;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::reason::{self, NOT_UNIQUE};
use nodenomad_model::shard::evaluate::DRY_RUN_STAMP;
use nodenomad_model::wire;
use nodenomad_net::wire::FailureCode;

use super::write::{self, CANNOT_WRITE, Written};
use super::{convert, read};
use crate::call::Call;
use crate::etag::NO_VERSION;
use crate::problem::{OrProblem, Problem};
use crate::proto::{self, condition::Test, operation::Kind};

/// Fails as the write would. Unless `tests` is empty, one of them must hold; otherwise the result is the failed condition.
pub async fn dry_run(
    call: &Call,
    operation: proto::Operation,
    tests: &[Test],
    expires_at_ms: Option<u64>,
) -> Result<Option<Written>, Problem> {
    let key = convert::key(&operation.key)?;
    let can_read = call.caller().is_allowed(RequiredPermission::Key(Verb::Read, key.as_bytes()));
    if tests.is_empty() && (!can_read || call.client().has_available_writes(&operation.key)) {
        write::authorize(call, &key)?;
        let operation = write::to_wire(call, &operation, expires_at_ms)?;
        return ahead(call, operation).await.or_problem(CANNOT_WRITE).map(|()| None);
    }
    let attempt = |ts| {
        let never = Some(proto::Condition { test: Some(Test::Ts(ts)) });
        write::write_expiring(call, operation.clone(), never, None, expires_at_ms)
    };
    // A full class on disk lets a put replace a known version. The memory tier checks its space after the condition.
    let in_memory = call.client().is_in_memory(&key);
    let needs_space = !in_memory && !matches!(tests.first(), Some(Test::Ts(_)));
    let current = attempt(if needs_space { DRY_RUN_STAMP } else { NO_VERSION }).await?.current();
    let holds = |test: &Test| match test {
        Test::Exists(exists) => *exists == current.is_some(),
        Test::Ts(ts) => current.as_ref().is_some_and(|row| row.ts == *ts),
        Test::Value(value) => current.as_ref().is_some_and(|row| row.value == *value),
    };
    if !tests.is_empty() && !tests.iter().any(holds) {
        return Ok(Some(Written::ConditionFailed(current)));
    }
    match &operation.kind {
        Some(Kind::Put(_)) if in_memory => attempt(DRY_RUN_STAMP).await.map(|_| None),
        Some(Kind::Put(put)) => unique_values(call, &operation.key, &put.value).await.map(|()| None),
        _ => Ok(None),
    }
}

/// Returns the refusal that the gateway's own node predicts. The caller checks the permission first.
pub(super) async fn ahead(call: &Call, operation: wire::Operation) -> Result<(), Error> {
    let Err(refusal) = call.caller().check_ahead(operation).await else { return Ok(()) };
    let code = refusal.code();
    let cause = Cause::Failure { node: call.host().node(), code, message: refusal.message };
    Err(match code {
        FailureCode::FailureFull => Error::Full(cause),
        FailureCode::FailureInvalid | FailureCode::FailureTooLarge => Error::Invalid(cause),
        _ => Error::TimedOut(cause),
    })
}

/// A write checks the unique indexes only after its condition, so the dry run reads them.
async fn unique_values(call: &Call, key: &[u8], value: &[u8]) -> Result<(), Problem> {
    let client = call.client();
    let Ok(document) = Schema::parse_document(value) else { return Ok(()) };
    let Some(stored) = client.schema_of(key).await.or_problem(CANNOT_WRITE)? else { return Ok(()) };
    for (index, entry) in stored.entries(key, &document) {
        if !index.unique {
            continue;
        }
        let at = read::snapshot(call, &[]).await?;
        let holder = match client.index_keys(KeyRange::of(&entry), at).try_next().await {
            // A user who cannot read the whole prefix learns of a duplicate only from the write.
            Err(Error::Forbidden(_)) => None,
            holder => holder.or_problem(CANNOT_WRITE)?,
        };
        if holder.is_some_and(|holder| holder[..] != *key) {
            let field = Violation::new(NOT_UNIQUE).inside(&index.field).path;
            let message = reason::violation(&stored.record.name, key, &field, NOT_UNIQUE);
            return Err(Problem::from_error(CANNOT_WRITE, &client.refusal(message)));
        }
    }
    Ok(())
}
