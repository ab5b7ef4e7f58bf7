//! Formation from a service registry, whose addresses take the place of the list of founders.
//!
//! A registry can be incomplete, so it never shows that no cluster exists, and founding needs the operator's request.
//! It can only show the opposite: a node waits while any listed address might belong to a member. The addresses are
//! not trusted, because the secret or the members' certificates authenticate each peer.
//!
//! ## Invariants and what guards each
//!
//! - A node founds only on request, if it is listed, and if every listed peer has answered that it is empty: guarded by
//!   `tests::only_a_request_and_empty_peers_allow_founding`,
//!   `cluster::formation::registry::lost_disk_founds_no_second_cluster`.
//! - Of the nodes that have that request and see the same addresses, only one founds: guarded by
//!   `cluster::formation::registry::one_of_several_bootstrapping_nodes_founds`.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use nodenomad_model::schedule::formation::decision::{self, Decision, LISTEN_MS, Probe};
use nodenomad_model::schedule::formation::reason::WaitReason;
use nodenomad_model::wire::CandidateState;
use nodenomad_net::transport::{Address, Transport};
use tokio::time::sleep;

use crate::meta::addresses::{self, AddressBook};

/// The pause between two lookups of a member that has lost contact with its cluster.
const SEARCH_INTERVAL: Duration = Duration::from_secs(2);
/// The number of silent peers that a reason names.
const NAMED_PEERS_MAX: usize = 3;

/// A source of the addresses of nodes, whether or not they are members.
pub trait Registry: Debug + Send + Sync {
    /// Returns the current addresses. An error is shown at `/readyz`, so it must not contain secrets.
    fn addresses(&self) -> BoxFuture<'_, Result<Vec<Address>, String>>;
}

/// Like [`decision::decide`], for the probes of a registry's addresses. `failure` is the error of the lookup. An error
/// is a reason to wait.
pub fn decide(
    own: &CandidateState,
    listened_ms: u64,
    probes: &[Probe],
    failure: Option<String>,
) -> Result<Decision, String> {
    if probes.iter().any(|probe| probe.member().is_some()) {
        return Ok(decision::decide(own, listened_ms, probes));
    }
    match failure.or_else(|| founding_obstacle(own, probes)) {
        Some(reason) => Err(reason),
        None if listened_ms < LISTEN_MS => Ok(Decision::Wait(WaitReason::Listening)),
        // The cluster starts with one node, as on a LAN.
        None => Ok(decision::decide(own, listened_ms, &[])),
    }
}

/// Returns why a node that has found no member must not found a cluster.
fn founding_obstacle(own: &CandidateState, probes: &[Probe]) -> Option<String> {
    // Unlike on a LAN, a peer with another secret was listed on purpose, so this node's secret may be the wrong one.
    let silent = probes.iter().filter_map(|probe| Some(probe.answer.as_ref().err()?.describe(&probe.name)));
    let silences: String = silent.take(NAMED_PEERS_MAX).map(|silence| "; ".to_owned() + &silence).collect();
    let no_member =
        format!("no member responds at the addresses from --peers ({} listed){silences}", probes.len());
    if !silences.is_empty() && own.confirmed {
        return Some(format!("{no_member}; --bootstrap waits until all of them respond"));
    }
    if !own.confirmed {
        let may_found = own.expected_cluster.is_empty();
        return Some(
            no_member + if may_found { "; the first node of a new cluster needs --bootstrap" } else { "" },
        );
    }
    // A registry that is failing can look empty. Also, the other nodes can defer only to a founder that they see.
    if probes.iter().filter_map(Probe::candidate).all(|peer| peer.directory != own.directory) {
        return Some(format!("{no_member}; --bootstrap waits until this node is listed"));
    }
    let peers = probes.iter().filter_map(|probe| Some((probe.name.as_str(), probe.candidate()?)));
    std::iter::once(("this node", own)).chain(peers).find_map(|(name, peer)| {
        if peer.joining {
            Some(WaitReason::NotEmpty(name.to_owned()).to_string())
        } else if !peer.expected_cluster.is_empty() {
            Some(WaitReason::Expects(name.to_owned(), peer.expected_cluster.clone()).to_string())
        } else {
            let is_first = peer.confirmed && peer.directory < own.directory;
            is_first.then(|| format!("{name} also has --bootstrap, and creates the cluster"))
        }
    })
}

/// Looks for the other members whenever this member finds no meta leader, as after all addresses have changed.
pub async fn search(registry: Arc<dyn Registry>, book: Arc<AddressBook>, dialer: Arc<dyn Transport>) {
    loop {
        sleep(SEARCH_INTERVAL).await;
        if !book.is_leader_found() {
            // The registry logs its own errors.
            let found = registry.addresses().await.unwrap_or_default();
            addresses::probe(&book, &found, &*dialer, false).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use nodenomad_model::schedule::formation::decision::Origin;
    use nodenomad_model::schedule::formation::reason::Silence;
    use nodenomad_model::version::SUPPORTED;
    use nodenomad_model::wire::{MemberState, peer_state::Stage};

    use super::*;

    fn empty(directory: u64, confirmed: bool) -> CandidateState {
        CandidateState { directory, confirmed, versions: SUPPORTED.to_wire(), ..CandidateState::default() }
    }

    fn probe(answer: Result<Stage, Silence>) -> Probe {
        Probe { name: "b:1".to_owned(), address: "b:1".to_owned(), origin: Origin::Listed, answer }
    }

    #[test]
    fn only_a_request_and_empty_peers_allow_founding() {
        let own = empty(2, true);
        let itself = || probe(Ok(Stage::Candidate(own.clone())));
        let with_peer = |answer| decide(&own, LISTEN_MS, &[itself(), probe(answer)], None);
        for peer in [own.clone(), empty(1, false), empty(3, true)] {
            assert!(matches!(with_peer(Ok(Stage::Candidate(peer))), Ok(Decision::Found(_))));
        }
        let joining = CandidateState { joining: true, ..empty(3, false) };
        let expecting = CandidateState { expected_cluster: "c".to_owned(), ..empty(3, false) };
        for (answer, text) in [
            (Err(Silence::NoAnswer), "no answer from b:1"),
            (Err(Silence::OtherSecret), "b:1 has a different secret"),
            (Ok(Stage::Candidate(joining)), "b:1 has begun to join"),
            (Ok(Stage::Candidate(expecting)), "b:1 expects cluster c"),
            (Ok(Stage::Candidate(empty(1, true))), "b:1 also has --bootstrap"),
        ] {
            assert!(with_peer(answer).unwrap_err().contains(text), "{text}");
        }
        assert!(matches!(with_peer(Ok(Stage::Member(MemberState::default()))), Ok(Decision::Join(_))));

        for others in [Vec::new(), vec![probe(Ok(Stage::Candidate(empty(3, true))))]] {
            assert!(
                decide(&own, LISTEN_MS, &others, None).unwrap_err().contains("until this node is listed")
            );
        }
        assert!(matches!(decide(&own, LISTEN_MS, &[itself()], None), Ok(Decision::Found(_))));
        assert_eq!(decide(&own, LISTEN_MS - 1, &[itself()], None), Ok(Decision::Wait(WaitReason::Listening)));
        assert_eq!(decide(&own, LISTEN_MS, &[], Some("down".to_owned())), Err("down".to_owned()));
        assert!(decide(&empty(2, false), LISTEN_MS, &[], None).unwrap_err().contains("needs --bootstrap"));
    }
}
