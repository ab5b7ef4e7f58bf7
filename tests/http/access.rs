//! Who a request comes from, and what it is allowed to do.

use std::net::IpAddr;
use std::process::Command;

use nodenomad_api::proto;
use serde_json::{Value, json};

use crate::support::process::commands::{run, succeeds};
use crate::support::{Cluster, Http, eventually, set_password, single_with, token};

async fn who(http: &Http) -> Value {
    let whoami = http.get("/v1/whoami").await.ok();
    json!([whoami["user"], whoami["via"]])
}

async fn grpc_get(
    http: &Http,
    key: &'static str,
) -> Result<proto::GetResponse, crate::support::grpc::Status> {
    http.call("Kv/Get", &proto::GetRequest { key: key.into(), ..Default::default() }).await
}

async fn wait_until_refused(http: &Http) {
    eventually("the credential is refused", async || http.get("/v1/whoami").await.status != 200).await;
    http.get("/v1/kv?key=a").await.problem(401, "unauthenticated");
}

#[tokio::test(flavor = "multi_thread")]
async fn tokens_and_certificates_authenticate_until_they_are_revoked() {
    let cluster = Cluster::single();
    let anonymous = Http::anonymous(&cluster, 0).ready().await;
    succeeds(&cluster, "user add ann --role writer");
    let (secret, file) = (token(&cluster, "ann"), cluster.dir().join("ann.toml"));
    succeeds(&cluster, &format!("user cert ann --file {}", file.display()));
    let (plain, tls) = (anonymous.with_token(&secret).accepted().await, anonymous.with_tls(&cluster, None));
    let certified = anonymous.with_tls(&cluster, Some(&file));
    let clients = [(plain, "token"), (tls.with_token(&secret), "token"), (certified, "certificate")];
    for (http, via) in &clients {
        assert_eq!(who(http).await, json!(["ann", via]));
        http.put("/v1/kv?key=a").http2().body(*via).await.ok();
        assert_eq!(grpc_get(http, "a").await.unwrap().row.unwrap().value, via);
    }

    let join_token = cluster.nomad(&["token", "new", "-o", "raw"]);
    let mut altered = secret.clone().into_bytes();
    altered[secret.len() - 10] = if altered[secret.len() - 10] == b'a' { b'b' } else { b'a' };
    let wrong =
        ["", join_token.trim(), std::str::from_utf8(&altered).unwrap()].map(|it| anonymous.with_token(it));
    for http in wrong.iter().chain([&anonymous, &tls]) {
        let refused = http.put("/v1/kv?key=b").await;
        refused.problem(401, "unauthenticated");
        assert_eq!(refused.header("www-authenticate"), "Bearer");
        grpc_get(http, "a").await.unwrap_err().expect(16, "unauthenticated");
        http.get("/readyz").await.expect(200);
    }
    for (path, operations) in anonymous.get("/openapi.json").await.ok()["paths"].as_object().unwrap() {
        for method in operations.as_object().unwrap().keys().filter(|_| path != "/v1/session") {
            let path = path.replace(['{', '}'], "");
            anonymous.request(&method.to_uppercase(), &path).await.problem(401, "unauthenticated");
        }
    }

    // The revocation also reaches connections that are already open.
    succeeds(&cluster, "cert revoke ann --yes");
    for (http, _) in &clients {
        wait_until_refused(http).await;
        grpc_get(http, "a").await.unwrap_err().expect(16, "unauthenticated");
        http.at(&cluster, 0).get("/v1/whoami").await.problem(401, "unauthenticated");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_requests_of_one_connection_can_have_different_tokens() {
    let cluster = Cluster::single();
    succeeds(&cluster, "user add ann --role writer");
    let admin = Http::admin(&cluster, 0).await;
    let ann = admin.with_token(&token(&cluster, "ann")).accepted().await;
    for (http, user) in [(&ann, "ann"), (&ann, "ann"), (&admin, "admin"), (&ann, "ann")] {
        assert_eq!(who(http).await, json!([user, "token"]));
    }
    admin.with_token("wrong").get("/v1/whoami").await.problem(401, "unauthenticated");
    succeeds(&cluster, "user rm ann --yes");
    wait_until_refused(&ann).await;
    assert_eq!(who(&admin).await, json!(["admin", "token"]));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_login_lasts_until_its_credential_changes() {
    let cluster = Cluster::single();
    succeeds(&cluster, "user add ann --role writer");
    set_password(&cluster, "ann", "the first password");
    let (http, secret) = (Http::anonymous(&cluster, 0), token(&cluster, "ann"));
    // A login does not wait for a new credential. A gateway that knows the token also knows the earlier password.
    http.with_token(&secret).accepted().await;
    let log_in = async |http: &Http, body: Value| {
        let reply = http.post("/v1/session").json(body).await.expect(200);
        let header = reply.header("set-cookie").to_owned();
        let attributes: Vec<&str> = header.split("; ").collect();
        assert!(
            ["HttpOnly", "SameSite=Strict", "Max-Age=43200"].iter().all(|it| attributes.contains(it)),
            "{header}"
        );
        let browser = http.with_header("cookie", &format!("other=1; {}", attributes[0]));
        assert_eq!(who(&browser).await, json!(["ann", "cookie"]));
        (browser, header)
    };
    let password = |user: &str, password: &str| json!({ "user": user, "password": password });
    let refusal = async |body| {
        let reply = http.post("/v1/session").header("x-request-id", "1").json(body).await;
        assert!(!reply.headers.contains_key("set-cookie"));
        reply.problem(401, "unauthenticated")
    };
    assert_eq!(
        refusal(password("ann", "a wrong password")).await,
        refusal(password("bob", "the first password")).await
    );

    let (by_password, header) = log_in(&http, password("ann", "the first password")).await;
    let audit = Http::admin(&cluster, 0).await.get("/v1/audit?user=ann").await.ok();
    let entries = audit["entries"].as_array().unwrap().iter();
    let logins: Vec<&Value> =
        entries.filter(|entry| entry["what"] == "log in as ann with a password").collect();
    assert!(
        logins.len() == 1 && logins[0]["result"] == "done" && logins[0]["credential"].is_string(),
        "{audit}"
    );
    let (by_token, _) = log_in(&http, json!({ "token": secret })).await;
    let (_, secure) = log_in(&http.with_tls(&cluster, None), password("ann", "the first password")).await;
    assert!(secure.starts_with("__Host-") && secure.contains("; Secure"), "{secure}");
    let (name, ticket) = header.split(';').next().unwrap().split_once('=').unwrap();
    assert!(name.contains(&http.address.port().to_string()), "cookies ignore ports: {name}");
    wait_until_refused(&http.with_header("cookie", &format!("{name}={}", &ticket[..ticket.len() - 4]))).await;
    let logout = by_password.delete("/v1/session").await.expect(204);
    let deletion = logout.header("set-cookie");
    assert!(deletion.starts_with(&format!("{name}=;")) && deletion.contains("Max-Age=0"), "{deletion}");

    set_password(&cluster, "ann", "the second password");
    wait_until_refused(&by_password).await;
    by_token.put("/v1/kv?key=a").await.ok();
    succeeds(&cluster, "cert revoke ann --yes");
    wait_until_refused(&by_token).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_logout_ends_one_login_on_all_nodes_and_survives_a_restart() {
    let (mut cluster, _client) = Cluster::start_replicated(3, "").await;
    let secret = token(&cluster, "admin");
    // Behind a load balancer, all nodes have one name.
    let http = Http::anonymous(&cluster, 0).with_header("host", "localhost:7300");
    let log_in = async |http: &Http| {
        let reply = http.post("/v1/session").json(json!({ "token": secret })).await.expect(200);
        http.with_header("cookie", reply.header("set-cookie").split(';').next().unwrap())
    };
    let ended = log_in(&http).await;
    let mut watch = ended.at(&cluster, 1).accepted().await.get("/v1/changes").stream().await;
    watch.event().await.unwrap();
    let other = log_in(&http).await;
    ended.delete("/v1/session").await.expect(204);
    ended.delete("/v1/session").await.expect(204);
    for n in 0..3 {
        wait_until_refused(&ended.at(&cluster, n)).await;
    }
    other.put("/v1/kv?key=a").await.ok();
    while let Some(event) = watch.event().await {
        assert_ne!(event.name, "changes");
    }

    // Without a quorum, the node has only the metadata of its last flush.
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    let _output = cluster.nodes[0].spawn(&[]);
    let is_up = async || http.get("/healthz").try_send().await.is_ok_and(|reply| reply.status == 200);
    eventually("the node serves HTTP", is_up).await;
    assert_ne!(ended.get("/v1/whoami").await.status, 200);
    cluster.restart_all();
    for n in 1..3 {
        other.at(&cluster, n).accepted().await;
        ended.at(&cluster, n).put("/v1/kv?key=a").await.problem(401, "unauthenticated");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_change_that_would_stop_a_view_lists_it_and_needs_a_decision() {
    let cluster = Cluster::single();
    succeeds(&cluster, "role add pay read:pay/ read:v/ write:v/");
    succeeds(&cluster, "user add ann --role pay");
    let (admin, ann) = (Http::admin(&cluster, 0).await, Http::user(&cluster, 0, "ann").await);
    let view = json!({ "query": "SELECT count(*) FROM 'pay/'", "target": "v/" });
    assert!(ann.put("/v1/views/v").json(view).await.status < 300);
    for line in ["user revoke ann pay", "role add pay read:v/ --replace"] {
        let refused = run(&cluster, line);
        assert!(
            refused.code == 2 && refused.err.contains("view:v") && refused.err.contains("--new-owner"),
            "{refused:?}"
        );
    }
    assert_eq!(admin.delete("/v1/users/ann").await.problem(409, "conflict")["reason"], "stops_work");
    assert_eq!(admin.get("/v1/users/ann").await.ok()["roles"], json!(["pay"]));

    let has_state = async |state: &str| admin.get("/v1/views/v").await.ok()["state"] == state;
    assert!(succeeds(&cluster, "user rm ann --yes").err.contains("view:v"));
    eventually("the view has stopped", async || has_state("stopped").await).await;
    eventually("status asks for an owner", async || {
        run(&cluster, "status").text().contains("nomad user assign USER view:v")
    })
    .await;
    succeeds(&cluster, "user add bob --role pay");
    succeeds(&cluster, "user assign bob view:v");
    eventually("the view has resumed", async || has_state("ready").await).await;
    admin.delete("/v1/users/bob?new_owner=admin").await.expect(204);
    let refused = admin.post("/v1/users/bob/work").json(json!({ "work": "view:v" })).await;
    refused.problem(404, "not_found");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_user_has_only_the_permissions_and_the_rate_of_its_roles() {
    let cluster = Cluster::single();
    succeeds(&cluster, "role add shop read:shop/ write:shop/orders/ write:inbox/");
    succeeds(&cluster, "user add ann --role shop");
    let (admin, ann) = (Http::admin(&cluster, 0).await, Http::user(&cluster, 0, "ann").await);
    for key in ["secret", "inbox/1", "shop/price"] {
        admin.put(&format!("/v1/kv?key={key}")).body("41").await.ok();
    }
    let before = admin.get("/v1/range").await.ok();
    let order = json!({ "put": { "key": "shop/orders/1", "value": "" } });
    for (n, request) in [
        ann.get("/v1/kv?key=secret"),
        ann.get("/v1/kv?key=inbox/1"),
        ann.get("/v1/range"),
        ann.get("/v1/range?prefix=sho&keys_only=true&delimiter=/"),
        ann.get("/v1/changes?prefix=inbox/&follow=false"),
        ann.get("/v1/cluster"),
        ann.get("/v1/links"),
        ann.get("/v1/can-stop?nodes=n1"),
        ann.put("/v1/kv?key=shop/price"),
        ann.delete("/v1/kv?key=shop/price"),
        ann.put("/v1/kv?key=inbox/1").header("if-none-match", "*"),
        ann.post("/v1/kv/incr").json(json!({ "key": "inbox/1" })),
        ann.post("/v1/txn").json(json!({ "then": [order, { "get": { "key": "inbox/1" } }] })),
        ann.post("/v1/txn").json(json!({ "then": [order, { "del": { "key": "secret" } }] })),
        ann.post("/v1/txn").json(json!({ "if": [{ "key": "secret", "value": "41" }], "then": [order] })),
        ann.post("/v1/txn")
            .json(json!({ "at": before["at"], "reads": [{ "prefix": "s" }], "then": [order] })),
    ]
    .into_iter()
    .enumerate()
    {
        request.clone().await.problem(403, "forbidden");
        request.header("idempotency-key", &n.to_string()).await.problem(403, "forbidden");
    }
    let batch = format!("{order}\n{}", json!({ "del": { "key": "secret" } }));
    assert_eq!(ann.post("/v1/batch").body(batch).await.problem(403, "forbidden")["line"], 2);
    grpc_get(&ann, "secret").await.unwrap_err().expect(7, "forbidden");
    assert_eq!(admin.get("/v1/range").await.ok()["rows"], before["rows"]);
    assert_eq!(ann.get("/v1/range?prefix=shop/").await.ok()["rows"][0]["value"], "41");
    let at = ann.get("/v1/snapshot").await.ok()["at"].take();
    ann.post("/v1/txn")
        .json(json!({ "at": at, "reads": [{ "key": "shop/price" }], "then": [order] }))
        .await
        .ok();
    assert!(cluster.nomad(&["audit"]).lines().any(|line| line.contains("ann") && line.contains("forbidden")));

    succeeds(&cluster, "role add throttled --rate-limit 1");
    succeeds(&cluster, "user grant ann throttled");
    eventually("REST is limited", async || {
        let reply = ann.get("/v1/whoami").await;
        reply.status != 200
            && reply.problem(429, "rate_limited").is_object()
            && reply.header("retry-after") == "1"
    })
    .await;
    eventually("gRPC is limited", async || {
        grpc_get(&ann, "shop/price")
            .await
            .is_err_and(|status| status.expect(8, "rate_limited").retry_after_ms > 0)
    })
    .await;
    for _ in 0..5 {
        admin.get("/v1/whoami").await.ok();
    }
    ann.accepted().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_foreign_web_page_cannot_use_the_guest_user() {
    let cluster = single_with("--http-user admin --http-host db.example");
    let guest = Http::anonymous(&cluster, 0);
    let own_origin = format!("http://{}", guest.address);
    assert_eq!(who(&guest).await, json!(["admin", "guest"]));
    for header in [
        ("origin", own_origin.as_str()),
        ("sec-fetch-site", "same-origin"),
        ("host", "db.example"),
        ("host", "localhost:1"),
    ] {
        guest.put("/v1/kv?key=a").header(header.0, header.1).body("kept").await.ok();
    }

    let rebound = guest.with_header("host", "evil.example").with_header("origin", "http://evil.example");
    let foreign = [
        ("origin", "http://evil.example"),
        ("origin", "null"),
        ("sec-fetch-site", "cross-site"),
        ("sec-fetch-site", "same-site"),
    ];
    for http in foreign.map(|(name, value)| guest.with_header(name, value)).iter().chain([&rebound]) {
        // A form can send this request without a preflight.
        let form = http
            .post("/v1/txn")
            .header("content-type", "text/plain")
            .body(r#"{"then":[{"del":{"key":"a"}}]}"#);
        for request in
            [form, http.put("/v1/kv?key=a"), http.delete("/v1/kv?key=a").http2(), http.post("/v1/session")]
        {
            request.await.problem(403, "forbidden");
        }
        let delete = proto::DeleteRequest { key: "a".into(), ..Default::default() };
        http.call::<proto::DeleteResponse>("Kv/Delete", &delete).await.unwrap_err().expect(7, "forbidden");
        for method in ["GET", "OPTIONS"] {
            let reply = http.request(method, "/v1/kv?key=a").await;
            assert!(
                reply.headers.keys().all(|name| !name.as_str().starts_with("access-control")),
                "{reply:?}"
            );
        }
        http.get("/healthz").await.expect(200);
    }
    for path in ["/", "/docs", "/v1/kv?key=a", "/v1/cluster"] {
        rebound.get(path).await.problem(403, "forbidden");
    }
    assert_eq!(guest.get("/v1/kv?key=a").await.text(), "kept");
    assert!(
        guest.get("/").await.expect(200).header("content-security-policy").starts_with("default-src 'none'")
    );

    // Neither a wrong token nor a client behind a local proxy is a guest.
    for http in [guest.with_token("nnt1wrong"), guest.with_header("x-forwarded-for", "192.0.2.1")] {
        http.get("/v1/whoami").await.problem(401, "unauthenticated");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn beyond_loopback_only_probes_work_without_tls() {
    let listed = Command::new("hostname").arg("-I").output().map(|output| output.stdout).unwrap_or_default();
    let own = String::from_utf8_lossy(&listed)
        .split_whitespace()
        .find_map(|it| it.parse().ok().filter(IpAddr::is_ipv4));
    let Some(own) = own else {
        return crate::support::process::skip("address", "this machine has only loopback addresses");
    };
    let cluster = single_with(&format!("--http {own}:0 --http-user admin"));
    let (advertised, secret) = (Http::anonymous(&cluster, 0), token(&cluster, "admin"));
    let anonymous = advertised.at_address((own, advertised.address.port()).into()).ready().await;
    let tls = anonymous.with_tls(&cluster, None);
    tls.with_token(&secret).accepted().await;
    tls.get("/v1/whoami").header("host", "localhost").await.problem(401, "unauthenticated");

    let plain = anonymous.with_token(&secret).with_header("x-forwarded-proto", "https");
    for request in [plain.put("/v1/kv?key=a"), plain.post("/v1/session"), plain.get("/")] {
        assert!(request.await.problem(403, "forbidden")["error"].as_str().unwrap().contains("TLS"));
    }
    grpc_get(&plain, "a").await.unwrap_err().expect(7, "forbidden");
    for path in ["/healthz", "/readyz", "/servingz", "/metrics"] {
        anonymous.get(path).await.expect(200);
    }
}
