//! A vertex with a million edges, on a real node.

#[path = "../cluster/graph/star.rs"]
mod star;

use nodenomad_graph::{Graph, GraphOptions};

use crate::support::Cluster;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes minutes"]
async fn a_million_edges_are_read_extended_and_deleted() {
    let cluster = Cluster::start(1, "/g/Vv,/g/Vv5");
    let client = cluster.client().await;
    let graph =
        Graph::create(&client, "/g/", &GraphOptions::default().order_by("ordered", "w")).await.unwrap();
    star::Star { edges: 1_000_000, batch: 8192 }.read_extend_and_delete(&client, &graph, 64).await;
}
