//! The warnings and refusals of SQL queries, and the forms that need the cluster, such as schema names and the current time.

use serde_json::json;

use crate::query::{load, query, restricted_client, try_query};
use crate::views::serve;
use nodenomad_client::Client;
use nodenomad_simulation::for_seeds;
use nodenomad_sql::views::{View, ViewQuery};
use nodenomad_sql::{Parameters, Query, QueryOptions};

/// Stores 40 rows under `plain/`, and the same under `person/` with a schema. Only the last has a `nickname`.
async fn load_people(client: &Client) {
    let row = |n: usize| {
        let city = ["Oslo", "Lima"][n % 2];
        let at = format!("{}-03-01T10:00:00Z", 1990 + n % 2);
        let mut row =
            json!({ "n": n, "city": city, "at": at, "value": 1.5, "tags": ["a"], "home": { "zip": 1 } });
        if n == 39 {
            row["nickname"] = "Al".into();
        }
        row.to_string()
    };
    let under = |prefix: &str| (0..40).map(|n| (format!("{prefix}/{n:02}"), row(n))).collect::<Vec<_>>();
    load(client, [under("plain"), under("person")].concat().into_iter()).await;
    let schema = r#"{"title": "person", "x-prefix": "person/", "additionalProperties": false, "properties": {
        "n": {"type": "integer", "x-index": true}, "city": {}, "at": {}, "value": {}, "tags": {}, "home": {},
        "nickname": {}, "phone": {}}}"#;
    client.apply_schema(schema).await.unwrap();
}

async fn warnings(client: &Client, text: &str) -> String {
    let parameters =
        Parameters::from([("c".to_owned(), json!(["Oslo"]).into()), ("z".to_owned(), json!(null).into())]);
    let query = Query::parse(text, &parameters).unwrap_or_else(|error| panic!("{text}: {error}"));
    let mut rows = query.run(client, QueryOptions::default()).await.unwrap();
    rows.collect().await.unwrap();
    rows.warnings().await.iter().map(ToString::to_string).collect::<Vec<_>>().join("\n")
}

#[test]
fn mistakes_cause_warnings_and_correct_queries_do_not() {
    for_seeds("mistakes_cause_warnings_and_correct_queries_do_not", [1], |world| async move {
        let client = world.start_single_node().await;
        load_people(&client).await;
        for (text, expected) in [
            ("SELECT n FROM 'plain/' WHERE City = 'Oslo'", "no row has the field City; did you mean city?"),
            (
                "SELECT ctiy FROM 'plain/' LIMIT 1",
                "no row that was read has the field ctiy; did you mean city?",
            ),
            ("SELECT home.Zip FROM 'plain/'", "no row has the field home.Zip; did you mean home.zip?"),
            (
                "SELECT n FROM person WHERE city = \"Oslo\"",
                "the schema has no field Oslo; double quotes name a field",
            ),
            ("SELECT n FROM 'plain/' WHERE m.city = 'Oslo'", "no row has the field m; write city"),
            (
                "SELECT n AS Place FROM 'plain/' ORDER BY place LIMIT 1",
                "no row has the field place; did you mean Place?",
            ),
            ("SELECT n + 1 AS m FROM 'plain/' WHERE m > 1", "no row has the field m; m is a result column"),
            (
                "SELECT n FROM 'plain/' WHERE city IN ($c)",
                "in 40 rows, `city IN [[\"Oslo\"]]` compares text with an array",
            ),
            (
                "SELECT n FROM 'plain/' WHERE tags CONTAINS 'a'",
                "in 40 rows, `tags CONTAINS 'a'` searches an array",
            ),
            ("SELECT sum(city = 'Oslo') FROM 'plain/'", "in 40 rows, sum and avg skip `city = 'Oslo'`"),
            (
                "SELECT year(city) FROM 'plain/'",
                "in 40 rows, `date_part('year', city)` has an argument that it cannot",
            ),
            (
                "SELECT count(*) FROM 'plain/' HAVING count(*) > '1'",
                "`count(*) > '1'` compares a number with text",
            ),
            ("SELECT n FROM 'plain/' WHERE n = '7'", "in 40 rows, `n = '7'` compares a number with text"),
            (
                "EXPLAIN SELECT n FROM person WHERE n = '7'",
                "`n = '7'` is never true; the schema declares n as integer",
            ),
            ("SELECT n FROM 'plain/' WHERE city = NULL", "`city = null` is never true"),
            ("SELECT n FROM 'plain/' WHERE key = '07'", "`key = '07'` is never true"),
            ("SELECT anything FROM 'plian/' WHERE other > 1", "no row has the prefix 'plian/'; check"),
            ("SELECT count(*) FROM '/plain/'", "no row has the prefix '/plain/'"),
        ] {
            let found = warnings(&client, text).await;
            assert!(found.starts_with(expected), "{text}: {found}");
        }
        for text in [
            "SELECT * FROM 'plain/'",
            "SELECT key, nickname, \"value\" FROM 'plain/'",
            "SELECT lower(nickname) AS nickname FROM 'plain/' LIMIT 3",
            "SELECT nickname FROM 'plain/' WHERE key = 'plain/01'",
            "SELECT n, coalesce(phone, '') FROM 'plain/' WHERE deleted_at IS NULL AND date(city) IS NULL",
            "SELECT n / 0, tags[5] FROM 'plain/' WHERE $z IS NULL OR n = $z",
            "SELECT n FROM 'plain/' WHERE n > 700",
            "SELECT n FROM 'plain/' WHERE key = 'plain/700'",
            "SELECT n FROM 'person/700'",
            "EXPLAIN SELECT n FROM 'plain/'",
            "SELECT nickname, phone FROM person WHERE n = 7",
            "SELECT phone FROM person WHERE n = 700",
        ] {
            assert_eq!(warnings(&client, text).await, "", "{text}");
        }

        let none = "SELECT city, count(*) AS total FROM 'plain/' WHERE n > 700 GROUP BY city";
        View::create(&client, "cities", &ViewQuery::parse(none).unwrap(), "cities/").await.unwrap();
        assert_eq!(warnings(&client, "SELECT * FROM 'cities/'").await, "", "a view can be empty");
        let bob = restricted_client(&world, "bob", &[("read", "person/7")]).await;
        let found = warnings(&bob, "SELECT n FROM 'person/700'").await;
        assert!(found.starts_with("no row has the prefix"), "a hidden schema must have no effect: {found}");
    });
}

#[test]
fn a_hidden_field_fails_a_query_and_a_view() {
    for_seeds("a_hidden_field_fails_a_query_and_a_view", [1], |world| async move {
        let client = world.start_single_node().await;
        load_people(&client).await;
        let rare = (0..300).map(|n| (format!("pop/{n:03}"), json!({ "n": n }).to_string()));
        let last = ("pop/300".to_owned(), json!({"n": 300, "Key": "a", "Value": {"x": 5}}).to_string());
        load(&client, rare.chain([last])).await;
        for (text, word) in [
            ("SELECT avg(value) FROM person", "value"),
            ("SELECT \"value\" FROM person WHERE value > 1", "value"),
            ("SELECT n city FROM 'plain/'", "city"),
            ("SELECT n FROM 'pop/' ORDER BY Value DESC LIMIT 1", "value"),
            ("SELECT Value.x FROM 'pop/'", "value"),
            ("SELECT Key FROM 'pop/'", "key"),
            ("SELECT n FROM 'pop/3' WHERE Key = 'a'", "key"),
        ] {
            let error = try_query(&client, text, QueryOptions::default()).await.unwrap_err().to_string();
            assert!(error.starts_with(&format!("{word} is ambiguous")), "{text}: {error}");
        }
        for (text, expected) in [
            ("SELECT key(), typeof(value()) FROM 'pop/' WHERE \"Key\" = 'a'", json!([["pop/300", "object"]])),
            ("SELECT key, value.Value.x FROM 'pop/' WHERE key > 'pop/299'", json!([["pop/300", 5]])),
            ("SELECT count(*) AS value FROM person ORDER BY value", json!([[40]])),
        ] {
            assert_eq!(query(&client, text).await, expected, "{text}");
        }

        serve(&world, 0);
        let sum = |prefix| ViewQuery::parse(&format!("SELECT sum(Value) FROM '{prefix}'")).unwrap();
        let refused = View::create(&client, "first", &sum("plain/"), "first/").await.unwrap_err();
        assert!(refused.to_string().contains("is ambiguous"), "{refused}");
        let view = View::create(&client, "last", &sum("pop/"), "last/").await.unwrap();
        assert!(view.wait_for(&client, None).await.unwrap().error.unwrap().contains("is ambiguous"));
    });
}

#[test]
fn long_integers_are_exact_or_the_statement_fails() {
    for_seeds("long_integers_are_exact_or_the_statement_fails", [1], |world| async move {
        let client = world.start_single_node().await;
        // These IDs have the same nearest float, and descend with their keys.
        let id = |n: u64| 12_345_678_901_234_567_892 - n;
        load(&client, (0..3).map(|n| (format!("u/{n}"), json!({ "id": id(n) }).to_string()))).await;
        for index in ["false", "true"] {
            let schema = format!(
                r#"{{"title": "u", "x-prefix": "u/", "properties": {{"id": {{"type": "integer", "x-index": {index}}}}}}}"#
            );
            client.apply_schema(&schema).await.unwrap();
            for (text, expected) in [
                ("SELECT key FROM u WHERE id = 12345678901234567891", json!([["u/1"]])),
                ("SELECT key FROM u WHERE id > 12345678901234567891", json!([["u/0"]])),
                ("SELECT id FROM u ORDER BY id LIMIT 1", json!([[id(2)]])),
                (
                    "SELECT key FROM u WHERE id IN (12345678901234567891, 12345678901234567892) ORDER BY id LIMIT 1",
                    json!([["u/1"]]),
                ),
                ("SELECT count(DISTINCT id), min(CAST(id AS TEXT)) FROM u", json!([[3, id(2).to_string()]])),
            ] {
                assert_eq!(query(&client, text).await, expected, "{text}");
            }
        }
        let overflow =
            try_query(&client, "SELECT sum(id) FROM u", QueryOptions::default()).await.unwrap_err();
        assert!(format!("{overflow:?}").contains("overflow"), "{overflow:?}");
        serve(&world, 0);
        for (name, key, rows) in [("number", "id", 0), ("text", "CAST(id AS TEXT)", 3)] {
            let query = ViewQuery::parse(&format!("SELECT count(*) FROM u GROUP BY {key}")).unwrap();
            let view = View::create(&client, name, &query, &format!("{name}/")).await.unwrap();
            let status = view.wait_for(&client, None).await.unwrap();
            assert_eq!((status.rows, status.error.is_some()), (rows, rows == 0), "{status:?}");
        }
    });
}

#[test]
fn a_query_can_name_a_schema_and_use_aliases_and_times() {
    for_seeds("a_query_can_name_a_schema_and_use_aliases_and_times", [1], |world| async move {
        let admin = world.start_single_node().await;
        load_people(&admin).await;
        let years = ViewQuery::parse("SELECT year(person.at) y, count(*) n FROM person GROUP BY y").unwrap();
        let view = View::create(&admin, "years", &years, "years/").await.unwrap();
        assert_eq!(view.source, "person/");
        assert_eq!(ViewQuery::parse(&view.query).err(), None, "{}", view.query);

        let ann = restricted_client(&world, "ann", &[("read", "person/")]).await;
        for (text, expected) in [
            ("SELECT p.key k, p.home.zip FROM Person p WHERE p.n = 3", json!([["person/03", 1]])),
            ("SELECT -n AS n FROM person p ORDER BY p.n DESC LIMIT 1", json!([[-39]])),
            ("SELECT count(*) AS n FROM person WHERE n > 37", json!([[2]])),
            ("SELECT city, sum(n) AS n FROM person GROUP BY city HAVING n > 390", json!([["Lima", 400]])),
            (
                "SELECT year(at) y, count(*) FROM person WHERE at >= DATE '1991-01-01' GROUP BY y",
                json!([[1991, 20]]),
            ),
            ("SELECT count(DISTINCT now()), max(CURRENT_DATE = date('now')) FROM person", json!([[1, true]])),
            (
                "SELECT group_concat(DISTINCT city), group_concat(phone) FROM person",
                json!([["Lima,Oslo", null]]),
            ),
            (
                "SELECT string_agg(n, '; ' ORDER BY city, n DESC) FROM person WHERE n < 4",
                json!([["3; 1; 2; 0"]]),
            ),
        ] {
            assert_eq!(query(&ann, text).await, expected, "{text}");
        }
        let misspelled = try_query(&ann, "SELECT n FROM persons", QueryOptions::default()).await.unwrap_err();
        assert_eq!(misspelled.to_string(), "there is no schema named persons; did you mean person?");
        let bob = restricted_client(&world, "bob", &[("read", "plain/")]).await;
        let hidden = try_query(&bob, "SELECT n FROM person", QueryOptions::default()).await.unwrap_err();
        assert!(hidden.to_string().starts_with("there is no schema named person; write a key"), "{hidden}");
    });
}
