//! The regions of a cluster: their nodes and leaders, and the shards that would not survive the loss of one.

use std::collections::BTreeMap;

use serde::Serialize;

use super::{NodeView, ShardView};

/// With fewer regions, one of them always holds a majority of each shard's voters.
const SURVIVING_REGIONS_MIN: usize = 3;

/// One region, as `status` shows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct RegionView {
    /// Empty for the nodes that have no region.
    pub name: String,
    pub nodes: u64,
    pub nodes_up: u64,
    /// The number of shards whose leader is in the region.
    pub leaders: u64,
    /// The number of shards that lose their quorum if the region fails.
    pub dependent_shards: u64,
}

/// Returns the regions sorted by name, or nothing if no node has a region.
pub fn regions(nodes: &[NodeView], shards: &[ShardView]) -> Vec<RegionView> {
    if nodes.iter().all(|node| node.region.is_none()) {
        return Vec::new();
    }
    let names: BTreeMap<u64, &str> =
        nodes.iter().map(|node| (node.id, node.region.as_deref().unwrap_or_default())).collect();
    let mut regions: BTreeMap<&str, RegionView> = BTreeMap::new();
    for node in nodes {
        let region = regions.entry(names[&node.id]).or_default();
        region.nodes += 1;
        region.nodes_up += u64::from(node.is_up());
        region.leaders += node.leaders;
    }
    for (name, region) in &mut regions {
        let depends = |shard: &&ShardView| {
            let voters = shard.replicas.iter().filter(|replica| replica.role == "voter");
            2 * voters.clone().filter(|voter| names.get(&voter.node) == Some(name)).count() >= voters.count()
        };
        region.dependent_shards = shards.iter().filter(depends).count() as u64;
        region.name = (*name).to_owned();
    }
    regions.into_values().collect()
}

/// Returns the regions whose loss would stop some shards, if there are enough regions to avoid that.
pub fn single_points_of_failure(regions: &[RegionView], replicas: u64) -> impl Iterator<Item = &RegionView> {
    let is_avoidable = regions.len() >= SURVIVING_REGIONS_MIN && replicas > 1;
    regions.iter().filter(move |region| is_avoidable && region.dependent_shards > 0)
}

impl RegionView {
    /// The name, or a placeholder for the nodes without a region.
    pub fn display_name(&self) -> &str {
        if self.name.is_empty() { "(none)" } else { &self.name }
    }
}
