//! A read-only subset of Cypher: one chain of vertices and edges, `WHERE`, and `RETURN` with aggregates.
//!
//! A query reads one snapshot and stays within that snapshot's [`Budget`](crate::Budget). As in Cypher, a match never
//! uses an edge twice. Syntax outside the subset is an error that names it. `docs/graphs.md` defines the subset.
//!
//! The lexer and the expression grammar are those of SQL queries. The values and the evaluator are Cypher's own,
//! because vertices, edges and paths are values here, and because type errors and the sort order differ.

mod value;
mod syntax;
mod evaluate;
mod expression;
mod parse;
mod pushdown;
mod plan;
mod project;
mod frame;
mod execute;
#[doc(hidden)]
pub mod fuzzing;

pub use evaluate::{COMPUTED_MAX_BYTES, CONCATENATION_MAX_BYTES};
pub use execute::{Execution, StepReport};
pub use expression::HOPS_MAX;
pub use parse::COLUMNS_MAX;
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
        self.0.columns.iter().map(|(name, _)| name.as_str()).collect()
    }
}

impl GraphSnapshot {
    /// Plans a query. It runs while the caller reads its pages.
    pub async fn execute<'q>(&self, query: &'q Query) -> Result<Execution<'q>, GraphError> {
        Execution::new(&query.0, self.with_indexes().await?)
    }

    /// Runs a query and returns all its rows, which count against the memory budget.
    pub async fn query(&self, query: &Query) -> Result<Vec<Vec<Value>>, GraphError> {
        let (mut execution, meter) = (self.execute(query).await?, self.meter("RETURN"));
        let (mut rows, mut bytes) = (Vec::new(), 0);
        while let Some(page) = execution.next_page().await? {
            bytes += page.iter().map(|row| project::row_bytes(row)).sum::<usize>();
            meter.check_memory(bytes)?;
            rows.extend(page);
        }
        Ok(rows)
    }
}

#[cfg(test)]
mod tests;
