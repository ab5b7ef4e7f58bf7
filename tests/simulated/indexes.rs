//! Compares secondary indexes with the rows that they describe, without the code that computes index entries.

use std::collections::BTreeSet;
use std::ops::Bound;

use bytes::Bytes;
use futures_util::TryStreamExt;
use nodenomad_client::{Client, Error, RangeQuery};
use serde_json::Value;

/// The result of comparing derived data with its source rows.
#[derive(Debug)]
pub enum Comparison {
    /// Both agree. Holds the number of derived rows.
    Equal(usize),
    /// Describes the first difference.
    Different(String),
}

/// Checks that each ready index of a schema lists exactly the rows of one snapshot, ordered by value and key, and that
/// unique values occur once.
pub async fn compare_indexes(client: &Client, schema: &str) -> Result<Comparison, Error> {
    let snapshot = client.fresh_snapshot().await?;
    let stored = client.schema(schema).await?.expect("the schema exists");
    let rows: Vec<_> = snapshot.range(RangeQuery::new(stored.range())).try_collect().await?;
    let mut entries = 0;
    for record in &stored.record.indexes {
        let field = &record.field;
        let Some(index) = stored.index("", field, snapshot.at()) else { continue };
        let values = rows.iter().filter_map(|row| {
            let value = serde_json::from_slice::<Value>(&row.value).unwrap()[field].take();
            (!value.is_null()).then(|| ((value.as_i64(), value.as_str().map(str::to_owned)), row.key.clone()))
        });
        let sorted: BTreeSet<_> = values.collect();
        let distinct: BTreeSet<_> = sorted.iter().map(|(value, _)| value).collect();
        if record.unique && distinct.len() != sorted.len() {
            return Ok(Comparison::Different(format!("{field} has duplicates: {sorted:?}")));
        }
        let all = index.range((Bound::Unbounded, Bound::Unbounded)).unwrap();
        let found: Vec<Bytes> = client.index_keys(all, snapshot.at()).try_collect().await?;
        if !found.iter().eq(sorted.iter().map(|(_, key)| key)) {
            let difference = format!("the index on {field} lists {found:?}, but the rows are {sorted:?}");
            return Ok(Comparison::Different(difference));
        }
        entries += found.len();
    }
    Ok(Comparison::Equal(entries))
}
