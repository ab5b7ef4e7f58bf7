//! # Raft replication of shards
//!
//! [`raft`] adapts openraft to the write-ahead log, the store and the network. A [`replica`] combines one Raft group
//! with its log and store, and serves the reads and writes of one shard. [`shards`] holds all replicas of a node.
//! A [`gate`] admits a shard's requests, and [`stages`] times them. [`scrub`] verifies replicas, and [`damage`] records
//! what is found.
//!
//! openraft is generic, so the compiler generates its code in this crate. Crates above it call
//! [`raft::group::Group`] instead of openraft, and so do not compile that code again.

#![forbid(unsafe_code)]

pub mod stages;
pub mod gate;
pub mod raft;
pub mod replica;
pub mod damage;
pub mod shards;
pub mod scrub;
mod link;
