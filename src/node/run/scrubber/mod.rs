//! Scrubbing: the meta leader has every replica reread its files, and then compares the replicas' digests.
//!
//! Startup checks only the length and footer of a run, and a read checks only the blocks that it needs. Damage to cold
//! data would otherwise stay unnoticed until the other replicas are damaged too.
//!
//! | step | where | result |
//! |---|---|---|
//! | choose shards that were requested, are marked, were moved by balancing, or are due | this worker | Each node scrubs one replica at a time. |
//! | verify the files, and compare the digests | `shard`, through `ScrubStep` calls | Damaged replicas are *marked*. |
//! | record the time | `SystemKey::Scrub` | Only a shard whose replicas are all sound gets a record. |
//! | transfer leadership, and set marked replicas aside | [`crate::meta::controller::shards::damage`] | Placement replaces them. |
//!
//! The records are the only progress that is stored, so a restart or a new meta leader repeats at most the shards in
//! progress. A shard without a record counts from the creation of the cluster, so the child of a split is scrubbed
//! soon.
//!
//! ## Invariants and what guards each
//!
//! - Corruption that no request reads is found, although the nodes restart more often than the interval: guarded by
//!   `cluster::scrub::the_periodic_scrub_survives_restarts_and_finds_a_flipped_bit`.
//! - A move that has not compared the rows is followed by a scrub: guarded by
//!   `cluster::verification::a_wrong_value_is_found_by_the_move_or_by_its_scrub`.
//! - Concurrent writes cause no finding: guarded by `cluster::scrub::a_scrub_under_writes_finds_nothing`.
//! - Only a minority is replaced: guarded by `cluster::scrub::a_diverged_replica_is_replaced`,
//!   `cluster::scrub::nothing_is_replaced_without_a_majority_digest`.
//! - A scrub does not stop a node: guarded by `cluster::scrub::corruption_of_the_only_copy_is_only_reported`.

mod shard;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use nodenomad_model::id::ShardId;
use nodenomad_model::jobs::job::migration::KEPT_MAX;
use nodenomad_model::jobs::scrub::{awaits_scrub, disjoint};
use nodenomad_model::metadata::map::Shard;
use nodenomad_model::metadata::system::{Listing, SystemKey};
use nodenomad_model::wire::MigrationRecord;
use nodenomad_net::wire::{Integrity, ScrubAge};
use prost::Message;
use tokio::time::{Instant, timeout_at};

use super::worker::{Step, Task, Worker, WorkerError};
use crate::meta::metadata::{MetaError, MetadataBatch};
use crate::metadata_view::ClusterMetadata;
use crate::serve::NodeRequestHandler;

/// How often an idle scrubber looks for due shards, and how often while a requested shard has a job.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
const BLOCKED_INTERVAL: Duration = Duration::from_secs(1);
/// How long a requested scrub waits for its shard's job.
const JOB_TIMEOUT: Duration = Duration::from_secs(60);
/// A new meta leader starts no periodic scrub for this long, because nodes may still be restarting or catching up.
/// Balancing counts as finished this long after its last migration.
const SETTLE_TIME: Duration = Duration::from_secs(300);
/// The scrub after a migration waits at most this long for further ones, well within the life of its record.
const BALANCING_TIMEOUT_MS: u64 = 6 * 3600 * 1000;
/// The delay before a scrub that did not pass is repeated.
const RETRY_AFTER: Duration = Duration::from_secs(3600);

/// The worker that runs all scrubs of the cluster.
pub struct Scrubber(pub Arc<NodeRequestHandler>);

/// What the scrubber remembers during one leadership.
pub struct Schedule {
    started_at: Instant,
    wake_at: Instant,
    /// The ends of the recent scrubs that did not pass.
    failed_at: BTreeMap<ShardId, Instant>,
    /// Since when each requested scrub has waited for a job.
    blocked_since: BTreeMap<ShardId, Instant>,
}

impl Worker for Scrubber {
    const NAME: &'static str = "scrub";
    type State = Schedule;

    fn tasks(&self, _: &ClusterMetadata) -> Result<Vec<Task<Schedule>>, WorkerError> {
        let now = Instant::now();
        let schedule = Schedule {
            started_at: now,
            wake_at: now,
            failed_at: BTreeMap::new(),
            blocked_since: BTreeMap::new(),
        };
        Ok(vec![Task::on_meta_leader("", 0, schedule)])
    }

    async fn ready(&self, schedule: &mut Schedule) {
        let _ = timeout_at(schedule.wake_at, self.0.counts.scrubs.wait_for_request()).await;
    }

    async fn step(&self, schedule: &mut Schedule) -> Result<Step, WorkerError> {
        if let Err(error) = self.remove_obsolete_record().await {
            tracing::debug!(%error, "cannot remove the scrub record of a merged shard");
        }
        let cluster = self.0.view.current();
        self.publish_age(&cluster);
        let mut batch = disjoint(self.requested(&cluster, schedule));
        if batch.is_empty() {
            batch = disjoint(self.due(&cluster, schedule));
        }
        let mut scrubs = Vec::new();
        for shard in &batch {
            scrubs.push(self.scrub(shard));
        }
        let passed = join_all(scrubs).await;
        for (shard, has_passed) in batch.iter().zip(passed) {
            match has_passed {
                true => schedule.failed_at.remove(&shard.id),
                false => schedule.failed_at.insert(shard.id, Instant::now()),
            };
        }
        let pause = match (batch.is_empty(), schedule.blocked_since.is_empty()) {
            (false, _) => Duration::ZERO,
            (true, false) => BLOCKED_INTERVAL,
            (true, true) => IDLE_INTERVAL,
        };
        schedule.wake_at = Instant::now() + pause;
        Ok(Step::default())
    }

    fn end(&self, _: Schedule) {
        self.0.counts.scrubs.clear();
    }
}

impl Scrubber {
    /// The requested shards that can be scrubbed now. Ends the requests that have waited too long for a job.
    fn requested<'a>(&self, cluster: &'a ClusterMetadata, schedule: &mut Schedule) -> Vec<&'a Shard> {
        let queue = &self.0.counts.scrubs;
        let blocked_before = std::mem::take(&mut schedule.blocked_since);
        let mut ready = Vec::new();
        for id in queue.waiting() {
            let since = blocked_before.get(&id).copied().unwrap_or_else(Instant::now);
            match cluster.map.shard(id) {
                Some(shard) if cluster.map.job(id).is_none() => ready.push(shard),
                Some(_) if since.elapsed() < JOB_TIMEOUT => _ = schedule.blocked_since.insert(id, since),
                skipped => {
                    queue.begin(id);
                    queue.finish(id, skipped.map(shard::blocked_by_job).unwrap_or_default());
                }
            }
        }
        ready
    }

    /// The shards that need a scrub, the least recently scrubbed first. A marked shard needs one, because its other
    /// replicas are in doubt too, and because only a scrub removes a mark that no repair removes.
    fn due<'a>(&self, cluster: &'a ClusterMetadata, schedule: &mut Schedule) -> Vec<&'a Shard> {
        let interval_ms = cluster.settings.scrub_interval_ms;
        let interval = Duration::from_millis(interval_ms);
        schedule.failed_at.retain(|_, at| at.elapsed() < RETRY_AFTER.min(interval));
        if interval.is_zero() {
            return Vec::new();
        }
        let now_ms = self.0.clock.peek().ms();
        let created_ms = cluster.map.nodes().map(|node| node.joined_at_ms).min().unwrap_or(now_ms);
        let scrubbed_ms = |shard: ShardId| cluster.scrubbed.get(&shard).map_or(created_ms, |at| at.ms());
        let settle_time = SETTLE_TIME.min(interval / 10);
        let is_settled = schedule.started_at.elapsed() >= settle_time;
        let moves = self.settled_moves(cluster, now_ms, settle_time);
        let marked = self.0.reports.marked_shards(&cluster.map);
        let is_stale = |shard: &Shard| {
            let at_ms = scrubbed_ms(shard.id);
            at_ms + interval_ms <= now_ms || moves.iter().any(|moved| awaits_scrub(shard, at_ms, moved))
        };
        let is_due = |shard: &Shard| {
            (marked.contains(&shard.id) || (is_settled && is_stale(shard)))
                && cluster.map.job(shard.id).is_none()
                && !schedule.failed_at.contains_key(&shard.id)
        };
        let mut due: Vec<&Shard> = cluster.map.shards().filter(|shard| is_due(shard)).collect();
        due.sort_by_key(|shard| scrubbed_ms(shard.id));
        due
    }

    /// The finished migrations whose scrub need not wait for further ones.
    fn settled_moves(
        &self,
        cluster: &ClusterMetadata,
        now_ms: u64,
        settle_time: Duration,
    ) -> Vec<MigrationRecord> {
        let rows = self.0.metadata.list(Listing::Migrations, KEPT_MAX + 1).unwrap_or_default().into_iter();
        let mut moves: Vec<_> = rows.filter_map(|row| MigrationRecord::decode(row.value).ok()).collect();
        let age_ms = |moved: &MigrationRecord| now_ms.saturating_sub(moved.ended_at_ms);
        let is_balancing = cluster.map.jobs().any(|job| job.migration.is_some())
            || moves.iter().any(|moved| Duration::from_millis(age_ms(moved)) < settle_time);
        moves.retain(|moved| !is_balancing || age_ms(moved) >= BALANCING_TIMEOUT_MS);
        moves
    }

    /// Scrubs a shard. Returns true if all its replicas are sound and that is recorded.
    async fn scrub(&self, shard: &Shard) -> bool {
        let queue = &self.0.counts.scrubs;
        queue.begin(shard.id);
        let replicas = shard::scrub(&self.0, shard).await;
        let has_passed = replicas.iter().all(|replica| replica.integrity() == Integrity::Sound)
            && self.record(shard.id).await.is_ok();
        tracing::info!(shard = %shard.id, has_passed, "scrubbed a shard");
        queue.finish(shard.id, replicas);
        has_passed
    }

    async fn record(&self, shard: ShardId) -> Result<(), MetaError> {
        let key = SystemKey::Scrub(shard);
        let batch = MetadataBatch::default().put(&key, "", self.0.metadata.stamp(&key)?);
        self.0.metadata.commit(batch).await?;
        // The next step reads the view. If it is still behind, the shard is merely scrubbed again.
        let _ = self.0.controller.sync_view().await;
        self.publish_age(&self.0.view.current());
        Ok(())
    }

    /// Removes one record of a shard that no longer exists.
    async fn remove_obsolete_record(&self) -> Result<(), MetaError> {
        let cluster = self.0.view.current();
        let obsolete = cluster.scrubbed.iter().find(|(shard, _)| cluster.map.shard(**shard).is_none());
        let Some((shard, stamp)) = obsolete else { return Ok(()) };
        let batch = MetadataBatch::default().delete(&SystemKey::Scrub(*shard), *stamp);
        self.0.metadata.commit(batch).await.map(drop)
    }

    fn publish_age(&self, cluster: &ClusterMetadata) {
        let times =
            cluster.map.shards().filter_map(|shard| Some((cluster.scrubbed.get(&shard.id)?.ms(), shard.id)));
        let (oldest_at_ms, oldest_shard) = times.min().unwrap_or_default();
        let unscrubbed = cluster.map.shards().filter(|shard| !cluster.scrubbed.contains_key(&shard.id));
        *self.0.counts.scrubs.age.lock() = Some(ScrubAge {
            oldest_shard: oldest_shard.0,
            oldest_at_ms,
            unscrubbed: unscrubbed.count() as u64,
            interval_ms: cluster.settings.scrub_interval_ms,
        });
    }
}
