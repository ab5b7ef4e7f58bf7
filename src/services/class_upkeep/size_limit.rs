//! Size limits on disk: the leader of each shard measures it by scanning, and evicts the keys that were written longest
//! ago.
//!
//! The store's own size estimate counts deleted, overwritten and expired rows until they are flushed or swept, so
//! evicting by it would delete keys from a prefix that is within its limit. A scan is exact. A shard is scanned only if
//! it has changed, and rarely unless its writes could have reached the limit. If writes outrun the scans, the leader
//! delays them ([`unmeasured_allowance`]). Measurements reach the other nodes through the status reports.
//!
//! A collection is one key with the size of its head and pages. Eviction deletes the head, and
//! [`crate::page_gc`] removes the pages.
//!
//! ## Invariants and what guards each
//!
//! - The oldest keys of the whole prefix go first, and no key outside the prefix is evicted: guarded by
//!   `cluster::classes::limits::eviction_removes_the_oldest_keys_across_shards`.
//! - Overwrites cause neither evictions nor refusals: guarded by
//!   `cluster::classes::limits::overwrites_do_not_count_towards_the_limit`.
//! - A split causes no evictions: guarded by `cluster::classes::limits::a_split_does_not_count_keys_twice`.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, StreamExt};
use nodenomad_client::data::forward::WriteOutcome;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::{RowKind, Version};
use nodenomad_model::id::ShardId;
use nodenomad_model::metadata::class::{
    Evict, EvictionPlan, PrefixClass, UsageSampler, eviction_plan, unmeasured_allowance,
};
use nodenomad_model::wire::{Delete, operation};
use nodenomad_net::backoff::Backoff;
use nodenomad_node::metadata_view::ClusterMetadata;
use nodenomad_node::run::worker::{Scope, Step, Task, Worker, WorkerError};
use nodenomad_replication::replica::Replica;
use nodenomad_store::ScanOptions;
use tokio::time::{Instant, sleep, timeout};

use super::{CONCURRENT_WRITES, RETRY, apply_all, if_unchanged};
use crate::context::{Context, request_failed};

/// Interval between checks for changes of a shard.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The rows, and their bytes, that a scan reads before it pauses.
const SCAN_ROWS: usize = 1000;
const SCAN_BYTES: usize = 1 << 20;
const SCAN_PAUSE: Duration = Duration::from_millis(1);
/// A shard that may have reached the limit is scanned again after this multiple of the last scan's duration.
const URGENT_PAUSE_FACTOR: u32 = 4;
/// Any other changed shard is scanned again after this multiple, only to keep the reported size current.
const ROUTINE_PAUSE_FACTOR: u32 = 200;

/// The state of a shard when a scan began.
struct Scan {
    range: KeyRange,
    written_bytes: u64,
    first_expiry: Timestamp,
    ended_at: Instant,
    took: Duration,
}

/// A plain value, or a collection with its pages.
struct StoredKey {
    key: Key,
    /// The timestamp of the value or head.
    stamp: Timestamp,
    /// The newest timestamp among all its rows.
    written_at: Timestamp,
    bytes: u64,
    /// For a collection, the generation that its pages have.
    generation: Option<u64>,
}

pub struct SizeLimits(pub Context);

pub struct ShardTask {
    shard: ShardId,
    last: Option<Scan>,
    /// Whether a write waits for a new measurement.
    is_needed: bool,
}

impl Worker for SizeLimits {
    const NAME: &'static str = "size limit";
    const RETRY: Backoff = RETRY;
    type State = ShardTask;

    fn tasks(&self, cluster: &ClusterMetadata) -> Result<Vec<Task<ShardTask>>, WorkerError> {
        self.0.activity().retain_classes(&cluster.map);
        let limited = cluster.map.classes().iter().filter(|owner| owner.class.disk_limit().is_some());
        let shards = limited.flat_map(|owner| cluster.map.shards_in(&owner.range));
        let task = |shard: ShardId| {
            let state = ShardTask { shard, last: None, is_needed: false };
            Task { scope: Scope::Leader(shard), subject: shard.to_string(), version: 0, state }
        };
        Ok(shards.map(|shard| task(shard.id)).collect())
    }

    async fn step(&self, task: &mut ShardTask) -> Result<Step, WorkerError> {
        let mut failure = None;
        let replica = self.0.node.requests.shards.get(task.shard);
        if let Some(replica) = &replica
            && let Some((range, owner, max_bytes)) = self.limited_class(replica)
        {
            let last = task.last.as_ref();
            if last.is_none_or(|last| self.is_scan_due(replica, last, &range, &owner, task.is_needed)) {
                task.last = self.scan(replica, &range, &owner, None, &mut failure).await;
            }
            // Another shard's figures may still include keys that it has evicted. They are the oldest, so the plan
            // assigns them to that shard again, and not to this one.
            if task.last.is_some()
                && owner.class.evict != Evict::No
                && let Some(plan) = self.plan(task.shard, &owner, max_bytes)
            {
                task.last = self.scan(replica, &range, &owner, Some(plan), &mut failure).await;
            }
        } else {
            task.last = None;
            self.0.activity().remove_measurement(task.shard);
        }
        task.is_needed =
            timeout(CHECK_INTERVAL, self.0.activity().measurement_needed.notified()).await.is_ok();
        failure.map_or(Ok(Step::default()), Err)
    }

    fn end(&self, task: ShardTask) {
        self.0.activity().remove_measurement(task.shard);
    }
}

impl SizeLimits {
    /// The shard's range, class and limit, if this node leads the shard and its class has a limit.
    fn limited_class(&self, replica: &Replica) -> Option<(KeyRange, Arc<PrefixClass>, u64)> {
        let is_leader = replica.group.leadership().here;
        let range = is_leader.then(|| replica.store.state(|state| state.range.clone()))??;
        let owner = Arc::clone(self.0.node.view.classes().covering(&range)?);
        let max_bytes = owner.class.disk_limit()?;
        Some((range, owner, max_bytes))
    }

    fn is_scan_due(
        &self,
        replica: &Replica,
        last: &Scan,
        range: &KeyRange,
        owner: &PrefixClass,
        is_write_waiting: bool,
    ) -> bool {
        let (mut total, mut shards, max_bytes) = (0, 0, owner.class.max_bytes.unwrap_or(u64::MAX));
        self.0.activity().visit_usage(&self.0.node.view.current().map, owner, |_, usage| {
            (total, shards) = (total + usage.bytes, shards + 1);
        });
        let unmeasured = replica.store.written_bytes().abs_diff(last.written_bytes);
        if last.range != *range
            || is_write_waiting && unmeasured > unmeasured_allowance(total, shards, max_bytes)
        {
            return true;
        }
        let has_changed = unmeasured > 0 || last.first_expiry <= self.0.node.clock.peek();
        let is_urgent = total + unmeasured * shards as u64 >= max_bytes;
        let factor = if is_urgent { URGENT_PAUSE_FACTOR } else { ROUTINE_PAUSE_FACTOR };
        has_changed && last.ended_at.elapsed() >= last.took * factor
    }

    /// What this shard must evict. If other shards must evict too, makes sure that their leaders learn of the excess.
    fn plan(&self, shard: ShardId, owner: &PrefixClass, max_bytes: u64) -> Option<EvictionPlan> {
        let (mut all, mut own) = (Vec::new(), None);
        self.0.activity().visit_usage(&self.0.node.view.current().map, owner, |id, usage| {
            own = own.or((id == shard).then_some(all.len()));
            all.push(usage.clone());
        });
        let plan = eviction_plan(&all, own?, max_bytes)?;
        all.remove(own?);
        if all.iter().any(|other| other.quantiles.first().is_some_and(|oldest| *oldest < plan.cutoff)) {
            self.0.activity().announce_eviction(shard);
        }
        Some(plan)
    }

    /// Evicts the keys that `plan` selects, and publishes the usage of the others. Returns `None` if the scan did not
    /// reach the end. An eviction that fails is stored in `failure`.
    async fn scan(
        &self,
        replica: &Replica,
        range: &KeyRange,
        owner: &Arc<PrefixClass>,
        mut plan: Option<EvictionPlan>,
        failure: &mut Option<WorkerError>,
    ) -> Option<Scan> {
        let (start, written_bytes) = (Instant::now(), replica.store.written_bytes());
        let options =
            ScanOptions { live_at: self.0.node.clock.peek(), ..ScanOptions::newest(SCAN_ROWS, SCAN_BYTES) };
        let (mut sampler, mut first_expiry) = (UsageSampler::default(), Timestamp::MAX);
        let (mut next, mut keys) = (Some(range.start.clone()), Vec::<StoredKey>::new());
        while let Some(from) = next {
            // The user may have raised or removed the limit in the meantime.
            self.limited_class(replica).filter(|(now, class, _)| now == range && class == owner)?;
            let page = replica.store.range(&KeyRange::new(from, range.end.clone()), &options).ok()?;
            for (key, version) in page.rows {
                first_expiry = first_expiry.min(version.expires_at.unwrap_or(Timestamp::MAX));
                add_row(&mut keys, key, &version, &range.start);
            }
            next = page.next;
            // The pages of the last key may continue.
            let unfinished = keys.pop_if(|_| next.is_some());
            let (victims, others): (Vec<_>, Vec<_>) =
                keys.drain(..).partition(|key| take_victim(&mut plan, key));
            let survivors = self.evict(owner, victims, failure).await;
            others.iter().chain(&survivors).for_each(|key| sampler.add(key.written_at, key.bytes));
            keys.extend(unfinished);
            sleep(SCAN_PAUSE).await;
        }
        self.0.activity().set_measurement(replica.shard, range, sampler.finish(), written_bytes);
        let (range, ended_at) = (range.clone(), Instant::now());
        Some(Scan { range, written_bytes, first_expiry, ended_at, took: ended_at - start })
    }

    /// Deletes keys unless they have changed, and returns those that it did not delete.
    async fn evict(
        &self,
        owner: &PrefixClass,
        victims: Vec<StoredKey>,
        failure: &mut Option<WorkerError>,
    ) -> Vec<StoredKey> {
        if victims.is_empty() {
            return victims;
        }
        let (client, count) = (self.0.client().await, victims.len());
        let delete = |victim: &StoredKey| {
            if_unchanged(&victim.key, victim.stamp, operation::Change::Delete(Delete {}))
        };
        // One transaction keeps up with writers that send batches. It fails as a whole if one key has changed.
        let all = victims.iter().map(delete).collect();
        if apply_all(client, all).await.unwrap_or(false) {
            self.0.activity().count(&owner.prefix, |counts| counts.evicted += count as u64);
            return Vec::new();
        }
        let delete_alone =
            |victim: StoredKey| async move { (client.forward_write(delete(&victim)).await, victim) };
        let deletes: Vec<_> = victims.into_iter().map(delete_alone).collect();
        let results: Vec<_> = stream::iter(deletes).buffer_unordered(CONCURRENT_WRITES).collect().await;
        let mut survivors = Vec::new();
        for (outcome, victim) in results {
            match outcome {
                Ok(WriteOutcome::Applied { .. }) => continue,
                Ok(_) => {}
                Err(error) => *failure = Some(request_failed(error)),
            }
            survivors.push(victim);
        }
        self.0.activity().count(&owner.prefix, |counts| counts.evicted += (count - survivors.len()) as u64);
        survivors
    }
}

/// Adds the next row of a scan to `keys`. Pages directly follow their head, and pages without a head are garbage.
fn add_row(keys: &mut Vec<StoredKey>, key: Key, version: &Version, shard_start: &Key) {
    let value = version.value.as_deref().unwrap_or_default();
    let (stamp, bytes) = (version.stamp, (key.name().len() + value.len()) as u64);
    if version.kind != RowKind::Page {
        let generation = value.last_chunk().filter(|_| version.kind == RowKind::Collection);
        let generation = generation.copied().map(u64::from_be_bytes);
        return keys.push(StoredKey { key, stamp, written_at: stamp, bytes, generation });
    }
    let Some((owner, generation)) = key.owner_of_page() else { return };
    match keys.last_mut().filter(|head| head.key == owner && head.generation == Some(generation)) {
        Some(head) => (head.bytes, head.written_at) = (head.bytes + bytes, head.written_at.max(stamp)),
        // The head is in the previous shard, whose leader decides about its eviction.
        None if owner < *shard_start => {
            let generation = Some(generation);
            keys.push(StoredKey { key: owner, stamp, written_at: Timestamp::MAX, bytes, generation });
        }
        None => {}
    }
}

/// Returns true if the plan evicts this key, and deducts the key from the plan.
fn take_victim(plan: &mut Option<EvictionPlan>, key: &StoredKey) -> bool {
    let is_selected = |plan: &&mut EvictionPlan| {
        plan.bytes > 0 && key.written_at <= plan.cutoff && key.written_at != Timestamp::MAX
    };
    plan.as_mut().filter(is_selected).map(|plan| plan.bytes = plan.bytes.saturating_sub(key.bytes)).is_some()
}
