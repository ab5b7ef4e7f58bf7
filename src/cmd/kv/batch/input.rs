//! Format detection for batches: JSON or a table, decided by the content, so that pipes work like files.
//!
//! The first line that is not blank or a comment may begin JSON. Otherwise the input is a table, whose header is the
//! first line that names a key and a value column; lines above the header are a title. A table without a header needs
//! `--columns`, unless its first row is unmistakably data: two cells, of which the first begins with `/`.

use tokio::io::AsyncBufRead;

use super::cells::{Cell, Dialect, Splitter};
use super::record;
use super::table::{Layout, Table, has_required_columns};
use super::writer::at_position;
use crate::input::json_values::{JsonValues, ValuePosition};
use crate::input::lines::{Lines, is_annotation};
use crate::output::failure::Failure;
use nodenomad_tui::escape;
use nodenomad_view::batch::change::{Change, FIELD_LIST, Field};

/// The most lines of text above the header of a table.
pub const TITLE_LINES_MAX: usize = 50;
const DELIMITERS: [u8; 4] = *b"\t,;|";

/// How to read a table that does not describe itself.
#[derive(Clone, Debug, Default, clap::Args)]
pub struct TableOptions {
    /// Column names for a table without a usable header, such as key,value; `-` ignores a column
    #[arg(long, value_name = "NAMES", allow_hyphen_values = true, value_parser = columns)]
    pub columns: Option<Columns>,

    /// Skip this many lines first, such as a header with other names
    #[arg(long, value_name = "N", default_value_t = 0, hide_default_value = true)]
    pub skip: u64,

    /// Cell delimiter: one character, or `tab`. By default, tab, comma, semicolon or | is detected
    #[arg(long, value_name = "CHAR", value_parser = delimiter)]
    pub delimiter: Option<u8>,

    /// Treat quotes and spaces in a table as data, as in the output of `nomad range -o raw`
    #[arg(long)]
    pub literal: bool,
}

#[derive(Clone, Debug)]
pub struct Columns(Vec<Option<Field>>);

pub fn columns(names: &str) -> Result<Columns, String> {
    let column = |name: &str| match Field::named(name) {
        None if name.trim() != "-" => {
            Err(format!("valid column names are {FIELD_LIST}, or - to ignore a column"))
        }
        field => Ok(field),
    };
    let columns = names.split(',').map(column).collect::<Result<Vec<_>, _>>()?;
    if has_required_columns(&columns) {
        Ok(Columns(columns))
    } else {
        Err("the columns must include a key and a value".to_owned())
    }
}

fn delimiter(text: &str) -> Result<u8, String> {
    match text.as_bytes() {
        b"tab" | b"\\t" => Ok(b'\t'),
        [byte] if !b"\"\r\n".contains(byte) => Ok(*byte),
        _ => Err("expected one ASCII character other than a quote, or `tab`".to_owned()),
    }
}

/// A reader of changes.
pub enum Input<R> {
    Json(Box<JsonValues<R>>),
    Table(Box<Table<R>>),
}

impl<R: AsyncBufRead + Unpin> Input<R> {
    /// Reads up to the first record.
    pub async fn open(source: R, options: &TableOptions, warn: &dyn Fn(&str)) -> Result<Input<R>, Failure> {
        let (mut lines, mut options) = (Lines::new(source), options.clone());
        while lines.number() < options.skip && lines.next().await?.is_some() {}
        let (mut unrecognized, mut title_lines, mut has_comments) = (None, 0, false);
        while title_lines <= TITLE_LINES_MAX
            && let Some(line) = lines.next().await?
        {
            let (number, trimmed) = (lines.number(), line.trim_ascii());
            if let [b's' | b'S', b'e' | b'E', b'p' | b'P', b'=', delimiter] = line.as_slice() {
                // Excel reads and writes this line.
                options.delimiter.get_or_insert(*delimiter);
                continue;
            }
            if trimmed.iter().all(|byte| DELIMITERS.contains(byte) || b"\" ".contains(byte)) {
                continue;
            }
            if unrecognized.is_none() && options.columns.is_none() && begins_json(trimmed) {
                lines.put_back(line);
                break;
            }
            if let Some(layout) = options.header(&line) {
                if title_lines > 0 {
                    warn(&format!("the header is in line {number}; the text above it is skipped"));
                }
                check_header(&layout, options.columns.is_none(), warn)?;
                return Ok(Input::Table(Box::new(Table::new(lines, layout))));
            }
            // With `--columns`, `#` may begin a key.
            if is_annotation(&line) && (options.columns.is_none() || trimmed.starts_with(b"```")) {
                has_comments = true;
                continue;
            }
            if unrecognized.is_none()
                && let Some(layout) = options.headerless(&line).map_err(|failure| at_line(number, failure))?
            {
                if has_comments {
                    warn(&format!("the data begins in line {number}; the comments above it are skipped"));
                }
                lines.put_back(line);
                return Ok(Input::Table(Box::new(Table::new(lines, layout))));
            }
            unrecognized.get_or_insert_with(|| at_line(number, unknown_format(&line)));
            title_lines += 1;
        }
        unrecognized.map_or_else(|| Ok(Input::Json(Box::new(JsonValues::new(lines)))), Err)
    }

    /// Returns the next change and its position in the input, or `None` at the end.
    pub async fn next(&mut self, warn: &dyn Fn(&str)) -> Result<Option<(Change, ValuePosition)>, Failure> {
        match self {
            Input::Table(table) => Ok(table.next(warn).await?.map(|change| (change, table.position()))),
            Input::Json(values) => {
                while let Some(value) = values.next().await? {
                    match record::parse(&value).map_err(|failure| at_position(values.position(), failure))? {
                        Some(change) => return Ok(Some((change, values.position()))),
                        None => values.reuse_number(),
                    }
                }
                Ok(None)
            }
        }
    }

    /// Returns the number of bytes read so far.
    pub fn bytes(&self) -> u64 {
        match self {
            Input::Json(values) => values.bytes(),
            Input::Table(table) => table.bytes(),
        }
    }
}

impl TableOptions {
    /// Returns the possible ways to split a first row into several cells. A row that continues on the next
    /// line has no cells yet.
    fn splits(&self, line: &[u8]) -> Vec<(Dialect, Vec<Cell>)> {
        let delimiters = self.delimiter.as_ref().map_or(&DELIMITERS[..], std::slice::from_ref);
        let split = |&delimiter: &u8| {
            let is_padded = line.split(|byte| *byte == delimiter).nth(1)?.starts_with(b" ") && !self.literal;
            let dialect = Dialect { delimiter, has_quotes: !self.literal, is_padded };
            let cells = Splitter::new(dialect).push(line, b"\n").ok()?.unwrap_or_default();
            (cells.len() != 1).then_some((dialect, cells))
        };
        delimiters.iter().filter_map(split).collect()
    }

    fn header(&self, line: &[u8]) -> Option<Layout> {
        self.splits(line).into_iter().find_map(|(dialect, header)| {
            let named = header.iter().rposition(|cell| !cell.is_blank())? + 1;
            let field = |cell: &Cell| Field::named(&String::from_utf8_lossy(&cell.text));
            let columns: Vec<_> = header[..named].iter().map(field).collect();
            has_required_columns(&columns).then(|| Layout {
                dialect,
                columns: self.columns.clone().map_or(columns, |given| given.0),
                header,
                has_ambiguous_quotes: false,
            })
        })
    }

    /// The layout of a table whose first row is this line, if the line is known to be data.
    fn headerless(&self, line: &[u8]) -> Result<Option<Layout>, Failure> {
        let has_tabs = self.delimiter.map_or(line.contains(&b'\t'), |delimiter| delimiter == b'\t');
        let has_ambiguous_quotes = has_tabs && self.columns.is_none() && !self.literal;
        let delimiter = if has_tabs { Some(b'\t') } else { self.delimiter };
        let options =
            TableOptions { delimiter, literal: self.literal || has_ambiguous_quotes, ..self.clone() };
        let mut splits = options.splits(line);
        let columns = match &self.columns {
            Some(Columns(columns)) => columns.clone(),
            None if line.starts_with(b"/") || line.starts_with(b"\"/") => {
                splits.retain(|(_, cells)| {
                    cells.is_empty() || (cells.len() == 2 && !cells[1].is_blank()) || has_tabs
                });
                vec![Some(Field::Key), Some(Field::Value)]
            }
            None => return Ok(None),
        };
        match splits.as_slice() {
            [] if self.columns.is_none() => Ok(None),
            [(dialect, _)] => {
                let dialect = Dialect { is_padded: dialect.is_padded && !has_tabs, ..*dialect };
                Ok(Some(Layout { dialect, columns, header: Vec::new(), has_ambiguous_quotes }))
            }
            _ => Err(Failure::usage("cannot detect the cell delimiter")
                .because("the first row must contain exactly one of tab, comma, semicolon and |")
                .hint("--delimiter CHAR, or --skip N if the data begins later")),
        }
    }
}

/// Returns true if the line starts a JSON document. A `[` alone is not enough, because a title may be in
/// brackets.
fn begins_json(line: &[u8]) -> bool {
    match line {
        [b'[', rest @ ..] => matches!(rest.trim_ascii_start(), [] | [b'{' | b'[' | b']' | b'"', ..]),
        _ => line.starts_with(b"{"),
    }
}

fn check_header(layout: &Layout, names_columns: bool, warn: &dyn Fn(&str)) -> Result<(), Failure> {
    let mut ignored = Vec::new();
    for (index, field) in layout.columns.iter().enumerate() {
        match field {
            None if names_columns && !layout.header[index].is_blank() => {
                ignored.push(format!("`{}`", escape::short(layout.header[index].text.trim_ascii(), 40)));
            }
            Some(name) if *name != Field::Ignored && layout.columns[..index].contains(field) => {
                return Err(Failure::usage(format!("the table has two `{}` columns", name.name()))
                    .hint("--columns with the names in order, and - for each column to ignore"));
            }
            _ => {}
        }
    }
    if !ignored.is_empty() {
        warn(&format!("these columns are not imported: {}", ignored.join(", ")));
    }
    Ok(())
}

fn at_line(line: u64, failure: Failure) -> Failure {
    at_position(ValuePosition { line, ..ValuePosition::default() }, failure)
}

fn unknown_format(line: &[u8]) -> Failure {
    let failure = Failure::usage("the input is neither JSON nor a table with a header");
    match line {
        [b'P', b'K', 3, 4, ..] | [0xd0, 0xcf, 0x11, 0xe0, ..] => {
            failure.because("it is a spreadsheet or a ZIP archive").hint("save the sheet as CSV UTF-8")
        }
        [0x1f, 0x8b, ..] => failure.because("it is compressed with gzip").hint("gzip -dc FILE | nomad kv batch"),
        _ => failure
            .because(format!("it begins with `{}`, and no line names a `key` and a `value` column", escape::short(line, 60)))
            .hint("add the header key,value; or pass --columns key,value, with --skip 1 if the header has other names"),
    }
}
