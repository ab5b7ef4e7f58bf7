//! # A subset of SQL `SELECT` over JSON values
//!
//! A query names a key prefix, and treats the fields of the JSON values under it as columns. The shards filter,
//! project and aggregate their rows in parallel. This crate merges their pages, and sorts and limits the result.
//!
//! ```no_run
//! # mod nodenomad { pub use {nodenomad_client as client, nodenomad_sql as sql}; }
//! use nodenomad::sql::{Parameters, Query, QueryOptions};
//!
//! # async fn run(client: nodenomad::client::Client) -> Result<(), Box<dyn std::error::Error>> {
//! let parameters = Parameters::from([("age".to_owned(), 25.into())]);
//! let query = Query::parse("SELECT city, count(*) FROM '/user/' WHERE age > $age GROUP BY city", &parameters)?;
//! let mut rows = query.run(&client, QueryOptions::default()).await?;
//! while let Some(batch) = rows.next_batch().await? {
//!     for row in batch {
//!         println!("{}: {}", row[0], row[1]);
//!     }
//! }
//! # Ok(())
//! # }
//! ```
//!
//! ## Invariants and what guards each
//!
//! - A query reads one snapshot, whatever happens to the shards meanwhile: guarded by
//!   `cluster::query::queries_match_the_model_during_splits_and_crashes`.
//! - An index does not change a result, even while it is being built: guarded by
//!   `cluster::query::indexes::random_queries_return_the_same_rows_with_and_without_indexes`.
//! - A result is complete, or the query fails. It is never cut short by a budget: guarded by
//!   `cluster::query::a_query_over_its_budget_fails`.
//! - A mistake causes a warning, and an ordinary correct query causes none: guarded by
//!   `cluster::query_warnings::mistakes_cause_warnings_and_correct_queries_do_not`.
//! - `key` and `value` hide no field of a row that was read: guarded by
//!   `cluster::query_warnings::a_hidden_field_fails_a_query_and_a_view`.
//! - Syntax outside the subset is refused by name: guarded by `sql::tests::unsupported_syntax_is_refused_by_name`.

#![warn(missing_docs)]
#![forbid(unsafe_code)]

mod error;
#[doc(hidden)]
pub mod time;
mod select;
mod key_ranges;
mod written;
mod compile;
mod hidden_fields;
mod index_lookup;
mod sorter;
mod pacing;
mod plan;
mod projection;
mod bind;
mod diagnosis;
mod execute;
pub mod views;
#[doc(hidden)]
pub mod fuzzing;

pub use compile::Query;
pub use error::QueryError;
pub use execute::{QueryStats, Rows};
pub use index_lookup::INDEX_ENTRIES_MAX;
#[doc(hidden)]
pub use nodenomad_query::verbatim::json_row;
pub use nodenomad_query::{Parameters, SyntaxError, Value, Warning, WarningKind};
pub use plan::{Budget, Plan, PlanStep, QueryOptions};
pub use select::COLUMNS_MAX;

#[cfg(test)]
mod tests;
