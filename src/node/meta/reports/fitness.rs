//! Applies the leadership rule ([`nodenomad_model::schedule::fitness`]) to the status reports, for the balancer and for migrations.

use std::collections::BTreeSet;
use std::sync::Arc;

use nodenomad_machine::clock::AHEAD_MAX_MS;
use nodenomad_model::id::NodeId;
use nodenomad_model::reports::state::NodeCondition;
use nodenomad_model::schedule::fitness::NodeHealth;
use nodenomad_net::wire::{NodeEvidence, NodeStatus};

use super::NodeReports;
use crate::space::disk_space::has_spare_space;

impl NodeReports {
    /// The nodes that must not become the leader of any more shards.
    pub(super) fn unfit_nodes(&self, statuses: &[Arc<NodeStatus>]) -> BTreeSet<NodeId> {
        let mut unfit: BTreeSet<NodeId> = self.nodes_without_files().into_iter().collect();
        if !self.own.sources.heartbeats.own_health().is_sound() {
            unfit.insert(self.node());
        }
        let received = self.received.lock();
        for status in statuses {
            let node = NodeId(status.node);
            if !health(status, received.evidence.get(&node)).is_sound() {
                unfit.insert(node);
            }
        }
        unfit
    }
}

fn health(status: &NodeStatus, evidence: Option<&NodeEvidence>) -> NodeHealth {
    NodeHealth {
        is_stopping: status.condition() == NodeCondition::Leaving,
        is_clock_ahead: status.stamps_ahead_ms > AHEAD_MAX_MS,
        lacks_spare_space: !has_spare_space(status.free_bytes, status.reserve_bytes),
        is_on_probation: evidence.is_some_and(|it| it.is_on_probation || it.address.is_some()),
        ..NodeHealth::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stopping_full_or_clock_skewed_node_is_unfit_to_lead() {
        let status = |state: NodeCondition, free_bytes| NodeStatus {
            state: state.to_string(),
            free_bytes,
            reserve_bytes: 100,
            ..Default::default()
        };
        let up = status(NodeCondition::Up, 200);
        assert!(health(&up, None).is_sound());
        let evidence = NodeEvidence { is_on_probation: true, ..NodeEvidence::default() };
        assert!(!health(&up, Some(&evidence)).is_sound());
        assert!(!health(&status(NodeCondition::Up, 100), None).is_sound());
        assert!(!health(&status(NodeCondition::Leaving, 200), None).is_sound());
        assert!(!health(&NodeStatus { stamps_ahead_ms: AHEAD_MAX_MS + 1, ..up }, None).is_sound());
    }
}
