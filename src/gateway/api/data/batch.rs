//! Batches of independent puts and deletes: the checks before the first write, and the gRPC call.
//!
//! A batch is not atomic, so every refusal that can be known in advance must come before the first write. The checks
//! take no locks. If a definition or another key changes afterwards, the nodes refuse the affected write.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use nodenomad_client::schema::{Schema, Schemas};
use nodenomad_client::{BatchOperation, BatchState, ReadOptions};
use nodenomad_model::data::key::{Key, VALUE_MAX_BYTES};
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::reason::Reason;
use nodenomad_model::wire::{Delete, Operation, Put, operation};

use super::{check, convert, write};
use crate::call::Call;
use crate::problem::{Code, OrProblem, Problem};
use crate::proto::{self, operation::Kind};

/// The maximum number of operations in a gRPC batch. REST sends available writes in groups of this size.
pub const BATCH_OPERATIONS_MAX: usize = 4096;
/// What has failed if a batch stops after its checks.
pub const CANNOT_WRITE_BATCH: &str = "cannot write the batch";
/// How many operations are checked before other requests get their turn.
const OPERATIONS_PER_TURN: usize = 1024;

/// Checks the operations of a batch one by one, and then their unique values together.
pub struct Validator<'a> {
    call: &'a Call,
    /// What a position counts, such as `line`. An error has the position in the member of this name.
    unit: &'static str,
    schemas: Schemas,
    /// For each key with indexes: its last position, and the entries of unique indexes that it then has.
    rows: BTreeMap<Key, (usize, Vec<Key>)>,
}

/// Checks and writes the batch of a gRPC request. Only the checks can fail the call.
pub async fn write(call: &Call, request: proto::BatchRequest) -> Result<proto::BatchResponse, Problem> {
    if request.operations.len() > BATCH_OPERATIONS_MAX {
        return Err(Problem::new(Code::TooLarge, CANNOT_WRITE_BATCH)
            .because(format!("a request can have at most {BATCH_OPERATIONS_MAX} operations")));
    }
    // The requests to the shards are a copy of the operations.
    call.reserve(prost::Message::encoded_len(&request)).await?;
    let mut validator = Validator::new(call, "operation");
    let mut operations = Vec::with_capacity(request.operations.len());
    for (index, operation) in request.operations.into_iter().enumerate() {
        let operation = from_proto(operation).map(Some);
        operations.extend(validator.check(index, operation).await?);
    }
    validator.finish().await?;
    let report = call.client().batch_each(operations).await.or_problem(CANNOT_WRITE_BATCH)?;
    let error = report.error.map(|error| {
        Problem::from_error(CANNOT_WRITE_BATCH, &error).to_proto(call.request_id(), call.client().seen().0)
    });
    Ok(proto::BatchResponse { results: report.states.into_iter().map(to_proto).collect(), error })
}

fn from_proto(proto::Operation { key, kind }: proto::Operation) -> Result<BatchOperation, Problem> {
    match kind {
        Some(Kind::Put(proto::PutOperation { value, ttl_ms })) => {
            Ok(BatchOperation::Put { key, value, ttl: (ttl_ms != 0).then(|| Duration::from_millis(ttl_ms)) })
        }
        Some(Kind::Delete(_)) => Ok(BatchOperation::Delete { key }),
        _ => Err(Problem::invalid("a batch can have only puts and deletes").hint("use Txn or Incr instead")),
    }
}

fn to_proto(state: BatchState) -> proto::BatchResult {
    let (state, accepted_copies) = match state {
        BatchState::Committed => (proto::BatchState::Committed, 0),
        BatchState::Accepted { copies } => (proto::BatchState::Accepted, copies),
        BatchState::NotWritten => (proto::BatchState::NotWritten, 0),
        _ => (proto::BatchState::Unknown, 0),
    };
    proto::BatchResult { state: state.into(), accepted_copies }
}

/// Checks everything that could otherwise stop the batch halfway because of this operation alone. Returns the key and
/// its new value.
async fn check_alone(call: &Call, checked: &BatchOperation) -> Result<(Key, Option<Bytes>), Problem> {
    let (key, value) = match checked {
        BatchOperation::Put { key, value, .. } => (convert::key(key)?, Some(value.clone())),
        BatchOperation::Delete { key } => (convert::key(key)?, None),
    };
    if value.as_ref().is_some_and(|value| value.len() > VALUE_MAX_BYTES) {
        let error = format!("a value can have at most {VALUE_MAX_BYTES} bytes");
        return Err(Problem::new(Code::TooLarge, error).with_reason(Some(Reason::ValueTooLarge)));
    }
    write::authorize(call, &key)?;
    let change = match value.clone() {
        Some(value) => operation::Change::Put(Put { value, ..Put::default() }),
        None => operation::Change::Delete(Delete {}),
    };
    let operation = Operation { key: key.to_bytes(), condition: None, change: Some(change) };
    check::ahead(call, operation).await.or_problem("cannot write this key")?;
    Ok((key, value))
}

impl<'a> Validator<'a> {
    pub fn new(call: &'a Call, unit: &'static str) -> Validator<'a> {
        Validator { call, unit, schemas: call.caller().schemas(), rows: BTreeMap::new() }
    }

    /// Checks what was parsed at the next position, and returns it. `None` writes nothing, like an empty line.
    pub async fn check(
        &mut self,
        position: usize,
        parsed: Result<Option<BatchOperation>, Problem>,
    ) -> Result<Option<BatchOperation>, Problem> {
        if (position + 1).is_multiple_of(OPERATIONS_PER_TURN) {
            tokio::task::yield_now().await;
        }
        let Some(operation) = parsed.map_err(|problem| self.at(position, problem))? else { return Ok(None) };
        let checked = check_alone(self.call, &operation).await;
        let (key, value) = checked.map_err(|problem| self.at(position, problem))?;
        self.add(position, key, value.as_deref());
        Ok(Some(operation))
    }

    fn at(&self, position: usize, mut problem: Problem) -> Problem {
        problem.error = format!("{} {position}: {}", self.unit, problem.error);
        problem.with(self.unit, position)
    }

    /// Records the unique values that an operation gives its key, in place of those of earlier ones.
    fn add(&mut self, position: usize, key: Key, value: Option<&[u8]>) {
        let Some(stored) = self.schemas.indexed(key.as_bytes()) else { return };
        let document = value.and_then(|value| Schema::parse_document(value).ok());
        let entries = document.map(|document| stored.entries(key.name(), &document)).unwrap_or_default();
        let unique = entries.into_iter().filter(|(index, _)| index.unique).map(|(_, entry)| entry).collect();
        self.rows.insert(key, (position, unique));
    }

    /// Fails if two keys would have the same unique value after the batch.
    pub async fn finish(self) -> Result<(), Problem> {
        let call = self.call;
        let mut rows: Vec<_> = self.rows.iter().collect();
        rows.sort_by_key(|(_, (position, _))| *position);
        let mut positions = BTreeMap::new();
        let mut readable = Vec::new();
        for (key, (position, entries)) in rows {
            // A caller who can write only some keys of a schema cannot read its indexes.
            let schema = self.schemas.indexed(key.as_bytes());
            let can_read =
                schema.is_some_and(|it| call.caller().is_allowed_on_range(Verb::Write, &it.range()));
            for entry in entries {
                if let Some(earlier) = positions.insert(entry, *position) {
                    return Err(self.duplicate(*position, entry, &format!("{} {earlier}", self.unit)));
                }
                readable.extend(can_read.then(|| entry.clone()));
            }
        }
        let client = call.client_for_update();
        for entries in readable.chunks(OPERATIONS_PER_TURN) {
            let holders = client.get_many(entries, &ReadOptions::default()).await;
            let holders = holders.or_problem("cannot read the unique indexes")?;
            let is_taken = |entry: &&Key| {
                let holder = holders.get(*entry).and_then(Option::as_ref);
                holder.is_some_and(|it| !self.rows.contains_key(&Key::FIRST_USER.sibling(&it.value.value)))
            };
            if let Some(entry) = entries.iter().find(is_taken) {
                return Err(self.duplicate(positions[entry], entry, "another key"));
            }
        }
        Ok(())
    }

    fn duplicate(&self, position: usize, entry: &Key, holder: &str) -> Problem {
        let reason = self.schemas.index_of_entry(entry).map(|(stored, index)| Reason::DuplicateValue {
            schema: stored.record.name.clone(),
            field: index.field.clone(),
        });
        let problem = Problem::invalid("cannot write this key")
            .with_reason(reason)
            .because(format!("schema violation: a field must be unique, but {holder} has the same value"))
            .hint("correct the value; nomad schema ls lists the unique fields");
        self.at(position, problem)
    }
}
