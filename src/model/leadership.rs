//! Who leads a shard: another of its voters if somebody says so, and, by load, one that has less to do.
//!
//! Whoever leads a shard does the most for it: it stamps, sends, and answers every linearizable read. To let
//! another voter lead costs a pause of milliseconds and copies nothing, so load is spread by that first.
//!
//! *By load*: nobody's load is changed by a hand-over, only where it falls. So [`relieve`] knows before what
//! it comes to, and proposes one only where a node is well above the mean, and so much busier than the heir's
//! that the same shard is not wanted back. A single hot shard is not handed to and fro: that would not make
//! anybody's load less.
//!
//! *By number*: shards that are hardly asked anything are spread evenly once load is, so that whatever is
//! asked next falls on all nodes; a busy node is given none. That cannot make a node busy, so it calls for no
//! hand-over by load. And what comes of it is known before, so many are handed over at once, as long as that
//! comes about: each is awake for a while after it, and costs all its nodes something meanwhile.
//!
//! A shard that was handed over stays with whoever got it for a while ([`STAYS_MS`]).
//!
//! ## Invariants and what guards each
//!
//! - Only a voter that is heard and hears, on a member that stays and has room, is given a shard: guarded by
//!   `tests::who_may_lead`, `tests::only_who_is_heard_and_stays_is_given_any`.
//! - It comes to an end, and the busiest node is never busier than before: guarded by
//!   `tests::load_that_stays_as_it_is_comes_to_rest`.
//! - One hot shard stays where it is: guarded by `tests::a_single_hot_shard_stays`.
//! - Shards that are asked nothing are led by all nodes: guarded by
//!   `tests::idle_shards_are_spread_by_number`.

use std::collections::BTreeMap;

use super::id::{NodeId, ReplicaId, ShardId, listed};
use super::map::{NodeState, Replica, Role, Shard, ShardMap};
use super::placement::{Liveness, TARGET_SILENT_MAX_MS};

/// A shard that was handed over because of load is not handed over again for so long, in milliseconds.
pub const STAYS_MS: u64 = 60_000;
/// A node that is off the mean by no more than this part of it is as it should be, in percent.
const OFF_MEAN_PERCENT: u64 = 20;
/// The weight of a node that nothing else was said of.
const USUAL_WEIGHT: u64 = 100;
/// Less load than this is none worth a hand-over, in operations a second: such shards are spread by number.
const WORTH_PER_S: u64 = 200;
/// Shards handed over at once, at most, to even out how many each node leads. Each takes milliseconds, and an
/// election.
pub const EVENED_AT_ONCE: usize = 32;
/// Nodes that have not been heard for this long are given no shard by themselves, in milliseconds: nobody
/// knows what they lead by now.
const HEARD_MS: u64 = 3000;

/// Why somebody's wish that a node lead a shard is not fulfilled. Nothing has changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum LeadershipRefusal {
    #[error("there is no shard {0}")]
    NoShard(ShardId),
    #[error("there is no node {0}")]
    NoNode(NodeId),
    #[error("{shard} has no replica on {node}; those that can lead it are on {}", listed(voters))]
    NotThere { shard: ShardId, node: NodeId, voters: Vec<NodeId> },
    #[error(
        "the replica of {shard} on {node} learns and does not vote; those that can lead are on {}",
        listed(voters)
    )]
    Learner { shard: ShardId, node: NodeId, voters: Vec<NodeId> },
    #[error("{node} has not been heard for {} s", silent_ms / 1000)]
    Silent { node: NodeId, silent_ms: u64 },
    #[error("what {node} holds of {shard} is damaged")]
    Damaged { shard: ShardId, node: NodeId },
}

/// The replica that would lead a shard if it were led from this node.
///
/// # Errors
///
/// The first reason why not.
pub fn heir(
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
        silent_ms if silent_ms > TARGET_SILENT_MAX_MS => Err(LeadershipRefusal::Silent { node, silent_ms }),
        _ if liveness.damaged.contains(&replica.id) => Err(LeadershipRefusal::Damaged { shard, node }),
        _ => Ok(replica.id),
    }
}

/// A shard that is led, and how much is asked of it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Led {
    pub shard: ShardId,
    pub leader: NodeId,
    /// Operations a second.
    pub per_s: u64,
    /// Handed over lately, or busy with something else: not now.
    pub stays: bool,
}

/// One hand-over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HandOver {
    pub shard: ShardId,
    pub from: NodeId,
    pub to: NodeId,
    pub heir: ReplicaId,
}

/// The hand-overs that even out best what nodes have to do, as far as any is worth it: one by load, or, once
/// that is even, up to `at_once` by number, which together are asked as little as one such shard may be.
pub fn relieve(map: &ShardMap, liveness: &Liveness, led: &[Led], at_once: usize) -> Vec<HandOver> {
    let mut burdens = Burdens::new(map, led);
    let mut possible = possible(map, liveness, led);
    if let Some((_, given)) = best(&possible, |one, to| burdens.lightened(one, to)) {
        return vec![given];
    }
    let (mut all, mut per_s) = (Vec::new(), 0);
    while all.len() < at_once
        && let Some((one, given)) = best(&possible, |one, to| burdens.evened(one, to))
    {
        burdens.give(one, given.to);
        all.push(given);
        per_s += one.per_s;
        possible.retain(|(other, _)| other.shard != given.shard && per_s + other.per_s < WORTH_PER_S);
    }
    all
}

/// Every hand-over that could come about.
fn possible<'a>(map: &ShardMap, liveness: &Liveness, led: &'a [Led]) -> Vec<(&'a Led, HandOver)> {
    let of = |one: &'a Led| {
        let heirs = map.shard(one.shard).into_iter().flat_map(|shard| heirs(map, liveness, shard));
        let heirs = heirs.filter(|heir| liveness.can_follow(one.leader, heir.node));
        heirs.map(move |heir| {
            (one, HandOver { shard: one.shard, from: one.leader, to: heir.node, heir: heir.id })
        })
    };
    led.iter().filter(|one| !one.stays).flat_map(of).collect()
}

/// The first of those that gain most.
fn best<'a>(
    possible: &[(&'a Led, HandOver)],
    gain: impl Fn(&Led, NodeId) -> Option<u64>,
) -> Option<(&'a Led, HandOver)> {
    let mut best: Option<(u64, (&Led, HandOver))> = None;
    for (one, given) in possible {
        let Some(gain) = gain(one, given.to) else { continue };
        if best.as_ref().is_none_or(|(most, _)| gain > *most) {
            best = Some((gain, (one, *given)));
        }
    }
    best.map(|(_, of)| of)
}

/// What each member does as a leader.
struct Burdens {
    nodes: BTreeMap<NodeId, Burden>,
    /// As [`Burden::pressure`] counts.
    mean_pressure: u64,
    most_pressure: u64,
    /// As [`Burden::share`] counts.
    mean_share: u64,
}

#[derive(Clone, Copy)]
struct Burden {
    weight: u64,
    per_s: u64,
    /// Shards that it leads; the meta shard is not counted, clients hardly ask it.
    shards: u64,
}

impl Burden {
    /// Operations a second, as if the node had the usual weight.
    fn pressure(&self, per_s: u64) -> u64 {
        per_s * USUAL_WEIGHT / self.weight
    }

    /// Thousandths of a shard, as if the node had the usual weight.
    fn share(&self, shards: u64) -> u64 {
        self.pressure(shards * 1000)
    }
}

impl Burdens {
    fn new(map: &ShardMap, led: &[Led]) -> Burdens {
        let burden = |weight: u32| Burden { weight: u64::from(weight).max(1), per_s: 0, shards: 0 };
        let mut nodes: BTreeMap<_, _> = map.members().map(|node| (node.id, burden(node.weight))).collect();
        for one in led {
            let weight = || map.node(one.leader).map_or(USUAL_WEIGHT as u32, |node| node.weight);
            let leader = nodes.entry(one.leader).or_insert_with(|| burden(weight()));
            leader.per_s += one.per_s;
            leader.shards += u64::from(one.shard != ShardId::META);
        }
        let sum = |of: fn(&Burden) -> u64| nodes.values().map(of).sum::<u64>();
        let all = Burden { weight: sum(|node| node.weight).max(1), per_s: 0, shards: 0 };
        let mean_pressure = all.pressure(sum(|node| node.per_s));
        let most_pressure = nodes.values().map(|node| node.pressure(node.per_s)).max().unwrap_or(0);
        let mean_share = all.share(sum(|node| node.shards));
        Burdens { nodes, mean_pressure, most_pressure, mean_share }
    }

    /// Another node leads this shard from now on.
    fn give(&mut self, one: &Led, to: NodeId) {
        if let Some(from) = self.nodes.get_mut(&one.leader) {
            from.per_s -= one.per_s;
            from.shards -= 1;
        }
        if let Some(to) = self.nodes.get_mut(&to) {
            to.per_s += one.per_s;
            to.shards += 1;
        }
    }

    /// A node that is asked more is busy.
    fn busy_above(&self) -> u64 {
        self.mean_pressure + (self.mean_pressure * OFF_MEAN_PERCENT / 100).max(WORTH_PER_S)
    }

    /// By how much the busier of two nodes would be less busy if one's shard were led from the other; nothing
    /// if that is not worth it.
    fn lightened(&self, one: &Led, to: NodeId) -> Option<u64> {
        let (from, to) = (self.nodes.get(&one.leader)?, self.nodes.get(&to)?);
        let now = from.pressure(from.per_s);
        if now <= self.busy_above() {
            return None;
        }
        let after = from.pressure(from.per_s - one.per_s).max(to.pressure(to.per_s + one.per_s));
        let gain = now.checked_sub(after)?;
        // Where it is less than half of what goes, little is missing and it would be wanted back.
        (gain >= WORTH_PER_S.max(from.pressure(one.per_s) / 2)).then_some(gain)
    }

    /// How much more evenly shards would be spread if one that is hardly asked anything were led from another
    /// node; nothing if that is not worth it. What is made less is the sum of the squares of all nodes'
    /// shares, each by its weight.
    fn evened(&self, one: &Led, to: NodeId) -> Option<u64> {
        let (from, to) = (self.nodes.get(&one.leader)?, self.nodes.get(&to)?);
        let is_light = from.pressure(one.per_s) < WORTH_PER_S;
        let is_free =
            to.pressure(to.per_s + one.per_s) <= self.most_pressure.max(WORTH_PER_S).min(self.busy_above());
        if one.shard == ShardId::META || !is_light || !is_free {
            return None;
        }
        let off = self.mean_share * OFF_MEAN_PERCENT / 100;
        let is_uneven =
            from.share(from.shards) > self.mean_share + off || to.share(to.shards) + off < self.mean_share;
        let gain = from.share(2 * from.shards - 1).checked_sub(to.share(2 * to.shards + 1))?;
        (is_uneven && gain > 0).then_some(gain)
    }
}

/// Who could be given a shard to lead.
fn heirs<'a>(
    map: &'a ShardMap,
    liveness: &'a Liveness,
    shard: &'a Shard,
) -> impl Iterator<Item = &'a Replica> {
    let stays = |node: NodeId| map.node(node).is_some_and(|known| known.state == NodeState::Member);
    let is_heard = |node: NodeId| liveness.silent_ms(node) <= HEARD_MS;
    shard.voters().filter(move |voter| {
        stays(voter.node) && is_heard(voter.node) && heir(map, liveness, shard.id, voter.node).is_ok()
    })
}

// The name in release 0.1.0.
#[doc(hidden)]
pub use self::LeadershipRefusal as Refusal;

#[cfg(test)]
mod tests;
