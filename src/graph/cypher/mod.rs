//! A read-only subset of Cypher: `MATCH`, `OPTIONAL MATCH`, `UNWIND`, `WITH` and `RETURN`.
//!
//! A query reads one snapshot and stays within that snapshot's [`Budget`](crate::Budget). As in Cypher, the patterns of
//! one `MATCH` never use an edge twice. Syntax outside the subset is an error that names it.
//! `docs/reference/query-languages.md` defines the subset.
//!
//! The lexer and the expression grammar are those of SQL queries. The values and the evaluator are Cypher's own,
//! because vertices, edges and paths are values here, and because type errors and the sort order differ.

mod value;
mod failures;
mod functions;
mod warnings;
mod syntax;
mod evaluate;
mod names;
mod expectations;
mod lookahead;
mod pattern;
mod operand;
mod expression;
mod parse;
mod pushdown;
mod start;
mod plan;
mod project;
mod report;
mod pipeline;
mod execute;
#[doc(hidden)]
pub mod fuzzing;

pub use evaluate::{CONCATENATION_MAX_BYTES, ROW_STEPS_MAX, VALUE_DEPTH_MAX};
pub use execute::Execution;
pub use failures::COMPUTED_MAX_BYTES;
pub use names::VARIABLES_MAX;
pub use parse::{CLAUSES_MAX, COLUMNS_MAX};
pub use pattern::HOPS_MAX;
pub use report::StepReport;
pub use value::Value;

use crate::element::Properties;
use crate::error::GraphError;
use crate::snapshot::GraphSnapshot;

/// A parsed query.
#[derive(Clone, Debug)]
pub struct Query(syntax::Statement);

impl Query {
    /// Parses a query. Each `$name` becomes a constant, so the value of a parameter is never parsed as Cypher.
    pub fn parse(text: &str, parameters: &Properties) -> Result<Query, GraphError> {
        let parameters =
            parameters.iter().map(|(name, value)| (name.clone(), value.clone().into())).collect();
        Ok(Query(parse::parse(text, &parameters)?))
    }

    /// The names of the result's columns.
    pub fn columns(&self) -> Vec<&str> {
        match self.0.clauses.last().and_then(syntax::Clause::projection) {
            Some(result) if !self.is_explain() => {
                result.columns.iter().map(|(name, _)| name.as_str()).collect()
            }
            _ => vec!["step"],
        }
    }

    /// Whether the query starts with `EXPLAIN`. Its result then has one row for each step of the plan.
    pub fn is_explain(&self) -> bool {
        self.0.is_explain
    }
}

impl GraphSnapshot {
    /// Plans a query. It runs while the caller reads its pages.
    pub async fn execute<'q>(&self, query: &'q Query) -> Result<Execution<'q>, GraphError> {
        Execution::new(&query.0, self.with_indexes().await?).await
    }

    /// Runs a query and returns all its rows, which count against the memory budget. [`GraphSnapshot::execute`] also
    /// gives access to the query's [warnings](Execution::warnings).
    pub async fn query(&self, query: &Query) -> Result<Vec<Vec<Value>>, GraphError> {
        self.execute(query).await?.rows().await
    }
}

#[cfg(test)]
mod tests;
