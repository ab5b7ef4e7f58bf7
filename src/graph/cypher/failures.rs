//! The errors that operators, functions and aggregates share.

use super::value::Value;
use crate::error::GraphError;

/// The maximum memory of the values that are computed for one row or condition. The memory budget of a read is checked
/// only between rows.
pub const COMPUTED_MAX_BYTES: usize = 16 << 20;

pub(super) fn too_much_memory() -> GraphError {
    GraphError::Evaluation(format!(
        "the values that are computed for one row exceed {COMPUTED_MAX_BYTES} bytes"
    ))
}

pub(super) fn wrong_type(what: &str, expected: &str, found: &Value) -> GraphError {
    GraphError::Evaluation(format!("{what} needs {expected}, but got {}", found.type_name()))
}

pub(super) fn overflow() -> GraphError {
    GraphError::Evaluation("a number is out of range".to_owned())
}

pub(super) fn finite(float: f64) -> Result<Value, GraphError> {
    if float.is_finite() { Ok(Value::Float(float)) } else { Err(overflow()) }
}
