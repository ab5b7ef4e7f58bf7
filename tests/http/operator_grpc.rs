//! The gRPC service `nomad.v1.Cluster`.

use nodenomad_api::proto::{self, config_request::Change, order_request::Order, plan_request, why_request};

use crate::operator::settled_cluster;
use crate::support::process::commands::succeeds;
use crate::support::{Cluster, Http, eventually};

const INVALID_ARGUMENT: u32 = 3;
const NOT_FOUND: u32 = 5;
const PERMISSION_DENIED: u32 = 7;
const FAILED_PRECONDITION: u32 = 9;

#[tokio::test]
async fn reads_agree_with_rest_and_need_permission() {
    let (cluster, http) = settled_cluster(1).await;
    let status: proto::StatusResponse = http.call("Cluster/Status", &proto::StatusRequest {}).await.unwrap();
    assert_eq!(http.get("/v1/cluster").await.ok()["cluster_id"], status.cluster_id);
    assert_eq!((status.healthy, status.quorum, status.shards), (true, true, 3));

    let poll = async |cursor| {
        http.call::<proto::MonitorResponse>("Cluster/Monitor", &proto::MonitorRequest { cursor }).await
    };
    let first = poll(String::new()).await.unwrap();
    assert_eq!((first.full, first.ranges.len(), first.shards.len()), (true, 3, 3));
    let second = poll(first.cursor).await.unwrap();
    assert_eq!((second.full, second.ranges.len()), (false, 0));

    let nodes = async |node: &str| {
        http.call::<proto::NodesResponse>("Cluster/Nodes", &proto::NodesRequest { node: node.to_owned() })
            .await
    };
    assert_eq!(http.get("/v1/nodes/n1").await.ok()["addr"], nodes("").await.unwrap().nodes[0].addr);
    nodes("n9").await.unwrap_err().expect(NOT_FOUND, "not_found");
    nodes("s1").await.unwrap_err().expect(INVALID_ARGUMENT, "invalid");
    let request = proto::ShardsRequest { shard: "s2".to_owned() };
    let shards: proto::ShardsResponse = http.call("Cluster/Shards", &request).await.unwrap();
    assert_eq!((&shards.shards[0].start[..], &shards.shards[0].end), (&b"m"[..], &None));
    let request = proto::WhyRequest { subject: Some(why_request::Subject::Key("a".into())) };
    let why: proto::WhyResponse = http.call("Cluster/Why", &request).await.unwrap();
    assert_eq!(why.sentences[0], "The key a is in s1.");

    let config = async |change, if_version| {
        let request = proto::ConfigRequest { name: "undo_window_ms".to_owned(), change, if_version };
        http.call::<proto::ConfigResponse>("Cluster/Config", &request)
            .await
            .map(|mut it| it.settings.remove(0))
    };
    let before = config(None, None).await.unwrap();
    assert_eq!(
        config(Some(Change::Value("5m".to_owned())), Some(before.version)).await.unwrap().value,
        300_000
    );
    let stale = config(Some(Change::Reset(true)), Some(before.version)).await;
    stale.unwrap_err().expect(FAILED_PRECONDITION, "condition_failed");
    assert_eq!(config(Some(Change::Reset(true)), None).await.unwrap().value, before.default);

    succeeds(&cluster, "user add ann --role reader");
    let reader = Http::user(&cluster, 0, "ann").await;
    let denied = reader.call::<proto::StatusResponse>("Cluster/Status", &proto::StatusRequest {}).await;
    denied.unwrap_err().expect(PERMISSION_DENIED, "forbidden");
}

#[tokio::test]
#[ignore = "slow"]
async fn replica_is_migrated_and_restored_and_a_plan_is_applied() {
    let (_cluster, http) = settled_cluster(4).await;
    let request = proto::ShardsRequest { shard: "s1".to_owned() };
    let shard =
        http.call::<proto::ShardsResponse>("Cluster/Shards", &request).await.unwrap().shards.remove(0);
    let to = (1..=4)
        .map(|n| format!("n{n}"))
        .find(|node| shard.replicas.iter().all(|it| it.node != *node))
        .unwrap();
    let migrate = proto::MigrateRequest { shard: shard.id, to, ..Default::default() };
    let started: proto::ActionResponse = http.call("Cluster/Migrate", &migrate).await.unwrap();
    let id = started.migration.unwrap().id;
    let path = format!("/v1/migrations/{id}");
    assert_eq!(http.get(&format!("{path}?wait_ms=50000")).await.ok()["state"], "done");

    let order = async |order| {
        http.call::<proto::ActionResponse>(
            "Cluster/Order",
            &proto::OrderRequest { order, ..Default::default() },
        )
        .await
    };
    order(None).await.unwrap_err().expect(INVALID_ARGUMENT, "invalid");
    order(Some(Order::CancelMigration(id.clone()))).await.unwrap_err().expect(FAILED_PRECONDITION, "refused");
    assert_eq!(
        order(Some(Order::UndoMigration(id.clone()))).await.unwrap().command,
        format!("nomad migrate undo {id}")
    );
    eventually("the migration is over", async || http.get(&path).await.ok()["ended_at_ms"].is_u64()).await;

    let plan = async |request| {
        http.call::<proto::PlanResponse>("Cluster/Plan", &proto::PlanRequest { request }).await.unwrap()
    };
    let computed = plan(Some(plan_request::Request::Move(migrate))).await.plan.unwrap();
    assert_eq!(plan(Some(plan_request::Request::Apply(computed))).await.applied[0].moves, 1);
    eventually("the plan is done", async || plan(None).await.applied[0].state == "done").await;
}

#[tokio::test]
#[ignore = "slow"]
async fn every_protocol_names_a_node_that_has_not_confirmed_a_change() {
    // With two nodes, the first one is the only voter.
    let mut cluster = Cluster::start(2, "");
    let http = Http::admin(&cluster, 0).await;
    cluster.nodes[1].kill();
    let change = Some(Change::Value("5m".to_owned()));
    let request = proto::ConfigRequest { name: "undo_window_ms".to_owned(), change, if_version: None };
    let grpc: proto::ConfigResponse = http.call("Cluster/Config", &request).await.unwrap();
    let [warning] = &grpc.warnings[..] else { panic!("{grpc:?}") };
    assert!(warning.contains("not confirmed by n2;"), "{warning}");

    let rest =
        http.put("/v1/config/undo_window_ms").json(serde_json::json!({"value": "6m"})).await.expect(200);
    assert_eq!(rest.header("nomad-warning"), warning);
    let graph = http.put("/v1/graph?graph=/g/").json(serde_json::json!({})).await.expect(200);
    assert_eq!(graph.header("nomad-warning"), warning);
    for command in
        ["config set undo_window_ms 7m", "user add ann --role reader", "class set /c/ persistent ttl=1h"]
    {
        let output = succeeds(&cluster, command);
        assert!(output.err.contains(warning), "{command}: {output:?}");
    }
    let backups = cluster.dir().join("backups").display().to_string();
    succeeds(&cluster, "kv put /c/1 a");
    succeeds(&cluster, &format!("backup now {backups}"));
    let restored = succeeds(&cluster, &format!("restore {backups} --prefix /c/ --as /d/"));
    assert!(restored.err.contains(warning), "the restore sets a class: {restored:?}");
}
