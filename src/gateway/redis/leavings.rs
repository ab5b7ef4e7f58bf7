//! Pages that belong to no collection any more.
//!
//! To delete, overwrite or outlive a large collection is one write of its row. Its pages stay behind, and their keys name
//! a life that is over: no command ever reads them. Whoever knows of some has them removed at once. Others, as those of
//! what ran out of time, are found by going through all that this node leads, now and then.

use std::time::Duration;

use futures_util::TryStreamExt;

use super::Door;
use nodenomad_client::{Client, Error, RangeQuery, Txn};
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::row::{RowKind, Version};
use nodenomad_node::replica::Replica;
use nodenomad_node::store::PageBounds;

/// How often all are looked for.
const LOOK_EVERY: Duration = Duration::from_secs(3600);
/// Younger ones may be of a collection that is being written: its head comes last (`backup::collections`).
const YOUNG_MS: u64 = 3600 * 1000;
/// Rows that are looked at before others have their turn, and bytes of them.
const ROWS_AT_ONCE: usize = 1000;
const BYTES_AT_ONCE: usize = 1 << 20;
const REST: Duration = Duration::from_millis(10);

/// Removes all pages in these ranges.
pub async fn remove(client: &Client, ranges: Vec<KeyRange>) -> Result<(), Error> {
    for range in ranges {
        loop {
            let query = RangeQuery { limit: Some(ROWS_AT_ONCE as u64), ..RangeQuery::new(range.clone()) };
            let keys: Vec<Key> = client
                .keys_and_pages(query)
                .map_ok(|listed| range.start.sibling(&listed.key))
                .try_collect()
                .await?;
            if keys.is_empty() {
                break;
            }
            remove_keys(client, &keys).await?;
        }
    }
    Ok(())
}

async fn remove_keys(client: &Client, keys: &[Key]) -> Result<(), Error> {
    client.txn(|txn: Txn| async move { keys.iter().try_for_each(|key| txn.remove(key.clone())) }).await
}

/// Looks for them as long as the door is open.
pub async fn look_now_and_then(door: &Door) {
    loop {
        tokio::time::sleep(LOOK_EVERY).await;
        for replica in door.parts.requests.shards.all().iter() {
            if let Err(error) = clean(&door.client, replica).await {
                tracing::debug!(shard = %replica.shard, %error, "not all that collections have left was removed");
            }
        }
    }
}

/// Goes through a shard, if it is led here.
async fn clean(client: &Client, replica: &Replica) -> Result<(), Error> {
    let mut left = KeyRange::user();
    while replica.group.leadership().here {
        let bounds = PageBounds::newest(ROWS_AT_ONCE, BYTES_AT_ONCE);
        let Some(own) = replica.store.state(|state| state.range.clone()) else { return Ok(()) };
        let Ok(page) = replica.store.range(&own.intersection(&left), &bounds) else { return Ok(()) };
        let now_ms = replica.store.state(|state| state.highest_stamp).ms();
        let is_old = |version: &Version| version.stamp.ms() + YOUNG_MS < now_ms;
        let pages = page.rows.iter().filter(|(_, version)| version.kind == RowKind::Page && is_old(version));
        let void = void_among(client, pages.map(|(key, _)| key.clone()).collect()).await?;
        if !void.is_empty() {
            remove_keys(client, &void).await?;
        }
        let Some(next) = page.next else { return Ok(()) };
        left.start = next;
        tokio::time::sleep(REST).await;
    }
    Ok(())
}

/// Those whose owner holds another life, or nothing. Once so it stays so: no life comes again.
async fn void_among(client: &Client, pages: Vec<Key>) -> Result<Vec<Key>, Error> {
    let mut owners: Vec<(Key, u64)> = pages.iter().filter_map(Key::owner_of_page).collect();
    owners.dedup();
    let keys: Vec<Key> = owners.iter().map(|(owner, _)| owner.clone()).collect();
    if keys.is_empty() {
        return Ok(Vec::new());
    }
    let held = client.fresh_snapshot_of(&keys.iter().map(KeyRange::of).collect::<Vec<_>>()).await?;
    let held = held.look_at(&keys).await?;
    let is_void = |page: &Key| {
        page.owner_of_page().is_some_and(|(owner, generation)| {
            let found = held.get(&owner).cloned().flatten();
            found.is_none_or(|found| {
                found.kind != RowKind::Collection || !found.value.value.ends_with(&generation.to_be_bytes())
            })
        })
    };
    Ok(pages.into_iter().filter(is_void).collect())
}
