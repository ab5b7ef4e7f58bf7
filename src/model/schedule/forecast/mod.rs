//! Dry runs of replica placement: predicts the changes that the cluster would make if nothing else happened.
//!
//! The cluster plans again after every change, so that it reacts to events. A forecast runs the same planner
//! repeatedly on a copy of the map, and applies each change instantly, until the planner proposes nothing
//! more. The prediction therefore follows the same rules as the real cluster. Nothing is executed. Jobs that
//! are already in progress are assumed to finish, and are not reported.
//!
//! ## Invariants and what guards each
//!
//! - A forecast terminates in a state where the planner proposes nothing more: guarded by
//!   `tests::forecast_ends_where_the_planner_proposes_nothing`.
//! - Jobs in progress are treated as finished: guarded by `tests::jobs_in_progress_count_as_finished`.
//! - No step reduces the fault tolerance of a shard if that can be avoided: guarded by
//!   `tests::no_step_of_a_forecast_lowers_the_margin`.

mod boundaries;

use std::borrow::Cow;
use std::collections::BTreeSet;

use prost::Message;

pub use boundaries::{boundary_ring_position, with_boundaries};

use super::placement::{Limits, Liveness, Policy, Proposal, Reason, plan_within, rebalance};
use crate::clock::time::Timestamp;
use crate::id::{NodeId, ReplicaId, ShardId};
use crate::metadata::config::Settings;
use crate::metadata::map::{NodeState, ShardMap};
use crate::metadata::system::SystemKey;
use crate::wire::{
    Direction, JobRecord, LabelsRecord, Migration, NodeRecord, ReplicaRecord, ReplicaRole, ShardRecord,
};

/// Maximum number of planning rounds.
const ROUNDS_MAX: usize = 64;

/// A predicted change to the replicas of one shard.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PredictedChange {
    /// The shard that changes.
    pub shard: ShardId,
    /// The node that loses a replica, or `None` if a replica is only added.
    pub from: Option<NodeId>,
    /// The node that gains a replica, or `None` if a replica is only removed.
    pub to: Option<NodeId>,
    /// Why the change is needed.
    pub reason: Reason,
    /// The number of additional voter failures that the shard tolerates throughout the change without losing
    /// its quorum.
    pub margin: usize,
}

/// Returns all changes that the cluster would make from this state, in order.
pub fn forecast(map: &ShardMap, settings: &Settings, liveness: &Liveness) -> Vec<PredictedChange> {
    forecast_by(map, settings, liveness, &mut |map, liveness| {
        rebalance(map, settings, liveness, &BTreeSet::new(), Limits::NONE)
    })
}

/// Returns the next rebalancing moves of a predicted cluster.
type Rebalancing<'a> = &'a mut dyn FnMut(&ShardMap, &Liveness) -> Vec<Proposal>;

/// Like [`forecast`], with another rule for rebalancing.
pub(crate) fn forecast_by(
    map: &ShardMap,
    settings: &Settings,
    liveness: &Liveness,
    rebalancing: Rebalancing<'_>,
) -> Vec<PredictedChange> {
    let mut run = DryRun { map: map.clone(), liveness: Cow::Borrowed(liveness), changes: Vec::new() };
    run.run_to_completion(settings, rebalancing);
    run.changes
}

/// Returns the change that a single proposal would make.
pub fn of_proposal(map: &ShardMap, liveness: &Liveness, proposal: &Proposal) -> PredictedChange {
    let mut run = DryRun { map: map.clone(), liveness: Cow::Borrowed(liveness), changes: Vec::new() };
    run.apply(proposal);
    run.changes.pop().expect("the proposal's shard is in the map")
}

/// Returns the map as it will be once all jobs in progress have finished.
pub fn with_jobs_finished(map: &ShardMap) -> ShardMap {
    let mut run = DryRun { map: map.clone(), liveness: Cow::default(), changes: Vec::new() };
    run.finish_jobs();
    run.map
}

/// Returns a copy of the map in which `node` has the given state.
pub fn with_state(map: &ShardMap, node: NodeId, state: NodeState) -> ShardMap {
    let mut changed = map.clone();
    if let Some(known) = map.node(node) {
        let mut known = known.clone();
        known.state = state;
        set(&mut changed, &SystemKey::Node(node), &NodeRecord::from(&known).encode_to_vec());
    }
    changed
}

/// Returns a copy of the map in which `node` has the given labels.
pub fn with_labels(map: &ShardMap, node: NodeId, labels: &LabelsRecord) -> ShardMap {
    let mut changed = map.clone();
    set(&mut changed, &SystemKey::Labels(node), &labels.encode_to_vec());
    changed
}

fn set(map: &mut ShardMap, key: &SystemKey, value: &[u8]) {
    map.set(&key.key(), Some(value), Timestamp::ZERO).expect("a record that was just encoded can be decoded");
}

/// Makes the replicas in `voters` voters, and all other replicas learners.
fn set_voters(record: &mut ShardRecord, voters: &[u64]) {
    for replica in &mut record.replicas {
        let votes = voters.contains(&replica.replica);
        replica.set_role(if votes { ReplicaRole::RoleVoter } else { ReplicaRole::RoleLearner });
    }
}

struct DryRun<'a> {
    map: ShardMap,
    liveness: Cow<'a, Liveness>,
    changes: Vec<PredictedChange>,
}

impl DryRun<'_> {
    /// Plans and applies changes until the planner proposes nothing more.
    fn run_to_completion(&mut self, settings: &Settings, rebalancing: Rebalancing<'_>) {
        self.finish_jobs();
        for _ in 0..ROUNDS_MAX {
            let mut proposals = plan_within(&self.map, settings, &self.liveness, Limits::NONE);
            if proposals.is_empty() && settings.rebalance != 0 {
                proposals = rebalancing(&self.map, &self.liveness);
            }
            if proposals.is_empty() {
                return;
            }
            proposals.iter().for_each(|proposal| self.apply(proposal));
        }
    }

    /// Finishes all jobs in progress: each one completes or, if it is rolling back, is undone.
    fn finish_jobs(&mut self) {
        let jobs: Vec<JobRecord> = self.map.jobs().cloned().collect();
        for job in jobs {
            let key = SystemKey::Job(ShardId(job.shard));
            self.map.set(&key.key(), None, Timestamp::ZERO).expect("deleting a record cannot fail");
            let Some(mut record) = self.map.shard(ShardId(job.shard)).map(ShardRecord::from) else {
                continue;
            };
            let is_rolling_back = |migration: &Migration| migration.direction() == Direction::Back;
            if job.migration.as_ref().is_some_and(is_rolling_back) {
                let target = job.add.as_ref().map_or(0, |add| add.replica);
                record.replicas.retain(|replica| replica.replica != target);
            } else {
                let is_new = |add: &&ReplicaRecord| {
                    record.replicas.iter().all(|replica| replica.replica != add.replica)
                };
                let added: Vec<ReplicaRecord> = job.add.iter().filter(is_new).copied().collect();
                record.replicas.extend(added);
                record.replicas.retain(|replica| replica.replica != job.remove);
                set_voters(&mut record, &job.voters);
            }
            set(&mut self.map, &SystemKey::Shard(ShardId(job.shard)), &record.encode_to_vec());
        }
    }

    /// Applies a proposal to the map. A new replica gets an unused placeholder ID, because real IDs are
    /// reserved only when a change is executed.
    fn apply(&mut self, proposal: &Proposal) {
        let Some(shard) = self.map.shard(proposal.shard) else { return };
        let fresh = ReplicaId(u64::MAX - self.changes.len() as u64);
        let from = proposal.remove.and_then(|id| shard.replica(id)).map(|replica| replica.node);
        let mut record = ShardRecord::from(shard);
        // The nodes of a class can depend on their free space.
        if Policy::of_shard(&self.map, shard) != Policy::DEFAULT {
            let bytes = self.liveness.stored_bytes.get(&shard.id).copied().unwrap_or(0);
            for (node, free) in &mut self.liveness.to_mut().room_bytes {
                *free = free.saturating_add(if from == Some(*node) { bytes } else { 0 });
                *free = free.saturating_sub(if proposal.add == Some(*node) { bytes } else { 0 });
            }
        }
        let old: Vec<u64> = shard.voters().map(|voter| voter.id.0).collect();
        let mut new: Vec<u64> = proposal.voters.iter().map(|voter| voter.0).collect();
        new.extend(proposal.add_votes.then_some(fresh.0));
        let added =
            |node: NodeId| ReplicaRecord { replica: fresh.0, node: node.0, ..ReplicaRecord::default() };
        record.replicas.extend(proposal.add.map(added));
        let margin = self.margin(&record.replicas, &old).min(self.margin(&record.replicas, &new));
        record.replicas.retain(|replica| proposal.remove != Some(ReplicaId(replica.replica)));
        set_voters(&mut record, &new);
        record.epoch += 1;
        set(&mut self.map, &SystemKey::Shard(proposal.shard), &record.encode_to_vec());
        let (shard, to, reason) = (proposal.shard, proposal.add, proposal.reason);
        self.changes.push(PredictedChange { shard, from, to, reason, margin });
    }

    /// Returns how many of the responsive `voters` can fail without losing the quorum.
    fn margin(&self, replicas: &[ReplicaRecord], voters: &[u64]) -> usize {
        let is_live_voter = |replica: &&ReplicaRecord| {
            voters.contains(&replica.replica) && self.liveness.is_reachable(NodeId(replica.node))
        };
        replicas.iter().filter(is_live_voter).count().saturating_sub(voters.len() / 2 + 1)
    }
}

#[cfg(test)]
mod tests;
