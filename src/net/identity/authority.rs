//! The cluster's certificate authority (CA), and the keys that it signs.
//!
//! The CA chooses the names, usages and lifetime of each certificate, regardless of what the signing request
//! asks for. Its private key is exposed only through [`Authority::to_parts`]. It keeps no record of the
//! certificates that it has issued.

use std::fmt;
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, CertificateSigningRequestParams, DistinguishedName, DnType,
    ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose, PKCS_ECDSA_P256_SHA256, PKCS_ED25519,
    PublicKeyData, SanType, SerialNumber, date_time_ymd,
};
use rustls::pki_types::{CertificateDer, CertificateSigningRequestDer, PrivatePkcs8KeyDer};

use super::name::{self, CertificateSubject, SERVER_NAME};
use super::{Identity, IdentityError, Peer, certificate};
use nodenomad_model::id::NodeId;

/// The lifetime of the CA certificate, in days.
pub const AUTHORITY_DAYS: u64 = 3652;
/// The maximum size of a signing request, in bytes. Larger requests are rejected without being parsed.
pub const REQUEST_MAX_BYTES: usize = 4 * 1024;

const DAY_MS: u64 = 24 * 60 * 60 * 1000;
const SERIAL_BYTES: usize = 16;
/// The lifetimes until [`Authority::with_lifetimes`] sets others, as a cluster's CA does from the settings.
const DEFAULT_LIFETIMES: CertificateLifetimes =
    CertificateLifetimes::all(Duration::from_millis(1826 * DAY_MS));

/// The lifetimes of newly issued certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CertificateLifetimes {
    /// The lifetime of member certificates and of gateway server certificates.
    pub member: Duration,
    /// The lifetime of client certificates.
    pub client: Duration,
}

impl CertificateLifetimes {
    const fn all(lifetime: Duration) -> CertificateLifetimes {
        CertificateLifetimes { member: lifetime, client: lifetime }
    }
}

/// The certificate authority of one cluster.
pub struct Authority {
    cluster_id: String,
    ca_der: Vec<u8>,
    issuer: Issuer<'static, KeyPair>,
    /// The lifetimes of the certificates that this CA issues.
    lifetimes: CertificateLifetimes,
}

/// A member's private key, which never leaves the member, and the signing request for it.
pub struct NodeKey {
    /// Private key (PKCS #8).
    pub key_der: Vec<u8>,
    /// The certificate signing request, in DER format. It has no subject name.
    pub csr_der: Vec<u8>,
}

impl Authority {
    /// Creates a CA with a new key.
    pub fn create(cluster_id: &str, now_ms: u64) -> Result<Authority, IdentityError> {
        name::check(cluster_id)?;
        let key = KeyPair::generate_for(&PKCS_ED25519)?;
        let params = authority_params(cluster_id, now_ms, BasicConstraints::Constrained(0))?;
        let ca_der = params.self_signed(&key)?.der().to_vec();
        let issuer = Issuer::new(params, key);
        Ok(Authority { cluster_id: cluster_id.to_owned(), ca_der, issuer, lifetimes: DEFAULT_LIFETIMES })
    }

    /// Restores a CA from the certificate and private key that [`Authority::to_parts`] returned.
    pub fn from_parts(ca_cert_der: &[u8], ca_key_der: &[u8]) -> Result<Authority, IdentityError> {
        let (cluster_id, public_key) = certificate::authority(ca_cert_der)?;
        let key = key_pair(ca_key_der)?;
        if key.public_key_raw() != public_key {
            let reason = "the certificate does not match the private key".to_owned();
            return Err(IdentityError::Malformed { what: "authority", reason });
        }
        let ca_der = ca_cert_der.to_vec();
        let issuer = Issuer::from_ca_cert_der(&CertificateDer::from(ca_cert_der), key)?;
        Ok(Authority { cluster_id, ca_der, issuer, lifetimes: DEFAULT_LIFETIMES })
    }

    /// Returns the CA certificate and its private key. Together they can issue any certificate of the
    /// cluster, so keep the key secret.
    pub fn to_parts(&self) -> (Vec<u8>, Vec<u8>) {
        (self.ca_der.clone(), self.issuer.key().serialize_der())
    }

    /// Sets the lifetime of all certificates that this CA issues from now on.
    pub fn with_lifetime(self, lifetime: Duration) -> Authority {
        self.with_lifetimes(CertificateLifetimes::all(lifetime))
    }

    /// Sets the lifetimes of the member and client certificates that this CA issues from now on.
    pub fn with_lifetimes(self, lifetimes: CertificateLifetimes) -> Authority {
        Authority { lifetimes, ..self }
    }

    /// Limits the configured certificate lifetimes to at most `lifetime`.
    pub fn with_max_lifetime(self, lifetime: Duration) -> Authority {
        let CertificateLifetimes { member, client } = self.lifetimes;
        self.with_lifetimes(CertificateLifetimes {
            member: member.min(lifetime),
            client: client.min(lifetime),
        })
    }

    /// Returns the ID of the cluster that this CA belongs to.
    pub fn cluster_id(&self) -> &str {
        &self.cluster_id
    }

    /// Returns the CA certificate in DER format.
    pub fn ca_der(&self) -> &[u8] {
        &self.ca_der
    }

    /// Returns the fingerprint of the CA certificate, which join tokens pin.
    pub fn fingerprint(&self) -> String {
        certificate::fingerprint(&self.ca_der)
    }

    /// Issues a member certificate for the key in a signing request. Fails if the request does not prove
    /// possession of the private key.
    pub fn sign_node(&self, csr_der: &[u8], node: NodeId, now_ms: u64) -> Result<Vec<u8>, IdentityError> {
        self.sign(&requested_key(csr_der)?, &Peer::Node(node), now_ms)
    }

    /// Issues a client certificate with this name for the key in a signing request.
    pub fn sign_client(&self, csr_der: &[u8], name: &str, now_ms: u64) -> Result<Vec<u8>, IdentityError> {
        name::check(name)?;
        self.sign(&requested_key(csr_der)?, &Peer::Client(name.to_owned()), now_ms)
    }

    /// Generates a key and issues a member certificate for it. Used for the first member of a cluster.
    pub fn issue_node(&self, node: NodeId, now_ms: u64) -> Result<Identity, IdentityError> {
        self.issue(&Peer::Node(node), now_ms)
    }

    /// Generates a key and issues a client certificate for it.
    pub fn issue_client(&self, name: &str, now_ms: u64) -> Result<Identity, IdentityError> {
        name::check(name)?;
        self.issue(&Peer::Client(name.to_owned()), now_ms)
    }

    /// A gateway's server certificate for these host names and addresses, with a new ECDSA P-256 key. It names no
    /// member, so it cannot be used as a member's certificate.
    pub fn issue_server(&self, hosts: &[String], now_ms: u64) -> Result<Identity, IdentityError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let cert_der = self.server_params(hosts, now_ms)?.signed_by(&key, &self.issuer)?.der().to_vec();
        Ok(Identity { ca_der: self.ca_der.clone(), cert_der, key_der: key.serialize_der() })
    }

    pub(super) fn server_params(
        &self,
        hosts: &[String],
        now_ms: u64,
    ) -> Result<CertificateParams, IdentityError> {
        let mut params = params("NodeNomad", now_ms, self.lifetimes.member);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.subject_alt_names = hosts.iter().map(|host| host_name(host)).collect::<Result<_, _>>()?;
        params.use_authority_key_identifier_extension = true;
        Ok(params)
    }

    pub(super) fn key(&self) -> &KeyPair {
        self.issuer.key()
    }

    /// Returns `identity` with a new certificate for the same key and name.
    pub fn renew(&self, identity: &Identity, now_ms: u64) -> Result<Identity, IdentityError> {
        let peer = certificate::peer_from_certificate(&identity.cert_der, &self.cluster_id)?;
        let cert_der = self.sign(&key_pair(&identity.key_der)?, &peer, now_ms)?;
        Ok(Identity { ca_der: self.ca_der.clone(), cert_der, key_der: identity.key_der.clone() })
    }

    /// Cross-signs `other`, another CA of the same cluster. With the returned link certificate, a peer that
    /// trusts this CA also trusts `other`.
    pub fn link(&self, other: &Authority, now_ms: u64) -> Result<Vec<u8>, IdentityError> {
        // No path length constraint, because further link certificates may follow in the chain.
        let mut params = authority_params(&self.cluster_id, now_ms, BasicConstraints::Unconstrained)?;
        // Other TLS implementations require this extension.
        params.use_authority_key_identifier_extension = true;
        Ok(params.signed_by(other.issuer.key(), &self.issuer)?.der().to_vec())
    }

    /// Returns a CA with the same key for another cluster, as a careless restore could produce.
    #[cfg(test)]
    pub(crate) fn renamed(mut self, cluster_id: &str) -> Authority {
        self.cluster_id = cluster_id.to_owned();
        self
    }

    fn issue(&self, peer: &Peer, now_ms: u64) -> Result<Identity, IdentityError> {
        let key = KeyPair::generate_for(&PKCS_ED25519)?;
        let cert_der = self.sign(&key, peer, now_ms)?;
        Ok(Identity { ca_der: self.ca_der.clone(), cert_der, key_der: portable_key_der(&key) })
    }

    fn sign(&self, key: &impl PublicKeyData, peer: &Peer, now_ms: u64) -> Result<Vec<u8>, IdentityError> {
        let lifetime = match peer {
            Peer::Node(_) => self.lifetimes.member,
            Peer::Client(_) | Peer::Stranger => self.lifetimes.client,
        };
        let mut params = params(&peer.to_string(), now_ms, lifetime);
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        params.subject_alt_names = vec![uri(&self.cluster_id, &CertificateSubject::Peer(peer.clone()))?];
        if let Peer::Node(_) = peer {
            params.extended_key_usages.push(ExtendedKeyUsagePurpose::ServerAuth);
            params.subject_alt_names.push(SanType::DnsName(SERVER_NAME.try_into()?));
        }
        params.use_authority_key_identifier_extension = true;
        Ok(params.signed_by(key, &self.issuer)?.der().to_vec())
    }
}

impl NodeKey {
    /// Generates an Ed25519 key and a signing request for it.
    pub fn generate() -> Result<NodeKey, IdentityError> {
        let key = KeyPair::generate_for(&PKCS_ED25519)?;
        Ok(NodeKey { key_der: portable_key_der(&key), csr_der: request(&key)? })
    }
}

impl Identity {
    /// Creates a signing request for this identity's existing key, for renewal.
    pub fn signing_request(&self) -> Result<Vec<u8>, IdentityError> {
        request(&key_pair(&self.key_der)?)
    }
}

/// Encodes a generated Ed25519 key in version 1 of PKCS #8 (RFC 8410). The library writes version 2, which appends the
/// public key, and which OpenSSL 3.0 cannot load.
fn portable_key_der(key: &KeyPair) -> Vec<u8> {
    const BODY_BYTES: u8 = 43;
    // The sequence's tag and length, and the version. The algorithm and the private key follow in both versions.
    let header = [0x30, 3 + BODY_BYTES, 0x02, 1, 0];
    [&header, &key.serialized_der()[header.len()..][..usize::from(BODY_BYTES)]].concat()
}

fn key_pair(key_der: &[u8]) -> Result<KeyPair, IdentityError> {
    Ok(KeyPair::from_pkcs8_der_and_sign_algo(&PrivatePkcs8KeyDer::from(key_der), &PKCS_ED25519)?)
}

/// Creates a signing request without a subject name.
fn request(key: &KeyPair) -> Result<Vec<u8>, IdentityError> {
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    Ok(params.serialize_request(key)?.der().to_vec())
}

/// Returns the hash of the public key in a signing request. A retried request has the same hash.
pub fn request_key_hash(csr_der: &[u8]) -> Result<[u8; 32], IdentityError> {
    Ok(*blake3::hash(requested_key(csr_der)?.der_bytes()).as_bytes())
}

/// Verifies the signature of a signing request and returns its public key, the only part that is used.
fn requested_key(csr_der: &[u8]) -> Result<rcgen::PublicKey, IdentityError> {
    let malformed = |reason: String| IdentityError::Malformed { what: "signing request", reason };
    if csr_der.len() > REQUEST_MAX_BYTES {
        return Err(malformed("the request is too large".to_owned()));
    }
    let request = CertificateSigningRequestParams::from_der(&CertificateSigningRequestDer::from(csr_der));
    let key = request.map_err(|error| malformed(error.to_string()))?.public_key;
    if *key.algorithm() != PKCS_ED25519 {
        return Err(malformed("the key is not Ed25519".to_owned()));
    }
    Ok(key)
}

pub(super) fn authority_params(
    cluster_id: &str,
    now_ms: u64,
    constraints: BasicConstraints,
) -> Result<CertificateParams, IdentityError> {
    let lifetime = Duration::from_millis(AUTHORITY_DAYS * DAY_MS);
    let mut params = params(&format!("NodeNomad {cluster_id}"), now_ms, lifetime);
    params.is_ca = IsCa::Ca(constraints);
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::DigitalSignature];
    params.subject_alt_names = vec![uri(cluster_id, &CertificateSubject::Authority)?];
    Ok(params)
}

fn params(common_name: &str, now_ms: u64, lifetime: Duration) -> CertificateParams {
    let at = |ms: u64| date_time_ymd(1970, 1, 1) + Duration::from_millis(ms);
    let mut params = CertificateParams::default();
    params.not_before = at(now_ms.saturating_sub(certificate::BACKDATED_MS));
    params.not_after = at(now_ms.saturating_add(lifetime.as_millis() as u64));
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    let mut serial = [0; SERIAL_BYTES];
    getrandom::fill(&mut serial).expect("the operating system must provide random bytes");
    serial[0] = serial[0] & 0x7f | 0x40;
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    params
}

fn host_name(host: &str) -> Result<SanType, IdentityError> {
    Ok(match host.parse() {
        Ok(address) => SanType::IpAddress(address),
        Err(_) => SanType::DnsName(host.try_into()?),
    })
}

fn uri(cluster_id: &str, subject: &CertificateSubject) -> Result<SanType, IdentityError> {
    Ok(SanType::URI(name::uri(cluster_id, subject).try_into()?))
}

impl fmt::Debug for Authority {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Authority").field("cluster_id", &self.cluster_id).finish_non_exhaustive()
    }
}

impl fmt::Debug for NodeKey {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("NodeKey").finish_non_exhaustive()
    }
}
