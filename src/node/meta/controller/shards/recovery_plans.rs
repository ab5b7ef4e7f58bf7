//! Plans and starts the recovery of shards ([`nodenomad_model::jobs::recovery`]). A plan asks the nodes themselves, and
//! changes nothing. A start plans again, and is one conditional write.

use std::collections::BTreeSet;

use futures_util::future::{join, join_all};
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::jobs::history_cut::{
    CutCause, HistoryCut, RESTORE_LIMITS, newest_source, quoted, subtract,
};
use nodenomad_model::jobs::recovery::{self, LOST_MAX, RecoveryRefusal, SHARDS_MAX, log_position};
use nodenomad_model::metadata::map::{NodeState, Shard};
use nodenomad_model::metadata::system::{Counter, SystemKey};
use nodenomad_model::schedule::placement::Liveness;
use nodenomad_model::schedule::silence::Silence;
use nodenomad_model::shard::delete_record::DELETE_RECORDS_SINCE;
use nodenomad_model::shard::fence::prefix_range;
use nodenomad_model::shard::txn::span_of;
use nodenomad_model::wire::{Member, Owner, ShardRecord, VoterSet};
use nodenomad_net::wire::{
    RecoverAction, RecoverReply, RecoverRequest, RecoveryCall, RecoveryFollowUp, RecoveryPhase,
    RecoverySurvivor, ShardRecovery,
};
use prost::Message;

use super::recoveries::{loses_more, put_record, remaining_replicas, with_source};
use crate::meta::controller::Controller;
use crate::meta::controller::admin::AdminError;
use crate::meta::metadata::{MetaError, MetadataBatch};
use crate::meta::recovery_agent::ranges_of;
use crate::metadata_view::ClusterMetadata;

/// Why there is no plan.
enum PlanError {
    Refused(RecoveryRefusal),
    Failed(AdminError),
}

impl From<RecoveryRefusal> for PlanError {
    fn from(refusal: RecoveryRefusal) -> PlanError {
        PlanError::Refused(refusal)
    }
}

impl From<AdminError> for PlanError {
    fn from(error: AdminError) -> PlanError {
        PlanError::Failed(error)
    }
}

impl Controller {
    /// Serves a request from a caller who is already authorized. `user` is `None` for a member.
    pub async fn recover(
        &self,
        request: &RecoverRequest,
        user: Option<&str>,
    ) -> Result<RecoverReply, AdminError> {
        match request.action() {
            RecoverAction::ListCuts => {
                Ok(RecoverReply { cuts: self.metadata.open_cuts()?, ..RecoverReply::default() })
            }
            RecoverAction::AcceptCut => {
                let accept = |cut: &mut HistoryCut| {
                    cut.ranges.clear();
                    cut.findings.clear();
                };
                self.update_cut(request.cut, &accept).await.map(|()| RecoverReply::default())
            }
            _ => self.retry_conflicts(|| self.try_recover(request, user)).await,
        }
    }

    async fn try_recover(
        &self,
        request: &RecoverRequest,
        user: Option<&str>,
    ) -> Result<RecoverReply, AdminError> {
        let (cluster, liveness) = self.cluster_and_liveness()?;
        if request.action() == RecoverAction::Status {
            let unfinished =
                cluster.recoveries.values().filter(|record| request.shards.contains(&record.shard));
            let shards = unfinished.map(|record| with_cause(record, &liveness)).collect();
            return Ok(RecoverReply { shards, ..RecoverReply::default() });
        }
        let starts = request.action() == RecoverAction::Start;
        let mut reply = match self.plan_recoveries(&cluster, &liveness, request).await {
            Ok(reply) => reply,
            Err(PlanError::Failed(error)) => return Err(error),
            Err(PlanError::Refused(refusal)) if starts => {
                return Err(AdminError::Conflict(refusal.to_string()));
            }
            Err(PlanError::Refused(refusal)) => {
                return Ok(RecoverReply {
                    refusal: refusal.to_string(),
                    hint: refusal.hint(),
                    ..RecoverReply::default()
                });
            }
        };
        reply.follow_ups = recovery_follow_ups(&cluster, &reply.shards);
        if starts {
            let change = self.recovery_start(&cluster, request, &reply.shards, user.unwrap_or_default())?;
            self.metadata.commit(change).await?;
            tracing::warn!(shards = ?request.shards, lost = ?request.lost, "starting the recovery of shards");
        }
        Ok(reply)
    }

    async fn plan_recoveries(
        &self,
        cluster: &ClusterMetadata,
        liveness: &Liveness,
        request: &RecoverRequest,
    ) -> Result<RecoverReply, PlanError> {
        let map = &cluster.map;
        if request.shards.len() > SHARDS_MAX || request.lost.len() > LOST_MAX {
            return Err(RecoveryRefusal::TooMany.into());
        }
        let named: BTreeSet<NodeId> = request.lost.iter().copied().map(NodeId).collect();
        let lost: BTreeSet<NodeId> = named.union(&cluster.lost_nodes).copied().collect();
        let affected = recovery::without_quorum(map, &lost, &liveness.damaged);
        let selected: BTreeSet<ShardId> = match request.shards.is_empty() {
            true => affected.iter().copied().take(SHARDS_MAX).collect(),
            false => request.shards.iter().copied().map(ShardId).collect(),
        };
        let mut drafts = Vec::new();
        for id in &selected {
            let shard = recovery::recoverable(map, *id)?;
            drafts.push((shard, draft(cluster, shard, &lost)));
        }
        let mut probes = Vec::new();
        for node in &named {
            let has_left = map.node(*node).ok_or(RecoveryRefusal::NoNode(*node))?.state == NodeState::Left;
            if !has_left
                && !drafts.is_empty()
                && drafts.iter().all(|(_, draft)| !draft.lost.contains(&node.0))
            {
                return Err(RecoveryRefusal::Unrelated(*node).into());
            }
            probes.push(self.call_recovery_agent(*node, RecoveryCall::default()));
        }
        if drafts.is_empty() {
            return Err(RecoveryRefusal::NothingToRecover.into());
        }
        let mut plans = Vec::new();
        for (shard, draft) in &drafts {
            plans.push(self.plan_recovery(cluster, liveness, shard, draft));
        }
        let (responses, plans) = join(join_all(probes), join_all(plans)).await;
        if let Some(response) = responses.iter().flatten().next() {
            return Err(RecoveryRefusal::Responds(NodeId(response.node)).into());
        }
        if let Some(node) = named.difference(&cluster.lost_nodes).find(|node| !is_silent(liveness, **node)) {
            return Err(not_silent_yet(*node));
        }
        Ok(RecoverReply {
            shards: plans.into_iter().collect::<Result<_, _>>()?,
            others: affected.iter().filter(|id| !selected.contains(*id)).map(|id| id.0).collect(),
            ..RecoverReply::default()
        })
    }

    /// Completes a draft from what the survivors report. Returns the stored record instead if that can still finish.
    async fn plan_recovery(
        &self,
        cluster: &ClusterMetadata,
        liveness: &Liveness,
        shard: &Shard,
        draft: &ShardRecovery,
    ) -> Result<ShardRecovery, PlanError> {
        let stored = cluster.recoveries.get(&shard.id);
        if let Some(stored) = stored
            && stored.phase() != RecoveryPhase::Stopped
            && stored.lost == draft.lost
            && silent_node(stored, liveness).is_none()
        {
            return Ok(stored.clone());
        }
        let replies = self.call_survivors(draft, 0).await;
        let mut survivors = Vec::new();
        for (member, reply) in remaining_replicas(draft).into_iter().zip(replies) {
            let node = NodeId(member.node);
            match reply {
                None if is_silent(liveness, node) => {
                    return Err(RecoveryRefusal::Silent(shard.id, node).into());
                }
                None => return Err(not_silent_yet(node)),
                Some(reply) if reply.is_pending => {
                    return Err(AdminError::Busy(format!(
                        "{node} is still reading its replica of {}",
                        shard.id
                    ))
                    .into());
                }
                Some(reply) if !reply.failure.is_empty() => {
                    return Err(RecoveryRefusal::Unreadable(node, reply.failure).into());
                }
                Some(reply) => survivors.extend(reply.survivor),
            }
        }
        // An earlier attempt may already have set replicas aside, so only a new one can end it.
        if stored.is_none() && can_repair_itself(shard, &survivors) {
            return Err(RecoveryRefusal::HasQuorum(shard.id).into());
        }
        if survivors.iter().any(|survivor| survivor.is_splitting) {
            return Err(RecoveryRefusal::Resizing(shard.id).into());
        }
        Ok(with_source(draft, &shard.range, &survivors))
    }

    /// Returns the write that removes the lost nodes and stores the new plans, if `cluster` is still current.
    fn recovery_start(
        &self,
        cluster: &ClusterMetadata,
        request: &RecoverRequest,
        plans: &[ShardRecovery],
        user: &str,
    ) -> Result<MetadataBatch, AdminError> {
        let count = plans.len() as u64;
        let (first, mut change) =
            self.metadata.allocate_ids(MetadataBatch::default(), Counter::Replica, count)?;
        for (plan, new_replica) in plans.iter().zip(first..) {
            let shard = ShardId(plan.shard);
            let accepted = request.accepted.iter().find(|accepted| accepted.shard == plan.shard);
            if accepted.is_none_or(|accepted| loses_more(plan, accepted)) {
                return Err(AdminError::Conflict(RecoveryRefusal::LosesMore(shard).to_string()));
            }
            if plan.phase() != RecoveryPhase::Planned {
                continue;
            }
            // Rewriting the shard's record fails every concurrent change that was planned without the recovery.
            let listed = ShardRecord::from(cluster.map.shard(shard).ok_or(MetaError::Conflict)?);
            let stamp = self
                .metadata
                .stamp_if_equal(&SystemKey::Shard(shard), &listed)?
                .ok_or(MetaError::Conflict)?;
            change = change.put(&SystemKey::Shard(shard), listed.encode_to_vec(), Some(stamp));
            let job_stamp = match cluster.map.job(shard) {
                Some(job) => self.metadata.stamp_if_equal(&SystemKey::Job(shard), job)?,
                None => None,
            };
            change = change.check(&SystemKey::Job(shard), job_stamp);
            let stored_stamp = match cluster.recoveries.get(&shard) {
                Some(stored) => self.metadata.stamp_if_equal(&SystemKey::Recovery(shard), stored)?,
                None => None,
            };
            let record = ShardRecovery { phase: RecoveryPhase::SetAside.into(), new_replica, ..plan.clone() };
            change = put_record(change, record, stored_stamp);
        }
        let named: BTreeSet<NodeId> = request.lost.iter().copied().map(NodeId).collect();
        for node in named.difference(&cluster.lost_nodes) {
            let (mut record, stamp) = self.metadata.node(*node)?.ok_or(MetaError::Conflict)?;
            record.state = NodeState::Left.name().to_owned();
            record.last_action = Some(self.attribution(user));
            change = change.put(&SystemKey::Node(*node), record.encode_to_vec(), Some(stamp));
            change = change.put(&SystemKey::LostNode(*node), "", None);
        }
        self.cut_history(change, cluster, planned_cuts(cluster, plans))
    }
}

/// Lists the jobs, keys, indexes and graphs that need attention after the recovery. The cluster rebuilds the views itself.
fn recovery_follow_ups(cluster: &ClusterMetadata, plans: &[ShardRecovery]) -> Vec<RecoveryFollowUp> {
    let shards: Vec<&Shard> =
        plans.iter().filter_map(|plan| cluster.map.shard(ShardId(plan.shard))).collect();
    let overlaps = |range: &KeyRange| shards.iter().any(|shard| !shard.range.intersection(range).is_empty());
    let has_prefix = |prefix: &[u8]| prefix_range(prefix).is_ok_and(|range| overlaps(&range));
    // Index entries are hidden rows.
    let has_hidden = overlaps(&KeyRange::new(Key::FIRST_HIDDEN, None));
    let mut follow_ups = Vec::new();
    let cuts = planned_cuts(cluster, plans);
    for job in cluster.data_jobs.iter().rev().filter(|job| cuts.iter().any(|cut| cut.stops(job))) {
        let subject = format!("job {0}, which stops permanently (read nomad job show {0} first)", job.id);
        follow_ups.push(RecoveryFollowUp { subject, command: format!("nomad job forget {}", job.id) });
    }
    for cut in cuts.into_iter().filter(|cut| !cut.restore.is_empty()) {
        let subject = match cluster.map.cluster_version() < DELETE_RECORDS_SINCE {
            true => format!("the lost writes (the restore {RESTORE_LIMITS})"),
            false => "the lost writes".to_owned(),
        };
        follow_ups.push(RecoveryFollowUp { subject, command: cut.restore });
    }
    for schema in cluster.schemas.iter().filter(|it| !it.record.dropped && it.has_indexes()) {
        if has_hidden || overlaps(&schema.range()) {
            let name = &schema.record.name;
            let subject = format!("the indexes of {name}");
            follow_ups.push(RecoveryFollowUp { subject, command: format!("nomad schema check {name}") });
        }
    }
    for guard in cluster.fences.guards().filter(|it| it.owner() == Owner::Graph && has_prefix(&it.prefix[..]))
    {
        let prefix = String::from_utf8_lossy(&guard.prefix);
        let command = format!("nomad graph check --repair --graph {}", quoted(&prefix));
        follow_ups.push(RecoveryFollowUp { subject: format!("the graph {prefix}"), command });
    }
    follow_ups
}

/// Returns the part of a plan that follows from the cluster metadata.
fn draft(cluster: &ClusterMetadata, shard: &Shard, lost: &BTreeSet<NodeId>) -> ShardRecovery {
    let earlier = cluster.recoveries.get(&shard.id).cloned().unwrap_or_default();
    let unpublished =
        Some(Member { replica: earlier.new_replica, node: earlier.new_node }).filter(|new| new.node != 0);
    let mut replicas = recovery::possible_replicas(&cluster.map, shard);
    replicas.extend(earlier.replicas.iter().copied().chain(unpublished));
    replicas.sort_by_key(|member| member.replica);
    replicas.dedup();
    let lost =
        lost.iter().map(|node| node.0).filter(|node| replicas.iter().any(|member| member.node == *node));
    ShardRecovery {
        shard: shard.id.0,
        range: Some(span_of(&shard.range)),
        lost: lost.collect(),
        replicas,
        term: earlier.term,
        epoch: earlier.epoch,
        ..ShardRecovery::default()
    }
}

/// Whether the shard has a quorum with a sound voter. The map may lag, so the newest log names the voters.
fn can_repair_itself(shard: &Shard, survivors: &[RecoverySurvivor]) -> bool {
    let running = || survivors.iter().filter(|survivor| survivor.is_running);
    let newest = running().max_by_key(|survivor| log_position(survivor.last));
    let voters = match newest.filter(|survivor| !survivor.voters.is_empty()) {
        Some(survivor) => survivor.voters.clone(),
        None => vec![VoterSet { replicas: shard.voters().map(|voter| voter.id.0).collect() }],
    };
    let ids: BTreeSet<u64> = running().map(|survivor| survivor.replica).collect();
    let votes = |replica: u64| voters.iter().any(|set| set.replicas.contains(&replica));
    match recovery::has_quorum(&voters, &ids) {
        true => running().any(|survivor| votes(survivor.replica) && !survivor.is_marked),
        false => running().any(|survivor| survivor.has_leader),
    }
}

fn is_silent(liveness: &Liveness, node: NodeId) -> bool {
    liveness.silence(node) >= Silence::Late
}

fn not_silent_yet(node: NodeId) -> PlanError {
    AdminError::Busy(format!("{node} has only just stopped responding")).into()
}

/// Returns a silent node that the recovery's current phase needs.
fn silent_node(record: &ShardRecovery, liveness: &Liveness) -> Option<NodeId> {
    let needed = match record.phase() {
        RecoveryPhase::SetAside => remaining_replicas(record).iter().map(|member| member.node).collect(),
        RecoveryPhase::Rebuild => vec![record.new_node],
        RecoveryPhase::Planned | RecoveryPhase::Stopped => Vec::new(),
    };
    needed.into_iter().map(NodeId).find(|node| is_silent(liveness, *node))
}

fn with_cause(record: &ShardRecovery, liveness: &Liveness) -> ShardRecovery {
    match silent_node(record, liveness) {
        Some(node) => ShardRecovery { because: format!("{node} does not respond"), ..record.clone() },
        None => record.clone(),
    }
}

/// Returns the cuts of the plans that have not started: one for the missing keys, one for the survivors that are
/// older than the backups, and one for the others, whose newer deletes a restore would revert.
fn planned_cuts(cluster: &ClusterMetadata, plans: &[ShardRecovery]) -> Vec<HistoryCut> {
    let new = || plans.iter().filter(|plan| plan.phase() == RecoveryPhase::Planned);
    let missing: Vec<KeyRange> = new().flat_map(|plan| ranges_of(&plan.missing)).collect();
    let saved_at = newest_source(&cluster.backups).map_or(0, |(at, _)| at);
    let survivors = |are_older: bool| {
        let all = new().filter_map(|plan| Some((plan, plan.source.as_ref()?.newest)));
        let plans: Vec<_> = all.filter(|(_, newest)| (*newest < saved_at) == are_older).collect();
        let keys = plans.iter().flat_map(|(plan, _)| ranges_of(plan.range.as_slice())).collect();
        let newest = plans.iter().map(|(_, newest)| *newest).min().unwrap_or(0);
        HistoryCut::of_shards(CutCause::ShardRecovery, &subtract(keys, &missing), newest)
    };
    let cuts = [HistoryCut::of_shards(CutCause::MissingKeys, &missing, 0), survivors(true), survivors(false)];
    cuts.into_iter()
        .filter(|cut| cut.rebuild.is_some())
        .map(|cut| cut.with_restore(&cluster.backups))
        .collect()
}
