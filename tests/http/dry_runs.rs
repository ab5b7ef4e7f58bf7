//! A dry run changes nothing, and fails exactly as the request itself does.

use nodenomad_client::Error;
use nodenomad_net::wire::{AccessRequest, RoleRemove, access_request, admin_request};
use serde_json::{Value, json};

use crate::support::process::commands::succeeds;
use crate::support::{Cluster, Http, eventually};

/// The expected status of the real request, its method, its path and its body. Each line sees the earlier changes.
const REQUESTS: &str = r#"
409 PUT config/slow_ms {"value":"banana"}
200 PUT config/slow_ms {"value":"2s"}
200 DELETE config/slow_ms
404 DELETE config/unknown
400 POST roles {"name":"shop","rules":["raed:shop/"]}
409 POST roles {"name":"shop","rules":["read:shop/ write:shop/orders/"]}
409 POST roles {"name":"reader","rules":["read"]}
201 POST roles {"name":"shop","rules":["read:shop/"]}
409 POST roles {"name":"shop","rules":["read:shop/"]}
200 PUT roles/shop {"rules":["read:shop/","write:shop/"]}
409 POST users {"name":"n7"}
404 POST users {"name":"ann","roles":["unknown"]}
201 POST users {"name":"ann","roles":["shop"]}
404 POST users/ann/roles {"revoke":["reader"]}
200 POST users/ann/roles {"grant":["reader"]}
409 POST users/admin/roles {"revoke":["admin"]}
404 POST tokens {"kind":"user","user":"bob"}
201 POST tokens {"kind":"user","user":"ann"}
404 DELETE tokens/00000000
204 DELETE tokens/{user}
204 DELETE tokens/{join}
409 DELETE users/admin
204 DELETE users/ann
200 PUT schemas/person {"title":"person","x-prefix":"/person/","properties":{"email":{"type":"string","x-unique":true},"age":{"type":"integer"}}}
200 PUT kv?key=/person/1 {"email":"a","age":1}
200 PUT kv?key=/person/1 {"email":"a","age":2}
400 PUT kv?key=/person/2 {"email":"b","age":"old"}
400 PUT kv?key=/person/2 {"email":"a"}
409 PUT kv?key=/person/2&expires_at_ms=1 {}
200 PUT kv?key=memory/a 1
200 POST kv/edit?key=memory/b&expected=none 1
412 POST kv/edit?key=memory/b&expected=none 2
400 POST kv/edit?key=/person/2&expected=none {"email":"a"}
200 PUT classes?prefix=other/ {"class":"persistent","options":{"ttl":"1h"}}
200 DELETE classes?prefix=other/
409 PUT views/ages {"query":"SELEC nonsense","target":"/ages/"}
409 PUT views/ages {"query":"SELECT count(*) FROM '/person/'","target":"/person/ages/"}
409 PUT views/ages {"query":"SELECT count(*) FROM '/person/'","target":"memory/ages/"}
404 DELETE views/ages
409 DELETE schemas/person?if_version=2
204 DELETE schemas/person?if_version=1
404 DELETE schemas/person
200 PUT views/ages {"query":"SELECT count(*) FROM '/none/'","target":"/ages/"}
400 PUT kv?key=/ages/a 1
204 DELETE views/ages
"#;

/// Everything that the requests can change.
async fn state(http: &Http) -> Vec<Value> {
    let mut all = Vec::new();
    for path in ["config", "roles", "users", "tokens", "schemas", "classes"] {
        let mut listed = http.get(&format!("/v1/{path}")).await.ok();
        // The other members of a class are measurements.
        for class in listed.get_mut("classes").and_then(Value::as_array_mut).into_iter().flatten() {
            *class = class["prefix"].take();
        }
        all.push(listed.get("classes").unwrap_or(&listed).clone());
    }
    for prefix in ["/person/", "memory/"] {
        all.push(http.get(&format!("/v1/range?prefix={prefix}")).await.ok()["rows"].take());
    }
    all.push(http.get("/v1/views").await.ok()["views"][0]["name"].clone());
    all
}

#[tokio::test(flavor = "multi_thread")]
async fn each_dry_run_agrees_with_its_request() {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    succeeds(&cluster, "class set memory/ ephemeral");
    succeeds(&cluster, "token new");
    for line in REQUESTS.trim().lines() {
        let mut line = line.to_owned();
        for (name, filter) in [("{user}", "user=ann"), ("{join}", "kind=join")] {
            if line.contains(name) {
                let tokens = http.get(&format!("/v1/tokens?{filter}")).await.ok();
                line = line.replace(name, tokens["tokens"][0]["id"].as_str().unwrap());
            }
        }
        let mut words = line.splitn(4, ' ');
        let [status, method, path, body] = std::array::from_fn(|_| words.next().unwrap_or_default());
        let send = |path: String| http.request(method, &format!("/v1/{path}")).body(body.to_owned());
        let before = state(&http).await;
        let dry = send(format!("{path}{}dry_run=true", if path.contains('?') { '&' } else { '?' })).await;
        assert_eq!(state(&http).await, before, "{line}");
        let real = send(path.to_owned()).await;
        assert_eq!(real.status.to_string(), status, "{real:?}");
        if real.status >= 400 {
            for part in ["status", "code", "reason", "error", "because"] {
                assert_eq!(dry.json()[part], real.json()[part], "{line}");
            }
        } else if path.starts_with("kv?") {
            dry.expect(204);
        } else {
            let member = match path.split(['/', '?']).next() {
                Some("kv") => "undo",
                Some("classes") => "dry_run",
                Some("schemas") if method == "PUT" => "changes",
                _ => "summary",
            };
            assert!(!dry.ok()[member].is_null(), "{line}");
        }
        assert!(real.status >= 400 || state(&http).await != before, "the state misses the change: {line}");
    }
}

/// A handler that ignored `dry_run` would fail the test above only with a request that succeeds.
#[tokio::test(flavor = "multi_thread")]
async fn every_route_with_a_dry_run_in_its_query_has_a_request_that_succeeds() {
    let cluster = Cluster::single();
    let description = Http::anonymous(&cluster, 0).get("/openapi.json").await.ok();
    let mut untested = Vec::new();
    for (template, operations) in description["paths"].as_object().unwrap() {
        for (method, operation) in operations.as_object().unwrap() {
            let is_tested = REQUESTS.lines().filter(|line| line.starts_with('2')).any(|line| {
                let words: Vec<&str> = line.split([' ', '?']).collect();
                let (parts, patterns) = (words[2].split('/'), template.split('/').skip(2));
                words[1].eq_ignore_ascii_case(method)
                    && parts.clone().count() == patterns.clone().count()
                    && parts.zip(patterns).all(|(part, pattern)| part == pattern || pattern.starts_with('{'))
            });
            let mut parameters = operation["parameters"].as_array().into_iter().flatten();
            if parameters.any(|it| it["name"] == "dry_run") && !is_tested {
                untested.push(format!("{method} {template}"));
            }
        }
    }
    // This one needs several nodes, which `tests/console/dialogs.test.js` has.
    assert_eq!(untested, ["delete /v1/nodes/{id}"]);
}

/// Sends a put as a dry run and then for real. Asserts that both agree, and returns the real status.
async fn put_twice(http: &Http, query: &str, bytes: usize, condition: Option<(&str, &str)>) -> u16 {
    let http =
        condition.map_or_else(|| http.with_header("accept", "*/*"), |(name, it)| http.with_header(name, it));
    let put = |more: &str| http.put(&format!("/v1/kv?{query}{more}")).body(vec![b'x'; bytes]);
    let (dry, real) = (put("&dry_run=true").await, put("").await);
    if real.status < 400 {
        dry.expect(204);
    } else {
        assert_eq!(dry.status, real.status, "{dry:?} {real:?}");
        for part in ["code", "reason", "error"] {
            assert_eq!(dry.json()[part], real.json()[part], "{dry:?} {real:?}");
        }
    }
    real.status
}

#[tokio::test(flavor = "multi_thread")]
async fn the_dry_run_of_a_put_knows_when_a_class_is_full() {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    succeeds(&cluster, "class set disk/ persistent max=1MiB evict=no");
    succeeds(&cluster, "class set memory/ ephemeral max=1MiB evict=no");
    let absent = Some(("if-none-match", "*"));
    for prefix in ["disk", "memory"] {
        let (old, new) = (format!("key={prefix}/old"), format!("key={prefix}/new"));
        assert_eq!(put_twice(&http, &old, 50_000, absent).await, 200);
        let mut count = 0;
        eventually("the class is full", async || {
            count += 1;
            http.put(&format!("/v1/kv?key={prefix}/{count}")).body(vec![b'x'; 50_000]).await.status == 507
        })
        .await;
        assert_eq!(put_twice(&http, &new, 60_000, None).await, 507);
        assert_eq!(put_twice(&http, &new, 60_000, absent).await, 507);
        assert_eq!(put_twice(&http, &old, 60_000, absent).await, if prefix == "disk" { 507 } else { 412 });
        assert_eq!(put_twice(&http, &old, 200_000, Some(("if-match", "\"7\""))).await, 412);
        let ts = http.get(&format!("/v1/kv?{old}")).await.header("nomad-ts").to_owned();
        assert_eq!(put_twice(&http, &old, 50_000, Some(("if-match", &ts))).await, 200);
    }
    assert_eq!(put_twice(&http, "key=memory/large", 1_050_000, None).await, 413);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_dry_run_of_a_put_needs_no_condition() {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    succeeds(&cluster, "config set value_max_bytes 2MiB");
    succeeds(&cluster, "class set cart/ persistent writes=available ttl=1h");
    let schema =
        json!({ "title": "item", "x-prefix": "cart/item/", "properties": { "n": { "type": "integer" } } });
    http.put("/v1/schemas/item").json(schema).await.ok();
    http.put("/v1/kv?key=cart/a&dry_run=true").body("1").await.expect(204);
    http.get("/v1/kv?key=cart/a").await.problem(404, "not_found");
    assert!(put_twice(&http, "key=cart/a", 10, None).await < 300);
    for (query, bytes, condition, status) in [
        ("key=cart/a", 3 << 19, None, 400),
        ("key=cart/a", 3 << 20, None, 413),
        ("key=cart/a&expires_at_ms=0", 10, None, 409),
        ("key=cart/item/1", 10, None, 400),
        ("key=cart/a", 10, Some(("if-match", "*")), 400),
    ] {
        assert_eq!(put_twice(&http, query, bytes, condition).await, status, "{query} {bytes}");
    }

    // A condition would need the permission to read.
    succeeds(&cluster, "role add logger write:log/");
    succeeds(&cluster, "user add ann --role logger");
    let ann = Http::user(&cluster, 0, "ann").await;
    assert_eq!(put_twice(&ann, "key=log/1", 10, None).await, 200);
    assert_eq!(put_twice(&ann, "key=log/1", 3 << 20, None).await, 413);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dry_run_needs_the_permission_and_tests_the_condition() {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    succeeds(&cluster, "user add ann --role reader");
    let ann = Http::user(&cluster, 0, "ann").await;
    ann.delete("/v1/config/slow_ms?dry_run=true").await.problem(403, "forbidden");
    ann.delete("/v1/users/ann?dry_run=true").await.problem(403, "forbidden");
    ann.put("/v1/kv?key=a&dry_run=true").body("1").await.problem(403, "forbidden");

    let ts = http.put("/v1/kv?key=a").body("1").await.ok()["ts"].to_string();
    let put = |name: &str, value: &str| http.put("/v1/kv?key=a&dry_run=true").header(name, value).body("2");
    put("if-match", &ts).await.expect(204);
    assert_eq!(put("if-none-match", "*").await.problem(412, "condition_failed")["current"]["value"], "1");
    put("if-match", "\"7\"").await.problem(412, "condition_failed");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_dry_run_names_what_would_be_lost() {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    let warnings = |reply: Value| reply["warnings"].to_string();
    let replicas = |value: u64| http.put("/v1/config/replicas?dry_run=true").json(json!({ "value": value }));
    assert!(warnings(replicas(1).await.ok()).contains("replicas falls from 3 to 1"));
    assert_eq!(warnings(replicas(5).await.ok()), "[]");

    succeeds(&cluster, "user add ann --role admin");
    let ann = Http::user(&cluster, 0, "ann").await;
    let revoke = |by: &Http| by.post("/v1/users/ann/roles?dry_run=true").json(json!({ "revoke": ["admin"] }));
    assert!(warnings(revoke(&ann).await.ok()).contains("you lose the access permission"));
    assert_eq!(warnings(revoke(&http).await.ok()), "[]");

    succeeds(&cluster, "graph create -g /g/");
    let name = http.get("/v1/schemas").await.ok()["schemas"][0]["name"].as_str().unwrap().to_owned();
    let removal = http.delete(&format!("/v1/schemas/{name}?dry_run=true")).await.ok();
    assert!(warnings(removal).contains("the graph /g/ cannot be read"));
}

#[tokio::test(flavor = "multi_thread")]
async fn the_dry_runs_of_a_deletion_and_its_undo_count_the_keys() {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    for key in ["d/1", "d/2", "d/3"] {
        http.put(&format!("/v1/kv?key={key}")).body("old").await.ok();
    }
    let delete =
        |dry_run: bool| http.post("/v1/kv/delete-prefix").json(json!({ "prefix": "d/", "dry_run": dry_run }));
    assert_eq!(delete(true).await.ok()["summary"], "would delete 3 keys starting with d/");
    let deleted = delete(false).await.ok();
    assert_eq!(deleted["deleted"], 3);

    http.put("/v1/kv?key=d/2").body("new").await.ok();
    let undo =
        http.post(&format!("/v1/jobs/{}/undo", deleted["job"])).json(json!({ "dry_run": true })).await.ok();
    assert_eq!(undo["summary"], format!("an undo of job {} would revert 2 keys", deleted["job"]));
    assert!(undo["warnings"].to_string().contains("d/2"), "{undo}");
    assert_eq!(http.get("/v1/kv/count?prefix=d/").await.ok()["count"], 1);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_without_a_dry_run_is_refused_instead_of_executed() {
    let cluster = Cluster::single();
    let client = cluster.client().await;
    succeeds(&cluster, "role add shop read:shop/");
    let body = Some(access_request::Body::RoleRemove(RoleRemove { name: "shop".to_owned() }));
    let dry_run = admin_request::Body::Access(AccessRequest { body }).or_dry_run(true);
    for request in [dry_run.clone(), dry_run.or_dry_run(true)] {
        assert!(matches!(client.admin(request).await, Err(Error::Invalid(_))));
    }
    Http::admin(&cluster, 0).await.get("/v1/roles/shop").await.ok();
}
