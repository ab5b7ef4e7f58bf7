//! Splitting of CSV and TSV lines into cells, as in RFC 4180.
//!
//! `csv_core` accepts any input: after a stray quote it joins the following rows into one cell. This module checks each
//! quoted cell against its source text, so that such input is an error.

use std::borrow::Cow;

use csv_core::{ReadFieldResult, Reader, ReaderBuilder, Terminator};
use nodenomad_model::requests::text;

use super::numbers::resembles_number;
use crate::output::spreadsheet::{is_total_caption, unguard};

/// The most cells in a row, which is also the limit of spreadsheets.
pub const CELLS_MAX: usize = 16_384;

/// How the cells of a table are written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Dialect {
    pub delimiter: u8,
    /// Double quotes enclose cells.
    pub has_quotes: bool,
    /// Spaces around the cells are layout, as in `key, value`.
    pub is_padded: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Cell {
    pub text: Vec<u8>,
    pub is_quoted: bool,
}

impl Cell {
    pub fn as_str(&self) -> &str {
        str::from_utf8(&self.text).expect("lines are UTF-8, and delimiters are ASCII")
    }

    pub fn is_blank(&self) -> bool {
        self.text.trim_ascii().is_empty()
    }
}

/// Parses the argument of `--delimiter`.
pub fn parse_delimiter(text: &str) -> Result<u8, String> {
    match text.as_bytes() {
        b"tab" | b"\\t" => Ok(b'\t'),
        [byte] if !b"\"\r\n".contains(byte) => Ok(*byte),
        _ => Err("expected one ASCII character other than a quote, or `tab`".to_owned()),
    }
}

/// The text of a cell, without the padding of an unquoted cell and the apostrophes that disable formulas.
pub fn text_of(cell: &Cell) -> Cow<'_, str> {
    unguard(if cell.is_quoted { cell.as_str() } else { cell.as_str().trim_matches(is_padding) })
}

/// Whether a character around an unquoted cell is layout.
pub fn is_padding(c: char) -> bool {
    c.is_whitespace() || c == text::BOM || c == '\u{200b}'
}

/// Returns the caption of a row that has only a word such as `Total`, which is not in quotes, and numbers.
pub fn totals_caption(cells: &[Cell]) -> Option<String> {
    let mut filled = cells.iter().filter(|cell| !cell.is_blank());
    let caption = text_of(filled.next().filter(|cell| !cell.is_quoted)?);
    let is_number = |cell: &Cell| resembles_number(&text_of(cell));
    (is_total_caption(&caption) && filled.clone().next().is_some() && filled.all(is_number))
        .then(|| caption.into_owned())
}

/// Assembles rows from lines.
pub struct Splitter {
    dialect: Dialect,
    reader: Reader,
    cells: Vec<Cell>,
    /// The current cell, as decoded and as written.
    text: Vec<u8>,
    source: Vec<u8>,
}

impl Splitter {
    pub fn new(dialect: Dialect) -> Splitter {
        let mut builder = ReaderBuilder::new();
        builder.delimiter(dialect.delimiter).quoting(dialect.has_quotes).terminator(Terminator::Any(b'\n'));
        Splitter { dialect, reader: builder.build(), cells: Vec::new(), text: Vec::new(), source: Vec::new() }
    }

    /// Adds a line. Returns the row, or `None` if a quoted cell continues; the cell then keeps `ending`.
    pub fn push(&mut self, line: &[u8], ending: &[u8]) -> Result<Option<Vec<Cell>>, String> {
        if self.source.is_empty() && line.trim_ascii().is_empty() {
            return Ok(Some(Vec::new()));
        }
        self.read(line)?;
        if self.read(b"\n")? {
            return Ok(Some(std::mem::take(&mut self.cells)));
        }
        for bytes in [&mut self.text, &mut self.source] {
            bytes.pop();
            bytes.extend_from_slice(ending);
        }
        Ok(None)
    }

    /// Returns whether the row ended.
    fn read(&mut self, mut input: &[u8]) -> Result<bool, String> {
        let mut output = [0; 512];
        loop {
            if self.dialect.is_padded && self.source.is_empty() {
                input = &input[input.iter().take_while(|byte| **byte == b' ').count()..];
            }
            // The reader would take empty input for the end of the file.
            if input.is_empty() {
                return Ok(false);
            }
            let (result, read, written) = self.reader.read_field(input, &mut output);
            self.text.extend_from_slice(&output[..written]);
            self.source.extend_from_slice(&input[..read]);
            input = &input[read..];
            if let ReadFieldResult::Field { record_end } = result {
                self.end_cell()?;
                if record_end {
                    return Ok(true);
                }
            }
        }
    }

    fn end_cell(&mut self) -> Result<(), String> {
        let number = self.cells.len() + 1;
        if number > CELLS_MAX {
            return Err(format!("the row has more than {CELLS_MAX} cells"));
        }
        // Without the delimiter or line end.
        let source = &self.source[..self.source.len() - 1];
        let is_quoted = self.dialect.has_quotes && source.starts_with(b"\"");
        let mut text = std::mem::take(&mut self.text);
        let padding = source.iter().rev().take_while(|byte| **byte == b' ').count();
        let padding = if is_quoted || self.dialect.is_padded { padding } else { 0 };
        text.truncate(text.len() - padding);
        if is_quoted {
            let source = &source[..source.len() - padding];
            let quotes = text.iter().filter(|byte| **byte == b'"').count();
            if !source.ends_with(b"\"") || source.len() != text.len() + quotes + 2 {
                return Err(format!(
                    "cell {number} has text after its closing quote; a quote inside quotes is written \"\""
                ));
            }
        }
        self.cells.push(Cell { text, is_quoted });
        self.source.clear();
        Ok(())
    }
}
