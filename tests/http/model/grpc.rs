//! The model's calls through gRPC.

use bytes::Bytes;
use nodenomad_api::proto::{self, operation::Kind};

use super::Outcome;
use super::reference::{Listing, Scan};
use crate::support::Http;
use crate::support::grpc::Status;

fn code(status: Status) -> String {
    assert_eq!(status.grpc, Some(if status.error.code == "conflict" { 10 } else { 9 }), "{status:?}");
    status.error.code
}

pub async fn snapshot(http: &Http) -> u64 {
    http.call::<proto::SnapshotResponse>("Kv/Snapshot", &proto::SnapshotRequest::default()).await.unwrap().at
}

pub async fn get(http: &Http, key: &Bytes, at: u64) -> Option<proto::Row> {
    let request = proto::GetRequest { key: key.clone(), at, ..Default::default() };
    http.call::<proto::GetResponse>("Kv/Get", &request).await.unwrap().row
}

pub async fn write(
    http: &Http,
    proto::Operation { key, kind }: proto::Operation,
    condition: Option<proto::Condition>,
    id: Option<proto::WriteId>,
) -> Outcome {
    let (done, ts, row, existed, value) = match kind.unwrap() {
        Kind::Put(proto::PutOperation { value, ttl_ms }) => {
            let request = proto::PutRequest { key, value, ttl_ms, condition, id, allow_accepted: true };
            let it: proto::PutResponse = http.call("Kv/Put", &request).await.map_err(code)?;
            (it.done, it.ts, it.current, false, 0)
        }
        Kind::Delete(_) => {
            let request = proto::DeleteRequest { key, condition, id, allow_accepted: true };
            let it: proto::DeleteResponse = http.call("Kv/Delete", &request).await.map_err(code)?;
            (it.done, it.ts, it.current, it.existed, 0)
        }
        Kind::Incr(proto::IncrOperation { by, ttl_ms }) => {
            let request = proto::IncrRequest { key, by, id, ttl_ms, allow_accepted: true };
            let it: proto::IncrResponse = http.call("Kv/Incr", &request).await.map_err(code)?;
            (true, it.ts, None, false, it.value)
        }
        other => unreachable!("the model makes no single write of {other:?}"),
    };
    let results = vec![proto::OperationResult { row, existed, value }];
    Ok(proto::TxnResponse { done, ts, results, results_missing: false })
}

pub async fn txn(http: &Http, request: &proto::TxnRequest) -> Outcome {
    http.call("Kv/Txn", request).await.map_err(code)
}

pub async fn range(http: &Http, scan: &Scan) -> Listing {
    let Scan { at, reverse, keys_only, limit, .. } = *scan;
    let request = proto::RangeRequest {
        range: Some(scan.range.clone()),
        limit: limit.unwrap_or(0),
        reverse,
        keys_only,
        at,
    };
    let pages = http.call_streaming::<proto::RangeResponse>("Kv/Range", &request).await.unwrap();
    let pages = pages.collect().await.unwrap();
    assert!(
        pages[0].at != 0 && (at == 0 || at == pages[0].at) && pages.iter().all(|page| page.at == pages[0].at)
    );
    Listing { rows: pages.into_iter().flat_map(|page| page.rows).collect(), folders: Vec::new() }
}

pub async fn changes(http: &Http, range: &proto::KeyRange, after: u64) -> Vec<proto::ChangesResponse> {
    let request = proto::ChangesRequest { range: Some(range.clone()), after, once: true, previous: false };
    let messages = http.call_streaming::<proto::ChangesResponse>("Kv/Changes", &request).await.unwrap();
    let mut messages = messages.collect().await.unwrap();
    assert!(messages[0].changes.is_empty() && messages.is_sorted_by_key(|message| message.ts));
    messages.retain(|message| !message.changes.is_empty());
    messages
}
