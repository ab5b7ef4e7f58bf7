//! Tests of whole clusters in simulated time. Each test injects one fault at the worst moment.
//!
//! All topics are modules of one test binary, because building a binary that contains a cluster takes a
//! minute.

mod access;
mod acknowledged;
mod addresses;
mod audit;
mod backup;
mod balance;
mod can_stop;
mod checks;
mod classes;
mod client_cache;
mod clocks;
mod combinations;
mod data_jobs;
mod data_types;
mod disk;
mod everyday_calls;
mod expelled;
mod failover;
mod faults;
mod feed;
mod formation;
mod gateway;
mod graph;
mod group_commit;
mod growth;
mod handover;
mod health;
mod hidden_keyspace;
mod idle;
mod job_commands;
mod jobs;
mod key_counts;
mod large_collections;
mod leadership;
mod links;
mod locks;
mod logs;
mod many_shards;
mod memory_tier;
mod merge;
mod messages;
mod metrics;
mod migration;
mod model;
mod node;
mod outbox;
mod overload;
mod query;
mod placement;
mod quorum;
mod readiness;
mod redis_classes;
mod redis_forwarding;
mod regions;
mod relay;
mod scale;
mod schema;
mod scrub;
mod shard_recovery;
mod slow_requests;
mod sole_voter;
mod split;
mod stalled_jobs;
mod storage;
mod strict_reads;
mod transactions;
mod undo;
mod upgrade;
mod views;
mod workers;

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
