//! The gateway CA: a second certificate authority, with an ECDSA P-256 key, for TLS clients without Ed25519.
//!
//! Browsers and several gRPC libraries cannot verify a signature of the cluster CA. The gateway CA signs only server
//! certificates of gateways; nodes never trust it. Its key is derived from the key of the cluster CA, and it signs
//! deterministically (RFC 6979). So every node computes the same CA certificate, and replacing the cluster CA replaces
//! both. During a rotation, the old gateway CA cross-signs the new one, so that clients need not change at once.

use p256::ecdsa::signature::Signer;
use rcgen::{
    BasicConstraints, CertificateParams, DistinguishedName, DnType, Issuer, KeyPair, PKCS_ECDSA_P256_SHA256,
    PublicKeyData, SerialNumber, SignatureAlgorithm,
};

use super::authority::{Authority, authority_params};
use super::certificate::{self, Validity};
use super::{Identity, IdentityError};

/// The gateway CA that belongs to a cluster CA.
pub struct GatewayCa<'a> {
    cluster_ca: &'a Authority,
    ca_der: Vec<u8>,
    issuer: Issuer<'static, DerivedKey>,
}

struct DerivedKey {
    secret: p256::ecdsa::SigningKey,
    /// The uncompressed curve point.
    public: Vec<u8>,
}

impl<'a> GatewayCa<'a> {
    /// Derives the gateway CA from the cluster CA.
    pub fn of(cluster_ca: &'a Authority) -> Result<GatewayCa<'a>, IdentityError> {
        let (cluster_id, key) = (cluster_ca.cluster_id(), DerivedKey::of(cluster_ca.key()));
        let made_ms = Validity::of(cluster_ca.ca_der())?.made_ms;
        let mut params = gateway_ca_params(cluster_id, made_ms)?;
        let serial = [&[1][..], &blake3::hash(&key.public).as_bytes()[..15]].concat();
        params.serial_number = Some(SerialNumber::from_slice(&serial));
        let ca_der = params.self_signed(&key)?.der().to_vec();
        Ok(GatewayCa { cluster_ca, ca_der, issuer: Issuer::new(params, key) })
    }

    /// Returns the certificate of the gateway CA in DER format.
    pub fn ca_der(&self) -> &[u8] {
        &self.ca_der
    }

    /// Like [`Authority::issue_server`], but the chain has no Ed25519 signature.
    pub fn issue_server(&self, hosts: &[String], now_ms: u64) -> Result<Identity, IdentityError> {
        let key = KeyPair::generate_for(&PKCS_ECDSA_P256_SHA256)?;
        let params = self.cluster_ca.server_params(hosts, now_ms)?;
        let cert_der = params.signed_by(&key, &self.issuer)?.der().to_vec();
        Ok(Identity { ca_der: self.ca_der.clone(), cert_der, key_der: key.serialize_der() })
    }

    /// The cluster CA, signed by this CA. With it, a client that trusts only this CA accepts both kinds of server
    /// certificate. The other direction would violate the cluster CA's path length constraint.
    pub fn cross_sign(&self, now_ms: u64) -> Result<Vec<u8>, IdentityError> {
        let mut params =
            authority_params(self.cluster_ca.cluster_id(), now_ms, BasicConstraints::Constrained(0))?;
        params.use_authority_key_identifier_extension = true;
        Ok(params.signed_by(self.cluster_ca.key(), &self.issuer)?.der().to_vec())
    }

    /// Like [`Authority::link`]: with the returned certificate, a client that trusts this CA also trusts `next`.
    pub fn link(&self, next: &GatewayCa<'_>, now_ms: u64) -> Result<Vec<u8>, IdentityError> {
        let mut params = gateway_ca_params(self.cluster_ca.cluster_id(), now_ms)?;
        params.use_authority_key_identifier_extension = true;
        Ok(params.signed_by(next.issuer.key(), &self.issuer)?.der().to_vec())
    }
}

/// Whether a link certificate connects two gateway CAs, and not two cluster CAs.
pub fn is_gateway_link(link_der: &[u8]) -> bool {
    certificate::authority(link_der).is_err()
}

fn gateway_ca_params(cluster_id: &str, now_ms: u64) -> Result<CertificateParams, IdentityError> {
    let mut params = authority_params(cluster_id, now_ms, BasicConstraints::Unconstrained)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, format!("NodeNomad gateways {cluster_id}"));
    // Without the URI, it cannot be taken for the cluster CA.
    params.subject_alt_names.clear();
    Ok(params)
}

impl DerivedKey {
    fn of(cluster_key: &KeyPair) -> DerivedKey {
        let mut hasher = blake3::Hasher::new_derive_key("nodenomad gateway CA key");
        let mut output = hasher.update(cluster_key.serialized_der()).finalize_xof();
        loop {
            let mut scalar = [0; 32];
            output.fill(&mut scalar);
            // One value in 2^32 is not below the order of the curve.
            if let Ok(secret) = p256::ecdsa::SigningKey::from_slice(&scalar) {
                let public = secret.verifying_key().to_sec1_point(false).as_bytes().to_vec();
                return DerivedKey { secret, public };
            }
        }
    }
}

impl PublicKeyData for DerivedKey {
    fn der_bytes(&self) -> &[u8] {
        &self.public
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        &PKCS_ECDSA_P256_SHA256
    }
}

impl rcgen::SigningKey for DerivedKey {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        let signature: p256::ecdsa::Signature = self.secret.sign(message);
        Ok(signature.to_der().as_bytes().to_vec())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::certificate::is_authority_of;

    #[test]
    fn gateway_ca_is_deterministic_and_differs_per_cluster_ca() {
        let create = || Authority::create("c0ffee", 1_700_000_000_123).unwrap();
        let derived = |ca: &Authority| GatewayCa::of(ca).unwrap().ca_der().to_vec();
        let first = create();
        let (certificate, key) = first.to_parts();
        assert_eq!(derived(&first), derived(&Authority::from_parts(&certificate, &key).unwrap()));
        assert_ne!(derived(&first), derived(&create()));
        assert!(!is_authority_of(&derived(&first), "c0ffee"));
    }
}
