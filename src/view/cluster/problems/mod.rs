//! The health rule: the cluster is healthy if [`find`] returns no problem.
//!
//! `status`, `doctor`, `top`, REST, gRPC and the metrics all present this one list. A warning, such as a lagging view,
//! is no problem. To add a problem, add its [`ProblemKind`], give [`Evidence`] what shows it, and list it in [`find`].
//! It then needs an alert and a section in `docs/troubleshooting.md`.

pub mod checks;

pub mod history_cuts;

mod stalled_jobs;

mod slow_disks;

pub(crate) mod links;

pub(crate) mod damage;

pub(crate) mod tokens;

pub(crate) mod starved;

use std::collections::BTreeMap;

use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::reports::state::NodeCondition;
use nodenomad_net::wire::NodeEvidence;

use super::{NodeView, ShardView};
use crate::humanize::{short_duration, size};
use crate::message::{HealthMessage, Topic};
use crate::probe::RECOVER_HINT;
use crate::severity::Severity;

/// What is known about the cluster.
#[derive(Clone, Copy)]
pub struct Evidence<'a> {
    /// Why no leader of the meta shard has a quorum, if none has.
    pub outage: Option<&'a str>,
    /// The replication factor.
    pub replicas: u64,
    pub nodes: &'a [NodeView],
    pub shards: &'a [ShardView],
    /// The observations of the nodes that are up, by node.
    pub observed: &'a BTreeMap<u64, &'a NodeEvidence>,
}

/// One reason why the cluster is not healthy.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Problem {
    pub kind: ProblemKind,
    pub subject: Subject,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProblemKind {
    NoQuorum,
    /// The meta leader responds to its peers, but not to this client.
    LeaderOutOfReach,
    NodeDown,
    LinkDown,
    AddressUnreachable,
    DiskFull,
    DiskSlow,
    FilesMissing,
    UnlockKeyMissing,
    SecondCluster,
    TimeAhead,
    ShardWithoutLeader,
    ShardUnderReplicated,
    JobStalled,
    UnrepairedDamage,
    HistoryCut,
}

/// What has a problem, and how to describe that.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Subject {
    Cluster(HealthMessage),
    Node(NodeId, HealthMessage),
    /// The links from one node to these others.
    Links(NodeId, Vec<NodeId>, HealthMessage),
    /// The text is the shard's status in a word or two. Shards with the same status share one message.
    Shard(ShardId, Severity, String),
}

impl ProblemKind {
    /// The kinds that the meta leader counts, with their values of a metric's label. Without a quorum, no node counts.
    pub const LABELS: &[(ProblemKind, &str)] = &[
        (ProblemKind::NodeDown, "node_down"),
        (ProblemKind::LinkDown, "link_down"),
        (ProblemKind::AddressUnreachable, "address_unreachable"),
        (ProblemKind::DiskFull, "disk_full"),
        (ProblemKind::DiskSlow, "disk_slow"),
        (ProblemKind::FilesMissing, "files_missing"),
        (ProblemKind::UnlockKeyMissing, "unlock_key_missing"),
        (ProblemKind::SecondCluster, "second_cluster"),
        (ProblemKind::TimeAhead, "time_ahead"),
        (ProblemKind::ShardWithoutLeader, "shard_without_leader"),
        (ProblemKind::ShardUnderReplicated, "shard_under_replicated"),
        (ProblemKind::JobStalled, "job_stalled"),
        (ProblemKind::UnrepairedDamage, "unrepaired_damage"),
        (ProblemKind::HistoryCut, "history_cut"),
    ];

    pub fn count_in(self, problems: &[Problem]) -> u64 {
        problems.iter().filter(|problem| problem.kind == self).count() as u64
    }
}

impl Problem {
    /// The problem's own message. The problem of a shard has none.
    pub fn message(&self) -> Option<&HealthMessage> {
        match &self.subject {
            Subject::Cluster(message) | Subject::Node(_, message) | Subject::Links(_, _, message) => {
                Some(message)
            }
            Subject::Shard(..) => None,
        }
    }

    pub fn node(&self) -> Option<NodeId> {
        if let Subject::Node(node, _) | Subject::Links(node, ..) = self.subject { Some(node) } else { None }
    }

    /// Whether the problem is on this node, or on a link to it.
    pub fn concerns(&self, node: NodeId) -> bool {
        self.node() == Some(node)
            || matches!(&self.subject, Subject::Links(_, peers, _) if peers.contains(&node))
    }
}

/// Lists the problems of the cluster, then of the nodes, then of the shards. The worst problem of a shard comes first.
pub fn find(evidence: Evidence<'_>) -> Vec<Problem> {
    let Evidence { outage, replicas, nodes, shards, .. } = evidence;
    let mut problems = Vec::new();
    problems.extend(outage.map(|cause| no_quorum(cause, nodes)));
    problems.extend(links::find(evidence));
    for node in nodes {
        problems.extend(node_down(node));
        problems.extend(disk_full(node));
    }
    problems.extend(slow_disks::find(evidence));
    problems.extend(checks::problems(evidence.observed.values().copied()));
    problems.extend(stalled_jobs::find(evidence));
    problems.extend(damage::unrepaired(evidence));
    problems.extend(history_cuts::find(evidence));
    for shard in shards {
        problems.extend(without_leader(shard));
        problems.extend(under_replicated(shard, shard.target_voters(replicas, nodes.len() as u64)));
    }
    problems
}

fn no_quorum(cause: &str, nodes: &[NodeView]) -> Problem {
    let hint = match nodes.iter().all(NodeView::is_up) {
        true => "nomad node links; if no link is down, run nomad health --serving --data DIR on each node",
        false => RECOVER_HINT,
    };
    let message = HealthMessage::new(Topic::Quorum, Severity::Bad, cause.to_owned(), hint);
    Problem { kind: ProblemKind::NoQuorum, subject: Subject::Cluster(message) }
}

fn node_down(node: &NodeView) -> Option<Problem> {
    let id = NodeId(node.id);
    let text = match (node.state, node.silent_ms) {
        _ if node.is_up() => return None,
        (NodeCondition::Leaving, _) => format!("{id} is stopping"),
        (_, Some(ms)) => format!("{id} is silent for {}", short_duration(ms)),
        (_, None) => format!("{id} is silent"),
    };
    let message = HealthMessage::new(Topic::Down(id), Severity::Bad, text, format!("nomad why node {id}"));
    Some(Problem { kind: ProblemKind::NodeDown, subject: Subject::Node(id, message) })
}

fn disk_full(node: &NodeView) -> Option<Problem> {
    if !node.is_full() {
        return None;
    }
    let (id, free, reserve) = (NodeId(node.id), size(node.free_bytes), size(node.reserve_bytes));
    let text = format!("{id}: disk full, writes that add data are rejected; {free} free, {reserve} reserved");
    let hint = match node.is_filled_by_other_files() {
        true => format!(
            "remove other files from the disk, or enlarge it; the replicas take only {} without their history, \
             and the log {}",
            size(node.bytes),
            size(node.wal_bytes)
        ),
        false if node.is_filled_by_log() => format!(
            "enlarge the disk, or delete keys; the log takes {}, and shrinks after a flush",
            size(node.wal_bytes)
        ),
        false => "delete keys, or enlarge the disk".to_owned(),
    };
    let message = HealthMessage::new(Topic::Disk(id), Severity::Bad, text, format!("nomad kv du; {hint}"));
    Some(Problem { kind: ProblemKind::DiskFull, subject: Subject::Node(id, message) })
}

fn without_leader(shard: &ShardView) -> Option<Problem> {
    shard.leader.is_none().then(|| Problem {
        kind: ProblemKind::ShardWithoutLeader,
        subject: Subject::Shard(ShardId(shard.id), Severity::Bad, "no leader".to_owned()),
    })
}

fn under_replicated(shard: &ShardView, wanted: u64) -> Option<Problem> {
    let healthy = shard.healthy_voters();
    (healthy < wanted).then(|| Problem {
        kind: ProblemKind::ShardUnderReplicated,
        subject: Subject::Shard(ShardId(shard.id), Severity::Warning, format!("{healthy} of {wanted}")),
    })
}
