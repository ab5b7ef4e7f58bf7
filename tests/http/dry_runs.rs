//! A dry run changes nothing, and fails exactly as the request itself does.

use nodenomad_client::Error;
use nodenomad_net::wire::{AccessRequest, RoleRemove, access_request, admin_request};
use serde_json::{Value, json};

use crate::support::process::commands::succeeds;
use crate::support::{Cluster, Http};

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
409 DELETE users/admin
204 DELETE users/ann
200 PUT kv?key=/person/1 {"email":"a","age":1}
200 PUT kv?key=/person/1 {"email":"a","age":2}
400 PUT kv?key=/person/2 {"email":"b","age":"old"}
400 PUT kv?key=/person/2 {"email":"a"}
409 PUT kv?key=/person/2&expires_at_ms=1 {}
200 PUT kv?key=memory/a 1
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
    for path in ["config", "roles", "users", "tokens", "schemas"] {
        all.push(http.get(&format!("/v1/{path}")).await.ok());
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
    let properties = json!({ "email": { "type": "string", "x-unique": true }, "age": { "type": "integer" } });
    let schema = json!({ "title": "person", "x-prefix": "/person/", "properties": properties });
    http.put("/v1/schemas/person").json(schema).await.ok();
    for line in REQUESTS.trim().lines() {
        let mut words = line.splitn(4, ' ');
        let [status, method, path, body] = std::array::from_fn(|_| words.next().unwrap_or_default());
        let send = |path: String| http.request(method, &format!("/v1/{path}")).body(body);
        let before = state(&http).await;
        let dry = send(format!("{path}{}dry_run=true", if path.contains('?') { '&' } else { '?' })).await;
        assert_eq!(state(&http).await, before, "{line}");
        let real = send(path.to_owned()).await;
        assert_eq!(real.status.to_string(), status, "{real:?}");
        if real.status >= 400 {
            for part in ["status", "code", "reason", "error", "because"] {
                assert_eq!(dry.json()[part], real.json()[part], "{line}");
            }
        } else if path.starts_with("kv") {
            dry.expect(204);
        } else {
            assert!(dry.ok()["summary"].is_string(), "{line}");
        }
    }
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
