//! The calls for several keys, prefixes, TTLs and batches through REST and gRPC, on every kind of key.

use bytes::Bytes;
use nodenomad_api::data::batch::BATCH_OPERATIONS_MAX;
use nodenomad_api::data::read::{GET_MANY_KEYS_MAX, GET_MANY_MAX_BYTES};
use nodenomad_api::proto::{self, BatchState, expire_request::Change, operation::Kind};
use serde_json::{Value, json};

use crate::support::grpc::Status;
use crate::support::process::commands::succeeds;
use crate::support::{Cluster, Http, eventually, ts};

const PERSON: &str =
    r#"{"title": "person", "x-prefix": "/p/", "properties": {"mail": {"type": "string", "x-unique": true}}}"#;
const HOUR_MS: u64 = 3_600_000;

fn put(key: &'static str, value: &'static str) -> proto::Operation {
    let put = proto::PutOperation { value: value.into(), ttl_ms: 0 };
    proto::Operation { key: key.into(), kind: Some(Kind::Put(put)) }
}

async fn batch(http: &Http, operations: Vec<proto::Operation>) -> Result<proto::BatchResponse, Status> {
    http.call("Kv/Batch", &proto::BatchRequest { operations }).await
}

async fn get_many(http: &Http, keys: Vec<Bytes>) -> Result<proto::GetManyResponse, Status> {
    http.call("Kv/GetMany", &proto::GetManyRequest { keys, ..Default::default() }).await
}

/// Reads a row without renewing it.
async fn peek(http: &Http, key: &str) -> Value {
    http.get(&format!("/v1/kv?key={key}&renew=false")).header("accept", "application/json").await.ok()
}

/// The TTL with which a row was written, if it has one.
fn ttl_ms(row: &Value) -> Option<u64> {
    row["expires_at_ms"].as_u64().map(|at_ms| at_ms - (ts(&row["ts"]) >> 16))
}

#[tokio::test(flavor = "multi_thread")]
async fn keys_are_read_counted_expired_watched_and_deleted_together() {
    let cluster = Cluster::single();
    let admin = Http::admin(&cluster, 0).await;
    succeeds(&cluster, "class set /k/mem/ ephemeral");
    succeeds(&cluster, "map put /k/map field value");
    succeeds(&cluster, "role add app read:/k/ write:/k/ write:/inbox/");
    succeeds(&cluster, "user add ann --role app");
    let http = Http::user(&cluster, 0, "ann").await;

    let counter = json!({"key": "/k/n", "ttl_ms": HOUR_MS});
    let created = http.post("/v1/kv/incr").header("idempotency-key", "1").json(counter).await.ok();
    let incr = proto::IncrRequest { key: "/k/mem/n".into(), by: 1, ttl_ms: HOUR_MS, ..Default::default() };
    http.call::<proto::IncrResponse>("Kv/Incr", &incr).await.unwrap();
    for key in ["/k/n", "/k/mem/n"] {
        assert_eq!(ttl_ms(&peek(&http, key).await), Some(HOUR_MS), "{key}");
        let changed = http.post("/v1/kv/expire").json(json!({"key": key, "ttl_ms": 2 * HOUR_MS})).await.ok();
        assert_eq!(changed, json!({"existed": true}));
        assert_eq!(ttl_ms(&peek(&http, key).await), Some(2 * HOUR_MS), "{key}");
        let persist = proto::ExpireRequest { key: key.into(), change: Some(Change::Persist(true)) };
        assert!(http.call::<proto::ExpireResponse>("Kv/Expire", &persist).await.unwrap().existed);
        assert_eq!(ttl_ms(&peek(&http, key).await), None, "{key}");
    }
    for unclear in [json!({"key": "/k/n"}), json!({"key": "/k/n", "persist": false})] {
        http.post("/v1/kv/expire").json(unclear).await.problem(400, "invalid");
    }
    http.put("/v1/kv?key=/inbox/1").body("unreadable").await.ok();
    let expire = |key: &str| http.post("/v1/kv/expire").json(json!({"key": key, "ttl_ms": HOUR_MS}));
    assert_eq!(expire("/inbox/1").await.ok()["existed"], true);
    assert_eq!(expire("/k/none").await.ok()["existed"], false);
    expire("/other").await.problem(403, "forbidden");

    let keys = json!({"keys": ["/k/n", "/k/none", "/k/mem/n", "/k/map"]});
    let rows = http.post("/v1/kv/get").json(keys).await.ok()["rows"].take();
    let seen = json!([rows[0]["value"], rows[1], rows[2]["value"], rows[3]["collection"], rows[3]["value"]]);
    assert_eq!(seen, json!(["1", null, "1", true, null]), "{rows}");
    get_many(&http, vec!["/k/n".into(), "/inbox/1".into()]).await.unwrap_err().expect(7, "forbidden");
    get_many(&http, vec!["/k/n".into(); GET_MANY_KEYS_MAX + 1]).await.unwrap_err().expect(8, "too_large");
    http.put("/v1/kv?key=/k/n2").body(vec![b'v'; GET_MANY_MAX_BYTES / 512]).await.ok();
    get_many(&http, vec!["/k/n2".into(); 513]).await.unwrap_err().expect(8, "too_large");

    let changes = http.get(&format!("/v1/changes?key=/k/n&from={}&follow=false", ts(&created["ts"]))).await;
    let text = changes.text();
    assert!(text.matches(r#""key":"/k/n""#).count() == 2 && !text.contains("/k/n2"), "{text}");
    http.get("/v1/changes?key=/k/n&prefix=/k/").await.problem(400, "invalid");
    assert_eq!(http.get("/v1/changes?key=/k/mem/n").await.problem(400, "invalid")["reason"], "memory_tier");

    let range = Some(proto::KeyRange { prefix: "/k/".into(), ..Default::default() });
    let request = proto::RangeRequest { range: range.clone(), ..Default::default() };
    let pages = http.call_streaming::<proto::RangeResponse>("Kv/Range", &request).await.unwrap();
    assert_eq!(pages.collect().await.unwrap()[0].skipped_prefixes, ["/k/mem/"]);
    let counted: proto::CountResponse = http.call("Kv/Count", &proto::CountRequest { range }).await.unwrap();
    assert_eq!(counted.count, 4);
    http.get("/v1/kv/count").await.problem(403, "forbidden");

    for empty in [json!({}), json!({"prefix": ""}), json!({"prefix": null})] {
        admin.post("/v1/kv/delete-prefix").json(empty).await.problem(400, "invalid");
    }
    let empty = proto::DeletePrefixRequest::default();
    admin
        .call::<proto::DeletePrefixResponse>("Kv/DeletePrefix", &empty)
        .await
        .unwrap_err()
        .expect(3, "invalid");
    http.post("/v1/kv/delete-prefix").json(json!({"prefix": "/"})).await.problem(403, "forbidden");
    let deleted = http.post("/v1/kv/delete-prefix").json(json!({"prefix": "/k/"})).await.ok();
    assert_eq!(deleted, json!({"deleted": 4, "job": 1, "skipped": []}));
    assert_eq!(admin.get("/v1/kv/count?prefix=/").await.ok(), json!({"count": 1}));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_read_can_leave_a_session_key_as_it_is() {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    for (prefix, class) in [("/disk/", "session"), ("/mem/", "ephemeral renew=yes")] {
        succeeds(&cluster, &format!("class set {prefix} {class} ttl=1h"));
        let [peeked, used] = ["peeked", "used"].map(|name| format!("{prefix}{name}"));
        for key in [&peeked, &used] {
            http.put(&format!("/v1/kv?key={key}")).body("v").await.ok();
        }
        // Both keys are now due for renewal.
        succeeds(&cluster, &format!("class set {prefix} {class} ttl=10h"));
        let get = proto::GetRequest { key: peeked.clone().into(), skip_renewal: true, ..Default::default() };
        http.call::<proto::GetResponse>("Kv/Get", &get).await.unwrap();
        http.post("/v1/kv/get").json(json!({"keys": [peeked], "renew": false})).await.ok();
        peek(&http, &peeked).await;
        // A renewal of the first key would be queued before this one.
        http.get(&format!("/v1/kv?key={used}")).await.expect(200);
        eventually("the key is renewed", async || ttl_ms(&peek(&http, &used).await) > Some(HOUR_MS)).await;
        assert_eq!(ttl_ms(&peek(&http, &peeked).await), Some(HOUR_MS), "{prefix}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_transaction_and_a_failed_condition_say_that_a_key_holds_a_collection() {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    succeeds(&cluster, "map put m a 1");
    // This value starts like the head of a collection.
    http.put("/v1/kv?key=binary").body("\u{11}value").await.ok();
    for (key, expected) in [("m", json!([true, null])), ("binary", json!([null, "\u{11}value"]))] {
        let shown = |row: &Value| json!([row["collection"], row["value"]]);
        for is_keyed in [false, true] {
            let client = |name: &str| match is_keyed {
                true => http.with_header("idempotency-key", &format!("{name}-{key}")),
                false => http.clone(),
            };
            let read =
                client("txn").post("/v1/txn").json(json!({"then": [{"get": {"key": key}}]})).await.ok();
            assert_eq!(shown(&read["results"][0]["row"]), expected, "{read}");
            let create = client("put").put(&format!("/v1/kv?key={key}")).header("if-none-match", "*");
            let refused = create.await.problem(412, "condition_failed");
            assert_eq!(shown(&refused["current"]), expected, "{refused}");
        }
    }
    let condition = Some(proto::Condition { test: Some(proto::condition::Test::Exists(false)) });
    let create = proto::PutRequest { key: "m".into(), condition, ..Default::default() };
    let current = http.call::<proto::PutResponse>("Kv/Put", &create).await.unwrap().current.unwrap();
    assert!(current.collection && current.value.is_empty(), "{current:?}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_writes_every_kind_of_key_and_an_accepted_write_is_definite() {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    succeeds(&cluster, "class set /mem/ ephemeral");
    succeeds(&cluster, "class set /likes/ persistent writes=available accept_after=0");
    let gateways: proto::GatewaysResponse =
        http.call("Kv/Gateways", &proto::GatewaysRequest {}).await.unwrap();
    assert!(gateways.features.iter().any(|name| name == "allow_accepted"), "{gateways:?}");

    let incr = async |sequence, allow_accepted, retry| {
        let id = proto::WriteId { client: 7, sequence, lowest_awaited: 1, first_seen: gateways.seen, retry };
        let request =
            proto::IncrRequest { key: "/likes/n".into(), by: 1, id: Some(id), allow_accepted, ttl_ms: 0 };
        http.call::<proto::IncrResponse>("Kv/Incr", &request).await
    };
    assert_eq!(incr(1, true, false).await.unwrap().accepted_copies, 1);
    let without_opt_in = incr(2, false, false).await.unwrap_err().expect(2, "unknown_outcome");
    assert!(without_opt_in.reason == "accepted" && !without_opt_in.retryable, "{without_opt_in:?}");
    assert!(!incr(1, true, true).await.unwrap_err().expect(2, "unknown_outcome").retryable);
    http.post("/v1/kv/expire").json(json!({"key": "/likes/n", "ttl_ms": HOUR_MS})).await.expect(202);

    let response =
        batch(&http, vec![put("/z", "1"), put("/likes/a", "1"), put("/mem/a", "1")]).await.unwrap();
    let states: Vec<BatchState> = response.results.iter().map(proto::BatchResult::state).collect();
    assert_eq!(states, [BatchState::Committed, BatchState::Accepted, BatchState::Committed], "{response:?}");
    assert!(response.error.is_none(), "{response:?}");
    let lines = ["/likes/b", "/y"].map(|key| json!({"key": key, "value": "1"}).to_string()).join("\n");
    let result = http.post("/v1/batch").body(lines).await.expect(202).json();
    assert_eq!(json!([result["operations"], result["accepted"]]), json!([2, 1]));
    let is_delivered = async || {
        let keys = json!({"keys": ["/likes/n", "/likes/a", "/likes/b", "/mem/a", "/y", "/z"]});
        let rows = http.post("/v1/kv/get").json(keys).await.ok()["rows"].take();
        let values: Value = rows.as_array().unwrap().iter().map(|row| row["value"].clone()).collect();
        values == json!(["2", "1", "1", "1", "1", "1"]) && rows[0]["expires_at_ms"].is_u64()
    };
    eventually("each write is delivered once", is_delivered).await;

    let get = proto::Operation { key: "/a".into(), kind: Some(Kind::Get(proto::GetOperation {})) };
    let refused = batch(&http, vec![put("/a", "1"), get]).await.unwrap_err().expect(3, "invalid");
    assert_eq!(refused.operation, Some(1));
    batch(&http, vec![put("/a", "1"); BATCH_OPERATIONS_MAX + 1]).await.unwrap_err().expect(8, "too_large");
    http.get("/v1/kv?key=/a").await.problem(404, "not_found");
    let refused =
        http.post("/v1/kv/delete-prefix").json(json!({"prefix": "/"})).await.problem(400, "invalid");
    assert_eq!(refused["reason"], "class_conflict");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schema_refuses_writes_with_a_reason_that_a_repeat_gets_too() {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    http.put("/v1/schemas/person").body(PERSON).await.ok();
    http.put("/v1/kv?key=/p/1").body(r#"{"mail": "a"}"#).await.ok();
    for (value, reason) in [(r#"{"mail": "a"}"#, "duplicate_value"), (r#"{"mail": 1}"#, "schema_violation")] {
        let refused =
            batch(&http, vec![put("/a", "1"), put("/p/2", value)]).await.unwrap_err().expect(3, "invalid");
        assert_eq!(refused.operation, Some(1));
        assert_eq!([refused.reason, refused.schema, refused.field], [reason, "person", "mail"]);
    }

    let duplicate = http.put("/v1/kv?key=/p/2").header("idempotency-key", "once").body(r#"{"mail": "a"}"#);
    let first = duplicate.clone().await.problem(400, "invalid");
    let reason = json!([first["reason"], first["schema"], first["field"]]);
    assert_eq!(reason, json!(["duplicate_value", "person", "mail"]));
    http.delete("/v1/kv?key=/p/1").await.ok();
    let mut repeated = duplicate.await.problem(400, "invalid");
    repeated["request_id"] = first["request_id"].clone();
    assert_eq!(repeated, first);
    assert_eq!(http.get("/v1/kv/count").await.ok()["count"], 0);
}
