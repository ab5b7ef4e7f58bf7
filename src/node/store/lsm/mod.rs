//! # A partitioned log-structured merge tree
//!
//! A replica divides its keys into *partitions*. Each partition has a stack of
//! immutable runs ([`nodenomad_runs`]), newest first. The *manifest* lists the partitions and their runs. It is stored in
//! the replica's redb file together with the replicated state, so one redb transaction is the only commit point.
//!
//! | operation | writes | module |
//! |---|---|---|
//! | flush | one run on top of each partition that has new rows | `flush` |
//! | compaction | one run in place of several, or one for each part of a large partition | `compaction` |
//! | split | hard links to the parent's runs, with narrower bounds | `manifest` |
//! | merge | hard links to the right neighbor's runs, under new numbers | `manifest` |
//! | snapshot transfer | the sender's files, byte for byte | `transfer` |
//!
//! ## Invariants and what guards each
//!
//! - Runs and their directory entries are durable before the manifest that lists them: guarded by
//!   `node::store::tests::interruptions::interrupted_flush_leaves_the_old_or_the_new_runs`.
//! - A compaction changes no replicated state, and survives an interruption: guarded by
//!   `node::store::tests::interruptions::interrupted_compaction_changes_no_state`.
//! - An installation is one rename, after all files are durable: guarded by
//!   `node::store::tests::interruptions::interrupted_installation_leaves_the_old_or_the_new_runs`.
//! - A run outlives its readers, bounds never widen, a compaction replaces exactly its inputs at the durable watermark,
//!   only a full compaction drops tombstones, and a missing or corrupt run is never taken for empty: guarded by
//!   `node::store::tests::safety_rules::every_planted_bug_is_detected`,
//!   `node::store::tests::simulation::sorted_runs_survive_crashes_splits_and_merges`.
//! - A manifest has ascending partitions that cover all keys: guarded by the check in `manifest::load`.
//!
//! ## Relies on
//!
//! Each version that a flush writes is newer than the stored versions of its key. At most one compaction of a replica
//! is in progress. The statistics (`summary`) are partly estimates, so they decide only when work is done, and never
//! which rows are read or kept.

pub mod summary;
pub mod directory;
pub mod manifest;
pub mod builder;
pub mod flush;
pub mod compaction;
pub mod snapshot;
pub mod engine;
pub mod transfer;
