//! Keyspace notifications, from the gateway that has executed a command to the subscribers on all nodes.
//!
//! ```text
//! Redis command --> publisher --(relay)--> subscribers, on every node --> Redis connections and message streams
//! ```
//!
//! Only the Redis gateway produces events, but a node delivers them whether it has that gateway or not. An event is
//! delivered at most once. It is lost if its gateway fails between the commit and the relay.

pub mod flags;
pub mod encoding;
pub mod publisher;
pub mod subscribers;
