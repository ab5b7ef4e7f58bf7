//! # The B-tree engine of cluster versions 1 to 3
//!
//! All rows of a replica are in its redb file. A replica uses this engine until its shard has cluster version 4, so
//! that an upgrade can be rolled back, and is then converted to sorted runs.
//!
//! | table | contents |
//! | --- | --- |
//! | `latest` | maps a key to its newest version: flags, timestamp, optional expiry, value (or tombstone) |
//! | `history-N` | a *history run*: maps (key, complemented timestamp) to the time of replacement and the version |
//! | `pieces` | maps a number to one piece of a large value; the version names its first piece (see `pieces`) |
//! | `inherited-parts` | only read: rows that releases up to 0.3 leave in the child of a split until its first flush |
//!
//! A flush writes the newest versions into `latest`. It writes the versions that they replace into a new history run,
//! in key order, unless the watermark has already made them obsolete. A history run is dropped as a whole, with the
//! pieces of its values, once the watermark *stored in the file* reaches its highest replacement timestamp. A read at T
//! searches the history runs whose highest replacement timestamp exceeds T. Each version there is valid from its own
//! timestamp until its replacement timestamp, so a tombstone can leave `latest` without resurrecting the deleted value.
//!
//! A *sweep* is one bounded step of garbage collection. Its single transaction removes only data that the watermark in
//! the same file has made obsolete, so a log replay from this file sees the same data as the original application did.

pub mod engine;
pub mod pieces;
pub mod read_snapshot;
pub mod overlay;
mod extract;
mod flush_writer;
pub mod file;
pub mod lazy;
pub mod parent_snapshot;
pub mod compaction_policy;
