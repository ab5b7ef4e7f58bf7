//! Graphs on real nodes: concurrent use of a handle, the size of small vertices, and a vertex with a million edges.

#[path = "../cluster/graph/shortcuts.rs"]
mod shortcuts;
#[path = "../cluster/graph/star.rs"]
mod star;

use futures_util::future::try_join_all;

use nodenomad_backup::run_report::{RunKind, RunReporter};
use nodenomad_client::Client;
use nodenomad_graph::{Graph, GraphOptions, Vertex};

use crate::support::Cluster;
use crate::support::commands::eventually;

async fn create(client: &Client) -> Graph {
    Graph::create(client, "/g/", &GraphOptions::default().order_by("ordered", "w")).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shared_and_skipped_requests_change_no_result() {
    let cluster = Cluster::start(1, "/g/Vv7");
    let graph = create(&cluster.client().await).await;
    let reader = Graph::open(&cluster.client().await, "/g/").await.unwrap();
    shortcuts::concurrent_snapshots_are_fresh(&graph, &reader).await;
    shortcuts::many_short_lists_are_complete(&graph).await;
    shortcuts::absent_vertices_start_no_path(&graph).await;
    assert_eq!(graph.snapshot().await.unwrap().check().await.unwrap().problems, 0);
}

#[tokio::test]
async fn concurrent_snapshots_share_their_requests() {
    let cluster = Cluster::single();
    let graph = create(&cluster.client().await).await;
    let requests =
        || cluster.nodes[0].current_metric(r#"nodenomad_request_seconds_count{operation="fresh"}"#);
    graph.snapshot().await.unwrap();
    let before = requests();
    try_join_all((0..30).map(|_| graph.snapshot())).await.unwrap();
    let sent = requests() - before;
    assert!((1.0..10.0).contains(&sent), "{sent} requests");
}

#[tokio::test]
async fn ten_thousand_small_vertices_take_less_than_ten_megabytes_of_memtable() {
    let cluster = Cluster::single();
    let graph = create(&cluster.client().await).await;
    let person = |n: u64| {
        Vertex::new(format!("person/{n}"))
            .labeled("person")
            .with("name", format!("Person {n}"))
            .with("age", n % 90)
    };
    graph.put_vertices(&Vec::from_iter((0..10_000).map(person))).await.unwrap();
    let bytes = || cluster.nodes[0].metric("nodenomad_memtable_bytes ");
    // The gauge is updated periodically.
    eventually(|| bytes() > 1e6);
    assert!(bytes() < 10e6, "the memtables hold {} bytes", bytes());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes minutes"]
async fn a_million_edges_are_read_extended_and_deleted() {
    let cluster = Cluster::start(1, "/g/Vv,/g/Vv5");
    let client = cluster.client().await;
    let graph = create(&client).await;
    // The cluster would finish the removal that this test interrupts, but it waits while a restore is reported.
    let restore = RunKind::Restore(nodenomad_model::data::key::KeyRange::user());
    let _restore = RunReporter::start(&client, nodenomad_net::exec::Exec::Threads, 1, restore, "history");
    star::Star { edges: 1_000_000, batch: 8192 }.read_extend_and_delete(&client, &graph, 64).await;
}
