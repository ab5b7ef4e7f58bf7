//! A revocation list for browser logins, in the record of their token or password.
//!
//! A login is a signed ticket that needs no quorum, so only its end is stored. Its expiry time identifies it. The list is
//! bounded: once it is full, every login older than its first entry has ended too, so no ended login becomes valid again.

use crate::version::ClusterVersion;
use crate::wire::CredentialRecord;

/// The cluster version from which a logout is stored.
pub const LOGOUT_SINCE: ClusterVersion = ClusterVersion(6);
/// Maximum number of ended logins that one credential lists.
pub const ENDED_LOGINS_MAX: usize = 256;

impl CredentialRecord {
    /// Whether the login with this expiry time has ended.
    pub fn has_login_ended(&self, expires_at_ms: u64) -> bool {
        match self.ended_logins.binary_search(&expires_at_ms) {
            Ok(_) => true,
            Err(position) => position == 0 && self.ended_logins.len() >= ENDED_LOGINS_MAX,
        }
    }

    /// Returns the record after the end of the login with this expiry time.
    pub fn with_ended_login(mut self, expires_at_ms: u64) -> CredentialRecord {
        if let Err(position) = self.ended_logins.binary_search(&expires_at_ms) {
            self.ended_logins.insert(position, expires_at_ms);
            self.ended_logins.drain(..self.ended_logins.len().saturating_sub(ENDED_LOGINS_MAX));
        }
        self
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ended_login_stays_ended_when_the_list_overflows() {
        let (mut record, mut ended) = (CredentialRecord::default(), Vec::new());
        // Even times, in an order that is not sorted.
        for login in (1..=2 * ENDED_LOGINS_MAX as u64).map(|n| n * 389 % 1009 * 2) {
            record = record.with_ended_login(login).with_ended_login(login);
            ended.push(login);
            assert!(ended.iter().all(|login| record.has_login_ended(*login)));
            assert_eq!(record.ended_logins.len(), ended.len().min(ENDED_LOGINS_MAX));
            assert_eq!(record.has_login_ended(1), ended.len() >= ENDED_LOGINS_MAX);
            assert!(!record.has_login_ended(record.ended_logins[0] + 1));
        }
    }
}
