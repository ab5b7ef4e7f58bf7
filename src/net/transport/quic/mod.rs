//! The QUIC transport, with TLS 1.3 and without early data or session resumption.
//!
//! The class of a connection is its ALPN protocol, so the handshake determines the peer's identity, the
//! connection's purpose and the protocol version. The accepting side then checks that the identity is allowed
//! to use the class ([`Class::admits`]), and confirms this with one byte on a separate stream. `connect`
//! waits for that byte, so a refusal is an error of `connect` and not of the first call.
//!
//! | [`Security`] | presents | trusts |
//! |---|---|---|
//! | `Mutual` | its certificate and the CA certificate | members and clients with a certificate of the same CA and cluster |
//! | `JoinOnly` | nothing | a member whose chain leads to the CA with the pinned fingerprint |
//! | `Insecure` | a throwaway certificate with its claimed identity | any claimed identity, on loopback addresses only |
//!
//! A node that forms a cluster with a shared secret uses [`QuicTransport::bind_anonymous`] instead. On all other
//! transports, the peer of a connection that `connect` or `accept` returns is authenticated, and each refusal is logged
//! once. Until a peer is authenticated, it gets small flow control windows and few streams. Handshakes and
//! connections are limited in total and per address (`limiter`). A member that restarts with the same key
//! sends stateless resets for the connections of its previous process, so that peers notice the restart
//! within [`KEEP_ALIVE_MS`] instead of [`IDLE_TIMEOUT_MS`]. Revoking a key closes its connections immediately
//! (`revocation`). A certificate can be replaced without closing open connections. The transport does not
//! renew certificates or retry. A client without UDP can fall back to TCP (`fallback`, `tunnel`).

#[cfg(target_os = "linux")]
mod error_queue;
mod socket;
mod congestion;
mod driver;
mod endpoint;
mod tls;
mod limiter;
mod connection;
mod revocation;
mod handshake;
mod stream_socket;
mod entry_reports;
mod tunnel;
mod fallback;

#[cfg(test)]
mod tests;

use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use arc_swap::ArcSwap;
use futures_util::future::BoxFuture;
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout, timeout_at};

pub use endpoint::{UNKNOWN, Windows, windows};
pub use tls::{PeerProtocols, now_ms};

use super::{
    Address, CONNECT_TIMEOUT_MS, Class, ConnectError, Connection, EntryNode, IDLE_TIMEOUT_MS, Peer, Pipe,
    Transport, TransportCounts,
};
use crate::exec::Exec;
use crate::happy_eyeballs::first_of;
use crate::identity::{Identity, IdentityError, KnownKeys, Trust};
use connection::QuicConnection;
use fallback::Fallback;
use handshake::Acceptor;
use nodenomad_model::id::NodeId;
use revocation::KeyChecker;
use socket::CountingSocket;
use tunnel::{FORWARDED_CONNECTIONS, TunnelServer};

/// A keep-alive packet is sent after this many milliseconds without traffic.
pub const KEEP_ALIVE_MS: u64 = 2_000;
/// The timeout of an incoming handshake, in milliseconds.
pub const HANDSHAKE_TIMEOUT_MS: u64 = 5_000;
/// The maximum number of incoming handshakes in progress. Further handshakes are refused.
pub const HANDSHAKES_MAX: usize = 256;
/// With this many handshakes in progress, new peers must first validate their address (QUIC Retry).
pub const HANDSHAKES_UNCHECKED_MAX: usize = 64;
/// The maximum number of handshakes in progress from one address, which leaves capacity for other addresses.
pub const HANDSHAKES_PER_ADDRESS_MAX: usize = HANDSHAKES_MAX / 2;
/// With this many handshakes in progress from one address, further peers at that address must first validate
/// it.
pub const HANDSHAKES_UNCHECKED_PER_ADDRESS_MAX: usize = 16;
/// The maximum total number of connections. Further connections are refused.
pub const CONNECTIONS_MAX: usize = 4096;
/// The maximum number of connections from one address. Members are admitted beyond it.
pub const CONNECTIONS_PER_ADDRESS_MAX: usize = CONNECTIONS_MAX / 2;
/// The maximum number of connections with a client certificate. Further ones are closed, which reserves
/// capacity for members.
pub const CLIENTS_MAX: usize = CONNECTIONS_MAX / 4 * 3;
/// The maximum number of unauthenticated connections. Further ones are closed.
pub const UNAUTHENTICATED_MAX: usize = 16;

/// The maximum number of established connections that wait for `accept`. Further handshakes wait.
const ACCEPT_QUEUE_MAX: usize = 64;
/// The maximum number of addresses that are tried for one host name, which may resolve to all members.
const ADDRESSES_MAX: usize = 16;
/// How long `close` waits for connections to drain. The close notifications are sent at once. Draining only repeats
/// them, and takes three probe timeouts, which add up to seconds on a connection that was congested.
const CLOSE_TIMEOUT_MS: u64 = 300;

/// Application error codes of a closed connection.
const CODE_NORMAL_CLOSE: u32 = 0;
const CODE_REFUSED: u32 = 1;
const CODE_FULL: u32 = 2;

/// The authentication mode of a transport: the identity that it presents and the peers that it trusts.
#[derive(Clone, Debug)]
pub enum Security {
    /// Mutual TLS, for a member or a client of a cluster.
    Mutual {
        /// The local certificate and key, and the trusted CA.
        identity: Identity,
        /// The cluster to which all certificates must belong.
        cluster_id: String,
    },
    /// For a node that is not a member yet. It cannot listen, and can open only [`Class::Join`] connections.
    JoinOnly {
        /// The pinned fingerprint of the cluster CA, from the join token.
        expect_ca_fingerprint: String,
    },
    /// No authentication. The transport binds and connects only to loopback addresses.
    Insecure {
        /// The identity that this side claims, without proof.
        claim: Peer,
    },
}

/// The reason why a transport could not be created.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// Insecure mode was requested for an address that is not a loopback address.
    #[error("{0} is not a loopback address, which insecure mode requires")]
    NotLoopback(SocketAddr),
    /// A listen address was given, but the security mode supports only outgoing connections.
    #[error("this transport cannot listen; it supports only outgoing connections")]
    CannotListen,
    /// The certificate is invalid or belongs to another cluster.
    #[error("invalid identity")]
    Identity(#[from] IdentityError),
    /// TLS rejected the certificate or the key.
    #[error("invalid identity")]
    Tls(#[from] rustls::Error),
    /// The UDP socket could not be bound.
    #[error("cannot bind {address}")]
    Socket {
        /// The requested local address.
        address: SocketAddr,
        /// The operating system's error.
        source: io::Error,
    },
}

/// A QUIC endpoint on one UDP socket. It opens connections and, if it has a listen address, accepts them.
pub struct QuicTransport {
    endpoint: quinn::Endpoint,
    socket: Arc<CountingSocket>,
    /// The task that reports closed ports. It holds the socket, so it must end with the transport.
    error_reader: OnceLock<JoinHandle<()>>,
    dialer: ArcSwap<tls::Dialer>,
    protocols: PeerProtocols,
    /// Set if the transport listens.
    server: Option<TunnelServer>,
    fallback: Option<Arc<Fallback>>,
    key_checker: Arc<KeyChecker>,
    exec: Exec,
    accepted: tokio::sync::Mutex<mpsc::Receiver<Arc<QuicConnection>>>,
    local_addr: SocketAddr,
    listens: bool,
    counts: Arc<TransportCounts>,
}

impl QuicTransport {
    /// Binds a socket. Must be called within a tokio runtime. Without `listen`, the transport supports only
    /// outgoing connections.
    pub fn bind(
        listen: Option<SocketAddr>,
        security: Security,
        exec: Exec,
    ) -> Result<QuicTransport, BindError> {
        QuicTransport::bind_member(listen, &security, PeerProtocols::All, exec)
    }

    /// Like [`QuicTransport::bind`], for a member that may have to exclude the members of earlier releases.
    pub fn bind_member(
        listen: Option<SocketAddr>,
        security: &Security,
        protocols: PeerProtocols,
        exec: Exec,
    ) -> Result<QuicTransport, BindError> {
        if let (Some(address), Security::Insecure { .. }) = (listen, security)
            && !address.ip().is_loopback()
        {
            return Err(BindError::NotLoopback(address));
        }
        QuicTransport::bind_with(listen, tls::Tls::new(security, protocols)?, protocols, exec)
    }

    /// Binds a socket for [`Class::Join`] connections between nodes that have no CA in common. Unlike all other
    /// transports, this one authenticates no peer: the caller must do so with [`Connection::channel_binding`].
    pub fn bind_anonymous(listen: Option<SocketAddr>, exec: Exec) -> Result<QuicTransport, BindError> {
        QuicTransport::bind_with(listen, tls::Tls::anonymous()?, PeerProtocols::All, exec)
    }

    fn bind_with(
        listen: Option<SocketAddr>,
        tls: tls::Tls,
        protocols: PeerProtocols,
        exec: Exec,
    ) -> Result<QuicTransport, BindError> {
        let server = match (listen, tls.server) {
            (None, _) => None,
            (Some(_), None) => return Err(BindError::CannotListen),
            (Some(_), Some(server)) => Some(endpoint::server_config(server)),
        };
        let listens = server.is_some();
        let counts = Arc::new(TransportCounts::default());
        let (endpoint, socket) = endpoint::bind(listen, server.clone(), tls.reset_seed, &counts)?;
        let bound = endpoint.local_addr();
        let local_addr = bound.map_err(|source| BindError::Socket { address: endpoint::ANY_PORT, source })?;
        let (queue, accepted) = mpsc::channel(ACCEPT_QUEUE_MAX);
        let key_checker = Arc::<KeyChecker>::default();
        let verifiers = (Arc::clone(&tls.dialer), Arc::clone(&key_checker));
        let server = server.map(|config| TunnelServer {
            config: ArcSwap::from_pointee(config),
            acceptor: Arc::new(Acceptor::new(verifiers, exec, Arc::clone(&counts))),
            queue: queue.downgrade(),
            forwarded: Arc::new(Semaphore::new(FORWARDED_CONNECTIONS)),
        });
        if let Some(server) = &server {
            exec.spawn(Arc::clone(&server.acceptor).accept_all(endpoint.clone(), queue));
        }
        let (accepted, dialer) = (tokio::sync::Mutex::new(accepted), ArcSwap::new(tls.dialer));
        Ok(QuicTransport {
            endpoint,
            socket,
            error_reader: OnceLock::new(),
            dialer,
            protocols,
            server,
            fallback: None,
            key_checker,
            exec,
            accepted,
            local_addr,
            listens,
            counts,
        })
    }

    /// Lets a client reach the members through the TCP port at one of `endpoints` whenever UDP gets no response.
    #[must_use]
    pub fn with_tcp_fallback(mut self, endpoints: Vec<Address>) -> QuicTransport {
        if !endpoints.is_empty() {
            self.fallback = Some(Arc::new(Fallback::new(endpoints, self.exec, Arc::clone(&self.counts))));
        }
        self
    }

    /// Presents `identity` in future handshakes. It is for the same cluster and, if the transport listens, the same key.
    /// The transport then trusts the CA of `identity` and the CAs in `trust`. Open connections are not affected.
    pub fn set_identity(&self, identity: &Identity, trust: &Trust) -> Result<(), BindError> {
        let known = self.dialer.load().cluster_id.clone();
        let cluster_id = known.map_or_else(|| identity.peer().map(|(cluster_id, _)| cluster_id), Ok)?;
        let tls = tls::Tls::mutual(identity, &cluster_id, trust, self.protocols)?;
        if let (Some(server), Some(crypto)) = (&self.server, tls.server) {
            // Keep the rest of the configuration, especially the key for retry tokens, because some tokens
            // may be in flight.
            let mut config = Arc::unwrap_or_clone(server.config.load_full());
            config.crypto = Arc::new(crypto);
            self.endpoint.set_server_config(Some(config.clone()));
            server.config.store(Arc::new(config));
        }
        self.dialer.store(tls.dialer);
        Ok(())
    }

    /// Returns true if `node` authenticates itself at `address`, and [`PeerProtocols::Current`] would exclude it.
    pub async fn finds_earlier_release(&self, node: NodeId, address: &Address) -> bool {
        let dialed = self.attempt(address, Class::Control, Some(node)).over_udp().await;
        dialed.is_ok_and(|dialed| tls::has_previous_protocol(&dialed.connection))
    }

    fn attempt(&self, to: &Address, class: Class, expect: Option<NodeId>) -> Attempt {
        Attempt {
            endpoint: self.endpoint.clone(),
            v6: self.local_addr.is_ipv6(),
            dialer: self.dialer.load_full(),
            key_checker: Arc::clone(&self.key_checker),
            to: to.clone(),
            class,
            expect,
        }
    }
}

impl Transport for QuicTransport {
    fn connect(
        &self,
        to: &Address,
        class: Class,
        expect: Option<NodeId>,
    ) -> BoxFuture<'static, Result<Arc<dyn Connection>, ConnectError>> {
        let attempt = self.attempt(to, class, expect);
        let fallback = self.fallback.clone();
        Box::pin(async move {
            let dialed = match fallback {
                Some(fallback) => fallback.connect(attempt).await,
                None => attempt.over_udp().await,
            };
            dialed.map(|connection| connection as Arc<dyn Connection>)
        })
    }

    fn serve_tunnel(&self, stream: TcpStream, entry: Arc<dyn EntryNode>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let Some(server) = &self.server else { return };
            if let Err(error) = server.serve(stream, entry).await {
                tracing::debug!(%error, "refused a TCP tunnel");
            }
        })
    }

    fn tunnel_entry(&self) -> Option<SocketAddr> {
        *self.fallback.as_ref()?.entry.lock()
    }

    fn places(&self, address: &Address) -> BoxFuture<'static, Vec<Address>> {
        let (address, v6) = (address.clone(), self.local_addr.is_ipv6());
        Box::pin(async move {
            match resolve(&address.0, v6).await {
                Ok(found) if found.len() > 1 => found.iter().map(|one| Address(one.to_string())).collect(),
                // Resolution errors are reported later, by `connect`.
                _ => vec![address],
            }
        })
    }

    fn accept(&self) -> BoxFuture<'_, Option<Arc<dyn Connection>>> {
        Box::pin(async { self.accepted.lock().await.recv().await.map(|it| it as Arc<dyn Connection>) })
    }

    fn believe_only(&self, known: watch::Receiver<Arc<KnownKeys>>) {
        self.exec.spawn(Arc::clone(&self.key_checker).watch_keys(known));
    }

    fn report_refusals(&self, refusals: mpsc::Sender<super::Refusal>) {
        assert!(self.key_checker.refusals.set(refusals).is_ok(), "a transport reports to one receiver");
    }

    fn report_closed_ports(&self, reports: mpsc::Sender<SocketAddr>) {
        let reader = self.exec.spawn(Arc::clone(&self.socket).report_closed_ports(reports));
        assert!(self.error_reader.set(reader).is_ok(), "a transport reports to one receiver");
    }

    fn counts(&self) -> Arc<TransportCounts> {
        Arc::clone(&self.counts)
    }

    fn local_addr(&self) -> SocketAddr {
        if self.listens { self.local_addr } else { endpoint::ANY_PORT }
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.endpoint.close(CODE_NORMAL_CLOSE.into(), b"shutting down");
            self.key_checker.close_all();
            let _ = timeout(Duration::from_millis(CLOSE_TIMEOUT_MS), self.endpoint.wait_idle()).await;
        })
    }
}

impl Drop for QuicTransport {
    fn drop(&mut self) {
        if let Some(reader) = self.error_reader.get() {
            reader.abort();
        }
        self.key_checker.close_all();
        // This also ends the accept task.
        self.endpoint.close(CODE_NORMAL_CLOSE.into(), b"shutting down");
    }
}

type Dialed = Result<Arc<QuicConnection>, ConnectError>;

/// The arguments of one call of `connect`, and the parts of the transport that the call needs.
#[derive(Clone)]
struct Attempt {
    endpoint: quinn::Endpoint,
    v6: bool,
    dialer: Arc<tls::Dialer>,
    key_checker: Arc<KeyChecker>,
    to: Address,
    class: Class,
    expect: Option<NodeId>,
}

impl Attempt {
    async fn over_udp(&self) -> Dialed {
        let found = resolve(&self.to.0, self.v6).await?;
        let verifiers = (&*self.dialer, &*self.key_checker);
        dial_any(&self.endpoint, verifiers, found, &self.to.0, self.class, self.expect).await
    }
}

/// Connects to the addresses of one host name in parallel, and returns the first connection.
async fn dial_any(
    endpoint: &quinn::Endpoint,
    verifiers: (&tls::Dialer, &KeyChecker),
    found: Vec<SocketAddr>,
    name: &str,
    class: Class,
    expect: Option<NodeId>,
) -> Dialed {
    let deadline = Instant::now() + Duration::from_millis(CONNECT_TIMEOUT_MS);
    let attempts = found.into_iter().map(|address| async move {
        let attempt = handshake::dial(endpoint, verifiers, address, name, class, expect);
        timeout_at(deadline, attempt).await.unwrap_or_else(|elapsed| {
            let source = io::Error::from(elapsed).into();
            Err(ConnectError::Unreachable { address: name.to_owned(), source })
        })
    });
    first_of(attempts).await.map_err(|failures| most_informative_error(failures, expect.is_some()))
}

/// Chooses which error to report for a host name with several addresses. A refusal is normally more
/// informative than a timeout. However, if a specific member is expected, an identity mismatch shows only
/// that other members share the name.
fn most_informative_error(failures: Vec<ConnectError>, expects_member: bool) -> ConnectError {
    let is_uninformative = |error: &ConnectError| match error {
        ConnectError::Identity { .. } => expects_member,
        ConnectError::Unreachable { .. } => !expects_member,
        _ => false,
    };
    let most = failures.into_iter().reduce(|one, other| if is_uninformative(&other) { one } else { other });
    most.expect("a name resolves to at least one address")
}

/// Resolves `HOST:PORT` to the addresses that the local socket can reach.
async fn resolve(to: &str, v6: bool) -> Result<Vec<SocketAddr>, ConnectError> {
    let failed = |source| ConnectError::Resolve { address: to.to_owned(), source };
    let found = tokio::net::lookup_host(to).await.map_err(failed)?;
    let usable: Vec<SocketAddr> =
        found.filter(|address| v6 || address.is_ipv4()).take(ADDRESSES_MAX).collect();
    if usable.is_empty() {
        return Err(failed(io::Error::new(
            io::ErrorKind::NotFound,
            "no address in a family that the local socket supports",
        )));
    }
    Ok(usable)
}
