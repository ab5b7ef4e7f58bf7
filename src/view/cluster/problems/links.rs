//! The problems of the network: broken links and unreachable addresses.
//!
//! A down link is a problem only if nothing else explains it. The node at its other end must be running, at an address
//! that works, and must not have just started or resumed. A node that the meta leader does not hear from counts as
//! running if another node reaches it.

use std::collections::BTreeMap;

use nodenomad_model::id::NodeId;
use nodenomad_model::reports::state::{NodeCondition, ReplicaState};
use nodenomad_model::wording::counted;
use nodenomad_net::wire::{AddressEvidence, LinkEvidence, NodeEvidence};

use super::{Evidence, Problem, ProblemKind, Subject};
use crate::cluster::{NodeView, ShardView};
use crate::escape;
use crate::message::{HealthMessage, Topic};
use crate::severity::Severity;

/// A link must have been down for this long, in milliseconds. By then, a node that has crashed is known as silent.
const BROKEN_AFTER_MS: u64 = 5_000;
/// The time that peers get to reconnect to a node that has started or resumed, in milliseconds.
pub(crate) const RECONNECT_MS: u64 = 10_000;
/// A message names at most this many peers.
const NAMED_MAX: usize = 3;

/// A down link that nothing else explains.
struct Broken<'a> {
    link: &'a LinkEvidence,
    /// A node that reaches the other end, if that end is silent.
    witness: Option<u64>,
}

/// Lists the unreachable addresses, and then the broken links with one problem per node.
pub(super) fn find(evidence: Evidence<'_>) -> Vec<Problem> {
    let up = || evidence.nodes.iter().filter(|node| node.is_up());
    let observers = || up().filter_map(|node| evidence.observed.get(&node.id).copied());
    let mut problems: Vec<Problem> = observers().filter_map(address_problem).collect();
    let mut broken: BTreeMap<(u64, u64), Broken<'_>> = BTreeMap::new();
    for to in evidence.nodes {
        let observed = evidence.observed.get(&to.id).copied();
        let witness = match to.state {
            NodeCondition::Silent => observers().find(|other| reaches(other, to.id)).map(|other| other.node),
            _ => None,
        };
        let is_settled = to.is_up()
            && observed.map_or(to.uptime_ms, |observed| observed.running_ms) >= RECONNECT_MS
            && observed.and_then(unreachable_address).is_none();
        for from in observers().filter(|_| is_settled || witness.is_some()) {
            let link = link_to(from, to.id).filter(|link| link.is_down && link.for_ms >= BROKEN_AFTER_MS);
            broken.extend(link.map(|link| ((from.node, to.id), Broken { link, witness })));
        }
    }
    for from in up() {
        let links = broken.range((from.id, 0)..=(from.id, u64::MAX));
        // Loss in one direction takes both directions down, and the node with the lower ID reports that.
        let links = links.filter(|((_, to), _)| from.id < *to || !broken.contains_key(&(*to, from.id)));
        let links: Vec<&Broken<'_>> = links.map(|(_, link)| link).collect();
        // Without a quorum, every node is cut off.
        let observed = evidence.observed.get(&from.id).copied().filter(|_| evidence.outage.is_none());
        problems.extend(link_problem(NodeId(from.id), &links).or_else(|| cut_off_problem(observed?)));
    }
    problems
}

fn link_to(from: &NodeEvidence, to: u64) -> Option<&LinkEvidence> {
    from.links.iter().find(|link| link.node == to)
}

/// Whether `from` has reached `to` without a loss for a while. A node with an unreachable address may not know all members.
fn reaches(from: &NodeEvidence, to: u64) -> bool {
    from.running_ms >= RECONNECT_MS
        && from.address.is_none()
        && link_to(from, to).is_none_or(|link| !link.is_down && link.for_ms >= BROKEN_AFTER_MS)
}

pub(crate) fn unreachable_address(observed: &NodeEvidence) -> Option<&AddressEvidence> {
    observed.address.as_ref().filter(|address| !address.failure.is_empty())
}

fn address_problem(observed: &NodeEvidence) -> Option<Problem> {
    let AddressEvidence { address, failure, .. } = unreachable_address(observed)?;
    let id = NodeId(observed.node);
    let text = escape::value(
        format!("{id}: no peer reaches its advertised address {address}: {failure}").as_bytes(),
    );
    let hint = format!("restart {id} with the right --advertise, or let UDP through to that address");
    let message = HealthMessage::new(Topic::Address(id), Severity::Bad, text, hint);
    Some(Problem { kind: ProblemKind::AddressUnreachable, subject: Subject::Node(id, message) })
}

fn cut_off_problem(observed: &NodeEvidence) -> Option<Problem> {
    let cause = Some(&observed.cut_off).filter(|cause| !cause.is_empty())?;
    let id = NodeId(observed.node);
    let text = escape::value(format!("{id} {cause}, and refuses requests").as_bytes());
    let hint =
        format!("check the network of {id} for packet loss and an MTU below 1280; see nomad node links");
    let message = HealthMessage::new(Topic::Links(id), Severity::Bad, text, hint);
    Some(Problem { kind: ProblemKind::LinkDown, subject: Subject::Node(id, message) })
}

fn link_problem(from: NodeId, links: &[&Broken<'_>]) -> Option<Problem> {
    let first = links.first()?;
    let to = NodeId(first.link.node);
    let names: Vec<String> =
        links.iter().take(NAMED_MAX).map(|it| NodeId(it.link.node).to_string()).collect();
    let names = names.join(", ");
    let subject = match links.len() {
        1 => format!("the link from {from} to {to} is"),
        2..=NAMED_MAX => format!("the links from {from} to {names} are"),
        count => format!("the links from {from} to {names} and {} more are", count - NAMED_MAX),
    };
    let note =
        first.witness.map(|witness| format!("; {to} seems silent, but {} reaches it", NodeId(witness)));
    let cause = escape::value(first.link.cause.as_bytes());
    let text = format!("{subject} down: {cause}{}", note.unwrap_or_default());
    let hint = format!("let UDP pass both ways between {from} and {to}; see nomad node links");
    let message = HealthMessage::new(Topic::Links(from), Severity::Bad, text, hint);
    let peers = links.iter().map(|it| NodeId(it.link.node)).collect();
    Some(Problem { kind: ProblemKind::LinkDown, subject: Subject::Links(from, peers, message) })
}

/// Names the nodes that are up, but whose replicas do not keep up. The shards' own problems make the cluster unhealthy.
pub(crate) fn lag_messages(nodes: &[NodeView], shards: &[ShardView]) -> Vec<HealthMessage> {
    let mut counts: BTreeMap<u64, u64> = BTreeMap::new();
    for replica in shards.iter().flat_map(|shard| &shard.replicas) {
        if replica.state == ReplicaState::Silent {
            *counts.entry(replica.node).or_default() += 1;
        }
    }
    let message = |node: &NodeView| {
        let id = NodeId(node.id);
        let text = format!(
            "{id}: {} no progress",
            counted(*counts.get(&node.id)?, "replica makes", "replicas make")
        );
        let hint = format!("nomad node links; if no link is down, check the disk and the log of {id}");
        Some(HealthMessage::new(Topic::Lag(id), Severity::Warning, text, hint))
    };
    nodes.iter().filter(|node| node.is_up()).filter_map(message).collect()
}
