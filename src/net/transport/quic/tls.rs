//! QUIC-specific TLS configuration, in addition to [`crate::tls`]: the ALPN protocols that identify
//! connection classes, and the certificate verifiers for a pinned CA fingerprint and for insecure mode.
//!
//! This module verifies chains, key usages and signatures. Roles are checked after the handshake
//! ([`super::handshake`]).

use std::collections::BTreeMap;
use std::sync::Arc;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{Resumption, verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::{CryptoProvider, verify_tls13_signature};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{NoClientAuth, ParsedCertificate};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, RootCertStore, SignatureScheme,
};

use super::{BindError, Class, Peer, Security, endpoint};
use crate::identity::{self, Authority, Identity, IdentityError, Trust};
use crate::tls::{self, chain, key, provider};
use nodenomad_model::id::NodeId;

/// The ALPN protocol of each class. Its version number is increased for incompatible protocol changes.
const PROTOCOLS: [(Class, &[u8]); 5] = [
    (Class::Control, b"nn-peer-control/2"),
    (Class::Append, b"nn-peer-append/2"),
    (Class::Bulk, b"nn-peer-bulk/2"),
    (Class::Client, b"nn-client/1"),
    (Class::Join, b"nn-join/1"),
];
/// The protocols between members of releases up to 0.5.0. They carry the same messages as their successors.
const PREVIOUS_PROTOCOLS: [(Class, &[u8]); 3] = [
    (Class::Control, b"nn-peer-control/1"),
    (Class::Append, b"nn-peer-append/1"),
    (Class::Bulk, b"nn-peer-bulk/1"),
];

/// The members with which a transport connects. It does not restrict clients or joining nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerProtocols {
    /// Also members that run release 0.5.0 or an earlier one.
    All,
    /// Only members that run a later release.
    Current,
}

impl PeerProtocols {
    /// Returns the ALPN protocols of the selected classes, in order of preference.
    fn names(self, classes: impl Fn(Class) -> bool) -> Vec<Vec<u8>> {
        let previous = PREVIOUS_PROTOCOLS.iter().filter(|_| self == PeerProtocols::All);
        let selected = PROTOCOLS.iter().chain(previous).filter(|(class, _)| classes(*class));
        selected.map(|(_, alpn)| alpn.to_vec()).collect()
    }
}

/// The cluster ID in the certificates of insecure mode.
const INSECURE_CLUSTER: &str = "insecure";
/// The cluster ID in the certificate of a node that does not belong to a cluster yet.
const ANONYMOUS_CLUSTER: &str = "anonymous";

pub(super) struct Tls {
    pub(super) server: Option<QuicServerConfig>,
    pub(super) dialer: Arc<Dialer>,
    /// The seed from which a member derives the same stateless reset keys after a restart.
    pub(super) reset_seed: Option<[u8; 32]>,
}

/// The configuration for outgoing connections, and for identifying the peer of any connection.
pub(super) struct Dialer {
    pub(super) configs: BTreeMap<Class, quinn::ClientConfig>,
    pub(super) loopback_only: bool,
    /// `None` accepts any cluster. A joining node knows the CA, but not yet the cluster ID.
    pub(super) cluster_id: Option<String>,
}

impl Tls {
    pub(super) fn new(security: &Security, protocols: PeerProtocols) -> Result<Tls, BindError> {
        match security {
            Security::Mutual { identity, cluster_id } => {
                Tls::mutual(identity, cluster_id, &Trust::default(), protocols)
            }
            Security::JoinOnly { expect_ca_fingerprint } => {
                Tls::pinned(expect_ca_fingerprint, |class| class == Class::Join)
            }
            Security::Insecure { claim } => Tls::insecure(claim, protocols),
        }
    }

    pub(super) fn mutual(
        identity: &Identity,
        cluster_id: &str,
        trust: &Trust,
        protocols: PeerProtocols,
    ) -> Result<Tls, BindError> {
        identity::peer_from_certificate(&identity.cert_der, cluster_id)?;
        let (provider, roots, chain) = (provider(), tls::roots(identity, trust)?, chain(identity, trust));
        let server =
            quic_server_config(tls::server(&provider, Arc::clone(&roots), &chain, identity)?, protocols)?;
        let configs = clients_for(
            protocols,
            |_| true,
            |class| {
                let client = client_builder(&provider)?.with_root_certificates(Arc::clone(&roots));
                match class {
                    // Connect without a certificate, because this class is used to renew a certificate that may
                    // have expired.
                    Class::Join => Ok(client.with_no_client_auth()),
                    _ => client.with_client_auth_cert(chain.clone(), key(identity)),
                }
            },
        )?;
        let cluster_id = Some(cluster_id.to_owned());
        let dialer = Arc::new(Dialer { configs, loopback_only: false, cluster_id });
        let reset_seed = blake3::derive_key("nodenomad quic stateless reset", &identity.key_der);
        Ok(Tls { server: Some(server), dialer, reset_seed: Some(reset_seed) })
    }

    /// Creates a configuration for these classes that trusts the pinned CA and presents no certificate.
    pub(super) fn pinned(fingerprint: &str, classes: impl Fn(Class) -> bool) -> Result<Tls, BindError> {
        let provider = provider();
        let policy = ServerPolicy::PinnedCa { fingerprint: fingerprint.to_owned() };
        let verifier: Arc<dyn ServerCertVerifier> =
            Arc::new(ServerVerifier { policy, provider: Arc::clone(&provider) });
        let configs = clients_for(PeerProtocols::All, classes, |_| {
            let client = client_builder(&provider)?.dangerous();
            Ok(client.with_custom_certificate_verifier(Arc::clone(&verifier)).with_no_client_auth())
        })?;
        let dialer = Arc::new(Dialer { configs, loopback_only: false, cluster_id: None });
        Ok(Tls { server: None, dialer, reset_seed: None })
    }

    /// Creates a configuration that presents a throwaway certificate, and opens and admits only join connections.
    pub(super) fn anonymous() -> Result<Tls, BindError> {
        let provider = provider();
        let identity = Authority::create(ANONYMOUS_CLUSTER, now_ms())?.issue_node(NodeId(0), now_ms())?;
        let chain = chain(&identity, &Trust::default());
        // Without a client certificate, every peer is unauthenticated and is refused the other classes.
        let server = tls::server_for(&provider, Arc::new(NoClientAuth), &chain, &identity)?;
        let any_server: Arc<dyn ServerCertVerifier> =
            Arc::new(ServerVerifier { policy: ServerPolicy::AcceptAny, provider: Arc::clone(&provider) });
        let configs = clients_for(
            PeerProtocols::All,
            |class| class == Class::Join,
            |_| {
                let client = client_builder(&provider)?.dangerous();
                Ok(client.with_custom_certificate_verifier(Arc::clone(&any_server)).with_no_client_auth())
            },
        )?;
        let dialer = Arc::new(Dialer { configs, loopback_only: false, cluster_id: None });
        Ok(Tls { server: Some(quic_server_config(server, PeerProtocols::All)?), dialer, reset_seed: None })
    }

    fn insecure(claim: &Peer, protocols: PeerProtocols) -> Result<Tls, BindError> {
        let provider = provider();
        // The validity dates are never checked in insecure mode.
        let throwaway = Authority::create(INSECURE_CLUSTER, 0)?;
        let identity = match claim {
            Peer::Node(node) => throwaway.issue_node(*node, 0)?,
            Peer::Client(name) => throwaway.issue_client(name, 0)?,
            Peer::Stranger => throwaway.issue_client("stranger", 0)?,
        };
        let any_server: Arc<dyn ServerCertVerifier> =
            Arc::new(ServerVerifier { policy: ServerPolicy::AcceptAny, provider: Arc::clone(&provider) });
        let chain = chain(&identity, &Trust::default());
        let server = match claim {
            Peer::Node(_) => {
                let any_client = Arc::new(AcceptAnyClient { provider: Arc::clone(&provider) });
                let config = tls::server_for(&provider, any_client, &chain, &identity)?;
                Some(quic_server_config(config, protocols)?)
            }
            Peer::Client(_) | Peer::Stranger => None,
        };
        let configs = clients_for(
            protocols,
            |_| true,
            |_| {
                let client = client_builder(&provider)?.dangerous();
                let client = client.with_custom_certificate_verifier(Arc::clone(&any_server));
                client.with_client_auth_cert(chain.clone(), key(&identity))
            },
        )?;
        let cluster_id = Some(INSECURE_CLUSTER.to_owned());
        Ok(Tls {
            server,
            dialer: Arc::new(Dialer { configs, loopback_only: true, cluster_id }),
            reset_seed: None,
        })
    }
}

impl Dialer {
    /// Returns the peer that the connection's certificate names, and the hash of its key. Without a
    /// certificate, the peer is `Peer::Stranger`.
    pub(super) fn peer(
        &self,
        connection: &quinn::Connection,
    ) -> Result<(Peer, Option<[u8; 32]>), IdentityError> {
        let presented = connection
            .peer_identity()
            .and_then(|presented| presented.downcast::<Vec<CertificateDer<'_>>>().ok());
        let Some(leaf) = presented.as_ref().and_then(|chain| chain.first()) else {
            return Ok((Peer::Stranger, None));
        };
        let peer = match &self.cluster_id {
            Some(cluster_id) => identity::peer_from_certificate(leaf, cluster_id)?,
            None => identity::parse_subject(leaf)?.1,
        };
        Ok((peer, Some(identity::key_hash(leaf)?)))
    }
}

/// Returns the class that the connection's ALPN protocol selects.
pub(super) fn class(connection: &quinn::Connection) -> Option<Class> {
    let protocol = protocol(connection)?;
    PROTOCOLS.iter().chain(&PREVIOUS_PROTOCOLS).find(|(_, alpn)| *alpn == protocol).map(|(class, _)| *class)
}

/// Returns true if the connection has one of the [`PREVIOUS_PROTOCOLS`].
pub(super) fn has_previous_protocol(connection: &quinn::Connection) -> bool {
    protocol(connection).is_some_and(|protocol| PREVIOUS_PROTOCOLS.iter().any(|(_, alpn)| *alpn == protocol))
}

fn protocol(connection: &quinn::Connection) -> Option<Vec<u8>> {
    connection.handshake_data()?.downcast::<quinn::crypto::rustls::HandshakeData>().ok()?.protocol
}

/// Returns the time against which TLS validates certificates, in milliseconds since 1970.
pub fn now_ms() -> u64 {
    UnixTime::now().as_secs() * 1000
}

/// Creates a server configuration that accepts connections of all classes.
fn quic_server_config(
    mut config: rustls::ServerConfig,
    protocols: PeerProtocols,
) -> Result<QuicServerConfig, Error> {
    config.alpn_protocols = protocols.names(|_| true);
    QuicServerConfig::try_from(config).map_err(|error| Error::General(error.to_string()))
}

fn client_builder(
    provider: &Arc<CryptoProvider>,
) -> Result<rustls::ConfigBuilder<rustls::ClientConfig, rustls::WantsVerifier>, Error> {
    rustls::ClientConfig::builder_with_provider(Arc::clone(provider))
        .with_protocol_versions(&[&rustls::version::TLS13])
}

/// Creates one client configuration per selected class, each of which offers the ALPN protocols of its class.
fn clients_for(
    protocols: PeerProtocols,
    classes: impl Fn(Class) -> bool,
    make: impl Fn(Class) -> Result<rustls::ClientConfig, Error>,
) -> Result<BTreeMap<Class, quinn::ClientConfig>, Error> {
    let one = |class: Class| {
        let mut config = make(class)?;
        config.alpn_protocols = protocols.names(|other| other == class);
        config.resumption = Resumption::disabled();
        config.enable_early_data = false;
        let quic = QuicClientConfig::try_from(config).map_err(|error| Error::General(error.to_string()))?;
        Ok((class, endpoint::client_config(quic, class)))
    };
    PROTOCOLS.iter().map(|(class, _)| *class).filter(|class| classes(*class)).map(one).collect()
}

/// The server certificates that a [`ServerVerifier`] accepts.
#[derive(Debug)]
enum ServerPolicy {
    /// A member certificate whose chain leads to the CA with this fingerprint.
    PinnedCa { fingerprint: String },
    /// Any certificate. Only for insecure mode, and for peers that authenticate with a shared secret afterwards.
    AcceptAny,
}

/// Checks a server's certificate against a policy. The handshake must always be signed with the
/// certificate's key.
#[derive(Debug)]
struct ServerVerifier {
    policy: ServerPolicy,
    provider: Arc<CryptoProvider>,
}

/// Accepts any client certificate. The handshake must still be signed with the certificate's key.
#[derive(Debug)]
struct AcceptAnyClient {
    provider: Arc<CryptoProvider>,
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        others: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let fingerprint = match &self.policy {
            ServerPolicy::PinnedCa { fingerprint } => fingerprint,
            ServerPolicy::AcceptAny => return Ok(ServerCertVerified::assertion()),
        };
        let authority = others.iter().find(|other| identity::fingerprint(other) == *fingerprint);
        let authority = authority.ok_or(CertificateError::UnknownIssuer)?;
        let mut roots = RootCertStore::empty();
        roots.add(authority.clone().into_owned())?;
        let parsed = ParsedCertificate::try_from(leaf)?;
        let algorithms = self.provider.signature_verification_algorithms.all;
        verify_server_cert_signed_by_trust_anchor(&parsed, &roots, others, now, algorithms)?;
        verify_server_name(&parsed, server_name)?;
        match identity::parse_subject(leaf) {
            Ok((_, Peer::Node(_))) => Ok(ServerCertVerified::assertion()),
            _ => Err(CertificateError::ApplicationVerificationFailure.into()),
        }
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(only_tls13())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_signature(&self.provider, message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

impl ClientCertVerifier for AcceptAnyClient {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        Err(only_tls13())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_signature(&self.provider, message, certificate, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.provider.signature_verification_algorithms.supported_schemes()
    }
}

fn verify_signature(
    provider: &CryptoProvider,
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signed: &DigitallySignedStruct,
) -> Result<HandshakeSignatureValid, Error> {
    verify_tls13_signature(message, certificate, signed, &provider.signature_verification_algorithms)
}

fn only_tls13() -> Error {
    Error::General("only TLS 1.3 is supported".to_owned())
}
