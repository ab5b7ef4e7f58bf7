//! A deterministic simulated network: in-memory connections with latency, partitions and process crashes.
//!
//! The network uses tokio's clock, which should be paused, and takes every delay from one seeded [`Rng`], so
//! a run is reproducible. It has no tasks of its own: each waiting future checks the shared state and the
//! clock. So dropping a node's `LocalSet` does not affect the rest of the network.
//!
//! It behaves like QUIC:
//! - The bytes of one stream arrive in order, and each write has its own latency. Streams can overtake each
//!   other.
//! - A blocked direction (`partition`) stalls its bytes until the partition heals. If either direction is
//!   blocked for [`IDLE_TIMEOUT_MS`], the connection fails at both ends. Until then, a one-way partition lets
//!   the other direction pass.
//! - `cut` simulates a process crash. The process's own ends fail immediately. The remote ends fail after the
//!   idle timeout, or one latency after a new process listens on the address (QUIC's stateless reset). Call
//!   `cut` *before* dropping the node's tasks, or their connections close gracefully.
//! - After `close_port`, or once a transport has closed, the host reports a closed port for every write and connection
//!   attempt that reaches it. A host that was only `cut` is silent, as after a power failure.
//! - A graceful close (`close` or drop) reaches the peer after one latency, and overtakes bytes in flight.
//! - A writer waits while [`STREAM_BUFFER_MAX_BYTES`] of its stream are unread.
//!
//! Tokio's timers have a resolution of one millisecond. Data that arrives within the same millisecond is
//! delivered in random order (see `ShuffledTimer`), not in the order of sending. The order within each stream
//! is preserved.
//!
//! The network does not authenticate peers: it accepts claimed identities, but still enforces classes. It
//! does not limit streams, and does not lose or duplicate individual bytes, because QUIC hides such faults.
//! Packet loss (`set_loss`) appears as the delay of retransmissions.

mod link;
mod topology;
mod state;
mod pipe;

#[cfg(test)]
pub(crate) mod tests;

use std::future::poll_fn;
use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio::time::{Instant, Sleep, sleep, sleep_until};

use super::{
    Address, CONNECT_TIMEOUT_MS, Class, ConnectError, Connection, IDLE_TIMEOUT_MS, Peer, Pipe, Transport,
    TransportCounts,
};
use crate::io_digest::IoDigest;
use crate::rng::Rng;
use nodenomad_model::id::NodeId;
use pipe::{SimReader, SimWriter};
use state::{DialRequest, NetworkState};

/// The maximum number of unread bytes in one direction of a stream.
pub const STREAM_BUFFER_MAX_BYTES: usize = 1024 * 1024;
/// The maximum number of connections that wait to be accepted at one address.
pub const ACCEPT_QUEUE_MAX: usize = 1024;

/// The exclusive upper bound on how often a task yields after its timer fires.
const YIELDS_LIMIT: u64 = 4;
/// The interval between connection attempts while the peer does not respond, in milliseconds.
const RETRY_MS: u64 = 50;
const IDLE: Duration = Duration::from_millis(IDLE_TIMEOUT_MS);

/// The simulated network. Cheap to clone.
#[derive(Clone)]
pub struct SimNet(Arc<Mutex<NetworkState>>);

/// One node's transport on the simulated network.
pub struct SimTransport {
    net: SimNet,
    address: String,
    incarnation: u64,
    local_addr: SocketAddr,
}

/// One end of a connection.
struct SimConnection {
    handle: EndHandle,
    peer: Peer,
    class: Class,
    remote_addr: SocketAddr,
}

/// A counted reference to one end of a link. The end closes gracefully when its last reference is dropped.
struct EndHandle {
    net: SimNet,
    link: u64,
    end: usize,
}

/// A timer that a poll function resets whenever it has to wait. After the timer fires, the task yields a
/// random number of times, which shuffles the order of simultaneous events.
#[derive(Default)]
struct ShuffledTimer {
    sleep: Option<Pin<Box<Sleep>>>,
    yields: u64,
}

impl SimNet {
    /// Creates an empty network with latencies between 50 and 500 microseconds.
    pub fn new(rng: Rng) -> SimNet {
        SimNet(Arc::new(Mutex::new(NetworkState::new(rng))))
    }

    /// Creates a transport that listens on `address` as `peer`. It replaces any previous listener at that
    /// address.
    pub fn transport(&self, address: &str, peer: Peer) -> SimTransport {
        let (incarnation, local_addr) = self.0.lock().listen(address, peer);
        SimTransport { net: self.clone(), address: address.to_owned(), incarnation, local_addr }
    }

    /// Makes `name` resolve to these addresses. Without any address, resolving the name fails.
    pub fn set_name(&self, name: &str, addresses: &[&str]) {
        self.0.lock().names.insert(name.to_owned(), addresses.iter().map(|one| one.to_string()).collect());
    }

    /// Assigns an address to a trust domain, which stands for a CA and its registered keys. Between addresses of
    /// different domains, only join connections succeed.
    pub fn set_trust_domain(&self, address: &str, domain: &str) {
        self.0.lock().domains.insert(address.to_owned(), domain.to_owned());
    }

    /// Blocks or unblocks both directions between two addresses.
    pub fn partition(&self, a: &str, b: &str, blocked: bool) {
        let mut world = self.0.lock();
        world.block(a, b, blocked);
        world.block(b, a, blocked);
    }

    /// Blocks or unblocks one direction.
    pub fn partition_one_way(&self, from: &str, to: &str, blocked: bool) {
        self.0.lock().block(from, to, blocked);
    }

    /// Simulates a crash of the process at `address`, without notifying its peers.
    pub fn cut(&self, address: &str) {
        self.0.lock().cut(address);
    }

    /// Makes the host of `address` report a closed port, until a process listens there or the next `cut`.
    pub fn close_port(&self, address: &str) {
        self.0.lock().closed_ports.insert(address.to_owned());
    }

    /// Reports to the process at `to` that the port of `address` is closed, whether or not it is.
    pub fn forge_closed_port(&self, to: &str, address: &str) {
        self.0.lock().report_closed_port(to, address);
    }

    /// Loses this many of a thousand packets.
    pub fn set_loss(&self, permille: u64) {
        assert!(permille <= 500, "a partition simulates a link that loses most packets");
        self.0.lock().loss_permille = permille;
    }

    /// Breaks all connections of `address` immediately, even in the middle of a transfer.
    pub fn reset(&self, address: &str) {
        self.0.lock().reset(address);
    }

    /// Simulates the end of a process pause: data that has reached `address` but is unread is delivered at
    /// random times within `within` from now.
    pub fn delay_unread(&self, address: &str, within: Duration) {
        self.0.lock().delay_unread(address, within);
    }

    /// Sets the inclusive bounds of the random latency of each write.
    pub fn set_latency(&self, min: Duration, max: Duration) {
        assert!(min <= max, "the minimum latency must not exceed the maximum");
        self.0.lock().latency_us = (min.as_micros() as u64, max.as_micros() as u64);
    }

    /// Puts `address` in a region. Addresses without a region are close to all others.
    pub fn set_region(&self, address: &str, region: &str) {
        self.0.lock().topology.regions.insert(address.to_owned(), region.to_owned());
    }

    /// Sets the round-trip time between any two regions, which is added to the random latency.
    pub fn set_region_round_trip(&self, round_trip: Duration) {
        self.0.lock().topology.region_delay = round_trip / 2;
    }

    /// Limits the rate at which `address` receives data. Further data queues, in the order of sending.
    pub fn limit_inbound(&self, address: &str, bytes_per_s: u64) {
        self.0.lock().topology.limit_inbound(address, bytes_per_s);
    }

    /// Returns a digest of all data that has been written to the network.
    pub fn written(&self) -> IoDigest {
        self.0.lock().written
    }

    /// Returns the number of bytes that have been written to the network.
    pub fn written_bytes(&self) -> u64 {
        self.0.lock().written_bytes
    }

    /// Returns the number of connections that at least one end still holds, so that tests can detect leaks.
    pub fn connections(&self) -> usize {
        self.0.lock().links.len()
    }

    fn connection(&self, link: u64, end: usize) -> Arc<dyn Connection> {
        let handle = EndHandle::new(self, link, end);
        let world = self.0.lock();
        let link = &world.links[&link];
        let other = &link.ends[1 - end];
        let (peer, remote_addr) = (other.peer.clone(), other.addr);
        Arc::new(SimConnection { handle, peer, class: link.class, remote_addr })
    }
}

impl Transport for SimTransport {
    fn connect(
        &self,
        to: &Address,
        class: Class,
        expect: Option<NodeId>,
    ) -> BoxFuture<'static, Result<Arc<dyn Connection>, ConnectError>> {
        let resolved = self.net.0.lock().names.get(&to.0).map(|addresses| addresses.first().cloned());
        let Some(target) = resolved.unwrap_or_else(|| Some(to.0.clone())) else {
            let error =
                ConnectError::Resolve { address: to.0.clone(), source: io::ErrorKind::NotFound.into() };
            return Box::pin(async { Err(error) });
        };
        let dial = DialRequest {
            from: self.address.clone(),
            incarnation: self.incarnation,
            to: target,
            class,
            expect,
        };
        let net = self.net.clone();
        Box::pin(async move {
            let deadline = Instant::now() + Duration::from_millis(CONNECT_TIMEOUT_MS);
            loop {
                let distance = net.0.lock().topology.delay(&dial.from, &dial.to);
                let round_trip = (net.0.lock().latency() + distance) * 2;
                sleep(round_trip).await;
                let dialed = net.0.lock().dial(&dial)?;
                if let Some(link) = dialed {
                    return Ok(net.connection(link, 0));
                }
                if Instant::now() >= deadline {
                    let source =
                        io::Error::new(io::ErrorKind::TimedOut, "connection attempt timed out").into();
                    return Err(ConnectError::Unreachable { address: dial.to, source });
                }
                sleep(Duration::from_millis(RETRY_MS)).await;
            }
        })
    }

    fn places(&self, address: &Address) -> BoxFuture<'static, Vec<Address>> {
        let places = match self.net.0.lock().names.get(&address.0) {
            Some(found) if found.len() > 1 => found.iter().cloned().map(Address).collect(),
            _ => vec![address.clone()],
        };
        Box::pin(async { places })
    }

    fn accept(&self) -> BoxFuture<'_, Option<Arc<dyn Connection>>> {
        Box::pin(async {
            let link =
                poll_fn(|cx| self.net.0.lock().poll_dialed(&self.address, self.incarnation, cx)).await?;
            Some(self.net.connection(link, 1))
        })
    }

    fn report_closed_ports(&self, reports: mpsc::Sender<SocketAddr>) {
        self.net.0.lock().subscribe_to_closed_ports(&self.address, reports);
    }

    /// The simulated network reports refusals only to the connecting side, and does not count bytes.
    fn counts(&self) -> Arc<TransportCounts> {
        Arc::default()
    }

    fn local_addr(&self) -> SocketAddr {
        self.local_addr
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        Box::pin(async {
            self.net.0.lock().leave(&self.address, self.incarnation);
        })
    }
}

impl Drop for SimTransport {
    fn drop(&mut self) {
        self.net.0.lock().leave(&self.address, self.incarnation);
    }
}

impl Connection for SimConnection {
    fn peer(&self) -> &Peer {
        &self.peer
    }

    fn class(&self) -> Class {
        self.class
    }

    fn channel_binding(&self) -> Option<[u8; 32]> {
        Some(*blake3::hash(&self.handle.link.to_le_bytes()).as_bytes())
    }

    fn remote_addr(&self) -> SocketAddr {
        self.remote_addr
    }

    fn open(&self) -> BoxFuture<'_, io::Result<Pipe>> {
        Box::pin(async {
            let stream = self.handle.net.0.lock().link(&self.handle).open(self.handle.end)?;
            Ok(self.pipe(stream))
        })
    }

    fn accept(&self) -> BoxFuture<'_, io::Result<Pipe>> {
        let mut timer = ShuffledTimer::default();
        Box::pin(async move {
            let net = &self.handle.net;
            let next =
                poll_fn(|cx| timer.poll_until(net, cx, |cx| net.0.lock().poll_opened(&self.handle, cx)));
            let stream = next.await?;
            Ok(self.pipe(stream))
        })
    }

    fn closed(&self) -> BoxFuture<'_, ()> {
        let mut timer = ShuffledTimer::default();
        Box::pin(async move {
            let net = &self.handle.net;
            let poll =
                |cx: &mut Context<'_>| net.0.lock().link(&self.handle).poll_closed(self.handle.end, cx);
            poll_fn(|cx| timer.poll_until(net, cx, poll)).await
        })
    }

    fn close(&self, reason: &str) {
        self.handle.net.0.lock().close_end(self.handle.link, self.handle.end, reason);
    }
}

impl SimConnection {
    fn pipe(&self, stream: u64) -> Pipe {
        Pipe {
            reader: Box::new(SimReader::new(self.handle.clone(), stream)),
            writer: Box::new(SimWriter::new(self.handle.clone(), stream)),
        }
    }
}

impl EndHandle {
    fn new(net: &SimNet, link: u64, end: usize) -> EndHandle {
        net.0
            .lock()
            .links
            .get_mut(&link)
            .expect("a link exists while one of its ends is referenced")
            .handles[end] += 1;
        EndHandle { net: net.clone(), link, end }
    }
}

impl Clone for EndHandle {
    fn clone(&self) -> EndHandle {
        EndHandle::new(&self.net, self.link, self.end)
    }
}

impl Drop for EndHandle {
    fn drop(&mut self) {
        self.net.0.lock().release(self.link, self.end);
    }
}

impl ShuffledTimer {
    /// Calls `poll` until it returns a result or has to wait for a future event. To wait, `poll` returns
    /// `Err` with the time at which to poll again, if any, and registers a waker for all other events.
    fn poll_until<T>(
        &mut self,
        net: &SimNet,
        cx: &mut Context<'_>,
        mut poll: impl FnMut(&mut Context<'_>) -> Result<T, Option<Instant>>,
    ) -> Poll<T> {
        loop {
            if self.should_yield(net) {
                cx.waker().wake_by_ref();
                return Poll::Pending;
            }
            match poll(cx) {
                Ok(result) => return Poll::Ready(result),
                Err(None) => {
                    self.sleep = None;
                    return Poll::Pending;
                }
                Err(Some(deadline)) => {
                    let sleep = self.sleep.insert(Box::pin(sleep_until(deadline)));
                    if sleep.as_mut().poll(cx).is_pending() {
                        return Poll::Pending;
                    }
                }
            }
        }
    }

    /// Returns whether the task must still yield to other tasks.
    fn should_yield(&mut self, net: &SimNet) -> bool {
        let now = Instant::now();
        if self.sleep.take_if(|sleep| sleep.deadline() <= now).is_some() {
            self.yields = net.0.lock().random_yields();
        }
        let should_yield = self.yields > 0;
        self.yields = self.yields.saturating_sub(1);
        should_yield
    }
}
