//! A connection pool with one connection per member and class, and another for snapshots, opened on demand.
//!
//! Concurrent requests for the same connection share one connection attempt, which continues even if they are
//! cancelled. After a failure, the next attempt is delayed by exponential backoff with jitter, and all
//! requests fail immediately until then. The pool never returns a connection that is closed or whose member
//! has changed its address.
//!
//! Address information may be wrong or stale, but the responding node proves its identity. So the pool keeps
//! a few addresses per member, newest first, and tries them in parallel.
//!
//! The pool returns a connection only after the two sides have completed an application-level handshake on it
//! ([`PeerHandshake`]).
//!
//! The pool does not discover addresses. It detects dead peers only through the transport's idle timeout.

#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};

use crate::backoff::Backoff;
use crate::error_chain;
use crate::exec::Exec;
use crate::happy_eyeballs::first_of;
use crate::rng::Rng;
use crate::rpc::Caller;
use crate::transport::{Address, CONNECT_TIMEOUT_MS, Class, ConnectError, Connection, Transport};
use nodenomad_macros::compile_once;
use nodenomad_model::id::NodeId;
use nodenomad_model::reason::{Reason, recognize};

/// The backoff after the first failed attempt, in milliseconds. The actual delay is random, between half of
/// the backoff and all of it.
pub const BACKOFF_MIN_MS: u64 = 50;
/// The maximum backoff after repeated failures, in milliseconds.
pub const BACKOFF_MAX_MS: u64 = 1_000;
/// The maximum number of addresses that are kept per member.
const ADDRESSES_MAX: usize = 3;

/// The application-level handshake that runs on a new connection to a member before the connection is used.
pub trait PeerHandshake: Send + Sync + 'static {
    /// Runs the handshake with `node`. An error gives the reason why the connection must not be used.
    fn greet<'a>(&'a self, node: NodeId, caller: &'a Caller) -> BoxFuture<'a, Result<(), String>>;
}

/// The pool of connections to other members. Cheap to clone.
#[derive(Clone)]
pub struct Peers(Arc<Pool>);

struct Pool {
    transport: Arc<dyn Transport>,
    exec: Exec,
    rng: Rng,
    handshake: OnceLock<Arc<dyn PeerHandshake>>,
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    /// The candidate addresses of each member, newest first. No list is empty.
    addresses: BTreeMap<NodeId, Vec<Address>>,
    slots: BTreeMap<(NodeId, Purpose), Arc<ConnectionSlot>>,
    /// Members that refused this node's key at the last attempt to connect.
    refusing: BTreeSet<NodeId>,
    /// Members in other regions than this node's.
    remote: BTreeSet<NodeId>,
}

/// Distinguishes the connections to one member.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Purpose {
    Shared(Class),
    Snapshots,
}

/// Holds the connection to one member for one purpose, until the member's address changes.
struct ConnectionSlot {
    node: NodeId,
    class: Class,
    /// The member's newest address when the slot was created.
    address: Address,
    /// The address at which the member was reached, which may differ from `address`.
    found_at: Mutex<Option<Address>>,
    /// The latest connection, for readers that must not wait for a connection attempt.
    latest: Mutex<Option<Caller>>,
    /// Set when the member has changed its address or left the cluster.
    retired: AtomicBool,
    /// Locked during a connection attempt.
    slot_state: Arc<tokio::sync::Mutex<SlotState>>,
}

#[derive(Default)]
struct SlotState {
    caller: Option<Caller>,
    backoff: Option<Backoff>,
    failed: Option<FailedAttempt>,
}

/// The source of the error that the pool returns during its backoff. It describes the last attempt completely.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct LastFailure(String);

struct FailedAttempt {
    reason: String,
    retry_at: Instant,
}

impl Peers {
    /// Creates an empty pool that connects through `transport`. `rng` provides the backoff jitter.
    pub fn new(transport: Arc<dyn Transport>, exec: Exec, rng: Rng) -> Peers {
        Peers(Arc::new(Pool { transport, exec, rng, handshake: OnceLock::new(), state: Mutex::default() }))
    }

    /// Sets the handshake for new connections. Call this once, before the first connection is requested.
    pub fn set_handshake(&self, handshake: Arc<dyn PeerHandshake>) {
        assert!(self.0.handshake.set(handshake).is_ok(), "the handshake can be set only once");
    }

    /// Sets the list of members and the newest address of each. Closes the connections to members that have
    /// moved or left.
    pub fn set_addresses(&self, addresses: BTreeMap<NodeId, Address>) {
        self.change(|known| {
            known.retain(|node, _| addresses.contains_key(node));
            addresses
                .into_iter()
                .for_each(|(node, address)| put_first(known.entry(node).or_default(), address));
        });
    }

    /// Sets the members that are in other regions than this node.
    pub fn set_remote(&self, remote: BTreeSet<NodeId>) {
        self.0.state.lock().remote = remote;
    }

    /// Returns true if `node` is known to be in another region.
    pub fn is_remote(&self, node: NodeId) -> bool {
        self.0.state.lock().remote.contains(&node)
    }

    /// Sets the newest address of one member, and closes connections to that member at other addresses.
    pub fn set_address(&self, node: NodeId, address: Address) {
        self.change(|known| put_first(known.entry(node).or_default(), address));
    }

    /// Adds a fallback address for a member, in case it is not reachable at its newest address.
    pub fn add_address(&self, node: NodeId, address: Address) {
        // The newest address stays the same, so no connection needs checking. Every change of the shard map calls this
        // once per member.
        let mut state = self.0.state.lock();
        let known = state.addresses.entry(node).or_default();
        if !known.contains(&address) {
            known.truncate(ADDRESSES_MAX - 1);
            known.push(address);
        }
    }

    fn change(&self, change: impl FnOnce(&mut BTreeMap<NodeId, Vec<Address>>)) {
        let mut retired = Vec::new();
        {
            let mut state = self.0.state.lock();
            let State { addresses, slots, refusing, .. } = &mut *state;
            change(addresses);
            refusing.retain(|node| addresses.contains_key(node));
            slots.retain(|(node, _), slot| {
                let stays = addresses.get(node).is_some_and(|known| slot.matches_address(&known[0]));
                if !stays {
                    retired.push(Arc::clone(slot));
                }
                stays
            });
        }
        for slot in retired {
            slot.retired.store(true, Ordering::Release);
            // If an attempt is in progress, it sees the `retired` flag when it ends and closes the
            // connection.
            if let Ok(slot_state) = slot.slot_state.try_lock() {
                slot_state.close();
            }
        }
    }

    /// Returns the RPC client for the connection to a member, and connects if necessary.
    pub async fn caller(&self, node: NodeId, class: Class) -> Result<Caller, ConnectError> {
        self.caller_for(node, Purpose::Shared(class)).await
    }

    async fn caller_for(&self, node: NodeId, purpose: Purpose) -> Result<Caller, ConnectError> {
        loop {
            let slot = self.slot(node, purpose)?;
            let slot_state = Arc::clone(&slot.slot_state).lock_owned().await;
            if slot.retired.load(Ordering::Acquire) {
                continue;
            }
            if let Some(caller) = slot_state.caller.as_ref().filter(|caller| !caller.is_closed()) {
                return Ok(caller.clone());
            }
            if let Some(failed) = slot_state.failed.as_ref().filter(|failed| Instant::now() < failed.retry_at)
            {
                let source = LastFailure(failed.reason.clone()).into();
                return Err(ConnectError::Unreachable { address: slot.address.to_string(), source });
            }
            // The attempt runs in its own task, so that a cancelled request does not abort it for the other
            // requests.
            let attempt = self.0.exec.spawn(Arc::clone(&self.0).connect(Arc::clone(&slot), slot_state));
            let result = attempt.await.unwrap_or(Err(ConnectError::Closed));
            if !slot.retired.load(Ordering::Acquire) {
                return result;
            }
        }
    }

    /// Returns the connection to a member, for opening streams, and connects if necessary.
    pub async fn connection(&self, node: NodeId, class: Class) -> Result<Arc<dyn Connection>, ConnectError> {
        Ok(Arc::clone(self.caller(node, class).await?.connection()))
    }

    /// Returns a bulk connection that carries only snapshots, so that its whole cost can be charged to them.
    pub async fn snapshot_connection(&self, node: NodeId) -> Result<Arc<dyn Connection>, ConnectError> {
        Ok(Arc::clone(self.caller_for(node, Purpose::Snapshots).await?.connection()))
    }

    /// Returns the number of members that refused this node's key at the last attempt to connect to them.
    pub fn refusing(&self) -> usize {
        self.0.state.lock().refusing.len()
    }

    /// Returns true if an open control connection reaches `node` at exactly this address.
    pub fn is_connected_at(&self, node: NodeId, address: &Address) -> bool {
        let Some(slot) = self.0.state.lock().slots.get(&(node, Purpose::Shared(Class::Control))).cloned()
        else {
            return false;
        };
        let is_open = slot
            .slot_state
            .try_lock()
            .is_ok_and(|state| state.caller.as_ref().is_some_and(|caller| !caller.is_closed()));
        is_open && slot.found_at.lock().as_ref() == Some(address)
    }

    /// Returns the control connection to `node` if it is open.
    pub fn open_control(&self, node: NodeId) -> Option<Caller> {
        let slot = self.0.state.lock().slots.get(&(node, Purpose::Shared(Class::Control))).cloned()?;
        slot.latest.lock().clone().filter(|caller| !caller.is_closed())
    }

    /// Opens a join connection that the pool does not keep.
    pub async fn open_join(&self, node: NodeId, address: &Address) -> Option<Caller> {
        let connection = self.0.transport.connect(address, Class::Join, Some(node)).await.ok()?;
        Caller::open(connection, self.0.exec).await.ok()
    }

    /// Returns the sums of [`Connection::packet_counts`] over the connections to `node`.
    pub fn packet_counts(&self, node: NodeId) -> Option<(u64, u64)> {
        let counts =
            Class::ALL.map(Purpose::Shared).into_iter().chain([Purpose::Snapshots]).filter_map(|purpose| {
                let slot = self.0.state.lock().slots.get(&(node, purpose)).cloned()?;
                let caller = slot.latest.lock().clone()?;
                caller.connection().packet_counts()
            });
        counts.reduce(|sum, (sent, lost)| (sum.0 + sent, sum.1 + lost))
    }

    /// Checks that `node` authenticates at `address`, with a new connection and without a fallback.
    pub async fn test_address(&self, node: NodeId, address: &Address) -> Result<(), ConnectError> {
        let connect = self.0.transport.connect(address, Class::Control, Some(node));
        // The transport's own timeout does not cover name resolution.
        let connected =
            timeout(Duration::from_millis(2 * CONNECT_TIMEOUT_MS), connect).await.map_err(|elapsed| {
                ConnectError::Unreachable {
                    address: address.to_string(),
                    source: io::Error::from(elapsed).into(),
                }
            })?;
        connected?.close("the address works");
        Ok(())
    }

    fn slot(&self, node: NodeId, purpose: Purpose) -> Result<Arc<ConnectionSlot>, ConnectError> {
        let mut state = self.0.state.lock();
        if let Some(slot) = state.slots.get(&(node, purpose)) {
            return Ok(Arc::clone(slot));
        }
        let Some(address) = state.addresses.get(&node).map(|known| known[0].clone()) else {
            let source = io::Error::new(io::ErrorKind::NotFound, "no address is known for this member");
            return Err(ConnectError::Resolve { address: format!("node {node}"), source });
        };
        let (found_at, retired, slot_state) = (Mutex::default(), AtomicBool::new(false), Arc::default());
        let class = if let Purpose::Shared(class) = purpose { class } else { Class::Bulk };
        let slot = Arc::new(ConnectionSlot {
            node,
            class,
            address,
            found_at,
            latest: Mutex::default(),
            retired,
            slot_state,
        });
        state.slots.insert((node, purpose), Arc::clone(&slot));
        Ok(slot)
    }
}

impl Pool {
    #[compile_once]
    async fn connect(
        self: Arc<Self>,
        slot: Arc<ConnectionSlot>,
        mut slot_state: tokio::sync::OwnedMutexGuard<SlotState>,
    ) -> Result<Caller, ConnectError> {
        slot_state.caller = None;
        *slot.latest.lock() = None;
        let result = self.attempt(&slot).await;
        match &result {
            Err(ConnectError::Refused { reason, .. })
                if recognize(reason) == Some(Reason::CertificateRevoked) =>
            {
                self.state.lock().refusing.insert(slot.node)
            }
            _ => self.state.lock().refusing.remove(&slot.node),
        };
        match &result {
            Ok(caller) => *slot_state = SlotState { caller: Some(caller.clone()), ..SlotState::default() },
            Err(error) => {
                let backoff =
                    slot_state.backoff.get_or_insert(Backoff::from_ms(BACKOFF_MIN_MS, BACKOFF_MAX_MS));
                let retry_at = Instant::now() + backoff.half_jitter(&self.rng);
                slot_state.failed = Some(FailedAttempt { reason: error_chain::one_line(error), retry_at });
                let (node, class) = (slot.node, slot.class);
                tracing::debug!(%node, ?class, address = %slot.address, error = error_chain::one_line(error), "cannot connect");
            }
        }
        if slot.retired.load(Ordering::Acquire) {
            slot_state.close();
        }
        result
    }

    async fn attempt(&self, slot: &ConnectionSlot) -> Result<Caller, ConnectError> {
        let known = self.state.lock().addresses.get(&slot.node).cloned().unwrap_or_default();
        let attempts = known.iter().enumerate().map(|(n, address)| async move {
            let caller = self.attempt_at(address, slot).await.map_err(|error| (n, error))?;
            Ok((address, caller))
        });
        match first_of(attempts).await {
            Ok((address, caller)) => {
                *slot.found_at.lock() = Some(address.clone());
                *slot.latest.lock() = Some(caller.clone());
                Ok(caller)
            }
            // The error from the newest address is the most informative.
            Err(failures) => {
                let failure = failures.into_iter().min_by_key(|(n, _)| *n);
                Err(failure.map_or(ConnectError::Closed, |(_, error)| error))
            }
        }
    }

    async fn attempt_at(&self, address: &Address, slot: &ConnectionSlot) -> Result<Caller, ConnectError> {
        let unreachable = |source: io::Error| ConnectError::Unreachable {
            address: address.to_string(),
            source: source.into(),
        };
        let connect = async {
            let connection = self.transport.connect(address, slot.class, Some(slot.node)).await?;
            let caller = Caller::open(connection, self.exec).await.map_err(unreachable)?;
            self.run_handshake(slot, &caller).await.map_err(|reason| {
                let was_lost = caller.is_closed();
                caller.connection().close(&reason);
                match was_lost {
                    true => unreachable(io::Error::other(reason)),
                    false => ConnectError::Refused { address: address.to_string(), reason },
                }
            })?;
            Ok(caller)
        };
        // The transport has its own connect timeout. This one covers a stream that never opens.
        let limit = Duration::from_millis(2 * CONNECT_TIMEOUT_MS);
        timeout(limit, connect).await.unwrap_or_else(|elapsed| Err(unreachable(elapsed.into())))
    }

    async fn run_handshake(&self, slot: &ConnectionSlot, caller: &Caller) -> Result<(), String> {
        match self.handshake.get() {
            // Bulk connections need no handshake: they carry only data transfers that were agreed on other
            // connections. Client connections carry no Raft messages.
            Some(handshake) if !matches!(slot.class, Class::Bulk | Class::Client) => {
                handshake.greet(slot.node, caller).await
            }
            _ => Ok(()),
        }
    }
}

impl ConnectionSlot {
    /// Returns `true` if this slot's connection is for the address `latest`.
    fn matches_address(&self, latest: &Address) -> bool {
        self.address == *latest || self.found_at.lock().as_ref() == Some(latest)
    }
}

impl SlotState {
    fn close(&self) {
        if let Some(caller) = &self.caller {
            caller.connection().close("the member's address has changed");
        }
    }
}

/// Moves `latest` to the front, ahead of the previously known addresses.
fn put_first(known: &mut Vec<Address>, latest: Address) {
    known.retain(|address| *address != latest);
    known.insert(0, latest);
    known.truncate(ADDRESSES_MAX);
}
