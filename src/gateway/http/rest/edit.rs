//! `/v1/kv/edit`: a change of one key that replaces only the version which a person has seen, and returns its undo.
//!
//! The gateway reads the key, and writes under the condition that it still has that version. The undo carries the old
//! value, because the memory tier has no history.

use std::num::NonZeroU64;
use std::time::Duration;

use axum::extract::Request;
use axum::response::{IntoResponse, Response};
use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use nodenomad_api::data::write::{self, Written};
use nodenomad_api::data::{check, convert};
use nodenomad_api::extract::take_body;
use nodenomad_api::json::{Base64, Text, required};
use nodenomad_api::proto::{self, condition::Test, operation::Kind};
use nodenomad_api::{Call, Code, Json, Problem, Query, UndoRequest, Undoable};
use nodenomad_client::FoundRow;
use nodenomad_model::data::row::RowKind;
use serde::Deserialize;
use utoipa::IntoParams;

use super::browse;
use super::collections::Continuation;
use super::kv::{AcceptedResult, BODY_MAX_BYTES, RawValue};

/// How long an available write waits for the current version.
const READ_TIMEOUT: Duration = Duration::from_secs(2);
const ABSENT: &str = "none";

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct EditParameters {
    /// The key. Either `key` or `key_b64` is required.
    #[param(example = "/greeting")]
    key: Option<Text>,
    /// The key, in base64.
    key_b64: Option<Base64>,
    /// What the key must hold: the timestamp of its version, the BLAKE3 hash of its value in hexadecimal, or `none`.
    #[param(example = "none")]
    expected: String,
    /// Deletes the key. The body must be empty.
    #[serde(default)]
    delete: bool,
    /// The time to live, in milliseconds. Without it, the key has the TTL of its data class, or does not expire.
    #[param(value_type = Option<u64>, minimum = 1)]
    ttl_ms: Option<NonZeroU64>,
    /// The expiry time, in milliseconds since 1970, or 0 for none. It cannot be combined with `ttl_ms`.
    expires_at_ms: Option<u64>,
    /// Changes nothing. The `undo` then expects the new value, so it also reverts a write whose response is lost.
    #[serde(default)]
    dry_run: bool,
}

/// Edit a key, with an undo
///
/// The body is the new value. The status is 412 unless the key holds what `expected` names. With `writes=available`, that
/// check is not atomic, and is skipped without a quorum. A collection has no undo. Needs permission to read and write the
/// key.
#[utoipa::path(
    post, path = "/v1/kv/edit", tag = "Keys", operation_id = "edit_key", params(EditParameters),
    request_body(content = RawValue, content_type = "application/octet-stream", example = "hello"),
    responses(
        (status = 200, description = "The change is made, or its dry run has found no obstacle.", body = Undoable),
        (status = 202, description = "The write is accepted, but not committed yet.", body = AcceptedResult),
    ),
)]
pub async fn edit(
    call: Call,
    Query(query): Query<EditParameters>,
    mut request: Request,
) -> Result<Response, Problem> {
    let EditParameters { key, key_b64, expected, delete, ttl_ms, expires_at_ms, dry_run } = query;
    let name = required("key", key, key_b64)?;
    let value = take_body(&mut request, BODY_MAX_BYTES).await?;
    if u8::from(delete) + u8::from(ttl_ms.is_some()) + u8::from(expires_at_ms.is_some()) > 1 {
        return Err(Problem::invalid("only one of `delete`, `ttl_ms` and `expires_at_ms` is allowed"));
    }
    if delete && !value.is_empty() {
        return Err(Problem::invalid("a deletion has no body"));
    }
    let is_available = call.client().has_available_writes(&name);
    let before = Box::pin(read(&call, &name, is_available)).await?;
    if before.as_ref().is_some_and(|row| !holds(row.as_ref(), &expected)) {
        return Err(changed());
    }
    let test = before.as_ref().filter(|_| !is_available);
    let test = test.map(|row| row.as_ref().map_or(Test::Exists(false), |row| Test::Ts(row.value.stamp.0)));
    let kind = match delete {
        true => Kind::Delete(proto::DeleteOperation {}),
        false => {
            Kind::Put(proto::PutOperation { value: value.clone(), ttl_ms: ttl_ms.map_or(0, NonZeroU64::get) })
        }
    };
    let operation = proto::Operation { key: name.clone(), kind: Some(kind) };
    let written = if dry_run {
        Box::pin(check::dry_run(&call, operation, test.as_slice(), expires_at_ms)).await?
    } else {
        let condition = test.map(|test| proto::Condition { test: Some(test) });
        Some(Box::pin(write::write_expiring(&call, operation, condition, None, expires_at_ms)).await?)
    };
    let after = match written {
        Some(Written::Accepted { copies }) => return Ok(AcceptedResult::response(copies)),
        Some(Written::ConditionFailed(_) | Written::ConditionFailedEarlier) => return Err(changed()),
        _ if delete => ABSENT.to_owned(),
        Some(Written::Applied { ts, .. }) => ts.to_string(),
        None => blake3::hash(&value).to_string(),
    };
    Ok(Json(Undoable { undo: before.and_then(|row| undo(&name, row, &after)) }).into_response())
}

/// Returns the key's row, or `None` if an available write must go ahead without knowing it.
async fn read(call: &Call, name: &[u8], is_available: bool) -> Result<Option<Option<FoundRow>>, Problem> {
    let key = convert::key(name)?;
    let peek = browse::peek(call, &key, Continuation { at: 0, cursor: 0 }, 1);
    let found = if is_available {
        match tokio::time::timeout(READ_TIMEOUT, peek).await {
            Ok(Err(problem)) if problem.code == Code::Unavailable => return Ok(None),
            Ok(found) => found,
            Err(_) => return Ok(None),
        }
    } else {
        peek.await
    };
    Ok(Some(found?.row.filter(|row| row.kind != RowKind::Page)))
}

fn holds(row: Option<&FoundRow>, expected: &str) -> bool {
    match (row, blake3::Hash::from_hex(expected)) {
        (None, _) => expected == ABSENT,
        (Some(row), Ok(hash)) => row.kind == RowKind::Value && blake3::hash(&row.value.value) == hash,
        (Some(row), Err(_)) => expected == row.value.stamp.0.to_string(),
    }
}

fn changed() -> Problem {
    Problem::new(Code::ConditionFailed, "the key does not hold the expected version; nothing was changed")
}

/// The edit that leads from the version `after` back to `before`. A permanent key stays so, whatever its class is.
fn undo(name: &[u8], before: Option<FoundRow>, after: &str) -> Option<UndoRequest> {
    let (change, body_b64) = match before {
        None => ("delete=true".to_owned(), None),
        Some(FoundRow { value, kind: RowKind::Value }) => {
            (format!("expires_at_ms={}", value.expires_at_ms.unwrap_or(0)), Some(Base64(value.value)))
        }
        Some(_) => return None,
    };
    let path =
        format!("/v1/kv/edit?key_b64={}&expected={after}&{change}", BASE64_URL_SAFE_NO_PAD.encode(name));
    Some(UndoRequest { body_b64, ..UndoRequest::post(path, None) })
}
