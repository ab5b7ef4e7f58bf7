//! One TCP connection: detects TLS and the HTTP version, serves requests, and enforces the time limits.

use std::convert::Infallible;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::{Request, Response};
use futures_util::future::{AbortHandle, Abortable, BoxFuture};
use hyper::body::Incoming;
use hyper::server::conn::{http1, http2};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};

use super::authenticate::Peer;
use super::origin::Transport;
use super::pipeline::Gateway;
use super::sending::{Activity, HTTP2_SEND_BUFFER_BYTES, TrackedBody, resettable};
use nodenomad_api::upload_queue::{UploadQueue, WAITING_UPLOADS_MAX};
use nodenomad_api::{Code, Problem};
use nodenomad_gateway::TlsRefusal;
use nodenomad_net::exec::Exec;
use nodenomad_net::future::boxed;
use nodenomad_net::http::TLS_FIRST_BYTE;
use nodenomad_net::listener::ConnectionPermit;
use nodenomad_net::transport::TUNNEL_PREFACE;

/// The time within which the head of a connection's first request must arrive.
pub const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a connection can have no request. It exceeds the 60 s for which proxies usually keep a connection.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(120);
/// The maximum size of a request's line and headers. Three keys of maximum length fit, with every byte escaped.
pub const HEAD_MAX_BYTES: usize = 64 << 10;
/// The maximum number of concurrent requests on one HTTP/2 connection.
pub const HTTP2_STREAMS_MAX: u32 = 1024;
/// How much request data an HTTP/2 stream buffers before its endpoint reads it.
const HTTP2_STREAM_WINDOW_BYTES: u32 = 256 << 10;
/// The same for a connection. Uploads that wait for memory leave the window of one stream to the other requests.
const HTTP2_WINDOW_BYTES: u32 = (WAITING_UPLOADS_MAX as u32 + 1) * HTTP2_STREAM_WINDOW_BYTES;
/// How much of a refused request is discarded, so that its client can finish sending and read the response.
pub const LINGER_MAX_BYTES: usize = 128 << 20;
/// The time limit for discarding that data.
pub const LINGER_TIMEOUT: Duration = Duration::from_secs(30);
/// The longest pause within that data.
pub const LINGER_IDLE_TIMEOUT: Duration = Duration::from_secs(5);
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
    /// Only HTTP/2 has concurrent uploads.
    uploads: Option<Arc<UploadQueue>>,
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
        let uploads = is_http2.then(|| Arc::new(UploadQueue::new(Arc::clone(&gateway.waiting_uploads))));
        let connection = Connection { gateway, peer: Arc::new(peer), activity: Arc::default(), uploads };
        let (peer, (abort, aborted)) = (Arc::clone(&connection.peer), AbortHandle::new_pair());
        let _closer = connection.gateway.host.on_disconnect(Arc::new(move |filter| {
            let is_selected = peer.last_caller.lock().as_ref().is_some_and(|it| it.is_selected_by(filter));
            if is_selected {
                abort.abort();
            }
            is_selected.into()
        }));
        let served: BoxFuture<'static, ()> = match is_http2 {
            true => Box::pin(connection.serve_http2(stream)),
            false => Box::pin(connection.serve_http1(stream)),
        };
        let _ = Abortable::new(served, aborted).await;
    }
    open.dec();
}

/// Completes a TLS handshake if the client begins one. Also returns whether the client speaks HTTP/2.
/// The tunnel of a native client is served to its end instead.
async fn negotiate(gateway: &Gateway, stream: TcpStream) -> Option<(Box<dyn Stream>, Peer, bool)> {
    stream.set_nodelay(true).ok()?;
    // Otherwise the kernel buffers megabytes for each client that stops reading, outside every budget.
    #[cfg(target_os = "linux")]
    let _ = socket2::SockRef::from(&stream).set_tcp_notsent_lowat(UNSENT_MAX_BYTES);
    let start = timeout(FIRST_REQUEST_TIMEOUT, peek_start(&stream)).await.ok()??;
    if TUNNEL_PREFACE.starts_with(&start) {
        gateway.host.serve_tunnel(stream).await;
        return None;
    }
    let is_tls = start[0] == TLS_FIRST_BYTE;
    let mut remote = stream.peer_addr().ok()?;
    // A listener on `[::]` reports an IPv4 client as `::ffff:10.0.0.1`.
    remote.set_ip(remote.ip().to_canonical());
    let transport = Transport { remote, local: stream.local_addr().ok()?, is_tls };
    if !is_tls {
        return Some((Box::new(stream), Peer::new(transport, None), start == *HTTP2_PREFACE));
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
    Some((Box::new(stream), Peer::new(transport, certificate), is_http2))
}

/// Returns enough of the first bytes to tell the protocols apart, without consuming them.
async fn peek_start(stream: &TcpStream) -> Option<[u8; 3]> {
    loop {
        let mut start = [0; 3];
        let length = stream.peek(&mut start).await.ok().filter(|length| *length > 0)?;
        let seen = &start[..length];
        if length == start.len() || !(HTTP2_PREFACE.starts_with(seen) || TUNNEL_PREFACE.starts_with(seen)) {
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
        let Some(ending) = self.run(&mut served, FIRST_REQUEST_TIMEOUT).await else {
            let stream = served.into_parts().io.into_inner();
            return self.linger(stream).await;
        };
        if matches!(ending, Ending::Stalled) {
            return;
        }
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

    /// Closes a connection in stages (RFC 9112, 9.6). Closing a socket with unread data resets the connection, so a
    /// client that sends its whole body before it reads would never see why its request was refused.
    async fn linger(&self, mut stream: Box<dyn Stream>) {
        let discard = async {
            let _ = stream.shutdown().await;
            let mut buffer = vec![0; 16 << 10];
            let mut discarded = 0;
            while discarded < LINGER_MAX_BYTES {
                match timeout(LINGER_IDLE_TIMEOUT, stream.read(&mut buffer)).await {
                    Ok(Ok(length)) if length > 0 => discarded += length,
                    _ => break,
                }
            }
        };
        tokio::select! {
            biased;
            () = self.gateway.host.stopping() => {}
            _ = timeout(LINGER_TIMEOUT, discard) => {}
        }
    }

    async fn serve_http2(self, stream: Box<dyn Stream>) {
        let served =
            http2_server(self.gateway.host.exec()).serve_connection(TokioIo::new(stream), self.clone());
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
            self.activity.reset_stalled_streams();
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

    fn call(&self, mut request: Request<Incoming>) -> Self::Future {
        if let Some(uploads) = &self.uploads {
            request.extensions_mut().insert(Arc::clone(uploads));
        }
        let (gateway, peer, exchange) =
            (Arc::clone(&self.gateway), Arc::clone(&self.peer), self.activity.begin());
        boxed(move || async move {
            Ok::<_, Infallible>(gateway.handle(&peer, exchange, request.map(Body::new)).await)
        })
    }
}

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, task: F) {
        self.0.spawn(resettable(task));
    }
}

fn http2_server(exec: Exec) -> http2::Builder<Executor> {
    let mut builder = http2::Builder::new(Executor(exec));
    builder
        .timer(TokioTimer::new())
        .max_concurrent_streams(HTTP2_STREAMS_MAX)
        // A client cancels all its calls at once when they time out while the node is paused.
        .max_pending_accept_reset_streams(HTTP2_STREAMS_MAX as usize)
        .max_header_list_size(HEAD_MAX_BYTES as u32)
        .initial_connection_window_size(HTTP2_WINDOW_BYTES)
        .initial_stream_window_size(HTTP2_STREAM_WINDOW_BYTES)
        .max_send_buf_size(HTTP2_SEND_BUFFER_BYTES)
        .auto_date_header(false);
    builder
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

#[cfg(test)]
mod tests {
    use bytes::Bytes;
    use http_body_util::{BodyExt, Empty};
    use hyper::service::service_fn;
    use hyper_util::rt::TokioExecutor;
    use tokio::io::DuplexStream;

    use super::*;
    use crate::sending::SEND_TIMEOUT;

    /// Returns the client's end of an HTTP/2 connection on which every response has `length` bytes.
    fn connect(activity: Arc<Activity>, length: usize) -> DuplexStream {
        let (client, server) = tokio::io::duplex(1 << 20);
        let respond = service_fn(move |_: Request<Incoming>| {
            let body = activity.begin().track(Body::from(vec![0_u8; length]));
            std::future::ready(Ok::<_, Infallible>(Response::new(body)))
        });
        tokio::spawn(http2_server(Exec::Threads).serve_connection(TokioIo::new(server), respond));
        client
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_stream_is_reset_and_its_connection_stays_open() {
        const WINDOW_BYTES: u32 = 64 << 10;
        const LENGTH: usize = 4 * WINDOW_BYTES as usize;
        let activity = Arc::<Activity>::default();
        let socket = TokioIo::new(connect(Arc::clone(&activity), LENGTH));
        let mut client = hyper::client::conn::http2::Builder::new(TokioExecutor::new());
        let (mut sender, connection) =
            client.initial_stream_window_size(WINDOW_BYTES).handshake(socket).await.unwrap();
        tokio::spawn(connection);
        let request = || Request::get("http://localhost/").body(Empty::<Bytes>::new()).unwrap();
        let is_complete = async |response: Response<Incoming>| {
            response.into_body().collect().await.is_ok_and(|body| body.to_bytes().len() == LENGTH)
        };

        let stalled = sender.send_request(request()).await.unwrap();
        sleep(2 * SEND_TIMEOUT).await;
        let recent = sender.send_request(request()).await.unwrap();
        assert!(activity.is_stalled());
        activity.reset_stalled_streams();
        sleep(CHECK_INTERVAL).await;
        assert!(!activity.is_stalled(), "the reset has released the chunk");
        assert!(!is_complete(stalled).await);
        assert!(is_complete(recent).await);
        sleep(CHECK_INTERVAL).await;
        assert!(activity.is_idle());
    }

    #[tokio::test(start_paused = true)]
    async fn a_client_can_cancel_as_many_streams_as_it_can_open() {
        const HEADERS: u8 = 1;
        const RST_STREAM: u8 = 3;
        const SETTINGS: u8 = 4;
        const GOAWAY: u8 = 7;
        const END_STREAM_AND_HEADERS: u8 = 5;
        const CANCEL: u32 = 8;
        /// `GET http://a/`, in HPACK.
        const GET: &[u8] = b"\x82\x86\x84\x01\x01a";
        let frame = |kind: u8, flags: u8, stream: u32, payload: &[u8]| {
            [&[0, 0, payload.len() as u8, kind, flags][..], &stream.to_be_bytes()[..], payload].concat()
        };
        let mut frames = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
        frames.extend(frame(SETTINGS, 0, 0, &[]));
        let last = 2 * HTTP2_STREAMS_MAX + 1;
        for stream in (1..last).step_by(2) {
            frames.extend(frame(HEADERS, END_STREAM_AND_HEADERS, stream, GET));
            frames.extend(frame(RST_STREAM, 0, stream, &CANCEL.to_be_bytes()));
        }
        frames.extend(frame(HEADERS, END_STREAM_AND_HEADERS, last, GET));

        let mut socket = connect(Arc::default(), 0);
        socket.write_all(&frames).await.unwrap();
        loop {
            let mut head = [0; 9];
            timeout(CHECK_INTERVAL, socket.read_exact(&mut head)).await.unwrap().unwrap();
            let mut payload = vec![0; usize::from(u16::from_be_bytes([head[1], head[2]]))];
            socket.read_exact(&mut payload).await.unwrap();
            assert_ne!(head[3], GOAWAY, "{}", payload.escape_ascii());
            if head[3] == HEADERS && head[5..] == last.to_be_bytes() {
                break;
            }
        }
    }
}
