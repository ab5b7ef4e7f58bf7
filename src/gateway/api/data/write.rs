//! Writes and transactions, optionally under an identity that the caller has chosen.
//!
//! The gateway passes a `WriteId` on to the shards, whose deduplication tables then recognize a retry that arrives
//! through any node. The client number is hashed with the user's name, so that no user can read or displace the
//! outcomes of another.

use std::time::Duration;

use futures_util::TryStreamExt;
use nodenomad_client::data::forward::{Committed, WriteOutcome};
use nodenomad_client::local_node::CallerWriteId;
use nodenomad_client::{
    Cause, Client, Error, ErrorOutcome, FoundRow, PrefixDeletion, RangeQuery, ReadOptions,
    TRANSACTION_KEYS_MAX, Value,
};
use nodenomad_gateway::RequiredPermission;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::collection;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::RowKind;
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::reason::{ACCEPTED, FEED_MOVED, Reason};
use nodenomad_model::shard::dedup::WINDOW_MAX;
use nodenomad_model::shard::txn::span_of;
use nodenomad_model::wire::{self, ReadSetEntry, read_set_entry};

use super::{convert, read, turns};
use crate::call::Call;
use crate::json::memory_for;
use crate::problem::{Code, OrProblem, Problem};
use crate::proto::{self, expire_request, operation::Kind, read::What};

/// How many keys of a read set are read again at a time.
const READ_SET_CHUNK: usize = 256;
pub(super) const CANNOT_WRITE: &str = "cannot write the key";
pub(super) const CANNOT_COMMIT: &str = "cannot commit the transaction";

/// The result of a write of one key.
pub enum Written {
    Applied {
        ts: u64,
        result: proto::OperationResult,
    },
    /// The write is durable in the outboxes of this many nodes, but is not committed yet.
    Accepted {
        copies: u32,
    },
    /// The condition did not hold. This is the current row.
    ConditionFailed(Option<proto::Row>),
    /// The condition did not hold at the first attempt, and the row of that time is no longer known.
    ConditionFailedEarlier,
}

impl Written {
    /// The row that a failed condition found.
    pub fn current(self) -> Option<proto::Row> {
        match self {
            Written::ConditionFailed(current) => current,
            _ => None,
        }
    }

    /// Turns an accepted write into an error, for a client that would mistake it for a committed one.
    pub fn refuse_accepted(self) -> Result<Written, Problem> {
        let Written::Accepted { copies } = self else { return Ok(self) };
        let mut problem = Problem::new(Code::UnknownOutcome, CANNOT_WRITE)
            .with_reason(Some(Reason::Accepted { copies }))
            .because(ACCEPTED[usize::from(copies > 1)]);
        problem.is_final = true;
        Err(problem)
    }

    /// The timestamp and the result of a write that had no condition.
    pub fn unconditional(self) -> Result<(u64, proto::OperationResult), Problem> {
        match self {
            Written::Applied { ts, result } => Ok((ts, result)),
            _ => Err(Problem::new(Code::Internal, "an unconditional write failed a condition")),
        }
    }
}

/// Applies one operation if its condition holds.
pub async fn write(
    call: &Call,
    operation: proto::Operation,
    condition: Option<proto::Condition>,
    id: Option<proto::WriteId>,
) -> Result<Written, Problem> {
    write_expiring(call, operation, condition, id, None).await
}

/// Like [`write()`]. With `expires_at_ms`, a put expires at that time, or never if it is 0, whatever its class is.
pub async fn write_expiring(
    call: &Call,
    operation: proto::Operation,
    condition: Option<proto::Condition>,
    id: Option<proto::WriteId>,
    expires_at_ms: Option<u64>,
) -> Result<Written, Problem> {
    let condition = condition.as_ref().map(convert::condition).transpose()?;
    let forwarded = wire::Operation { condition, ..to_wire(call, &operation, expires_at_ms)? };
    let outcome = client_for(call, id)?.forward_write(forwarded).await;
    if let Some(copies) = outcome.as_ref().err().and_then(Error::accepted_copies) {
        return Ok(Written::Accepted { copies });
    }
    let outcome = outcome.map_err(|error| {
        let mut problem = write_problem(CANNOT_WRITE, &error, id);
        // An outbox cannot recognize a retry, so none can end the doubt.
        problem.is_final = problem.is_outcome_unknown() && call.client().has_available_writes(&operation.key);
        problem
    });
    let outcome = outcome?;
    call.note_leader(&operation.key);
    match outcome {
        WriteOutcome::Applied { stamp, results } => {
            let result = results.into_iter().next().unwrap_or_default();
            Ok(Written::Applied { ts: stamp.0, result: operation_result(&operation, result) })
        }
        WriteOutcome::ConditionFailed(failed) if !failed.present => Ok(Written::ConditionFailed(None)),
        WriteOutcome::ConditionFailed(failed) => {
            call.reserve(memory_for(&failed.value)).await?;
            let key = convert::key(&operation.key)?;
            let value = Value { value: failed.value, stamp: Timestamp(failed.stamp), expires_at_ms: None };
            let kind = Box::pin(kind_of(call, &key, &value)).await;
            let kind = kind.map_err(|error| write_problem(CANNOT_WRITE, &error, id))?;
            Ok(Written::ConditionFailed(convert::found_row(operation.key, FoundRow { value, kind })))
        }
    }
}

pub(super) fn to_wire(
    call: &Call,
    operation: &proto::Operation,
    expires_at_ms: Option<u64>,
) -> Result<wire::Operation, Problem> {
    let mut converted = convert::operation(operation)?;
    if let (Some(at_ms), Some(wire::operation::Change::Put(put))) = (expires_at_ms, &mut converted.change) {
        *put = with_expiry(call, &operation.key, std::mem::take(put), at_ms)?;
    }
    Ok(converted)
}

fn with_expiry(call: &Call, key: &[u8], put: wire::Put, expires_at_ms: u64) -> Result<wire::Put, Problem> {
    let refused = |cause: &str| Problem::new(Code::Refused, CANNOT_WRITE).because(cause);
    if expires_at_ms != 0 {
        return match expires_at_ms.saturating_sub(call.host().cluster_time_ms()) {
            0 => Err(refused("its expiry time has passed")),
            ttl_ms => Ok(wire::Put { ttl_ms, expires_at_ms, ..put }),
        };
    }
    let has_class_ttl = call.host().classes().of(&convert::key(key)?).ttl_ms.is_some();
    if has_class_ttl && call.client().has_available_writes(key) {
        return Err(refused("its class has writes=available, and gives every new value its TTL")
            .with_reason(Some(Reason::ClassConflict)));
    }
    Ok(put.stay_permanent())
}

/// Determines whether a failed condition has found a value or a collection, which the shard does not report. Only a
/// value that starts like the head of a collection is read again.
async fn kind_of(call: &Call, key: &Key, found: &Value) -> Result<RowKind, Error> {
    if collection::Kind::from_head(&found.value).is_none() || call.client().is_in_memory(key) {
        return Ok(RowKind::Value);
    }
    let client = call.client().peeking();
    // The latest version is tried first, because it can be older than the retained history.
    for at in [None, Some(found.stamp)] {
        let options = ReadOptions { at, ..ReadOptions::default() };
        let rows = match read::get_rows(call, &client, std::slice::from_ref(key), &options, memory_for).await
        {
            Err(Error::TooOld(_)) => break,
            rows => rows?,
        };
        if let Some(row) = rows.into_values().flatten().find(|row| row.value.stamp == found.stamp) {
            return Ok(row.kind);
        }
    }
    Err(Error::Conflict(Cause::Changed { key: key.to_name() }))
}

/// Checks the permission for a write that has several steps.
pub(super) fn authorize(call: &Call, key: &Key) -> Result<(), Problem> {
    if call.caller().is_allowed(RequiredPermission::Key(Verb::Write, key.as_bytes())) {
        return Ok(());
    }
    call.caller().deny("write keys");
    Err(Problem::new(Code::Forbidden, "the user is not allowed to write this key"))
}

/// Changes or removes the TTL of a key.
pub async fn expire(call: &Call, request: proto::ExpireRequest) -> Result<proto::ExpireResponse, Problem> {
    let key = convert::key(&request.key)?;
    authorize(call, &key)?;
    let client = call.client_for_update();
    let existed = match request.change {
        Some(expire_request::Change::TtlMs(ms)) => {
            client.expire(&request.key, Duration::from_millis(ms)).await
        }
        Some(expire_request::Change::Persist(true)) => client.persist(&request.key).await,
        _ => return Err(Problem::invalid("the request needs either `ttl_ms` or `persist` set to true")),
    };
    if let Some(accepted_copies) = existed.as_ref().err().and_then(Error::accepted_copies) {
        return Ok(proto::ExpireResponse { existed: false, accepted_copies });
    }
    let existed = existed.or_problem("cannot change the TTL")?;
    call.note_leader(&request.key);
    Ok(proto::ExpireResponse { existed, accepted_copies: 0 })
}

/// Validates the prefix of a deletion.
pub fn deleted_range(prefix: &[u8]) -> Result<KeyRange, Problem> {
    if prefix.is_empty() {
        return Err(Problem::invalid("the prefix is empty, so all keys would be deleted")
            .hint("send a prefix; nomad kv del --prefix '' --all deletes all keys"));
    }
    convert::key(prefix)?;
    Ok(KeyRange::with_prefix(prefix)?)
}

/// Deletes all keys with a prefix, and waits until they are gone.
pub async fn delete_prefix(call: &Call, prefix: &[u8]) -> Result<PrefixDeletion, Problem> {
    const FAILED: &str = "cannot delete the keys";
    deleted_range(prefix)?;
    let client = call.client_for_update();
    Box::pin(client.delete_prefix(prefix)).await.map_err(|error| match error.partial() {
        Some(_) => {
            Problem::from_error(FAILED, &error).hint("nomad job ls shows whether the deletion continues")
        }
        None => Problem::from_error(FAILED, &error),
    })
}

/// Commits a transaction.
pub async fn txn(call: &Call, request: proto::TxnRequest) -> Result<proto::TxnResponse, Problem> {
    let mut attempts = turns::attempts(call, &client_for(call, request.id)?, &request)?;
    let mut transaction = convert::transaction(&request)?;
    if [&transaction.conditions, &transaction.then, &transaction.otherwise].iter().all(|list| list.is_empty())
    {
        let ts = if request.at == 0 { read::snapshot(call, &[]).await?.0 } else { request.at };
        return Ok(proto::TxnResponse { done: true, ts, ..Default::default() });
    }
    // A retry only looks the outcome up, which must work after the snapshot has expired.
    transaction.relies_on = read_set(call, &request, !request.id.is_some_and(|id| id.retry)).await?;
    let may_retry = request.id.is_none() && request.at == 0;
    let committed = loop {
        let result = match attempts.commit(&transaction).await {
            Ok(committed) => break committed,
            Err(conflict @ Error::Conflict(_)) if may_retry => attempts.back_off_or_fail(conflict).await,
            Err(error) => Err(error),
        };
        result.map_err(|error| {
            turns::with_ticket(write_problem(CANNOT_COMMIT, &error, request.id), &attempts, &request)
        })?;
    };
    let Committed { stamp, otherwise, mut results } = committed;
    if !request.advance.is_empty() {
        if otherwise {
            let moved = call.client().refusal(FEED_MOVED.to_owned());
            return Err(write_problem(CANNOT_COMMIT, &moved, request.id));
        }
        results.as_mut().and_then(Vec::pop);
    }
    if let Some(first) = request.then.first() {
        call.note_leader(&first.key);
    }
    let branch = if otherwise { &request.otherwise } else { &request.then };
    // The transaction has committed, so a failure to obtain its results must not become an error.
    let results = match results.filter(|results| results.len() == branch.len()) {
        Some(results) => branch_results(call, branch, results, stamp).await,
        None => None,
    };
    let results_missing = results.is_none();
    Ok(proto::TxnResponse {
        done: !otherwise,
        ts: stamp.0,
        results: results.unwrap_or_default(),
        results_missing,
    })
}

/// Builds the read set of an optimistic transaction. With `with_expiry`, it reads the rows again to learn when they
/// expire, because an expiry before the commit is a conflict that no write reveals.
pub(super) async fn read_set(
    call: &Call,
    request: &proto::TxnRequest,
    with_expiry: bool,
) -> Result<Vec<ReadSetEntry>, Problem> {
    let too_many = || Error::Invalid(Cause::TransactionKeys { max: TRANSACTION_KEYS_MAX });
    if request.reads.len() > TRANSACTION_KEYS_MAX {
        return Err(too_many()).or_problem(CANNOT_COMMIT);
    }
    let options = ReadOptions { at: Some(Timestamp(request.at)), ..ReadOptions::default() };
    let (mut keys, mut entries, mut rows_read) = (Vec::new(), Vec::new(), 0);
    for read in &request.reads {
        let range = match read
            .what
            .as_ref()
            .ok_or_else(|| Problem::invalid("a read has neither a key nor a range"))?
        {
            What::Key(key) => {
                keys.push(convert::key(key)?);
                continue;
            }
            What::Range(range) => convert::range(Some(range))?,
        };
        if range.is_empty() {
            continue;
        }
        let what = Some(read_set_entry::What::Span(span_of(&range)));
        let limit = (!with_expiry).then_some(0);
        let mut rows =
            call.client().range_without_values(RangeQuery { limit, options, ..RangeQuery::new(range) });
        let mut ends_at_ms: Option<u64> = None;
        while let Some(row) = rows.try_next().await.or_problem(CANNOT_COMMIT)? {
            ends_at_ms = ends_at_ms.into_iter().chain(row.expires_at_ms).min();
            rows_read += 1;
            if rows_read > TRANSACTION_KEYS_MAX {
                return Err(too_many()).or_problem(CANNOT_COMMIT);
            }
        }
        entries.push(ReadSetEntry { what, there: false, ends_at_ms: ends_at_ms.unwrap_or(0) });
    }
    keys.sort_unstable();
    keys.dedup();
    for keys in keys.chunks(READ_SET_CHUNK) {
        let read = if with_expiry { keys } else { &[] };
        let found = read::get_rows(call, call.client(), read, &options, <[u8]>::len)
            .await
            .or_problem(CANNOT_COMMIT)?;
        let ends_at_ms = |key: &Key| found.get(key)?.as_ref()?.value.expires_at_ms;
        entries.extend(keys.iter().map(|key| key_dependency(key, ends_at_ms(key))));
    }
    Ok(entries)
}

pub(super) fn key_dependency(key: &Key, ends_at_ms: Option<u64>) -> ReadSetEntry {
    let what = Some(read_set_entry::What::Key(key.to_bytes()));
    ReadSetEntry { what, there: false, ends_at_ms: ends_at_ms.unwrap_or(0) }
}

/// Converts the results of a branch. Values that did not fit into the commit's response are read separately.
async fn branch_results(
    call: &Call,
    branch: &[proto::Operation],
    results: Vec<wire::Result>,
    stamp: Timestamp,
) -> Option<Vec<proto::OperationResult>> {
    let (mut converted, mut memory) = (Vec::with_capacity(results.len()), 0);
    for (operation, result) in branch.iter().zip(results) {
        let is_left_out =
            matches!(operation.kind, Some(Kind::Get(_))) && result.existed && result.found.is_none();
        let mut result = operation_result(operation, result);
        if is_left_out {
            let keys = [convert::key(&operation.key).ok()?];
            let found = call.client().snapshot(stamp).get_many(&keys).await.ok()?;
            let found = found.into_values().flatten().next();
            result.row = found.and_then(|found| convert::found_row(operation.key.clone(), found));
        }
        memory += result.row.as_ref().map_or(0, |row| memory_for(&row.key) + memory_for(&row.value));
        call.reserve(memory).await.ok()?;
        converted.push(result);
    }
    Some(converted)
}

fn operation_result(operation: &proto::Operation, result: wire::Result) -> proto::OperationResult {
    let row = result.found.filter(|found| !found.deleted).and_then(|found| {
        let kind = RowKind::from_number(found.kind);
        let expires_at_ms = Some(Timestamp(found.expires_at).ms());
        let value = Value { stamp: Timestamp(found.stamp), expires_at_ms, value: found.value };
        convert::found_row(operation.key.clone(), FoundRow { value, kind })
    });
    let existed = result.existed && matches!(operation.kind, Some(Kind::Delete(_)));
    proto::OperationResult { row, existed, value: result.number }
}

fn client_for(call: &Call, id: Option<proto::WriteId>) -> Result<Client, Problem> {
    let Some(proto::WriteId { client, sequence, lowest_awaited, first_seen, retry }) = id else {
        return Ok(call.client().clone());
    };
    if client == 0
        || lowest_awaited == 0
        || sequence.checked_sub(lowest_awaited).is_none_or(|lead| lead >= WINDOW_MAX)
    {
        return Err(Problem::invalid("invalid write ID").because(format!(
            "`client` and `lowest_awaited` must not be 0, and `sequence` must exceed `lowest_awaited` by 0 to {}",
            WINDOW_MAX - 1
        )));
    }
    let user = call.caller().name().unwrap_or_default();
    let mut hasher = blake3::Hasher::new();
    hasher.update(&client.to_be_bytes()).update(user.as_bytes());
    // A new user must not get the outcomes of an earlier user of that name. A stored user can lack an incarnation.
    if let Some(incarnation) = call.host().user_incarnation(call.caller()) {
        hasher.update(b"\0").update(&incarnation.to_be_bytes());
    }
    let hash = hasher.finalize();
    let client = u64::from_be_bytes(*hash.as_bytes().first_chunk().expect("a hash has 32 bytes"));
    let identity = wire::Identity { client, sequence, first_seen, lowest_awaited };
    Ok(call.client().with_write_id(CallerWriteId { identity, in_doubt: retry }))
}

/// The client library reports a definite failure of a write in doubt only if it holds for all attempts.
fn write_problem(what: &str, error: &Error, id: Option<proto::WriteId>) -> Problem {
    let mut problem = Problem::from_error(what, error);
    problem.conclusive = id.is_some() && error.outcome() == ErrorOutcome::Failed;
    problem
}
