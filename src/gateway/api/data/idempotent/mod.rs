//! Idempotency keys: a write and the record of its response commit in one transaction.
//!
//! The record is a row in the hidden keyspace, under the user's name and the key. It holds a hash of the request and
//! the response. The response must be known before the commit, so the gateway evaluates the request itself, as an
//! optimistic transaction whose read set includes the absent record. Only the commit timestamp is not known; it is the
//! timestamp of the record.
//!
//! A failed condition, a failed increment and the refusal of a schema are recorded too. Otherwise a delayed duplicate
//! could succeed after the client has seen the failure. Only the commit reveals a refusal, so a second commit records it.
//!
//! ## Invariants and what guards each
//!
//! - Requests with one key take effect at most once, and all get the first response: guarded by
//!   `idempotency::duplicates_take_effect_once_and_get_the_first_response`,
//!   `everyday_calls::a_schema_refuses_writes_with_a_reason_that_a_repeat_gets_too`.
//! - A response is returned only to the user who obtained it, and only while that user is allowed to make the request:
//!   guarded by `idempotency::duplicates_take_effect_once_and_get_the_first_response`.

pub mod collection;

use std::collections::BTreeMap;
use std::time::Duration;

use nodenomad_client::{Cause, Client, Error, FoundRow, ReadOptions};
use nodenomad_model::clock::time::{CLOCK_BOUND_MS, Timestamp};
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::RowKind;
use nodenomad_model::id::NodeId;
use nodenomad_model::metadata::class::Classes;
use nodenomad_model::wire::{self, operation::Change};
use nodenomad_net::wire::FailureCode;
use prost::Message;

use super::turns;
use super::write::{CANNOT_COMMIT, Written, key_dependency, read_set};
use super::{convert, read};
use crate::call::Call;
use crate::json::memory_for;
use crate::problem::{Code, OrProblem, Problem};
use crate::proto::{self, condition::Test, operation::Kind};

/// How long a record is kept.
pub const RECORD_TTL: Duration = Duration::from_secs(24 * 3600);
/// The maximum length of an idempotency key, in bytes.
pub const IDEMPOTENCY_KEY_MAX_BYTES: usize = 255;
/// A larger response is recorded without its results.
pub const RESULTS_KEPT_MAX_BYTES: usize = 16 << 10;

/// The value of a record's row. It is stored data: never reuse a field number.
#[derive(Clone, PartialEq, Message)]
struct Record {
    #[prost(bytes = "vec", tag = "1")]
    request_hash: Vec<u8>,
    /// Absent if an increment failed, or a schema refused the request.
    #[prost(message, optional, tag = "2")]
    response: Option<proto::TxnResponse>,
    /// The key of the increment that failed.
    #[prost(bytes = "bytes", tag = "3")]
    failed_key: bytes::Bytes,
    /// The increment failed because of an overflow, and not because the value is not a number.
    #[prost(bool, tag = "4")]
    overflow: bool,
    /// When the user was created. A stored record can lack it.
    #[prost(uint64, optional, tag = "5")]
    user_created_at_ms: Option<u64>,
    /// The message with which a schema refused the request. It carries the reason.
    #[prost(string, tag = "6")]
    refusal: String,
    /// The node that sent that message.
    #[prost(uint64, tag = "7")]
    refused_by: u64,
    /// The increment failed because of its bounds.
    #[prost(bool, tag = "8")]
    bound_exceeded: bool,
    /// The result of an update of a collection, which has no `response`.
    #[prost(message, optional, tag = "90")]
    update: Option<nodenomad_net::wire::AcceptResult>,
}

/// Applies one operation if its condition holds, at most once for `key`.
pub async fn write(
    call: &Call,
    key: &[u8],
    operation: proto::Operation,
    condition: Option<proto::Condition>,
) -> Result<Written, Problem> {
    let mut request = proto::TxnRequest::default();
    if condition.is_some() {
        request.conditions.push(proto::TxnCondition { key: operation.key.clone(), condition });
        request
            .otherwise
            .push(proto::Operation { key: operation.key.clone(), kind: Some(Kind::Get(Default::default())) });
    }
    request.then.push(operation);
    let response = txn(call, key, request).await?;
    let result = response.results.into_iter().next().unwrap_or_default();
    Ok(match response.done {
        true => Written::Applied { ts: response.ts, result },
        false if response.results_missing => Written::ConditionFailedEarlier,
        false => Written::ConditionFailed(result.row),
    })
}

/// Commits a transaction, at most once for `key`.
pub async fn txn(call: &Call, key: &[u8], request: proto::TxnRequest) -> Result<proto::TxnResponse, Problem> {
    check_key_length(key)?;
    if !request.advance.is_empty() {
        return Err(Problem::invalid("`advance` cannot be combined with an Idempotency-Key")
            .hint("omit the header; a repeated request fails with the reason feed_moved"));
    }
    let transaction = convert::transaction(&request)?;
    // Every user can read its own records, so the lookup does not check the permissions that the request needs.
    let relies_on = read_set(call, &request, false).await?;
    call.host()
        .authorize_commit(call.caller(), wire::Transaction { relies_on, ..transaction.clone() })
        .map_err(|refusal| Problem::new(Code::Forbidden, CANNOT_COMMIT).because(refusal.message))?;
    let user_created_at_ms = call.host().user_created_at_ms(call.caller());
    let record_key = Key::idempotency(call.caller().name().unwrap_or_default(), blake3::hash(key).as_bytes());
    let repeatable = proto::TxnRequest { ticket: Default::default(), ..request.clone() };
    let request_hash = blake3::hash(&repeatable.encode_to_vec()).as_bytes().to_vec();
    let client = client_for(call, &request);
    let keys = keys_to_read(&request)?;
    let ranges: Vec<KeyRange> = keys.iter().chain([&record_key]).map(KeyRange::of).collect();
    let (mut attempts, mut last_conflict) = (turns::attempts(call, &client, &request)?, None);
    loop {
        let now = read::snapshot(call, &ranges).await?;
        let found = find_record(&client, &record_key, now, &request_hash, user_created_at_ms).await?;
        if let Some((record, committed_at)) = found {
            return record.into_response(committed_at);
        }
        // A duplicate may have caused the conflict, so the record is checked once more before it is reported.
        if let Some(conflict) = last_conflict {
            return Err(turns::with_ticket(
                Problem::from_error(CANNOT_COMMIT, &conflict),
                &attempts,
                &request,
            ));
        }
        let at = if request.at == 0 { now } else { Timestamp(request.at) };
        let mut relies_on = read_set(call, &request, true).await?;
        let options = ReadOptions { at: Some(at), ..ReadOptions::default() };
        let rows =
            read::get_rows(call, &client, &keys, &options, memory_for).await.or_problem(CANNOT_COMMIT)?;
        let record = Record {
            request_hash: request_hash.clone(),
            user_created_at_ms: Some(user_created_at_ms),
            ..evaluate(&request, &rows)
        };
        let writes: &[wire::Operation] = match &record.response {
            Some(response) if response.done => &transaction.then,
            Some(_) => &transaction.otherwise,
            None => &[],
        };
        let writes = writes.iter().filter(|operation| !matches!(operation.change, Some(Change::Get(_))));
        let then = writes.cloned().chain([record.to_operation(&record_key, &client.classes())]).collect();
        relies_on.extend(
            rows.iter()
                .map(|(key, row)| key_dependency(key, row.as_ref().and_then(|row| row.value.expires_at_ms))),
        );
        relies_on.push(key_dependency(&record_key, None));
        let attempt = wire::Transaction { snapshot: at.0, relies_on, then, ..Default::default() };
        let committed = match attempts.commit(&attempt).await {
            Ok(committed) => Ok((record, committed.stamp)),
            Err(error) => Box::pin(record_refusal(&client, &record_key, now, record, error)).await,
        };
        match committed {
            Ok((record, committed_at)) => return record.into_response(committed_at),
            Err(conflict @ Error::Conflict(_)) if request.at != 0 => last_conflict = Some(conflict),
            Err(conflict @ Error::Conflict(_)) => {
                last_conflict = attempts.back_off_or_fail(conflict).await.err()
            }
            Err(error) => return Err(error).or_problem(CANNOT_COMMIT),
        }
    }
}

/// If a schema has refused the commit of `record`, commits a record of that refusal instead, provided that there has
/// been no record since `absent_at`. Returns any other error as it is.
async fn record_refusal(
    client: &Client,
    key: &Key,
    absent_at: Timestamp,
    record: Record,
    error: Error,
) -> Result<(Record, Timestamp), Error> {
    let is_schema = error.reason().is_some_and(|reason| reason.schema().is_some());
    let record = match &error {
        Error::Invalid(Cause::Failure { node, message, .. }) if is_schema => {
            Record { response: None, refusal: message.clone(), refused_by: node.0, ..record }
        }
        _ => return Err(error),
    };
    let transaction = wire::Transaction {
        snapshot: absent_at.0,
        relies_on: vec![key_dependency(key, None)],
        then: vec![record.to_operation(key, &client.classes())],
        ..Default::default()
    };
    let committed = client.forward_commit(transaction).await?;
    Ok((record, committed.stamp))
}

fn check_key_length(key: &[u8]) -> Result<(), Problem> {
    if !(1..=IDEMPOTENCY_KEY_MAX_BYTES).contains(&key.len()) {
        return Err(Problem::invalid(format!(
            "an Idempotency-Key has 1 to {IDEMPOTENCY_KEY_MAX_BYTES} bytes"
        )));
    }
    Ok(())
}

/// Unconditional puts and deletes need no permission to read, although a delete reports whether its key existed.
fn client_for(call: &Call, request: &proto::TxnRequest) -> Client {
    let is_blind = |operation: &proto::Operation| {
        matches!(operation.kind, Some(Kind::Put(_) | Kind::PutKeepingTtl(_) | Kind::Delete(_)))
    };
    match request.conditions.is_empty() && request.reads.is_empty() && request.then.iter().all(is_blind) {
        true => call.client_for_update(),
        false => call.client().clone(),
    }
}

/// The keys on which the response depends.
fn keys_to_read(request: &proto::TxnRequest) -> Result<Vec<Key>, Problem> {
    let operations = request.then.iter().chain(&request.otherwise);
    let read = operations
        .filter(|operation| !matches!(operation.kind, Some(Kind::Put(_) | Kind::PutKeepingTtl(_))))
        .map(|operation| &operation.key);
    request
        .conditions
        .iter()
        .map(|condition| &condition.key)
        .chain(read)
        .map(|key| convert::key(key))
        .collect()
}

/// Returns the user's record of the request and its commit timestamp, if there is one.
async fn find_record(
    client: &Client,
    key: &Key,
    at: Timestamp,
    request_hash: &[u8],
    user_created_at_ms: u64,
) -> Result<Option<(Record, Timestamp)>, Problem> {
    let found = client.snapshot(at).get_many(std::slice::from_ref(key)).await;
    let Some(row) = found.or_problem("cannot look up the Idempotency-Key")?.into_values().next().flatten()
    else {
        return Ok(None);
    };
    let record = Record::decode(row.value.value).map_err(|error| {
        Problem::new(Code::Internal, "the record of the Idempotency-Key is damaged").because(error)
    })?;
    if !record.belongs_to(user_created_at_ms, row.value.stamp) {
        return Ok(None);
    }
    match record.request_hash == request_hash {
        true => Ok(Some((record, row.value.stamp))),
        false => Err(Problem::new(
            Code::IdempotencyMismatch,
            "the Idempotency-Key was used for a different request",
        )),
    }
}

/// Evaluates a validated request as the shards would.
fn evaluate(request: &proto::TxnRequest, rows: &BTreeMap<Key, Option<FoundRow>>) -> Record {
    let row = |name: &[u8]| rows.get(&Key::FIRST_USER.sibling(name)).and_then(Option::as_ref);
    let plain = |name: &[u8]| row(name).filter(|row| row.kind == RowKind::Value).map(|row| &row.value);
    let holds = |check: &proto::TxnCondition| match check.condition.as_ref().and_then(|it| it.test.as_ref()) {
        Some(Test::Exists(exists)) => row(&check.key).is_some() == *exists,
        Some(Test::Value(value)) => plain(&check.key).is_some_and(|found| found.value == value),
        Some(Test::Ts(ts)) => row(&check.key).is_some_and(|found| found.value.stamp.0 == *ts),
        None => unreachable!("a validated condition has a test"),
    };
    let done = request.conditions.iter().all(holds);
    let mut results = Vec::new();
    for proto::Operation { key, kind } in if done { &request.then } else { &request.otherwise } {
        let mut result = proto::OperationResult::default();
        match kind {
            Some(Kind::Get(_)) => {
                result.row = row(key).and_then(|found| convert::found_row(key.clone(), found.clone()))
            }
            Some(Kind::Delete(_)) => result.existed = row(key).is_some(),
            Some(Kind::Incr(proto::IncrOperation { by, .. }) | Kind::Add(proto::AddOperation { by, .. })) => {
                let parse = || std::str::from_utf8(&plain(key)?.value).ok()?.parse::<i64>().ok();
                let number = if row(key).is_some() { parse() } else { Some(0) };
                let Some(sum) = number.and_then(|number| number.checked_add(*by)) else {
                    return Record {
                        failed_key: key.clone(),
                        overflow: number.is_some(),
                        ..Record::default()
                    };
                };
                if let Some(Kind::Add(add)) = kind
                    && !(wire::Increment { min: add.min, max: add.max, ..Default::default() }).allows(sum)
                {
                    return Record { failed_key: key.clone(), bound_exceeded: true, ..Record::default() };
                }
                result.value = sum;
            }
            Some(Kind::Put(_) | Kind::PutKeepingTtl(_)) | None => {}
        }
        results.push(result);
    }
    Record { response: Some(proto::TxnResponse { done, results, ..Default::default() }), ..Record::default() }
}

impl Record {
    /// Whether the record is from this user, and not from a removed user of the same name.
    fn belongs_to(&self, user_created_at_ms: u64, committed_at: Timestamp) -> bool {
        match self.user_created_at_ms {
            Some(recorded) => recorded == user_created_at_ms,
            None => committed_at.ms() + CLOCK_BOUND_MS >= user_created_at_ms,
        }
    }

    /// Any node can hold the record, so it omits the results if they include a row that its class confines.
    fn to_operation(&self, key: &Key, classes: &Classes) -> wire::Operation {
        let is_confined =
            |row: &proto::Row| classes.of(&Key::FIRST_USER.sibling(&row.key)).confining_label().is_some();
        let mut kept = self.clone();
        if let Some(response) = &mut kept.response
            && (response.encoded_len() > RESULTS_KEPT_MAX_BYTES
                || response.results.iter().filter_map(|result| result.row.as_ref()).any(is_confined))
        {
            (response.results, response.results_missing) = (Vec::new(), true);
        }
        let put = wire::Put {
            value: kept.encode_to_vec().into(),
            ttl_ms: RECORD_TTL.as_millis() as u64,
            ..Default::default()
        };
        wire::Operation { key: key.to_bytes(), condition: None, change: Some(Change::Put(put)) }
    }

    fn into_response(self, committed_at: Timestamp) -> Result<proto::TxnResponse, Problem> {
        let key = self.failed_key;
        match self.response {
            Some(response) => Ok(proto::TxnResponse { ts: committed_at.0, ..response }),
            None if !self.refusal.is_empty() => {
                let node = NodeId(self.refused_by);
                let cause = Cause::Failure { node, code: FailureCode::FailureInvalid, message: self.refusal };
                Err(Error::Invalid(cause)).or_problem(CANNOT_COMMIT)
            }
            None if self.bound_exceeded => {
                Err(Error::Invalid(Cause::BoundExceeded { key })).or_problem("cannot increment the key")
            }
            None if self.overflow => {
                Err(Error::Invalid(Cause::SumTooLarge { key })).or_problem("cannot increment the key")
            }
            None => Err(Error::Invalid(Cause::NotANumber { key })).or_problem("cannot increment the key"),
        }
    }
}
