//! TLS termination for gateways: issues server certificates, and authenticates users by their client
//! certificates.
//!
//! A client checks the certificate against the name or address that its user typed, and a node cannot know all of its
//! names. So a node issues a certificate on demand, for the name in the handshake and the address that the client
//! reached. It proves only that some member of the cluster answers. It is reused until two thirds of its lifetime have
//! passed or the CA is replaced. An operator's certificate ([`OperatorCertificate`]) takes the place of all of them.
//!
//! The certificate's key is always ECDSA P-256. Its issuer depends on the signature schemes that the client offers:
//!
//! | the client | issuer | the client may trust |
//! |---|---|---|
//! | lacks Ed25519 | the gateway CA ([`GatewayCa`]) | the gateway CA |
//! | offers Ed25519 | the cluster CA, cross-signed by the gateway CA | either CA |
//!
//! After a rotation, the chain also leads to the previous CAs. OpenSSL follows only the first path that it finds, which
//! can end at an earlier cluster CA or at a gateway CA, but not at both. gRPC clients get the latter first, because an
//! SDK context has only the gateway CA. Other clients get the former, because their file may have only the cluster CA.
//!
//! ## Invariants and what guards each
//!
//! - Concurrent handshakes are limited, and one address cannot take all permits: guarded by
//!   `tests::one_address_cannot_take_all_handshake_permits`.
//! - A revoked certificate authenticates no user: guarded by
//!   `redis::secure::a_client_certificate_authenticates_until_it_is_revoked`.
//! - Every client can verify the certificate with a CA file of this or an earlier release: guarded by
//!   `gateway_tls::clients_with_and_without_ed25519_verify_the_gateway`.

use std::collections::{BTreeMap, HashMap};
use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;
use std::time::Duration;

use nodenomad_model::clock::time::Timestamp;
use nodenomad_net::identity::gateway_ca::GatewayCa;
use nodenomad_net::identity::{
    CertificateLifetimes, Identity, IdentityError, KnownKeys, Peer, Validity, key_hash, peer_from_certificate,
};
use nodenomad_net::tls;
use nodenomad_net::transport::{UNKNOWN_KEY, source_network};
use nodenomad_node::meta::authority;
use nodenomad_node::meta::metadata::MetaError;
use nodenomad_node::run::server::NodeHandle;
use nodenomad_node::serve::NodeRequestHandler;
use parking_lot::Mutex;
use rustls::pki_types::CertificateDer;
use rustls::server::Acceptor;
use rustls::{ServerConfig, SignatureScheme};
use tokio::net::TcpStream;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit, watch};
use tokio::time::timeout;
use tokio_rustls::LazyConfigAcceptor;
use tokio_rustls::server::TlsStream;

use super::operator_certificate::OperatorCertificate;

/// The maximum number of concurrent handshakes. Further connections wait.
pub const HANDSHAKES_MAX: usize = 256;
/// The maximum number of concurrent handshakes with one address.
pub const HANDSHAKES_PER_ADDRESS_MAX: usize = HANDSHAKES_MAX / 2;
/// The time limit of a handshake.
pub const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The capacity of the certificate cache. A full cache is cleared.
const CACHED_CERTIFICATES_MAX: usize = 256;
/// How long to wait for an unknown client key or token, which may have just been registered through another node.
pub(super) const UNKNOWN_KEY_WAIT: Duration = Duration::from_millis(400);

/// Shared by the gateways of a node.
pub(super) struct TlsAcceptor {
    operator: Option<Arc<OperatorCertificate>>,
    requests: Arc<NodeRequestHandler>,
    known: watch::Receiver<Arc<KnownKeys>>,
    cluster_id: String,
    /// The node's advertised host name or address.
    host: String,
    cache: Mutex<CertificateCache>,
    limiter: HandshakeLimiter,
}

/// A user who has proved possession of a client certificate's private key.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct CertifiedUser {
    pub user: String,
    pub key_hash: [u8; 32],
}

/// Why a TLS connection could not be established.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    #[error("the TLS handshake failed: {0}")]
    Handshake(#[from] io::Error),
    #[error("the handshake took longer than {} s", HANDSHAKE_TIMEOUT.as_secs())]
    TimedOut,
    #[error("this cluster has no certificates, because it was started with --insecure")]
    NoAuthority,
    #[error("cannot read the cluster's certificate authority on this node")]
    Meta(#[from] MetaError),
    #[error(transparent)]
    Identity(#[from] IdentityError),
    #[error("no usable server certificate is available")]
    Unusable(#[from] rustls::Error),
}

/// Server certificates, by the address and name that they were issued for.
#[derive(Default)]
struct CertificateCache {
    /// The timestamp of the issuing CA's record, and the configured certificate lifetimes. A change clears
    /// the cache.
    issuer: Option<(Timestamp, CertificateLifetimes)>,
    certificates: BTreeMap<CertificateKey, CachedCertificate>,
}

/// The properties of a connection that determine its server certificate.
#[derive(Clone, PartialEq, Eq, PartialOrd, Ord)]
struct CertificateKey {
    local_address: IpAddr,
    name: Option<String>,
    has_ed25519: bool,
    /// The client offers HTTP/2 but not HTTP/1.1.
    is_grpc: bool,
    protocols: &'static [&'static [u8]],
}

#[derive(Clone)]
struct CachedCertificate {
    config: Arc<ServerConfig>,
    validity: Validity,
}

impl TlsAcceptor {
    pub fn new(node: &NodeHandle, operator: Option<Arc<OperatorCertificate>>) -> TlsAcceptor {
        let host = node.quic.rsplit_once(':').map_or(&*node.quic, |(host, _)| host);
        TlsAcceptor {
            operator,
            requests: Arc::clone(&node.requests),
            known: node.known.clone(),
            cluster_id: node.cluster_id.clone(),
            host: host.trim_matches(['[', ']']).to_owned(),
            cache: Mutex::default(),
            limiter: HandshakeLimiter::default(),
        }
    }

    /// Waits for a handshake permit, then performs the handshake.
    pub async fn accept(
        &self,
        stream: TcpStream,
        protocols: &'static [&'static [u8]],
    ) -> Result<TlsStream<TcpStream>, TlsError> {
        let (from, local_address) = (stream.peer_addr()?.ip(), stream.local_addr()?.ip().to_canonical());
        let _permit = self.limiter.acquire(from).await;
        let handshake = async {
            let begun = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
            let offers = |protocol: &[u8]| {
                begun.client_hello().alpn().is_some_and(|mut all| all.any(|offered| offered == protocol))
            };
            let is_grpc = offers(b"h2") && !offers(b"http/1.1");
            let certificate = self.server_config(CertificateKey {
                local_address,
                name: begun.client_hello().server_name().map(str::to_ascii_lowercase),
                has_ed25519: begun.client_hello().signature_schemes().contains(&SignatureScheme::ED25519),
                is_grpc,
                protocols,
            })?;
            Ok(begun.into_stream(certificate.config).await?)
        };
        timeout(HANDSHAKE_TIMEOUT, handshake).await.unwrap_or(Err(TlsError::TimedOut))
    }

    /// Authenticates the client by its certificate. Returns `None` if the client presented none.
    ///
    /// # Errors
    ///
    /// A message for the client, if the certificate does not belong to a user or is no longer valid.
    pub async fn authenticate(
        &self,
        stream: &TlsStream<TcpStream>,
    ) -> Result<Option<CertifiedUser>, &'static str> {
        let presented = stream.get_ref().1.peer_certificates().and_then(|chain| chain.first());
        let Some(leaf) = presented else { return Ok(None) };
        let peer = peer_from_certificate(leaf, &self.cluster_id);
        let (Ok(Peer::Client(user)), Ok(key_hash)) = (peer, key_hash(leaf)) else {
            return Err("this certificate does not belong to a user");
        };
        let (mut known, peer) = (self.known.clone(), Peer::Client(user.clone()));
        match timeout(UNKNOWN_KEY_WAIT, known.wait_for(|known| known.admits(&peer, &key_hash))).await {
            Ok(Ok(_)) => Ok(Some(CertifiedUser { user, key_hash })),
            _ => Err(UNKNOWN_KEY),
        }
    }

    /// Returns the server configuration for a client, and issues a certificate if none is cached.
    fn server_config(&self, key: CertificateKey) -> Result<CachedCertificate, TlsError> {
        let (record, recorded) = authority::record(&self.requests.metadata)?.ok_or(TlsError::NoAuthority)?;
        let (cluster, now_ms) = (self.requests.view.current(), self.requests.clock.wall_ms());
        let issuer = Some((recorded, authority::lifetimes(&cluster)));
        let mut cache = self.cache.lock();
        if cache.issuer != issuer || cache.certificates.len() >= CACHED_CERTIFICATES_MAX {
            *cache = CertificateCache { issuer, certificates: BTreeMap::new() };
        }
        let is_valid = |certificate: &&CachedCertificate| {
            !certificate.validity.needs_renewal(now_ms) && !certificate.validity.is_not_yet_valid(now_ms)
        };
        if let Some(certificate) = cache.certificates.get(&key).filter(is_valid) {
            return Ok(certificate.clone());
        }
        let addresses = [IpAddr::from(Ipv4Addr::LOCALHOST), Ipv6Addr::LOCALHOST.into(), key.local_address];
        let mut hosts: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
        hosts.extend(["localhost".to_owned(), self.host.clone()].into_iter().chain(key.name.clone()));
        hosts.sort();
        hosts.dedup();
        let (cluster_ca, trust) = (authority::for_members(&record, &cluster)?, authority::trust(&record));
        let gateway_ca = GatewayCa::of(&cluster_ca)?;
        let gateway_links = Vec::from_iter(authority::gateway_link(&record));
        let (identity, issuers) = match key.has_ed25519 {
            true => {
                let mut paths =
                    [trust.links.clone(), [vec![gateway_ca.cross_sign(now_ms)?], gateway_links].concat()];
                if key.is_grpc {
                    paths.reverse();
                }
                (cluster_ca.issue_server(&hosts, now_ms)?, paths.concat())
            }
            false => (gateway_ca.issue_server(&hosts, now_ms)?, gateway_links),
        };
        let chain: Vec<_> =
            [identity.cert_der.clone()].into_iter().chain(issuers).map(CertificateDer::from).collect();
        // Client certificates must come from the cluster CA, regardless of which CA signed the server
        // certificate.
        let identity = Identity { ca_der: cluster_ca.ca_der().to_vec(), ..identity };
        let mut config = tls::server(&tls::provider(), tls::roots(&identity, &trust)?, &chain, &identity)?;
        config.alpn_protocols = key.protocols.iter().map(|name| name.to_vec()).collect();
        if let Some(operator) = &self.operator {
            config.cert_resolver = operator.clone();
        }
        let certificate =
            CachedCertificate { config: Arc::new(config), validity: Validity::of(&identity.cert_der)? };
        cache.certificates.insert(key, certificate.clone());
        Ok(certificate)
    }
}

/// Limits concurrent handshakes, in total and per source address.
struct HandshakeLimiter {
    all: Semaphore,
    per_source: Mutex<HashMap<IpAddr, Arc<Semaphore>>>,
}

/// Permission for one handshake. It is released on drop.
struct HandshakePermit<'a>(#[allow(dead_code, reason = "held")] (OwnedSemaphorePermit, SemaphorePermit<'a>));

impl Default for HandshakeLimiter {
    fn default() -> HandshakeLimiter {
        HandshakeLimiter { all: Semaphore::new(HANDSHAKES_MAX), per_source: Mutex::default() }
    }
}

impl HandshakeLimiter {
    async fn acquire(&self, from: IpAddr) -> HandshakePermit<'_> {
        const OPEN: &str = "the semaphore is never closed";
        let own = {
            let mut per_source = self.per_source.lock();
            if per_source.len() == per_source.capacity() {
                // Drop the semaphores of addresses that have no running or waiting handshake.
                per_source.retain(|_, own| Arc::strong_count(own) > 1);
            }
            let own = per_source.entry(source_network(from));
            Arc::clone(own.or_insert_with(|| Arc::new(Semaphore::new(HANDSHAKES_PER_ADDRESS_MAX))))
        };
        let own = own.acquire_owned().await.expect(OPEN);
        HandshakePermit((own, self.all.acquire().await.expect(OPEN)))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn one_address_cannot_take_all_handshake_permits() {
        let (limiter, greedy) = (HandshakeLimiter::default(), IpAddr::from([10, 0, 0, 1]));
        let other = |n: u8| IpAddr::from([10, 0, 1, n]);
        let mut taken: Vec<_> = (0..HANDSHAKES_PER_ADDRESS_MAX)
            .map(|_| limiter.acquire(greedy).now_or_never().expect("a permit is available"))
            .collect();
        let mut waits = Box::pin(limiter.acquire(greedy));
        assert!(waits.as_mut().now_or_never().is_none());
        let left = HANDSHAKES_MAX - HANDSHAKES_PER_ADDRESS_MAX;
        taken.extend(
            (0..left).map(|n| limiter.acquire(other(n as u8)).now_or_never().expect("a permit is available")),
        );
        assert!(limiter.acquire(other(0)).now_or_never().is_none(), "the total limit is {HANDSHAKES_MAX}");
        taken.clear();
        assert!(waits.now_or_never().is_some());
        // Entries of idle addresses are pruned.
        let networks = (0..10_000_u32).map(|n| IpAddr::from((n << 8).to_be_bytes()));
        assert!(networks.into_iter().all(|from| limiter.acquire(from).now_or_never().is_some()));
        assert!(limiter.per_source.lock().len() < 10_000);
    }
}
