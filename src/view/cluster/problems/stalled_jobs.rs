//! Shard jobs that make no progress. Only the meta leader observes them.

use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_net::wire::StalledJob;

use super::{Evidence, Problem, ProblemKind, Subject};
use crate::cluster::NodeView;
use crate::humanize::short_duration;
use crate::message::{HealthMessage, Topic};
use crate::severity::Severity;

pub(super) fn find(evidence: Evidence<'_>) -> Vec<Problem> {
    let jobs = evidence.observed.values().flat_map(|observed| &observed.stalled_jobs);
    jobs.map(|job| problem(job, evidence.nodes)).collect()
}

fn problem(job: &StalledJob, nodes: &[NodeView]) -> Problem {
    let shard = ShardId(job.shard);
    let duration = short_duration(job.stalled_ms);
    let text = format!("{shard}: {} is stalled for {duration}: {}", job.name, job.cause);
    let hint = match nodes.iter().find(|node| node.id == job.target) {
        Some(node) if node.is_up() => {
            format!("check that all nodes reach {} at {}, and its disk space", NodeId(node.id), node.addr)
        }
        Some(node) => format!("nomad why node {}", NodeId(node.id)),
        None => format!("nomad why shard {shard}"),
    };
    let message = HealthMessage::new(Topic::StalledJob(shard), Severity::Warning, text, hint);
    Problem { kind: ProblemKind::JobStalled, subject: Subject::Cluster(message) }
}
