//! Errors of the operations on schemas.

use crate::effects::Effects;
use crate::error::{Cause, Error};
use nodenomad_model::reason;
use nodenomad_schema::{Change, DefinitionError};

/// Why an operation on a schema failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum SchemaError {
    /// A request failed. Repeating the operation continues where it stopped.
    #[error(transparent)]
    Request(#[from] Error),
    /// The text is not a valid schema.
    #[error(transparent)]
    Definition(#[from] DefinitionError),
    /// No schema has this name, or the user is not allowed to see it.
    #[error("there is no schema named {0}")]
    NotFound(String),
    /// Another client has changed the schema. Nothing was changed.
    #[error("the schema is at version {found}, not at version {expected}")]
    Conflict {
        /// The version that was to be replaced. 0 means none.
        expected: u64,
        /// The current version. 0 means none.
        found: u64,
        /// The differences between the current version and the text.
        changes: Vec<Change>,
    },
    /// The change is stored and will come into force. Repeating the operation finishes it.
    #[error("the change is stored, but a shard of the prefix has not confirmed it yet")]
    NotInForce,
    /// No version can make this change.
    #[error("a schema cannot change in this way: {0}")]
    Impossible(Change),
    /// Existing rows do not match the schema.
    #[error("{rows} existing {} not match the schema", if *rows == 1 { "row does" } else { "rows do" })]
    Rows {
        /// The number of rows that were found.
        rows: u64,
        /// Descriptions of the first few.
        examples: Vec<String>,
    },
    /// A migration cannot rewrite a row. This run has changed no row.
    #[error("cannot migrate {}: {reason}", key.escape_ascii())]
    Migration {
        /// The row's key.
        key: bytes::Bytes,
        /// What is wrong with the row or its result.
        reason: String,
    },
}

impl SchemaError {
    /// Converts the error of one step into that of the whole operation.
    pub(super) fn after(self, effects: &Effects) -> SchemaError {
        match self {
            SchemaError::Request(error) => effects.error(error).into(),
            other => other,
        }
    }
}

impl Error {
    /// If a write was refused because it breaks a schema, describes which rule it breaks. [`Error::reason`] has
    /// the schema and the field.
    pub fn schema_violation(&self) -> Option<&str> {
        let Error::Invalid(Cause::Failure { message, .. }) = self else { return None };
        reason::violated_rule(message)
    }
}
