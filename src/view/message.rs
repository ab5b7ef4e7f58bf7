//! Health messages: what `top`, `doctor` and the health report say about the cluster.

use nodenomad_model::id::{NodeId, ShardId};

use super::severity::Severity;

/// The state in [`Topic::Damage`] of replicas that the cluster is repairing.
pub(crate) const REPAIRING: &str = "repairing";

/// A message about the cluster's health.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HealthMessage {
    pub state: Severity,
    pub text: String,
    /// A suggested command, or empty if there is none.
    pub hint: String,
    pub topic: Topic,
}

/// What a health message is about. It stays the same while the figures in the text change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Topic {
    /// The count of healthy shards.
    Summary,
    /// No leader of the meta shard has a quorum.
    Quorum,
    Down(NodeId),
    Disk(NodeId),
    SlowDisk(NodeId),
    Clock(NodeId),
    Certificate(NodeId),
    /// The user token with this ID.
    Token(String),
    RoundTrip(NodeId),
    /// The down links that start at this node.
    Links(NodeId),
    Address(NodeId),
    /// The replicas on this node that make no progress.
    Lag(NodeId),
    Drain(NodeId),
    Outbox(NodeId),
    /// A node's check of its own files, keys or peers, by its name.
    Check(NodeId, &'static str),
    /// Another cluster has this cluster's secret.
    SecondCluster,
    /// The cluster time is ahead of the wall clocks.
    TimeAhead,
    /// The damaged replicas of a node whose repair is in this state.
    Damage(NodeId, &'static str),
    /// The age of the oldest scrub.
    Scrubs,
    /// The shards whose status is this text.
    Shards(String),
    Backups,
    /// The data class of this prefix, formatted for display.
    Class(String),
    /// The shards that depend on the region with this name.
    Region(String),
    /// The disk that fills first.
    DiskGrowth(NodeId),
    /// The number of nodes to add.
    NodeCount,
    /// The planner's note on this node, and on others with the same outlook.
    Balance(NodeId),
    HotShard(ShardId),
    StalledJob(ShardId),
    /// The history cut with this ID.
    HistoryCut(u64),
    /// A background task, by its kind and its subject or node.
    Worker(String, String),
}

impl HealthMessage {
    /// Whether the cluster is already repairing the cause, so that the hint only shows the progress.
    pub fn is_being_repaired(&self) -> bool {
        matches!(self.topic, Topic::Damage(_, REPAIRING))
    }

    pub(crate) fn new(topic: Topic, state: Severity, text: String, hint: impl Into<String>) -> HealthMessage {
        HealthMessage { state, text, hint: hint.into(), topic }
    }
}
