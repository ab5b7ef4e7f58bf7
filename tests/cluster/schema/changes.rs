//! Online changes of a schema: evolution rules, concurrent changes, rollbacks and migrations.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::TryStreamExt;
use futures_util::future::join;
use nodenomad_client::schema::{ApplyOptions, Migration, Phase, SchemaError};
use nodenomad_client::{Client, PutOptions, RangeQuery};
use nodenomad_model::data::key::KeyRange;
use nodenomad_net::fault::{Armed, Knob, Point, arm};
use nodenomad_net::wire::ClassChange;
use nodenomad_net::wire::admin_request::Body;
use nodenomad_simulation::{for_first, for_seeds};
use serde_json::{Value, json};
use tokio::time::{sleep, timeout};

use super::{AGE, MAIL, assert_indexes_equal_rows, assert_violates, check, person, row};

async fn refusal(client: &Client, text: &str) -> String {
    format!("{:?}", client.apply_schema(text).await.unwrap_err())
}

async fn migrate(client: &Client, text: &str, migration: &Migration) -> Result<u64, SchemaError> {
    client.migrate(&client.plan_schema(text).await?, migration, &|_, _| {}).await
}

#[test]
fn stricter_versions_need_matching_rows() {
    for_seeds("stricter_versions_need_matching_rows", [1], |world| async move {
        let client = world.start_single_node().await;
        let (plain, as_text) = (r#""age": {"type": "integer"}"#, person(&[r#""age": {"type": "string"}"#]));
        for n in 0..12 {
            client.put(format!("p{n}").as_bytes(), row("same", n)).await.unwrap();
        }
        let Err(SchemaError::Rows { rows: 12, examples }) = client.apply_schema(&as_text).await else {
            panic!()
        };
        assert_eq!(examples.len(), 10);
        assert!(client.apply_schema(&person(&[plain])).await.unwrap().is_new_version);
        assert!(!client.apply_schema(&person(&[plain])).await.unwrap().is_new_version);
        let required = person(&[plain]).replacen('{', r#"{"required": ["name"], "#, 1);
        assert!(refusal(&client, &required).await.contains("`name` is required"));
        assert!(refusal(&client, &person(&[plain, MAIL])).await.contains("rows: 11"));
        assert!(refusal(&client, &as_text.replace("\"p\"", "\"q\"")).await.starts_with("Impossible"));
        let nested = as_text.replace("\"p\"", "\"px\"").replace("person", "other");
        assert!(refusal(&client, &nested).await.contains("overlaps p of the schema person"));
        let memory =
            ClassChange { prefix: "p".into(), class: "ephemeral".to_owned(), ..ClassChange::default() };
        let refused = client.admin(Body::ClassChange(memory)).await.unwrap_err();
        assert!(refused.cause().to_string().contains("storage=memory"), "{refused:?}");
        assert_eq!(client.schema("person").await.unwrap().unwrap().record.version, 1);

        let partial = Migration::default().set("age = 'x'").unwrap().filter("age < 5").unwrap();
        assert!(matches!(migrate(&client, &as_text, &partial).await, Err(SchemaError::Rows { rows: 7, .. })));
        assert_eq!(
            migrate(&client, &as_text, &Migration::default().set("age = key").unwrap()).await.unwrap(),
            12
        );
        assert_violates(client.put(b"p1", row("a", 1)).await, "must have type string");

        client.apply_schema(&person(&[])).await.unwrap();
        assert!(refusal(&client, &as_text).await.contains("from before it was removed"));
        assert_eq!(migrate(&client, &person(&[]), &Migration::default().unset("age")).await.unwrap(), 12);
        client.apply_schema(&as_text).await.unwrap();
        let versions = client.schema_versions("person").await.unwrap();
        assert_eq!(Vec::from_iter(versions.iter().map(|stored| stored.record.version)), [1, 2, 3, 4]);
        assert!(check(&client).await.is_clean());
    });
}

#[test]
fn only_the_last_hundred_versions_are_kept() {
    for_seeds("only_the_last_hundred_versions_are_kept", [1], |world| async move {
        let client = world.start_single_node().await;
        for n in 0..103 {
            client
                .store_plan(&client.plan_schema(&person(&[&format!(r#""f{n}": {{}}"#)])).await.unwrap())
                .await
                .unwrap();
        }
        let versions = client.schema_versions("person").await.unwrap();
        assert_eq!((versions.len(), versions[0].record.version), (100, 4));
        client.drop_schema("person").await.unwrap();
        for properties in [&[][..], &[AGE], &[MAIL], &[]] {
            client.apply_schema(&person(properties)).await.unwrap();
        }
        assert_eq!(client.schema_versions("person").await.unwrap().len(), 4);
    });
}

#[test]
fn the_second_of_two_concurrent_changes_fails() {
    for_seeds("the_second_of_two_concurrent_changes_fails", [1], |world| async move {
        let client = world.start_single_node().await;
        client.apply_schema(&person(&[])).await.unwrap();
        let (options, texts) = (ApplyOptions::default(), [person(&[AGE]), person(&[MAIL])]);
        let both = join(
            client.apply_schema_with(&texts[0], &options),
            client.apply_schema_with(&texts[1], &options),
        );
        let ((Ok(_), Err(error)) | (Err(error), Ok(_))) = both.await else {
            panic!("exactly one change succeeds")
        };
        assert!(
            matches!(&error, SchemaError::Conflict { expected: 1, found: 2, changes } if changes.len() == 4),
            "{error:?}"
        );
    });
}

#[test]
fn a_schema_and_a_memory_class_cannot_both_win_a_race() {
    for_seeds("a_schema_and_a_memory_class_cannot_both_win_a_race", 1..5, |world| async move {
        let client = world.start_single_node().await;
        let plan = client.plan_schema(&person(&[])).await.unwrap();
        let memory =
            ClassChange { prefix: "p".into(), class: "ephemeral".to_owned(), ..ClassChange::default() };
        // The class change fetches the map first, so the schema does too.
        let store = async {
            client.newest_map().await.unwrap();
            client.store_plan(&plan).await
        };
        let (schema, class) = join(store, client.admin(Body::ClassChange(memory))).await;
        assert_ne!(schema.is_ok(), class.is_ok(), "{schema:?} {class:?}");
    });
}

#[test]
fn a_duplicate_that_arrives_during_the_change_rolls_it_back() {
    for_seeds("a_duplicate_that_arrives_during_the_change_rolls_it_back", [1], |world| async move {
        let client = world.start_single_node().await;
        client.apply_schema(&person(&[AGE])).await.unwrap();
        client.put(b"p1", row("same", 1)).await.unwrap();
        let is_checked = AtomicBool::new(false);
        let progress = |phase, _| _ = is_checked.fetch_or(phase == Phase::Checking, Ordering::Relaxed);
        let (text, options) =
            (person(&[AGE, MAIL]), ApplyOptions { progress: Some(&progress), ..Default::default() });
        let mut apply = Box::pin(client.apply_schema_with(&text, &options));
        // Stop polling the change once it has checked the only row, and write a key that it has passed.
        while !is_checked.load(Ordering::Relaxed) {
            assert!(timeout(Duration::ZERO, &mut apply).await.is_err());
            sleep(Duration::from_millis(1)).await;
        }
        client.put(b"p0", row("same", 2)).await.unwrap();
        let error = apply.await.unwrap_err();
        assert!(
            matches!(&error, SchemaError::Rows { examples, .. } if examples[0].contains("unique")),
            "{error:?}"
        );
        let stored = client.schema("person").await.unwrap().unwrap();
        assert_eq!((stored.record.version, stored.state(), stored.record.indexes.len()), (3, "ready", 1));
        client.delete(b"p0").await.unwrap();
        client.apply_schema(&text).await.unwrap();
        assert_eq!(assert_indexes_equal_rows(&client, "person").await.unwrap(), 2);
    });
}

#[test]
fn a_unique_index_is_enforced_until_its_replacement_is_ready() {
    for_seeds("a_unique_index_is_enforced_until_its_replacement_is_ready", [1], |world| async move {
        let client = world.start_single_node().await;
        let moved = person(&[r#""mail": {}"#]).replacen(
            '{',
            r#"{"x-indexes": [{"fields": ["mail"], "unique": true}], "#,
            1,
        );
        let stricter = person(&[MAIL, r#""age": {"type": "integer", "x-unique": true}"#]);
        client.apply_schema(&person(&[MAIL])).await.unwrap();
        for n in 10..30 {
            client.put(format!("p{n}").as_bytes(), row(n, n)).await.unwrap();
        }
        arm(Armed::generate(world.rng.fork()).without_points().with_knob(Knob::BatchOperations, 3));
        // The second change fails, because the ages are no longer unique when its index is built.
        for (text, mail, age) in [(&moved, "a", 1), (&stricter, "b", 29)] {
            let page_done = tokio::sync::Notify::new();
            let progress = |phase, _| {
                if phase == Phase::Indexing {
                    page_done.notify_one();
                }
            };
            let options = ApplyOptions { progress: Some(&progress), ..Default::default() };
            let mut apply = Box::pin(client.apply_schema_with(text, &options));
            tokio::select! {
                biased;
                () = page_done.notified() => {}
                ended = &mut apply => panic!("{ended:?}"),
            }
            assert_violates(client.put(b"p0", row(29, 0)).await, "must be unique");
            client.put(b"p1", row(mail, age)).await.unwrap();
            assert_eq!(apply.await.is_ok(), *text == moved);
            let stored = client.schema("person").await.unwrap().unwrap();
            assert_eq!((stored.state(), stored.maintained().count()), ("ready", 1));
            assert_eq!(stored.record.text.trim_end(), moved);
            assert_violates(client.put(b"p0", row(mail, 0)).await, "must be unique");
            assert!(check(&client).await.is_clean());
        }
    });
}

#[test]
fn interrupted_migration_changes_each_row_once() {
    for_first("interrupted_migration_changes_each_row_once", 1..3, |world| async move {
        let (client, text) = (world.start_cluster_split_at(3, vec![b"p3".to_vec()]).await, person(&[AGE]));
        let plan = client.plan_schema(&text).await.unwrap();
        client.apply_schema(&text).await.unwrap();
        let options = PutOptions { ttl: Some(Duration::from_secs(3600)), condition: None };
        for n in 10..50 {
            client.put_with(format!("p{n}").as_bytes(), row(n, n), &options).await.unwrap();
        }
        let scan =
            async || client.range(RangeQuery::new(KeyRange::user())).try_collect::<Vec<_>>().await.unwrap();
        let before = scan().await;
        let armed =
            Armed::generate(world.rng.fork()).without_points().with_points(&[(Point::LostAnswer, 200)]);
        arm(armed.with_knob(Knob::BatchOperations, 3));
        let migration = Migration::default().set("age = age + 100").unwrap();
        let mut pauses = 0;
        // The last rows are left to a run that is not interrupted, because a run after the end starts a new migration.
        while client.migration_position(&plan.next, &migration).await.unwrap().is_none_or(|key| key < "p36") {
            let page_done = tokio::sync::Notify::new();
            let progress = |phase, _| {
                if phase == Phase::Migrating {
                    page_done.notify_one();
                }
            };
            let current = client.plan_schema(&text).await.unwrap();
            let pause = async {
                page_done.notified().await;
                sleep(world.random_duration_ms(0, 15)).await;
            };
            tokio::select! {
                biased;
                () = pause => pauses += 1,
                ended = client.migrate(&current, &migration, &progress) => panic!("{ended:?}"),
            }
        }
        assert!(pauses > 3, "{pauses} pauses");
        assert_eq!(migrate(&client, &text, &migration).await.unwrap(), 40);
        assert_eq!(client.migration_position(&plan.next, &migration).await.unwrap(), None);
        for ((n, before), after) in (10..50).zip(before).zip(scan().await) {
            let value: Value = serde_json::from_slice(&after.value).unwrap();
            assert_eq!(
                (value, after.expires_at_ms),
                (json!({"mail": n.to_string(), "age": n + 100}), before.expires_at_ms)
            );
        }
        assert_eq!(assert_indexes_equal_rows(&client, "person").await.unwrap(), 40);
    });
}
