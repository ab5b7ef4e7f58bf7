//! Who is connected to a door, as others see it: for `CLIENT LIST` and `CLIENT KILL`, and to end the connections of
//! those who are known no longer.
//!
//! Promises: a connection is among them for as long as it is open. Does not: say who may see or end which.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

use super::reply::Protocol;
use super::visitor::Visitor;
use nodenomad_gateway::{Caller, Host};
use nodenomad_model::key::Database;

/// All that are open.
pub struct Connections {
    host: Host,
    last: AtomicU64,
    open: Mutex<BTreeMap<u64, Arc<Connection>>>,
}

/// One of them.
pub struct Connection {
    /// No other has had it.
    pub number: u64,
    pub visitor: Visitor,
    began: Instant,
    /// When it sent its last command, in milliseconds since it began, and which.
    last_ms: AtomicU64,
    last_command: Mutex<Option<&'static str>>,
    state: Mutex<State>,
    /// Notified to end the connection.
    pub end: Arc<Notify>,
}

/// What it has become by its own commands.
#[derive(Clone, Default)]
pub struct State {
    /// `None` until the session has begun.
    pub caller: Option<Caller>,
    pub name: Bytes,
    /// The client's library and its version.
    pub library: [Bytes; 2],
    pub database: Database,
    pub protocol: Protocol,
    pub channels: usize,
    pub patterns: usize,
    /// The commands since `MULTI`, and their bytes.
    pub queued: Option<(usize, usize)>,
}

impl State {
    pub fn user(&self) -> Option<&str> {
        self.caller.as_ref()?.name()
    }
}

/// Keeps a connection among the others until it is dropped.
pub struct Open<'a>(&'a Connections, pub Arc<Connection>);

impl Connections {
    pub fn new(host: Host) -> Connections {
        Connections { host, last: AtomicU64::new(0), open: Mutex::default() }
    }

    pub fn enter(&self, visitor: Visitor) -> Open<'_> {
        let connection = Arc::new(Connection {
            number: self.last.fetch_add(1, Ordering::Relaxed) + 1,
            visitor,
            began: Instant::now(),
            last_ms: AtomicU64::new(0),
            last_command: Mutex::default(),
            state: Mutex::default(),
            end: Arc::default(),
        });
        self.open.lock().insert(connection.number, Arc::clone(&connection));
        self.host.redis_counts().opened();
        Open(self, connection)
    }

    /// All of them, the oldest first.
    pub fn all(&self) -> Vec<Arc<Connection>> {
        self.open.lock().values().cloned().collect()
    }

    /// Ends those of whoever is known no longer.
    pub fn end_unknown(&self) {
        self.all().iter().for_each(|connection| connection.end_if_unknown());
    }
}

impl Drop for Open<'_> {
    fn drop(&mut self) {
        self.0.open.lock().remove(&self.1.number);
        self.0.host.redis_counts().closed();
    }
}

impl Connection {
    /// It sends a command.
    pub fn hear(&self, command: &'static str) {
        *self.last_command.lock() = Some(command);
        self.last_ms.store(self.began.elapsed().as_millis() as u64, Ordering::Relaxed);
    }

    /// How long it is open, and for how long it has sent nothing.
    pub fn ages(&self) -> (Duration, Duration) {
        let age = self.began.elapsed();
        (age, age.saturating_sub(Duration::from_millis(self.last_ms.load(Ordering::Relaxed))))
    }

    /// The name of its last command.
    pub fn last_command(&self) -> Option<&'static str> {
        *self.last_command.lock()
    }

    pub fn state(&self) -> State {
        self.state.lock().clone()
    }

    pub fn set_state(&self, state: State) {
        *self.state.lock() = state;
    }

    pub fn set_queued(&self, queued: Option<(usize, usize)>) {
        self.state.lock().queued = queued;
    }

    /// Ends it if it is that of somebody who is known no longer.
    pub fn end_if_unknown(&self) {
        let caller = self.state.lock().caller.clone();
        if caller.is_some_and(|caller| caller.name().is_some() && !caller.is_authenticated()) {
            self.end();
        }
    }

    /// Ends it, whatever it does.
    pub fn end(&self) {
        self.end.notify_one();
    }

    /// Returns once somebody has ended it.
    pub async fn ended(&self) {
        self.end.notified().await;
    }
}
