//! # `nomad serve`: runs one node of a cluster
//!
//! Configures a node from flags, the environment and a file, and runs it until it receives a signal. Once
//! ready, the node writes `DIR/node.json` with its addresses. The node that creates the cluster also writes
//! `DIR/admin.toml`, the administrator's context, unless DIR is encrypted, and keeps its endpoints up to date.
//!
//! After the first SIGTERM or SIGINT, the node fails `/readyz`, serves for `--shutdown-delay` and then for up to
//! `--shutdown-wait`, transfers leadership, drains requests and exits with 0. A further signal ends the wait, or else
//! exits immediately with 130. [`systemd`] reports the node's state to a service manager.
//!
//! Does not daemonize, restart itself, or switch to another user.

mod settings_file;
pub mod interfaces;
pub mod peer_command;
pub mod peers;
pub mod options;
mod addresses;
mod contexts;
mod backups;
pub mod systemd;
pub mod otlp;
pub mod run;

pub use options::Serve;
