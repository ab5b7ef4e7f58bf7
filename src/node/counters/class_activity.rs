//! A node's volatile state for data classes on disk: the sizes of shards that have a limit, the keys whose TTL is due
//! for renewal, and counts of events.
//!
//! Request handlers and status reports use this state. The background tasks that measure, evict and renew need a
//! client, so they are in the services crate. Nothing here survives a restart, and nothing needs to.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use bytes::Bytes;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::ShardId;
use nodenomad_model::metadata::class::{PrefixClass, ShardUsage};
use nodenomad_model::metadata::map::ShardMap;
use nodenomad_net::wire::{ClassCounts, MeasuredShard};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// Maximum number of keys that wait for renewal. A key that does not fit is renewed by its next read.
pub const RENEWALS_MAX: usize = 4096;
/// Long enough for two status reports, so that one of them reaches the other nodes.
const EVICTION_REPORTED_FOR: Duration = Duration::from_secs(2);

/// The state of one node.
#[derive(Debug, Default)]
pub struct ClassActivity {
    counts: Mutex<BTreeMap<Bytes, ClassCounts>>,
    sizes: Mutex<ShardSizes>,
    renewals: Mutex<BTreeSet<Key>>,
    renewal_added: Notify,
    /// Notified when a write has to wait for a new measurement.
    pub measurement_needed: Notify,
}

#[derive(Debug, Default)]
struct ShardSizes {
    /// The shards that this node leads, each with the store's count of written bytes before the measurement.
    own: BTreeMap<ShardId, (Measurement, u64)>,
    /// The measurements that are reported instead of those in `own`, and until when.
    before_eviction: BTreeMap<ShardId, (Measurement, Instant)>,
    /// All shards, as the meta leader last listed them.
    reported: BTreeMap<ShardId, Measurement>,
}

#[derive(Clone, Debug)]
struct Measurement {
    usage: ShardUsage,
    /// The key at which the shard ended. Its start never changes.
    end: Bytes,
}

impl ClassActivity {
    /// Updates the counts of a class.
    pub fn count(&self, prefix: &Bytes, update: impl FnOnce(&mut ClassCounts)) {
        let new = || ClassCounts { prefix: prefix.clone(), ..ClassCounts::default() };
        update(self.counts.lock().entry(prefix.clone()).or_insert_with(new));
    }

    pub fn counts(&self) -> Vec<ClassCounts> {
        self.counts.lock().values().cloned().collect()
    }

    /// Drops the counts of prefixes that no longer have a class.
    pub fn retain_classes(&self, map: &ShardMap) {
        self.counts.lock().retain(|prefix, _| map.classes().get(prefix).is_some());
    }

    /// Records the size of a shard that this node leads. `written_bytes` is the store's count before the scan.
    pub fn set_measurement(&self, shard: ShardId, range: &KeyRange, usage: ShardUsage, written_bytes: u64) {
        let end = range.end.as_ref().map(Key::to_bytes).unwrap_or_default();
        self.sizes.lock().own.insert(shard, (Measurement { usage, end }, written_bytes));
    }

    /// Keeps reporting the shard's current size for a moment, although its keys are about to be evicted. Otherwise the
    /// leaders of other shards might never see the excess, and would keep older keys.
    pub fn announce_eviction(&self, shard: ShardId) {
        let mut sizes = self.sizes.lock();
        if let Some((measurement, _)) = sizes.own.get(&shard).cloned() {
            sizes.before_eviction.insert(shard, (measurement, Instant::now() + EVICTION_REPORTED_FOR));
        }
    }

    pub fn remove_measurement(&self, shard: ShardId) {
        let mut sizes = self.sizes.lock();
        sizes.own.remove(&shard);
        sizes.before_eviction.remove(&shard);
    }

    /// The store's count of written bytes when this node last measured the shard.
    pub fn measured_at(&self, shard: ShardId) -> Option<u64> {
        self.sizes.lock().own.get(&shard).map(|(_, written_bytes)| *written_bytes)
    }

    /// This node's measurements, for its status report.
    pub fn measurements(&self) -> Vec<MeasuredShard> {
        let mut sizes = self.sizes.lock();
        sizes.before_eviction.retain(|_, (_, until)| Instant::now() < *until);
        let to_wire = |(shard, (last, _)): (&ShardId, &(Measurement, u64))| {
            let Measurement { usage, end } =
                sizes.before_eviction.get(shard).map_or(last, |(before, _)| before);
            MeasuredShard {
                shard: shard.0,
                keys: usage.keys,
                bytes: usage.bytes,
                quantiles: usage.quantiles.iter().map(|stamp| stamp.0).collect(),
                end: end.clone(),
            }
        };
        sizes.own.iter().map(to_wire).collect()
    }

    /// Replaces the measurements that the meta leader has collected.
    pub fn set_reported(&self, shards: Vec<MeasuredShard>) {
        let from_wire = |MeasuredShard { shard, keys, bytes, quantiles, end }| {
            let usage = ShardUsage { keys, bytes, quantiles: quantiles.into_iter().map(Timestamp).collect() };
            (ShardId(shard), Measurement { usage, end })
        };
        self.sizes.lock().reported = shards.into_iter().map(from_wire).collect();
    }

    /// Calls `visit` with each shard of a class and its last known usage, in key order. Shards that have not been
    /// measured since their last split or merge are skipped, so that no key counts twice.
    pub fn visit_usage(
        &self,
        map: &ShardMap,
        owner: &PrefixClass,
        mut visit: impl FnMut(ShardId, &ShardUsage),
    ) {
        let sizes = self.sizes.lock();
        for shard in map.shards_in(&owner.range) {
            let last = sizes.own.get(&shard.id).map(|(last, _)| last).or(sizes.reported.get(&shard.id));
            let end = shard.range.end.as_ref().map(Key::as_bytes);
            let is_own = map.classes().covering(&shard.range).is_some_and(|it| it.prefix == owner.prefix);
            if let Some(last) = last.filter(|last| is_own && end == Some(&last.end[..])) {
                visit(shard.id, &last.usage);
            }
        }
    }

    /// Queues a key that has been used.
    pub fn request_renewal(&self, key: &[u8]) {
        let mut renewals = self.renewals.lock();
        // The key is copied, because it would keep its whole request in memory.
        if renewals.len() < RENEWALS_MAX
            && let Ok(key) = Key::from_internal(Bytes::copy_from_slice(key))
        {
            renewals.insert(key);
            self.renewal_added.notify_one();
        }
    }

    /// Waits until a key is queued for renewal.
    pub async fn wait_for_renewals(&self) {
        while self.renewals.lock().is_empty() {
            self.renewal_added.notified().await;
        }
    }

    pub fn take_renewals(&self) -> BTreeSet<Key> {
        std::mem::take(&mut self.renewals.lock())
    }
}
