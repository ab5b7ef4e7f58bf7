use serde_json::json;

use super::project::Projector;
use super::syntax::Clause;
use super::warnings::Evidence;
use super::{Query, Value, fuzzing};
use crate::budget::{Budget, Meter, ReadCounter};
use crate::element::{Edge, Properties, Vertex};
use crate::error::GraphError;
use nodenomad_client::schema::Schema;

/// Runs the `RETURN` clause on matches in which the first variable has the given values and weights.
fn project(text: &str, matches: &[(serde_json::Value, u64)]) -> Result<serde_json::Value, GraphError> {
    let query = Query::parse(text, &Properties::new())?;
    let meter = Meter::new(Budget::default(), ReadCounter::default(), "");
    let Some(Clause::Project(clause)) = query.0.clauses.last() else { panic!("{text} has no RETURN") };
    let mut projector = Projector::new(clause.clone(), query.0.slots, false);
    for (value, weight) in matches {
        projector.add(&[Value::from(value)], *weight, &meter)?;
    }
    let rows = projector.finish(&meter)?.into_iter();
    Ok(json!(Vec::from_iter(rows.flat_map(|row| std::iter::repeat_n(row.slots, row.weight as usize)))))
}

fn evaluate(expressions: &str) -> Result<serde_json::Value, GraphError> {
    Ok(project(&format!("RETURN {expressions}"), &[(json!(null), 1)])?[0].clone())
}

#[test]
fn expressions_follow_cypher() {
    for (text, expected) in [
        (
            "1 = 'a', 1 < 'a', 1 = 1.0, [1, null] = [1, 2], [1, null] = [2, 2]",
            json!([false, null, true, null, false]),
        ),
        ("null OR true, null AND true, null AND false, NOT null", json!([true, null, false, null])),
        ("2 IN [1, null], 1 IN [1, null], null IN []", json!([null, true, false])),
        ("7 / 2, 7 / 2.0, -7 % 2, 'a' + 'b', [1] + 2, [1, 2][-1]", json!([3, 3.5, -1, "ab", [1, 2], 2])),
        ("9007199254740993 > 9007199254740992.0, toInteger('2.9'), toInteger('x')", json!([true, 2, null])),
        ("'a' + 1, 1.5 + 'a', 'a' + null, 2 ^ 3", json!(["a1", "1.5a", null, 8.0])),
        (
            "CASE 2 WHEN 1 THEN 1 / 0 WHEN 2.0 THEN 'b' END, CASE null WHEN null THEN 1 END, \
             CASE WHEN null THEN 1 WHEN 1 < 2 THEN 2 ELSE 3 END",
            json!(["b", null, 2]),
        ),
        (
            "'Tom' =~ 'T', 'Tom' =~ '(?i)' + 't.*', 1 =~ '1', 'a' =~ null, [p IN ['a', 'b'] | 'a' =~ p]",
            json!([false, true, null, null, [true, false]]),
        ),
        (
            "[x IN range(1, 5) WHERE x % 2 = 1 | [y IN [10] | x + y]], [x IN null], [x IN [1, null] WHERE x > 0]",
            json!([[[11], [13], [15]], null, [1]]),
        ),
        (
            "all(x IN [] WHERE false), any(x IN [0, null] WHERE x = 1), none(x IN [1, null] WHERE x = 1), \
             single(x IN [1, 2] WHERE x = 1), single(x IN [1, null, 1] WHERE x = 1)",
            json!([true, null, false, true, false]),
        ),
        ("reduce(s = 'x', n IN [1, 2] | s + n), range(5, 0, -2), range(1, 0)", json!(["x12", [5, 3, 1], []])),
        (
            "[1, 2, 3][1..], [1, 2, 3][..-1][0], [1, 2][2..1], [1][null..], head([]), last([1, 2]), tail([1, 2])",
            json!([[2, 3], 1, [], null, null, 2, [2]]),
        ),
        (
            "substring('hello', 1, 3), right('hello', 2), split('a,b', ','), reverse('ab'), keys({k: 1})",
            json!(["ell", "lo", ["a", "b"], "ba", ["k"]]),
        ),
        (
            "substr('hello', 1, 3), round(2.56, 1), concat('a', 1), year('2026-01-31'), toBoolean('x'), trim(null)",
            json!(["hel", 2.6, "a1", 2026, null, null]),
        ),
    ] {
        assert_eq!(evaluate(text).unwrap_or_else(|error| panic!("{text}: {error}")), expected, "{text}");
    }
    for text in [
        "9223372036854775807 + 1",
        "1 / 0",
        "1 + true",
        "NOT 1",
        "1e308 * 10",
        "size(1)",
        "trim(1)",
        "range(1, 2, 0)",
        "[x IN 1 | x]",
    ] {
        let result = evaluate(text);
        assert!(matches!(result, Err(GraphError::Evaluation(_))), "{text}: {result:?}");
    }
}

#[test]
fn loops_take_bounded_time_and_memory() {
    for (text, expected) in [
        ("range(0, 9223372036854775807)", "computed for one row"),
        ("[x IN range(1, 1000) | range(1, 1000)]", "computed for one row"),
        ("reduce(l = 1, x IN range(1, 1000) | [l])", "more than 256 levels"),
        ("reduce(s = 'x', x IN range(1, 100) | s + s)", "the result of `+` exceeds"),
        ("reduce(s = 'x', x IN range(1, 20) | s + s) =~ '(x{100})*y'", "more than 100000000 steps"),
    ] {
        let error = evaluate(text).unwrap_err().to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn mistaken_names_and_types_are_reported() {
    let closed = json!({ "title": "g", "x-prefix": "/g/", "x-graph": {
        "vertices": { "person": { "properties": { "name": { "type": "string" } }, "additionalProperties": false } },
        "edges": { "knows": {} },
    } });
    let open = json!({ "title": "g", "x-prefix": "/g/", "x-graph": {} });
    let schemas = [open, closed].map(|schema| Schema::parse(&schema.to_string()).unwrap());
    for (text, expected) in [
        ("(a:person {name: 'Ann'})-[r:knows]->() WHERE r.since > 2000 AND a.id <> 'b'", None),
        ("(a:Person)", Some("has the label `Person`; did you mean person?")),
        ("()-[:KNOWS]->()", Some("has the type `KNOWS`; did you mean knows?")),
        ("(a:person) WHERE a.nmae = 'Ann'", Some("has the property `nmae`; did you mean name?")),
        ("()-[:knows {snice: 1}]->()", Some("has the property `snice`; did you mean since?")),
        ("(a {id: 1})", Some("`id` has the type string, but is compared with a constant of type number")),
        ("(a:person) WHERE a.name IN [1, 2]", Some("put the constant in quotes")),
        ("()-[r]->() WHERE r.tags CONTAINS 'a'", Some("`tags` has the type array")),
    ] {
        let query = Query::parse(&format!("MATCH {text} RETURN 1"), &Properties::new()).unwrap();
        for schema in &schemas {
            let mut evidence = Evidence::new(&query.0.expectations, schema.graph().unwrap());
            evidence.add_vertex(&Vertex::new("a").labeled("person").with("name", "Ann"));
            evidence.add_edge(&Edge::new("a", "knows", "a").with("since", 2020).with("tags", json!(["a"])));
            let found = Vec::from_iter(evidence.warnings().iter().map(ToString::to_string));
            assert_eq!(found.len(), usize::from(expected.is_some()), "{text}: {found:?}");
            assert!(expected.is_none_or(|part| found[0].contains(part)), "{text}: {found:?}");
        }
    }
}

#[test]
fn weights_count_as_repeated_matches() {
    let weighted = [(json!({"k": "a", "n": 1}), 3), (json!({"k": "b"}), 1), (json!({"k": "a", "n": 2.5}), 2)];
    let repeated: Vec<_> =
        weighted.iter().flat_map(|(value, n)| vec![(value.clone(), 1); *n as usize]).collect();
    for (clause, expected) in [
        (
            "x.k, count(*), sum(x.n), avg(x.n), min(x.n)",
            json!([["a", 5, 8.0, 1.6, 1], ["b", 1, 0, null, null]]),
        ),
        ("count(DISTINCT x.k), size(collect(x.n))", json!([[2, 5]])),
        ("x.n ORDER BY x.n DESC SKIP 2 LIMIT 2", json!([[2.5], [1]])),
        ("x.k SKIP 2 LIMIT 3", json!([["a"], ["b"], ["a"]])),
        ("DISTINCT x.k AS k ORDER BY k DESC LIMIT 1", json!([["b"]])),
    ] {
        for matches in [&weighted[..], &repeated] {
            assert_eq!(
                project(&format!("MATCH (x) RETURN {clause}"), matches).unwrap(),
                expected,
                "{clause}"
            );
        }
    }
    assert_eq!(project("MATCH (x) RETURN count(*), max(x.n)", &[]).unwrap(), json!([[0, null]]));
}

#[test]
fn unsupported_syntax_is_refused_by_name() {
    let deep = format!("RETURN {}1{}", "abs(".repeat(100), ")".repeat(100));
    let long = format!("MATCH (){} RETURN 1", "--()".repeat(100));
    let many_clauses = format!("{}RETURN x", "WITH 1 AS x ".repeat(64));
    let many_vertices = format!("MATCH (){} RETURN 1", ", ()".repeat(512));
    let wide = format!("RETURN {}", Vec::from_iter((0..300).map(|n| n.to_string())).join(","));
    for (text, expected) in [
        ("MATCH (a) RETURN a UNION MATCH (b) RETURN b", "UNION is not supported"),
        ("CREATE (a)", "column 1: CREATE is not supported"),
        ("MATCH (a) DETACH DELETE a", "DETACH DELETE is not supported"),
        ("MATCH (a:x:y) RETURN a", "a second label is not supported"),
        ("PROFILE MATCH (a) RETURN a", "PROFILE is not supported"),
        ("MATCH (a) CALL { RETURN 1 } RETURN a", "column 11: CALL is not supported"),
        ("MATCH (a)-->{1,3}(b) RETURN a", "a quantified pattern is not supported"),
        ("MATCH ((a)-->(b)){1,3} RETURN a", "a pattern in parentheses is not supported"),
        ("MATCH p = SHORTEST 1 (a)-->(b) RETURN p", "a path selector"),
        ("MATCH (a:!x) RETURN a", "a label expression is not supported"),
        ("SHOW INDEXES", "SHOW is not supported"),
        ("MATCH (a) RETURN size((a)-->())", "the size of a pattern is not supported"),
        ("MATCH (a) RETURN (a)-->()", "a pattern as a column is not supported"),
        (
            "MATCH (a) WHERE EXISTS { MATCH (a) RETURN 1 } RETURN a",
            "more than MATCH and WHERE is not supported",
        ),
        (
            "MATCH p = ()-->() RETURN any(x IN nodes(p) WHERE (x)-->())",
            "the list variable `x` is not supported",
        ),
        ("RETURN 'a' =~ '('", "invalid regular expression"),
        ("MATCH (a), (b) WITH a RETURN b", "the variable `b` is not defined"),
        ("MATCH (a) WHERE (a)-->(b) RETURN a", "the variable `b` is not defined"),
        ("MATCH (a) RETURN [(a)-->(b) | b], b", "the variable `b` is not defined"),
        ("MATCH (a) WITH a.x RETURN 1", "an expression in WITH needs a name"),
        ("MATCH (a) WITH a.x AS x, count(*) AS n WHERE a.y > 1 RETURN n", "only the columns of WITH"),
        ("WITH 1 AS a MATCH (a) RETURN a", "the variable `a` is already defined"),
        ("MATCH ()-[r]->(), ()-[r]->() RETURN r", "the variable `r` is already defined"),
        ("MATCH (a) RETURN [x IN [1] | count(*)]", "not allowed in a loop over a list"),
        ("MATCH (a) WITH a", "expected MATCH, OPTIONAL MATCH, UNWIND, WITH or RETURN"),
        ("RETURN duration.between(1, 2)", "the function duration.between is not supported"),
        ("RETURN 0x1f", "a hexadecimal or octal number is not supported"),
        ("MATCH (a) RETURN length(a)", "`length` cannot be applied to this variable"),
        ("MATCH (a) RETURN rand()", "the function rand is not supported"),
        (
            "MATCH p = shortestPath((a)-[*]-(b)) WHERE length(p) > 1 RETURN p",
            "a condition on a shortest path",
        ),
        ("MATCH (a RETURN a", "column 10: expected `)`, found `RETURN`"),
        ("MATCH (a) RETURN b", "the variable `b` is not defined"),
        ("MATCH (a)-[a]-() RETURN a", "the variable `a` is already defined"),
        ("MATCH (a) RETURN a.x + count(*)", "not grouped"),
        ("MATCH (a) RETURN DISTINCT a.x ORDER BY a.y", "only returned values"),
        ("MATCH (a) WHERE count(*) > 1 RETURN a", "not allowed in WHERE"),
        ("MATCH (a) RETURN a LIMIT $n", "the parameter $n has no value"),
        (&deep, "more than 64 levels"),
        (&long, "at most 64 hops"),
        (&wide, "at most 256 columns"),
        (&many_clauses, "at most 64 clauses"),
        (&many_vertices, "at most 512 vertices, hops and variables"),
    ] {
        let error = Query::parse(text, &Properties::new()).unwrap_err().to_string();
        assert!(error.contains(expected), "{text}: {error}");
    }
}

#[test]
fn a_short_query_cannot_multiply_a_large_property() {
    let large = [(json!({ "text": "x".repeat(1 << 20) }), 1)];
    let copies = Vec::from_iter((0..20).map(|n| format!("x.text + '{n}'"))).join(", ");
    for clause in [format!("size([{copies}])"), format!("1 ORDER BY {copies}"), copies] {
        let error = project(&format!("MATCH (x) RETURN {clause}"), &large).unwrap_err();
        assert!(error.to_string().contains("computed for one row"), "{clause}: {error}");
    }
}

#[test]
fn the_fuzz_samples_are_valid() {
    let parameters = Properties::from_iter([("name".to_owned(), json!("Alice"))]);
    for sample in fuzzing::samples() {
        Query::parse(str::from_utf8(&sample).unwrap(), &parameters).unwrap();
        fuzzing::query(&sample);
    }
}
