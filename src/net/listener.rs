//! TCP connections that others make: so many at once, and not all of them from one address.
//!
//! For every door that listens on TCP, whatever is spoken there ([`super::http`] is one use of it).
//!
//! Promises: a place is free again when its [`Place`] is dropped. An error of the listener itself, such as no
//! file descriptor being left, ends nothing. Does not: read or write, know who is there.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpStream};
use tokio::time::sleep;

use super::transport::source;

/// How long nothing is accepted after an error of the listener itself.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// How many connections there may be.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionLimits {
    /// At once.
    pub all: usize,
    /// Of these, from one address.
    pub per_address: usize,
}

/// Accepts connections within limits.
pub struct Listener {
    tcp: TcpListener,
    places: Arc<Places>,
}

/// Who has come.
pub enum Arrival {
    /// There is room as long as the place is kept.
    Admitted(TcpStream, Place),
    /// There is none. Whoever listens may say so, and closes the connection.
    TurnedAway(TcpStream),
}

impl Listener {
    pub async fn bind(address: SocketAddr, limits: ConnectionLimits) -> io::Result<Listener> {
        Listener::bind_sharing(address, Places::new(limits)).await
    }

    /// Binds a listener whose connections count against limits that other listeners share.
    pub async fn bind_sharing(address: SocketAddr, places: Arc<Places>) -> io::Result<Listener> {
        Ok(Listener { tcp: TcpListener::bind(address).await?, places })
    }

    /// Where it listens.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.tcp.local_addr()
    }

    /// Waits for the next connection.
    pub async fn accept(&self) -> Arrival {
        loop {
            match self.tcp.accept().await {
                Ok((stream, from)) => {
                    return match self.places.enter(source(from.ip())) {
                        Some(place) => Arrival::Admitted(stream, place),
                        None => Arrival::TurnedAway(stream),
                    };
                }
                Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    tracing::warn!(%error, "no TCP connection is taken for a moment");
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }
}

/// Who is connected, by address.
pub struct Places {
    limits: ConnectionLimits,
    taken: Mutex<BTreeMap<IpAddr, usize>>,
}

/// Room for one connection.
pub struct Place {
    places: Arc<Places>,
    from: IpAddr,
}

impl Places {
    pub fn new(limits: ConnectionLimits) -> Arc<Places> {
        Arc::new(Places { limits, taken: Mutex::default() })
    }

    /// A place for a connection from this address; `None`: there is no room.
    pub fn enter(self: &Arc<Places>, from: IpAddr) -> Option<Place> {
        let mut taken = self.taken.lock();
        let all: usize = taken.values().sum();
        let here = taken.get(&from).copied().unwrap_or_default();
        if all >= self.limits.all || here >= self.limits.per_address {
            return None;
        }
        taken.insert(from, here + 1);
        drop(taken);
        Some(Place { places: Arc::clone(self), from })
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut taken = self.places.taken.lock();
        let here = taken.get_mut(&self.from).expect("a place is counted");
        *here -= 1;
        if *here == 0 {
            taken.remove(&self.from);
        }
    }
}
