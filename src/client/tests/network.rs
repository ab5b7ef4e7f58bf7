//! An in-memory network for the client's tests, in which each member is up, down or silent.
//!
//! It implements only the transport abstraction. A message is lost by closing its connection.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use nodenomad_model::id::NodeId;
use nodenomad_net::exec::Exec;
use nodenomad_net::rpc::{ServeLimits, Service, serve};
use nodenomad_net::transport::{
    Address, Class, ConnectError, Connection, Peer, Pipe, Transport, TransportCounts,
};
use parking_lot::Mutex;
use tokio::io::{copy_bidirectional, duplex, split};
use tokio::sync::{mpsc, watch};

use crate::request::session::IN_FLIGHT_MAX;

const PIPE_BYTES: usize = 1 << 16;
/// A host name that resolves to all members.
pub const ALL: &str = "all";

/// The network. Each member listens at the address `n<ID>`.
#[derive(Clone, Default)]
pub struct FakeNetwork(Arc<Mutex<State>>);

#[derive(Default)]
struct State {
    members: BTreeMap<Address, (NodeId, Arc<dyn Service>, MemberState)>,
    connections: Vec<(Address, Arc<ConnectionEnd>)>,
    connects: usize,
}

/// Whether a member is reachable.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum MemberState {
    Up,
    Down,
    Silent,
}

/// One end of a connection.
struct ConnectionEnd {
    peer: Peer,
    closed: Arc<watch::Sender<bool>>,
    to_other: mpsc::UnboundedSender<Pipe>,
    from_other: tokio::sync::Mutex<mpsc::UnboundedReceiver<Pipe>>,
}

pub fn address(node: u64) -> Address {
    Address(NodeId(node).to_string())
}

impl FakeNetwork {
    pub fn add(&self, node: u64, service: Arc<dyn Service>) {
        self.0.lock().members.insert(address(node), (NodeId(node), service, MemberState::Up));
    }

    /// Sets a member's state. Closes its connections unless it is up.
    pub fn set(&self, node: u64, member_state: MemberState) {
        let mut state = self.0.lock();
        state.members.get_mut(&address(node)).expect("a member").2 = member_state;
        if member_state != MemberState::Up {
            state.connections.retain(|(at, end)| {
                if *at == address(node) {
                    end.close("gone");
                }
                *at != address(node)
            });
        }
    }

    /// The number of connections opened so far.
    pub fn connects(&self) -> usize {
        self.0.lock().connects
    }

    async fn dial(self, to: Address, expect: Option<NodeId>) -> Result<Arc<dyn Connection>, ConnectError> {
        // A connection to the shared name reaches the first member.
        let of_name = |state: &State| state.members.values().next().filter(|_| to.0 == ALL).cloned();
        let member = {
            let state = self.0.lock();
            state.members.get(&to).cloned().or_else(|| of_name(&state))
        };
        let gone =
            || ConnectError::Unreachable { address: to.0.clone(), source: Box::from("the member is down") };
        let (node, service, member_state) = member.ok_or_else(gone)?;
        match member_state {
            MemberState::Down => return Err(gone()),
            MemberState::Silent => return std::future::pending().await,
            MemberState::Up => {}
        }
        if expect.is_some_and(|expected| expected != node) {
            return Err(ConnectError::Identity { address: to.0, reason: "another member".to_owned() });
        }
        let closed = Arc::new(watch::Sender::new(false));
        let (to_server, from_client) = mpsc::unbounded_channel();
        let (to_client, from_server) = mpsc::unbounded_channel();
        let end = |peer, to_other, from_other| {
            let from_other = tokio::sync::Mutex::new(from_other);
            Arc::new(ConnectionEnd { peer, closed: Arc::clone(&closed), to_other, from_other })
        };
        let near = end(Peer::Node(node), to_server, from_server);
        let far = end(Peer::Client("test".to_owned()), to_client, from_client);
        let mut state = self.0.lock();
        state.connects += 1;
        state.connections.push((to, Arc::clone(&near)));
        // A real node's lower limit on calls per connection would hide the client's own limit on writes.
        let limits =
            ServeLimits { calls_in_flight: 2 * IN_FLIGHT_MAX, ..ServeLimits::for_class(Class::Client) };
        Exec::Threads.spawn(serve(far, service, Exec::Threads, limits, Arc::default()));
        Ok(near)
    }
}

impl Transport for FakeNetwork {
    fn connect(
        &self,
        to: &Address,
        _: Class,
        expect: Option<NodeId>,
    ) -> BoxFuture<'static, Result<Arc<dyn Connection>, ConnectError>> {
        self.clone().dial(to.clone(), expect).boxed()
    }

    fn places(&self, address: &Address) -> BoxFuture<'static, Vec<Address>> {
        let addresses = match address.0.as_str() {
            ALL => self.0.lock().members.keys().cloned().collect(),
            _ => vec![address.clone()],
        };
        std::future::ready(addresses).boxed()
    }

    fn accept(&self) -> BoxFuture<'_, Option<Arc<dyn Connection>>> {
        std::future::pending().boxed()
    }

    fn local_addr(&self) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], 0))
    }

    fn counts(&self) -> Arc<TransportCounts> {
        Arc::default()
    }

    fn close(&self) -> BoxFuture<'_, ()> {
        std::future::ready(()).boxed()
    }
}

fn pipe(stream: tokio::io::DuplexStream) -> Pipe {
    let (reader, writer) = split(stream);
    Pipe { reader: Box::new(reader), writer: Box::new(writer) }
}

fn reset() -> io::Error {
    io::ErrorKind::ConnectionReset.into()
}

impl Connection for ConnectionEnd {
    fn peer(&self) -> &Peer {
        &self.peer
    }

    fn class(&self) -> Class {
        Class::Client
    }

    fn remote_addr(&self) -> SocketAddr {
        SocketAddr::from(([127, 0, 0, 1], 0))
    }

    fn open(&self) -> BoxFuture<'_, io::Result<Pipe>> {
        let (near, mut near_end) = duplex(PIPE_BYTES);
        let (far, mut far_end) = duplex(PIPE_BYTES);
        let mut closed = self.closed.subscribe();
        Exec::Threads.spawn(async move {
            tokio::select! {
                biased;
                _ = closed.wait_for(|closed| *closed) => {}
                _ = copy_bidirectional(&mut near_end, &mut far_end) => {}
            }
        });
        let sent = match *self.closed.borrow() {
            true => Err(reset()),
            false => self.to_other.send(pipe(far)).map_err(|_| reset()),
        };
        std::future::ready(sent.map(|()| pipe(near))).boxed()
    }

    fn accept(&self) -> BoxFuture<'_, io::Result<Pipe>> {
        async {
            let mut from_other = self.from_other.lock().await;
            tokio::select! {
                biased;
                () = self.closed() => Err(reset()),
                pipe = from_other.recv() => pipe.ok_or_else(reset),
            }
        }
        .boxed()
    }

    fn closed(&self) -> BoxFuture<'_, ()> {
        let mut closed = self.closed.subscribe();
        async move {
            let _ = closed.wait_for(|closed| *closed).await;
        }
        .boxed()
    }

    fn close(&self, _: &str) {
        self.closed.send_replace(true);
    }
}
