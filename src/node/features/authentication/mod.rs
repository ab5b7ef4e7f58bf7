//! Authentication without a certificate: by token, or by user name and password.
//!
//! This is the only place where users' secrets are verified, for all gateways. Every node can authenticate
//! users, because it replicates the cluster metadata. A node whose metadata is history accepts no secret.
//!
//! Verifying a password takes tens of milliseconds of CPU time. At most [`CHECKS_MAX`] checks therefore run
//! at once, at background priority. A few more can wait, and further attempts are told to retry. Unknown user
//! names take as long to check as known ones, to prevent user enumeration. A correct password is cached as a
//! hash in memory, so many connections with the same password cost only one check.
//!
//! ## Invariants and what guards each
//!
//! - A failed attempt reveals nothing, and a successful one reveals only the user's identity: guarded by
//!   `tests::all_invalid_secrets_fail_with_the_same_error`.
//! - The numbers of running and waiting password checks are bounded: guarded by
//!   `tests::concurrent_password_checks_are_bounded`,
//!   `tests::many_connections_with_one_password_cost_one_check`.
//!
//! This module does not authorize requests, track sessions or write anything.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use nodenomad_machine::clock::Clock;
use nodenomad_model::metadata::access::directory::{password_id, redact};
use nodenomad_model::wire::{CredentialKind, CredentialRecord};
use nodenomad_net::compile_once;
use nodenomad_net::exec::Exec;
use nodenomad_net::identity::password::{PRESENTED_MAX_BYTES, PasswordHash};
use nodenomad_net::identity::secret_matches;
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

use crate::metadata_view::ClusterMetadata;

/// Maximum number of concurrent password checks.
pub const CHECKS_MAX: usize = 2;
/// Maximum number of waiting password checks.
pub const WAITING_MAX: usize = 6;
/// Maximum number of cached correct passwords. The cache is cleared when it is full.
const CACHED_MAX: usize = 1024;

/// A password check whose result many callers can await.
type Check = Shared<BoxFuture<'static, Result<bool, AuthError>>>;

/// The secret that a client presents. It deliberately does not implement `Debug`.
pub enum PresentedSecret {
    Token { id: String, secret: Bytes },
    Password { user: String, password: Bytes },
}

/// Why authentication failed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AuthError {
    /// Deliberately does not reveal which part was wrong.
    #[error("the user name, password or token is wrong or has expired")]
    Invalid,
    #[error("too many password checks are in progress on this node; try again shortly")]
    Busy,
    /// See [`ClusterMetadata::is_history`].
    #[error("this node has not received the current users and permissions yet")]
    Replaying,
}

/// Verifies tokens and passwords.
pub struct Authenticator {
    cluster: watch::Receiver<Arc<ClusterMetadata>>,
    clock: Clock,
    exec: Exec,
    /// Permits for running and waiting checks together.
    queue_permits: Arc<Semaphore>,
    checks: Arc<Semaphore>,
    /// Checks that are in progress or have succeeded, keyed by [`fingerprint`].
    cache: Mutex<BTreeMap<[u8; 32], Check>>,
}

impl Authenticator {
    pub fn new(cluster: watch::Receiver<Arc<ClusterMetadata>>, clock: Clock, exec: Exec) -> Authenticator {
        let semaphore = |count| Arc::new(Semaphore::new(count));
        let (waiting, checks) = (semaphore(CHECKS_MAX + WAITING_MAX), semaphore(CHECKS_MAX));
        Authenticator { cluster, clock, exec, queue_permits: waiting, checks, cache: Mutex::default() }
    }

    /// Authenticates a client. Returns the matching credential, which names the user and has an expiry time.
    ///
    /// # Errors
    ///
    /// Fails if the secret is invalid, or if this node cannot check it now.
    #[compile_once]
    pub async fn authenticate(&self, presented: PresentedSecret) -> Result<CredentialRecord, AuthError> {
        if self.cluster.borrow().is_history {
            return Err(AuthError::Replaying);
        }
        match presented {
            PresentedSecret::Token { id, secret } => {
                let found = self.valid_credential(&id, CredentialKind::CredentialToken);
                let found = found.filter(|token| secret_matches(&token.hash, &secret));
                found.as_ref().map(redact).ok_or(AuthError::Invalid)
            }
            PresentedSecret::Password { user, password } => {
                if password.len() > PRESENTED_MAX_BYTES {
                    return Err(AuthError::Invalid);
                }
                let found = self.valid_credential(&password_id(&user), CredentialKind::CredentialPassword);
                let stored = found.as_ref().and_then(|found| PasswordHash::parse(&found.password));
                let is_known = stored.is_some();
                let is_match = self.check(stored.unwrap_or_else(PasswordHash::dummy), password).await?;
                found.as_ref().filter(|_| is_known && is_match).map(redact).ok_or(AuthError::Invalid)
            }
        }
    }

    async fn check(&self, stored: PasswordHash, password: Bytes) -> Result<bool, AuthError> {
        let fingerprint = fingerprint(&stored, &password);
        let check = {
            let mut cache = self.cache.lock();
            if cache.len() >= CACHED_MAX {
                cache.clear();
            }
            cache.entry(fingerprint).or_insert_with(|| self.start_check(stored, password)).clone()
        };
        let is_match = check.await;
        if is_match != Ok(true) {
            self.cache.lock().remove(&fingerprint);
        }
        is_match
    }

    fn start_check(&self, stored: PasswordHash, password: Bytes) -> Check {
        let (queue_permits, checks, exec) =
            (Arc::clone(&self.queue_permits), Arc::clone(&self.checks), self.exec);
        let check = async move {
            let permit = queue_permits.try_acquire_owned().map_err(|_| AuthError::Busy)?;
            let check = checks.acquire_owned().await.map_err(|_| AuthError::Busy)?;
            let work = move || {
                // The check continues if the caller is cancelled, so it holds the permits until it finishes.
                let _permits = (permit, check);
                stored.accepts(&password)
            };
            Ok(exec.low_priority(work).await)
        };
        let check = check.boxed().shared();
        // Spawn the check, so that it finishes and releases its permits even if all callers are cancelled.
        drop(self.exec.spawn(check.clone().map(drop)));
        check
    }

    /// The credential with this ID, if it has the given kind, has not expired, and its user exists.
    fn valid_credential(&self, id: &str, kind: CredentialKind) -> Option<CredentialRecord> {
        let cluster = self.cluster.borrow().clone();
        let found = cluster.access.credential(id).filter(|found| found.kind() == kind)?;
        let is_valid = !found.is_expired(self.clock.wall_ms()) && cluster.access.user(&found.user).is_some();
        is_valid.then(|| found.clone())
    }
}

/// The cache key: a fast hash of the stored password hash and the presented password. It changes if either
/// changes.
fn fingerprint(stored: &PasswordHash, password: &[u8]) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new_derive_key("nodenomad password that was checked");
    *hasher.update(stored.to_text().as_bytes()).update(password).finalize().as_bytes()
}

#[cfg(test)]
mod tests;
