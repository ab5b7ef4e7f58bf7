//! The observations of each node, which travel in the trailer of its status report.

use crate::meta::token_use::{REPORTED_MAX, TokensInUse};
use nodenomad_model::id::NodeId;
use nodenomad_net::trailer::NodeEvidence;
use nodenomad_net::wire::NodeStatus;

use super::NodeReports;

impl NodeReports {
    /// Returns what this node observes now.
    pub fn own_evidence(&self) -> NodeEvidence {
        let heartbeats = &self.own.sources.heartbeats;
        NodeEvidence {
            node: self.node().0,
            links: heartbeats.link_evidence(),
            running_ms: heartbeats.running_for().as_millis() as u64,
            lagging_replicas: heartbeats.lagging_replicas(),
            address: heartbeats.own_address().evidence(),
            is_on_probation: heartbeats.is_on_probation(),
            slow_disk: heartbeats.slow_disk(),
            findings: self.findings(),
            stalled_jobs: self.stalled_jobs(),
            shard_jobs: self.shard_jobs(),
            processors: self.own.load.lock().processors,
            balance_notes: self.balance_notes(),
            damage: self.own_damage(),
            scrub_age: *self.own.sources.requests.scrubs.age.lock(),
            expiring_tokens: self.tokens().expiring().into_iter().take(REPORTED_MAX).collect(),
        }
    }

    pub fn tokens(&self) -> &TokensInUse {
        &self.own.sources.tokens
    }

    /// Records the observations of a node whose report has just been recorded.
    pub fn record_evidence(&self, node: NodeId, evidence: Option<NodeEvidence>) {
        let mut received = self.received.lock();
        match evidence.filter(|_| received.nodes.contains_key(&node)) {
            Some(evidence) => received.evidence.insert(node, NodeEvidence { node: node.0, ..evidence }),
            None => received.evidence.remove(&node),
        };
    }

    /// Returns the observations of `nodes`: the current ones for this node, and the last reported ones for the others.
    pub fn evidence_of(&self, nodes: &[NodeStatus]) -> Vec<NodeEvidence> {
        let of_node = |node: NodeId| match node == self.node() {
            true => Some(self.own_evidence()),
            false => self.received.lock().evidence.get(&node).cloned(),
        };
        nodes.iter().filter_map(|status| of_node(NodeId(status.node))).collect()
    }
}
