//! The operator endpoints that read the cluster's state, compared with the CLI, with and without a quorum.

use serde_json::{Value, json};

use crate::support::process::commands::{run, succeeds};
use crate::support::process::stalls::repeat_if_stalled;
use crate::support::{Cluster, Http, eventually};

/// Starts `nodes` nodes with two user shards that stay where they are, and waits until the cluster is healthy.
pub async fn settled_cluster(nodes: usize) -> (Cluster, Http) {
    let mut cluster = Cluster::new(nodes);
    cluster.start_all_with_settings("m", &[("rebalance", "0"), ("balance_leaders", "0")]);
    cluster.wait_until_replicated(&cluster.client().await, nodes.min(3)).await;
    let http = Http::admin(&cluster, 0).await;
    wait_until_idle(&http).await;
    (cluster, http)
}

/// Waits until the cluster is healthy and has no jobs.
pub async fn wait_until_idle(http: &Http) {
    eventually("the cluster is healthy and idle", async || {
        let jobs = http.get("/v1/meta?prefix=_/jobs/").await.ok();
        jobs["records"] == json!([]) && http.get("/v1/cluster").await.ok()["healthy"] == true
    })
    .await;
}

/// The output of a command with `-o json`.
pub fn cli(cluster: &Cluster, line: &str) -> Value {
    succeeds(cluster, &format!("{line} -o json")).json()
}

pub fn items(list: &Value) -> &[Value] {
    list.as_array().unwrap_or_else(|| panic!("not an array: {list}"))
}

/// Asserts that two objects, or two lists of objects, agree in these fields. REST names an ID, such as `n1`, where the
/// CLI prints its number.
#[track_caller]
pub fn assert_same(rest: &Value, cli: &Value, fields: &str) {
    if let Value::Array(rows) = cli {
        assert_eq!(items(rest).len(), rows.len(), "{rest} and {cli}");
        return items(rest).iter().zip(rows).for_each(|(rest, cli)| assert_same(rest, cli, fields));
    }
    for field in fields.split(' ') {
        let (rest, cli) = (rest.get(field).expect(field), cli.get(field).expect(field));
        match (rest.as_str(), cli.as_u64()) {
            (Some(name), Some(id)) => assert_eq!(name[1..], id.to_string(), "{field}"),
            _ => assert_eq!(rest, cli, "{field}"),
        }
    }
}

#[test]
#[ignore = "slow"]
fn reads_agree_with_the_cli() {
    repeat_if_stalled(compare_reads_with_the_cli);
}

#[tokio::main(flavor = "current_thread")]
async fn compare_reads_with_the_cli() {
    let (cluster, http) = settled_cluster(3).await;
    let get = async |path: &str| http.get(&format!("/v1/{path}")).await.ok();
    let health = get("cluster").await;
    assert_same(
        &health,
        &cli(&cluster, "status"),
        "cluster_id healthy nodes nodes_up shards leaderless under_replicated",
    );
    assert_eq!((&health["quorum"], &health["notes"]), (&json!(true), &json!(["all 3 shards are healthy"])));

    let node_fields = "id addr http zone state replicas weight version reserve_bytes";
    assert_same(&get("nodes").await["nodes"], &cli(&cluster, "node ls"), node_fields);
    assert_same(&get("nodes/n2").await, &cli(&cluster, "node show n2"), node_fields);
    assert_same(
        &get("links").await["links"],
        &run(&cluster, "node links -o json").json()["links"],
        "from to",
    );
    eventually("n2 can stop", async || get("can-stop?nodes=n2").await["can_stop"] == true).await;
    let verdict = get("can-stop?nodes=n3,n2").await;
    assert_eq!((&verdict["can_stop"], &verdict["nodes"]), (&json!(false), &json!(["n2", "n3"])));
    assert_same(
        &verdict["shards"],
        &run(&cluster, "node can-stop n2 n3 -o json").json()["shards"],
        "shard cause",
    );
    http.get("/v1/can-stop?nodes=n9").await.problem(404, "not_found");
    assert_same(&get("shards").await["shards"], &cli(&cluster, "shard ls"), "id start end epoch");
    assert_same(
        &get("shards/2").await["replicas"],
        &cli(&cluster, "shard show 2")["replicas"],
        "node replica role",
    );
    assert_same(&get("config").await["settings"], &cli(&cluster, "config ls"), "name value default unit doc");

    let (ring, cli_ring) = (get("ring").await, cli(&cluster, "ring"));
    assert_same(&ring["nodes"], &cli_ring["nodes"], "node weight replicas share_percent want_percent");
    assert_same(&ring["shards"], &cli_ring["shards"], "position shard");
    let (upgrade, cli_upgrade) = (get("upgrade").await, cli(&cluster, "upgrade"));
    assert_same(&upgrade, &cli_upgrade, "version state next held settle_ms");
    assert_same(&upgrade["nodes"], &cli_upgrade["nodes"], "node program lowest highest");
    let (records, cli_records) = (get("meta?prefix=_/nodes/").await, cli(&cluster, "meta ls _/nodes/"));
    assert_same(&records["records"], &cli_records, "key record");
    assert_eq!(records["records"][0]["ts"], cli_records[0]["ts_text"]);

    assert_eq!(get("why?node=n2").await["sentences"][0], cli(&cluster, "why node n2")["sentences"][0]);
    assert_eq!(get("why?shard=s1").await["sentences"][0], cli(&cluster, "why shard s1")["sentences"][0]);
    assert!(items(&get("why").await["sentences"]).contains(&health["notes"][0]));
    assert_eq!(get("why?key=zebra").await["sentences"][0], "The key zebra is in s2.");
    assert_eq!(get("why?key_b64=AA").await["sentences"][0], "The key \\x00 is in s1.");
}

#[tokio::test]
async fn monitor_returns_only_what_has_changed() {
    let (cluster, http) = settled_cluster(1).await;
    let first = http.get("/v1/monitor").await.ok();
    assert_eq!(
        first["ranges"],
        json!({"id": ["s0", "s1", "s2"], "label": ["cluster metadata", "up to m", "from m"]})
    );
    assert_eq!(
        (&first["shards"]["full"], &first["shards"]["leader"]),
        (&json!(true), &json!(["n1", "n1", "n1"]))
    );
    let poll = async |known: &Value| {
        http.get(&format!("/v1/monitor?cursor={}", known["cursor"].as_str().unwrap())).await.ok()
    };
    let (mut known, mut times) = (first, Vec::new());
    eventually("a poll has samples but no idle shard", async || {
        known = poll(&known).await;
        assert_eq!((&known["ranges"], &known["shards"]["full"]), (&Value::Null, &json!(false)));
        times.extend(items(&known["samples"]["at_ms"]).iter().map(|at| at.as_u64().unwrap()));
        times.len() >= 2 && !items(&known["shards"]["id"]).contains(&json!("s1"))
    })
    .await;
    assert!(times.is_sorted_by(|a, b| a < b), "a sample was repeated: {times:?}");

    succeeds(&cluster, "shard split s2 --at t");
    let after = poll(&known).await;
    assert_eq!(after["ranges"]["label"], json!(["cluster metadata", "up to m", "m – t", "from t"]));
    assert!(items(&after["shards"]["id"]).contains(&after["ranges"]["id"][3]), "{after}");
    assert_eq!(poll(&json!({"cursor": "unknown"})).await["shards"]["full"], true);
}

#[tokio::test]
#[ignore = "slow"]
async fn health_is_reported_without_a_quorum() {
    let (mut cluster, http) = settled_cluster(3).await;
    succeeds(&cluster, "user add ann --role reader");
    let reader = Http::user(&cluster, 0, "ann").await;
    let ids = [1, 2].map(|n| format!("n{}", cluster.nodes[n].id()));

    cluster.nodes[2].kill();
    let mut health = Value::Null;
    eventually("the node is reported as silent", async || {
        health = http.get("/v1/cluster").await.ok();
        let down = items(&health["problems"]).iter().find(|it| it["id"] == format!("{}/down", ids[1]));
        health = json!({"quorum": health["quorum"], "now_ms": health["now_ms"], "down": down});
        health["quorum"] == true && health["down"]["forecast"].is_string()
    })
    .await;
    let down = &health["down"];
    assert!(down["since_ms"].as_u64().unwrap() <= health["now_ms"].as_u64().unwrap(), "{health}");
    assert_eq!(down["forecast"], "its shards lack a replica until it returns or a node is added");
    assert_eq!(down["command"], format!("nomad why node {}", ids[1]));

    cluster.nodes[1].kill();
    eventually("the quorum is reported as lost", async || {
        let reply = http.get("/v1/cluster").await;
        health = reply.json();
        health["quorum"] == false
    })
    .await;
    let text = health["problems"][0]["text"].as_str().unwrap();
    assert!(
        text.starts_with("the cluster has no quorum") && ids.iter().all(|id| text.contains(id)),
        "{text}"
    );
    assert_eq!(
        (&health["nodes_up"], &health["leaderless"], &health["load"]),
        (&json!(1), &json!(3), &Value::Null)
    );
    // A time limit of 60 s would exceed the test client's own, so the response does not wait for it.
    let monitor = http.get("/v1/monitor").header("nomad-timeout-ms", "60000").await.ok();
    let states: Vec<&Value> = items(&monitor["nodes"]).iter().map(|node| &node["state"]).collect();
    assert_eq!(json!(states), json!(["up", "silent", "silent"]));
    assert_eq!(monitor["shards"]["status"], json!(["no leader", "no leader", "no leader"]));
    assert_eq!(http.get("/v1/shards").await.ok()["quorum"], false);
    assert_eq!(items(&http.get("/v1/audit").await.ok()["missing"]).len(), 2);
    // The fallback is not a way around permissions.
    reader.get("/v1/monitor").await.problem(403, "forbidden");
    http.post("/v1/nodes/n1/undrain").header("nomad-timeout-ms", "500").await.problem(503, "unavailable");

    cluster.restart_all();
    eventually("the cluster has recovered", async || http.get("/v1/cluster").await.json()["healthy"] == true)
        .await;
}

#[tokio::test]
async fn backups_are_reported() {
    let (cluster, http) = settled_cluster(1).await;
    let none = http.get("/v1/backups").await.ok();
    assert_eq!((&none["last"], &none["restorable_until_ms"]), (&Value::Null, &Value::Null));
    assert_eq!(http.get("/v1/backups/schedule").await.ok()["location"], Value::Null);

    let location = cluster.dir().join("backups");
    succeeds(&cluster, "kv put a 1");
    cluster.nomad(&["backup", "now", location.to_str().unwrap()]);
    cluster.nomad(&["backup", "schedule", location.to_str().unwrap(), "--every", "1h", "--keep", "7d"]);
    let mut backups = Value::Null;
    eventually("the first backup is done", async || {
        backups = http.get("/v1/backups").await.ok();
        backups["running"][0]["state"] == "done" && backups["last"].is_object()
    })
    .await;
    let expected = cli(&cluster, "backup schedule");
    assert_same(&backups["last"], &expected["last"], "id time_ms bytes failed");
    assert_eq!(backups["restorable_until_ms"], expected["last"]["time_ms"]);
    assert_eq!(backups["running"][0]["kind"], "backup");
    let schedule = http.get("/v1/backups/schedule").await.ok();
    assert_same(&schedule, &expected, "every_ms keep");
    assert_eq!(schedule["location"], expected["place"]);
}

#[tokio::test]
async fn wrong_requests_get_exact_statuses() {
    let (cluster, http) = settled_cluster(1).await;
    let wrong = [
        (400, "invalid", "GET /nodes/s1"),
        (400, "invalid", "GET /nodes?limit=1"),
        (400, "invalid", "GET /meta?prefix=user"),
        (400, "invalid", "GET /migrations/m1?wait_ms=60001"),
        (400, "invalid", "GET /audit?limit=0"),
        (400, "invalid", "GET /access/why?verb=fly"),
        (400, "invalid", "POST /shards/s1/merge?dry_run=true"),
        (400, "invalid", r#"DELETE /nodes/n1 {"dry_run":true}"#),
        (400, "invalid", r#"POST /nodes/n1/drain {"dryrun":true}"#),
        (400, "invalid", r#"POST /shards/s1/split {"at":"a","at_b64":"YQ"}"#),
        (400, "invalid", r#"POST /migrations {"shard":1,"to":"n1"}"#),
        (400, "invalid", r#"POST /plans {"drain":"n1","rebalance":true}"#),
        (400, "invalid", r#"POST /plans {"rebalance":false}"#),
        (400, "invalid", r#"PUT /config/replicas {"value":-1}"#),
        (400, "invalid", r#"POST /users {"name":"Ann"}"#),
        (400, "invalid", r#"POST /roles {"name":"r","rules":["read:"]}"#),
        (400, "invalid", r#"POST /tokens {"kind":"join","uses":0}"#),
        (400, "invalid", r#"PUT /users/admin/password {"password":"short"}"#),
        (404, "not_found", "GET /nodes/n9"),
        (404, "not_found", "GET /shards/s9"),
        (404, "not_found", "GET /migrations/m9"),
        (404, "not_found", "GET /plans/p9"),
        (404, "not_found", "GET /config/replica"),
        (404, "not_found", "GET /why?shard=s9"),
        (404, "not_found", "GET /why?txn=x"),
        (404, "not_found", "GET /users/bob"),
        (404, "not_found", "GET /roles/shop"),
        (404, "not_found", "DELETE /nodes/n9"),
        (404, "not_found", "DELETE /tokens/abc"),
        (404, "not_found", "DELETE /certs/abc"),
        (404, "not_found", "POST /nodes/n9/drain"),
        (404, "not_found", "POST /shards/s9/split"),
        (404, "not_found", "POST /migrations/m9/undo"),
        (404, "not_found", "POST /plans/p9/stop"),
        (404, "not_found", r#"POST /migrations {"shard":"s1","to":"n9"}"#),
        (404, "not_found", r#"POST /migrations {"shard":"s1","to":"n1","from":"n0"}"#),
        (404, "not_found", r#"POST /users {"name":"bob","roles":["shop"]}"#),
        (409, "refused", "DELETE /nodes/n1"),
        (409, "refused", "DELETE /users/admin"),
        (409, "refused", "DELETE /roles/reader"),
        (409, "refused", "POST /nodes/n1/drain"),
        (409, "refused", "POST /shards/s2/merge"),
        (409, "refused", "POST /ca/forget"),
        (409, "refused", r#"POST /shards/s2/merge {"dry_run":true}"#),
        (409, "refused", r#"POST /shards/s1/split {"at":"z"}"#),
        (409, "refused", r#"POST /shards/s1/split {"at":"z","dry_run":true}"#),
        (409, "refused", r#"POST /migrations {"shard":"s1","to":"n1"}"#),
        (409, "refused", r#"POST /plans/apply {"made_for":"x","changes":[]}"#),
        (409, "refused", r#"PUT /config/replicas {"value":2}"#),
        (409, "refused", r#"POST /users {"name":"n7"}"#),
        (409, "refused", r#"POST /roles {"name":"r","rules":["read:_/"]}"#),
        (409, "refused", r#"POST /certs {"user":"admin","csr":"x"}"#),
        (409, "conflict", r#"POST /users {"name":"admin"}"#),
    ];
    for (status, code, line) in wrong {
        let reply = send(&http, line).await;
        assert_eq!(reply.status, status, "{line}: {reply:?}");
        reply.problem(status, code);
    }
    assert_eq!(items(&cli(&cluster, "shard ls")).len(), 3);
    assert_eq!(items(&cli(&cluster, "user ls")).len(), 1);
}

/// Sends a request that is written as `METHOD PATH [BODY]`, with a path below `/v1`.
pub async fn send(http: &Http, line: &str) -> crate::support::Reply {
    let mut parts = line.splitn(3, ' ');
    let (method, path) = (parts.next().unwrap(), parts.next().unwrap());
    http.request(method, &format!("/v1{path}")).body(parts.next().unwrap_or_default().to_owned()).await
}
