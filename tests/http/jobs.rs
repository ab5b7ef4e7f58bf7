//! Data jobs through REST, compared with the command line.

use nodenomad_client::BatchOperation;
use nodenomad_operator::KEPT_KEYS_MAX;
use serde_json::json;

use crate::operator::{assert_same, cli, items, send};
use crate::support::process::commands::succeeds;
use crate::support::{Cluster, Http};

#[tokio::test(flavor = "multi_thread")]
async fn an_undo_restores_deleted_keys_and_lists_those_written_since() {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    let client = cluster.client().await;
    let puts = |count: usize, value: &'static str| -> Vec<BatchOperation> {
        let put =
            |n| BatchOperation::Put { key: format!("/s/{n:04}").into(), value: value.into(), ttl: None };
        (0..count).map(put).collect()
    };
    client.batch(puts(KEPT_KEYS_MAX + 3, "old")).await.unwrap();
    succeeds(&cluster, "kv del --prefix /s/ --yes");
    client.batch(puts(KEPT_KEYS_MAX + 1, "new")).await.unwrap();

    let listed = http.get("/v1/jobs").await.ok();
    assert_same(&listed["jobs"], &cli(&cluster, "job ls"), "id kind description state changed undo_until_ms");
    assert_eq!(listed["jobs"][0]["actions"], json!(["undo", "forget"]));
    http.get("/v1/jobs/9").await.problem(404, "not_found");
    send(&http, r#"POST /jobs/1/undo {"prefix":"/s/"}"#).await.problem(400, "invalid");
    succeeds(&cluster, "user add ann --role reader");
    let reader = Http::user(&cluster, 0, "ann").await;
    assert_eq!(reader.get("/v1/jobs").await.ok(), json!({"jobs": []}));
    reader.post("/v1/jobs/1/undo").await.problem(403, "forbidden");

    let started = http.post("/v1/jobs/1/undo").await.expect(202);
    assert_eq!(started.header("location"), "/v1/jobs/2");
    assert_eq!(started.json()["job"]["undoes"], 1);
    let undo = http.get("/v1/jobs/2?wait_ms=20000").await.ok();
    assert_eq!(json!([undo["state"], undo["changed"], undo["kept"]]), json!(["done", 2, KEPT_KEYS_MAX + 1]));
    assert_eq!(http.get("/v1/jobs/1").await.ok()["state"], "undone");
    http.post("/v1/jobs/1/undo").await.problem(409, "refused");
    for (n, value) in [(KEPT_KEYS_MAX, "new"), (KEPT_KEYS_MAX + 1, "old")] {
        assert_eq!(http.get(&format!("/v1/kv?key=/s/{n:04}")).await.text(), value);
    }

    let first = http.get("/v1/jobs/2/kept").await.ok();
    let second = http.get(&format!("/v1/jobs/2/kept?from={}", first["next"])).await.ok();
    assert_eq!((items(&first["keys"]).len(), items(&second["keys"]).len()), (KEPT_KEYS_MAX, 1));
    assert!(second["next"].is_null() && !items(&first["keys"]).contains(&second["keys"][0]), "{second}");
    assert!(items(&first["keys"]).contains(&json!({"key": "/s/0500", "database": 0})));
}
