//! Queries through indexes, compared with scans of the same rows.

use std::cell::Cell;
use std::time::Duration;

use futures_util::future::join_all;
use serde_json::{Value as Json, json};
use tokio::time::sleep;

use nodenomad_client::schema::{Migration, Schema, SchemaError};
use nodenomad_client::{Client, PutOptions, Reason};
use nodenomad_graph::{Filter, Graph, GraphOptions, Vertex};
use nodenomad_model::id::ShardId;
use nodenomad_net::fault::{Armed, Knob, arm, disarm};
use nodenomad_net::rng::Rng;
use nodenomad_net::wire::ShardSplit;
use nodenomad_net::wire::admin_request::Body;
use nodenomad_simulation::for_seeds;
use nodenomad_simulation::resharder::Resharder;
use nodenomad_sql::QueryOptions;

use super::{load, query, restricted_client, try_query};
use crate::graph::cypher;

const ROWS: u64 = 90;
const FIELDS: [&str; 5] = ["a", "s", "m", "o.n", "p"];

/// The keywords of the indexed rows and vertices.
fn indexed() -> Json {
    json!({
        "properties": {
            "a": { "type": ["integer", "null"] }, "s": {}, "m": {}, "o": {}, "tags": { "type": "array" },
            "p": { "type": ["number", "string", "null"], "x-index": true },
        },
        "x-indexes": [
            { "fields": ["a", "m"] }, { "fields": ["m"] }, { "fields": ["s", "a"] }, { "fields": ["o.n"] },
            { "fields": ["tags", "s"] },
        ],
    })
}

async fn apply(client: &Client, prefix: &str, mut keywords: Json) {
    keywords["title"] = json!(prefix.trim_matches('/'));
    keywords["x-prefix"] = json!(prefix);
    client.apply_schema(&keywords.to_string()).await.unwrap();
}

fn pick<T: Clone>(rng: &Rng, choices: &[T]) -> T {
    choices[rng.between(0, choices.len() as u64) as usize].clone()
}

/// Returns one of a few values, so that many rows tie. The long texts differ only after the part that an index sorts.
fn random_scalar(rng: &Rng) -> Json {
    let long = |end: u64| json!(format!("{}{end}", "x".repeat(256)));
    let number = rng.between(0, 4);
    pick(rng, &[json!(number), json!(number), json!(1.5), json!("x"), json!("y"), long(number), json!(null)])
}

fn random_document(rng: &Rng) -> Json {
    let scalar = || random_scalar(rng);
    let mut document = json!({
        "a": pick(rng, &[json!(0), json!(1), json!(2), json!(null)]),
        "s": scalar(),
        "m": pick(rng, &[scalar(), scalar(), json!(true), json!([scalar()]), json!({ "k": 1 })]),
        "o": { "n": scalar() },
        "p": scalar(),
        "tags": Vec::from_iter((0..rng.between(0, 4)).map(|_| scalar())),
    });
    document.as_object_mut().unwrap().retain(|_, _| rng.between(0, 8) > 0);
    document
}

fn random_condition(rng: &Rng) -> String {
    let value = || random_scalar(rng).to_string().replace('"', "'");
    let field = pick(rng, &FIELDS);
    match rng.between(0, 10) {
        0 | 1 => format!("a = {}", rng.between(0, 3)),
        2 => format!("{field} = {}", value()),
        3 => format!("{field} {} {}", pick(rng, &["<", "<=", ">", ">="]), value()),
        4 => format!("{field} IN ({}, {})", value(), value()),
        5 => format!("{field} LIKE 'x%'"),
        6 => format!("{} IN tags", value()),
        7 => format!("({field} = {} OR {} > {})", value(), pick(rng, &FIELDS), value()),
        8 => format!("{field} IS NULL"),
        _ => "TRUE".to_owned(),
    }
}

fn random_filter(rng: &Rng) -> String {
    Vec::from_iter((0..rng.between(1, 3)).map(|_| random_condition(rng))).join(" AND ")
}

fn random_clauses(rng: &Rng) -> String {
    let direction = pick(rng, &["", " DESC", " DESC", " NULLS LAST", " DESC NULLS FIRST"]);
    let first = pick(rng, &FIELDS);
    let second = pick(rng, &["", "", ", key", ", key DESC", ", m", ", a DESC"]);
    let limit = pick(rng, &[1, 3, 10, 40, 200]);
    let offset = pick(rng, &[0, 0, 7]);
    format!("WHERE {} ORDER BY {first}{direction}{second} LIMIT {limit} OFFSET {offset}", random_filter(rng))
}

#[test]
fn random_queries_return_the_same_rows_with_and_without_indexes() {
    for_seeds("random_queries_return_the_same_rows_with_and_without_indexes", [1], |world| async move {
        let client = world.start_cluster_split_at(3, vec![b"i/3".to_vec(), b"i/6".to_vec()]).await;
        let client = client.with_timeout(Duration::from_secs(60));
        let rng = world.rng.fork();
        let copies = |n: u64| {
            let mut document = random_document(&rng);
            document["n"] = json!(n);
            ["i/", "plain/"].map(|prefix| (format!("{prefix}{n}"), document.to_string()))
        };
        for start in (0..ROWS).step_by(30) {
            load(&client, (start..start + 30).flat_map(copies)).await;
        }
        let armed = Armed::generate(rng.fork()).without_points();
        arm(armed.with_knob(Knob::ReplyRows, 13).with_knob(Knob::BatchOperations, 16));

        let is_built = Cell::new(false);
        let build = async {
            apply(&client, "i/", indexed()).await;
            is_built.set(true);
        };
        let queries = async {
            let mut after_build: u32 = 0;
            let mut read_fewer = 0;
            while after_build < 150 {
                after_build += u32::from(is_built.get());
                if after_build.is_multiple_of(10) {
                    for (key, value) in copies(rng.between(0, ROWS)) {
                        client.put(key.as_bytes(), value).await.unwrap();
                    }
                    sleep(world.random_duration_ms(0, 100)).await;
                }
                let clauses = random_clauses(&rng);
                let text = format!("SELECT n FROM 'i/' {clauses}");
                let (rows, stats) = try_query(&client, &text, QueryOptions::default()).await.unwrap();
                assert_eq!(
                    rows,
                    query(&client, &format!("SELECT n FROM 'plain/' {clauses}")).await,
                    "{text}"
                );
                read_fewer += u32::from(stats.read_rows < ROWS);
            }
            assert!(read_fewer > 60, "an index has helped only {read_fewer} queries");
        };
        tokio::join!(biased; build, queries);
        disarm();
        let report = client.check_schema("i", &|_, _| {}).await.unwrap();
        assert!(report.is_clean() && report.entries > 5 * ROWS, "{report:?}");
    });
}

#[test]
fn a_screen_reads_only_the_rows_that_it_shows() {
    for_seeds("a_screen_reads_only_the_rows_that_it_shows", [1], |world| async move {
        let client = world.start_single_node().await;
        let order = |n: u64| {
            let email = format!("e{n}");
            json!({ "n": n, "customer": n % 3, "created": n / 9, "day": n / 300, "active": true, "email": email })
        };
        load(&client, (0..600).map(|n| (format!("o/{n:03}"), order(n).to_string()))).await;
        let keywords = json!({
            "properties": {
                "n": { "type": "integer", "x-index": true }, "customer": {}, "created": {}, "day": {},
                "active": { "type": "boolean", "x-index": true }, "email": { "type": "string", "x-unique": true },
            },
            "x-indexes": [{ "fields": ["customer", "created"] }, { "fields": ["day"] }],
        });
        apply(&client, "o/", keywords).await;
        let latest = "WHERE customer = 1 ORDER BY created DESC LIMIT 20";
        for (clauses, first, rows, read_rows) in [
            (latest, 595, 20, 20),
            ("WHERE customer = 1 ORDER BY created DESC, n DESC LIMIT 20", 598, 20, 20),
            ("WHERE customer = 1 ORDER BY created LIMIT 20 OFFSET 20", 61, 20, 40),
            ("ORDER BY day DESC LIMIT 20", 300, 20, 20),
            ("ORDER BY n DESC LIMIT 3", 599, 3, 3),
            ("WHERE email = 'e7' AND active = true", 7, 1, 1),
            ("WHERE active = true AND n < 2 ORDER BY key", 0, 2, 2),
            ("WHERE n = 1 OR n = 2 OR email = 'e2' ORDER BY key", 1, 2, 2),
            ("WHERE email LIKE 'e59%' ORDER BY key", 59, 11, 11),
        ] {
            let text = format!("SELECT n FROM 'o/' {clauses}");
            let (found, stats) = try_query(&client, &text, QueryOptions::default()).await.unwrap();
            assert_eq!(
                (&found[0][0], stats.rows, stats.read_rows),
                (&json!(first), rows, read_rows),
                "{text}"
            );
        }
        let next_page = "SELECT n FROM 'o/' WHERE n < 500 OR (n = 500 AND key < 'o/500') ORDER BY n DESC, key DESC LIMIT 20";
        let (found, stats) = try_query(&client, next_page, QueryOptions::default()).await.unwrap();
        assert!(
            found[0][0] == 499 && stats.rows == 20 && stats.read_rows <= 60,
            "{found} after {} rows",
            stats.read_rows
        );
        let plan = query(&client, &format!("EXPLAIN SELECT n FROM 'o/' {latest}")).await;
        assert_eq!(
            plan[0],
            json!(["lookup", "client", "the index on (customer, created), in descending order"])
        );

        let part = "SELECT n FROM 'o/1' WHERE customer = 1 ORDER BY created DESC LIMIT 2";
        assert_eq!(query(&client, part).await, json!([[199], [190]]));
        let ann = restricted_client(&world, "ann", &[("read", "o/1")]).await;
        assert_eq!(query(&ann, part).await, json!([[199], [190]]), "without the index");
    });
}

#[test]
fn the_order_holds_across_shards_of_entries_and_with_binary_keys() {
    for_seeds("the_order_holds_across_shards_of_entries_and_with_binary_keys", [1], |world| async move {
        let client = world.start_single_node().await;
        let row = |n: u64| json!({ "n": n, "day": n / 10 }).to_string();
        let copies = |n: u64| ["i/", "plain/"].map(|prefix| (format!("{prefix}{n:02}"), row(n)));
        load(&client, (0..30).flat_map(copies)).await;
        apply(&client, "i/", json!({ "x-indexes": [{ "fields": ["day"] }] })).await;

        // Each split divides a group of ties.
        let stored = client.schema("i").await.unwrap().unwrap();
        let resharder = Resharder::new(&world).await;
        for n in [15, 25] {
            let document = Schema::parse_document(row(n).as_bytes()).unwrap();
            let (_, entry) = stored.entries(format!("i/{n}").as_bytes(), &document).remove(0);
            let shard = client.refresh().await.unwrap().route(&entry).unwrap().shard.0;
            let reply = client.admin(Body::ShardSplit(ShardSplit { shard, at: entry.to_bytes() })).await;
            assert!(resharder.wait_until_settled(ShardId(reply.unwrap().split.unwrap().child)).await);
        }
        let read_rows = async |clauses: &str| {
            let text = format!("SELECT n FROM 'i/' {clauses}");
            let (rows, stats) = try_query(&client, &text, QueryOptions::default()).await.unwrap();
            assert_eq!(rows, query(&client, &format!("SELECT n FROM 'plain/' {clauses}")).await, "{text}");
            stats.read_rows
        };
        for (clauses, expected) in [
            ("ORDER BY day DESC LIMIT 7", 7),
            ("ORDER BY day DESC LIMIT 7 OFFSET 10", 17),
            ("ORDER BY day LIMIT 4 OFFSET 13", 17),
            ("ORDER BY day DESC, n DESC LIMIT 2", 10),
            ("WHERE day IN (1, 2) ORDER BY key", 20),
        ] {
            assert_eq!(read_rows(clauses).await, expected, "{clauses}");
        }

        // The first key has the lower bytes, but is not text.
        for prefix in ["i/", "plain/"] {
            client.put(&[prefix.as_bytes(), &[0x80]].concat(), row(90)).await.unwrap();
            client.put(format!("{prefix}\u{e9}").as_bytes(), row(91)).await.unwrap();
        }
        assert_eq!(read_rows("ORDER BY day DESC, key LIMIT 1").await, 2);
    });
}

#[test]
fn several_fields_are_unique_together() {
    for_seeds("several_fields_are_unique_together", [1], |world| async move {
        let client = world.start_single_node().await;
        let keywords = json!({
            "properties": { "tenant": {}, "email": {}, "aliases": { "type": "array" } },
            "x-indexes": [{ "fields": ["tenant", "email"], "unique": true }, { "fields": ["aliases"], "unique": true }],
        });
        apply(&client, "u/", keywords).await;
        let refusal = async |key: &str, row: Json| {
            let written = client.put(key.as_bytes(), row.to_string()).await;
            written.err().map(|error| error.reason())
        };
        let duplicate =
            |field: &str| Some(Some(Reason::DuplicateValue { schema: "u".into(), field: field.into() }));
        for (key, row, expected) in [
            ("u/1", json!({ "tenant": 1, "email": "a", "aliases": ["x", "y", "x"] }), None),
            ("u/2", json!({ "tenant": 2, "email": "a" }), None),
            ("u/3", json!({ "tenant": 1.0, "email": "a" }), duplicate("tenant, email")),
            ("u/3", json!({ "tenant": 1 }), None),
            ("u/4", json!({ "tenant": 1, "email": null }), None),
            ("u/5", json!({ "aliases": ["z", "y"] }), duplicate("aliases")),
        ] {
            assert_eq!(refusal(key, row.clone()).await, expected, "{row}");
        }
        let too_many = Reason::SchemaViolation { schema: "u".into(), field: Some("aliases".into()) };
        assert_eq!(refusal("u/5", json!({ "aliases": Vec::from_iter(0..129) })).await, Some(Some(too_many)));

        let merge = Migration::default().set("tenant = 1").unwrap();
        let text = client.schema("u").await.unwrap().unwrap().record.text;
        let plan = client.plan_schema(&text).await.unwrap();
        let refused = client.migrate(&plan, &merge, &|_, _| {}).await;
        assert!(matches!(refused, Err(SchemaError::Rows { rows: 1, .. })), "{refused:?}");

        let row = json!({ "tenant": 3, "email": "a", "aliases": ["z"] });
        let expiring = PutOptions { ttl: Some(Duration::from_secs(5)), condition: None };
        client.put_with(b"u/6", row.to_string(), &expiring).await.unwrap();
        sleep(Duration::from_secs(60)).await;
        assert_eq!(refusal("u/7", row).await, None, "the entries expire with their row");
        let report = client.check_schema("u", &|_, _| {}).await.unwrap();
        assert!(report.is_clean() && report.entries == 8, "{report:?}");

        let keys = ["u/a", "u/b", "u/c", "u/d"];
        let rivals = join_all(keys.map(|key| refusal(key, json!({ "tenant": 4, "email": "a" })))).await;
        let refusals = Vec::from_iter(rivals.into_iter().filter(Option::is_some));
        assert_eq!(refusals, vec![duplicate("tenant, email"); 3]);
    });
}

#[test]
fn vertices_are_found_alike_with_and_without_indexes() {
    for_seeds("vertices_are_found_alike_with_and_without_indexes", [1], |world| async move {
        let client = world.start_single_node().await;
        let rng = world.rng.fork();
        let graph = Graph::create(&client, "/g/", &GraphOptions::default()).await.unwrap();
        apply(&client, "/g/", json!({ "x-graph": { "vertices": { "indexed": indexed(), "plain": {} } } }))
            .await;
        for start in (0..60).step_by(20) {
            let mut vertices = Vec::new();
            for n in start..start + 20 {
                let mut properties = random_document(&rng).as_object().unwrap().clone();
                properties.retain(|_, value| !value.is_null());
                properties.insert("n".to_owned(), json!(n));
                vertices.extend(["indexed", "plain"].map(|label| Vertex {
                    properties: properties.clone(),
                    ..Vertex::new(format!("{label}{n:02}")).labeled(label)
                }));
            }
            graph.put_vertices(&vertices).await.unwrap();
        }
        let snapshot = graph.snapshot().await.unwrap();
        let numbers = |vertices: Vec<Vertex>| {
            let mut numbers = Vec::from_iter(vertices.iter().map(|vertex| vertex.properties["n"].as_u64()));
            numbers.sort();
            numbers
        };
        let mut lookups = 0;
        for _ in 0..60 {
            let text = random_filter(&rng);
            let filter = |label: &str| Some(Filter::label(label).and(Filter::parse(&text).unwrap()));
            let expected = numbers(snapshot.find(filter("plain")).await.unwrap().all().await.unwrap());
            let found = snapshot.find(filter("indexed")).await.unwrap();
            lookups += u32::from(!found.scans_all_vertices());
            assert_eq!(numbers(found.all().await.unwrap()), expected, "{text}");
            let page = snapshot.vertex_page(filter("indexed"), None, 100).await.unwrap();
            assert_eq!(numbers(page.items), expected, "a page of {text}");

            let condition = pick(&rng, &["v.n >= 0", "v.a = 1", "v.a IN [0, 2]", "1 IN v.tags"]);
            let order = format!("v.{}{}", pick(&rng, &["m", "s", "p"]), pick(&rng, &["", " DESC"]));
            let clauses =
                format!("WHERE {condition} RETURN v.n ORDER BY {order}, v.n LIMIT {}", rng.between(1, 30));
            let expected = cypher(&snapshot, &format!("MATCH (v:plain) {clauses}")).await;
            assert_eq!(
                cypher(&snapshot, &format!("MATCH (v:indexed) {clauses}")).await,
                expected,
                "{clauses}"
            );
        }
        assert!(lookups > 30, "only {lookups} searches have used an index");
    });
}
