//! Schemas through the command line, REST and gRPC, and for users with few permissions.

use nodenomad_api::proto;
use serde_json::{Value, json};

use crate::support::process::commands::{fails, run, succeeds};
use crate::support::{Cluster, Http};

const PERSON: &str = r#"{
  "title": "person", "x-prefix": "/p/",
  "properties": {"mail": {"type": "string", "x-unique": true}, "age": {"type": "integer"}}
}"#;

fn reason(error: &Value) -> Value {
    json!([error["reason"], error["schema"], error["field"]])
}

#[tokio::test(flavor = "multi_thread")]
async fn a_schema_applies_to_every_protocol_and_user() {
    let cluster = Cluster::single();
    let (http, file) = (Http::admin(&cluster, 0).await, cluster.dir().join("person.json"));
    let windows = format!("\u{feff}{}\r\n", PERSON.replace('\n', "\r\n"));
    std::fs::write(&file, windows.encode_utf16().flat_map(u16::to_le_bytes).collect::<Vec<_>>()).unwrap();
    let apply = format!("schema apply {}", file.display());
    assert_eq!(succeeds(&cluster, &apply).text(), "the schema person is now at version 1\n");
    assert_eq!(succeeds(&cluster, "schema show person").text().trim_end(), PERSON);
    assert!(fails(&cluster, &format!("{apply} --if-version 0"), 5).err.contains("is at version 1"));
    assert_eq!(http.put("/v1/schemas/person").body(PERSON).await.ok()["new_version"], false);

    http.put("/v1/kv?key=/p/1").body(r#"{"mail": "a", "age": 1}"#).await.ok();
    let refused = http.put("/v1/kv?key=/p/2").body(r#"{"mail": "a"}"#).await.problem(400, "invalid");
    assert!(refused.to_string().contains("`mail` must be unique"), "{refused}");
    assert_eq!(reason(&refused), json!(["duplicate_value", "person", "mail"]));
    let line = r#"{"key": "/p/2", "value": "{\"mail\": \"a\"}"}"#;
    let refused = http.post("/v1/batch").body(line).await.problem(400, "invalid");
    assert_eq!(reason(&refused), json!(["duplicate_value", "person", "mail"]));
    let malformed = http.post("/v1/txn").json(json!({"then": 1})).await.problem(400, "invalid");
    assert_eq!(reason(&malformed), json!([null, null, null]));
    http.put("/v1/kv?key=/p/1")
        .header("if-none-match", "*")
        .body("{}")
        .await
        .problem(412, "condition_failed");
    http.put("/v1/kv?key=/p/2").header("idempotency-key", "once").body(r#"{"mail": "b"}"#).await.ok();
    http.post("/v1/txn")
        .json(json!({"then": [{"put": {"key": "/p/3", "value": "7"}}]}))
        .await
        .problem(400, "invalid");
    let put =
        proto::PutRequest { key: "/p/3".into(), value: r#"{"age": "old"}"#.into(), ..Default::default() };
    let refused = http.call::<proto::PutResponse>("Kv/Put", &put).await.unwrap_err().expect(3, "invalid");
    assert_eq!([refused.reason, refused.schema, refused.field], ["schema_violation", "person", "age"]);
    let refused = serde_json::from_str(&run(&cluster, "kv put /p/3 text -o json").err).unwrap();
    assert_eq!(reason(&refused), json!(["schema_violation", "person", null]));
    assert!(fails(&cluster, "kv put /p/3 text", 2).err.contains("is not valid JSON"));

    for (user, rule) in [("blind", "write:/p/"), ("partial", "read:/p/1"), ("full", "read:/p/")] {
        succeeds(&cluster, &format!("role add {user} {rule}"));
        succeeds(&cluster, &format!("user add {user} --role {user}"));
    }
    let blind = Http::user(&cluster, 0, "blind").await;
    blind.put("/v1/kv?key=/p/3").body(r#"{"mail": "c"}"#).await.ok();
    let refused = blind.put("/v1/kv?key=/p/4").body(r#"{"mail": "a"}"#).await.problem(400, "invalid");
    assert!(!refused.to_string().contains("/p/1"), "{refused}");
    blind.post("/v1/schemas/person/check").await.problem(403, "forbidden");
    blind.delete("/v1/schemas/person").await.problem(403, "forbidden");
    assert_eq!(
        Http::user(&cluster, 0, "partial").await.get("/v1/schemas").await.ok(),
        json!({"schemas": []})
    );
    let report = Http::user(&cluster, 0, "full").await.post("/v1/schemas/person/check").await.ok();
    assert_eq!(
        report,
        json!({"rows": 3, "index_entries": 3, "invalid_rows": 0, "wrong_entries": 0, "examples": []})
    );

    let required = PERSON.replacen('{', r#"{"required": ["age"],"#, 1);
    let refused = http.put("/v1/schemas/person").body(required.clone()).await.problem(409, "refused");
    assert_eq!(refused["examples"][0], "/p/2: the field `age` is required");
    let migration = json!({"set": ["age = 0"], "where": "age IS NULL", "dry_run": true});
    assert_eq!(http.post("/v1/schemas/person/migrate").json(migration).await.ok()["changed"], 2);
    let refused = http.post("/v1/schemas/person/migrate").json(json!({"set": ["mail = 'a'"]})).await;
    let refused = refused.problem(409, "refused");
    assert!(refused["examples"][0].as_str().unwrap().contains("must be unique"), "{refused}");
    let refused = fails(&cluster, "schema migrate person --set age=mail*2", 1).err;
    assert!(refused.contains("3 rows would be invalid; nothing was changed"), "{refused}");
    succeeds(&cluster, "schema migrate person --abandon");
    std::fs::write(&file, required).unwrap();
    let migrate = format!("schema migrate person --to {} --set age=coalesce(age,0) -o json", file.display());
    let migrated = succeeds(&cluster, &migrate).json();
    assert_eq!(migrated, json!({"changed": 2, "version": 2, "job": migrated["job"].as_u64().unwrap()}));
    assert_eq!(succeeds(&cluster, "schema diff person 1 -o json").json()[0]["change"], "becomes required");
    assert_eq!(
        succeeds(&cluster, "schema check person").text(),
        "3 rows, 0 invalid; 3 index entries, 0 wrong or missing\n"
    );
    assert_eq!(http.get("/v1/schemas/person/versions").await.ok()["schemas"][0]["version"], 1);

    let backups = cluster.dir().join("backups");
    succeeds(&cluster, &format!("backup now {}", backups.display()));
    http.delete("/v1/schemas/person").await.expect(204);
    http.get("/v1/schemas/person").await.problem(404, "not_found");
    succeeds(&cluster, &format!("restore {} --prefix /p/ --as /q/", backups.display()));
    assert_eq!(succeeds(&cluster, "schema ls -o json").json()[0]["prefix"], "/q/");
    http.put("/v1/kv?key=/q/9").body(r#"{"mail": "a", "age": 1}"#).await.problem(400, "invalid");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_generated_schema_needs_only_a_prefix() {
    let models: Value = serde_json::from_str(include_str!("../../src/schema/tests/pydantic.json")).unwrap();
    let mut schema = models["User"]["schema"].clone();
    let cluster = Cluster::single();
    let http = Http::admin(&cluster, 0).await;
    let file = cluster.dir().join("model.json");
    std::fs::write(&file, format!("{schema:#}")).unwrap();
    assert!(fails(&cluster, &format!("schema apply {}", file.display()), 2).err.contains("--prefix"));
    let applied = succeeds(&cluster, &format!("schema apply --prefix /u/ {}", file.display()));
    assert_eq!(applied.text(), "the schema user is now at version 1\n");
    let again = http.put("/v1/schemas/user?prefix=/u/").body(format!("{schema:#}")).await.ok();
    assert_eq!(again["new_version"], false);

    let put = |key: u8, nickname: &str| {
        let row = json!({"id": "", "email": "", "nickname": nickname});
        http.put(&format!("/v1/kv?key=/u/{key}")).body(row.to_string())
    };
    put(1, "ada").await.ok();
    assert_eq!(
        reason(&put(2, "ada").await.problem(400, "invalid")),
        json!(["duplicate_value", "user", "nickname"])
    );
    let refused = put(2, "much too long").await.problem(400, "invalid");
    assert_eq!(reason(&refused), json!(["schema_violation", "user", "nickname"]));

    schema["properties"]["nickname"]["anyOf"][0]["pattern"] = json!("^[A-Z]+$");
    std::fs::write(&file, schema.to_string()).unwrap();
    let changes = succeeds(&cluster, &format!("schema diff --prefix /u/ {} -o json", file.display())).json();
    assert_eq!(changes[0]["change"], "pattern none becomes ^[A-Z]+$");
    let refused = fails(&cluster, &format!("schema apply --prefix /u/ {}", file.display()), 1).err;
    assert!(refused.contains("`nickname`"), "{refused}");
    let migrate =
        format!("schema migrate user --to {} --prefix /u/ --set nickname=upper(nickname)", file.display());
    assert_eq!(succeeds(&cluster, &format!("{migrate} -o json")).json()["version"], 2);
}
