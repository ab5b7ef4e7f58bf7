//! Finds a query's rows through a secondary index, if that is likely to be cheaper than a scan.
//!
//! There are no statistics, so the planner probes: it reads an index's matching entries up to a limit. If they end
//! before the limit, their keys replace the scan's ranges. Otherwise so many rows match that the lookups would cost
//! about as much as the scan. The shards apply the whole filter in both cases, so the choice cannot change the result.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::time::Duration;

use futures_util::TryStreamExt;

use nodenomad_client::{Client, Error};
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::time::Timestamp;
use nodenomad_query::Expr;

use super::compile::Query;
use super::key_ranges::{Interval, intervals_of};

/// An index is not used if more of its entries match.
pub const INDEX_ENTRIES_MAX: usize = 20_000;
/// An index is not used if the matching keys have more bytes.
const KEYS_MAX_BYTES: usize = 8 << 20;
/// An index is not used for a longer `IN` list, because each value costs a request.
const INTERVALS_MAX: usize = 256;
/// A query does not need the meta shard, so it waits only this long for the schema.
const SCHEMA_TIMEOUT: Duration = Duration::from_secs(1);

/// The result of a lookup.
pub(super) struct IndexLookup {
    pub(super) field: String,
    /// One range for each row that can match, in key order.
    pub(super) rows: Vec<KeyRange>,
}

/// Returns `None` if the query should scan its ranges.
pub(super) async fn look_up(
    client: &Client,
    query: &Query,
    at: Timestamp,
) -> Result<Option<IndexLookup>, Error> {
    let conditions = conditions_by_field(query.program.filter.as_ref());
    let [scanned] = query.ranges.as_slice() else { return Ok(None) };
    if conditions.is_empty() || *scanned == KeyRange::of(&scanned.start) {
        return Ok(None);
    }
    let Ok(Some(schema)) = client.with_timeout(SCHEMA_TIMEOUT).schema_of(query.prefix.as_bytes()).await
    else {
        return Ok(None);
    };
    // The indexes of a graph cover only its vertices.
    if schema.schema.graph().is_some() {
        return Ok(None);
    }
    for (field, conditions) in conditions {
        let Some(index) = schema.index("", &field, at) else { continue };
        let mut entries = vec![index.all()];
        let mut is_narrowed = false;
        for intervals in conditions {
            let ranges: Option<Vec<KeyRange>> =
                intervals.into_iter().map(|interval| index.range(interval)).collect();
            if let Some(ranges) = ranges {
                (entries, is_narrowed) = (intersect(&entries, &ranges), true);
            }
        }
        if !is_narrowed {
            continue;
        }
        match read_keys(client, entries, at).await {
            Ok(Some(keys)) => {
                let rows = keys.iter().filter(|key| scanned.contains(key)).map(KeyRange::of).collect();
                return Ok(Some(IndexLookup { field, rows }));
            }
            Ok(None) => {}
            // An index needs permission for the whole prefix of its schema.
            Err(Error::Forbidden(_)) => return Ok(None),
            Err(error) => return Err(error),
        }
    }
    Ok(None)
}

/// Returns, for each field, the intervals of each of its conditions. Fields with an equality come first.
fn conditions_by_field(filter: Option<&Expr>) -> Vec<(String, Vec<Vec<Interval>>)> {
    let mut fields = BTreeMap::<String, Vec<Vec<Interval>>>::new();
    for condition in filter.map(Expr::conjuncts).unwrap_or_default() {
        if let Some((Expr::Field(field), intervals)) = intervals_of(condition)
            && intervals.len() <= INTERVALS_MAX
        {
            fields.entry(field.clone()).or_default().push(intervals);
        }
    }
    let is_equality = |(low, high): &Interval| matches!(low, Bound::Included(_)) && low == high;
    let mut fields: Vec<_> = fields.into_iter().collect();
    fields.sort_by_key(|(_, conditions)| !conditions.iter().flatten().any(is_equality));
    fields
}

fn intersect(some: &[KeyRange], others: &[KeyRange]) -> Vec<KeyRange> {
    let pairs = some.iter().flat_map(|one| others.iter().map(|other| one.intersection(other)));
    pairs.filter(|range| !range.is_empty()).collect()
}

/// Returns `None` if too many entries match.
async fn read_keys(
    client: &Client,
    entries: Vec<KeyRange>,
    at: Timestamp,
) -> Result<Option<BTreeSet<Key>>, Error> {
    let (mut keys, mut bytes) = (BTreeSet::new(), 0);
    for range in entries {
        let mut names = client.index_keys(range, at);
        while let Some(name) = names.try_next().await? {
            bytes += name.len();
            keys.insert(Key::FIRST_USER.sibling(&name));
            if keys.len() > INDEX_ENTRIES_MAX || bytes > KEYS_MAX_BYTES {
                return Ok(None);
            }
        }
    }
    Ok(Some(keys))
}
