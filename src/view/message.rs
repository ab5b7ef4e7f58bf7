//! Health messages, or findings: what `status`, `doctor`, `top`, `why` and REST say about the cluster.

use std::cmp::Reverse;

use nodenomad_model::id::{NodeId, ShardId};
use serde::Serialize;

use super::escape;
use super::severity::Severity;

/// A finding. Its JSON is an element of `doctor -o json`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct HealthMessage {
    pub state: Severity,
    pub text: String,
    /// The next step, or empty if there is none.
    #[serde(rename = "try", skip_serializing_if = "String::is_empty")]
    pub hint: String,
    #[serde(skip)]
    pub topic: Topic,
}

/// What a health message is about. It stays the same while the figures in the text change.
///
/// A new topic needs a case in `tests/cluster/findings.rs`, which follows its hint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Topic {
    /// The count of healthy shards.
    Summary,
    /// No leader of the meta shard has a quorum.
    Quorum,
    /// User shards have lost their quorum.
    ShardQuorum,
    /// Members respond to their peers, but not to this client.
    OutOfReach,
    /// The cluster stops if either of its two nodes fails.
    TwoNodes,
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
    /// The p99 is far above its usual value.
    Latency,
    /// Other processes use up the processors of these nodes.
    Starved(Vec<NodeId>),
    DeadLetters,
    OldLock(ShardId),
    /// One key aborts many of the transactions that this node coordinates.
    Contention(NodeId),
    /// The warning with this position in the report on the placement of classes.
    Placement(usize),
    NoBackup,
    /// Permissions are not enforced.
    Permissions,
    /// The machine that runs the command, its context and its connections.
    Local,
}

impl Topic {
    /// The node that has the finding, if it is about one node.
    pub fn node(&self) -> Option<NodeId> {
        use Topic::*;
        match self {
            Down(node)
            | Disk(node)
            | DiskGrowth(node)
            | SlowDisk(node)
            | Clock(node)
            | Certificate(node)
            | RoundTrip(node)
            | Links(node)
            | Address(node)
            | Lag(node)
            | Drain(node)
            | Outbox(node)
            | Check(node, _)
            | Damage(node, _)
            | Balance(node)
            | Contention(node) => Some(*node),
            _ => None,
        }
    }
}

impl HealthMessage {
    /// Escapes the text and the hint, which can quote users and other programs.
    pub fn new(topic: Topic, state: Severity, text: String, hint: impl Into<String>) -> HealthMessage {
        let (text, hint) = (escape::value(text.as_bytes()), escape::value(hint.into().as_bytes()));
        HealthMessage { state, text, hint, topic }
    }

    /// The sort key: the worst first, and among equals the findings that others result from or explain.
    pub fn rank(&self) -> Reverse<(Severity, bool)> {
        let leads =
            matches!(self.topic, Topic::Quorum | Topic::ShardQuorum | Topic::OutOfReach | Topic::Latency);
        Reverse((self.state, leads))
    }

    /// Whether it recommends a precaution, and says nothing about the current state.
    pub fn is_standing_advice(&self) -> bool {
        matches!(self.topic, Topic::NoBackup | Topic::Permissions)
    }
}
