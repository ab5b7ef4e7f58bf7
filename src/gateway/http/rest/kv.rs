//! `/v1/kv`: single keys.

use std::num::NonZeroU64;

use axum::extract::Request;
use axum::http::header::{ACCEPT_RANGES, CONTENT_DISPOSITION, CONTENT_RANGE, CONTENT_TYPE, ETAG, VARY};
use axum::http::{HeaderMap, StatusCode};
use axum::response::{IntoResponse, Response};
use nodenomad_api::data::write::Written;
use nodenomad_api::data::{check, read};
use nodenomad_api::etag::EntityTag;
use nodenomad_api::extract::{NoParameters, take_body};
use nodenomad_api::json::{Base64, Text, integer, memory_for, required};
use nodenomad_api::proto::{self, operation::Kind};
use nodenomad_api::{Call, Code, Json, Problem, Query, Ts};
use nodenomad_model::data::key::Key;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::conditional;
use super::headers::{self, ByteRange, IDEMPOTENCY_KEY, entity_tag};
use super::row::Row;

/// The maximum size of a body that holds a value or a batch.
pub const BODY_MAX_BYTES: usize = 17 << 20;

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct GetParameters {
    /// The key. Either `key` or `key_b64` is required.
    #[param(example = "/greeting")]
    key: Option<Text>,
    /// The key, in base64.
    key_b64: Option<Base64>,
    /// Reads the state at this timestamp.
    at: Option<Ts>,
    /// `stale` reads any replica, which may be out of date, and needs no quorum. The default is `linearizable`, unless
    /// the key's data class has `reads=stale`.
    #[param(inline)]
    consistency: Option<Consistency>,
    /// With `false`, the read does not extend the life of a key whose class has `renew=yes`, such as a session.
    renew: Option<bool>,
}

#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "snake_case")]
enum Consistency {
    Linearizable,
    Stale,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct PutParameters {
    /// The key. Either `key` or `key_b64` is required.
    #[param(example = "/greeting")]
    key: Option<Text>,
    /// The key, in base64.
    key_b64: Option<Base64>,
    /// The time to live, in milliseconds. Without it, the key has the TTL of its data class, or does not expire.
    #[param(value_type = Option<u64>, minimum = 1)]
    ttl_ms: Option<NonZeroU64>,
    /// The expiry time, in milliseconds since 1970, or 0 for none even if the key's class has a TTL. It cannot be combined
    /// with `ttl_ms` or `Idempotency-Key`.
    expires_at_ms: Option<u64>,
    /// Makes the checks of the write, including its condition and its schema, and changes nothing.
    dry_run: Option<bool>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct DeleteParameters {
    /// The key. Either `key` or `key_b64` is required.
    #[param(example = "/greeting")]
    key: Option<Text>,
    /// The key, in base64.
    key_b64: Option<Base64>,
}

/// An increment. Either `key` or `key_b64` is required.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"key": "/visits", "by": 1}))]
pub struct Increment {
    key: Option<Text>,
    key_b64: Option<Base64>,
    /// The amount to add, which may be negative. The default is 1.
    #[serde(default, deserialize_with = "integer")]
    by: Option<i64>,
    /// The lowest sum that is allowed. A lower one changes nothing, and fails with the code `bound_exceeded`.
    #[serde(default, deserialize_with = "integer")]
    min: Option<i64>,
    /// The highest sum that is allowed.
    #[serde(default, deserialize_with = "integer")]
    max: Option<i64>,
    /// The time to live of a counter that this request creates, in milliseconds. An existing counter keeps its expiry
    /// time.
    #[serde(default, deserialize_with = "integer")]
    #[schema(value_type = Option<u64>, minimum = 1)]
    ttl_ms: Option<NonZeroU64>,
}

/// The stored bytes.
#[derive(ToSchema)]
#[schema(value_type = String, format = Binary)]
pub(super) struct RawValue(#[allow(dead_code, reason = "the type exists only for the description")] Vec<u8>);

#[derive(Serialize, ToSchema)]
struct PutResult {
    /// The timestamp of the write.
    ts: Ts,
}

#[derive(Serialize, ToSchema)]
pub struct DeleteResult {
    existed: bool,
    /// The timestamp of the write.
    ts: Ts,
}

#[derive(Serialize, ToSchema)]
pub struct IncrementResult {
    /// The sum.
    value: i64,
    /// The sum as a string, for programs that round large numbers.
    value_text: String,
    /// The timestamp of the write.
    ts: Ts,
}

/// A write to a prefix with `writes=available` that is durable, but not committed yet. Do not repeat it.
#[derive(Serialize, ToSchema)]
pub struct AcceptedResult {
    /// Always `accepted`.
    pub state: &'static str,
    /// The number of nodes that store the write, 1 or 2.
    pub copies: u32,
}

/// Read a key
///
/// Returns the raw value, or the whole row with `Accept: application/json`. `ETag` names the version and its
/// representation. `Nomad-Ts` holds the timestamp of the value, and `Nomad-Expires-At-Ms` its expiry time. `Nomad-Class`
/// names the key's data class, if it has one. `HEAD` returns only the headers.
///
/// A stale read of a prefix with `writes=available` includes the node's undelivered writes, and `Nomad-Pending-Writes`
/// holds their number.
#[utoipa::path(
    get, path = "/v1/kv", tag = "Keys", operation_id = "get_key",
    params(
        GetParameters,
        ("If-Match" = Option<String>, Header, nullable = false, description = "Returns 412 unless the value has this ETag."),
        ("If-None-Match" = Option<String>, Header, nullable = false, description = "Returns 304 for this ETag."),
        ("Range" = Option<String>, Header, nullable = false, description = "One range of bytes, such as `bytes=0-99`."),
    ),
    responses(
        (status = 200, description = "The value.", content((RawValue = "application/octet-stream"), (Row = "application/json"))),
        (status = 206, description = "A part of the value.", body = RawValue, content_type = "application/octet-stream"),
        (status = 304, description = "The value has not changed."),
    ),
)]
pub async fn get(
    call: Call,
    Query(query): Query<GetParameters>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let (key, at) = (required("key", query.key, query.key_b64)?, query.at.map_or(0, |at| at.0));
    let as_json = headers::accepts(&headers, "application/json");
    let memory_for: read::MemoryFor = if as_json { memory_for } else { |value| 2 * value.len() };
    let class = Key::from_name(&key)
        .ok()
        .and_then(|key| call.client().classes().find(&key).map(|it| it.class.preset));
    let consistency = match query.consistency {
        None => proto::Consistency::Unspecified,
        Some(Consistency::Linearizable) => proto::Consistency::Linearizable,
        Some(Consistency::Stale) => proto::Consistency::Stale,
    };
    let skip_renewal = query.renew == Some(false);
    let request = proto::GetRequest { key, at, consistency: consistency.into(), skip_renewal };
    let (row, pending) = read::get_with_pending(&call, request, memory_for).await?;
    let row = row.ok_or_else(|| {
        Problem::new(Code::NotFound, "the key does not exist")
            .hint("GET /v1/range?keys_only=true lists the keys")
    })?;
    let (ts, expires_at_ms) = (row.ts, row.expires_at_ms);
    let version = (pending.unwrap_or(0) == 0).then_some(ts);
    if headers::expects_other_version(&headers, version) {
        return Err(Problem::new(Code::ConditionFailed, "the value is not the version that If-Match names")
            .hint("read the whole value again, without If-Match"));
    }
    let tag = EntityTag { is_json: as_json, ..EntityTag::plain(ts) };
    let unmodified = version.and_then(|_| headers::unmodified_tag(&headers, tag));
    let mut response = match (unmodified.is_some(), as_json) {
        (true, _) => StatusCode::NOT_MODIFIED.into_response(),
        (false, true) => Json(Row::from(row).with_class(class)).into_response(),
        (false, false) => raw_value(row, version, &headers),
    };
    let headers = response.headers_mut();
    headers.insert(ETAG, unmodified.unwrap_or(tag).to_header());
    headers.insert("nomad-ts", ts.into());
    headers.insert(VARY, axum::http::header::ACCEPT.into());
    if let Some(pending) = pending {
        headers.insert("nomad-pending-writes", pending.into());
    }
    if let Some(class) = class {
        headers.insert("nomad-class", axum::http::HeaderValue::from_static(class.name()));
    }
    if expires_at_ms != 0 {
        headers.insert("nomad-expires-at-ms", expires_at_ms.into());
    }
    Ok(response)
}

/// A value is untrusted, so a browser must download it instead of displaying it.
fn raw_value(row: proto::Row, version: Option<u64>, request: &HeaderMap) -> Response {
    let headers = [
        (CONTENT_TYPE, "application/octet-stream"),
        (CONTENT_DISPOSITION, "attachment"),
        (ACCEPT_RANGES, "bytes"),
    ];
    let length = row.value.len();
    match headers::byte_range(request, length, version) {
        ByteRange::All => (headers, row.value).into_response(),
        ByteRange::Part(part) => {
            let range = [(CONTENT_RANGE, format!("bytes {}-{}/{length}", part.start, part.end - 1))];
            (StatusCode::PARTIAL_CONTENT, headers, range, row.value.slice(part)).into_response()
        }
        ByteRange::Unsatisfiable => {
            let problem =
                Problem::new(Code::RangeNotSatisfiable, format!("the value has only {length} bytes"));
            ([(CONTENT_RANGE, format!("bytes */{length}"))], problem).into_response()
        }
    }
}

/// Write a key
///
/// The body is the value, whatever its content type. If a condition does not hold, the status is 412 and the error has
/// the `current` row.
#[utoipa::path(
    put, path = "/v1/kv", tag = "Keys", operation_id = "put_key",
    params(
        PutParameters,
        ("If-Match" = Option<String>, Header, nullable = false, pattern = r#"^(\*|(W/)?("[1-9][0-9]{0,18}"|[1-9][0-9]{0,18}))$"#, description = "Requires that the key has one of these ETags or timestamps, or with `*`, that it exists."),
        ("If-None-Match" = Option<String>, Header, nullable = false, pattern = r"^\*$", description = "`*` requires that the key does not exist."),
        ("Idempotency-Key" = Option<String>, Header, nullable = false, pattern = "^[!-~]{1,255}$", description = "Makes a retry safe for 24 hours: it gets the first response, and changes nothing."),
    ),
    request_body(content = RawValue, content_type = "application/octet-stream", example = "hello"),
    responses(
        (status = 200, description = "The value is stored.", body = PutResult),
        (status = 204, description = "The dry run has found no obstacle."),
        (status = 202, description = "The write is accepted, but not committed yet.", body = AcceptedResult),
    ),
)]
pub async fn put(
    call: Call,
    Query(query): Query<PutParameters>,
    mut request: Request,
) -> Result<Response, Problem> {
    let key = required("key", query.key, query.key_b64)?;
    let value = take_body(&mut request, BODY_MAX_BYTES).await?;
    let headers = request.into_parts().0.headers;
    if query.expires_at_ms.is_some() && (query.ttl_ms.is_some() || headers.contains_key(IDEMPOTENCY_KEY)) {
        return Err(Problem::invalid(
            "`expires_at_ms` cannot be combined with `ttl_ms` or `Idempotency-Key`",
        ));
    }
    let put = proto::PutOperation { value, ttl_ms: query.ttl_ms.map_or(0, NonZeroU64::get) };
    let operation = proto::Operation { key, kind: Some(Kind::Put(put)) };
    if query.dry_run == Some(true) {
        let tests = conditional::alternatives(&headers)?;
        return match Box::pin(check::dry_run(&call, operation, &tests, query.expires_at_ms)).await? {
            Some(failed) => Err(condition_failed(failed.current())),
            None => Ok(StatusCode::NO_CONTENT.into_response()),
        };
    }
    let respond = |ts, _| ([(ETAG, entity_tag(ts))], Json(PutResult { ts: Ts(ts) })).into_response();
    apply(&call, operation, query.expires_at_ms, &headers, respond).await
}

/// Delete a key
///
/// Succeeds for a key that does not exist, too.
#[utoipa::path(
    delete, path = "/v1/kv", tag = "Keys", operation_id = "delete_key",
    params(
        DeleteParameters,
        ("If-Match" = Option<String>, Header, nullable = false, pattern = r#"^(\*|(W/)?("[1-9][0-9]{0,18}"|[1-9][0-9]{0,18}))$"#, description = "Requires that the key has one of these ETags or timestamps, or with `*`, that it exists."),
        ("If-None-Match" = Option<String>, Header, nullable = false, pattern = r"^\*$", description = "`*` requires that the key does not exist."),
        ("Idempotency-Key" = Option<String>, Header, nullable = false, pattern = "^[!-~]{1,255}$", description = "Makes a retry safe for 24 hours: it gets the first response, and changes nothing."),
    ),
    responses(
        (status = 200, description = "The key no longer exists.", body = DeleteResult),
        (status = 202, description = "The write is accepted, but not committed yet.", body = AcceptedResult),
    ),
)]
pub async fn delete(
    call: Call,
    Query(query): Query<DeleteParameters>,
    headers: HeaderMap,
) -> Result<Response, Problem> {
    let (key, kind) = (required("key", query.key, query.key_b64)?, Kind::Delete(proto::DeleteOperation {}));
    let respond = |ts, result: proto::OperationResult| {
        Json(DeleteResult { existed: result.existed, ts: Ts(ts) }).into_response()
    };
    apply(&call, proto::Operation { key, kind: Some(kind) }, None, &headers, respond).await
}

/// Increment a key
///
/// Adds to the decimal integer that the key holds. A missing key counts as 0.
#[utoipa::path(
    post, path = "/v1/kv/incr", tag = "Keys", operation_id = "increment_key",
    params(
        ("If-Match" = Option<String>, Header, nullable = false, pattern = r#"^(\*|(W/)?("[1-9][0-9]{0,18}"|[1-9][0-9]{0,18}))$"#, description = "Requires that the key has one of these ETags or timestamps, or with `*`, that it exists."),
        ("If-None-Match" = Option<String>, Header, nullable = false, pattern = r"^\*$", description = "`*` requires that the key does not exist."),
        ("Idempotency-Key" = Option<String>, Header, nullable = false, pattern = "^[!-~]{1,255}$", description = "Makes a retry safe for 24 hours: it gets the first response, and changes nothing."),
    ),
    request_body = Increment,
    responses(
        (status = 200, description = "The sum is stored.", body = IncrementResult),
        (status = 202, description = "The write is accepted, but not committed yet.", body = AcceptedResult),
    ),
)]
pub async fn incr(
    call: Call,
    _: Query<NoParameters>,
    headers: HeaderMap,
    Json(increment): Json<Increment>,
) -> Result<Response, Problem> {
    let respond = |ts, proto::OperationResult { value, .. }| {
        Json(IncrementResult { value, value_text: value.to_string(), ts: Ts(ts) }).into_response()
    };
    apply(&call, increment.into_operation()?, None, &headers, respond).await
}

impl AcceptedResult {
    pub fn response(copies: u32) -> Response {
        (StatusCode::ACCEPTED, Json(AcceptedResult { state: "accepted", copies })).into_response()
    }
}

impl Increment {
    pub fn into_operation(self) -> Result<proto::Operation, Problem> {
        let ttl_ms = self.ttl_ms.map_or(0, NonZeroU64::get);
        let kind = Some(match (self.by.unwrap_or(1), self.min, self.max) {
            (by, None, None) => Kind::Incr(proto::IncrOperation { by, ttl_ms }),
            (by, min, max) => Kind::Add(proto::AddOperation { by, ttl_ms, min, max }),
        });
        Ok(proto::Operation { key: required("key", self.key, self.key_b64)?, kind })
    }
}

fn condition_failed(current: Option<proto::Row>) -> Problem {
    Problem::new(Code::ConditionFailed, "the condition does not hold").with("current", current.map(Row::from))
}

/// Applies an operation under the condition and the idempotency key in `headers`. `respond` gets the timestamp and
/// the result of a committed write.
async fn apply(
    call: &Call,
    operation: proto::Operation,
    expires_at_ms: Option<u64>,
    headers: &HeaderMap,
    respond: impl FnOnce(u64, proto::OperationResult) -> Response,
) -> Result<Response, Problem> {
    match conditional::apply(call, operation, expires_at_ms, headers).await? {
        Written::Applied { ts, result } => Ok(respond(ts, result)),
        Written::Accepted { copies } => Ok(AcceptedResult::response(copies)),
        Written::ConditionFailed(current) => Err(condition_failed(current)),
        Written::ConditionFailedEarlier => {
            Err(Problem::new(Code::ConditionFailed, "the condition did not hold"))
        }
    }
}
