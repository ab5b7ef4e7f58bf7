//! The parts of the status reports that concern links and addresses, and their effect on placement.
//!
//! A periodic report has the round trips to the nodes that share a shard with its sender, and the links with losses. It
//! omits all other links, so that the meta leader does not receive the whole matrix every second.

use std::time::Duration;

use nodenomad_model::id::NodeId;
use nodenomad_model::schedule::placement::{Liveness, TARGET_SILENT_MAX_MS};
use nodenomad_net::wire::Link;

use super::NodeReports;

pub(super) fn to_wire(round_trips: Vec<(NodeId, Duration)>) -> Vec<Link> {
    let link =
        |(node, took): (NodeId, Duration)| Link { node: node.0, round_trip_us: took.as_micros() as u64 };
    round_trips.into_iter().map(link).collect()
}

impl NodeReports {
    /// The round trips to all members.
    pub fn all_links(&self) -> Vec<Link> {
        to_wire(self.own.sources.heartbeats.all_round_trips())
    }

    /// The IDs of the voters that `leader` reports as lagging.
    pub fn lagging_replicas(&self, leader: NodeId) -> Vec<u64> {
        if leader == self.node() {
            return self.own.sources.heartbeats.lagging_replicas();
        }
        let received = self.received.lock();
        received.evidence.get(&leader).map(|evidence| evidence.lagging_replicas.clone()).unwrap_or_default()
    }

    /// Counts a node whose address is unreachable as silent. It then receives no replica and no leadership, and after
    /// `silent_after_ms`, jobs stop waiting for it and its replicas are rebuilt.
    pub(super) fn without_unreachable(&self, mut liveness: Liveness) -> Liveness {
        let own = self.own.sources.heartbeats.own_address().evidence();
        let received = self.received.lock();
        let others = received.evidence.iter().map(|(node, evidence)| (*node, &evidence.address));
        for (node, address) in others.chain([(self.node(), &own)]) {
            let Some(address) = address else { continue };
            if !address.failure.is_empty() {
                let silent_ms = liveness.silent_ms(node).max(address.for_ms).max(TARGET_SILENT_MAX_MS + 1);
                liveness.silence_ms.insert(node, silent_ms);
            }
        }
        liveness
    }
}
