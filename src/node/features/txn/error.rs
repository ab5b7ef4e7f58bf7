//! The errors of a commit, classified by whether it may have taken effect.

use super::route::RouteError;

/// Why a commit returned no outcome.
#[derive(Clone, Debug, thiserror::Error)]
pub enum CommitError {
    #[error("nothing changed: {0}")]
    NotDone(String),
    #[error("the outcome of the transaction is unknown: {0}")]
    Unknown(String),
    /// The write breaks a schema or a guard. Nothing changed, and a retry would fail too.
    #[error("{0}")]
    Rejected(String),
    #[error("the disk of the shard's leader is full")]
    Full,
    #[error(transparent)]
    Key(#[from] nodenomad_model::data::key::KeyError),
}

impl From<RouteError> for CommitError {
    fn from(error: RouteError) -> CommitError {
        match error {
            RouteError::NotExecuted(why) => CommitError::NotDone(why),
            RouteError::Unknown(why) => CommitError::Unknown(why),
            RouteError::Full => CommitError::Full,
        }
    }
}
