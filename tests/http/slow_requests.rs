//! `/v1/slow-requests`, compared with the CLI, for restricted users, and with a node that is down.

use serde_json::{Value, json};

use crate::operator::{assert_same, cli, items};
use crate::support::process::commands::succeeds;
use crate::support::{Cluster, Http};

const TRACE_ID: &str = "4bf92f3577b34da6a3ce929d0e0e4736";

/// The keys of the traced writes, newest first. A write that was retried has several records.
async fn written_keys(http: &Http) -> Vec<Value> {
    let log = http.get(&format!("/v1/slow-requests?trace_id={TRACE_ID}")).await.ok();
    let writes =
        items(&log["requests"]).iter().filter(|it| it["operation"] == "write" && it["result"] == "ok");
    writes.map(|write| json!([write["key"], write["key_b64"]])).collect()
}

#[tokio::test(flavor = "multi_thread")]
async fn every_gateway_shows_only_the_keys_that_its_caller_may_read() {
    let mut cluster = Cluster::new(2);
    let settings = [("replicas", "1"), ("rebalance", "0"), ("balance_leaders", "0"), ("slow_ms", "0")];
    cluster.start_all_with_settings("m", &settings);
    for line in
        ["role add app read:app/", "user add ann --role monitor --role app", "user add bob --role reader"]
    {
        succeeds(&cluster, line);
    }
    let admin = Http::admin(&cluster, 0).await;
    let traced = admin.with_header("traceparent", &format!("00-{TRACE_ID}-00f067aa0ba902b7-01"));
    for key in ["key=app/a", "key=payroll", "key_b64=_w"] {
        traced.put(&format!("/v1/kv?{key}")).body("secret").await.expect(200);
    }

    let binary = json!([null, "/w=="]);
    assert_eq!(written_keys(&admin).await, [binary, json!(["payroll", null]), json!(["app/a", null])]);
    // All shards are on the first node, so the second one must name its caller to another member.
    for node in 0..2 {
        let ann = Http::user(&cluster, node, "ann").await;
        let hidden = json!([null, null]);
        assert_eq!(
            written_keys(&ann).await,
            [hidden.clone(), hidden, json!(["app/a", null])],
            "gateway {node}"
        );
    }
    Http::user(&cluster, 1, "bob").await.get("/v1/slow-requests").await.problem(403, "forbidden");

    let newest = admin.get("/v1/slow-requests?node=n1&limit=1").await.ok();
    let fields =
        "id node operation shard caller from result bytes key_b64 total_us stages log_index trace_id";
    assert_same(&newest["requests"], &cli(&cluster, "debug slow n1 -n 1"), fields);
    admin.get("/v1/slow-requests?trace_id=12").await.problem(400, "invalid");
    admin.get("/v1/slow-requests?limit=1001").await.problem(400, "invalid");

    cluster.nodes[1].kill();
    let log = admin.get("/v1/slow-requests").await.ok();
    let names_n2 = |warning: &Value| warning.as_str().unwrap().contains("slow-request log of n2");
    assert!(matches!(items(&log["warnings"]), [only] if names_n2(only)), "{log}");
    assert!(items(&log["requests"]).len() >= 3, "{log}");
}
