//! The undo that a change returns restores a key, a role or a setting exactly, or refuses.

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde_json::{Value, json};

use crate::support::process::commands::succeeds;
use crate::support::{Cluster, Http};

#[tokio::test(flavor = "multi_thread")]
async fn the_listed_rules_of_a_role_create_the_same_role() {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    let given =
        [r"read:CORP\tom/", "read:tab\t\u{200b}\u{e4}", r"read:\xff\\x41", r"read:a\x2cwrite", r"read:\x2a"];
    let listed = http.post("/v1/roles").json(json!({ "name": "a", "rules": given })).await.expect(201).json();
    let again = json!({ "name": "b", "rules": listed["rules"] });
    assert_eq!(http.post("/v1/roles").json(again).await.expect(201).json()["rules"], listed["rules"]);
    succeeds(&cluster, "user add ann --role b");
    let ann = Http::user(&cluster, 0, "ann").await;
    for key in ["CORP%5Ctom/1", "tab%09%E2%80%8B%C3%A4", "a,write", "*"] {
        ann.get(&format!("/v1/kv?key={key}")).await.problem(404, "not_found");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_put_with_an_expiry_time_ignores_the_ttl_of_its_class() {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    succeeds(&cluster, "class set disk/ persistent ttl=1h");
    succeeds(&cluster, "class set memory/ ephemeral ttl=1h");
    succeeds(&cluster, "class set available/ persistent ttl=1h writes=available");
    let put = |key: &str, at_ms: u64| http.put(&format!("/v1/kv?key={key}&expires_at_ms={at_ms}")).body("v");
    for (key, at_ms) in [("disk/a", 0), ("memory/a", 0), ("disk/a", 1 << 42), ("memory/a", 1 << 42)] {
        put(key, at_ms).await.ok();
        let row = http.get(&format!("/v1/kv?key={key}")).header("accept", "application/json").await.ok();
        assert_eq!(row["expires_at_ms"].as_u64().unwrap_or(0), at_ms, "{key}");
    }
    for (key, at_ms) in [("disk/b", 1), ("available/b", 0)] {
        put(key, at_ms).await.problem(409, "refused");
        http.get(&format!("/v1/kv?key={key}")).await.problem(404, "not_found");
    }
    put("disk/b", 0).header("idempotency-key", "1").await.problem(400, "invalid");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_setting_shows_whether_it_was_set_to_its_default() {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    let unset = http.get("/v1/config/split_bytes").await.ok();
    let set = http.put("/v1/config/split_bytes").json(json!({ "value": unset["value"] })).await.ok();
    let read = http.get("/v1/config/split_bytes").await.ok();
    let reset = http.delete("/v1/config/split_bytes").await.ok();
    http.put("/v1/config/split_bytes").json(json!({ "value": "1GiB" })).await.ok();
    let auto = http.put("/v1/config/split_bytes").json(json!({ "value": unset["text"] })).await.ok();
    assert_eq!([&unset, &set, &auto].map(|it| it["text"].clone()), ["auto", "768MiB", "auto"]);
    assert_eq!(http.get("/v1/config/split_bytes").await.ok()["is_set"], false);
    assert_eq!([unset, set, read, reset].map(|it| it["is_set"].clone()), [false, true, true, false]);
}

/// Sends the undo in a response, and returns its status.
async fn undo(http: &Http, response: &Value) -> u16 {
    let text = |name: &str| response["undo"][name].as_str();
    let mut request = http.request(text("method").unwrap(), text("path").unwrap());
    if let Some(version) = text("if_match") {
        request = request.header("if-match", version);
    }
    match &response["undo"]["json"] {
        Value::Null => request.body(BASE64_STANDARD.decode(text("body_b64").unwrap_or_default()).unwrap()),
        body => request.json(body.clone()),
    }
    .await
    .status
}

#[tokio::test(flavor = "multi_thread")]
async fn the_undo_of_an_edit_restores_the_value_and_its_expiry() {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    http.put("/v1/kv?key=ttl/a").body("old").await.ok();
    succeeds(&cluster, "class set ttl/ persistent ttl=1h");
    succeeds(&cluster, "class set memory/ ephemeral");
    succeeds(&cluster, "class set cart/ persistent writes=available accept_after=8s");
    for key in ["plain", "memory/a", "cart/a"] {
        http.put(&format!("/v1/kv?key={key}&ttl_ms=600000")).body(vec![0xff, 0]).await.ok();
    }
    for key in ["plain", "memory/a", "cart/a", "ttl/a", "absent"] {
        let row = async || http.get(&format!("/v1/browse/key?key={key}")).await.json();
        let edit = async |more: &str, value: &'static str| {
            let row = row().await;
            let expected = row["ts"].as_str().unwrap_or("none");
            http.post(&format!("/v1/kv/edit?key={key}&expected={expected}{more}")).body(value).await.ok()
        };
        let before = row().await;
        let is_restored = async || {
            let now = row().await;
            // An outbox takes a TTL instead of a time.
            let [was, is] = [&before, &now].map(|row| row["expires_at_ms"].as_u64().unwrap_or(0));
            was.abs_diff(is) <= if key == "cart/a" { 10_000 } else { 0 }
                && ["value", "value_b64", "status"].iter().all(|member| now[member] == before[member])
        };
        for (more, value) in [("", "new"), ("&delete=true", "")] {
            assert_eq!(undo(&http, &edit(more, value).await).await, 200, "{key}");
            assert!(is_restored().await, "{key}{more}");
        }

        // The dry run's undo serves a caller who never gets the response.
        let checked = edit("&dry_run=true", "new").await;
        assert_eq!(undo(&http, &checked).await, 412, "{key}");
        edit("", "new").await;
        assert_eq!(undo(&http, &checked).await, 200, "{key}");
        assert!(is_restored().await, "{key}");

        let made = edit("", "new").await;
        http.put(&format!("/v1/kv?key={key}")).body("theirs").await.ok();
        assert_eq!(undo(&http, &made).await, 412, "{key}");
        assert_eq!(row().await["value"], "theirs");
    }

    succeeds(&cluster, "set add tags red");
    let set = http.get("/v1/browse/key?key=tags").await.ok();
    let delete = format!("/v1/kv/edit?key=tags&delete=true&expected={}", set["ts"].as_str().unwrap());
    http.post(&delete).body("1").await.problem(400, "invalid");
    http.post(&format!("{delete}&ttl_ms=1")).await.problem(400, "invalid");
    assert_eq!(http.post(&delete).await.ok(), json!({ "undo": null }));

    // The undo holds the old value.
    succeeds(&cluster, "role add blind write");
    succeeds(&cluster, "user add ann --role blind");
    let ann = Http::user(&cluster, 0, "ann").await;
    for key in ["plain", "memory/a", "cart/a"] {
        ann.post(&format!("/v1/kv/edit?key={key}&expected=none")).body("1").await.problem(403, "forbidden");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_undo_of_a_setting_restores_whether_it_was_set() {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    let get = async || http.get("/v1/config/split_bytes").await.ok();
    let set =
        async |value: &str| http.put("/v1/config/split_bytes").json(json!({ "value": value })).await.ok();
    assert!(http.delete("/v1/config/split_bytes").await.ok()["undo"].is_null());
    for _ in 0..2 {
        let before = get().await;
        assert_eq!(undo(&http, &set("1GiB").await).await, 200);
        assert_eq!(get().await, before);
        set(&before["default"].to_string()).await;
    }
    let made = set("1GiB").await;
    set("2GiB").await;
    assert_eq!(undo(&http, &made).await, 412);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_undos_of_roles_restore_rules_and_grants() {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    let role = json!({ "name": "corp", "rules": [r"read:CORP\\ann/\xff"], "requests_per_s": 7 });
    http.post("/v1/roles").json(role).await.expect(201);
    let before = http.get("/v1/roles/corp").await.ok();
    let removed = http.delete("/v1/roles/corp?undo=true").await.ok();
    assert_eq!([undo(&http, &removed).await, undo(&http, &removed).await], [201, 409]);
    assert_eq!(http.get("/v1/roles/corp").await.ok(), before);

    succeeds(&cluster, "user add ann --role admin --role reader");
    let change = async |by: &Http, body| by.post("/v1/users/ann/roles").json(body).await.ok();
    let made = change(&http, json!({ "grant": ["admin", "corp"], "revoke": ["reader"] })).await;
    assert_eq!([undo(&http, &made).await, undo(&http, &made).await], [200, 412]);
    assert_eq!(http.get("/v1/users/ann").await.ok()["roles"], json!(["admin", "reader"]));
    let ann = Http::user(&cluster, 0, "ann").await;
    assert!(change(&ann, json!({ "revoke": ["admin"] })).await["undo"].is_null());
}
