//! Finds the pages of deleted collections in the shards that this node leads ([`nodenomad_gateway::page_gc`]).

use std::collections::BTreeMap;
use std::time::Duration;

use nodenomad_gateway::page_gc::{self, DeadGeneration, PAGE_AGE_MIN_MS, generation};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::data::row::RowKind;
use nodenomad_model::id::ShardId;
use nodenomad_model::wire::Owner;
use nodenomad_node::metadata_view::ClusterMetadata;
use nodenomad_node::run::worker::{Step, Task, Worker, WorkerError};
use nodenomad_replication::replica::Replica;
use nodenomad_store::{Deletion, Projection, ScanOptions};
use tokio::time::sleep;

use crate::context::{Context, request_failed};

/// Together with [`PAGE_AGE_MIN_MS`], this interval removes garbage within an hour.
const SCAN_INTERVAL: Duration = Duration::from_secs(20 * 60);
/// The rows, and their bytes, that a scan reads before it pauses.
const SCAN_ROWS: usize = 1000;
const SCAN_BYTES: usize = 1 << 20;
const SCAN_PAUSE: Duration = Duration::from_millis(10);

/// Removes the pages of each head that is deleted. After a failure, the next scan removes them.
pub struct DeletedPages(pub Context);

impl Worker for DeletedPages {
    const NAME: &'static str = "page removal";
    type State = Option<(DeadGeneration, Timestamp)>;

    fn tasks(&self, _: &ClusterMetadata) -> Result<Vec<Task<Self::State>>, WorkerError> {
        Ok(vec![Task::on_every_node(None)])
    }

    async fn ready(&self, next: &mut Self::State) {
        while next.is_none() {
            let deletion = self.0.node.deletions.next().await;
            *next = self.deleted(&deletion).map(|garbage| (garbage, deletion.at));
        }
    }

    async fn step(&self, next: &mut Self::State) -> Result<Step, WorkerError> {
        let (garbage, until) = next.take().expect("a step follows `ready`");
        remove(&self.0, &garbage, until).await.map(|()| Step::default())
    }
}

impl DeletedPages {
    /// The collection that was deleted, if it had pages and this node leads its shard.
    fn deleted(&self, Deletion { shard, key, at }: &Deletion) -> Option<DeadGeneration> {
        let replica = self.0.node.requests.shards.get(*shard).filter(|it| it.group.leadership().here)?;
        let head = replica.store.get(key, Some(at.previous())).ok()??;
        Some(DeadGeneration { owner: key.clone(), generation: generation(head.kind, &head.value?)? })
    }
}

/// Scans the shards periodically, and also schedules the hashes with expiring fields that it passes. It skips a shard in
/// which it found neither those nor pages, until one is written.
pub struct PageScan(pub Context);

impl Worker for PageScan {
    const NAME: &'static str = "page scan";
    /// The term and epoch in which each shard was found to have no pages.
    type State = BTreeMap<ShardId, (u64, u64)>;

    fn tasks(&self, _: &ClusterMetadata) -> Result<Vec<Task<Self::State>>, WorkerError> {
        Ok(vec![Task::on_every_node(BTreeMap::new())])
    }

    async fn ready(&self, _: &mut Self::State) {
        sleep(SCAN_INTERVAL).await;
    }

    async fn step(&self, without_pages: &mut Self::State) -> Result<Step, WorkerError> {
        let before = std::mem::take(without_pages);
        let mut failure = None;
        for replica in self.0.node.requests.shards.all().iter() {
            let leadership = replica.group.leadership();
            if !leadership.here || replica.shard == ShardId::META {
                continue;
            }
            let state = (leadership.term, replica.store.state(|state| state.epoch));
            let is_unchanged = !replica.store.take_new_pages() && before.get(&replica.shard) == Some(&state);
            if is_unchanged || self.scan(replica, &mut failure).await == Some(0) {
                without_pages.insert(replica.shard, state);
            }
        }
        failure.map_or(Ok(Step::default()), Err)
    }
}

impl PageScan {
    /// Removes a shard's garbage. A removal that fails is stored in `failure`. Returns how many pages and hashes
    /// with expiring fields it saw, or `None` if it did not reach the end.
    async fn scan(&self, replica: &Replica, failure: &mut Option<WorkerError>) -> Option<usize> {
        let until = Timestamp::from_ms(self.0.node.clock.agreed().ms().saturating_sub(PAGE_AGE_MIN_MS));
        let (mut remaining, mut seen, mut last) = (KeyRange::user(), 0, None);
        while replica.group.leadership().here {
            let options =
                ScanOptions { projection: Projection::KEYS, ..ScanOptions::newest(SCAN_ROWS, SCAN_BYTES) };
            let rows = replica.store.range(&remaining, &options).ok()?;
            let now = self.0.node.clock.agreed();
            let live = rows.rows.iter().filter(|(_, version)| !version.expired_at(now));
            seen += live.filter(|(key, version)| self.0.node.expiring_hashes.note(key, version)).count();
            for (key, page) in rows.rows.iter().filter(|(_, version)| version.kind == RowKind::Page) {
                seen += 1;
                let garbage =
                    key.owner_of_page().map(|(owner, generation)| DeadGeneration { owner, generation });
                if page.stamp <= until && garbage != last {
                    last = garbage;
                    if let Some(garbage) = last.as_ref().filter(|garbage| !self.is_in_use(replica, garbage))
                        && let Err(error) = remove(&self.0, garbage, until).await
                    {
                        *failure = Some(error);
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
        head.live_at(self.0.node.clock.agreed()).and_then(|value| generation(head.kind, value))
            == Some(garbage.generation)
    }
}

async fn remove(context: &Context, garbage: &DeadGeneration, until: Timestamp) -> Result<(), WorkerError> {
    // The claim admits the removal under a prefix with available writes, and has no effect elsewhere.
    let client = context.client().await.in_background().with_claim(Owner::Outbox, 0);
    page_gc::remove(&client, garbage, until).await.map_err(request_failed)
}
