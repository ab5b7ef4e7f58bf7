//! The rows of a query as CSV (RFC 4180).
//!
//! Text is always in quotes, and numbers and booleans never are. Null is an empty cell, and arrays and objects are JSON
//! in quotes. `nomad kv import` recognizes this convention, and so restores the type of every cell.

use serde_json::value::RawValue;

use super::spreadsheet::{guard, quote, text_cell};
use nodenomad_query::{Value, verbatim};
use nodenomad_view::escape;

/// Formats the lines of one result.
#[derive(Clone, Copy)]
pub struct CsvLines {
    /// Text that a spreadsheet would run as a formula gets an apostrophe.
    pub is_for_spreadsheets: bool,
    pub is_for_terminal: bool,
}

impl CsvLines {
    pub fn header(self, columns: &[String]) -> String {
        let names = columns.iter().enumerate().map(|(index, name)| {
            // An import needs the header on one line.
            let name = name.replace(['\r', '\n'], " ");
            // Some parsers refuse a quote after a byte order mark.
            if index == 0 && text_cell(&name) == name { name } else { self.quoted(&name) }
        });
        // Without the byte order mark, Excel assumes a legacy encoding.
        let mark = if self.is_for_spreadsheets && !self.is_for_terminal { "\u{feff}" } else { "" };
        format!("{mark}{}", self.line(names.collect()))
    }

    pub fn row(self, row: &[Value]) -> String {
        let cells = row.iter().map(|value| match value {
            Value::Null => String::new(),
            Value::Bool(_) | Value::Int(_) | Value::BigInt(_) | Value::Float(_) => value.to_string(),
            Value::Text(text)
                if self.is_for_spreadsheets && is_nested_json(text.trim_start_matches('\'')) =>
            {
                self.quoted(&format!("'{text}"))
            }
            Value::Text(text) => self.quoted(text),
            Value::Bytes(_) | Value::List(_) | Value::Object(_) => match verbatim::text(value) {
                Some(nested) if nested.starts_with(['[', '{']) => self.quoted(nested),
                Some(number) => number.to_owned(),
                None => self.quoted(&value.to_string()),
            },
        });
        self.line(cells.collect())
    }

    fn quoted(self, text: &str) -> String {
        if self.is_for_spreadsheets { quote(&guard(text)) } else { quote(text) }
    }

    fn line(self, cells: Vec<String>) -> String {
        let line = cells.join(",");
        match self.is_for_terminal {
            true => escape::value(line.as_bytes()) + "\n",
            false => line + if self.is_for_spreadsheets { "\r\n" } else { "\n" },
        }
    }
}

/// Whether the text is a JSON array or object.
pub fn is_nested_json(text: &str) -> bool {
    text.starts_with(['[', '{']) && serde_json::from_str::<&RawValue>(text).is_ok()
}

/// Removes the apostrophe that distinguishes a text such as `[1]` from an array or an object.
pub fn unmark_json_text(text: &str) -> Option<&str> {
    text.strip_prefix('\'').filter(|rest| is_nested_json(rest.trim_start_matches('\'')))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_form_for_spreadsheets_changes_text() {
        let columns = ["key", "-n", "note", "tags", "none"].map(String::from);
        let tags = Value::List(vec!["a".into()]);
        let row = ["=1+1".into(), Value::Int(-1), "a;@\"b\"".into(), tags, Value::Null];
        let file = |is_for_spreadsheets| {
            let lines = CsvLines { is_for_spreadsheets, is_for_terminal: false };
            lines.header(&columns) + &lines.row(&row)
        };
        let guarded = [r#"key,"'-n","note","tags","none""#, r#""'=1+1",-1,"a;'@""b""","[""a""]","#];
        assert_eq!(file(true), format!("\u{feff}{}\r\n", guarded.join("\r\n")));
        let exact = [r#"key,"-n","note","tags","none""#, r#""=1+1",-1,"a;@""b""","[""a""]","#];
        assert_eq!(file(false), exact.join("\n") + "\n");
    }
}
