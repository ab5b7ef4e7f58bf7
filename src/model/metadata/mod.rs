//! The cluster metadata, which the meta shard stores.
//!
//! [`system`] defines its keys, and [`map`] is its in-memory form. The other modules are its records: settings, data classes,
//! the properties of nodes, join tokens, permissions and backups.

pub mod incarnation;
pub mod system;
pub mod config;
pub mod class;
pub mod locality;
pub mod label;
pub mod map;
pub mod token;
pub mod access;
pub mod backup;
pub mod backup_runs;
pub mod setting_history;
pub mod setting_undo;
