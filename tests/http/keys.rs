//! The HTTP semantics of the data endpoints: validators, byte ranges, compression, batches and errors.

use std::io::{Read, Write};
use std::net::TcpStream;

use nodenomad_api::proto;
use serde_json::json;

use crate::support::process::commands::succeeds;
use crate::support::{Cluster, Http, eventually, single_with, ts};

#[tokio::test(flavor = "multi_thread")]
async fn a_value_has_validators_ranges_and_conditions() {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    let (page, path) = ("<script>alert(1)</script>", "/v1/kv?key=/page.html");
    let written = http.put(path).header("content-type", "text/html").body(page).await.expect(200);
    let (tag, written_at) = (written.header("etag"), ts(&written.json()["ts"]));
    assert_eq!(tag, format!("\"{written_at}\""));

    let browser = http.with_header("accept", "text/html,application/xhtml+xml,*/*;q=0.8");
    for (request, status, body) in [
        (browser.get(path), 200, page),
        (browser.get(path).http2(), 200, page),
        (browser.request("HEAD", path), 200, ""),
        (browser.get(path).header("range", "bytes=1-6"), 206, "script"),
        (browser.get(path).header("range", "bytes=-3"), 206, "pt>"),
        (browser.get(path).header("range", "bytes=1-6").header("if-range", "\"1\""), 200, page),
        (browser.get(path).header("if-none-match", "\"1\""), 200, page),
        (browser.get(path).header("range", "bytes=1-6").header("if-match", tag), 206, "script"),
    ] {
        let reply = request.await.expect(status);
        assert_eq!((reply.text(), reply.header("etag")), (body, tag));
        assert_eq!(reply.header("nomad-ts"), written_at.to_string());
        assert_eq!(reply.header("cache-control"), "private, no-cache");
        assert_eq!(reply.header("content-type"), "application/octet-stream");
        assert_eq!(reply.header("x-content-type-options"), "nosniff");
        assert!(reply.header("content-disposition").starts_with("attachment"));
        assert!(reply.header("content-security-policy").split(';').any(|directive| directive == "sandbox"));
    }
    assert_eq!(http.request("HEAD", path).await.header("content-length"), "25");
    assert_eq!(http.get(path).header("range", "bytes=20-").await.header("content-range"), "bytes 20-24/25");
    http.get(path).header("range", "bytes=25-").await.problem(416, "range_not_satisfiable");
    for known in [tag.to_owned(), format!("\"1\", W/{tag}")] {
        let reply = http.get(path).header("if-none-match", &known).await.expect(304);
        assert_eq!((reply.text(), reply.header("etag")), ("", tag));
    }

    let replace = http.put(path).header("if-match", &format!("W/{tag}")).body("new");
    let current = json!({ "key": "/page.html", "value": "new", "ts": replace.clone().await.ok()["ts"] });
    assert_eq!(replace.await.problem(412, "condition_failed")["current"], current);
    assert_eq!(
        http.delete(path).header("if-match", tag).await.problem(412, "condition_failed")["current"],
        current
    );
    http.get(path).header("range", "bytes=1-").header("if-match", tag).await.problem(412, "condition_failed");
    http.put(path).header("content-range", "bytes 3-4/5").body("er").await.problem(400, "invalid");
    let class = http.put("/v1/classes?prefix=/c/").json(json!({ "class": "persistent" }));
    class.header("if-none-match", "*").await.problem(400, "invalid");
    assert_eq!(http.get(path).header("accept", "application/json").await.ok(), current);
    http.put(path).header("if-match", "yesterday").await.problem(400, "invalid");
    assert_eq!(http.delete(path).await.ok()["existed"], true);
    assert_eq!(http.delete(path).await.ok()["existed"], false);
    assert_eq!(http.get(&format!("{path}&at={written_at}")).await.text(), page);

    let text = "compressible ".repeat(1000);
    http.put(path).body(text.clone()).await.ok();
    assert_eq!(http.get(path).header("accept-encoding", "gzip").await.text(), text);
    let row = http.get(path).header("accept", "application/json");
    for refusing in [row.clone(), row.clone().header("accept-encoding", "gzip;q=0")] {
        assert_eq!(refusing.await.ok()["value"], text);
    }
    let compressed = row.clone().header("accept-encoding", "br, gzip").await;
    let mut inflated = String::new();
    flate2::read::GzDecoder::new(&compressed.body[..]).read_to_string(&mut inflated).unwrap();
    assert_eq!(inflated, row.await.text());
    assert!(compressed.body.len() < 1000 && compressed.header("content-encoding") == "gzip");

    // The tag of a raw value is its timestamp, and each tag names the version in a condition.
    for (accept, encoding, suffix) in [
        ("*/*", "identity", ""),
        ("*/*", "gzip", ""),
        ("application/json", "identity", "-json"),
        ("application/json", "gzip", "-json-gzip"),
    ] {
        let read = http.get(path).header("accept", accept).header("accept-encoding", encoding);
        let reply = read.clone().await.expect(200);
        let (tag, version) = (reply.header("etag"), reply.header("nomad-ts"));
        assert_eq!(tag, format!("\"{version}{suffix}\""));
        assert_eq!(read.clone().header("if-none-match", tag).await.expect(304).header("etag"), tag);
        read.header("if-none-match", &format!("\"{version}\"")).await.expect(304);
        let resumed = http.get(path).header("range", "bytes=1-").header("if-range", tag);
        resumed.header("accept-encoding", encoding).await.expect(if suffix.is_empty() { 206 } else { 200 });
        let write = http.put(path).header("if-match", tag).body(text.clone());
        write.clone().await.ok();
        write.await.problem(412, "condition_failed");
    }

    // The matching tag of a list is neither its first nor its newest.
    let list =
        async || format!(r#""1", "other", {}, "9999999999999999999""#, http.get(path).await.header("etag"));
    let listed = http.put(path).header("if-match", &list().await).body("listed");
    listed.clone().await.ok();
    assert_eq!(listed.await.problem(412, "condition_failed")["current"]["value"], "listed");
    let keyed = http.put(path).header("if-match", &list().await).header("idempotency-key", "list");
    let first = keyed.clone().body("keyed").await.ok();
    assert_eq!(keyed.clone().body("keyed").await.ok(), first);
    keyed.body("another").await.problem(422, "idempotency_mismatch");
    http.delete(path).header("if-match", r#""other""#).await.problem(412, "condition_failed");
    assert_eq!(http.get(path).await.text(), "keyed");
}

#[tokio::test(flavor = "multi_thread")]
async fn mistakes_get_an_error_object_and_change_nothing() {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    let txn = |body| http.post("/v1/txn").json(body);
    let put = json!({ "put": { "key": "a", "value": "1" } });
    let future = 10_u64.pow(19) - 1;
    for (request, status, code, mention) in [
        (http.get("/v1/nothing"), 404, "no_endpoint", ""),
        (http.get("/v1/kv/a"), 404, "no_endpoint", ""),
        (http.post("/v1/kv?key=a"), 405, "method_not_allowed", ""),
        (http.put("/v1/kv?key=a").header("content-encoding", "gzip"), 415, "unsupported_media_type", ""),
        (http.delete("/v1/kv"), 400, "invalid", "key"),
        (http.delete("/v1/kv?key="), 400, "invalid", "key"),
        (http.delete("/v1/kv?prefix=a"), 400, "invalid", "prefix"),
        (http.put("/v1/kv?key=a&ttl=5"), 400, "invalid", "ttl"),
        (http.put("/v1/kv?key=a&ttl_ms=0"), 400, "invalid", "ttl_ms"),
        (http.put("/v1/kv?key=a&key=b"), 400, "invalid", "key"),
        (http.put("/v1/kv?key=a&key_b64=YQ"), 400, "invalid", "key_b64"),
        (http.put("/v1/kv?key=%FF"), 400, "invalid", "UTF-8"),
        (http.put(&format!("/v1/kv?key={}", "k".repeat(4097))), 400, "invalid", "4096"),
        (http.put("/v1/kv?key=_/nodes/1"), 403, "forbidden", "reserved"),
        (http.put("/v1/kv?key=a").header("nomad-timeout-ms", "60001"), 400, "invalid", "60000"),
        (http.post("/v1/kv/incr").json(json!({"key": "a", "min": 2, "max": 1})), 400, "invalid", "min"),
        (http.get("/v1/range?page=abc"), 400, "invalid", "page"),
        (http.get("/v1/changes").header("last-event-id", "x"), 400, "invalid", "Last-Event-ID"),
        (http.get(&format!("/v1/kv?key=a&at={future}")), 400, "invalid", ""),
        (http.get(&format!("/v1/range?at={future}")), 400, "invalid", ""),
        (http.get(&format!("/v1/changes?follow=false&from={future}")), 400, "invalid", ""),
        (txn(json!({ "at": future.to_string(), "then": [put] })), 400, "invalid", ""),
        (http.post("/v1/txn").body("{"), 400, "invalid", "JSON"),
        (http.post("/v1/txn").body(format!("{{\"then\":{}", "[".repeat(50_000))), 400, "invalid", "JSON"),
        (txn(json!({ "then": [{ "put": { "key": "a", "value": "1", "ttl": 5 } }] })), 400, "invalid", "ttl"),
        (txn(json!({ "when": [], "then": [put] })), 400, "invalid", "when"),
        (txn(json!({ "then": [put, put] })), 400, "invalid", "once"),
        (txn(json!({ "at": 117, "then": [put] })), 400, "invalid", "string"),
        (txn(json!({ "reads": [{ "key": "a" }], "then": [put] })), 400, "invalid", "at"),
        (txn(json!({ "then": [put] })).header("if-match", "\"1\""), 400, "invalid", "If-Match"),
    ] {
        let reply = request.await;
        let problem = reply.problem(status, code);
        assert!(format!("{} {}", problem["error"], problem["because"]).contains(mention), "{reply:?}");
    }
    assert!(http.post("/v1/kv").await.header("allow").contains("PUT"));
    assert_eq!(http.get("/v1/range").await.ok()["rows"], json!([]));
    assert!(ts(&http.put("/v1/kv?key=a").await.ok()["ts"]) < future / 16, "no request has moved the clock");

    let id = async |given: &str| {
        http.get("/v1/whoami").header("x-request-id", given).await.header("x-request-id").to_owned()
    };
    assert_eq!(id("trace-7").await, "trace-7");
    let replaced = [id("a b").await, id(&"x".repeat(1000)).await];
    assert!(replaced[0] != replaced[1] && replaced.iter().all(|id| id.len() < 100 && !id.contains(' ')));

    http.get("/v1/kv?key=b").await.expect(404);
    let responses = |status: u16| {
        cluster.nodes[0].metric(&format!("nodenomad_http_responses_total{{status=\"{status}\"}}"))
    };
    assert_eq!([403, 404, 500].map(responses), [1.0, 3.0, 0.0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_batch_keeps_the_order_per_key_and_names_a_wrong_line() {
    let cluster = single_with("--split-at k/5");
    let http = Http::admin(&cluster, 0).await;
    let lines = (0..3000).map(|n| {
        format!("{}\n", json!({ "put": { "key": format!("k/{}", n % 10), "value": n.to_string() } }))
    });
    let body = lines.collect::<String>()
        + "{\"del\":{\"key\":\"k/0\"}}\r\n\n{\"key_b64\":\"/w==\",\"value\":\"\",\"ttl\":\"1h\"}";
    assert_eq!(http.post("/v1/batch").body(body).await.ok()["operations"], 3002);
    let contents = async || {
        let mut rows = http.get("/v1/range").await.ok()["rows"].as_array().unwrap().clone();
        rows.iter_mut().for_each(|row| {
            (row["ts"], row["expires_at_ms"]) = (json!(0), json!(row["expires_at_ms"].is_u64()))
        });
        rows
    };
    let row =
        |n| json!({ "key": format!("k/{n}"), "value": format!("299{n}"), "ts": 0, "expires_at_ms": false });
    let binary = json!({ "key_b64": "/w==", "value": "", "ts": 0, "expires_at_ms": true });
    let expected: Vec<_> = (1..10).map(row).chain([binary]).collect();
    assert_eq!(contents().await, expected);

    let wrong = "{\"del\":{\"key\":\"k/1\"}}\n\n{\"put\":{\"key\":\"k/2\",\"valeu\":\"1\"}}\n";
    assert_eq!(http.post("/v1/batch").body(wrong).await.problem(400, "invalid")["line"], 3);
    assert_eq!(contents().await, expected);

    // The lines of a range are a batch.
    let export = http.get("/v1/range").header("accept", "application/x-ndjson").await.expect(200);
    succeeds(&cluster, "kv del k/1");
    assert_eq!(http.post("/v1/batch").body(export.body).await.ok()["operations"], 10);
    assert_eq!(contents().await, expected);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redis_collection_is_refused_skipped_and_reported() {
    let cluster = single_with("--redis 127.0.0.1:0 --redis-user admin");
    let http = Http::admin(&cluster, 0).await;
    let mut redis = String::new();
    eventually("the node has reported its Redis address", async || {
        redis = http.get("/v1/nodes/n1").await.ok()["redis"].as_str().unwrap_or_default().to_owned();
        !redis.is_empty()
    })
    .await;
    let before = ts(&http.put("/v1/kv?key=a").await.ok()["ts"]);
    let (mut connection, mut reply) = (TcpStream::connect(redis).unwrap(), [0; 4]);
    connection.write_all(b"HSET hash field value\r\n").unwrap();
    connection.read_exact(&mut reply).unwrap();
    assert_eq!(&reply, b":1\r\n");
    http.put("/v1/kv?key=z").await.ok();

    http.get("/v1/kv?key=hash").await.problem(409, "collection");
    let get = proto::GetRequest { key: "hash".into(), ..Default::default() };
    http.call::<proto::GetResponse>("Kv/Get", &get).await.unwrap_err().expect(9, "collection");
    let page = http.get("/v1/range?limit=2").await.ok();
    assert_eq!(
        json!([page["rows"][0]["key"], page["rows"][1]["key"], page["next"]]),
        json!(["a", "z", null])
    );
    let changes = http.get(&format!("/v1/changes?prefix=h&from={before}&follow=false")).await;
    assert!(changes.text().contains(r#""changes":[{"change":"collection","key":"hash"}]"#), "{changes:?}");
    // The gateway evaluates a request with an idempotency key itself, and must agree with the shards.
    for http in [http.clone(), http.with_header("idempotency-key", "1")] {
        http.put("/v1/kv?key=hash").header("if-none-match", "*").await.problem(412, "condition_failed");
    }
    for http in [http.clone(), http.with_header("idempotency-key", "2")] {
        http.post("/v1/kv/incr").json(json!({ "key": "hash" })).await.problem(409, "not_a_number");
    }
}
