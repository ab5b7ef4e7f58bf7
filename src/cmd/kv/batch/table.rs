//! CSV and TSV input of a batch: the layout of a table, and the changes in its rows.
//!
//! The header names the columns and reveals the delimiter. A row that does not fit the header is an error, because an
//! unquoted delimiter would otherwise truncate a value silently.

use nodenomad_model::requests::text;
use nodenomad_model::wording::counted;
use nodenomad_view::batch::change::{Change, Field, InvalidRecord, Record};
use nodenomad_view::escape;
use tokio::io::AsyncBufRead;

use super::record;
use crate::input::cells::{Cell, Dialect};
use crate::input::json_values::ValuePosition;
use crate::input::lines::Lines;
use crate::input::rows::{ROW_HINT, Rows};
use crate::output::failure::Failure;

/// The columns of a table and how its cells are written.
pub struct Layout {
    pub dialect: Dialect,
    /// `None` for a column that is not imported.
    pub columns: Vec<Option<Field>>,
    /// The cells of the header, if there is one.
    pub header: Vec<Cell>,
    /// `--columns` has named the columns, so those that are not imported are meant to be ignored.
    pub has_given_columns: bool,
    /// The input may be the output of `range -o raw`, where quotes are data, or of a spreadsheet, where they are not.
    pub has_ambiguous_quotes: bool,
}

/// Returns true if the columns include a key, and a value or a change type.
pub fn has_required_columns(columns: &[Option<Field>]) -> bool {
    let has = |test: fn(Field) -> bool| columns.iter().flatten().any(|field| test(*field));
    has(Field::is_key) && has(|field| field.is_value() || field == Field::Change)
}

/// A reader of rows.
pub struct Table<R> {
    rows: Rows<R>,
    layout: Layout,
    position: ValuePosition,
    has_warned_of_cr: bool,
}

impl<R: AsyncBufRead + Unpin> Table<R> {
    /// Creates a reader. `lines` must be positioned at the first data row.
    pub fn new(lines: Lines<R>, layout: Layout) -> Table<R> {
        let rows = Rows::new(lines, layout.dialect);
        Table { rows, layout, position: ValuePosition::default(), has_warned_of_cr: false }
    }

    /// Returns the position of the most recently read row.
    pub fn position(&self) -> ValuePosition {
        self.position
    }

    pub fn bytes(&self) -> u64 {
        self.rows.bytes()
    }

    /// Returns the change in the next data row, or `None` at the end.
    pub async fn next(&mut self, warn: &dyn Fn(&str)) -> Result<Option<Change>, Failure> {
        let invalid = |line: u64, cause: &str| record::invalid(cause, ROW_HINT).at(format!("line {line}"));
        let Some(cells) = self.rows.next_data(&self.layout.header, invalid, warn).await? else {
            return Ok(None);
        };
        self.position =
            ValuePosition { number: self.position.number + 1, line: self.rows.line(), on_line: 1 };
        for (column, (field, cell)) in self.layout.columns.iter().zip(&cells).enumerate() {
            if field.is_none() && !self.layout.has_given_columns {
                self.rows.check_unnamed(column, cell).map_err(|cause| {
                    record::invalid(
                        cause,
                        "--columns with the names in order, and - for each column to ignore",
                    )
                    .at(self.position)
                })?;
            }
        }
        if !self.has_warned_of_cr && cells.iter().any(|cell| cell.text.contains(&b'\r')) {
            self.has_warned_of_cr = true;
            warn(&format!(
                "{}: a line break inside quotes is stored with its carriage return",
                self.position
            ));
        }
        self.layout.change(cells).map(Some).map_err(|failure| failure.at(self.position))
    }
}

impl Layout {
    fn change(&self, cells: Vec<Cell>) -> Result<Change, Failure> {
        if self.has_ambiguous_quotes && cells.iter().any(|cell| cell.text.starts_with(b"\"")) {
            return Err(Failure::usage("a cell begins with a quote")
                .because("without a header, it is unknown whether quotes enclose cells or are data")
                .hint("--literal if quotes are data, as in `range -o raw`; otherwise --columns key,value"));
        }
        let change = self.record(cells).and_then(Record::into_change);
        record::with_valid_key(change.map_err(|reason| record::invalid(reason, ROW_HINT))?)
    }

    fn record(&self, cells: Vec<Cell>) -> Result<Record, InvalidRecord> {
        if cells.iter().skip(self.columns.len()).any(|cell| !cell.is_blank()) {
            let (cells, columns) = (cells.len(), counted(self.columns.len(), "column", "columns"));
            return Err(format!("the row has {cells} cells, but the table has {columns}"));
        }
        let (mut record, mut has_empty_value) = (Record::default(), false);
        for (field, cell) in self.columns.iter().zip(cells) {
            let Some(field) = *field else { continue };
            let text = cell.as_str().to_owned();
            let is_space = |c: char| c.is_whitespace() || text::is_invisible(c);
            if field == Field::Key
                && !cell.is_quoted
                && self.dialect.has_quotes
                && text.trim_matches(is_space) != text
            {
                let key = escape::short(text.as_bytes(), 60);
                return Err(format!(
                    "the key `{key}` begins or ends with a space; remove it, or quote the key"
                ));
            }
            match field {
                Field::Value | Field::ValueB64 if text.is_empty() => has_empty_value = true,
                Field::Key | Field::Value if !text.is_empty() => record.set(field, text)?,
                _ if cell.is_blank() => {}
                _ => record.set(field, text)?,
            }
        }
        let has_value = record.get(Field::Value).or(record.get(Field::ValueB64)).is_some();
        if has_empty_value && !has_value && !record.is_delete()? {
            record.set(Field::Value, String::new())?;
        }
        Ok(record)
    }
}
