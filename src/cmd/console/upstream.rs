//! Sends the proxy's requests to a node, and fails over to the other nodes.
//!
//! Each request gets a new connection. Its TLS handshake shows that the node is running before anything is sent, so
//! even a write can go to the next node safely. A request that was sent is repeated only if it is a read. The node
//! that answered last is tried first, so that the console does not alternate between the views of several nodes.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Either, Empty, Limited};
use hyper::body::Incoming;
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{HOST, HeaderValue};
use hyper::http::request::Parts;
use hyper::{Request, Response, StatusCode};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use rustls::pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::{sleep, timeout};
use tokio_rustls::TlsConnector;

use crate::cluster::context_file::Context;
use crate::cluster::gateways;
use crate::output::exit::Exit;
use crate::output::failure::Failure;
use nodenomad_client::Client;
use nodenomad_net::exec::Exec;
use nodenomad_net::tls;
use nodenomad_node::serve::TIMEOUT_MAX;

/// How long a node may take to accept a connection and complete the handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
/// How long a node may take to start its response. The node's own timeout comes first, with a better error.
const RESPONSE_TIMEOUT: Duration = TIMEOUT_MAX.saturating_add(Duration::from_secs(30));
/// How often the members and the client certificate are updated.
const REFRESH_INTERVAL: Duration = Duration::from_secs(5);
/// How much of an error response is read to report it.
const ERROR_MAX_BYTES: usize = 64 << 10;

type RequestBody = Either<Incoming, Empty<Bytes>>;

/// The nodes behind the proxy.
pub struct Upstream {
    client: Client,
    /// The context as it was at the start. Renewals are relative to it.
    context: Context,
    /// CAs to trust in addition to the cluster CA, in DER format.
    authorities: Vec<Vec<u8>>,
    /// `None` in an insecure cluster.
    tls: Mutex<Option<TlsConnector>>,
    last_address: Mutex<String>,
}

impl Upstream {
    pub async fn new(
        client: Client,
        context: Context,
        authorities: Vec<Vec<u8>>,
    ) -> Result<Upstream, Failure> {
        let renewed = context.renewed_by(&client).await;
        let tls = Mutex::new(connector(renewed.as_ref().unwrap_or(&context), &authorities)?);
        Ok(Upstream { client, context, authorities, tls, last_address: Mutex::default() })
    }

    /// Checks that some node serves the console to this user, so that problems appear in the terminal.
    pub async fn check(&self) -> Result<(), Failure> {
        if gateways::addresses(&self.client.map()).is_empty() {
            // The first node of a new cluster is about to report its address.
            sleep(CONNECT_TIMEOUT).await;
            self.refresh().await;
        }
        let (head, ()) = Request::get("/v1/whoami").body(()).expect("the request is valid").into_parts();
        let response = self.send(head, None).await?;
        match response.status() {
            StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN => {
                let mut failure = Failure::new(Exit::Forbidden, "the node refused the connection");
                failure.because.extend(error_message(response).await);
                Err(failure)
            }
            _ => Ok(()),
        }
    }

    /// Keeps the members and the client certificate up to date. Never returns.
    pub async fn follow_cluster(&self) {
        loop {
            sleep(REFRESH_INTERVAL).await;
            self.refresh().await;
        }
    }

    async fn refresh(&self) {
        if let Err(error) = self.client.refresh().await {
            tracing::debug!(%error, "cannot refresh the shard map");
        }
        if let Some(renewed) = self.context.renewed_by(&self.client).await
            && let Ok(tls) = connector(&renewed, &self.authorities)
        {
            *self.tls.lock() = tls;
        }
    }

    /// Sends a request, and returns as soon as the response has started. A request without a `body` must be a read.
    pub async fn send(&self, head: Parts, mut body: Option<Incoming>) -> Result<Response<Incoming>, Failure> {
        let mut addresses = gateways::addresses(&self.client.map());
        if addresses.is_empty() {
            return Err(gateways::no_address_failure());
        }
        let last = addresses.iter().position(|address| *address == *self.last_address.lock());
        addresses.rotate_left(last.unwrap_or(0));
        let mut unreachable = Failure::new(Exit::Unreachable, "cannot reach the HTTP port of any node")
            .hint("nomad status; the console needs the TCP ports of the nodes");
        for address in addresses {
            let error = match within(CONNECT_TIMEOUT, self.connect(&address)).await {
                Ok(sender) => {
                    let (body, is_write) = match body.take() {
                        Some(body) => (Either::Left(body), true),
                        None => (Either::Right(Empty::new()), false),
                    };
                    let request = Request::from_parts(head.clone(), body);
                    match within(RESPONSE_TIMEOUT, exchange(sender, &address, request)).await {
                        Ok(response) => {
                            *self.last_address.lock() = address;
                            return Ok(response);
                        }
                        Err(error) if is_write => {
                            return Err(Failure::new(Exit::Unknown, format!("{address} did not respond"))
                                .caused_by(&error)
                                .hint("check whether the change was made before you repeat it"));
                        }
                        Err(error) => error,
                    }
                }
                Err(error) => error,
            };
            tracing::debug!(address, %error, "a node did not respond; trying the next one");
            if let Some(hint) = tls_hint(&error) {
                unreachable = unreachable.hint(hint);
            }
            unreachable = unreachable.because(format!("{address}: {error}"));
        }
        Err(unreachable)
    }

    async fn connect(&self, address: &str) -> io::Result<SendRequest<RequestBody>> {
        let stream = TcpStream::connect(address).await?;
        stream.set_nodelay(true)?;
        let Some(tls) = self.tls.lock().clone() else { return start_http(stream).await };
        let host = address.rsplit_once(':').map_or(address, |(host, _)| host).trim_matches(['[', ']']);
        let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
        start_http(tls.connect(name, stream).await?).await
    }
}

fn connector(context: &Context, authorities: &[Vec<u8>]) -> Result<Option<TlsConnector>, Failure> {
    let failure = || Failure::usage("cannot set up TLS").hint("check the context and --gateway-ca");
    let Some(identity) = context.identity().map_err(|error| failure().caused_by(&error))? else {
        return Ok(None);
    };
    let authorities = [std::slice::from_ref(&identity.ca_der), authorities].concat();
    let config = tls::client(&authorities, Some(&identity)).map_err(|error| failure().caused_by(&error))?;
    Ok(Some(Arc::new(config).into()))
}

async fn start_http(
    stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static,
) -> io::Result<SendRequest<RequestBody>> {
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(io::Error::other)?;
    // The task ends when the response is complete or dropped. Its errors also reach the response.
    Exec::Threads.spawn(async move { drop(connection.await) });
    Ok(sender)
}

async fn exchange(
    mut sender: SendRequest<RequestBody>,
    address: &str,
    mut request: Request<RequestBody>,
) -> io::Result<Response<Incoming>> {
    request.headers_mut().insert(HOST, HeaderValue::try_from(address).map_err(io::Error::other)?);
    sender.send_request(request).await.map_err(io::Error::other)
}

async fn within<T>(limit: Duration, work: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    timeout(limit, work).await.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into()))
}

fn tls_hint(error: &io::Error) -> Option<&'static str> {
    match error.get_ref()?.downcast_ref()? {
        rustls::Error::InvalidCertificate(_) => {
            Some("if the nodes use --tls-cert, pass its CA: nomad console --gateway-ca FILE")
        }
        _ => None,
    }
}

/// Returns the error and the causes in a node's error response.
async fn error_message(response: Response<Incoming>) -> Option<String> {
    let body = timeout(CONNECT_TIMEOUT, Limited::new(response.into_body(), ERROR_MAX_BYTES).collect()).await;
    let problem: serde_json::Value = serde_json::from_slice(&body.ok()?.ok()?.to_bytes()).ok()?;
    let parts = [&problem["error"]].into_iter().chain(problem["because"].as_array().into_iter().flatten());
    Some(parts.filter_map(|part| part.as_str()).collect::<Vec<_>>().join(": "))
}
