//! # Immutable sorted runs
//!
//! The files of a log-structured merge tree with MVCC. A *run* holds versions of keys in sorted order, and never
//! changes. A *stack* is a list of runs, newest first. Its oldest run is the *base*.
//!
//! | task | items |
//! |---|---|
//! | write a run | [`RunWriter`], which returns the [`RunDescription`] for a manifest |
//! | open it | [`Run::open`], with the node's [`RunCache`] |
//! | restrict it to a key range | [`BoundedRun`] |
//! | read a stack | [`get`], [`Merge`] |
//! | pass over large values | [`get_lazy`], [`Merge::next_lazy`] |
//! | look up many keys in order | [`Finger`] |
//! | copy or scrub a file | [`RunStream`], [`HashCheck`] |
//! | read the intact blocks of a damaged run | [`SalvagedRun`] |
//! | decide what to compact | [`policy`] |
//!
//! The module `format` documents the file format.
//!
//! ## Invariants and what guards each
//!
//! - A stack reads like an ordered map of versions, and rows outside a run's bounds are invisible: guarded by
//!   `tests::model::a_stack_matches_the_model`.
//! - Bounds never widen: guarded by `tests::model::bounds_never_widen`.
//! - The rows of a run are sorted: guarded by the check in `writer::add`.
//! - Damage is an error that sets the corruption flag. It never appears as a missing or wrong row: guarded by
//!   `tests::damage::every_corrupt_byte_is_detected`, `tests::damage::every_truncation_is_detected`,
//!   `tests::damage::a_missing_or_swapped_file_is_damaged`, `tests::damage::a_misplaced_block_is_detected`.
//! - A failed step of a merge skips no row: guarded by `tests::damage::a_merge_skips_no_row_after_an_error`.
//! - The cache never returns the block of another run: guarded by
//!   `tests::resources::a_reused_path_does_not_reuse_cached_blocks`.
//! - Cached bytes, open descriptors and a writer's buffers are bounded: guarded by
//!   `tests::resources::the_cache_stays_within_its_shares`, `tests::resources::descriptors_are_bounded`,
//!   `tests::resources::the_writer_streams_its_output`.
//! - The format does not change: guarded by `tests::golden::the_writer_produces_the_golden_file`,
//!   `tests::golden::the_golden_files_are_readable`.
//!
//! ## Relies on
//!
//! In a stack, each version of a key is newer than that key's versions in the runs below it. The timestamp ranges of
//! whole runs may overlap. A run's file keeps its path until the [`Run`] is dropped, because a descriptor can be closed
//! and reopened at any time. The caller keeps the manifest, syncs directories, removes files, and decides which
//! versions are garbage. All calls are synchronous, and this crate uses no threads, clocks or random numbers.

#![forbid(unsafe_code)]

mod error;
mod row;
mod block;
mod filter;
mod format;
mod description;
mod cache;
mod run;
mod lazy;
mod lookup;
mod writer;
mod cursor;
mod bounded;
mod merge;
mod stream;
mod salvage;
pub mod policy;
pub mod fuzzing;

pub use bounded::{BoundedRun, get, get_lazy};
pub use cache::{CacheOptions, CacheUsage, RunCache};
pub use cursor::Direction;
pub use description::{RunDescription, SectionStats};
pub use error::RunError;
pub use format::Section;
pub use lazy::LazyVersion;
pub use lookup::Finger;
pub use merge::Merge;
pub use row::Row;
pub use run::{ReadContext, ReadMode, Run, RunSource};
pub use salvage::{Extent, SalvagedRun};
pub use stream::{HashCheck, RunStream};
pub use writer::{RunWriter, WriterOptions};

#[cfg(test)]
mod tests;
