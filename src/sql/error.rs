//! Why a query that has been parsed can still fail.

use std::time::Duration;

use nodenomad_model::reason::Reason;
use nodenomad_query::EvalError;

/// Why a query has no result, or no further rows. A query changes nothing.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum QueryError {
    /// A request to the cluster failed, or a shard could not evaluate an expression on one of its rows.
    #[error(transparent)]
    Cluster(#[from] nodenomad_client::Error),
    /// An expression failed on a group, or a sum overflowed.
    #[error(transparent)]
    Evaluation(#[from] EvalError),
    /// The query cannot run with these options, or on these keys.
    #[error("{0}")]
    Refused(String),
    /// The query needs more memory than [`Budget::memory_bytes`](crate::Budget::memory_bytes).
    #[error("{step} needs more than the budget of {limit} bytes of memory")]
    Memory {
        /// The step that holds the memory: "sorting", "grouping" or "the result".
        step: &'static str,
        /// The budget.
        limit: usize,
    },
    /// The query needs to read more rows than [`Budget::rows_read`](crate::Budget::rows_read).
    #[error("the query reads more than its budget of {0} rows")]
    RowsRead(u64),
    /// The query has run for longer than [`Budget::time`](crate::Budget::time).
    #[error("the query takes longer than its budget of {}", humantime::format_duration(*.0))]
    Time(Duration),
}

impl QueryError {
    /// What caused the error. An overflow has the same reason on a shard and in the client.
    pub fn reason(&self) -> Option<Reason> {
        match self {
            QueryError::Cluster(error) => error.reason(),
            QueryError::Evaluation(EvalError::Overflow(_)) => Some(Reason::QueryOverflow),
            _ => None,
        }
    }
}
