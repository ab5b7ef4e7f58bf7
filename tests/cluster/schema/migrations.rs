//! Migrations and drops that are refused, or that fail after a write.

use futures_util::TryStreamExt;
use nodenomad_client::schema::{MigrateOptions, Migration, Phase, SchemaError};
use nodenomad_client::{Client, Effects, Error, RangeQuery};
use nodenomad_graph::{Graph, GraphOptions, Vertex};
use nodenomad_model::data::key::KeyRange;
use nodenomad_net::fault::{Armed, Knob, arm};
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::{SchemaApply, SchemaRequest, schema_request};
use nodenomad_simulation::{World, for_seeds};
use serde_json::json;
use tokio::sync::Notify;

use super::{AGE, MAIL, assert_indexes_equal_rows, assert_violates, person, row};
use crate::query::restricted_client;

const RANK: &str = r#""rank": {"type": "integer", "x-unique": true}"#;

fn set(assignments: &str) -> Migration {
    Migration::default().set(assignments).unwrap()
}

fn value(n: u64) -> String {
    json!({"mail": format!("U{n}"), "age": 1, "rank": n, "price": "1,50"}).to_string()
}

/// Writes the rows `p10` to `p21`. A page then has three rows.
async fn start(world: &World) -> (Client, String) {
    let client = world.start_single_node().await;
    let text = person(&[MAIL, AGE, RANK]);
    client.apply_schema(&text).await.unwrap();
    for n in 10..22 {
        client.put(format!("p{n}").as_bytes(), value(n)).await.unwrap();
    }
    arm(Armed::generate(world.rng.fork()).without_points().with_knob(Knob::BatchOperations, 3));
    (client, text)
}

async fn migrate(client: &Client, text: &str, migration: &Migration) -> Result<u64, SchemaError> {
    client.migrate(&client.plan_schema(text).await?, migration, &|_, _| {}).await
}

async fn field(client: &Client, name: &str) -> Vec<serde_json::Value> {
    let rows = client.range(RangeQuery::new(KeyRange::user()));
    let field = |value: &[u8]| serde_json::from_slice::<serde_json::Value>(value).unwrap()[name].take();
    rows.map_ok(|row| field(&row.value)).try_collect().await.unwrap()
}

#[test]
fn a_refused_migration_changes_nothing() {
    for_seeds("a_refused_migration_changes_nothing", [1], |world| async move {
        let (client, text) = start(&world).await;
        client.put(b"p99", r#"{"mail": "u21"}"#).await.unwrap();
        world.configure(&client, "value_max_bytes", "1000").await;
        let plan = client.plan_schema(&text).await.unwrap();
        let scan =
            async || client.range(RangeQuery::new(KeyRange::user())).try_collect::<Vec<_>>().await.unwrap();
        let before = scan().await;
        for (migration, problem) in [
            (set("email = Mail").unset("mail"), "no row has the field `Mail`"),
            (set("email = coalesce(Mail, '')"), "no row has the field `Mail`"),
            (set("price = CAST(price AS REAL)"), "has no value for the text"),
            (set("age = age * 100"), "p99: the field `age` must have type integer"),
            (set("mail = lower(mail)"), "p99: the field `mail` must be unique"),
            (set("rank = 21").filter("rank = 10").unwrap(), "p21: the field `rank` must be unique"),
            (set(&format!("long = '{}'", "x".repeat(1000))), "the maximum is 1000"),
        ] {
            let predicted = match client.preview_migration(&plan, &migration, &|_, _| {}).await {
                Ok(preview) => {
                    format!("{:?}", Vec::from_iter(preview.report.examples.iter().map(ToString::to_string)))
                }
                Err(error) => error.to_string(),
            };
            let refused = format!("{:?}", migrate(&client, &text, &migration).await);
            assert!(predicted.contains(problem) && refused.contains(problem), "{predicted} {refused}");
            assert_eq!(scan().await, before, "{problem}");
        }
        let unmatched = set("email = Mail").filter("age = 0").unwrap();
        assert_eq!(migrate(&client, &text, &unmatched).await.unwrap(), 0);
        for migration in [set("copies = 1").filter("copies IS NULL").unwrap(), set("n = coalesce(n, 0) + 1")]
        {
            assert_eq!(migrate(&client, &text, &migration).await.unwrap(), 13);
        }
    });
}

#[test]
fn rows_can_take_the_unique_values_of_later_pages() {
    for_seeds("rows_can_take_the_unique_values_of_later_pages", [1], |world| async move {
        let (client, text) = start(&world).await;
        assert_eq!(migrate(&client, &text, &set("rank = rank + 1")).await.unwrap(), 12);
        assert_eq!(field(&client, "rank").await, Vec::from_iter(11..23));
        let swap = set("rank = 30 - rank").filter("rank IN (13, 17)").unwrap();
        assert_eq!(migrate(&client, &text, &swap).await.unwrap(), 2);
        assert_eq!(field(&client, "rank").await, [11, 12, 17, 14, 15, 16, 13, 18, 19, 20, 21, 22]);
        assert_eq!(assert_indexes_equal_rows(&client, "person").await.unwrap(), 36);
    });
}

#[test]
fn a_failed_migration_reports_its_rows_and_stays_visible() {
    for_seeds("a_failed_migration_reports_its_rows_and_stays_visible", [1], |world| async move {
        let (client, text) = start(&world).await;
        let plan = client.plan_schema(&text).await.unwrap();
        let migration = set("age = age * 100");
        let page_done = Notify::new();
        let progress = |phase, _| {
            if phase == Phase::Migrating {
                page_done.notify_one();
            }
        };
        // Stop polling the migration after its first page, and write a row that its check has not seen.
        let mut run = Box::pin(client.migrate(&plan, &migration, &progress));
        tokio::select! {
            biased;
            () = page_done.notified() => {}
            ended = &mut run => panic!("{ended:?}"),
        }
        client.put(b"p99", "{}").await.unwrap();
        let Err(SchemaError::Request(error)) = run.await else { panic!("the last row is invalid") };
        let (changed, step) = error.partial().unwrap();
        assert!(changed == 12 && step.cause().to_string().contains("cannot migrate p99"), "{error:?}");

        let listed = client.unfinished_migrations(&plan.next).await.unwrap();
        let expected = "the migration `set age = age * 100` is unfinished; it has changed 12 rows, up to p21";
        assert_eq!(Vec::from_iter(listed.iter().map(ToString::to_string)), [expected]);
        let narrower = migration.clone().filter("age IS NOT NULL").unwrap();
        assert!(format!("{:?}", migrate(&client, &text, &narrower).await).contains(expected));
        let confirmed = MigrateOptions { ignore_unfinished: true, ..MigrateOptions::new(&|_, _| {}) };
        let repair = set("age = 1").filter("age IS NULL").unwrap();
        assert_eq!(client.migrate_with(&plan, &repair, &confirmed, &Effects::default()).await.unwrap(), 1);

        // After a restore of the old rows, continuing would skip them.
        for n in 10..22 {
            client.put(format!("p{n}").as_bytes(), value(n)).await.unwrap();
        }
        assert!(
            migrate(&client, &text, &migration).await.unwrap_err().to_string().contains("old value again")
        );
        let restart = MigrateOptions { restart: true, ..MigrateOptions::new(&|_, _| {}) };
        assert_eq!(client.migrate_with(&plan, &migration, &restart, &Effects::default()).await.unwrap(), 13);
        assert_eq!(field(&client, "age").await, [100; 13]);
        assert!(client.unfinished_migrations(&plan.next).await.unwrap().is_empty());
    });
}

#[test]
fn rows_in_the_new_form_are_not_migrated_again() {
    for_seeds("rows_in_the_new_form_are_not_migrated_again", [1], |world| async move {
        let (client, _) = start(&world).await;
        let text = person(&[AGE, RANK, r#""email": {"type": "string"}"#]);
        let migration = set("email = mail, age = age * 100").unset("mail");
        let plan = client.plan_schema(&text).await.unwrap();
        let page_done = Notify::new();
        let progress = |phase, _| {
            if phase == Phase::Migrating {
                page_done.notify_one();
            }
        };
        tokio::select! {
            biased;
            () = page_done.notified() => {}
            ended = client.migrate(&plan, &migration, &progress) => panic!("{ended:?}"),
        }
        for (key, value) in [
            ("p19", json!({"mail": "U19", "age": 1, "rank": 99})),
            ("p21", json!({"email": "changed", "age": 700})),
            ("p22", json!({"email": "added", "age": 800})),
        ] {
            client.put(key.as_bytes(), value.to_string()).await.unwrap();
        }
        assert_eq!(migrate(&client, &text, &migration).await.unwrap(), 11);
        assert_eq!(field(&client, "email").await[9..], ["U19", "U20", "changed", "added"]);
        assert_eq!(field(&client, "age").await[9..], [100, 100, 700, 800]);
    });
}

#[test]
fn a_migration_reads_the_id_of_a_vertex_but_cannot_set_it() {
    for_seeds("a_migration_reads_the_id_of_a_vertex_but_cannot_set_it", [1], |world| async move {
        let client = world.start_single_node().await;
        let graph = Graph::create(&client, "/g/", &GraphOptions::default()).await.unwrap();
        graph.put_vertex(&Vertex::new("ann")).await.unwrap();
        let text = client.schema("g").await.unwrap().unwrap().record.text;
        assert!(migrate(&client, &text, &set("slug = id, id = 7")).await.is_err());
        assert_eq!(migrate(&client, &text, &set("slug = id, label = label")).await.unwrap(), 1);
        assert_eq!(graph.vertex("ann").await.unwrap(), Some(Vertex::new("ann").with("slug", "ann")));
    });
}

#[test]
fn a_change_that_cannot_be_finished_does_not_start() {
    for_seeds("a_change_that_cannot_be_finished_does_not_start", [1], |world| async move {
        let client = world.start_single_node().await;
        client.put(b"p1", row("a", 1)).await.unwrap();
        client.apply_schema(&person(&[])).await.unwrap();
        client.set_class(b"p", "persistent", &["writes=available"]).await.unwrap();
        let required = person(&[]).replacen('{', r#"{"required": ["c"], "#, 1);
        let refused = migrate(&client, &required, &set("c = age")).await;
        assert!(matches!(refused, Err(SchemaError::Request(Error::Invalid(_)))), "{refused:?}");
        client.unset_class(b"p").await.unwrap();
        assert_eq!(client.apply_schema(&person(&[MAIL])).await.unwrap().schema.record.version, 2);

        let reader = restricted_client(&world, "reader", &[("config", ""), ("read", "p")]).await;
        let refused = migrate(&reader, &required, &set("c = age")).await;
        assert!(matches!(refused, Err(SchemaError::Request(Error::Forbidden(_)))), "{refused:?}");
        let operator = restricted_client(&world, "ops", &[("config", ""), ("write", "p")]).await;
        let refused = operator.drop_schema("person").await;
        assert!(matches!(refused, Err(SchemaError::Request(Error::Forbidden(_)))), "{refused:?}");
        // The meta leader also refuses a client that sends the first step without any check.
        let without_index = SchemaApply { text: person(&[]), expected_version: 2 };
        for body in
            [schema_request::Body::Drop("person".to_owned()), schema_request::Body::Apply(without_index)]
        {
            let refused = operator.admin(Body::Schema(SchemaRequest { body: Some(body) })).await;
            assert!(matches!(refused, Err(Error::Forbidden(_))), "{refused:?}");
        }
        let stored = reader.schema("person").await.unwrap().unwrap();
        assert_eq!((stored.record.version, stored.state()), (2, "ready"));
        assert_violates(operator.put(b"p2", row("a", 2)).await, "must be unique");
    });
}
