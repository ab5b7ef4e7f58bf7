//! Reads of a store: rows, changes, locks, statistics and digests.

pub(super) mod prefetch;
pub(super) mod version_cursor;
pub(super) mod store_snapshot;
pub(super) mod stats;
pub(super) mod changes;
pub(super) mod checksum;
pub(super) mod digest;
pub(super) mod read;
pub(super) mod locks;
pub(super) mod split_key;
mod block_sample;
pub(super) mod sizes;
