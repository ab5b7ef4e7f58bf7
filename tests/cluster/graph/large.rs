//! Vertices with more edges than one transaction removes, and reads that exceed their budget.

use std::time::Duration;

use nodenomad_graph::cypher::Query;
use nodenomad_graph::{
    Budget, DELETION_ROWS, Direction, Edge, EdgeSelection, GraphError, Limit, Properties, Vertex,
};
use nodenomad_simulation::for_seeds;
use serde_json::json;

use super::star::Star;
use super::{create, cypher, start};

/// The log of a simulated node accepts only small entries.
const BATCH: u64 = 300;

#[test]
fn a_high_degree_vertex_is_read_extended_and_deleted() {
    for_seeds("a_high_degree_vertex_is_read_extended_and_deleted", [1], |world| async move {
        let (client, graph) = start(&world, 3).await;
        Star { edges: DELETION_ROWS as u64 + 100, batch: BATCH }
            .read_extend_and_delete(&client, &graph, 16)
            .await;
    });
}

#[test]
fn a_read_over_its_budget_fails() {
    for_seeds("a_read_over_its_budget_fails", [1], |world| async move {
        let graph = create(&world.start_single_node().await).await;
        Star { edges: 300, batch: BATCH }.load(&graph).await;
        let (snapshot, both) = (graph.snapshot().await.unwrap(), EdgeSelection::new(Direction::Both, &[]));
        let query =
            Query::parse("MATCH ({id: 'v1'})-[*]-(v) RETURN v ORDER BY v.id", &Properties::new()).unwrap();
        let default = Budget::default();
        for (budget, limit) in [
            (Budget { edges: 200, ..default }, Limit::Edges(200)),
            (Budget { bytes: 10_000, ..default }, Limit::Bytes(10_000)),
            (Budget { time: Duration::ZERO, ..default }, Limit::Time(Duration::ZERO)),
        ] {
            let limited = snapshot.clone().with_budget(budget);
            let traversal = limited.traverse("v1", &both, 5).unwrap().all().await.map(drop);
            for outcome in [traversal, limited.query(&query).await.map(drop)] {
                let Err(GraphError::OverBudget(over)) = outcome else { panic!("{limit:?}: {outcome:?}") };
                assert_eq!(over.limit, limit);
                assert!(limit != Limit::Edges(200) || over.highest_degree.is_some_and(|(id, _)| id == "hub"));
            }
        }
        assert_eq!(snapshot.query(&query).await.unwrap().len(), 300);
    });
}

#[test]
fn dense_graphs_are_searched_and_counted_without_enumerating_paths() {
    for_seeds("dense_graphs_are_searched_and_counted_without_enumerating_paths", [1], |world| async move {
        let graph = create(&world.start_single_node().await).await;
        let ids = Vec::from_iter((0..20).map(|n| format!("v{n}")));
        graph.put_vertices(&Vec::from_iter(ids.iter().map(Vertex::new))).await.unwrap();
        let pairs = || ids.iter().flat_map(|from| ids.iter().map(move |to| (from, to)));
        let edges = ["a", "b", "c", "d"]
            .into_iter()
            .flat_map(|name| pairs().map(move |(from, to)| Edge::new(from, name, to)));
        graph.put_edges(&Vec::from_iter(edges)).await.unwrap();
        let snapshot =
            graph.snapshot().await.unwrap().with_budget(Budget { edges: 2000, ..Budget::default() });
        for (text, count) in [
            ("MATCH ({id: 'v1'})-[:a*]-(v) RETURN count(DISTINCT v)", 20),
            ("MATCH ()-[:a]->()-[:b]->()-[:c]->()-[:d]->() RETURN count(*)", 3_200_000),
            ("MATCH ()-[:a]->()-[:a]->() RETURN count(*)", 8000 - 20),
        ] {
            assert_eq!(cypher(&snapshot, text).await, json!([[count]]), "{text}");
        }
    });
}
