//! Schemas in a simulated cluster: validation, indexes, online changes, the fence, and faults.

mod changes;
mod faults;
mod fence;
mod migrations;
mod upgrade;
mod writes;

use std::collections::BTreeSet;
use std::ops::Bound;

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_client::schema::{CheckReport, StoredSchema};
use nodenomad_client::{Client, Error, RangeQuery};
use serde_json::{Value, json};

const MAIL: &str = r#""mail": {"type": ["string", "null"], "x-unique": true}"#;
const AGE: &str = r#""age": {"type": "integer", "x-index": true}"#;

/// Returns the schema `person`, for the keys that start with `p`.
fn person(properties: &[&str]) -> String {
    format!(r#"{{"title": "person", "x-prefix": "p", "properties": {{{}}}}}"#, properties.join(", "))
}

fn row(mail: impl ToString, age: u64) -> String {
    json!({"mail": mail.to_string(), "age": age}).to_string()
}

async fn check(client: &Client) -> CheckReport {
    client.check_schema("person", &|_, _| {}).await.unwrap()
}

#[track_caller]
fn assert_violates<T: std::fmt::Debug>(result: Result<T, Error>, rule: &str) {
    let error = result.unwrap_err();
    assert!(error.schema_violation().is_some_and(|violation| violation.contains(rule)), "{error:?}");
}

/// Asserts that each ready index lists exactly the rows of one snapshot, ordered by value and key, and that unique
/// values occur once. Returns the number of entries. This does not use the code that computes entries.
async fn assert_indexes_equal_rows(client: &Client, name: &str) -> Result<usize, Error> {
    let snapshot = client.fresh_snapshot().await?;
    let stored: StoredSchema = client.schema(name).await?.expect("the schema exists");
    let rows: Vec<_> = snapshot.range(RangeQuery::new(stored.range())).try_collect().await?;
    let mut entries = 0;
    for record in &stored.record.indexes {
        let Some(index) = stored.index("", &record.field, snapshot.at()) else { continue };
        let values = rows.iter().filter_map(|row| {
            let value = serde_json::from_slice::<Value>(&row.value).unwrap()[&record.field].take();
            (!value.is_null()).then(|| ((value.as_i64(), value.as_str().map(str::to_owned)), row.key.clone()))
        });
        let sorted: BTreeSet<_> = values.collect();
        let distinct: BTreeSet<_> = sorted.iter().map(|(value, _)| value).collect();
        assert!(!record.unique || distinct.len() == sorted.len(), "duplicates: {sorted:?}");
        let all = index.range((Bound::Unbounded, Bound::Unbounded)).unwrap();
        let found: Vec<Bytes> = client.index_keys(all, snapshot.at()).try_collect().await?;
        assert_eq!(
            found,
            Vec::from_iter(sorted.into_iter().map(|(_, key)| key)),
            "the index on {}",
            record.field
        );
        entries += found.len();
    }
    Ok(entries)
}
