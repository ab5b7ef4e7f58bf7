use serde_json::json;

use super::project::Projection;
use super::{Query, Value, fuzzing};
use crate::budget::{Budget, Meter, ReadCounter};
use crate::element::Properties;
use crate::error::GraphError;

/// Runs the `RETURN` clause on matches in which the first variable has the given values and weights.
fn project(text: &str, matches: &[(serde_json::Value, u64)]) -> Result<serde_json::Value, GraphError> {
    let query = Query::parse(text, &Properties::new())?;
    let meter = Meter::new(Budget::default(), ReadCounter::default(), "");
    let mut projection = Projection::new(&query.0);
    for (value, weight) in matches {
        projection.add(&[Value::from(value)], *weight, &meter)?;
    }
    let rows = projection.finish(&meter)?.into_iter();
    Ok(json!(Vec::from_iter(rows.flat_map(|(row, repeats)| std::iter::repeat_n(row, repeats as usize)))))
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
    ] {
        assert_eq!(
            project(&format!("RETURN {text}"), &[(json!(null), 1)]).unwrap(),
            json!([expected]),
            "{text}"
        );
    }
    for text in ["9223372036854775807 + 1", "1 / 0", "1 + true", "NOT 1", "1e308 * 10", "size(1)"] {
        let result = project(&format!("RETURN {text}"), &[(json!(null), 1)]);
        assert!(matches!(result, Err(GraphError::Evaluation(_))), "{text}: {result:?}");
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
    let wide = format!("RETURN {}", Vec::from_iter((0..300).map(|n| n.to_string())).join(","));
    for (text, expected) in [
        ("MATCH (a) OPTIONAL MATCH (a)--(b) RETURN b", "column 11: OPTIONAL MATCH is not supported"),
        ("MATCH (a) WITH a RETURN a", "column 11: WITH is not supported"),
        ("MATCH (a), (b) RETURN a", "column 10: a second chain is not supported"),
        ("MATCH (a) RETURN a UNION MATCH (b) RETURN b", "UNION is not supported"),
        ("CREATE (a)", "column 1: CREATE is not supported"),
        ("MATCH (a) DETACH DELETE a", "DETACH DELETE is not supported"),
        ("MATCH (a:x:y) RETURN a", "a second label is not supported"),
        ("MATCH (a) RETURN [x IN a.list | x]", "a list comprehension is not supported"),
        ("RETURN [1, 2][0..1]", "a list slice is not supported"),
        ("RETURN duration.between(1, 2)", "the function duration.between is not supported"),
        ("RETURN 0x1f", "a hexadecimal or octal number is not supported"),
        ("MATCH (a) RETURN length(a)", "`length` cannot be applied to this variable"),
        ("MATCH (a) RETURN rand()", "the function rand is not supported"),
        ("MATCH (a) WHERE (a)-[*]-() RETURN a", "this pattern is not supported"),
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
