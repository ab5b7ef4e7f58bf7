//! Schemas in a simulated cluster: validation, indexes, online changes, the fence, and faults.

mod changes;
mod faults;
mod fence;
mod migrations;
mod writes;

use nodenomad_client::schema::CheckReport;
use nodenomad_client::{Client, Error};
use nodenomad_simulation::indexes::{Comparison, compare_indexes};
use serde_json::json;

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

/// Asserts that the ready indexes of a schema equal its rows. Returns the number of entries.
async fn assert_indexes_equal_rows(client: &Client, name: &str) -> Result<usize, Error> {
    match compare_indexes(client, name).await? {
        Comparison::Equal(entries) => Ok(entries),
        Comparison::Different(difference) => panic!("{difference}"),
    }
}
