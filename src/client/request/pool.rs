//! A connection pool with one connection per member, opened on demand.
//!
//! All calls to a member share one pipelined connection. Callers that wait for the same connection attempt
//! share its failure. An attempt continues when its caller gives up, so that a later call reaches a distant member.
//! A closed connection is never returned. Once a member's ID is known, the peer must authenticate with that ID. The pool
//! does not choose members; it only records which members failed to respond to their last request ("suspect").

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::TryFutureExt;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_net::exec::Exec;
use nodenomad_net::fair_semaphore::FairSemaphore;
use nodenomad_net::rpc::{Caller, ServeLimits};
use nodenomad_net::transport::{Address, Class, Connection, Peer, Transport};
use parking_lot::Mutex;
use tokio::sync::OnceCell;
use tokio::time::Instant;

use crate::error::Cause;

/// The connections of one client.
pub(crate) struct Pool {
    pub(crate) transport: Arc<dyn Transport>,
    exec: Exec,
    slots: Arc<Mutex<BTreeMap<NodeId, Arc<Slot>>>>,
}

/// The turns for calls to one member. The member stops reading a connection that has this many calls in progress.
/// Further calls would wait in the transport, where a gateway's callers cannot take turns, and where the member cannot
/// see that their time has run out.
struct CallTurns(Arc<FairSemaphore>);

impl Default for CallTurns {
    fn default() -> CallTurns {
        CallTurns(FairSemaphore::new(ServeLimits::for_class(Class::Client).calls_in_flight))
    }
}

#[derive(Default)]
struct Slot {
    turns: CallTurns,
    ready: Mutex<Option<Caller>>,
    suspect: AtomicBool,
    last_response_at: Mutex<Option<Instant>>,
    probed_at: Mutex<Option<Instant>>,
    /// When the member last responded to a probe, and the shards that it led then.
    led_shards: Mutex<Option<(Instant, BTreeSet<ShardId>)>>,
    /// How long it took to open the connection, which is at least two round trips.
    connect_time: Mutex<Duration>,
    /// For each shard with requests that this member leaves unanswered: the next leader, once it is known.
    successors: Mutex<BTreeMap<ShardId, Weak<OnceCell<NodeId>>>>,
    /// Number of completed connection attempts.
    attempts: AtomicU64,
    /// Held during a connection attempt. Contains the error of the last attempt, if it failed.
    connecting: tokio::sync::Mutex<Option<Cause>>,
}

impl Pool {
    pub(crate) fn new(transport: Arc<dyn Transport>, exec: Exec) -> Pool {
        Pool { transport, exec, slots: Arc::default() }
    }

    /// Returns the connection to a member, and opens one if necessary. After an error, no request has been
    /// sent.
    pub(crate) async fn caller(&self, node: NodeId, address: &Address) -> Result<Caller, Cause> {
        let slot = self.slot(node);
        if let Some(caller) = slot.ready() {
            return Ok(caller);
        }
        let attempts = slot.attempts.load(Ordering::SeqCst);
        let mut connecting = slot.connecting.lock().await;
        if let Some(caller) = slot.ready() {
            return Ok(caller);
        }
        if let Some(cause) = connecting.as_ref()
            && slot.attempts.load(Ordering::SeqCst) != attempts
        {
            return Err(cause.clone()); // The attempt that this caller waited for has failed.
        }
        let (opening, target) = (self.open(address, Some(node)), Arc::downgrade(&slot));
        let attempt = self.exec.spawn(async move {
            let opened = opening.await?;
            Ok(match target.upgrade() {
                Some(slot) => slot.ready().unwrap_or_else(|| slot.install(opened)),
                None => opened.caller,
            })
        });
        let opened: Result<Caller, Cause> = attempt.await.unwrap_or(Err(Cause::Abandoned));
        slot.attempts.fetch_add(1, Ordering::SeqCst);
        *connecting = opened.as_ref().err().cloned();
        opened
    }

    /// The connection to a member, if one is open.
    pub(crate) fn open_caller(&self, node: NodeId) -> Option<Caller> {
        self.slots.lock().get(&node)?.ready()
    }

    /// The semaphore that limits the calls in progress to a member.
    pub(crate) fn turns(&self, node: NodeId) -> Arc<FairSemaphore> {
        Arc::clone(&self.slots.lock().entry(node).or_default().turns.0)
    }

    /// Resolves an endpoint to its addresses.
    pub(crate) async fn resolve(&self, endpoint: &Address) -> Vec<Address> {
        self.transport.places(endpoint).await
    }

    /// Connects to any node at `address`, and stores the connection under the node's authenticated ID.
    pub(crate) async fn connect_and_identify(&self, address: &Address) -> Result<NodeId, Cause> {
        let opened = self.open(address, None).await?;
        let &Peer::Node(node) = opened.caller.connection().peer() else {
            return Err(Cause::Nameless { address: address.clone() });
        };
        self.slot(node).install(opened);
        Ok(node)
    }

    /// Opens a connection that the pool does not keep.
    pub(crate) fn connect(
        &self,
        address: &Address,
        expect: Option<NodeId>,
    ) -> impl Future<Output = Result<Arc<dyn Connection>, Cause>> + use<> {
        let (connecting, address) = (self.transport.connect(address, Class::Client, expect), address.clone());
        connecting.map_err(|source| Cause::Connect { address, source: Arc::new(source) })
    }

    /// Records whether a member responded to its last request.
    pub(crate) fn record_response(&self, node: NodeId, responded: bool) {
        let slot = self.slot(node);
        slot.suspect.store(!responded, Ordering::SeqCst);
        if responded {
            *slot.last_response_at.lock() = Some(Instant::now());
        }
    }

    /// Whether the member failed to respond to its last request.
    pub(crate) fn is_suspect(&self, node: NodeId) -> bool {
        self.slot(node).suspect.load(Ordering::SeqCst)
    }

    /// Whether the member has responded to any request in the last `within`.
    pub(crate) fn has_responded(&self, node: NodeId, within: Duration) -> bool {
        self.slot(node)
            .last_response_at
            .lock()
            .is_some_and(|last_response_at| last_response_at.elapsed() < within)
    }

    /// Returns true if the caller should probe the member, because no other caller has in the last `interval`.
    pub(crate) fn begin_probe(&self, node: NodeId, interval: Duration) -> bool {
        let slot = self.slot(node);
        let mut probed_at = slot.probed_at.lock();
        let is_due = probed_at.is_none_or(|at| at.elapsed() >= interval);
        if is_due {
            *probed_at = Some(Instant::now());
        }
        is_due
    }

    pub(crate) fn record_led_shards(&self, node: NodeId, shards: BTreeSet<ShardId>) {
        *self.slot(node).led_shards.lock() = Some((Instant::now(), shards));
    }

    /// Whether a probe in the last `within` has found that the member does not lead `shard`.
    pub(crate) fn denies_leading(&self, node: NodeId, shard: ShardId, within: Duration) -> bool {
        let slot = self.slot(node);
        slot.led_shards
            .lock()
            .as_ref()
            .is_some_and(|(at, led)| at.elapsed() < within && !led.contains(&shard))
    }

    /// How long it took to open the last connection to a member.
    pub(crate) fn connect_time(&self, node: NodeId) -> Duration {
        *self.slot(node).connect_time.lock()
    }

    /// The cell in which all requests that wait for `node` receive its successor as the leader of `shard`.
    pub(crate) fn successor(&self, node: NodeId, shard: ShardId) -> Arc<OnceCell<NodeId>> {
        let slot = self.slot(node);
        let mut successors = slot.successors.lock();
        if let Some(successor) = successors.get(&shard).and_then(Weak::upgrade) {
            return successor;
        }
        successors.retain(|_, successor| successor.strong_count() > 0);
        let successor = Arc::new(OnceCell::new());
        successors.insert(shard, Arc::downgrade(&successor));
        successor
    }

    /// Drops the connections to all members for which `wanted` returns `false`.
    pub(crate) fn retain(&self, wanted: impl Fn(NodeId) -> bool) {
        self.slots.lock().retain(|node, _| wanted(*node));
    }

    /// Returns a function that makes later calls use new connections, while calls in progress finish on the old ones.
    /// It does not keep the pool alive.
    pub(crate) fn reconnector(&self) -> Box<dyn Fn() + Send> {
        let slots = Arc::downgrade(&self.slots);
        Box::new(move || {
            let Some(slots) = slots.upgrade() else { return };
            slots.lock().values().for_each(|slot| *slot.ready.lock() = None);
        })
    }

    fn slot(&self, node: NodeId) -> Arc<Slot> {
        Arc::clone(self.slots.lock().entry(node).or_default())
    }

    /// The transport limits the duration of the attempt.
    fn open(
        &self,
        address: &Address,
        expect: Option<NodeId>,
    ) -> impl Future<Output = Result<Opened, Cause>> + use<> {
        let (begin, connecting) = (Instant::now(), self.connect(address, expect));
        let (address, exec) = (address.clone(), self.exec);
        async move {
            let caller = Caller::open(connecting.await?, exec).await;
            let caller = caller.map_err(|source| Cause::Open { address, source: Arc::new(source) })?;
            Ok(Opened { caller, took: begin.elapsed() })
        }
    }
}

/// A new connection.
struct Opened {
    caller: Caller,
    took: Duration,
}

impl Slot {
    fn install(&self, Opened { caller, took }: Opened) -> Caller {
        *self.connect_time.lock() = took;
        self.ready.lock().insert(caller).clone()
    }

    fn ready(&self) -> Option<Caller> {
        let ready = self.ready.lock();
        ready.as_ref().filter(|caller| !caller.is_closed() && !caller.connection().is_superseded()).cloned()
    }
}
