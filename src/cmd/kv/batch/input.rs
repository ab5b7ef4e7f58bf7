//! The input formats of a batch: JSON, or a table whose header names a key and a value column.
//!
//! A table without a header needs `--columns`, unless its first row is unmistakably data: two cells, of which the first
//! begins with `/`.

use tokio::io::AsyncBufRead;

use super::record;
use super::table::{Layout, Table, has_required_columns};
use crate::input::cells::{Cell, Dialect, parse_delimiter};
use crate::input::detect::{self, Format, Formats, begins_json};
use crate::input::json_values::{JsonValues, ValuePosition};
use crate::input::lines::{Lines, is_annotation};
use crate::output::failure::Failure;
use nodenomad_view::batch::change::{Change, FIELD_LIST, Field};
use nodenomad_view::escape;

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
    #[arg(long, value_name = "CHAR", value_parser = parse_delimiter)]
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

/// A reader of changes.
pub enum Input<R> {
    Json(Box<JsonValues<R>>),
    Table(Box<Table<R>>),
}

impl<R: AsyncBufRead + Unpin> Input<R> {
    /// Reads up to the first record.
    pub async fn open(
        mut lines: Lines<R>,
        options: &TableOptions,
        warn: &dyn Fn(&str),
    ) -> Result<Input<R>, Failure> {
        while lines.number() < options.skip && lines.next().await?.is_some() {}
        match detect::detect(&mut lines, options, options.delimiter, warn).await? {
            Format::Document(()) => Ok(Input::Json(Box::new(JsonValues::new(lines)))),
            Format::Table(layout) => {
                if !layout.header.is_empty() {
                    check_header(&layout)?;
                }
                Ok(Input::Table(Box::new(Table::new(lines, layout))))
            }
        }
    }

    /// Returns the next change and its position in the input, or `None` at the end.
    pub async fn next(&mut self, warn: &dyn Fn(&str)) -> Result<Option<(Change, ValuePosition)>, Failure> {
        match self {
            Input::Table(table) => Ok(table.next(warn).await?.map(|change| (change, table.position()))),
            Input::Json(values) => {
                while let Some(value) = values.next().await? {
                    match record::parse(&value).map_err(|failure| failure.at(values.position()))? {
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

impl Formats for TableOptions {
    type Document = ();
    type Layout = Layout;
    const COLUMNS: &'static str = "a `key` and a `value` column";

    fn document(&self, line: &[u8]) -> Option<()> {
        // An array of other values is rejected, and the JSON reader explains best why.
        let is_array =
            matches!(line.strip_prefix(b"[").map(<[u8]>::trim_ascii_start), Some([b'[' | b'"', ..]));
        (self.columns.is_none() && (begins_json(line) || is_array)).then_some(())
    }

    fn header(&self, line: &[u8], delimiters: &[u8]) -> Option<Layout> {
        splits(line, delimiters, !self.literal).into_iter().find_map(|(dialect, header)| {
            let named = header.iter().rposition(|cell| !cell.is_blank())? + 1;
            let field = |cell: &Cell| Field::named(&String::from_utf8_lossy(&cell.text));
            let columns: Vec<_> = header[..named].iter().map(field).collect();
            has_required_columns(&columns).then(|| Layout {
                dialect,
                columns: self.columns.clone().map_or(columns, |given| given.0),
                header,
                has_given_columns: self.columns.is_some(),
                has_ambiguous_quotes: false,
            })
        })
    }

    fn first_row(&self, line: &[u8], delimiters: &[u8]) -> Result<Option<Layout>, Failure> {
        let has_tabs = delimiters == b"\t" || (delimiters.contains(&b'\t') && line.contains(&b'\t'));
        let has_ambiguous_quotes = has_tabs && self.columns.is_none() && !self.literal;
        let delimiters = if has_tabs { &b"\t"[..] } else { delimiters };
        let mut splits = splits(line, delimiters, !self.literal && !has_ambiguous_quotes);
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
                let has_given_columns = self.columns.is_some();
                Ok(Some(Layout {
                    dialect,
                    columns,
                    header: Vec::new(),
                    has_given_columns,
                    has_ambiguous_quotes,
                }))
            }
            _ => Err(Failure::usage("cannot detect the cell delimiter")
                .because("the first row must contain exactly one of tab, comma, semicolon and |")
                .hint("--delimiter CHAR, or --skip N if the data begins later")),
        }
    }

    fn is_comment(&self, line: &[u8]) -> bool {
        // With `--columns`, `#` may begin a key.
        is_annotation(line) && (self.columns.is_none() || line.trim_ascii().starts_with(b"```"))
    }

    fn unknown(&self) -> Failure {
        Failure::usage("the input is neither JSON nor a table with a header").hint(
            "add the header key,value; or pass --columns key,value, with --skip 1 if the header has other names",
        )
    }
}

/// Returns the possible ways to split a first row into several cells.
fn splits(line: &[u8], delimiters: &[u8], has_quotes: bool) -> Vec<(Dialect, Vec<Cell>)> {
    let splits = detect::splits(line, delimiters, has_quotes);
    splits.filter(|(dialect, cells)| line.contains(&dialect.delimiter) && cells.len() != 1).collect()
}

fn check_header(layout: &Layout) -> Result<(), Failure> {
    for (index, field) in layout.columns.iter().enumerate() {
        match field {
            None if !layout.has_given_columns && !layout.header[index].is_blank() => {
                let name = escape::short(layout.header[index].text.trim_ascii(), 40);
                let known: Vec<&str> =
                    layout.columns.iter().map(|field| field.map_or("-", Field::name)).collect();
                return Err(Failure::usage(format!("the table has the unknown column `{name}`"))
                    .because(format!("the columns of a batch are {FIELD_LIST}"))
                    .hint(format!("rename the column, or ignore it with --columns {}", known.join(","))));
            }
            Some(name) if *name != Field::Ignored && layout.columns[..index].contains(field) => {
                return Err(Failure::usage(format!("the table has two `{}` columns", name.name()))
                    .hint("--columns with the names in order, and - for each column to ignore"));
            }
            _ => {}
        }
    }
    Ok(())
}
