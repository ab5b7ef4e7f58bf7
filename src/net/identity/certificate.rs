//! X.509 certificate parsing: subject, validity period and fingerprint.
//!
//! This module does not verify signatures. TLS verifies them before the parsed values are trusted.

use data_encoding::HEXLOWER;
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::name::{self, CertificateSubject};
use super::{IdentityError, Peer};

/// The maximum size of a certificate, in bytes. The cluster never issues a larger one.
pub const CERTIFICATE_MAX_BYTES: usize = 8 * 1024;

/// Certificates are backdated by one day, given in milliseconds, to tolerate clock skew.
pub(super) const BACKDATED_MS: u64 = 24 * 60 * 60 * 1000;

/// The issue time and expiry time of a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    /// When the certificate was issued, in milliseconds since 1970.
    pub made_ms: u64,
    /// When the certificate expires, in milliseconds since 1970.
    pub until_ms: u64,
}

impl Validity {
    /// Reads the validity period of a DER certificate.
    pub fn of(cert_der: &[u8]) -> Result<Validity, IdentityError> {
        let certificate = parse(cert_der)?;
        let ms = |seconds: i64| u64::try_from(seconds).unwrap_or(0) * 1000;
        let made_ms = ms(certificate.validity().not_before.timestamp()) + BACKDATED_MS;
        Ok(Validity { made_ms, until_ms: ms(certificate.validity().not_after.timestamp()) })
    }

    /// Returns the total lifetime of the certificate, in milliseconds.
    pub fn lifetime_ms(self) -> u64 {
        self.until_ms.saturating_sub(self.made_ms)
    }

    /// Returns `true` once two thirds of the lifetime have passed, when the certificate should be renewed.
    pub fn needs_renewal(self, now_ms: u64) -> bool {
        now_ms >= self.made_ms + self.lifetime_ms() / 3 * 2
    }

    /// Returns `true` if the certificate has expired at `now_ms`.
    pub fn is_expired(self, now_ms: u64) -> bool {
        now_ms >= self.until_ms
    }

    /// Returns `true` if the certificate is not valid yet, because the issuer's clock was far ahead.
    pub fn is_not_yet_valid(self, now_ms: u64) -> bool {
        now_ms + BACKDATED_MS < self.made_ms
    }
}

/// Returns the SHA-256 hash of a DER certificate as 64 hexadecimal digits, the value that
/// `openssl x509 -fingerprint -sha256` shows.
pub fn fingerprint(cert_der: &[u8]) -> String {
    let digest = ring::digest::digest(&ring::digest::SHA256, cert_der);
    HEXLOWER.encode(digest.as_ref())
}

/// Returns the member or client that a certificate names. Fails if the certificate belongs to another
/// cluster.
pub fn peer_from_certificate(cert_der: &[u8], cluster_id: &str) -> Result<Peer, IdentityError> {
    let (found, peer) = parse_subject(cert_der)?;
    if found != cluster_id {
        return Err(IdentityError::Foreign { found, expected: cluster_id.to_owned() });
    }
    Ok(peer)
}

/// Returns the cluster ID and the member or client that a certificate names.
pub fn parse_subject(cert_der: &[u8]) -> Result<(String, Peer), IdentityError> {
    match read(cert_der)? {
        (cluster_id, CertificateSubject::Peer(peer)) => Ok((cluster_id, peer)),
        (_, CertificateSubject::Authority) => {
            Err(malformed("expected a member or client certificate, not a CA certificate"))
        }
    }
}

/// Returns `true` if `ca_der` is a CA certificate of this cluster.
pub fn is_authority_of(ca_der: &[u8], cluster_id: &str) -> bool {
    authority(ca_der).is_ok_and(|(found, _)| found == cluster_id)
}

/// Returns the expiry time of a certificate, in milliseconds since 1970.
pub fn certificate_expiry_ms(cert_der: &[u8]) -> Result<u64, IdentityError> {
    Ok(Validity::of(cert_der)?.until_ms)
}

/// Returns the hash of a certificate's public key. It equals the hash of the key in the original signing
/// request ([`super::request_key_hash`]).
pub fn key_hash(cert_der: &[u8]) -> Result<[u8; 32], IdentityError> {
    Ok(*blake3::hash(&parse(cert_der)?.public_key().subject_public_key.data).as_bytes())
}

/// Returns the cluster ID and the raw public key of a CA certificate.
pub(super) fn authority(ca_der: &[u8]) -> Result<(String, Vec<u8>), IdentityError> {
    match read(ca_der)? {
        (cluster_id, CertificateSubject::Authority) => {
            let key = parse(ca_der)?.public_key().subject_public_key.data.to_vec();
            Ok((cluster_id, key))
        }
        _ => Err(malformed("not a CA certificate")),
    }
}

fn read(cert_der: &[u8]) -> Result<(String, CertificateSubject), IdentityError> {
    let certificate = parse(cert_der)?;
    let names = certificate.subject_alternative_name().map_err(|error| malformed(&error.to_string()))?;
    let names = names.ok_or_else(|| malformed("the subject alternative name is missing"))?;
    let mut uris = names.value.general_names.iter().filter_map(|name| match name {
        GeneralName::URI(uri) => Some(*uri),
        _ => None,
    });
    // With two URIs, the identity would be ambiguous.
    let (Some(uri), None) = (uris.next(), uris.next()) else {
        return Err(malformed("expected exactly one URI"));
    };
    name::parse(uri).ok_or_else(|| malformed("the URI is not a NodeNomad identity"))
}

fn parse(cert_der: &[u8]) -> Result<X509Certificate<'_>, IdentityError> {
    if cert_der.len() > CERTIFICATE_MAX_BYTES {
        return Err(malformed("the certificate is too large"));
    }
    match X509Certificate::from_der(cert_der) {
        Ok(([], certificate)) => Ok(certificate),
        Ok(_) => Err(malformed("trailing bytes after the certificate")),
        Err(error) => Err(malformed(&error.to_string())),
    }
}

fn malformed(reason: &str) -> IdentityError {
    IdentityError::Malformed { what: "certificate", reason: reason.to_owned() }
}
