//! A quorum check: would every shard keep a working majority if some nodes stopped now?
//!
//! `nomad node can-stop` and a node with `--shutdown-wait` apply this rule to a [`Snapshot`] of what the members have
//! just reported. For each shard with a voter on the named nodes, one remaining voter must reach a majority of every
//! voter set: the current one, both halves of a joint configuration, and the target of a job. Only voters that work
//! count toward a majority. Missing evidence means no.
//!
//! The result reserves nothing, because a node can fail right after it has reported.
//!
//! ## Invariants and what guards each
//!
//! - A voter counts only if it has responded, works, and has caught up: guarded by
//!   `tests::only_a_working_voter_counts`, `cluster::can_stop::node_that_has_just_died_blocks_the_others`.
//! - The remaining voters must reach each other: guarded by `tests::one_voter_must_reach_a_majority`,
//!   `cluster::can_stop::cut_link_between_the_remaining_voters_blocks`.
//! - Of the nodes that wait, the one with the lowest ID goes first: guarded by `tests::lowest_waiting_node_goes_first`.

use std::collections::{BTreeMap, BTreeSet};

use serde::Serialize;

use super::state::ReplicaState;
use crate::id::{NodeId, ReplicaId, ShardId};
use crate::metadata::config::Settings;
use crate::schedule::fitness::LAG_MAX;
use crate::schedule::placement::Liveness;
use crate::schedule::silence::Silence;

/// With fewer voters, a shard loses its quorum with any of them, so waiting does not help.
const REDUNDANT_VOTERS_MIN: usize = 3;

/// What the members have reported.
#[derive(Clone, Debug, Default)]
pub struct Snapshot {
    /// The members that have responded.
    pub nodes: BTreeMap<NodeId, NodeReport>,
    /// All shards.
    pub shards: BTreeMap<ShardId, ShardReport>,
}

/// The state of a member that has responded.
#[derive(Clone, Debug, Default)]
pub struct NodeReport {
    /// Whether it is about to stop.
    pub intent: Intent,
    /// Its disk hangs.
    pub is_hung: bool,
    /// Its disk is full.
    pub is_full: bool,
    /// Its files have been deleted.
    pub has_lost_files: bool,
    /// The other members that respond to it.
    pub reached: BTreeSet<NodeId>,
    /// Its replicas.
    pub replicas: BTreeMap<ReplicaId, ReplicaReport>,
}

/// How far a node is on its way to a stop.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Intent {
    /// It has received no stop signal.
    #[default]
    Running,
    /// It has received a stop signal, and stops only after another check.
    Waiting,
    /// It can stop at any moment.
    Stopping,
}

/// The state of a replica, according to its node.
#[derive(Clone, Copy, Debug)]
pub struct ReplicaReport {
    /// Its role or its failure.
    pub state: ReplicaState,
    /// The index of the last entry that it has applied.
    pub applied_index: u64,
}

/// The voters of a shard, and its progress.
#[derive(Clone, Debug, Default)]
pub struct ShardReport {
    /// The applied index of the leader. `None` if no leader has responded.
    pub leader_index: Option<u64>,
    /// The current voters, followed by the sets that are to replace them.
    pub voter_sets: Vec<Vec<Voter>>,
}

/// A member of a voter set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Voter {
    /// The replica's ID.
    pub replica: ReplicaId,
    /// The node that holds it.
    pub node: NodeId,
}

/// A shard that could become unavailable.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct BlockingShard {
    /// The shard's ID.
    pub shard: ShardId,
    /// Why the remaining voters do not suffice.
    pub cause: String,
}

/// Returns the shards that could become unavailable if `nodes` stopped together.
pub fn check(snapshot: &Snapshot, nodes: &[NodeId]) -> Vec<BlockingShard> {
    let mut blocking = Vec::new();
    for (id, shard) in &snapshot.shards {
        if shard.voter_sets.iter().flatten().any(|voter| nodes.contains(&voter.node))
            && let Some(cause) = why_blocking(snapshot, shard, nodes)
        {
            blocking.push(BlockingShard { shard: *id, cause });
        }
    }
    blocking
}

/// Returns the shards for which `own` must wait after a stop signal.
///
/// Unlike [`check`], this ignores shards without redundancy, and counts on the waiting nodes with higher IDs. Nothing
/// blocks if every responding member has received a signal, because the whole cluster is then being stopped.
pub fn check_signaled(mut snapshot: Snapshot, own: NodeId) -> Vec<BlockingShard> {
    if snapshot.nodes.values().all(|node| node.intent != Intent::Running) {
        return Vec::new();
    }
    for (_, later) in snapshot.nodes.range_mut(own..) {
        if later.intent == Intent::Waiting {
            later.intent = Intent::Running;
        }
    }
    snapshot.shards.retain(|_, shard| shard.voter_sets.iter().all(|set| set.len() >= REDUNDANT_VOTERS_MIN));
    check(&snapshot, &[own])
}

/// Counts the unresponsive nodes as lost, so that their replicas are rebuilt now. The controller applies this while a
/// signaled node waits, because that wait can end before `silent_after_ms`.
pub fn expedite_repairs(liveness: &mut Liveness, settings: &Settings) {
    for silent_ms in liveness.silence_ms.values_mut() {
        if Silence::of(*silent_ms) == Silence::Unreachable {
            *silent_ms = settings.silent_after_ms.saturating_add(1).max(*silent_ms);
        }
    }
}

/// Returns why a voter does not count toward a majority, as a predicate of its node. `None` if it counts.
fn why_not_counted(snapshot: &Snapshot, shard: &ShardReport, voter: Voter) -> Option<&'static str> {
    use ReplicaState::{Candidate, Follower, Leader, Learner};
    let Some(node) = snapshot.nodes.get(&voter.node) else { return Some("does not respond") };
    let replica = node.replicas.get(&voter.replica);
    match replica.filter(|replica| matches!(replica.state, Leader | Follower | Learner | Candidate)) {
        _ if node.intent != Intent::Running => Some("is stopping"),
        _ if node.is_hung => Some("has a hung disk"),
        _ if node.is_full => Some("has a full disk"),
        _ if node.has_lost_files => Some("has lost its files"),
        None => Some("has no working replica"),
        Some(replica) => {
            let lag = shard.leader_index.unwrap_or(0).saturating_sub(replica.applied_index);
            (lag > LAG_MAX).then_some("lags behind the leader")
        }
    }
}

fn why_blocking(snapshot: &Snapshot, shard: &ShardReport, stopped: &[NodeId]) -> Option<String> {
    // For each set, the nodes of the voters that count.
    let mut counted = Vec::new();
    for set in &shard.voter_sets {
        match counted_majority(snapshot, shard, set, stopped) {
            Ok(nodes) => counted.push(nodes),
            Err(cause) => return Some(cause),
        }
    }
    let reaches = |from: NodeId, to: NodeId| from == to || snapshot.nodes[&from].reached.contains(&to);
    let can_lead = |from: NodeId| {
        let mut sets = counted.iter().zip(&shard.voter_sets);
        sets.all(|(nodes, set)| 2 * nodes.iter().filter(|to| reaches(from, **to)).count() > set.len())
    };
    if counted.first()?.iter().copied().any(can_lead) {
        return shard.leader_index.is_none().then(|| "no leader responds".to_owned());
    }
    let nodes: BTreeSet<NodeId> = counted.iter().flatten().copied().collect();
    let mut causes = Vec::new();
    for &one in &nodes {
        for &other in nodes.range(one..) {
            if !reaches(one, other) || !reaches(other, one) {
                causes.push(format!("the link between {one} and {other} is down"));
            }
        }
    }
    Some(causes.join("; "))
}

/// Returns the nodes of the voters of `set` that count, or why they are no majority.
fn counted_majority(
    snapshot: &Snapshot,
    shard: &ShardReport,
    set: &[Voter],
    stopped: &[NodeId],
) -> Result<Vec<NodeId>, String> {
    let mut counted = Vec::new();
    let mut causes = Vec::new();
    for voter in set.iter().filter(|voter| !stopped.contains(&voter.node)) {
        match why_not_counted(snapshot, shard, *voter) {
            None => counted.push(voter.node),
            Some(cause) => causes.push(format!("{} {cause}", voter.node)),
        }
    }
    let remaining = counted.len() + causes.len();
    if 2 * remaining <= set.len() {
        return Err(format!("too few voters would remain ({remaining} of {})", set.len()));
    }
    if 2 * counted.len() <= set.len() {
        causes.sort();
        return Err(causes.join("; "));
    }
    Ok(counted)
}

#[cfg(test)]
mod tests;
