//! TLS configuration for all transports: the crypto provider, the presented certificate chain and the trusted
//! CAs.
//!
//! Both the QUIC transport ([`super::transport::quic`]) and the TCP gateways use this module.
//!
//! It uses one crypto provider (ring) and only TLS 1.3. Session resumption is disabled, because a resumed
//! session would carry an identity that has not been verified again. This module does not authorize peers. It
//! checks only that a trusted CA signed the certificate for client authentication.

use std::sync::Arc;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, PrivatePkcs8KeyDer};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{ClientConfig, Error, NamedGroup, RootCertStore, ServerConfig};

use super::identity::{Identity, Trust};

/// Returns the crypto provider for all TLS connections, which is ring.
#[expect(
    deprecated,
    reason = "ring has no post-quantum key exchange, but the alternative adds a large C library"
)]
pub fn provider() -> Arc<CryptoProvider> {
    use rustls::crypto::ring::{default_provider, kx_group};
    // A client sends a key share for the first group. P-384 is only for the servers of other products.
    let kx_groups = vec![kx_group::X25519, kx_group::SECP256R1, kx_group::SECP384R1];
    Arc::new(CryptoProvider { kx_groups, ..default_provider() })
}

/// Makes [`provider`] that of the libraries which build their own TLS configuration, unless the process already has one.
pub fn install_provider() {
    _ = Arc::unwrap_or_clone(provider()).install_default();
}

/// Returns the root store with the CA of `identity` and the other trusted CAs.
pub fn roots(identity: &Identity, trust: &Trust) -> Result<Arc<RootCertStore>, Error> {
    let mut roots = RootCertStore::empty();
    for ca_der in trust.believed.iter().chain([&identity.ca_der]) {
        roots.add(CertificateDer::from(ca_der.clone()))?;
    }
    Ok(Arc::new(roots))
}

/// Returns the certificate chain to present to peers.
pub fn chain(identity: &Identity, trust: &Trust) -> Vec<CertificateDer<'static>> {
    // The CA certificates are included for joining nodes, which know only the fingerprint of one CA.
    let authorities = trust.believed.iter().filter(|ca_der| **ca_der != identity.ca_der);
    let all = [&identity.cert_der, &identity.ca_der].into_iter().chain(&trust.links).chain(authorities);
    all.map(|der| CertificateDer::from(der.clone())).collect()
}

/// Returns the private key of `identity` in the form that rustls needs.
pub fn key(identity: &Identity) -> PrivateKeyDer<'static> {
    PrivatePkcs8KeyDer::from(identity.key_der.clone()).into()
}

/// Returns a TCP client configuration that trusts servers signed by one of `authorities`. If `identity` is
/// given, the client authenticates with it.
pub fn client(authorities: &[Vec<u8>], identity: Option<&Identity>) -> Result<ClientConfig, Error> {
    let mut roots = RootCertStore::empty();
    for ca_der in authorities {
        roots.add(CertificateDer::from(ca_der.clone()))?;
    }
    let builder = ClientConfig::builder_with_provider(provider());
    let builder =
        builder.with_protocol_versions(&[&rustls::version::TLS13])?.with_root_certificates(Arc::new(roots));
    match identity {
        Some(identity) => builder.with_client_auth_cert(chain(identity, &Trust::default()), key(identity)),
        None => Ok(builder.with_no_client_auth()),
    }
}

/// Returns a server configuration that accepts clients with a certificate signed by one of `roots`, and
/// clients without a certificate.
pub fn server(
    provider: &Arc<CryptoProvider>,
    roots: Arc<RootCertStore>,
    chain: &[CertificateDer<'static>],
    identity: &Identity,
) -> Result<ServerConfig, Error> {
    let clients = WebPkiClientVerifier::builder_with_provider(roots, Arc::clone(provider))
        .allow_unauthenticated()
        .build()
        .map_err(|error| Error::General(error.to_string()))?;
    server_for(provider, clients, chain, identity)
}

/// Returns a server configuration that verifies client certificates with `clients`.
pub fn server_for(
    provider: &Arc<CryptoProvider>,
    clients: Arc<dyn ClientCertVerifier>,
    chain: &[CertificateDer<'static>],
    identity: &Identity,
) -> Result<ServerConfig, Error> {
    // rustls would choose P-384 even if the client has sent a share for another group. That costs a round trip, and
    // more than a millisecond of CPU time on each side. RFC 8446 requires every client to support P-256.
    let mut provider = CryptoProvider::clone(provider);
    provider.kx_groups.retain(|group| group.name() != NamedGroup::secp384r1);
    let builder = ServerConfig::builder_with_provider(Arc::new(provider));
    let builder =
        builder.with_protocol_versions(&[&rustls::version::TLS13])?.with_client_cert_verifier(clients);
    let mut config = builder.with_single_cert(chain.to_vec(), key(identity))?;
    config.session_storage = Arc::new(NoServerSessionStorage {});
    config.send_tls13_tickets = 0;
    config.max_early_data_size = 0;
    Ok(config)
}

#[cfg(test)]
mod tests {
    use rustls::pki_types::UnixTime;
    use rustls::{ClientConnection, HandshakeKind, ServerConnection};

    use super::*;
    use crate::identity::{Authority, SERVER_NAME};
    use nodenomad_model::id::NodeId;

    #[test]
    fn a_server_accepts_the_first_key_share_of_a_client() {
        let (now_ms, trust) = (UnixTime::now().as_secs() * 1000, Trust::default());
        let node = Authority::create("blue", now_ms).unwrap().issue_node(NodeId(1), now_ms).unwrap();
        let config = server(&provider(), roots(&node, &trust).unwrap(), &chain(&node, &trust), &node);
        let mut server = ServerConnection::new(Arc::new(config.unwrap())).unwrap();
        let config = client(std::slice::from_ref(&node.ca_der), None).unwrap();
        let mut client = ClientConnection::new(Arc::new(config), SERVER_NAME.try_into().unwrap()).unwrap();
        let mut hello = Vec::new();
        client.write_tls(&mut hello).unwrap();
        server.read_tls(&mut &hello[..]).unwrap();
        server.process_new_packets().unwrap();
        assert_eq!(server.handshake_kind(), Some(HandshakeKind::Full));
        assert_eq!(server.negotiated_key_exchange_group().unwrap().name(), NamedGroup::X25519);
    }
}
