//! Tracks which user tokens are in use at this node, to warn before one of them expires.
//!
//! A token is in use while a request or connection that has authenticated with it is open, and for 25 hours after
//! that. A certificate from a login with a token counts as that token, because it expires with it. The state is only in
//! memory, so using a token writes nothing. It has at most one entry per valid token.
//!
//! ## Invariants and what guards each
//!
//! - Only a valid token that is in use and expires soon is reported, and the cluster stays healthy: guarded by
//!   `cluster::token_expiry::a_token_in_use_is_reported_before_it_expires`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use nodenomad_machine::clock::Clock;
use nodenomad_model::metadata::access::directory::key_id;
use nodenomad_model::wire::{CredentialKind, CredentialRecord};
use nodenomad_net::transport::Connection;
use nodenomad_net::wire::ExpiringToken;
use parking_lot::Mutex;
use tokio::time::Instant;

use crate::metadata_view::ClusterView;

/// A little more than a day, so that the token of a daily job stays in use.
const IDLE_MAX: Duration = Duration::from_secs(25 * 3600);
/// A token expires soon in the last quarter of its lifetime, but no earlier than this before its end.
const NOTICE_MAX_MS: u64 = 7 * 24 * 3600 * 1000;
/// Maximum number of tokens in a status report.
pub const REPORTED_MAX: usize = 16;

/// The tokens in use at one node.
pub struct TokensInUse {
    view: ClusterView,
    clock: Clock,
    by_id: Mutex<BTreeMap<String, TokenUse>>,
}

struct TokenUse {
    /// Each [`TokenHold`] has a clone.
    holders: Arc<()>,
    last_seen: Instant,
}

/// Keeps a token in use until it is dropped.
pub struct TokenHold {
    _holders: Arc<()>,
}

impl TokensInUse {
    pub fn new(view: ClusterView, clock: Clock) -> TokensInUse {
        TokensInUse { view, clock, by_id: Mutex::default() }
    }

    /// Records a use of a credential. Returns `None` unless it is a token, or was obtained with one.
    pub fn hold(&self, credential_id: &str) -> Option<TokenHold> {
        let cluster = self.view.current();
        let credential = cluster.access.credential(credential_id)?;
        let token = match credential.obtained_by.is_empty() {
            true => credential,
            false => cluster.access.credential(&credential.obtained_by)?,
        };
        if token.kind() != CredentialKind::CredentialToken {
            return None;
        }
        let now = Instant::now();
        let new = || TokenUse { holders: Arc::default(), last_seen: now };
        let mut by_id = self.by_id.lock();
        let used = by_id.entry(token.id.clone()).or_insert_with(new);
        used.last_seen = now;
        Some(TokenHold { _holders: Arc::clone(&used.holders) })
    }

    /// Like [`TokensInUse::hold`], for the certificate of a connection.
    pub fn hold_for(&self, connection: &dyn Connection) -> Option<TokenHold> {
        self.hold(&key_id(&connection.key_hash()?))
    }

    /// Removes the tokens that are idle, revoked or expired. The node calls this with every status report.
    pub fn prune(&self) {
        let cluster = self.view.current();
        let now_ms = self.clock.wall_ms();
        self.by_id.lock().retain(|id, used| {
            if Arc::strong_count(&used.holders) > 1 {
                used.last_seen = Instant::now();
            }
            let is_valid = cluster.access.credential(id).is_some_and(|token| !token.is_expired(now_ms));
            is_valid && used.last_seen.elapsed() < IDLE_MAX
        });
    }

    /// Returns the tokens in use that expire soon, the earliest first.
    pub fn expiring(&self) -> Vec<ExpiringToken> {
        let cluster = self.view.current();
        let now_ms = self.clock.wall_ms();
        let notice_of = |id: &String| notice(cluster.access.credential(id)?, now_ms);
        let mut expiring: Vec<_> = self.by_id.lock().keys().filter_map(notice_of).collect();
        expiring.sort_by_key(|token| token.left_ms);
        expiring
    }
}

/// Describes a token if it expires soon.
fn notice(token: &CredentialRecord, now_ms: u64) -> Option<ExpiringToken> {
    let left_ms = token.expires_at_ms.checked_sub(now_ms)?;
    let lifetime_ms = token.expires_at_ms.saturating_sub(token.created_at_ms);
    let is_soon = left_ms < NOTICE_MAX_MS.min(lifetime_ms / 4);
    is_soon.then(|| ExpiringToken { id: token.id.clone(), user: token.user.clone(), left_ms })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_notice_is_a_quarter_of_the_lifetime_but_at_most_a_week() {
        const DAY_MS: u64 = 24 * 3600 * 1000;
        let is_noticed = |expires_on: u64, today: u64| {
            let token =
                CredentialRecord { expires_at_ms: expires_on * DAY_MS, ..CredentialRecord::default() };
            notice(&token, today * DAY_MS).is_some()
        };
        assert_eq!([is_noticed(8, 6), is_noticed(8, 7)], [false, true]);
        assert_eq!([is_noticed(365, 358), is_noticed(365, 359)], [false, true]);
        assert!(!is_noticed(0, 1), "such a token never expires");
    }
}
