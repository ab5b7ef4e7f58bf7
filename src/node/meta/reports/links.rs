//! The parts of the status reports that concern links and addresses, and their effect on placement.
//!
//! A periodic report has the round trips to the nodes that share a shard with its sender, and the links with losses. It
//! omits all other links, so that the meta leader does not receive the whole matrix every second.

use std::time::Duration;

use nodenomad_model::id::NodeId;
use nodenomad_model::schedule::placement::Liveness;
use nodenomad_model::schedule::silence::Silence;
use nodenomad_net::wire::{Link, LinkEvidence};

use super::{NodeReports, ReceivedReports, SILENT_AFTER};

pub(super) fn to_wire(round_trips: Vec<(NodeId, Duration)>) -> Vec<Link> {
    let link =
        |(node, took): (NodeId, Duration)| Link { node: node.0, round_trip_us: took.as_micros() as u64 };
    round_trips.into_iter().map(link).collect()
}

/// Combines the links of several members to one node. The latest contact counts. Members that have observed no contact,
/// for example since their restart, give only a lower bound.
fn combined_silence(links: &[&LinkEvidence]) -> Duration {
    let since_contact =
        links.iter().filter(|link| link.for_ms < link.observed_ms).map(|link| link.for_ms).min();
    let longest_observed = links.iter().map(|link| link.observed_ms).max();
    Duration::from_millis(since_contact.or(longest_observed).unwrap_or(0))
}

impl NodeReports {
    /// How long no member has reached `node`. Returns `None` unless this node and all peers that respond to it report
    /// their links to `node` as down.
    pub(super) fn observed_silence(&self, received: &ReceivedReports, node: NodeId) -> Option<Duration> {
        let heartbeats = &self.own.sources.heartbeats;
        // Most nodes that have not reported yet are up, and need no list of links.
        heartbeats.link_down_for(node)?;
        let own = heartbeats.link_evidence();
        let is_down = |link: &&LinkEvidence| link.node == node.0 && link.is_down;
        let mut links = vec![own.iter().find(is_down)?];
        for peer in heartbeats.responsive_peers() {
            received.nodes.get(&peer).filter(|(at, _)| at.elapsed() <= SILENT_AFTER)?;
            links.push(received.evidence.get(&peer)?.links.iter().find(is_down)?);
        }
        Some(combined_silence(&links))
    }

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
                let silent_ms =
                    liveness.silent_ms(node).max(address.for_ms).max(Silence::UNREACHABLE_AFTER_MS + 1);
                liveness.silence_ms.insert(node, silent_ms);
            }
        }
        liveness
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn silence_counts_from_the_latest_observed_contact() {
        let silence = |links: &[(u64, u64)]| {
            let link = |&(for_ms, observed_ms): &(u64, u64)| LinkEvidence {
                for_ms,
                observed_ms,
                ..LinkEvidence::default()
            };
            let links = Vec::from_iter(links.iter().map(link));
            combined_silence(&Vec::from_iter(&links)).as_millis()
        };
        assert_eq!(silence(&[(900, 1000), (30, 1000)]), 30, "one link broke long before the node failed");
        assert_eq!(silence(&[(5, 5), (30, 1000)]), 30, "one member has restarted");
        assert_eq!(silence(&[(5, 5), (20, 20)]), 20, "all members have restarted");
        assert_eq!(silence(&[(900, 2), (900, 1)]), 2, "the whole network was down");
        assert_eq!(silence(&[(900, 0), (30, 1000)]), 30, "a member does not report how long it has observed");
    }
}
