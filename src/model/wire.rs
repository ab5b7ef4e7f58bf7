//! The protobuf messages of `proto/model.proto`: the formats of log entries and stored records.

#![allow(clippy::doc_markdown)]
#![allow(clippy::large_enum_variant, reason = "boxing a released variant would break programs that use it")]

use std::fmt;

include!(concat!(env!("OUT_DIR"), "/nodenomad.model.rs"));

impl fmt::Debug for AuthorityRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AuthorityRecord").finish_non_exhaustive()
    }
}

impl fmt::Debug for CredentialRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CredentialRecord").field("id", &self.id).finish_non_exhaustive()
    }
}

impl fmt::Debug for TokenRecord {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TokenRecord").field("id", &self.id).finish_non_exhaustive()
    }
}

impl CredentialRecord {
    /// Returns true if the credential has expired at `now_ms`.
    pub fn is_expired(&self, now_ms: u64) -> bool {
        // 0 means that the credential never expires.
        (1..=now_ms).contains(&self.expires_at_ms)
    }
}

impl Membership {
    /// Returns true if the replica is a voter in any configuration, including the outgoing one during joint
    /// consensus.
    pub fn votes(&self, replica: u64) -> bool {
        self.configs.iter().any(|set| set.replicas.contains(&replica))
    }
}
