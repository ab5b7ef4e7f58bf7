//! Result columns that carry their stored JSON text, because a [`Value`] rounds long fractions.
//!
//! A client wraps a column with [`request`]. The shard then returns a fraction, a long integer, an array or an object
//! as [`Value::Bytes`] with its stored text; no other such value is valid UTF-8. Evaluating the wrapper changes nothing.

use std::collections::BTreeMap;

use super::budget::WorkBudget;
use super::error::EvalError;
use super::expr::{Expr, Function};
use super::json::for_each_field;
use super::observations::{Path, path_of};
use super::value::Value;

/// The requested columns of a program, each with its position.
#[derive(Debug, Default)]
pub(super) struct VerbatimColumns(Vec<(usize, Path)>);

/// Returns the path of a column that is a field, or the empty path for the whole value.
pub fn stored_path(column: &Expr) -> Option<Path> {
    if matches!(column, Expr::Document) { Some(Path::new()) } else { path_of(column) }
}

/// Requests the stored text of a column, unless the column is computed. The wrapper has no query syntax.
pub fn request(column: &mut Expr) {
    if stored_path(column).is_some() {
        let null = Expr::Call(Function::NullIf, vec![Expr::Tag, Expr::Tag]);
        *column = Expr::Call(Function::Coalesce, vec![column.clone(), null]);
    }
}

/// Returns the JSON text that a result carries.
pub fn text(value: &Value) -> Option<&str> {
    if let Value::Bytes(bytes) = value { str::from_utf8(bytes).ok() } else { None }
}

/// Formats a result row as a JSON array on one line.
pub fn json_row(row: &[Value]) -> String {
    // In JSON, a line break can only be white space.
    let cell =
        |value: &Value| text(value).map_or_else(|| value.to_string(), |it| it.replace(['\n', '\r'], ""));
    format!("[{}]", row.iter().map(cell).collect::<Vec<_>>().join(","))
}

impl VerbatimColumns {
    /// Removes the wrappers from the columns.
    pub(super) fn take(columns: &mut [Expr]) -> VerbatimColumns {
        let requested = columns.iter_mut().enumerate().filter_map(|(position, column)| {
            let Expr::Call(Function::Coalesce, arguments) = &*column else { return None };
            let [inner, Expr::Call(Function::NullIf, tags)] = &arguments[..] else { return None };
            let path = stored_path(inner).filter(|_| matches!(tags[..], [Expr::Tag, Expr::Tag]))?;
            *column = inner.clone();
            Some((position, path))
        });
        VerbatimColumns(requested.collect())
    }

    /// Replaces the parsed values of a row by their text in `stored`.
    pub(super) fn apply(
        &self,
        stored: &[u8],
        row: &mut [Value],
        budget: &mut WorkBudget,
    ) -> Result<(), EvalError> {
        let columns = self.0.iter().filter(|(at, _)| {
            matches!(row[*at], Value::BigInt(_) | Value::Float(_) | Value::List(_) | Value::Object(_))
        });
        let columns: Vec<(usize, &[String])> = columns.map(|(at, path)| (*at, &path[..])).collect();
        copy_parts(stored, &columns, row, budget)
    }
}

/// Reads each object once, however many columns are within it.
fn copy_parts(
    json: &[u8],
    columns: &[(usize, &[String])],
    row: &mut [Value],
    budget: &mut WorkBudget,
) -> Result<(), EvalError> {
    let mut fields = BTreeMap::<&str, (&str, Vec<_>)>::new();
    for &(position, path) in columns {
        if let Some((name, rest)) = path.split_first() {
            fields.entry(name.as_str()).or_default().1.push((position, rest));
        } else {
            budget.build(json.len())?;
            row[position] = Value::Bytes(json.to_vec());
        }
    }
    if !fields.is_empty() {
        budget.read(json.len())?;
        for_each_field(json, |name, text| {
            if let Some(field) = fields.get_mut(name) {
                field.0 = text;
            }
        });
    }
    fields.values().try_for_each(|(text, columns)| copy_parts(text.as_bytes(), columns, row, budget))
}
