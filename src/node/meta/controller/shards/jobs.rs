//! Executes jobs concurrently, so that a slow step of one job delays neither another job nor the controller's rounds.
//!
//! A shard has one step in progress at most. The jobs that wait are polled together, at the interval of the rounds. A job
//! also continues when its record changes, or its leader during a cutover. No other state is kept between steps, except
//! the progress that is shown to operators ([`super::migration_progress`]), and the timers that detect stalled jobs.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesUnordered;
use nodenomad_model::id::{MigrationId, NodeId, ShardId};
use nodenomad_model::jobs::stall::Sample;
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::wire::{JobPhase, JobRecord, Membership};
use nodenomad_net::wire::{PlacementReply, PlacementStep, Throttle, placement_step};
use tokio::time::{Instant, sleep, sleep_until};

use crate::meta::controller::{Controller, ControllerRound, ROUND_INTERVAL};
use crate::meta::metadata::MetaError;
use crate::meta::reports::leaders::leaders;
use crate::metadata_view::ClusterMetadata;

/// The interval between the steps of a job that expects to proceed at any moment.
const STEP_INTERVAL: Duration = Duration::from_millis(50);

/// The last step of a shard's job, and the state from which it started.
struct LastStep {
    job: JobRecord,
    leader: Option<NodeId>,
    /// Whether the job expects to proceed at any moment, or `None` while the step is in progress.
    is_ready: Option<bool>,
}

/// A step in progress. It yields its shard, and true if the job expects to proceed at any moment.
type RunningStep<'a> = BoxFuture<'a, (ShardId, bool)>;

impl Controller {
    /// Runs the steps of all jobs whenever this node leads the meta shard. Returns if the metadata is no longer followed.
    pub(crate) async fn run_jobs(&self) {
        let mut changes = self.view.watch();
        let mut last_steps: BTreeMap<ShardId, LastStep> = BTreeMap::new();
        let mut running: FuturesUnordered<RunningStep<'_>> = FuturesUnordered::new();
        let has_job = |cluster: &Arc<ClusterMetadata>| cluster.map.jobs().next().is_some();
        let (mut last_term, mut polled_at) = (0, Instant::now());
        loop {
            if running.is_empty() && changes.wait_for(has_job).await.is_err() {
                return;
            }
            // Until a new leader has applied an entry of its term, it could start a slow step of a phase that is over.
            let is_current =
                |term: &u64| self.metadata.replica().is_ok_and(|meta| meta.applied().borrow().term == *term);
            match self.metadata.leader_term().filter(is_current) {
                Some(term) => {
                    // A step of an earlier term would reset the state that is kept for this one.
                    if std::mem::replace(&mut last_term, term) != term {
                        running.clear();
                        last_steps.clear();
                    }
                    let polls_all = polled_at.elapsed() >= ROUND_INTERVAL;
                    if polls_all {
                        polled_at = Instant::now();
                    }
                    running.extend(self.start_due_steps(term, polls_all, &mut last_steps));
                }
                None if running.is_empty() => sleep(ROUND_INTERVAL - STEP_INTERVAL).await,
                None => {}
            }
            let tick = Instant::now() + STEP_INTERVAL;
            loop {
                let (shard, is_ready) = tokio::select! {
                    biased;
                    Some(ended) = running.next() => ended,
                    () = sleep_until(tick) => break,
                };
                last_steps.entry(shard).and_modify(|last| last.is_ready = Some(is_ready));
            }
        }
    }

    fn start_due_steps(
        &self,
        term: u64,
        polls_all: bool,
        last_steps: &mut BTreeMap<ShardId, LastStep>,
    ) -> Vec<RunningStep<'_>> {
        let cluster = self.view.current();
        last_steps.retain(|shard, last| last.is_ready.is_none() || cluster.map.job(*shard).is_some());
        let is_due = |job: &JobRecord, last: &LastStep| {
            last.is_ready.is_some_and(|is_ready| is_ready || polls_all || last.job != *job)
        };
        let may_be_due = |job: &JobRecord| {
            job.phase() == JobPhase::JobPromote
                || last_steps.get(&ShardId(job.shard)).is_none_or(|last| is_due(job, last))
        };
        // The rest reads the reports of all replicas in the cluster.
        if !cluster.map.jobs().any(may_be_due) {
            return Vec::new();
        }
        let statuses = Arc::new(self.reports.statuses(term));
        let reports = leaders(&statuses);
        // Computed only if a step is due, and then shared by all steps.
        let mut liveness = None;
        let mut steps: Vec<RunningStep<'_>> = Vec::new();
        for job in cluster.map.jobs() {
            let shard = ShardId(job.shard);
            let leader = reports.get(&shard).map(|seen| seen.leader);
            let has_new_leader = |last: &LastStep| last.is_ready.is_some() && last.leader != leader;
            if !last_steps.get(&shard).is_none_or(|last| is_due(job, last) || has_new_leader(last)) {
                continue;
            }
            last_steps.insert(shard, LastStep { job: job.clone(), leader, is_ready: None });
            let compute = || Arc::new(self.round_liveness(term, &cluster, &statuses));
            let liveness = Arc::clone(liveness.get_or_insert_with(compute));
            let (job, cluster, statuses) = (job.clone(), cluster.clone(), statuses.clone());
            steps.push(Box::pin(async move {
                let round =
                    ControllerRound { term, cluster: &cluster, statuses: &statuses, liveness: &liveness };
                let stepped = self.drive_job(&round, &job, leader).await;
                let is_ready = stepped.unwrap_or_else(|error| {
                    tracing::debug!(%shard, %error, "a step of a job failed");
                    matches!(error, MetaError::Conflict)
                });
                (shard, is_ready)
            }));
        }
        steps
    }

    /// Runs the next step of one job. `leader` is the node that leads the job's shard, if known. Returns true if the job
    /// expects to proceed at any moment.
    async fn drive_job(
        &self,
        round: &ControllerRound<'_>,
        job: &JobRecord,
        leader: Option<NodeId>,
    ) -> Result<bool, MetaError> {
        let shard = ShardId(job.shard);
        // The end of the recovery deletes the job.
        if round.cluster.recoveries.contains_key(&shard) {
            return Ok(false);
        }
        let Some(stamp) = self.metadata.stamp_if_equal(&SystemKey::Job(shard), job)? else {
            return Ok(false);
        };
        if let Some(split) = &job.split {
            Box::pin(self.drive_split(round, (job, split), stamp, leader)).await?;
        } else if let Some(merge) = &job.merge {
            Box::pin(self.drive_merge(round, (job, merge))).await?;
        } else {
            return self.drive_membership_change(round, job, stamp, leader).await;
        }
        let waits_for = self.state.progress.get(MigrationId(job.id)).and_then(|progress| progress.waits_for);
        self.state.stalls.record(round, job, Sample::of_resharding(waits_for));
        Ok(false)
    }

    /// Sends a step to the shard's leader, or only requests the shard's status if `step` is `None`.
    pub(crate) async fn send_job_step(
        &self,
        job: &JobRecord,
        leader: NodeId,
        throttle: Option<Throttle>,
        step: Option<placement_step::Step>,
        seen: Option<&Membership>,
    ) -> Option<PlacementReply> {
        let shard = ShardId(job.shard);
        let message = PlacementStep {
            shard: shard.0,
            seen_membership: seen.and_then(|membership| membership.log_id),
            step,
            throttle,
            rewrite_runs: false,
        };
        let reply = self.placement_client.send_to_leader(leader, message).await?;
        self.state.progress.record_write_pause(job, reply.write_pause_us);
        match reply.failure {
            None => Some(reply),
            Some(failure) => {
                tracing::debug!(%shard, reason = failure.message, "a placement step was refused");
                None
            }
        }
    }
}
