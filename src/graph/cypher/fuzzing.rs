//! The fuzz target for Cypher: parses a text, and evaluates the query on matches whose slots hold arbitrary values.

use std::sync::Arc;

use super::evaluate::Scope;
use super::parse::parse;
use super::project::Projection;
use super::pushdown;
use super::value::Value;
use crate::budget::{Budget, Meter, ReadCounter};
use crate::element::{Edge, Vertex};
use nodenomad_query::Parameters;

/// Runs the target. A panic indicates a bug.
pub fn query(input: &[u8]) {
    let text = String::from_utf8_lossy(input);
    let statement = match parse(&text, &Parameters::from([("name".to_owned(), "Alice".into())])) {
        Ok(statement) => statement,
        Err(error) => return assert!(!error.excerpt(&text).is_empty()),
    };
    let meter = Meter::new(Budget { bytes: 1 << 20, ..Budget::default() }, ReadCounter::default(), "");
    let mut projection = Projection::new(&statement);
    let vertex =
        Value::Vertex(Arc::new(Vertex::new("a").labeled("person").with("age", 30).with("name", "Alice")));
    let edge = Value::Edge(Arc::new(Edge::new("a", "knows", "a").with("since", 0.5)));
    for value in [vertex, edge, Value::Null] {
        let slots = vec![value; statement.slots()];
        statement.conditions.iter().for_each(|condition| drop(Scope::of(&slots).holds(condition)));
        drop(projection.add(&slots, 2, &meter));
    }
    drop(projection.finish(&meter));
    statement.hops.iter().for_each(|hop| drop(pushdown::selection(hop, &statement.conditions, 1)));
}

/// Valid queries, which seed the fuzzer.
pub fn samples() -> Vec<Vec<u8>> {
    let queries = [
        "MATCH (a)-[:friends*1..3]-(b) WHERE a.name = $name RETURN DISTINCT b.name AS n ORDER BY n SKIP 1 LIMIT 20",
        "MATCH p = shortestPath((a:x|y {id: 'a'})<-[r:t*..5 {w: -1.5}]-(b)) RETURN length(p), r[0]",
        "MATCH (a)-[r]->(b) WHERE NOT (b)--(a) AND a.age IN [1, 30] OR b:person RETURN a, sum(r.since) / count(*) \
         ORDER BY max(b.age) DESC, a.name",
        "RETURN coalesce(null, toInteger('4')) % 3, {k: [1, 'x'] + 2}.k, 'ab' STARTS WITH \"a\" IS NULL",
    ];
    queries.map(|query| query.as_bytes().to_vec()).to_vec()
}
