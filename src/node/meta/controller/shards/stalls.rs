//! Times the progress of jobs, reports the stalled ones, and ends those that block a repair.
//!
//! The rules are in [`nodenomad_model::jobs::stall`]. The state here is in memory, and lasts for one term of the meta shard.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::jobs::stall::repair::{self, AVOIDED_FOR, Planning};
use nodenomad_model::jobs::stall::{self, Sample, Stall, Timer, Transfer};
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::wire::JobRecord;
use nodenomad_net::wire::{PlacementReply, StalledJob};
use nodenomad_replication::raft::snapshot::installation_time;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use crate::meta::controller::{Controller, ControllerRound};
use crate::meta::metadata::MetaError;

/// Interval between searches for blocked repairs. The jobs that one search has ended are gone before the next.
const SEARCH_INTERVAL: Duration = Duration::from_secs(5);
/// Maximum number of stalled jobs that are reported.
const REPORTED_MAX: usize = 64;

/// The timers of the jobs, and the nodes that the planner avoids.
#[derive(Default)]
pub(crate) struct StallTracker(Mutex<TermState>);

struct TermState {
    term: u64,
    started_at: Instant,
    /// By shard and job ID.
    timers: BTreeMap<(u64, u64), Timer>,
    avoided_since: BTreeMap<NodeId, Instant>,
    searched_at: Option<Instant>,
}

impl Default for TermState {
    fn default() -> TermState {
        TermState {
            term: 0,
            started_at: Instant::now(),
            timers: BTreeMap::new(),
            avoided_since: BTreeMap::new(),
            searched_at: None,
        }
    }
}

impl StallTracker {
    /// Locks the state of the round's term. The state of any other term is discarded first.
    fn lock(&self, round: &ControllerRound<'_>) -> MutexGuard<'_, TermState> {
        let mut state = self.0.lock();
        if state.term != round.term {
            *state = TermState { term: round.term, ..TermState::default() };
        }
        state
    }

    /// Records the state of a job after a step.
    pub(crate) fn record(&self, round: &ControllerRound<'_>, job: &JobRecord, sample: Sample) {
        let mut state = self.lock(round);
        let now = state.started_at.elapsed();
        state.timers.entry((job.shard, job.id)).or_default().record(job, sample, now);
    }

    /// Returns the nodes that the planner avoids.
    pub(crate) fn avoided(&self, round: &ControllerRound<'_>) -> BTreeSet<NodeId> {
        let mut state = self.lock(round);
        state.avoided_since.retain(|_, since| since.elapsed() < AVOIDED_FOR);
        state.avoided_since.keys().copied().collect()
    }

    /// Returns the stalled jobs by shard, and removes the timers of jobs that have ended.
    fn stalled<'a>(&self, round: &ControllerRound<'a>) -> BTreeMap<ShardId, (&'a JobRecord, Stall)> {
        let map = &round.cluster.map;
        let mut state = self.lock(round);
        state.timers.retain(|(shard, id), _| map.job(ShardId(*shard)).is_some_and(|job| job.id == *id));
        let stall = |job: &JobRecord| state.timers.get(&(job.shard, job.id))?.stall();
        map.jobs().filter_map(|job| Some((ShardId(job.shard), (job, stall(job)?)))).collect()
    }

    /// Returns true at most once in each [`SEARCH_INTERVAL`].
    fn begin_search(&self, round: &ControllerRound<'_>) -> bool {
        let mut state = self.lock(round);
        let is_due = state.searched_at.is_none_or(|at| at.elapsed() >= SEARCH_INTERVAL);
        if is_due {
            state.searched_at = Some(Instant::now());
        }
        is_due
    }
}

impl Controller {
    /// Adds the stalled jobs to this node's observations.
    pub(crate) fn report_stalled_jobs(&self, round: &ControllerRound<'_>) {
        let stalled = self.state.stalls.stalled(round).into_values().take(REPORTED_MAX);
        let reports = stalled.map(|(job, stall)| StalledJob {
            shard: job.shard,
            name: stall::job_name(job),
            stalled_ms: stall.duration.as_millis() as u64,
            cause: stall.cause(),
            target: stall.target.map_or(0, |node| node.0),
        });
        self.reports.set_stalled_jobs(round.term, reports.collect());
    }

    /// Ends the stalled jobs that block a repair. Call it when the planner proposes nothing.
    pub(crate) async fn end_blocking_jobs(
        &self,
        round: &ControllerRound<'_>,
        avoided: &BTreeSet<NodeId>,
    ) -> Result<(), MetaError> {
        let stalled = self.state.stalls.stalled(round);
        let targets: BTreeMap<ShardId, NodeId> =
            stalled.iter().filter_map(|(shard, (_, stall))| Some((*shard, stall.target?))).collect();
        if targets.is_empty() || !self.state.stalls.begin_search(round) {
            return Ok(());
        }
        let (map, settings) = (&round.cluster.map, &round.cluster.settings);
        let planning = Planning { map, settings, liveness: round.liveness, avoided };
        for id in repair::blocking(planning, &targets) {
            let (job, stall) = stalled[&id];
            let stamp = self.metadata.stamp_if_equal(&SystemKey::Job(id), job)?;
            let Some((shard, stamp)) = planning.map.shard(id).zip(stamp) else { continue };
            let cause = stall.cause();
            self.metadata.rewrite_job(&repair::ended(job, shard, &cause), stamp).await?;
            self.state.stalls.lock(round).avoided_since.insert(targets[&id], Instant::now());
            tracing::warn!(shard = %id, job = job.id, %cause, "ending a stalled job that blocks a repair");
        }
        Ok(())
    }
}

/// Returns the snapshot transfer to `replica` that the shard's leader has reported.
pub(crate) fn transfer(reply: Option<&PlacementReply>, replica: ReplicaId) -> Transfer {
    let sent = reply.and_then(|reply| reply.sent.iter().find(|sent| sent.replica == replica.0));
    let Some(sent) = sent else { return Transfer::default() };
    let is_complete = sent.bytes >= sent.file_bytes;
    let installation = if is_complete { installation_time(sent.file_bytes) } else { Duration::ZERO };
    Transfer { bytes: sent.bytes, installation }
}
