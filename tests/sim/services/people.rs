//! Rows with a schema, a unique index and plain indexes, of which one is built and dropped repeatedly.
//!
//! *indexes*: in every snapshot, each ready index lists exactly the rows, and no unique value occurs twice.

use nodenomad_client::schema::SchemaError;
use nodenomad_client::{Client, Error, Expected, PutOptions, Txn};
use nodenomad_simulation::indexes::{Comparison, compare_indexes};
use serde_json::{Value, json};

use super::run::Run;

pub const PREFIX: &str = "p";
const SCHEMA: &str = "person";
const KEYS: u64 = 30;
const MAILS: u64 = 40;
/// No workload changes this row.
const STABLE: &str = "p-stable";

fn schema(has_score_index: bool) -> String {
    let properties = json!({
        "mail": { "type": "string", "x-unique": true },
        "city": { "type": "string", "x-index": true },
        "score": if has_score_index { json!({ "type": "integer", "x-index": true }) } else { json!({ "type": "integer" }) },
    });
    json!({ "title": SCHEMA, "x-prefix": PREFIX, "properties": properties }).to_string()
}

/// Spreads the keys over `p0` to `p9`.
fn key(number: u64) -> String {
    format!("{PREFIX}{}{}", number % 10, number / 10)
}

fn person(run: &Run, mail: u64) -> Value {
    let mut person = run.document();
    person["mail"] = json!(format!("mail{mail}"));
    person
}

async fn apply(run: &Run, has_score_index: bool) {
    let apply = async || Ok(run.client.apply_schema(&schema(has_score_index)).await?.schema);
    let stored = run.eventually("indexes: the schema is applied", apply).await;
    assert_eq!((stored.state(), stored.record.indexes.len()), ("ready", 2 + usize::from(has_score_index)));
}

pub async fn prepare(run: &Run) {
    run.put(STABLE, &json!({ "mail": "stable", "city": "Bern", "score": 1 })).await;
    for number in 0..KEYS / 3 {
        run.put(&key(number), &person(run, number)).await;
    }
    apply(run, false).await;
}

pub async fn work(run: &Run) {
    tokio::join!(biased; write(run), write(run), change_indexes(run), compare_often(run));
    // No worker finishes an interrupted change, so the operator repeats it.
    apply(run, true).await;
    run.eventually("indexes: a duplicate is refused", async || {
        match run.client.put(b"p-duplicate", json!({ "mail": "stable" }).to_string()).await {
            Ok(_) => panic!("indexes: a duplicate was accepted"),
            Err(error) if is_duplicate(&error) => Ok(()),
            Err(error) => Err(error.into()),
        }
    })
    .await;
    let entries =
        run.eventually("indexes: they are compared", async || Ok(compare(run, &run.client).await?)).await;
    assert!(entries >= 3, "indexes: the stable row has three entries");
}

fn is_duplicate(error: &Error) -> bool {
    error.schema_violation().is_some_and(|violation| violation.contains("must be unique"))
}

async fn write(run: &Run) {
    let client = run.workload_client("people").await;
    while run.pause(50, 500).await {
        let keys = [key(run.below(KEYS)), key(run.below(KEYS))];
        let [one, other] = keys.each_ref().map(String::as_bytes);
        let value = person(run, run.below(MAILS)).to_string();
        let expiring = PutOptions { ttl: Some(run.world.random_duration_ms(100, 3000)), condition: None };
        let swap = |txn: Txn| async move {
            if let (Some(first), Some(second)) = (txn.get(one).await?, txn.get(other).await?) {
                txn.put(one, second.value)?;
                txn.put(other, first.value)?;
            }
            Ok::<_, Error>(())
        };
        let result = match run.below(7) {
            0 => client.delete(one).await.map(drop),
            1 => client.cas(one, Expected::Absent, value).await.map(drop),
            2 => client.put_with(one, value, &expiring).await.map(drop),
            3 => client.txn(swap).await,
            _ => client.put(one, value).await.map(drop),
        };
        match result {
            Ok(()) => run.count("indexed writes", 1),
            Err(error) if is_duplicate(&error) => run.count("duplicates refused", 1),
            Err(error @ (Error::Invalid(_) | Error::Internal(_))) => panic!("indexes: {error:?}"),
            Err(_) => {}
        }
    }
}

async fn change_indexes(run: &Run) {
    let client = run.workload_client("schemas").await;
    let mut has_score_index = true;
    while run.pause(1000, 4000).await {
        match client.apply_schema(&schema(has_score_index)).await {
            Ok(_) => run.count("schema changes", 1),
            Err(SchemaError::Request(_) | SchemaError::NotInForce | SchemaError::Conflict { .. }) => {}
            Err(error) => panic!("indexes: {error:?}"),
        }
        // The next change may replace one that was interrupted.
        has_score_index = !has_score_index;
    }
}

async fn compare_often(run: &Run) {
    let client = run.workload_client("indexes").await;
    while run.pause(500, 2000).await {
        _ = compare(run, &client).await;
    }
}

/// Returns the number of index entries.
async fn compare(run: &Run, client: &Client) -> Result<usize, Error> {
    match compare_indexes(client, SCHEMA).await? {
        Comparison::Equal(entries) => {
            run.count("index entries", entries);
            Ok(entries)
        }
        Comparison::Different(difference) => panic!("indexes: {difference}"),
    }
}

/// Removes one entry of a random index, which the comparison must notice.
pub async fn plant_corruption(run: &Run) {
    let index = run.below(3) as usize;
    let corrupt = async || {
        let stored = run.client.schema(SCHEMA).await?.expect("the schema exists");
        let row = run.client.get(STABLE.as_bytes()).await?.expect("no workload deletes this row");
        let document = nodenomad_query::Value::from_stored(&row.value)?;
        let txn = run.client.begin();
        txn.remove(stored.entries(STABLE.as_bytes(), &document).swap_remove(index).1)?;
        txn.commit().await?;
        Ok(compare_indexes(&run.client, SCHEMA).await?)
    };
    let comparison = run.eventually("progress: an index is corrupted", corrupt).await;
    assert!(matches!(comparison, Comparison::Different(_)), "a missing index entry was not detected");
}
