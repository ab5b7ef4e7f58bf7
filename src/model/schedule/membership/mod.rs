//! Node decommissioning: validates requests to drain, undrain and remove a node.
//!
//! ```text
//! member --drain--> draining --remove--> left
//!        <-undrain-
//! member, silent ------------remove----> left
//! ```
//!
//! A *draining* node migrates all its user shards to other nodes while they stay online. It remains a member,
//! and still votes on the meta shard if no other node can. A node that has *left* never rejoins with the same
//! ID, and its replicas are rebuilt on other nodes.
//!
//! ## Invariants and what guards each
//!
//! - A request that would lose data or a quorum is rejected: guarded by
//!   `tests::removal_never_loses_data_or_a_quorum`.
//! - A leaving node keeps participating until its replicas have been rebuilt elsewhere: guarded by
//!   `scripts::growing-and-shrinking`.
//! - The number of replicas is reduced only if the request is forced: guarded by
//!   `tests::drain_needs_enough_remaining_nodes`.
//!
//! This module moves no replicas; `placement` does, based on the node's state.

use super::placement::{Liveness, first_worsened, problems};
use crate::id::{NodeId, ShardId};
use crate::metadata::config::Settings;
use crate::metadata::map::{NodeState, ShardMap};
use crate::wording::counted;

/// An administrator's request to change a node's membership state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum MembershipAction {
    /// Move the node's user shards to other nodes.
    Drain,
    /// Cancel a drain, so that the node is a regular member again.
    Undrain,
    /// Remove the node from the cluster permanently.
    Remove,
}

/// The reason why a membership request is rejected. Nothing has changed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MembershipRefusal {
    /// The node does not exist.
    #[error("node {0} does not exist")]
    NoNode(NodeId),
    /// The node has already left the cluster.
    #[error("{0} has left the cluster")]
    Left(NodeId),
    /// The node is the last member.
    #[error("{0} is the last member: its data would be lost")]
    Last(NodeId),
    /// Fewer nodes than the replication factor would remain. Forcing the request skips this check.
    #[error("without {node}, only {} for the {} that each shard needs", counted(*left, "node remains", "nodes remain"), counted(*replicas, "replica", "replicas"))]
    Fewer {
        /// The node that was to leave the cluster.
        node: NodeId,
        /// The number of nodes that would remain, excluding those that are draining.
        left: usize,
        /// The replication factor.
        replicas: u64,
    },
    /// A class would lack the nodes that it needs. Forcing the request skips this check.
    #[error("without {node}, {problem}")]
    Class {
        /// The node that was to leave the cluster.
        node: NodeId,
        /// What the class would lack.
        problem: String,
    },
    /// The node still holds replicas. Forcing the request skips this check, and the replicas are then rebuilt
    /// from the other nodes.
    #[error("{node} still holds {}", counted(*replicas, "replica of a user shard", "replicas of user shards"))]
    Holds {
        /// The node that was to leave the cluster.
        node: NodeId,
        /// The number of user shards that have a replica on the node.
        replicas: usize,
    },
    /// A shard would lose its quorum.
    #[error("{shard} would lose its quorum: without {node}, only {alive} of its {voters} voters are alive")]
    Quorum {
        /// The node that was to leave the cluster.
        node: NodeId,
        /// The shard that would become unavailable.
        shard: ShardId,
        /// The number of the shard's live voters, excluding `node`.
        alive: usize,
        /// The total number of the shard's voters.
        voters: usize,
    },
}

/// Validates `action` and returns the resulting state of the node, which can be its current state.
///
/// # Errors
///
/// Returns the first reason why the action is not allowed.
pub fn next_state(
    map: &ShardMap,
    settings: &Settings,
    liveness: &Liveness,
    node: NodeId,
    action: MembershipAction,
    force: bool,
) -> Result<NodeState, MembershipRefusal> {
    let state = map.node(node).ok_or(MembershipRefusal::NoNode(node))?.state;
    if state == NodeState::Left {
        return if action == MembershipAction::Remove {
            Ok(state)
        } else {
            Err(MembershipRefusal::Left(node))
        };
    }
    match action {
        MembershipAction::Undrain => return Ok(NodeState::Member),
        MembershipAction::Drain if state == NodeState::Draining => return Ok(state),
        MembershipAction::Drain | MembershipAction::Remove => {}
    }
    if map.members().all(|other| other.id == node) {
        return Err(MembershipRefusal::Last(node));
    }
    match action {
        MembershipAction::Drain => drain(map, settings, liveness, node, force),
        _ => remove(map, liveness, node, force),
    }
}

/// Returns true if `node` has left and no shard has a replica on it any more. Until then its replicas keep
/// voting, because a forcibly removed node can hold a replica that a shard needs for its quorum.
pub fn is_gone(map: &ShardMap, node: NodeId) -> bool {
    let has_left = map.node(node).is_some_and(|node| node.state == NodeState::Left);
    has_left && map.shards().all(|shard| shard.replica_on(node).is_none())
}

fn drain(
    map: &ShardMap,
    settings: &Settings,
    liveness: &Liveness,
    node: NodeId,
    force: bool,
) -> Result<NodeState, MembershipRefusal> {
    let stays = |other: &&crate::metadata::map::Node| other.id != node && other.state == NodeState::Member;
    let left = map.members().filter(stays).count();
    let replicas = settings.replicas;
    if (left as u64) < replicas && !force {
        return Err(MembershipRefusal::Fewer { node, left, replicas });
    }
    if left == 0 {
        return Err(MembershipRefusal::Last(node));
    }
    let mut without = liveness.clone();
    without.silence_ms.insert(node, u64::MAX);
    let (before, after) = (problems(map, settings, liveness), problems(map, settings, &without));
    if let Some(problem) = first_worsened(&before, &after).filter(|_| !force) {
        return Err(MembershipRefusal::Class { node, problem: problem.text.clone() });
    }
    Ok(NodeState::Draining)
}

fn remove(
    map: &ShardMap,
    liveness: &Liveness,
    node: NodeId,
    force: bool,
) -> Result<NodeState, MembershipRefusal> {
    let is_responsive = |node: NodeId| liveness.is_reachable(node);
    let users = map.shards().filter(|shard| shard.id != ShardId::META);
    let replicas = users.filter(|shard| shard.replica_on(node).is_some()).count();
    if replicas > 0 && is_responsive(node) && !force {
        return Err(MembershipRefusal::Holds { node, replicas });
    }
    for shard in map.shards().filter(|shard| shard.voters().any(|voter| voter.node == node)) {
        let voters = shard.voters().count();
        let alive = shard.voters().filter(|voter| voter.node != node && is_responsive(voter.node)).count();
        if alive <= voters / 2 {
            return Err(MembershipRefusal::Quorum { node, shard: shard.id, alive, voters });
        }
    }
    Ok(NodeState::Left)
}

#[cfg(test)]
mod tests;
