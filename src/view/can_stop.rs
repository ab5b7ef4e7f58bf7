//! Collects the members' reports for the rule of [`nodenomad_model::reports::can_stop`], and formats its result.
//!
//! Every member is queried directly, and sends new heartbeats before it responds. The reports therefore show a failure
//! that is too recent for `status`, and need no quorum.

use std::collections::BTreeMap;
use std::time::Duration;

use nodenomad_client::{Cause, Client, Error};
use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::reports::can_stop::{
    BlockingShard, Intent, NodeReport, ReplicaReport, ShardReport, Snapshot, Voter,
};
use nodenomad_model::reports::state::{NodeCondition, ReplicaState};
use nodenomad_model::wire::{Member, Membership, VoterSet};
use nodenomad_net::wire::request::Extension;
use nodenomad_net::wire::{NodeStatus, ReplicaStatus, StopEvidence, StopEvidenceRequest};

use super::links::REFRESH_TIMEOUT;
use super::probe::{self, Probe};

/// How long a member has to respond.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The pause before a check is repeated.
pub const REPEAT_INTERVAL: Duration = Duration::from_secs(1);
/// At most this many shards are named for one cause.
const NAMED_MAX: usize = 6;

/// Requests a report from every member.
///
/// # Errors
/// Fails if no member returns its status.
pub async fn fetch(client: &Client) -> Result<Snapshot, Error> {
    // The cached map is good enough if no newer one arrives in time, because the leaders report their voters.
    let _ = tokio::time::timeout(REFRESH_TIMEOUT, client.refresh()).await;
    let extension = Extension::StopEvidence(StopEvidenceRequest {});
    let probe = probe::ask_members(client, TIMEOUT, &extension).await;
    if probe.statuses.is_empty() {
        return Err(probe.refusal.or(probe.silence).unwrap_or(Error::Unreachable(Cause::NoRoute)));
    }
    let mut mapped = BTreeMap::new();
    for route in client.map().shards() {
        let voters = route.replicas.iter().filter(|replica| replica.voter);
        let voters = voters.map(|voter| Voter { replica: voter.replica, node: voter.node }).collect();
        mapped.insert(route.shard, ShardReport { leader_index: None, voter_sets: vec![voters] });
    }
    Ok(snapshot(&probe, mapped))
}

/// `shards` has the voters according to the shard map. The membership of a shard's leader replaces them.
fn snapshot(probe: &Probe, mut shards: BTreeMap<ShardId, ShardReport>) -> Snapshot {
    let replicas = probe.statuses.values().flat_map(|status| &status.replicas);
    // A leader that has noticed the loss of its quorum keeps its state, but names no leader.
    let mut leaders: Vec<&ReplicaStatus> =
        replicas.filter(|replica| replica.is_leader() && replica.leader_replica == replica.replica).collect();
    leaders.sort_by_key(|leader| leader.term);
    for leader in leaders {
        let Some(membership) = &leader.membership else { continue };
        let report =
            ShardReport { leader_index: Some(leader.applied_index), voter_sets: voter_sets(membership) };
        shards.insert(ShardId(leader.shard), report);
    }
    let newest = probe.stop_evidence.values().max_by_key(|evidence| evidence.map_version);
    for target in newest.into_iter().flat_map(|evidence| &evidence.targets) {
        if let Some(shard) = shards.get_mut(&ShardId(target.shard)) {
            shard.voter_sets.push(target.voters.iter().map(voter).collect());
        }
    }
    let nodes = probe
        .statuses
        .iter()
        .filter_map(|(id, status)| Some((*id, node_report(status, probe.stop_evidence.get(id)?))));
    Snapshot { nodes: nodes.collect(), shards }
}

fn voter(member: &Member) -> Voter {
    Voter { replica: ReplicaId(member.replica), node: NodeId(member.node) }
}

fn voter_sets(membership: &Membership) -> Vec<Vec<Voter>> {
    let voters = |set: &VoterSet| -> Vec<Voter> {
        membership.members.iter().filter(|member| set.replicas.contains(&member.replica)).map(voter).collect()
    };
    membership.configs.iter().map(voters).collect()
}

fn node_report(status: &NodeStatus, evidence: &StopEvidence) -> NodeReport {
    let intent = if evidence.is_stopping || status.condition() == NodeCondition::Leaving {
        Intent::Stopping
    } else if evidence.is_waiting {
        Intent::Waiting
    } else {
        Intent::Running
    };
    let replicas = status.replicas.iter().map(|replica| {
        let is_marked = evidence.marked_replicas.contains(&replica.replica);
        let state = if is_marked { ReplicaState::Damaged } else { replica.condition() };
        let report = ReplicaReport { state, applied_index: replica.applied_index };
        (ReplicaId(replica.replica), report)
    });
    NodeReport {
        intent,
        is_hung: evidence.is_hung,
        is_full: status.free_bytes < status.reserve_bytes,
        has_lost_files: evidence.has_lost_files,
        reached: evidence.reached.iter().copied().map(NodeId).collect(),
        replicas: replicas.collect(),
    }
}

/// Returns one line for each cause, such as `s0, s1: n3 does not respond`.
pub fn causes(blocking: &[BlockingShard]) -> Vec<String> {
    let mut by_cause: BTreeMap<&str, Vec<String>> = BTreeMap::new();
    for BlockingShard { shard, cause } in blocking {
        by_cause.entry(cause.as_str()).or_default().push(shard.to_string());
    }
    let line = |(cause, shards): (&str, Vec<String>)| match shards.len().saturating_sub(NAMED_MAX) {
        0 => format!("{}: {cause}", shards.join(", ")),
        more => format!("{} and {more} more: {cause}", shards[..NAMED_MAX].join(", ")),
    };
    by_cause.into_iter().map(line).collect()
}

#[cfg(test)]
mod tests {
    use nodenomad_model::reports::can_stop::check;

    use super::*;

    /// The status of a voter of s1, which n1 leads.
    fn status(node: u64) -> NodeStatus {
        let membership = Membership {
            log_id: None,
            configs: vec![VoterSet { replicas: vec![1, 2, 3] }],
            members: (1..=3).map(|id| Member { replica: id, node: id }).collect(),
        };
        let replica = ReplicaStatus {
            shard: 1,
            replica: node,
            leader_replica: 1,
            state: if node == 1 { "leader" } else { "follower" }.to_owned(),
            membership: Some(membership),
            ..ReplicaStatus::default()
        };
        NodeStatus { node, replicas: vec![replica], ..NodeStatus::default() }
    }

    #[test]
    fn heartbeats_and_marked_replicas_decide() {
        let statuses = (1..=3).map(|node| (NodeId(node), status(node))).collect();
        let mut probe = Probe { statuses, ..Probe::default() };
        for (node, reached) in [(1, vec![2]), (2, vec![1, 3]), (3, vec![2])] {
            probe.stop_evidence.insert(NodeId(node), StopEvidence { reached, ..StopEvidence::default() });
        }
        let blocked =
            |probe: &Probe, node: u64| causes(&check(&snapshot(probe, BTreeMap::new()), &[NodeId(node)]));
        assert!(blocked(&probe, 1).is_empty());
        assert_eq!(blocked(&probe, 2), ["s1: the link between n1 and n3 is down"]);

        probe.stop_evidence.get_mut(&NodeId(3)).unwrap().reached.push(1);
        assert!(blocked(&probe, 2).is_empty());

        probe.stop_evidence.get_mut(&NodeId(3)).unwrap().marked_replicas.push(3);
        assert_eq!(blocked(&probe, 2), ["s1: n3 has no working replica"]);
    }

    #[test]
    fn shards_are_grouped_by_cause() {
        let shard =
            |id: u64| BlockingShard { shard: ShardId(id), cause: if id == 2 { "b" } else { "a" }.to_owned() };
        let blocking: Vec<BlockingShard> = (0..10).map(shard).collect();
        assert_eq!(causes(&blocking), ["s0, s1, s3, s4, s5, s6 and 3 more: a", "s2: b"]);
    }
}
