//! Tests of the HTTP gateway against real processes: REST, gRPC and the server loop.
//!
//! To run one topic, name its module: `cargo test --test http changes::`.

mod support;

mod access;
mod additions;
mod admin_parity;
mod available_writes;
mod browse;
mod changes;
mod classes;
mod clients;
mod dry_runs;
mod everyday_calls;
mod exact_undo;
mod collections;
mod feeds;
mod graph;
mod graphql;
mod grpc;
mod idempotency;
mod jobs;
mod keys;
#[cfg(target_os = "linux")]
mod limits;
mod locks;
mod model;
mod multiplex;
mod openapi;
mod outages;
mod pubsub;
mod query;
mod schemas;
mod sizes;
mod slow_requests;
#[cfg(target_os = "linux")]
mod streams;
mod top_incident;
mod turns;
mod workers;
mod operator;
mod operator_access;
mod operator_actions;
mod operator_grpc;
