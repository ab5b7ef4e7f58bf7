//! Converts the cells of a column to JSON, once the column's type is known.

use serde::Serialize;
use serde_json::value::RawValue;

use super::options::ColumnType;
use super::table::{TextCell, shown};
use crate::input::numbers::{DecimalMark, to_json};
use crate::output::csv::is_nested_json;
use crate::output::json_text::compact;
use crate::output::ui::json;

#[derive(Debug, Serialize)]
pub struct Column {
    /// The name of the field. A column without a name is not imported.
    pub name: String,
    #[serde(rename = "type")]
    pub column_type: ColumnType,
    /// Whether the type comes from the cells, and not from `--type` or the schema.
    #[serde(skip)]
    pub is_inferred: bool,
    #[serde(skip)]
    pub mark: DecimalMark,
    /// Whether `""` is an empty text instead of an empty cell.
    #[serde(skip)]
    pub has_empty_texts: bool,
    /// Whether quotes mark text, so that `"NA"` is text in spite of `--null NA`.
    #[serde(skip)]
    pub has_quoted_texts: bool,
    /// Whether an empty cell is null instead of a missing field.
    #[serde(skip)]
    pub needs_null: bool,
}

impl Column {
    /// Whether `--null` makes the cell empty.
    pub fn is_null(&self, cell: &TextCell) -> bool {
        cell.is_null_text && !(cell.is_quoted && self.has_quoted_texts)
    }

    /// Returns the JSON text of the cell's field, or `None` if the field is missing.
    pub fn convert(&self, cell: &TextCell) -> Result<Option<String>, String> {
        let missing = || self.needs_null.then(|| "null".to_owned());
        if self.is_null(cell) {
            return Ok(missing());
        }
        let trimmed = cell.text.trim();
        let column_type = match self.column_type {
            ColumnType::Mixed if !cell.is_quoted && is_boolean(trimmed) => ColumnType::Boolean,
            ColumnType::Mixed if !cell.is_quoted => ColumnType::Number,
            ColumnType::Mixed if !cell.is_marked_as_text && is_nested_json(&cell.text) => ColumnType::Json,
            other => other,
        };
        let converted = match column_type {
            ColumnType::String | ColumnType::Mixed
                if !cell.text.is_empty() || (cell.is_quoted && self.has_empty_texts) =>
            {
                Some(json(&cell.text, false))
            }
            _ if trimmed.is_empty() => return Ok(missing()),
            ColumnType::Integer => to_json(trimmed, self.mark).and_then(|number| to_integer(&number)),
            ColumnType::Number => to_json(trimmed, self.mark),
            ColumnType::Boolean => match trimmed.to_ascii_lowercase().as_str() {
                "true" | "t" | "yes" | "y" | "1" => Some("true".to_owned()),
                "false" | "f" | "no" | "n" | "0" => Some("false".to_owned()),
                _ => None,
            },
            _ => serde_json::from_str::<&RawValue>(trimmed).ok().map(|value| compact(value.get())),
        };
        converted.map(Some).ok_or_else(|| {
            format!(
                "{} has the type {}, but its cell is {}",
                shown(&self.name),
                column_type.name(),
                shown(trimmed)
            )
        })
    }
}

pub fn is_boolean(text: &str) -> bool {
    text.eq_ignore_ascii_case("true") || text.eq_ignore_ascii_case("false")
}

/// Accepts `12.0`, as pandas writes a column of integers with gaps. Refuses an exponent, because a spreadsheet that
/// writes one has dropped digits.
fn to_integer(number: &str) -> Option<String> {
    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    let integer = whole.parse::<i64>().ok()?;
    fraction.bytes().all(|digit| digit == b'0').then(|| integer.to_string())
}
