//! The observations of each node, which travel in its status report.

use std::sync::atomic::Ordering;

use nodenomad_model::data::key::KeyRange;
use nodenomad_model::id::NodeId;
use nodenomad_model::jobs::history_cut::{CutCause, HistoryCut};
use nodenomad_net::wire::{NodeEvidence, NodeStatus};

use super::{NodeReports, SILENT_AFTER};
use crate::meta::metadata::MetadataStore;
use crate::meta::token_use::{REPORTED_MAX, TokensInUse};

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
            cut_off: heartbeats.cut_off_cause().unwrap_or_default().to_owned(),
            findings: self.findings(),
            stalled_jobs: self.stalled_jobs(),
            shard_jobs: self.shard_jobs(),
            cuts: Vec::new(),
            processors: self.own.load.lock().processors,
            balance_notes: self.balance_notes(),
            is_stop_blocked: self.own.is_stop_blocked.load(Ordering::Relaxed),
            damage: self.own_damage(),
            scrub_age: *self.own.sources.requests.scrubs.age.lock(),
            expiring_tokens: self.tokens().expiring().into_iter().take(REPORTED_MAX).collect(),
        }
    }

    /// Sets whether this node waits to stop because a shard would lose its quorum.
    pub fn set_stop_blocked(&self, is_blocked: bool) {
        self.own.is_stop_blocked.store(is_blocked, Ordering::Relaxed);
    }

    /// Returns the responsive nodes that wait to stop.
    pub fn blocked_stops(&self) -> Vec<NodeId> {
        let received = self.received.lock();
        let recent = received.nodes.iter().filter(|(_, (at, _))| at.elapsed() <= SILENT_AFTER);
        let is_blocked = |node: &NodeId| received.evidence.get(node).is_some_and(|it| it.is_stop_blocked);
        let own = self.own.is_stop_blocked.load(Ordering::Relaxed).then_some(self.node());
        recent.map(|(node, _)| *node).filter(is_blocked).chain(own).collect()
    }

    /// Returns the cuts if this node is the meta leader. Monitoring may reveal the bounds of shards, but no other keys.
    fn history_cuts(&self) -> Vec<HistoryCut> {
        let metadata = MetadataStore::new(self.own.sources.shards.clone());
        let mut cuts = metadata.leader_term().and_then(|_| metadata.open_cuts().ok()).unwrap_or_default();
        for cut in &mut cuts {
            if cut.cause() == CutCause::UnfinishedRestore && cut.keys() != [KeyRange::user().without_hidden()]
            {
                cut.commands.clear();
            }
            cut.ranges.clear();
            cut.restore.clear();
        }
        cuts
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
            true => Some(NodeEvidence { cuts: self.history_cuts(), ..self.own_evidence() }),
            false => self.received.lock().evidence.get(&node).cloned(),
        };
        nodes.iter().filter_map(|status| of_node(NodeId(status.node))).collect()
    }
}
