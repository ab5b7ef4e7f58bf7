//! Extracts the inputs of [`nodenomad_model::schedule::workload`] from the nodes' status reports.

use std::collections::BTreeMap;
use std::sync::Arc;

use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::schedule::placement::Liveness;
use nodenomad_model::schedule::workload::{RegionRates, RoundTrips};
use nodenomad_net::wire::NodeStatus;

/// Returns the requests per second for each shard from each region. The last report of a silent node is ignored.
pub fn request_rates<'a>(
    statuses: &'a [Arc<NodeStatus>],
    liveness: &Liveness,
) -> BTreeMap<ShardId, RegionRates<'a>> {
    let current = statuses.iter().filter(|status| liveness.is_reachable(NodeId(status.node)));
    let mut all: BTreeMap<ShardId, RegionRates<'a>> = BTreeMap::new();
    for rate in current.flat_map(|status| &status.region).flat_map(|region| &region.rates) {
        *all.entry(ShardId(rate.shard)).or_default().entry(&rate.region).or_default() +=
            rate.per_minute as f64 / 60.0;
    }
    all
}

/// Returns the round-trip times between nodes that share a shard.
pub fn round_trips(statuses: &[Arc<NodeStatus>]) -> RoundTrips {
    let links =
        statuses.iter().flat_map(|status| status.links.iter().map(|link| (NodeId(status.node), link)));
    links.map(|(from, link)| ((from, NodeId(link.node)), link.round_trip_us)).collect()
}
