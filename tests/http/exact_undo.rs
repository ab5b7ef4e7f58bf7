//! What REST shows of a key, a role or a setting is enough to restore it exactly, as the console's undo does.

use serde_json::json;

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
