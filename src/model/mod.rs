//! # Data model and deterministic logic
//!
//! This crate defines the cluster's data types and state machines without any I/O: keys and ranges,
//! timestamps, how a log entry changes a shard, which shard owns each key, where replicas should be placed,
//! and how they are migrated.
//!
//! | module | contents |
//! |---|---|
//! | [`wire`], [`id`], [`version`] | the stored protobuf messages, typed IDs, and the cluster version |
//! | [`reason`], [`wording`] | the reasons of errors, and numbers in messages |
//! | [`clock`] | timestamps, and the time that the members agree on |
//! | [`data`] | keys, rows, collections and change feeds |
//! | [`memory`] | the memory budgets of a node |
//! | [`shard`] | the replicated state machine of a shard, with transactions and idempotent retries |
//! | [`metadata`] | the shard map, settings, data classes, permissions and the other records of the meta shard |
//! | [`schedule`] | where replicas and leaders belong, and when shards are split and merged |
//! | [`jobs`] | the crash-safe execution of those decisions, of bulk changes and of repairs |
//! | [`requests`] | admission control, tracing, scripts and locks |
//! | [`reports`] | status, diagnostics, past load, and the checkers of client histories |
//!
//! Guarantees: every function here is pure. Two replicas that call a function with the same arguments get the
//! same result, also after an upgrade, because old behavior is kept under its version number.
//!
//! This crate depends on no other part of the system. It never blocks, reads a clock, generates random
//! numbers, or accesses a file, a socket or a terminal.

#![warn(missing_docs)]
#![forbid(unsafe_code)]

pub mod wire;
pub mod reason;
pub mod wording;
pub mod id;
pub mod version;
pub mod clock;
pub mod data;
pub mod memory;
pub mod shard;
pub mod metadata;
pub mod schedule;
pub mod jobs;
pub mod requests;
pub mod reports;
