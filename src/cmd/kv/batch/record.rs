//! Turns parsed records into changes with valid keys, or into the command's failures.

use crate::output::failure::Failure;
use crate::output::format;
use nodenomad_client::BatchOperation;
use nodenomad_view::batch::change::Change;
use nodenomad_view::batch::json;

/// Parses one JSON record. A progress line of `kv watch` has no change.
pub(crate) fn parse(text: &[u8]) -> Result<Option<Change>, Failure> {
    json::parse(text).map_err(|reason| invalid(reason, json::HINT))?.map(with_valid_key).transpose()
}

pub fn invalid(reason: impl Into<String>, hint: &str) -> Failure {
    Failure::usage("invalid operation").because(reason).hint(hint)
}

pub fn with_valid_key(change: Change) -> Result<Change, Failure> {
    let (BatchOperation::Put { key, .. } | BatchOperation::Delete { key }) = &change.operation;
    format::validate_user_key(key)?;
    Ok(change)
}
