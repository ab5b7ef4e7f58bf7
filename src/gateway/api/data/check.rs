//! The dry run of a put.
//!
//! The put is sent with a condition that no version satisfies. So the node that would apply it checks the permission,
//! the size, the class, the schema and the guards, and the shard then reports the current row instead of writing.

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_client::Error;
use nodenomad_client::schema::{Schema, Violation};
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::reason::{self, NOT_UNIQUE};

use super::write::{self, CANNOT_WRITE, Written};
use super::{convert, read};
use crate::call::Call;
use crate::etag::NO_VERSION;
use crate::problem::{OrProblem, Problem};
use crate::proto::{self, condition::Test, operation::Kind};

/// Fails as the put would. Unless `tests` is empty, one of them must hold; otherwise the result is the failed condition.
pub async fn put(
    call: &Call,
    key: Bytes,
    put: proto::PutOperation,
    tests: &[Test],
    expires_at_ms: Option<u64>,
) -> Result<Option<Written>, Problem> {
    // Such a class refuses every condition.
    if tests.is_empty() && call.client().has_available_writes(&key) {
        return write::authorize(call, &convert::key(&key)?).map(|()| None);
    }
    let value = put.value.clone();
    let operation = proto::Operation { key: key.clone(), kind: Some(Kind::Put(put)) };
    let never = Some(proto::Condition { test: Some(Test::Ts(NO_VERSION)) });
    let current = write::write_expiring(call, operation, never, None, expires_at_ms).await?.current();
    let holds = |test: &Test| match test {
        Test::Exists(exists) => *exists == current.is_some(),
        Test::Ts(ts) => current.as_ref().is_some_and(|row| row.ts == *ts),
        Test::Value(value) => current.as_ref().is_some_and(|row| row.value == *value),
    };
    if !tests.is_empty() && !tests.iter().any(holds) {
        return Ok(Some(Written::ConditionFailed(current)));
    }
    unique_values(call, &key, &value).await.map(|()| None)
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
