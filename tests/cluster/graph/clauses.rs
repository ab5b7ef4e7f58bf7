//! Queries in the style of tutorials: their results, plans, reads and warnings.

use nodenomad_graph::cypher::Query;
use nodenomad_graph::{
    Budget, Edge, Graph, GraphError, GraphOptions, GraphSnapshot, Limit, Properties, Vertex,
};
use nodenomad_simulation::for_seeds;
use serde_json::json;

use super::{PREFIX, cypher};

const EXTRAS: u64 = 200;

/// Three films with their casts, and the extras of `Crowd`.
async fn load(graph: &Graph) {
    let person =
        |name: &str, born: u64| Vertex::new(name).labeled("Person").with("name", name).with("born", born);
    let film = |title: &str, year: u64| {
        Vertex::new(title).labeled("Movie").with("title", title).with("released", year)
    };
    let mut vertices =
        vec![person("Ann", 1960), person("Bob", 1970), person("Cy", 1980), person("Dee", 1990)];
    vertices.extend([film("Alpha", 2005), film("Beta", 1999), film("Crowd", 2010)]);
    let acted = |name: &str, title: &str| {
        Edge::new(name, "ACTED_IN", title).with("roles", json!([format!("{name}'s part")]))
    };
    let mut edges =
        vec![acted("Ann", "Alpha"), acted("Bob", "Alpha"), acted("Bob", "Beta"), acted("Cy", "Beta")];
    edges.push(Edge::new("Ann", "DIRECTED", "Beta"));
    for n in 0..EXTRAS {
        vertices.push(Vertex::new(format!("x{n}")).labeled("Extra").with("rank", n).with("team", n % 2));
        edges.push(Edge::new(format!("x{n}"), "STOOD_IN", "Crowd"));
    }
    graph.put_vertices(&vertices).await.unwrap();
    graph.put_edges(&edges).await.unwrap();
}

async fn check_results(snapshot: &GraphSnapshot) {
    for (text, expected) in [
        (
            "MATCH (p:Person)-[:ACTED_IN]->(m) WITH p, m ORDER BY m.released \
             WITH p, collect(m.title) AS titles WHERE size(titles) > 1 RETURN p.name, titles",
            json!([["Bob", ["Beta", "Alpha"]]]),
        ),
        (
            "MATCH (p:Person) OPTIONAL MATCH (p)-[r:DIRECTED]->(m) RETURN p.name, count(r), max(m.title) ORDER BY p.name LIMIT 2",
            json!([["Ann", 1, "Beta"], ["Bob", 0, null]]),
        ),
        (
            "MATCH (a:Person {name: 'Ann'})-[:ACTED_IN]->()<-[:ACTED_IN]-(b), (b)-[:ACTED_IN]->()<-[:ACTED_IN]-(c) \
             WHERE NOT (a)-[:ACTED_IN]->()<-[:ACTED_IN]-(c) AND a <> c RETURN c.name",
            json!([["Cy"]]),
        ),
        ("MATCH ()-[:DIRECTED]->(), ()-[:DIRECTED]->() RETURN count(*)", json!([[0]])),
        ("MATCH ()-[:DIRECTED]->() MATCH ()-[:DIRECTED]->() RETURN count(*)", json!([[1]])),
        (
            "MATCH (m:Movie) WITH m ORDER BY m.released LIMIT 2 \
             RETURN m {.title, directors: [(m)<-[:DIRECTED]-(d) | d.name]}, COUNT { (m)<--() }",
            json!([[{ "title": "Beta", "directors": ["Ann"] }, 3], [{ "title": "Alpha", "directors": [] }, 2]]),
        ),
        (
            "MATCH ()-[r]->() WHERE any(role IN r.roles WHERE role =~ 'C.*') RETURN startNode(r).born, endNode(r).title",
            json!([[1980, "Beta"]]),
        ),
        (
            "MATCH (a {id: 'Ann'}), (c {id: 'Cy'}), p = shortestPath((a)-[*]-(c)) RETURN [v IN nodes(p) | labels(v)[0]]",
            json!([[["Person", "Movie", "Person"]]]),
        ),
        (
            "MATCH ()-[r:DIRECTED]->() WITH r MATCH (a)-[r]->(b) RETURN a.name, b.title",
            json!([["Ann", "Beta"]]),
        ),
        (
            "MATCH (p:Person) OPTIONAL MATCH (p)-[r]->() WITH p WHERE r IS NULL RETURN p.name",
            json!([["Dee"]]),
        ),
        (
            "OPTIONAL MATCH (a:Nobody) OPTIONAL MATCH p = (a)-->(b) RETURN a, b, p",
            json!([[null, null, null]]),
        ),
        // Only the sort key and the sum read a property of `m`.
        (
            "MATCH ()-[:ACTED_IN]->(m) WITH DISTINCT m ORDER BY m.released LIMIT 1 RETURN m.id",
            json!([["Beta"]]),
        ),
        ("MATCH ()-[:DIRECTED]->(m) WITH m, m.released + count(*) AS n RETURN n", json!([[2000]])),
        ("UNWIND [3, 1, 3, null] AS x WITH x WHERE x > 0 RETURN x", json!([[3], [1], [3]])),
        ("UNWIND [1, 1.0] AS x MATCH ({id: 'Ann'}) RETURN x / 2 AS half ORDER BY half", json!([[0], [0.5]])),
        (
            "UNWIND ['Cy', 'Cy', 'nobody', 1] AS name MATCH (p:Person {name: name}) RETURN p.born",
            json!([[1980], [1980]]),
        ),
        ("MATCH (p:Person) WITH p LIMIT 0 RETURN count(p), collect(p)", json!([[0, []]])),
    ] {
        assert_eq!(cypher(snapshot, text).await, expected, "{text}");
    }
}

async fn check_order(snapshot: &GraphSnapshot) {
    let youngest_first = "MATCH (p:Person) WITH p ORDER BY p.born DESC";
    for (rest, expected) in [
        ("MATCH (p)-[:ACTED_IN]->() RETURN p.name", json!([["Cy"], ["Bob"], ["Bob"], ["Ann"]])),
        ("MATCH (p)-[:ACTED_IN]->() WITH p LIMIT 1 RETURN min(p.name)", json!([["Cy"]])),
        ("LIMIT 2 RETURN p.name, count(*)", json!([["Dee", 1], ["Cy", 1]])),
        (
            "OPTIONAL MATCH (p)-[:ACTED_IN]->(m) WHERE m.released < 2000 RETURN p.name, count(m)",
            json!([["Dee", 0], ["Cy", 1], ["Bob", 1], ["Ann", 0]]),
        ),
        (
            "MATCH (p)-[:ACTED_IN]->(m) MATCH (m)<-[:ACTED_IN]-() RETURN m.title, collect(DISTINCT p.name)",
            json!([["Beta", ["Cy", "Bob"]], ["Alpha", ["Bob", "Ann"]]]),
        ),
    ] {
        assert_eq!(cypher(snapshot, &format!("{youngest_first} {rest}")).await, expected, "{rest}");
    }
    for (text, expected) in [
        (
            "UNWIND ['Cy', 'Ann', 'Cy'] AS name MATCH (p:Person {name: name}) RETURN collect(p.born)",
            json!([[[1980, 1960, 1980]]]),
        ),
        (
            "MATCH (x:Extra) WITH x ORDER BY x.rank DESC MATCH (x)-->() RETURN x.rank SKIP 95 LIMIT 3",
            json!([[104], [103], [102]]),
        ),
    ] {
        assert_eq!(cypher(snapshot, text).await, expected, "{text}");
    }
}

async fn check_plans(snapshot: &GraphSnapshot) {
    for (text, first_steps) in [
        (
            "UNWIND ['Cy'] AS name MATCH (m:Movie)<--(p:Person {name: name})",
            ["unwind name", "find (p:Person) in the index on Person.name"],
        ),
        (
            "MATCH (a:Extra {team: 0})-[]-(b:Extra {rank: 3})",
            ["find (b:Extra) in the index on Extra.rank", "follow (b:Extra)-[]-(a:Extra)"],
        ),
        (
            "MATCH (a {id: 'Ann'}) OPTIONAL MATCH (b:Movie)<--(a)",
            ["find (a) by ID", "optional: follow (a)-[]->(b:Movie)"],
        ),
    ] {
        let steps = cypher(snapshot, &format!("EXPLAIN {text} RETURN 1")).await;
        assert_eq!([&steps[0][0], &steps[1][0]], first_steps, "{text}");
    }
    for (text, expected) in [
        (
            "MATCH (x:Extra) WHERE x.rank >= 0 RETURN x.rank ORDER BY x.rank DESC LIMIT 2",
            json!([[199], [198]]),
        ),
        ("MATCH (x:Extra) WHERE x.rank IN [1, 2] OR x.rank = 7 RETURN sum(x.rank)", json!([[10]])),
        ("UNWIND range(1, 5) AS n MATCH (x:Extra {rank: n}) RETURN sum(x.rank)", json!([[15]])),
        ("UNWIND range(1, 5) AS n MATCH ({id: 'x' + n})-->(m) RETURN count(m.title)", json!([[5]])),
        ("UNWIND range(0, 100000) AS n WITH n LIMIT 3 MATCH (x {id: 'x' + n}) RETURN count(x)", json!([[3]])),
    ] {
        let before = snapshot.counter().get();
        assert_eq!(cypher(snapshot, text).await, expected, "{text}");
        let read = snapshot.counter().get() - before;
        assert!(read < EXTRAS / 2, "{text} has read {read} rows");
    }
}

async fn check_budgets(snapshot: &GraphSnapshot) {
    let limited = snapshot.clone().with_budget(Budget { bytes: 1 << 20, ..Budget::default() });
    let pairs = "MATCH (a:Extra), (b:Extra)";
    assert_eq!(cypher(&limited, &format!("{pairs} RETURN count(*)")).await, json!([[EXTRAS * EXTRAS]]));
    let endless = "UNWIND range(1, 9999) AS a UNWIND range(1, 9999) AS b WITH a, b LIMIT 1 RETURN a, b";
    assert_eq!(cypher(&limited, endless).await, json!([[1, 1]]));
    let second = "UNWIND ['Dee', 'Crowd'] AS name MATCH ({id: name})<--(a), (b:Extra) \
                  RETURN name, a.rank + b.rank >= 0 LIMIT 1";
    assert_eq!(cypher(&limited, second).await, json!([["Crowd", true]]));
    for text in [
        format!("{pairs} WITH a, b ORDER BY a.rank RETURN count(b)"),
        format!("{pairs} WITH collect([a, b]) AS all RETURN size(all)"),
        "MATCH (m {id: 'Crowd'}) RETURN size([(a)-->(m)<--(b) | [a, b]])".to_owned(),
    ] {
        let outcome = limited.query(&Query::parse(&text, &Properties::new()).unwrap()).await;
        assert!(
            matches!(&outcome, Err(GraphError::OverBudget(over)) if over.limit == Limit::Bytes(1 << 20)),
            "{text}: {outcome:?}"
        );
    }
}

async fn check_warnings(snapshot: &GraphSnapshot) {
    for (text, expected) in [
        ("MATCH (m:Movie {title: 'Gamma'})<-[:DIRECTED]-() RETURN m.released", vec![]),
        ("MATCH (m:movie) RETURN m.title", vec!["no vertex has the label `movie`; did you mean Movie?"]),
        ("MATCH (m:Movie) RETURN m.name", vec!["no Movie vertex has the property `name`"]),
        // Only a survey could detect the mistake, and that would read more than the query.
        ("MATCH (m:Movie) RETURN m.name LIMIT 1", vec![]),
        ("MATCH ()-[:ACTS_IN]->() RETURN 1", vec!["no edge has the type `ACTS_IN`"]),
        ("MATCH (m:Movie {released: '1999'}) RETURN m", vec!["`released` has the type number"]),
    ] {
        let query = Query::parse(text, &Properties::new()).unwrap();
        let mut execution = snapshot.execute(&query).await.unwrap();
        execution.rows().await.unwrap();
        let found = Vec::from_iter(execution.warnings().await.iter().map(ToString::to_string));
        let are_alike = found.iter().zip(&expected).all(|(found, start)| found.starts_with(*start));
        assert!(found.len() == expected.len() && are_alike, "{text}: {found:?}");
    }
}

#[test]
fn clauses_combine_within_budgets_and_use_indexes() {
    for_seeds("clauses_combine_within_budgets_and_use_indexes", [1], |world| async move {
        let client = world.start_single_node().await;
        let graph = Graph::create(&client, PREFIX, &GraphOptions::default()).await.unwrap();
        load(&graph).await;
        let snapshot = graph.snapshot().await.unwrap();
        check_results(&snapshot).await;
        check_order(&snapshot).await;
        check_budgets(&snapshot).await;
        check_warnings(&snapshot).await;

        let indexed = |kind: &str| json!({ "type": kind, "x-index": true });
        let schema = json!({ "title": "g", "x-prefix": PREFIX, "x-graph": { "open": true, "vertices": {
            "Person": { "properties": { "name": indexed("string") } },
            "Extra": { "properties": { "rank": indexed("integer"), "team": indexed("integer") } },
        } } });
        client.apply_schema(&schema.to_string()).await.unwrap();
        let snapshot = graph.snapshot().await.unwrap();
        check_results(&snapshot).await;
        check_plans(&snapshot).await;
    });
}
