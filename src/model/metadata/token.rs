//! Join tokens, which authorize new nodes to join the cluster.
//!
//! A token consists of a public ID and a secret. Only the hash of the secret is stored. A single
//! compare-and-set of the record consumes one use and stores the hash of the joining node's public key.
//! Joining is therefore idempotent: a node whose response was lost can retry.
//!
//! Guarantees: a token works at most its configured number of times, and not after it has expired or its
//! record was deleted, which is how tokens are revoked. The same public key always receives the same node ID,
//! whichever node handles the request. This module does not hash, store or send anything.

use bytes::Bytes;

use crate::id::NodeId;
use crate::wire::TokenRecord;

/// Maximum number of uses of one token.
pub const USES_MAX: u32 = 1_000;
/// How long after a token expires a node that already used it can still retry, in milliseconds.
pub const REPEAT_GRACE_MS: u64 = 600_000;

/// The result of a successful attempt to join with a token.
#[derive(Clone, Debug, PartialEq)]
pub enum Accepted {
    /// A retry: this public key was already accepted as `node`. Nothing needs to be written.
    Repeat {
        /// The ID that the earlier attempt assigned to the node.
        node: NodeId,
    },
    /// The first attempt with this public key. `record` must replace the validated record with a
    /// compare-and-set.
    Fresh {
        /// The ID assigned to the joining node.
        node: NodeId,
        /// The token's record, updated to include this use.
        record: TokenRecord,
    },
}

/// The reason why a token is rejected. The messages are shown to the joining node, and reveal nothing to a
/// caller without the secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum TokenError {
    /// The token does not exist, or the secret is wrong.
    #[error("unknown token: it was mistyped or revoked")]
    Unknown,
    /// The token has expired.
    #[error("this token has expired")]
    Expired,
    /// The token has no uses left.
    #[error("this token has no uses left")]
    UsedUp,
    /// The token's stored record is inconsistent.
    #[error("this token's record is damaged")]
    Damaged,
}

/// Validates an attempt to join with a token. `record` is the stored record, or `None` if no token has this
/// ID. `fresh` is the node ID to assign if the public key is new.
///
/// # Errors
///
/// Fails if the token does not allow the node to join.
pub fn consume(
    record: Option<&TokenRecord>,
    secret_hash: &[u8],
    key_hash: &[u8],
    fresh: NodeId,
    now_ms: u64,
) -> Result<Accepted, TokenError> {
    let record = record.ok_or(TokenError::Unknown)?;
    if record.secret_hash.is_empty() || record.used_by.len() != record.nodes.len() {
        return Err(TokenError::Damaged);
    }
    // Check the secret first, so that only its holder learns about expiration and remaining uses.
    if !constant_time_eq(&record.secret_hash, secret_hash) {
        return Err(TokenError::Unknown);
    }
    let before = record.used_by.iter().zip(&record.nodes).find(|(used, _)| *used == key_hash);
    if let Some((_, node)) = before
        && now_ms < record.expires_at_ms.saturating_add(REPEAT_GRACE_MS)
    {
        return Ok(Accepted::Repeat { node: NodeId(*node) });
    }
    if now_ms >= record.expires_at_ms {
        return Err(TokenError::Expired);
    }
    let mut record = record.clone();
    record.uses_left = record.uses_left.checked_sub(1).ok_or(TokenError::UsedUp)?;
    record.used_by.push(Bytes::copy_from_slice(key_hash));
    record.nodes.push(fresh.0);
    Ok(Accepted::Fresh { node: fresh, record })
}

/// Returns a copy of the record that is safe to display: the hash of the secret is removed.
pub fn redact(record: &TokenRecord) -> TokenRecord {
    TokenRecord { secret_hash: Bytes::new(), ..record.clone() }
}

/// Compares two hashes in constant time, so that timing does not reveal where they differ.
fn constant_time_eq(a: &[u8], b: &[u8]) -> bool {
    let difference = a.iter().zip(b).fold(0, |all, (a, b)| all | (a ^ b));
    a.len() == b.len() && std::hint::black_box(difference) == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(uses_left: u32) -> TokenRecord {
        let secret_hash = Bytes::from_static(b"secret");
        TokenRecord {
            id: "t".to_owned(),
            secret_hash,
            expires_at_ms: 1_000,
            uses_left,
            ..TokenRecord::default()
        }
    }

    fn accept(record: &TokenRecord, key: &[u8], node: u64) -> TokenRecord {
        match consume(Some(record), b"secret", key, NodeId(node), 10) {
            Ok(Accepted::Fresh { node: given, record }) if given == NodeId(node) => record,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn each_key_consumes_one_use() {
        let record = accept(&accept(&token(2), b"k1", 7), b"k2", 8);
        assert_eq!((record.uses_left, record.nodes.as_slice()), (0, &[7, 8][..]));
        // A retry succeeds even if no use is left, and returns the original node ID.
        let repeat = consume(Some(&record), b"secret", b"k1", NodeId(9), 10);
        assert_eq!(repeat, Ok(Accepted::Repeat { node: NodeId(7) }));
        assert_eq!(consume(Some(&record), b"secret", b"k3", NodeId(9), 10), Err(TokenError::UsedUp));
    }

    #[test]
    fn token_expires_with_a_grace_period_for_retries() {
        let record = accept(&token(2), b"k1", 7);
        assert_eq!(consume(Some(&record), b"secret", b"k2", NodeId(8), 1_000), Err(TokenError::Expired));
        let late = 1_000 + REPEAT_GRACE_MS;
        assert!(consume(Some(&record), b"secret", b"k1", NodeId(8), late - 1).is_ok());
        assert_eq!(consume(Some(&record), b"secret", b"k1", NodeId(8), late), Err(TokenError::Expired));
    }

    #[test]
    fn wrong_secret_reveals_nothing() {
        let record = accept(&token(1), b"k1", 7);
        for wrong in [&b""[..], b"secreu", b"secret ", b"s"] {
            assert_eq!(consume(Some(&record), wrong, b"k1", NodeId(8), 2_000), Err(TokenError::Unknown));
        }
        assert_eq!(consume(None, b"secret", b"k1", NodeId(8), 10), Err(TokenError::Unknown));
        assert!(redact(&record).secret_hash.is_empty());
    }

    #[test]
    fn damaged_record_is_rejected() {
        let no_secret = TokenRecord { secret_hash: Bytes::new(), ..token(1) };
        assert_eq!(consume(Some(&no_secret), b"", b"k", NodeId(1), 10), Err(TokenError::Damaged));
        let uneven = TokenRecord { used_by: vec![Bytes::from_static(b"k")], ..token(1) };
        assert_eq!(consume(Some(&uneven), b"secret", b"k", NodeId(1), 10), Err(TokenError::Damaged));
    }
}
