//! Placement groups: the user shards that have the same policy, with their nodes and their balance.
//!
//! Each group is balanced by itself, and its shares count only its own nodes. A node that a policy excludes would
//! otherwise always seem to be below its share. A cluster without classes has one group.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use super::Liveness;
use super::policy::{DURABLE_PER_ZONE_MAX, Policy};
use super::selection::{Footprint, Selection};
use crate::id::{NodeId, ShardId};
use crate::metadata::class::Placement;
use crate::metadata::config::Settings;
use crate::metadata::map::{Node, NodeState, Replica, Shard, ShardMap};
use crate::schedule::assign::{Balance, CandidateNode, ShardPlacement, assign};

/// The shards of one policy.
pub(crate) struct Group<'a> {
    pub policy: Policy,
    /// The number of replicas that the policy asks for. `balance` has the number that the nodes allow.
    pub copies: usize,
    /// Sorted by ID.
    pub shards: Vec<&'a Shard>,
    /// The nodes that are eligible to hold the shards.
    pub sites: Vec<CandidateNode>,
    pub balance: Balance,
    /// The maximum number of one shard's replicas in a zone, if the policy has such a limit.
    zone_limit: Option<usize>,
    /// The placement that the shards would get if they had no replicas yet.
    ideal: OnceCell<Vec<Vec<NodeId>>>,
}

/// All groups of a cluster.
pub(crate) struct Groups<'a> {
    /// The first is the default group, which also exists if it has no shards.
    pub all: Vec<Group<'a>>,
    /// The group of each shard outside the default group.
    index: BTreeMap<ShardId, usize>,
}

impl<'a> Groups<'a> {
    pub fn new(map: &'a ShardMap, settings: &Settings, liveness: &Liveness) -> Groups<'a> {
        let (mut plain, mut classed) = (Vec::new(), BTreeMap::<Policy, Vec<&Shard>>::new());
        for shard in map.shards().filter(|shard| shard.id != ShardId::META) {
            match Policy::of_shard(map, shard) {
                policy if policy == Policy::DEFAULT => plain.push(shard),
                policy => classed.entry(policy).or_default().push(shard),
            }
        }
        let group = |(policy, shards)| Group::new(map, settings, liveness, policy, shards);
        let all: Vec<Group<'a>> =
            std::iter::once((Policy::DEFAULT, plain)).chain(classed).map(group).collect();
        let numbered = all.iter().enumerate().skip(1);
        let index =
            numbered.flat_map(|(n, group)| group.shards.iter().map(move |shard| (shard.id, n))).collect();
        Groups { all, index }
    }

    /// Returns the group of a shard. The meta shard gets the default group.
    pub fn of(&self, shard: ShardId) -> &Group<'a> {
        &self.all[self.index.get(&shard).copied().unwrap_or(0)]
    }

    pub fn balance_mut(&mut self, shard: ShardId) -> &mut Balance {
        &mut self.all[self.index.get(&shard).copied().unwrap_or(0)].balance
    }
}

impl<'a> Group<'a> {
    pub fn new(
        map: &'a ShardMap,
        settings: &Settings,
        liveness: &Liveness,
        policy: Policy,
        shards: Vec<&'a Shard>,
    ) -> Group<'a> {
        let (copies, available) = (policy.replicas(settings), available_nodes(map, settings, liveness));
        let takes_all =
            policy.strategy != Placement::Cost && available.iter().all(|node| policy.suits(map, node.id));
        let footprint = if takes_all { Footprint::default() } else { footprint(map, liveness, &shards) };
        let selection = Selection { map, liveness, policy: &policy, copies, footprint: &footprint };
        let nodes = if takes_all { available } else { selection.select(&available) };
        let slots = selection.slots(&nodes);
        let is_strict = !policy.spill || slots >= copies;
        let zone_limit =
            (policy.strategy == Placement::Durability && is_strict).then_some(DURABLE_PER_ZONE_MAX);
        let site =
            |node: &&Node| CandidateNode { node: node.id, zone: node.zone.clone(), weight: node.weight };
        let sites: Vec<CandidateNode> = nodes.iter().map(site).collect();
        let replicas = if is_strict { copies.min(slots) } else { copies };
        let mut balance = Balance::new(sites.clone(), shards.len(), replicas);
        shards.iter().flat_map(|shard| &shard.replicas).for_each(|replica| balance.add(replica.node));
        Group { policy, copies, shards, sites, balance, zone_limit, ideal: OnceCell::new() }
    }

    pub fn is_default(&self) -> bool {
        self.policy == Policy::DEFAULT
    }

    /// Returns true if a shard that keeps its replicas on `kept` is allowed to have another one on `node`.
    pub fn admits(&self, map: &ShardMap, kept: &[NodeId], node: NodeId) -> bool {
        let zone = |node: NodeId| map.node(node).map(|known| &known.zone);
        let has_slot = |limit: usize| kept.iter().filter(|other| zone(**other) == zone(node)).count() < limit;
        self.balance.share(node).is_some() && self.zone_limit.is_none_or(has_slot)
    }

    /// Like [`Balance::move_targets`], but the nodes must also satisfy the policy.
    pub fn move_targets(
        &self,
        map: &ShardMap,
        mut nodes: Vec<NodeId>,
        from: NodeId,
    ) -> impl Fn(NodeId) -> bool {
        let is_spread = self.balance.move_targets(&nodes, from);
        nodes.retain(|node| *node != from);
        move |to| is_spread(to) && self.admits(map, &nodes, to)
    }

    /// Divides replicas into the nodes of those that can stay, and the replicas that violate the policy.
    pub fn partition<'r>(&self, map: &ShardMap, replicas: &[&'r Replica]) -> (Vec<NodeId>, Vec<&'r Replica>) {
        let (mut kept, mut misplaced) = (Vec::new(), Vec::new());
        for replica in replicas {
            match self.admits(map, &kept, replica.node) {
                true => kept.push(replica.node),
                false => misplaced.push(*replica),
            }
        }
        (kept, misplaced)
    }

    /// Returns the nodes that a shard of this group prefers. They do not depend on where any replica is now.
    pub fn ideal(&self, shard: ShardId) -> &[NodeId] {
        let all = self.ideal.get_or_init(|| {
            let unplaced = |shard: &&Shard| ShardPlacement {
                ring_position: shard.ring_position,
                nodes: Vec::new(),
                stays: false,
            };
            let shards: Vec<ShardPlacement> = self.shards.iter().map(unplaced).collect();
            assign(self.sites.clone(), &shards, self.balance.replicas())
        });
        self.shards.binary_search_by_key(&shard, |shard| shard.id).map_or(&[], |index| &all[index])
    }
}

/// Returns the members that are neither draining nor lost.
pub(super) fn available_nodes<'a>(
    map: &'a ShardMap,
    settings: &Settings,
    liveness: &Liveness,
) -> Vec<&'a Node> {
    let is_available = |node: &&Node| node.state == NodeState::Member && !liveness.is_lost(node.id, settings);
    map.nodes().filter(is_available).collect()
}

pub(super) fn footprint(map: &ShardMap, liveness: &Liveness, shards: &[&Shard]) -> Footprint {
    let mut footprint = Footprint::default();
    for shard in shards {
        footprint.add(liveness.stored_bytes.get(&shard.id).copied().unwrap_or(0), &nodes_after(map, shard));
    }
    footprint
}

/// Returns the nodes that will hold a shard once its job, if it has one, has finished.
pub(crate) fn nodes_after(map: &ShardMap, shard: &Shard) -> Vec<NodeId> {
    let job = map.job(shard.id);
    let gone = |replica: &&Replica| job.is_some_and(|job| job.remove == replica.id.0);
    let stay = shard.replicas.iter().filter(|replica| !gone(replica)).map(|replica| replica.node);
    let mut nodes: Vec<NodeId> = stay.collect();
    let added = job.and_then(|job| job.add.as_ref()).map(|add| NodeId(add.node));
    nodes.extend(added.filter(|node| !nodes.contains(node)));
    nodes
}

/// Returns true if a shard is about to be split at the end of a class. A split that needs a missing node or more disk
/// space does not count, because moving replicas may be what makes it possible.
pub(super) fn awaits_boundary(map: &ShardMap, liveness: &Liveness) -> bool {
    let can_split = |shard: &Shard| {
        shard.replicas.iter().all(|replica| {
            liveness.is_reachable(replica.node) && liveness.disk_shortfall(replica.node, shard.id).is_none()
        })
    };
    let boundaries = map.classes().boundaries();
    boundaries
        .iter()
        .any(|key| map.shard_of(key).is_some_and(|shard| shard.range.start != *key && can_split(shard)))
}
