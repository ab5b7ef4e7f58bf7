//! # MVCC storage of a shard replica
//!
//! Multi-version (MVCC) storage that consists of a memtable on top of sorted runs. Applied writes go to the
//! *memtable*. From time to time it is frozen and flushed to a new run, so a write never waits for the disk here.
//! Reads merge the memtable and a snapshot of the runs.
//!
//! The runs form a log-structured merge tree (`lsm`), whose manifest is in the replica's redb file. *The file* means the
//! redb file together with the runs that it lists. A redb file that holds the rows themselves, in B-trees (`tree_file`),
//! is converted when its store opens.
//!
//! The *watermark* is the garbage collection threshold: reads below it are rejected, so the versions that
//! only such reads could see can be removed. Compactions do that.
//!
//! ## Invariants and what guards each
//!
//! - The file holds all replicated state (rows, bounds, epoch, timestamps, watermark, deduplication table,
//!   membership) as of *one* log entry, whose id is written in the same transaction. Replaying the log from
//!   that entry reproduces the same state: guarded by
//!   `tests::interruptions::interrupted_flush_leaves_the_old_or_the_new_runs`,
//!   `tests::versions::digest_does_not_depend_on_flush_timing`.
//! - An entry is flushed only after it is durable in the log: guarded by
//!   `tests::flushing::flush_excludes_entries_applied_during_the_log_sync`,
//!   `tests::flushing::failed_log_sync_writes_nothing_and_the_next_flush_writes_everything`.
//! - Entries are applied in order, without gaps, and exactly once: guarded by the assertion in
//!   `apply::apply`.
//! - An applied entry and its log id become visible atomically, and a read never mixes data from two files:
//!   guarded by `tests::flushing::writes_and_their_log_id_become_visible_atomically`.
//! - A read at a timestamp T at or above the watermark sees the versions that were current at T, and a read
//!   below the watermark is rejected: guarded by
//!   `tests::versions::reads_at_or_above_the_watermark_match_the_model`.
//! - Garbage collection of the file uses only the watermark stored in the file: guarded by
//!   `tests::flushing::garbage_collection_uses_the_watermark_in_the_file`.
//! - A failed write stops the store, and the partial output of a failed flush never takes effect: guarded by
//!   `tests::interruptions::interrupted_flush_leaves_the_old_or_the_new_runs`.
//! - Corruption is reported as an error, and never appears as an empty shard or a wrong value. The redb file
//!   is verified when it is opened, and each page or block of a run whenever it is read: guarded by
//!   `tests::damage::corrupt_empty_or_foreign_file_is_reported_as_damaged`,
//!   `tests::damage::corruption_of_a_closed_store_is_detected`,
//!   `tests::damage::corruption_of_an_open_file_never_returns_wrong_data`.
//! - An interrupted file creation or snapshot installation leaves the old file, the new file, or no file:
//!   guarded by `tests::interruptions::interrupted_creation_leaves_a_valid_file_or_none`,
//!   `tests::interruptions::interrupted_installation_leaves_the_old_or_the_new_runs`.
//! - A received file is verified before it is installed: guarded by
//!   `tests::copies::a_damaged_file_is_not_installed`,
//!   `tests::copies::mismatched_or_stale_file_is_rejected_without_changes`.
//! - A read in progress can finish even if an installation replaces the file: guarded by
//!   `tests::copies::reads_in_progress_survive_an_installation`.
//! - The epoch increases exactly when a membership change completes with different members: guarded by
//!   `tests::flushing::epoch_increases_only_when_a_membership_change_completes`.
//! - An entry that cannot be applied stops the store: guarded by
//!   `tests::flushing::an_entry_that_cannot_be_applied_stops_the_store`.
//! - Keys outside the shard's bounds are invisible: guarded by
//!   `tests::versions::keys_outside_the_shard_are_invisible`.
//! - A reader loads only the large values that it needs, and its memory does not grow with the number of versions of a
//!   key: guarded by `tests::read_costs::work_on_keys_reads_no_large_value`,
//!   `tests::read_costs::no_readers_memory_grows_with_the_versions_of_a_key`.
//! - The change feed delivers every change that a scan of all versions would find: guarded by
//!   `tests::feeds::change_feed_matches_the_model`.
//!
//! ## Relies on
//!
//! The caller applies committed entries in order, one batch at a time. It makes the log durable before a
//! flush writes (the flush calls back at the right moment), waits in `wait_for_memory` for backpressure, and
//! stops the replica when an error requires it. The disk abstraction must keep its documented guarantees. The
//! store does not decide when to flush, compact, sweep or install, and it knows nothing about Raft or peers.
//!
//! ## Durability and crash safety
//!
//! The table `meta` of the redb file has the header (format, applied log id, membership, statistics) and the
//! replicated state. Every change takes effect with one durable transaction of that file, or with its renaming.
//!
//! - *Flush*: the store freezes the memtable and the state under the applier lock, and waits for the log to sync. It
//!   then writes the rows and commits. A crash before the commit leaves the old state, and the log still holds all later
//!   entries, because it is purged only up to the entry that a flush returned.
//! - *Compaction*: replaces runs with equivalent ones, and changes no replicated state (see `lsm::compaction`).
//! - *Split*: the child reads its parent's snapshot until its own file is complete. After a crash that file is rebuilt
//!   from the parent's rows, which are retained until then (see `split_child`).
//! - *Linking merge*: one commit adds hard links to the neighbor's runs, outside the shard's bounds (see `link`).
//! - *Conversion*: runs and a new redb file are written, and that is renamed over the B-tree file (see `conversion`).
//! - *Creation*: the file is created under a temporary name and then renamed, so a file with the final name
//!   can always be opened.
//! - *Installation*: the received file is verified and synced, like the runs that it lists. It is then renamed over
//!   the old file, and the directory is synced. A crash before the rename leaves the old file, and the
//!   received file is removed when the store is next opened. A crash after the rename leaves either file,
//!   which is safe because the log has not been purged yet.
//! - *Removal of runs*: a run file is removed only when neither the durable manifest nor a reader refers to it. The
//!   leftovers of a crash are removed by the first flush, compaction or *sweep*, so never on the basis of an unverified manifest.
//!
//! ## Locks
//!
//! The lock order is: the *compaction* lock (held for one compaction of runs), the *writer* lock (held for one flush,
//! commit, sweep or installation), the *applier* lock (held for a whole batch), and the *view* lock (held for a
//! few hundred rows at a time). Readers take only the view lock.

#![forbid(unsafe_code)]

mod budget;
pub mod record;
mod memory;
mod tracking;
mod backend;
mod engine;
mod projection;
mod database;
mod lsm;
mod error;
mod writer;
mod handle;
mod apply;
mod query;
mod files;
pub mod salvage;

pub use nodenomad_runs::policy::Policy as CompactionPolicy;
pub use nodenomad_runs::{CacheUsage, WriterOptions};

pub use apply::{CommittedEntry, CommittedPayload};
pub use budget::{MemoryBudget, STACK_THROTTLE_RUNS};
pub use error::StoreError;
pub use files::inspection::inspect;
pub use files::recovered_file::write_recovered_file;
pub use files::scrub::ScrubbedPart;
pub use files::split_child::{ChildFile, is_incomplete_child, remove_incomplete_child};
pub use files::transfer::{RunExport, RunImport};
pub use files::tree_file::is_tree_file;
pub use handle::{DurableState, FILE_NAME, RECEIVED_SUFFIX, Store, StoreOptions};
pub use lsm::compaction::DueCompaction;
pub use lsm::directory::{RUN_SUFFIX, RunLayout, RunOptions};
pub use lsm::snapshot::RunStats;
pub use projection::Projection;
pub use query::changes::{ChangeQuery, PendingChanges};
pub use query::checksum::{BYTES_MAX as CHECKSUM_MAX_BYTES, ChecksumPage, KEYS_MAX as CHECKSUM_KEYS_MAX};
pub use query::digest::Digest;
pub use query::read::{RecentChanges, ScanOptions, ScanPage};
pub use query::sizes::NAMES_MAX as SIZE_NAMES_MAX;
pub use query::stats::StoreStats;
pub use tracking::deletions::{Deletion, Deletions};
pub use tracking::expiring_hashes::{EXPIRING_HASHES_MAX_BYTES, ExpiringHashes};
pub use tracking::feed::{CHANGE_CACHE_MAX_BYTES, ChangeListener, FeedBudget};

#[cfg(test)]
mod tests;
