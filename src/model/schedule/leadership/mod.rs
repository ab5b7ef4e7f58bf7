//! Leader balancing by count: validates manual leadership transfers, and spreads the leaders that no load places.
//!
//! A shard's leader does most of its work, and a leadership transfer copies no data. The leaders of shards with
//! significant load are placed by their work ([`super::planner`]). The others are spread evenly, so that future load
//! falls on all nodes. The shards with the fewest requests move first, and a node with far more than its share of the
//! requests receives none. The result is predictable, so many transfers run at once. Their number is limited because each
//! transferred shard stays awake for a while, which costs resources on all its nodes.
//!
//! ## Invariants and what guards each
//!
//! - Leadership goes only to a voter that is reachable in both directions, on a member that is not leaving
//!   and has disk space: guarded by `tests::transfer_target_must_be_a_healthy_voter`,
//!   `tests::only_responsive_members_receive_leadership`.
//! - Balancing terminates and never increases the load of the busiest node: guarded by
//!   `tests::balancing_converges_under_constant_load`.
//! - A single hot shard keeps its leader: guarded by `tests::single_hot_shard_keeps_its_leader`.
//! - The leaders of idle shards are spread over all nodes: guarded by
//!   `tests::idle_shards_are_balanced_by_count`.

use std::collections::BTreeMap;

use super::placement::Liveness;
use super::silence::Silence;
use crate::id::{NodeId, ReplicaId, ShardId, format_nodes};
use crate::metadata::map::{NodeState, Replica, Role, Shard, ShardMap};

/// A node within this percentage of the mean counts as balanced.
const TOLERANCE_PERCENT: u64 = 20;
/// The weight of a node that has no configured weight.
const DEFAULT_WEIGHT: u64 = 100;
/// Fewer operations per second are negligible.
const MIN_LOAD_PER_S: u64 = 200;
/// Maximum number of simultaneous transfers when balancing by count. Each takes milliseconds and one
/// election.
pub const TRANSFER_BATCH_MAX: usize = 32;

/// The reason why a requested leadership transfer is rejected. Nothing has changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LeadershipRefusal {
    /// The shard does not exist.
    #[error("shard {0} does not exist")]
    NoShard(ShardId),
    /// The node does not exist.
    #[error("node {0} does not exist")]
    NoNode(NodeId),
    /// The node has no replica of the shard.
    #[error(
        "{shard} has no replica on {node}; the replicas that can lead it are on {}",
        format_nodes(voters)
    )]
    NotThere {
        /// The shard whose leadership was to be transferred.
        shard: ShardId,
        /// The node that was requested as the leader.
        node: NodeId,
        /// The nodes that have a voting replica, and can therefore lead.
        voters: Vec<NodeId>,
    },
    #[error(
        "the replica of {shard} on {node} is a non-voting learner; the replicas that can lead are on {}",
        format_nodes(voters)
    )]
    /// The node's replica is a learner.
    Learner {
        /// The shard whose leadership was to be transferred.
        shard: ShardId,
        /// The node that was requested as the leader.
        node: NodeId,
        /// The nodes that have a voting replica, and can therefore lead.
        voters: Vec<NodeId>,
    },
    /// The node is unresponsive.
    #[error("{node} has not responded for {} s", silent_ms / 1000)]
    Silent {
        /// The node that was requested as the leader.
        node: NodeId,
        /// The time since the node's last heartbeat, in milliseconds.
        silent_ms: u64,
    },
    /// The node's replica is damaged.
    #[error("the replica of {shard} on {node} is damaged")]
    Damaged {
        /// The shard whose leadership was to be transferred.
        shard: ShardId,
        /// The node that was requested as the leader.
        node: NodeId,
    },
}

/// Returns the replica that would become the leader if leadership of `shard` were transferred to `node`.
///
/// # Errors
///
/// Returns the first reason why `node` cannot lead the shard.
pub fn transfer_target(
    map: &ShardMap,
    liveness: &Liveness,
    shard: ShardId,
    node: NodeId,
) -> Result<ReplicaId, LeadershipRefusal> {
    let known = map.shard(shard).ok_or(LeadershipRefusal::NoShard(shard))?;
    map.node(node).ok_or(LeadershipRefusal::NoNode(node))?;
    let voters = || known.voters().map(|voter| voter.node).collect();
    let replica = known.replica_on(node).ok_or_else(|| LeadershipRefusal::NotThere {
        shard,
        node,
        voters: voters(),
    })?;
    match liveness.silent_ms(node) {
        _ if replica.role != Role::Voter => Err(LeadershipRefusal::Learner { shard, node, voters: voters() }),
        silent_ms if !liveness.is_reachable(node) => Err(LeadershipRefusal::Silent { node, silent_ms }),
        _ if liveness.damaged.contains(&replica.id) => Err(LeadershipRefusal::Damaged { shard, node }),
        _ => Ok(replica.id),
    }
}

/// A user shard's current leader and load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ShardLoad {
    /// The shard.
    pub shard: ShardId,
    /// The node that currently leads the shard.
    pub leader: NodeId,
    /// The load, in operations per second.
    pub per_s: u64,
    /// True if leadership must not move now, because it was transferred recently or another operation is in
    /// progress.
    pub stays: bool,
}

/// A proposed leadership transfer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LeaderTransfer {
    /// The shard whose leader changes.
    pub shard: ShardId,
    /// The node of the current leader.
    pub from: NodeId,
    /// The node of the new leader.
    pub to: NodeId,
    /// The replica that becomes the leader.
    pub heir: ReplicaId,
}

/// Returns up to `batch_max` of the `possible` transfers that spread the leaders. There are several only if their
/// combined load is negligible.
pub(crate) fn choose_transfers(
    map: &ShardMap,
    shard_loads: &[ShardLoad],
    mut possible: Vec<(&ShardLoad, LeaderTransfer)>,
    batch_max: usize,
) -> Vec<LeaderTransfer> {
    let mut loads = NodeLoads::new(map, shard_loads);
    let (mut all, mut per_s) = (Vec::new(), 0);
    while all.len() < batch_max
        && let Some((shard_load, transfer)) = best(&possible, &loads)
    {
        loads.apply_transfer(shard_load, transfer.to);
        all.push(transfer);
        per_s += shard_load.per_s;
        possible.retain(|(other, _)| other.shard != transfer.shard && per_s + other.per_s < MIN_LOAD_PER_S);
    }
    all
}

/// Returns all transfers that are currently possible. Those of one shard are adjacent.
pub(crate) fn possible_transfers<'a>(
    map: &ShardMap,
    liveness: &Liveness,
    shard_loads: &'a [ShardLoad],
) -> Vec<(&'a ShardLoad, LeaderTransfer)> {
    let of = |shard_load: &'a ShardLoad| {
        let targets =
            map.shard(shard_load.shard).into_iter().flat_map(|shard| eligible_voters(map, liveness, shard));
        let targets = targets.filter(|target| liveness.can_follow(shard_load.leader, target.node));
        targets.map(move |target| {
            (
                shard_load,
                LeaderTransfer {
                    shard: shard_load.shard,
                    from: shard_load.leader,
                    to: target.node,
                    heir: target.id,
                },
            )
        })
    };
    shard_loads.iter().filter(|shard_load| !shard_load.stays).flat_map(of).collect()
}

/// Returns the first transfer with the highest gain and the fewest requests.
fn best<'a>(
    possible: &[(&'a ShardLoad, LeaderTransfer)],
    loads: &NodeLoads,
) -> Option<(&'a ShardLoad, LeaderTransfer)> {
    let gains = possible.iter().filter_map(|it| Some((loads.count_gain(it.0, it.1.to)?, *it)));
    gains.min_by_key(|(gain, (load, _))| (std::cmp::Reverse(*gain), load.per_s)).map(|(_, best)| best)
}

/// The load that each member carries as a leader.
struct NodeLoads {
    nodes: BTreeMap<NodeId, NodeLoad>,
    /// In the unit of [`NodeLoad::pressure`].
    mean_pressure: u64,
    max_pressure: u64,
    /// In the unit of [`NodeLoad::share`].
    mean_share: u64,
}

#[derive(Clone, Copy)]
struct NodeLoad {
    weight: u64,
    per_s: u64,
    /// The number of shards that the node leads.
    shards: u64,
}

impl NodeLoad {
    /// Returns operations per second, normalized to the default weight.
    fn pressure(&self, per_s: u64) -> u64 {
        per_s * DEFAULT_WEIGHT / self.weight
    }

    /// Returns a shard count in thousandths, normalized to the default weight.
    fn share(&self, shards: u64) -> u64 {
        self.pressure(shards * 1000)
    }
}

impl NodeLoads {
    fn new(map: &ShardMap, shard_loads: &[ShardLoad]) -> NodeLoads {
        let node_load = |weight: u32| NodeLoad { weight: u64::from(weight).max(1), per_s: 0, shards: 0 };
        let mut nodes: BTreeMap<_, _> = map.members().map(|node| (node.id, node_load(node.weight))).collect();
        for shard_load in shard_loads {
            let weight = || map.node(shard_load.leader).map_or(DEFAULT_WEIGHT as u32, |node| node.weight);
            let leader = nodes.entry(shard_load.leader).or_insert_with(|| node_load(weight()));
            leader.per_s += shard_load.per_s;
            leader.shards += 1;
        }
        let sum = |of: fn(&NodeLoad) -> u64| nodes.values().map(of).sum::<u64>();
        let all = NodeLoad { weight: sum(|node| node.weight).max(1), per_s: 0, shards: 0 };
        let mean_pressure = all.pressure(sum(|node| node.per_s));
        let max_pressure = nodes.values().map(|node| node.pressure(node.per_s)).max().unwrap_or(0);
        let mean_share = all.share(sum(|node| node.shards));
        NodeLoads { nodes, mean_pressure, max_pressure, mean_share }
    }

    /// Updates the loads for a transfer of this shard to node `to`.
    fn apply_transfer(&mut self, shard_load: &ShardLoad, to: NodeId) {
        if let Some(from) = self.nodes.get_mut(&shard_load.leader) {
            from.per_s -= shard_load.per_s;
            from.shards -= 1;
        }
        if let Some(to) = self.nodes.get_mut(&to) {
            to.per_s += shard_load.per_s;
            to.shards += 1;
        }
    }

    /// Returns the normalized load above which a node counts as busy.
    fn busy_above(&self) -> u64 {
        self.mean_pressure + (self.mean_pressure * TOLERANCE_PERCENT / 100).max(MIN_LOAD_PER_S)
    }

    /// Returns by how much a transfer of this shard to `to` would improve the balance by count, or
    /// `None` if the transfer is not worthwhile. The quantity to minimize is the sum over all nodes of the
    /// squared shard count divided by the weight.
    fn count_gain(&self, shard_load: &ShardLoad, to: NodeId) -> Option<u64> {
        let (from, to) = (self.nodes.get(&shard_load.leader)?, self.nodes.get(&to)?);
        let is_free = to.pressure(to.per_s) <= self.busy_above()
            && to.pressure(to.per_s + shard_load.per_s) <= self.max_pressure.max(MIN_LOAD_PER_S);
        if !is_free {
            return None;
        }
        let off = self.mean_share * TOLERANCE_PERCENT / 100;
        let is_uneven =
            from.share(from.shards) > self.mean_share + off || to.share(to.shards) + off < self.mean_share;
        let gain = from.share(2 * from.shards - 1).checked_sub(to.share(2 * to.shards + 1))?;
        (is_uneven && gain > 0).then_some(gain)
    }
}

/// Returns the voters of `shard` that are eligible for an automatic transfer.
fn eligible_voters<'a>(
    map: &'a ShardMap,
    liveness: &'a Liveness,
    shard: &'a Shard,
) -> impl Iterator<Item = &'a Replica> {
    let is_member = |node: NodeId| map.node(node).is_some_and(|known| known.state == NodeState::Member);
    let is_responsive = |node: NodeId| liveness.silence(node) == Silence::Reporting;
    shard.voters().filter(move |voter| {
        is_member(voter.node)
            && is_responsive(voter.node)
            && transfer_target(map, liveness, shard.id, voter.node).is_ok()
    })
}

#[cfg(test)]
mod tests;
