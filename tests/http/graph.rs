//! The graph endpoints, and the graph commands on the same data.

use nodenomad_api::proto::{self, graph_write_request::Change};
use serde_json::json;

use crate::support::process::commands::{fails, run_with_input, succeeds};
use crate::support::{Cluster, Http};

const PEOPLE: &str = r#"{"from":"a","type":"knows","to":"b","since":2020}
{"id":"a","label":"person","name":"=Alice"}
{"id":"b","label":"person","age":30}
{"id":"c"}
"#;

#[tokio::test(flavor = "multi_thread")]
async fn a_graph_is_written_and_read_with_the_callers_permissions() {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    let path = |endpoint: &str, more: &str| format!("/v1/graph{endpoint}?graph=/g/{more}");
    let edge = path("/edge", "&from=b&type=knows&to=c");
    http.get(&edge).await.problem(404, "not_found");
    for _ in 0..2 {
        http.put(&path("", "")).json(json!({ "order": { "knows": "since" } })).await.ok();
    }
    let invalid = format!("{PEOPLE}{{}}");
    assert_eq!(http.post(&path("/batch", "")).body(invalid).await.problem(400, "invalid")["line"], 5);
    assert_eq!(http.post(&path("/batch", "")).body(PEOPLE).await.ok(), json!({ "vertices": 3, "edges": 1 }));
    http.put(&edge).json(json!({ "properties": { "since": 0.1 }, "ttl_ms": 3_600_000 })).await.ok();
    assert!(http.get(&edge).await.ok()["expires_at_ms"].is_u64());
    http.put(&path("/edge", "&from=b&type=knows&to=nobody")).await.problem(404, "not_found");
    http.put(&path("/vertex", "&id=c")).json(json!({ "label": "robot" })).await.ok();

    succeeds(&cluster, "role add viewer read:/g/");
    succeeds(&cluster, "user add ann --role viewer");
    succeeds(&cluster, "role add other read:/other/");
    succeeds(&cluster, "user add eve --role other");
    let (ann, eve) = (Http::user(&cluster, 0, "ann").await, Http::user(&cluster, 0, "eve").await);
    let query = json!({ "query": "MATCH (a {name: $name})-[*]->(b) RETURN b.id ORDER BY b.id", "parameters": { "name": "=Alice" } });
    assert_eq!(ann.post(&path("/query", "")).json(query.clone()).await.ok()["rows"], json!([["b"], ["c"]]));
    eve.post(&path("/query", "")).json(query).await.problem(403, "forbidden");
    ann.put(&path("/vertex", "&id=d")).await.problem(403, "forbidden");
    ann.delete(&edge).await.problem(403, "forbidden");
    ann.put("/v1/graph?graph=/g2/").await.problem(403, "forbidden");
    let mut mistaken = json!({ "query": "MATCH (a {id: 1}) RETURN a" });
    let warned = ann.post(&path("/query", "")).json(mistaken.clone()).await.ok();
    assert_eq!((&warned["rows"], &warned["warnings"][0]["kind"]), (&json!([]), &json!("type_mismatch")));
    mistaken["strict"] = json!(true);
    ann.post(&path("/query", "")).json(mistaken).await.problem(400, "invalid");
    let misspelled = "graph query -g /g/ - -o json";
    let warned = run_with_input(&cluster, misspelled, b"MATCH (a:Person) RETURN a");
    assert!(warned.code == 0 && warned.err.contains("did you mean person?"), "{}", warned.err);
    assert_eq!(warned.json()["warnings"][0]["kind"], "unknown_field");
    assert_eq!(
        run_with_input(&cluster, &format!("{misspelled} --strict"), b"MATCH (a:Person) RETURN a").code,
        2
    );
    let unsupported = json!({ "query": "MATCH (a) SET a.x = 1" });
    assert_eq!(ann.post(&path("/query", "")).json(unsupported).await.problem(400, "invalid")["column"], 11);
    let robots = json!({ "id": "a", "depth": 3, "where": "label = 'robot'" });
    let reached = ann.post(&path("/neighbors", "")).json(robots).await.ok()["neighbors"].take();
    assert_eq!(
        (&reached[0]["depth"], &reached[0]["vertex"]["id"], &reached[1]),
        (&json!(2), &json!("c"), &json!(null))
    );
    let found =
        ann.post(&path("/path", "")).json(json!({ "from": "c", "to": "a", "direction": "in" })).await.ok();
    assert_eq!(found["vertices"][1], json!({ "id": "b", "label": "person", "properties": { "age": 30 } }));

    let drawing = succeeds(&cluster, "graph traverse -g /g/ a --draw");
    assert_eq!(drawing.text(), "a\n└─ knows ─▶ b\n   └─ knows ─▶ c\n");
    let exported = succeeds(&cluster, "graph export -g /g/").out;
    for format in ["csv", "graphml"] {
        let file = succeeds(&cluster, &format!("graph export -g /g/ --format {format}")).out;
        succeeds(&cluster, &format!("graph create -g /{format}/"));
        let imported = run_with_input(&cluster, &format!("graph import -g /{format}/ -"), &file);
        assert_eq!(imported.code, 0, "{}", imported.err);
        assert_eq!(succeeds(&cluster, &format!("graph export -g /{format}/")).out, exported, "{format}");
    }
    let dangling = run_with_input(&cluster, "graph import -g /g/ -", b"from,type,to\na,t,b\na,t,nobody\n");
    assert!(dangling.code == 1 && dangling.err.contains("line 3"), "{}", dangling.err);

    assert_eq!(
        http.delete(&path("/vertex", "&id=b")).await.ok(),
        json!({ "deleted": true, "pending": false })
    );
    assert_eq!(http.delete(&edge).await.ok()["deleted"], false);
    fails(&cluster, "graph path -g /g/ a c", 1);
    assert_eq!(succeeds(&cluster, "graph check -g /g/ -o json").json()["edges"], 0);
    succeeds(&cluster, "graph drop -g /g/ --yes");
    fails(&cluster, "graph stats -g /g/", 1);
}

async fn write(http: &Http, change: Change) -> Result<bool, String> {
    let request = proto::GraphWriteRequest { graph: "/g/".to_owned(), change: Some(change) };
    let response = http.call::<proto::GraphWriteResponse>("Kv/GraphWrite", &request).await;
    response.map(|response| response.deleted).map_err(|status| status.error.code.clone())
}

async fn query(http: &Http, text: &str, max_rows_read: u64) -> Result<Vec<String>, String> {
    let request = proto::QueryRequest {
        graph: "/g/".to_owned(),
        query: text.to_owned(),
        max_rows_read,
        ..Default::default()
    };
    let messages = http.call_streaming::<proto::QueryResponse>("Kv/Query", &request).await.unwrap();
    let messages = messages.collect().await.map_err(|status| status.error.code.clone())?;
    Ok(messages.into_iter().flat_map(|message| message.rows_json).collect())
}

#[tokio::test(flavor = "multi_thread")]
async fn a_graph_is_written_and_queried_over_grpc() {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    http.put("/v1/graph?graph=/g/").await.ok();
    let vertex = |id: &str| {
        let properties_json = json!({ "text": id.repeat(200_000) }).to_string();
        Change::PutVertex(proto::GraphVertex { id: id.to_owned(), label: String::new(), properties_json })
    };
    let id = |target: &str| proto::GraphEdgeId {
        source: "a".to_owned(),
        edge_type: "knows".to_owned(),
        target: target.to_owned(),
        rank: 0,
    };
    let edge =
        |target: &str| Change::PutEdge(proto::GraphEdge { id: Some(id(target)), ..Default::default() });
    for change in [vertex("a"), vertex("b"), vertex("c"), edge("b"), edge("c")] {
        assert_eq!(write(&http, change).await, Ok(false));
    }
    assert_eq!(write(&http, edge("nobody")).await.unwrap_err(), "not_found");
    let known = "MATCH ({id: 'a'})-->(b) RETURN b.id ORDER BY b.id";
    assert_eq!(query(&http, known, 0).await.unwrap(), [r#"["b"]"#, r#"["c"]"#]);
    assert_eq!(query(&http, known, 1).await.unwrap_err(), "too_large");
    assert_eq!(query(&http, &format!("EXPLAIN {known}"), 1).await.unwrap()[0], r#"["find () by ID"]"#);
    let mistaken = "MATCH (a {id: 1}) RETURN a".to_owned();
    let mut request = proto::QueryRequest { graph: "/g/".to_owned(), query: mistaken, ..Default::default() };
    let messages = http.call_streaming::<proto::QueryResponse>("Kv/Query", &request).await.unwrap();
    assert_eq!(messages.collect().await.unwrap()[0].warnings[0].kind, "type_mismatch");
    request.strict = true;
    let messages = http.call_streaming::<proto::QueryResponse>("Kv/Query", &request).await.unwrap();
    assert_eq!(messages.collect().await.unwrap_err().error.code, "invalid");
    assert_eq!(
        query(&http, "MATCH (v) RETURN v", 0).await.unwrap().len(),
        3,
        "the result takes two messages"
    );

    succeeds(&cluster, "role add viewer read:/g/");
    succeeds(&cluster, "user add ann --role viewer");
    let ann = Http::user(&cluster, 0, "ann").await;
    assert_eq!(write(&ann, Change::DeleteVertex("b".to_owned())).await.unwrap_err(), "forbidden");
    assert_eq!(write(&http, Change::DeleteVertex("b".to_owned())).await, Ok(true));
    assert_eq!(write(&http, Change::DeleteEdge(id("b"))).await, Ok(false));
    assert_eq!(write(&http, Change::DeleteEdge(id("c"))).await, Ok(true));
    assert_eq!(query(&ann, known, 0).await, Ok(Vec::new()));
}
