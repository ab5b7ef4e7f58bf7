//! `/v1/batch`: many independent writes, in the JSON lines of `nomad kv batch`.

use axum::extract::Request;
use serde::Serialize;
use tokio::time::Instant;
use utoipa::ToSchema;

use super::headers::{IDEMPOTENCY_KEY, refuse_condition};
use super::kv::BODY_MAX_BYTES;
use nodenomad_api::data::convert;
use nodenomad_api::extract::{NoParameters, read_body};
use nodenomad_api::{Call, Code, Json, OrProblem, Problem, Query};
use nodenomad_client::BatchOperation;
use nodenomad_gateway::RequiredPermission;
use nodenomad_model::access::Verb;
use nodenomad_model::key::VALUE_MAX_BYTES;
use nodenomad_model::text;
use nodenomad_view::batch::change::Change;
use nodenomad_view::batch::json;

/// How many lines are validated before other requests get their turn.
const LINES_PER_TURN: usize = 1024;

#[derive(Serialize, ToSchema)]
pub struct BatchResult {
    /// The number of puts and deletes, without rows that had already expired.
    operations: u64,
    duration_ms: u64,
}

/// Write many keys
///
/// The body has one JSON object per line, such as `{"key":"/a","value":"1","ttl":"30m"}` or `{"del":{"key":"/b"}}`. The
/// lines of `/v1/range` and of `nomad range -o jsonl` are accepted too. All lines are validated before any is written,
/// and an error names the `line`. The batch is not atomic, but writes to one key keep their order.
#[utoipa::path(
    post, path = "/v1/batch", tag = "Keys", operation_id = "write_batch",
    request_body(content = String, content_type = "application/x-ndjson", example = r#"{"key":"/a","value":"1"}"#),
    responses((status = 200, description = "All lines are written.", body = BatchResult)),
)]
pub async fn batch(
    call: Call,
    _: Query<NoParameters>,
    request: Request,
) -> Result<Json<BatchResult>, Problem> {
    refuse_condition(request.headers())?;
    if request.headers().contains_key(IDEMPOTENCY_KEY) {
        return Err(Problem::invalid("a batch cannot have an Idempotency-Key, because it is not atomic")
            .hint("repeat a failed batch without the header, or use /v1/txn"));
    }
    let (body, began) = (read_body(request, BODY_MAX_BYTES).await?, Instant::now());
    // The text may be decoded, and the batcher buffers a copy of the operations.
    call.reserve(3 * body.len()).await?;
    let body =
        text::decode(&body).map_err(|error| Problem::invalid("the body is not text").because(error))?;
    let lines = || text::lines(&body).zip(1..);
    for (line, number) in lines() {
        check_line(&call, line).map_err(|mut problem| {
            problem.error = format!("line {number}: {}", problem.error);
            problem.with("line", number)
        })?;
        if number % LINES_PER_TURN == 0 {
            tokio::task::yield_now().await;
        }
    }
    let mut batcher = call.client().batcher();
    for (line, _) in lines() {
        let change = json::parse(line.trim_ascii()).ok().flatten();
        let Some(operation) = change.and_then(|change| change.into_operation(call.host().now_ms())) else {
            continue;
        };
        if batcher.push(operation).await.is_err() {
            break; // `finish` returns the same error.
        }
    }
    let summary = batcher.finish().await.or_problem("cannot write the batch")?;
    Ok(Json(BatchResult { operations: summary.operations, duration_ms: began.elapsed().as_millis() as u64 }))
}

/// Checks everything that could otherwise stop the batch halfway because of this line.
fn check_line(call: &Call, line: &[u8]) -> Result<(), Problem> {
    if line.trim_ascii().is_empty() {
        return Ok(());
    }
    let change = json::parse(line.trim_ascii())
        .map_err(|invalid| Problem::invalid("invalid operation").because(invalid).hint(json::HINT))?;
    let (key, value_bytes) = match &change {
        None => return Ok(()),
        Some(Change { operation: BatchOperation::Put { key, value, .. }, .. }) => (key, value.len()),
        Some(Change { operation: BatchOperation::Delete { key }, .. }) => (key, 0),
    };
    if value_bytes > VALUE_MAX_BYTES {
        return Err(Problem::new(
            Code::TooLarge,
            format!("a value can have at most {VALUE_MAX_BYTES} bytes"),
        ));
    }
    if !call.caller().is_allowed(RequiredPermission::Key(Verb::Write, convert::key(key)?.as_bytes())) {
        call.caller().deny("write keys");
        return Err(Problem::new(Code::Forbidden, "the user is not allowed to write this key"));
    }
    Ok(())
}
