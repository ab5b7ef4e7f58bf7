//! Who somebody is that shows no certificate: by a token, or by a name and a password.
//!
//! The one place where secrets of users are checked, whatever door they come by. Every node can do it: it follows the
//! cluster's records.
//!
//! To check a password takes a processor for tens of milliseconds. So [`CHECKS_MAX`] are checked at a time, behind
//! whatever else the node does, a few more wait, and whoever comes then is told to come again. Who is unknown takes
//! as long as who is known. A program whose many connections all say the same password costs one check: a right one
//! is known again, by a hash in memory.
//!
//! ## Invariants and what guards each
//!
//! - Nothing is learnt but who somebody is, once he has proved it: guarded by
//!   `tests::a_wrong_secret_tells_nothing`.
//! - Checks of passwords are few, and so are those that wait for one: guarded by
//!   `tests::few_passwords_are_checked_at_a_time`, `tests::many_connections_with_one_password_cost_one_check`.
//!
//! Does not: say what somebody may do, remember who was here, or write anything.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};

use nodenomad_model::access::directory::{password_id, public};
use nodenomad_model::wire::{CredentialKind, CredentialRecord};
use nodenomad_net::exec::Exec;
use nodenomad_net::identity::password::{KeptPassword, PRESENTED_MAX_BYTES};
use nodenomad_net::identity::secret_matches;

use super::clock::Clock;
use super::meta::view::Cluster;

/// Passwords checked at a time.
pub const CHECKS_MAX: usize = 2;
/// Those that wait to be.
pub const WAITING_MAX: usize = 6;
/// Right passwords that are known again; then they are checked anew.
const REMEMBERED_MAX: usize = 1024;

/// A check that many may wait for.
type Check = Shared<BoxFuture<'static, Result<bool, NotKnown>>>;

/// By what somebody proves who he is. Has no `Debug`: it holds a secret.
pub enum Proof {
    Token { id: String, secret: Bytes },
    Password { user: String, password: Bytes },
}

/// Nobody whom we know.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NotKnown {
    /// Which of it is wrong is nobody's business.
    #[error("the name, the password or the token is wrong, or it is good no longer")]
    Wrong,
    #[error("many passwords are being checked here; try again a little later")]
    Busy,
}

/// Checks them.
pub struct SignIn {
    cluster: watch::Receiver<Arc<Cluster>>,
    clock: Clock,
    exec: Exec,
    /// For those whose password is checked or waits to be.
    places: Arc<Semaphore>,
    checks: Arc<Semaphore>,
    /// Under way, or found right: by [`fingerprint`].
    known: Mutex<BTreeMap<[u8; 32], Check>>,
}

impl SignIn {
    pub fn new(cluster: watch::Receiver<Arc<Cluster>>, clock: Clock, exec: Exec) -> SignIn {
        let places = |count| Arc::new(Semaphore::new(count));
        let (waiting, checks) = (places(CHECKS_MAX + WAITING_MAX), places(CHECKS_MAX));
        SignIn { cluster, clock, exec, places: waiting, checks, known: Mutex::default() }
    }

    /// Who this is: what he has proved it by, which names the user and says how long it is good.
    ///
    /// # Errors
    ///
    /// If that was not proved, or cannot be looked at now.
    pub async fn who_is(&self, proof: Proof) -> Result<CredentialRecord, NotKnown> {
        match proof {
            Proof::Token { id, secret } => {
                let found = self.good(&id, CredentialKind::CredentialToken);
                let found = found.filter(|token| secret_matches(&token.hash, &secret));
                found.as_ref().map(public).ok_or(NotKnown::Wrong)
            }
            Proof::Password { user, password } => {
                if password.len() > PRESENTED_MAX_BYTES {
                    return Err(NotKnown::Wrong);
                }
                let found = self.good(&password_id(&user), CredentialKind::CredentialPassword);
                let kept = found.as_ref().and_then(|found| KeptPassword::parse(&found.password));
                let is_known = kept.is_some();
                let is_it = self.check(kept.unwrap_or_else(KeptPassword::of_nobody), password).await?;
                found.as_ref().filter(|_| is_known && is_it).map(public).ok_or(NotKnown::Wrong)
            }
        }
    }

    async fn check(&self, kept: KeptPassword, password: Bytes) -> Result<bool, NotKnown> {
        let fingerprint = fingerprint(&kept, &password);
        let check = {
            let mut known = self.known.lock();
            if known.len() >= REMEMBERED_MAX {
                known.clear();
            }
            known.entry(fingerprint).or_insert_with(|| self.check_anew(kept, password)).clone()
        };
        let is_it = check.await;
        if is_it != Ok(true) {
            self.known.lock().remove(&fingerprint);
        }
        is_it
    }

    fn check_anew(&self, kept: KeptPassword, password: Bytes) -> Check {
        let (places, checks, exec) = (Arc::clone(&self.places), Arc::clone(&self.checks), self.exec);
        let check = async move {
            let place = places.try_acquire_owned().map_err(|_| NotKnown::Busy)?;
            let check = checks.acquire_owned().await.map_err(|_| NotKnown::Busy)?;
            let work = move || {
                // Whoever asked may have gone: this goes on all the same, and counts until it is over.
                let _until_over = (place, check);
                kept.accepts(&password)
            };
            Ok(exec.behind(work).await)
        };
        let check = check.boxed().shared();
        // It goes on, and gives its place back, also if all who wait for it go.
        drop(self.exec.spawn(check.clone().map(drop)));
        check
    }

    /// What is known by this id, if it is of that kind and has not ended.
    fn good(&self, id: &str, kind: CredentialKind) -> Option<CredentialRecord> {
        let cluster = self.cluster.borrow().clone();
        let found = cluster.access.credential(id).filter(|found| found.kind() == kind)?;
        let is_good = !found.has_ended(self.clock.wall_ms()) && cluster.access.user(&found.user).is_some();
        is_good.then(|| found.clone())
    }
}

/// Stands for a password of somebody, as what is kept of it does that can be compared slowly only: another password,
/// or another record, has another.
fn fingerprint(kept: &KeptPassword, password: &[u8]) -> [u8; 32] {
    let mut hasher = blake3::Hasher::new_derive_key("nodenomad password that was checked");
    *hasher.update(kept.to_text().as_bytes()).update(password).finalize().as_bytes()
}

#[cfg(test)]
#[path = "sign_in/tests.rs"]
mod tests;
