//! The data operations of both APIs. REST converts its requests to the gRPC messages, so the two cannot disagree.
//!
//! A client has two ways to retry a write safely. A gRPC request carries a `WriteId`, which the shards' deduplication
//! tables recognize ([`write`](mod@write)). A REST request carries an `Idempotency-Key`, which is stored as a row
//! ([`idempotent`]).

pub mod convert;
pub mod read;
pub mod query;
pub mod turns;
pub mod write;
pub mod check;
pub mod idempotent;
pub mod batch;
pub mod collections;
pub mod changes;
pub mod feeds;
pub mod coordination;
pub mod pubsub;
