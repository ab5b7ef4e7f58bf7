//! Finds a query's rows through a secondary index, if that is likely to be cheaper than a scan.
//!
//! The shards apply the whole filter in both cases, and the client sorts, so the choice cannot change the result.

use std::time::Duration;

use futures_util::TryStreamExt;
use nodenomad_client::data::index_reader::{
    ENTRIES_MAX, IndexRequest, KEYS_MAX_BYTES, OrderedLookup, SortKey,
};
use nodenomad_client::{Client, Error, RangeQuery};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use nodenomad_query::{Dialect, Output};

use super::compile::{Order, Query};

/// An index is not used if more of its entries match.
pub const INDEX_ENTRIES_MAX: usize = ENTRIES_MAX;
/// A query does not need the meta shard, so it waits only this long for the schema.
pub(super) const SCHEMA_TIMEOUT: Duration = Duration::from_secs(1);

/// How a query finds its rows.
pub(super) enum Access {
    Scan,
    /// The query's ranges are the keys that this index lists.
    Lookup(String),
    /// The query reads rows in the order of an index, until it has enough.
    Ordered(OrderedLookup),
}

/// Chooses the access, and replaces the query's ranges by the result of a lookup.
pub(super) async fn choose_access(
    client: &Client,
    query: &mut Query,
    at: Timestamp,
) -> Result<Access, Error> {
    let order = sort_keys(query);
    let [scanned] = query.ranges.as_slice() else { return Ok(Access::Scan) };
    let filter = query.program.filter.as_ref();
    if (filter.is_none() && order.is_empty()) || *scanned == KeyRange::of(&scanned.start) {
        return Ok(Access::Scan);
    }
    let Ok(Some(schema)) = client.with_timeout(SCHEMA_TIMEOUT).schema_of(query.prefix.as_bytes()).await
    else {
        return Ok(Access::Scan);
    };
    // The indexes of a graph cover only its vertices.
    if schema.schema.graph().is_some() {
        return Ok(Access::Scan);
    }
    let is_whole = *scanned == schema.range();
    let mut request = IndexRequest { label: "", filter, order: &order, dialect: Dialect::Sql, at };
    let mut choice = schema.choose_indexes(&request);
    // Nearly all entries could belong to rows outside the query's range.
    if !is_whole && choice.ordered.as_ref().is_some_and(|order| !order.lookup.is_exact) {
        request.order = &[];
        choice = schema.choose_indexes(&request);
    }
    // An index needs permission for the whole prefix of its schema.
    let found = match client.probe_indexes(&choice, KEYS_MAX_BYTES, at).await {
        Err(Error::Forbidden(_)) => return Ok(Access::Scan),
        found => found?,
    };
    if let Some(found) = found {
        let rows = found.keys.iter().filter(|key| scanned.contains(key)).map(KeyRange::of).collect();
        query.ranges = rows;
        return Ok(Access::Lookup(found.index));
    }
    let Some(order) = choice.ordered else { return Ok(Access::Scan) };
    if !is_whole && let Some(range) = order.lookup.ranges.first() {
        let mut first =
            client.snapshot(at).range(RangeQuery { limit: Some(1), ..RangeQuery::new(range.clone()) });
        match first.try_next().await {
            Err(Error::Forbidden(_)) => return Ok(Access::Scan),
            other => other?,
        };
    }
    Ok(Access::Ordered(order))
}

/// Returns the sort keys of a query that needs only the first of its rows.
fn sort_keys(query: &Query) -> Vec<SortKey> {
    let (Order::Sorted(keys), Output::Rows(columns)) = (&query.order, &query.program.output) else {
        return Vec::new();
    };
    if query.rows_needed().is_none_or(|rows| rows > INDEX_ENTRIES_MAX as u64) {
        return Vec::new();
    }
    let keys = keys.iter().map(|(position, _, direction)| SortKey {
        expr: columns[*position].clone(),
        descending: direction.descending,
        nulls_first: direction.nulls_first,
    });
    keys.collect()
}
