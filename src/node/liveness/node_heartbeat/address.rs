//! Tests of advertised addresses: members connect to each other's addresses, and return the results.
//!
//! A node can open connections although its own address is wrong, and the connection pool falls back to a member's
//! earlier addresses. Working links therefore do not show that clients can reach a node. Each heartbeat names the
//! sender's address, and the receiver tests it every [`TEST_INTERVAL`]. An open connection to that address counts as a
//! success, so a healthy cluster makes no extra connections.
//!
//! Only heartbeats start tests, so a node that is down or cut off collects no failures. Only the address in the heartbeat
//! is tested, so a move at a restart is no failure, and neither is the source address that a NAT gives to the sender.
//!
//! ## Invariants and what guards each
//!
//! - An address is unreachable only if every responding peer has failed to connect: guarded by
//!   `tests::address_is_unreachable_only_if_every_peer_says_so`.
//! - A node with a wrong address is not ready, and gets no replica or leadership: guarded by
//!   `cluster::links::member_restarted_with_a_wrong_address_is_not_ready_and_leads_nothing`,
//!   `cluster::links::joiner_with_a_wrong_address_does_not_block_a_repair`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::readiness::{Hold, Readiness};
use nodenomad_model::id::NodeId;
use nodenomad_net::exec::Exec;
use nodenomad_net::peers::Peers;
use nodenomad_net::transport::{Address, ConnectError};
use nodenomad_net::wire::{AddressEvidence, AddressTest, NodeHeartbeatReply};

use super::NODES_MAX;
use super::links::describe;

/// The interval between two tests of one address.
const TEST_INTERVAL: Duration = Duration::from_secs(5);

/// Whether the peers reach this node at its advertised address.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AddressState {
    /// The node has just started, and its peers are testing the address.
    Untested,
    /// A peer reaches the address, or no peer can tell.
    Reachable,
    Unreachable {
        since: Instant,
        cause: String,
    },
}

impl AddressState {
    /// The state after a round of heartbeats. `responses` has an item for each link that is not down.
    fn next(&self, responses: &[Option<&NodeHeartbeatReply>]) -> AddressState {
        let mut failures = Vec::new();
        for response in responses.iter().flatten() {
            match &response.address {
                Some(test) if !test.is_complete => {}
                Some(test) if !test.failure.is_empty() => failures.push(&test.failure),
                _ => return AddressState::Reachable,
            }
        }
        match (self, failures.first()) {
            (AddressState::Unreachable { .. }, _) => self.clone(),
            _ if failures.len() < responses.len() => self.clone(),
            (_, Some(cause)) => {
                AddressState::Unreachable { since: Instant::now(), cause: String::clone(cause) }
            }
            (_, None) => AddressState::Reachable,
        }
    }
}

/// This node's advertised address, and what its peers have found there.
pub struct OwnAddress {
    pub(super) address: String,
    state: watch::Sender<AddressState>,
}

impl OwnAddress {
    pub(super) fn new(address: String) -> OwnAddress {
        OwnAddress { address, state: watch::Sender::new(AddressState::Untested) }
    }

    pub fn state(&self) -> AddressState {
        self.state.borrow().clone()
    }

    pub(super) fn update(&self, responses: &[Option<&NodeHeartbeatReply>]) {
        let before = self.state();
        let after = before.next(responses);
        if after == before {
            return;
        }
        if let AddressState::Unreachable { cause, .. } = &after {
            tracing::warn!(address = %self.address, %cause, "no peer reaches this node at its advertised address");
        } else if before != AddressState::Untested {
            tracing::info!(address = %self.address, "a peer reaches this node at its advertised address again");
        }
        self.state.send_replace(after);
    }

    /// Returns `None` if the address is reachable.
    pub fn evidence(&self) -> Option<AddressEvidence> {
        let untested = AddressEvidence { address: self.address.clone(), ..AddressEvidence::default() };
        match self.state() {
            AddressState::Reachable => None,
            AddressState::Untested => Some(untested),
            AddressState::Unreachable { since, cause } => Some(AddressEvidence {
                failure: cause,
                for_ms: since.elapsed().as_millis() as u64,
                ..untested
            }),
        }
    }

    /// Holds `readiness` from now on, whenever the address is not reachable. The caller must run the returned future.
    pub fn gate(&self, readiness: Readiness) -> impl Future<Output = ()> + Send + use<> {
        let address = self.address.clone();
        let mut states = self.state.subscribe();
        let mut held = hold_for(&readiness, &address, &states.borrow_and_update());
        async move {
            while states.changed().await.is_ok() {
                // A new hold, because the reason of the newest one is shown.
                let next = hold_for(&readiness, &address, &states.borrow_and_update());
                drop(std::mem::replace(&mut held, next));
            }
        }
    }
}

fn hold_for(readiness: &Readiness, address: &str, state: &AddressState) -> Option<Hold> {
    if *state == AddressState::Reachable {
        return None;
    }
    let hold = readiness.hold(format!("waiting for a peer to connect to {address}"));
    if let AddressState::Unreachable { cause, .. } = state {
        hold.blocked(format!("no peer reaches the advertised address {address}: {cause}"));
    }
    Some(hold)
}

/// Tests the addresses of the members that send heartbeats to this node.
pub(super) struct AddressTester {
    peers: Peers,
    exec: Exec,
    targets: Mutex<BTreeMap<NodeId, Target>>,
}

struct Target {
    address: Address,
    incarnation: u64,
    requested_at: Instant,
    tested_at: Option<Instant>,
    /// Shared with the test in progress, if there is one.
    result: Arc<Mutex<AddressTest>>,
}

impl AddressTester {
    pub fn new(peers: Peers, exec: Exec) -> AddressTester {
        AddressTester { peers, exec, targets: Mutex::default() }
    }

    /// Returns the latest result for this address of this incarnation, and starts a test if one is due.
    pub fn request(&self, node: NodeId, incarnation: u64, address: Address) -> AddressTest {
        let mut targets = self.targets.lock();
        if self.peers.is_connected_at(node, &address) {
            targets.remove(&node);
            return AddressTest { is_complete: true, failure: String::new() };
        }
        if targets.get(&node).is_none_or(|known| known.incarnation != incarnation || known.address != address)
        {
            if targets.len() >= NODES_MAX {
                return AddressTest::default();
            }
            let result = Arc::default();
            targets.insert(
                node,
                Target { address, incarnation, requested_at: Instant::now(), tested_at: None, result },
            );
        }
        let target = targets.get_mut(&node).expect("the target was found or inserted above");
        target.requested_at = Instant::now();
        let is_testing = Arc::strong_count(&target.result) > 1;
        if !is_testing && target.tested_at.is_none_or(|at| at.elapsed() >= TEST_INTERVAL) {
            target.tested_at = Some(Instant::now());
            self.exec.spawn(test(self.peers.clone(), node, target.address.clone(), target.result.clone()));
        }
        target.result.lock().clone()
    }

    /// Drops the results for nodes whose heartbeats have stopped, because they say nothing about the time after that.
    pub fn expire(&self) {
        self.targets.lock().retain(|_, target| target.requested_at.elapsed() < TEST_INTERVAL);
    }
}

async fn test(peers: Peers, node: NodeId, address: Address, result: Arc<Mutex<AddressTest>>) {
    let failure = match peers.test_address(node, &address).await {
        // A member that turns this node away is at its address all the same.
        Ok(()) | Err(ConnectError::Full { .. } | ConnectError::Refused { .. }) => String::new(),
        Err(error) => describe(&error),
    };
    *result.lock() = AddressTest { is_complete: true, failure };
}

#[cfg(test)]
mod tests {
    use super::*;

    fn response(is_complete: bool, failure: &str) -> NodeHeartbeatReply {
        let address = Some(AddressTest { is_complete, failure: failure.to_owned() });
        NodeHeartbeatReply { address, ..NodeHeartbeatReply::default() }
    }

    #[tokio::test(start_paused = true)]
    async fn address_is_unreachable_only_if_every_peer_says_so() {
        use AddressState::{Reachable, Unreachable, Untested};
        let failed = response(true, "no route");
        let reached = response(true, "");
        let pending = response(false, "");
        let untested = NodeHeartbeatReply::default();
        let unreachable = Unreachable { since: Instant::now(), cause: "no route".to_owned() };
        for state in [Untested, Reachable, unreachable.clone()] {
            assert_eq!(state.next(&[Some(&failed), Some(&failed)]), unreachable);
            assert_eq!(state.next(&[Some(&failed), Some(&reached)]), Reachable);
            assert_eq!(state.next(&[Some(&failed), Some(&untested)]), Reachable);
            assert_eq!(state.next(&[Some(&failed), Some(&pending)]), state);
            assert_eq!(state.next(&[Some(&failed), None]), state);
        }
        assert_eq!(Untested.next(&[]), Reachable, "a node without peers must become ready");
        assert_eq!(unreachable.next(&[]), unreachable);
    }
}
