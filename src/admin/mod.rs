//! # Administrative operations
//!
//! This crate has the one implementation of each administrative operation. The command line, `nomad top`, REST and
//! gRPC all call it, so they make the same checks and report the same warnings. An operation takes a client and its
//! options, and returns an [`Outcome`]: a summary, warnings, and a plan or another result.
//!
//! The callers parse their own input and encode the outcome. The command line adds prompts and progress, for which it
//! runs an operation twice: as a dry run before the prompt, and then for real.
//!
//! ## Invariants and what guards each
//!
//! - The command line and REST give the same result and the same warnings: guarded by
//!   `admin_parity::every_operation_has_the_same_result_and_warnings`.
//! - No caller builds an admin request itself: guarded by `rules::house_rules::admin_requests_are_checked`.
//!
//! Every request uses the caller's client, so the node authorizes and audits it. A read that only serves a warning is
//! best effort. This crate does not access the terminal, the environment or files.

#![forbid(unsafe_code)]

mod error;
mod outcome;
mod request;
pub mod config;
pub mod migrations;
pub mod plans;
pub mod nodes;
pub mod can_stop;
pub mod shards;
pub mod scrubs;
pub mod recovery;
pub mod cuts;
pub mod classes;
pub mod outbox;
pub mod upgrade;
pub mod access;
pub mod members;
pub mod clients;
pub mod findings;
pub mod why;
pub mod users;
pub mod roles;
pub mod tokens;
pub mod certs;
pub mod jobs;
pub mod undo;
pub mod schemas;
pub mod views;
pub mod graphs;
pub mod backups;
pub mod slow_requests;
pub mod sizes;
pub mod events;

pub use error::{Error, ErrorKind};
pub use outcome::Outcome;
