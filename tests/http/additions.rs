//! Bounds, puts that keep a TTL, and large transactions through REST and gRPC.

use nodenomad_api::proto::{self, operation::Kind};
use serde_json::json;

use crate::support::{Cluster, Http, ts};

#[tokio::test(flavor = "multi_thread")]
async fn a_bound_refuses_the_whole_request_and_names_its_key() {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    let filled = http.post("/v1/kv/incr").json(json!({"key": "stock", "by": 2, "max": 2})).await.ok();
    assert_eq!(filled["value"], 2);
    let buy = |order: &str| {
        let (take, put) =
            (json!({"key": "stock", "by": -1, "min": 0}), json!({"key": order, "value": "paid"}));
        http.post("/v1/txn").json(json!({"then": [{"incr": take}, {"put": put}]}))
    };
    assert_eq!(buy("order/1").await.ok()["results"][0]["value"], 1);
    assert_eq!(buy("order/2").header("idempotency-key", "2").await.ok()["results"][0]["value"], 0);
    for request in [buy("order/3"), buy("order/3").header("idempotency-key", "3")] {
        assert_eq!(request.await.problem(409, "bound_exceeded")["key"], "stock");
    }

    let add = |by| {
        let add = Some(proto::AddOperation { by, ttl_ms: 0, min: Some(0), max: None });
        proto::AddRequest { key: "stock".into(), add, id: None }
    };
    let refused = http.call::<proto::IncrResponse>("Kv/Add", &add(-1)).await.unwrap_err();
    assert_eq!(refused.expect(9, "bound_exceeded").key, "stock");
    assert_eq!(http.call::<proto::IncrResponse>("Kv/Add", &add(5)).await.unwrap().value, 5);
    buy("order/3").header("idempotency-key", "3").await.problem(409, "bound_exceeded");

    let rest = http.get("/v1/range?prefix=order/&start=order/2").await.ok();
    assert!(rest["rows"][0]["key"] == "order/2" && rest["rows"][1].is_null(), "{rest}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_keeps_a_ttl_and_can_be_large() {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    http.put("/v1/kv?key=cart&ttl_ms=3600000").body("old").await.expect(200);
    let row = async || http.get("/v1/kv?key=cart").header("accept", "application/json").await.ok();
    let before = row().await;
    let put = json!({"key": "cart", "value": "new", "keep_ttl": true});
    http.post("/v1/txn").json(json!({"then": [{"put": put}]})).await.ok();
    let after = row().await;
    assert!(after["value"] == "new" && after["expires_at_ms"] == before["expires_at_ms"], "{before} {after}");

    let get =
        |n: u32| proto::Operation { key: n.to_string().into(), kind: Some(Kind::Get(Default::default())) };
    // The branch that is not executed counts towards the limit, and costs little.
    let request = |count| proto::TxnRequest {
        then: vec![get(0)],
        otherwise: (1..count).map(get).collect(),
        ..Default::default()
    };
    assert!(http.call::<proto::TxnResponse>("Kv/Txn", &request(100_000)).await.unwrap().done);
    http.call::<proto::TxnResponse>("Kv/Txn", &request(100_001)).await.unwrap_err().expect(8, "too_large");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_snapshot_advances_only_for_a_change_within_the_limit_of_a_scan() {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    let at = ts(&http.put("/v1/kv?key=a1").body("1").await.ok()["ts"]);
    http.put("/v1/kv?key=a2").body("2").await.expect(200);
    let prefix = vec![proto::KeyRange { prefix: "a".into(), ..Default::default() }];
    // `None` means that the transaction must restart.
    for (limits, stays) in
        [([1, 0], Some(true)), ([-1, 1], Some(false)), ([0, 1], Some(false)), ([0, -1], None)]
    {
        let (reading, earlier) = (prefix.clone(), prefix.clone());
        let request = proto::SnapshotRequest {
            extend: at,
            reading,
            earlier,
            limits: limits.to_vec(),
            ..Default::default()
        };
        let response: proto::SnapshotResponse = http.call("Kv/Snapshot", &request).await.unwrap();
        assert_eq!(response.partial.then_some(response.at == at), stays, "{limits:?}");
    }
}
