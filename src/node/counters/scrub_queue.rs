//! The scrubs that operators have requested from this node as the meta leader, and their results.
//!
//! The queue has at most one entry per shard, and is not persisted: a client repeats its request to a new meta leader.
//! A result always comes from a scrub that began after the shard's last request.

use std::collections::BTreeMap;

use nodenomad_model::id::ShardId;
use nodenomad_model::metadata::map::ShardMap;
use nodenomad_net::wire::{ReplicaScrub, ScrubAge, ShardScrub};
use parking_lot::Mutex;
use tokio::sync::Notify;

#[derive(Debug, Default)]
pub struct ScrubQueue {
    entries: Mutex<BTreeMap<ShardId, Entry>>,
    requested: Notify,
    /// Set only while this node is the meta leader.
    pub age: Mutex<Option<ScrubAge>>,
}

#[derive(Debug)]
struct Entry {
    has_begun: bool,
    status: ShardScrub,
}

impl ScrubQueue {
    /// Queues a new scrub of each shard, and drops the results of the shards that have left `map`.
    pub fn request(&self, shards: &[ShardId], map: &ShardMap) {
        let mut entries = self.entries.lock();
        entries.retain(|shard, entry| !entry.status.is_done || map.shard(*shard).is_some());
        for shard in shards {
            let status = ShardScrub { shard: shard.0, ..ShardScrub::default() };
            entries.insert(*shard, Entry { has_begun: false, status });
        }
        self.requested.notify_one();
    }

    /// The entries of these shards, or all entries if `shards` is empty.
    pub fn statuses(&self, shards: &[ShardId]) -> Vec<ShardScrub> {
        let entries = self.entries.lock();
        match shards {
            [] => entries.values().map(|entry| entry.status.clone()).collect(),
            _ => shards.iter().filter_map(|shard| Some(entries.get(shard)?.status.clone())).collect(),
        }
    }

    /// Returns if there has been a request since the last call.
    pub async fn wait_for_request(&self) {
        self.requested.notified().await;
    }

    /// The shards whose scrub has not begun.
    pub fn waiting(&self) -> Vec<ShardId> {
        self.entries.lock().iter().filter(|(_, entry)| !entry.has_begun).map(|(shard, _)| *shard).collect()
    }

    pub fn begin(&self, shard: ShardId) {
        self.entries.lock().entry(shard).and_modify(|entry| entry.has_begun = true);
    }

    pub fn add_bytes(&self, shard: ShardId, bytes: u64) {
        self.update_running(shard, |status| status.bytes += bytes);
    }

    pub fn finish(&self, shard: ShardId, replicas: Vec<ReplicaScrub>) {
        self.update_running(shard, |status| {
            status.replicas = replicas;
            status.is_done = true;
        });
    }

    /// Discards all state, when this node's leadership has ended.
    pub fn clear(&self) {
        self.entries.lock().clear();
        *self.age.lock() = None;
    }

    fn update_running(&self, shard: ShardId, update: impl FnOnce(&mut ShardScrub)) {
        let mut entries = self.entries.lock();
        if let Some(entry) = entries.get_mut(&shard).filter(|entry| entry.has_begun && !entry.status.is_done)
        {
            update(&mut entry.status);
        }
    }
}
