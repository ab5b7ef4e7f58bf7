//! # Gateways: other databases' protocols
//!
//! A gateway lets programs written for another database use the cluster. It can run on any node and serves the whole
//! key space: it acts as a client with the node's identity, and checks its caller's permissions itself.
//!
//! This crate has what all gateways share: [`tls`] for remote clients, and a client that calls its own node without
//! the network ([`within`]). Each protocol is a crate in a folder below this one, which holds that protocol's syntax,
//! number formats and errors.
//!
//! | folder | crate |
//! |---|---|
//! | `resp` | the wire format of Redis |
//! | `lua` | the sandbox for scripts |
//! | `redis` | the Redis gateway |
//!
//! Gateways rely on [`nodenomad_client`] for every read and write, and on [`nodenomad_node`] for permissions. They
//! store no data.

#![forbid(unsafe_code)]

pub mod tls;
pub mod within;
