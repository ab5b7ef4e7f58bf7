//! # Authentication: certificates, tokens and passwords
//!
//! This module implements the cluster's public key infrastructure: its certificate authority (CA), the names
//! in its certificates, and the extraction of a [`Peer`] from a certificate. It also defines join tokens for
//! nodes, and tokens and passwords for users.
//!
//! Every identity certificate carries exactly one `nodenomad://` URI as a subject alternative name. No other
//! field is used to identify its owner:
//!
//! | subject | URI | usages | lifetime |
//! |---|---|---|---|
//! | the CA | `nodenomad://CLUSTER/authority` | signs certificates | 10 years |
//! | a member | `nodenomad://CLUSTER/node/ID` | server and client | 90 days (setting `member_certificate_ms`) |
//! | a client | `nodenomad://CLUSTER/client/NAME` | client only | a year (setting `client_certificate_ms`) |
//!
//! All member certificates also carry the same DNS name, [`SERVER_NAME`]. So a TLS library has a name to
//! verify, while the identity stays in the URI and addresses can change. A client certificate cannot be used
//! by a server, because of its key usage, or by a member, because of its URI. Member and client keys are
//! Ed25519. Certificates are backdated by one day to tolerate clock skew.
//!
//! A certificate is renewed after two thirds of its lifetime. It keeps its key, because the cluster
//! identifies the owner by that key. Members sign their own renewals. Clients request theirs from any member
//! ([`crate::renewal`]), even after the certificate has expired.
//!
//! A gateway's server certificate ([`Authority::issue_server`], [`gateway_ca`]) has an ECDSA P-256 key and no URI. It
//! carries only the names and addresses by which the gateway is reached.
//!
//! The CA itself can be rotated ([`Trust`]).
//!
//! A joining node generates its own key and sends a certificate signing request. Only the *public key* of the
//! request is used; the signing member chooses all names. The join token pins the CA by its fingerprint, so
//! the joining node authenticates the cluster before it sends the secret. The cluster stores only a hash of
//! the secret.
//!
//! No `Debug` or `Display` implementation in this module prints a key or a secret, except `Display` of a
//! token such as [`JoinToken`], which exists for that purpose. The module uses rcgen, ring and x509-parser.
//! It does not read the clock (callers pass `now_ms`), access files, or verify certificate chains (TLS does).
//!
//! When permissions are enforced, a signature of the CA is not sufficient: the key must also be in
//! [`KnownKeys`]. Revoking a key removes it from that set.

pub mod name;
pub mod pem;
pub mod secrets;
pub mod token;
pub mod cluster_secret;
pub mod user_token;
pub mod password;
pub mod certificate;
pub mod authority;
pub mod gateway_ca;
pub mod trust;
pub mod known_keys;

#[cfg(test)]
mod tests;

use std::fmt;

use nodenomad_model::id::NodeId;

pub use authority::{Authority, CertificateLifetimes, NodeKey, request_key_hash};
pub use certificate::{
    Validity, certificate_expiry_ms, fingerprint, is_authority_of, key_hash, parse_subject,
    peer_from_certificate,
};
pub use known_keys::KnownKeys;
pub use name::SERVER_NAME;
pub use secrets::Secrets;
pub use token::{JoinToken, secret_matches};
pub use trust::Trust;
pub use user_token::UserToken;

/// The identity of the other end of a connection, as proved by its certificate.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Peer {
    /// A member of this cluster.
    Node(NodeId),
    /// A client with this name.
    Client(String),
    /// An unauthenticated peer, which is allowed to use only join connections.
    Stranger,
}

/// The TLS credentials of a member or client: its certificate, its private key, and the CA that it trusts.
#[derive(Clone, PartialEq, Eq)]
pub struct Identity {
    /// The certificate of the cluster CA, in DER format.
    pub ca_der: Vec<u8>,
    /// The owner's certificate, signed by the CA, in DER format.
    pub cert_der: Vec<u8>,
    /// The owner's private key, in PKCS #8 DER format.
    pub key_der: Vec<u8>,
}

/// An error in a certificate, signing request, token or name.
#[derive(Debug, thiserror::Error)]
pub enum IdentityError {
    /// The cluster ID or client name is empty, too long, or contains an invalid character.
    #[error("invalid name `{name}`: use 1 to {max} characters from A-Z a-z 0-9 . _ -", max = name::NAME_MAX_BYTES)]
    Name {
        /// The rejected name, escaped and truncated.
        name: String,
    },
    /// The input is corrupt or is not in the format that NodeNomad generates.
    #[error("invalid {what}: {reason}")]
    Malformed {
        /// The kind of input, such as `certificate` or `join token`.
        what: &'static str,
        /// What is wrong with the input.
        reason: String,
    },
    /// The certificate belongs to another cluster.
    #[error("the certificate belongs to cluster `{found}`, not to `{expected}`")]
    Foreign {
        /// The cluster ID in the certificate.
        found: String,
        /// The ID of the local cluster.
        expected: String,
    },
    /// The certificate identifies a different peer than expected.
    #[error("the certificate identifies {found}, not {expected}")]
    Another {
        /// The peer that the certificate identifies.
        found: Peer,
        /// The peer that the certificate should identify.
        expected: Peer,
    },
    /// The certificate library failed to generate a key or a signature.
    #[error("cannot create the certificate")]
    Signing(#[from] rcgen::Error),
}

impl Identity {
    /// Encodes the certificate, the CA certificate and the private key as PEM text, in this order.
    pub fn to_pem(&self) -> String {
        let certificates = [("CERTIFICATE", &self.cert_der), ("CERTIFICATE", &self.ca_der)];
        let all = certificates.into_iter().chain([("PRIVATE KEY", &self.key_der)]);
        all.map(|(label, der)| pem::encode(label, der)).collect()
    }

    /// Parses the output of [`Identity::to_pem`]. The owner's certificate must precede the CA certificate;
    /// the key can be in any position.
    pub fn from_pem(text: &str) -> Result<Identity, IdentityError> {
        let mut certificates = pem::certificates(text)?.into_iter();
        let (Some(cert_der), Some(ca_der), None) =
            (certificates.next(), certificates.next(), certificates.next())
        else {
            let reason = "expected exactly two certificates: the owner's and the CA's".to_owned();
            return Err(IdentityError::Malformed { what: "identity", reason });
        };
        Ok(Identity { ca_der, cert_der, key_der: pem::private_key(text)? })
    }

    /// Returns the cluster ID and the peer that the certificate names, without verifying its signature.
    pub fn peer(&self) -> Result<(String, Peer), IdentityError> {
        certificate::parse_subject(&self.cert_der)
    }
}

impl fmt::Debug for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Identity").field("peer", &self.peer().ok()).finish_non_exhaustive()
    }
}

impl fmt::Display for Peer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Peer::Node(node) => write!(f, "node {node}"),
            Peer::Client(name) => write!(f, "client {name}"),
            // Audit logs store this text in the `who` field, so it must not change.
            Peer::Stranger => f.write_str("a stranger"),
        }
    }
}
