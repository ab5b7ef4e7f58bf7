//! Format detection for imports. The content decides, so that pipes work like files.
//!
//! The first line that is not blank or a comment may begin JSON, XML or a table without a header. Otherwise the input
//! is a table, and the lines above its header are a title. Each command describes its formats with [`Formats`].

use tokio::io::AsyncBufRead;

use super::cells::{Cell, Dialect, Splitter};
use super::lines::{Lines, is_annotation};
use crate::output::failure::Failure;
use nodenomad_view::escape;

/// The most lines of text above the header of a table.
pub const TITLE_LINES_MAX: usize = 50;
const DELIMITERS: &[u8] = b"\t,;|";

pub enum Format<D, T> {
    Document(D),
    Table(T),
}

/// The formats that a command reads.
pub trait Formats {
    /// The formats other than tables. Input without data is an empty document of the default format.
    type Document: Default;
    /// The columns of a table and how its cells are written.
    type Layout;
    /// The columns that a header must name.
    const COLUMNS: &'static str;

    /// The format of the document that begins with this line, which is trimmed.
    fn document(&self, line: &[u8]) -> Option<Self::Document>;

    fn header(&self, line: &[u8], delimiters: &[u8]) -> Option<Self::Layout>;

    /// The layout of a table whose first row is this line, if the line is known to be data.
    fn first_row(&self, _line: &[u8], _delimiters: &[u8]) -> Result<Option<Self::Layout>, Failure> {
        Ok(None)
    }

    /// Refuses the last line of the title if it is more likely a row of the table, as in a sorted file.
    fn check_title(&self, _line: &[u8], _layout: &Self::Layout) -> Result<(), Failure> {
        Ok(())
    }

    fn is_comment(&self, line: &[u8]) -> bool {
        is_annotation(line)
    }

    /// The error and hint for input in none of the formats.
    fn unknown(&self) -> Failure;
}

/// Reads up to the first record. `delimiter` overrides a `sep=` line, which overrides detection.
pub async fn detect<F: Formats>(
    lines: &mut Lines<impl AsyncBufRead + Unpin>,
    formats: &F,
    mut delimiter: Option<u8>,
    warn: &dyn Fn(&str),
) -> Result<Format<F::Document, F::Layout>, Failure> {
    let mut unknown = None;
    let mut title_lines = 0;
    let mut last_title = Vec::new();
    let mut has_comments = false;
    while title_lines <= TITLE_LINES_MAX
        && let Some(line) = lines.next().await?
    {
        let number = lines.number();
        let at_line = |failure: Failure| failure.at(format!("line {number}"));
        // Excel reads and writes this line.
        if line.len() == 5 && line[..4].eq_ignore_ascii_case(b"sep=") {
            delimiter.get_or_insert(line[4]);
            continue;
        }
        if line.trim_ascii().iter().all(|byte| DELIMITERS.contains(byte) || b"\" ".contains(byte)) {
            continue;
        }
        if title_lines == 0
            && let Some(document) = formats.document(line.trim_ascii())
        {
            lines.put_back(line);
            return Ok(Format::Document(document));
        }
        let delimiters = delimiter.as_ref().map_or(DELIMITERS, std::slice::from_ref);
        if let Some(layout) = formats.header(&line, delimiters) {
            if title_lines > 0 {
                formats.check_title(&last_title, &layout).map_err(at_line)?;
                warn(&format!("the header is in line {number}; the text above it is skipped"));
            }
            return Ok(Format::Table(layout));
        }
        if formats.is_comment(&line) {
            has_comments = true;
            continue;
        }
        if title_lines == 0
            && let Some(layout) = formats.first_row(&line, delimiters).map_err(at_line)?
        {
            if has_comments {
                warn(&format!("the data begins in line {number}; the comments above it are skipped"));
            }
            lines.put_back(line);
            return Ok(Format::Table(layout));
        }
        unknown.get_or_insert_with(|| at_line(explain_unknown(formats, &line)));
        title_lines += 1;
        last_title = line;
    }
    unknown.map_or_else(|| Ok(Format::Document(F::Document::default())), Err)
}

/// Whether the line begins an object or an array of objects. A `[` is not enough, because a title may be in brackets.
pub fn begins_json(line: &[u8]) -> bool {
    match line {
        [b'[', rest @ ..] => matches!(rest.trim_ascii_start(), [] | [b'{' | b']', ..]),
        _ => line.starts_with(b"{"),
    }
}

/// Splits a first row at each of the delimiters. A row that continues on the next line has no cells yet.
pub fn splits(
    line: &[u8],
    delimiters: &[u8],
    has_quotes: bool,
) -> impl Iterator<Item = (Dialect, Vec<Cell>)> {
    delimiters.iter().filter_map(move |&delimiter| {
        let second = line.split(|byte| *byte == delimiter).nth(1).unwrap_or_default();
        let dialect = Dialect { delimiter, has_quotes, is_padded: has_quotes && second.starts_with(b" ") };
        Some((dialect, Splitter::new(dialect).push(line, b"\n").ok()?.unwrap_or_default()))
    })
}

fn explain_unknown<F: Formats>(formats: &F, line: &[u8]) -> Failure {
    let start = escape::short(line, 60);
    formats.unknown().because(format!("it begins with `{start}`, and no line names {}", F::COLUMNS))
}
