//! Bounded in-memory indexes of recent changes, for watches, garbage collection, expiry and existence checks.

pub(super) mod permanent_keys;
pub(super) mod backlog;
pub(super) mod feed;
pub(super) mod deletions;
pub(super) mod expiring_hashes;
