//! The features that requests use beside single-shard reads and writes: transactions, watches, publish/subscribe,
//! authentication, the audit log, and the record of past load and events.

pub mod txn;
pub mod change_feed;
pub mod recent_clients;
pub mod pubsub;
pub mod audit;
pub mod history_recorder;
pub mod authentication;
