//! Preemption of stalled jobs in favor of repairs.
//!
//! A *repair* is any change that the planner proposes to restore a shard's replicas or voters. The planner itself finds
//! the jobs that block one: [`blocking`] plans as if the stalled jobs had ended, and their targets were unusable. A
//! job that blocks nothing keeps running, and completes when its target responds again.
//!
//! A job ends through a change of its record ([`ended`]), so that any meta leader completes the rollback. The planner
//! then avoids the target for [`AVOIDED_FOR`] ([`placement::plan_required`]). Splits, merges, undos and jobs past their cutover never end
//! here.
//!
//! ## Invariants and what guards each
//!
//! - A job ends only if that lets a repair start without its target: guarded by
//!   `model::jobs::stall::tests::job_ends_only_for_a_repair_that_does_not_need_its_target`.
//! - The limit on concurrent jobs ends one job for each blocked repair: guarded by
//!   `model::jobs::stall::tests::one_job_ends_for_each_repair_that_the_limit_blocks`.
//! - An ended job of the meta shard keeps its learner, because every member needs a meta replica: guarded by
//!   `cluster::stalled_jobs::stalled_join_yields_to_the_removal_of_a_lost_node`.
//! - A repair that has no other node still uses an avoided node: guarded by
//!   `model::jobs::stall::tests::avoided_node_is_the_last_resort_of_a_repair`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use prost::Message;

use crate::clock::time::Timestamp;
use crate::id::{NodeId, ShardId};
use crate::jobs::job::migration;
use crate::metadata::config::Settings;
use crate::metadata::map::{Role, Shard, ShardMap};
use crate::metadata::system::SystemKey;
use crate::schedule::placement::{self, Limits, Liveness, Proposal, has_final_voters};
use crate::wire::{Direction, JobPhase, JobRecord, ShardRecord};

/// How long the planner avoids the target of a job that has ended for a repair.
pub const AVOIDED_FOR: Duration = Duration::from_secs(10 * 60);

/// The inputs of the planner.
#[derive(Clone, Copy)]
pub struct Planning<'a> {
    /// The shards, nodes and jobs.
    pub map: &'a ShardMap,
    /// The cluster's settings.
    pub settings: &'a Settings,
    /// The health of nodes and replicas.
    pub liveness: &'a Liveness,
    /// The targets of jobs that have recently ended for a repair.
    pub avoided: &'a BTreeSet<NodeId>,
}

fn plan_strictly(Planning { map, settings, liveness, avoided }: Planning<'_>) -> Vec<Proposal> {
    placement::plan_avoiding(map, settings, liveness, Limits::of(settings), avoided)
}

/// Returns the shards whose jobs must end. `stalled` has the target of each stalled job, by shard. Call this when
/// [`placement::plan_required`] proposes nothing.
pub fn blocking(planning: Planning<'_>, stalled: &BTreeMap<ShardId, NodeId>) -> Vec<ShardId> {
    let mut stalled = stalled.clone();
    stalled.retain(|shard, _| planning.map.job(*shard).is_some_and(can_end));
    if stalled.is_empty() {
        return Vec::new();
    }
    let mut map = planning.map.clone();
    stalled.keys().for_each(|shard| remove_job(&mut map, *shard));
    let avoided: BTreeSet<NodeId> = planning.avoided.iter().chain(stalled.values()).copied().collect();
    let proposals = plan_strictly(Planning { map: &map, avoided: &avoided, ..planning });
    let mut ending: Vec<ShardId> = Vec::new();
    let mut over_limit = 0;
    for repair in proposals.iter().filter(|proposal| proposal.is_repair()) {
        let is_needed = |node: &NodeId| needs(&map, repair, *node);
        match stalled.get(&repair.shard) {
            Some(target) => ending.extend((!is_needed(target)).then_some(repair.shard)),
            None => over_limit += usize::from(!stalled.values().any(is_needed)),
        }
    }
    // The job of the meta shard does not count toward the limit.
    let others = stalled.keys().filter(|shard| **shard != ShardId::META && !ending.contains(*shard));
    let others: Vec<ShardId> = others.take(over_limit).copied().collect();
    ending.extend(others);
    ending
}

fn can_end(job: &JobRecord) -> bool {
    let is_forward = job.migration.as_ref().is_none_or(|it| it.direction() == Direction::Forward);
    // The node of a damaged meta replica accepts only one replacement.
    let rebuilds_meta = job.shard == ShardId::META.0 && job.add.is_some() && job.remove != 0;
    job.split.is_none() && job.merge.is_none() && is_forward && !rebuilds_meta && !has_final_voters(job)
}

/// Returns the ID of the replica that is removed when `job` ends, or 0 if there is none.
fn discarded_replica(job: &JobRecord) -> u64 {
    job.add.filter(|_| job.shard != ShardId::META.0).map_or(0, |add| add.replica)
}

/// Changes the map as the end of a shard's job would.
fn remove_job(map: &mut ShardMap, id: ShardId) {
    let Some((shard, job)) = map.shard(id).zip(map.job(id)) else { return };
    let mut record = ShardRecord::from(shard);
    record.replicas.retain(|replica| replica.replica != discarded_replica(job));
    let encoded = record.encode_to_vec();
    for (key, value) in [(SystemKey::Shard(id), Some(&encoded[..])), (SystemKey::Job(id), None)] {
        map.set(&key.key(), value, Timestamp::ZERO).expect("a record that was just encoded can be decoded");
    }
}

/// Returns true if a proposal creates or promotes a replica on `node`.
fn needs(map: &ShardMap, proposal: &Proposal, node: NodeId) -> bool {
    let replica = map.shard(proposal.shard).and_then(|shard| shard.replica_on(node));
    let is_promoted = replica.is_some_and(|it| it.role == Role::Learner && proposal.voters.contains(&it.id));
    proposal.add == Some(node) || is_promoted
}

/// Returns the record that ends a stalled job of `shard`. A migration rolls back, and reports `cause`. Another job
/// keeps the current voters, and removes the replica that it has added.
pub fn ended(job: &JobRecord, shard: &Shard, cause: &str) -> JobRecord {
    if job.migration.is_some() {
        return migration::rolled_back(job, &format!("it was stalled and blocked a repair: {cause}"));
    }
    JobRecord {
        add: None,
        remove: discarded_replica(job),
        voters: shard.voters().map(|voter| voter.id.0).collect(),
        phase: JobPhase::JobRemove.into(),
        ..job.clone()
    }
}
