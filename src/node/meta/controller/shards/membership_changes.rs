//! Executes Raft membership changes, which add, move and remove a shard's replicas.
//!
//! Each step requests the status from the shard's leader, lets [`membership_change::next`] decide what to do,
//! and does it.
//!
//! ## Invariants and what guards each
//!
//! - A new replica receives no row from before a split if a class may exclude its node: guarded by
//!   `cluster::placement::a_node_that_a_class_excludes_receives_no_rows_from_before_the_split`.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use futures_util::future::join_all;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::id::{MigrationId, NodeId, ReplicaId, ShardId};
use nodenomad_model::jobs::job::membership_change::{self, Observation, Step};
use nodenomad_model::jobs::job::verify::{DigestReport, PARTIAL_DIGESTS_SINCE};
use nodenomad_model::jobs::job::{JobReason, migration, shard_record};
use nodenomad_model::jobs::stall::Sample;
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::schedule::fitness::LAG_MAX;
use nodenomad_model::schedule::placement::Policy;
use nodenomad_model::wire::{
    DigestScope, Direction, JobPhase, JobRecord, Membership, Migration, MigrationCheck, ReplicaRecord,
    VoterSet,
};
use nodenomad_net::wire::{
    NodeStatus, PlacementReply, PlacementStep, ReplicaStatus, Throttle, placement_step,
};
use prost::Message;

use super::stalls;
use crate::meta::controller::{Controller, ControllerRound, ROUND_INTERVAL};
use crate::meta::metadata::{MetaError, MetadataBatch};

/// Maximum number of undo steps that run back to back: change the voters, transfer leadership, record the
/// change, remove the leftover replica, and finish.
const UNDO_STEPS_MAX: usize = 6;

/// The result of one step of a job.
#[derive(Clone, Copy, Default)]
struct StepResult {
    /// The node that leads the shard, if the step made progress and more steps remain.
    leader: Option<NodeId>,
    /// True if the job expects to proceed at any moment.
    immediate: bool,
}

impl Controller {
    /// Runs one step of a membership change, so that admin requests can act on the job between steps. The
    /// steps of an undo run back to back, because an undo accepts no further requests and an operator is
    /// waiting for it. Returns true if the job expects to proceed at any moment.
    pub(crate) async fn drive_membership_change(
        &self,
        round: &ControllerRound<'_>,
        job: &JobRecord,
        stamp: Timestamp,
        leader: Option<NodeId>,
    ) -> Result<bool, MetaError> {
        let shard = ShardId(job.shard);
        if let Some(because) = migration::superseded(&round.cluster.map, job) {
            let back = migration::rolled_back(job, &because);
            return self.metadata.rewrite_job(&back, stamp).await.map(|()| true);
        }
        if let Some(kept) = migration::close_undo_window_if_needed(&round.cluster.map, job) {
            return self.metadata.rewrite_job(&kept, stamp).await.map(|()| true);
        }
        let mut result = self.run_membership_step(round, job, stamp, leader).await?;
        for _ in 1..UNDO_STEPS_MAX {
            if result.leader.is_none() {
                break;
            }
            let Some((job, stamp)) = self.metadata.job(shard)? else { break };
            if job.migration.as_ref().is_none_or(|migration| migration.direction() != Direction::Undo) {
                break;
            }
            result = self.run_membership_step(round, &job, stamp, result.leader).await?;
        }
        Ok(result.immediate)
    }

    /// Runs one step of a job that moves a replica.
    async fn run_membership_step(
        &self,
        round: &ControllerRound<'_>,
        job: &JobRecord,
        stamp: Timestamp,
        leader: Option<NodeId>,
    ) -> Result<StepResult, MetaError> {
        let shard = ShardId(job.shard);
        let throttle = self.throttle(round, job);
        let reply = match leader {
            Some(leader) => self.send_job_step(job, leader, throttle, None, None).await,
            None => None,
        };
        let observation = match &reply {
            Some(reply) => Some(self.observation(round, job, reply)?),
            None => None,
        };
        let step = next_step(round, job, observation.as_ref(), &self.reports.marked_replicas());
        let step = self.hold_until_clean(round, job, observation.as_ref(), step).await;
        let step = self.state.progress.hold_until_copied(job, reply.as_ref(), step);
        self.state.progress.observe(job, reply.as_ref(), &step);
        let sample = Sample::of_membership_change(job, observation.as_ref(), &step, |replica| {
            stalls::transfer(reply.as_ref(), replica)
        });
        self.state.stalls.record(round, job, sample);
        let (Some(leader), Some(reply)) = (leader, reply) else { return Ok(StepResult::default()) };
        let is_copy_ending = self.state.progress.ends_within(job, ROUND_INTERVAL);
        if let Some(leader_step) = to_leader_step(&step) {
            tracing::debug!(%shard, step = ?leader_step, "placement step");
            // The next status request shows whether the step succeeded.
            let done =
                self.send_job_step(job, leader, throttle, Some(leader_step), reply.membership.as_ref()).await;
            let members = reply.membership.unwrap_or_default();
            return Ok(result_after(&step, &members, done.map(|_| leader), is_copy_ending));
        }
        match step {
            Step::Wait(reason) => {
                tracing::debug!(%shard, %reason, "a placement job is waiting");
                let immediate = match reason {
                    JobReason::CatchingUp { .. } => is_copy_ending,
                    _ => matches!(reason, JobReason::Verifying | JobReason::Uncommitted),
                };
                return Ok(StepResult { leader: None, immediate });
            }
            Step::Advance(phase) => {
                // Update the map in the same write, because a client that sees the move complete reads the
                // map next to find the shard.
                let members = reply.membership.unwrap_or_default();
                let change = self
                    .metadata
                    .repair_shard_record(shard, &members, reply.epoch, None)?
                    .unwrap_or_default();
                let record = self.in_phase(job, phase, observation.as_ref()).encode_to_vec();
                self.metadata.commit(change.put(&SystemKey::Job(shard), record, Some(stamp))).await?;
                tracing::debug!(%shard, job = job.id, ?phase, "placement job");
                return Ok(StepResult { leader: Some(leader), immediate: true });
            }
            Step::Back(reason) => {
                self.metadata.rewrite_job(&migration::rolled_back(job, &reason.to_string()), stamp).await?;
                tracing::warn!(%shard, job = job.id, %reason, "rolling back a migration");
            }
            Step::Finish { replicas, epoch, retired } => {
                self.finish_membership_change(job, stamp, replicas, epoch, retired).await?;
            }
            Step::Abandon { reason, retired } => {
                let members = reply.membership.as_ref().map(shard_record::replicas).unwrap_or_default();
                let change = MetadataBatch::default().delete(&SystemKey::Job(shard), stamp);
                let change = self.metadata.retire(change, shard, &retired)?;
                self.metadata.commit(self.record_migration_end(change, job, &members)?).await?;
                tracing::warn!(%shard, job = job.id, %reason, "placement job abandoned");
            }
            other => unreachable!("{other:?} must be sent to the shard's leader"),
        }
        Ok(StepResult::default())
    }

    /// Returns `step`, or a wait if it would add a replica on a node that a class excludes. The shard's log and files can
    /// still hold rows of that class from before a split, so every voter that could lead the copying erases them first.
    async fn hold_until_clean(
        &self,
        round: &ControllerRound<'_>,
        job: &JobRecord,
        observed: Option<&Observation>,
        step: Step,
    ) -> Step {
        let (&Step::AddLearner(target), Some(observed)) = (&step, observed) else { return step };
        let members = &observed.membership.members;
        if ShardId(job.shard) == ShardId::META
            || members.contains(&target)
            || !Policy::any_excludes(&round.cluster.map, NodeId(target.node))
        {
            return step;
        }
        // A parked leader needs its last entry.
        let index = self.state.progress.cleanup_index(job, observed.applied_index.saturating_sub(1));
        let tidy = Some(placement_step::Step::Tidy(index));
        let request =
            PlacementStep { shard: job.shard, step: tidy, rewrite_runs: true, ..PlacementStep::default() };
        let mut voters = Vec::new();
        for member in members.iter().filter(|member| observed.membership.votes(member.replica)) {
            let (id, node) = (ReplicaId(member.replica), NodeId(member.node));
            let is_fit = observed.alive.contains(&node) && !round.liveness.unfit.contains(&node);
            // A repair must not wait for a failed voter.
            if id == observed.leader || (is_fit && !observed.damaged.contains(&id)) {
                voters.push(node);
            }
        }
        let own = self.reports.node();
        let replies =
            voters.iter().map(|node| self.placement_client.send_to_replica(own, *node, request.clone()));
        let replies = join_all(replies).await;
        let is_clean = |reply: &PlacementReply| {
            let has_replica = reply.membership.is_some();
            !has_replica || (reply.tidied_index >= index && !reply.has_foreign_runs)
        };
        let unclean =
            voters.into_iter().zip(replies).find(|(_, reply)| !reply.as_ref().is_some_and(is_clean));
        unclean.map_or(step, |(node, _)| Step::Wait(JobReason::Trimming(node)))
    }

    /// Returns the job's record in its next phase. A migration's record also gets its check after the verify stage, and its
    /// statistics at the cutover.
    fn in_phase(&self, job: &JobRecord, phase: JobPhase, observed: Option<&Observation>) -> JobRecord {
        let mut record = JobRecord { phase: phase.into(), ..job.clone() };
        if let (JobPhase::JobVerify, Some(migration), Some(observed)) =
            (job.phase(), &mut record.migration, observed)
        {
            migration.set_check(membership_change::current_check(job, observed));
        }
        let cut_over = |of: &&mut Migration| phase == JobPhase::JobRemove && of.cut_over_at_ms == 0;
        if let Some(migration) = record.migration.as_mut().filter(cut_over) {
            let progress = self.state.progress.get(MigrationId(job.id)).unwrap_or_default();
            migration.cut_over_at_ms = self.clock.wall_ms();
            migration.write_pause_us = progress.write_pause_us;
            migration.bytes = progress.bytes_total;
            (migration.p99_before_us, migration.p99_during_us) =
                (progress.p99_before_us, progress.p99_during_us);
        }
        record
    }

    async fn finish_membership_change(
        &self,
        job: &JobRecord,
        stamp: Timestamp,
        replicas: Vec<ReplicaRecord>,
        epoch: u64,
        mut retired: Vec<ReplicaId>,
    ) -> Result<(), MetaError> {
        let shard = ShardId(job.shard);
        let shard_key = SystemKey::Shard(shard);
        let Some((record, shard_stamp)) = self.metadata.shard(shard)? else { return Ok(()) };
        let finished = shard_record::finished(&record, replicas, epoch);
        retired.extend(shard_record::dropped(&record, &finished));
        retired.sort();
        retired.dedup();
        let change = MetadataBatch::default().delete(&SystemKey::Job(shard), stamp).put(
            &shard_key,
            finished.encode_to_vec(),
            Some(shard_stamp),
        );
        let change = self.metadata.retire(change, shard, &retired)?;
        self.metadata.commit(self.record_migration_end(change, job, &finished.replicas)?).await?;
        tracing::info!(%shard, job = job.id, reason = job.reason, "placement job done");
        Ok(())
    }

    /// Collects the inputs from which the job's next step is decided.
    fn observation(
        &self,
        round: &ControllerRound<'_>,
        job: &JobRecord,
        reply: &PlacementReply,
    ) -> Result<Observation, MetaError> {
        let membership = reply.membership.clone().unwrap_or_default();
        Ok(Observation {
            applied_index: reply.applied_index,
            last_index: reply.last_index,
            epoch: reply.epoch,
            matched: reply.progress.iter().map(|of| (ReplicaId(of.replica), of.matched_index)).collect(),
            alive: round.alive(),
            gone: round.gone(),
            damaged: round.liveness.damaged.clone(),
            outrun: reply.outrun.iter().copied().map(ReplicaId).collect(),
            retired: self.retired(job, &membership)?,
            leader: ReplicaId(reply.leader),
            term: reply.term,
            asked_index: reply.asked_index,
            asked_scope: reply.asked_scope(),
            cheapest_check: match round.cluster.settings.scrub_interval_ms {
                _ if round.cluster.map.cluster_version() < PARTIAL_DIGESTS_SINCE => MigrationCheck::Full,
                // No scrub would compare the rows later.
                0 => MigrationCheck::Majority,
                _ => MigrationCheck::Files,
            },
            words: digest_reports(round.statuses, ShardId(job.shard)),
            now_ms: self.clock.wall_ms(),
            membership,
        })
    }

    /// Returns the retired replicas among the job's new replica and the shard's members. Reads the store,
    /// because a replica may have been dropped from the map since the round started.
    fn retired(&self, job: &JobRecord, membership: &Membership) -> Result<BTreeSet<ReplicaId>, MetaError> {
        let members = membership.members.iter().map(|member| member.replica);
        let mut retired = BTreeSet::new();
        for id in members.chain(job.add.iter().map(|add| add.replica)).map(ReplicaId) {
            if self.metadata.read(&SystemKey::Retired(id))?.is_some() {
                retired.insert(id);
            }
        }
        Ok(retired)
    }

    /// Returns the rate limit for sending the snapshot to the job's new replica: zero while the migration is
    /// paused, and otherwise a rate that keeps client latency within its target.
    fn throttle(&self, round: &ControllerRound<'_>, job: &JobRecord) -> Option<Throttle> {
        let migration = job.migration.as_ref()?;
        let replica = migration.target.as_ref()?.replica;
        let shard = round.cluster.map.shard(ShardId(job.shard));
        let mut nodes: Vec<NodeId> =
            shard.into_iter().flat_map(|shard| &shard.replicas).map(|replica| replica.node).collect();
        nodes.extend(migration.target.iter().map(|target| NodeId(target.node)));
        nodes.sort();
        nodes.dedup();
        let target_us = match migration.keep_p99_us {
            0 => round.cluster.settings.migration_keep_p99_ms * 1000,
            target_us => target_us,
        };
        let paced = self.reports.traffic(round.term, |traffic| {
            self.state.progress.update_throttle(job, traffic, &nodes, target_us)
        });
        let is_paused = migration.direction() == Direction::Paused && migration.cut_over_at_ms == 0;
        let bytes_per_s = if is_paused { Some(0) } else { paced };
        bytes_per_s.map(|bytes_per_s| Throttle { replica, bytes_per_s })
    }
}

/// Returns the job's next step. A leadership transfer skips the unfit nodes and the `marked` replicas, if another voter is
/// caught up.
fn next_step(
    round: &ControllerRound<'_>,
    job: &JobRecord,
    observation: Option<&Observation>,
    marked: &BTreeSet<ReplicaId>,
) -> Step {
    let step = membership_change::next(job, observation);
    let Some(observation) = observation.filter(|_| matches!(step, Step::HandOver(_))) else { return step };
    let mut among_fit = observation.clone();
    for member in observation.membership.members.iter().filter(|it| it.replica != observation.leader.0) {
        let node = NodeId(member.node);
        let matched = observation.matched.get(&ReplicaId(member.replica)).copied().unwrap_or(0);
        let is_unfit = round.liveness.unfit.contains(&node) || marked.contains(&ReplicaId(member.replica));
        if is_unfit || matched + LAG_MAX < observation.last_index {
            among_fit.alive.remove(&node);
        }
    }
    match membership_change::next(job, Some(&among_fit)) {
        better @ Step::HandOver(_) => better,
        _ => step,
    }
}

/// Converts a step to the message for the shard's leader. Returns `None` if the controller executes the step
/// itself.
fn to_leader_step(step: &Step) -> Option<placement_step::Step> {
    use placement_step::Step as WireStep;
    match step {
        Step::AddLearner(member) => Some(WireStep::AddLearner(*member)),
        Step::ChangeVoters(voters) => {
            let replicas = voters.iter().map(|voter| voter.0).collect();
            Some(WireStep::ChangeVoters(VoterSet { replicas }))
        }
        Step::RemoveMember(replica) => Some(WireStep::RemoveMember(replica.0)),
        Step::Verify(request) if request.scope() == DigestScope::Full => Some(WireStep::Verify(true)),
        Step::Verify(request) => Some(WireStep::VerifyPart(request.clone())),
        Step::HandOver(heir) => Some(WireStep::HandOver(heir.0)),
        Step::Wait(_) | Step::Advance(_) | Step::Back(_) | Step::Finish { .. } | Step::Abandon { .. } => None,
    }
}

/// Returns the result of a step that was sent to the shard's leader. `leader` is set if the leader confirmed
/// the step.
fn result_after(
    step: &Step,
    members: &Membership,
    leader: Option<NodeId>,
    is_copy_ending: bool,
) -> StepResult {
    match step {
        // The old leader can no longer respond for the shard, so an undo asks the successor next. Other jobs
        // continue as soon as the successor has reported.
        Step::HandOver(heir) => StepResult { leader: node_of(members, *heir), immediate: false },
        // The replica is already a learner and has not responded yet. Its snapshot transfer may take a long
        // time.
        Step::AddLearner(member) if members.members.contains(member) => {
            StepResult { leader, immediate: is_copy_ending }
        }
        _ => StepResult { leader, immediate: leader.is_some() },
    }
}

fn node_of(membership: &Membership, replica: ReplicaId) -> Option<NodeId> {
    let member = membership.members.iter().find(|member| member.replica == replica.0);
    member.map(|member| NodeId(member.node))
}

/// Returns what each replica of a shard has reported about the last log entry that requested digests.
fn digest_reports(statuses: &[Arc<NodeStatus>], shard: ShardId) -> BTreeMap<ReplicaId, DigestReport> {
    let all = statuses.iter().flat_map(|status| &status.replicas);
    let of_shard = all.filter(|replica| replica.shard == shard.0);
    let report = |replica: &ReplicaStatus| DigestReport {
        applied_index: replica.applied_index,
        asked_index: replica.asked_index,
        digest: replica.digest[..].try_into().ok(),
    };
    of_shard.map(|replica| (ReplicaId(replica.replica), report(replica))).collect()
}
