//! The model's calls through the native client.

use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_api::proto::{self, condition::Test, operation::Kind};
use nodenomad_client::{
    BranchOperation, BranchResult, Branches, Cause, Change, ChangeKind, Client, Expected, RangeQuery,
    ReadOptions, Value,
};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::wire::Refusal;

use super::Outcome;
use super::reference::{Listing, Scan};

fn row(key: &Bytes, Value { value, stamp, expires_at_ms }: Value) -> proto::Row {
    proto::Row {
        key: key.clone(),
        value,
        ts: stamp.0,
        expires_at_ms: expires_at_ms.unwrap_or(0),
        collection: false,
    }
}

fn options(at: u64) -> ReadOptions {
    ReadOptions { at: (at != 0).then_some(Timestamp(at)), ..ReadOptions::default() }
}

fn key_range(range: &proto::KeyRange) -> KeyRange {
    let bound = |name: &Bytes| Key::from_name(name).ok();
    let bounds = KeyRange::new(bound(&range.start).unwrap_or(Key::FIRST_USER), bound(&range.end));
    KeyRange::with_prefix(&range.prefix).unwrap().intersection(&bounds)
}

pub async fn get(client: &Client, key: &Bytes, at: u64) -> Option<proto::Row> {
    client.get_with(key, &options(at)).await.unwrap().map(|value| row(key, value))
}

pub async fn txn(client: &Client, request: &proto::TxnRequest) -> Outcome {
    let condition = |check: &proto::TxnCondition| {
        let expected = match check.condition.clone().unwrap().test.unwrap() {
            Test::Exists(true) => Expected::Present,
            Test::Exists(false) => Expected::Absent,
            Test::Value(value) => Expected::Value(value),
            Test::Ts(ts) => Expected::Stamp(Timestamp(ts)),
        };
        (check.key.clone(), expected)
    };
    let operation = |proto::Operation { key, kind }| match kind.unwrap() {
        Kind::Get(_) => BranchOperation::Get { key },
        Kind::Put(proto::PutOperation { value, ttl_ms }) => {
            BranchOperation::Put { key, value, ttl: (ttl_ms != 0).then_some(Duration::from_millis(ttl_ms)) }
        }
        Kind::Delete(_) => BranchOperation::Delete { key },
        Kind::Incr(proto::IncrOperation { by, .. }) => BranchOperation::Incr { key, by },
        other => unreachable!("the model does not generate {other:?}"),
    };
    let branches = Branches {
        conditions: request.conditions.iter().map(condition).collect(),
        then: request.then.iter().cloned().map(operation).collect(),
        otherwise: request.otherwise.iter().cloned().map(operation).collect(),
    };
    let outcome = client.if_then_else(branches).await.map_err(|error| match error.cause() {
        Cause::NotANumber { .. } | Cause::Refused { reason: Refusal::NotANumber, .. } => "not_a_number",
        Cause::SumTooLarge { .. } | Cause::Refused { reason: Refusal::Overflow, .. } => "overflow",
        _ => panic!("{error:?}"),
    })?;
    let branch = if outcome.held { &request.then } else { &request.otherwise };
    let results = branch.iter().zip(outcome.results.unwrap()).map(|(operation, result)| {
        let empty = proto::OperationResult::default();
        match result {
            BranchResult::Found(found) => {
                proto::OperationResult { row: found.map(|value| row(&operation.key, value)), ..empty }
            }
            BranchResult::Written => empty,
            BranchResult::Deleted { existed } => proto::OperationResult { existed, ..empty },
            BranchResult::Number(value) => proto::OperationResult { value, ..empty },
        }
    });
    Ok(proto::TxnResponse {
        done: outcome.held,
        ts: outcome.stamp.0,
        results: results.collect(),
        results_missing: false,
    })
}

pub async fn range(client: &Client, scan: &Scan) -> Listing {
    let Scan { at, reverse, keys_only, limit, .. } = *scan;
    let query = RangeQuery { range: key_range(&scan.range), limit, reverse, options: options(at) };
    let rows = if keys_only { client.range_without_values(query) } else { client.range(query) };
    let rows = rows.map_ok(|it| {
        row(&it.key, Value { value: it.value, stamp: it.stamp, expires_at_ms: it.expires_at_ms })
    });
    Listing { rows: rows.try_collect().await.unwrap(), folders: Vec::new() }
}

pub async fn changes(client: &Client, range: &proto::KeyRange, after: u64) -> Vec<proto::ChangesResponse> {
    let now = client.watch(key_range(range), None).await.unwrap().progress();
    let change = |change: Change| {
        let (kind, value, expires_at_ms) = match change.kind {
            ChangeKind::Put { value, expires_at_ms } => {
                (proto::ChangeKind::Put, value, expires_at_ms.unwrap_or(0))
            }
            ChangeKind::Deleted => (proto::ChangeKind::Deleted, Bytes::new(), 0),
            other => panic!("{other:?}"),
        };
        proto::Change { key: change.key.to_name(), kind: kind.into(), value, expires_at_ms, previous: None }
    };
    let sets = client.watch_until(key_range(range), Timestamp(after), now).map_ok(|set| {
        proto::ChangesResponse { ts: set.stamp.0, changes: set.changes.into_iter().map(change).collect() }
    });
    sets.try_collect().await.unwrap()
}
