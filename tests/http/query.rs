//! SQL queries and materialized views through REST, and the warnings of queries in gRPC.

use nodenomad_api::proto;
use serde_json::{Value, json};

use crate::support::process::commands::{run_with_input, succeeds};
use crate::support::{Cluster, Http, eventually};

/// Returns the messages of a query over gRPC, or the code of its error.
async fn grpc_query(http: &Http, text: &str, strict: bool) -> Result<Vec<proto::QueryResponse>, String> {
    let request = proto::QueryRequest { query: text.to_owned(), strict, ..Default::default() };
    let messages = match http.call_streaming::<proto::QueryResponse>("Kv/Query", &request).await {
        Ok(messages) => messages.collect().await,
        Err(status) => Err(status),
    };
    messages.map_err(|status| status.error.code.clone())
}

#[tokio::test(flavor = "multi_thread")]
async fn every_interface_keeps_the_digits_of_numbers() {
    const ROW: &str = "[123456789012345678901,99999999999999.99]";
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    for n in 0..3 {
        let value = format!(r#"{{"id": 12345678901234567890{n}, "balance": 99999999999999.99}}"#);
        http.put(&format!("/v1/kv?key=/u/{n}")).body(value).await.expect(200);
    }
    let text = "SELECT id, balance FROM '/u/' WHERE id = $i";
    let parameters = r#"{"i": 123456789012345678901}"#;
    let body = format!(r#"{{"query": "{text}", "parameters": {parameters}}}"#);
    let rest = http.post("/v1/query").header("content-type", "application/json").body(body).await.expect(200);
    assert!(rest.text().contains(&format!("[{ROW}]")), "{}", rest.text());
    let sorted =
        grpc_query(&http, "SELECT id, balance FROM '/u/' ORDER BY balance, id LIMIT 1 OFFSET 1", true);
    assert_eq!(
        Vec::from_iter(sorted.await.unwrap().into_iter().flat_map(|message| message.rows_json)),
        [ROW]
    );
    let printed = cluster.nomad(&["query", text, "-p", "i:=123456789012345678901", "-o", "raw"]);
    assert_eq!(printed, "123456789012345678901\t99999999999999.99\n");

    let schema = json!({"title": "u", "x-prefix": "/u/", "properties": {"id": {"type": "integer"}}});
    http.put("/v1/schemas/u").json(schema).await.ok();
    let graphql = |query: &str| http.post("/v1/graphql?schema=u").json(json!({ "query": query }));
    let row = graphql(r#"{ row(key: "/u/1") { id } }"#).await.ok();
    assert_eq!(row["data"]["row"]["id"], "123456789012345678901", "{row}");
    let rounded = r#"{ rows(where: "id = $i", parameters: {i: 123456789012345678901}) { nodes { id } } }"#;
    assert!(graphql(rounded).await.ok()["errors"].to_string().contains("too large"));

    succeeds(&cluster, "graph create -g /g/");
    let long = json!({"n": 12345678901234567891u64});
    http.put("/v1/graph/vertex?graph=/g/&id=a")
        .json(json!({ "properties": long }))
        .await
        .problem(400, "invalid");
    let cypher = json!({"query": "RETURN $n AS n", "parameters": long});
    http.post("/v1/graph/query?graph=/g/").json(cypher).await.problem(400, "invalid");
}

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

    let misspelled = "SELECT key FROM '/u/' WHERE Age > 25";
    let warning = json!({ "kind": "unknown_field", "message": "no row has the field Age", "hint": "did you mean age?" });
    assert_eq!(query(json!({ "query": misspelled })).await.ok()["warnings"], json!([warning]));
    query(json!({ "query": misspelled, "strict": true })).await.problem(400, "invalid");
    for (line, code) in [("query - -o json", 0), ("query - -o json --strict", 2)] {
        let output = run_with_input(&cluster, line, misspelled.as_bytes());
        assert_eq!((output.code, &output.json()["warnings"]), (code, &json!([warning])), "{output:?}");
        assert!(
            output.err.contains("warning: no row has the field Age\ntry: did you mean age?"),
            "{output:?}"
        );
    }

    let messages = grpc_query(&http, misspelled, false).await.unwrap();
    let (last, earlier) = messages.split_last().unwrap();
    let found: Vec<_> = last
        .warnings
        .iter()
        .map(|it| json!({ "kind": it.kind, "message": it.message, "hint": it.hint }))
        .collect();
    assert_eq!(found, [warning]);
    assert!(earlier.iter().all(|message| message.warnings.is_empty()), "{messages:?}");
    assert_eq!(grpc_query(&http, misspelled, true).await, Err("invalid".to_owned()));
    let correct = grpc_query(&http, "SELECT age FROM '/u/'", true).await.unwrap();
    assert_eq!(correct.iter().map(|message| message.rows_json.len()).sum::<usize>(), 4);

    let problem = query(json!({ "query": "SELECT key\nFORM '/u/'" })).await.problem(400, "invalid");
    assert_eq!((&problem["line"], &problem["column"]), (&json!(2), &json!(1)));
    query(json!({ "query": "SELECT * FROM '/u/'", "max_rows_read": 3 })).await.problem(413, "too_large");
}

#[tokio::test(flavor = "multi_thread")]
async fn queries_and_views_stay_within_the_permissions_of_their_user() {
    let cluster = Cluster::single();
    let admin = Http::admin(&cluster, 0).await;
    admin.put("/v1/kv?key=/u/a").body(r#"{"city": "Oslo"}"#).await.expect(200);
    for (user, rules) in [("ann", "read:/v/"), ("bob", "read:/w/ write:/w/")] {
        succeeds(&cluster, &format!("role add {user} {rules}"));
        succeeds(&cluster, &format!("user add {user} --role {user}"));
    }
    let (ann, bob) = (Http::user(&cluster, 0, "ann").await, Http::user(&cluster, 0, "bob").await);
    let text = "SELECT city, count(*) AS n FROM '/u/' GROUP BY city";
    let into = |target: &str| json!({ "query": text, "target": target });

    bob.put("/v1/views/cities").json(into("/w/")).await.problem(403, "forbidden");
    admin.put("/v1/views/cities").json(into("/u/")).await.problem(409, "refused");
    let unsupported = json!({ "query": "SELECT max(age) FROM '/u/'", "target": "/v/" });
    assert_eq!(admin.put("/v1/views/cities").json(unsupported).await.problem(409, "refused")["column"], 8);
    for _ in 0..2 {
        assert_eq!(admin.put("/v1/views/cities").json(into("/v/")).await.ok()["source"], "/u/");
    }
    admin.put("/v1/views/cities").json(into("/x/")).await.problem(409, "conflict");
    eventually("the view is built", async || ann.get("/v1/views/cities").await.ok()["state"] == "ready")
        .await;
    assert_eq!(ann.get("/v1/views").await.ok()["views"][0]["rows"], 1);

    let (of_view, of_source) = (json!({ "query": "SELECT city, n FROM '/v/'" }), json!({ "query": text }));
    assert_eq!(ann.post("/v1/query").json(of_view.clone()).await.ok()["rows"], json!([["Oslo", 1]]));
    ann.post("/v1/query").json(of_source).await.problem(403, "forbidden");
    ann.delete("/v1/views/cities").await.problem(403, "forbidden");
    let streamed = bob.post("/v1/query").json(of_view.clone()).header("accept", "application/x-ndjson");
    streamed.await.problem(403, "forbidden");
    assert_eq!(bob.get("/v1/views").await.ok(), json!({ "views": [] }));
    bob.get("/v1/views/cities").await.problem(404, "not_found");

    admin.delete("/v1/views/cities").await.expect(204);
    admin.get("/v1/views/cities").await.problem(404, "not_found");
    assert_eq!(ann.post("/v1/query").json(of_view).await.ok()["rows"], json!([]));
}

#[tokio::test(flavor = "multi_thread")]
async fn deep_and_huge_queries_fail_without_harming_the_node() {
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    http.put("/v1/kv?key=/u/deep").body("[".repeat(100_000)).await.expect(200);
    let select =
        |expr: String| http.post("/v1/query").json(json!({ "query": format!("SELECT {expr} FROM '/u/'") }));
    let grow = |text: String| format!("replace({text}, 'a', '{}')", "a".repeat(1000));
    for (expr, cause) in [
        ("n OR n XOR n AND NOT n LIKE n || n + n * n ^ -CASE WHEN ".repeat(1000), "more than 64 levels"),
        ("1 + ".repeat(100_000), "the maximum is 65536"),
        (grow(grow(grow("'a'".to_owned()))), "too large to evaluate"),
    ] {
        let problem = select(expr).await.problem(400, "invalid");
        assert!(problem.to_string().contains(cause), "{problem}");
    }
    assert_eq!(select("typeof(value)".to_owned()).await.ok()["rows"], json!([["text"]]));
}
