//! Queries each member directly, for what the leader of the meta shard cannot report: that there is no such leader,
//! or what has happened since the member's last report.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::time::Duration;

use nodenomad_client::{Cause, Client, Error, StatusDetails};
use nodenomad_model::id::{NodeId, ShardId, format_nodes};
use nodenomad_net::compile_once;
use nodenomad_net::wire::request::Extension;
use nodenomad_net::wire::{
    NodeEvidence, NodeStatus, StatusReply, StopEvidence, StopEvidenceRequest, WorkersRequest,
};

use super::message::{HealthMessage, Topic};
use super::severity::Severity;

/// How long a member has to respond.
pub const TIMEOUT: Duration = Duration::from_secs(3);
/// The maximum number of shards to list by name. Beyond that, only the count is shown.
const NAMED_MAX: usize = 3;

/// What to do about a lost quorum.
pub const RECOVER_HINT: &str = "start the missing nodes; if their data is lost, see nomad recover --help";

/// The members' own reports.
#[derive(Default)]
pub struct Probe {
    pub statuses: BTreeMap<NodeId, NodeStatus>,
    pub evidence: Vec<NodeEvidence>,
    /// Empty unless it was requested.
    pub stop_evidence: BTreeMap<NodeId, StopEvidence>,
    /// Members that did not respond. A refusal is a response.
    pub missing: BTreeSet<NodeId>,
    /// Members that respond only to their peers. [`Probe::ask_peers`] moves them here from `missing`.
    pub out_of_reach: BTreeSet<NodeId>,
    /// The error of a member that responded without its status, for example because the caller lacks permission.
    pub refusal: Option<Error>,
    /// The error of a member that did not respond.
    pub silence: Option<Error>,
}

impl Probe {
    /// Records a member's response to a request for its own status.
    pub fn record(&mut self, node: NodeId, response: Result<(StatusReply, StatusDetails), Error>) {
        match response {
            Ok((reply, details)) => {
                self.statuses.extend(reply.nodes.into_iter().map(|status| (node, status)));
                self.evidence.extend(details.evidence);
                self.stop_evidence.extend(details.stop_evidence.map(|evidence| (node, *evidence)));
            }
            Err(error @ (Error::Unreachable(_) | Error::TimedOut(_))) => {
                self.missing.insert(node);
                self.silence = Some(error);
            }
            Err(error) => self.refusal = Some(error),
        }
    }

    /// Finds the missing members that only this client cannot reach. A link counts as up for a moment after a failure,
    /// so the members that report such a link send new heartbeats.
    pub async fn ask_peers(mut self, client: &Client) -> Probe {
        let mut requests = Vec::new();
        for peer in &self.evidence {
            let is_down = |node: &NodeId| peer.links.iter().any(|link| link.node == node.0 && link.is_down);
            if !self.missing.iter().all(is_down) {
                let extension = Extension::StopEvidence(StopEvidenceRequest {});
                let request = client.node_status_with(NodeId(peer.node), extension);
                requests.push(tokio::time::timeout(TIMEOUT, request));
            }
        }
        let responses = futures_util::future::join_all(requests).await;
        for evidence in responses.into_iter().filter_map(|response| response.ok()?.ok()?.1.stop_evidence) {
            self.out_of_reach
                .extend(evidence.reached.iter().filter_map(|node| self.missing.take(&NodeId(*node))));
        }
        self
    }

    /// The node that leads `shard` according to the report with the highest term, unless that node is missing.
    pub(crate) fn leader(&self, client: &Client, shard: ShardId) -> Option<NodeId> {
        let reports = self.statuses.values().flat_map(|status| &status.replicas);
        let newest = reports.filter(|report| report.shard == shard.0).max_by_key(|report| report.term)?;
        let map = client.map();
        let leader = map.shard(shard)?.replicas.iter().find(|it| it.replica.0 == newest.leader_replica)?;
        Some(leader.node).filter(|node| !self.missing.contains(node))
    }

    /// Whether the meta shard has a majority, and a leader that only this client cannot reach.
    pub(crate) fn is_leader_out_of_reach(&self, client: &Client) -> bool {
        self.has_meta_majority(client)
            && self.leader(client, ShardId::META).is_some_and(|leader| self.out_of_reach.contains(&leader))
    }

    /// Names the members that are out of reach, if there are any.
    pub fn reach_message(&self, client: &Client) -> Option<HealthMessage> {
        let (_, address) = client.members().into_iter().find(|(node, _)| self.out_of_reach.contains(node))?;
        let nodes: Vec<NodeId> = self.out_of_reach.iter().copied().collect();
        let text = format!("this machine cannot reach {}, but other members can", format_nodes(&nodes));
        let hint = match address.to_string().parse::<SocketAddr>() {
            Ok(_) => format!("let UDP pass from this machine to {address}"),
            Err(_) => format!("check that this machine can resolve {address} in DNS, and that UDP passes"),
        };
        Some(HealthMessage::new(Topic::OutOfReach, Severity::Bad, text, hint))
    }

    /// Whether a majority of the meta shard's voters has responded.
    pub fn has_meta_majority(&self, client: &Client) -> bool {
        client.map().shard(ShardId::META).is_some_and(|meta| {
            let voters = || meta.replicas.iter().filter(|replica| replica.voter);
            2 * voters().filter(|voter| !self.missing.contains(&voter.node)).count() > voters().count()
        })
    }

    /// Whether a member claims to lead the meta shard. A leader that has noticed the loss of its quorum keeps its state,
    /// but names no leader.
    pub(crate) fn has_meta_leader(&self) -> bool {
        let mut replicas = self.statuses.values().flat_map(|status| &status.replicas);
        replicas.any(|replica| {
            replica.shard == ShardId::META.0
                && replica.is_leader()
                && replica.leader_replica == replica.replica
        })
    }
}

/// Queries all members in parallel.
pub async fn members(client: &Client) -> Probe {
    members_within(client, TIMEOUT).await
}

/// Like [`members`], but gives each member only `timeout` to respond.
pub async fn members_within(client: &Client, timeout: Duration) -> Probe {
    ask_members(client, timeout, &Extension::Workers(WorkersRequest {})).await
}

/// Sends each member a status request with `extension`.
#[compile_once]
pub(crate) async fn ask_members(client: &Client, timeout: Duration, extension: &Extension) -> Probe {
    let nodes = client.members().into_iter().map(|(node, _)| node);
    let requests = nodes.map(|node| async move {
        (node, tokio::time::timeout(timeout, client.node_status_with(node, extension.clone())).await)
    });
    let mut probe = Probe::default();
    for (node, response) in futures_util::future::join_all(requests).await {
        let silence = Cause::NoAnswer { who: node.to_string(), waited_ms: timeout.as_millis() as u64 };
        probe.record(node, response.unwrap_or(Err(Error::TimedOut(silence))));
    }
    probe
}

/// Names the shards that have no quorum without the `missing` members, and those members. `None` if every shard has
/// a quorum.
pub fn lost_quorum(client: &Client, missing: &BTreeSet<NodeId>) -> Option<String> {
    let map = client.map();
    let lost = map.shards().filter(|route| {
        let voters = || route.replicas.iter().filter(|replica| replica.voter);
        2 * voters().filter(|voter| missing.contains(&voter.node)).count() >= voters().count()
    });
    let lost: Vec<ShardId> = lost.map(|route| route.shard).collect();
    let subject = match &lost[..] {
        [] => return None,
        // The missing members may be healthy, and the tunnel's entry node cut off.
        _ if lost.contains(&ShardId::META) && client.tunnel_entry().is_some() => {
            let reached = map.members().map(|(node, _)| node).filter(|node| !missing.contains(node));
            format!("the nodes that the TCP tunnel reaches ({}) have", format_nodes(&Vec::from_iter(reached)))
        }
        _ if lost.contains(&ShardId::META) => "the cluster has".to_owned(),
        [shard] => format!("{shard} has"),
        _ if lost.len() > NAMED_MAX => format!("{} shards have", lost.len()),
        _ => format!("{} have", lost.iter().map(ShardId::to_string).collect::<Vec<_>>().join(", ")),
    };
    let nodes = client.members().into_iter().filter(|(node, _)| missing.contains(node));
    let nodes: Vec<String> = nodes.map(|(node, address)| format!("{node} ({address})")).collect();
    Some(format!("{subject} no quorum: no response from {}", nodes.join(", ")))
}
