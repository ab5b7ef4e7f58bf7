//! The shared state of the simulated network: listeners, partitions and links.
//!
//! After every topology change, each link's silence state is recomputed and all waiting tasks are woken.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io;
use std::net::SocketAddr;
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use nodenomad_model::id::NodeId;
use tokio::sync::mpsc;
use tokio::time::Instant;

use super::link::{End, Link};
use super::topology::Topology;
use super::{ACCEPT_QUEUE_MAX, Class, ConnectError, EndHandle, IDLE, IoDigest, Peer, Rng, YIELDS_LIMIT};

/// The delay of a lost packet's first retransmission. It doubles with each further loss.
const RETRANSMISSION_DELAY: Duration = Duration::from_millis(30);

pub(super) struct NetworkState {
    pub(super) latency_us: (u64, u64),
    pub(super) loss_permille: u64,
    /// The addresses whose host is up, but has no process that listens.
    pub(super) closed_ports: BTreeSet<String>,
    pub(super) topology: Topology,
    pub(super) links: BTreeMap<u64, Link>,
    /// A digest of all data that has been written.
    pub(super) written: IoDigest,
    pub(super) written_bytes: u64,
    /// The addresses of each host name.
    pub(super) names: BTreeMap<String, Vec<String>>,
    /// The trust domain of each address that has one.
    pub(super) domains: BTreeMap<String, String>,
    begin: Instant,
    rng: Rng,
    next: u64,
    /// The blocked directions, as (from, to) pairs.
    blocked: BTreeSet<(String, String)>,
    listeners: BTreeMap<String, Listener>,
}

/// The parameters of a connection attempt.
pub(super) struct DialRequest {
    pub(super) from: String,
    pub(super) incarnation: u64,
    pub(super) to: String,
    pub(super) class: Class,
    pub(super) expect: Option<NodeId>,
}

struct Listener {
    incarnation: u64,
    peer: Peer,
    addr: SocketAddr,
    dialed: VecDeque<u64>,
    waker: Option<Waker>,
    closed_port_reports: Option<mpsc::Sender<SocketAddr>>,
}

impl NetworkState {
    pub(super) fn new(rng: Rng) -> NetworkState {
        NetworkState {
            latency_us: (50, 500),
            loss_permille: 0,
            closed_ports: BTreeSet::new(),
            topology: Topology::default(),
            links: BTreeMap::new(),
            written: IoDigest::default(),
            written_bytes: 0,
            names: BTreeMap::new(),
            domains: BTreeMap::new(),
            begin: Instant::now(),
            rng,
            next: 0,
            blocked: BTreeSet::new(),
            listeners: BTreeMap::new(),
        }
    }

    pub(super) fn latency(&self) -> Duration {
        let (min, max) = self.latency_us;
        Duration::from_micros(self.rng.between(min, max + 1))
    }

    /// Returns how long the retransmissions of one write take. Draws no random number on a lossless network.
    fn retransmissions(&self) -> Duration {
        let mut delay = Duration::ZERO;
        while self.loss_permille > 0 && self.rng.between(0, 1000) < self.loss_permille {
            delay = delay * 2 + RETRANSMISSION_DELAY;
        }
        delay
    }

    pub(super) fn subscribe_to_closed_ports(&mut self, address: &str, reports: mpsc::Sender<SocketAddr>) {
        if let Some(listener) = self.listeners.get_mut(address) {
            listener.closed_port_reports = Some(reports);
        }
    }

    pub(super) fn report_closed_port(&self, to: &str, address: &str) {
        let reports = self.listeners.get(to).and_then(|listener| listener.closed_port_reports.as_ref());
        if let (Some(reports), Ok(address)) = (reports, address.parse::<SocketAddr>()) {
            let _ = reports.try_send(address);
        }
    }

    /// Reports a closed port to the sender of a packet, if the packet reaches one and the report can return.
    fn bounce(&self, from: &str, to: &str) {
        if self.closed_ports.contains(to) && !self.is_blocked(from, to) && !self.is_blocked(to, from) {
            self.report_closed_port(from, to);
        }
    }

    /// Returns a random number of times that a task yields after its bytes have arrived.
    pub(super) fn random_yields(&self) -> u64 {
        self.rng.between(0, YIELDS_LIMIT)
    }

    pub(super) fn listen(&mut self, address: &str, peer: Peer) -> (u64, SocketAddr) {
        if let Some(old) = self.listeners.get(address) {
            self.leave(address, old.incarnation);
        }
        let incarnation = self.next_id();
        let [.., high, low] = incarnation.to_be_bytes();
        let addr = address.parse().unwrap_or_else(|_| SocketAddr::from(([10, 0, high, low], 7300)));
        let listener = Listener {
            incarnation,
            peer,
            addr,
            dialed: VecDeque::new(),
            waker: None,
            closed_port_reports: None,
        };
        self.closed_ports.remove(address);
        self.listeners.insert(address.to_owned(), listener);
        self.refresh();
        (incarnation, addr)
    }

    /// Closes all connections of this incarnation gracefully and stops listening.
    pub(super) fn leave(&mut self, address: &str, incarnation: u64) {
        if self.listeners.get(address).is_some_and(|listener| listener.incarnation == incarnation) {
            self.unlisten(address);
            self.closed_ports.insert(address.to_owned());
        }
        let ends: Vec<(u64, usize)> = self.ends_of(incarnation).collect();
        for (link, end) in ends {
            self.close_end(link, end, "the peer is shutting down");
        }
    }

    pub(super) fn cut(&mut self, address: &str) {
        self.closed_ports.remove(address);
        let Some(incarnation) = self.listeners.get(address).map(|listener| listener.incarnation) else {
            return;
        };
        self.unlisten(address);
        let ends: Vec<(u64, usize)> = self.ends_of(incarnation).collect();
        for (link, end) in ends {
            self.links.get_mut(&link).expect("just listed").end_at(
                end,
                Instant::now(),
                "the local process crashed",
            );
        }
        self.refresh();
    }

    /// Breaks every connection of `address` at both ends, regardless of data in flight.
    pub(super) fn reset(&mut self, address: &str) {
        let now = Instant::now();
        for link in self.links.values_mut().filter(|link| link.ends.iter().any(|end| end.address == address))
        {
            for end in 0..2 {
                link.end_at(end, now, "the connection was reset");
            }
            link.wake_all();
        }
    }

    pub(super) fn delay_unread(&mut self, address: &str, within: Duration) {
        let now = Instant::now();
        let NetworkState { links, rng, .. } = self;
        let mut random_time = || now + Duration::from_micros(rng.between(0, within.as_micros() as u64 + 1));
        for link in links.values_mut() {
            for end in 0..2 {
                if link.ends[end].address == address {
                    link.delay_unread(end, now, &mut random_time);
                }
            }
        }
    }

    pub(super) fn block(&mut self, from: &str, to: &str, blocked: bool) {
        let direction = (from.to_owned(), to.to_owned());
        if blocked {
            self.blocked.insert(direction);
        } else {
            self.blocked.remove(&direction);
        }
        self.refresh();
    }

    /// Makes one connection attempt. Returns `None` if the peer does not respond.
    pub(super) fn dial(&mut self, dial: &DialRequest) -> Result<Option<u64>, ConnectError> {
        let from = self.listeners.get(&dial.from).filter(|listener| listener.incarnation == dial.incarnation);
        let from = from.ok_or(ConnectError::Closed)?;
        let refuse = |reason: String| ConnectError::Identity { address: dial.to.clone(), reason };
        if self.is_blocked(&dial.from, &dial.to) || self.is_blocked(&dial.to, &dial.from) {
            return Ok(None);
        }
        let Some(to) = self.listeners.get(&dial.to).filter(|to| to.dialed.len() < ACCEPT_QUEUE_MAX) else {
            self.bounce(&dial.from, &dial.to);
            return Ok(None);
        };
        match (&to.peer, dial.expect) {
            (Peer::Node(node), Some(expect)) if *node != expect => {
                return Err(refuse(format!("the peer is node {node}, not {expect}")));
            }
            (Peer::Node(_), _) => {}
            (peer, _) => return Err(refuse(format!("the peer is {peer}, not a member"))),
        }
        let domains = self.domains.get(&dial.from).zip(self.domains.get(&dial.to));
        if dial.class != Class::Join && domains.is_some_and(|(own, other)| own != other) {
            return Err(refuse("the peer belongs to another trust domain".to_owned()));
        }
        if !dial.class.admits(&from.peer) {
            return Err(refuse(format!("{} is not allowed to open {:?} connections", from.peer, dial.class)));
        }
        // The peer of a join connection is treated as unauthenticated, whatever its identity.
        let dialer = if dial.class == Class::Join { Peer::Stranger } else { from.peer.clone() };
        let ends = [
            End { address: dial.from.clone(), incarnation: from.incarnation, peer: dialer, addr: from.addr },
            End {
                address: dial.to.clone(),
                incarnation: to.incarnation,
                peer: to.peer.clone(),
                addr: to.addr,
            },
        ];
        let id = self.next_id();
        self.links.insert(id, Link::new(dial.class, ends));
        let listener = self.listeners.get_mut(&dial.to).expect("looked up above");
        listener.dialed.push_back(id);
        wake(&mut listener.waker);
        Ok(Some(id))
    }

    /// Returns the next link to accept, or `None` once this incarnation no longer listens.
    pub(super) fn poll_dialed(
        &mut self,
        address: &str,
        incarnation: u64,
        cx: &Context<'_>,
    ) -> Poll<Option<u64>> {
        let listener = self.listeners.get_mut(address).filter(|listener| listener.incarnation == incarnation);
        let Some(listener) = listener else { return Poll::Ready(None) };
        // The connecting side may already have dropped the link.
        while let Some(link) = listener.dialed.pop_front() {
            if self.links.contains_key(&link) {
                return Poll::Ready(Some(link));
            }
        }
        listener.waker = Some(cx.waker().clone());
        Poll::Pending
    }

    /// Returns the next stream that the other end has opened.
    pub(super) fn poll_opened(
        &mut self,
        handle: &EndHandle,
        cx: &Context<'_>,
    ) -> Result<io::Result<u64>, Option<Instant>> {
        let open = self.is_unblocked_to(handle);
        self.link(handle).poll_opened(handle.end, open, cx)
    }

    /// Returns when `bytes` bytes that are sent now reach the other end.
    pub(super) fn arrival(&self, handle: &EndHandle, bytes: usize) -> Instant {
        let [from, to] = [handle.end, 1 - handle.end].map(|end| &self.links[&handle.link].ends[end].address);
        self.topology.received_at(to, bytes)
            + self.topology.delay(from, to)
            + self.latency()
            + self.retransmissions()
    }

    /// Writes a prefix of `bytes` to a stream, and returns its length.
    pub(super) fn poll_write(
        &mut self,
        handle: &EndHandle,
        stream: u64,
        bytes: &[u8],
        cx: &Context<'_>,
    ) -> Result<io::Result<usize>, Option<Instant>> {
        let arrives = self.arrival(handle, bytes.len());
        let written = self.link(handle).poll_write(handle.end, stream, bytes, arrives, cx);
        if let Ok(Ok(count)) = written {
            let ends = &self.links[&handle.link].ends;
            self.bounce(&ends[handle.end].address, &ends[1 - handle.end].address);
            self.topology.occupy(&ends[1 - handle.end].address, count);
            let time = arrives.saturating_duration_since(self.begin).as_nanos() as u64;
            self.written.record(&[handle.link, handle.end as u64, stream, time], &bytes[..count]);
            self.written_bytes += count as u64;
        }
        written
    }

    pub(super) fn link(&mut self, handle: &EndHandle) -> &mut Link {
        self.links.get_mut(&handle.link).expect("a link exists while one of its ends is referenced")
    }

    /// Returns whether the direction toward this end is currently unblocked.
    pub(super) fn is_unblocked_to(&self, handle: &EndHandle) -> bool {
        let [from, to] = [1 - handle.end, handle.end].map(|end| &self.links[&handle.link].ends[end].address);
        !self.is_blocked(from, to)
    }

    /// Closes one end gracefully. The other end sees the close after one latency, unless the link is silent.
    pub(super) fn close_end(&mut self, id: u64, end: usize, reason: &str) {
        let latency = self.latency();
        let Some(link) = self.links.get_mut(&id) else { return };
        let now = Instant::now();
        if link.close_error(end, now).is_some() {
            return;
        }
        link.end_at(end, now, reason);
        if link.silent_since.is_none() {
            link.end_at(1 - end, now + latency, reason);
        }
        link.wake_all();
    }

    /// Releases one reference to an end.
    pub(super) fn release(&mut self, id: u64, end: usize) {
        let link = self.links.get_mut(&id).expect("a link exists while one of its ends is referenced");
        link.handles[end] -= 1;
        if link.handles[end] > 0 {
            return;
        }
        let (unreferenced, queued) =
            (link.handles == [0, 0], self.listeners.values().any(|l| l.dialed.contains(&id)));
        self.close_end(id, end, "the peer dropped the connection");
        if unreferenced && (end == 1 || !queued) {
            self.links.remove(&id);
        }
    }

    fn unlisten(&mut self, address: &str) {
        let listener = self.listeners.remove(address);
        let mut listener = listener.expect("the caller has checked that the listener exists");
        wake(&mut listener.waker);
        // These links will never be accepted. Remove those that the connecting side has also dropped, or they
        // would leak.
        for link in listener.dialed {
            if self.links[&link].handles == [0, 0] {
                self.links.remove(&link);
            }
        }
    }

    fn ends_of(&self, incarnation: u64) -> impl Iterator<Item = (u64, usize)> {
        let ends =
            self.links.iter().flat_map(|(id, link)| [(*id, 0, &link.ends[0]), (*id, 1, &link.ends[1])]);
        ends.filter(move |(_, _, end)| end.incarnation == incarnation).map(|(id, side, _)| (id, side))
    }

    /// Recomputes which links are silent, and wakes all waiting tasks.
    fn refresh(&mut self) {
        let now = Instant::now();
        let ids: Vec<u64> = self.links.keys().copied().collect();
        for id in ids {
            let latency = self.latency();
            let [a, b] = &self.links[&id].ends;
            let blocked = self.is_blocked(&a.address, &b.address) || self.is_blocked(&b.address, &a.address);
            // A crashed process does not respond. A new process at the same address responds with a stateless
            // reset.
            let has_dead_end = [a, b].iter().any(|end| !self.listeners.contains_key(&end.address));
            let link = self.links.get_mut(&id).expect("just listed");
            if blocked || has_dead_end {
                link.silent_since.get_or_insert(now);
            } else if let Some(since) = link.silent_since.take() {
                for end in 0..2 {
                    if since + IDLE <= now {
                        link.end_at(end, since + IDLE, "idle timeout");
                    } else if link.close_error(1 - end, now).is_some() {
                        link.end_at(
                            end,
                            now + latency,
                            "the peer does not know the connection (stateless reset)",
                        );
                    }
                }
            }
            link.wake_all();
        }
    }

    fn is_blocked(&self, from: &str, to: &str) -> bool {
        !self.blocked.is_empty() && self.blocked.contains(&(from.to_owned(), to.to_owned()))
    }

    fn next_id(&mut self) -> u64 {
        self.next += 1;
        self.next
    }
}

fn wake(waker: &mut Option<Waker>) {
    if let Some(waker) = waker.take() {
        waker.wake();
    }
}
