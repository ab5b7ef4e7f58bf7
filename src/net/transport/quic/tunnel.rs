//! The entry node of a TCP tunnel, through which a client without UDP reaches every member.
//!
//! After [`TUNNEL_PREFACE`], the TCP connection carries one QUIC connection (`stream_socket`). The node admits it like a
//! connection over UDP, with the same limits and revocation. Its class decides what follows:
//!
//! | class | use |
//! |---|---|
//! | join | The entry node serves it, for a login or a certificate renewal. |
//! | client | Each stream starts with a node ID as a big-endian `u64`. The entry node forwards the datagrams that follow to that member, and returns the member's datagrams. ID 0 requests the node's heartbeats (`entry_reports`). |
//! | others | The connection is closed, because members use UDP. |
//!
//! The forwarded datagrams form a second QUIC connection, so mutual TLS is end to end. The member sees the client's
//! identity and the entry node's address, and needs no support for tunnels.
//!
//! ## Invariants and what guards each
//!
//! - Only an authenticated peer has datagrams forwarded, and only to members: guarded by
//!   `net::transport::quic::tests::tunnel_reaches_only_members_and_keeps_the_identity`,
//!   `tcp_tunnel::login_permissions_and_revocation_work_through_a_follower`.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use arc_swap::ArcSwap;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt, BufReader};
use tokio::net::{TcpStream, UdpSocket};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::time::{sleep, timeout};

use super::connection::QuicConnection;
use super::entry_reports::{REPORTS_ID, send_reports};
use super::handshake::Acceptor;
use super::stream_socket::{DATAGRAM_BYTES, StreamEndpoint, frame, read_datagram, tcp_pipe};
use super::{
    CONNECTIONS_PER_ADDRESS_MAX, Class, Connection, HANDSHAKE_TIMEOUT_MS, IDLE_TIMEOUT_MS, Pipe, endpoint,
};
use crate::transport::{EntryNode, TUNNEL_PREFACE};
use nodenomad_model::id::NodeId;

/// The connections that one node forwards at a time. Members count them under that node's address, so this limit leaves
/// capacity for other clients at that address.
pub(super) const FORWARDED_CONNECTIONS: usize = CONNECTIONS_PER_ADDRESS_MAX / 2;
/// The unacknowledged bytes of a tunnel in each direction. A larger window would delay all requests on a slow link.
pub(super) const SEND_WINDOW_BYTES: u64 = 1 << 20;
const SETUP_TIMEOUT: Duration = Duration::from_millis(HANDSHAKE_TIMEOUT_MS);

pub(super) struct TunnelServer {
    /// The current configuration for incoming connections.
    pub(super) config: ArcSwap<quinn::ServerConfig>,
    pub(super) acceptor: Arc<Acceptor>,
    /// The queue of `Transport::accept`, which must end when the UDP endpoint closes.
    pub(super) queue: mpsc::WeakSender<Arc<QuicConnection>>,
    pub(super) forwarded: Arc<Semaphore>,
}

impl TunnelServer {
    pub(super) async fn serve(&self, mut stream: TcpStream, entry: Arc<dyn EntryNode>) -> io::Result<()> {
        let from = stream.peer_addr()?;
        if self.acceptor.dialer.loopback_only && !from.ip().to_canonical().is_loopback() {
            return Err(io::Error::other("insecure mode requires a loopback address"));
        }
        let mut preface = [0; TUNNEL_PREFACE.len()];
        timeout(SETUP_TIMEOUT, stream.read_exact(&mut preface)).await??;
        if preface[..] != *TUNNEL_PREFACE {
            return Err(io::Error::other("the peer uses another version of the tunnel protocol"));
        }
        let config = Arc::unwrap_or_clone(self.config.load_full());
        let carrier = StreamEndpoint::new(tcp_pipe(stream), from, Some(config))?;
        let (queue, mut admitted) = mpsc::channel(1);
        let accept = Arc::clone(&self.acceptor).accept_all(carrier.endpoint.clone(), queue);
        let dispatch = async move {
            let Some(connection) = admitted.recv().await else { return };
            drop(admitted);
            connection.flags.is_tunneled.store(true, Ordering::Relaxed);
            let Some(queue) = self.queue.upgrade() else { return };
            match connection.class {
                Class::Join => drop(queue.send(connection).await),
                Class::Client => {
                    drop(queue);
                    self.forward_streams(&connection, entry).await;
                }
                Class::Control | Class::Append | Class::Bulk => connection.close("members must use UDP"),
            }
        };
        tokio::join!(carrier.run(sleep(SETUP_TIMEOUT)), accept, dispatch);
        Ok(())
    }

    async fn forward_streams(&self, tunnel: &QuicConnection, entry: Arc<dyn EntryNode>) {
        // The audit log has this node's address, so only this line records the client's.
        tracing::info!(peer = %tunnel.peer, from = %tunnel.remote_addr(), "accepted a TCP tunnel");
        tunnel.connection.set_send_window(SEND_WINDOW_BYTES);
        while let Ok(pipe) = tunnel.accept().await {
            let Ok(permit) = Arc::clone(&self.forwarded).try_acquire_owned() else {
                self.acceptor.counts.crowd.inc();
                continue;
            };
            let forwarding = forward(pipe, Arc::clone(&entry), permit);
            self.acceptor.exec.spawn(async move {
                let result = forwarding.await;
                tracing::debug!(?result, "stopped forwarding a connection");
            });
        }
    }
}

/// Forwards the datagrams of one stream until either side fails or the member falls silent.
async fn forward(pipe: Pipe, entry: Arc<dyn EntryNode>, permit: OwnedSemaphorePermit) -> io::Result<()> {
    let mut reader = BufReader::new(pipe.reader);
    let node = NodeId(timeout(SETUP_TIMEOUT, reader.read_u64()).await??);
    if node == REPORTS_ID {
        drop(permit);
        return send_reports(&*entry, pipe.writer).await;
    }
    let member = timeout(SETUP_TIMEOUT, entry.locate(node)).await?;
    let mut member = member.ok_or_else(|| io::Error::other(format!("{node} is not a reachable member")))?;
    if member.ip().is_unspecified() {
        // A node on `[::]` also accepts IPv4, and a container may lack `::1`.
        member.set_ip(Ipv4Addr::LOCALHOST.into());
    }
    let any: IpAddr =
        if member.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::from_std(endpoint::socket(SocketAddr::new(any, 0))?)?;
    // A connected socket receives only from the member, and fails once the member's port is closed.
    socket.connect(member).await?;
    tokio::select! {
        biased;
        result = to_client(&socket, pipe.writer) => result,
        result = to_member(&socket, reader) => result,
    }
}

async fn to_member(socket: &UdpSocket, mut reader: impl AsyncRead + Unpin) -> io::Result<()> {
    loop {
        let datagram = read_datagram(&mut reader).await?;
        socket.send(&datagram).await?;
    }
}

async fn to_client(socket: &UdpSocket, mut writer: impl AsyncWrite + Unpin) -> io::Result<()> {
    let mut buffer = [0; DATAGRAM_BYTES];
    loop {
        let length = timeout(Duration::from_millis(IDLE_TIMEOUT_MS), socket.recv(&mut buffer)).await??;
        writer.write_all(&frame(&buffer[..length])).await?;
    }
}
