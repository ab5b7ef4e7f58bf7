//! Weighted, zone-aware replica assignment that balances nodes and moves as few replicas as possible.
//!
//! A node's *share* is the number of replicas that it should hold according to its weight. Zones constrain
//! shares: if there are enough zones, each zone holds at most one replica of a shard, so the nodes of a small
//! zone must hold more than their weights imply. Shares are computed by water-filling: the excess that a full
//! zone or node cannot take is distributed among the others. Regions ([`crate::metadata::locality`]) constrain shares in the
//! same way and take precedence; "the zone constraint" includes them.
//!
//! A replica stays on its node unless the node is gone, the node is more than 10% above its share, or the
//! replica violates the zone constraint. A missing replica is assigned to the first node in ring order that
//! is below its share; nodes below their low watermark take priority. A node that is more than 10% below its
//! share, such as one that just joined, pulls the replicas it lacks from the fullest nodes, and prefers the
//! shards for which it comes first on the ring. As a result, a node that joins N others pulls about 1/(N+1)
//! of the replicas, a node that leaves gives up only its own replicas, and nothing else moves. These figures
//! hold to within 10%, or to within one replica if that is more.
//!
//! All replicas count equally; large and busy shards are balanced by their size and load instead.

mod domains;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::OnceLock;

use super::ring::Ring;
use crate::id::NodeId;
use domains::Domains;

/// Maximum number of balancing passes over all nodes. Each pass corrects the imbalance left by earlier
/// passes; one is almost always enough.
const PASSES_MAX: usize = 4;
/// Tolerance for floating-point error: a share this close to an integer is treated as that integer.
const ROUNDING: f64 = 1e-6;

/// A node that is eligible to hold replicas.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CandidateNode {
    /// The node's ID.
    pub node: NodeId,
    /// The label of the node's region and zone; empty if it has neither.
    pub zone: String,
    /// The node's relative capacity. See `map::Node::weight`.
    pub weight: u32,
}

/// The current placement of a shard, as input to [`assign`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ShardPlacement {
    /// The shard's position on the consistent hash ring.
    pub ring_position: u64,
    /// The nodes that currently hold its replicas.
    pub nodes: Vec<NodeId>,
    /// If true, the replicas are pinned: they are not moved just to balance nodes.
    pub stays: bool,
}

/// The number of replicas that a node should hold.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Share {
    /// The ideal number of replicas, which can be fractional.
    pub exact: f64,
    /// The low watermark: a node with fewer replicas pulls replicas from other nodes.
    pub low: u64,
    /// The high watermark: a node with more replicas pushes replicas to other nodes.
    pub high: u64,
}

/// The replica count (load) and the share of every node.
pub struct Balance {
    ring: OnceLock<Ring>,
    /// Sorted by node ID, the same order as in the ring.
    sites: Vec<CandidateNode>,
    domains: Domains,
    shares: Vec<Share>,
    loads: Vec<u64>,
    replicas: usize,
}

impl Balance {
    /// Creates a balance with no replicas placed, for `shards` shards of `replicas` replicas each (fewer if
    /// there are fewer nodes).
    pub fn new(sites: impl IntoIterator<Item = CandidateNode>, shards: usize, replicas: usize) -> Balance {
        let sites: BTreeMap<NodeId, CandidateNode> =
            sites.into_iter().map(|site| (site.node, site)).collect();
        let sites: Vec<CandidateNode> = sites.into_values().collect();
        let replicas = replicas.min(sites.len());
        let domains = Domains::new(&sites, replicas);
        let shares = domains.divide(&sites, shards, replicas).into_iter().map(with_watermarks).collect();
        let loads = vec![0; sites.len()];
        Balance { ring: OnceLock::new(), sites, domains, shares, loads, replicas }
    }

    /// Returns the number of replicas that each shard should have.
    pub fn replicas(&self) -> usize {
        self.replicas
    }

    /// Returns the maximum number of replicas of one shard in a single zone.
    pub fn zone_max(&self) -> usize {
        self.domains.zone_max
    }

    /// Returns the maximum number of replicas of one shard in a single region.
    pub fn region_max(&self) -> usize {
        self.domains.region_max.min(self.replicas)
    }

    /// Returns the share of `node`, or `None` if it is not eligible to hold replicas.
    pub fn share(&self, node: NodeId) -> Option<Share> {
        self.index(node).map(|site| self.shares[site])
    }

    /// Returns the number of replicas that `node` holds.
    pub fn load(&self, node: NodeId) -> u64 {
        self.index(node).map_or(0, |site| self.loads[site])
    }

    /// Returns true if any node is below its low watermark or above its high watermark.
    pub fn is_uneven(&self) -> bool {
        let beyond = |(load, share): (&u64, &Share)| *load < share.low || *load > share.high;
        self.loads.iter().zip(&self.shares).any(beyond)
    }

    /// Increments the replica count of `node`.
    pub fn add(&mut self, node: NodeId) {
        if let Some(site) = self.index(node) {
            self.loads[site] += 1;
        }
    }

    /// Decrements the replica count of `node`.
    pub fn take(&mut self, node: NodeId) {
        if let Some(site) = self.index(node) {
            self.loads[site] = self.loads[site].saturating_sub(1);
        }
    }

    /// If `nodes` violate the zone constraint, returns the node whose replica should move first: the fullest
    /// node of the most crowded zone.
    pub fn crowded(&self, nodes: &[NodeId]) -> Option<NodeId> {
        let sites: Vec<usize> = nodes.iter().filter_map(|node| self.index(*node)).collect();
        let over = sites.iter().filter(|site| self.domains.is_crowded(&sites, **site));
        let worst = over.max_by(|a, b| self.crowding(&sites, **a, **b));
        worst.map(|site| self.sites[*site].node)
    }

    /// Returns the node to drop if a shard has one replica too many: the fullest node of the most crowded
    /// zone.
    pub fn fullest(&self, nodes: &[NodeId]) -> Option<NodeId> {
        let sites: Vec<usize> = nodes.iter().filter_map(|node| self.index(*node)).collect();
        let worst = sites.iter().max_by(|a, b| self.crowding(&sites, **a, **b));
        worst.map(|site| self.sites[*site].node)
    }

    /// Chooses a node, among those `allowed`, for an additional replica of the shard at `position` that keeps
    /// its replicas on `nodes`.
    ///
    /// It takes the first node in ring order whose zone has capacity and that is below its low watermark;
    /// failing that, below its share; failing that, below its high watermark. If there is no such node, it
    /// ignores the watermarks and, as a last resort, the zones, and takes the emptiest node.
    pub fn pick(&self, position: u64, nodes: &[NodeId], allowed: impl Fn(NodeId) -> bool) -> Option<NodeId> {
        const FULL: usize = 3;
        let held: Vec<usize> = nodes.iter().filter_map(|node| self.index(*node)).collect();
        let mut best: Option<(usize, usize)> = None;
        for node in self.ring().candidates(position).filter(|node| !nodes.contains(node) && allowed(*node)) {
            let site = self.index(node).expect("the ring contains only candidate nodes");
            let tier = match self.domains.violation(&held, site) {
                0 if self.loads[site] < self.shares[site].low => return Some(node),
                0 if self.has_capacity(site, false) => 1,
                0 if self.has_capacity(site, true) => 2,
                violation => FULL + violation,
            };
            // Within a tier the first node in ring order wins. Only among full nodes does the emptiest win.
            let better = |(other_tier, other): (usize, usize)| {
                tier < other_tier
                    || (tier == other_tier && tier >= FULL && self.fullness(site, other).is_lt())
            };
            if best.is_none_or(better) {
                best = Some((tier, site));
            }
        }
        best.map(|(_, site)| self.sites[site].node)
    }

    /// Like [`Balance::pick`], but ignores how full the nodes are: among the nodes that violate the zone constraint the
    /// least, it takes the first of `preferred`, or else the first in ring order.
    pub(crate) fn first_fit(
        &self,
        position: u64,
        preferred: &[NodeId],
        nodes: &[NodeId],
        allowed: impl Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        let held: Vec<usize> = nodes.iter().filter_map(|node| self.index(*node)).collect();
        let ordered = preferred.iter().copied().chain(self.ring().candidates(position));
        let sites = ordered
            .filter(|node| !nodes.contains(node) && allowed(*node))
            .filter_map(|node| self.index(node));
        sites.min_by_key(|site| self.domains.violation(&held, *site)).map(|site| self.sites[site].node)
    }

    /// Returns a predicate for the nodes that the zone constraint allows in place of `from`, in a shard on `nodes`.
    pub(crate) fn move_targets<'a>(
        &'a self,
        nodes: &[NodeId],
        from: NodeId,
    ) -> impl Fn(NodeId) -> bool + use<'a> {
        let held: Vec<usize> = nodes.iter().filter_map(|node| self.index(*node)).collect();
        let from = self.index(from);
        move |to| from.zip(self.index(to)).is_some_and(|(from, to)| self.can_replace(&held, from, to))
    }

    /// Builds the ring on first use, because most plans do not need it.
    fn ring(&self) -> &Ring {
        self.ring.get_or_init(|| Ring::new(self.sites.iter().map(|site| (site.node, site.weight))))
    }

    fn index(&self, node: NodeId) -> Option<usize> {
        self.sites.binary_search_by_key(&node, |site| site.node).ok()
    }

    /// Compares two of the nodes in `held`: by the replicas in their regions, then in their zones, then by fullness.
    fn crowding(&self, held: &[usize], a: usize, b: usize) -> std::cmp::Ordering {
        self.domains.neighbors(held, a).cmp(&self.domains.neighbors(held, b)).then(self.fullness(a, b))
    }

    /// Compares the loads of two nodes, each relative to its own share.
    fn fullness(&self, a: usize, b: usize) -> std::cmp::Ordering {
        let full = |site: usize| self.loads[site] as f64 / self.shares[site].exact.max(ROUNDING);
        full(a).total_cmp(&full(b))
    }

    /// Returns true if a node can give up a replica: it is above its share or, if `down_to_low` is set, above
    /// its low watermark.
    fn can_spare(&self, site: usize, down_to_low: bool) -> bool {
        match down_to_low {
            false => self.loads[site] as f64 > self.shares[site].exact + ROUNDING,
            true => self.loads[site] > self.shares[site].low,
        }
    }

    /// Returns true if a node can take a replica: it is below its share or, if `up_to_high` is set, below its
    /// high watermark.
    fn has_capacity(&self, site: usize, up_to_high: bool) -> bool {
        match up_to_high {
            false => (self.loads[site] as f64) < self.shares[site].exact - ROUNDING,
            true => self.loads[site] < self.shares[site].high,
        }
    }

    /// Returns true if `to` can replace `from` in a shard whose replicas are on `nodes`.
    fn can_replace(&self, nodes: &[usize], from: usize, to: usize) -> bool {
        !nodes.contains(&to) && self.domains.allows_move(nodes, from, to)
    }

    fn replace(&mut self, nodes: &mut [usize], from: usize, to: usize) {
        let slot = nodes.iter_mut().find(|site| **site == from).expect("the source node holds a replica");
        *slot = to;
        self.loads[from] -= 1;
        self.loads[to] += 1;
    }

    /// Moves replicas from fuller nodes to a node that is below its low watermark. The fuller nodes give up
    /// replicas down to their share and, if necessary, down to their low watermark.
    fn pull(&mut self, shards: &mut [(u64, Vec<usize>)], to: usize) -> bool {
        if self.loads[to] >= self.shares[to].low {
            return false;
        }
        let node = self.sites[to].node;
        let mut order: Vec<(Option<u64>, usize)> =
            shards.iter().enumerate().map(|(i, (at, _))| (self.ring().distance(*at, node), i)).collect();
        order.sort_unstable();
        let (before, whole) = (self.loads[to], (self.shares[to].exact + ROUNDING).floor() as u64);
        for (enough, down_to_low) in [(whole, false), (self.shares[to].low, true)] {
            for (_, shard) in &order {
                if self.loads[to] >= enough {
                    break;
                }
                let nodes = &mut shards[*shard].1;
                let from = nodes
                    .iter()
                    .copied()
                    .filter(|from| self.can_spare(*from, down_to_low) && self.can_replace(nodes, *from, to));
                if let Some(from) = from.max_by(|a, b| self.fullness(*a, *b)) {
                    self.replace(nodes, from, to);
                }
            }
        }
        self.loads[to] > before
    }

    /// Moves replicas off a node that is above its high watermark, starting with the shards for which the
    /// node comes last on the ring.
    fn push(&mut self, shards: &mut [(u64, Vec<usize>)], from: usize) -> bool {
        let (before, high) = (self.loads[from], self.shares[from].high);
        if before <= high {
            return false;
        }
        let node = self.sites[from].node;
        let held = shards.iter().enumerate().filter(|(_, (_, nodes))| nodes.contains(&from));
        let mut order: Vec<_> = held.map(|(i, (at, _))| (self.ring().distance(*at, node), i)).collect();
        order.sort_unstable_by(|a, b| b.cmp(a));
        for up_to_high in [false, true] {
            for (_, shard) in &order {
                let (position, nodes) = &mut shards[*shard];
                if self.loads[from] <= high || !nodes.contains(&from) {
                    continue;
                }
                let candidates = self.ring().candidates(*position).filter_map(|node| self.index(node));
                let to = candidates
                    .into_iter()
                    .find(|to| self.has_capacity(*to, up_to_high) && self.can_replace(nodes, from, *to));
                if let Some(to) = to {
                    self.replace(nodes, from, to);
                }
            }
        }
        self.loads[from] < before
    }

    /// Corrects an imbalance that single moves cannot. A node outside its watermarks gains or loses a replica
    /// through a chain of moves in which each intermediate node gives one replica and receives one.
    fn chain(&mut self, shards: &mut [(u64, Vec<usize>)], site: usize) -> bool {
        let (load, share) = (self.loads[site], self.shares[site]);
        let path = if load > share.high {
            self.path(shards, &[site], |to| self.has_capacity(to, true))
        } else if load < share.low {
            let donors = |down_to_low| {
                (0..self.sites.len()).filter(|from| self.can_spare(*from, down_to_low)).collect()
            };
            let to_site = |donors: Vec<usize>| self.path(shards, &donors, |to| to == site);
            to_site(donors(false)).or_else(|| to_site(donors(true)))
        } else {
            None
        };
        let Some(path) = path else { return false };
        for (from, to, shard) in path {
            self.replace(&mut shards[shard].1, from, to);
        }
        true
    }

    /// Finds the shortest chain of moves, as (from, to, shard index), from one of `sources` to a `goal` node.
    /// No shard appears twice in the chain.
    fn path(
        &self,
        shards: &[(u64, Vec<usize>)],
        sources: &[usize],
        goal: impl Fn(usize) -> bool,
    ) -> Option<Vec<(usize, usize, usize)>> {
        let mut predecessors: Vec<Option<(usize, usize)>> = vec![None; self.sites.len()];
        let mut queue: VecDeque<usize> = sources.iter().copied().collect();
        while let Some(from) = queue.pop_front() {
            let holding = shards.iter().enumerate().filter(|(_, (_, nodes))| nodes.contains(&from));
            for (shard, (_, nodes)) in holding {
                for to in 0..self.sites.len() {
                    let new = predecessors[to].is_none() && !sources.contains(&to);
                    if !new || !self.can_replace(nodes, from, to) {
                        continue;
                    }
                    predecessors[to] = Some((from, shard));
                    queue.push_back(to);
                    if goal(to) {
                        return self.trace(&predecessors, to);
                    }
                }
            }
        }
        None
    }

    fn trace(
        &self,
        predecessors: &[Option<(usize, usize)>],
        goal: usize,
    ) -> Option<Vec<(usize, usize, usize)>> {
        let (mut path, mut to) = (Vec::new(), goal);
        while let Some((from, shard)) = predecessors[to] {
            path.push((from, to, shard));
            to = from;
        }
        let distinct: BTreeSet<usize> = path.iter().map(|(_, _, shard)| *shard).collect();
        (distinct.len() == path.len()).then_some(path)
    }
}

/// Computes the target placement of all shards from their current placement. The result lists the nodes of
/// each shard, in the order of `shards`. A node that keeps its replica keeps its position in the list.
pub fn assign(
    sites: impl IntoIterator<Item = CandidateNode>,
    shards: &[ShardPlacement],
    replicas: usize,
) -> Vec<Vec<NodeId>> {
    let mut balance = Balance::new(sites, shards.len(), replicas);
    let mut placements: Vec<Vec<NodeId>> =
        shards.iter().map(|shard| retain_valid_replicas(&mut balance, &shard.nodes)).collect();
    for (shard, nodes) in shards.iter().zip(&mut placements) {
        while nodes.len() < balance.replicas {
            let node = balance
                .pick(shard.ring_position, nodes, |_| true)
                .expect("there are at least as many nodes as replicas");
            balance.add(node);
            nodes.push(node);
        }
    }
    rebalance(&mut balance, shards, placements)
}

/// Returns the nodes that can keep their replica of a shard: they are eligible, do not exceed the replica
/// count, and satisfy the zone constraint. Adds those replicas to `balance`.
fn retain_valid_replicas(balance: &mut Balance, nodes: &[NodeId]) -> Vec<NodeId> {
    let known: BTreeSet<NodeId> =
        nodes.iter().copied().filter(|node| balance.index(*node).is_some()).collect();
    let mut kept: Vec<NodeId> = nodes.to_vec();
    // Keep the given order and drop duplicates.
    let mut left = known;
    kept.retain(|node| left.remove(node));
    while let Some(node) = match kept.len() > balance.replicas {
        true => balance.fullest(&kept),
        false => balance.crowded(&kept),
    } {
        kept.retain(|other| *other != node);
    }
    kept.iter().for_each(|node| balance.add(*node));
    kept
}

/// Moves replicas until every node is within its watermarks or no further move helps.
fn rebalance(
    balance: &mut Balance,
    shards: &[ShardPlacement],
    mut placements: Vec<Vec<NodeId>>,
) -> Vec<Vec<NodeId>> {
    let index = |node: &NodeId| balance.index(*node).expect("replicas were placed only on candidate nodes");
    let movable: Vec<usize> = (0..shards.len()).filter(|shard| !shards[*shard].stays).collect();
    let numbered = movable.iter().map(|shard| {
        (shards[*shard].ring_position, placements[*shard].iter().map(index).collect::<Vec<usize>>())
    });
    let mut numbered: Vec<(u64, Vec<usize>)> = numbered.collect();
    for _ in 0..PASSES_MAX {
        let sites = 0..balance.sites.len();
        let pulled = sites.clone().filter(|to| balance.pull(&mut numbered, *to)).count();
        let pushed = sites.clone().filter(|from| balance.push(&mut numbered, *from)).count();
        let chained = sites.filter(|site| balance.chain(&mut numbered, *site)).count();
        if pulled + pushed + chained == 0 {
            break;
        }
    }
    for (shard, (_, nodes)) in movable.into_iter().zip(numbered) {
        placements[shard] = nodes.into_iter().map(|site| balance.sites[site].node).collect();
    }
    placements
}

/// Counts the replicas in `after` that are on a node that has no replica of that shard in `before`. Each of
/// them has to be copied.
pub fn count_new_replicas(before: &[ShardPlacement], after: &[Vec<NodeId>]) -> usize {
    let new = |(old, new): (&ShardPlacement, &Vec<NodeId>)| {
        new.iter().filter(|node| !old.nodes.contains(node)).count()
    };
    before.iter().zip(after).map(new).sum()
}

fn with_watermarks(exact: f64) -> Share {
    // If 10% is less than one replica, use the integers just below and just above the share.
    let (below, above) = ((exact - ROUNDING).ceil() - 1.0, (exact + ROUNDING).floor() + 1.0);
    let low = (exact * 0.9 - ROUNDING).ceil().min(below).max(0.0) as u64;
    Share { exact, low, high: (exact * 1.1 + ROUNDING).floor().max(above) as u64 }
}

/// Divides `total` in proportion to weight among buckets of limited capacity. Each bucket is (weight,
/// capacity).
fn water_fill(total: f64, buckets: &[(f64, f64)]) -> Vec<f64> {
    let mut filled = vec![None; buckets.len()];
    loop {
        let open = |i: &usize| filled[*i].is_none();
        let weight: f64 = (0..buckets.len()).filter(open).map(|i| buckets[i].0).sum();
        let left = total - filled.iter().flatten().sum::<f64>();
        let level = |i: usize| left * buckets[i].0 / weight;
        let full: Vec<usize> =
            (0..buckets.len()).filter(open).filter(|i| level(*i) > buckets[*i].1).collect();
        if full.is_empty() {
            return (0..buckets.len()).map(|i| filled[i].unwrap_or_else(|| level(i))).collect();
        }
        full.into_iter().for_each(|i| filled[i] = Some(buckets[i].1));
    }
}

#[cfg(test)]
mod tests;
