//! Locks, elections and registrations through REST and gRPC.

use std::time::Instant;

use nodenomad_api::proto::{self, condition::Test};
use nodenomad_model::requests::lock::SHORT_NAME_MAX_BYTES;
use prost::Message;
use serde_json::{Value, json};

use crate::support::process::commands::succeeds;
use crate::support::{Cluster, Http, TIMEOUT, ts};

/// So long that nothing expires during a test.
const TTL_MS: u64 = 600_000;

async fn post(http: &Http, path: &str, body: Value) -> Value {
    http.post(path).json(body).await.ok()
}

/// Repeats a call as a client does, because a node dies during the test.
async fn repeat<R: Message + Default>(http: &Http, method: &str, request: &impl Message) -> R {
    let begin = Instant::now();
    loop {
        match http.call(method, request).await {
            Ok(response) => return response,
            Err(status) => assert!(status.error.retryable && begin.elapsed() < TIMEOUT, "{status:?}"),
        }
    }
}

async fn acquire(http: &Http, holder: &str, wait_ms: u64) -> proto::LockResponse {
    let request = proto::AcquireLockRequest {
        name: "job".into(),
        holder: holder.to_owned(),
        ttl_ms: TTL_MS,
        wait_ms,
        value: format!("{holder}:1").into(),
    };
    repeat(http, "Coordination/AcquireLock", &request).await
}

async fn release(http: &Http, holder: &str) {
    let request = proto::ReleaseLockRequest { name: "job".into(), holder: holder.to_owned() };
    let _: proto::ReleaseLockResponse = repeat(http, "Coordination/ReleaseLock", &request).await;
}

async fn can_write(http: &Http, lock: &proto::LockResponse) -> bool {
    let condition = Some(proto::Condition { test: Some(Test::Value(lock.fence_value.clone())) });
    let delete = proto::operation::Kind::Delete(proto::DeleteOperation {});
    let request = proto::TxnRequest {
        conditions: vec![proto::TxnCondition { key: lock.fence_key.clone(), condition }],
        then: vec![proto::Operation { key: "z".into(), kind: Some(delete) }],
        ..Default::default()
    };
    repeat::<proto::TxnResponse>(http, "Kv/Txn", &request).await.done
}

#[tokio::test(flavor = "multi_thread")]
async fn grpc_contenders_keep_their_places_when_their_gateway_dies() {
    let (mut cluster, _) = Cluster::start_replicated(3, "m").await;
    let doomed = Http::admin(&cluster, 2).await;
    let http = doomed.at(&cluster, 0).accepted().await;
    let ann = acquire(&doomed, "ann", 0).await;
    assert!(ann.held && can_write(&http, &ann).await, "{ann:?}");
    // `try` does not join the queue, and `eve` leaves it.
    for (holder, wait_ms) in [("try", 0), ("eve", 1), ("bob", 1), ("cat", 1)] {
        let waiting = acquire(&doomed, holder, wait_ms).await;
        assert_eq!((waiting.held, waiting.holder.as_str()), (false, "ann"), "{holder}");
    }
    cluster.nodes[2].kill();

    assert_eq!(acquire(&http, "ann", 0).await, ann, "a repetition finds the same acquisition");
    assert!(!acquire(&http, "cat", 1).await.held && !acquire(&http, "bob", 1).await.held);
    release(&http, "eve").await;
    let name = proto::GetLockRequest { name: "job".into() };
    let mut leaders =
        http.call_streaming::<proto::LockResponse>("Coordination/ObserveLock", &name).await.unwrap();
    assert_eq!(leaders.next().await.unwrap().unwrap(), ann);
    let wait = async {
        loop {
            let state = acquire(&http, "bob", u64::MAX).await;
            if state.held {
                return state;
            }
        }
    };
    let (bob, ()) = tokio::join!(wait, release(&http, "ann"));
    release(&http, "ann").await;
    assert!(bob.token > ann.token && bob.value == "bob:1", "{bob:?}");
    assert!(!can_write(&http, &ann).await && can_write(&http, &bob).await);

    let renew = async |holder: &str| {
        let value = Some("2".into());
        let request =
            proto::RenewLockRequest { name: "job".into(), holder: holder.to_owned(), ttl_ms: TTL_MS, value };
        http.call::<proto::LockResponse>("Coordination/RenewLock", &request).await.unwrap()
    };
    assert!(!renew("ann").await.held && !renew("cat").await.held);
    let proclaimed = renew("bob").await;
    assert_eq!(proclaimed, proto::LockResponse { value: "2".into(), ..bob });
    while leaders.next().await.unwrap().unwrap() != proclaimed {}
    release(&http, "bob").await;
    let next: proto::LockResponse = http.call("Coordination/GetLock", &name).await.unwrap();
    assert_eq!((next.holder.as_str(), &next.value[..]), ("cat", &b"cat:1"[..]));
}

#[tokio::test(flavor = "multi_thread")]
async fn rest_locks_and_registrations_obey_permissions_and_classes() {
    let cluster = Cluster::single();
    succeeds(&cluster, "role add jobs read:/locks/job write:/locks/job read:/up/ write:/up/");
    succeeds(&cluster, "user add ann --role jobs");
    let http = Http::user(&cluster, 0, "ann").await;
    let own = json!({ "name": "job", "holder": "ann" });
    let lock =
        post(&http, "/v1/lock/acquire", json!({ "name": "job", "holder": "ann", "ttl_ms": TTL_MS })).await;
    assert!(lock["held"] == true && ts(&lock["token"]) > 0, "{lock}");
    let other = json!({ "name": "job", "holder": "bob" });
    assert_eq!(post(&http, "/v1/lock/acquire", other).await, json!({ "held": false, "holder": "ann" }));
    let proclaim = json!({ "name": "job", "holder": "ann", "ttl_ms": TTL_MS, "value": "a:1" });
    let renewed = post(&http, "/v1/lock/renew", proclaim).await;
    assert!(renewed["token"] == lock["token"] && renewed["value"] == "a:1", "{renewed}");
    assert_eq!(http.get("/v1/lock?name=job").await.ok(), renewed);
    let mut events = http.get("/v1/lock/observe?name=job").stream().await;
    assert_eq!(events.event().await.unwrap().data, renewed);
    let write = json!({ "if": [lock["fence"]], "then": [{ "put": { "key": "/up/report", "value": "1" } }] });
    assert_eq!(post(&http, "/v1/txn", write.clone()).await["done"], true);
    post(&http, "/v1/lock/release", own.clone()).await;
    assert_eq!(post(&http, "/v1/txn", write).await["done"], false);
    assert_eq!(post(&http, "/v1/lock/renew", own).await, json!({ "held": false }));
    while events.event().await.unwrap().data["held"] == true {}
    let once = http.get("/v1/lock/observe?name=job&follow=false").await.expect(200);
    assert_eq!(once.text(), "event: lock\ndata: {\"held\":false}\n\nevent: end\ndata: {}\n\n");

    let register = async |value: &str, renew: bool| {
        let body = json!({ "key": "/up/1", "value": value, "ttl_ms": TTL_MS, "renew": renew });
        post(&http, "/v1/registration/register", body).await["registered"] == true
    };
    assert!(!register("a", true).await && register("a", false).await && register("a", false).await);
    assert!(register("a", true).await && !register("b", false).await);
    for (value, status) in [("b", 200), ("a", 404), ("a", 404)] {
        post(&http, "/v1/registration/deregister", json!({ "key": "/up/1", "value": value })).await;
        http.get("/v1/kv?key=/up/1").await.expect(status);
    }

    for (body, status, code) in [
        (json!({ "name": "other", "holder": "ann" }), 403, "forbidden"),
        (json!({ "name": "", "holder": "ann" }), 400, "invalid"),
        (json!({ "name": "j".repeat(SHORT_NAME_MAX_BYTES + 1), "holder": "ann" }), 400, "invalid"),
        (json!({ "name": "job", "holder": "" }), 400, "invalid"),
        (json!({ "name": "job", "holder": "ann", "ttl_ms": u64::MAX }), 400, "invalid"),
    ] {
        http.post("/v1/lock/acquire").json(body).await.problem(status, code);
    }
    http.get("/v1/lock/observe?name=other").await.problem(403, "forbidden");
    succeeds(&cluster, "class set /locks/job/memory ephemeral -y");
    succeeds(&cluster, "class set /locks/job/available persistent writes=available -y");
    for name in ["job/memory", "job/available"] {
        for (path, body) in [
            ("/v1/lock/acquire", json!({ "name": name, "holder": "ann" })),
            ("/v1/registration/register", json!({ "key": format!("/locks/{name}"), "value": "" })),
        ] {
            let refused = http.post(path).json(body).await.problem(400, "invalid");
            assert_eq!(refused["reason"], "class_conflict", "{refused}");
        }
    }
}
