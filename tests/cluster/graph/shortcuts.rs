//! Reads that share or skip requests must return what the full requests would. The simulation and real processes both
//! run these checks. The graph must be empty, and order the edges of type `ordered` by `w`.

use futures_util::future::join_all;
use serde_json::json;

use nodenomad_graph::cypher::Query;
use nodenomad_graph::{Direction, Edge, EdgeSelection, Graph, GraphError, Properties, Vertex};

/// Each task writes through one handle and then reads through another, on which other tasks are taking snapshots.
pub async fn concurrent_snapshots_are_fresh(writer: &Graph, reader: &Graph) {
    let newest = &EdgeSelection::new(Direction::Out, &["ordered"]).newest(5);
    let tasks = (0..10).map(|task| async move {
        let (id, far) = (format!("v{task}-fresh"), format!("v{}-far", 9 - task));
        writer.put_vertices(&[&id, &far].map(Vertex::new)).await.unwrap();
        for round in 0..5 {
            let edge = Edge::new(&id, "ordered", &far).with("w", round);
            writer.put_edge(&edge).await.unwrap();
            let found = reader.snapshot().await.unwrap().neighbors(&id, newest).unwrap().all().await.unwrap();
            assert_eq!(Vec::from_iter(found.into_iter().map(|neighbor| neighbor.edge)), [edge]);
        }
    });
    join_all(tasks).await;
}

/// The lists cross the limits on the ranges, rows and bytes that a node reads without changing threads.
pub async fn many_short_lists_are_complete(graph: &Graph) {
    let id = |n: usize| format!("v{}-list{n}", n % 10);
    graph.put_vertices(&Vec::from_iter((0..40).map(|n| Vertex::new(id(n))))).await.unwrap();
    let edge = |from: usize, to: usize| {
        Edge::new(id(from), "plain", id(to))
            .with("pad", "x".repeat(if from.is_multiple_of(8) { 3000 } else { 1 }))
    };
    for from in 0..40 {
        graph.put_edges(&Vec::from_iter((0..from).map(|to| edge(from, to)))).await.unwrap();
    }
    let snapshot = graph.snapshot().await.unwrap();
    for chosen in [0..3, 0..17, 7..10, 15..25, 0..40] {
        let ids = chosen.clone().map(id).chain(["absent".to_owned(), id(chosen.start)]);
        let parameters = Properties::from_iter([("ids".to_owned(), json!(Vec::from_iter(ids)))]);
        let edges = || chosen.clone().flat_map(|from| (0..from).map(move |to| edge(from, to)));
        let padding: usize = edges().map(|edge| edge.properties["pad"].as_str().unwrap().len()).sum();
        let (second, count) = (id(chosen.start + 1), edges().count());
        for (rest, expected) in [
            ("RETURN count(*)".to_owned(), count),
            ("RETURN sum(size(e.pad))".to_owned(), padding),
            (format!("AND id(a) IN ['{second}', 'v0-far'] RETURN count(*)"), chosen.start + 1),
            (format!("AND b.id IN ['{second}'] RETURN count(*)"), chosen.len() - 2),
        ] {
            let text = format!("MATCH (a)-[e:plain]->(b) WHERE a.id IN $ids {rest}");
            let rows = snapshot.query(&Query::parse(&text, &parameters).unwrap()).await.unwrap();
            assert_eq!(json!(rows), json!([[expected]]), "{text} for {chosen:?}");
        }
    }
}

pub async fn absent_vertices_start_no_path(graph: &Graph) {
    graph.put_vertices(&["start", "end", "alone"].map(Vertex::new)).await.unwrap();
    graph.put_edge(&Edge::new("start", "plain", "end")).await.unwrap();
    let (snapshot, out) = (graph.snapshot().await.unwrap(), EdgeSelection::default());
    for max_edges in [0, 1, 3] {
        for other in ["start", "end", "alone", "absent"] {
            for (from, to) in [(other, "absent"), ("absent", other)] {
                let found = snapshot.shortest_path(from, to, &out, max_edges).await;
                assert!(
                    matches!(&found, Err(GraphError::NoVertex(id)) if id == "absent"),
                    "{from} to {to}: {found:?}"
                );
            }
        }
        assert_eq!(snapshot.shortest_path("start", "alone", &out, max_edges).await.unwrap(), None);
        let path = snapshot.shortest_path("start", "end", &out, max_edges).await.unwrap();
        assert_eq!(path.is_some(), max_edges > 0);
    }
    for (pattern, expected) in [("", 2), ("-->()", 1), ("-[*1..2]->()", 1), ("-[*0..1]->()", 3)] {
        let text =
            format!("MATCH (a){pattern} WHERE a.id IN ['start', 'alone', 'absent', ''] RETURN count(*)");
        let rows = snapshot.query(&Query::parse(&text, &Properties::new()).unwrap()).await.unwrap();
        assert_eq!(json!(rows), json!([[expected]]), "{text}");
    }
    assert!(matches!(snapshot.shortest_path("start", "", &out, 3).await, Err(GraphError::Invalid(_))));
}
