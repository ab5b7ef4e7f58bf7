//! Decides from one poll of the founders whether a node without a cluster joins one, founds one, or waits.
//!
//! A node joins if any peer is a member. Founding needs *all* founders instead of a majority, because two empty nodes
//! may have lost their disks while the unreachable third holds the data.
//!
//! ## Invariants and what guards each
//!
//! - A node founds only if every founder has answered that it is empty: guarded by
//!   `model::schedule::formation::tests::only_empty_founders_found`.
//! - Of founders with the same list, only one founds: guarded by
//!   `model::schedule::formation::tests::only_the_first_founder_founds`.
//! - A node without a list founds only on the operator's request: guarded by
//!   `model::schedule::formation::tests::node_without_a_list_founds_only_on_request`.

use std::collections::BTreeSet;

use bytes::Bytes;

use super::reason::{Silence, WaitReason};
use crate::version::{ClusterVersion, VersionRange};
use crate::wire::peer_state::Stage;
use crate::wire::{CandidateState, MemberState};

/// The maximum number of names on the list of founders.
pub const FOUNDERS_MAX: usize = 16;
/// A shorter list founds a cluster only with `--single-node`.
pub const FOUNDERS_MIN: usize = 3;
/// How long a node listens before it agrees to found a cluster, in milliseconds. Members that are not on the list
/// poll it, and so reveal their cluster.
pub const LISTEN_MS: u64 = 3_000;

/// How a node learned of a peer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Origin {
    /// A name on the list that stands for one machine.
    Listed,
    /// One of several addresses of a name on the list.
    Shared,
    /// The peer is a member that has polled this node.
    Caller,
}

/// The result of polling one peer.
#[derive(Clone, Debug, PartialEq)]
pub struct Probe {
    /// The name on the list, or the advertised address of a caller.
    pub name: String,
    /// The address at which the peer was polled.
    pub address: String,
    /// How this node learned of the peer.
    pub origin: Origin,
    /// The peer's authenticated answer.
    pub answer: Result<Stage, Silence>,
}

/// What a node without a cluster does next.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Decision {
    /// Ask the meta leader of an existing cluster for admission.
    Join(JoinTarget),
    /// Ask all founders for a promise, and then create the cluster.
    Found(Founding),
    /// Poll again.
    Wait(WaitReason),
}

/// The meta leader that a node asks for admission.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct JoinTarget {
    /// The cluster ID.
    pub cluster_id: String,
    /// The leader's address.
    pub address: String,
    /// The hash of the leader's public key, according to a member that has proved the secret.
    pub key_hash: Bytes,
}

/// The founders' agreement to create a cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Founding {
    /// The highest cluster version that all founders support.
    pub version: ClusterVersion,
    /// The IDs of the founders' data directories, in the order of the list.
    pub directories: Vec<u64>,
}

impl Probe {
    /// Returns the peer's state if it is a member.
    pub fn member(&self) -> Option<&MemberState> {
        match &self.answer {
            Ok(Stage::Member(member)) => Some(member),
            _ => None,
        }
    }

    /// Returns the peer's state if it does not belong to a cluster.
    pub fn candidate(&self) -> Option<&CandidateState> {
        match &self.answer {
            Ok(Stage::Candidate(candidate)) => Some(candidate),
            _ => None,
        }
    }
}

/// Decides the next action of a node that has been listening for `listened_ms`. `probes` covers every name on the
/// node's list, including its own, or else the addresses that are announced on its LAN.
pub fn decide(own: &CandidateState, listened_ms: u64, probes: &[Probe]) -> Decision {
    let members: Vec<_> = probes.iter().filter_map(|probe| Some((probe, probe.member()?))).collect();
    let decision = match members.is_empty() {
        false => join_target(own, &members).map(Decision::Join),
        true if own.founders.is_empty() => founding_alone(own, listened_ms, probes).map(Decision::Found),
        true => founding(own, listened_ms, probes).map(Decision::Found),
    };
    decision.unwrap_or_else(Decision::Wait)
}

/// Returns true if every founder has promised to wait for the cluster with this ID.
pub fn is_promised(cluster_id: &str, probes: &[Probe]) -> bool {
    probes.iter().all(|probe| probe.candidate().is_some_and(|peer| peer.promised == cluster_id))
}

/// Returns true if a node is allowed to promise `founder` that it waits for the cluster with this ID.
pub fn can_promise(own: &CandidateState, founder: &CandidateState, cluster_id: &str) -> bool {
    let is_free = own.promised.is_empty() || own.promised == cluster_id;
    let is_empty = !own.joining && own.expected_cluster.is_empty();
    is_free && is_empty && own.obstacle.is_empty() && own.founders == founder.founders
}

/// Returns the name by which a later node is recognized as this node's replacement.
///
/// An IP address is a name only if it is on the list. Any other address may be dynamic, and a new machine could get
/// it while its previous owner restarts.
pub fn stable_name(own: &CandidateState, advertised: &str, probes: &[Probe]) -> Option<String> {
    let is_listed = own.founders.iter().any(|name| name == advertised);
    let is_own = |probe: &&Probe| {
        probe.origin == Origin::Listed
            && probe.candidate().is_some_and(|peer| peer.directory == own.directory)
    };
    match is_listed || advertised.parse::<std::net::SocketAddr>().is_err() {
        true => Some(advertised.to_owned()),
        false => probes.iter().find(is_own).map(|probe| probe.name.clone()),
    }
}

fn join_target(own: &CandidateState, members: &[(&Probe, &MemberState)]) -> Result<JoinTarget, WaitReason> {
    let expected = &own.expected_cluster;
    let clusters: BTreeSet<&str> = members.iter().map(|(_, member)| member.cluster_id.as_str()).collect();
    if expected.is_empty() && clusters.len() > 1 {
        let all = members.iter().map(|(probe, member)| format!("{} to {}", probe.name, member.cluster_id));
        return Err(WaitReason::SeveralClusters(all.collect::<Vec<_>>().join(", ")));
    }
    // A member with a shorter history may be an outdated copy, which would assign node IDs a second time.
    let best = members
        .iter()
        .filter(|(_, member)| expected.is_empty() || member.cluster_id == *expected)
        .max_by_key(|(_, member)| (member.highest_node, member.refusal.is_empty(), member.leader.is_empty()));
    let Some((probe, member)) = best else {
        let (probe, member) = members[0];
        return Err(WaitReason::OtherCluster(
            probe.name.clone(),
            member.cluster_id.clone(),
            expected.clone(),
        ));
    };
    let cluster_id = member.cluster_id.clone();
    if !own.promised.is_empty() && own.promised != cluster_id {
        return Err(WaitReason::Promised(own.promised.clone()));
    }
    if !member.refusal.is_empty() {
        return Err(WaitReason::NotAdmitted(probe.name.clone(), cluster_id, member.refusal.clone()));
    }
    let address = if member.leader.is_empty() { &probe.address } else { &member.leader };
    Ok(JoinTarget { cluster_id, address: address.clone(), key_hash: member.leader_key_hash.clone() })
}

fn founding(own: &CandidateState, listened_ms: u64, probes: &[Probe]) -> Result<Founding, WaitReason> {
    let founders = empty_founders(own, probes)?;
    if founders.iter().all(|(_, peer)| peer.directory != own.directory) {
        return Err(WaitReason::NotListed);
    }
    if let Some((name, peer)) = founders.iter().find(|(_, peer)| peer.founders != own.founders) {
        return Err(WaitReason::OtherList(name.to_string(), peer.founders.join(",")));
    }
    if founders.len() < FOUNDERS_MIN && !own.single_node {
        return Err(WaitReason::TooFew);
    }
    // The deadline must hold on every founder, so that one slow clock or one renewed file authorizes nothing.
    if !founders.iter().any(|(_, peer)| peer.confirmed)
        && let Some((name, _)) = founders.iter().find(|(_, peer)| !peer.within_deadline)
    {
        return Err(WaitReason::Unauthorized(name.to_string()));
    }
    let ranges = || founders.iter().map(|(_, peer)| VersionRange::from_wire(peer.versions));
    let is_common = |version: &ClusterVersion| ranges().all(|range| range.contains(*version));
    let version = ranges().map(|range| range.highest).min().filter(is_common);
    let version = version.ok_or(WaitReason::NoCommonVersion)?;
    if listened_ms < LISTEN_MS {
        return Err(WaitReason::Listening);
    }
    let objects = |peer: &CandidateState| peer.directory != own.directory && !peer.obstacle.is_empty();
    if let Some((name, peer)) = founders.iter().find(|(_, peer)| objects(peer)) {
        return Err(WaitReason::PeerWaits(name.to_string(), peer.obstacle.clone()));
    }
    match founders.iter().min_by_key(|(name, _)| *name) {
        Some((name, first)) if first.directory != own.directory => Err(WaitReason::Founder(name.to_string())),
        _ => Ok(Founding { version, directories: founders.iter().map(|(_, peer)| peer.directory).collect() }),
    }
}

/// Without a list, no set of nodes can testify that no cluster exists. The operator must say so, and every announced
/// node must have shown that it belongs elsewhere.
fn founding_alone(own: &CandidateState, listened_ms: u64, probes: &[Probe]) -> Result<Founding, WaitReason> {
    let is_foreign = |probe: &Probe| probe.answer == Err(Silence::OtherSecret);
    if !own.confirmed || own.joining || !own.expected_cluster.is_empty() || !probes.iter().all(is_foreign) {
        let silences =
            probes.iter().filter_map(|probe| Some(probe.answer.as_ref().err()?.describe(&probe.name)));
        return Err(WaitReason::NoMemberOnLan(silences.map(|silence| format!("; {silence}")).collect()));
    }
    if listened_ms < LISTEN_MS {
        return Err(WaitReason::NoMemberOnLan(String::new()));
    }
    Ok(Founding { version: VersionRange::from_wire(own.versions).highest, directories: vec![own.directory] })
}

/// Returns the name and state of every founder, if all of them are present, distinct and empty.
fn empty_founders<'a>(
    own: &'a CandidateState,
    probes: &'a [Probe],
) -> Result<Vec<(&'a str, &'a CandidateState)>, WaitReason> {
    if let Some(shared) = probes.iter().find(|probe| probe.origin == Origin::Shared) {
        return Err(WaitReason::SharedName(shared.name.clone()));
    }
    let (mut founders, mut missing) = (Vec::new(), Vec::new());
    for name in &own.founders {
        match probes.iter().find(|probe| probe.name == *name).map(|probe| &probe.answer) {
            Some(Ok(Stage::Candidate(peer))) => founders.push((name.as_str(), peer)),
            Some(Err(silence)) => missing.push(silence.describe(name)),
            Some(Ok(Stage::Member(_))) | None => missing.push(Silence::NoAnswer.describe(name)),
        }
    }
    if !missing.is_empty() {
        let (present, total) = (founders.len(), own.founders.len());
        return Err(WaitReason::Absent { present, total, missing: missing.join("; ") });
    }
    for (name, peer) in std::iter::once(&("this node", own)).chain(&founders) {
        if peer.joining {
            return Err(WaitReason::NotEmpty(name.to_string()));
        }
        if !peer.expected_cluster.is_empty() {
            return Err(WaitReason::Expects(name.to_string(), peer.expected_cluster.clone()));
        }
    }
    for (at, (name, peer)) in founders.iter().enumerate() {
        if let Some((other, _)) = founders[..at].iter().find(|(_, other)| other.directory == peer.directory) {
            return Err(WaitReason::SameDirectory(other.to_string(), name.to_string()));
        }
    }
    Ok(founders)
}
