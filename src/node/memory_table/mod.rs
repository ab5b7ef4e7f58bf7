//! # The memory tier: a bounded in-memory table on the leader of a shard
//!
//! The rows of a class with `storage=memory` are neither logged nor replicated. **A read returns the latest
//! acknowledged write, a concurrent write, or nothing. It never returns an older value.** Formally, each key is
//! linearizable if the loss of a row counts as a delete. The shard keeps its Raft group, for elections and for the
//! replicated [`nodenomad_model::shard::tier::TierState`].
//!
//! ## Serving a request
//!
//! 1. The leader confirms its leadership with a round that began after the request arrived. The request therefore
//!    arrived before any later leader was elected, and can be ordered before that election.
//! 2. It locks the replica's [`Slot`], and opens the [`Table`] of the confirmed term. A new term starts empty.
//! 3. The table executes the request. Nothing can fail or wait after this point, so a timeout has changed nothing.
//!
//! Each table has an ID, and every write names it. A client whose earlier attempt may have been executed keeps naming
//! that table, so a later table never executes the write again. Within a table, retries are deduplicated.
//!
//! ## Handover
//!
//! Before a planned leadership transfer, the leader of term T copies its table to the successor while it keeps
//! serving. Rows that change after they were copied are copied again. The leader then *releases* the table: it closes
//! the table for the rest of term T, and only afterward sends the last changes and the deduplication table. The
//! successor adopts a released copy, including its ID, only if it leads exactly term T+1. A term has one leader, so no
//! other table has served these keys in between. A copy does not need all rows, so a slow copy is cut short.
//!
//! ## Invariants and what guards each
//!
//! - A deposed leader serves nothing: guarded by `cluster::memory_tier::sequences::deposed_leader_serves_nothing`.
//! - A table belongs to one term: guarded by `cluster::memory_tier::sequences::new_term_starts_empty`.
//! - A write is executed at most once: guarded by `cluster::memory_tier::sequences::retry_cannot_reach_a_later_table`,
//!   `cluster::memory_tier::sequences::retry_after_a_handover_gets_its_first_result`,
//!   `tests::evicted_request_is_not_executed_again`.
//! - An adopted copy has no outdated row: guarded by `tests::copy_of_a_changing_table_is_exact`,
//!   `cluster::memory_tier::sequences::released_table_executes_nothing`,
//!   `cluster::memory_tier::sequences::eviction_reaches_the_copy`,
//!   `cluster::memory_tier::sequences::cancelled_copy_is_not_adopted`,
//!   `cluster::memory_tier::sequences::release_is_final`,
//!   `cluster::memory_tier::sequences::only_the_next_term_adopts`.
//! - Rows that a split took away never return: guarded by
//!   `cluster::memory_tier::sequences::merge_does_not_revive_rows`, `tests::missed_splits_drop_all_rows`.
//! - A table stays within its limit: guarded by `tests::table_matches_the_model`,
//!   `tests::tables_share_the_budget_of_the_node`.
//!
//! This crate performs no I/O, reads no clock and takes no lock. The replica confirms leadership and sends the copy.

#![forbid(unsafe_code)]

mod budget;
mod usage;
mod rows;
mod retries;
mod backlog;
mod table;
mod execute;
mod copy;
mod slot;

pub use backlog::BACKLOG_MAX_BYTES;
pub use budget::{TableBudget, TableCounts};
pub use copy::{CopyFailed, NextChunk};
pub use execute::REPLY_MAX_BYTES;
pub use retries::RESULTS_MAX;
pub use rows::{ROW_OVERHEAD_BYTES, row_cost};
pub use slot::{Closed, Slot};
pub use table::{Policy, Table};

#[cfg(test)]
mod tests;
