//! Property graphs: their results against a model, their invariants under faults, and their limits.

mod clauses;
mod faults;
mod large;
mod lifecycle;
mod model;
mod sharing;
mod shortcuts;
mod star;

use nodenomad_client::Client;
use nodenomad_graph::cypher::Query;
use nodenomad_graph::{Graph, GraphOptions, GraphSnapshot, Properties};
use nodenomad_simulation::{World, for_first};

const PREFIX: &str = "/g/";

/// Starts a cluster whose shard boundaries divide the graph, and even the edges of the vertex `v3`.
async fn start(world: &World, nodes: usize) -> (Client, Graph) {
    let boundaries = [&b"/g/Vv1"[..], b"/g/Vv3\0\x01o", b"/g/Vv7"].map(<[u8]>::to_vec);
    let client = world.start_cluster_split_at(nodes, boundaries.to_vec()).await;
    let graph = create(&client).await;
    (client, graph)
}

/// Edges of type `ordered` are ordered by the property `w`.
async fn create(client: &Client) -> Graph {
    Graph::create(client, PREFIX, &GraphOptions::default().order_by("ordered", "w")).await.unwrap()
}

/// Runs a query and returns its rows as JSON.
pub async fn cypher(snapshot: &GraphSnapshot, text: &str) -> serde_json::Value {
    let query = Query::parse(text, &Properties::new()).unwrap_or_else(|error| panic!("{text}: {error}"));
    serde_json::json!(snapshot.query(&query).await.unwrap_or_else(|error| panic!("{text}: {error:?}")))
}

async fn assert_consistent(graph: &Graph) {
    let report = graph.snapshot().await.unwrap().check().await.unwrap();
    assert_eq!(report.problems, 0, "{report:#?}");
}

#[test]
fn shared_and_skipped_requests_change_no_result() {
    for_first("shared_and_skipped_requests_change_no_result", 0..2, |world| async move {
        let (client, graph) = start(&world, 3).await;
        shortcuts::concurrent_snapshots_are_fresh(&graph, &Graph::open(&client, PREFIX).await.unwrap()).await;
        shortcuts::many_short_lists_are_complete(&graph).await;
        shortcuts::absent_vertices_start_no_path(&graph).await;
        assert_consistent(&graph).await;
    });
}
