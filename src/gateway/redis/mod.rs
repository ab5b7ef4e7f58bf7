//! The Redis door: strings, their time to live, transactions and messages, as programs written for Redis expect them.
//!
//! | about | files |
//! |---|---|
//! | error replies | [`refusals`] for mistakes; `failures` for what the cluster could not do |
//! | bytes on the wire | [`request`], [`reply`]; [`number`] is as Redis reads and writes it |
//! | which commands there are | [`table`] |
//! | what they do to keys | [`keyspace`] is what they see; [`strings`], [`keys`]; [`short`] for single keys without a transaction |
//! | what they do to collections | [`collections`] has them all; [`hashes`], [`lists`], [`sets`], [`sorted_sets`], [`streams`], [`encoding`]; [`view`] is what they see, [`arguments`] what they have in common; [`page_cache`] |
//! | one command in a transaction | [`single`] |
//! | several commands at one moment | [`together`]; [`turns`] for keys that many want; [`pipeline`] |
//! | waiting for something to come | [`blocking`] says for what, [`waiting`] who is next; `blocked` |
//! | permissions and memory | [`permissions`]; [`usage`] estimates what a transaction takes |
//! | scripts in Lua | [`script`], and `for_scripts` what a connection has to do with them |
//! | going through all keys | [`scan`] |
//! | who has come, and who else is there | [`visitor`], [`connections`] |
//! | one connection | [`session`]; how it begins, with TLS or without: `welcome`, `stream`; its loop and buffers: `exchange`, `output`; who is there: `sign_in` |
//! | what it may do beside single commands | `MULTI` and `WATCH`: [`multi`]; messages: `listening` |
//! | what it asks about itself, others and the server | `client`, `info`, `about`; `commands` with [`syntax`] |
//! | a real Redis, to take over what it holds | [`elsewhere`]; [`import`] for its collections |
//!
//! A command on one key is one read or write of the cluster; any other is a transaction over whatever keys it
//! names. `MULTI` is one, too: all its commands happen at one moment.
//!
//! What is different from Redis: nothing is evicted; the empty key, and in database 0 keys that begin with `_/`, cannot be written. A
//! write of which nobody knows how it came out is answered `UNCERTAIN`, and the connection stays, since most clients
//! would send it again if it broke.
//!
//! Promises: replies come in the order of the commands, each of which sees those before it. What a connection may
//! take is bounded. Whoever is on another machine speaks TLS and has said who he is before he may do anything.

#![forbid(unsafe_code)]

pub use nodenomad_resp::{number, reply, request};

/// The fuzz targets of the crates that this gateway is built on.
pub mod fuzzing {
    pub use nodenomad_lua::fuzzing as lua;
    pub use nodenomad_resp::fuzzing as resp;
}

pub mod refusals;
mod failures;
pub mod usage;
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
pub mod permissions;
pub mod page_cache;
pub mod keyspace;
pub mod blocking;
pub mod catalog;
pub mod syntax;
mod commands;
pub mod strings;
pub mod keys;
pub mod short;
pub mod scan;
pub mod single;
pub mod script;
pub mod together;
mod small_reads;
pub mod waiting;
pub mod turns;
pub mod visitor;
pub mod connections;
pub mod session;
mod sign_in;
pub mod multi;
mod client;
mod info;
mod about;
mod listening;
mod blocked;
mod for_scripts;
pub mod pipeline;
mod output;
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

use nodenomad_gateway::Host;
use nodenomad_net::chance::Chance;
use nodenomad_net::listener::{Arrival, Listener, Place};

use connections::Connections;
use exchange::Ended;
pub use exchange::{READ_AHEAD_MAX_BYTES, SIGN_IN_LIMIT, STALLED_INPUT_LIMIT};
use info::Statistics;
use reply::{Protocol, Reply};
use scan::Cursors;
use script::Interpreters;
use session::Session;
use stream::Stream;
use turns::Turns;
use visitor::Visitor;
use waiting::Waiters;

/// How often the port is tried again.
const BIND_EVERY: Duration = Duration::from_secs(1);

/// One open door.
pub struct Door {
    host: Host,
    turns: Arc<Turns>,
    waiters: Arc<Waiters>,
    interpreters: Arc<Interpreters>,
    /// Whom somebody on this machine is taken for who has not said who he is; `None`: nobody.
    guest: Option<String>,
    cursors: Cursors,
    connections: Connections,
    statistics: Statistics,
    opened: Instant,
    address: SocketAddr,
}

/// Opens a door, as soon as its port is free. Whoever is on this machine and does not sign in may do what the user
/// `guest` may.
///
/// # Errors
///
/// If there can be none at this address.
pub async fn open(listen: SocketAddr, guest: Option<String>, host: &Host) -> io::Result<()> {
    if host.is_insecure() && !listen.ip().is_loopback() {
        let what = "a cluster without identities has no TLS either: only a loopback address will do";
        return Err(io::Error::new(io::ErrorKind::InvalidInput, what));
    }
    let bound = match host.listen(listen).await {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            tracing::warn!(%listen, "the Redis door opens once nobody else has its port");
            None
        }
        bound => Some(bound?),
    };
    let own = host.clone();
    host.until_stopped(async move {
        let listener = match bound {
            Some(listener) => listener,
            None => wait_for_port(&own, listen).await,
        };
        let address = listener.address().unwrap_or(listen);
        let door = Door::new(own, guest, address, Chance::system()).await;
        door.host.redis_counts().begin(found_at(address, door.host.address()));
        tracing::info!(%address, "the Redis door is open");
        tokio::join!(accept(&door, listener), door.look_after());
    });
    Ok(())
}

impl Door {
    async fn new(host: Host, guest: Option<String>, address: SocketAddr, chance: Chance) -> Arc<Door> {
        host.ready().await;
        let (exec, waiters) = (host.exec(), Waiters::new(host.clone()));
        Arc::new(Door {
            turns: Turns::new(Arc::clone(&waiters), exec, chance.fork()),
            waiters,
            interpreters: Interpreters::new(exec, chance.fork(), host.budgets().gateway_scripts as usize),
            guest,
            cursors: Cursors::new(host.node()),
            connections: Connections::new(host.clone()),
            statistics: Statistics::default(),
            opened: Instant::now(),
            address,
            host,
        })
    }

    /// One that only [`Door::admit`] leads to, as long as the node runs.
    pub async fn without_port(host: Host, chance: Chance) -> Arc<Door> {
        let door = Door::new(host, None, (Ipv4Addr::LOCALHOST, 0).into(), chance).await;
        let kept = Arc::clone(&door);
        door.host.until_stopped(async move { kept.look_after().await });
        door
    }

    /// Answers somebody on this machine who comes through memory.
    pub fn admit(self: &Arc<Door>, pipe: DuplexStream) {
        let (door, address) = (Arc::clone(self), self.address);
        self.host.exec().spawn(async move {
            let caller = door.host.anonymous(address, address, None).await;
            let stream = Stream::Layered(Box::new(BufStream::new(pipe)));
            answer(door, stream, Visitor { from: address, to: address, caller }).await;
        });
    }

    /// What there is to do besides answering.
    async fn look_after(self: &Arc<Door>) {
        tokio::join!(end_unknown(self), self.waiters.hear(), self.waiters.look_now_and_then());
    }
}

/// Where others find the door: on all addresses of this machine by the one that the node is known by.
fn found_at(address: SocketAddr, quic: &str) -> String {
    match quic.rsplit_once(':') {
        Some((host, _)) if address.ip().is_unspecified() => format!("{host}:{}", address.port()),
        _ => address.to_string(),
    }
}

async fn wait_for_port(host: &Host, listen: SocketAddr) -> Listener {
    loop {
        tokio::time::sleep(BIND_EVERY).await;
        if let Ok(listener) = host.listen(listen).await {
            return listener;
        }
    }
}

async fn accept(door: &Arc<Door>, listener: Listener) {
    loop {
        match listener.accept().await {
            Arrival::Admitted(stream, place) => {
                drop(door.host.exec().spawn(converse(Arc::clone(door), stream, place)));
            }
            Arrival::TurnedAway(stream) => {
                door.host.redis_counts().turned_away.inc();
                let _ = stream.try_write(b"-ERR max number of clients reached\r\n");
            }
        }
    }
}

/// Ends the connections of those who are known no longer, as soon as that is so.
async fn end_unknown(door: &Door) {
    // It tells of each change, and of credentials whose time is over.
    let mut known = door.host.access_changes();
    while known.changed().await.is_ok() {
        door.connections.end_unknown();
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
            door.host.redis_counts().turned_away.inc();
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
        ended = exchange::run(&mut session, &mut stream) => ended,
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
