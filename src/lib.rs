//! # NodeNomad
//!
//! A distributed, sharded, strongly consistent key-value database in one executable. The key space is divided
//! into ranges called *shards*. Each shard is a Raft group with replicas on several nodes, and can migrate to
//! other nodes while it serves reads and writes.
//!
//! **For applications:** [`client`] is the client library. Connect with [`client::Client::open`], and use
//! [`client::Client::txn`] to change any keys atomically. Its argument and result types are in [`model`]
//! (keys, timestamps) and [`net`] (addresses, identities). [`sql`] runs queries over JSON values, with the
//! expressions of [`query`]. The modules that are internal to the executable are hidden from this documentation.
//!
//! A program that needs only the library can set `default-features = false`, which leaves out the
//! server and its dependencies.
//!
//! **For contributors:** `ls src` shows the architecture. Each folder is a crate, `nodenomad-FOLDER`, and
//! this crate only re-exports them. A crate's `mod.rs` describes its purpose, its guarantees and its
//! dependencies.
//!
//! | folder | contents |
//! |---|---|
//! | `macros` | an attribute that compiles an `async fn` only once |
//! | `model` | pure rules: how log entries change a shard, where replicas belong, and how they migrate |
//! | `query` | pure expressions over JSON values: parser, evaluator and aggregates |
//! | `net` | identities, transports (QUIC and simulated), RPC and messages |
//! | `schema` | pure rules of schemas: parsing, validation, evolution and index entries |
//! | `client` | the client library: routing, retries, reads, writes and transactions |
//! | `graph` | property graphs, traversals and the Cypher subset, on top of `client` |
//! | `node` | the server; `machine`, `wal`, `runs`, `store`, `memory_table` and `replication` inside it are crates of their own |
//! | `sql` | the SQL subset: parser, planner and executor, and materialized views |
//! | `view` | view models and their wording, for the command line, the monitor and the HTTP gateway |
//! | `admin` | each administrative operation, for the command line, the monitor, REST and gRPC |
//! | `gateway` | the Redis protocol, REST, gRPC, GraphQL and the web console; the folders inside it are crates of their own |
//! | `outbox` | writes without a quorum: their storage, delivery and CRDT rules; it builds on `gateway` |
//! | `backup` | backup and restore |
//! | `tui` | the terminal monitor |
//! | `services` | the background work of a node, which the server and the simulation start alike |
//! | `cmd` | the command line |
//!
//! Dependencies point one way:
//! `model <- net <- {client | node} <- view <- admin <- {gateway | backup | tui} <- services <- cmd <- main`.
//! `client` and `node` never import each other. Inside a crate, a file imports only the modules that `mod.rs` lists
//! above it. The tests in `tests/rules` check both rules.
//!
//! Nondeterminism enters through five abstractions, each with a real and a simulated implementation: the
//! network ([`net::transport`]), the disk (`node::disk`), time (`tokio::time` and `node::wall_clock`),
//! randomness ([`net::rng`]) and threads ([`net::exec`]). The same code therefore runs in deterministic
//! simulation, where a seed determines the whole run.
//!
//! ## Glossary
//!
//! - *Shard*: a range of keys with its own Raft group. *Replica*: a copy of a shard on one node. *Leader*:
//!   the replica that handles a shard's writes and linearizable reads.
//! - *Meta shard*: shard 0, which stores the cluster metadata. Its leader manages the whole cluster.
//! - *Map*: records which shard owns which keys, and where its replicas are. *Epoch*: a counter that
//!   increases when a shard's bounds or members change. *Ring*: orders the candidate nodes for a shard's
//!   replicas.
//! - *Job*: a multi-step change to shards. *Migration*: a job that moves a replica, as presented to users.
//! - *Timestamp* (`stamp` in field names): the hybrid logical clock value of a write. *Ceiling*: an upper
//!   bound on the timestamps at which reads have been served. *Watermark*: the timestamp at and below which
//!   old versions may be garbage-collected.
//! - *Memtable*: the applied writes that are held in memory. *Flush*: writes the memtable to the shard's
//!   files, after which those log entries can be purged. *Run*: an immutable file of sorted rows. *Compaction*:
//!   merges runs, and discards the versions that no read can see.

#![forbid(unsafe_code)]

#[doc(inline)]
pub use {nodenomad_client as client, nodenomad_graph as graph, nodenomad_sql as sql};

// `query`, `model` and `net` list the modules of release 0.3.0 by name. A newer module of their crates stays internal, so its
// types can gain fields and variants without breaking a program.

/// Expressions over JSON values: the parser, the evaluator and the aggregates that the query languages share.
pub mod query {
    #[doc(inline)]
    pub use nodenomad_query::{
        Accumulator, Aggregate, AggregateKind, BinaryOp, Case, DecodeError, Dialect, EvalError, Expr,
        Extension, Function, Grouping, Groups, NESTING_MAX, OPERANDS_MAX_BYTES, Output, PageBuilder,
        PageData, Parameters, Parser, Program, ScannedRow, Scope, StoredValue, SyntaxError, TEXT_MAX_BYTES,
        Token, TokenKind, UnaryOp, Value, WORK_MAX_BYTES, Warning, WarningKind, WorkBudget, codec, json,
    };
}

/// The cluster's data types and deterministic logic, without any I/O.
///
/// Applications mostly need [`key`](model::key) for keys and ranges, [`time`](model::time) for timestamps, and
/// [`id`](model::id) for the IDs of nodes and shards.
pub mod model {
    #[doc(inline)]
    pub use nodenomad_model::{
        access, admission, assign, backup, backup_runs, capacity, checksum, class, cluster_time, collection,
        config, dedup, evaluate, feed, fence, forecast, formation, glob, history, id, incarnation, job, key,
        label, latency, leadership, load_history, locality, map, materialized, membership, memory, placement,
        retention, ring, row, script, setting_history, sizing, stages, state, system, text, tier, tiering,
        time, timeline, token, trace_parent, txn, version, why, wire, workload,
    };
}

/// Authenticated connections and remote procedure calls.
///
/// Applications mostly need [`identity`](net::identity) for certificates, [`transport`](net::transport) for addresses,
/// and [`wire`](net::wire) for the messages of administrative requests.
pub mod net {
    #[doc(hidden)]
    pub use nodenomad_net::{commit_delay, fair_semaphore, http, listener};
    #[doc(inline)]
    pub use nodenomad_net::{
        exec, happy_eyeballs, identity, io_digest, kind, peers, renewal, rng, rpc, tls, transport, wire,
    };

    /// Fault points, planted bugs and knobs for deterministic simulation. Only tests activate them.
    pub mod fault {
        #[doc(hidden)]
        pub use nodenomad_net::fault::{Armed, arm, disarm};
        #[doc(inline)]
        pub use nodenomad_net::fault::{Bug, ENABLED, Knob, Point, cached_if_planted, knob};

        // As in release 0.2.0, these functions are `const` unless the feature `simulation` is enabled.
        #[cfg(feature = "simulation")]
        #[doc(inline)]
        pub use nodenomad_net::fault::{fault, planted};

        /// Returns `false`. Only a simulation fires fault points.
        #[cfg(not(feature = "simulation"))]
        pub const fn fault(_: Point) -> bool {
            false
        }

        /// Returns `false`. Only a simulation plants bugs.
        #[cfg(not(feature = "simulation"))]
        pub const fn planted(_: Bug) -> bool {
            false
        }
    }
}

#[cfg(feature = "server")]
#[doc(hidden)]
pub use {nodenomad_backup as backup, nodenomad_cmd as cmd, nodenomad_node as node, nodenomad_tui as tui};

/// The protocol gateways, and the code that they share.
#[cfg(feature = "server")]
#[doc(hidden)]
pub mod gateway {
    pub use nodenomad_gateway::*;
    pub use nodenomad_redis as redis;
}

/// Compiles the manual's example of a transaction as a doctest.
#[cfg(doctest)]
#[doc = include_str!("../docs/transactions.md")]
struct TransactionsPage;
