//! `nomad kv batch`: bulk import from JSON, CSV or TSV.
//!
//! Changes are collected into groups, and several groups are written concurrently (`writer`). A group is not
//! a transaction. The output of `nomad range --complete` takes another path (`export`).
//!
//! Guarantees: an error names the failed line and the lines that were written. An exit code that means
//! "nothing changed" is used only if nothing changed. Only a few groups are held in memory at a time.

mod writer;
mod record;
mod table;
mod input;
mod export;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use nodenomad_client::{BatchOperation, Cause, Client, Error};
use nodenomad_model::wording::counted;
use nodenomad_view::batch::change::Change;
use serde::Serialize;
use tokio::io::AsyncBufRead;
use tokio::sync::OnceCell;
use tokio::task::coop::consume_budget;
use tokio::time::Instant;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::lines::{EncodingArg, Lines};
use crate::input::path_arg::path_parser;
use crate::input::source::{file_size, is_stdin, open};
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::format;
use crate::output::progress::{Progress, Unit};
use crate::output::ui::Ui;
use input::{Input, TableOptions};
pub(crate) use record::parse;
use writer::{BatchWriter, GroupResult};

/// How long an incomplete group waits for more input before it is sent, as in `kv watch | kv batch`.
const LINGER: Duration = Duration::from_secs(1);

/// Write many keys from JSON, CSV or TSV
///
/// JSON has one object per line, or an array of them:
///
///   {"key": "/a", "value": "1", "ttl": "30m"}
///   {"put": {"key": "/b", "value": {"stored": "as JSON text"}}}
///   {"del": {"key": "/c"}}
///
/// A table has a header with the same names:
///
///   key,value,ttl
///   /a,"one, two",30m
///
/// The output of `nomad range` and `nomad kv watch` is accepted too. Its rows keep
/// their expiry time, and expired rows are skipped. `key_b64` and `value_b64` hold
/// bytes that are not text. The format and delimiter are detected. To
/// store whole records as JSON values, use `nomad kv import`.
///
/// An export from `nomad range --complete` is imported with its databases,
/// collections and definitions. A truncated or edited export is an error, and so is
/// a key that exists with other content, unless you pass --overwrite.
///
/// Changes to the same key are applied in input order. The batch is not a
/// transaction. A file is parsed completely before the first write; stdin is not.
/// If a line fails, the error names it and lists the lines that were written. If
/// any were written, the exit code is 6.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Batch {
    /// Input file; `-` reads from stdin
    #[arg(default_value = "-", value_parser = path_parser())]
    file: PathBuf,

    /// Let a complete export replace existing keys that have other content; the puts of a batch always do
    #[arg(long)]
    overwrite: bool,

    /// Import a complete export without the definitions that conflict with those of the cluster or with its keys
    #[arg(long)]
    skip_definitions: bool,

    #[command(flatten)]
    table: TableOptions,

    #[command(flatten)]
    encoding: EncodingArg,
}

#[derive(Serialize)]
struct Summary {
    operations: u64,
    /// Number of rows skipped because they had already expired.
    expired: u64,
    duration_ms: u64,
}

impl Batch {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        let client = session::connect(global).await?;
        let total = file_size(if is_stdin(&self.file) { "/dev/stdin".as_ref() } else { &self.file });
        let mut lines = Lines::with_encoding(open(&self.file)?, self.encoding);
        if export::is_export(&mut lines).await? {
            return Box::pin(export::import(&ui, &client, lines, &self, total)).await?.show(&ui);
        }
        let is_checked = total.is_some() && !is_stdin(&self.file);
        if is_checked {
            let warn = |text: &str| ui.warn(text);
            let mut input = Input::open(lines, &self.table, &warn).await?;
            let mut progress = Progress::start(&ui, "checking", Unit::Bytes, total);
            while input.next(&warn).await?.is_some() {
                progress.set_position(input.bytes());
                // Reading a file never yields, so Ctrl-C would have to wait for its end.
                consume_budget().await;
            }
            progress.finish();
            lines = Lines::with_encoding(open(&self.file)?, self.encoding);
        }
        let warn = |text: &str| {
            if !is_checked {
                ui.warn(text);
            }
        };
        let mut input = Input::open(lines, &self.table, &warn).await?;
        let mut progress = Progress::start(&ui, "writing", Unit::Bytes, total);
        let mut writer = new_writer(client.clone());
        let read = feed(&mut input, &mut writer, &warn, |bytes| progress.set_position(bytes)).await;
        let total = writer.finish(read).await?;
        let duration_ms = progress.finish().as_millis() as u64;
        Summary { operations: total.operations, expired: total.expired, duration_ms }.show(&ui)
    }
}

impl Summary {
    fn show(&self, ui: &Ui) -> CommandResult {
        match ui.is_json() {
            true => ui.after_write().show_json(self)?,
            false => {
                let (operations, took) = (
                    counted(self.operations, "operation", "operations"),
                    format::format_duration(self.duration_ms),
                );
                let skipped = match self.expired {
                    0 => String::new(),
                    expired => format!(
                        "; {} skipped",
                        counted(expired, "row had expired and was", "rows had expired and were")
                    ),
                };
                ui.note(&format!("{operations} in {took}{skipped}"));
            }
        }
        Ok(Exit::Done)
    }
}

/// Passes all changes from the input to the writer.
async fn feed<R, W>(
    input: &mut Input<R>,
    writer: &mut BatchWriter<W>,
    warn: &dyn Fn(&str),
    mut report: impl FnMut(u64),
) -> Result<(), Failure>
where
    R: AsyncBufRead + Unpin,
    W: Fn(Vec<Change>) -> BoxFuture<'static, Result<GroupResult, Failure>>,
{
    let mut flush_at = None;
    while !writer.has_failed() {
        let next = {
            let mut next = std::pin::pin!(input.next(warn));
            match tokio::time::timeout_at(*flush_at.get_or_insert_with(|| Instant::now() + LINGER), &mut next)
                .await
            {
                Ok(next) => next,
                Err(_) => {
                    writer.flush().await;
                    if writer.has_failed() {
                        break;
                    }
                    flush_at = None;
                    next.await
                }
            }
        };
        let Some((change, position)) = next? else { break };
        // A fast source fills its groups, and must not wait for those in flight.
        if writer.add(change, position).await {
            flush_at = None;
        }
        report(input.bytes());
    }
    Ok(())
}

type GroupFuture = BoxFuture<'static, Result<GroupResult, Failure>>;

/// Returns a writer that sends its groups to the cluster.
pub(super) fn new_writer(client: Client) -> BatchWriter<impl Fn(Vec<Change>) -> GroupFuture> {
    let time = Arc::new(ClusterTime::default());
    BatchWriter::new(move |changes| write(client.clone(), time.clone(), changes))
}

/// Writes a group. If the cluster rejects it as invalid, writes the changes one at a time to find the invalid
/// ones.
fn write(client: Client, time: Arc<ClusterTime>, changes: Vec<Change>) -> GroupFuture {
    Box::pin(async move {
        let imported = changes.iter().any(|change| change.expires_at_ms.is_some());
        let now_ms = if imported { time.now_ms(&client).await? } else { 0 };
        let expiries = changes.iter().filter_map(|change| change.expires_at_ms);
        client
            .check_expiries(expiries, now_ms)
            .or_fail(|| "cannot write a key with `expires_at_ms`".to_owned())?;
        let count = changes.len();
        let unexpired = changes
            .into_iter()
            .enumerate()
            .filter_map(|(at, change)| Some((at, change.into_operation(now_ms)?)));
        let (indexes, operations): (Vec<usize>, Vec<BatchOperation>) = unexpired.unzip();
        let expired = (count - operations.len()) as u64;
        let mut written = GroupResult { expired, ..GroupResult::default() };
        let incomplete = || "not all changes were written".to_owned();
        match client.batch(operations.clone()).await {
            Ok(done) => written.operations = done.operations,
            Err(error) if is_invalid(&error) => {
                for (at, operation) in indexes.into_iter().zip(operations) {
                    match client.batch(vec![operation]).await {
                        Ok(_) => written.operations += 1,
                        Err(error) if is_invalid(&error) => {
                            let failure =
                                Failure::usage("the cluster rejected the change").caused_by(error.cause());
                            let failure = failure.hint("correct that line and import the file again");
                            written.rejected.push((at, failure));
                        }
                        // Other changes may have been written, by this attempt or by the first.
                        Err(error) => return Err(error).or_fail(incomplete).map_err(Failure::after_changes),
                    }
                }
            }
            Err(error) => return Err(error).or_fail(incomplete),
        }
        Ok(written)
    })
}

/// Returns true if the error is caused by invalid data.
fn is_invalid(error: &Error) -> bool {
    match error {
        Error::Invalid(_) => true,
        Error::Unknown(Cause::Partial { source, .. }) => is_invalid(source),
        _ => false,
    }
}

/// The cluster's clock, fetched once. Rows expire by this clock, not by the local one.
#[derive(Default)]
struct ClusterTime(OnceCell<(u64, Instant)>);

impl ClusterTime {
    /// Returns the milliseconds since the Unix epoch.
    async fn now_ms(&self, client: &Client) -> Result<u64, Failure> {
        // Unlike the cluster's status, a snapshot needs no permission.
        let fetch = async || {
            let snapshot =
                client.fresh_snapshot().await.or_fail(|| "cannot read the cluster's time".to_owned())?;
            Ok::<_, Failure>((snapshot.at().ms(), Instant::now()))
        };
        let (then_ms, since) = self.0.get_or_try_init(fetch).await?;
        Ok(then_ms + since.elapsed().as_millis() as u64)
    }
}

#[cfg(test)]
mod tests;
