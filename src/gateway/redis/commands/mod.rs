//! The command catalog, argument validation, permissions, and the commands on strings and keys.

pub mod unnamed_keys;
pub mod permissions;
pub mod page_cache;
pub mod cursors;
pub mod keyspace;
pub mod blocking;
pub mod catalog;
pub mod syntax;
pub(crate) mod command_docs;
pub(crate) mod subscriber_counts;
pub mod strings;
pub mod keys;
pub mod fast_path;
mod random_key;
mod absolute_expiry;
pub mod scan;
pub mod flush;
pub mod scan_in_transaction;
pub mod dispatch;
pub mod memory_tier;
pub mod available;
pub mod route;
