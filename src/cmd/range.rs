//! `nomad range`: prints keys with their values, in order.

use std::ffi::OsString;

use futures_util::StreamExt;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::key_args::KeyArgs;
use crate::input::read_args::ReadArgs;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::ui::{Format, StdoutWriter, Ui, json};
use nodenomad_client::{RangeQuery, Row};
use nodenomad_model::key::KeyRange;
use nodenomad_tui::escape::{self, JsonRow};

/// Print a range of keys and values in key order
///
/// Prints from START (inclusive) to END (exclusive), or to the last key if END is omitted. Rows are printed
/// as they arrive: as escaped text on a terminal, and as JSON lines on a pipe. With -o raw, each row is the
/// unescaped key, a tab, the value and a newline.
#[derive(Debug, clap::Args)]
pub struct Range {
    /// First key (inclusive)
    #[arg(conflicts_with = "prefix")]
    start: Option<OsString>,

    /// End key (exclusive)
    end: Option<OsString>,

    /// Print the keys with this prefix; "" matches all keys
    #[arg(long, value_name = "P")]
    prefix: Option<OsString>,

    /// Maximum number of rows
    #[arg(long, value_name = "N")]
    limit: Option<u64>,

    /// Print in descending key order
    #[arg(long)]
    reverse: bool,

    #[command(flatten)]
    naming: KeyArgs,

    #[command(flatten)]
    reading: ReadArgs,
}

impl Range {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        let range = self.range()?;
        let client = session::connect(global).await?;
        let (limit, reverse, options) =
            (self.limit, self.reverse, self.reading.options(&ui, &client, &range).await?);
        let mut rows = client.range(RangeQuery { range: range.clone(), limit, reverse, options });
        let mut printer = RowPrinter::new(&ui);
        while let Some(row) = rows.next().await {
            match row.or_fail(|| "cannot read the range".to_owned()) {
                Ok(row) => printer.row(&row)?,
                Err(failure) => {
                    printer.flush()?;
                    return Err(failure);
                }
            }
        }
        printer.end()?;
        if options.at.is_some() {
            session::warn_of_memory_prefixes(&ui, &client, &range, "snapshots");
        }
        Ok(Exit::Done)
    }

    fn range(&self) -> Result<KeyRange, Failure> {
        match &self.prefix {
            Some(prefix) => self.naming.prefix(prefix),
            None => self.naming.range(self.start.as_ref(), self.end.as_ref()),
        }
    }
}

/// Writes rows as they arrive.
pub(crate) struct RowPrinter {
    out: StdoutWriter,
    format: Format,
    flush_each: bool,
    rows: u64,
}

impl RowPrinter {
    pub(crate) fn new(ui: &Ui) -> RowPrinter {
        RowPrinter { out: ui.out(), format: ui.stream_format(), flush_each: ui.stdout_is_terminal(), rows: 0 }
    }

    pub(crate) fn row(&mut self, row: &Row) -> Result<(), Failure> {
        let first = self.rows == 0;
        self.rows += 1;
        match self.format {
            Format::Raw => self.out.write(&[&row.key, &b"\t"[..], &row.value, b"\n"].concat())?,
            Format::Table => {
                self.out.write(
                    format!("{}  {}\n", escape::cell(&row.key), escape::cell(&row.value)).as_bytes(),
                )?;
            }
            Format::Jsonl => self.out.write((text(row) + "\n").as_bytes())?,
            Format::Json => {
                self.out.write(if first { b"[\n  " } else { b",\n  " })?;
                self.out.write(text(row).as_bytes())?;
            }
        }
        if self.flush_each { self.out.flush() } else { Ok(()) }
    }

    pub(crate) fn end(&mut self) -> Result<(), Failure> {
        match (self.format, self.rows) {
            (Format::Json, 0) => self.out.write(b"[]\n")?,
            (Format::Json, _) => self.out.write(b"\n]\n")?,
            _ => {}
        }
        self.flush()
    }

    fn flush(&mut self) -> Result<(), Failure> {
        self.out.flush()
    }
}

fn text(row: &Row) -> String {
    json(&JsonRow::new(&row.key, &row.value, row.stamp, row.expires_at_ms), false)
}

#[cfg(test)]
mod tests {
    use super::*;
    use clap::Parser;
    use nodenomad_model::key::Key;

    #[derive(Parser)]
    struct TestCli {
        #[command(flatten)]
        range: Range,
    }

    fn range(args: &[&str]) -> KeyRange {
        TestCli::try_parse_from([&["x"], args].concat()).unwrap().range.range().unwrap()
    }

    #[test]
    fn empty_prefix_matches_all_keys() {
        assert_eq!(range(&["--prefix", ""]), range(&[]));
        assert_ne!(range(&["--prefix", "a"]), range(&[]));
        assert_eq!(range(&["--escaped", "--prefix", r"a\x00"]).start, Key::from_name(b"a\0").unwrap());
    }
}
