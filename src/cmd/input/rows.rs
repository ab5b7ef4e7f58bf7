//! A streaming reader of the rows of a CSV or TSV table. A row has at most [`LINE_MAX_BYTES`].

use nodenomad_model::requests::text;
use tokio::io::AsyncBufRead;

use super::cells::{Cell, Dialect, Splitter};
use super::lines::{LINE_MAX_BYTES, Lines};
use crate::output::failure::Failure;

/// The hint for a row that cannot be split, or that does not fit the header.
pub const ROW_HINT: &str =
    "correct the row; put a cell in double quotes if it contains the delimiter, a quote or a line break";

pub struct Rows<R> {
    lines: Lines<R>,
    splitter: Splitter,
    line: u64,
    /// The number of rows with data since the last header.
    count: u64,
    /// A rule of a Markdown table can follow.
    expects_rule: bool,
}

impl<R: AsyncBufRead + Unpin> Rows<R> {
    pub fn new(lines: Lines<R>, dialect: Dialect) -> Rows<R> {
        Rows {
            line: lines.number(),
            count: 0,
            lines,
            splitter: Splitter::new(dialect),
            expects_rule: dialect.delimiter == b'|',
        }
    }

    /// The line on which the latest row starts.
    pub fn line(&self) -> u64 {
        self.line
    }

    /// The number of input bytes read so far.
    pub fn bytes(&self) -> u64 {
        self.lines.bytes()
    }

    /// Returns the next row with data, or `None` at the end. Skips empty rows, repetitions of `header`, and the code
    /// fences and the rule of Markdown. `invalid` receives the first line of a malformed row, and the cause.
    pub async fn next_data(
        &mut self,
        header: &[Cell],
        invalid: fn(u64, &str) -> Failure,
        warn: &dyn Fn(&str),
    ) -> Result<Option<Vec<Cell>>, Failure> {
        while let Some(cells) = self.next(invalid).await? {
            let is_rule = |cell: &Cell| cell.text.iter().all(|byte| b"-:+ ".contains(byte));
            let is_fence = matches!(&cells[..], [only] if only.text.trim_ascii() == b"```");
            if is_fence
                || cells.iter().all(Cell::is_blank)
                || (self.expects_rule && cells.iter().all(is_rule))
            {
                continue;
            }
            if cells == header {
                warn(&format!("line {} repeats the header and is skipped", self.line));
                self.count = 0;
                continue;
            }
            self.expects_rule = false;
            self.count += 1;
            return Ok(Some(cells));
        }
        Ok(None)
    }

    /// Checks that a cell of the latest row can be dropped, although its column has no name. That holds for an empty
    /// cell, and for the row number that pandas and R write first.
    pub fn check_unnamed(&self, column: usize, cell: &Cell) -> Result<(), String> {
        let is_row_number = |number: u64| number == self.count || number == self.count - 1;
        if cell.is_blank() || (column == 0 && cell.as_str().trim().parse().is_ok_and(is_row_number)) {
            return Ok(());
        }
        Err(format!("column {} has data but no name; name it in the header", column + 1))
    }

    async fn next(&mut self, invalid: fn(u64, &str) -> Failure) -> Result<Option<Vec<Cell>>, Failure> {
        self.line = self.lines.number() + 1;
        let Some(mut line) = self.lines.next().await? else { return Ok(None) };
        // Concatenated files have a byte order mark before each header.
        if line.starts_with(b"\xef\xbb\xbf") {
            line.drain(..text::BOM.len_utf8());
        }
        let mut bytes = 0;
        loop {
            bytes += line.len() + self.lines.ending().len();
            let row = self.splitter.push(&line, self.lines.ending());
            if let Some(cells) = row.map_err(|cause| invalid(self.line, &cause))? {
                return Ok(Some(cells));
            }
            match self.lines.next().await? {
                Some(next) if bytes + next.len() <= LINE_MAX_BYTES => line = next,
                _ => return Err(invalid(self.line, "a quote opens in this row and is not closed")),
            }
        }
    }
}
