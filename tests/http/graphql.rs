//! The GraphQL endpoint, compared with the graph library.

use nodenomad_graph::{Direction, EdgeSelection, Filter, Graph, Vertex};
use serde_json::{Value, json};

use crate::support::process::commands::succeeds;
use crate::support::{Cluster, Http};

const PEOPLE: usize = 50;

/// Starts a node with the graph `social`, in which `p00` knows all people, likes a robot, and is known by `p01`.
async fn social() -> (Cluster, Http) {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    let properties =
        json!({ "age": { "type": "integer", "x-index": true }, "first name": { "type": "string" } });
    let knows = json!({
        "x-from": "person", "x-to": "person", "x-order-by": "since", "properties": { "since": { "type": "integer" } },
    });
    let graph = json!({ "open": true, "vertices": { "person": { "properties": properties } }, "edges": { "knows": knows } });
    http.put("/v1/schemas/social")
        .json(json!({ "title": "social", "x-prefix": "/g/", "x-graph": graph }))
        .await
        .ok();
    let mut lines = vec![
        json!({ "id": "robot" }),
        json!({ "from": "p00", "type": "likes", "to": "robot" }),
        json!({ "from": "p01", "type": "knows", "to": "p00" }),
    ];
    for n in 0..PEOPLE {
        let id = format!("p{n:02}");
        lines.push(json!({ "id": id, "label": "person", "age": n * 7 % 10, "first name": format!("N{n}") }));
        lines.push(json!({ "from": "p00", "type": "knows", "to": id, "since": n * 13 % 20 }));
    }
    let body: String = lines.iter().map(|line| format!("{line}\n")).collect();
    http.post("/v1/graph/batch?graph=/g/").body(body).await.ok();
    (cluster, http)
}

/// `target` is the name of the schema, and can continue with other parameters.
async fn post(http: &Http, target: &str, query: &str, variables: Value) -> Value {
    let body = json!({ "query": query, "variables": variables, "operationName": null });
    http.post(&format!("/v1/graphql?schema={target}")).json(body).await.ok()
}

async fn data(http: &Http, target: &str, query: &str) -> Value {
    let mut response = post(http, target, query, Value::Null).await;
    assert!(response.get("errors").is_none(), "{query}: {response}");
    response["data"].take()
}

/// Returns one field of all nodes of a list, which it reads in pages. `arguments` must set `first`.
async fn pages(
    http: &Http,
    target: &str,
    parent: Option<&str>,
    list: &str,
    arguments: &str,
    field: &str,
) -> Vec<Value> {
    let page = format!(
        "page: {list}({arguments}, after: $after) {{ nodes {{ {field} }} pageInfo {{ hasNextPage endCursor }} }}"
    );
    let selection = parent.map_or(page.clone(), |parent| format!("parent: {parent} {{ {page} }}"));
    let (query, mut variables, mut all) =
        (format!("query($after: String) {{ {selection} }}"), json!({}), Vec::new());
    loop {
        let response = post(http, target, &query, variables).await;
        let page = &response["data"].get("parent").unwrap_or(&response["data"])["page"];
        let nodes = page["nodes"].as_array().unwrap_or_else(|| panic!("{query}: {response}"));
        assert!(!nodes.is_empty() && all.len() < 100, "{query}: {response}");
        all.extend(nodes.iter().map(|node| node[field].clone()));
        if page["pageInfo"]["hasNextPage"] == false {
            return all;
        }
        variables = json!({ "after": page["pageInfo"]["endCursor"] });
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_graph_is_read_in_pages_at_one_snapshot() {
    let (cluster, http) = social().await;
    let query = r#"{
        person(id: "p01") { first_name knows { totalCount edges { since from node { age knowsIn { totalCount } } } } }
        vertex(id: "p00") { out(type: "likes") { nodes { __typename id properties } edges { node { ... on Person { age } } } } }
        robot: person(id: "robot") { id }
        absent: vertex(id: 7) { id @skip(if: true) }
        empty: vertex(id: "p00") { label @include(if: false) }
        vertices(first: 2) { nodes { id @skip(if: true) } }
    }"#;
    let edge = json!({ "since": null, "from": "p01", "node": { "age": 0, "knowsIn": { "totalCount": 2 } } });
    let robot = json!({ "__typename": "OtherVertex", "id": "robot", "properties": {} });
    let expected = json!({
        "person": { "first_name": "N1", "knows": { "totalCount": 1, "edges": [edge] } },
        "vertex": { "out": { "nodes": [robot], "edges": [{ "node": {} }] } },
        "robot": null,
        "absent": null,
        "empty": {},
        "vertices": { "nodes": [{}, {}] },
    });
    assert_eq!(data(&http, "social", query).await, expected);

    let graph = Graph::open(&cluster.client().await, "/g/").await.unwrap();
    let snapshot = graph.snapshot().await.unwrap();
    let target = &format!("social&at={}", data(&http, "social", "{ at }").await["at"].as_str().unwrap());
    graph.put_vertex(&Vertex::new("p07a").labeled("person").with("age", 9)).await.unwrap();
    http.delete("/v1/graph/vertex?graph=/g/&id=p09").await.ok();

    // An index, a scan, a condition that the shards cannot evaluate, and IDs.
    for condition in ["age > 4", "age + 0 > 4", "id LIKE '%9'", "id IN ('p31', 'p09', 'p10', 'robot')"] {
        let filter = Filter::label("person").and(Filter::parse(condition).unwrap());
        let found = snapshot.find(Some(filter)).await.unwrap().all().await.unwrap();
        let mut ids: Vec<String> = found.into_iter().map(|vertex| vertex.id).collect();
        ids.sort();
        let arguments = format!("first: 2, where: {condition:?}");
        assert_eq!(pages(&http, target, None, "allPerson", &arguments, "id").await, ids, "{condition}");
    }
    let newest = EdgeSelection::new(Direction::Out, &["knows"]).newest(100);
    let recent = EdgeSelection { filter: Some(Filter::parse("since > 9").unwrap()), ..newest.clone() };
    for (list, arguments, selection) in [
        ("knows", "first: 10", newest),
        ("knows", r#"first: 7, where: "since > $n", parameters: {n: 9}"#, recent),
        ("out", "first: 17", EdgeSelection::default()),
        ("in", "first: 1", EdgeSelection::new(Direction::In, &[])),
    ] {
        let found = snapshot.neighbors("p00", &selection).unwrap().all().await.unwrap();
        let ids: Vec<String> = found.into_iter().map(|neighbor| neighbor.id).collect();
        assert_eq!(
            pages(&http, target, Some(r#"person(id: "p00")"#), list, arguments, "id").await,
            ids,
            "{arguments}"
        );
    }
    let latest = pages(&http, "social", None, "vertices", "first: 20", "id").await;
    assert_eq!((latest.len(), &latest[8], &latest[10]), (PEOPLE + 1, &json!("p07a"), &json!("p10")));

    // This is the deepest query, so it needs the most stack.
    let cycle = "knowsIn(first: 1) { nodes {".repeat(9);
    let deepest =
        data(&http, "social", &format!(r#"{{ person(id: "p01") {{ {cycle} id {} }} }}"#, "} }".repeat(9)))
            .await;
    assert_eq!(deepest.pointer(&format!("/person{}/id", "/knowsIn/nodes/0".repeat(9))), Some(&json!("p00")));
}

#[tokio::test(flavor = "multi_thread")]
async fn rows_are_read_in_pages_with_the_callers_permissions() {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    let schema = json!({ "title": "book", "x-prefix": "/b/", "properties": { "n": { "type": "integer", "x-index": true } } });
    http.put("/v1/schemas/book").json(schema).await.ok();
    // The third key is `/b/` and the byte 0xc0, which is not UTF-8.
    for (n, key) in ["key=/b/a", "key=/b/b", "key_b64=L2IvwA", "key=/b/%C3%A9"].into_iter().enumerate() {
        http.put(&format!("/v1/kv?{key}")).json(json!({ "n": n })).await.expect(200);
    }
    for (user, rule) in [("ann", "read:/b/"), ("bob", "write:/b/"), ("eve", "read:/other/")] {
        succeeds(&cluster, &format!("role add {user} {rule}"));
        succeeds(&cluster, &format!("user add {user} --role {user}"));
    }
    let ann = Http::user(&cluster, 0, "ann").await;
    assert_eq!(pages(&ann, "book", None, "rows", "first: 1", "n").await, [0, 1, 2, 3]);
    let arguments = r#"first: 2, where: "n >= $n -- a comment", parameters: {n: 1}"#;
    assert_eq!(
        pages(&ann, "book", None, "rows", arguments, "key").await,
        [json!("/b/b"), json!(null), json!("/b/é")]
    );
    assert_eq!(
        data(&ann, "book", r#"{ row(key: "/b/b") { n value } absent: row(key: "/b/c") { n } }"#).await,
        json!({ "row": { "n": 1, "value": { "n": 1 } }, "absent": null })
    );

    let filtered = |condition: &str| format!(r#"{{ rows(where: "{condition}") {{ nodes {{ n }} }} }}"#);
    let warning =
        json!({ "kind": "unknown_field", "message": "no row has the field N", "hint": "did you mean n?" });
    assert_eq!(
        post(&ann, "book", &filtered("N = 1"), Value::Null).await,
        json!({ "data": { "rows": { "nodes": [] } }, "extensions": { "warnings": [warning] } })
    );
    assert_eq!(post(&ann, "book", &filtered("n = 1"), Value::Null).await.get("extensions"), None);

    let read = |http: &Http| {
        http.post("/v1/graphql?schema=book").json(json!({ "query": "{ rows { nodes { n } } }" }))
    };
    read(&Http::user(&cluster, 0, "bob").await).await.problem(403, "forbidden");
    read(&Http::user(&cluster, 0, "eve").await).await.problem(404, "not_found");
    read(&Http::anonymous(&cluster, 0)).await.problem(401, "unauthenticated");
}

#[tokio::test(flavor = "multi_thread")]
async fn errors_and_limits_return_no_data() {
    let (cluster, http) = social().await;
    let large = json!({ "properties": { "text": "x".repeat(900_000) } });
    http.put("/v1/graph/vertex?graph=/g/&id=large").json(large).await.ok();
    let copies = |count| {
        let aliases: String = (0..count).map(|n| format!("a{n}: properties ")).collect();
        format!(r#"vertex(id: "large") {{ {aliases} }}"#)
    };
    assert!(data(&http, "social", &format!("{{ {} }}", copies(2))).await["vertex"]["a1"].is_object());
    let cursor = data(&http, "social", r#"{ person(id: "p00") { knows { pageInfo { endCursor } } } }"#).await;
    let cursor = &cursor["person"]["knows"]["pageInfo"]["endCursor"];
    let list =
        |arguments: &str| format!(r#"person(id: "p01") {{ knows({arguments}) {{ nodes {{ id }} }} }}"#);
    for (selection, code, reason) in [
        (list("first: 0"), "invalid", "from 1 to 1000"),
        (list("first: 1001"), "invalid", "from 1 to 1000"),
        (list(r#"after: "?""#), "invalid", "endCursor"),
        (list(&format!("after: {cursor}")), "invalid", "does not belong"),
        (list(r#"where: "since >""#), "invalid", "column 8"),
        (list(r#"where: "since > $n""#), "invalid", "$n"),
        (list("parameters: 1"), "invalid", "must be an object"),
        (copies(30), "too_large", "memory"),
        (
            "vertices(first: 1000) { nodes { in(first: 1000) { nodes { id } } } }".to_owned(),
            "too_large",
            "cost",
        ),
    ] {
        let response = post(&http, "social", &format!("{{ at {selection} }}"), Value::Null).await;
        let error = &response["errors"][0];
        assert!(error["message"].as_str().is_some_and(|it| it.contains(reason)), "{reason}: {error}");
        assert_eq!((&error["extensions"]["code"], response.get("data")), (&json!(code), None), "{reason}");
    }

    let request =
        |http: &Http, target: &str, body: Value| http.post(&format!("/v1/graphql?{target}")).json(body);
    let ids = || json!({ "query": "{ vertices { nodes { id } } }" });
    request(&http, "schema=nothing", ids()).await.problem(404, "not_found");
    request(&http, "graph=/g/", ids()).await.problem(400, "invalid");
    request(&http, "schema=social", json!({ "query": "{ at }", "variables": [] }))
        .await
        .problem(400, "invalid");
    succeeds(&cluster, "role add loader write:/g/");
    succeeds(&cluster, "user add bob --role loader");
    request(&Http::user(&cluster, 0, "bob").await, "schema=social", ids()).await.problem(403, "forbidden");
}
