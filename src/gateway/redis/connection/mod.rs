//! Client connections: the handshake, session state, pipelining, and the commands that act on a connection.

pub mod peer;
pub mod connections;
pub mod session;
pub(crate) mod auth;
pub mod multi;
pub(crate) mod client_command;
pub(crate) mod info;
pub(crate) mod server_commands;
pub(crate) mod pubsub;
pub(crate) mod blocked_client;
pub(crate) mod script_txn;
pub(crate) mod diversion;
pub mod pipeline;
pub(crate) mod output;
pub(crate) mod transport;
pub(crate) mod request_loop;
pub(crate) mod handshake;
