//! An HTTP client that sends exactly what a test asks for, and never retries a request.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use http_body_util::Full;
use hyper::client::conn::{http1, http2};
use hyper::header::{CONNECTION, HOST, HeaderName};
use hyper::{HeaderMap, Method};
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{ClientConfig, RootCertStore};
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use super::reply::{Reply, Streaming};
use super::{Cluster, TIMEOUT, eventually, token};

/// A plaintext or TLS connection.
pub trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

/// A client of one node. Its clones share their connections.
#[derive(Clone)]
pub struct Http {
    pub address: SocketAddr,
    headers: HeaderMap,
    tls: Option<ClientConfig>,
    connections: Arc<Connections>,
}

#[derive(Default)]
struct Connections {
    idle: Mutex<Vec<http1::SendRequest<Full<Bytes>>>>,
    multiplexed: tokio::sync::Mutex<Option<http2::SendRequest<Full<Bytes>>>>,
}

/// A request, which is sent when it is awaited.
#[derive(Clone)]
#[must_use]
pub struct Request {
    http: Http,
    method: Method,
    path: String,
    body: Bytes,
    is_http2: bool,
}

fn address_of(cluster: &Cluster, n: usize) -> SocketAddr {
    let file = std::fs::read(cluster.nodes[n].dir.join("node.json")).unwrap();
    serde_json::from_slice::<Value>(&file).unwrap()["http"].as_str().unwrap().parse().unwrap()
}

impl Http {
    /// A client of node `n` without a credential.
    pub fn anonymous(cluster: &Cluster, n: usize) -> Http {
        let address = address_of(cluster, n);
        Http { address, headers: HeaderMap::new(), tls: None, connections: Arc::default() }
    }

    /// A client of node `n` with a new token of the administrator.
    pub async fn admin(cluster: &Cluster, n: usize) -> Http {
        Http::user(cluster, n, "admin").await
    }

    /// A client of node `n` with a new token of an existing user. Waits until the node is ready.
    pub async fn user(cluster: &Cluster, n: usize, name: &str) -> Http {
        Http::anonymous(cluster, n).ready().await.with_token(&token(cluster, name)).accepted().await
    }

    /// Waits until `/readyz` succeeds. A slow node prints its `ready:` line before it has caught up.
    pub async fn ready(self) -> Http {
        eventually("the node is ready", async || self.get("/readyz").await.status == 200).await;
        self
    }

    /// Waits until the node has learned of this client's credential.
    pub async fn accepted(self) -> Http {
        eventually("the credential is accepted", async || self.get("/v1/whoami").await.status == 200).await;
        self
    }

    /// The same client for node `n`.
    pub fn at(&self, cluster: &Cluster, n: usize) -> Http {
        self.at_address(address_of(cluster, n))
    }

    /// The same client for this address, with its own connections.
    pub fn at_address(&self, address: SocketAddr) -> Http {
        Http { address, connections: Arc::default(), ..self.clone() }
    }

    /// The same client, which sets a header in every request.
    pub fn with_header(&self, name: &str, value: &str) -> Http {
        let mut http = self.clone();
        http.headers.insert(name.parse::<HeaderName>().unwrap(), value.parse().unwrap());
        http
    }

    pub fn with_token(&self, token: &str) -> Http {
        self.with_header("authorization", &format!("Bearer {token}"))
    }

    /// The same client over TLS. It trusts only the gateway CA, and presents the certificate of a context file, if any.
    pub fn with_tls(&self, cluster: &Cluster, context: Option<&Path>) -> Http {
        let cas: Value = serde_json::from_str(&cluster.nomad(&["cert", "ca", "-o", "json"])).unwrap();
        let (ca, mut roots) = (cas["gateway_certificate"].as_str().unwrap(), RootCertStore::empty());
        roots.add(CertificateDer::from_pem_slice(ca.as_bytes()).unwrap()).unwrap();
        let builder = ClientConfig::builder_with_provider(nodenomad_net::tls::provider())
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots);
        let config = match context {
            None => builder.with_no_client_auth(),
            Some(file) => {
                let context: toml::Table = std::fs::read_to_string(file).unwrap().parse().unwrap();
                let pem = |name: &str| context[name].as_str().unwrap().as_bytes();
                let chain = vec![CertificateDer::from_pem_slice(pem("cert")).unwrap()];
                builder
                    .with_client_auth_cert(chain, PrivateKeyDer::from_pem_slice(pem("key")).unwrap())
                    .unwrap()
            }
        };
        Http { tls: Some(config), ..self.at_address(self.address) }
    }

    pub fn request(&self, method: &str, path: &str) -> Request {
        let (method, path) = (method.parse().unwrap(), path.to_owned());
        Request { http: self.clone(), method, path, body: Bytes::new(), is_http2: false }
    }

    pub fn get(&self, path: &str) -> Request {
        self.request("GET", path)
    }

    pub fn put(&self, path: &str) -> Request {
        self.request("PUT", path)
    }

    pub fn post(&self, path: &str) -> Request {
        self.request("POST", path)
    }

    pub fn delete(&self, path: &str) -> Request {
        self.request("DELETE", path)
    }

    /// The start of an HTTP/1.1 request with this client's headers, for tests that write to a socket. The empty line
    /// is missing.
    pub fn head_text(&self, method: &str, path: &str) -> String {
        let headers =
            self.headers.iter().map(|(name, value)| format!("{name}: {}\r\n", value.to_str().unwrap()));
        format!("{method} {path} HTTP/1.1\r\nhost: {}\r\n{}", self.address, headers.collect::<String>())
    }

    /// Opens a connection. Over TLS, it offers only this application protocol.
    pub async fn connect(&self, protocol: &str) -> std::io::Result<Box<dyn Socket>> {
        let tcp = TcpStream::connect(self.address).await?;
        tcp.set_nodelay(true)?;
        let Some(mut config) = self.tls.clone() else { return Ok(Box::new(tcp)) };
        config.alpn_protocols = vec![protocol.into()];
        let tls = TlsConnector::from(Arc::new(config)).connect(self.address.ip().into(), tcp).await?;
        assert_eq!(tls.get_ref().1.alpn_protocol(), Some(protocol.as_bytes()));
        Ok(Box::new(tls))
    }

    async fn http1(&self) -> std::io::Result<http1::SendRequest<Full<Bytes>>> {
        loop {
            let Some(mut sender) = self.connections.idle.lock().pop() else { break };
            if sender.ready().await.is_ok() {
                return Ok(sender);
            }
        }
        let socket = TokioIo::new(self.connect("http/1.1").await?);
        let (sender, connection) = http1::handshake(socket).await.map_err(std::io::Error::other)?;
        tokio::spawn(connection);
        Ok(sender)
    }

    async fn http2(&self) -> std::io::Result<http2::SendRequest<Full<Bytes>>> {
        let mut shared = self.connections.multiplexed.lock().await;
        if let Some(sender) = shared.as_ref().filter(|sender| !sender.is_closed()) {
            return Ok(sender.clone());
        }
        let socket = TokioIo::new(self.connect("h2").await?);
        let (sender, connection) =
            http2::handshake(TokioExecutor::new(), socket).await.map_err(std::io::Error::other)?;
        tokio::spawn(connection);
        Ok(shared.insert(sender).clone())
    }
}

impl Request {
    pub fn header(self, name: &str, value: &str) -> Request {
        Request { http: self.http.with_header(name, value), ..self }
    }

    pub fn body(self, body: impl Into<Bytes>) -> Request {
        Request { body: body.into(), ..self }
    }

    pub fn json(self, body: Value) -> Request {
        self.header("content-type", "application/json").body(body.to_string())
    }

    pub fn http2(self) -> Request {
        Request { is_http2: true, ..self }
    }

    /// Returns the response as soon as its headers have arrived.
    pub async fn stream(self) -> Streaming {
        self.try_stream().await.unwrap()
    }

    pub async fn try_stream(self) -> std::io::Result<Streaming> {
        Ok(self.start().await?.0)
    }

    /// Returns the whole response, or the failure of the connection.
    pub async fn try_send(self) -> std::io::Result<Reply> {
        let connections = self.http.connections.clone();
        let (response, sender) = self.start().await?;
        let reply = response.finish().await?;
        // The sender of a connection that is about to close can still claim to be ready.
        if reply.headers.get(CONNECTION).is_none_or(|value| value != "close") {
            connections.idle.lock().extend(sender);
        }
        Ok(reply)
    }

    async fn start(self) -> std::io::Result<(Streaming, Option<http1::SendRequest<Full<Bytes>>>)> {
        let Request { http, method, path, body, is_http2 } = self;
        let what = format!("{method} {path:.200}");
        let mut request = hyper::Request::new(Full::new(body));
        (*request.method_mut(), *request.headers_mut()) = (method, http.headers.clone());
        let host = request.headers_mut().remove(HOST).unwrap_or(http.address.to_string().parse().unwrap());
        let exchange = async {
            if is_http2 {
                let scheme = if http.tls.is_some() { "https" } else { "http" };
                *request.uri_mut() = format!("{scheme}://{}{path}", host.to_str().unwrap()).parse().unwrap();
                return std::io::Result::Ok((http.http2().await?.send_request(request).await, None));
            }
            *request.uri_mut() = path.parse().unwrap();
            request.headers_mut().insert(HOST, host);
            let mut sender = http.http1().await?;
            Ok((sender.send_request(request).await, Some(sender)))
        };
        let (response, sender) = tokio::time::timeout(TIMEOUT, exchange)
            .await
            .unwrap_or_else(|_| panic!("{what}: no response"))?;
        let response = response.map_err(|error| std::io::Error::other(format!("{what}: {error:?}")))?;
        Ok((Streaming::new(what, response), sender))
    }
}

impl IntoFuture for Request {
    type Output = Reply;
    type IntoFuture = BoxFuture<'static, Reply>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async { self.try_send().await.unwrap() })
    }
}
