//! The tickets with which callers of REST and gRPC take turns.

use base64::Engine as _;
use base64::prelude::BASE64_URL_SAFE_NO_PAD;
use nodenomad_api::proto;
use serde_json::json;

use crate::support::process::commands::succeeds;
use crate::support::{Cluster, Http};

#[tokio::test(flavor = "multi_thread")]
async fn a_conflict_has_a_ticket_that_only_a_writer_can_redeem() {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    let mut body = json!({"reads": [{"key": "stock"}], "then": [{"put": {"key": "stock", "value": "mine"}}]});
    body["at"] = http.get("/v1/snapshot").await.ok()["at"].clone();
    http.put("/v1/kv?key=stock").body("other").await.ok();
    let conflict = http.post("/v1/txn").json(body.clone()).await.problem(409, "conflict");
    let text = conflict["ticket"].as_str().unwrap();

    // The ticket of a declined turn loses its time limit.
    let ticket = BASE64_URL_SAFE_NO_PAD.decode(text).unwrap().into();
    let request = proto::SnapshotRequest { ticket, client: 7, ..Default::default() };
    let granted: proto::SnapshotResponse = http.call("Kv/Snapshot", &request).await.unwrap();
    assert!(granted.at != 0 && granted.ticket.len() == request.ticket.len(), "{granted:?}");
    succeeds(&cluster, "user add ann --role reader");
    let reader = Http::user(&cluster, 0, "ann").await;
    let declined: proto::SnapshotResponse = reader.call("Kv/Snapshot", &request).await.unwrap();
    assert!(declined.at != 0 && declined.ticket.len() < request.ticket.len(), "{declined:?}");

    body["at"] = http.get(&format!("/v1/snapshot?ticket={text}")).await.ok()["at"].clone();
    body["ticket"] = json!("AAAA");
    http.post("/v1/txn").json(body.clone()).await.problem(400, "invalid");
    http.get("/v1/snapshot?ticket=AAAA").await.problem(400, "invalid");
    assert_eq!(http.get("/v1/kv?key=stock").await.text(), "other");
    body["ticket"] = json!(text);
    http.post("/v1/txn").json(body).await.ok();
    assert_eq!(http.get("/v1/kv?key=stock").await.text(), "mine");
}
