//! Executes jobs: runs the next step of each job, one job at a time.
//!
//! No state is kept between steps, except the progress that is shown to operators ([`super::migration_progress`]), and the
//! timers that detect stalled jobs.

use std::collections::BTreeMap;

use nodenomad_model::id::{MigrationId, NodeId, ShardId};
use nodenomad_model::jobs::stall::Sample;
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::wire::{JobRecord, Membership};
use nodenomad_net::wire::{PlacementReply, PlacementStep, Throttle, placement_step};

use crate::meta::controller::{Controller, ControllerRound};
use crate::meta::metadata::MetaError;
use crate::meta::reports::leaders::LeaderReport;

impl Controller {
    /// Runs the next step of every job. Returns true if a step was done and a follow-up may be ready
    /// immediately.
    pub(crate) async fn drive_jobs(
        &self,
        round: &ControllerRound<'_>,
        leaders: &BTreeMap<ShardId, LeaderReport<'_>>,
    ) -> Result<bool, MetaError> {
        self.report_stalled_jobs(round);
        self.reports.record_shard_jobs(round.term, &round.cluster.map, &self.state.progress.wait_reasons());
        // Merges go first, because client requests may be blocked until a merge ends.
        let (merges, others): (Vec<_>, Vec<_>) =
            round.cluster.map.jobs().partition(|job| job.merge.is_some());
        let mut has_follow_up = false;
        for job in merges.into_iter().chain(others) {
            let leader = leaders.get(&ShardId(job.shard)).map(|seen| seen.leader);
            match self.drive_job(round, job, leader).await {
                // An admin request changed this job concurrently. The other jobs still run.
                Err(MetaError::Conflict) => {}
                done => has_follow_up |= done?,
            }
        }
        Ok(has_follow_up)
    }

    /// Runs the next step of one job. `leader` is the node that leads the job's shard, if known.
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
