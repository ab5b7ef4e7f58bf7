//! Executes the recoveries of shards, one step for each in every round. [`nodenomad_model::jobs::recovery`] describes the
//! steps, and [`super::recovery_plans`] starts them.

use std::collections::BTreeSet;
use std::time::Duration;

use futures_util::future::join_all;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::jobs::recovery::{self, RecoveryRefusal, UNOBSERVED_CHANGES_MAX, log_position};
use nodenomad_model::metadata::map::NodeState;
use nodenomad_model::metadata::system::SystemKey;
use nodenomad_model::shard::txn::{range_of, span_of};
use nodenomad_model::wire::{Member, ReplicaRecord, ReplicaRole, ShardRecord, Span};
use nodenomad_net::kind;
use nodenomad_net::wire::{RecoveryCall, RecoveryCallReply, RecoveryPhase, RecoverySurvivor, ShardRecovery};
use prost::Message;
use tokio::time::timeout;

use crate::liveness::member_call::call_member;
use crate::meta::controller::{Controller, ControllerRound};
use crate::meta::metadata::{MetaError, MetadataBatch};
use crate::meta::recovery_agent::ranges_of;

/// Timeout of one call. A plan must be ready within one attempt of its client.
const CALL_TIMEOUT: Duration = Duration::from_millis(1200);

/// Returns the replicas that are not on lost nodes.
pub(crate) fn remaining_replicas(record: &ShardRecovery) -> Vec<Member> {
    record.replicas.iter().filter(|member| !record.lost.contains(&member.node)).copied().collect()
}

/// Returns `record` with its source and the ranges that are lost. A complete, sound replica is preferred to a more
/// recent one with gaps.
pub(crate) fn with_source(
    record: &ShardRecovery,
    range: &KeyRange,
    survivors: &[RecoverySurvivor],
) -> ShardRecovery {
    let missing_in = |survivor: &RecoverySurvivor| {
        let held = survivor.range.clone().and_then(|span| range_of(span).ok());
        recovery::missing_ranges(range, held.as_ref(), &ranges_of(&survivor.unknown))
    };
    let source = survivors.iter().filter(|survivor| survivor.range.is_some()).max_by_key(|survivor| {
        (missing_in(survivor).is_empty() && !survivor.is_marked, log_position(survivor.last), survivor.bytes)
    });
    let missing = source.map_or_else(|| vec![range.clone()], missing_in);
    let mut discarded: Vec<Span> = survivors.iter().filter_map(|survivor| survivor.surplus.clone()).collect();
    discarded.dedup();
    ShardRecovery {
        discarded,
        source: source.cloned(),
        missing: missing.iter().map(span_of).collect(),
        ..record.clone()
    }
}

/// Returns true if `plan` has an older source than `accepted`, or gives up other keys.
pub(crate) fn loses_more(plan: &ShardRecovery, accepted: &ShardRecovery) -> bool {
    let position =
        |record: &ShardRecovery| log_position(record.source.as_ref().and_then(|source| source.last));
    let is_within =
        |spans: &[Span], known: &[Span]| recovery::is_accepted(&ranges_of(spans), &ranges_of(known));
    position(plan) < position(accepted)
        || !is_within(&plan.missing, &accepted.missing)
        || !is_within(&plan.discarded, &accepted.discarded)
}

/// Adds the write of a record. Users who cannot read the keys of transactions can read the record.
pub(crate) fn put_record(
    change: MetadataBatch,
    mut record: ShardRecovery,
    expected: Option<Timestamp>,
) -> MetadataBatch {
    if let Some(source) = &mut record.source {
        source.transaction_names.clear();
    }
    change.put(&SystemKey::Recovery(ShardId(record.shard)), record.encode_to_vec(), expected)
}

impl Controller {
    /// Runs the next step of every recovery.
    pub(crate) async fn drive_recoveries(&self, round: &ControllerRound<'_>) -> Result<(), MetaError> {
        let mut steps = Vec::new();
        for record in round.cluster.recoveries.values() {
            steps.push(self.drive_recovery(round, record));
        }
        // A conflict means that a new plan has replaced the record.
        join_all(steps).await.into_iter().filter(|done| !matches!(done, Err(MetaError::Conflict))).collect()
    }

    /// Calls the agent of a node. Returns `None` if it does not respond.
    pub(crate) async fn call_recovery_agent(
        &self,
        node: NodeId,
        call: RecoveryCall,
    ) -> Option<RecoveryCallReply> {
        if node == self.reports.node() {
            return Some(self.recovery_agent.serve(call).await);
        }
        let response = call_member(&self.placement_client.peers, node, kind::RECOVERY, &call);
        let reply: RecoveryCallReply = timeout(CALL_TIMEOUT, response).await.ok()??;
        // A node that refuses the call returns no bytes.
        (reply.node == node.0).then_some(reply)
    }

    /// Calls the nodes of the remaining replicas, in the order of [`remaining_replicas`]. Attempt 0 changes nothing.
    pub(crate) async fn call_survivors(
        &self,
        record: &ShardRecovery,
        attempt: u64,
    ) -> Vec<Option<RecoveryCallReply>> {
        let mut calls = Vec::new();
        for member in remaining_replicas(record) {
            let call = RecoveryCall { shard: record.shard, replica: member.replica, attempt };
            calls.push(self.call_recovery_agent(NodeId(member.node), call));
        }
        join_all(calls).await
    }

    async fn drive_recovery(
        &self,
        round: &ControllerRound<'_>,
        record: &ShardRecovery,
    ) -> Result<(), MetaError> {
        let key = SystemKey::Recovery(ShardId(record.shard));
        let Some(stamp) = self.metadata.stamp_if_equal(&key, record)? else { return Ok(()) };
        let next = match record.phase() {
            RecoveryPhase::SetAside => self.set_survivors_aside(round, record).await,
            RecoveryPhase::Rebuild => {
                // Placement would replace a replica that is still reported as set aside, so the reports decide.
                if let Some(watermark) = leader_watermark(round, record.new_replica) {
                    return self.publish_recovered(record, stamp, watermark).await;
                }
                let attempt = record.new_replica;
                let call = RecoveryCall { shard: record.shard, replica: attempt, attempt };
                let reply = self.call_recovery_agent(NodeId(record.new_node), call).await;
                reply.and_then(|reply| stopped_by(record, &reply))
            }
            RecoveryPhase::Planned | RecoveryPhase::Stopped => None,
        };
        let Some(next) = next else { return Ok(()) };
        tracing::warn!(shard = %ShardId(next.shard), phase = ?next.phase(), because = next.because, "shard recovery");
        self.metadata.commit(put_record(MetadataBatch::default(), next, Some(stamp))).await.map(drop)
    }

    /// Returns the next record once all survivors are set aside, or the recovery must stop.
    async fn set_survivors_aside(
        &self,
        round: &ControllerRound<'_>,
        record: &ShardRecovery,
    ) -> Option<ShardRecovery> {
        let mut survivors = Vec::new();
        for reply in self.call_survivors(record, record.new_replica).await {
            let reply = reply.filter(|reply| !reply.is_pending)?;
            if let Some(stopped) = stopped_by(record, &reply) {
                return Some(stopped);
            }
            survivors.extend(reply.survivor);
        }
        let shard = round.cluster.map.shard(ShardId(record.shard))?;
        let next = with_source(record, &shard.range, &survivors);
        if loses_more(&next, record) {
            return Some(stopped(record, RecoveryRefusal::LosesMore(shard.id).to_string()));
        }
        // The last reports of the lost nodes are among these.
        let reports = round.statuses.iter().flat_map(|status| &status.replicas);
        let reported =
            reports.filter(|report| report.shard == record.shard).map(|report| (report.term, report.epoch));
        let known = reported.chain(survivors.iter().map(|survivor| (survivor.term, survivor.epoch)));
        let (term, epoch) = known
            .fold((record.term, record.epoch.max(shard.epoch)), |highest, (term, epoch)| {
                (highest.0.max(term), highest.1.max(epoch))
            });
        let new_node = next.source.as_ref().map(|source| source.node).or_else(|| roomiest_member(round))?;
        Some(ShardRecovery {
            phase: RecoveryPhase::Rebuild.into(),
            new_node,
            term: term + UNOBSERVED_CHANGES_MAX,
            epoch: epoch + UNOBSERVED_CHANGES_MAX,
            // The lost nodes have been silent for much longer than the clock bound.
            stamp: self.clock.take(1).0,
            ..next
        })
    }

    /// Makes the new replica the shard's only one. Also ends the shard's job, which concerns the old replicas.
    async fn publish_recovered(
        &self,
        record: &ShardRecovery,
        stamp: Timestamp,
        watermark: Timestamp,
    ) -> Result<(), MetaError> {
        let shard = ShardId(record.shard);
        let Some((before, shard_stamp)) = self.metadata.shard(shard)? else { return Ok(()) };
        let listed = before.replicas.iter().map(|replica| replica.replica);
        let old: BTreeSet<u64> = listed.chain(record.replicas.iter().map(|member| member.replica)).collect();
        let old: Vec<ReplicaId> = old.into_iter().map(ReplicaId).collect();
        let role = ReplicaRole::RoleVoter.into();
        let replicas = vec![ReplicaRecord { replica: record.new_replica, node: record.new_node, role }];
        let after = ShardRecord { epoch: record.epoch, replicas, ..before };
        let change = MetadataBatch::default().delete(&SystemKey::Recovery(shard), stamp);
        let change = change.put(&SystemKey::Shard(shard), after.encode_to_vec(), Some(shard_stamp));
        let mut change = self.metadata.retire(change, shard, &old)?;
        if let Some((job, job_stamp)) = self.metadata.job(shard)? {
            change = change.delete(&SystemKey::Job(shard), job_stamp);
            change = self.record_migration_end(change, &job, &after.replicas)?;
        }
        for keys in ranges_of(record.range.as_slice()) {
            change = self.edit_cuts(change, |cuts| cuts.end_recovery(&keys, watermark))?;
        }
        self.metadata.commit(change).await?;
        tracing::warn!(%shard, node = %NodeId(record.new_node), "shard recovered");
        Ok(())
    }
}

/// Returns the watermark of a replica, once it reports that it leads.
fn leader_watermark(round: &ControllerRound<'_>, replica: u64) -> Option<Timestamp> {
    let mut reports = round.statuses.iter().flat_map(|status| &status.replicas);
    reports.find(|report| report.replica == replica && report.is_leader()).map(|it| Timestamp(it.watermark))
}

/// Returns the node for a shard without any data. Placement moves the shard if its class needs another node.
fn roomiest_member(round: &ControllerRound<'_>) -> Option<u64> {
    let alive = round.alive();
    let members = round.cluster.map.members().filter(|node| alive.contains(&node.id));
    let best =
        members.max_by_key(|node| (node.state == NodeState::Member, round.liveness.room_bytes.get(&node.id)));
    best.map(|node| node.id.0)
}

/// Returns the stopped record if `reply` reports a failure.
fn stopped_by(record: &ShardRecovery, reply: &RecoveryCallReply) -> Option<ShardRecovery> {
    (!reply.failure.is_empty()).then(|| stopped(record, format!("{}: {}", NodeId(reply.node), reply.failure)))
}

fn stopped(record: &ShardRecovery, because: String) -> ShardRecovery {
    ShardRecovery { phase: RecoveryPhase::Stopped.into(), because, ..record.clone() }
}

#[cfg(test)]
mod tests {
    use nodenomad_model::data::key::Key;
    use nodenomad_model::wire::LogId;

    use super::*;

    #[test]
    fn a_plan_must_not_lose_more_than_the_accepted_one() {
        let all = KeyRange::new(Key::FIRST_USER, None);
        let one_key = span_of(&KeyRange::of(&Key::from_name(b"k").unwrap()));
        let plan = |survivors: &[RecoverySurvivor]| with_source(&ShardRecovery::default(), &all, survivors);
        let survivor = |index| RecoverySurvivor {
            last: Some(LogId { term: 1, index }),
            range: Some(span_of(&all)),
            ..RecoverySurvivor::default()
        };
        let accepted = plan(&[survivor(5), survivor(9)]);
        assert!(!loses_more(&accepted, &accepted) && !loses_more(&plan(&[survivor(10)]), &accepted));

        let damaged = RecoverySurvivor { unknown: vec![one_key.clone()], ..survivor(9) };
        let complete_but_older = plan(&[survivor(5), damaged.clone()]);
        assert!(complete_but_older.missing.is_empty(), "{complete_but_older:?}");
        let with_surplus = plan(&[RecoverySurvivor { surplus: Some(one_key), ..survivor(5) }, survivor(9)]);
        for worse in [complete_but_older, plan(&[damaged]), with_surplus, plan(&[])] {
            assert!(loses_more(&worse, &accepted), "{worse:?}");
        }
    }
}
