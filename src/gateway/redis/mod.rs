//! The Redis door: strings, their time to live, transactions and messages, as programs written for Redis expect them.
//!
//! | about | files |
//! |---|---|
//! | words for mistakes | [`refusals`] |
//! | bytes on the wire | [`request`], [`reply`]; [`number`] is as Redis reads and writes it |
//! | which commands there are | [`table`] |
//! | what they do to keys | [`keyspace`] is what they see; [`strings`], [`keys`]; [`short`] for single keys without a transaction |
//! | what they do to collections | [`collections`] has them all; [`hashes`], [`lists`], [`sets`], [`sorted_sets`], [`streams`], [`encoding`]; [`view`] is what they see, [`arguments`] what they have in common; [`page_cache`] |
//! | one command in a transaction | [`single`] |
//! | several commands at one moment | [`together`]; [`turns`] for keys that many want; [`pipeline`] |
//! | waiting for something to come | [`blocking`] says for what, [`waiting`] who is next; `blocked` |
//! | what collections have left | `leavings` |
//! | scripts in Lua | [`script`], and `for_scripts` what a connection has to do with them |
//! | going through all keys | [`scan`] |
//! | who has come, and who else is there | [`visitor`], [`connections`] |
//! | one connection | [`session`]; how it begins, with TLS or without: `welcome`, `stream`; who is there: `sign_in` |
//! | what it may do beside single commands | `MULTI` and `WATCH`: [`multi`]; messages: `listening` |
//! | what it asks about itself, others and the server | `client`, `info`, `about`; `commands` with [`syntax`] |
//! | a real Redis, to take over what it holds | [`elsewhere`]; [`import`] for its collections |
//!
//! A command on one key is one read or write of the cluster; any other is a transaction over whatever keys it
//! names. `MULTI` is one, too: all its commands happen at one moment.
//!
//! What is different from Redis: nothing is evicted; keys that begin with `_/`, and the empty one, cannot be used. A
//! write of which nobody knows how it came out is answered `UNCERTAIN`, and the connection stays, since most clients
//! would send it again if it broke.
//!
//! Promises: replies come in the order of the commands, each of which sees those before it. What a connection may
//! take is bounded. Whoever is on another machine speaks TLS and has said who he is before he may do anything.

#![forbid(unsafe_code)]

pub use nodenomad_resp::{number, reply, request};

pub mod refusals;
pub mod table;
pub mod view;
pub mod arguments;
pub mod hashes;
pub mod lists;
pub mod sets;
pub mod sorted_sets;
pub mod streams;
pub mod encoding;
pub mod collections;
pub mod page_cache;
pub mod keyspace;
pub mod blocking;
pub mod catalog;
pub mod strings;
pub mod keys;
pub mod short;
pub mod scan;
pub mod single;
pub mod script;
pub mod together;
pub mod waiting;
mod leavings;
pub mod turns;
pub mod visitor;
pub mod connections;
pub mod session;
mod sign_in;
pub mod multi;
pub mod syntax;
mod commands;
mod client;
mod info;
mod about;
mod listening;
mod blocked;
mod for_scripts;
pub mod pipeline;
pub mod read_ahead;
mod stream;
mod exchange;
mod welcome;
pub mod elsewhere;
pub mod import;

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use tokio::io::{BufStream, DuplexStream};
use tokio::net::TcpStream;
use tokio::time::Instant;

use nodenomad_client::Client;
use nodenomad_gateway::tls::Tls;
use nodenomad_gateway::within;
use nodenomad_net::chance::Chance;
use nodenomad_net::listener::{Arrival, ConnectionLimits, Listener, Place};
use nodenomad_node::server::DoorParts;

use connections::Connections;
use exchange::Ended;
pub use exchange::SIGN_IN_LIMIT;
use info::LastCounts;
use reply::{Protocol, Reply};
use scan::Cursors;
use script::Interpreters;
use session::Session;
use stream::Stream;
use turns::Turns;
use visitor::Visitor;
use waiting::Waiters;

/// Connections at once.
pub const CONNECTIONS_MAX: usize = 12_000;
/// Of these, from one address.
pub const CONNECTIONS_PER_ADDRESS_MAX: usize = CONNECTIONS_MAX / 6 * 5;
/// How often the port is tried again.
const BIND_EVERY: Duration = Duration::from_secs(1);

/// One open door.
pub struct Door {
    client: Client,
    turns: Arc<Turns>,
    waiters: Arc<Waiters>,
    interpreters: Arc<Interpreters>,
    parts: DoorParts,
    tls: Tls,
    /// Whom somebody on this machine is taken for who has not said who he is; `None`: nobody.
    guest: Option<String>,
    cursors: Cursors,
    connections: Connections,
    read_ahead: read_ahead::Budget,
    key_counts: LastCounts,
    opened: Instant,
    address: SocketAddr,
}

/// Opens a door, as soon as its port is free. Whoever is on this machine and does not sign in may do what the user
/// `guest` may.
///
/// # Errors
///
/// If there can be none at this address.
pub async fn open(listen: SocketAddr, guest: Option<String>, parts: DoorParts) -> io::Result<()> {
    if parts.insecure && !listen.ip().is_loopback() {
        let what = "a cluster without identities has no TLS either: only a loopback address will do";
        return Err(io::Error::new(io::ErrorKind::InvalidInput, what));
    }
    let bound = match bind(listen).await {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            tracing::warn!(%listen, "the Redis door opens once nobody else has its port");
            None
        }
        bound => Some(bound?),
    };
    let (exec, mut stop) = (parts.exec, parts.stop.clone());
    exec.spawn(async move {
        let serve = async {
            let listener = match bound {
                Some(listener) => listener,
                None => wait_for_port(listen).await,
            };
            let address = listener.address().unwrap_or(listen);
            let door = Door::new(parts, guest, address, Chance::system()).await;
            door.parts.requests.counts.redis.begin(found_at(address, &door.parts.quic));
            tracing::info!(%address, "the Redis door is open");
            tokio::join!(accept(&door, listener), door.look_after());
        };
        tokio::select! {
            biased;
            // An error means that the node is gone.
            _ = stop.wait_for(|stop| *stop) => {}
            () = serve => {}
        }
    });
    Ok(())
}

impl Door {
    async fn new(parts: DoorParts, guest: Option<String>, address: SocketAddr, chance: Chance) -> Arc<Door> {
        let (exec, client) = (parts.exec, within::connect(&parts, "Redis", &chance).await);
        let waiters = Waiters::new(Arc::clone(&parts.requests.messages), exec);
        Arc::new(Door {
            turns: Turns::new(client.clone(), Arc::clone(&waiters), exec, chance.fork()),
            waiters,
            interpreters: Interpreters::new(client.clone(), exec, chance.fork()),
            client,
            tls: Tls::new(&parts),
            guest,
            cursors: Cursors::new(parts.node),
            connections: Connections::new(Arc::clone(&parts.requests.counts)),
            read_ahead: read_ahead::Budget::default(),
            key_counts: LastCounts::default(),
            opened: Instant::now(),
            address,
            parts,
        })
    }

    /// One that only [`Door::admit`] leads to, as long as the node runs.
    pub async fn without_port(parts: DoorParts, chance: Chance) -> Arc<Door> {
        let (exec, mut stop) = (parts.exec, parts.stop.clone());
        let door = Door::new(parts, None, (Ipv4Addr::LOCALHOST, 0).into(), chance).await;
        let kept = Arc::clone(&door);
        exec.spawn(async move {
            tokio::select! {
                biased;
                _ = stop.wait_for(|stop| *stop) => {}
                () = kept.look_after() => {}
            }
        });
        door
    }

    /// Answers somebody on this machine who comes through memory.
    pub fn admit(self: &Arc<Door>, pipe: DuplexStream) {
        let stream = Stream::Layered(Box::new(BufStream::new(pipe)));
        let visitor = Visitor { from: self.address, to: self.address, certificate: None };
        self.parts.exec.spawn(answer(Arc::clone(self), stream, visitor));
    }

    /// What there is to do besides answering.
    async fn look_after(self: &Arc<Door>) {
        tokio::join!(
            end_unknown(self),
            self.waiters.hear(),
            self.waiters.look_now_and_then(&self.client),
            leavings::look_now_and_then(self)
        );
    }
}

/// Where others find the door: on all addresses of this machine by the one that the node is known by.
fn found_at(address: SocketAddr, quic: &str) -> String {
    match quic.rsplit_once(':') {
        Some((host, _)) if address.ip().is_unspecified() => format!("{host}:{}", address.port()),
        _ => address.to_string(),
    }
}

async fn bind(listen: SocketAddr) -> io::Result<Listener> {
    let limits = ConnectionLimits { all: CONNECTIONS_MAX, per_address: CONNECTIONS_PER_ADDRESS_MAX };
    Listener::bind(listen, limits).await
}

async fn wait_for_port(listen: SocketAddr) -> Listener {
    loop {
        tokio::time::sleep(BIND_EVERY).await;
        if let Ok(listener) = bind(listen).await {
            return listener;
        }
    }
}

async fn accept(door: &Arc<Door>, listener: Listener) {
    loop {
        match listener.accept().await {
            Arrival::Admitted(stream, place) => {
                drop(door.parts.exec.spawn(converse(Arc::clone(door), stream, place)));
            }
            Arrival::TurnedAway(stream) => {
                door.parts.requests.counts.redis.turned_away.inc();
                let _ = stream.try_write(b"-ERR max number of clients reached\r\n");
            }
        }
    }
}

/// Ends the connections of those who are known no longer, as soon as that is so.
async fn end_unknown(door: &Door) {
    // It tells of each change, and of credentials whose time is over.
    let mut known = door.parts.known.clone();
    while known.changed().await.is_ok() {
        door.connections.end_unknown(&door.parts.view.now().access, door.parts.clock.wall_ms());
    }
}

/// Welcomes somebody and answers him.
async fn converse(door: Arc<Door>, stream: TcpStream, _place: Place) {
    // Small replies must not wait for each other.
    let _ = stream.set_nodelay(true);
    // In a box, so that it takes no room in memory once it is over.
    match Box::pin(welcome::welcome(&door, stream)).await {
        Ok((stream, visitor)) => answer(door, stream, visitor).await,
        Err(error) => {
            door.parts.requests.counts.redis.turned_away.inc();
            tracing::debug!(%error, "a connection at the Redis door did not begin");
        }
    }
}

/// Answers one connection until it ends.
async fn answer(door: Arc<Door>, mut stream: Stream, visitor: Visitor) {
    let open = door.connections.enter(visitor);
    let mut session = Session::new(Arc::clone(&door), Arc::clone(&open.1));
    let ended = tokio::select! {
        biased;
        ended = exchange::run(&mut session, &mut stream, &door.read_ahead) => ended,
        // By somebody else, in the middle of whatever it does.
        () = open.1.ended() => return,
    };
    match ended {
        Ok(Ended::Closed) => {}
        Ok(Ended::Misunderstood(error)) => {
            let (reply, mut last) = (Reply::error(format!("ERR Protocol error: {error}")), BytesMut::new());
            reply.write(Protocol::Resp2, &mut last);
            stream.end_with(&last).await;
        }
        Err(error) => tracing::debug!(%error, "a connection at the Redis door broke"),
    }
}
