//! Prints the rows of a query as they arrive, and reports errors in a query's text.
//!
//! A terminal gets a table and a pipe gets JSON lines. The first rows of a table are held back to choose the widths of
//! its columns. A later cell that is wider shifts the rest of its line, because no value is ever cut.

use std::fmt::Write;

use nodenomad_query::{SyntaxError, Value, Warning, verbatim};
use nodenomad_view::escape;

use crate::output::csv::CsvLines;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::json_text::{compact, would_be_rounded};
use crate::output::ui::{Format, StdoutWriter, Ui, json};

/// The rows and the bytes from which the widths of the columns are chosen.
const LAYOUT_ROWS: usize = 200;
const LAYOUT_BYTES: usize = 1 << 20;
/// A longer cell does not widen its column.
const COLUMN_WIDTH_MAX: usize = 48;

/// Writes the rows of one result.
pub struct ResultPrinter {
    out: StdoutWriter,
    format: Format,
    csv: CsvLines,
    columns: Vec<String>,
    rows: u64,
    /// The rows of a table whose layout has not been chosen yet.
    held: Vec<Vec<Value>>,
    /// For each column of a table, its width and whether it is aligned to the right.
    layout: Option<Vec<(usize, bool)>>,
}

impl ResultPrinter {
    pub fn new(ui: &Ui, columns: &[String]) -> ResultPrinter {
        ResultPrinter {
            out: ui.out(),
            format: ui.stream_format(),
            csv: CsvLines {
                is_for_spreadsheets: ui.format() == Some(Format::Csv),
                is_for_terminal: ui.stdout_is_terminal(),
            },
            columns: columns.to_vec(),
            rows: 0,
            held: Vec::new(),
            layout: None,
        }
    }

    /// Whether the output is a table for people.
    pub fn is_table(&self) -> bool {
        self.format == Format::Table
    }

    /// Whether any row has been written.
    pub fn has_written(&self) -> bool {
        self.rows > self.held.len() as u64
    }

    pub fn rows(&mut self, rows: Vec<Vec<Value>>) -> Result<(), Failure> {
        let names: Vec<String> = self.columns.iter().map(|name| json(name, false)).collect();
        for mut row in rows {
            row.iter_mut().for_each(|value| self.normalize(value));
            self.rows += 1;
            let text = match self.format {
                Format::Jsonl => object(&names, &row) + "\n",
                Format::Json if self.rows == 1 => format!("{{\n  \"rows\": [\n    {}", object(&names, &row)),
                Format::Json => format!(",\n    {}", object(&names, &row)),
                Format::Csv | Format::CsvRaw if self.rows == 1 => {
                    self.csv.header(&self.columns) + &self.csv.row(&row)
                }
                Format::Csv | Format::CsvRaw => self.csv.row(&row),
                Format::Raw => {
                    self.out.write(
                        &[row.iter().map(raw).collect::<Vec<_>>().join(&b'\t'), vec![b'\n']].concat(),
                    )?;
                    continue;
                }
                Format::Table => {
                    self.held.push(row);
                    continue;
                }
            };
            self.out.write(text.as_bytes())?;
        }
        let held_bytes: usize = self.held.iter().flatten().map(Value::size).sum();
        if self.layout.is_some() || self.held.len() >= LAYOUT_ROWS || held_bytes >= LAYOUT_BYTES {
            self.write_table()?;
        }
        self.out.flush()
    }

    /// CSV keeps the stored text of a value. The other formats keep it only to avoid rounding a number.
    fn normalize(&self, value: &mut Value) {
        let Some(text) = verbatim::text(value) else { return };
        let is_kept = matches!(self.format, Format::Csv | Format::CsvRaw) || would_be_rounded(text);
        let parsed = if is_kept { None } else { Value::from_stored(text.as_bytes()).ok() };
        *value = parsed.unwrap_or_else(|| Value::Bytes(compact(text).into_bytes()));
    }

    /// Ends the output. With `-o json`, `summary` becomes the members that follow `rows`.
    pub fn end(&mut self, summary: &[(&str, serde_json::Value)]) -> Result<(), Failure> {
        match self.format {
            Format::Json => {
                let start = if self.rows == 0 { "{\n  \"rows\": []" } else { "\n  ]" };
                let members = summary.iter().map(|(name, value)| format!(",\n  \"{name}\": {value}"));
                self.out.write(format!("{start}{}\n}}\n", members.collect::<String>()).as_bytes())?;
            }
            Format::Table if !self.held.is_empty() => self.write_table()?,
            Format::Csv | Format::CsvRaw if self.rows == 0 => {
                self.out.write(self.csv.header(&self.columns).as_bytes())?
            }
            Format::Table | Format::Jsonl | Format::Raw | Format::Csv | Format::CsvRaw => {}
        }
        self.out.flush()
    }

    fn write_table(&mut self) -> Result<(), Failure> {
        let rows = std::mem::take(&mut self.held);
        let mut lines: Vec<Vec<String>> = rows.iter().map(|row| row.iter().map(cell).collect()).collect();
        if self.layout.is_none() {
            lines.insert(
                0,
                self.columns.iter().map(|name| escape::cell(name.to_uppercase().as_bytes())).collect(),
            );
        }
        let layout = self.layout.get_or_insert_with(|| {
            let column = |n: usize| {
                let widths =
                    lines.iter().map(|line| width(&line[n])).filter(|width| *width <= COLUMN_WIDTH_MAX);
                let mut values = rows.iter().map(|row| &row[n]).filter(|value| !value.is_null());
                (widths.max().unwrap_or(0), values.all(is_number))
            };
            (0..self.columns.len()).map(column).collect()
        });
        for line in lines {
            let cells = line.iter().zip(&*layout).map(|(cell, (column_width, is_right))| {
                let padding = " ".repeat(column_width.saturating_sub(width(cell)));
                if *is_right { padding + cell } else { format!("{cell}{padding}") }
            });
            self.out.write(format!("{}\n", cells.collect::<Vec<_>>().join("  ").trim_end()).as_bytes())?;
        }
        Ok(())
    }
}

/// Prints the warnings of a query to stderr. With `is_strict`, a warning fails the command.
pub fn report_warnings(ui: &Ui, warnings: &[Warning], is_strict: bool) -> CommandResult {
    for warning in warnings {
        let hint = warning.hint.as_ref().map(|hint| format!("\ntry: {}", escape::value(hint.as_bytes())));
        ui.warn(&format!("{}{}", escape::value(warning.message.as_bytes()), hint.unwrap_or_default()));
    }
    match warnings.first() {
        Some(first) if is_strict => Err(Failure::usage("the query has a warning, and --strict was given")
            .because(first.message.as_str())
            .hint("correct the query, or run it without --strict")),
        _ => Ok(Exit::Done),
    }
}

/// Returns the failure for an error in `text`, with carets below the offending token.
pub fn syntax_failure(what: &str, text: &str, error: &SyntaxError) -> Failure {
    let excerpt: String = error.excerpt(text).lines().map(|line| format!("\n    {line}")).collect();
    let failure = Failure::usage(what).because(format!("{error}{excerpt}"));
    match &error.hint {
        Some(hint) => failure.hint(escape::value(hint.as_bytes())),
        None => failure,
    }
}

fn object(quoted_names: &[String], row: &[Value]) -> String {
    let mut text = String::from("{");
    for (n, (name, value)) in quoted_names.iter().zip(row).enumerate() {
        let value = verbatim::text(value).map_or_else(|| json(value, false), str::to_owned);
        _ = write!(text, "{}{name}:{value}", if n == 0 { "" } else { "," });
    }
    text + "}"
}

fn is_number(value: &Value) -> bool {
    value.as_float().is_some() || verbatim::text(value).is_some_and(|text| !text.starts_with(['[', '{']))
}

fn raw(value: &Value) -> Vec<u8> {
    match value {
        Value::Null => Vec::new(),
        Value::Text(text) => text.clone().into_bytes(),
        Value::Bytes(bytes) => bytes.clone(),
        other => other.to_string().into_bytes(),
    }
}

fn cell(value: &Value) -> String {
    match value {
        Value::Null => "NULL".to_owned(),
        Value::Text(_) | Value::Bytes(_) if verbatim::text(value).is_none() => escape::cell(&raw(value)),
        // JSON has already escaped its backslashes and line breaks.
        other => escape::value(&raw(other)),
    }
}

fn width(cell: &str) -> usize {
    if cell.is_ascii() {
        return cell.len();
    }
    comfy_table::Table::new()
        .add_row([cell])
        .column_max_content_widths()
        .first()
        .map_or(0, |width| usize::from(*width))
}
