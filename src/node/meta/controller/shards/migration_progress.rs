//! Progress tracking and adaptive throttling of running migrations.
//!
//! This state is in memory only. A new meta leader starts from scratch, and everything that correctness needs
//! is in the cluster metadata. For a migration that has ended, only the last observation remains.

use std::collections::BTreeMap;
use std::time::Duration;

use nodenomad_model::id::{MigrationId, NodeId, ReplicaId};
use nodenomad_model::jobs::copy_pass::{self, Backlog};
use nodenomad_model::jobs::job::JobReason;
use nodenomad_model::jobs::job::membership_change::{Step, is_swap};
use nodenomad_model::jobs::job::pacing::{Pacing, SAMPLES_MIN, latency_target_us};
use nodenomad_model::reports::latency::FINE;
use nodenomad_model::wire::{Direction, JobPhase, JobRecord, Migration};
use nodenomad_net::wire::PlacementReply;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::meta::reports::traffic::TrafficStats;

/// Maximum number of tracked jobs.
const TRACKED_MAX: usize = 256;
/// Length of the latency baseline before a migration, in seconds. It is compared with the latency during the
/// migration.
const BASELINE_S: usize = 10;
/// Interval between adjustments of the copy rate. It equals the interval of the nodes' status reports.
const PACE_INTERVAL: Duration = Duration::from_secs(1);
/// Time constant of the moving average of the copy rate, in seconds.
const RATE_WINDOW_S: f64 = 5.0;

/// The observed progress of each job.
#[derive(Default)]
pub struct ProgressTracker(Mutex<BTreeMap<MigrationId, MigrationProgress>>);

/// The progress of one job, usually a migration.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct MigrationProgress {
    /// True once the target replica is a member of the shard's Raft group.
    pub joined: bool,
    pub bytes_done: u64,
    /// The total number of bytes to copy, as far as it is known.
    pub bytes_total: u64,
    pub bytes_per_s: u64,
    /// Estimated remaining time at the recent rate, in milliseconds, or 0 if unknown.
    pub left_ms: u64,
    /// The external condition that the job is waiting for, if any.
    pub waits_for: Option<JobReason>,
    /// The longest time that a write waited because of the cutover, in microseconds.
    pub write_pause_us: u64,
    /// The p99 request latency on the nodes that hold the shard, in microseconds: before the migration, until
    /// its cutover, and after the cutover. 0 if there were too few requests.
    pub p99_before_us: u64,
    pub p99_during_us: u64,
    pub p99_after_us: u64,
    /// The copy rate, if the migration is throttled to protect client latency.
    pub pacing: Pacing,
    paced_at: Option<Instant>,
    /// The bytes that had passed the throttle at the last observation, and at the last adjustment of the
    /// rate.
    throttled: Option<u64>,
    throttled_before: Option<u64>,
    /// For a copy through the Raft log: the bytes now in the log, and the bytes already purged from it.
    log_bytes: u64,
    purged_bytes: u64,
    /// The bytes of the log, including the purged ones, that a snapshot has made unnecessary.
    skipped_bytes: Option<u64>,
    /// The entries that the target must receive before the transfer can end.
    pass: Option<Backlog>,
    /// The entry up to which the voters purge their logs before the target is added.
    cleanup_index: Option<u64>,
    observed_at: Option<Instant>,
    copy_rate: MovingRate,
    /// The rate at which the remaining bytes decrease. It is higher than the copy rate if the shard shrinks,
    /// and lower if the shard receives writes.
    net_rate: MovingRate,
    /// The nodes' latency histograms at the start of the migration, and at its cutover.
    begin: Option<BTreeMap<NodeId, Vec<u64>>>,
    cut_over: Option<BTreeMap<NodeId, Vec<u64>>>,
}

impl ProgressTracker {
    /// Records an observation of a job.
    pub fn observe(&self, job: &JobRecord, reply: Option<&PlacementReply>, step: &Step) {
        let mut all = self.0.lock();
        let seen = all.entry(MigrationId(job.id)).or_default();
        seen.waits_for = external_wait_reason(step);
        if let (Some(reply), Some(migration)) = (reply, &job.migration) {
            seen.update_copied(job, migration, reply);
        }
        if all.len() > TRACKED_MAX {
            all.pop_first();
        }
    }

    /// Returns `step`, or a wait if the step would end a migration's transfer while data is still being copied.
    pub fn hold_until_copied(&self, job: &JobRecord, reply: Option<&PlacementReply>, step: Step) -> Step {
        let (Step::Advance(JobPhase::JobVerify), Some(reply), Some(add)) = (&step, reply, &job.add) else {
            return step;
        };
        let Some(target) = reply.progress.iter().find(|of| of.replica == add.replica) else { return step };
        let now = Backlog {
            matched_index: target.matched_index,
            last_index: reply.last_index,
            bytes: target.missing_bytes,
        };
        let mut all = self.0.lock();
        let seen = all.entry(MigrationId(job.id)).or_default();
        seen.pass = copy_pass::next(seen.pass, now);
        let entries = now.last_index.saturating_sub(now.matched_index);
        match seen.pass {
            Some(_) => Step::Wait(JobReason::CatchingUp { replica: ReplicaId(add.replica), entries }),
            None => step,
        }
    }

    /// Returns true if a migration's copy has begun, and has ended or is expected to end within `limit`.
    pub fn ends_within(&self, job: &JobRecord, limit: Duration) -> bool {
        let is_ending =
            |seen: &MigrationProgress| seen.bytes_done > 0 && Duration::from_millis(seen.left_ms) < limit;
        !is_transferring(job) || self.0.lock().get(&MigrationId(job.id)).is_some_and(is_ending)
    }

    /// Returns the `index` of the job's first call, so that a cleanup does not chase a growing log.
    pub fn cleanup_index(&self, job: &JobRecord, index: u64) -> u64 {
        *self.0.lock().entry(MigrationId(job.id)).or_default().cleanup_index.get_or_insert(index)
    }

    /// Records what a job is waiting for. Used for splits and merges, which have no other progress.
    pub fn set_wait_reason(&self, job: &JobRecord, reason: Option<JobReason>) {
        let mut all = self.0.lock();
        all.entry(MigrationId(job.id)).or_default().waits_for = reason;
        if all.len() > TRACKED_MAX {
            all.pop_first();
        }
    }

    /// Records the request latency on `nodes`. Returns the copy rate, in bytes per second, that keeps p99
    /// latency within `target_us`. A target of 0 disables throttling.
    pub fn update_throttle(
        &self,
        job: &JobRecord,
        traffic: &TrafficStats,
        nodes: &[NodeId],
        target_us: u64,
    ) -> Option<u64> {
        let migration = job.migration.as_ref()?;
        let mut all = self.0.lock();
        let seen = all.entry(MigrationId(job.id)).or_default();
        seen.update_latencies(migration, traffic, nodes);
        if target_us == 0 || migration.cut_over_at_ms != 0 {
            return None;
        }
        match seen.paced_at.map(|last| last.elapsed()) {
            None => (seen.paced_at, seen.throttled_before) = (Some(Instant::now()), seen.throttled),
            Some(elapsed) if elapsed >= PACE_INTERVAL => {
                let p99_us = p99_if_significant(&traffic.recent_latencies(nodes, 1));
                let bearable_us = latency_target_us(target_us, seen.p99_before_us);
                seen.pace(p99_us, bearable_us, elapsed);
            }
            Some(_) => {}
        }
        Some(seen.pacing.bytes_per_s)
    }

    /// Records how long a write waited because of a step of this job.
    pub fn record_write_pause(&self, job: &JobRecord, pause_us: u64) {
        let is_cut_over_now = job.phase() == JobPhase::JobPromote;
        if job.migration.as_ref().is_some_and(|migration| migration.cut_over_at_ms == 0 && is_cut_over_now) {
            let mut all = self.0.lock();
            let seen = all.entry(MigrationId(job.id)).or_default();
            seen.write_pause_us = seen.write_pause_us.max(pause_us);
        }
    }

    /// Returns, by job ID, the external condition that each blocked job is waiting for.
    pub fn wait_reasons(&self) -> BTreeMap<u64, JobReason> {
        let all = self.0.lock();
        all.iter().filter_map(|(id, seen)| Some((id.0, seen.waits_for?))).collect()
    }

    /// Returns the observed progress of a migration, if any.
    pub fn get(&self, id: MigrationId) -> Option<MigrationProgress> {
        self.0.lock().get(&id).cloned()
    }
}

/// Returns the p99 latency in microseconds, or `None` if there are too few samples.
fn p99_if_significant(latencies: &[u64]) -> Option<u64> {
    (latencies.iter().sum::<u64>() >= SAMPLES_MIN).then(|| FINE.percentile_us(latencies, 990))
}

/// An exponentially weighted moving average of a byte rate.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
struct MovingRate {
    bytes: f64,
    seconds: f64,
}

impl MovingRate {
    fn add(&mut self, bytes: f64, seconds: f64) {
        let decay = (-seconds / RATE_WINDOW_S).exp();
        (self.bytes, self.seconds) = (self.bytes * decay + bytes, self.seconds * decay + seconds);
    }

    fn per_s(&self) -> f64 {
        if self.seconds > 0.0 { self.bytes / self.seconds } else { 0.0 }
    }
}

impl MigrationProgress {
    /// Adjusts the copy rate.
    fn pace(&mut self, p99_us: Option<u64>, bearable_us: u64, elapsed: Duration) {
        // The counter restarts from zero when another replica takes over sending.
        let bytes =
            self.throttled.zip(self.throttled_before).and_then(|(now, before)| now.checked_sub(before));
        let used = bytes.map(|bytes| (bytes as f64 / elapsed.as_secs_f64()) as u64);
        self.pacing = self.pacing.after(p99_us, bearable_us, used);
        (self.paced_at, self.throttled_before) = (Some(Instant::now()), self.throttled);
        tracing::debug!(p99_us, bearable_us, used, per_s = self.pacing.bytes_per_s, "adjusted the copy rate");
    }

    fn update_latencies(&mut self, migration: &Migration, traffic: &TrafficStats, nodes: &[NodeId]) {
        let begin = self.begin.get_or_insert_with(|| {
            self.p99_before_us =
                p99_if_significant(&traffic.recent_latencies(nodes, BASELINE_S)).unwrap_or(0);
            traffic.counts(nodes)
        });
        if migration.cut_over_at_ms == 0 {
            self.p99_during_us = p99_if_significant(&traffic.since(begin)).unwrap_or(0);
        } else {
            let cut_over = self.cut_over.get_or_insert_with(|| traffic.counts(nodes));
            self.p99_after_us = p99_if_significant(&traffic.since(cut_over)).unwrap_or(0);
        }
    }

    fn update_copied(&mut self, job: &JobRecord, migration: &Migration, reply: &PlacementReply) {
        let target = ReplicaId(migration.target.as_ref().map_or(0, |target| target.replica));
        let members = reply.membership.iter().flat_map(|membership| &membership.members);
        self.joined = members.clone().any(|member| member.replica == target.0);
        self.throttled = Some(reply.throttled_bytes);
        // Later writes are ordinary replication, and a new leader of the shard knows nothing of the copy.
        if !is_transferring(job) && self.observed_at.is_some() {
            return;
        }
        let had_snapshot = self.skipped_bytes.is_some();
        // A swap moves only a vote, so there is nothing to copy.
        let (done, total) = if is_swap(job) { (0, 0) } else { self.count_bytes(target, reply) };
        let now = Instant::now();
        let left = |done: u64, total: u64| total.saturating_sub(done) as f64;
        if done == 0 {
            (self.copy_rate, self.net_rate) = (MovingRate::default(), MovingRate::default());
        } else if let Some(last) = self.observed_at.filter(|_| migration.direction() != Direction::Paused) {
            let seconds = (now - last).as_secs_f64();
            let copied = done.saturating_sub(self.bytes_done) as f64;
            self.copy_rate.add(copied, seconds);
            // The total jumps when a snapshot replaces the log as its measure, which must not count as writes.
            let gained = match had_snapshot == self.skipped_bytes.is_some() {
                true => left(self.bytes_done, self.bytes_total) - left(done, total),
                false => copied,
            };
            self.net_rate.add(gained, seconds);
        }
        (self.bytes_done, self.bytes_total, self.observed_at) = (done, total, Some(now));
        self.bytes_per_s = self.copy_rate.per_s() as u64;
        // Concurrent writes slow a copy down, but the estimate assumes at least a quarter of the copy rate.
        let net_per_s = self.net_rate.per_s().max(self.copy_rate.per_s() / 4.0);
        let left_ms = left(done, total) / net_per_s * 1000.0;
        self.left_ms = if left_ms.is_finite() { left_ms as u64 } else { 0 };
    }

    /// Returns the copied and the total bytes: those of the snapshot, if there is one, and of the log that follows.
    fn count_bytes(&mut self, target: ReplicaId, reply: &PlacementReply) -> (u64, u64) {
        let snapshot = reply.sent.iter().find(|sent| sent.replica == target.0);
        let missing_bytes =
            reply.progress.iter().find(|of| of.replica == target.0).map(|of| of.missing_bytes);
        // Entries purged from the log in the meantime count as copied, unless the target has received nothing.
        let purged_bytes = self.log_bytes.saturating_sub(reply.log_bytes);
        let has_some = snapshot.is_some() || missing_bytes.is_some();
        self.purged_bytes = if has_some { self.purged_bytes + purged_bytes } else { 0 };
        self.log_bytes = reply.log_bytes;
        let log_end = self.purged_bytes + reply.log_bytes;
        let position = missing_bytes.map(|bytes| log_end.saturating_sub(bytes));
        let Some(snapshot) = snapshot else {
            self.skipped_bytes = None;
            return (position.unwrap_or(0), log_end);
        };
        // Until the target has the snapshot, assume that it covers the log as it was when the snapshot was first seen.
        let assumed = self.skipped_bytes.unwrap_or(log_end);
        let position = position.filter(|_| snapshot.bytes >= snapshot.file_bytes).unwrap_or(assumed);
        let skipped = *self.skipped_bytes.insert(assumed.min(position));
        (snapshot.bytes + position - skipped, snapshot.file_bytes + log_end - skipped)
    }
}

/// Whether a migration has not completed its transfer yet.
pub(crate) fn is_transferring(job: &JobRecord) -> bool {
    matches!(job.phase(), JobPhase::JobUnspecified | JobPhase::JobLearn)
}

/// Returns the reason that a job is waiting, unless it is waiting for its own work.
fn external_wait_reason(step: &Step) -> Option<JobReason> {
    match step {
        Step::Wait(JobReason::CatchingUp { .. } | JobReason::Verifying | JobReason::Window { .. }) => None,
        Step::Wait(JobReason::Paused | JobReason::Uncommitted) => None,
        Step::Wait(reason) => Some(*reason),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_model::wire::ReplicaRecord;
    use nodenomad_net::wire::{Progress, SnapshotProgress};

    /// Observes a copy through the log for `seconds`, with the given bytes copied and written per second.
    async fn watch(
        seen: &mut MigrationProgress,
        seconds: u64,
        (copied, written): (u64, u64),
        bytes: &mut (u64, u64),
    ) {
        let target = ReplicaRecord { replica: 9, ..ReplicaRecord::default() };
        let migration = Migration { target: Some(target), ..Migration::default() };
        for _ in 0..seconds * 4 {
            tokio::time::advance(Duration::from_millis(250)).await;
            (bytes.0, bytes.1) = (bytes.0 + copied / 4, bytes.1 + written / 4);
            let of = Progress { replica: 9, matched_index: 1, missing_bytes: bytes.1 - bytes.0 };
            let reply =
                PlacementReply { progress: vec![of], log_bytes: bytes.1, ..PlacementReply::default() };
            let job = JobRecord { add: Some(target), ..JobRecord::default() };
            seen.update_copied(&job, &migration, &reply);
        }
    }

    #[test]
    fn purged_log_entries_count_as_copied_unless_nothing_was_received() {
        let target = ReplicaRecord { replica: 9, ..ReplicaRecord::default() };
        let migration = Migration { target: Some(target), ..Migration::default() };
        let job = JobRecord { add: Some(target), ..JobRecord::default() };
        let mut seen = MigrationProgress::default();
        let mut observe = |log_bytes, missing: Option<u64>| {
            let progress =
                missing.map(|missing_bytes| Progress { replica: 9, matched_index: 1, missing_bytes });
            let progress = progress.into_iter().collect();
            seen.update_copied(
                &job,
                &migration,
                &PlacementReply { progress, log_bytes, ..PlacementReply::default() },
            );
            (seen.bytes_done, seen.bytes_total)
        };
        assert_eq!([observe(1000, None), observe(1000, Some(400))], [(0, 1000), (600, 1000)]);
        assert_eq!([observe(500, Some(300)), observe(520, Some(20))], [(700, 1000), (1000, 1020)]);
        assert_eq!(observe(20, Some(20)), (1000, 1020), "the log was purged up to the target's last entry");
        // The target needs a snapshot, because the entries that it lacks were purged.
        assert_eq!([observe(1000, None), observe(300, None)], [(0, 1000), (0, 300)]);
    }

    #[test]
    fn log_after_a_snapshot_is_part_of_the_copy() {
        let mut seen = MigrationProgress::default();
        let mut observe = |bytes, log_bytes, missing: Option<u64>| {
            let sent = vec![SnapshotProgress { replica: 9, bytes, file_bytes: 1000 }];
            let progress =
                missing.map(|missing_bytes| Progress { replica: 9, matched_index: 1, missing_bytes });
            let progress = progress.into_iter().collect();
            seen.count_bytes(
                ReplicaId(9),
                &PlacementReply { sent, progress, log_bytes, ..PlacementReply::default() },
            )
        };
        assert_eq!([observe(100, 500, None), observe(1000, 800, None)], [(100, 1000), (1000, 1300)]);
        assert_eq!(
            [observe(1000, 320, Some(320)), observe(1000, 320, Some(20))],
            [(1000, 1320), (1300, 1320)]
        );
    }

    #[tokio::test(start_paused = true)]
    async fn the_size_of_a_snapshot_does_not_count_as_writes() {
        let mut seen = MigrationProgress::default();
        watch(&mut seen, 1, (0, 0), &mut (0, 1000)).await;
        let target = ReplicaRecord { replica: 9, ..ReplicaRecord::default() };
        let migration = Migration { target: Some(target), ..Migration::default() };
        for second in 1..=5 {
            tokio::time::advance(Duration::from_secs(1)).await;
            let sent = vec![SnapshotProgress { replica: 9, bytes: second << 20, file_bytes: 60 << 20 }];
            let reply = PlacementReply { sent, ..PlacementReply::default() };
            seen.update_copied(&JobRecord { add: Some(target), ..JobRecord::default() }, &migration, &reply);
            assert!(seen.left_ms.abs_diff((60 - second) * 1000) < 100, "{} after {second} s", seen.left_ms);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_writes_extend_the_estimated_time_left() {
        let (mut seen, mut bytes) = (MigrationProgress::default(), (0, 100_000_000));
        watch(&mut seen, 60, (0, 2_000_000), &mut bytes).await;
        assert_eq!((seen.bytes_per_s, seen.left_ms), (0, 0), "nothing has been copied");
        watch(&mut seen, 4, (10_000_000, 2_000_000), &mut bytes).await;
        let left_ms = (bytes.1 - bytes.0) / 8000;
        assert!((9_900_000..=10_100_000).contains(&seen.bytes_per_s), "{}", seen.bytes_per_s);
        assert!(seen.left_ms.abs_diff(left_ms) < 100, "{} of {left_ms}", seen.left_ms);
        // The estimate is at most four times what it would be without concurrent writes.
        watch(&mut seen, 60, (1_000_000, 5_000_000), &mut bytes).await;
        let most_ms = (bytes.1 - bytes.0) / 250;
        assert!(seen.left_ms.abs_diff(most_ms) < most_ms / 20, "{} of {most_ms}", seen.left_ms);
    }
}
