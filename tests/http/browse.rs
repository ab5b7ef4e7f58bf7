//! The routes of the key browser: every kind of key in every database, and what a restricted user sees.

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader, Write};
use std::net::TcpStream;

use serde_json::{Value, json};

use crate::support::process::commands::succeeds;
use crate::support::{Cluster, Http, escape, eventually, single_with};

/// Sends inline commands to the Redis gateway, and asserts that all succeed.
async fn redis(http: &Http, commands: &[String]) {
    let mut address = String::new();
    eventually("the node has reported its Redis address", async || {
        address = http.get("/v1/nodes/n1").await.ok()["redis"].as_str().unwrap_or_default().to_owned();
        !address.is_empty()
    })
    .await;
    let mut connection = TcpStream::connect(address).unwrap();
    connection.write_all(format!("{}\r\nPING\r\n", commands.join("\r\n")).as_bytes()).unwrap();
    for line in BufReader::new(connection).lines().map(Result::unwrap).take_while(|line| line != "+PONG") {
        assert!(!line.starts_with('-'), "{line}");
    }
}

/// Follows `next`, and returns the elements of these arrays from all pages.
async fn collect(http: &Http, path: &str, arrays: &[&str]) -> Vec<Value> {
    let mut found = Vec::new();
    let mut next = String::new();
    loop {
        let page = http.get(&format!("{path}{next}")).await.ok();
        for array in arrays {
            found.extend(page[*array].as_array().unwrap().iter().cloned());
        }
        let Some(token) = page["next"].as_str() else { return found };
        next = format!("&page={}", escape(token));
    }
}

/// Each entry of a listing as its name, type, class and storage.
async fn listing(http: &Http, query: &str) -> Vec<String> {
    let entries = collect(http, &format!("/v1/browse/keys?{query}"), &["rows", "folders"]).await;
    let describe = |entry: &Value| {
        let words = ["key", "prefix", "type", "class", "storage"].map(|name| entry[name].as_str());
        words.into_iter().flatten().collect::<Vec<_>>().join(" ")
    };
    entries.iter().map(describe).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_kind_of_key_is_listed_and_paged_without_renewal() {
    let cluster = single_with("--redis 127.0.0.1:0 --redis-user admin");
    succeeds(&cluster, "class set cache/ ephemeral -y");
    succeeds(&cluster, "class set login/ session ttl=10m -y");
    let http = Http::admin(&cluster, 0).await;
    let each = |format: fn(u64) -> String| (0..300).map(format).collect::<Vec<_>>().join(" ");
    let commands = [
        format!("HSET hash {}", each(|n| format!("f{n} v{n}"))),
        // One field expires at once, and must stay hidden.
        "HSETEX hash PX 1 FIELDS 1 gone v".to_owned(),
        "HEXPIRE hash 600 FIELDS 1 f0".to_owned(),
        format!("RPUSH list {}", each(|n| format!("i{n}"))),
        format!("SADD set {}", each(|n| format!("m{n}"))),
        format!("ZADD zset {} inf last", each(|n| format!("{n}.5 m{n}"))),
        "XADD stream 1-1 a 1 b 2".to_owned(),
        "SELECT 3".to_owned(),
        format!("MSET {}", each(|n| format!("dir{}/{n} v", n % 3))),
        "SADD _/set a".to_owned(),
    ];
    redis(&http, &commands).await;
    http.put("/v1/kv?key=cache/1").body("cached").await.ok();
    http.put("/v1/kv?key=login/a").body("a").await.ok();
    http.put("/v1/kv?key=login/b").body("b").await.ok();
    // Both keys are now due for renewal.
    succeeds(&cluster, "class set login/ session");
    let at = http.put("/v1/kv?key=text").body("€".repeat(30_000)).await.ok()["ts"].clone();

    let everything = json!([{ "prefix": "" }]);
    let overview = json!({ "databases": [0, 3], "readable": everything, "writable": everything });
    assert_eq!(http.get("/v1/browse").await.ok(), overview);
    let root = [
        "cache/ ephemeral memory",
        "hash map persistent disk",
        "list list persistent disk",
        "login/ session disk",
        "set set persistent disk",
        "stream stream persistent disk",
        "text value persistent disk",
        "zset sorted_set persistent disk",
    ];
    assert_eq!(listing(&http, "delimiter=/&limit=1").await, root);
    let snapshot = format!("delimiter=/&limit=1&at={}", at.as_str().unwrap());
    assert_eq!(listing(&http, &snapshot).await, root[1..]);
    assert_eq!(http.get(&format!("/v1/browse/keys?{snapshot}")).await.header("nomad-skipped"), "cache/");
    assert_eq!(listing(&http, "prefix=cache/").await, ["cache/1 value ephemeral memory"]);
    let folders = ["_/", "dir0/", "dir1/", "dir2/"].map(|name| format!("{name} persistent disk"));
    assert_eq!(listing(&http, "db=3&delimiter=/&limit=3").await, folders);
    let names: BTreeSet<_> = (0..300).map(|n| format!("dir{}/{n} value persistent disk", n % 3)).collect();
    assert_eq!(listing(&http, "db=3&prefix=dir&limit=70").await, Vec::from_iter(names));

    let elements =
        async |query: &str| collect(&http, &format!("/v1/browse/key?{query}"), &["elements"]).await;
    let all = |element: fn(u64) -> Value| (0..300).map(element).collect::<Vec<_>>();
    let sorted = |elements: Vec<Value>| {
        let mut texts: Vec<String> = elements.iter().map(Value::to_string).collect();
        texts.sort();
        texts
    };
    let fields = all(|n| json!({ "field": format!("f{n}"), "value": format!("v{n}") }));
    assert_eq!(sorted(elements("key=hash").await), sorted(fields));
    assert_eq!(collect(&http, "/v1/collections?key=hash", &["elements"]).await.len(), 300);
    assert_eq!(sorted(elements("key=set").await), sorted(all(|n| json!({ "member": format!("m{n}") }))));
    assert_eq!(elements("key=list").await, all(|n| json!({ "position": n, "value": format!("i{n}") })));
    let mut scored = all(|n| json!({ "position": n, "member": format!("m{n}"), "score": format!("{n}.5") }));
    scored.push(json!({ "position": 300, "member": "last", "score": "inf" }));
    assert_eq!(elements("key=zset").await, scored);
    let fields = json!([{ "field": "a", "value": "1" }, { "field": "b", "value": "2" }]);
    assert_eq!(elements("key=stream").await, [json!({ "position": 0, "id": "1-1", "fields": fields })]);
    assert_eq!(elements("db=3&key=_/set").await, [json!({ "member": "a" })]);

    let inspect = async |key: &str| http.get(&format!("/v1/browse/key?key={key}")).await.ok();
    let cached = inspect("cache/1").await;
    assert!(cached["value"] == "cached" && cached["expires_at_ms"].is_u64(), "{cached}");
    let text = inspect("text").await;
    assert_eq!(
        (text["value"].as_str().map(str::len), text["value_bytes"].as_u64()),
        (Some(65_535), Some(90_000))
    );
    http.get("/v1/browse/key?key=absent").await.problem(404, "not_found");
    http.get("/v1/browse/keys?db=16").await.problem(400, "invalid");
    http.get("/v1/browse/keys?prefix=_/").await.problem(403, "forbidden");

    // Renewals are asynchronous, so one that starts later shows that the browser has caused none.
    let browsed = inspect("login/a").await["ts"].clone();
    let used = inspect("login/b").await["ts"].clone();
    http.get("/v1/kv?key=login/b").await.expect(200);
    eventually("an ordinary read has renewed its key", async || inspect("login/b").await["ts"] != used).await;
    assert_eq!(inspect("login/a").await["ts"], browsed);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_restricted_user_learns_the_own_prefixes_and_no_other_keys() {
    let cluster = Cluster::start(1, "secret/boundary");
    succeeds(&cluster, "class set shop/login/ session -y");
    succeeds(&cluster, "role add shop read:shop/ read:shop/prices/ read:docs/ write:shop/");
    succeeds(&cluster, "user add ann --role shop");
    let ann = Http::user(&cluster, 0, "ann").await;
    ann.put("/v1/kv?key=shop/1").await.ok();

    let readable = json!([{ "prefix": "docs/" }, { "prefix": "shop/" }]);
    let overview = json!({ "databases": [0], "readable": readable, "writable": [{ "prefix": "shop/" }] });
    assert_eq!(ann.get("/v1/browse").await.ok(), overview);
    assert_eq!(listing(&ann, "prefix=shop/").await, ["shop/1 value persistent disk"]);
    let classes = ann.get("/v1/classes").await.ok();
    let class = &classes["classes"][0];
    assert_eq!(
        json!([class["prefix"], class["class"], class["usage"]]),
        json!(["shop/login/", "session", null])
    );

    for (path, cause) in [
        ("/v1/browse/keys", "ann may not read all keys"),
        ("/v1/range", "ann may not read all keys"),
        ("/v1/browse/keys?prefix=s", "ann may not read all keys from `s` to `t`"),
        ("/v1/browse/keys?db=3", "ann may not read all keys of database 3"),
    ] {
        assert_eq!(ann.get(path).await.problem(403, "forbidden")["because"], json!([cause]), "{path}");
    }
    let at = ann.put("/v1/kv?key=shop/1").await.ok()["ts"].take();
    let txn = json!({ "at": at, "reads": [{ "prefix": "s" }], "then": [{ "get": { "key": "shop/1" } }] });
    let query = json!({ "query": "SELECT key FROM 's'" });
    for request in
        [ann.get("/v1/kv/count?prefix=s"), ann.post("/v1/txn").json(txn), ann.post("/v1/query").json(query)]
    {
        let refused = request.await.problem(403, "forbidden");
        assert!(!refused.to_string().contains("boundary"), "{refused}");
    }
    ann.get("/v1/browse/key?key=secret/1").await.problem(403, "forbidden");
    ann.get("/v1/graph/vertex?graph=shop/graph/&id=a").await.problem(404, "not_found");
}
