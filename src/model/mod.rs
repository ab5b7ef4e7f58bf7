//! # Data model and deterministic logic
//!
//! This crate defines the cluster's data types and state machines without any I/O: keys and ranges,
//! timestamps, how a log entry changes a shard, which shard owns each key, where replicas should be placed,
//! and how they are migrated.
//!
//! | topic | modules |
//! |---|---|
//! | stored data | [`id`], [`key`], [`time`], [`row`]; [`wire`] has the stored protobuf messages |
//! | structured values | [`collection`]: hashes, lists, sets, sorted sets, streams |
//! | the replicated state machine of a shard | [`evaluate`]; [`dedup`] for idempotent retries, [`txn`] for transactions, [`fence`] for changes of the write rules, [`retention`] for MVCC garbage collection |
//! | time and node identity despite faulty machines | [`cluster_time`], [`incarnation`] |
//! | cluster metadata | [`system`] defines its keys, [`map`] is its in-memory form; [`config`] has settings, [`version`] the cluster version, [`token`] join tokens, [`access`] permissions, [`work_owner`] the owners of views and backups |
//! | options of key prefixes | [`class`]; [`tier`] is a shard's storage tier |
//! | target placement of replicas | [`ring`] and [`assign`]; [`voters`] is their number; [`locality`] names regions and zones, and [`label`] the kinds of nodes |
//! | scheduling decisions | [`balance`] for load and size, [`placement`] for replicas, [`leadership`], [`fitness`] and [`workload`] for leaders, [`sizing`] for splits and merges, [`tiering`] for idle shards; [`membership`] decides which nodes can be removed, [`forecast`] predicts the effects, [`migration_target`] proposes where to move a replica |
//! | founding and joining a cluster with a shared secret | [`formation`] |
//! | crash-safe execution of those decisions | [`job`], [`copy_pass`] and [`link_merge`]; [`stall`] detects jobs without progress; [`recovery`] rebuilds a shard without a quorum |
//! | whether a node can commit | [`progress`] |
//! | finding and replacing damaged replicas | [`scrub`] |
//! | bulk changes of data | [`bulk`] plans them, and [`data_job`] lets the cluster run and undo them; [`delete_record`] protects later deletes |
//! | rolling restarts | [`can_stop`] |
//! | memory budgets of a node | [`memory`] |
//! | limits of large shards | [`shard_size`], [`log_retention`] |
//! | status reports and diagnostics | [`state`], [`why`], [`job_summary`], [`latency`], [`capacity`] |
//! | latency and overload of requests | [`stages`], [`trace_parent`], [`admission`], [`shared_write`] |
//! | records of past operation | [`load_history`], [`timeline`], [`setting_history`], [`setting_undo`], [`backup_runs`] |
//! | transaction scripts and name patterns | [`script`], [`glob`] |
//! | encoding of text files | [`text`] |
//! | numbers in messages | [`wording`] |
//! | several versions of a key in one commit | [`layers`] |
//! | ordered change feeds | [`feed`] |
//! | distributed locks and their queues | [`lock`] |
//! | consistency checks of client histories | [`history`] |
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
pub mod incarnation;
pub mod time;
pub mod cluster_time;
pub mod key;
pub mod materialized;
pub mod row;
pub mod checksum;
pub mod collection;
pub mod feed;
pub mod version;
pub mod delete_record;
pub mod dedup;
pub mod txn;
pub mod layers;
pub mod fence;
pub mod retention;
pub mod memory;
pub mod tier;
pub mod evaluate;
pub mod system;
pub mod config;
pub mod class;
pub mod locality;
pub mod label;
pub mod map;
pub mod token;
pub mod access;
pub mod bulk;
pub mod work_owner;
pub mod backup;
pub mod data_job;
pub mod backup_runs;
pub mod setting_history;
pub mod setting_undo;
pub mod ring;
pub mod assign;
pub mod voters;
pub mod shard_size;
pub mod log_retention;
pub mod placement;
pub mod progress;
pub mod fitness;
pub mod leadership;
pub mod workload;
pub mod sizing;
pub mod tiering;
pub mod membership;
pub mod formation;
pub mod forecast;
pub mod balance;
pub mod job;
pub mod copy_pass;
pub mod link_merge;
pub mod stall;
pub mod scrub;
pub mod recovery;
pub mod history_cut;
pub mod migration_target;
pub mod state;
pub mod can_stop;
pub mod why;
pub mod latency;
pub mod stages;
pub mod trace_parent;
pub mod admission;
pub mod shared_write;
pub mod load_history;
pub mod capacity;
pub mod timeline;
pub mod job_summary;
pub mod text;
pub mod script;
pub mod glob;
pub mod lock;
pub mod history;
