//! Decides whether a member is allowed to serve clients and to admit nodes, from its metadata and from what its
//! peers have reported.
//!
//! The length of a member's history is the highest node ID that it knows. An early copy of the founder's disk is the
//! only voter in its own log, so Raft does not stop it, but it knows fewer nodes than the real members. A member that
//! merely lags is released as soon as it has caught up.

use crate::id::{NodeId, ShardId};
use crate::metadata::map::ShardMap;
use crate::wire::FormationRecord;

/// What a member that has a list of founders has learned from its peers since it started.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Survey {
    /// The first poll of the list has ended.
    pub polled: bool,
    /// Every founder has answered at least once, and not as a member of another cluster.
    pub complete: bool,
    /// The highest node ID that a member of the same cluster has reported.
    pub highest_node: u64,
}

/// Why a member does not serve clients.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Hold {
    /// The member cannot tell yet whether the cluster is open.
    #[error("this node has not received the cluster metadata yet")]
    NoMetadata,
    /// The member could be an outdated copy, and has not heard from its peers.
    #[error("this node is the only voter, and is asking its peers whether its data directory is current")]
    Unchecked,
    /// A peer has a longer history.
    #[error(
        "a peer knows the member {0}, which this node does not; unless this node catches up, its data directory is an \
         outdated copy: stop it, keep the directory, and start it with an empty one"
    )]
    Behind(NodeId),
    /// The cluster has not opened yet.
    #[error(
        "the new cluster is waiting until its shards are replicated; {members} of {founders} founders have joined"
    )]
    Closed {
        /// The number of members.
        members: usize,
        /// The number of founders.
        founders: u32,
    },
}

/// Returns the length of the history in `map`.
pub fn highest_node(map: &ShardMap) -> u64 {
    map.nodes().last().map_or(0, |node| node.id.0)
}

/// Returns why a member must not serve clients, if there is a reason. `survey` is `None` for a member without a list.
pub fn hold(
    own: NodeId,
    map: &ShardMap,
    record: Option<&FormationRecord>,
    survey: Option<Survey>,
) -> Option<Hold> {
    match survey {
        Some(_) if map.node(own).is_none() => Some(Hold::NoMetadata),
        Some(survey) if survey.highest_node > highest_node(map) => {
            Some(Hold::Behind(NodeId(survey.highest_node)))
        }
        Some(survey) if !survey.polled && is_only_voter(own, map) => Some(Hold::Unchecked),
        _ => {
            let closed = record.filter(|record| !record.open)?;
            Some(Hold::Closed { members: map.members().count(), founders: closed.founders })
        }
    }
}

/// Returns why a member must not admit nodes, if there is a reason.
pub fn admission_refusal(
    own: NodeId,
    map: &ShardMap,
    record: Option<&FormationRecord>,
    survey: Option<Survey>,
) -> Option<String> {
    match hold(own, map, record, survey)? {
        // A copy could otherwise reach its number of voters with new nodes, and open while the real members are down.
        Hold::Closed { .. } => (survey.is_some_and(|survey| !survey.complete) && is_only_voter(own, map))
            .then(|| "the founder has not heard from all other founders since it started".to_owned()),
        hold => Some(hold.to_string()),
    }
}

fn is_only_voter(own: NodeId, map: &ShardMap) -> bool {
    map.shard(ShardId::META).is_some_and(|meta| meta.voters().all(|voter| voter.node == own))
}
