//! The HTTP monitoring endpoints: `/healthz` (liveness), `/readyz` (readiness), `/servingz` and `/metrics` (see
//! `docs/reference/metrics.md`).
//!
//! The port opens before the node joins a cluster or replays its log, so that a probe can tell a node that is waiting
//! from one that is dead. `/healthz` depends on nothing but the process. `/readyz` fails while a hold exists
//! ([`crate::readiness`]), and if the node itself is unfit ([`readiness()`]).
//!
//! A node needs a quorum to become ready ([`crate::liveness::catch_up`]), but not to stay ready. Otherwise the loss of a quorum
//! would take all nodes out of the load balancer at once. `nomad doctor` reports shards without a leader.
//! `/servingz` is for clients that need a quorum: it also fails while the node is isolated ([`crate::liveness::isolation`]).
//!
//! The node shares its port with the HTTP gateway, which starts later ([`HttpPort`]). The gateway then takes all
//! connections that fit its own limits, and serves these endpoints too. The server in this module takes the remaining
//! connections, so that probes still succeed while clients have exhausted the gateway.
//!
//! The endpoints are read-only and expose no secrets, so they require no authentication. For that reason all
//! limits are tight:
//!
//! | resource | limit |
//! |---|---|
//! | connections | [`CONNECTIONS_MAX`], and [`CONNECTIONS_PER_ADDRESS_MAX`] per address; further ones get a 503 |
//! | request head | [`HEAD_MAX_BYTES`], [`HEADERS_MAX`] lines, [`HEAD_TIMEOUT_MS`] |
//! | one connection | one request, and [`CONNECTION_TIMEOUT_MS`] in total |
//!
//! Request bodies are not read, and no stored data is served.

use std::net::SocketAddr;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::Router;
use axum::http::header::{CONTENT_TYPE, RETRY_AFTER};
use axum::http::{HeaderMap, Method, StatusCode};
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use nodenomad_model::id::ShardId;
use nodenomad_net::event_stream::EventSource;
use nodenomad_net::exec::Exec;
use nodenomad_net::http::{self, HttpLimits};
use nodenomad_net::listener::{ConnectionLimits, Listener};
use nodenomad_replication::shards::Shards;
use nodenomad_wal::Wal;
use prometheus_client::metrics::counter::Counter;
use tokio::net::TcpStream;
use tokio::task::JoinHandle;

use crate::liveness::stall;
use crate::metrics::Metrics;
use crate::readiness::Readiness;
use crate::serve::NodeRequestHandler;

/// Maximum number of concurrent connections.
pub const CONNECTIONS_MAX: usize = 256;
/// Maximum number of concurrent connections from one address.
pub const CONNECTIONS_PER_ADDRESS_MAX: usize = CONNECTIONS_MAX / 2;
/// Maximum size of the request line and headers, in bytes. Larger requests get a 431.
pub const HEAD_MAX_BYTES: usize = 16 * 1024;
/// Maximum number of header lines. Requests with more get a 431.
pub const HEADERS_MAX: usize = 64;
/// Time limit for receiving the request head, in milliseconds.
pub const HEAD_TIMEOUT_MS: u64 = 5_000;
/// Time limit for the whole connection, including reading the response, in milliseconds.
pub const CONNECTION_TIMEOUT_MS: u64 = 15_000;

const CONNECTIONS: ConnectionLimits =
    ConnectionLimits { all: CONNECTIONS_MAX, per_address: CONNECTIONS_PER_ADDRESS_MAX };
const LIMITS: HttpLimits = HttpLimits {
    head_bytes: HEAD_MAX_BYTES,
    headers: HEADERS_MAX,
    head_timeout: Duration::from_millis(HEAD_TIMEOUT_MS),
    connection_timeout: Duration::from_millis(CONNECTION_TIMEOUT_MS),
};
/// Why a node is not ready while no step of its startup has a more specific reason.
pub const STARTING: &str = "the node is starting";
/// The content type of `/metrics`.
const OPENMETRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The response to other paths while the gateway is starting or has no free connection.
const GATEWAY_UNAVAILABLE: &str = r#"{"type":"about:blank","title":"Service Unavailable","detail":"the node cannot accept this connection: the node is starting, or has too many connections","status":503,"code":"overloaded","error":"the node cannot accept this connection","because":["the node is starting, or has too many connections"],"try":"retry, preferably at another node","exit_code":3,"outcome":"nothing_changed","request_id":""}"#;

/// Takes over a connection, or returns it if there is no capacity for it.
pub type ConnectionHandler = Box<dyn Fn(TcpStream) -> Option<TcpStream> + Send + Sync>;

/// The node's HTTP port, which a gateway can share.
#[derive(Default)]
pub struct HttpPort {
    probes: OnceLock<Router>,
    gateway: OnceLock<ConnectionHandler>,
}

impl HttpPort {
    /// The routes of the monitoring endpoints.
    pub fn probes(&self) -> Router {
        self.probes.get().cloned().unwrap_or_default()
    }

    /// Offers all further connections to `handler` first.
    pub fn share(&self, handler: ConnectionHandler) {
        assert!(self.gateway.set(handler).is_ok(), "a node has one HTTP gateway");
    }

    fn offer(&self, stream: TcpStream) -> Option<TcpStream> {
        match self.gateway.get() {
            Some(gateway) => gateway(stream),
            None => Some(stream),
        }
    }
}

/// The components that the endpoints read, once the node has started.
pub struct ProbedNode {
    pub requests: Arc<NodeRequestHandler>,
    pub wal: Wal,
    pub metrics: Arc<Metrics>,
}

impl ProbedNode {
    /// The response of `/readyz`.
    pub fn ready(&self, holds: &Readiness) -> (StatusCode, String) {
        let own = match self.requests.outdated.get() {
            Some(reason) => unavailable(reason),
            None if self.requests.handshake.is_expelled() => {
                unavailable("the node is excluded from the cluster")
            }
            None if self.requests.disk_space.has_lost_files() => {
                unavailable("files of this node are gone; see nomad doctor")
            }
            None => readiness(&self.requests.shards, &self.wal),
        };
        match holds.reason() {
            // A fault of the node may be the cause of the hold, so it comes first.
            Some(reason) if own.0 == StatusCode::OK => unavailable(&reason.text),
            _ => own,
        }
    }

    /// The response of `/servingz`.
    pub fn serving(&self, holds: &Readiness) -> (StatusCode, String) {
        let ready = self.ready(holds);
        let verdict = self.requests.heartbeats.isolation().verdict();
        match verdict.is_lossy || verdict.blocked.contains(&ShardId::META) {
            _ if ready.0 != StatusCode::OK => ready,
            true => unavailable(&format!("the node {}", verdict.cause())),
            false => (StatusCode::OK, "serving\n".to_owned()),
        }
    }
}

fn unavailable(reason: &str) -> (StatusCode, String) {
    (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n"))
}

fn gateway_unavailable(method: &Method, request: &HeaderMap) -> Response {
    if let Some(source) = EventSource::of(method, request) {
        return source.retry_later(1000, GATEWAY_UNAVAILABLE);
    }
    let headers = [(CONTENT_TYPE, "application/problem+json"), (RETRY_AFTER, "1")];
    (StatusCode::SERVICE_UNAVAILABLE, headers, GATEWAY_UNAVAILABLE).into_response()
}

/// The state of the endpoints.
struct Probes {
    holds: Readiness,
    exec: Exec,
    node: OnceLock<ProbedNode>,
}

/// The server of the monitoring endpoints. Dropping it closes the port.
pub struct ProbeServer {
    address: SocketAddr,
    probes: Arc<Probes>,
    /// Not part of `probes`, because the port refers to them.
    port: Arc<OnceLock<Arc<HttpPort>>>,
    refused: Counter,
    task: JoinHandle<()>,
}

impl ProbeServer {
    /// Opens the port, and serves it in the background.
    pub async fn bind(listen: SocketAddr, exec: Exec, holds: Readiness) -> std::io::Result<ProbeServer> {
        let listener = Listener::bind(listen, CONNECTIONS).await?;
        let address = listener.address()?;
        let probes = Arc::new(Probes { holds, exec, node: OnceLock::new() });
        let (port, refused) = (Arc::<OnceLock<Arc<HttpPort>>>::default(), Counter::default());
        let (shared_port, overloaded, over_limit) = (port.clone(), refused.clone(), refused.clone());
        let router = probes.router().fallback(move |method: Method, headers: HeaderMap| {
            overloaded.inc();
            std::future::ready(gateway_unavailable(&method, &headers))
        });
        let task = exec.spawn(async move {
            let divert = |stream| match shared_port.get() {
                Some(port) => port.offer(stream),
                None => Some(stream),
            };
            http::serve_remaining(listener, router, exec, LIMITS, over_limit, &divert).await;
        });
        Ok(ProbeServer { address, probes, port, refused, task })
    }

    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// Connects the endpoints to the node that has started, and lets its gateway share the port.
    pub fn attach(&self, node: ProbedNode, port: Arc<HttpPort>) {
        node.metrics.export_http_refused(self.refused.clone());
        port.probes.get_or_init(|| self.probes.router());
        let is_first = self.probes.node.set(node).is_ok() && self.port.set(port).is_ok();
        assert!(is_first, "a server belongs to one node");
    }
}

impl Drop for ProbeServer {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl Probes {
    fn router(self: &Arc<Probes>) -> Router {
        let (for_readiness, for_serving, for_metrics) = (self.clone(), self.clone(), self.clone());
        Router::new()
            .route("/healthz", get(|| async { "ok\n" }))
            .route("/readyz", get(move || std::future::ready(for_readiness.check(ProbedNode::ready))))
            .route("/servingz", get(move || std::future::ready(for_serving.check(ProbedNode::serving))))
            .route("/metrics", get(move || for_metrics.clone().metrics()))
    }

    fn check(&self, probe: fn(&ProbedNode, &Readiness) -> (StatusCode, String)) -> (StatusCode, String) {
        match self.node.get() {
            Some(node) => probe(node, &self.holds),
            None => unavailable(&self.holds.reason().map_or(STARTING.to_owned(), |reason| reason.text)),
        }
    }

    async fn metrics(self: Arc<Probes>) -> Response {
        match self.node.get() {
            Some(node) => {
                ([(CONTENT_TYPE, OPENMETRICS)], node.metrics.scrape(self.exec).await).into_response()
            }
            None => unavailable(STARTING).into_response(),
        }
    }
}

/// Checks the node itself: its disk is not stalled, it has its replica of the meta shard, and no replica has
/// failed.
pub fn readiness(shards: &Shards, wal: &Wal) -> (StatusCode, String) {
    if let Some(waiting) = stall::stalled(wal) {
        let why = format!("the disk hangs: no write has completed for {} s\n", waiting.as_secs());
        return (StatusCode::SERVICE_UNAVAILABLE, why);
    }
    if shards.get(ShardId::META).is_none() {
        let why = "this node does not have its replica of the meta shard yet\n".to_owned();
        return (StatusCode::SERVICE_UNAVAILABLE, why);
    }
    let failed: Vec<_> = shards
        .all()
        .iter()
        .filter_map(|replica| Some(format!("{}: {}", replica.shard, replica.group.status().failure?)))
        .collect();
    match failed.is_empty() {
        true => (StatusCode::OK, "ready\n".to_owned()),
        false => (StatusCode::SERVICE_UNAVAILABLE, failed.join("\n") + "\n"),
    }
}

#[cfg(test)]
mod tests;
