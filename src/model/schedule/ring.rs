//! Consistent hashing: the ring that orders the nodes as candidates for a shard.
//!
//! Each node has virtual nodes (*points*) at pseudo-random positions on a ring of 64-bit integers, 128 for
//! the default weight. A shard gets a random position when it is created, which is stored in its record. Its
//! candidates are the distinct nodes that follow that position on the ring. Adding or removing a node
//! therefore changes the order only at that node's own points.
//!
//! Guarantees: positions depend only on the node's ID and weight, and are identical on every machine and in
//! every release. Increasing a weight adds points and moves none. This module ignores loads and zones; see
//! `assign`. Source: Karger et al., "Consistent Hashing and Random Trees", 1997.

use std::collections::{BTreeMap, BTreeSet};

use crate::id::NodeId;
use crate::metadata::map::{WEIGHT_DEFAULT, WEIGHT_MAX};

/// The number of virtual nodes for a node of the default weight.
pub const POINTS_PER_NODE: u32 = 128;

/// The domain separator for these hashes. Changing it would move the data of every cluster.
const DOMAIN: &[u8; 16] = b"nodenomad ring 1";

/// A consistent hash ring of weighted nodes.
#[derive(Clone, Debug, Default)]
pub struct Ring {
    /// (position, index into `nodes`) pairs, sorted by position.
    points: Vec<(u64, usize)>,
    nodes: Vec<NodeId>,
    /// The points of each node, sorted.
    by_node: BTreeMap<NodeId, Vec<u64>>,
}

/// An iterator over the distinct nodes in ring order.
pub struct Candidates<'a> {
    ring: &'a Ring,
    next: usize,
    left: usize,
    seen: Vec<bool>,
}

impl Ring {
    /// Builds the ring from (node, weight) pairs. See `map::Node::weight`.
    pub fn new(nodes: impl IntoIterator<Item = (NodeId, u32)>) -> Ring {
        let weights: BTreeMap<NodeId, u32> = nodes.into_iter().collect();
        let mut ring = Ring { nodes: weights.keys().copied().collect(), ..Ring::default() };
        for (index, (node, weight)) in weights.into_iter().enumerate() {
            let mut points: Vec<u64> = (0..points_of(weight)).map(|point| position_of(node, point)).collect();
            points.sort_unstable();
            ring.points.extend(points.iter().map(|position| (*position, index)));
            ring.by_node.insert(node, points);
        }
        // Ties are broken by node index, so all machines agree on the order even if two points collide.
        ring.points.sort_unstable();
        ring
    }

    /// Returns the nodes on the ring, sorted by ID.
    pub fn nodes(&self) -> &[NodeId] {
        &self.nodes
    }

    /// Returns every node once, in ring order starting at `position`.
    pub fn candidates(&self, position: u64) -> Candidates<'_> {
        let next = self.points.partition_point(|(at, _)| *at < position);
        Candidates { ring: self, next, left: self.nodes.len(), seen: vec![false; self.nodes.len()] }
    }

    /// Returns the distance from `position` to the next point of `node`, or `None` if the node is not on the
    /// ring.
    pub fn distance(&self, position: u64, node: NodeId) -> Option<u64> {
        let points = self.by_node.get(&node)?;
        let next = points.partition_point(|at| *at < position) % points.len();
        Some(points[next].wrapping_sub(position))
    }

    /// Returns the fraction of the ring for which each node is the first candidate. The fractions add up to
    /// 1.
    pub fn parts(&self) -> BTreeMap<NodeId, f64> {
        let mut parts: BTreeMap<NodeId, f64> = self.nodes.iter().map(|node| (*node, 0.0)).collect();
        let last = self.points.last().map_or(0, |(at, _)| *at);
        let before = std::iter::once(last).chain(self.points.iter().map(|(at, _)| *at));
        for (before, (at, index)) in before.zip(&self.points) {
            let part = parts.get_mut(&self.nodes[*index]).expect("every point belongs to a node");
            *part += at.wrapping_sub(before) as f64 / 2f64.powi(64);
        }
        parts
    }
}

impl Iterator for Candidates<'_> {
    type Item = NodeId;

    fn next(&mut self) -> Option<NodeId> {
        while self.left > 0 {
            let (_, index) = self.ring.points[self.next % self.ring.points.len()];
            self.next += 1;
            if !std::mem::replace(&mut self.seen[index], true) {
                self.left -= 1;
                return Some(self.ring.nodes[index]);
            }
        }
        None
    }
}

fn points_of(weight: u32) -> u32 {
    (POINTS_PER_NODE * weight.min(WEIGHT_MAX) / WEIGHT_DEFAULT).max(1)
}

fn position_of(node: NodeId, point: u32) -> u64 {
    let mut hash = blake3::Hasher::new();
    hash.update(DOMAIN).update(&node.0.to_le_bytes()).update(&point.to_le_bytes());
    let bytes: [u8; 8] = hash.finalize().as_bytes()[..8].try_into().expect("a hash has 32 bytes");
    u64::from_le_bytes(bytes)
}

/// Counts, over all `positions`, the nodes that are among the `first` candidates in `after` but not in
/// `before`. Used by tests and by `nomad ring`.
pub fn changed(before: &Ring, after: &Ring, positions: &[u64], first: usize) -> usize {
    let set = |ring: &Ring, at: u64| ring.candidates(at).take(first).collect::<BTreeSet<_>>();
    positions.iter().map(|at| set(after, *at).difference(&set(before, *at)).count()).sum()
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn ring(ids: impl IntoIterator<Item = u64>) -> Ring {
        Ring::new(ids.into_iter().map(|id| (NodeId(id), WEIGHT_DEFAULT)))
    }

    #[test]
    fn positions_never_change() {
        // Existing clusters depend on these numbers. If this test fails, fix the code, not the test.
        let order: Vec<u64> = ring(1..=5).candidates(1 << 63).map(|node| node.0).collect();
        assert_eq!(position_of(NodeId(1), 0), 5_313_648_077_806_681_195);
        assert_eq!(position_of(NodeId(2), 127), 16_075_240_421_619_972_997);
        assert_eq!(order, [4, 2, 1, 5, 3]);
    }

    #[test]
    fn an_empty_ring_has_no_candidates() {
        let none = ring([]);
        assert_eq!(
            (none.candidates(7).count(), none.distance(7, NodeId(1)), none.parts().len()),
            (0, None, 0)
        );
    }

    #[test]
    fn ring_fractions_follow_the_weights() {
        let parts = ring(1..=100).parts();
        assert!((parts.values().sum::<f64>() - 1.0).abs() < 1e-9);
        // 128 points make a standard deviation near 9%.
        for (node, part) in parts {
            assert!((0.0065..0.0135).contains(&part), "{node} has {part} of the ring");
        }
        let weighted = Ring::new([(NodeId(1), 100), (NodeId(2), 400)]).parts();
        assert!((0.72..0.88).contains(&weighted[&NodeId(2)]), "{weighted:?}");
    }

    proptest! {
        #[test]
        fn every_node_is_a_candidate_once(ids in prop::collection::btree_set(1u64..500, 1..40), at in any::<u64>()) {
            let ring = ring(ids.clone());
            let order: Vec<NodeId> = ring.candidates(at).collect();
            prop_assert_eq!(order.iter().map(|node| node.0).collect::<BTreeSet<_>>(), ids);
            prop_assert_eq!(order.len(), ring.nodes().len());
            let distances: Vec<_> = order.iter().map(|node| ring.distance(at, *node)).collect();
            prop_assert!(distances.is_sorted());
        }

        #[test]
        fn adding_a_node_keeps_the_order_of_the_others(ids in prop::collection::btree_set(1u64..500, 2..40),
                                                        weight in 1u32..400, at in any::<u64>()) {
            let joined = *ids.last().unwrap();
            let before = ring(ids.iter().copied().filter(|id| *id != joined));
            let nodes = ids.iter().map(|id| (NodeId(*id), if *id == joined { weight } else { WEIGHT_DEFAULT }));
            let after = Ring::new(nodes);
            let others: Vec<NodeId> = after.candidates(at).filter(|node| node.0 != joined).collect();
            prop_assert_eq!(others, before.candidates(at).collect::<Vec<_>>());
        }

        #[test]
        fn new_node_takes_about_its_fraction(count in 5u64..40, seed in any::<u64>()) {
            let positions: Vec<u64> = (0..2_000u64).map(|i| position_of(NodeId(seed), i as u32)).collect();
            let moved = changed(&ring(1..=count), &ring(1..=count + 1), &positions, 3) as f64;
            let minimum = 3.0 * 2_000.0 / (count + 1) as f64;
            prop_assert!((0.6..1.4).contains(&(moved / minimum)), "{} moved, {} expected", moved, minimum);
        }
    }
}
