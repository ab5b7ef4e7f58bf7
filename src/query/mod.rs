//! # Expressions over JSON values
//!
//! The part that the query languages, schema migrations and the shards share: [`Value`], a lexer, a
//! recursive-descent [`Parser`] for expressions, the evaluator, aggregates, and the [`Program`] that a shard runs
//! over its rows. The crate does no I/O and knows no clauses such as `SELECT` or `MATCH`.
//!
//! ```
//! use nodenomad_query::{Dialect, Parser, Value};
//!
//! let filter = Parser::parse_scalar("age > 25 AND city = 'Berlin'", Dialect::Sql)?;
//! let person = Value::from_stored(br#"{"age": 30, "city": "Berlin"}"#)?;
//! assert!(filter.is_true(&person)?);
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! Stored values have no fixed type, so an operator that does not apply to its operands yields null. Only an
//! overflow or an exceeded limit is an error. The shards report such nulls as [`Observations`], from which a query
//! derives each [`Warning`].
//!
//! ## Invariants and what guards each
//!
//! - A sum does not depend on the order of its terms, and subtracting a term restores the earlier sum exactly:
//!   guarded by `query::tests::sums_are_exact_in_any_order`.
//! - Extracting fields gives the same values as parsing the whole document, and accepts the same documents:
//!   guarded by `query::tests::extraction_agrees_with_a_full_parse`.
//! - No text or encoded program can overflow the stack or allocate without bound: guarded by
//!   `query::tests::deep_and_large_expressions_are_refused`.
//! - One row takes bounded time and memory, whatever the program and the value: guarded by
//!   `query::tests::the_work_for_one_row_is_bounded`.

#![warn(missing_docs)]
#![forbid(unsafe_code)]

mod error;
pub mod pattern;
mod value;
pub mod json;
mod expr;
mod display;
mod refusal;
mod budget;
mod operators;
mod functions;
mod calendar;
mod dates;
mod date_format;
mod builtins;
mod evaluate;
mod mismatch;
mod sum;
mod aggregate;
pub mod codec;
mod lexer;
mod parser;
mod warning;
mod calls;
mod grammar;
mod call_grammar;
mod observations;
pub mod verbatim;
mod program;

pub use aggregate::{Accumulator, Grouping, Groups};
pub use budget::{OPERANDS_MAX_BYTES, WORK_MAX_BYTES, WorkBudget};
pub use calendar::Moment;
pub use call_grammar::TEXT_AGGREGATES;
pub use calls::{Callable, bind_now};
pub use error::{DecodeError, EvalError, SyntaxError};
pub use evaluate::{Scope, StoredValue};
pub use expr::{Aggregate, AggregateKind, BinaryOp, Builtin, Case, Expr, Function, NESTING_MAX, UnaryOp};
pub use grammar::Extension;
pub use lexer::{Dialect, TEXT_MAX_BYTES, Token, TokenKind};
pub use observations::{OBSERVE, Observations, Path, describe_hidden, path_of, paths_in};
pub use parser::{Parameters, Parser};
pub use program::{Output, PageBuilder, PageData, Program, ScannedRow};
pub use refusal::{Refusal, quoted, type_in_words};
pub use value::Value;
pub use warning::{WARNINGS_MAX, Warning, WarningKind, nearest, nearest_within};

#[cfg(test)]
mod tests;
