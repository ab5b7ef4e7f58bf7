//! `/v1/batch`: many independent writes, in the JSON lines of `nomad kv batch`.

use axum::extract::Request;
use axum::http::StatusCode;
use nodenomad_api::data::batch::{BATCH_OPERATIONS_MAX, CANNOT_WRITE_BATCH, Validator};
use nodenomad_api::extract::{NoParameters, read_body};
use nodenomad_api::{Call, Json, Problem, Query};
use nodenomad_client::{BatchOperation, BatchState, Cause, Effects, Error};
use nodenomad_model::requests::text;
use nodenomad_view::batch::json;
use serde::Serialize;
use tokio::time::Instant;
use utoipa::ToSchema;

use super::kv::BODY_MAX_BYTES;

#[derive(Serialize, ToSchema)]
pub struct BatchResult {
    /// The number of puts and deletes, without rows that had already expired.
    operations: u64,
    /// How many of them are durable under a prefix with `writes=available`, but not committed yet.
    accepted: u64,
    duration_ms: u64,
}

/// What a batch has written so far.
#[derive(Default)]
struct Progress {
    /// The number of operations of the whole batch.
    total: u64,
    accepted: u64,
    effects: Effects,
}

/// Write many keys
///
/// The body has one JSON object per line, such as `{"key":"/a","value":"1","ttl":"30m"}` or `{"del":{"key":"/b"}}`. The
/// lines of `/v1/range` and of `nomad range -o jsonl` are accepted too. All lines are validated before any is written,
/// and an error names the `line`. The batch is not atomic, but writes to one key keep their order.
#[utoipa::path(
    post, path = "/v1/batch", tag = "Keys", operation_id = "write_batch",
    request_body(content = String, content_type = "application/x-ndjson", example = r#"{"key":"/a","value":"1"}"#),
    responses(
        (status = 200, description = "All lines are written.", body = BatchResult),
        (status = 202, description = "All lines are written or accepted. Do not repeat the batch.", body = BatchResult),
    ),
)]
pub async fn batch(
    call: Call,
    _: Query<NoParameters>,
    request: Request,
) -> Result<(StatusCode, Json<BatchResult>), Problem> {
    let (body, began) = (read_body(request, BODY_MAX_BYTES).await?, Instant::now());
    // The text may be decoded, and the requests to the shards are a copy of the operations.
    call.reserve(3 * body.len()).await?;
    let decoded = text::decode(&body)
        .map_err(|error| Problem::invalid("the body is not text").because(error).with("line", error.line))?;
    let body = decoded.as_bytes();
    let mut validator = Validator::new(&call, "line");
    let mut total = 0;
    let mut may_be_accepted = false;
    for (line, number) in text::lines(body).zip(1..) {
        let Some(operation) = validator.check(number, parse_line(&call, line)).await? else { continue };
        let (BatchOperation::Put { key, .. } | BatchOperation::Delete { key }) = &operation;
        may_be_accepted = may_be_accepted || call.client().has_available_writes(key);
        total += 1;
    }
    validator.finish().await?;
    // The lines are parsed again, because their operations would take far more memory than their text.
    let (operations, accepted) = match may_be_accepted {
        true => write_in_groups(&call, body, total).await?,
        false => (write_pipelined(&call, body).await?, 0),
    };
    let result = BatchResult { operations, accepted, duration_ms: began.elapsed().as_millis() as u64 };
    Ok((if accepted == 0 { StatusCode::OK } else { StatusCode::ACCEPTED }, Json(result)))
}

/// Parses the next lines while earlier writes are in progress, but stops at an accepted write. Returns the number of
/// operations.
async fn write_pipelined(call: &Call, body: &[u8]) -> Result<u64, Problem> {
    let failed = |error: Error| Problem::from_batch_error(CANNOT_WRITE_BATCH, &error);
    let mut batcher = call.client().batcher();
    for line in text::lines(body) {
        let Ok(Some(operation)) = parse_line(call, line) else { continue };
        if let Err(error) = batcher.push(operation).await {
            return Err(failed(batcher.abort(error).await));
        }
    }
    Ok(batcher.finish().await.map_err(failed)?.operations)
}

/// Waits for the report on each group. Returns the number of operations, and how many of them are only accepted.
async fn write_in_groups(call: &Call, body: &[u8], total: u64) -> Result<(u64, u64), Problem> {
    let mut progress = Progress { total, ..Progress::default() };
    let mut group = Vec::new();
    for line in text::lines(body) {
        group.extend(parse_line(call, line).ok().flatten());
        if group.len() == BATCH_OPERATIONS_MAX {
            progress.write(call, std::mem::take(&mut group)).await?;
        }
    }
    progress.write(call, group).await?;
    Ok((progress.effects.committed() + progress.accepted, progress.accepted))
}

/// Returns the operation of a line, unless the line writes nothing.
fn parse_line(call: &Call, line: &[u8]) -> Result<Option<BatchOperation>, Problem> {
    if line.trim_ascii().is_empty() {
        return Ok(None);
    }
    let change = json::parse(line.trim_ascii())
        .map_err(|invalid| Problem::invalid("invalid operation").because(invalid).hint(json::HINT))?;
    // Either time can be ahead, and a row must not be dropped for that.
    let now_ms = || call.host().now_ms().min(call.host().cluster_time_ms());
    match change.and_then(|change| change.into_operation(now_ms())) {
        Some(BatchOperation::Put { ttl: Some(ttl), .. }) if ttl.is_zero() => {
            Err(Problem::invalid("invalid operation").because(Cause::NoTimeToLive).hint(json::HINT))
        }
        operation => Ok(operation),
    }
}

impl Progress {
    /// Writes the next group of operations. An error describes the whole batch.
    async fn write(&mut self, call: &Call, group: Vec<BatchOperation>) -> Result<(), Problem> {
        let report = call.client().batch_each(group).await.map_err(|error| self.failure(error))?;
        for state in report.states {
            self.accepted += u64::from(matches!(state, BatchState::Accepted { .. }));
            match state {
                BatchState::Committed => self.effects.commit(1),
                BatchState::NotWritten => {}
                _ => self.effects.doubt(1),
            }
        }
        report.error.map_or(Ok(()), |error| Err(self.failure(error)))
    }

    fn failure(&self, error: Error) -> Problem {
        let problem =
            Problem::from_batch_error(CANNOT_WRITE_BATCH, &self.effects.error_of(self.total, error));
        if self.accepted == 0 { problem } else { problem.with("accepted", self.accepted) }
    }
}
