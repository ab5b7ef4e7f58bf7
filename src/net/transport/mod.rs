//! The network abstraction: connections that carry byte streams.
//!
//! The layers above it (frames, calls, Raft, clients) run the same code over QUIC ([`quic`]) and over the
//! simulated network ([`sim`]).
//!
//! The bytes of a stream arrive in order and unchanged, or the stream fails. Delivery is not guaranteed. A
//! connection's [`Peer`] is authenticated before the connection is returned.

pub mod quic;
pub mod sim;

use std::fmt;
use std::io;
use std::net::{IpAddr, Ipv6Addr, SocketAddr};
use std::sync::Arc;

use futures_util::future::{BoxFuture, join_all};
use prometheus_client::metrics::counter::Counter;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::{mpsc, watch};

use nodenomad_model::id::NodeId;

use crate::identity::KnownKeys;
pub use crate::identity::Peer;
use crate::scheduler::Lane;

/// The timeout of a connection attempt, in milliseconds.
pub const CONNECT_TIMEOUT_MS: u64 = 3_000;
/// A connection is closed when nothing has been received for this many milliseconds.
pub const IDLE_TIMEOUT_MS: u64 = 10_000;

/// Returns the address under which per-address limits count a connection. For IPv6 this is the /64 network,
/// because a host that has one address in that network can use all of them.
pub fn source_network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => {
            let [a, b, c, d, ..] = address.segments();
            Ipv6Addr::new(a, b, c, d, 0, 0, 0, 0).into()
        }
        v4 => v4,
    }
}

/// The purpose of a connection. Each pair of members has one connection per class, so that a bulk transfer
/// never delays a vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Class {
    /// Votes, heartbeats, status reports and small requests between members.
    Control,
    /// Log entries.
    Append,
    /// Log entries when many of them are copied. Snapshots use a second connection of this class.
    Bulk,
    /// Client requests.
    Client,
    /// The single request of a node that is not a member yet.
    Join,
}

impl Class {
    /// All classes.
    pub const ALL: [Class; 5] = [Class::Control, Class::Append, Class::Bulk, Class::Client, Class::Join];

    /// Returns whether `peer` is allowed to open a connection of this class. The accepting side checks this
    /// before it returns the connection.
    pub fn admits(self, peer: &Peer) -> bool {
        match (self, peer) {
            (Class::Control | Class::Append | Class::Bulk, Peer::Node(_)) => true,
            (Class::Control | Class::Append | Class::Bulk, Peer::Client(_) | Peer::Stranger) => false,
            // A member forwards and sends requests as a client does.
            (Class::Client, Peer::Node(_) | Peer::Client(_)) => true,
            (Class::Client, Peer::Stranger) => false,
            (Class::Join, _) => true,
        }
    }
}

/// The network address of a member, as `HOST:PORT`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct Address(pub String);

/// One bidirectional stream.
pub struct Pipe {
    /// The receiving half.
    pub reader: Box<dyn AsyncRead + Send + Unpin>,
    /// The sending half. `shutdown` signals the end of the data to the peer.
    pub writer: Box<dyn AsyncWrite + Send + Unpin>,
}

/// The metrics of a transport, counted since it was created.
#[derive(Debug, Default)]
pub struct TransportCounts {
    /// Bytes passed to the underlying layer; for QUIC, the payloads of UDP datagrams. The simulated network
    /// does not count bytes.
    pub sent_bytes: Counter,
    /// Bytes received from the underlying layer, counted like `sent_bytes`.
    pub received_bytes: Counter,
    /// Incoming connections that were refused because of a total or per-address connection limit.
    pub crowd: Counter,
    /// Incoming connections whose handshake failed, timed out, or presented an untrusted certificate.
    pub handshake: Counter,
    /// Incoming connections whose authenticated identity is not allowed to use the requested class.
    pub identity: Counter,
}

/// An incoming connection that was not accepted.
#[derive(Clone, Debug)]
pub struct Refusal {
    /// The remote address of the connection.
    pub from: SocketAddr,
    /// The identity in a valid certificate whose key is not registered.
    pub unregistered: Option<Peer>,
    /// The reason for the refusal, in human-readable form.
    pub reason: String,
}

/// The reason that a node gives for refusing a valid certificate.
pub const UNKNOWN_KEY: &str = nodenomad_model::reason::UNKNOWN_KEY;

/// The first bytes of a TCP tunnel. An HTTP server rejects them at once.
pub const TUNNEL_PREFACE: &[u8] = b"NNT/1\r\n";

/// The node at which a TCP tunnel enters the cluster.
pub trait EntryNode: Send + Sync + 'static {
    /// Returns the UDP address of a node, or `None` if the node is not a reachable member.
    fn locate(&self, node: NodeId) -> BoxFuture<'_, Option<SocketAddr>>;

    /// Returns whether this node is cut off from its peers, so that clients should enter elsewhere.
    fn is_cut_off(&self) -> bool;
}

/// Makes and accepts connections.
pub trait Transport: Send + Sync + 'static {
    /// Connects to a member. If `expect` is set, the peer must authenticate as that member.
    fn connect(
        &self,
        to: &Address,
        class: Class,
        expect: Option<NodeId>,
    ) -> BoxFuture<'static, Result<Arc<dyn Connection>, ConnectError>>;

    /// Resolves an address into the addresses that it stands for. One host name may refer to several members.
    fn places(&self, address: &Address) -> BoxFuture<'static, Vec<Address>> {
        let address = address.clone();
        Box::pin(async { vec![address] })
    }

    /// Waits for the next incoming connection. Returns `None` once the transport is closed.
    fn accept(&self) -> BoxFuture<'_, Option<Arc<dyn Connection>>>;

    /// From now on, accepts only peers that have one of these keys, and closes the connections of other
    /// peers. This has no effect on a transport without keys.
    fn believe_only(&self, _: watch::Receiver<Arc<KnownKeys>>) {}

    /// From now on, reports connections that failed the handshake or were refused for their identity. Reports are
    /// dropped while the channel is full.
    fn report_refusals(&self, _: mpsc::Sender<Refusal>) {}

    /// From now on, reports each address whose host rejects a packet because no process listens there (ICMP "port
    /// unreachable"). The reports are unauthenticated hints, and hosts limit their rate. They are dropped while the
    /// channel is full.
    fn report_closed_ports(&self, _: mpsc::Sender<SocketAddr>) {}

    /// Serves a TCP connection that starts with [`TUNNEL_PREFACE`], until the connection ends.
    fn serve_tunnel(&self, _: TcpStream, _: Arc<dyn EntryNode>) -> BoxFuture<'_, ()> {
        Box::pin(async {})
    }

    /// Returns the TCP address of the tunnel, if the last outgoing connection needed one.
    fn tunnel_entry(&self) -> Option<SocketAddr> {
        None
    }

    /// Returns the transport's metrics.
    fn counts(&self) -> Arc<TransportCounts>;

    /// Returns the listen address. The port is 0 if the transport does not listen.
    fn local_addr(&self) -> SocketAddr;

    /// Stops accepting, closes all connections, and waits until the close notifications are sent.
    fn close(&self) -> BoxFuture<'_, ()>;
}

/// Resolves all `addresses` and returns the combined results.
pub async fn resolve_all(transport: &dyn Transport, addresses: &[Address]) -> Vec<Address> {
    join_all(addresses.iter().map(|address| transport.places(address))).await.concat()
}

/// A live connection. Dropping the last reference closes it.
pub trait Connection: Send + Sync + 'static {
    /// Returns the identity of the other side.
    fn peer(&self) -> &Peer;
    /// Returns the class that the handshake selected.
    fn class(&self) -> Class;

    /// Returns the hash of the public key with which the peer authenticated, if any.
    fn key_hash(&self) -> Option<[u8; 32]> {
        None
    }

    /// Returns a value that both ends of this connection share, and that no other connection has. For QUIC, it is
    /// exported from the TLS session (RFC 8446, section 7.5).
    fn channel_binding(&self) -> Option<[u8; 32]> {
        None
    }

    /// Returns whether this incoming connection arrived over TCP, so that its peer cannot follow a redirect.
    fn is_tunneled(&self) -> bool {
        false
    }

    /// Returns whether a new connection would take a better path. This connection keeps working.
    fn is_superseded(&self) -> bool {
        false
    }

    /// Returns how many packets this side has sent, and how many of them were lost, if the transport has packets.
    fn packet_counts(&self) -> Option<(u64, u64)> {
        None
    }

    /// From now on, charges `lane` for the CPU time that the transport spends on this connection in the background.
    fn charge_to(&self, _: &Lane) {}

    /// Returns the socket address of the other side.
    fn remote_addr(&self) -> SocketAddr;

    /// Returns the IP address from which the other side has connected. Unlike [`Connection::remote_addr`], it takes no lock.
    fn remote_ip(&self) -> IpAddr {
        self.remote_addr().ip()
    }

    /// Opens a stream. The peer sees the stream when the first byte is written.
    fn open(&self) -> BoxFuture<'_, io::Result<Pipe>>;

    /// Waits for the next stream that the peer opens.
    fn accept(&self) -> BoxFuture<'_, io::Result<Pipe>>;

    /// Waits until either side has closed the connection, or it has failed.
    fn closed(&self) -> BoxFuture<'_, ()>;

    /// Closes the connection and sends `reason` to the peer.
    fn close(&self, reason: &str);
}

/// The reason why a connection attempt failed. No request was sent.
#[derive(Debug, thiserror::Error)]
pub enum ConnectError {
    /// The address could not be resolved.
    #[error("cannot resolve `{address}`")]
    Resolve {
        /// The address that was requested.
        address: String,
        /// The resolver's error.
        source: io::Error,
    },
    /// The peer did not respond, or the network failed.
    #[error("no response from {address}")]
    Unreachable {
        /// The address of the peer.
        address: String,
        /// The timeout or network error.
        source: Box<dyn std::error::Error + Send + Sync>,
    },
    /// The peer did not authenticate as the expected member.
    #[error("cannot verify the identity of {address}: {reason}")]
    Identity {
        /// The address of the peer.
        address: String,
        /// Why the peer's identity was rejected.
        reason: String,
    },
    /// The peer rejected the local identity, or the lack of one. Retrying does not help.
    #[error("{address} rejected our credentials: {reason}")]
    Refused {
        /// The address of the peer.
        address: String,
        /// Why the peer refused the connection.
        reason: String,
    },
    /// The peer has reached a connection limit. Retry later, or use another member.
    #[error("{address} has reached its connection limit: {reason}")]
    Full {
        /// The address of the peer.
        address: String,
        /// The limit that was reached.
        reason: String,
    },
    /// The local transport is shutting down.
    #[error("the local transport is shutting down")]
    Closed,
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
