//! # Partial salvage of damaged replicas
//!
//! Reads the newest rows of a replica whose runs may be damaged, and names the *gaps*: the key ranges in which rows may
//! be missing. A key is *unknown* if the replica cannot tell its newest version. Every unknown key is in a gap. A gap can
//! also contain known keys, because a newer run or a log entry has written them.
//!
//! | step | module |
//! |---|---|
//! | read the file, and find the damaged blocks of its runs | `stored` |
//! | keep the rows that the log writes on top | `replayed` |
//! | evaluate log entries that may depend on unknown keys | `doubts` |
//! | one replica with its log | `replica` |
//! | fill the gaps from other replicas, and keep collections whole | `combination` |
//!
//! ## Invariants and what guards each
//!
//! - An older run never fills a gap, because a deleted value would return: guarded by
//!   `node::store::tests::salvage::a_lost_tombstone_is_reported_and_its_key_is_not_revived`.
//! - Every row of one replica is the newest version of its key, and every omitted key is in a gap: guarded by
//!   `node::store::tests::salvage::each_key_is_right_or_in_a_gap`.
//! - Rows from a replica with a shorter log are marked as stale: guarded by
//!   `node::store::tests::salvage::a_replica_that_is_behind_fills_a_gap_as_stale`.
//! - A collection within one shard comes whole from one log position, or is omitted: guarded by
//!   `node::store::tests::salvage::a_gap_never_cuts_a_collection`.
//!
//! ## Relies on
//!
//! The invariants need an intact redb file, which is verified as a whole. [`ManifestCheck::Skip`] gives them up as a last
//! resort. History is not salvaged. All calls block, and the replayed rows stay in memory.

mod stored;
mod replayed;
mod doubts;
mod replica;
mod combination;

pub use combination::{Combination, Origin, Piece, collection_span, is_paged};
pub use replica::SalvagedStore;
pub use stored::{ManifestCheck, flushed_entry};
