//! `nomad range`: prints keys with their values, in order.

use std::ffi::OsString;
use std::time::Duration;

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt};
use nodenomad_backup::export::{Export, ExportOptions};
use nodenomad_backup::history_hold::HistoryHoldGuard;
use nodenomad_client::{Client, Consistency, RangeQuery, ReadOptions, Row};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::data::row::RowKind;
use nodenomad_model::wording::counted;
use nodenomad_net::exec::Exec;
use nodenomad_net::rng::Rng;
use nodenomad_view::escape::{self, JsonRow};
use tokio::sync::oneshot;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::key_args::KeyArgs;
use crate::input::read_args::ReadArgs;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::ui::{Format, StdoutWriter, Ui, json};

/// A scan that runs this long holds its history. A hold costs two writes, and shards keep at least 30 s without one.
const HOLD_AFTER: Duration = Duration::from_secs(5);

/// Print a range of keys and values in key order
///
/// Prints from START (inclusive) to END (exclusive), or to the last key if END is omitted. Rows are printed
/// as they arrive: as escaped text on a terminal, and as JSON lines on a pipe. With -o raw, each row is the
/// unescaped key, a tab, the value and a newline. All rows come from one snapshot, unless the consistency
/// level is weaker than linearizable.
///
/// Only the plain values of database 0 are printed. To export everything, pass --complete.
#[derive(Debug, clap::Args)]
pub struct Range {
    /// First key (inclusive)
    start: Option<OsString>,

    /// End key (exclusive)
    end: Option<OsString>,

    /// Print only the keys with this prefix; "" matches all keys
    #[arg(long, value_name = "P")]
    prefix: Option<OsString>,

    /// Maximum number of rows
    #[arg(long, value_name = "N")]
    limit: Option<u64>,

    /// Print in descending key order
    #[arg(long)]
    reverse: bool,

    /// Export one snapshot with all databases, collections and definitions, as JSON lines that `nomad kv batch`
    /// imports; --prefix selects a part of database 0
    #[arg(long, conflicts_with_all = ["start", "end", "limit", "reverse", "consistency"])]
    complete: bool,

    #[command(flatten)]
    naming: KeyArgs,

    #[command(flatten)]
    reading: ReadArgs,
}

impl Range {
    pub async fn run(self, global: &Global) -> CommandResult {
        if self.complete {
            return Box::pin(self.export(global)).await;
        }
        let ui = global.ui();
        let range = self.range()?;
        let client = session::connect(global).await?;
        let options = self.reading.options(&client, &range).await?;
        if options.at.is_none() && options.consistency != Consistency::Linearizable {
            return self.print(&ui, &client, range, options).await;
        }
        // A task of its own, because printing blocks while the reader of a pipe is slow.
        let (running, finished) = oneshot::channel();
        let since = options.at.unwrap_or_else(|| client.seen());
        let holder = tokio::spawn(hold_history(client.clone(), since, finished));
        let printed = self.print(&ui, &client, range, options).await;
        drop(running);
        let _ = holder.await;
        printed
    }

    async fn print(&self, ui: &Ui, client: &Client, range: KeyRange, options: ReadOptions) -> CommandResult {
        let (limit, reverse) = (self.limit, self.reverse);
        let query = RangeQuery { range: range.clone(), limit, reverse, options };
        // `None` stands for a collection. Collections would use up a limit, so they are not counted with one.
        let mut rows = match limit {
            Some(_) => client.range(query).map_ok(Some).boxed(),
            None => client
                .range_with_heads(query)
                .map_ok(|row| (row.kind == RowKind::Value).then(|| Row::from(row)))
                .boxed(),
        };
        let mut collections: u64 = 0;
        let mut printer = RowPrinter::new(ui);
        while let Some(row) = rows.next().await {
            match row.or_fail(|| "cannot read the range".to_owned()) {
                Ok(Some(row)) => printer.row(&row)?,
                Ok(None) => collections += 1,
                Err(failure) => {
                    printer.flush()?;
                    return Err(failure);
                }
            }
        }
        printer.end()?;
        if collections > 0 {
            let omitted =
                counted(collections, "key holds a collection and was", "keys hold collections and were");
            ui.warn(&format!(
                "{omitted} omitted; nomad kv ls lists collections, and nomad range --complete exports them"
            ));
        }
        if options.at.is_some() {
            session::warn_of_memory_prefixes(ui, client, &range, "snapshots");
        }
        Ok(Exit::Done)
    }

    async fn export(&self, global: &Global) -> CommandResult {
        let ui = global.ui();
        if ui.format().is_some_and(|format| format != Format::Jsonl) {
            return Err(
                Failure::usage("--complete prints only JSON lines").hint("nomad range --complete -o jsonl")
            );
        }
        let prefix = match &self.prefix {
            Some(prefix) if !prefix.is_empty() => self.naming.key(prefix)?,
            _ => Bytes::new(),
        };
        let range = self.range()?;
        let client = session::connect(global).await?;
        let at = self.reading.options(&client, &range).await?.at;
        let options = ExportOptions { prefix, at, exec: Exec::Threads, rng: Rng::system() };
        let mut export =
            Export::start(&client, options).await.or_fail(|| "cannot start the export".to_owned())?;
        export.warnings.iter().for_each(|warning| ui.warn(warning));
        session::warn_of_memory_prefixes(&ui, &client, &range, "exports");
        let printed = print_export(&mut export, ui.out()).await;
        export.close().await;
        printed.map(|()| Exit::Done)
    }

    fn range(&self) -> Result<KeyRange, Failure> {
        self.naming.range_in(self.prefix.as_ref(), self.start.as_ref(), self.end.as_ref())
    }
}

/// Holds the history of a long scan until it has `finished`. A hold needs the permission to read all keys. Without one,
/// the scan fails if it outlasts the history.
async fn hold_history(client: Client, since: Timestamp, mut finished: oneshot::Receiver<()>) {
    let acquire = async {
        tokio::time::sleep(HOLD_AFTER).await;
        let name = format!("range-{:016x}", Rng::system().number());
        HistoryHoldGuard::acquire_since(&client, Exec::Threads, name, since).await
    };
    let hold = tokio::select! {
        biased;
        _ = &mut finished => return,
        hold = acquire => hold,
    };
    if let Ok(hold) = hold {
        let _ = finished.await;
        hold.release().await;
    }
}

async fn print_export(export: &mut Export, mut out: StdoutWriter) -> Result<(), Failure> {
    while let Some(line) = export.next_line().await.or_fail(|| "cannot finish the export".to_owned())? {
        out.write(line.as_bytes())?;
        out.write(b"\n")?;
    }
    out.flush()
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
        self.item(
            || JsonRow::new(&row.key, &row.value, row.stamp, row.expires_at_ms),
            || format!("{}  {}", escape::cell(&row.key), escape::cell(&row.value)),
            || [&row.key[..], &b"\t"[..], &row.value[..]].concat(),
        )
    }

    /// Writes one line, with the function for the selected format.
    pub(crate) fn item<T: serde::Serialize>(
        &mut self,
        object: impl FnOnce() -> T,
        table: impl FnOnce() -> String,
        raw: impl FnOnce() -> Vec<u8>,
    ) -> Result<(), Failure> {
        let first = self.rows == 0;
        self.rows += 1;
        match self.format {
            Format::Raw => {
                self.out.write(&raw())?;
                self.out.write(b"\n")?;
            }
            Format::Table | Format::Csv | Format::CsvRaw => self.out.write((table() + "\n").as_bytes())?,
            Format::Jsonl => self.out.write((json(&object(), false) + "\n").as_bytes())?,
            Format::Json => {
                self.out.write(if first { b"[\n  " } else { b",\n  " })?;
                self.out.write(json(&object(), false).as_bytes())?;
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

    pub(crate) fn flush(&mut self) -> Result<(), Failure> {
        self.out.flush()
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;
    use nodenomad_model::data::key::Key;

    use super::*;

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
