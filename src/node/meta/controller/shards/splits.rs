//! Shard splits: serves split requests and executes the split jobs ([`nodenomad_model::jobs::job::split`]).

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::join_all;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::jobs::job::split::{self, SplitStatus, Step};
use nodenomad_model::metadata::map::{Shard, ShardMap};
use nodenomad_model::metadata::system::{Counter, SystemKey};
use nodenomad_model::schedule::forecast::boundary_ring_position;
use nodenomad_model::schedule::placement::Liveness;
use nodenomad_model::schedule::shard_size::can_be_large;
use nodenomad_model::schedule::sizing::SplitPosition;
use nodenomad_model::wire::{JobPhase, JobRecord, LogId, Membership, Split, SplitJob};
use nodenomad_net::wire::{
    self, AdminReply, NodeStatus, PlacementReply, PlacementStep, ReplicaStatus, SplitReply,
    placement_step::Step as WireStep,
};
use prost::Message;

use crate::meta::controller::admin::AdminError;
use crate::meta::controller::{Controller, ControllerRound};
use crate::meta::metadata::{MetaError, MetadataBatch};
use crate::meta::reports::leaders::leaders;

/// The `reason` of a split job.
const REASON: &str = "split";
/// Maximum number of steps of one split in a round. Several steps run at once because requests for the moving
/// keys wait for the split.
const STEPS_MAX: usize = 4;
/// The disk space for a split or merge that links files. It covers the compaction of the partition at the boundary.
const LINKING_SPACE_BYTES: u64 = 128 << 20;

/// The reason why an overloaded shard cannot be split.
const LOAD_NOT_DIVISIBLE: &str = "no split key divides the load: one key receives most of the requests, or the requested keys keep \
     ascending";

impl Controller {
    /// Starts a split that an operator requested. If a split is already in progress, the response says so.
    pub(crate) async fn shard_split(
        &self,
        request: &wire::ShardSplit,
        user: &str,
    ) -> Result<AdminReply, AdminError> {
        let position = if request.at.is_empty() {
            SplitPosition::SizeMidpoint
        } else {
            SplitPosition::At(request.at.clone())
        };
        let split = match self.start_split(ShardId(request.shard), position, Some(user)).await {
            // Finding the split point can take longer than the client waits for one response.
            Err(AdminError::SplitPointPending(_)) => SplitReply { later: true, ..SplitReply::default() },
            started => started?,
        };
        Ok(AdminReply { split: Some(split), ..AdminReply::default() })
    }

    /// Starts a split. `user` is `None` for an automatic split.
    pub(crate) async fn start_split(
        &self,
        shard: ShardId,
        position: SplitPosition,
        user: Option<&str>,
    ) -> Result<SplitReply, AdminError> {
        let (cluster, liveness) = self.cluster_and_liveness()?;
        let known = cluster.map.shard(shard);
        let known = known.ok_or_else(|| AdminError::NotFound(format!("shard {shard} does not exist")))?;
        if shard == ShardId::META {
            return Err(AdminError::Invalid(format!(
                "shard {shard} holds the cluster metadata and cannot be split"
            )));
        }
        check_replicas(known, &liveness, can_be_large(&cluster.map, known))?;
        let status = self.split_status_from_leader(&cluster.map, shard, &position).await;
        let status =
            status.ok_or_else(|| AdminError::Busy(format!("shard {shard} currently has no leader")))?;
        if status.middle_later {
            return Err(AdminError::SplitPointPending(shard));
        }
        if status.birth != 0 {
            let child = ShardId(status.birth);
            return Err(AdminError::Busy(format!(
                "shard {child}, which was split off from {shard}, is still being created"
            )));
        }
        let at = match position {
            SplitPosition::At(at) => at,
            SplitPosition::SizeMidpoint | SplitPosition::LoadMidpoint if !status.middle.is_empty() => {
                status.middle.clone()
            }
            SplitPosition::SizeMidpoint => {
                let message = format!(
                    "shard {shard} has too few keys to be split in half; choose a split key with --at"
                );
                return Err(AdminError::Invalid(message));
            }
            SplitPosition::LoadMidpoint => return Err(AdminError::Invalid(LOAD_NOT_DIVISIBLE.to_owned())),
        };
        let key = Key::from_internal(at.clone()).map_err(|error| AdminError::Invalid(error.to_string()))?;
        if key <= known.range.start || !known.range.contains(&key) {
            return Err(AdminError::Invalid(format!(
                "the split key must be inside the range of shard {shard} and must not be its first key"
            )));
        }
        self.ensure_no_job(shard).await?;
        self.record_split(&cluster.map, shard, (at, user), &status).await
    }

    /// Fails with `Busy` if the shard has a job. If that job is a migration that is complete except for its
    /// undo window, also closes the window.
    pub(crate) async fn ensure_no_job(&self, shard: ShardId) -> Result<(), AdminError> {
        let Some((job, stamp)) = self.metadata.job(shard)? else { return Ok(()) };
        if job.migration.is_some() {
            self.close_undo_window(&job, stamp).await?;
        }
        Err(AdminError::Busy(format!("another job is running on shard {shard}; see nomad why shard {shard}")))
    }

    /// Requests the shard's status from its leader, including the split point unless `position` gives the
    /// key.
    pub(crate) async fn split_status_from_leader(
        &self,
        map: &ShardMap,
        shard: ShardId,
        position: &SplitPosition,
    ) -> Option<PlacementReply> {
        let leader = self.leader_of(map, shard).await.ok()?;
        let step = match position {
            SplitPosition::At(_) => None,
            SplitPosition::SizeMidpoint => Some(WireStep::Middle(true)),
            SplitPosition::LoadMidpoint => Some(WireStep::BusyMiddle(true)),
        };
        self.placement_client.step(shard, leader, step).await
    }

    async fn record_split(
        &self,
        map: &ShardMap,
        shard: ShardId,
        (at, user): (Bytes, Option<&str>),
        status: &PlacementReply,
    ) -> Result<SplitReply, AdminError> {
        let Some(parent) = status.membership.as_ref().filter(|membership| membership.configs.len() == 1)
        else {
            return Err(AdminError::Busy(format!("the membership of shard {shard} is changing")));
        };
        let (count, by_itself) = (parent.members.len() as u64, user.is_none());
        let (id, change) = self.metadata.allocate_ids(MetadataBatch::default(), Counter::Job, 1)?;
        let (child, change) = self.metadata.allocate_ids(change, Counter::Shard, 1)?;
        let (first, change) = self.metadata.allocate_ids(change, Counter::Replica, count)?;
        let change = self.inherit_tier(change, map, shard, ShardId(child));
        let boundary =
            Key::from_internal(at.clone()).ok().filter(|key| map.classes().boundary_owner(key).is_some());
        let ring_position = boundary.map_or_else(|| self.rng.number(), |key| boundary_ring_position(&key));
        let split = SplitJob {
            child,
            at: at.clone(),
            epoch: status.epoch,
            membership: Some(child_membership(parent, first)),
            ring_position,
            by_itself,
        };
        let job = JobRecord {
            id,
            shard: shard.0,
            reason: REASON.to_owned(),
            started_at_ms: self.clock.wall_ms(),
            phase: JobPhase::JobLearn.into(),
            voters: parent.configs.iter().flat_map(|set| set.replicas.iter().copied()).collect(),
            split: Some(split.into()),
            requested_by: user.unwrap_or_default().to_owned(),
            ..JobRecord::default()
        };
        self.metadata.commit(self.metadata.add_job(change, map, &job)?).await?;
        tracing::info!(%shard, child = %ShardId(child), by_itself, "starting a split");
        Ok(SplitReply { child, at, later: false })
    }
}

/// Checks that every replica is available, and that its node has disk space for a copy of the shard. If `links` is
/// set, [`LINKING_SPACE_BYTES`] are enough.
pub(crate) fn check_replicas(shard: &Shard, liveness: &Liveness, links: bool) -> Result<(), AdminError> {
    let id = shard.id;
    let needs_max = if links { LINKING_SPACE_BYTES } else { u64::MAX };
    for replica in &shard.replicas {
        let is_silent = !liveness.is_reachable(replica.node);
        if is_silent || liveness.damaged.contains(&replica.id) {
            let cause = if is_silent { "does not respond" } else { "has a damaged replica" };
            let message =
                format!("{} {cause}, and a split or merge needs every replica of {id}", replica.node);
            return Err(AdminError::Forbidden(message));
        }
        if let Some((needs, has)) = liveness.disk_shortfall(replica.node, id)
            && has < needs_max
        {
            let needs = needs.min(needs_max);
            let node = replica.node;
            let message = format!(
                "node {node} does not have enough disk space to split or merge {id}: {needs} bytes needed, \
                     {has} available"
            );
            return Err(AdminError::Forbidden(message));
        }
    }
    Ok(())
}

/// Returns the shards that a running plan still has to move. They must not be split or merged, because the
/// plan was computed for their current bounds.
pub(crate) fn planned_shards(map: &ShardMap) -> BTreeSet<ShardId> {
    let open = map.plans().filter(|plan| plan.ended_at_ms == 0);
    let moves = open.flat_map(|plan| &plan.moves).filter(|planned| !planned.over);
    moves.map(|planned| ShardId(planned.shard)).collect()
}

/// Returns the membership of the child shard: one replica on each node that has a replica of `parent`, with
/// IDs starting at `first`.
fn child_membership(parent: &Membership, first: u64) -> Membership {
    let mut child = parent.clone();
    child.log_id = Some(LogId::default());
    let child_id = |id: u64| {
        let position = parent.members.iter().position(|member| member.replica == id);
        first + position.expect("every voter is a member") as u64
    };
    child.members.iter_mut().for_each(|member| member.replica = child_id(member.replica));
    child.configs.iter_mut().flat_map(|set| &mut set.replicas).for_each(|id| *id = child_id(*id));
    child
}

impl Controller {
    /// Runs the next steps of a split job.
    pub(crate) async fn drive_split(
        &self,
        round: &ControllerRound<'_>,
        (job, split): (&JobRecord, &SplitJob),
        stamp: Timestamp,
        leader: Option<NodeId>,
    ) -> Result<(), MetaError> {
        let child = round.cluster.map.shard(ShardId(split.child));
        let mut reply = match leader {
            Some(leader) => self.send_job_step(job, leader, None, None, None).await,
            None => None,
        };
        let prepared = self.announce_split(job, split).await;
        for _ in 0..STEPS_MAX {
            let seen = reply.as_ref().map(|reply| split_status(round, split, reply));
            let seen = seen.map(|seen| SplitStatus { prepared, now_ms: self.clock.wall_ms(), ..seen });
            let step = split::next(job, split, seen.as_ref(), child);
            self.state
                .progress
                .set_wait_reason(job, if let Step::Wait(reason) = step { Some(reason) } else { None });
            let (Some(leader), Some(leader_step)) = (leader, to_leader_step(split, &step)) else {
                return self.apply_split_step(job, split, stamp, step).await;
            };
            tracing::debug!(shard = %ShardId(job.shard), ?step, "split step");
            reply = self.send_job_step(job, leader, None, Some(leader_step), None).await;
        }
        Ok(())
    }

    /// Announces the split to every replica of the parent. Returns true once all of them can create their child.
    async fn announce_split(&self, job: &JobRecord, split: &SplitJob) -> bool {
        if job.phase() != JobPhase::JobLearn {
            return true;
        }
        let step = Some(WireStep::Prepare(wire::Prepare { at: split.at.clone(), child: split.child }));
        let prepare = PlacementStep { shard: job.shard, step, ..PlacementStep::default() };
        let members = split.membership.iter().flat_map(|membership| &membership.members);
        let own = self.reports.node();
        let all = members
            .map(|member| self.placement_client.send_to_replica(own, NodeId(member.node), prepare.clone()));
        // A follower replies that it is not the leader, but still reports whether it is ready.
        join_all(all).await.iter().all(|reply| reply.as_ref().is_some_and(|reply| reply.prepared))
    }

    async fn apply_split_step(
        &self,
        job: &JobRecord,
        split: &SplitJob,
        stamp: Timestamp,
        step: Step,
    ) -> Result<(), MetaError> {
        let (shard, child) = (ShardId(job.shard), ShardId(split.child));
        let job_key = SystemKey::Job(shard);
        match step {
            Step::Record { epoch } => {
                let Some((parent, read_at)) = self.metadata.shard(shard)? else { return Ok(()) };
                let (lower, upper) = split::halves(&parent, split, epoch);
                let finalizing = JobRecord { phase: JobPhase::JobRemove.into(), ..job.clone() };
                let change = MetadataBatch::default()
                    .put(&job_key, finalizing.encode_to_vec(), Some(stamp))
                    .put(&SystemKey::Shard(shard), lower.encode_to_vec(), Some(read_at))
                    .put(&SystemKey::Shard(child), upper.encode_to_vec(), None);
                self.metadata.commit(change).await?;
                tracing::info!(%shard, %child, "split a shard");
            }
            Step::End => {
                self.metadata.commit(MetadataBatch::default().delete(&job_key, stamp)).await?;
            }
            Step::Abandon(reason) => {
                let members = split.membership.iter().flat_map(|membership| &membership.members);
                let child_replicas: Vec<ReplicaId> =
                    members.map(|member| ReplicaId(member.replica)).collect();
                let change = MetadataBatch::default().delete(&job_key, stamp);
                self.metadata.commit(self.metadata.retire(change, child, &child_replicas)?).await?;
                tracing::warn!(%shard, %child, %reason, "abandoning a split");
            }
            Step::Wait(_) | Step::Split | Step::Fence | Step::Settle => {}
        }
        Ok(())
    }

    /// Finalizes splits whose job ended early because a node was down for a long time.
    pub(crate) async fn finalize_splits(&self, round: &ControllerRound<'_>) -> Result<(), MetaError> {
        for (shard, report) in leaders(round.statuses) {
            let status = report.status;
            let child = round.cluster.map.shard(ShardId(status.birth));
            let Some(child) = child.filter(|_| status.birth != 0 && round.cluster.map.job(shard).is_none())
            else {
                continue;
            };
            let created = created_replicas(round.statuses, child.id);
            let mut first = status.birth_replicas.iter().map(|id| ReplicaId(*id));
            if first.any(|id| child.replica(id).is_some() && !created.contains(&id)) {
                continue;
            }
            let step = Some(WireStep::Settle(child.id.0));
            let _ = self.placement_client.step(shard, Some(report.leader), step).await;
        }
        Ok(())
    }
}

/// Converts a step to the message for the parent's leader. Returns `None` if the controller executes the step
/// itself.
fn to_leader_step(split: &SplitJob, step: &Step) -> Option<WireStep> {
    match step {
        Step::Split => Some(WireStep::Split(Split {
            epoch: split.epoch,
            at: split.at.clone(),
            child: split.child,
            membership: split.membership.clone(),
            leader: 0, // filled in by the replica that proposes the split
        })),
        Step::Fence => Some(WireStep::Split(Split { epoch: split.epoch, ..Split::default() })),
        Step::Settle => Some(WireStep::Settle(split.child)),
        Step::Wait(_) | Step::Record { .. } | Step::End | Step::Abandon(_) => None,
    }
}

fn split_status(round: &ControllerRound<'_>, split: &SplitJob, reply: &PlacementReply) -> SplitStatus {
    SplitStatus {
        membership: reply.membership.clone().unwrap_or_default(),
        applied_index: reply.applied_index,
        epoch: reply.epoch,
        birth: reply.birth,
        alive: round.alive(),
        gone: round.gone(),
        damaged: round.liveness.damaged.clone(),
        made: created_replicas(round.statuses, ShardId(split.child)),
        ..SplitStatus::default()
    }
}

/// Returns the undamaged replicas of a shard that nodes have reported.
fn created_replicas(statuses: &[Arc<NodeStatus>], shard: ShardId) -> BTreeSet<ReplicaId> {
    let all = statuses.iter().flat_map(|status| &status.replicas);
    let healthy = all.filter(|replica| replica.shard == shard.0 && !replica.is_damaged());
    healthy.map(|replica| ReplicaId(replica.replica)).collect()
}

/// Returns the child replicas that can no longer be created, because their node has no usable replica of the
/// parent. They count as damaged, so that they are replaced.
pub fn lost_child_replicas(map: &ShardMap, statuses: &[Arc<NodeStatus>]) -> Vec<ReplicaId> {
    let mut lost = Vec::new();
    for (parent, report) in leaders(statuses) {
        let Some(child) = map.shard(ShardId(report.status.birth)).filter(|_| report.status.birth != 0) else {
            continue;
        };
        let first: BTreeSet<u64> = report.status.birth_replicas.iter().copied().collect();
        for replica in child.replicas.iter().filter(|replica| first.contains(&replica.id.0)) {
            let Some(node) = statuses.iter().find(|status| status.node == replica.node.0) else { continue };
            let has = |of: &dyn Fn(&ReplicaStatus) -> bool| node.replicas.iter().any(of);
            let has_child = has(&|one| one.replica == replica.id.0);
            let has_parent = has(&|one| one.shard == parent.0 && !one.is_damaged());
            if !has_child && !has_parent {
                lost.push(replica.id);
            }
        }
    }
    lost
}

/// Returns the new replicas that cannot be opened, because the replica that they replace is open again on the same node.
/// A lost child replica returns if its parent is rebuilt first. The new replicas count as damaged, which ends their jobs.
pub fn displaced_replicas(map: &ShardMap, statuses: &[Arc<NodeStatus>]) -> Vec<ReplicaId> {
    let displaced = |job: &JobRecord| {
        let new = job.add.as_ref()?;
        let node = statuses.iter().find(|status| status.node == new.node)?;
        // A replica that is being set aside can be reported twice.
        let old = || node.replicas.iter().filter(|one| one.replica == job.remove);
        (old().next().is_some() && !old().any(ReplicaStatus::is_damaged)).then_some(ReplicaId(new.replica))
    };
    // A node replaces its open replica of the meta shard by itself.
    map.jobs().filter(|job| job.shard != ShardId::META.0).filter_map(displaced).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_model::wire::{Member, VoterSet};

    #[test]
    fn child_replicas_are_on_the_nodes_of_the_parent() {
        let member = |replica, node| Member { replica, node };
        let parent = Membership {
            log_id: Some(LogId { term: 3, index: 8 }),
            configs: vec![VoterSet { replicas: vec![5, 9, 7] }],
            members: vec![member(5, 1), member(7, 2), member(8, 4), member(9, 3)],
        };
        let child = child_membership(&parent, 20);
        assert_eq!(child.log_id, Some(LogId::default()));
        assert_eq!(child.configs, [VoterSet { replicas: vec![20, 23, 21] }]);
        assert_eq!(child.members, [member(20, 1), member(21, 2), member(22, 4), member(23, 3)]);
    }
}
