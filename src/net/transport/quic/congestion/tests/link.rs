//! A network link in virtual time, with real QUIC connections that send as fast as they can.
//!
//! All senders share one first-in, first-out bottleneck. Acknowledgments return with the same delay and random
//! loss, but without a queue. The seed determines the whole run.

use std::collections::VecDeque;
use std::fmt;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use quinn_proto::congestion::CubicConfig;
use quinn_proto::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn_proto::{
    ClientConfig, Connection, ConnectionHandle, DatagramEvent, Dir, EcnCodepoint, Endpoint, Event,
    ServerConfig, StreamId,
};
use rustls::pki_types::PrivatePkcs8KeyDer;

use crate::rng::Rng;
use crate::transport::Class;
use crate::transport::quic::endpoint;

/// The IPv4 and UDP headers, which take their share of the link.
const HEADER_BYTES: usize = 28;
const HEARTBEAT_BYTES: usize = 100;
/// Heartbeats are far more frequent than in a cluster, so that a short run has enough samples.
const HEARTBEAT_EVERY: Duration = Duration::from_millis(2);
const PAUSE_EVERY: Duration = Duration::from_millis(100);
/// No socket is opened: the address only labels packets.
const ADDRESS: SocketAddr = SocketAddr::new(std::net::IpAddr::V4(Ipv4Addr::LOCALHOST), 1);
static CHUNK: [u8; 256 << 10] = [0; 256 << 10];

#[derive(Clone, Copy, Debug)]
pub struct Link {
    pub mbit_per_s: u32,
    pub rtt: Duration,
    /// The probability that a packet is lost, whatever the load.
    pub loss: f64,
    /// A packet that would wait longer than this at the bottleneck is dropped.
    pub queue: Duration,
    /// A packet that waits longer than this gets an ECN mark.
    pub mark_after: Option<Duration>,
    /// Nothing is delivered for this long in every [`PAUSE_EVERY`], as on a busy host.
    pub pause: Duration,
}

#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Sender {
    /// The side that opened a bulk connection.
    Snapshot,
    /// The side that accepted a client connection.
    Backup,
    /// Like `Snapshot`, but with quinn's own controller.
    Cubic,
}

#[derive(Debug, PartialEq)]
pub struct Outcome {
    /// For each sender, the stream data that was read, as a fraction of the link's capacity. Headers limit the
    /// sum to 0.96.
    pub shares: Vec<f64>,
    /// The 99th percentile of the time that a heartbeat waited at the bottleneck.
    pub heartbeat_wait: Duration,
    /// The fraction of the heartbeats that were lost.
    pub heartbeat_loss: f64,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (wait_ms, percent) = (self.heartbeat_wait.as_millis(), 100.0 * self.heartbeat_loss);
        write!(f, "shares {:.2?}; heartbeats: p99 wait {wait_ms} ms, {percent:.1}% lost", self.shares)
    }
}

struct Packet {
    arrival: Instant,
    flow: usize,
    ecn: Option<EcnCodepoint>,
    data: BytesMut,
}

/// One end of a connection.
struct Host {
    endpoint: Endpoint,
    connection: Option<(ConnectionHandle, Connection)>,
    stream: Option<StreamId>,
    /// When the connection's next timer fires.
    timer: Option<Instant>,
}

impl Host {
    fn new(server: Option<ServerConfig>, rng: &Rng) -> Host {
        let seed = std::array::from_fn(|_| rng.number() as u8);
        let endpoint = Endpoint::new(Arc::default(), server.map(Arc::new), true, Some(seed));
        Host { endpoint, connection: None, stream: None, timer: None }
    }

    fn receive(&mut self, now: Instant, packet: Packet) {
        let mut response = Vec::new();
        match self.endpoint.handle(now, ADDRESS, None, packet.ecn, packet.data, &mut response) {
            Some(DatagramEvent::NewConnection(incoming)) => {
                self.connection = Some(self.endpoint.accept(incoming, now, &mut response, None).unwrap());
            }
            Some(DatagramEvent::ConnectionEvent(_, event)) => {
                self.connection.as_mut().unwrap().1.handle_event(event);
            }
            Some(DatagramEvent::Response(_)) | None => {}
        }
    }

    /// Fills the stream's send buffer.
    fn write(&mut self) {
        let (_, connection) = self.connection.as_mut().unwrap();
        let stream = *self.stream.get_or_insert_with(|| connection.streams().open(Dir::Bi).unwrap());
        while connection.send_stream(stream).write_chunks(&mut [Bytes::from_static(&CHUNK)]).is_ok() {}
    }

    /// Reads what has arrived in order, and returns its length.
    fn read(&mut self) -> usize {
        let Some((_, connection)) = &mut self.connection else { return 0 };
        self.stream = self.stream.or_else(|| connection.streams().accept(Dir::Bi));
        let Some(stream) = self.stream else { return 0 };
        let mut stream = connection.recv_stream(stream);
        let mut chunks = stream.read(true).unwrap();
        let mut bytes = 0;
        while let Ok(Some(chunk)) = chunks.next(usize::MAX) {
            bytes += chunk.bytes.len();
        }
        let _ = chunks.finalize();
        bytes
    }

    /// Runs the connection, and returns the packets that it sends.
    fn transmit(&mut self, now: Instant, flow: usize) -> Vec<Packet> {
        let Some((handle, connection)) = &mut self.connection else { return Vec::new() };
        connection.handle_timeout(now);
        while let Some(event) = connection.poll_endpoint_events() {
            if let Some(event) = self.endpoint.handle_event(*handle, event) {
                connection.handle_event(event);
            }
        }
        while let Some(event) = connection.poll() {
            assert!(!matches!(event, Event::ConnectionLost { .. }), "{event:?}");
        }
        let (mut packets, mut buffer) = (Vec::new(), Vec::new());
        while let Some(transmit) = connection.poll_transmit(now, 1, &mut buffer) {
            packets.push(Packet { arrival: now, flow, ecn: transmit.ecn, data: buffer[..].into() });
            buffer.clear();
        }
        // tokio's timers fire up to a millisecond late, which the pacer must tolerate.
        self.timer = connection.poll_timeout().map(|due| due.max(now) + Duration::from_millis(1));
        packets
    }
}

/// Returns the transport's own configurations. Ed25519 signatures and a fixed serial number give each handshake
/// the same length.
fn configs(class: Class) -> (ClientConfig, ServerConfig) {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ED25519).unwrap();
    let mut params = rcgen::CertificateParams::new(["node".to_owned()]).unwrap();
    params.serial_number = Some(1u64.into());
    let certificate = params.self_signed(&key).unwrap().der().clone();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(certificate.clone()).unwrap();
    let provider = crate::tls::provider();
    let client = rustls::ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let server = rustls::ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_single_cert(vec![certificate], PrivatePkcs8KeyDer::from(key.serialize_der()).into())
        .unwrap();
    (
        endpoint::client_config(QuicClientConfig::try_from(client).unwrap(), class),
        endpoint::server_config(QuicServerConfig::try_from(server).unwrap()),
    )
}

struct Flow {
    sender: Host,
    receiver: Host,
    is_sending: bool,
    read_bytes: usize,
}

/// A link, and the connections that use it.
pub struct Network {
    /// A test can change the link between two runs.
    pub link: Link,
    rng: Rng,
    epoch: Instant,
    now: Instant,
    /// When the bottleneck has sent all that it holds.
    idle_at: Instant,
    flows: Vec<Flow>,
    to_receivers: VecDeque<Packet>,
    to_senders: VecDeque<Packet>,
}

impl Network {
    pub fn new(link: Link, seed: u64) -> Network {
        let now = Instant::now();
        Network {
            link,
            rng: Rng::from_seed(seed),
            epoch: now,
            now,
            idle_at: now,
            flows: Vec::new(),
            to_receivers: VecDeque::new(),
            to_senders: VecDeque::new(),
        }
    }

    /// Opens an idle connection, and runs the network until the handshake is complete.
    pub fn connect(&mut self, kind: Sender) {
        let class = if kind == Sender::Backup { Class::Client } else { Class::Bulk };
        let windows = endpoint::windows(class);
        let (mut client, server) = configs(class);
        if kind == Sender::Cubic {
            let (mut transport, mut cubic) = (endpoint::transport(&windows, 1), CubicConfig::default());
            cubic.initial_window(endpoint::INITIAL_WINDOW_BYTES);
            transport.congestion_controller_factory(Arc::new(cubic));
            client.transport_config(Arc::new(transport));
        }
        let (mut opener, acceptor) = (Host::new(None, &self.rng), Host::new(Some(server), &self.rng));
        opener.connection = Some(opener.endpoint.connect(self.now, client, ADDRESS, "node").unwrap());
        opener.timer = Some(self.now);
        let (sender, receiver) = if kind == Sender::Backup { (acceptor, opener) } else { (opener, acceptor) };
        self.flows.push(Flow { sender, receiver, is_sending: false, read_bytes: 0 });
        let is_ready = |host: &Host| host.connection.as_ref().is_some_and(|(_, one)| !one.is_handshaking());
        while !self.flows.iter().all(|flow| is_ready(&flow.sender) && is_ready(&flow.receiver)) {
            self.run(self.link.rtt);
        }
        // The accepting side raises its limits after the handshake, as in `endpoint::apply_class_limits`.
        let flow = self.flows.last_mut().unwrap();
        let acceptor = if kind == Sender::Backup { &mut flow.sender } else { &mut flow.receiver };
        let (_, connection) = acceptor.connection.as_mut().unwrap();
        connection.set_receive_window(windows.window_bytes.into());
        connection.set_send_window(windows.send_bytes);
        acceptor.timer = Some(self.now);
    }

    /// Starts an endless transfer on the connection that was opened last.
    pub fn send(&mut self) {
        let flow = self.flows.last_mut().unwrap();
        (flow.is_sending, flow.sender.timer) = (true, Some(self.now));
    }

    /// Advances the time, and returns the events of that interval.
    pub fn run(&mut self, duration: Duration) -> Outcome {
        let (end, mut next_heartbeat) = (self.now + duration, self.now);
        let mut heartbeats = Vec::new();
        while self.now < end {
            if next_heartbeat <= self.now {
                heartbeats.push(self.enqueue(HEARTBEAT_BYTES));
                next_heartbeat += HEARTBEAT_EVERY.mul_f64(0.5 + self.random());
            }
            self.step();
            let arrivals = [&self.to_receivers, &self.to_senders].map(|way| Some(way.front()?.arrival));
            let timers = self.flows.iter().flat_map(|flow| [flow.sender.timer, flow.receiver.timer]);
            self.now = timers.chain(arrivals).flatten().fold(end.min(next_heartbeat), Instant::min);
        }
        let capacity = self.bytes_per_s() * duration.as_secs_f64();
        let share = |flow: &mut Flow| std::mem::take(&mut flow.read_bytes) as f64 / capacity;
        let mut waits: Vec<Duration> = heartbeats.iter().flatten().copied().collect();
        waits.sort();
        Outcome {
            shares: self.flows.iter_mut().map(share).collect(),
            heartbeat_wait: waits.get(waits.len() * 99 / 100).copied().unwrap_or_default(),
            heartbeat_loss: 1.0 - waits.len() as f64 / heartbeats.len() as f64,
        }
    }

    /// Delivers the packets that are due, and runs the hosts that received a packet or whose timer fired.
    fn step(&mut self) {
        let now = self.now;
        while let Some(packet) = self.to_receivers.pop_front_if(|packet| packet.arrival <= now) {
            let receiver = &mut self.flows[packet.flow].receiver;
            receiver.timer = Some(now);
            receiver.receive(now, packet);
        }
        while let Some(packet) = self.to_senders.pop_front_if(|packet| packet.arrival <= now) {
            let sender = &mut self.flows[packet.flow].sender;
            sender.timer = Some(now);
            sender.receive(now, packet);
        }
        let is_due = |host: &Host| host.timer.is_some_and(|timer| timer <= now);
        let (mut data, mut acks) = (Vec::new(), Vec::new());
        for (index, flow) in self.flows.iter_mut().enumerate() {
            if is_due(&flow.sender) {
                if flow.is_sending {
                    flow.sender.write();
                }
                data.extend(flow.sender.transmit(now, index));
            }
            if is_due(&flow.receiver) {
                flow.read_bytes += flow.receiver.read();
                acks.extend(flow.receiver.transmit(now, index));
            }
        }
        for packet in data {
            let Some(wait) = self.enqueue(packet.data.len()) else { continue };
            let is_marked = self.link.mark_after.is_some_and(|limit| wait > limit);
            let ecn = packet.ecn.map(|ecn| if is_marked { EcnCodepoint::Ce } else { ecn });
            self.to_receivers.push_back(Packet { arrival: self.arrival(self.idle_at), ecn, ..packet });
        }
        for packet in acks {
            if self.random() >= self.link.loss {
                self.to_senders.push_back(Packet { arrival: self.arrival(now), ..packet });
            }
        }
    }

    /// Offers a packet to the bottleneck. Returns how long it waits there, or `None` if it is lost.
    fn enqueue(&mut self, bytes: usize) -> Option<Duration> {
        let wait = self.idle_at.saturating_duration_since(self.now);
        if wait > self.link.queue || self.random() < self.link.loss {
            return None;
        }
        let transmission = Duration::from_secs_f64((bytes + HEADER_BYTES) as f64 / self.bytes_per_s());
        self.idle_at = self.now + wait + transmission;
        Some(wait)
    }

    fn arrival(&self, departure: Instant) -> Instant {
        let arrival = departure + self.link.rtt / 2;
        let phase = (arrival - self.epoch).as_nanos() % PAUSE_EVERY.as_nanos();
        arrival + self.link.pause.saturating_sub(Duration::from_nanos(phase as u64))
    }

    fn bytes_per_s(&self) -> f64 {
        f64::from(self.link.mbit_per_s) * 1e6 / 8.0
    }

    /// Returns a number from 0 to 1.
    fn random(&self) -> f64 {
        self.rng.number() as f64 / u64::MAX as f64
    }
}
