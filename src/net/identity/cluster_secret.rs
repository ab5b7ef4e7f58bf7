//! The shared secret with which nodes authenticate each other before they have certificates.
//!
//! The secret determines an Ed25519 key. Each side of a connection signs its role and the connection's TLS exporter
//! value, so a proof cannot be replayed, reflected or relayed to another connection, and the secret is never sent.
//! A signature, unlike an HMAC, can be verified with a public key, which is all that a cluster stores.
//!
//! A peer that obtains a proof can guess the secret offline. That is why short secrets are rejected.

use std::fmt;
use std::str::FromStr;
use std::sync::Arc;

use data_encoding::HEXLOWER;
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};

use super::{IdentityError, Secrets};

/// The minimum length of a secret, in characters.
pub const SECRET_MIN_CHARS: usize = 32;

/// The key that a secret determines. Cheap to clone.
#[derive(Clone)]
pub struct ClusterSecret(Arc<Ed25519KeyPair>);

/// The side of a connection that gives a proof.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Side {
    /// The side that opened the connection. It gives its proof first.
    Caller,
    /// The side that accepted the connection.
    Responder,
}

impl ClusterSecret {
    /// Generates the text of a new secret from 32 random bytes.
    pub fn generate_text(secrets: &Secrets) -> String {
        HEXLOWER.encode(&secrets.generate::<32>())
    }

    /// Returns the public key, which verifies proofs but cannot make them.
    pub fn public_key(&self) -> &[u8] {
        self.0.public_key().as_ref()
    }

    /// Proves knowledge of the secret on the connection with this exporter value.
    pub fn prove(&self, side: Side, binding: &[u8; 32]) -> Vec<u8> {
        self.0.sign(&statement(side, binding)).as_ref().to_vec()
    }
}

/// Returns true if `proof` was made for this side of this connection, with the secret of `public_key`.
pub fn verify(public_key: &[u8], side: Side, binding: &[u8; 32], proof: &[u8]) -> bool {
    UnparsedPublicKey::new(&ED25519, public_key).verify(&statement(side, binding), proof).is_ok()
}

fn statement(side: Side, binding: &[u8; 32]) -> Vec<u8> {
    let role: &[u8] = match side {
        Side::Caller => b"nodenomad formation caller",
        Side::Responder => b"nodenomad formation responder",
    };
    [role, binding].concat()
}

impl FromStr for ClusterSecret {
    type Err = IdentityError;

    fn from_str(text: &str) -> Result<ClusterSecret, IdentityError> {
        let length = text.chars().count();
        if length < SECRET_MIN_CHARS {
            let reason = format!("it has {length} characters, but needs at least {SECRET_MIN_CHARS}");
            return Err(IdentityError::Malformed { what: "secret", reason });
        }
        let seed = blake3::derive_key("nodenomad cluster secret", text.as_bytes());
        let key = Ed25519KeyPair::from_seed_unchecked(&seed).expect("any 32 bytes are an Ed25519 seed");
        Ok(ClusterSecret(Arc::new(key)))
    }
}

impl fmt::Debug for ClusterSecret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterSecret").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn proof_is_bound_to_its_secret_side_and_connection() {
        let [secret, other] = ["a", "b"].map(|text| text.repeat(32).parse::<ClusterSecret>().unwrap());
        let proof = secret.prove(Side::Caller, &[1; 32]);
        assert!(verify(secret.public_key(), Side::Caller, &[1; 32], &proof));
        assert!(!verify(other.public_key(), Side::Caller, &[1; 32], &proof));
        assert!(!verify(secret.public_key(), Side::Responder, &[1; 32], &proof));
        assert!(!verify(secret.public_key(), Side::Caller, &[2; 32], &proof));
        assert!("a".repeat(SECRET_MIN_CHARS - 1).parse::<ClusterSecret>().is_err());
    }
}
