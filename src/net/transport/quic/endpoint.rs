//! The UDP socket and the QUIC configuration: flow control windows, stream limits and timeouts.
//!
//! | class | connection window | streams | send window |
//! |---|---|---|---|
//! | incoming, not yet authenticated | 256 KiB | 4 | 1 MiB |
//! | control | 16 MiB | 256 | 16 MiB |
//! | append, bulk | 64 MiB | 256 | 64 MiB |
//! | client | 8 MiB | 64 | 8 MiB |
//! | join | 256 KiB | 4 | 1 MiB |
//!
//! One stream may use 16 MiB of its connection's window. Append and bulk connections probe for jumbo frames, because
//! much of the cost of a copy is per packet.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::sync::Arc;
use std::time::Duration;

use quinn::congestion::CubicConfig;
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{EndpointConfig, IdleTimeout, MtuDiscoveryConfig, TransportConfig, VarInt};
use quinn_proto::HashedConnectionIdGenerator;
use ring::hmac;
use socket2::{Domain, Protocol, Socket, Type};

use super::congestion::LongLinkConfig;
use super::driver::MeteringRuntime;
use super::socket::{CountingSocket, PACKET_MAX_BYTES};
use super::{BindError, Class, HANDSHAKES_MAX, IDLE_TIMEOUT_MS, KEEP_ALIVE_MS, TransportCounts};

/// The size of the kernel's send and receive buffers. With the default of 208 KiB, bursts were dropped.
const SOCKET_BUFFER_BYTES: usize = 4 * 1024 * 1024;
/// The initial congestion window. With the default of 10 packets, the first burst on an idle connection took
/// several round trips, each of which is slow on a busy machine. (Next to four busy loops, the slowest first
/// puts took 23 to 66 ms; with a window of 1 MiB, 19 to 47 ms.) This size fits into the kernel's default
/// socket buffer.
pub(super) const INITIAL_WINDOW_BYTES: u64 = 256 * 1024;
const STREAM_WINDOW_BYTES: u32 = 16 * 1024 * 1024;
/// The bytes that are buffered for each handshake until it is accepted, and for all handshakes together.
const INCOMING_BUFFER_BYTES: u64 = 16 * 1024;
const INCOMING_BUFFER_TOTAL_BYTES: u64 = 4 * 1024 * 1024;

pub(super) const ANY_PORT: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

/// The flow control limits of one connection, which bound its memory use.
#[derive(Clone, Copy, Debug)]
pub struct Windows {
    /// The maximum number of received bytes that have not been read.
    pub window_bytes: u32,
    /// The maximum number of streams that the peer can have open.
    pub streams: u32,
    /// The maximum number of written bytes that have not been acknowledged.
    pub send_bytes: u64,
}

/// The limits for a connection whose peer is not authenticated.
pub const UNKNOWN: Windows = Windows { window_bytes: 256 * 1024, streams: 4, send_bytes: 1024 * 1024 };

/// Returns the limits for a connection of this class.
pub fn windows(class: Class) -> Windows {
    const MIB: u32 = 1024 * 1024;
    match class {
        Class::Control => Windows { window_bytes: 16 * MIB, streams: 256, send_bytes: 16 * u64::from(MIB) },
        Class::Append | Class::Bulk => {
            Windows { window_bytes: 64 * MIB, streams: 256, send_bytes: 64 * u64::from(MIB) }
        }
        Class::Client => Windows { window_bytes: 8 * MIB, streams: 64, send_bytes: 8 * u64::from(MIB) },
        Class::Join => UNKNOWN,
    }
}

/// Raises the limits of an incoming connection to those of its class, once the peer is authenticated.
pub(super) fn apply_class_limits(connection: &quinn::Connection, class: Class) {
    let windows = windows(class);
    connection.set_receive_window(windows.window_bytes.into());
    connection.set_max_concurrent_bi_streams(windows.streams.into());
    connection.set_send_window(windows.send_bytes);
}

pub(super) fn server_config(tls: QuicServerConfig) -> quinn::ServerConfig {
    let mut config = quinn::ServerConfig::with_crypto(Arc::new(tls));
    config.transport_config(Arc::new(transport(&UNKNOWN, 0)));
    config.max_incoming(HANDSHAKES_MAX);
    config.incoming_buffer_size(INCOMING_BUFFER_BYTES);
    config.incoming_buffer_size_total(INCOMING_BUFFER_TOTAL_BYTES);
    // Members have fixed addresses, and a client that changes networks can reconnect.
    config.migration(false);
    config
}

pub(super) fn client_config(tls: QuicClientConfig, class: Class) -> quinn::ClientConfig {
    let mut config = quinn::ClientConfig::new(Arc::new(tls));
    // The one unidirectional stream carries the peer's confirmation of admission.
    let mut transport = transport(&windows(class), 1);
    if matches!(class, Class::Append | Class::Bulk) {
        let mut discovery = MtuDiscoveryConfig::default();
        discovery.upper_bound(PACKET_MAX_BYTES);
        transport.mtu_discovery_config(Some(discovery));
    }
    config.transport_config(Arc::new(transport));
    config
}

/// Binds an endpoint. With `reset_seed`, a later process at the same address can send stateless resets for
/// this endpoint's connections.
pub(super) fn bind(
    listen: Option<SocketAddr>,
    server: Option<quinn::ServerConfig>,
    reset_seed: Option<[u8; 32]>,
    counts: &Arc<TransportCounts>,
) -> Result<(quinn::Endpoint, Arc<CountingSocket>), BindError> {
    let socket = match listen {
        Some(address) => socket(address),
        // Use a dual-stack socket if the machine supports IPv6.
        None => socket(SocketAddr::from((Ipv6Addr::UNSPECIFIED, 0))).or_else(|_| socket(ANY_PORT)),
    };
    let failed = |source| BindError::Socket { address: listen.unwrap_or(ANY_PORT), source };
    let socket = socket.and_then(|socket| CountingSocket::new(socket, Arc::clone(counts)));
    let socket = Arc::new(socket.map_err(failed)?);
    // A command can hold the key of a running member, and must not be able to reset that member's connections.
    let mut config = match reset_seed.filter(|_| listen.is_some()) {
        None => EndpointConfig::default(),
        Some(seed) => {
            let mut config = EndpointConfig::new(Arc::new(hmac::Key::new(hmac::HMAC_SHA256, &seed)));
            // The later process must also recognize the connection IDs, or it would ignore packets that are
            // sent to them.
            let ids = u64::from_le_bytes(*seed.first_chunk().expect("a seed is longer than 8 bytes"));
            config.cid_generator(move || Box::new(HashedConnectionIdGenerator::from_key(ids)));
            config
        }
    };
    config.max_udp_payload_size(PACKET_MAX_BYTES).expect("QUIC allows this packet size");
    let runtime = Arc::new(MeteringRuntime);
    let endpoint = quinn::Endpoint::new_with_abstract_socket(config, server, socket.clone(), runtime);
    Ok((endpoint.map_err(failed)?, socket))
}

pub(super) fn socket(address: SocketAddr) -> std::io::Result<UdpSocket> {
    let socket = Socket::new(Domain::for_address(address), Type::DGRAM, Some(Protocol::UDP))?;
    if address.is_ipv6() {
        // Some systems do not support dual-stack sockets. There, the socket uses only IPv6.
        let _ = socket.set_only_v6(false);
    }
    // The system may limit the buffers to a smaller size.
    let _ = socket.set_recv_buffer_size(SOCKET_BUFFER_BYTES);
    let _ = socket.set_send_buffer_size(SOCKET_BUFFER_BYTES);
    socket.set_nonblocking(true)?;
    socket.bind(&address.into())?;
    Ok(socket.into())
}

pub(super) fn transport(windows: &Windows, uni_streams: u32) -> TransportConfig {
    let idle_ms =
        VarInt::from_u64(IDLE_TIMEOUT_MS).expect("the idle timeout fits into a QUIC variable-length integer");
    let mut congestion = CubicConfig::default();
    congestion.initial_window(INITIAL_WINDOW_BYTES);
    let mut config = TransportConfig::default();
    config
        .congestion_controller_factory(Arc::new(LongLinkConfig(Arc::new(congestion))))
        .keep_alive_interval(Some(Duration::from_millis(KEEP_ALIVE_MS)))
        .max_idle_timeout(Some(IdleTimeout::from(idle_ms)))
        .stream_receive_window(STREAM_WINDOW_BYTES.into())
        .receive_window(windows.window_bytes.into())
        .max_concurrent_bidi_streams(windows.streams.into())
        .max_concurrent_uni_streams(uni_streams.into())
        .send_window(windows.send_bytes)
        .datagram_receive_buffer_size(None);
    config
}
