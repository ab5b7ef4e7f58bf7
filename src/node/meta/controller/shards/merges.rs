//! Shard merges: serves merge requests and executes the merge jobs ([`nodenomad_model::jobs::job::merge`]).

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::{join, join_all};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::jobs::job::JobReason;
use nodenomad_model::jobs::job::merge::{
    self, FROZEN_MAX_MS, MergeShardStatus, MergeSide, MergeStatus, Step,
};
use nodenomad_model::jobs::link_merge::{self, Action, LinkStatus, ReplicaStep, begin_entry, can_link};
use nodenomad_model::metadata::backup::ShardHistory;
use nodenomad_model::metadata::map::{Shard, ShardMap};
use nodenomad_model::metadata::system::{Counter, SystemKey};
use nodenomad_model::schedule::ledger::Hold;
use nodenomad_model::schedule::placement::Policy;
use nodenomad_model::schedule::shard_size::can_be_large;
use nodenomad_model::schedule::sizing::MERGED_MAX_BYTES;
use nodenomad_model::wire::{Ingest, JobPhase, JobRecord, MergeJob, ShardRecord};
use nodenomad_net::wire::{
    self, AdminReply, Compare, MergeRowsRequest, PlacementReply, PlacementStep,
    placement_step::Step as WireStep,
};
use prost::Message;
use tokio::time::Instant;

use super::link_steps::LinkFailure;
use super::splits::{check_replicas, planned_shards};
use crate::meta::controller::admin::AdminError;
use crate::meta::controller::{Controller, ControllerRound};
use crate::meta::metadata::{MetaError, MetadataBatch};
use crate::meta::reports::leaders::leaders;
use crate::metadata_view::ClusterMetadata;

/// The `reason` of a merge job.
const REASON: &str = "merge";
/// Maximum number of steps of one merge in a round. It is high because requests for the merge's keys wait
/// until the merge ends.
const STEPS_MAX: usize = 64;

impl Controller {
    /// Starts a merge that an operator requested.
    pub(crate) async fn shard_merge(
        &self,
        request: wire::ShardMerge,
        user: &str,
    ) -> Result<AdminReply, AdminError> {
        let left = ShardId(request.shard);
        let (cluster, _) = self.cluster_and_liveness()?;
        let known = cluster.map.shard(left);
        let known = known.ok_or_else(|| AdminError::NotFound(format!("shard {left} does not exist")))?;
        let right = right_of(&cluster.map, known).ok_or_else(|| {
            AdminError::Invalid(format!(
                "shard {left} is the last shard and has no right neighbour to merge with"
            ))
        })?;
        self.start_merge(left, right.id, user).await?;
        Ok(AdminReply { gone: right.id.0, ..AdminReply::default() })
    }

    /// Starts to merge two adjacent shards. `user` is empty for an automatic merge.
    pub(crate) async fn start_merge(
        &self,
        left: ShardId,
        right: ShardId,
        user: &str,
    ) -> Result<(), AdminError> {
        let (cluster, liveness) = self.cluster_and_liveness()?;
        let pair = cluster.map.shard(left).zip(cluster.map.shard(right));
        let (left_shard, right_shard) = pair
            .ok_or_else(|| AdminError::NotFound(format!("shard {left} or shard {right} does not exist")))?;
        if left == ShardId::META || left_shard.range.end.as_ref() != Some(&right_shard.range.start) {
            let message =
                format!("shards {left} and {right} are not adjacent, or one of them is the meta shard");
            return Err(AdminError::Invalid(message));
        }
        if let Some(owner) = cluster.map.classes().boundary_owner(&right_shard.range.start) {
            return Err(AdminError::Invalid(format!(
                "the class of the prefix `{}` needs the boundary between shards {left} and {right}",
                owner.prefix.escape_ascii()
            )));
        }
        if Policy::of_shard(&cluster.map, left_shard) != Policy::of_shard(&cluster.map, right_shard) {
            return Err(AdminError::Invalid(format!(
                "shards {left} and {right} belong on different nodes; see nomad why shard {right}"
            )));
        }
        for shard in [left_shard, right_shard] {
            check_replicas(shard, &liveness, can_be_large(&cluster.map, shard))?;
        }
        if [left, right].iter().any(|shard| planned_shards(&cluster.map).contains(shard)) {
            let message =
                format!("a running plan still has to move {left} or {right}; see nomad migrate plans");
            return Err(AdminError::Busy(message));
        }
        for shard in [left, right] {
            self.ensure_no_job(shard).await?;
        }
        let status_of = async |shard: ShardId| {
            let leader = self.leader_of(&cluster.map, shard).await?;
            let status = self.placement_client.step(shard, leader, None).await;
            status.ok_or_else(|| AdminError::Busy(format!("shard {shard} currently has no leader")))
        };
        let (left_side, right_side) = (status_of(left).await?, status_of(right).await?);
        if right_side.stored_bytes > MERGED_MAX_BYTES && !can_link(&cluster.map, left_shard, right_shard) {
            return Err(AdminError::Invalid(format!(
                "shard {right} holds {} bytes including history, but at most {MERGED_MAX_BYTES} can be \
                 merged unless its replicas are on the same nodes as those of {left}",
                right_side.stored_bytes
            )));
        }
        if left_side.birth != 0 || right_side.birth != 0 {
            return Err(AdminError::Busy(format!(
                "a shard that was split off from {left} or {right} is still being created"
            )));
        }
        self.check_holds(&cluster, [left, right], Timestamp::ZERO).map_err(AdminError::Invalid)?;
        self.record_merge(&cluster.map, (left, right), left_side.applied_index, user).await
    }

    /// Fails if a job, a cut or a feed holds history that a merge would discard, because the merged shard gets the higher watermark.
    /// The reports of the nodes can lag, so `confirmed` is that watermark, if the leaders have just stated it.
    fn check_holds(
        &self,
        cluster: &ClusterMetadata,
        pair: [ShardId; 2],
        confirmed: Timestamp,
    ) -> Result<(), String> {
        let reported = self.watermarks();
        let own = |shard: ShardId| reported.get(&shard).copied().unwrap_or_default();
        let merged = pair.into_iter().map(own).fold(confirmed, Timestamp::max);
        for shard in pair.into_iter().filter_map(|id| cluster.map.shard(id)) {
            let watermark = own(shard.id);
            let history = ShardHistory { range: &shard.range, watermark, live_bytes: 0, history_bytes: 0 };
            if cluster.backups.holds.undo_limit(history, self.clock.peek().ms()).max(watermark) < merged {
                return Err(format!(
                    "an undo, a restore or a feed needs history of {} that the merge would discard; first end the undo \
                     window with nomad job forget, resolve the cut in nomad recover status, or see nomad feed ls",
                    shard.id
                ));
            }
        }
        Ok(())
    }

    async fn record_merge(
        &self,
        map: &ShardMap,
        (left, right): (ShardId, ShardId),
        left_index: u64,
        user: &str,
    ) -> Result<(), AdminError> {
        let (id, change) = self.metadata.allocate_ids(MetadataBatch::default(), Counter::Job, 2)?;
        let merge = MergeJob { attempt: id, left: left.0, right: right.0, left_index, ..MergeJob::default() };
        let job = |id: u64, shard: ShardId| JobRecord {
            id,
            shard: shard.0,
            reason: REASON.to_owned(),
            started_at_ms: self.clock.wall_ms(),
            phase: JobPhase::JobLearn.into(),
            merge: Some(merge.clone().into()),
            requested_by: user.to_owned(),
            ..JobRecord::default()
        };
        let change = self.metadata.add_job(change, map, &job(id, left))?;
        let change = self.metadata.add_job(change, map, &job(id + 1, right))?;
        let change = self.merge_tiers(change, left, right)?;
        self.metadata.commit(change).await?;
        tracing::info!(%left, %right, "starting a merge");
        Ok(())
    }
}

/// Returns the shard that starts where `left` ends.
fn right_of<'a>(map: &'a ShardMap, left: &Shard) -> Option<&'a Shard> {
    let end = left.range.end.as_ref()?;
    map.shard_of(end).filter(|right| right.range.start == *end)
}

impl Controller {
    /// Runs the next steps of a merge.
    pub(crate) async fn drive_merge(
        &self,
        round: &ControllerRound<'_>,
        (job, merge): (&JobRecord, &MergeJob),
    ) -> Result<(), MetaError> {
        let (left_job, right_job) =
            (self.has_merge_job(merge, merge.left)?, self.has_merge_job(merge, merge.right)?);
        if left_job && job.shard == merge.right {
            return Ok(()); // the left shard's job drives the merge
        }
        let (mut job, mut merge) = (job.clone(), merge.clone());
        let (left, right) = (ShardId(merge.left), ShardId(merge.right));
        let reports = leaders(round.statuses);
        let leader = |shard: ShardId| reports.get(&shard).map(|seen| seen.leader);
        let leaders = (leader(left), leader(right));
        let mut same = None;
        let map = &round.cluster.map;
        let left_start = map.shard(left).map(|shard| &shard.range.start);
        let pair = map.shard(left).zip(map.shard(right));
        let is_possible = pair.is_some_and(|(left, right)| can_link(map, left, right));
        let mut link = LinkStatus { is_possible, ..LinkStatus::default() };
        for _ in 0..STEPS_MAX {
            let deadline = self.freeze_deadline(&job, &merge);
            let send = |shard, leader, step| {
                with_deadline(deadline, self.placement_client.step(shard, leader, step))
            };
            let (left_side, right_side) = match job.phase() {
                // Unfreeze the right shard first, so that it accepts writes again however long the left shard
                // takes to respond.
                JobPhase::JobRemove if right_job => match send(right, leaders.1, None).await {
                    None => (send(left, leaders.0, None).await, None),
                    right_side => (None, right_side),
                },
                _ => join(send(left, leaders.0, None), send(right, leaders.1, None)).await,
            };
            link.has_begun = left_side.as_ref().zip(left_start).is_some_and(|(reply, start)| {
                reply.taking == merge.attempt && reply.taking_after == start.as_bytes()
            });
            // The cleanup purges the log, after which a follower that lacks those entries would need a snapshot.
            let is_lagging = left_side
                .as_ref()
                .is_some_and(|reply| reply.progress.iter().any(|one| one.matched_index < merge.left_index));
            let tidy = match link.has_begun || is_lagging {
                true => BTreeSet::new(),
                false => self.cleaned_up_replicas(round, &job, &merge).await,
            };
            let seen = MergeStatus {
                left: left_side.as_ref().map(shard_status),
                right: right_side.as_ref().map(shard_status),
                left_job,
                right_job,
                tidy,
                same: same.take(),
                alive: round.alive(),
                gone: round.gone(),
                damaged: round.liveness.damaged.clone(),
                now_ms: self.clock.wall_ms(),
            };
            let step = match link_merge::next(&job, &merge, seen, link) {
                Action::Job(step) => step,
                Action::Begin => {
                    let entry = left_start.map(|start| WireStep::Ingest(begin_entry(merge.attempt, start)));
                    if send(left, leaders.0, entry).await.is_none() {
                        return Ok(());
                    }
                    continue;
                }
                Action::Replicas(step) => {
                    let Some(sides) = left_side.as_ref().zip(right_side.as_ref()) else { return Ok(()) };
                    let can_copy = !link.has_begun && sides.1.stored_bytes <= MERGED_MAX_BYTES;
                    let is_frozen = matches!(step, ReplicaStep::Link | ReplicaStep::Confirm);
                    tracing::debug!(%left, %right, ?step, "merge step");
                    match self.run_link_step((&job, &merge), sides, step, deadline).await {
                        Ok(()) => link.completed = Some(step),
                        Err(LinkFailure::Refused(..)) if can_copy => link.is_possible = false,
                        Err(LinkFailure::Silent(node)) if !is_frozen => {
                            self.state.progress.set_wait_reason(&job, Some(JobReason::Silent(node)));
                            return Ok(());
                        }
                        // The next round unfreezes the shard, because the leaders may have changed meanwhile.
                        Err(failure) => {
                            return self.abandon_merge((&job, &merge), failure.to_string()).await.map(drop);
                        }
                    }
                    continue;
                }
            };
            self.state
                .progress
                .set_wait_reason(&job, if let Step::Wait(reason) = step { Some(reason) } else { None });
            tracing::debug!(%left, %right, ?step, "merge step");
            let command = match &step {
                Step::Freeze => (right, leaders.1, WireStep::Freeze(merge.attempt)),
                Step::ForgoRight => (right, leaders.1, WireStep::Forgo(merge.attempt)),
                Step::ForgoLeft => (left, leaders.0, WireStep::Forgo(merge.attempt)),
                Step::TakeOver => (left, leaders.0, WireStep::TakeOver(merge.attempt)),
                Step::Copy => {
                    let after = left_side.filter(|reply| reply.taking == merge.attempt);
                    let after = after.map(|reply| reply.taking_after).unwrap_or_default();
                    let request = WireStep::Leftover(MergeRowsRequest { attempt: merge.attempt, after });
                    let reply = send(right, leaders.1, Some(request)).await;
                    let Some(reply) = reply else { return Ok(()) };
                    let Some(leftover) = reply.leftover else { return Ok(()) };
                    if reply.leftover_too_large {
                        return self
                            .apply_merge_step((&job, &merge), Step::GiveUp(JobReason::TooLarge))
                            .await
                            .map(drop);
                    }
                    let ingest = Ingest { attempt: merge.attempt, ..leftover };
                    (left, leaders.0, WireStep::Ingest(ingest))
                }
                Step::Compare => {
                    let compared = with_deadline(deadline, self.rows_match(round, &merge, leaders)).await;
                    let Some((is_same, watermark)) = compared else { return Ok(()) };
                    if let Err(reason) = self.check_holds(&self.view.current(), [left, right], watermark) {
                        return self.abandon_merge((&job, &merge), reason).await.map(drop);
                    }
                    same = Some(is_same);
                    continue;
                }
                _ => match self.apply_merge_step((&job, &merge), step).await? {
                    Some(next) => {
                        (job, merge) = next;
                        continue;
                    }
                    None => return Ok(()),
                },
            };
            if send(command.0, command.1, Some(command.2)).await.is_none() {
                return Ok(()); // the next round shows whether the step succeeded
            }
        }
        Ok(())
    }

    /// When the merge must be abandoned, if the right shard is frozen and the merge is not decided yet.
    fn freeze_deadline(&self, job: &JobRecord, merge: &MergeJob) -> Option<Instant> {
        let frozen_ms = self.clock.wall_ms().saturating_sub(merge.frozen_at_ms);
        let remaining = Duration::from_millis((FROZEN_MAX_MS + 1).saturating_sub(frozen_ms));
        (job.phase() == JobPhase::JobVerify).then(|| Instant::now() + remaining)
    }

    /// Returns true if `shard` still has its job for this merge.
    fn has_merge_job(&self, merge: &MergeJob, shard: u64) -> Result<bool, MetaError> {
        let Some((job, _)) = self.metadata.job(ShardId(shard))? else { return Ok(false) };
        Ok(job.merge.is_some_and(|part| part.attempt == merge.attempt))
    }

    /// Asks every replica of the left shard to clean up data outside its bounds, and returns the replicas
    /// that have done so as far as the job requires.
    async fn cleaned_up_replicas(
        &self,
        round: &ControllerRound<'_>,
        job: &JobRecord,
        merge: &MergeJob,
    ) -> BTreeSet<ReplicaId> {
        if job.phase() != JobPhase::JobLearn {
            return BTreeSet::new();
        }
        let (own, left) = (self.reports.node(), ShardId(merge.left));
        let replicas = round.cluster.map.shard(left).map_or(&[][..], |shard| &shard.replicas);
        let step = Some(WireStep::Tidy(merge.left_index));
        let step_request = PlacementStep { shard: left.0, step, ..PlacementStep::default() };
        let all = replicas.iter().map(async |replica| {
            // A follower replies that it is not the leader, but still includes its status.
            let reply =
                self.placement_client.send_to_replica(own, replica.node, step_request.clone()).await?;
            let is_clean =
                reply.tidied_index >= merge.left_index && reply.applied_index >= merge.checked_index;
            (is_clean && reply.leader == replica.id.0).then_some(replica.id)
        });
        join_all(all).await.into_iter().flatten().collect()
    }

    /// Compares digests to check that both shards hold identical copies of the right shard's rows. Also returns
    /// the higher of their watermarks, or `None` if either shard did not return a comparable digest.
    async fn rows_match(
        &self,
        round: &ControllerRound<'_>,
        merge: &MergeJob,
        leaders: (Option<NodeId>, Option<NodeId>),
    ) -> Option<(bool, Timestamp)> {
        let right_shard = round.cluster.map.shard(ShardId(merge.right)).map(ShardRecord::from)?;
        let compare = |watermark: u64| {
            let (start, end) = (right_shard.start.clone(), right_shard.end.clone());
            Some(WireStep::Compare(Compare { attempt: merge.attempt, start, end, watermark }))
        };
        // Both digests must use the same watermark, so that versions that one shard has garbage-collected are
        // ignored on the other.
        let right_side = self.placement_client.step(ShardId(merge.right), leaders.1, compare(0)).await?;
        let left_side = self
            .placement_client
            .step(ShardId(merge.left), leaders.0, compare(right_side.digest_watermark))
            .await?;
        let right_side = self
            .placement_client
            .step(ShardId(merge.right), leaders.1, compare(left_side.digest_watermark))
            .await?;
        let has_digests = !left_side.rows_digest.is_empty() && !right_side.rows_digest.is_empty();
        let same_watermark = left_side.digest_watermark == right_side.digest_watermark;
        let is_same = left_side.rows_digest == right_side.rows_digest;
        (has_digests && same_watermark).then_some((is_same, Timestamp(left_side.digest_watermark)))
    }

    /// Writes the metadata change of a step. Returns the updated job of the left shard if the merge
    /// continues.
    async fn apply_merge_step(
        &self,
        (job, merge): (&JobRecord, &MergeJob),
        step: Step,
    ) -> Result<Option<(JobRecord, MergeJob)>, MetaError> {
        let (left, right) = (ShardId(merge.left), ShardId(merge.right));
        let (phase, merge) = match step {
            Step::Check { index } => (JobPhase::JobLearn, MergeJob { checked_index: index, ..merge.clone() }),
            Step::StandStill => {
                let frozen_at_ms = self.clock.wall_ms();
                (JobPhase::JobVerify, MergeJob { frozen_at_ms, ..merge.clone() })
            }
            Step::Decide => (JobPhase::JobPromote, merge.clone()),
            Step::GiveUp(reason) => return self.abandon_merge((job, merge), reason.to_string()).await,
            Step::Record { epoch } => return self.record_merged((left, right), epoch).await.map(|()| None),
            Step::End(which) => {
                let shard = if which == MergeSide::Left { left } else { right };
                if let Some(change) = self.without_jobs(MetadataBatch::default(), &[shard])? {
                    self.metadata.commit(change).await?;
                }
                return Ok(None); // the other shard's job ends in the next round
            }
            _ => return Ok(None),
        };
        self.update_merge_jobs(job, phase, merge).await
    }

    async fn abandon_merge(
        &self,
        (job, merge): (&JobRecord, &MergeJob),
        reason: String,
    ) -> Result<Option<(JobRecord, MergeJob)>, MetaError> {
        let left = ShardId(merge.left);
        let right = ShardId(merge.right);
        tracing::warn!(%left, %right, %reason, "abandoning a merge");
        self.state.planner.hold(left, Hold::MergeRefused(reason.clone()));
        self.update_merge_jobs(job, JobPhase::JobRemove, MergeJob { because: reason, ..merge.clone() }).await
    }

    /// Changes the jobs of both shards, if they still equal `job`.
    async fn update_merge_jobs(
        &self,
        job: &JobRecord,
        phase: JobPhase,
        merge: MergeJob,
    ) -> Result<Option<(JobRecord, MergeJob)>, MetaError> {
        let mut change = MetadataBatch::default();
        for shard in [merge.left, merge.right].map(ShardId) {
            let Some((stored, stamp)) = self.metadata.job(shard)? else { return Ok(None) };
            // Another writer changed the job first.
            if (stored.phase, &stored.merge) != (job.phase, &job.merge) {
                return Err(MetaError::Conflict);
            }
            let next = JobRecord { phase: phase.into(), merge: Some(merge.clone().into()), ..stored };
            change = change.put(&SystemKey::Job(shard), next.encode_to_vec(), Some(stamp));
        }
        self.metadata.commit(change).await?;
        let next = JobRecord { phase: phase.into(), merge: Some(merge.clone().into()), ..job.clone() };
        Ok(Some((next, merge)))
    }

    /// Replaces the two shard records with the merged record, retires the right shard's replicas and deletes
    /// both jobs, all in one write.
    async fn record_merged(&self, (left, right): (ShardId, ShardId), epoch: u64) -> Result<(), MetaError> {
        let Some((left_side, left_stamp)) = self.metadata.shard(left)? else { return Ok(()) };
        let Some((right_side, right_stamp)) = self.metadata.shard(right)? else { return Ok(()) };
        let replicas: Vec<ReplicaId> = right_side.replicas.iter().map(|of| ReplicaId(of.replica)).collect();
        let merged = merge::merged(&left_side, &right_side, epoch);
        let change = MetadataBatch::default()
            .put(&SystemKey::Shard(left), merged.encode_to_vec(), Some(left_stamp))
            .delete(&SystemKey::Shard(right), right_stamp);
        let change = self.metadata.retire(change, right, &replicas)?;
        let Some(change) = self.without_jobs(change, &[left, right])? else { return Ok(()) };
        self.metadata.commit(change).await?;
        tracing::info!(%left, %right, "merged two shards");
        Ok(())
    }

    fn without_jobs(
        &self,
        mut change: MetadataBatch,
        shards: &[ShardId],
    ) -> Result<Option<MetadataBatch>, MetaError> {
        for shard in shards {
            let key = SystemKey::Job(*shard);
            let Some(stamp) = self.metadata.stamp(&key)? else { return Ok(None) };
            change = change.delete(&key, stamp);
        }
        Ok(Some(change))
    }
}

/// A response, or `None` once the deadline has passed.
async fn with_deadline<T>(deadline: Option<Instant>, request: impl Future<Output = Option<T>>) -> Option<T> {
    match deadline {
        Some(deadline) => tokio::time::timeout_at(deadline, request).await.ok()?,
        None => request.await,
    }
}

fn shard_status(reply: &PlacementReply) -> MergeShardStatus {
    MergeShardStatus {
        membership: reply.membership.clone().unwrap_or_default(),
        applied_index: reply.applied_index,
        epoch: reply.epoch,
        frozen_by: reply.frozen_by,
        attempts_over: reply.attempts_over,
        taking: reply.taking,
        taking_all: reply.taking_all,
        stored_bytes: reply.stored_bytes,
        has_birth: reply.birth != 0,
    }
}
