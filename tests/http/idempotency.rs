//! Retried writes: `Idempotency-Key` in REST and `WriteId` in gRPC.

use futures_util::future::join_all;
use nodenomad_api::proto::{self, operation::Kind};
use serde_json::json;
use tokio::io::AsyncWriteExt;

use crate::support::grpc::frame;
use crate::support::process::commands::succeeds;
use crate::support::{Cluster, Http, eventually, single_with};

async fn value(http: &Http, key: &str) -> String {
    http.get(&format!("/v1/kv?key={key}")).await.text().to_owned()
}

#[tokio::test(flavor = "multi_thread")]
async fn duplicates_take_effect_once_and_get_the_first_response() {
    let cluster = single_with("--split-at m");
    let http = Http::admin(&cluster, 0).await;
    let keyed = |key: &str| http.with_header("idempotency-key", key);

    // Concurrent duplicates can get 409, but never another result.
    for round in 1..=10 {
        let incr = keyed(&format!("incr-{round}")).post("/v1/kv/incr").json(json!({ "key": "count" }));
        let replies = join_all((0..8).map(|_| incr.clone().into_future())).await;
        let last = incr.await.ok();
        assert_eq!(last["value"], round);
        assert!(replies.iter().any(|reply| reply.status == 200));
        for reply in replies.into_iter().filter(|reply| reply.status != 409) {
            assert_eq!(reply.ok(), last);
        }
    }
    assert_eq!(value(&http, "count").await, "10");

    // A late duplicate neither fails its own condition nor undoes a later write.
    let create = keyed("create").put("/v1/kv?key=a").header("if-none-match", "*").body("1");
    let delete = keyed("delete").delete("/v1/kv?key=a");
    let (created, deleted) = (create.clone().await.ok(), delete.clone().await.ok());
    http.put("/v1/kv?key=a").body("later").await.ok();
    assert_eq!((create.await.ok(), delete.await.ok()), (created, deleted));
    assert_eq!(value(&http, "a").await, "later");

    // A failure stays a failure after its cause has gone.
    let refused = keyed("refused").put("/v1/kv?key=a").header("if-none-match", "*").body("never");
    let not_a_number = keyed("nan").post("/v1/kv/incr").json(json!({ "key": "a" }));
    for _ in 0..2 {
        assert_eq!(refused.clone().await.problem(412, "condition_failed")["current"]["value"], "later");
        not_a_number.clone().await.problem(409, "not_a_number");
        http.delete("/v1/kv?key=a").await.ok();
    }

    // The key, the value, the options, the condition and the method all belong to the request.
    keyed("one").put("/v1/kv?key=b").body("1").await.ok();
    for other in [
        keyed("one").put("/v1/kv?key=c").body("1"),
        keyed("one").put("/v1/kv?key=b").body("2"),
        keyed("one").put("/v1/kv?key=b&ttl_ms=1").body("1"),
        keyed("one").put("/v1/kv?key=b").header("if-match", "*").body("1"),
        keyed("one").delete("/v1/kv?key=b"),
    ] {
        other.await.problem(422, "idempotency_mismatch");
    }
    keyed(&"k".repeat(256)).put("/v1/kv?key=c").await.problem(400, "invalid");
    keyed("batch").post("/v1/batch").body(r#"{"key":"c","value":"1"}"#).await.problem(400, "invalid");
    // An operation that cannot record its response refuses the key, unless repeating it is harmless.
    let tokens = http.get("/v1/tokens").await.ok()["tokens"].as_array().unwrap().len();
    let refusal =
        keyed("token").post("/v1/tokens").json(json!({ "user": "admin" })).await.problem(400, "invalid");
    assert_eq!(refusal["error"], "this request cannot have the header Idempotency-Key");
    assert_eq!(http.get("/v1/tokens").await.ok()["tokens"].as_array().unwrap().len(), tokens);
    keyed("setting").put("/v1/config/undo_window_ms").json(json!({ "value": "7m" })).await.ok();

    // A row that is too large to record must not be reported as absent.
    http.put("/v1/kv?key=large").body(vec![b'v'; 100_000]).await.ok();
    let refused = keyed("large").put("/v1/kv?key=large").header("if-none-match", "*");
    for _ in 0..2 {
        assert_ne!(refused.clone().await.problem(412, "condition_failed").get("current"), Some(&json!(null)));
    }

    // Each user has its own keys, and needs no permission beyond that for the write.
    succeeds(&cluster, "role add logs write:log/");
    succeeds(&cluster, "user add ann --role logs");
    let ann = Http::user(&cluster, 0, "ann").await.with_header("idempotency-key", "one");
    ann.put("/v1/kv?key=b").body("1").await.problem(403, "forbidden");
    let first = ann.put("/v1/kv?key=log/1").body("1").await.ok();
    assert_eq!(ann.put("/v1/kv?key=log/1").body("1").await.ok(), first);

    // A recorded response needs the permission, and a new user of the same name has no records.
    succeeds(&cluster, "role add only-b read:b");
    succeeds(&cluster, "user add bob --role only-b");
    let read = |bob: &Http| {
        bob.post("/v1/txn")
            .header("idempotency-key", "read")
            .json(json!({ "then": [{ "get": { "key": "b" } }] }))
    };
    let bob = Http::user(&cluster, 0, "bob").await;
    assert_eq!(read(&bob).await.ok()["results"][0]["row"]["value"], "1");
    http.post("/v1/users/bob/roles").json(json!({ "revoke": ["only-b"] })).await.ok();
    eventually("the role is revoked", async || bob.get("/v1/kv?key=b").await.status == 403).await;
    read(&bob).await.problem(403, "forbidden");
    http.delete("/v1/users/bob").await.expect(204);
    succeeds(&cluster, "user add bob --role only-b");
    http.put("/v1/kv?key=b").body("2").await.ok();
    assert_eq!(read(&Http::user(&cluster, 0, "bob").await).await.ok()["results"][0]["row"]["value"], "2");

    let rows = http.get("/v1/range?keys_only=true").await.ok();
    let keys: Vec<_> = rows["rows"].as_array().unwrap().iter().map(|row| row["key"].as_str()).collect();
    assert_eq!(keys, ["b", "count", "large", "log/1"].map(Some), "the records are hidden");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_confined_row_is_not_recorded() {
    let cluster = Cluster::single();
    succeeds(&cluster, "node label n1 country=de --yes");
    succeeds(&cluster, "class set de/ persistent placement=performance label=country=de --yes");
    let http = Http::admin(&cluster, 0).await;
    http.put("/v1/kv?key=de/1").body("secret").await.ok();
    let refused = http.put("/v1/kv?key=de/1").header("idempotency-key", "k").header("if-none-match", "*");
    assert_eq!(refused.clone().await.problem(412, "condition_failed")["current"]["value"], "secret");
    assert_eq!(refused.await.problem(412, "condition_failed").get("current"), None);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_new_user_does_not_inherit_the_write_ids_of_its_name() {
    let cluster = Cluster::single();
    for expected in [1, 2] {
        succeeds(&cluster, "user add bob --role writer");
        let bob = Http::user(&cluster, 0, "bob").await;
        let gateways: proto::GatewaysResponse =
            bob.call("Kv/Gateways", &proto::GatewaysRequest {}).await.unwrap();
        for retry in [false, true] {
            let id = proto::WriteId {
                client: 7,
                sequence: 1,
                lowest_awaited: 1,
                first_seen: gateways.seen,
                retry,
            };
            let incr = proto::IncrRequest { key: "count".into(), by: 1, id: Some(id), ..Default::default() };
            let response: proto::IncrResponse = bob.call("Kv/Incr", &incr).await.unwrap();
            assert_eq!(response.value, expected);
        }
        succeeds(&cluster, "user rm bob -y");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_write_whose_response_was_lost_is_applied_once_at_any_node() {
    let (mut cluster, _client) = Cluster::start_replicated(3, "m").await;
    let doomed = Http::admin(&cluster, 2).await;
    let others = [doomed.at(&cluster, 0).accepted().await, doomed.at(&cluster, 1).accepted().await];
    let gateways: proto::GatewaysResponse =
        doomed.call("Kv/Gateways", &proto::GatewaysRequest {}).await.unwrap();
    let id = |sequence, retry| {
        Some(proto::WriteId { client: 7, sequence, lowest_awaited: 1, first_seen: gateways.seen, retry })
    };
    let add = |key: &'static str| proto::Operation {
        key: key.into(),
        kind: Some(Kind::Incr(proto::IncrOperation { by: 1, ttl_ms: 0 })),
    };
    let incr =
        |retry| proto::IncrRequest { key: "incr".into(), by: 1, id: id(1, retry), ..Default::default() };
    let txn =
        |retry| proto::TxnRequest { then: vec![add("a"), add("z")], id: id(2, retry), ..Default::default() };
    let body = json!({ "then": [{ "incr": { "key": "b" } }, { "incr": { "key": "y" } }] }).to_string();

    // The first attempts commit, but nothing reads their responses.
    let mut socket = doomed.connect("http/1.1").await.unwrap();
    let head = doomed.head_text("POST", "/v1/txn");
    let text = format!("{head}idempotency-key: lost\r\ncontent-length: {}\r\n\r\n{body}", body.len());
    socket.write_all(text.as_bytes()).await.unwrap();
    drop(doomed.grpc("Kv/Incr").body(frame(&incr(false))).stream().await);
    drop(doomed.grpc("Kv/Txn").body(frame(&txn(false))).stream().await);
    eventually("the transaction has committed", async || value(&others[0], "y").await == "1").await;
    drop(socket);

    let resend = async |http: &Http| {
        let http = http.with_header("nomad-timeout-ms", "50000");
        let rest = http.post("/v1/txn").header("idempotency-key", "lost").body(body.clone()).await.ok();
        let incr: proto::IncrResponse = http.call("Kv/Incr", &incr(true)).await.unwrap();
        let txn: proto::TxnResponse = http.call("Kv/Txn", &txn(true)).await.unwrap();
        assert!(rest["results"][1]["value"] == 1 && incr.value == 1 && txn.done, "{rest} {incr:?} {txn:?}");
        for key in ["a", "b", "incr", "y", "z"] {
            assert_eq!(value(&http, key).await, "1", "{key}");
        }
        (rest, incr, txn.ts)
    };
    let first = resend(&doomed).await;
    assert_eq!(resend(&others[0]).await, first);
    cluster.nodes[2].kill();
    assert_eq!(resend(&others[1]).await, first);

    // Another user's write with the same ID is another write.
    succeeds(&cluster, "user add ann --role admin --timeout 50s");
    let ann = Http::user(&cluster, 0, "ann").await;
    assert_eq!(ann.call::<proto::IncrResponse>("Kv/Incr", &incr(false)).await.unwrap().value, 2);
}
