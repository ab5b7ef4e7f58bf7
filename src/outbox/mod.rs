//! # The outbox: writes without a quorum, delivered exactly once
//!
//! Under a prefix with `writes=available`, any node accepts writes, stores them on its disk, and commits them through
//! Raft when it can, like Bayou's tentative writes (Terry et al., 1995). The data keeps its ordinary format, and the
//! shards know nothing of the outbox.
//!
//! | subject | modules |
//! |---|---|
//! | pure rules | [`mod@write`] validates; `vector` decides what a write has observed; `rules` applies it to `rows` |
//! | transactions | `keys` of the hidden rows; `transaction` loads and writes them; `merge` runs Lua |
//! | lanes | [`lane_file`] on disk, `lanes` in memory; `writer` changes both |
//! | tasks | `delivery`, `copy`, `floor` |
//! | requests | `accept`, `overlay`, `operator`; `service` dispatches them |
//!
//! ## Protocol
//!
//! 1. **Store first.** A *lane* is a numbered sequence of one node's operations on one key range. Every write is synced
//!    to a lane before anything else happens. A restart, a split, a merge or a full file opens a new lane, whose header
//!    names the earlier lanes that it overlaps. It is delivered after them.
//! 2. **Deliver in a transaction.** The transaction reads the lane's *progress row*, executes the next operations and
//!    advances the row. Two deliveries of the same operations conflict, and an unknown outcome is resolved by reading
//!    the row again.
//! 3. **Answer.** The client gets *committed* if delivery finishes within `accept_after`. Otherwise the node copies the
//!    lane to a second node, if it can reach one, and answers *accepted*. The second node delivers its copy if the
//!    progress row stops advancing.
//! 4. **Raise the floor.** Each node has a *floor* row, below which all its lanes are delivered. The transaction that
//!    raises the floor deletes their progress rows, and every delivery reads the floor.
//!
//! An operation that cannot take effect moves to the dead-letter queue in the transaction that advances the row.
//!
//! ## Invariants and what guards each
//!
//! - An operation takes effect at most once: guarded by
//!   `cluster::outbox::delivery::a_lost_commit_response_counts_once`,
//!   `cluster::outbox::delivery::two_nodes_deliver_one_lane_once`,
//!   `cluster::outbox::delivery::the_floor_stops_a_returning_copy`.
//! - An acknowledged operation is delivered or dead-lettered while one of its copies survives: guarded by
//!   `cluster::outbox::random::counters_and_lists_are_exact_under_partitions_and_crashes`.
//! - One node's operations on a key take effect in order: guarded by
//!   `cluster::outbox::delivery::a_lane_waits_for_earlier_lanes`.
//! - A remove deletes only the adds that it observed: guarded by `rules::tests::sets_match_a_naive_or_set`.
//! - Corrupt operations are reported, and never skipped without an operator: guarded by
//!   `cluster::outbox::delivery::corrupt_operations_are_reported`.
//! - Metadata does not accumulate: guarded by `rules::tests::metadata_stays_bounded`,
//!   `cluster::outbox::random::progress_rows_do_not_accumulate`.
//!
//! The outbox relies on the schema fence to keep other writers off the prefix. A node that has never stored an
//! available write has no outbox directory, no connection and no timer.

#![forbid(unsafe_code)]
// The future of a request nests deeply, and the compiler recurses to compute its layout.
#![recursion_limit = "256"]

pub mod keys;
pub mod write;
mod vector;
mod rows;
mod rules;
mod merge;
mod transaction;
pub mod lane_file;
mod lanes;
mod state;
mod overlay;
mod copy;
mod floor;
mod delivery;
mod writer;
mod accept;
mod operator;
mod service;

pub use merge::{MERGE_SOURCE_MAX_BYTES, MERGE_TIME_MAX};
pub use overlay::OVERLAY_MAX_BYTES;
pub use service::Recovery;
pub use state::OUTBOX_MAX_BYTES;
