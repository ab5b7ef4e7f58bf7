//! PEM encoding (RFC 7468) of keys and certificates.
//!
//! This module does not interpret their contents, and its errors never contain a key.

use pem::{EncodeConfig, LineEnding, Pem};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};

use super::IdentityError;

/// The maximum number of certificates that are read from one text.
const CERTIFICATES_MAX: usize = 16;

/// Encodes `der` as one PEM block with this label.
pub fn encode(label: &str, der: &[u8]) -> String {
    pem::encode_config(&Pem::new(label, der), EncodeConfig::new().set_line_ending(LineEnding::LF))
}

/// Returns the first block of a PEM text as DER, whatever its label.
pub fn first_block(text: &str) -> Option<Vec<u8>> {
    pem::parse(text).ok().map(Pem::into_contents).filter(|der| !der.is_empty())
}

/// Returns the certificates in a PEM text, in order, as DER.
pub fn certificates(text: &str) -> Result<Vec<Vec<u8>>, IdentityError> {
    let found = CertificateDer::pem_slice_iter(text.as_bytes()).take(CERTIFICATES_MAX);
    let all: Result<Vec<_>, _> = found.map(|one| one.map(|der| der.to_vec())).collect();
    all.map_err(|error| IdentityError::Malformed { what: "PEM certificate", reason: error.to_string() })
}

/// Returns the first private key (PKCS #8) in a PEM text, as DER.
pub fn private_key(text: &str) -> Result<Vec<u8>, IdentityError> {
    let key = PrivatePkcs8KeyDer::from_pem_slice(text.as_bytes());
    let key = key.map(|der| der.secret_pkcs8_der().to_vec());
    key.map_err(|error| IdentityError::Malformed { what: "PEM private key", reason: error.to_string() })
}
