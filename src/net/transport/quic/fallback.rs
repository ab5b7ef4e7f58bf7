//! A client's fallback from UDP to a TCP tunnel (`tunnel`), in the manner of Happy Eyeballs.
//!
//! Every connection attempt uses UDP. The tunnel competes with it after [`HEAD_START`], or at once if the address does
//! not resolve or the last connection needed the tunnel. After the tunnel has won, the client keeps probing UDP, and marks
//! the connection as superseded when the member responds. All members share one tunnel, which closes when it is unused.
//!
//! The client leaves an entry node that is cut off or silent (`entry_reports`), but only once a healthy one has responded.
//! After the loss of a quorum, every node is cut off, and an operator still needs the tunnel.
//!
//! ## Invariants and what guards each
//!
//! - A tunnel is closed for its entry node's health only if there is a better one: guarded by
//!   `net::transport::quic::tests::tunnel_leaves_a_bad_entry_node_only_for_a_healthy_one`.

use std::collections::BTreeSet;
use std::io;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};

use super::connection::QuicConnection;
use super::entry_reports::EntryReports;
use super::stream_socket::{StreamEndpoint, tcp_pipe};
use super::tunnel::SEND_WINDOW_BYTES;
use super::{
    Address, Attempt, CONNECT_TIMEOUT_MS, Class, ConnectError, Connection, Dialed, Peer, Pipe,
    TransportCounts, handshake, most_informative_error, resolve,
};
use crate::exec::Exec;
use crate::happy_eyeballs::first_of;
use crate::transport::TUNNEL_PREFACE;

const HEAD_START: Duration = Duration::from_millis(200);
const SLOW_HANDSHAKE_WAIT: Duration = Duration::from_secs(1);
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// The pause between searches for a healthy entry node grows by this much, up to [`PROBE_INTERVAL`].
const SEARCH_BACKOFF: Duration = Duration::from_millis(500);
const TUNNEL_TIMEOUT: Duration = Duration::from_millis(CONNECT_TIMEOUT_MS);
const REMEMBERED_ADDRESSES: usize = 1024;

pub(super) struct Fallback {
    endpoints: Vec<Address>,
    exec: Exec,
    counts: Arc<TransportCounts>,
    /// The addresses that responded to their last attempt over UDP. Their next attempt uses only UDP.
    responsive: Mutex<BTreeSet<Address>>,
    /// The TCP address that the last connection needed.
    pub(super) entry: Mutex<Option<SocketAddr>>,
    /// Whether the last response, which can be a refusal, came through TCP.
    needs_tcp: AtomicBool,
    /// The newest tunnel, and the endpoints among which its entry node was chosen.
    tunnel: Mutex<(Weak<QuicConnection>, Vec<Address>)>,
    /// Held while the tunnel is reopened.
    reopening: tokio::sync::Mutex<()>,
}

impl Fallback {
    pub(super) fn new(endpoints: Vec<Address>, exec: Exec, counts: Arc<TransportCounts>) -> Fallback {
        Fallback {
            endpoints,
            exec,
            counts,
            responsive: Mutex::default(),
            entry: Mutex::default(),
            needs_tcp: AtomicBool::default(),
            tunnel: Mutex::default(),
            reopening: tokio::sync::Mutex::default(),
        }
    }

    pub(super) async fn connect(self: Arc<Self>, attempt: Attempt) -> Dialed {
        let mut direct = self.over_udp(attempt.clone());
        if self.responsive.lock().remove(&attempt.to) {
            return direct.await;
        }
        let needs_tcp = self.needs_tcp.load(Ordering::Relaxed);
        let needs_tunnel = |dialed: &Dialed| match dialed {
            Err(ConnectError::Resolve { .. }) => true,
            // Outside the cluster's network, an advertised address can belong to an unrelated node.
            Err(ConnectError::Identity { .. }) => needs_tcp,
            _ => false,
        };
        let mut tunneled = self.over_tcp(attempt.clone());
        let competitor = async {
            if !needs_tcp {
                self.head_start(&attempt).await;
            }
            (&mut tunneled).await
        };
        let (over_udp, over_tcp) = tokio::select! {
            biased;
            dialed = &mut direct => (Some(dialed), None),
            dialed = competitor => (None, Some(dialed)),
        };
        let over_udp = match over_udp {
            Some(dialed) if !needs_tunnel(&dialed) => return dialed,
            other => other,
        };
        let over_tcp = match over_tcp {
            Some(dialed) => dialed,
            None => tunneled.await,
        };
        self.needs_tcp.fetch_or(reaches_member(&over_tcp), Ordering::Relaxed);
        match (over_tcp, over_udp) {
            (Ok(connection), _) => {
                *self.entry.lock() = Some(connection.remote_addr());
                self.exec.spawn(Arc::clone(&self).probe(attempt.clone(), Arc::downgrade(&connection)));
                Ok(connection)
            }
            (Err(error @ ConnectError::Refused { .. }), _) => Err(error),
            // An endpoint that now belongs to another cluster says nothing about an expected member.
            (Err(error @ (ConnectError::Identity { .. } | ConnectError::Full { .. })), _)
                if attempt.expect.is_none() =>
            {
                Err(error)
            }
            (Err(_), Some(failed)) => failed,
            (Err(_), None) => direct.await,
        }
    }

    fn over_udp(self: &Arc<Self>, attempt: Attempt) -> BoxFuture<'static, Dialed> {
        let fallback = Arc::clone(self);
        Box::pin(async move {
            let dialed = attempt.over_udp().await;
            if reaches_member(&dialed) {
                *fallback.entry.lock() = None;
                fallback.needs_tcp.store(false, Ordering::Relaxed);
                let mut responsive = fallback.responsive.lock();
                if responsive.len() == REMEMBERED_ADDRESSES {
                    responsive.pop_first();
                }
                responsive.insert(attempt.to.clone());
            }
            dialed
        })
    }

    async fn probe(self: Arc<Self>, attempt: Attempt, tunneled: Weak<QuicConnection>) {
        while tunneled.upgrade().is_some_and(|tunneled| is_open(&tunneled)) {
            if reaches_member(&self.over_udp(attempt.clone()).await) {
                if let Some(tunneled) = tunneled.upgrade() {
                    tunneled.flags.is_superseded.store(true, Ordering::Relaxed);
                }
                return;
            }
            sleep(PROBE_INTERVAL).await;
        }
    }

    async fn head_start(&self, attempt: &Attempt) {
        let received = self.counts.received_bytes.get();
        sleep(HEAD_START).await;
        // If any member will do and datagrams arrive, a handshake is merely slow.
        if attempt.expect.is_none() && self.counts.received_bytes.get() > received {
            sleep(SLOW_HANDSHAKE_WAIT).await;
        }
    }

    /// Once polled, the attempt runs in its own task. If the caller gives up on a slow link, its retry finds the tunnel.
    fn over_tcp(self: &Arc<Self>, attempt: Attempt) -> BoxFuture<'static, Dialed> {
        let fallback = Arc::clone(self);
        let exec = self.exec;
        let dial = async move {
            let dialed = timeout(TUNNEL_TIMEOUT, fallback.through_tunnel(&attempt)).await;
            dialed.unwrap_or_else(|elapsed| Err(no_response(&attempt.to, elapsed.into())))
        };
        Box::pin(async move { exec.spawn(dial).await.unwrap_or(Err(ConnectError::Closed)) })
    }

    async fn through_tunnel(self: &Arc<Self>, attempt: &Attempt) -> Dialed {
        // Any member serves a login or a renewal.
        if attempt.class == Class::Join {
            return self.dial_entry(attempt, &self.endpoints).await;
        }
        if attempt.expect.is_none() {
            let tunnel = self.open_tunnel(attempt, std::slice::from_ref(&attempt.to)).await?;
            return self.dial_member(attempt, tunnel).await;
        }
        loop {
            let reopening = self.reopening.lock().await;
            let tunnel = self.open_tunnel(attempt, &self.endpoints).await?;
            drop(reopening);
            let dialed = self.dial_member(attempt, Arc::clone(&tunnel)).await;
            // The member must not be blamed for a failure of the entry node.
            if !tunnel.is_superseded() {
                return dialed;
            }
        }
    }

    async fn dial_member(&self, attempt: &Attempt, tunnel: Arc<QuicConnection>) -> Dialed {
        let Peer::Node(entry) = tunnel.peer else { unreachable!("`dial` accepts only members") };
        let node = attempt.expect.unwrap_or(entry);
        let mut pipe = tunnel.open().await.map_err(|error| no_response(&attempt.to, error))?;
        pipe.writer.write_u64(node.0).await.map_err(|error| no_response(&attempt.to, error))?;
        let remote = tunnel.remote_addr();
        self.dial_stream(Attempt { expect: Some(node), ..attempt.clone() }, pipe, remote, Some(tunnel)).await
    }

    /// Reuses the current tunnel if possible. Without an expected member, the caller means the node at its address.
    async fn open_tunnel(self: &Arc<Self>, attempt: &Attempt, entries: &[Address]) -> Dialed {
        let (current, chosen_from) = self.tunnel.lock().clone();
        let is_suitable = attempt.expect.is_some() || chosen_from == entries;
        if let Some(tunnel) = current.upgrade().filter(|tunnel| is_suitable && is_open(tunnel)) {
            return Ok(tunnel);
        }
        let tunnel = self.dial_entry(attempt, entries).await?;
        let reports = EntryReports::open(&tunnel).await.map_err(|error| no_response(&attempt.to, error))?;
        self.set_tunnel(&tunnel, entries);
        self.exec.spawn(Arc::clone(self).replace_bad_entries(attempt.clone(), reports));
        Ok(tunnel)
    }

    fn set_tunnel(&self, tunnel: &Arc<QuicConnection>, entries: &[Address]) {
        tunnel.connection.set_send_window(SEND_WINDOW_BYTES);
        *self.tunnel.lock() = (Arc::downgrade(tunnel), entries.to_vec());
    }

    /// Follows the reports of a tunnel and of its replacements, until they end.
    async fn replace_bad_entries(
        self: Arc<Self>,
        attempt: Attempt,
        mut reports: EntryReports,
    ) -> io::Result<()> {
        loop {
            reports.wait_for_health(false).await?;
            let (tunnel, new_reports) = tokio::select! {
                biased;
                recovered = reports.wait_for_health(true) => {
                    recovered?;
                    continue;
                }
                found = self.find_healthy_entry(&attempt) => found,
            };
            self.set_tunnel(&tunnel, &self.endpoints);
            if let Some(old) = std::mem::replace(&mut reports, new_reports).tunnel.upgrade() {
                old.flags.is_superseded.store(true, Ordering::Relaxed);
                old.close("the client has found a better entry node");
            }
            // No connection holds the new tunnel open yet.
            self.exec.spawn(async move {
                sleep(TUNNEL_TIMEOUT).await;
                drop(tunnel);
            });
        }
    }

    /// Also tries the current endpoint, because it can be a load balancer.
    async fn find_healthy_entry(&self, attempt: &Attempt) -> (Arc<QuicConnection>, EntryReports) {
        let mut pause = Duration::ZERO;
        loop {
            let mut dials = Vec::new();
            for entry in &self.endpoints {
                dials.push(async move {
                    let tunnel = self.dial_entry(attempt, std::slice::from_ref(entry)).await.map_err(drop)?;
                    let mut reports = EntryReports::open(&tunnel).await.map_err(drop)?;
                    // An open tunnel without reports has an entry node of release 0.5.0.
                    let is_healthy = reports.is_healthy().await.unwrap_or_else(|_| is_open(&tunnel));
                    is_healthy.then_some((tunnel, reports)).ok_or(())
                });
            }
            if let Ok(Ok(found)) = timeout(TUNNEL_TIMEOUT, first_of(dials)).await {
                return found;
            }
            pause = PROBE_INTERVAL.min(pause + SEARCH_BACKOFF);
            sleep(pause).await;
        }
    }

    /// Connects to the first member that responds at one of these TCP addresses.
    async fn dial_entry(&self, attempt: &Attempt, entries: &[Address]) -> Dialed {
        let mut dials = Vec::new();
        for entry in entries {
            dials.push(self.dial_tcp(Attempt { to: entry.clone(), expect: None, ..attempt.clone() }));
        }
        first_of(dials).await.map_err(|failures| most_informative_error(failures, false))
    }

    async fn dial_tcp(&self, attempt: Attempt) -> Dialed {
        let opened = open_stream(&attempt).await;
        let (stream, remote) = opened.map_err(|error| no_response(&attempt.to, error))?;
        self.dial_stream(attempt, tcp_pipe(stream), remote, None).await
    }

    /// Opens a QUIC connection over `pipe`, and keeps the pipe's `tunnel` open for as long as that connection.
    async fn dial_stream(
        &self,
        attempt: Attempt,
        pipe: Pipe,
        remote: SocketAddr,
        tunnel: Option<Arc<QuicConnection>>,
    ) -> Dialed {
        let carrier =
            StreamEndpoint::new(pipe, remote, None).map_err(|error| no_response(&attempt.to, error))?;
        let endpoint = carrier.endpoint.clone();
        let (_dialing, setup) = oneshot::channel::<()>();
        self.exec.spawn(async move {
            carrier.run(setup).await;
            drop(tunnel);
        });
        let verifiers = (&*attempt.dialer, &*attempt.key_checker);
        let dialed =
            handshake::dial(&endpoint, verifiers, remote, &attempt.to.0, attempt.class, attempt.expect).await;
        dialed.map_err(|error| match error {
            // Only the endpoint of this stream is closed.
            ConnectError::Closed => no_response(&attempt.to, io::ErrorKind::ConnectionReset.into()),
            error => error,
        })
    }
}

async fn open_stream(attempt: &Attempt) -> io::Result<(TcpStream, SocketAddr)> {
    let mut connects = Vec::new();
    for address in resolve(&attempt.to.0, true).await.map_err(io::Error::other)? {
        if !attempt.dialer.loopback_only || address.ip().is_loopback() {
            connects.push(TcpStream::connect(address));
        }
    }
    let connected = first_of(connects).await;
    let mut stream =
        connected.map_err(|mut errors| errors.pop().unwrap_or(io::ErrorKind::NotFound.into()))?;
    stream.set_nodelay(true)?;
    stream.write_all(TUNNEL_PREFACE).await?;
    let remote = stream.peer_addr()?;
    Ok((stream, remote))
}

fn is_open(connection: &QuicConnection) -> bool {
    connection.connection.close_reason().is_none()
}

fn reaches_member(dialed: &Dialed) -> bool {
    matches!(dialed, Ok(_) | Err(ConnectError::Refused { .. }))
}

fn no_response(address: &Address, error: io::Error) -> ConnectError {
    ConnectError::Unreachable { address: address.to_string(), source: error.into() }
}
