//! Garbage collection of collection pages.
//!
//! Deleting, overwriting or expiring a large collection changes only its head row. Its pages stay behind under keys
//! that name its generation, and no command reads them again. They are removed in three ways:
//!
//! - A gateway that replaces a collection in a transaction calls [`remove`].
//! - A shard's leader does so when it applies the deletion of a head, whichever client sent it.
//! - Every leader scans its shards periodically. It skips a shard in which it found no pages, until one is written.
//!
//! A restore can write the same generation again. So a page is removed only if it was written before the time at which
//! it was known to be garbage, in a transaction that fails if the page is written meanwhile.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use futures_util::TryStreamExt;
use futures_util::future::BoxFuture;
use tokio::time::sleep;

use nodenomad_client::{Client, Error, Txn};
use nodenomad_model::collection::may_have_pages;
use nodenomad_model::id::ShardId;
use nodenomad_model::key::{Key, KeyRange};
use nodenomad_model::row::RowKind;
use nodenomad_model::time::Timestamp;
use nodenomad_model::wire::Owner;
use nodenomad_node::replica::Replica;
use nodenomad_node::server::NodeHandle;
use nodenomad_node::store::{Deletion, ScanOptions};

/// Together with [`PAGE_AGE_MIN_MS`], this interval removes garbage within an hour.
const SCAN_INTERVAL: Duration = Duration::from_secs(20 * 60);
/// A younger page can belong to a copy whose head is written last. Such a copy ends within 30 minutes.
pub const PAGE_AGE_MIN_MS: u64 = 35 * 60 * 1000;
/// The rows, and their bytes, that a scan reads before it pauses.
const SCAN_ROWS: usize = 1000;
const SCAN_BYTES: usize = 1 << 20;
const SCAN_PAUSE: Duration = Duration::from_millis(10);

/// A generation of a collection that was deleted, replaced or has expired.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeadGeneration {
    pub owner: Key,
    pub generation: u64,
}

/// Removes the pages that were written up to `until`, unless the owner holds that generation.
pub async fn remove(client: &Client, garbage: &DeadGeneration, until: Timestamp) -> Result<(), Error> {
    let mut remaining = garbage.owner.pages(garbage.generation);
    while let Some(last) = client.txn(|txn| remove_batch(txn, garbage, remaining.clone(), until)).await? {
        remaining.start = last.successor();
    }
    Ok(())
}

/// Handles the first pages in `range`, and returns the key of the last one.
async fn remove_batch(
    txn: Txn,
    garbage: &DeadGeneration,
    range: KeyRange,
    until: Timestamp,
) -> Result<Option<Key>, Error> {
    let snapshot = txn.snapshot_of(&[KeyRange::of(&garbage.owner), range.clone()]).await?;
    // The owner is not in the read set, because a busy new collection under that key would always conflict.
    let owner = snapshot.get_many(std::slice::from_ref(&garbage.owner)).await?.into_values().flatten().next();
    if owner.is_some_and(|it| generation(it.kind, &it.value.value) == Some(garbage.generation)) {
        return Ok(None);
    }
    let rows = snapshot.stored(range, Timestamp::MAX).try_next().await?.unwrap_or_default();
    for row in rows.iter().filter(|row| row.kind == RowKind::Page && row.stamp <= until) {
        txn.add_read_dependency(row.key.clone(), None)?;
        txn.remove(row.key.clone())?;
    }
    Ok(rows.last().map(|row| row.key.clone()))
}

/// The generation that a row names, if it is the head of a collection with pages.
fn generation(kind: RowKind, value: &Bytes) -> Option<u64> {
    let (head, generation) = value.split_last_chunk()?;
    (kind == RowKind::Collection && may_have_pages(&value.slice_ref(head)))
        .then(|| u64::from_be_bytes(*generation))
}

/// Collects the garbage in the shards that one node leads.
pub(super) struct PageCollector<'a> {
    pub node: &'a NodeHandle,
    /// Connects on first use, because most nodes never need a client.
    pub client: &'a (dyn Fn() -> BoxFuture<'a, &'a Client> + Sync),
}

impl PageCollector<'_> {
    pub async fn run(&self) {
        tokio::join!(biased; self.follow_deletions(), self.scan_periodically());
    }

    async fn follow_deletions(&self) {
        loop {
            let deletion = self.node.deletions.next().await;
            if let Some(garbage) = self.deleted(&deletion) {
                self.remove(&garbage, deletion.at).await;
            }
        }
    }

    /// The collection that was deleted, if it had pages and this node leads its shard.
    fn deleted(&self, Deletion { shard, key, at }: &Deletion) -> Option<DeadGeneration> {
        let replica = self.node.requests.shards.get(*shard).filter(|it| it.group.leadership().here)?;
        let head = replica.store.get(key, Some(at.previous())).ok()??;
        Some(DeadGeneration { owner: key.clone(), generation: generation(head.kind, &head.value?)? })
    }

    async fn scan_periodically(&self) {
        // The term and epoch in which each shard was found to have no pages.
        let mut without_pages: BTreeMap<ShardId, (u64, u64)> = BTreeMap::new();
        loop {
            sleep(SCAN_INTERVAL).await;
            let before = std::mem::take(&mut without_pages);
            for replica in self.node.requests.shards.all().iter() {
                let leadership = replica.group.leadership();
                if !leadership.here || replica.shard == ShardId::META {
                    continue;
                }
                let state = (leadership.term, replica.store.state(|state| state.epoch));
                let is_unchanged =
                    !replica.store.take_new_pages() && before.get(&replica.shard) == Some(&state);
                if is_unchanged || self.scan(replica).await == Some(0) {
                    without_pages.insert(replica.shard, state);
                }
            }
        }
    }

    /// Removes a shard's garbage. Returns how many pages it saw, or `None` if it did not reach the end.
    async fn scan(&self, replica: &Replica) -> Option<usize> {
        let until = Timestamp::from_ms(self.node.clock.agreed().ms().saturating_sub(PAGE_AGE_MIN_MS));
        let (mut remaining, mut seen, mut last) = (KeyRange::user(), 0, None);
        while replica.group.leadership().here {
            replica.store.ensure_open().await;
            let rows = replica.store.range(&remaining, &ScanOptions::newest(SCAN_ROWS, SCAN_BYTES)).ok()?;
            for (key, page) in rows.rows.iter().filter(|(_, version)| version.kind == RowKind::Page) {
                seen += 1;
                let garbage =
                    key.owner_of_page().map(|(owner, generation)| DeadGeneration { owner, generation });
                if page.stamp <= until && garbage != last {
                    last = garbage;
                    if let Some(garbage) = last.as_ref().filter(|garbage| !self.is_in_use(replica, garbage)) {
                        self.remove(garbage, until).await;
                    }
                }
            }
            let Some(next) = rows.next else { return Some(seen) };
            remaining.start = next;
            sleep(SCAN_PAUSE).await;
        }
        None
    }

    /// A local check that saves a transaction for each collection that is alive.
    fn is_in_use(&self, replica: &Replica, garbage: &DeadGeneration) -> bool {
        let Ok(Some(head)) = replica.store.get(&garbage.owner, None) else { return false };
        head.live_at(self.node.clock.agreed()).and_then(|value| generation(head.kind, value))
            == Some(garbage.generation)
    }

    async fn remove(&self, garbage: &DeadGeneration, until: Timestamp) {
        // The claim admits the removal under a prefix with available writes, and has no effect elsewhere.
        let client = (self.client)().await.in_background().with_claim(Owner::Outbox, 0);
        if let Err(error) = remove(&client, garbage, until).await {
            tracing::debug!(%error, "cannot remove the pages of a deleted collection; the next scan will remove them");
        }
    }
}
