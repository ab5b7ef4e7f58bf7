//! Finds the header of a table, which is the first line that names the key columns, and reads the rows below it.
//!
//! Without `--key`, the header is the first line that is not clearly a title or a comment.

use std::borrow::Cow;
use std::collections::BTreeSet;

use tokio::io::AsyncBufRead;

use super::options::{ImportOptions, find_name};
use crate::input::cells::{Cell, Dialect, text_of, totals_caption};
use crate::input::detect::{Formats, begins_json, splits};
use crate::input::json_values::ValuePosition;
use crate::input::lines::{Lines, is_annotation};
use crate::input::numbers::resembles_number;
use crate::input::rows::{ROW_HINT, Rows};
use crate::output::csv::unmark_json_text;
use crate::output::failure::Failure;
use nodenomad_model::wording::counted;
use nodenomad_view::escape;

const HEADER_HINT: &str = "add a line with the names of the columns, or pass --skip N to skip a title";

pub type Stream = Box<dyn AsyncBufRead + Unpin>;

/// The cells of a row, one for each column, or the reason why the row is invalid.
pub type TableRow = Result<Vec<TextCell>, String>;

pub struct Header {
    pub dialect: Dialect,
    pub cells: Vec<Cell>,
    /// The names, up to the last column that has one.
    pub names: Vec<String>,
    /// The positions of the key columns.
    pub keys: Vec<usize>,
}

/// A cell, without what only served to write it.
pub struct TextCell {
    pub text: String,
    pub is_quoted: bool,
    /// An apostrophe marked the cell as text, although it looks like JSON.
    pub is_marked_as_text: bool,
    /// The text is one of `--null`.
    pub is_null_text: bool,
}

pub struct Table {
    pub header: Header,
    pub rows: Rows<Stream>,
    number: u64,
}

impl Formats for ImportOptions {
    type Document = ();
    type Layout = Header;
    const COLUMNS: &'static str = "the columns of --key";

    fn document(&self, line: &[u8]) -> Option<()> {
        begins_json(line).then_some(())
    }

    fn header(&self, line: &[u8], delimiters: &[u8]) -> Option<Header> {
        let headers = splits(line, delimiters, true).filter_map(|(dialect, cells)| {
            let mut names: Vec<String> = cells.iter().map(|cell| text_of(cell).trim().to_owned()).collect();
            names.truncate(names.iter().rposition(|name| !name.is_empty())? + 1);
            let borrowed: Vec<&str> = names.iter().map(String::as_str).collect();
            let find = |key: &String| find_name(&borrowed, key).filter(|at| !borrowed[*at].is_empty());
            let keys = self.key.iter().map(find).collect::<Option<Vec<usize>>>()?;
            Some(Header { dialect, cells, names, keys })
        });
        let header = headers.max_by_key(|header| (header.cells.len(), header.dialect.delimiter == b','))?;
        // A spreadsheet pads its title with empty cells.
        let is_title = header.names.len() == 1 && (header.cells.len() > 1 || is_annotation(line));
        (!self.key.is_empty() || !is_title).then_some(header)
    }

    fn check_title(&self, line: &[u8], header: &Header) -> Result<(), Failure> {
        let is_row = |(_, cells): (Dialect, Vec<Cell>)| {
            cells.len() == header.cells.len()
                && cells.iter().filter(|cell| !cell.is_blank()).count() > 1
                && resembles_number(&text_of(&cells[0]))
        };
        if !splits(line, &[header.dialect.delimiter], true).any(is_row) {
            return Ok(());
        }
        Err(Failure::usage("the header follows a line that looks like a row")
            .because(format!("that line is {}", shown(&String::from_utf8_lossy(line))))
            .hint("move the header to the top, or pass --skip N to skip the lines above it"))
    }

    fn unknown(&self) -> Failure {
        if self.key.is_empty() {
            return Failure::usage("the input is neither JSON nor a table with a header").hint(HEADER_HINT);
        }
        let names: Vec<String> = self.key.iter().map(|name| shown(name)).collect();
        Failure::usage(format!("the input is neither JSON nor a table with {}", names.join(" and "))).hint(
            "--key with a name from the header, which must be one line; --delimiter for an unusual delimiter",
        )
    }
}

impl Table {
    /// Creates a reader. `lines` must be positioned after the header.
    pub fn new(lines: Lines<Stream>, header: Header, options: &ImportOptions) -> Result<Table, Failure> {
        // Without --key, nothing confirms the header, and a row that is mistaken for it would be lost.
        let is_doubtful = |name: &&String| resembles_number(name) || is_annotation(name.as_bytes());
        if let Some(name) =
            header.names.iter().find(is_doubtful).filter(|_| header.keys.is_empty() && !options.header)
        {
            return Err(Failure::usage("the table seems to have no header")
                .because(format!("line {} would name a column {}", lines.number(), shown(name)))
                .hint(format!("--header if that line is the header; otherwise {HEADER_HINT}")));
        }
        let mut seen = BTreeSet::new();
        if let Some(name) = header.names.iter().find(|name| !name.is_empty() && !seen.insert(*name)) {
            let error = format!("line {}: the table has two columns {}", lines.number(), shown(name));
            return Err(Failure::usage(error).hint("rename one of them"));
        }
        Ok(Table { rows: Rows::new(lines, header.dialect), header, number: 0 })
    }

    /// Returns the next row with data, or `None` at the end.
    pub async fn next(
        &mut self,
        options: &ImportOptions,
        warn: &dyn Fn(&str),
    ) -> Result<Option<(ValuePosition, TableRow)>, Failure> {
        let invalid = |line: u64, cause: &str| {
            Failure::usage(format!("line {line}: invalid row")).because(cause).hint(ROW_HINT)
        };
        let Some(cells) = self.rows.next_data(&self.header.cells, invalid, warn).await? else {
            return Ok(None);
        };
        self.number += 1;
        let position = ValuePosition { number: self.number, line: self.rows.line(), on_line: 1 };
        Ok(Some((position, self.row(&cells, options))))
    }

    fn row(&self, cells: &[Cell], options: &ImportOptions) -> TableRow {
        let width = self.header.names.len();
        // A short row is a note or the end of a truncated file, and a long one has an unquoted delimiter.
        if cells.len() < width || cells[width..].iter().any(|cell| !cell.is_blank()) {
            let columns = counted(width, "column", "columns");
            return Err(format!("the table has {columns}, but the row has {}", cells.len()));
        }
        if let [only] = cells
            && options.key.is_empty()
            && options.delimiter.is_none()
            && !only.is_quoted
            && only.text.iter().any(|byte| b"\t;|".contains(byte))
        {
            return Err(
                "the row has a delimiter, but the header has none; pass --skip or --delimiter".to_owned()
            );
        }
        if !options.raw
            && let Some(caption) = totals_caption(cells)
        {
            return Err(format!("the row looks like totals; delete it, or write \"{caption}\" in quotes"));
        }
        for column in (0..width).filter(|column| self.header.names[*column].is_empty()) {
            self.rows.check_unnamed(column, &cells[column])?;
        }
        Ok(cells[..width].iter().map(|cell| text_cell(cell, options)).collect())
    }
}

fn text_cell(cell: &Cell, options: &ImportOptions) -> TextCell {
    let text = if options.raw { Cow::Borrowed(cell.as_str()) } else { text_of(cell) };
    let text: &str = &text;
    let unmarked = unmark_json_text(text).filter(|_| !options.raw);
    TextCell {
        text: unmarked.unwrap_or(text).to_owned(),
        is_quoted: cell.is_quoted,
        is_marked_as_text: unmarked.is_some(),
        is_null_text: options.nulls.iter().any(|null| null == text),
    }
}

/// Formats a name or a cell for a message.
pub fn shown(text: &str) -> String {
    format!("`{}`", escape::short(text.as_bytes(), 40))
}
