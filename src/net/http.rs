//! An HTTP/1 server for untrusted clients, which applies timeouts and size limits before it buffers anything.
//!
//! Each connection carries one request. The caller supplies the limits ([`HttpLimits`]) and the router. This
//! module does not authenticate clients, read request bodies, or implement TLS. It closes a connection that begins a TLS
//! handshake, because the client would report an HTTP response as a wrong TLS setup.

use std::time::Duration;

use axum::Router;
use hyper::server::conn::http1;
use hyper_util::rt::{TokioIo, TokioTimer};
use hyper_util::service::TowerToHyperService;
use prometheus_client::metrics::counter::Counter;
use tokio::net::TcpStream;
use tokio::time::{Instant, timeout, timeout_at};

use super::exec::Exec;
use super::listener::{AcceptOutcome, ConnectionPermit, Listener};

/// The first byte of a TLS handshake.
pub const TLS_FIRST_BYTE: u8 = 0x16;
/// The response to a client that exceeds the connection limit.
const OVERLOADED_RESPONSE: &[u8] =
    b"HTTP/1.1 503 Service Unavailable\r\ncontent-type: text/plain\r\ncontent-length: 21\r\n\
    connection: close\r\n\r\ntoo many connections\n";

/// Resource limits for one HTTP connection.
#[derive(Clone, Copy, Debug)]
pub struct HttpLimits {
    /// Maximum size of the request line and headers, in bytes. Larger requests get status 431.
    pub head_bytes: usize,
    /// Maximum number of request headers. Requests with more get status 431.
    pub headers: usize,
    /// The time within which the request line and headers must arrive.
    pub head_timeout: Duration,
    /// The time within which the client must have read the response, measured from the start of the
    /// connection.
    pub connection_timeout: Duration,
}

/// Serves requests forever. Connections over the limit get status 503 and are counted in `refused`.
pub async fn serve(listener: Listener, router: Router, exec: Exec, limits: HttpLimits, refused: Counter) {
    serve_remaining(listener, router, exec, limits, refused, &Some).await;
}

/// Like [`serve`], but first offers each connection to `divert`, which returns the connections that it does not take.
pub async fn serve_remaining(
    listener: Listener,
    router: Router,
    exec: Exec,
    limits: HttpLimits,
    refused: Counter,
    divert: &(dyn Fn(TcpStream) -> Option<TcpStream> + Sync),
) {
    loop {
        let (stream, permit) = match listener.accept().await {
            AcceptOutcome::Admitted(stream, permit) => (stream, Some(permit)),
            AcceptOutcome::TurnedAway(stream) => (stream, None),
        };
        match (divert(stream), permit) {
            (None, _) => {}
            (Some(stream), Some(permit)) => {
                drop(exec.spawn(serve_connection(stream, router.clone(), limits, permit)));
            }
            (Some(stream), None) => {
                refused.inc();
                // If even this short response does not fit into the socket buffer, the client is not reading.
                let _ = stream.try_write(OVERLOADED_RESPONSE);
            }
        }
    }
}

/// Serves the single request of one connection.
async fn serve_connection(stream: TcpStream, router: Router, limits: HttpLimits, _permit: ConnectionPermit) {
    let begin = Instant::now();
    let mut first = [0];
    let peeked = timeout(limits.head_timeout, stream.peek(&mut first)).await;
    if !matches!(peeked, Ok(Ok(1))) || first[0] == TLS_FIRST_BYTE {
        return;
    }
    let served = http1::Builder::new()
        .timer(TokioTimer::new())
        .header_read_timeout(limits.head_timeout.saturating_sub(begin.elapsed()))
        .max_buf_size(limits.head_bytes)
        .max_headers(limits.headers)
        .keep_alive(false)
        .serve_connection(TokioIo::new(stream), TowerToHyperService::new(router));
    match timeout_at(begin + limits.connection_timeout, served).await {
        Ok(Ok(())) => {}
        Ok(Err(error)) => tracing::debug!(%error, "HTTP connection failed"),
        Err(_) => tracing::debug!("HTTP connection timed out"),
    }
}
