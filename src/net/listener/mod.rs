//! Admission control for incoming TCP connections, with a total limit and a limit per source address.
//!
//! Every gateway that listens on TCP uses this module, whatever its protocol. [`super::http`] is one example.
//!
//! Dropping a [`ConnectionPermit`] releases its capacity. The listener survives accept errors, such as
//! running out of file descriptors. It does not read or write data, or authenticate clients.

pub mod socket_owner;

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::time::sleep;

use super::transport::source_network;

/// How long the listener waits after an accept error.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);
/// The number of connections that can wait to be accepted, as with `TcpListener::bind`.
const BACKLOG: u32 = 128;

/// Limits on the number of open connections.
#[derive(Clone, Copy, Debug)]
pub struct ConnectionLimits {
    /// The maximum number of open connections.
    pub all: usize,
    /// The maximum number of open connections from one source address.
    pub per_address: usize,
}

/// A TCP listener that enforces connection limits.
pub struct Listener {
    tcp: TcpListener,
    limiter: Arc<ConnectionLimiter>,
}

/// The result of accepting a connection.
pub enum AcceptOutcome {
    /// The connection is within the limits, and counts against them until the permit is dropped.
    Admitted(TcpStream, ConnectionPermit),
    /// The connection exceeds a limit. The caller may send an error, and must close the connection.
    TurnedAway(TcpStream),
}

impl Listener {
    /// Binds a listener with its own connection limits.
    pub async fn bind(address: SocketAddr, limits: ConnectionLimits) -> io::Result<Listener> {
        Listener::bind_sharing(address, ConnectionLimiter::new(limits)).await
    }

    /// Binds a listener whose connections count against limits that other listeners share.
    pub async fn bind_sharing(address: SocketAddr, limiter: Arc<ConnectionLimiter>) -> io::Result<Listener> {
        if address.ip() != Ipv6Addr::UNSPECIFIED {
            return Ok(Listener { tcp: TcpListener::bind(address).await?, limiter });
        }
        let socket = TcpSocket::new_v6()?;
        // Like the UDP socket, `[::]` also accepts IPv4, whatever the system's default is.
        let _ = socket2::SockRef::from(&socket).set_only_v6(false);
        socket.set_reuseaddr(true)?;
        socket.bind(address)?;
        Ok(Listener { tcp: socket.listen(BACKLOG)?, limiter })
    }

    /// Returns the local address of the listener.
    pub fn address(&self) -> io::Result<SocketAddr> {
        self.tcp.local_addr()
    }

    /// Waits for the next connection.
    pub async fn accept(&self) -> AcceptOutcome {
        loop {
            match self.tcp.accept().await {
                Ok((stream, from)) => {
                    return match self.limiter.try_acquire(source_network(from.ip())) {
                        Some(permit) => AcceptOutcome::Admitted(stream, permit),
                        None => AcceptOutcome::TurnedAway(stream),
                    };
                }
                Err(error) if error.kind() == ErrorKind::ConnectionAborted => {}
                Err(error) => {
                    tracing::warn!(%error, "cannot accept a TCP connection; retrying shortly");
                    sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }
}

/// Counts open connections by source address and enforces their limits.
pub struct ConnectionLimiter {
    limits: ConnectionLimits,
    counts: Mutex<BTreeMap<IpAddr, usize>>,
}

/// Reserves capacity for one connection until it is dropped.
pub struct ConnectionPermit {
    limiter: Arc<ConnectionLimiter>,
    from: IpAddr,
}

impl ConnectionLimiter {
    /// Creates a limiter with no open connections.
    pub fn new(limits: ConnectionLimits) -> Arc<ConnectionLimiter> {
        Arc::new(ConnectionLimiter { limits, counts: Mutex::default() })
    }

    /// Returns a permit for a connection from this address, or `None` if a limit is reached.
    pub fn try_acquire(self: &Arc<ConnectionLimiter>, from: IpAddr) -> Option<ConnectionPermit> {
        let mut counts = self.counts.lock();
        let all: usize = counts.values().sum();
        let from_address = counts.get(&from).copied().unwrap_or_default();
        if all >= self.limits.all || from_address >= self.limits.per_address {
            return None;
        }
        counts.insert(from, from_address + 1);
        drop(counts);
        Some(ConnectionPermit { limiter: Arc::clone(self), from })
    }
}

impl Drop for ConnectionPermit {
    fn drop(&mut self) {
        let mut counts = self.limiter.counts.lock();
        let from_address = counts.get_mut(&self.from).expect("the permit's address has a count");
        *from_address -= 1;
        if *from_address == 0 {
            counts.remove(&self.from);
        }
    }
}
