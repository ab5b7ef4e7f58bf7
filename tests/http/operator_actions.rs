//! The operator endpoints that change nodes, shards, migrations, plans and settings.

use serde_json::{Value, json};

use crate::operator::{assert_same, cli, items, send, settled_cluster, wait_until_idle};
use crate::support::process::commands::succeeds;
use crate::support::{Http, eventually};

/// The nodes that have a voter of a shard.
async fn voters(http: &Http, shard: &str) -> Vec<String> {
    let shard = http.get(&format!("/v1/shards/{shard}")).await.ok();
    let voters = items(&shard["replicas"]).iter().filter(|replica| replica["role"] == "voter");
    voters.map(|replica| replica["node"].as_str().unwrap().to_owned()).collect()
}

/// A move of a replica of `s1` to the one of four nodes that has none.
async fn possible_move(http: &Http) -> Value {
    let holders = voters(http, "s1").await;
    let free = (1..=4).map(|n| format!("n{n}")).find(|node| !holders.contains(node)).unwrap();
    json!({"shard": "s1", "from": holders[0], "to": free})
}

fn dry(mut body: Value) -> Value {
    body["dry_run"] = true.into();
    body
}

async fn wait_for(http: &Http, path: &str, field: &str, value: Value) {
    eventually(&format!("{path} has {field} = {value}"), async || http.get(path).await.ok()[field] == value)
        .await;
}

#[tokio::test]
#[ignore = "slow"]
async fn migration_is_previewed_started_and_undone() {
    let (cluster, http) = settled_cluster(4).await;
    let (request, before) = (possible_move(&http).await, voters(&http, "s1").await);
    let known = items(&cli(&cluster, "migrate ls")).len();
    let preview = http.post("/v1/migrations").json(dry(request.clone())).await.ok();
    let (from, to) = (request["from"].as_str().unwrap(), request["to"].as_str().unwrap());
    let expected = cli(&cluster, &format!("migrate plan --shard s1 --from {from} --to {to}"));
    assert_same(&preview["plan"], &expected, "made_for seconds");
    assert_same(&preview["plan"]["changes"], &expected["changes"], "shard source target may_fail reason");
    assert_eq!(preview["command"], format!("nomad migrate --shard s1 --to {to} --from {from}"));
    assert_eq!(
        items(&http.get("/v1/migrations").await.ok()["migrations"]).len(),
        known,
        "a dry run starts nothing"
    );

    let started = http.post("/v1/migrations").json(request.clone()).await.expect(202);
    let path = started.header("location");
    let done = http.get(&format!("{path}?wait_ms=50000")).await.ok();
    assert_eq!((&done["state"], &done["actions"]), (&json!("done"), &json!(["undo"])), "{done}");
    assert!(done["undo_left_ms"].as_u64().unwrap() > 0, "{done}");
    let shown = cli(&cluster, &format!("migrate show {}", done["id"].as_str().unwrap()));
    assert_same(&done, &shown, "id shard source target stage state started_at_ms");
    assert!(voters(&http, "s1").await.iter().any(|node| node == to));
    http.post(&format!("{path}/cancel")).await.problem(409, "refused");

    let undo = format!("{path}/undo");
    assert_eq!(http.post(&undo).json(dry(json!({}))).await.ok()["migration"]["state"], "done");
    http.post(&undo).await.expect(202);
    wait_for(&http, path, "state", json!("undone")).await;
    assert_eq!(voters(&http, "s1").await, before);
    http.post(&undo).await.problem(409, "refused");
}

#[tokio::test]
#[ignore = "slow"]
async fn slow_migration_is_paused_resumed_and_canceled() {
    let (cluster, http) = settled_cluster(4).await;
    let client = cluster.client().await;
    for n in 0..32_u8 {
        let mut value = vec![0; 512 << 10];
        blake3::Hasher::new().update(&[n]).finalize_xof().fill(&mut value);
        client.put(&[b'a', n], value).await.unwrap();
    }
    let limit = json!({"bytes_per_s": 1 << 20});
    assert_eq!(http.put("/v1/migrations/limit").json(limit.clone()).await.ok(), limit);
    assert_eq!(http.get("/v1/migrations/limit").await.ok(), limit);
    assert_eq!(cli(&cluster, "config get migration_bytes_per_s")["value"], 1 << 20);

    let (request, before) = (possible_move(&http).await, voters(&http, "s1").await);
    let started = http.post("/v1/migrations").json(request.clone()).await.expect(202);
    let path = started.header("location");
    let paused = http.post(&format!("{path}/pause")).await.expect(202).json();
    assert_eq!(paused["migration"]["actions"], json!(["resume", "cancel"]));
    assert_eq!(http.get(&format!("{path}?wait_ms=300")).await.ok()["settled"], false);
    let another = json!({"shard": "s1", "from": before[1], "to": request["to"]});
    assert_eq!(http.post("/v1/migrations").json(another).await.status, 409);
    http.post(&format!("{path}/undo")).await.problem(409, "refused");
    assert_ne!(http.post(&format!("{path}/resume")).await.expect(202).json()["migration"]["state"], "paused");
    http.post(&format!("{path}/cancel")).await.expect(202);
    wait_for(&http, path, "state", json!("rolled_back")).await;
    assert_eq!(voters(&http, "s1").await, before);
}

#[tokio::test]
#[ignore = "slow"]
async fn plan_is_applied_and_a_node_is_drained_and_removed() {
    let (cluster, http) = settled_cluster(4).await;
    succeeds(&cluster, "config set undo_window_ms 300ms");
    let plan = http.post("/v1/plans").json(json!({"move": possible_move(&http).await})).await.ok();
    let applied = http.post("/v1/plans/apply").json(plan.clone()).await.expect(202);
    let path = applied.header("location");
    wait_for(&http, path, "state", json!("done")).await;
    assert_same(
        &http.get("/v1/plans").await.ok()["plans"],
        &cli(&cluster, "migrate plans"),
        "moves moved state",
    );
    assert_eq!(http.post(&format!("{path}/stop")).await.ok()["state"], "done");
    assert_eq!(http.post("/v1/plans/apply").json(plan).await.status, 409, "the placement has changed");

    // The gateway under test runs on n1.
    let node = voters(&http, "s1").await.pop().unwrap();
    let path = format!("/v1/nodes/{node}");
    http.delete(&path).await.problem(409, "refused");
    let preview = http.post(&format!("{path}/drain")).json(dry(json!({}))).await.ok();
    assert!(
        items(&preview["plan"]["changes"]).iter().any(|it| it["source"] == node && it["shard"] == "s1"),
        "{preview}"
    );
    assert_eq!(http.get(&path).await.ok()["state"], "up");
    http.post(&format!("{path}/drain")).await.expect(202);
    assert_eq!(http.get(&path).await.ok()["state"], "draining");
    http.post(&format!("{path}/undrain")).await.ok();
    assert_eq!(http.get(&path).await.ok()["state"], "up");
    http.post(&format!("{path}/drain")).await.expect(202);
    eventually("the node can be removed", async || {
        http.delete(&format!("{path}?dry_run=true")).await.status == 200
    })
    .await;
    eventually("only the learner of the meta shard remains", async || {
        let drained = http.get(&path).await.ok();
        drained["replicas"] == 1 && drained["replicas_to_drain"] == 0
    })
    .await;
    assert_eq!(items(&cli(&cluster, "node ls")).len(), 4);
    http.delete(&path).await.ok();
    assert_eq!(items(&cli(&cluster, "node ls")).len(), 3);
}

#[tokio::test]
#[ignore = "slow"]
async fn shards_are_split_merged_and_led() {
    let (cluster, http) = settled_cluster(3).await;
    let at = json!({"at_b64": "dP8"});
    let preview = http.post("/v1/shards/s2/split").json(dry(at.clone())).await.ok();
    assert_eq!(preview["command"], r"nomad shard split s2 --at=$'t\xff'");
    assert_eq!(items(&cli(&cluster, "shard ls")).len(), 3);
    let child = http.post("/v1/shards/s2/split").json(at).await.expect(202).json()["shard"].clone();
    let path = format!("/v1/shards/{}", child.as_str().unwrap());
    eventually("the new shard is healthy", async || http.get(&path).await.json()["status"] == "ok").await;
    assert_eq!(http.get(&path).await.ok()["start_b64"], "dP8=");
    // The split's job outlasts the start of the new shard, and a merge is refused until it has ended.
    wait_until_idle(&http).await;

    assert_eq!(send(&http, r#"POST /shards/s2/merge {"dry_run":true}"#).await.ok()["shard"], child);
    assert_eq!(http.post("/v1/shards/s2/merge").await.expect(202).json()["shard"], child);
    eventually("the shard is absorbed", async || http.get(&path).await.status == 404).await;

    let to = if http.get("/v1/shards/s1").await.ok()["leader"] == "n2" { "n3" } else { "n2" };
    let preview = http.post("/v1/shards/s1/lead").json(dry(json!({"to": to}))).await.ok();
    assert_eq!(preview["summary"], format!("{to} would lead s1; no data is copied"));
    http.post("/v1/shards/s1/lead").json(json!({"to": to})).await.ok();
    wait_for(&http, "/v1/shards/s1", "leader", json!(to)).await;
}

#[tokio::test]
async fn settings_change_only_at_the_expected_version() {
    let (cluster, http) = settled_cluster(1).await;
    let path = "/v1/config/undo_window_ms";
    let put = |tag: &str, value: Value| http.put(path).header("if-match", tag).json(json!({"value": value}));
    let first = http.get(path).await.expect(200);
    let second = put(first.header("etag"), json!("5m")).await.expect(200);
    assert_eq!((&second.json()["value"], &second.json()["text"]), (&json!(300_000), &json!("5m")));
    assert_eq!(http.get(path).await.header("etag"), second.header("etag"));
    put(first.header("etag"), json!(1000)).await.problem(412, "condition_failed");
    put("nonsense", json!(1000)).await.problem(400, "invalid");
    http.delete(path).header("if-match", first.header("etag")).await.problem(412, "condition_failed");
    assert_eq!(cli(&cluster, "config get undo_window_ms")["value"], 300_000);
    assert_eq!(put(&format!("W/{}", second.header("etag")), json!(2000)).await.ok()["value"], 2000);
    http.get(path).header("if-match", second.header("etag")).await.problem(412, "condition_failed");
    let list = format!(r#""9999999999999999999", {}, "other""#, http.get(path).await.header("etag"));
    http.get(path).header("if-match", &list).await.ok();
    assert_eq!(put(&list, json!(3000)).await.ok()["value"], 3000);
    put(&list, json!(4000)).await.problem(412, "condition_failed");
    let mut reset = http.delete(path).await.ok();
    assert_eq!(reset.as_object_mut().unwrap().remove("undo").unwrap()["json"]["value"], "3000");
    assert_eq!(reset, first.json());
    // The value is the default again, but it is another version.
    put(first.header("etag"), json!(1000)).await.problem(412, "condition_failed");

    assert_eq!(http.post("/v1/upgrade/hold").await.ok()["held"], true);
    assert_eq!(cli(&cluster, "upgrade")["held"], true);
    assert_eq!(http.post("/v1/upgrade/finish").await.ok()["held"], false);
}
