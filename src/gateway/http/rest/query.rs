//! `/v1/query`: SQL queries, as one JSON object or as a stream of JSON lines.

use std::convert::Infallible;
use std::num::NonZeroU64;

use axum::body::Body;
use axum::http::HeaderMap;
use axum::http::header::CONTENT_TYPE;
use axum::response::{IntoResponse, Response};
use futures_util::stream::{self, StreamExt};
use nodenomad_api::data::query::{QueryRun, Warning, parameters};
use nodenomad_api::json::integer;
use nodenomad_api::{Call, Code, Json, Problem, Ts};
use nodenomad_model::clock::time::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::json;
use serde_json::value::RawValue;
use utoipa::ToSchema;

use super::headers;

/// The maximum size of the rows of a response that is not streamed.
pub const QUERY_RESULT_MAX_BYTES: usize = 16 << 20;
/// The memory that a row takes in addition to its text.
const ROW_OVERHEAD_BYTES: usize = 24;
const JSON_LINES: &str = "application/x-ndjson";

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"query": "SELECT key FROM '/user/' WHERE age > $age LIMIT 20", "parameters": {"age": 25}}))]
pub struct QueryRequest {
    /// One SELECT statement, optionally after EXPLAIN.
    query: String,
    /// The value of each `$name` in the statement.
    #[schema(value_type = Option<Object>)]
    parameters: Option<Box<RawValue>>,
    /// Reads the state at this timestamp. The default is a fresh snapshot.
    at: Option<Ts>,
    /// The query fails if the shards read more rows.
    #[serde(default, deserialize_with = "integer")]
    #[schema(value_type = Option<u64>, minimum = 1)]
    max_rows_read: Option<NonZeroU64>,
    /// The query fails with the code `invalid` if it has a warning.
    strict: Option<bool>,
}

/// A probable mistake in a query.
#[derive(Serialize, ToSchema)]
pub struct QueryWarning {
    /// `unknown_field`, `type_mismatch`, `never_true` or `empty_prefix`. Later releases can add kinds.
    kind: String,
    /// What was found. The wording can change between releases.
    message: String,
    /// What to write instead, such as the nearest name.
    hint: Option<String>,
}

impl From<&Warning> for QueryWarning {
    fn from(warning: &Warning) -> QueryWarning {
        QueryWarning {
            kind: warning.kind.name().to_owned(),
            message: warning.message.clone(),
            hint: warning.hint.clone(),
        }
    }
}

#[derive(Serialize, ToSchema)]
struct QueryResult {
    /// The names of the columns.
    columns: Vec<String>,
    /// Each row has one JSON value for each column.
    #[schema(value_type = Vec<Vec<serde_json::Value>>)]
    rows: Vec<Box<RawValue>>,
    /// The number of rows that the shards read.
    read_rows: u64,
    /// The size of their keys and values, in bytes.
    read_bytes: u64,
    /// The number of shards that were read.
    shards: u64,
    /// The number of rows whose fields were null because their value is not JSON.
    not_json: u64,
    /// Probable mistakes, such as a field that no row has. They do not change the rows.
    warnings: Vec<QueryWarning>,
    /// The timestamp of the snapshot.
    at: Ts,
}

/// Run a SQL query
///
/// Runs one statement of the SELECT subset on one snapshot, and returns up to 16 MiB of rows. With
/// `Accept: application/x-ndjson`, streams any number of rows: first `{"columns":[...]}`, then one array for each row,
/// and then `{"end":true,"rows":N,...}` or an error object. A stream without the `end` line is incomplete.
#[utoipa::path(
    post, path = "/v1/query", tag = "Keys", operation_id = "query",
    request_body = QueryRequest,
    responses((status = 200, description = "The rows.", content((QueryResult = "application/json"), (String = "application/x-ndjson")))),
)]
pub async fn query(
    call: Call,
    headers: HeaderMap,
    Json(request): Json<QueryRequest>,
) -> Result<Response, Problem> {
    let (request_id, parameters) =
        (call.request_id().to_owned(), parameters(request.parameters.as_deref().map(RawValue::get))?);
    let at = request.at.filter(|at| at.0 != 0).map(|at| Timestamp(at.0));
    let run =
        QueryRun::start(call, &request.query, parameters, at, request.max_rows_read.map(NonZeroU64::get));
    let run = run.await?.strict(request.strict.unwrap_or_default());
    match headers::accepts(&headers, JSON_LINES) {
        true => lines(run, request_id).await,
        false => Ok(Json(collect(run).await?).into_response()),
    }
}

async fn collect(mut run: QueryRun) -> Result<QueryResult, Problem> {
    let (mut rows, mut bytes) = (Vec::new(), 0);
    while let Some(batch) = run.next_batch(bytes + rows.len() * ROW_OVERHEAD_BYTES).await? {
        bytes += batch.iter().map(String::len).sum::<usize>();
        if bytes > QUERY_RESULT_MAX_BYTES {
            return Err(Problem::new(
                Code::TooLarge,
                format!("the result exceeds {QUERY_RESULT_MAX_BYTES} bytes"),
            )
            .hint("add a LIMIT, or stream the rows with `Accept: application/x-ndjson`"));
        }
        rows.extend(batch.into_iter().map(|row| RawValue::from_string(row).expect("a row is valid JSON")));
    }
    Ok(result(&run, rows))
}

fn result(run: &QueryRun, rows: Vec<Box<RawValue>>) -> QueryResult {
    let stats = run.stats();
    QueryResult {
        columns: run.columns().to_vec(),
        rows,
        read_rows: stats.read_rows,
        read_bytes: stats.read_bytes,
        shards: stats.shards,
        not_json: stats.not_json,
        warnings: run.warnings().iter().map(QueryWarning::from).collect(),
        at: Ts(stats.at.unwrap_or_default().0),
    }
}

async fn lines(mut run: QueryRun, request_id: String) -> Result<Response, Problem> {
    let text = |rows: Vec<String>| rows.into_iter().map(|row| row + "\n").collect::<String>();
    // The first page is read now, so that a missing permission still becomes the response's status.
    let first_rows = run.next_batch(0).await?.unwrap_or_default();
    let first = format!("{}\n{}", json!({ "columns": run.columns() }), text(first_rows));
    let rest = stream::unfold(Some((run, request_id)), move |state| async move {
        let (mut run, request_id) = state?;
        let last = loop {
            match run.next_batch(0).await {
                Ok(Some(rows)) if rows.is_empty() => {}
                Ok(Some(rows)) => return Some((text(rows), Some((run, request_id)))),
                Err(problem) => break problem.to_json(&request_id),
                Ok(None) => {
                    let mut end = json!(result(&run, Vec::new()));
                    (end["end"], end["rows"]) = (true.into(), run.stats().rows.into());
                    break end;
                }
            }
        };
        Some((format!("{last}\n"), None))
    });
    let chunks = stream::iter([first]).chain(rest).map(Ok::<_, Infallible>);
    Ok(([(CONTENT_TYPE, JSON_LINES)], Body::from_stream(chunks)).into_response())
}
