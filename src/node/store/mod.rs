//! # MVCC storage of a shard replica
//!
//! Multi-version (MVCC) storage that consists of a memtable on top of a redb file. Applied writes go to the
//! *memtable*. From time to time it is frozen and flushed to the replica's redb file in one sorted
//! transaction. Reads merge the memtable and the file. As a result, a write never waits for an on-disk B-tree
//! update.
//!
//! The *watermark* is the garbage collection threshold: reads below it are rejected, so the versions that
//! only such reads could see can be removed. A *sweep* is one bounded step of that garbage collection.
//!
//! ## Invariants and what guards each
//!
//! - The file holds all replicated state (rows, bounds, epoch, timestamps, watermark, deduplication table,
//!   membership) as of *one* log entry, whose id is written in the same transaction. Replaying the log from
//!   that entry reproduces the same state: guarded by
//!   `tests::crash::interrupted_flush_leaves_the_old_or_the_new_state`,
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
//!   `tests::crash::interrupted_flush_leaves_the_old_or_the_new_state`,
//!   `tests::crash::large_flush_that_panics_is_rolled_back`,
//!   `tests::crash::large_flush_that_hits_a_disk_error_is_rolled_back`.
//! - Corruption is reported as an error, and never appears as an empty shard or a wrong value. The whole file
//!   is verified when it is opened, and each page again whenever it is read (see `backend`): guarded by
//!   `tests::crash::corrupt_empty_or_foreign_file_is_reported_as_damaged`,
//!   `tests::damage::corruption_of_a_closed_store_is_detected`,
//!   `tests::damage::corruption_of_an_open_file_never_returns_wrong_data`.
//! - An interrupted file creation or snapshot installation leaves the old file, the new file, or no file:
//!   guarded by `tests::crash::interrupted_creation_leaves_a_valid_file_or_none`,
//!   `tests::crash::interrupted_installation_leaves_the_old_or_the_new_file`.
//! - The file is not written while it is being copied, and a received file is verified before it is
//!   installed: guarded by `tests::copies::copying_holds_the_writer_lock`,
//!   `tests::copies::copies_taken_during_flushes_are_consistent`,
//!   `tests::copies::a_damaged_file_is_not_installed`,
//!   `tests::copies::mismatched_or_stale_file_is_rejected_without_changes`.
//! - A read in progress can finish even if an installation replaces the file: guarded by
//!   `tests::copies::reads_in_progress_survive_an_installation`.
//! - The epoch increases exactly when a membership change completes with different members: guarded by
//!   `tests::flushing::epoch_increases_only_when_a_membership_change_completes`.
//! - An entry that cannot be applied stops the store: guarded by
//!   `tests::flushing::an_entry_that_cannot_be_applied_stops_the_store`.
//! - The overflow pieces of a large value exist exactly as long as a version refers to them: guarded by
//!   `tests::large_values::pieces_are_removed_with_the_last_version_that_references_them`.
//! - Keys outside the shard's bounds are invisible: guarded by
//!   `tests::versions::keys_outside_the_shard_are_invisible`.
//! - The change feed delivers every change that a scan of all versions would find: guarded by
//!   `tests::feeds::change_feed_matches_the_model`.
//!
//! ## Relies on
//!
//! The caller applies committed entries in order, one batch at a time. It makes the log durable before a
//! flush writes (the flush calls back at the right moment), waits in `wait_for_memory` for backpressure, and
//! stops the replica when an error requires it. The disk abstraction must keep its documented guarantees. The
//! store does not decide when to flush, sweep, copy or install, and it knows nothing about Raft or peers.
//!
//! ## The file
//!
//! | table | contents |
//! | --- | --- |
//! | `latest` | maps a key to its newest version: flags, timestamp, optional expiry, value (or tombstone) |
//! | `history-N` | a *run*: maps (key, complemented timestamp) to the time of replacement and the version |
//! | `pieces` | maps a number to one piece of a large value; the version names its first piece (see `pieces`) |
//! | `meta` | the header: format, state, applied log id, membership, last uniform membership, counts, runs |
//! | `inherited-parts` | in the child of a split, until its first flush: rows written while its file was built |
//!
//! A flush writes the newest versions into `latest`. It writes the versions that they replace into a new
//! history run, in key order, unless the watermark has already made them obsolete. A run is dropped as a
//! whole, with the pieces of its values, once the watermark *stored in the file* reaches the run's highest
//! replacement timestamp. A read at T searches the runs whose highest replacement timestamp exceeds T. Each
//! version in a run is valid from its own timestamp until its replacement timestamp, so a sweep can remove a
//! tombstone from `latest` without resurrecting the deleted value.
//!
//! ## Durability and crash safety
//!
//! - *Flush*: the store freezes the memtable and the state under the applier lock, and waits for the log to
//!   sync. It then commits several non-durable redb transactions, followed by a durable one that makes all of
//!   them durable. A crash before that commit leaves the file unchanged, and the log still holds all later
//!   entries, because it is purged only up to the entry that a flush returned. After an error in the middle
//!   of a flush, nothing more is written to the file. After a crash that follows the commit, the log reaches
//!   at least as far as the file. Finally, an empty transaction frees pages; if a crash prevents it, the next
//!   transaction frees them.
//! - *Split*: most of the child shard's file is written before the split. The rows written since then stay in
//!   the child's memory until its first flush merges them into the main tables. Because their keys are
//!   scattered, they are first appended to a side table, while the child already serves requests. Until that
//!   is done, the file has a temporary name and nothing is flushed, so the log holds all of the child's
//!   writes. After a crash the file is rebuilt from the parent's rows, which are retained until then: guarded
//!   by `tests::splits::child_serves_requests_before_its_file_is_complete`.
//! - *Compaction*: a flush that writes a new file and renames it over the old one (see `compaction`): guarded by
//!   `tests::compactions::interrupted_compaction_leaves_the_old_or_the_new_state`.
//! - *Creation*: the file is created under a temporary name and then renamed, so a file with the final name
//!   can always be opened.
//! - *Copy*: the file is copied under the writer lock, and therefore between transactions. The copy is
//!   verified before it is returned, but not synced, because its consumer starts over after a crash.
//! - *Installation*: the received file is verified page by page, closed and synced. It is then renamed over
//!   the old file, and the directory is synced. A crash before the rename leaves the old file, and the
//!   received file is removed when the store is next opened. A crash after the rename leaves either file,
//!   which is safe because the log has not been purged yet.
//! - *Sweep*: a single transaction removes only data that the watermark in the same file has made obsolete,
//!   so a log replay from this file sees the same data as the original application did.
//!
//! ## Locks
//!
//! The lock order is: the *writer* lock (held for one flush, compaction, sweep, copy or installation), the *applier* lock
//! (held for a whole batch), and the *view* lock (held for a few hundred rows at a time). Readers take only
//! the view lock.

#![forbid(unsafe_code)]

mod budget;
mod cache;

mod version_chain;

mod row_arena;

pub mod record;
mod recent_writes;
mod order_key;
mod memtable;
mod memtable_stack;

mod dirty;
mod block_checksums;

mod backend;
mod engine;

mod error;
mod pieces;
mod read_snapshot;

mod overlay;
mod extract;
mod flush_writer;

mod file;

mod compaction_policy;
mod split_catch_up;
mod split_backlog;
mod feed;
mod deletions;
mod writer;
mod handle;

mod apply;
mod copy;
mod store_snapshot;
mod changes;
mod checksum;
mod digest;
mod compaction;
mod flush;
mod read;
mod locks;
mod idle;
mod split_copy;
mod split_child;
mod merge;

pub use apply::{CommittedEntry, CommittedPayload};
pub use budget::MemoryBudget;
pub use cache::{CacheBudget, FILE_MIN_BYTES as CACHE_MIN_BYTES};
pub use changes::{ChangeQuery, PendingChanges};
pub use checksum::{BYTES_MAX as CHECKSUM_MAX_BYTES, ChecksumPage, KEYS_MAX as CHECKSUM_KEYS_MAX};
pub use compaction_policy::COMPACTION_MAX_BYTES;
pub use copy::{FileCopy, inspect};
pub use deletions::{Deletion, Deletions};
pub use digest::Digest;
pub use error::StoreError;
pub use feed::{CHANGE_CACHE_MAX_BYTES, ChangeListener, FeedBudget};
pub use file::catches_panics;
pub use flush::FlushKind;
pub use handle::{COPY_SUFFIX, DurableState, FILE_NAME, RECEIVED_SUFFIX, Store, StoreOptions, StoreStats};
pub use read::{RecentChanges, ScanOptions, ScanPage};
pub use split_child::{UnwrittenRows, is_incomplete_child, remove_incomplete_child, shorten_hidden_key};
pub use writer::OpenFile;

#[cfg(test)]
mod tests;
