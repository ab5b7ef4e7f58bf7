//! Short descriptions of shard jobs, for lists of the cluster's activity.

use super::timeline::{job_reason, split_reason};
use crate::id::{NodeId, ReplicaId, ShardId};
use crate::metadata::map::ShardMap;
use crate::schedule::placement::{Reason, has_final_voters};
use crate::wire::{JobPhase, JobRecord};

/// Returns the kind of a job, and the second shard of a split or merge or the node whose replica changes.
pub fn subject(job: &JobRecord, map: &ShardMap) -> (&'static str, u64) {
    match (&job.split, &job.merge, &job.add) {
        _ if job.migration.is_some() => ("migration", 0),
        (Some(split), ..) => ("split", split.child),
        (_, Some(merge), _) => ("merge", merge.right),
        (.., Some(add)) => ("add", add.node),
        _ => {
            let removed = map.shard(ShardId(job.shard)).and_then(|it| it.replica(ReplicaId(job.remove)));
            removed.map_or(("voters", 0), |replica| ("remove", replica.node.0))
        }
    }
}

/// Says why a job was started, as far as its record shows.
pub fn reason(job: &JobRecord, map: &ShardMap) -> String {
    match (&job.split, &job.merge) {
        _ if !job.requested_by.is_empty() => format!("requested by {}", job.requested_by),
        (Some(split), _) => split_reason(split, map),
        (_, Some(_)) => "the cluster no longer needs both shards".to_owned(),
        _ => job_reason(job),
    }
}

/// Whether the planner can have started a job in order to relieve `node`.
pub fn relieves(job: &JobRecord, node: NodeId) -> bool {
    let source = job.migration.as_ref().and_then(|migration| migration.source);
    job.split.as_ref().is_some_and(|split| split.by_itself)
        || (job.reason == Reason::Rebalance.to_string() && source.is_some_and(|it| it.node == node.0))
}

/// Names the current step of a job other than a migration.
pub fn step(job: &JobRecord) -> &'static str {
    match (&job.split, &job.merge) {
        (_, Some(merge)) if !merge.because.is_empty() => "rolling back",
        (Some(_), _) if job.phase() == JobPhase::JobRemove => "creating replicas",
        (Some(_), _) => "splitting",
        (_, Some(_)) if job.phase() == JobPhase::JobLearn => "preparing",
        (_, Some(_)) => "merging",
        _ if has_final_voters(job) => "cleaning up",
        _ if job.phase() == JobPhase::JobPromote => "changing the voters",
        _ => "copying",
    }
}
