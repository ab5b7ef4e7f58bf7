//! Creating, constraining, repairing and dropping a graph.

use futures_util::TryStreamExt;
use nodenomad_client::schema::SchemaError;
use nodenomad_client::{Client, Error, RangeQuery, Reason};
use nodenomad_graph::cypher::Query;
use nodenomad_graph::{Edge, Filter, Graph, GraphError, GraphOptions, Properties, Vertex};
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::wire::Owner;
use nodenomad_simulation::for_seeds;
use serde_json::json;

use super::{PREFIX, assert_consistent, create, cypher};
use crate::query::restricted_client;

async fn keys(client: &Client) -> Vec<bytes::Bytes> {
    let all = RangeQuery::new(KeyRange::with_prefix(PREFIX.as_bytes()).unwrap());
    client.keys(all).map_ok(|listed| listed.key).try_collect().await.unwrap()
}

async fn add_pair(graph: &Graph) {
    graph.put_vertices(&["a", "b"].map(Vertex::new)).await.unwrap();
    graph.put_edge(&Edge::new("a", "ordered", "b").with("w", 1)).await.unwrap();
}

#[test]
fn a_graph_is_protected_until_it_is_dropped() {
    for_seeds("a_graph_is_protected_until_it_is_dropped", [1], |world| async move {
        let (client, unordered) = (world.start_single_node().await, GraphOptions::default());
        client.put(b"/g/C", "a user's key").await.unwrap();
        assert!(matches!(Graph::create(&client, PREFIX, &unordered).await, Err(GraphError::Invalid(_))));
        assert!(matches!(Graph::drop_all(&client, PREFIX, |_| ()).await, Err(GraphError::NoGraph(_))));
        assert!(client.delete(b"/g/C").await.unwrap());

        let stale = Graph::create(&client, PREFIX, &unordered).await.unwrap();
        add_pair(&stale).await;
        assert!(Graph::create(&client, "/g/nested/", &unordered).await.is_err());
        assert!(client.put(b"/g/key", "value").await.is_err());
        assert!(client.delete(&keys(&client).await[1]).await.is_err());
        assert_eq!(keys(&client).await.len(), 4);

        Graph::drop_all(&client, PREFIX, |_| ()).await.unwrap();
        let refused = stale.put_vertex(&Vertex::new("a")).await;
        assert!(matches!(refused, Err(GraphError::NoGraph(_))), "{refused:?}");
        assert_eq!(keys(&client).await.len(), 0);

        // The old handle must write the rows that the new graph's order needs.
        let graph = create(&client).await;
        add_pair(&stale).await;
        assert_eq!(keys(&client).await.len(), 6);
        assert_consistent(&graph).await;
    });
}

#[test]
fn a_graph_neither_hides_nor_deletes_other_keys() {
    for_seeds("a_graph_neither_hides_nor_deletes_other_keys", [1], |world| async move {
        let client = world.start_single_node().await;
        let text = json!({ "title": "g", "x-prefix": PREFIX, "x-graph": {} }).to_string();
        let foreign = ["/g/C", "/g/Vera", "/g/u/1"];
        for key in foreign {
            client.put(key.as_bytes(), "value").await.unwrap();
            let dry_run = client.check_plan(&client.plan_schema(&text).await.unwrap(), &|_, _| {}).await;
            for refused in [dry_run, client.apply_schema(&text).await.map(drop)] {
                assert!(matches!(refused, Err(SchemaError::Rows { rows: 1, .. })), "{key}: {refused:?}");
            }
            assert!(client.delete(key.as_bytes()).await.unwrap());
        }

        // Earlier releases could create a graph over other keys.
        add_pair(&create(&client).await).await;
        for key in foreign {
            client.with_claim(Owner::Graph, 0).put(key.as_bytes(), "value").await.unwrap();
        }
        Graph::drop_all(&client, PREFIX, |_| ()).await.unwrap();
        assert_eq!(keys(&client).await, foreign);
        assert_eq!(client.get(b"/g/C").await.unwrap().unwrap().value, "value");
    });
}

#[test]
fn a_drop_checks_all_permissions_first() {
    for_seeds("a_drop_checks_all_permissions_first", [1], |world| async move {
        let client = world.start_single_node().await;
        add_pair(&create(&client).await).await;
        let all = [("config", ""), ("read", PREFIX), ("write", PREFIX)];
        let full = restricted_client(&world, "full", &all).await;
        for (verb, _) in all {
            let mut rules: Vec<_> = all.into_iter().filter(|rule| rule.0 != verb).collect();
            rules.extend([("read", "/g/V"), ("write", "/g/C")]);
            let user = restricted_client(&world, &format!("no-{verb}"), &rules).await;
            let refused = Graph::drop_all(&user, PREFIX, |_| ()).await.unwrap_err();
            assert!(matches!(refused, GraphError::Client(Error::Forbidden(_))), "{verb}: {refused:?}");
            assert_consistent(&Graph::open(&full, PREFIX).await.unwrap()).await;
            assert_eq!(keys(&full).await.len(), 6);

            let partial = nodenomad_client::error::describe_step(&refused);
            let marked = refused.after(true);
            assert!(std::error::Error::source(&marked).is_none() && marked.to_string().ends_with(&partial));
        }
        Graph::drop_all(&full, PREFIX, |_| ()).await.unwrap();
        assert_eq!(keys(&full).await.len(), 0);
    });
}

#[test]
fn a_check_finds_each_missing_row_and_repairs_it() {
    for_seeds("a_check_finds_each_missing_row_and_repairs_it", [1], |world| async move {
        let client = world.start_single_node().await;
        let (graph, restore) = (create(&client).await, client.with_claim(Owner::Graph, 0));
        add_pair(&graph).await;
        let complete = keys(&client).await;
        for key in &complete {
            restore.delete(key).await.unwrap();
            let report = graph.snapshot().await.unwrap().repair().await.unwrap();
            assert!(report.problems > 0 && report.repaired == report.problems, "{key:?}: {report:?}");
            assert_consistent(&graph).await;
            let is_vertex = key.ends_with(b"\0\x01");
            assert_eq!(keys(&client).await.len(), if is_vertex { 1 } else { complete.len() }, "{key:?}");
            add_pair(&graph).await;
        }
        restore.put(b"/g/foreign", "value").await.unwrap();
        let report = graph.snapshot().await.unwrap().repair().await.unwrap();
        assert_eq!((report.problems, report.repaired), (1, 0), "{report:?}");
    });
}

#[test]
fn a_schema_constrains_a_graph_and_its_indexes_find_vertices() {
    for_seeds("a_schema_constrains_a_graph_and_its_indexes_find_vertices", [1], |world| async move {
        let client = world.start_single_node().await;
        let graph = Graph::create(&client, PREFIX, &GraphOptions::default()).await.unwrap();
        let person = |n: u64| Vertex::new(format!("p{n}")).labeled("person").with("age", n % 50);
        graph.put_vertices(&Vec::from_iter((0..100).map(person))).await.unwrap();
        let schema = json!({ "title": "g", "x-prefix": PREFIX, "x-graph": {
            "vertices": { "person": { "properties": { "age": { "type": "integer", "x-index": true } } }, "city": {} },
            "edges": { "lives_in": { "x-from": "person", "x-to": "city" } },
        } });
        client.apply_schema(&schema.to_string()).await.unwrap();

        graph.put_vertex(&Vertex::new("oslo").labeled("city")).await.unwrap();
        graph.put_vertex(&person(7).with("age", 49)).await.unwrap();
        graph.put_edge(&Edge::new("p7", "lives_in", "oslo")).await.unwrap();
        let violation = |field: Option<&str>| {
            Some(Reason::SchemaViolation { schema: "g".to_owned(), field: field.map(str::to_owned) })
        };
        let refused = graph.put_vertex(&person(1).with("age", "old")).await.unwrap_err();
        assert_eq!(refused.reason(), violation(Some("age")));
        for invalid in [Edge::new("oslo", "lives_in", "p7"), Edge::new("p7", "knows", "p8")] {
            let refused = graph.put_edge(&invalid).await.unwrap_err();
            assert!(matches!(refused, GraphError::Invalid(_)), "{invalid:?}");
            assert_eq!(refused.reason(), violation(None));
        }
        let _ = graph.delete_vertex("p49").await.unwrap();

        let snapshot = graph.snapshot().await.unwrap();
        let found = snapshot
            .find(Some(Filter::label("person").and(Filter::parse("age > 48").unwrap())))
            .await
            .unwrap();
        assert!(!found.scans_all_vertices());
        assert_eq!(found.all().await.unwrap(), [person(7).with("age", 49), person(99)]);
        let text = "MATCH (c)<-[:lives_in]-(p:person {age: 49}) RETURN p.id, c.id";
        let query = Query::parse(text, &Properties::new()).unwrap();
        let first_step = snapshot.execute(&query).await.unwrap().steps()[0].description.clone();
        assert_eq!(first_step, "find (p:person) in the index on person.age");
        assert_eq!(cypher(&snapshot, text).await, json!([["p7", "oslo"]]));
    });
}
