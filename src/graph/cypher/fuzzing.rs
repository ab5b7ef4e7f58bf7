//! The fuzz target for Cypher: parses a text, and evaluates the query on matches whose slots hold arbitrary values.

use std::sync::Arc;

use super::evaluate::Scope;
use super::parse::parse;
use super::project::Projector;
use super::pushdown;
use super::syntax::Clause;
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
    let vertex =
        Value::Vertex(Arc::new(Vertex::new("a").labeled("person").with("age", 30).with("name", "Alice")));
    let edge = Value::Edge(Arc::new(Edge::new("a", "knows", "a").with("since", 0.5)));
    let matches = [vertex, edge, Value::Null].map(|value| vec![value; statement.slots]);
    for clause in &statement.clauses {
        if let Clause::Project(projection) = clause {
            let mut projector = Projector::new(projection.clone(), statement.slots, true);
            matches.iter().for_each(|slots| drop(projector.add(slots, 2, &meter)));
            drop(projector.finish(&meter));
            continue;
        }
        for expr in clause.expressions() {
            matches.iter().for_each(|slots| drop(Scope::of(slots, &meter).evaluate(expr)));
        }
        if let Clause::Match(pattern) = clause {
            pattern.hops.iter().for_each(|hop| drop(pushdown::selection(hop, &pattern.conditions)));
        }
    }
}

/// Valid queries, which seed the fuzzer.
pub fn samples() -> Vec<Vec<u8>> {
    let queries = [
        "MATCH (a)-[:friends*1..3]-(b) WHERE a.name = $name RETURN DISTINCT b.name AS n ORDER BY n SKIP 1 LIMIT 20",
        "MATCH p = shortestPath((a:x|y {id: 'a'})<-[r:t*..5 {w: -1.5}]-(b)) RETURN length(p), r[0]",
        "MATCH (a)-[r]->(b) WHERE NOT (b)--(a) AND a.age IN [1, 30] OR b:person RETURN a, sum(r.since) / count(*) \
         ORDER BY max(b.age) DESC, a.name",
        "RETURN coalesce(null, toInteger('4')) % 3, {k: [1, 'x'] + 2}.k, 'ab' STARTS WITH \"a\" IS NULL",
        "MATCH (a), (c) OPTIONAL MATCH (a)-[r {w: c.w}]->(b) WITH a, collect(b {.name}) AS all WHERE size(all) > 0 \
         UNWIND all[..2] AS x RETURN x, [(a)-->(d) WHERE d:x | d.age], COUNT { (a)--() }",
        "EXPLAIN WITH range(1, 3) AS l RETURN [x IN l WHERE any(y IN l WHERE y > x) | x ^ 2], year('2026-01-31'), \
         reduce(s = '', x IN l | s + x) =~ '\\\\d+', CASE head(l) WHEN 1 THEN 'a' END",
    ];
    queries.map(|query| query.as_bytes().to_vec()).to_vec()
}
