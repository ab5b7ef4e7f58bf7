//! The registry of a gateway's open connections. It serves `CLIENT LIST` and `CLIENT KILL`, and closes
//! connections whose credentials are no longer valid.
//!
//! A connection is registered for as long as it is open. This module does not decide who is allowed to see or
//! close it.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use nodenomad_gateway::{Caller, Host};
use nodenomad_model::data::key::Database;
use nodenomad_resp::reply::Protocol;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use crate::connection::mailbox::Mailbox;
use crate::connection::peer::Peer;
use crate::connection::unblock::Unblock;

/// Each node numbers its connections from another multiple of this. A command that names a connection and reaches the
/// wrong node, as through a load balancer, then finds no connection instead of the wrong one.
const IDS_PER_NODE: u64 = 1_000_000_000_000;

/// All open connections of a gateway.
pub struct Connections {
    host: Host,
    last_id: AtomicU64,
    open: Mutex<BTreeMap<u64, Arc<Connection>>>,
}

/// The part of a connection that other connections can see.
pub struct Connection {
    /// Never reused within this gateway.
    pub id: u64,
    pub peer: Peer,
    opened_at: Instant,
    /// The time of the last command, in milliseconds since the connection opened.
    last_ms: AtomicU64,
    last_command: Mutex<Option<&'static str>>,
    state: Mutex<ConnectionState>,
    is_closed: AtomicBool,
    /// Notified to end the connection.
    pub close_signal: Arc<Notify>,
    pub(crate) mailbox: Mailbox,
    pub(crate) unblock: Unblock,
}

/// The connection state that the client's own commands have set.
#[derive(Clone, Default)]
pub struct ConnectionState {
    /// `None` until the session has begun.
    pub caller: Option<Caller>,
    pub name: Bytes,
    /// The client's library and its version.
    pub library: [Bytes; 2],
    pub database: Database,
    pub protocol: Protocol,
    pub channels: usize,
    pub patterns: usize,
    pub shard_channels: usize,
    pub is_monitor: bool,
    pub tracking: Option<TrackingOptions>,
    /// The number of commands queued since `MULTI`, and their size in bytes.
    pub queued: Option<(usize, usize)>,
    /// The number of watched keys.
    pub watched: usize,
}

/// The options of `CLIENT TRACKING ON`.
#[derive(Clone, Default)]
pub struct TrackingOptions {
    pub redirect: Option<Redirect>,
    pub is_broadcast: bool,
    pub is_opt_in: bool,
    pub is_opt_out: bool,
    /// `NOLOOP`
    pub skips_own_writes: bool,
}

/// The connection that receives another connection's invalidations.
#[derive(Clone)]
pub struct Redirect {
    pub id: u64,
    pub target: Weak<Connection>,
}

impl Redirect {
    /// The target, if it is open and belongs to this user. Another user must not learn the names of the keys.
    pub fn target_for(&self, user: Option<&str>) -> Option<Arc<Connection>> {
        self.target.upgrade().filter(|target| target.state.lock().user() == user)
    }
}

impl ConnectionState {
    pub fn is_subscribed(&self) -> bool {
        self.channels + self.patterns + self.shard_channels > 0
    }

    /// The ID of the connection that receives the invalidations: 0 for this one, and -1 if tracking is off.
    pub fn redirect_id(&self) -> i64 {
        self.tracking.as_ref().map_or(-1, |tracking| tracking.redirect.as_ref().map_or(0, |to| to.id as i64))
    }

    pub fn user(&self) -> Option<&str> {
        self.caller.as_ref()?.name()
    }
}

/// Keeps a connection in the registry until this guard is dropped.
pub struct Registration<'a>(&'a Connections, pub Arc<Connection>);

impl Connections {
    pub fn new(host: Host) -> Connections {
        let last_id = host.node().0.saturating_sub(1).wrapping_mul(IDS_PER_NODE);
        Connections { host, last_id: AtomicU64::new(last_id), open: Mutex::default() }
    }

    pub fn register(&self, peer: Peer) -> Registration<'_> {
        let close_signal = Arc::<Notify>::default();
        let connection = Arc::new(Connection {
            id: self.last_id.fetch_add(1, Ordering::Relaxed) + 1,
            peer,
            opened_at: Instant::now(),
            last_ms: AtomicU64::new(0),
            last_command: Mutex::default(),
            state: Mutex::default(),
            is_closed: AtomicBool::new(false),
            mailbox: Mailbox::new(self.host.request_memory().reservation(), Arc::clone(&close_signal)),
            unblock: Unblock::default(),
            close_signal,
        });
        self.open.lock().insert(connection.id, Arc::clone(&connection));
        self.host.redis_counts().opened();
        Registration(self, connection)
    }

    pub fn get(&self, id: u64) -> Option<Arc<Connection>> {
        self.open.lock().get(&id).filter(|connection| !connection.is_closed()).cloned()
    }

    /// All open connections, oldest first.
    pub fn all(&self) -> Vec<Arc<Connection>> {
        self.open.lock().values().filter(|connection| !connection.is_closed()).cloned().collect()
    }

    /// Closes the connections whose credentials are no longer valid.
    pub fn close_revoked(&self) {
        self.all().iter().for_each(|connection| connection.close_if_revoked());
    }
}

impl Drop for Registration<'_> {
    fn drop(&mut self) {
        self.0.open.lock().remove(&self.1.id);
        self.0.host.redis_counts().closed();
    }
}

impl Connection {
    /// Records that the client has sent a command.
    pub fn record_command(&self, command: &'static str, started_at: Instant) {
        *self.last_command.lock() = Some(command);
        self.last_ms.store(started_at.duration_since(self.opened_at).as_millis() as u64, Ordering::Relaxed);
    }

    /// The connection's age and idle time.
    pub fn age_and_idle(&self) -> (Duration, Duration) {
        let age = self.opened_at.elapsed();
        (age, age.saturating_sub(Duration::from_millis(self.last_ms.load(Ordering::Relaxed))))
    }

    /// The name of the last command.
    pub fn last_command(&self) -> Option<&'static str> {
        *self.last_command.lock()
    }

    pub fn state(&self) -> ConnectionState {
        self.state.lock().clone()
    }

    pub fn set_state(&self, state: ConnectionState) {
        *self.state.lock() = state;
    }

    pub fn set_queued(&self, queued: Option<(usize, usize)>, watched: usize) {
        let mut state = self.state.lock();
        state.queued = queued;
        state.watched = watched;
    }

    /// Closes the connection if its credential is no longer valid.
    pub fn close_if_revoked(&self) {
        let caller = self.state.lock().caller.clone();
        if caller.is_some_and(|caller| caller.name().is_some() && !caller.is_authenticated()) {
            self.close();
        }
    }

    /// Closes the connection, even in the middle of a command. It starts no further command.
    pub fn close(&self) {
        self.is_closed.store(true, Ordering::Release);
        self.close_signal.notify_one();
    }

    /// Whether [`Connection::close`] has been called. The connection's task may not have noticed yet.
    pub fn is_closed(&self) -> bool {
        self.is_closed.load(Ordering::Acquire)
    }

    /// Waits until [`Connection::close`] is called.
    pub async fn closed(&self) {
        self.close_signal.notified().await;
    }
}
