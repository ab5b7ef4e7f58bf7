//! Node selection: the nodes among which the shards of one policy are balanced.
//!
//! Selection starts with the nodes that suit the policy. While those are not enough, it adds one more node at a time.
//! An added node must have the required labels, unless the policy spills.
//!
//! | policy | starts with | enough means |
//! |---|---|---|
//! | balanced, performance | the nodes of its tier that have its label | one node for each replica |
//! | durability | the same | the same, counting at most two nodes of each zone |
//! | cost | those of them with `disk=hdd` | also all regions and zones that the replicas could span, and space to grow |
//!
//! Among otherwise equal nodes, the one that holds the most of these shards is added first. Moving the shards to the
//! selected nodes therefore confirms the selection, and replicas do not oscillate.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};

use super::Liveness;
use super::policy::{DURABLE_PER_ZONE_MAX, Policy};
use crate::id::NodeId;
use crate::metadata::class::Placement;
use crate::metadata::label;
use crate::metadata::map::{Node, ShardMap};

/// `placement=cost` needs space for this percentage of its data.
pub(super) const GROWTH_PERCENT: u64 = 120;
/// `placement=cost` gives up a node only if the others have space for this percentage of its data.
const RELEASE_PERCENT: u64 = 150;

/// What the shards of one policy currently occupy.
#[derive(Default)]
pub(super) struct Footprint {
    /// The size of one replica of all shards.
    pub bytes: u64,
    /// The number and the size of the replicas on each node.
    pub by_node: BTreeMap<NodeId, (usize, u64)>,
}

impl Footprint {
    pub fn add(&mut self, bytes: u64, nodes: &[NodeId]) {
        self.bytes += bytes;
        for node in nodes {
            let (count, held) = self.by_node.entry(*node).or_default();
            (*count, *held) = (*count + 1, *held + bytes);
        }
    }

    fn on(&self, node: NodeId) -> (usize, u64) {
        self.by_node.get(&node).copied().unwrap_or_default()
    }
}

/// The inputs of the selection for one policy.
pub(super) struct Selection<'a> {
    pub map: &'a ShardMap,
    pub liveness: &'a Liveness,
    pub policy: &'a Policy,
    /// The number of replicas of each shard.
    pub copies: usize,
    pub footprint: &'a Footprint,
}

impl<'a> Selection<'a> {
    /// Selects among the `available` nodes. The result can be too small for all replicas.
    pub fn select(&self, available: &[&'a Node]) -> Vec<&'a Node> {
        let (map, policy) = (self.map, self.policy);
        let suitable: Vec<&Node> =
            available.iter().copied().filter(|node| policy.suits(map, node.id)).collect();
        let is_cost = policy.strategy == Placement::Cost;
        let is_first_choice = |node: &&Node| !is_cost || map.has_label(node.id, label::HDD);
        let mut chosen: Vec<&Node> = suitable.iter().copied().filter(is_first_choice).collect();
        let mut rest: Vec<&Node> = available.to_vec();
        rest.retain(|node| chosen.iter().all(|other| other.id != node.id));
        rest.retain(|node| policy.spill || policy.accepts(map, node.id));
        if suitable.is_empty() && !is_cost {
            // No node is better than another, so concentrating the shards would gain nothing.
            return rest;
        }
        while let Some(best) = (0..rest.len()).min_by_key(|index| self.rank(&chosen, rest[*index])) {
            let next = rest[best];
            let is_needed = self.slots(&chosen) < self.copies && self.adds_slot(&chosen, next)
                || chosen.len() < self.copies && policy.spill
                || is_cost && policy.suits(map, next.id) && self.cost_needs(&chosen, next, &suitable);
            if !is_needed {
                break;
            }
            chosen.push(rest.swap_remove(best));
        }
        chosen
    }

    /// Returns the number of replicas of one shard that `nodes` can hold without violating the policy's zone limit.
    pub fn slots(&self, nodes: &[&Node]) -> usize {
        if self.policy.strategy != Placement::Durability {
            return nodes.len();
        }
        let mut zones: BTreeMap<&str, usize> = BTreeMap::new();
        nodes.iter().for_each(|node| *zones.entry(&node.zone).or_default() += 1);
        zones.into_values().map(|size| size.min(DURABLE_PER_ZONE_MAX)).sum()
    }

    /// Returns true if `nodes` have space for `percent` of the shards' size. A node holds each shard at most once, so
    /// more space on one node does not make up for another node.
    pub fn has_space(&self, nodes: &[&Node], percent: u64) -> bool {
        let needed = u128::from(self.footprint.bytes) * u128::from(percent) / 100;
        let usable = |node: &&Node| match self.liveness.room_bytes.get(&node.id) {
            Some(free) => needed.min(u128::from(*free) + u128::from(self.footprint.on(node.id).1)),
            None => needed,
        };
        nodes.iter().map(usable).sum::<u128>() >= needed * self.copies.min(nodes.len()) as u128
    }

    fn adds_slot(&self, chosen: &[&Node], node: &Node) -> bool {
        self.policy.strategy != Placement::Durability
            || chosen.iter().filter(|other| other.zone == node.zone).count() < DURABLE_PER_ZONE_MAX
    }

    /// Orders the nodes that could be added, the best first.
    fn rank(&self, chosen: &[&Node], node: &Node) -> impl Ord + use<> {
        let (map, region) = (self.map, self.map.region(node.id));
        (
            !self.adds_slot(chosen, node),
            !self.policy.accepts(map, node.id),
            !self.policy.suits(map, node.id),
            map.has_label(node.id, label::COLD) != self.policy.cold,
            chosen.iter().filter(|other| map.region(other.id) == region).count().min(self.copies),
            chosen.iter().filter(|other| other.zone == node.zone).count().min(self.copies),
            Reverse(self.footprint.on(node.id).0),
            node.id,
        )
    }

    /// Returns true if `placement=cost` needs `next` to survive as many failures as other data, or for its space.
    fn cost_needs(&self, chosen: &[&Node], next: &Node, suitable: &[&Node]) -> bool {
        let regions =
            |nodes: &[&Node]| BTreeSet::from_iter(nodes.iter().map(|node| self.map.region(node.id))).len();
        let zones = |nodes: &[&Node]| BTreeSet::from_iter(nodes.iter().map(|node| node.zone.as_str())).len();
        let percent = if self.footprint.on(next.id).0 > 0 { RELEASE_PERCENT } else { GROWTH_PERCENT };
        regions(chosen) < regions(suitable).min(self.copies)
            || zones(chosen) < zones(suitable).min(self.copies)
            || !self.has_space(chosen, percent)
    }
}
