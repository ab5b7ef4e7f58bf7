//! The life of a vertex with many edges. The simulation runs it with thousands of edges, and real processes with a
//! million. The graph has the prefix `/g/`, and orders the edges of type `ordered` by `w`.

use std::cell::Cell;
use std::time::Duration;

use futures_util::TryStreamExt;
use futures_util::future::join_all;
use nodenomad_client::{Client, RangeQuery};
use nodenomad_graph::cypher::Query;
use nodenomad_graph::{
    Budget, Deletion, Direction, Edge, EdgeId, EdgeSelection, Graph, GraphError, Properties, Vertex,
};
use nodenomad_model::data::key::KeyRange;
use serde_json::json;
use tokio::time::sleep;

/// The vertices `v0`, `v1` and so on, each with an edge to `hub`.
pub struct Star {
    pub edges: u64,
    /// The number of edges that are written together.
    pub batch: u64,
}

/// Adds up to `count` edges to the hub, and counts them in `added`. Stops when the hub no longer exists.
async fn extend(graph: &Graph, writer: u64, count: u64, added: &Cell<u64>) {
    for _ in 0..count {
        let id = EdgeId { rank: added.get() + 1, ..EdgeId::new(format!("v{writer}"), "plain", "hub") };
        match graph.put_edge(&Edge { id, ..Edge::default() }).await {
            Ok(()) => added.set(added.get() + 1),
            Err(GraphError::NoVertex(id)) if id == "hub" => return,
            Err(error) => panic!("writer {writer}: {error:?}"),
        }
    }
}

impl Star {
    pub async fn load(&self, graph: &Graph) {
        graph.put_vertex(&Vertex::new("hub")).await.unwrap();
        for start in (0..self.edges).step_by(self.batch as usize) {
            let ids = || (start..self.edges.min(start + self.batch)).map(|n| format!("v{n}"));
            graph.put_vertices(&Vec::from_iter(ids().map(Vertex::new))).await.unwrap();
            graph.put_edges(&Vec::from_iter(ids().map(|id| Edge::new(id, "plain", "hub")))).await.unwrap();
        }
    }

    pub async fn read_extend_and_delete(&self, client: &Client, graph: &Graph, writers: u64) {
        self.load(graph).await;
        let edges = self.edges;
        let (incoming, added) = (EdgeSelection::new(Direction::In, &[]), Cell::new(0));
        let snapshot = graph.snapshot().await.unwrap().with_budget(Budget::UNLIMITED);
        let (mut neighbors, mut read, mut last) =
            (snapshot.neighbors("hub", &incoming).unwrap(), 0, String::new());
        while let Some(page) = neighbors.next_page().await.unwrap() {
            for neighbor in page {
                assert!(neighbor.id > last, "{} follows {last}", neighbor.id);
                (last, read) = (neighbor.id, read + 1);
            }
        }
        assert_eq!(read, edges);
        let limited = snapshot.with_budget(Budget { edges: 2000, ..Budget::default() });
        let first =
            Query::parse("MATCH ({id: 'hub'})<--(v) RETURN v.id LIMIT 2", &Properties::new()).unwrap();
        assert_eq!(json!(limited.query(&first).await.unwrap()), json!([["v0"], ["v1"]]));

        join_all((0..writers).map(|writer| extend(graph, writer, 5, &added))).await;
        let snapshot = graph.snapshot().await.unwrap().with_budget(Budget::UNLIMITED);
        assert_eq!(snapshot.count_edges("hub", &incoming).await.unwrap(), edges + 5 * writers);

        // The edge to the hub is the newest one of `v0`, so a reader has to skip it while the deletion is pending.
        let ordered =
            [("hub", 3), ("v1", 2), ("v2", 1)].map(|(to, w)| Edge::new("v0", "ordered", to).with("w", w));
        graph.put_edges(&ordered).await.unwrap();
        let delete = async {
            sleep(Duration::from_millis(10)).await;
            graph.delete_vertex("hub").await.unwrap()
        };
        let (_, deletion) = tokio::join!(
            join_all((0..writers).map(|writer| extend(graph, writer, u64::MAX, &added))),
            delete
        );
        assert_eq!(deletion, Deletion::Pending);

        let (after, outgoing) = (graph.snapshot().await.unwrap(), EdgeSelection::new(Direction::Out, &[]));
        assert_eq!(after.count_edges("v0", &outgoing).await.unwrap(), 2);
        assert_eq!(after.edge(&EdgeId::new("v5", "plain", "hub")).await.unwrap(), None);
        let newest =
            after.neighbors("v0", &EdgeSelection::new(Direction::Out, &["ordered"]).newest(1)).unwrap();
        assert_eq!(
            Vec::from_iter(newest.all().await.unwrap().into_iter().map(|neighbor| neighbor.id)),
            ["v1"]
        );
        assert_eq!(
            snapshot.count_edges("v5", &outgoing).await.unwrap(),
            6,
            "an earlier snapshot still has the edges"
        );
        let refused =
            [graph.put_vertex(&Vertex::new("hub")).await, graph.put_vertices(&[Vertex::new("hub")]).await];
        for error in refused {
            let remaining = edges + added.get() + 1;
            assert!(
                matches!(error, Err(GraphError::BeingDeleted { edges, .. }) if edges == remaining),
                "{error:?}"
            );
        }

        // The first job is cancelled after one batch, and two others finish its work together.
        let has_begun = tokio::sync::Notify::new();
        tokio::select! {
            biased;
            () = has_begun.notified() => {}
            ended = graph.finish_deletion("hub", |_| has_begun.notify_one()) => panic!("{ended:?}"),
        }
        assert_eq!(graph.snapshot().await.unwrap().check().await.unwrap().examples, [""; 0]);
        assert_eq!(graph.delete_vertex("hub").await.unwrap(), Deletion::Pending);
        let outcomes = join_all((0..2).map(|_| graph.finish_deletion("hub", |_| ()))).await;
        assert!(outcomes.iter().any(Result::is_ok), "{outcomes:?}");
        let rows = client.keys(RangeQuery::new(KeyRange::with_prefix(b"/g/").unwrap()));
        assert_eq!(rows.try_fold(0, |rows, _| async move { Ok(rows + 1) }).await.unwrap(), edges + 2 * 4);
        graph.put_vertex(&Vertex::new("hub")).await.unwrap();
        assert_eq!(graph.snapshot().await.unwrap().count_edges("hub", &incoming).await.unwrap(), 0);
    }
}
