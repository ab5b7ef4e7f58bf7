//! `/v1/batch`: many independent writes, in the JSON lines of `nomad kv batch`.

use std::collections::BTreeMap;

use axum::extract::Request;
use bytes::Bytes;
use serde::Serialize;
use tokio::time::Instant;
use utoipa::ToSchema;

use super::headers::IDEMPOTENCY_KEY;
use super::kv::BODY_MAX_BYTES;
use nodenomad_api::data::convert;
use nodenomad_api::extract::{NoParameters, read_body};
use nodenomad_api::{Call, Code, Json, OrProblem, Problem, Query};
use nodenomad_client::schema::{Schema, Schemas};
use nodenomad_client::{BatchOperation, Cause, Error, ReadOptions};
use nodenomad_gateway::RequiredPermission;
use nodenomad_model::access::Verb;
use nodenomad_model::key::{Key, VALUE_MAX_BYTES};
use nodenomad_model::reason::Reason;
use nodenomad_model::text;
use nodenomad_model::wire::{Delete, Operation, Put, operation};
use nodenomad_net::wire::FailureCode;
use nodenomad_view::batch::json;

/// How many lines are validated before other requests get their turn.
const LINES_PER_TURN: usize = 1024;

#[derive(Serialize, ToSchema)]
pub struct BatchResult {
    /// The number of puts and deletes, without rows that had already expired.
    operations: u64,
    duration_ms: u64,
}

/// The keys with indexes that a batch writes.
struct UniqueValues {
    schemas: Schemas,
    /// For each key: its last line, and the entries of unique indexes that it then has.
    rows: BTreeMap<Key, (usize, Vec<Key>)>,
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
    let mut unique = UniqueValues { schemas: call.caller().schemas(), rows: BTreeMap::new() };
    for (line, number) in lines() {
        if let Some((key, value)) = check_line(&call, line).await.map_err(|it| at_line(number, it))? {
            unique.add(number, key, value.as_deref());
        }
        if number % LINES_PER_TURN == 0 {
            tokio::task::yield_now().await;
        }
    }
    unique.check(&call).await?;
    drop(unique);
    let failed = |error: Error| Problem::from_batch_error("cannot write the batch", &error);
    let mut batcher = call.client().batcher();
    for (line, _) in lines() {
        let change = json::parse(line.trim_ascii()).ok().flatten();
        let Some(operation) = change.and_then(|change| change.into_operation(call.host().now_ms())) else {
            continue;
        };
        if let Err(error) = batcher.push(operation).await {
            return Err(failed(batcher.abort(error).await));
        }
    }
    let summary = batcher.finish().await.map_err(failed)?;
    Ok(Json(BatchResult { operations: summary.operations, duration_ms: began.elapsed().as_millis() as u64 }))
}

fn at_line(number: usize, mut problem: Problem) -> Problem {
    problem.error = format!("line {number}: {}", problem.error);
    problem.with("line", number)
}

/// Checks everything that could otherwise stop the batch halfway because of this line alone. Returns the key and its new
/// value, unless the line writes nothing.
async fn check_line(call: &Call, line: &[u8]) -> Result<Option<(Key, Option<Bytes>)>, Problem> {
    if line.trim_ascii().is_empty() {
        return Ok(None);
    }
    let change = json::parse(line.trim_ascii())
        .map_err(|invalid| Problem::invalid("invalid operation").because(invalid).hint(json::HINT))?;
    let (key, value) = match change.and_then(|change| change.into_operation(call.host().now_ms())) {
        None => return Ok(None),
        Some(BatchOperation::Put { ttl: Some(ttl), .. }) if ttl.is_zero() => {
            return Err(Problem::invalid("invalid operation").because(Cause::NoTimeToLive).hint(json::HINT));
        }
        Some(BatchOperation::Put { key, value, .. }) => (convert::key(&key)?, Some(value)),
        Some(BatchOperation::Delete { key }) => (convert::key(&key)?, None),
    };
    if value.as_ref().is_some_and(|value| value.len() > VALUE_MAX_BYTES) {
        let error = format!("a value can have at most {VALUE_MAX_BYTES} bytes");
        return Err(Problem::new(Code::TooLarge, error).with_reason(Some(Reason::ValueTooLarge)));
    }
    if !call.caller().is_allowed(RequiredPermission::Key(Verb::Write, key.as_bytes())) {
        call.caller().deny("write keys");
        return Err(Problem::new(Code::Forbidden, "the user is not allowed to write this key"));
    }
    let change = match value.clone() {
        Some(value) => operation::Change::Put(Put { value, ..Put::default() }),
        None => operation::Change::Delete(Delete {}),
    };
    let operation = Operation { key: key.to_bytes(), condition: None, change: Some(change) };
    let Err(refusal) = call.caller().check_ahead(operation).await else { return Ok(Some((key, value))) };
    let code = refusal.code();
    let cause = Cause::Failure { node: call.host().node(), code, message: refusal.message };
    let error = match code {
        FailureCode::FailureFull => Error::Full(cause),
        FailureCode::FailureInvalid | FailureCode::FailureTooLarge => Error::Invalid(cause),
        _ => Error::TimedOut(cause),
    };
    Err(Problem::from_error("cannot write this key", &error))
}

impl UniqueValues {
    /// Records the unique values that a line gives its key, in place of those of earlier lines.
    fn add(&mut self, line: usize, key: Key, value: Option<&[u8]>) {
        let Some(stored) = self.schemas.indexed(key.as_bytes()) else { return };
        let document = value.and_then(|value| Schema::parse_document(value).ok());
        let entries = document.map(|document| stored.entries(key.name(), &document)).unwrap_or_default();
        let unique = entries.into_iter().filter(|(index, _)| index.unique).map(|(_, entry)| entry).collect();
        self.rows.insert(key, (line, unique));
    }

    /// Fails if two keys would have the same unique value after the batch.
    async fn check(&self, call: &Call) -> Result<(), Problem> {
        let mut rows: Vec<_> = self.rows.iter().collect();
        rows.sort_by_key(|(_, (line, _))| *line);
        let mut lines = BTreeMap::new();
        let mut readable = Vec::new();
        for (key, (line, entries)) in rows {
            // A caller who can write only some keys of a schema cannot read its indexes.
            let schema = self.schemas.indexed(key.as_bytes());
            let can_read =
                schema.is_some_and(|it| call.caller().is_allowed_on_range(Verb::Write, &it.range()));
            for entry in entries {
                if let Some(earlier) = lines.insert(entry, *line) {
                    return Err(self.duplicate(*line, entry, &format!("line {earlier}")));
                }
                readable.extend(can_read.then(|| entry.clone()));
            }
        }
        let client = call.client_for_update();
        for entries in readable.chunks(LINES_PER_TURN) {
            let holders = client.get_many(entries, &ReadOptions::default()).await;
            let holders = holders.or_problem("cannot read the unique indexes")?;
            let is_taken = |entry: &&Key| {
                let holder = holders.get(*entry).and_then(Option::as_ref);
                holder.is_some_and(|it| !self.rows.contains_key(&Key::FIRST_USER.sibling(&it.value.value)))
            };
            if let Some(entry) = entries.iter().find(is_taken) {
                return Err(self.duplicate(lines[entry], entry, "another key"));
            }
        }
        Ok(())
    }

    fn duplicate(&self, line: usize, entry: &Key, holder: &str) -> Problem {
        let reason = self.schemas.index_of_entry(entry).map(|(stored, index)| Reason::DuplicateValue {
            schema: stored.record.name.clone(),
            field: index.field.clone(),
        });
        let problem = Problem::invalid("cannot write this key")
            .with_reason(reason)
            .because(format!("schema violation: a field must be unique, but {holder} has the same value"))
            .hint("correct the value; nomad schema ls lists the unique fields");
        at_line(line, problem)
    }
}
