//! Named feeds and previous values, through REST, gRPC and the command line.

use nodenomad_api::proto;
use serde_json::{Value, json};

use crate::support::process::commands::succeeds;
use crate::support::{Cluster, Http};

/// Returns the data of the events with this name, from a stream that ends.
async fn events(http: &Http, path: &str, name: &str) -> Vec<Value> {
    let (mut stream, mut found) = (http.get(path).stream().await, Vec::new());
    while let Some(event) = stream.event().await {
        assert_ne!(event.name, "error", "{}", event.data);
        found.extend((event.name == name).then_some(event.data));
    }
    found
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_takes_effect_once_through_every_interface() {
    let cluster = Cluster::single();
    succeeds(&cluster, "role add shop read:order/ read:count write:count");
    succeeds(&cluster, "user add ann --role shop");
    let http = Http::user(&cluster, 0, "ann").await;
    let create = |prefix: &str| http.post("/v1/feeds").json(json!({ "name": "orders", "prefix": prefix }));
    create("").await.problem(403, "forbidden");
    let feed = create("order/").await.ok();
    assert_eq!((&feed["owner"], &feed["keep_ms"]), (&json!("ann"), &json!(86_400_000)));
    assert_eq!(create("order/new/").await.problem(409, "refused")["reason"], "feed_exists");
    for command in ["kv put order/1 open", "kv put order/1 paid", "kv del order/1"] {
        succeeds(&cluster, command);
    }

    let pending = "/v1/feeds/follow?name=orders&follow=false&previous=true";
    let batches = events(&http, pending, "batch").await;
    let changes: Vec<&Value> =
        batches[0]["sets"].as_array().unwrap().iter().map(|set| &set["changes"][0]).collect();
    let expected = json!([
        { "change": "put", "key": "order/1", "value": "open", "previous": null },
        { "change": "put", "key": "order/1", "value": "paid", "previous": "open" },
        { "change": "deleted", "key": "order/1", "previous": "paid" },
    ]);
    assert_eq!((batches.len(), json!(changes)), (1, expected));
    let watch = format!(
        "/v1/changes?prefix=order/&follow=false&previous=true&from={}",
        feed["position"].as_str().unwrap()
    );
    assert_eq!(json!(events(&http, &watch, "changes").await), batches[0]["sets"]);

    let body = json!({ "advance": batches[0]["cursor"], "then": [{ "incr": { "key": "count", "by": 3 } }] });
    let commit = || http.post("/v1/txn").json(body.clone());
    commit().header("idempotency-key", "1").await.problem(400, "invalid");
    http.post("/v1/txn").json(json!({ "advance": "x" })).await.problem(400, "invalid");
    assert_eq!(commit().await.ok()["results"], json!([{ "value": 3, "value_text": "3" }]));
    assert_eq!(commit().await.problem(409, "refused")["reason"], "feed_moved");
    assert!(events(&http, pending, "batch").await.is_empty());

    succeeds(&cluster, "kv put order/2 open");
    let request = proto::FollowFeedRequest { name: "orders".to_owned(), ..Default::default() };
    let mut stream = http.call_streaming::<proto::FeedBatch>("Kv/FollowFeed", &request).await.unwrap();
    assert_eq!(stream.next().await.unwrap(), Some(proto::FeedBatch::default()));
    let batch = stream.next().await.unwrap().unwrap();
    assert_eq!(
        (&batch.sets[0].changes[0].key[..], &batch.sets[0].changes[0].previous),
        (&b"order/2"[..], &None)
    );
    for options in ["--peek", "--previous"] {
        assert!(
            succeeds(&cluster, &format!("feed follow orders --limit 1 {options}")).text().contains("order/2")
        );
    }
    let late = proto::TxnRequest { advance: batch.cursor, ..Default::default() };
    let error = http.call::<proto::TxnResponse>("Kv/Txn", &late).await.unwrap_err().expect(9, "refused");
    assert_eq!(error.reason, "feed_moved");

    assert!(succeeds(&cluster, "feed ls").text().contains("ready"));
    assert_eq!(http.get("/v1/feeds").await.ok()["feeds"][0]["prefix"], "order/");
    assert_eq!(http.delete("/v1/feeds?name=orders").await.ok(), json!({ "existed": true }));
    http.get(pending).await.problem(404, "not_found");
    assert_eq!(commit().await.problem(409, "refused")["reason"], "feed_broken");
}
