//! The command catalog, argument validation, permissions, and the commands on strings and keys.

pub mod permissions;
pub mod page_cache;
pub mod keyspace;
pub mod blocking;
pub mod catalog;
pub mod syntax;
pub(crate) mod command_docs;
pub mod strings;
pub mod keys;
pub mod fast_path;
pub mod scan;
pub mod dispatch;
pub mod memory_tier;
pub mod available;
pub mod route;
