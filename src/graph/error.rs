//! The errors of graph operations.

use crate::budget::OverBudget;
use nodenomad_client::Error;
use nodenomad_client::error::describe_step;
use nodenomad_client::schema::SchemaError;
use nodenomad_model::reason::{Reason, recognize, violated_rule};
use nodenomad_query::SyntaxError;

/// Why a graph operation failed. Nothing was changed, unless the error is [`GraphError::Partial`] or the client's
/// [`Error::Unknown`].
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum GraphError {
    /// A request to the cluster failed.
    #[error(transparent)]
    Client(#[from] Error),
    /// The graph's schema could not be created or removed.
    #[error(transparent)]
    Schema(#[from] SchemaError),
    /// A query or a filter is malformed, or uses unsupported syntax.
    #[error(transparent)]
    Syntax(#[from] SyntaxError),
    /// A read needs more than its budget.
    #[error(transparent)]
    OverBudget(#[from] OverBudget),
    /// An argument is invalid, or violates the graph's schema.
    #[error("{0}")]
    Invalid(String),
    /// An expression has no value for the data that it met.
    #[error("{0}")]
    Evaluation(String),
    /// No graph has this prefix.
    #[error("there is no graph at {0}")]
    NoGraph(String),
    /// No vertex has this ID.
    #[error("the vertex {0} does not exist")]
    NoVertex(String),
    /// The ID cannot be used again until [`Graph::finish_deletion`](crate::Graph::finish_deletion) has completed.
    #[error("the vertex {id} is being deleted, and {edges} of its edges remain")]
    BeingDeleted {
        /// The ID of the deleted vertex.
        id: String,
        /// The number of its edges that are still stored.
        edges: u64,
    },
    /// The row with this key does not follow the layout of a graph.
    #[error("the row {0} is not a valid part of the graph")]
    Damaged(String),
    /// An operation of several transactions failed after some of them had committed. It is safe to repeat.
    // The inner error is not the source, because a report of the sources would say that nothing was changed.
    #[error("the operation was applied only in part: {}", describe_step(.0.as_ref()))]
    Partial(Box<GraphError>),
}

impl GraphError {
    /// What caused the error, if it is one of the cases that programs may need to tell apart. See [`Error::reason`].
    pub fn reason(&self) -> Option<Reason> {
        match self {
            GraphError::Client(error) | GraphError::Schema(SchemaError::Request(error)) => error.reason(),
            GraphError::Invalid(message) if violated_rule(message).is_some() => recognize(message),
            GraphError::Partial(error) => error.reason(),
            _ => None,
        }
    }

    pub(crate) fn damaged(key: &[u8]) -> GraphError {
        GraphError::Damaged(key.escape_ascii().to_string())
    }

    /// Marks the error as [`GraphError::Partial`] if something has been written.
    pub fn after(self, has_written: bool) -> GraphError {
        match self {
            GraphError::Partial(_) => self,
            _ if has_written => GraphError::Partial(Box::new(self)),
            _ => self,
        }
    }
}
