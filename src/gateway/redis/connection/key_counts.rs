//! The `Keyspace` section of `INFO`, from a bounded keys-only scan of each database.
//!
//! Migration tools copy only the databases that this section lists, so a scan never ends before it has found a key or the
//! end of its database. It seeks past the pages of a large collection, and uses no snapshot, which would hide the memory
//! tier. If it ends early, the count is estimated from the shards' numbers of rows.

use futures_util::future::try_join_all;
use nodenomad_client::{Client, Error, RangeQuery, StoredRow};
use nodenomad_gateway::Host;
use nodenomad_model::data::key::{Database, Key, KeyRange};
use nodenomad_model::data::row::RowKind;

/// A scan that has found a key ends after this many rows, or (below) batches.
const ROWS_MAX: u64 = 20_000;
const BATCHES_MAX: usize = 64;
/// The limit of the first batch, and of the batch after a seek, which may again have only pages.
const SMALL_BATCH_ROWS: u64 = 128;

/// What the scan of one database has found.
#[derive(Default)]
struct KeyCounts {
    /// Includes the pages that were read.
    rows: u64,
    keys: u64,
    expiring: u64,
    ttl_sum_ms: u128,
    is_complete: bool,
}

/// The name and the counts of each database that has keys.
pub async fn lines(client: &Client, host: &Host) -> Result<Vec<(String, String)>, Error> {
    let databases: Vec<Database> = (0..Database::COUNT).filter_map(Database::new).collect();
    let now_ms = host.now_ms();
    let counted = try_join_all(databases.iter().map(|database| count(client, *database, now_ms))).await?;
    let used: Vec<_> = databases.into_iter().zip(counted).filter(|(_, counts)| counts.keys > 0).collect();
    let large: Vec<KeyRange> =
        used.iter().filter(|(_, it)| !it.is_complete).map(|(database, _)| database.range()).collect();
    let shards = if large.is_empty() { Vec::new() } else { host.estimated_keys().await? };
    let line = |(database, counts): (Database, KeyCounts)| {
        let rows = if counts.is_complete { 0 } else { estimate(&database.range(), &large, &shards) };
        let keys = counts.keys.max(rows * counts.keys / counts.rows);
        let average_ms = counts.ttl_sum_ms.checked_div(counts.expiring.into()).unwrap_or(0);
        let expires = counts.expiring * keys / counts.keys;
        (format!("db{}", database.number()), format!("keys={keys},expires={expires},avg_ttl={average_ms}"))
    };
    Ok(used.into_iter().map(line).collect())
}

/// Counts the first keys of a database.
async fn count(client: &Client, database: Database, now_ms: u64) -> Result<KeyCounts, Error> {
    let mut counts = KeyCounts::default();
    let mut rest = database.range();
    let mut limit = SMALL_BATCH_ROWS;
    let mut batches = 0;
    while counts.keys == 0 || counts.rows < ROWS_MAX && batches < BATCHES_MAX {
        let query = RangeQuery { limit: Some(limit), ..RangeQuery::new(rest.clone()) };
        let rows = client.first_stored_keys(query).await?;
        let Some(last) = rows.last() else { return Ok(KeyCounts { is_complete: true, ..counts }) };
        (rest.start, limit) = match end_of_pages(last) {
            Some(end) => (end, SMALL_BATCH_ROWS),
            None => (last.key.successor(), ROWS_MAX.min(limit * 4)),
        };
        batches += 1;
        counts.rows += rows.len() as u64;
        for row in rows.iter().filter(|row| row.kind != RowKind::Page) {
            counts.keys += 1;
            counts.expiring += u64::from(row.expires_at_ms.is_some());
            counts.ttl_sum_ms += u128::from(row.expires_at_ms.unwrap_or(0).saturating_sub(now_ms));
        }
    }
    Ok(counts)
}

/// If the row is a page, returns the key after all pages of its collection.
fn end_of_pages(row: &StoredRow) -> Option<Key> {
    let (owner, generation) = row.key.owner_of_page().filter(|_| row.kind == RowKind::Page)?;
    owner.pages(generation).end.filter(|end| *end > row.key)
}

/// Estimates the rows of one large database, assuming that each shard's rows are spread evenly over the large
/// databases that overlap it.
fn estimate(database: &KeyRange, large: &[KeyRange], shards: &[(KeyRange, u64)]) -> u64 {
    let overlaps = |shard: &KeyRange, range: &KeyRange| !shard.intersection(range).is_empty();
    let own = shards.iter().filter(|(shard, _)| overlaps(shard, database));
    own.map(|(shard, rows)| rows / large.iter().filter(|range| overlaps(shard, range)).count() as u64).sum()
}
