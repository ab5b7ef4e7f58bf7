//! Giving shards other replicas: adding, moving, removing them.
//!
//! Asks the shard's leader how things are, has the step decided by [`membership_change::next`], and does it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use prost::Message;

use crate::meta::records::{Change, MetaError};
use nodenomad_model::id::{MigrationId, NodeId, ReplicaId, ShardId};
use nodenomad_model::job::membership_change::{self, Observation, Step};
use nodenomad_model::job::migration;
use nodenomad_model::job::shard_record;
use nodenomad_model::job::verify::Word;
use nodenomad_model::system::SystemKey;
use nodenomad_model::time::Timestamp;
use nodenomad_model::wire::{
    Direction, JobPhase, JobRecord, Membership, Migration, ReplicaRecord, ShardRecord, VoterSet,
};
use nodenomad_net::wire::{NodeStatus, PlacementReply, ReplicaStatus, Throttle, placement_step};

use super::{Controller, Round};

/// Steps of an undo that follow one another at once: to hand over, to change voters, to write that down, to
/// remove who is left over, and to end.
const UNDO_STEPS_MAX: usize = 6;

/// What is known of a job behind one of its steps.
#[derive(Clone, Copy, Default)]
struct Onward {
    /// Where its shard is led from, if something was done and there is more to do.
    leader: Option<NodeId>,
    /// That can be done at once.
    at_once: bool,
}

impl Controller {
    /// Does one step of a job that gives a shard other replicas, which leaves orders their turn. An undo takes
    /// no other order, and somebody waits for it: its steps follow one another. True if something was done,
    /// and there may be more to do at once.
    pub(super) async fn drive_membership_change(
        &self,
        round: &Round<'_>,
        job: &JobRecord,
        stamp: Timestamp,
        leader: Option<NodeId>,
    ) -> Result<bool, MetaError> {
        let shard = ShardId(job.shard);
        if let Some(because) = migration::superseded(&round.cluster.map, job) {
            let back = migration::turned_back(job, &because);
            return self.records.rewrite_job(&back, stamp).await.map(|()| true);
        }
        if let Some(kept) = migration::outrun(&round.cluster.map, job) {
            return self.records.rewrite_job(&kept, stamp).await.map(|()| true);
        }
        let mut onward = self.step(round, job, stamp, leader).await?;
        for _ in 1..UNDO_STEPS_MAX {
            let stored = self.records.read(&SystemKey::Job(shard))?;
            let (Some(_), Some((stored, stamp))) = (onward.leader, stored) else { break };
            let job = JobRecord::decode(stored).map_err(|_| MetaError::Damaged(shard.to_string()))?;
            if job.migration.as_ref().is_none_or(|migration| migration.direction() != Direction::Undo) {
                break;
            }
            onward = self.step(round, &job, stamp, onward.leader).await?;
        }
        Ok(onward.at_once)
    }

    /// Does one step of a job that moves a replica.
    async fn step(
        &self,
        round: &Round<'_>,
        job: &JobRecord,
        stamp: Timestamp,
        leader: Option<NodeId>,
    ) -> Result<Onward, MetaError> {
        let shard = ShardId(job.shard);
        let throttle = self.throttle(round, job);
        let reply = match leader {
            Some(leader) => self.ask(job, leader, throttle, None, None).await,
            None => None,
        };
        let observation = match &reply {
            Some(reply) => Some(self.observation(round, job, reply)?),
            None => None,
        };
        let step = membership_change::next(job, observation.as_ref());
        self.memory.progress.look(job, reply.as_ref(), &step);
        let (Some(leader), Some(reply)) = (leader, reply) else { return Ok(Onward::default()) };
        if let Some(told) = for_leader(&step) {
            tracing::debug!(%shard, step = ?told, "placement step");
            // Whether it was done is seen when it is looked next.
            let done = self.ask(job, leader, throttle, Some(told), reply.membership.as_ref()).await;
            let members = reply.membership.unwrap_or_default();
            return Ok(behind(&step, &members, done.map(|_| leader)));
        }
        match step {
            Step::Wait(reason) => tracing::debug!(%shard, %reason, "a placement job waits"),
            Step::Advance(phase) => {
                // Whoever is told that it has moved looks at the map next, to see where it is.
                let members = reply.membership.unwrap_or_default();
                let change = self.records.follow_log(shard, &members, reply.epoch, None)?.unwrap_or_default();
                let advanced = self.advanced(job, phase).encode_to_vec();
                self.records.commit(change.put(&SystemKey::Job(shard), advanced, Some(stamp))).await?;
                tracing::debug!(%shard, job = job.id, ?phase, "placement job");
                return Ok(Onward { leader: Some(leader), at_once: true });
            }
            Step::Back(reason) => {
                self.records.rewrite_job(&migration::turned_back(job, &reason.to_string()), stamp).await?;
                tracing::warn!(%shard, job = job.id, %reason, "a migration goes back");
            }
            Step::Finish { replicas, epoch, retired } => {
                self.finish(job, stamp, replicas, epoch, retired).await?;
            }
            Step::Abandon { reason, retired } => {
                let members = reply.membership.as_ref().map(shard_record::replicas).unwrap_or_default();
                let change = Change::default().delete(&SystemKey::Job(shard), stamp);
                let change = self.records.retire(change, shard, &retired)?;
                self.records.commit(self.remember_migration(change, job, &members)?).await?;
                tracing::warn!(%shard, job = job.id, %reason, "placement job abandoned");
            }
            other => unreachable!("{other:?} is for the shard's leader"),
        }
        Ok(Onward::default())
    }

    /// The record in its next phase; of a migration that is cut over now, with what that took.
    fn advanced(&self, job: &JobRecord, phase: JobPhase) -> JobRecord {
        let mut advanced = JobRecord { phase: phase.into(), ..job.clone() };
        let cut_over = |of: &&mut Migration| phase == JobPhase::JobRemove && of.cut_over_at_ms == 0;
        if let Some(migration) = advanced.migration.as_mut().filter(cut_over) {
            let seen = self.memory.progress.of(MigrationId(job.id)).unwrap_or_default();
            migration.cut_over_at_ms = self.clock.wall_ms();
            migration.write_pause_us = seen.write_pause_us;
            migration.bytes = seen.bytes_total;
            (migration.p99_before_us, migration.p99_during_us) = (seen.p99_before_us, seen.p99_during_us);
        }
        advanced
    }

    async fn finish(
        &self,
        job: &JobRecord,
        stamp: Timestamp,
        replicas: Vec<ReplicaRecord>,
        epoch: u64,
        mut retired: Vec<ReplicaId>,
    ) -> Result<(), MetaError> {
        let shard = ShardId(job.shard);
        let shard_key = SystemKey::Shard(shard);
        let Some((stored, shard_stamp)) = self.records.read(&shard_key)? else { return Ok(()) };
        let record = ShardRecord::decode(stored).map_err(|_| MetaError::Damaged(shard.to_string()))?;
        let finished = shard_record::finished(&record, replicas, epoch);
        retired.extend(shard_record::dropped(&record, &finished));
        retired.sort();
        retired.dedup();
        let change = Change::default().delete(&SystemKey::Job(shard), stamp).put(
            &shard_key,
            finished.encode_to_vec(),
            Some(shard_stamp),
        );
        let change = self.records.retire(change, shard, &retired)?;
        self.records.commit(self.remember_migration(change, job, &finished.replicas)?).await?;
        tracing::info!(%shard, job = job.id, reason = job.reason, "placement job done");
        Ok(())
    }

    /// What a job is decided by.
    fn observation(
        &self,
        round: &Round<'_>,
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
            asked_index: reply.asked_index,
            words: words(round.statuses, ShardId(job.shard)),
            now_ms: self.clock.wall_ms(),
            membership,
        })
    }

    /// Of a job's replica and a shard's members, those that are retired by now: the map may have dropped one
    /// since it was looked at.
    fn retired(&self, job: &JobRecord, membership: &Membership) -> Result<BTreeSet<ReplicaId>, MetaError> {
        let members = membership.members.iter().map(|member| member.replica);
        let mut retired = BTreeSet::new();
        for id in members.chain(job.add.iter().map(|add| add.replica)).map(ReplicaId) {
            if self.records.read(&SystemKey::Retired(id))?.is_some() {
                retired.insert(id);
            }
        }
        Ok(retired)
    }

    /// How fast a job's replica may be sent its file: not at all while its move stands still, no faster than
    /// clients bear.
    fn throttle(&self, round: &Round<'_>, job: &JobRecord) -> Option<Throttle> {
        let migration = job.migration.as_ref()?;
        let replica = migration.target.as_ref()?.replica;
        let shard = round.cluster.map.shard(ShardId(job.shard));
        let mut nodes: Vec<NodeId> =
            shard.into_iter().flat_map(|shard| &shard.replicas).map(|replica| replica.node).collect();
        nodes.extend(migration.target.iter().map(|target| NodeId(target.node)));
        nodes.sort();
        nodes.dedup();
        let keep_us = match migration.keep_p99_us {
            0 => round.cluster.settings.migration_keep_p99_ms * 1000,
            keep_us => keep_us,
        };
        let paced = self
            .reports
            .traffic(round.term, |traffic| self.memory.progress.feel(job, traffic, &nodes, keep_us));
        let stands_still = migration.direction() == Direction::Paused && migration.cut_over_at_ms == 0;
        let bytes_per_s = if stands_still { Some(0) } else { paced };
        bytes_per_s.map(|bytes_per_s| Throttle { replica, bytes_per_s })
    }
}

/// The step as the shard's leader is told it; `None`: it is not for it.
fn for_leader(step: &Step) -> Option<placement_step::Step> {
    use placement_step::Step as Told;
    match step {
        Step::AddLearner(member) => Some(Told::AddLearner(*member)),
        Step::ChangeVoters(voters) => {
            let replicas = voters.iter().map(|voter| voter.0).collect();
            Some(Told::ChangeVoters(VoterSet { replicas }))
        }
        Step::RemoveMember(replica) => Some(Told::RemoveMember(replica.0)),
        Step::Verify => Some(Told::Verify(true)),
        Step::HandOver(heir) => Some(Told::HandOver(heir.0)),
        Step::Wait(_) | Step::Advance(_) | Step::Back(_) | Step::Finish { .. } | Step::Abandon { .. } => None,
    }
}

/// What is known once the shard's leader was told a step; `leader`: it has answered that it was done.
fn behind(step: &Step, members: &Membership, leader: Option<NodeId>) -> Onward {
    match step {
        // Who has given its place away can't say anything for the shard. If it was not taken, writes get some
        // time.
        Step::HandOver(heir) => Onward { leader: node_of(members, *heir), at_once: false },
        // It is one already, and nothing has come from it yet: its file may be on its way for long.
        Step::AddLearner(member) if members.members.contains(member) => Onward { leader, at_once: false },
        _ => Onward { leader, at_once: leader.is_some() },
    }
}

fn node_of(membership: &Membership, replica: ReplicaId) -> Option<NodeId> {
    let member = membership.members.iter().find(|member| member.replica == replica.0);
    member.map(|member| NodeId(member.node))
}

/// What a shard's replicas have reported about the last entry that asked for digests.
fn words(statuses: &[Arc<NodeStatus>], shard: ShardId) -> BTreeMap<ReplicaId, Word> {
    let all = statuses.iter().flat_map(|status| &status.replicas);
    let of_shard = all.filter(|replica| replica.shard == shard.0);
    let word = |replica: &ReplicaStatus| Word {
        applied_index: replica.applied_index,
        asked_index: replica.asked_index,
        digest: replica.digest[..].try_into().ok(),
    };
    of_shard.map(|replica| (ReplicaId(replica.replica), word(replica))).collect()
}
