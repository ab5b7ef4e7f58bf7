//! # NodeNomad
//!
//! A distributed, sharded, strongly consistent key-value database in one executable. The key space is divided
//! into ranges called *shards*. Each shard is a Raft group with replicas on several nodes, and can migrate to
//! other nodes while it serves reads and writes.
//!
//! **For applications:** [`client`] is the client library. Connect with [`client::Client::open`], and use
//! [`client::Client::txn`] to change any keys atomically. Some of its argument and result types are in [`model`]
//! (keys, timestamps) and [`net`] (addresses, identities). [`graph`] stores property graphs, and [`sql`] runs queries
//! over JSON values, with the expressions of [`query`]. The library exports nothing of the server.
//!
//! A program that needs only the library can set `default-features = false`, which leaves out the
//! server and its dependencies.
//!
//! **For contributors:** `ls src` shows the architecture. Each folder is a crate, `nodenomad-FOLDER`, and
//! this crate only re-exports what applications use. A crate's `mod.rs` describes its purpose, its guarantees and its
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
//! network (`net::transport`), the disk (`node::machine::disk`), time (`tokio::time` and `node::machine::wall_clock`),
//! randomness (`net::rng`) and threads (`net::exec`). The same code therefore runs in deterministic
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

// These modules list only the items that the signatures of the three crates above need. Their paths are part of the
// API, and need not follow the folders of the internal crates.

/// Expressions over JSON values: the parser, the evaluator and the aggregates that the query languages share.
pub mod query {
    #[doc(inline)]
    pub use nodenomad_query::{
        Accumulator, Aggregate, AggregateKind, BinaryOp, Builtin, Case, DecodeError, Dialect, EvalError,
        Expr, Extension, Function, Grouping, Groups, NESTING_MAX, OPERANDS_MAX_BYTES, Output, PageBuilder,
        PageData, Parameters, Parser, Program, ScannedRow, Scope, StoredValue, SyntaxError, TEXT_MAX_BYTES,
        Token, TokenKind, UnaryOp, Value, WORK_MAX_BYTES, Warning, WarningKind, WorkBudget, codec, json,
    };
}

/// The data types in the arguments and results of [`client`], [`graph`] and [`sql`].
pub mod model {
    /// Keys, ranges of keys, and their limits.
    pub mod key {
        #[doc(inline)]
        pub use nodenomad_model::data::key::{
            Database, KEY_MAX_BYTES, Key, KeyError, KeyRange, VALUE_DEFAULT_MAX_BYTES, VALUE_MAX_BYTES,
        };
    }

    /// The timestamps of versions and snapshots.
    pub mod time {
        #[doc(inline)]
        pub use nodenomad_model::clock::time::Timestamp;
    }

    /// The kinds of stored rows.
    pub mod row {
        #[doc(inline)]
        pub use nodenomad_model::data::row::RowKind;
    }

    /// The checksum of a range.
    pub mod checksum {
        #[doc(inline)]
        pub use nodenomad_model::data::checksum::Checksum;
    }

    /// Data classes, which decide how the keys under a prefix are stored, written and read.
    pub mod class {
        #[doc(inline)]
        pub use nodenomad_model::metadata::class::{
            Class, ClassError, Classes, Conflict, Evict, Placement, PrefixClass, Preset, Reads, Span,
            Storage, Tier, Writes,
        };
    }

    /// The IDs of nodes, shards and replicas.
    pub mod id {
        #[doc(inline)]
        pub use nodenomad_model::id::{NodeId, ParseIdError, ReplicaId, ShardId};
    }

    /// The version of the rules and formats that a cluster uses.
    pub mod version {
        #[doc(inline)]
        pub use nodenomad_model::version::ClusterVersion;
    }

    /// The stored records of schemas, and the reasons for which a shard refuses a write.
    pub mod wire {
        #[doc(inline)]
        pub use nodenomad_model::wire::{
            FieldName, IndexRecord, Owner, Refusal, SchemaProgress, SchemaRecord,
        };
    }
}

/// The network types in the options and errors of [`client`].
pub mod net {
    /// Certificates and their keys.
    pub mod identity {
        #[doc(inline)]
        pub use nodenomad_net::identity::{Identity, IdentityError, Peer, Validity};
    }

    /// Addresses, and the network that a client uses.
    pub mod transport {
        #[doc(inline)]
        pub use nodenomad_net::transport::{Address, ConnectError, Transport};

        /// The QUIC transport.
        pub mod quic {
            #[doc(inline)]
            pub use nodenomad_net::transport::quic::BindError;
        }
    }

    /// The errors of calls.
    pub mod rpc {
        #[doc(inline)]
        pub use nodenomad_net::rpc::CallError;
    }

    /// The codes with which a node refuses a request.
    pub mod wire {
        #[doc(inline)]
        pub use nodenomad_net::wire::FailureCode;
    }

    /// The executor of background tasks.
    pub mod exec {
        #[doc(inline)]
        pub use nodenomad_net::exec::Exec;
    }

    /// The random number generator.
    pub mod rng {
        #[doc(inline)]
        pub use nodenomad_net::rng::Rng;
    }
}

/// Compiles the manual's example of a transaction as a doctest.
#[cfg(doctest)]
#[doc = include_str!("../docs/transactions.md")]
struct TransactionsPage;
