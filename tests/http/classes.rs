//! Data classes through the command line, REST and gRPC.

use nodenomad_api::proto;
use serde_json::json;

use crate::support::process::commands::{fails, succeeds};
use crate::support::{Cluster, Http, eventually, ts};

#[tokio::test(flavor = "multi_thread")]
async fn a_class_applies_to_every_protocol_and_appears_in_the_displays() {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    assert!(fails(&cluster, "class set /s/ session ttl=3600", 2).err.contains("such as 10m"));
    assert!(fails(&cluster, "class unset /s/", 1).err.contains("has no class"));
    assert!(
        succeeds(&cluster, "class set /s/ session --dry-run").text().starts_with("/s/ would be session\n")
    );
    assert_eq!(succeeds(&cluster, "class ls -o json").json(), json!([]));
    assert_eq!(succeeds(&cluster, "class set /s/ session ttl=1h").text(), "/s/ is now session ttl=1h\n");

    http.put("/v1/kv?key=/s/rest").body("v").await.expect(200);
    succeeds(&cluster, "kv put /s/cli v");
    let put = proto::PutRequest { key: "/s/grpc".into(), value: "v".into(), ..Default::default() };
    http.call::<proto::PutResponse>("Kv/Put", &put).await.unwrap();
    http.post("/v1/txn").json(json!({"then": [{"incr": {"key": "/s/counter"}}]})).await.expect(200);
    for name in ["rest", "cli", "grpc", "counter"] {
        let reply = http.get(&format!("/v1/kv?key=/s/{name}")).header("accept", "application/json").await;
        assert_eq!(reply.header("nomad-class"), "session");
        let row = reply.ok();
        assert_eq!(row["expires_at_ms"], (ts(&row["ts"]) >> 16) + 3_600_000, "{row}");
        assert_eq!(row["class"], "session");
    }
    assert_eq!(succeeds(&cluster, "kv get /s/cli -o json").json()["class"], "session");
    assert_eq!(succeeds(&cluster, "class show /s/cli -o json").json()["options"]["renew"], "yes");
    assert_eq!(succeeds(&cluster, "class show /t -o raw").text(), "persistent\n");

    // Eviction could delete existing keys, so a script must confirm it.
    let unconfirmed =
        crate::support::process::commands::run(&cluster, "class set /s/ session max=1MiB evict=lru");
    assert!(unconfirmed.code == 2 && unconfirmed.err.contains("confirmation required"), "{unconfirmed:?}");

    succeeds(&cluster, "kv put /app/config 1");
    let unconfirmed = crate::support::process::commands::run(&cluster, "class set /app/ session").err;
    assert!(
        unconfirmed.contains("confirmation required") && unconfirmed.contains("backup=yes"),
        "{unconfirmed}"
    );
    let session = json!({"class": "session"});
    http.put("/v1/classes?prefix=/app/").json(session.clone()).await.problem(409, "refused");
    http.delete("/v1/classes?prefix=/app/").await.problem(404, "not_found");
    http.put("/v1/classes?prefix=/app/&force=true").json(session).await.ok();
    http.delete("/v1/classes?prefix=/app/").await.ok();
    assert!(fails(&cluster, "class set /new/ session reads=session", 2).err.contains("persistent"));

    let limited = json!({"class": "persistent", "options": {"max": "64KiB"}});
    let changed = http.put("/v1/classes?prefix=/q/").json(limited).await.ok();
    assert_eq!(
        (&changed["shards_added"], &changed["after"]["overrides"]),
        (&json!(2), &json!(["max=64KiB"]))
    );
    http.put("/v1/kv?key=/q/large").body(vec![b'v'; 70_000]).await.problem(413, "too_large");
    for key in ["/q/1", "/q/2"] {
        http.put(&format!("/v1/kv?key={key}")).body(vec![b'v'; 35_000]).await.expect(200);
    }
    let is_full = async || {
        let health = http.get("/v1/cluster").await.ok();
        health["problems"].as_array().unwrap().iter().any(|problem| problem["id"] == "classes//q/")
    };
    eventually("the prefix is reported as full", is_full).await;
    // The report can rest on the store's estimate, but the limit applies to the measured size.
    let would_refuse = async || http.put("/v1/kv?key=/q/more&dry_run=true").body("v").await.status == 507;
    eventually("the prefix is measured", would_refuse).await;
    let refused = http.put("/v1/kv?key=/q/more").body("v").await.expect(507).json();
    assert!(refused.to_string().contains("the prefix `/q/` holds 70008 bytes"), "{refused}");
    // Until the leader reports its measurement, the usage is the store's estimate.
    let is_measured = async || http.get("/v1/classes").await.ok()["classes"][0]["usage"]["bytes"] == 70_008;
    eventually("the exact size is reported", is_measured).await;
    assert!(
        cluster
            .nomad_with(&["status"], b"")
            .1
            .escape_ascii()
            .to_string()
            .contains("/q/ is persistent max=64KiB")
    );
    assert!(cluster.nomad_with(&["doctor"], b"").1.escape_ascii().to_string().contains("/q/ is full"));
    assert_eq!(http.delete("/v1/classes?prefix=/q/").await.ok()["before"]["prefix"], "/q/");
    http.put("/v1/kv?key=/q/more").body("v").await.expect(200);
    http.delete("/v1/classes?prefix=/q/").await.problem(404, "not_found");
    http.put("/v1/classes?prefix=/q/").json(json!({"class": "cache"})).await.problem(409, "refused");
}

#[tokio::test(flavor = "multi_thread")]
async fn changing_a_class_needs_permissions_and_is_audited() {
    let cluster = Cluster::single();
    succeeds(&cluster, "user add olga --role operator");
    succeeds(&cluster, "user add will --role writer");
    let (operator, writer) = (Http::user(&cluster, 0, "olga").await, Http::user(&cluster, 0, "will").await);
    let session = json!({"class": "session"});
    writer.put("/v1/classes?prefix=/s/").json(session.clone()).await.problem(403, "forbidden");
    // The operator cannot see whether the prefix has keys.
    operator.put("/v1/classes?prefix=/s/&force=true").json(session).await.ok();
    // An operator is not allowed to write keys, and therefore not to have them evicted either.
    let evicting = json!({"class": "persistent", "options": {"max": "1MiB", "evict": "lru"}});
    operator.put("/v1/classes?prefix=/s/").json(evicting).await.problem(403, "forbidden");
    assert_eq!(succeeds(&cluster, "class show /s/ -o raw").text(), "session\n");
    // Nor may an operator remove the class that protects keys from the eviction of a shorter prefix.
    succeeds(&cluster, "class set /q/ persistent max=1MiB evict=lru");
    operator.put("/v1/classes?prefix=/q/keep/").json(json!({"class": "persistent"})).await.ok();
    operator.delete("/v1/classes?prefix=/q/keep/").await.problem(403, "forbidden");
    assert_eq!(succeeds(&cluster, "class show /q/keep/ -o raw").text(), "persistent\n");
    succeeds(&cluster, "class unset /q/keep/");
    operator.delete("/v1/classes?prefix=/q/").await.ok();
    let is_audited = async || {
        let log = succeeds(&cluster, "audit -o jsonl");
        log.text()
            .lines()
            .any(|line| line.contains("olga") && line.contains("set the class of `/s/` to session"))
    };
    eventually("the change is in the audit log", is_audited).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn reads_without_a_level_follow_the_class() {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    succeeds(&cluster, "class set /weak/ persistent writes=available reads=stale");
    succeeds(&cluster, "class set /own/ persistent writes=available reads=session");
    // Only a stale read of such a prefix reports the node's pending writes.
    let is_stale = async |query: &str| {
        let reply = http.get(&format!("/v1/kv?{query}")).await;
        reply.headers.contains_key("nomad-pending-writes")
    };
    for key in ["/weak/k", "/own/k"] {
        succeeds(&cluster, &format!("kv put {key} v"));
        let get = proto::GetRequest { key: key.into(), ..Default::default() };
        let is_found = async || http.call::<proto::GetResponse>("Kv/Get", &get).await.unwrap().row.is_some();
        eventually("the write is visible", is_found).await;
    }
    assert!(is_stale("key=/weak/k").await);
    assert!(!is_stale("key=/weak/k&consistency=linearizable").await);
    assert!(!is_stale("key=/own/k").await);
    assert!(is_stale("key=/own/k&consistency=stale").await);
}
