//! # A read-only GraphQL API that is generated from a schema
//!
//! The types of the API come from one stored schema, which describes either plain rows or a graph. `async-graphql`
//! parses, validates and executes a query, and answers introspection. The resolvers read with the caller's client, so the
//! node authorizes every read. This crate knows nothing of HTTP, and keeps no state between requests.
//!
//! ## Invariants and what guards each
//!
//! - All fields of a response come from one snapshot, and the pages of a list contain each item once: guarded by
//!   `graphql::a_graph_is_read_in_pages_at_one_snapshot`.
//! - A response has all requested data or none: guarded by `graphql::errors_and_limits_return_no_data`.
//! - The size of a query is checked before the library expands its fragments: guarded by
//!   `tests::oversized_queries_are_refused`.
//! - Every label, edge type and property gets a distinct, valid name: guarded by
//!   `tests::any_names_yield_a_valid_api`.

#![warn(missing_docs)]
#![forbid(unsafe_code)]

mod failure;
mod names;
mod governor;
mod document;
mod source;
mod fields;
mod generate;
mod execute;

pub use document::{COST_MAX, PAGE_DEFAULT, PAGE_MAX, SELECTIONS_MAX, TEXT_MAX_BYTES};
pub use execute::{ExecuteError, Request, execute};
pub use governor::{DEPTH_MAX, MEMORY_MAX_BYTES, PAGE_MAX_BYTES};

#[cfg(test)]
mod tests;
