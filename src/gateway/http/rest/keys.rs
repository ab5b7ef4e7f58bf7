//! The routes under `/v1/kv/` that read, count or delete several keys, or change the TTL of one.

use std::num::NonZeroU64;

use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use super::kv::AcceptedResult;
use super::row::{Row, key_range};
use nodenomad_api::data::{read, write};
use nodenomad_api::extract::NoParameters;
use nodenomad_api::json::{Base64, Text, integer, memory_for, required};
use nodenomad_api::proto::{self, expire_request::Change};
use nodenomad_api::{Call, Json, Problem, Query, Ts};
use nodenomad_operator::DryRun;

/// The keys to read. Either `keys` or `keys_b64` is required.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"keys": ["/greeting", "/visits"]}))]
struct KeySelection {
    /// At most 1,024 keys.
    keys: Option<Vec<Text>>,
    /// The keys, in base64.
    keys_b64: Option<Vec<Base64>>,
    /// Reads the state at this timestamp. The default is a fresh snapshot.
    at: Option<Ts>,
    /// With `false`, the read does not extend the life of a key whose class has `renew=yes`, such as a session.
    renew: Option<bool>,
}

#[derive(Serialize, ToSchema)]
struct SelectedRows {
    /// For each key, in order: its row, or null if the key does not exist.
    rows: Vec<Option<Row>>,
    /// The timestamp of the snapshot. It is absent if no key is on disk.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    at: Option<Ts>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct CountParameters {
    /// Selects the keys that start with this prefix. Without a prefix or bounds, all keys are selected.
    #[param(example = "/")]
    prefix: Option<Text>,
    /// The prefix, in base64.
    prefix_b64: Option<Base64>,
    /// The first key, inclusive.
    start: Option<Text>,
    /// The first key, in base64.
    start_b64: Option<Base64>,
    /// The end, exclusive.
    end: Option<Text>,
    /// The end, in base64.
    end_b64: Option<Base64>,
}

#[derive(Serialize, ToSchema)]
struct KeyCount {
    count: u64,
}

/// Either `key` or `key_b64` is required, and either `ttl_ms` or `persist`.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"key": "/visits", "ttl_ms": 60000}))]
struct TtlChange {
    key: Option<Text>,
    key_b64: Option<Base64>,
    /// The key expires this many milliseconds from now.
    #[serde(default, deserialize_with = "integer")]
    #[schema(value_type = Option<u64>, minimum = 1)]
    ttl_ms: Option<NonZeroU64>,
    /// With `true`, the key no longer expires, even if its data class has a TTL.
    persist: Option<bool>,
}

#[derive(Serialize, ToSchema)]
struct TtlChangeResult {
    /// Whether the key exists. A missing key is not created.
    existed: bool,
}

/// Either `prefix` or `prefix_b64` is required, and it must not be empty.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"prefix": "/drafts/"}))]
struct PrefixDeletion {
    prefix: Option<Text>,
    prefix_b64: Option<Base64>,
    /// Counts the keys, and deletes nothing. The response then also has `summary` and `warnings`, and `deleted` is 0 if
    /// the caller is not allowed to read the keys.
    dry_run: Option<bool>,
}

#[derive(Serialize, ToSchema)]
struct PrefixDeletionResult {
    /// The number of deleted keys.
    deleted: u64,
    /// The job that has deleted the keys on disk, which `/v1/jobs` can undo. Null if there was none.
    #[schema(required)]
    job: Option<u64>,
    /// The prefixes of the graphs and views whose rows were left as they are, escaped.
    skipped: Vec<String>,
}

pub fn router() -> OpenApiRouter {
    OpenApiRouter::new()
        .routes(routes!(get_many))
        .routes(routes!(count))
        .routes(routes!(expire))
        .routes(routes!(delete_prefix))
}

/// Read several keys
///
/// Reads the keys on disk from one snapshot, and each key of the memory tier on its own. The values can have 16 MiB in
/// total. The row of a collection has `collection` instead of a value.
#[utoipa::path(
    post, path = "/v1/kv/get", tag = "Keys", operation_id = "get_keys",
    request_body = KeySelection,
    responses((status = 200, description = "The rows.", body = SelectedRows)),
)]
async fn get_many(
    call: Call,
    _: Query<NoParameters>,
    Json(selection): Json<KeySelection>,
) -> Result<Json<SelectedRows>, Problem> {
    let keys: Vec<Bytes> = match (selection.keys, selection.keys_b64) {
        (Some(keys), None) => {
            keys.into_iter().map(|key| required("key", Some(key), None)).collect::<Result<_, _>>()?
        }
        (None, Some(keys)) => keys.into_iter().map(|key| key.0).collect(),
        _ => return Err(Problem::invalid("exactly one of `keys` and `keys_b64` is required")),
    };
    let at = selection.at.map_or(0, |at| at.0);
    let request = proto::GetManyRequest { keys, at, skip_renewal: selection.renew == Some(false) };
    let response = read::get_many(&call, request, memory_for).await?;
    let rows = response.results.into_iter().map(|result| result.row.map(Row::from)).collect();
    Ok(Json(SelectedRows { rows, at: (response.at != 0).then_some(Ts(response.at)) }))
}

/// Count keys
///
/// Scans the keys without their values. Unlike `/v1/range`, the count includes collections and all keys of the memory
/// tier. It is that of one snapshot, unless the range has a memory prefix or the snapshot expires during the scan.
#[utoipa::path(
    get, path = "/v1/kv/count", tag = "Keys", operation_id = "count_keys",
    params(CountParameters),
    responses((status = 200, description = "The number of keys.", body = KeyCount)),
)]
async fn count(call: Call, Query(query): Query<CountParameters>) -> Result<Json<KeyCount>, Problem> {
    let range = key_range([
        (query.prefix, query.prefix_b64),
        (query.start, query.start_b64),
        (query.end, query.end_b64),
    ])?;
    Ok(Json(KeyCount { count: read::count(&call, Some(&range)).await? }))
}

/// Change or remove the TTL of a key
///
/// Rewrites the value or collection, so its timestamp changes. It never undoes a concurrent write, and needs only
/// permission to write the key.
#[utoipa::path(
    post, path = "/v1/kv/expire", tag = "Keys", operation_id = "expire_key",
    request_body = TtlChange,
    responses(
        (status = 200, description = "The key has the new TTL, or does not exist.", body = TtlChangeResult),
        (status = 202, description = "The write is accepted, but not committed yet.", body = AcceptedResult),
    ),
)]
async fn expire(
    call: Call,
    _: Query<NoParameters>,
    Json(body): Json<TtlChange>,
) -> Result<Response, Problem> {
    let change = match (body.ttl_ms, body.persist) {
        (Some(ttl_ms), None) => Some(Change::TtlMs(ttl_ms.get())),
        (None, Some(persist)) => Some(Change::Persist(persist)),
        _ => None,
    };
    let request = proto::ExpireRequest { key: required("key", body.key, body.key_b64)?, change };
    let response = write::expire(&call, request).await?;
    Ok(match response.accepted_copies {
        0 => Json(TtlChangeResult { existed: response.existed }).into_response(),
        copies => AcceptedResult::response(copies),
    })
}

/// Delete all keys with a prefix
///
/// Responds when the keys are gone. The deletion is not atomic. It runs as a job, which continues if the request ends
/// early; the same request then waits for that job again. No undo brings back the keys of the memory tier. The rows of
/// graphs and views are skipped, and a prefix with `writes=available` is refused. Needs permission to write the whole
/// prefix.
#[utoipa::path(
    post, path = "/v1/kv/delete-prefix", tag = "Keys", operation_id = "delete_prefix",
    request_body = PrefixDeletion,
    responses((status = 200, description = "The keys are deleted.", body = PrefixDeletionResult)),
)]
async fn delete_prefix(
    call: Call,
    _: Query<NoParameters>,
    Json(body): Json<PrefixDeletion>,
) -> Result<Response, Problem> {
    let prefix = required("prefix", body.prefix, body.prefix_b64)?;
    if body.dry_run == Some(true) {
        let (dry_run, keys, skipped) = DryRun::of_deletion(&call, write::deleted_range(&prefix)?).await?;
        return Ok(dry_run.with(PrefixDeletionResult { deleted: keys.unwrap_or(0), job: None, skipped }));
    }
    let deletion = write::delete_prefix(&call, &prefix).await?;
    let skipped = deletion.skipped.iter().map(|prefix| prefix.escape_ascii().to_string()).collect();
    Ok(Json(PrefixDeletionResult { deleted: deletion.deleted, job: deletion.job, skipped }).into_response())
}
