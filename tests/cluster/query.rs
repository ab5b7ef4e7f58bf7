//! SQL queries and the scan request in simulated time, compared with a model that is written in plain Rust.

mod indexes;

use std::cell::Cell;
use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::TryStreamExt;
use nodenomad_client::{BatchOperation, Client, Consistency, Error, ReadOptions, Scan, ScanRange};
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::id::ShardId;
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::wire::{AccessRecord, RoleRecord, RuleRecord, UserRecord};
use nodenomad_net::fault::{Armed, Knob, arm, disarm};
use nodenomad_net::rng::Rng;
use nodenomad_node::meta::metadata::MetadataBatch;
use nodenomad_query::{Dialect, Expr, Output, Parser, Program};
use nodenomad_simulation::resharder::Resharder;
use nodenomad_simulation::{World, for_first, for_seeds};
use nodenomad_sql::{Budget, Parameters, Query, QueryError, QueryOptions, QueryStats};
use prost::Message;
use serde_json::{Value as Json, json};
use tokio::time::sleep;

/// The fields of a row. `None` is written as null, or left out.
#[derive(Clone, Debug)]
struct Person {
    city: Option<&'static str>,
    age: Option<i64>,
}

type Model = BTreeMap<String, Person>;

fn random_key(rng: &Rng) -> String {
    format!("{}{}", char::from(b'a' + rng.between(0, 26) as u8), rng.between(0, 12))
}

fn random_person(rng: &Rng) -> (Person, String) {
    let city = [Some("Berlin"), Some("Oslo"), Some("Lima"), None][rng.between(0, 4) as usize];
    let age = Some(rng.between(0, 60) as i64).filter(|age| *age >= 10);
    let value = match (city, age) {
        (None, None) => "not JSON".to_owned(),
        (None, age) => json!({ "age": age }).to_string(),
        (city, age) => json!({ "other": [1, { "age": 99 }], "city": city, "age": age }).to_string(),
    };
    (Person { city, age }, value)
}

pub async fn load(client: &Client, rows: impl Iterator<Item = (String, String)>) {
    let puts =
        rows.map(|(key, value)| BatchOperation::Put { key: key.into(), value: value.into(), ttl: None });
    // A write must fit in the simulation's small log segments.
    for some in puts.collect::<Vec<_>>().chunks(200) {
        client.batch(some.to_vec()).await.unwrap();
    }
}

pub async fn try_query(
    client: &Client,
    text: &str,
    options: QueryOptions,
) -> Result<(Json, QueryStats), QueryError> {
    let mut rows = Query::parse(text, &Parameters::new()).unwrap().run(client, options).await?;
    Ok((json!(rows.collect().await?), rows.stats()))
}

pub async fn query(client: &Client, text: &str) -> Json {
    try_query(client, text, QueryOptions::default())
        .await
        .unwrap_or_else(|error| panic!("{text}: {error:?}"))
        .0
}

/// Enforces permissions in a cluster of one node, and returns a client of a new user with the given verbs on the given
/// prefixes. The records are written directly, because simulated nodes have no keys to register.
pub async fn restricted_client(world: &World, name: &str, rules: &[(&str, &'static str)]) -> Client {
    let rules =
        rules.iter().map(|(verb, prefix)| RuleRecord { verb: (*verb).to_owned(), prefix: (*prefix).into() });
    let role = RoleRecord { name: name.to_owned(), rules: rules.collect(), ..RoleRecord::default() };
    let user = UserRecord { name: name.to_owned(), roles: vec![name.to_owned()], ..UserRecord::default() };
    let node = world.machine(0).node();
    let enforced = node.requests.metadata.read(&SystemKey::Access).unwrap().map(|(_, stamp)| stamp);
    let change = MetadataBatch::default()
        .put(&SystemKey::Role(name.to_owned()), role.encode_to_vec(), None)
        .put(&SystemKey::User(name.to_owned()), user.encode_to_vec(), None)
        .put(&SystemKey::Access, AccessRecord { enforced: true }.encode_to_vec(), enforced);
    node.requests.metadata.commit(change).await.unwrap();
    node.requests.controller.sync_view().await.unwrap();
    world.client(name).await
}

/// Returns a random query and its result.
fn random_query(rng: &Rng, model: &Model) -> (String, Json) {
    let (age, limit, from) = (rng.between(0, 60) as i64, rng.between(1, 80) as usize, random_key(rng));
    let older = || model.iter().filter(|(_, person)| person.age.is_some_and(|own| own > age));
    match rng.between(0, 5) {
        0 => (
            format!("SELECT key, city FROM '' WHERE age > {age} LIMIT {limit} OFFSET 3"),
            older().skip(3).take(limit).map(|(key, person)| json!([key, person.city])).collect(),
        ),
        1 => (
            format!("SELECT key FROM '' WHERE age > {age} AND key < '{from}' ORDER BY key DESC"),
            older().rev().filter(|(key, _)| **key < from).map(|(key, _)| json!([key])).collect(),
        ),
        2 => {
            let mut rows: Vec<_> = model.iter().map(|(key, person)| (person.age, key)).collect();
            rows.sort();
            (format!("SELECT age, key FROM '' ORDER BY age LIMIT {limit}"), json!(rows[..limit]))
        }
        3 => {
            let mut cities: Vec<_> = older().map(|(_, person)| [person.city]).collect();
            cities.sort();
            cities.dedup();
            (format!("SELECT DISTINCT city FROM '' WHERE age > {age} ORDER BY 1"), json!(cities))
        }
        _ => {
            let mut groups = BTreeMap::<_, Vec<Option<i64>>>::new();
            model.values().for_each(|person| groups.entry(person.city).or_default().push(person.age));
            let rows = groups.iter().map(|(city, ages)| {
                let known = || ages.iter().flatten();
                json!([city, ages.len(), known().count(), known().sum::<i64>(), known().max()])
            });
            let text =
                "SELECT city, count(*), count(age), sum(age), max(age) FROM '' GROUP BY city ORDER BY city";
            (text.to_owned(), rows.collect())
        }
    }
}

/// Writes until the write is known to have succeeded.
async fn change_one_row(client: &Client, rng: &Rng, model: &mut Model) {
    let (key, (person, value)) = (random_key(rng), random_person(rng));
    if rng.between(0, 4) == 0 {
        while client.delete(key.as_bytes()).await.is_err() {}
        model.remove(&key);
    } else {
        while client.put(key.as_bytes(), value.clone()).await.is_err() {}
        model.insert(key, person);
    }
}

#[test]
fn queries_match_the_model_during_splits_and_crashes() {
    for_first("queries_match_the_model_during_splits_and_crashes", 1..=2, |world| async move {
        let (client, rng) = (world.start_cluster(3).await, world.rng.fork());
        let client = client.with_timeout(Duration::from_secs(60));
        let rows: BTreeMap<_, _> = (0..300).map(|_| (random_key(&rng), random_person(&rng))).collect();
        load(&client, rows.iter().map(|(key, (_, value))| (key.clone(), value.clone()))).await;
        let mut model: Model = rows.into_iter().map(|(key, (person, _))| (key, person)).collect();
        let resharder = Resharder::new(&world).await;
        let armed = Armed::generate(rng.fork()).without_points();
        arm(armed
            .with_knob(Knob::ReplyRows, 11)
            .with_knob(Knob::ReplyBytes, 600)
            .with_knob(Knob::ScanKeys, 7));

        let is_done = Cell::new(false);
        let faults = async {
            for round in 0..3 {
                let (_, split) = resharder.split().await;
                sleep(world.random_duration_ms(0, 300)).await;
                let machine = world.machine(round);
                machine.cut_power();
                sleep(world.random_duration_ms(500, 3000)).await;
                machine.start().await;
                resharder.wait_until_settled(ShardId(split.child)).await;
            }
            resharder.merge().await;
            sleep(Duration::from_secs(2)).await;
            is_done.set(true);
        };
        let queries = async {
            let mut count = 0;
            while !is_done.get() || count < 30 {
                let (text, expected) = random_query(&rng, &model);
                let query = Query::parse(&text, &Parameters::new()).unwrap();
                let mut rows = query.run(&client, QueryOptions::default()).await.unwrap();
                // These writes come after the snapshot, so the query must not see them.
                let writes = async {
                    change_one_row(&client, &rng, &mut model).await;
                    change_one_row(&client, &rng, &mut model).await;
                };
                let (actual, ()) = tokio::join!(biased; rows.collect(), writes);
                assert_eq!(json!(actual.unwrap()), expected, "{text}");
                sleep(world.random_duration_ms(0, 200)).await;
                count += 1;
            }
        };
        tokio::join!(biased; faults, queries);
        disarm();
    });
}

#[test]
fn results_larger_than_a_page_are_complete() {
    for_seeds("results_larger_than_a_page_are_complete", [1], |world| async move {
        let client = world.start_single_node().await;
        let row = |n| (format!("i{n:05}"), json!({ "n": n, "text": "x".repeat(500) }).to_string());
        load(&client, (0..5000).map(row)).await;
        let (all, stats) =
            try_query(&client, "SELECT n, text FROM 'i'", QueryOptions::default()).await.unwrap();
        assert!(all.as_array().unwrap().iter().map(|row| row[0].as_i64().unwrap()).eq(0..5000));
        assert_eq!((stats.rows, stats.read_rows, stats.shards, stats.not_json), (5000, 5000, 1, 0));
        let groups = "SELECT n % 2500 AS g, sum(n) FROM 'i' GROUP BY g HAVING count(*) = 2 ORDER BY 2 DESC";
        let expected: Json = (0..2500).rev().map(|g| json!([g, 2 * g + 2500])).collect();
        assert_eq!(query(&client, groups).await, expected);
        let top = "SELECT n FROM 'i' ORDER BY n % 1000 DESC, n LIMIT 2 OFFSET 4";
        assert_eq!(query(&client, top).await, json!([[4999], [998]]));
        let (_, stats) =
            try_query(&client, "SELECT key FROM 'i' LIMIT 5", QueryOptions::default()).await.unwrap();
        assert_eq!(stats.read_rows, 5, "the limit stops the shard");
        assert_eq!(query(&client, "SELECT count(*), sum(n) FROM 'none'").await, json!([[0, null]]));
    });
}

#[test]
fn a_page_is_bounded_by_its_size_in_memory() {
    for_seeds("a_page_is_bounded_by_its_size_in_memory", [1], |world| async move {
        let client = world.start_single_node().await;
        // Each value has 35 kB as text, which is too large for the request's task, and 3 MB in memory.
        for n in 0..6 {
            client
                .put(format!("i{n}").as_bytes(), format!("[{}0]", r#"{"":0},"#.repeat(5000)))
                .await
                .unwrap();
        }
        let ranges = vec![ScanRange::new(KeyRange::with_prefix(b"i").unwrap())];
        let program = Program { filter: None, output: Output::Rows(vec![Expr::Document]) };
        let scan = Scan { ranges, program, reverse: false, options: ReadOptions::default(), parallel: 1 };
        let pages: Vec<usize> =
            client.scan_pages(scan).map_ok(|page| page.rows.len()).try_collect().await.unwrap();
        assert_eq!(pages, [2, 2, 2]);
    });
}

#[test]
fn each_range_of_a_scan_has_its_own_limit() {
    for_seeds("each_range_of_a_scan_has_its_own_limit", [1], |world| async move {
        let client = world.start_single_node().await;
        load(&client, ('a'..='z').flat_map(|c| (0..10).map(move |n| (format!("{c}{n}"), n.to_string()))))
            .await;
        arm(Armed::generate(world.rng.fork()).without_points().with_knob(Knob::ReplyRows, 3));
        let range = |prefix: &str| KeyRange::with_prefix(prefix.as_bytes()).unwrap();
        // The second range crosses the shard boundary at `h`.
        let ranges = [
            (range("z"), Some(2)),
            (KeyRange::new(range("g").start, range("h").end), Some(7)),
            (range("a"), None),
        ];
        let ranges: Vec<_> =
            (0..).zip(ranges).map(|(tag, (range, limit))| ScanRange { range, tag, limit }).collect();
        let filter = Some(Parser::parse_scalar("value % 2 = 0", Dialect::Sql).unwrap());
        let program = Program { filter, output: Output::Rows(Vec::new()) };
        for (reverse, expected) in [
            (false, "z0 z2 g0 g2 g4 g6 g8 h0 h2 a0 a2 a4 a6 a8"),
            (true, "z8 z6 h8 h6 h4 h2 h0 g8 g6 a8 a6 a4 a2 a0"),
        ] {
            for parallel in [1, 4] {
                let (ranges, program, options) = (ranges.clone(), program.clone(), ReadOptions::default());
                let pages = client.scan_pages(Scan { ranges, program, reverse, options, parallel });
                let mut rows = pages.map_ok(|page| page.rows).try_concat().await.unwrap();
                rows.sort_by_key(|row| if parallel > 1 { row.tag } else { 0 });
                let keys: Vec<_> = rows.iter().map(|row| row.key.escape_ascii().to_string()).collect();
                assert_eq!(keys.join(" "), expected, "{parallel} at a time");
            }
        }
        disarm();
    });
}

#[test]
fn a_query_over_its_budget_fails() {
    for_seeds("a_query_over_its_budget_fails", [1], |world| async move {
        let client = world.start_single_node().await;
        load(&client, (0..500).map(|n| (format!("i{n}"), json!({ "n": n }).to_string()))).await;
        let run = async |text: &str, budget| {
            let result = try_query(&client, text, QueryOptions { budget, ..QueryOptions::default() }).await;
            result.map_or_else(|error| error.to_string(), |(rows, _)| rows.to_string())
        };
        let small = Budget { memory_bytes: 10_000, ..Budget::default() };
        let needs_memory = |step| format!("{step} needs more than the budget of 10000 bytes of memory");
        assert_eq!(run("SELECT n FROM 'i' ORDER BY n", small).await, needs_memory("sorting"));
        assert_eq!(run("SELECT n FROM 'i' GROUP BY n", small).await, needs_memory("grouping"));
        assert_eq!(run("SELECT count(DISTINCT n) FROM 'i'", small).await, needs_memory("grouping"));
        assert_eq!(run("SELECT n FROM 'i' ORDER BY n DESC LIMIT 1", small).await, "[[499]]");
        let few_rows = Budget { rows_read: Some(499), ..Budget::default() };
        assert_eq!(
            run("SELECT count(*) FROM 'i'", few_rows).await,
            "the query reads more than its budget of 499 rows"
        );
        let no_time = Budget { time: Some(Duration::ZERO), ..Budget::default() };
        assert_eq!(
            run("SELECT count(*) FROM 'i'", no_time).await,
            "the query takes longer than its budget of 0s"
        );
        let overflow = "SELECT n + 9223372036854775309 FROM 'i'";
        let Err(QueryError::Cluster(error)) = try_query(&client, overflow, QueryOptions::default()).await
        else {
            panic!("an overflow is an error");
        };
        assert!(error.cause().to_string().ends_with("numeric overflow in +, at the key i499"), "{error:?}");
    });
}

#[test]
fn a_query_sees_expiry_at_its_timestamp() {
    for_seeds("a_query_sees_expiry_at_its_timestamp", [1], |world| async move {
        let client = world.start_single_node().await;
        let ttl = Some(Duration::from_secs(30));
        client.batch(vec![BatchOperation::Put { key: "a".into(), value: "1".into(), ttl }]).await.unwrap();
        let written = client.put(b"z", "2").await.unwrap();
        sleep(Duration::from_secs(90)).await;
        assert_eq!(query(&client, "SELECT sum(value) FROM ''").await, json!([[2]]));
        assert_eq!(query(&client, "SELECT sum(value) FROM '' AS OF '-80s'").await, json!([[3]]));
        assert_eq!(
            query(&client, &format!("SELECT sum(value) FROM '' AS OF {}", written.0)).await,
            json!([[3]])
        );
    });
}

#[test]
fn a_stale_query_skips_expired_keys_of_a_class() {
    for_seeds("a_stale_query_skips_expired_keys_of_a_class", [1], |world| async move {
        let client = world.start_single_node().await;
        client.set_class(b"i/", "persistent", &["ttl=5s"]).await.unwrap();
        client.put(b"i/1", "1").await.unwrap();
        let read = ReadOptions { consistency: Consistency::Stale, ..ReadOptions::default() };
        let options = QueryOptions { read, ..QueryOptions::default() };
        let count = async || try_query(&client, "SELECT count(*) FROM 'i/'", options).await.unwrap().0;
        assert_eq!(count().await, json!([[1]]));
        sleep(Duration::from_secs(6)).await;
        assert_eq!(count().await, json!([[0]]));
    });
}

#[test]
fn a_query_needs_read_permission() {
    for_seeds("a_query_needs_read_permission", [1], |world| async move {
        let admin = world.start_single_node().await;
        load(&admin, ["app/1", "app/2", "secret"].map(|key| (key.to_owned(), "1".to_owned())).into_iter())
            .await;
        let ann = restricted_client(&world, "ann", &[("read", "app/")]).await;
        assert_eq!(query(&ann, "SELECT count(*) FROM 'app/'").await, json!([[2]]));
        for text in ["SELECT count(*) FROM ''", "SELECT key FROM '' WHERE key IN ('app/1', 'b')"] {
            let result = try_query(&ann, text, QueryOptions::default()).await;
            assert!(matches!(result, Err(QueryError::Cluster(Error::Forbidden(_)))), "{text}: {result:?}");
        }
    });
}

#[test]
fn an_index_changes_the_rows_read_but_not_the_result() {
    for_seeds("an_index_changes_the_rows_read_but_not_the_result", [1], |world| async move {
        let client = world.start_single_node().await;
        let rows = || {
            let x = |n: usize| {
                [json!(n % 50), json!((n % 50) as f64 + 0.5), json!((n % 50).to_string()), json!(null)]
            };
            (0..400).map(move |n| {
                (format!("{}/{n:03}", n % 2), json!({ "x": x(n)[n / 100], "n": n }).to_string())
            })
        };
        load(
            &client,
            ["i/", "plain/"]
                .into_iter()
                .flat_map(|to| rows().map(move |(key, value)| (format!("{to}{key}"), value))),
        )
        .await;
        let before = client.fresh_snapshot().await.unwrap().at();
        let schema = r#"{"title": "i", "x-prefix": "i/", "properties":
            {"x": {"type": ["number", "string", "null"], "x-index": true}}}"#;
        client.apply_schema(schema).await.unwrap();
        let old = format!("' AS OF {} WHERE x = 7", before.0);
        for (rest, read_rows) in [
            ("' WHERE x = 7.0", 2),
            ("' WHERE x IN (7, '7', 8.5, 7) AND n > 50", 6),
            ("' WHERE 10 < x AND x <= 12", 8),
            ("' WHERE x BETWEEN '48' AND '5'", 6),
            ("1/' WHERE x = 7", 2),
            ("' WHERE x > 1 AND x < '9'", 0),
            ("' WHERE x = 7 OR n = 1", 400),
            ("' WHERE x IS NULL", 400),
            (old.as_str(), 400),
        ] {
            let text = |prefix| format!("SELECT n FROM '{prefix}{rest} ORDER BY key DESC");
            let (rows, stats) = try_query(&client, &text("i/"), QueryOptions::default()).await.unwrap();
            assert_eq!((rows, stats.read_rows), (query(&client, &text("plain/")).await, read_rows), "{rest}");
        }
        let plan = query(&client, "EXPLAIN SELECT n FROM 'i/' WHERE x = 7").await;
        assert_eq!(plan[0], json!(["lookup", "client", "the index on x, which lists 2 keys"]));
        let ann = restricted_client(&world, "ann", &[("read", "i/1/")]).await;
        assert_eq!(query(&ann, "SELECT n FROM 'i/1/' WHERE x = 7 ORDER BY n").await, json!([[7], [57]]));
    });
}
