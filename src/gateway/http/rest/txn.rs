//! `/v1/txn` and `/v1/snapshot`: transactions. Except for a turn, they keep no state on the server between requests.

use std::fmt;
use std::marker::PhantomData;
use std::num::NonZeroU64;

use axum::extract::Request;
use serde::de::{Error as _, SeqAccess, Visitor};
use serde::{Deserialize, Deserializer, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::headers::IDEMPOTENCY_KEY;
use super::kv::Increment;
use super::row::{Row, key_range};
use nodenomad_api::data::{idempotent, read, turns, write};
use nodenomad_api::extract::{NoParameters, parse_json, read_body};
use nodenomad_api::json::{Base64, Object, Text, either, integer, object, required};
use nodenomad_api::proto::{self, condition::Test, operation::Kind, read::What};
use nodenomad_api::{Call, Json, Problem, Query, Ts};
use nodenomad_client::TRANSACTION_KEYS_MAX;

/// The maximum size of the body of a transaction.
pub const TXN_BODY_MAX_BYTES: usize = 72 << 20;

/// A conditional transaction has `if`, `then` and `else`. An optimistic transaction has `at`, `reads` and `then`.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"if": [{"key": "/lock", "exists": false}], "then": [{"put": {"key": "/lock", "value": "me"}}]}))]
pub struct Transaction {
    /// The conditions, which must all hold.
    #[serde(default, rename = "if", deserialize_with = "bounded")]
    conditions: Vec<Condition>,
    /// Executed if all conditions hold.
    #[serde(default, deserialize_with = "bounded")]
    then: Vec<Operation>,
    /// Executed if a condition does not hold.
    #[serde(default, rename = "else", deserialize_with = "bounded")]
    otherwise: Vec<Operation>,
    /// The timestamp at which the client read, from `/v1/snapshot`.
    at: Option<Ts>,
    /// What the client read at `at`, including keys that did not exist.
    #[serde(default, deserialize_with = "bounded")]
    reads: Vec<Read>,
    /// The `cursor` of a batch from `/v1/feeds/follow`, which the commit marks as consumed. It excludes `if` and `else`.
    /// Unless the feed is at the start of that batch, the request fails with status 409 and the reason `feed_moved`.
    #[schema(pattern = "^([0-9a-f]{2}){17,}$")]
    advance: Option<String>,
    /// The ticket with which the snapshot was taken. The request ends that turn, even if it has no operations.
    ticket: Option<Base64>,
}

/// A key, and one test: `exists`, `value`, `value_b64` or `ts`.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Condition {
    key: Option<Text>,
    key_b64: Option<Base64>,
    exists: Option<bool>,
    value: Option<Text>,
    value_b64: Option<Base64>,
    /// The key was last written at this timestamp.
    ts: Option<Ts>,
}

#[derive(Deserialize, ToSchema)]
#[serde(rename_all = "snake_case", deny_unknown_fields)]
enum Operation {
    #[serde(deserialize_with = "object")]
    Get(NamedKey),
    #[serde(deserialize_with = "object")]
    Put(Put),
    #[serde(deserialize_with = "object")]
    Del(NamedKey),
    #[serde(deserialize_with = "object")]
    Incr(Increment),
}

/// Either `key` or `key_b64` is required.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct NamedKey {
    key: Option<Text>,
    key_b64: Option<Base64>,
}

/// A key and a value are required, each as text or as base64.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Put {
    key: Option<Text>,
    key_b64: Option<Base64>,
    value: Option<Text>,
    value_b64: Option<Base64>,
    /// The time to live, in milliseconds.
    #[serde(default, deserialize_with = "integer")]
    #[schema(value_type = Option<u64>, minimum = 1)]
    ttl_ms: Option<NonZeroU64>,
    /// An existing value passes on its expiry time, and `ttl_ms` applies only to a new key.
    #[serde(default)]
    keep_ttl: bool,
}

/// A key, or a range with `prefix`, `start` and `end`. A range also covers keys that are inserted into it.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct Read {
    key: Option<Text>,
    key_b64: Option<Base64>,
    prefix: Option<Text>,
    prefix_b64: Option<Base64>,
    start: Option<Text>,
    start_b64: Option<Base64>,
    end: Option<Text>,
    end_b64: Option<Base64>,
}

#[derive(Serialize, ToSchema)]
pub struct TransactionResult {
    /// Whether the conditions held, so that `then` was executed.
    done: bool,
    /// The commit timestamp.
    ts: Ts,
    /// One result for each executed operation. It is absent if the transaction committed, but the results were lost.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    results: Option<Vec<OperationResult>>,
}

/// The result of a put is empty.
#[derive(Default, Serialize, ToSchema)]
struct OperationResult {
    /// For a get: the row, or null if the key does not exist.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(value_type = Option<Row>)]
    row: Option<Option<Row>>,
    /// For a delete: whether the key existed.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    existed: Option<bool>,
    /// For an increment: the sum.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    value: Option<i64>,
    /// The sum as a string, for programs that round large numbers.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    value_text: Option<String>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct SnapshotParameters {
    /// The `ticket` of a conflict. The request then waits for the transaction's turn, during which other writes of the keys
    /// that it has read wait. A turn lasts less than 2 s.
    ticket: Option<Base64>,
}

#[derive(Serialize, ToSchema)]
pub struct Snapshot {
    at: Ts,
}

/// Commit a transaction
///
/// Applies all operations of one branch atomically, across any keys. A key can appear only once in each list. An
/// optimistic transaction fails with status 409 if anything in `reads` has changed or expired since `at`.
#[utoipa::path(
    post, path = "/v1/txn", tag = "Transactions", operation_id = "commit_transaction",
    params(("Idempotency-Key" = Option<String>, Header, nullable = false, pattern = "^[!-~]{1,255}$", description = "Makes a retry safe for 24 hours: it gets the first response, and changes nothing."),),
    request_body = Transaction,
    responses((status = 200, description = "One branch has committed.", body = TransactionResult)),
)]
pub async fn txn(
    call: Call,
    _: Query<NoParameters>,
    request: Request,
) -> Result<Json<TransactionResult>, Problem> {
    let idempotency_key = request.headers().get(IDEMPOTENCY_KEY).cloned();
    let request = parse_json::<Transaction>(&read_body(request, TXN_BODY_MAX_BYTES).await?)?.into_proto()?;
    let response = match idempotency_key {
        Some(key) => Box::pin(idempotent::txn(&call, key.as_bytes(), request.clone())).await?,
        None => write::txn(&call, request.clone()).await?,
    };
    let branch = if response.done { request.then } else { request.otherwise };
    let results = branch.into_iter().zip(response.results).map(|(operation, result)| match operation.kind {
        Some(Kind::Get(_)) => OperationResult { row: Some(result.row.map(Row::from)), ..Default::default() },
        Some(Kind::Delete(_)) => OperationResult { existed: Some(result.existed), ..Default::default() },
        Some(Kind::Incr(_) | Kind::Add(_)) => OperationResult {
            value: Some(result.value),
            value_text: Some(result.value.to_string()),
            ..Default::default()
        },
        Some(Kind::Put(_) | Kind::PutKeepingTtl(_)) | None => OperationResult::default(),
    });
    let results = (!response.results_missing).then(|| results.collect());
    Ok(Json(TransactionResult { done: response.done, ts: Ts(response.ts), results }))
}

/// Take a snapshot
///
/// Returns a timestamp at or above every write that was acknowledged before this request. Reads with this `at` see one
/// consistent state of all keys, for as long as the history is retained.
#[utoipa::path(
    get, path = "/v1/snapshot", tag = "Transactions", operation_id = "take_snapshot",
    params(SnapshotParameters),
    responses((status = 200, description = "The timestamp.", body = Snapshot)),
)]
pub async fn snapshot(
    call: Call,
    Query(parameters): Query<SnapshotParameters>,
) -> Result<Json<Snapshot>, Problem> {
    if let Some(Base64(ticket)) = parameters.ticket {
        turns::wait(&call, ticket).await?;
    }
    Ok(Json(Snapshot { at: Ts(read::snapshot(&call, &[]).await?.0) }))
}

impl Transaction {
    fn into_proto(self) -> Result<proto::TxnRequest, Problem> {
        if self.advance.as_deref() == Some("") {
            return Err(Problem::invalid("`advance` is not the cursor of a batch"));
        }
        Ok(proto::TxnRequest {
            conditions: self.conditions.into_iter().map(Condition::into_proto).collect::<Result<_, _>>()?,
            then: self.then.into_iter().map(Operation::into_proto).collect::<Result<_, _>>()?,
            otherwise: self.otherwise.into_iter().map(Operation::into_proto).collect::<Result<_, _>>()?,
            at: self.at.map_or(0, |at| at.0),
            reads: self.reads.into_iter().map(Read::into_proto).collect::<Result<_, _>>()?,
            id: None,
            advance: self.advance.unwrap_or_default(),
            ticket: self.ticket.map(|ticket| ticket.0).unwrap_or_default(),
        })
    }
}

impl Condition {
    fn into_proto(self) -> Result<proto::TxnCondition, Problem> {
        let test = match (self.exists, either("value", self.value, self.value_b64)?, self.ts) {
            (Some(exists), None, None) => Test::Exists(exists),
            (None, Some(value), None) => Test::Value(value),
            (None, None, Some(ts)) => Test::Ts(ts.0),
            _ => {
                return Err(Problem::invalid(
                    "a condition has exactly one of `exists`, `value`, `value_b64` and `ts`",
                ));
            }
        };
        let condition = Some(proto::Condition { test: Some(test) });
        Ok(proto::TxnCondition { key: required("key", self.key, self.key_b64)?, condition })
    }
}

impl Operation {
    fn into_proto(self) -> Result<proto::Operation, Problem> {
        let (key, key_b64, kind) = match self {
            Operation::Get(named) => (named.key, named.key_b64, Kind::Get(proto::GetOperation {})),
            Operation::Del(named) => (named.key, named.key_b64, Kind::Delete(proto::DeleteOperation {})),
            Operation::Incr(increment) => return increment.into_operation(),
            Operation::Put(put) => {
                let (value, ttl_ms) =
                    (required("value", put.value, put.value_b64)?, put.ttl_ms.map_or(0, NonZeroU64::get));
                let kind = if put.keep_ttl { Kind::PutKeepingTtl } else { Kind::Put };
                (put.key, put.key_b64, kind(proto::PutOperation { value, ttl_ms }))
            }
        };
        Ok(proto::Operation { key: required("key", key, key_b64)?, kind: Some(kind) })
    }
}

impl Read {
    fn into_proto(self) -> Result<proto::Read, Problem> {
        let bounds = [(self.prefix, self.prefix_b64), (self.start, self.start_b64), (self.end, self.end_b64)];
        let is_range = bounds.iter().any(|(text, base64)| text.is_some() || base64.is_some());
        let what = match (either("key", self.key, self.key_b64)?, is_range) {
            (Some(key), false) => What::Key(key),
            (None, true) => What::Range(key_range(bounds)?),
            _ => return Err(Problem::invalid("an entry of `reads` has either a key or a range")),
        };
        Ok(proto::Read { what: Some(what) })
    }
}

/// Deserializes a list that fits into a transaction. A parsed element is far larger than its text can be.
pub fn bounded<'de, D: Deserializer<'de>, T: Deserialize<'de>>(deserializer: D) -> Result<Vec<T>, D::Error> {
    struct List<T>(PhantomData<T>);

    impl<'de, T: Deserialize<'de>> Visitor<'de> for List<T> {
        type Value = Vec<T>;

        fn expecting(&self, f: &mut fmt::Formatter) -> fmt::Result {
            f.write_str("an array")
        }

        fn visit_seq<A: SeqAccess<'de>>(self, mut elements: A) -> Result<Vec<T>, A::Error> {
            let mut list = Vec::new();
            while let Some(Object(element)) = elements.next_element()? {
                if list.len() == TRANSACTION_KEYS_MAX {
                    return Err(A::Error::custom(format!(
                        "an array can have at most {TRANSACTION_KEYS_MAX} elements"
                    )));
                }
                list.push(element);
            }
            Ok(list)
        }
    }

    deserializer.deserialize_seq(List(PhantomData))
}
