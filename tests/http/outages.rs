//! What the gateway still does while a shard, or the whole cluster, has no quorum.

use futures_util::{StreamExt, stream};
use nodenomad_api::proto;
use nodenomad_model::data::key::Key;
use serde_json::json;

use crate::support::process::LOAD_LOCK;
use crate::support::process::commands::succeeds;
use crate::support::process::stalls::repeat_if_stalled;
use crate::support::{Cluster, Http, eventually, set_password, token};

#[tokio::test(flavor = "multi_thread")]
async fn a_user_can_log_in_and_see_the_missing_nodes_without_a_quorum() {
    let (mut cluster, _client) = Cluster::start_replicated(3, "").await;
    set_password(&cluster, "admin", "correct horse battery");
    let (anonymous, admin) = (Http::anonymous(&cluster, 0), Http::admin(&cluster, 0).await);
    let login =
        anonymous.post("/v1/session").json(json!({ "user": "admin", "password": "correct horse battery" }));
    let log_in =
        async || login.clone().await.expect(200).header("set-cookie").split(';').next().unwrap().to_owned();

    // Behind a load balancer, all nodes have one name.
    let balanced = anonymous.with_header("host", &anonymous.address.to_string());
    balanced.with_header("cookie", &log_in().await).at(&cluster, 1).accepted().await;
    admin.put("/v1/kv?key=a").body("1").await.ok();
    let stale = admin.get("/v1/kv?key=a&consistency=stale");
    eventually("the local replica has the key", async || stale.clone().await.status == 200).await;
    let gateway_count = async || {
        let response: Result<proto::GatewaysResponse, _> =
            admin.call("Kv/Gateways", &proto::GatewaysRequest {}).await;
        response.unwrap().gateways.len()
    };
    eventually("all nodes have registered their gateways", async || gateway_count().await == 3).await;

    cluster.nodes[1].kill();
    cluster.nodes[2].kill();
    let browser = anonymous.with_header("cookie", &log_in().await);
    browser.get("/").await.expect(200);
    eventually("the node reports the outage", async || {
        browser.get("/v1/cluster").await.ok()["quorum"] == false
    })
    .await;
    let health = browser.get("/v1/cluster").await.ok();
    assert!(health["healthy"] == false && health["nodes"] == 3 && health["nodes_up"] == 1, "{health}");
    let nodes = browser.get("/v1/monitor").await.ok()["nodes"].take();
    let up: Vec<_> = nodes.as_array().unwrap().iter().filter(|node| node["state"] == "up").collect();
    assert!(up.len() == 1 && up[0]["id"] == "n1", "{nodes}");

    assert_eq!(gateway_count().await, 3);
    assert_eq!(stale.await.expect(200).text(), "1");
    let refused = admin.get("/v1/kv?key=a").header("nomad-timeout-ms", "500").await;
    refused.problem(503, "unavailable");
    assert_eq!(refused.header("retry-after"), "1");
    anonymous.get("/healthz").await.expect(200);
    let logout = browser.delete("/v1/session").await;
    assert!(logout.status >= 500 && logout.header("set-cookie").contains("Max-Age=0"), "{logout:?}");
}

#[test]
#[ignore = "slow"]
fn a_stuck_shard_does_not_stall_other_shards() {
    let _alone = LOAD_LOCK.blocking_lock();
    repeat_if_stalled(write_beside_a_stuck_shard);
}

#[tokio::main(flavor = "multi_thread")]
async fn write_beside_a_stuck_shard() {
    let mut cluster = Cluster::new(2);
    cluster.start_all_with_settings("g,t", &[("replicas", "1"), ("rebalance", "0")]);
    let (client, http) = (cluster.client().await, Http::admin(&cluster, 0).await);
    let shard = client.refresh().await.unwrap().route(&Key::from_name(b"m").unwrap()).unwrap().shard;
    succeeds(&cluster, &format!("migrate --shard {shard} --to n2 --timeout 60s"));
    http.put("/v1/kv?key=m").body("0").await.ok();
    let mut changes = http.get("/v1/changes?prefix=z").stream().await;

    cluster.nodes[1].pause(true);
    let patient = http.with_header("nomad-timeout-ms", "60000");
    let stuck = tokio::spawn(patient.post("/v1/kv/incr").json(json!({ "key": "m" })).into_future());
    let hasty = http.with_header("nomad-timeout-ms", "500");
    // The write may have reached the paused node, so only a node that has given up on it can say otherwise.
    let failed = hasty.put("/v1/kv?key=n").await;
    assert!(matches!(failed.status, 503 | 504), "{failed:?}");
    failed.problem(failed.status, if failed.status == 504 { "unknown_outcome" } else { "unavailable" });

    let write = async |n: usize| {
        let request = proto::PutRequest { key: format!("a/{n}").into(), ..Default::default() };
        assert!(http.call::<proto::PutResponse>("Kv/Put", &request).await.unwrap().done);
    };
    stream::iter(0..4200).for_each_concurrent(64, write).await;
    http.put("/v1/kv?key=z").header("idempotency-key", "1").await.ok();
    while changes.event().await.unwrap().name != "changes" {}
    assert_eq!(http.get("/v1/range?prefix=z").await.ok()["rows"][0]["key"], "z");
    let half = "{\"key\":\"b\",\"value\":\"\"}\n{\"key\":\"o\",\"value\":\"\"}";
    hasty.post("/v1/batch").body(half).await.problem(504, "unknown_outcome");
    assert!(!stuck.is_finished(), "{:?}", stuck.await);

    cluster.nodes[1].pause(false);
    assert_eq!(stuck.await.unwrap().ok()["value"], 1);
}

/// Such a node has only the credentials of its last flush. A client would not retry after status 401.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "slow"]
async fn a_node_that_restarts_without_a_quorum_does_not_call_a_token_invalid() {
    let (mut cluster, _client) = Cluster::start_replicated(3, "").await;
    let (valid, foreign) = (token(&cluster, "admin"), token(&Cluster::single(), "admin"));
    cluster.nodes.iter_mut().for_each(|node| node.kill());
    cluster.nodes[0].restart();
    let whoami =
        |cluster: &Cluster, token: &str| Http::anonymous(cluster, 0).with_token(token).get("/v1/whoami");
    whoami(&cluster, &foreign).await.problem(503, "unavailable");
    // A browser would never reconnect to an event stream after another status than 200.
    let watch = |cluster: &Cluster| {
        Http::anonymous(cluster, 0).get("/v1/changes").header("accept", "text/event-stream")
    };
    let with_token = watch(&cluster).header("authorization", &format!("Bearer {foreign}"));
    for (request, code) in [(with_token, "unavailable"), (watch(&cluster), "unauthenticated")] {
        let reply = request.header("last-event-id", "7").await.expect(200);
        assert_eq!(reply.header("content-type"), "text/event-stream");
        let events = reply.text();
        assert!(
            events.starts_with("retry: 1000\nevent: error\nid: 7\n") && events.contains(code),
            "{reply:?}"
        );
    }
    cluster.nodes[1].restart();
    eventually("the node knows that the token is foreign", async || {
        whoami(&cluster, &foreign).await.status == 401
    })
    .await;
    whoami(&cluster, &valid).await.ok();
    watch(&cluster).await.problem(401, "unauthenticated");
}
