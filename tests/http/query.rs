//! SQL queries through REST.

use serde_json::{Value, json};

use crate::support::{Cluster, Http};

#[tokio::test(flavor = "multi_thread")]
async fn a_query_returns_one_object_or_a_stream_of_lines() {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    for (key, value) in
        [("a", r#"{"id": 9007199254740993, "age": 30}"#), ("b", r#"{"age": 20}"#), ("c", "text")]
    {
        http.put(&format!("/v1/kv?key=/u/{key}")).body(value).await.expect(200);
    }
    let query = |body: Value| http.post("/v1/query").json(body);
    let older = json!({ "query": "SELECT key, id FROM '/u/' WHERE age > $age", "parameters": { "age": 25 } });
    let result = query(older.clone()).await.ok();
    assert_eq!(
        (&result["columns"], &result["rows"]),
        (&json!(["key", "id"]), &json!([["/u/a", 9007199254740993u64]]))
    );
    assert_eq!((&result["read_rows"], &result["not_json"]), (&json!(3), &json!(1)));

    http.put("/v1/kv?key=/u/d").body(r#"{"age": 40}"#).await.expect(200);
    let earlier = json!({ "query": "SELECT count(*) FROM '/u/'", "at": result["at"] });
    assert_eq!(query(earlier).await.ok()["rows"], json!([[3]]));

    let streamed = query(older).header("accept", "application/x-ndjson").await.expect(200);
    let lines: Vec<Value> = streamed.text().lines().map(|line| serde_json::from_str(line).unwrap()).collect();
    assert_eq!(
        lines[..3],
        [json!({ "columns": ["key", "id"] }), result["rows"][0].clone(), json!(["/u/d", null])]
    );
    assert_eq!((lines.len(), &lines[3]["end"], &lines[3]["rows"]), (4, &json!(true), &json!(2)));

    let problem = query(json!({ "query": "SELECT key\nFORM '/u/'" })).await.problem(400, "invalid");
    assert_eq!((&problem["line"], &problem["column"]), (&json!(2), &json!(1)));
    query(json!({ "query": "SELECT * FROM '/u/'", "max_rows_read": 3 })).await.problem(413, "too_large");
}
