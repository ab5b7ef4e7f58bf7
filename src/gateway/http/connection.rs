//! One TCP connection: detects TLS and the HTTP version, serves requests, and enforces the time limits.

use std::convert::Infallible;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, Response};
use futures_util::future::BoxFuture;
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::authenticate::Peer;
use super::origin::Transport;
use super::pipeline::Gateway;
use super::sending::{Activity, TrackedBody};
use nodenomad_api::{Code, Problem};
use nodenomad_gateway::{TlsRefusal, tls};
use nodenomad_net::exec::Exec;
use nodenomad_net::listener::ConnectionPermit;

/// The time within which the head of a connection's first request must arrive.
pub const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a connection can have no request. It exceeds the 60 s for which proxies usually keep a connection.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The maximum size of a request's line and headers. Three keys of maximum length fit, with every byte escaped.
pub const HEAD_MAX_BYTES: usize = 64 << 10;
/// The maximum number of concurrent requests on one HTTP/2 connection.
pub const HTTP2_STREAMS_MAX: u32 = 1024;
/// How much request data an HTTP/2 connection buffers before its endpoints read it.
const HTTP2_WINDOW_BYTES: u32 = 256 << 10;
/// How much response data the kernel accepts beyond what it has sent.
#[cfg(target_os = "linux")]
const UNSENT_MAX_BYTES: u32 = 64 << 10;
/// How often the time limits of a connection are checked.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How long the last response of a connection can take.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(1);
const HTTP2_PREFACE: &[u8; 3] = b"PRI";
const PROTOCOLS: &[&[u8]] = &[b"h2", b"http/1.1"];

/// A plain or encrypted stream. A trait object keeps hyper from being compiled twice.
trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// The service that hyper calls for each request of a connection.
#[derive(Clone)]
struct Connection {
    gateway: Arc<Gateway>,
    peer: Arc<Peer>,
    activity: Arc<Activity>,
}

/// Why a connection is closed before its client closes it.
enum Ending {
    /// The requests in progress can finish.
    Graceful,
    Stalled,
}

#[derive(Clone)]
struct Executor(Exec);

pub(super) async fn serve(gateway: Arc<Gateway>, stream: TcpStream, _permit: ConnectionPermit) {
    let open = gateway.host.http_counts().connections.clone();
    open.inc();
    // The futures are boxed, so that a connection carries the state of only one phase and protocol.
    if let Some((stream, peer, is_http2)) = Box::pin(negotiate(&gateway, stream)).await {
        let connection = Connection { gateway, peer: Arc::new(peer), activity: Arc::default() };
        match is_http2 {
            true => Box::pin(connection.serve_http2(stream)).await,
            false => Box::pin(connection.serve_http1(stream)).await,
        }
    }
    open.dec();
}

/// Completes a TLS handshake if the client begins one. Also returns whether the client speaks HTTP/2.
async fn negotiate(gateway: &Gateway, stream: TcpStream) -> Option<(Box<dyn Stream>, Peer, bool)> {
    stream.set_nodelay(true).ok()?;
    // Otherwise the kernel buffers megabytes for each client that stops reading, outside every budget.
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_MAX_BYTES);
    let start = timeout(FIRST_REQUEST_TIMEOUT, peek_start(&stream)).await.ok()??;
    let is_tls = start[0] == tls::FIRST_BYTE;
    let mut remote = stream.peer_addr().ok()?;
    // A listener on `[::]` reports an IPv4 client as `::ffff:10.0.0.1`.
    remote.set_ip(remote.ip().to_canonical());
    let transport = Transport { remote, local: stream.local_addr().ok()?, is_tls };
    if !is_tls {
        return Some((Box::new(stream), Peer { transport, certificate: None }, start == *HTTP2_PREFACE));
    }
    let (stream, certificate) = match gateway.host.accept_tls(stream, transport.remote, PROTOCOLS).await {
        Ok((stream, caller)) => (stream, caller.map(Ok)),
        Err(TlsRefusal::Certificate(stream, reason)) => (*stream, Some(Err(reason))),
        Err(TlsRefusal::Handshake(error)) => {
            tracing::debug!(%error, from = %transport.remote, "TLS handshake failed");
            return None;
        }
    };
    let is_http2 = stream.get_ref().1.alpn_protocol() == Some(PROTOCOLS[0]);
    Some((Box::new(stream), Peer { transport, certificate }, is_http2))
}

/// Returns enough of the first bytes to tell the protocols apart, without consuming them.
async fn peek_start(stream: &TcpStream) -> Option<[u8; 3]> {
    loop {
        let mut start = [0; 3];
        let length = stream.peek(&mut start).await.ok().filter(|length| *length > 0)?;
        if length == start.len() || !HTTP2_PREFACE.starts_with(&start[..length]) {
            return Some(start);
        }
        // A peek returns at once while there is any data, so it cannot wait for more.
        sleep(Duration::from_millis(20)).await;
    }
}

impl Connection {
    async fn serve_http1(self, stream: Box<dyn Stream>) {
        let mut served = http1::Builder::new()
            .header_read_timeout(None)
            .max_buf_size(HEAD_MAX_BYTES)
            // Without this, hyper would copy response chunks, which `sending` could then not account for.
            .writev(true)
            .serve_connection(TokioIo::new(stream), self.clone());
        let Some(Ending::Graceful) = self.run(&mut served, FIRST_REQUEST_TIMEOUT).await else { return };
        if !self.activity.is_idle() {
            Pin::new(&mut served).graceful_shutdown();
            let _ = timeout(CLOSE_TIMEOUT, served).await;
            return;
        }
        let parts = served.into_parts();
        let (mut stream, is_partial) = (parts.io.into_inner(), !parts.read_buf.is_empty());
        let close = async {
            if is_partial {
                self.gateway.host.http_counts().record_response(408);
                stream.write_all(slow_head_response().as_bytes()).await?;
            }
            stream.shutdown().await
        };
        let _ = timeout(CLOSE_TIMEOUT, close).await;
    }

    async fn serve_http2(self, stream: Box<dyn Stream>) {
        let served = http2::Builder::new(Executor(self.gateway.host.exec()))
            .timer(TokioTimer::new())
            .max_concurrent_streams(HTTP2_STREAMS_MAX)
            .max_header_list_size(HEAD_MAX_BYTES as u32)
            .initial_connection_window_size(HTTP2_WINDOW_BYTES)
            .initial_stream_window_size(HTTP2_WINDOW_BYTES)
            .max_send_buf_size(16 << 10)
            .auto_date_header(false)
            .serve_connection(TokioIo::new(stream), self.clone());
        let mut served = pin!(served);
        // gRPC clients connect before they have a request.
        if let Some(Ending::Graceful) = self.run(served.as_mut(), IDLE_TIMEOUT).await {
            served.as_mut().graceful_shutdown();
            let _ = timeout(CLOSE_TIMEOUT, served).await;
        }
    }

    /// Drives hyper's connection. Returns `None` if it has ended by itself.
    async fn run(
        &self,
        served: impl Future<Output = hyper::Result<()>>,
        first_timeout: Duration,
    ) -> Option<Ending> {
        tokio::select! {
            biased;
            result = served => {
                if let Err(error) = result {
                    tracing::debug!(%error, from = %self.peer.transport.remote, "connection failed");
                }
                None
            }
            ending = self.watch(first_timeout) => Some(ending),
            () = self.gateway.host.stopping() => Some(Ending::Graceful),
        }
    }

    /// Returns when the connection has exceeded a time limit.
    async fn watch(&self, first_timeout: Duration) -> Ending {
        let (mut requests, mut idle_for, mut interval) =
            (0, Duration::ZERO, first_timeout.min(CHECK_INTERVAL));
        loop {
            sleep(interval).await;
            if self.activity.is_stalled() {
                tracing::debug!(from = %self.peer.transport.remote, "closing a connection that reads too slowly");
                return Ending::Stalled;
            }
            let before = std::mem::replace(&mut requests, self.activity.requests_begun());
            idle_for = if requests == before && self.activity.is_idle() {
                idle_for + interval
            } else {
                Duration::ZERO
            };
            if idle_for >= if requests == 0 { first_timeout } else { IDLE_TIMEOUT } {
                return Ending::Graceful;
            }
            interval = CHECK_INTERVAL;
        }
    }
}

impl hyper::service::Service<Request<Incoming>> for Connection {
    type Response = Response<TrackedBody>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<TrackedBody>, Infallible>>;

    fn call(&self, request: Request<Incoming>) -> Self::Future {
        let (gateway, peer, exchange) =
            (Arc::clone(&self.gateway), Arc::clone(&self.peer), self.activity.begin());
        Box::pin(async move { Ok(gateway.handle(&peer, exchange, request.map(Body::new)).await) })
    }
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, task: F) {
        self.0.spawn(task);
    }
}

fn slow_head_response() -> String {
    let body =
        Problem::new(Code::RequestTimeout, "the head of the request is incomplete").to_json("").to_string();
    format!(
        "HTTP/1.1 408 Request Timeout\r\ncontent-type: application/problem+json\r\ncontent-length: {}\r\n\
         connection: close\r\n\r\n{body}",
        body.len()
    )
}
