//! The operator endpoints for users, roles, credentials and the audit log, and the permissions of all endpoints.

use serde_json::{Value, json};

use crate::operator::{assert_same, cli, items, send, settled_cluster};
use crate::support::process::commands::succeeds;
use crate::support::{Http, eventually};

#[tokio::test]
async fn user_gets_roles_and_a_token_and_loses_them() {
    let (cluster, http) = settled_cluster(1).await;
    let role = json!({"name": "shop", "rules": ["read:shop/"], "requests_per_s": 500});
    let created = http.post("/v1/roles").json(role.clone()).await.expect(201);
    assert_same(&http.get(created.header("location")).await.ok(), &role, "name rules requests_per_s");
    http.post("/v1/roles").json(role).await.problem(409, "conflict");
    send(&http, r#"POST /users {"name":"ann","roles":["shop"]}"#).await.expect(201);
    http.delete("/v1/roles/shop").await.problem(409, "refused");
    assert_same(
        &http.get("/v1/roles").await.ok()["roles"],
        &cli(&cluster, "role ls"),
        "name rules built_in requests_per_s",
    );

    let issued =
        send(&http, r#"POST /tokens {"kind":"user","user":"ann","ttl_ms":3600000}"#).await.expect(201).json();
    let token = issued["token"].as_str().unwrap();
    let ann = Http::anonymous(&cluster, 0).with_token(token).accepted().await;
    assert_same(
        &http.get("/v1/users").await.ok()["users"],
        &cli(&cluster, "user ls"),
        "name roles created_at_ms credentials",
    );
    let listed = http.get("/v1/tokens?user=ann").await.expect(200);
    assert_same(&listed.json()["tokens"], &json!([issued]), "id kind expires_at_ms");
    assert!(token.starts_with("nnt1") && !listed.text().contains(token));

    let expected = cli(&cluster, "access why ann read shop/1");
    assert_eq!(http.get("/v1/access/why?user=ann&verb=read&key=shop/1").await.ok(), expected);
    assert_eq!(ann.get("/v1/access/why?verb=read&key=shop/1").await.ok(), expected);
    let who = async |query: &str| {
        let users = http.get(&format!("/v1/access/who?{query}")).await.ok();
        Value::from_iter(items(&users["users"]).iter().map(|user| user["name"].clone()))
    };
    assert_eq!(who("verb=read&key=shop/1").await, json!(["admin", "ann"]));
    assert_eq!(who("verb=read").await, json!(["admin"]));
    assert_eq!(who("verb=write&key=shop/1").await, json!(["admin"]));
    send(&http, r#"PUT /roles/shop {"rules":["write:shop/"]}"#).await.ok();
    assert_eq!(who("verb=write&key=shop/1").await, json!(["admin", "ann"]));

    let mut changed =
        send(&http, r#"POST /users/ann/roles {"grant":["monitor"],"revoke":["shop"]}"#).await.ok();
    assert_eq!(changed.as_object_mut().unwrap().remove("undo").unwrap()["json"]["grant"], json!(["shop"]));
    assert_eq!(changed["roles"], json!(["monitor"]));
    assert_eq!(changed, http.get("/v1/users/ann").await.ok());
    ann.get("/v1/cluster").await.ok();
    http.delete("/v1/roles/shop").await.expect(204);
    http.delete(&format!("/v1/tokens/{}", issued["id"].as_str().unwrap())).await.expect(204);
    eventually("the token is rejected", async || ann.get("/v1/cluster").await.status == 401).await;
    http.delete("/v1/users/ann").await.expect(204);
    http.get("/v1/users/ann").await.problem(404, "not_found");
}

#[tokio::test]
async fn users_change_only_their_own_password() {
    let (cluster, http) = settled_cluster(1).await;
    succeeds(&cluster, "user add ann --role reader");
    let ann = Http::user(&cluster, 0, "ann").await;
    let log_in = async |password: &str| {
        let body = json!({"user": "ann", "password": password});
        Http::anonymous(&cluster, 0).post("/v1/session").json(body).await.status
    };
    send(&http, r#"PUT /users/ann/password {"password":"first secret"}"#).await.expect(204);
    for denied in [
        r#"PUT /users/ann/password {"password":"second secret"}"#,
        r#"PUT /users/ann/password {"password":"second secret","current":"a wrong one"}"#,
        r#"PUT /users/admin/password {"password":"second secret","current":"first secret"}"#,
    ] {
        send(&ann, denied).await.problem(403, "forbidden");
    }
    send(&ann, r#"PUT /users/ann/password {"password":"second secret","current":"first secret"}"#)
        .await
        .expect(204);
    eventually("the gateway knows the new password", async || log_in("second secret").await < 300).await;
    assert_eq!(log_in("first secret").await, 401);
}

#[tokio::test]
async fn join_tokens_certificates_and_the_authority_are_managed() {
    let (cluster, http) = settled_cluster(1).await;
    let issued = send(&http, r#"POST /tokens {"kind":"join","uses":2}"#).await.expect(201).json();
    assert!(issued["token"].as_str().unwrap().starts_with("nn1"), "{issued}");
    let join_tokens = async || http.get("/v1/tokens?kind=join").await.ok()["tokens"].clone();
    assert_same(&join_tokens().await, &cli(&cluster, "token ls"), "id created_at_ms expires_at_ms uses_left");
    http.delete(&format!("/v1/tokens/{}", issued["id"].as_str().unwrap())).await.expect(204);
    assert!(items(&join_tokens().await).iter().all(|token| token["id"] != issued["id"]));

    succeeds(&cluster, "user add ann --role reader");
    let issued = send(&http, r#"POST /certs {"user":"ann"}"#).await.expect(201).json();
    let key = nodenomad_net::identity::NodeKey::generate().unwrap();
    let csr = nodenomad_net::identity::pem::encode("CERTIFICATE REQUEST", &key.csr_der);
    let signed = http.post("/v1/certs").json(json!({"user": "ann", "csr": csr})).await.expect(201).json();
    assert!(issued["private_key"].is_string() && signed["private_key"].is_null());
    let authorities = cli(&cluster, "cert ca");
    assert_eq!(signed["ca_certificate"], authorities["certificate"]);
    assert_same(
        &http.get("/v1/certs").await.ok()["credentials"],
        &cli(&cluster, "cert ls"),
        "id kind created_at_ms",
    );
    let revoked = http.delete(&format!("/v1/certs/{}", signed["id"].as_str().unwrap())).await.ok();
    assert_same(&revoked["credentials"], &json!([signed]), "id");
    assert_same(&http.delete("/v1/certs/ann").await.ok()["credentials"], &json!([issued]), "id");

    assert_same(&http.get("/v1/ca").await.ok(), &authorities, "gateway_certificate gateway_fingerprint");
    http.post("/v1/ca/rotate").await.expect(202);
    eventually("the CA is replaced", async || {
        http.get("/v1/ca").await.ok()["cluster"]["stage"] == "replaced"
    })
    .await;
    let settled = http.post("/v1/ca/forget").await.ok();
    assert!(
        settled["stage"] == "settled" && settled["fingerprint"] != authorities["fingerprint"],
        "{settled}"
    );
}

#[tokio::test]
async fn enforcement_is_turned_off_and_on() {
    let (cluster, http) = settled_cluster(1).await;
    succeeds(&cluster, "user add ann --role reader");
    let is_enforced = async || http.get("/v1/users").await.ok()["enforced"] == true;
    http.post("/v1/access/open").await.ok();
    let preview = send(&http, r#"POST /access/enforce {"dry_run":true}"#).await.ok();
    assert_same(&preview["affected"], &json!([{"name": "ann", "keeps": "reader"}]), "name keeps");
    assert!(!is_enforced().await);
    http.post("/v1/access/enforce").await.ok();
    assert!(is_enforced().await);
}

#[tokio::test]
async fn every_endpoint_needs_its_permission_and_is_audited() {
    let (cluster, http) = settled_cluster(3).await;
    succeeds(&cluster, "user add ann --role reader");
    succeeds(&cluster, "user add bob --role monitor");
    let (reader, monitor) = (Http::user(&cluster, 1, "ann").await, Http::user(&cluster, 2, "bob").await);
    let reads = "cluster monitor nodes nodes/n1 shards shards/s1 migrations migrations/limit plans why?node=n1 ring meta \
                 config config/replicas upgrade backups backups/schedule tokens?kind=join";
    for path in reads.split(' ').map(|path| format!("/v1/{path}")) {
        // The monitor goes first, so that the gateway has cached data when the reader asks.
        monitor.at(&cluster, 1).accepted().await.get(&path).await.ok();
        reader.get(&path).await.problem(403, "forbidden");
    }
    for line in [
        "POST /nodes/n3/drain",
        "POST /nodes/n3/undrain",
        "DELETE /nodes/n3?force=true",
        "POST /shards/s1/split",
        "POST /shards/s1/merge",
        "POST /scrubs",
        r#"POST /shards/s1/lead {"to":"n2"}"#,
        r#"POST /migrations {"shard":"s1","to":"n2"}"#,
        r#"PUT /migrations/limit {"bytes_per_s":0}"#,
        r#"POST /plans/apply {"made_for":"x","changes":[]}"#,
        "POST /plans/p1/stop",
        r#"PUT /config/rebalance {"value":1}"#,
        "DELETE /config/rebalance",
        "POST /upgrade/hold",
        "POST /upgrade/finish",
        "GET /users",
        "GET /users/bob",
        r#"POST /users {"name":"eve"}"#,
        r#"POST /users/bob/roles {"grant":["admin"]}"#,
        "DELETE /users/ann",
        "GET /roles",
        r#"POST /roles {"name":"r","rules":["read"]}"#,
        r#"PUT /roles/r {"rules":["read"]}"#,
        "DELETE /roles/r",
        "GET /tokens",
        r#"POST /tokens {"kind":"join"}"#,
        r#"POST /tokens {"kind":"user","user":"admin"}"#,
        "DELETE /tokens/abc",
        "GET /certs",
        r#"POST /certs {"user":"admin"}"#,
        "DELETE /certs/ann",
        "GET /ca",
        "POST /ca/rotate",
        "POST /ca/forget",
        "GET /access/why?user=admin&verb=read",
        "GET /access/who?verb=read",
        "POST /access/enforce",
        "POST /access/open",
        "GET /audit",
    ] {
        let reply = send(&monitor, line).await;
        assert_eq!(reply.status, 403, "{line}: {reply:?}");
        let because = reply.problem(403, "forbidden")["because"].to_string();
        assert!(because.contains("bob may not"), "{line}: {because}");
    }

    send(&http, r#"PUT /config/undo_window_ms {"value":"7m"}"#).await.ok();
    let audit =
        async |query: &str| items(&http.get(&format!("/v1/audit?{query}")).await.ok()["entries"]).to_vec();
    eventually("the change and a denial are in the audit log", async || {
        let is_change = |entry: &Value| entry["what"].as_str().unwrap().contains("undo_window_ms");
        audit("user=admin").await.iter().any(is_change) && !audit("user=bob").await.is_empty()
    })
    .await;
    assert!(audit("user=bob").await.iter().all(|entry| entry["who"] == "client bob"));
    let latest = audit("limit=5").await;
    assert_eq!(latest.len(), 5);
    assert!(
        latest.is_sorted_by_key(|entry| std::cmp::Reverse(entry["at_ms"].as_u64().unwrap())),
        "{latest:?}"
    );
}
