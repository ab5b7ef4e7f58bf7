use async_graphql::Value;
use serde_json::{Value as Json, json};

use crate::execute::respond;
use crate::fields::coerce;
use crate::governor::Governor;
use crate::names::{Namespace, pascal_case};
use crate::{DEPTH_MAX, ExecuteError, Request, SELECTIONS_MAX, TEXT_MAX_BYTES};
use nodenomad_schema::Schema;

fn graph(definition: Json) -> Schema {
    Schema::parse(&json!({ "title": "g", "x-prefix": "/g/", "x-graph": definition }).to_string()).unwrap()
}

fn social() -> Schema {
    let age = json!({ "type": "integer", "minimum": 0, "maximum": 200 });
    graph(json!({
        "vertices": {
            "person": { "properties": { "age": age, "visits": { "type": ["integer", "null"] }, "tags": { "type": "array" } } },
            "city": {},
        },
        "edges": { "lives_in": { "x-from": "person", "x-to": "city" }, "likes": {} },
    }))
}

/// Runs a request that reads no data.
async fn run(schema: &Schema, request: Request<'_>) -> Json {
    let text = respond(schema, request, &Governor::new(), None, |_| async { Ok::<(), ()>(()) }).await;
    serde_json::from_str(&text.unwrap()).unwrap()
}

async fn query(schema: &Schema, query: &str) -> Json {
    run(schema, Request { query, ..Request::default() }).await
}

/// Lists the fields of a type, each with the name of its type.
async fn fields(schema: &Schema, name: &str) -> String {
    let text =
        format!(r#"{{ __type(name: "{name}") {{ fields {{ name type {{ name ofType {{ name }} }} }} }} }}"#);
    let response = query(schema, &text).await;
    let describe = |field: &Json| {
        let named = field["type"]["name"].as_str().or(field["type"]["ofType"]["name"].as_str());
        format!("{}:{}", field["name"].as_str().unwrap(), named.unwrap_or("list"))
    };
    let fields =
        response["data"]["__type"]["fields"].as_array().unwrap_or_else(|| panic!("{name}: {response}"));
    fields.iter().map(describe).collect::<Vec<_>>().join(" ")
}

#[track_caller]
fn assert_refused(response: &Json, code: &str, reason: &str) {
    let error = &response["errors"][0];
    let has_reason = error["message"].as_str().is_some_and(|message| message.contains(reason));
    assert!(
        has_reason && error["extensions"]["code"] == code && response.get("data").is_none(),
        "{reason}: {response}"
    );
}

#[tokio::test]
async fn labels_and_edge_types_become_types_and_fields() {
    let (schema, all) = (social(), "id:ID label:String properties:JSON out:EdgePage in:EdgePage");
    assert_eq!(
        fields(&schema, "Query").await,
        "at:String vertex:Vertex vertices:VertexPage city:City allCity:CityPage person:Person allPerson:PersonPage"
    );
    assert_eq!(
        fields(&schema, "Person").await,
        format!(
            "{all} age:Int tags:JSON visits:Long likes:LikesPage lives_in:LivesInPage likesIn:LikesInPage"
        )
    );
    assert_eq!(
        fields(&schema, "City").await,
        format!("{all} likes:LikesPage likesIn:LikesInPage lives_inIn:LivesInInPage")
    );
    assert!(fields(&schema, "LivesInEdge").await.starts_with("node:City "));
    assert!(fields(&schema, "LikesEdge").await.starts_with("node:Vertex "));
}

#[tokio::test]
async fn references_and_optional_fields_keep_their_types() {
    let optional = |schema: Json| json!({ "anyOf": [schema, { "type": "null" }] });
    let rows = json!({
        "title": "user",
        "x-prefix": "/u/",
        "$defs": { "role": { "type": "string", "enum": ["admin"] } },
        "properties": {
            "age": optional(json!({ "type": "integer", "exclusiveMinimum": 0, "maximum": 200 })),
            "boss": optional(json!({ "$ref": "#" })),
            "role": optional(json!({ "$ref": "#/$defs/role" })),
        },
    });
    let row = fields(&Schema::parse(&rows.to_string()).unwrap(), "User").await;
    assert!(row.ends_with(" age:Int boss:JSON role:String"), "{row}");
}

#[test]
fn valid_names_are_kept_and_others_are_made_distinct() {
    let wanted = ["first name", "first_name", "first-name", "id", "2fa", "__x", "é", "", "-"];
    assert_eq!(
        Namespace::reserving(&["id"]).claim_all(wanted),
        ["first_name_2", "first_name", "first_name_3", "id_2", "_2fa", "_x", "u00e9", "_", "_2"]
    );
    assert_eq!(["order-line", "HTTP log", "_"].map(pascal_case), ["OrderLine", "HTTPLog", ""]);
}

#[tokio::test]
async fn any_names_yield_a_valid_api() {
    let long = "x".repeat(200);
    let names = [
        "query",
        "Query",
        "vertex",
        "VertexPage",
        "ID",
        "string",
        "__schema",
        "_",
        "-",
        "1",
        "名前",
        "a b",
        "a_b",
        "a",
        "aIn",
        "A",
        "aPage",
        "allA",
        "at",
        "nodes",
        "edges",
        "node",
        "in",
        "out",
        "type",
        "key",
        "value",
        "a\"b",
        &long,
    ];
    let each =
        |value: Json| Json::Object(names.iter().map(|name| ((*name).to_owned(), value.clone())).collect());
    let shape = json!({ "properties": each(json!({})) });
    let mut types = each(json!({}));
    types["A"] = shape.clone();
    let schema = graph(json!({ "vertices": types, "edges": types }));
    let vertex = fields(&schema, "A").await;
    assert_eq!(vertex.split(' ').count(), 5 + 3 * names.len(), "{vertex}");
    assert!(vertex.contains(" a_b:JSON ") && !vertex.contains(" nodes:"), "{vertex}");
    let roots = fields(&schema, "Query").await;
    assert_eq!(roots.split(' ').count(), 3 + 2 * names.len(), "{roots}");

    let rows = json!({ "title": "query", "x-prefix": "/q/", "properties": shape["properties"] });
    let row = fields(&Schema::parse(&rows.to_string()).unwrap(), "Query_2").await;
    assert!(row.starts_with("key:String ") && row.contains(" key_2:JSON "), "{row}");
}

#[tokio::test]
async fn wrong_queries_are_refused_by_name() {
    let schema = social();
    for (text, reason) in [
        ("mutation { put }", "mutations are not supported"),
        ("subscription { at }", "subscriptions are not supported"),
        ("query a { at } query b { at }", "operationName"),
        ("query($id: ID!) { vertex(id: $id) { id } }", "$id needs a value"),
        ("query($id: [Nothing] = [1]) { at }", "no argument takes a list"),
        ("query($id: Nothing = 1) { vertex(id: $id) { id } }", "Nothing"),
        ("{ at } fragment f on Query { ...f }", "f is not used"),
        ("{ ...f }", "\"f\""),
        ("{ unknown }", "unknown"),
        ("{ vertices(first: \"1\") { nodes { id } } }", "first"),
        ("{ vertex(id: \"a) { id } }", "closing quote"),
        ("{ at", "expected"),
    ] {
        assert_refused(&query(&schema, text).await, "invalid", reason);
    }
    let response = query(&schema, "{\n  unknown }").await;
    assert_eq!(response["errors"][0]["locations"], json!([{ "line": 2, "column": 3 }]));
}

#[tokio::test]
async fn fields_with_one_path_must_be_the_same() {
    let schema = social();
    for text in [
        r#"{ vertex(id: "a") { id } ...f } fragment f on Query { vertex(id: "b") { label } }"#,
        r#"{ vertex(id: "a") { id } ... on Query { vertex(id: "b") { label } } }"#,
        r#"{ vertex(id: "a") { x: id } vertex(id: "a") { x: label } }"#,
        r#"{ vertex(id: "a") { ... on Vertex { x: id } ... on Person { x: age } } }"#,
        "{ vertices { nodes { out(first: 1) { totalCount } } } vertices { nodes { out { totalCount } } } }",
    ] {
        assert_refused(&query(&schema, text).await, "invalid", "conflict");
    }
    for selection in [
        "id ... on Person { id }",
        r#"out(first: 1, type: "t") { totalCount } ... on City { out(type: "t", first: 1) { nodes { id } } }"#,
        "... on Person { out(first: 1) { x: totalCount } } ... on City { out(first: 2) { x: totalCount } }",
        "... on Person { out { nodes { x: label } } } ... on City { out { nodes { x: id } } }",
    ] {
        let text = format!(r#"{{ vertex(id: "a") @skip(if: true) {{ {selection} }} }}"#);
        assert_eq!(query(&schema, &text).await, json!({ "data": {} }), "{text}");
    }
}

#[tokio::test]
async fn an_object_without_selected_fields_is_not_null() {
    let text = r#"{
        __schema { queryType { name @skip(if: true) } mutationType { name @skip(if: true) } }
        found: __type(name: "Person") { ...f }
        absent: __type(name: "Nothing") { ...f }
    } fragment f on __Type { name @include(if: false) }"#;
    let expected =
        json!({ "__schema": { "queryType": {}, "mutationType": null }, "found": {}, "absent": null });
    assert_eq!(query(&social(), text).await["data"], expected);
}

#[tokio::test]
async fn oversized_queries_are_refused() {
    let schema = social();
    let nested = |depth: usize| {
        format!(
            r#"{{ __type(name: "Query") {{ {} name {} }} }}"#,
            "ofType {".repeat(depth - 2),
            "}".repeat(depth - 2)
        )
    };
    let aliases =
        |count| format!("{{ {} }}", (0..count).map(|n| format!("a{n}: __typename ")).collect::<String>());
    let brackets = format!(r#"{{ __type(name: "\"{0}") {{ name }} }} # {0}"#, "[".repeat(100));
    for text in [nested(DEPTH_MAX), aliases(SELECTIONS_MAX), brackets] {
        assert!(query(&schema, &text).await["data"].is_object(), "{text}");
    }
    let doubling: String =
        (0..40).map(|n| format!("fragment f{n} on Query {{ ...f{0} ...f{0} }}", n + 1)).collect();
    let list = |depth| format!("{{ __type(name: {}{}) {{ name }} }}", "[".repeat(depth), "]".repeat(depth));
    assert_refused(&query(&schema, &list(46)).await, "invalid", "name");
    for (text, reason) in [
        (nested(DEPTH_MAX + 1), "depth"),
        (aliases(SELECTIONS_MAX + 1), "aliases"),
        (format!("{{ ...f0 }} {doubling} fragment f40 on Query {{ at }}"), "fragments expanded"),
        ("{ ...f } fragment f on Query { ...f }".to_owned(), "contains itself"),
        (list(30_000), "brackets"),
        (format!("{{ at }}{}", " ".repeat(TEXT_MAX_BYTES)), "65536 bytes"),
        (
            "{ vertices(first: 1000) { nodes { out(first: 100) { nodes { id } } } } }".to_owned(),
            "cost of 102002",
        ),
    ] {
        assert_refused(&query(&schema, &text).await, "too_large", reason);
    }

    let repeated =
        format!("query($v: JSON) {{ vertices(parameters: [{}]) {{ nodes {{ id }} }} }}", "$v ".repeat(100));
    let variables = json!({ "v": "x".repeat(60_000) }).to_string();
    let request = Request { query: &repeated, variables: Some(&variables), ..Request::default() };
    assert_refused(&run(&schema, request).await, "too_large", "arguments");
}

#[tokio::test]
async fn memory_is_limited_and_reserved() {
    let many = |count| Json::Object((0..count).map(|n| (format!("n{n}"), json!({}))).collect());
    let wide = graph(json!({ "vertices": many(100), "edges": many(100) }));
    assert_refused(&query(&wide, "{ __typename }").await, "too_large", "x-from");

    // The cost does not cover the lists of introspection.
    let alias = "a".repeat(30_000);
    let text = format!("{{ __schema {{ types {{ fields {{ args {{ {alias}: name }} }} }} }} }}");
    let schema = graph(json!({ "vertices": many(15), "edges": many(15) }));
    assert_refused(&query(&schema, &text).await, "too_large", "memory");

    let request = Request { query: "{ __typename }", ..Request::default() };
    let outcome = respond(&schema, request, &Governor::new(), None, |_| async { Err("full") }).await;
    assert!(matches!(outcome, Err(ExecuteError::Memory("full"))));
}

#[tokio::test]
async fn the_named_operation_runs_with_its_defaults_and_keeps_its_order() {
    let query = "query a { at } query b($no: Boolean = true) { z: __schema { types { name } } at @skip(if: $no) __typename }";
    let request = Request { query, operation: Some("b"), ..Request::default() };
    let text =
        respond(&social(), request, &Governor::new(), None, |_| async { Ok::<(), ()>(()) }).await.unwrap();
    assert!(text.starts_with(r#"{"data":{"z":"#) && text.ends_with(r#"]},"__typename":"Query"}}"#), "{text}");
}

#[test]
fn a_value_is_never_changed_to_fit_its_type() {
    assert_eq!(coerce(&json!(5.0), "Int"), Some(Value::from(5)));
    assert_eq!(coerce(&json!(i64::MAX), "Long"), Some(Value::from(i64::MAX)));
    for (value, scalar) in [(json!(1_u64 << 31), "Int"), (json!(0.5), "Long"), (json!(1), "String")] {
        assert_eq!(coerce(&value, scalar), None, "{value}");
    }
}
