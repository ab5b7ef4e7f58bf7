//! # The storage node
//!
//! One member of the cluster, and the only component that stores data. The folders `machine`, `wal`, `store`,
//! `memory_table` and `replication` are separate crates, which this crate re-exports. From the bottom up:
//!
//! | subject | modules |
//! |---|---|
//! | the machine | [`disk`], [`wall_clock`], [`process`], [`heap`]; [`clock`] issues timestamps; [`storage`] adds encryption and a separate log directory |
//! | node identity | [`member`], [`versions`]; [`incarnation`], [`handshake`] and [`copies`] prevent a node with a rolled-back or copied disk from voting |
//! | durable storage | [`wal`], one write-ahead log for all shards; [`store`], a memtable and sorted runs per shard; `conversion` replaces B-tree files at the start |
//! | the memory tier | [`memory_table`] holds the rows of a shard; [`tier_change`] moves shards between the tiers |
//! | replication | [`raft`]; a [`replica`] combines Raft, log and store for one shard; [`shards`] holds all replicas of the node |
//! | memory and disk space | [`flusher`], [`compactor`], [`space_reclaimer`], [`file_space`], [`disk_space`] |
//! | failure handling | [`stall`] detects a hung disk, [`file_check`] deleted files, and [`scrubber`] damaged replicas, also for the requests in [`scrub_queue`]; [`quorum`] detects an isolated leader; [`handover`] transfers leadership; [`relay`] routes calls around a broken link |
//! | failover | [`suspicion`] detects failed nodes; [`failover`] replaces their leaders before Raft's timeouts expire |
//! | idle shards | [`node_heartbeat`]: idle Raft groups sleep, and node heartbeats replace their heartbeats |
//! | the whole cluster | [`meta`]: cluster metadata and the controller that runs on its leader; [`early_reports`] tells it when a migration can continue |
//! | becoming a member | [`enrollment`] initializes a directory; [`formation`] finds or founds a cluster from a list of peers |
//! | cross-shard features | [`txn`]: transactions; [`change_feed`]: watches; [`pubsub`]: publish/subscribe |
//! | requests and security | [`serve`], [`recent_clients`], [`audit`]; [`authentication`] checks tokens and passwords |
//! | monitoring | [`http`] and [`metrics`], built on [`histogram`], [`request_metrics`] and [`cluster_summary`]; [`history`] keeps past load and events, and [`slow_log`] slow requests |
//! | background work | [`worker`] runs the tasks of the services above this crate; [`worker_states`] holds their states |
//! | readiness | [`readiness`] collects the reasons why a node is not ready; [`catch_up`] is the rule after a start; [`isolation`] says which shards the node cannot commit to |
//! | the node as a whole | [`start`], [`running`]; [`server`] runs a node on real hardware; [`inspect`] checks the files of a stopped node |
//!
//! ## The path of a write
//!
//! client → (QUIC) → [`serve`] → the [`replica`]'s proposer, which batches writes into one entry → [`raft`] →
//! [`wal`], synced on this node and on a quorum → committed → applied to the [`store`]'s memtable on every
//! replica → response. The memtable is flushed later, in the background.
//!
//! A write is acknowledged only after it is on the disks of a quorum. A linearizable read returns only data
//! that a quorum confirmed after the request arrived. A failed disk operation stops the node.
//!
//! The crate relies on [`nodenomad_model`] for all domain rules and on [`nodenomad_net`] for peer identities.
//! It does not print, read environment variables or depend on the working directory.

#![forbid(unsafe_code)]
// The future of a request nests deeply, and the compiler recurses to compute its layout.
#![recursion_limit = "256"]

pub mod redis_metrics;
pub mod outbox;
pub mod readiness;
pub mod http_metrics;
pub mod request_origins;
pub mod class_activity;
pub mod worker_states;
pub mod cluster_summary;
pub mod scrub_queue;
pub mod request_metrics;
pub mod slow_log;
pub mod disk_space;
pub mod file_space;
pub mod incarnation;
mod member_call;
pub mod suspicion;
pub mod handshake;
pub mod copies;
pub mod stall;
pub mod quorum;
pub mod isolation;
pub mod node_heartbeat;
pub mod salvage;
pub mod meta;
pub mod relay;
mod progress;
pub mod enrollment;
pub mod formation;
pub mod file_check;
pub mod early_reports;
pub mod handover;
pub mod tier_change;
pub mod catch_up;
pub mod space_reclaimer;
pub mod flusher;
pub mod compactor;
pub mod failover;
pub mod txn;
pub mod change_feed;
pub mod recent_clients;
pub mod pubsub;
pub mod audit;
pub mod history;
pub mod authentication;
pub mod serve;
pub mod metrics;
pub mod http;
pub mod running;
pub mod worker;
pub mod scrubber;
mod conversion;
pub mod start;
pub mod inspect;
pub mod server;
