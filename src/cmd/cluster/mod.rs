//! Access to a cluster: context files, global options, client sessions and local node processes.

pub mod context_file;
pub mod node_file;
pub mod data_dir;
pub mod node_context;
pub mod global;
mod endpoint_hint;
pub mod session;
pub mod node_arg;
pub mod gateways;
pub mod poll;
pub mod local_node;
