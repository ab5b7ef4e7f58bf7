//! Reads and writes beyond a single key on disk: batches, scans, transactions, the memory tier and available writes.

pub(super) mod claim;
pub(super) mod bounds;
pub(super) mod batch;
pub(super) mod range;
pub(super) mod count;
pub(super) mod memory_tier;
pub(super) mod scan;
pub(super) mod txn;
pub(super) mod indexed_write;
#[doc(hidden)]
pub mod index_reader;
#[doc(hidden)]
pub mod forward;
pub(super) mod outbox;
pub(super) mod available;
pub(super) mod batch_report;
pub(super) mod multi_get;
pub(super) mod versions;
pub(super) mod checksum;
pub(super) mod sizes;
pub(super) mod expiry;
