//! # The storage node
//!
//! One member of the cluster, and the only component that stores data. It builds on six crates in this folder:
//!
//! | crate | contents |
//! |---|---|
//! | `machine` | disks, clocks, encryption at rest, and the node's identity |
//! | `wal` | one write-ahead log for all shards |
//! | `runs`, `store` | files of sorted rows; a memtable and sorted runs for each shard |
//! | `memory_table` | the rows of a shard in the memory tier |
//! | `replication` | Raft; a replica combines it with the log and a store |
//!
//! Its own modules are, from the bottom up:
//!
//! | module | contents |
//! |---|---|
//! | [`outbox`], [`readiness`] | the link to the outbox of available writes; the reasons why the node is not ready |
//! | [`counters`] | what handlers count for metrics and reports |
//! | [`space`] | disk space |
//! | [`metadata_view`] | the local cache of the cluster metadata |
//! | [`liveness`] | failure detection, failover, and idle shards |
//! | [`upkeep`] | flushes, compactions, and changes of the storage tier |
//! | [`meta`] | the tasks that act on the cluster metadata, and the controller that runs on its leader |
//! | [`joining`] | how a directory becomes a member |
//! | [`features`] | transactions, watches, publish/subscribe, authentication and auditing |
//! | [`serve`], [`metrics`] | request handling; Prometheus metrics |
//! | [`run`] | startup, background work and shutdown |
//!
//! ## The path of a write
//!
//! client → (QUIC) → [`serve`] → the replica's proposer, which batches writes into one entry → Raft → the write-ahead
//! log, synced on this node and on a quorum → committed → applied to the store's memtable on every replica → response.
//! The memtable is flushed later, in the background.
//!
//! A write is acknowledged only after it is on the disks of a quorum. A linearizable read returns only data
//! that a quorum confirmed after the request arrived. A failed disk operation stops the node.
//!
//! The crate relies on [`nodenomad_model`] for all domain rules and on [`nodenomad_net`] for peer identities.
//! It does not print, read environment variables or depend on the working directory.

#![forbid(unsafe_code)]
// The future of a request nests deeply, and the compiler recurses to compute its layout.
#![recursion_limit = "256"]

pub mod outbox;
pub mod readiness;
pub mod counters;
pub mod space;
pub mod metadata_view;
pub mod liveness;
pub mod upkeep;
pub mod meta;
pub mod joining;
pub mod features;
pub mod serve;
pub mod metrics;
pub mod run;
