//! The HTTP monitoring endpoints: `/healthz` (liveness), `/readyz` (readiness) and `/metrics` (see
//! `METRICS.md`).
//!
//! Readiness depends only on this node. Whether its shards have leaders depends on other nodes, which may be
//! discoverable only once they are ready (a Kubernetes headless service lists only ready pods). If nodes
//! waited for each other, a cluster that was stopped entirely would never come back. `nomad doctor` reports
//! shards without a leader.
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
use axum::http::StatusCode;
use axum::http::header::{CONTENT_TYPE, RETRY_AFTER};
use axum::response::IntoResponse;
use axum::routing::get;
use tokio::net::TcpStream;
use tokio::sync::watch;

use nodenomad_model::id::ShardId;
use nodenomad_net::exec::Exec;
use nodenomad_net::http::{self, HttpLimits};
use nodenomad_net::listener::{ConnectionLimits, Listener};

use super::metrics::Metrics;
use super::serve::NodeRequestHandler;
use super::shards::Shards;
use super::stall;
use super::wal::Wal;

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
/// The content type of `/metrics`.
const OPENMETRICS: &str = "application/openmetrics-text; version=1.0.0; charset=utf-8";

/// The response to other paths while the gateway is starting or has no free connection.
const GATEWAY_UNAVAILABLE: &str = r#"{"type":"about:blank","status":503,"code":"overloaded","error":"the node cannot accept this connection","because":["the node is starting, or has too many connections"],"try":"retry, preferably at another node","exit_code":3,"outcome":"nothing_changed","request_id":""}"#;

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

/// Serves HTTP in the background until `stop` becomes true. Returns the bound address.
pub async fn serve(
    listen: SocketAddr,
    port: Arc<HttpPort>,
    exec: Exec,
    requests: Arc<NodeRequestHandler>,
    wal: Wal,
    metrics: Arc<Metrics>,
    mut stop: watch::Receiver<bool>,
) -> std::io::Result<SocketAddr> {
    let listener = Listener::bind(listen, CONNECTIONS).await?;
    let address = listener.address()?;
    let refused = metrics.http_refused().clone();
    let ready = move || async move {
        match requests.outdated.get() {
            Some(reason) => (StatusCode::SERVICE_UNAVAILABLE, format!("{reason}\n")),
            None => readiness(&requests.shards, &wal),
        }
    };
    let router = Router::new()
        .route("/healthz", get(|| async { "ok\n" }))
        .route("/readyz", get(ready))
        .route("/metrics", get(move || metrics_response(metrics.clone(), exec)));
    port.probes.get_or_init(|| router.clone());
    let overloaded = refused.clone();
    let router = router.fallback(move || {
        overloaded.inc();
        let headers = [(CONTENT_TYPE, "application/problem+json"), (RETRY_AFTER, "1")];
        std::future::ready((StatusCode::SERVICE_UNAVAILABLE, headers, GATEWAY_UNAVAILABLE))
    });
    exec.spawn(async move {
        let divert = |stream| port.offer(stream);
        tokio::select! {
            biased;
            // An error means that the node was dropped.
            _ = stop.wait_for(|stop| *stop) => {}
            () = http::serve_remaining(listener, router, exec, LIMITS, refused, &divert) => {}
        }
    });
    Ok(address)
}

/// The handler of `/metrics`.
async fn metrics_response(metrics: Arc<Metrics>, exec: Exec) -> impl IntoResponse {
    ([(CONTENT_TYPE, OPENMETRICS)], metrics.scrape(exec).await)
}

/// The node is ready if its disk is not stalled, it has its replica of the meta shard, and no replica has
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
