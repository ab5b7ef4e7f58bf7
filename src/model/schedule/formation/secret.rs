//! Rotation and revocation of the shared secret. The cluster knows a secret only by a public key that is derived from
//! it, so a stolen data directory does not allow a node to join.
//!
//! ## Invariants and what guards each
//!
//! - A secret that was valid when a node was revoked is not accepted again: guarded by
//!   `model::schedule::formation::tests::revocation_ends_both_secrets`.

use bytes::Bytes;

use crate::wire::FormationRecord;

/// The size of a public key, in bytes.
pub const KEY_BYTES: usize = 32;
/// How long the previous secret stays valid after a rotation, in milliseconds.
pub const OVERLAP_MS: u64 = 24 * 3600 * 1000;
/// The number of revoked secrets that the cluster remembers.
pub const REVOKED_MAX: usize = 64;

/// Why a secret cannot become the cluster's secret.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum RotationError {
    /// The key does not have [`KEY_BYTES`] bytes.
    #[error("the public key of the secret is malformed")]
    Malformed,
    /// A revoked node may know the secret.
    #[error("this secret was in use when a node was revoked; generate a new one")]
    Revoked,
}

/// Returns the public keys of the secrets with which a node can join at `now_ms`.
pub fn accepted_keys(record: &FormationRecord, now_ms: u64) -> impl Iterator<Item = &[u8]> {
    let previous = (now_ms < record.previous_until_ms).then_some(&record.previous_key[..]);
    std::iter::once(&record.secret_key[..]).chain(previous).filter(|key| !key.is_empty())
}

/// Returns why a member's secret file would not let a replacement join, now or soon. `file_key` is the public key of the
/// file's secret, or `None` if the file is unusable.
pub fn file_problem(
    record: Option<&FormationRecord>,
    file_key: Option<&[u8]>,
    now_ms: u64,
) -> Option<&'static str> {
    let Some(key) = file_key else {
        return Some("its secret file is missing or invalid, so it would not start again");
    };
    match record {
        Some(record) if record.secret_key[..] == *key => None,
        Some(record) if accepted_keys(record, now_ms).any(|accepted| accepted == key) => {
            Some("its secret file holds the previous secret, which expires within a day")
        }
        _ => Some("the cluster does not accept its secret file, so a new disk could not join"),
    }
}

/// Makes `key` the current key. Repeating a rotation changes nothing.
///
/// # Errors
///
/// Fails if the key is malformed or was revoked.
pub fn rotate(record: &mut FormationRecord, key: &[u8], now_ms: u64) -> Result<(), RotationError> {
    if key.len() != KEY_BYTES {
        return Err(RotationError::Malformed);
    }
    if record.revoked_keys.iter().any(|revoked| revoked[..] == *key) {
        return Err(RotationError::Revoked);
    }
    if record.secret_key[..] != *key {
        record.previous_key = std::mem::replace(&mut record.secret_key, Bytes::copy_from_slice(key));
        record.previous_until_ms = now_ms + OVERLAP_MS;
    }
    Ok(())
}

/// Invalidates both secrets, because the machine of a revoked node may hold either.
pub fn revoke(record: &mut FormationRecord) {
    let keys = [std::mem::take(&mut record.previous_key), std::mem::take(&mut record.secret_key)];
    record.revoked_keys.extend(keys.into_iter().filter(|key| !key.is_empty()));
    let excess = record.revoked_keys.len().saturating_sub(REVOKED_MAX);
    record.revoked_keys.drain(..excess);
}
