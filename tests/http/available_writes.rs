//! Writes to a prefix with `writes=available`, with and without a quorum.

use serde_json::json;

use crate::support::process::commands::succeeds;
use crate::support::{Cluster, Http, eventually};

#[tokio::test(flavor = "multi_thread")]
async fn a_write_without_a_quorum_is_accepted_and_delivered_later() {
    let (mut cluster, _client) = Cluster::start_replicated(3, "").await;
    succeeds(&cluster, "class set cart/ persistent writes=available accept_after=1s -y");
    let http = Http::admin(&cluster, 0).await;
    let increment = || http.post("/v1/kv/incr").json(json!({"key": "cart/n", "by": 5}));
    // On a busy machine, even a write with a quorum can be only accepted.
    assert!([200, 202].contains(&increment().await.status));
    eventually("the first increment is committed", async || {
        http.get("/v1/kv?key=cart/n").await.text() == "5"
    })
    .await;
    http.put("/v1/kv?key=cart/n").header("if-none-match", "*").body("1").await.problem(400, "invalid");

    cluster.nodes[1..].iter_mut().for_each(|node| node.kill());
    let accepted = json!({"state": "accepted", "copies": 1});
    assert_eq!(increment().await.expect(202).json(), accepted);
    assert_eq!(http.put("/v1/kv?key=cart/v").body("new").await.expect(202).json(), accepted);
    let local = http.get("/v1/kv?key=cart/v&consistency=stale").await.expect(200);
    assert_eq!((local.text(), local.header("nomad-pending-writes")), ("new", "1"));

    cluster.restart_all();
    eventually("the writes are delivered", async || http.get("/v1/kv?key=cart/v").await.text() == "new")
        .await;
    assert_eq!(http.get("/v1/kv?key=cart/n").await.text(), "10");
}
