//! The Redis gateway: a RESP2 and RESP3 server that runs Redis commands (strings, collections, expiry,
//! transactions, pub/sub and Lua scripts) against the cluster.
//!
//! | subject | modules |
//! |---|---|
//! | error replies | [`error_replies`] for invalid commands; `cluster_errors` for failures in the cluster |
//! | wire format | `resp::request`, `resp::reply`; `resp::number` parses and formats numbers as Redis does |
//! | supported commands | [`command_table`], [`commands::catalog`] |
//! | commands on keys | [`commands::strings`] and [`commands::keys`] operate on a [`commands::keyspace`]; [`commands::fast_path`] needs no transaction |
//! | commands on collections | [`collections`] dispatches to [`collections::hashes`], [`collections::lists`], [`collections::sets`], [`collections::sorted_sets`], [`collections::streams`] and [`collections::object_encoding`], which operate on a [`collections::view`] and share [`collections::arguments`]; [`commands::page_cache`] |
//! | bitmaps, HyperLogLogs, locations, `SORT`, `DUMP` | [`values`] |
//! | one command in a transaction | [`commands::dispatch`] |
//! | several commands in a transaction | [`txn::job`]; [`txn::batch`] and [`txn::scheduler`] for group commit; [`txn::speculation`]; [`txn::forwarding`] to the shard's leader; [`connection::pipeline`] |
//! | blocking commands | [`commands::blocking`] parses them, [`txn::wait_queue`] and [`txn::remote_waiters`] order the clients, [`txn::round`] serves them, `blocked_client` waits |
//! | the order of side effects | [`txn::commit_order`] for messages, `pushes` for blocked clients; [`txn::side_effects`] |
//! | permissions and memory | [`commands::permissions`]; [`memory_usage`] estimates a transaction's memory |
//! | Lua scripts | [`script`]; `script_txn` runs a connection's scripts in a transaction |
//! | iterating over all keys | [`commands::scan`], [`commands::scan_in_transaction`] |
//! | connected clients | [`connection::peer`], [`connection::connections`] |
//! | one connection | [`connection::session`]; TCP and TLS: `handshake`, `transport`; I/O: `request_loop`, `output`; authentication: `auth` |
//! | connection state | `MULTI` and `WATCH`: [`connection::multi`]; subscriptions: `pubsub` |
//! | out-of-band messages | [`connection::mailbox`] queues them, `mail_delivery` sends them |
//! | keyspace notifications | [`notifications`] produces them, `nodenomad_gateway::keyspace_events` delivers them |
//! | client-side caching | `client_tracking`, [`connection::tracking_table`] |
//! | diagnostics | `diagnostics` with [`connection::monitors`], [`connection::slow_log`] and `command_stats` |
//! | introspection | `client_command`, `info`, `server_commands`; `command_docs` with [`commands::syntax`] |
//! | cluster mode and Sentinel | `topology` finds the gateways through a `peer_query`; `cluster_command` and `sentinel` report them |
//! | importing from Redis, and exporting | [`import`] |
//!
//! A simple command on one key is a single read or write of the cluster. Any other command is a transaction
//! over the keys that it names, which it may share with the commands of other connections. A `MULTI` block is in one
//! transaction too, so its commands are atomic.
//!
//! Differences from Redis: keys are never evicted. The empty key cannot be written, and neither can keys in
//! database 0 that start with `_/`. A write whose outcome is unknown gets an `UNCERTAIN` error. The
//! connection stays open in that case, because most clients would resend the write if it closed.
//!
//! Guarantees: replies are sent in command order, and each command sees the effects of the earlier ones. A
//! connection's memory is bounded. A remote client must use TLS and authenticate before it can run commands.

#![forbid(unsafe_code)]
// The future of a command nests deeply, and the compiler recurses to prove that it is `Send`.
#![recursion_limit = "256"]

/// The fuzz targets of this gateway, and of the crates that it is built on.
pub mod fuzzing {
    pub use nodenomad_lua::fuzzing as lua;
    pub use nodenomad_resp::fuzzing as resp;

    pub use crate::values::dump::fuzzing as rdb;
}

pub mod error_replies;
mod cluster_errors;
mod peer_query;
mod topology;
pub mod memory_usage;
pub mod command_table;
pub mod collections;
pub mod values;
pub mod notifications;
pub mod commands;
pub mod script;
pub mod txn;
pub mod connection;
pub mod import;

use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use futures_util::FutureExt;
use tokio::io::{BufStream, DuplexStream};
use tokio::net::TcpStream;
use tokio::sync::watch;
use tokio::time::Instant;

use nodenomad_gateway::keyspace_events::subscribers::EventSubscribers;
use nodenomad_gateway::{Caller, Host};
use nodenomad_net::compile_once;
use nodenomad_net::listener::{AcceptOutcome, ConnectionPermit, Listener};
use nodenomad_net::rng::Rng;
use nodenomad_resp::reply::{Protocol, Reply};

use commands::scan::Cursors;
pub use connection::client_command::NAME_MAX_BYTES as CLIENT_NAME_MAX_BYTES;
use connection::command_stats::CommandStats;
use connection::connections::Connections;
use connection::info::Statistics;
use connection::monitors::Monitors;
use connection::peer::Peer;
use connection::request_loop::CloseReason;
pub use connection::request_loop::{AUTH_TIMEOUT, READ_AHEAD_MAX_BYTES, STALLED_INPUT_TIMEOUT};
use connection::session::Session;
use connection::slow_log::SlowLog;
use connection::tracking_table::TrackingTable;
use connection::transport::Transport;
pub use connection::transport::WRITE_TIMEOUT;
use peer_query::{NoArguments, PeerQuery};
use script::ScriptRuntime;
use topology::Discovery;
use txn::scheduler::Scheduler;
use txn::wait_queue::WaitQueues;

/// The interval between attempts to bind a port that is in use.
const BIND_RETRY_INTERVAL: Duration = Duration::from_secs(1);

/// The master name in the sample configuration of Redis Sentinel, which most deployments keep.
const DEFAULT_SENTINEL_NAME: &str = "mymaster";

/// How a gateway presents itself to its clients.
#[derive(Clone, Debug, Default)]
pub struct GatewayOptions {
    /// The user whose permissions unauthenticated connections from localhost get.
    pub guest: Option<String>,
    /// If set, only the processes of this Unix user can be the guest.
    pub guest_uid: Option<u32>,
    /// Whether the gateway reports itself as a node of a Redis Cluster.
    pub cluster_mode: bool,
    /// The master name for Sentinel clients, if it is not the default.
    pub sentinel_name: Option<String>,
}

/// The state that all connections of one Redis listener share.
pub struct RedisGateway {
    host: Host,
    scheduler: Arc<Scheduler>,
    waiters: Arc<WaitQueues>,
    interpreters: Arc<ScriptRuntime>,
    /// The default user for unauthenticated connections from localhost, if there is one.
    guest: Option<String>,
    guest_uid: Option<u32>,
    /// Set in cluster mode.
    discovery: Option<Discovery>,
    sentinels: Discovery,
    sentinel_name: String,
    /// Set once a Sentinel client has used any gateway.
    has_sentinel_clients: watch::Sender<bool>,
    cursors: Cursors,
    connections: Connections,
    statistics: Statistics,
    command_stats: CommandStats,
    slow_log: SlowLog,
    monitors: Arc<Monitors>,
    events: Arc<EventSubscribers>,
    tracking: Arc<TrackingTable>,
    started_at: Instant,
    address: SocketAddr,
}

/// Starts the gateway and returns its address. If the port is in use, keeps retrying in the background.
///
/// # Errors
///
/// If the address cannot be bound for another reason, or if the cluster is insecure and the address is not a
/// loopback address.
#[compile_once]
pub async fn open(listen: SocketAddr, options: GatewayOptions, host: &Host) -> io::Result<SocketAddr> {
    if host.is_insecure() && !listen.ip().is_loopback() {
        let message =
            "an insecure cluster has no TLS, so the Redis gateway can listen only on a loopback address";
        return Err(io::Error::new(io::ErrorKind::InvalidInput, message));
    }
    let bound = match host.listen(listen).await {
        Err(error) if error.kind() == io::ErrorKind::AddrInUse => {
            tracing::warn!(%listen, "the Redis port is in use; the gateway will start when it is free");
            None
        }
        bound => Some(bound?),
    };
    let address = bound.as_ref().map_or(listen, |listener| listener.address().unwrap_or(listen));
    let task_host = host.clone();
    host.until_stopped(async move {
        let listener = match bound {
            Some(listener) => listener,
            None => wait_for_port(&task_host, listen).await,
        };
        let gateway = RedisGateway::new(task_host, options, address, Rng::system()).await;
        gateway.host.redis_counts().set_address(advertised_address(address, gateway.host.address()));
        tracing::info!(%address, "the Redis gateway is listening");
        tokio::join!(accept(&gateway, listener), gateway.run_background_tasks());
    });
    Ok(address)
}

/// Lets a node without a gateway execute the jobs of other nodes, for the shards that it leads.
pub fn start_executor(host: &Host) {
    let task_host = host.clone();
    host.until_stopped(async move {
        let host = task_host;
        let rng = Rng::system();
        let scripts = script_runtime(&host, &rng).await;
        let waiters = WaitQueues::new(host.clone());
        let scheduler = Scheduler::new(Arc::clone(&waiters), scripts, host, rng);
        tokio::join!(scheduler.serve_other_nodes(|_, _| None), waiters.run());
    });
}

/// Returns once the cluster is reachable.
async fn script_runtime(host: &Host, rng: &Rng) -> Arc<ScriptRuntime> {
    let functions = host.function_store().await;
    ScriptRuntime::new(host.exec(), rng.fork(), host.budgets().gateway_scripts as usize, functions)
}

impl RedisGateway {
    async fn new(host: Host, options: GatewayOptions, address: SocketAddr, rng: Rng) -> Arc<RedisGateway> {
        let scripts = script_runtime(&host, &rng).await;
        let waiters = WaitQueues::new(host.clone());
        Arc::new(RedisGateway {
            scheduler: Scheduler::new(Arc::clone(&waiters), Arc::clone(&scripts), host.clone(), rng.fork()),
            waiters,
            interpreters: scripts,
            guest: options.guest,
            guest_uid: options.guest_uid,
            discovery: options.cluster_mode.then(|| {
                Discovery::new(
                    advertised_address(address, host.address()),
                    PeerQuery::ClusterAddress(NoArguments {}),
                )
            }),
            sentinels: Discovery::new(
                advertised_address(address, host.address()),
                PeerQuery::SentinelAddress(NoArguments {}),
            ),
            sentinel_name: options.sentinel_name.unwrap_or_else(|| DEFAULT_SENTINEL_NAME.to_owned()),
            has_sentinel_clients: watch::Sender::new(false),
            cursors: Cursors::new(host.node(), &rng),
            connections: Connections::new(host.clone()),
            statistics: Statistics::new(&rng),
            command_stats: CommandStats::default(),
            slow_log: SlowLog::default(),
            monitors: Arc::default(),
            events: Arc::clone(host.keyspace_events()),
            tracking: TrackingTable::new(host.clone()),
            started_at: Instant::now(),
            address,
            host,
        })
    }

    /// Creates a gateway without a listener. It serves only connections passed to
    /// [`RedisGateway::connect_in_memory`], and runs until the node stops.
    pub async fn without_port(host: Host, options: GatewayOptions, rng: Rng) -> Arc<RedisGateway> {
        let gateway = RedisGateway::new(host, options, (Ipv4Addr::LOCALHOST, 0).into(), rng).await;
        let task_gateway = Arc::clone(&gateway);
        gateway.host.until_stopped(async move { task_gateway.run_background_tasks().await });
        gateway
    }

    /// Serves an in-memory connection, which is treated as coming from localhost.
    pub fn connect_in_memory(self: &Arc<RedisGateway>, pipe: DuplexStream) {
        let (gateway, address) = (Arc::clone(self), self.address);
        self.host.exec().spawn(async move {
            let caller = gateway.host.anonymous(address, address, None).await;
            let stream = Transport::Buffered(Box::new(BufStream::new(pipe)));
            serve_connection(gateway, stream, Peer { from: address, to: address, caller }).await;
        });
    }

    /// The mode that `HELLO` and `INFO` report.
    fn mode(&self) -> &'static str {
        if self.discovery.is_some() { "cluster" } else { "standalone" }
    }

    /// Whether the node is cut off, and has clients that would find another gateway. Most of them look for one only after
    /// a disconnection.
    fn sheds_clients(&self) -> bool {
        (*self.has_sentinel_clients.borrow() || self.discovery.is_some()) && self.host.is_cut_off()
    }

    /// Responds to the query of another gateway, which acts for `caller`.
    fn answer(&self, caller: &Caller, query: PeerQuery) -> Option<Bytes> {
        match query {
            // The scheduler answers it.
            PeerQuery::Kill(_) => None,
            PeerQuery::ScanPosition(cursor) => self.cursors.find(cursor, caller.name()),
            PeerQuery::ClusterAddress(_) if self.host.stopping().now_or_never().is_some() => None,
            PeerQuery::ClusterAddress(_) => Some(self.discovery.as_ref()?.address.clone().into()),
            PeerQuery::SentinelAddress(_) => {
                self.has_sentinel_clients.send_replace(true);
                let is_serving = !self.host.is_cut_off() && self.host.stopping().now_or_never().is_none();
                is_serving.then(|| self.sentinels.address.clone().into())
            }
        }
    }

    /// Runs the gateway's background tasks.
    async fn run_background_tasks(self: &Arc<RedisGateway>) {
        let owner = Arc::clone(self);
        let _closer = self.host.on_disconnect(Arc::new(move |filter| {
            let mut selected = owner.connections.all();
            selected.retain(|it| it.state().caller.is_some_and(|caller| caller.is_selected_by(filter)));
            selected.iter().for_each(|connection| connection.close());
            selected.len() as u32
        }));
        // The node keeps the handler, so a strong reference would keep the node alive.
        let gateway = Arc::downgrade(self);
        tokio::join!(
            close_revoked_connections(self),
            self.scheduler.serve_other_nodes(move |caller, query| gateway.upgrade()?.answer(caller, query)),
            self.waiters.run(),
            release_waiting_clients(self)
        );
    }
}

/// The address to advertise to clients. If the gateway listens on all interfaces, the host is taken from the
/// node's QUIC address.
fn advertised_address(address: SocketAddr, quic: &str) -> String {
    match quic.rsplit_once(':') {
        Some((host, _)) if address.ip().is_unspecified() => format!("{host}:{}", address.port()),
        _ => address.to_string(),
    }
}

async fn wait_for_port(host: &Host, listen: SocketAddr) -> Listener {
    loop {
        tokio::time::sleep(BIND_RETRY_INTERVAL).await;
        if let Ok(listener) = host.listen(listen).await {
            return listener;
        }
    }
}

async fn accept(gateway: &Arc<RedisGateway>, listener: Listener) {
    loop {
        match listener.accept().await {
            AcceptOutcome::Admitted(stream, permit) => {
                drop(gateway.host.exec().spawn(handle_connection(Arc::clone(gateway), stream, permit)));
            }
            AcceptOutcome::TurnedAway(stream) => {
                gateway.host.redis_counts().rejected.inc();
                let _ = stream.try_write(b"-ERR max number of clients reached\r\n");
            }
        }
    }
}

/// Closes each connection as soon as its credential becomes invalid.
async fn close_revoked_connections(gateway: &RedisGateway) {
    // The channel signals every access change, and also the expiry of credentials.
    let mut access_changes = gateway.host.access_changes();
    while access_changes.changed().await.is_ok() {
        gateway.connections.close_revoked();
    }
}

/// Disconnects the clients that would wait on a node that is cut off, without sending a command that it could refuse.
async fn release_waiting_clients(gateway: &RedisGateway) {
    loop {
        gateway.host.until_cut_off().await;
        if gateway.sheds_clients() {
            // The node refuses their next attempt.
            gateway.waiters.wake_all();
            let all = gateway.connections.all();
            all.iter().filter(|it| it.state().is_subscribed()).for_each(|it| it.close());
        }
    }
}

/// Performs the handshake on a new TCP connection and then serves it.
async fn handle_connection(gateway: Arc<RedisGateway>, stream: TcpStream, _permit: ConnectionPermit) {
    // Disable Nagle's algorithm, which would delay small replies.
    let _ = stream.set_nodelay(true);
    // Boxed, so that the handshake's future takes no memory after it completes.
    match Box::pin(connection::handshake::accept(&gateway, stream)).await {
        Ok((stream, peer)) => serve_connection(gateway, stream, peer).await,
        Err(error) => {
            gateway.host.redis_counts().rejected.inc();
            tracing::debug!(%error, "the handshake of a Redis connection failed");
        }
    }
}

/// Serves one connection until it closes.
async fn serve_connection(gateway: Arc<RedisGateway>, mut stream: Transport, peer: Peer) {
    let registration = gateway.connections.register(peer);
    let mut session = Session::new(Arc::clone(&gateway), Arc::clone(&registration.1));
    let ended = tokio::select! {
        biased;
        // Another task has closed the connection, possibly in the middle of a command.
        () = registration.1.closed() => return,
        ended = connection::request_loop::run(&mut session, &mut stream) => ended,
    };
    match ended {
        Ok(CloseReason::Closed) => {}
        Ok(CloseReason::CutOff) => stream.close_with(&[]).await,
        Ok(CloseReason::ProtocolViolation(error)) => {
            let (reply, mut last) = (Reply::error(format!("ERR Protocol error: {error}")), BytesMut::new());
            reply.encode(Protocol::Resp2, &mut last);
            stream.close_with(&last).await;
        }
        Err(error) => tracing::debug!(%error, "a Redis connection failed"),
    }
}
