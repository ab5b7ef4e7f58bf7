//! `nomad kv import`: stores each record of a table or of JSON as a JSON value.
//!
//! The input is read up to four times: for the types of its columns (`inference`), to check every row (`check`), to
//! compare the rows with the stored ones (`existing`), and to write them with the writer of `kv batch`.
//! Memory use does not depend on the number of rows.
//!
//! ## Invariants and what guards each
//!
//! - Invalid input changes nothing: guarded by
//!   `cli_import::invalid_input_is_listed_by_line_and_nothing_is_written`.
//! - The output of `-o csv` is imported with the same values: guarded by `tests::a_query_result_is_imported_unchanged`.

mod options;
mod table;
mod json_paths;
mod column;
mod inference;
mod records;
mod check;
mod existing;

use std::path::PathBuf;

use nodenomad_client::schema::{Shape, StoredSchema};
use nodenomad_client::{BatchOperation, Client};
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::metadata::access::Verb;
use nodenomad_model::shard::fence::prefixes_overlap;
use nodenomad_model::wire::Owner;
use nodenomad_model::wording::counted;
use nodenomad_view::batch::change::Change;
use nodenomad_view::escape;
use serde::Serialize;
use tokio::time::Instant;

use super::batch;
use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::path_arg::path_parser;
use crate::input::spool::Spool;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::format;
use crate::output::interruption::InterruptionNotice;
use crate::output::table::render;
use crate::output::ui::Ui;
use column::Column;
use options::ImportOptions;
use records::{Input, Row};
use table::shown;

/// Store each record of a CSV, TSV or JSON file as a JSON value
///
///   nomad kv import orders.csv --prefix /order/ --key id
///   nomad query "SELECT city, sum(total) FROM '/order/' GROUP BY city"
///
/// The format, delimiter and header are detected. The type of a column
/// comes from --type, from the schema of the prefix, or else from all its cells;
/// 007 and long IDs stay text. An empty cell is a missing field.
///
/// Without --key, the rows are numbered. If the prefix already has numbered rows,
/// --start must give the first number.
///
/// Duplicate keys, schema violations and ambiguous cells are reported with their
/// lines before the first write, also for stdin. An existing key with another value
/// needs --overwrite. The import is not a transaction: if it fails after a write,
/// the exit code is 6, and you can repeat it.
#[derive(Debug, clap::Args)]
#[command(verbatim_doc_comment)]
pub struct Import {
    /// Input file; `-` reads from stdin
    #[arg(value_parser = path_parser())]
    file: PathBuf,

    #[command(flatten)]
    options: ImportOptions,

    /// Replace existing keys that have other values
    #[arg(long)]
    overwrite: bool,

    /// Make all checks and print the types of the columns, but write nothing
    #[arg(long)]
    dry_run: bool,
}

#[derive(Serialize)]
struct Summary<'c> {
    rows: u64,
    /// The number of keys that existed before the import, if they could be read.
    replaced: Option<u64>,
    columns: Vec<&'c Column>,
    dry_run: bool,
    duration_ms: u64,
}

impl Import {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        let started = Instant::now();
        let client = session::connect(global).await?;
        let prefix = &self.options.prefix;
        let schemas = inspect_prefix(&client, prefix.as_bytes()).await?;
        if prefix.ends_with(char::is_alphanumeric) {
            ui.warn(&format!(
                "the prefix does not end with `/`, so keys look like {}",
                shown(&format!("{prefix}1"))
            ));
        }
        if self.options.key.is_empty() && self.options.start.is_none() {
            existing::require_no_numbered_rows(&client, prefix).await?;
        }
        let spool = Spool::open(&self.file).await?;
        let warn = |text: &str| ui.warn(text);
        let input = Input::survey(&ui, spool, &self.options, shape_of(&schemas, prefix), &warn).await?;
        let rows = check::check(&ui, &input, &schemas).await?;
        if rows == 0 {
            ui.warn("the input has no records");
        }
        let replaced = match existing::compare(&ui, &client, &input, prefix, &schemas).await {
            Ok(existing) if self.overwrite => Some(existing.keys),
            Ok(existing) => existing.require_equal().map(|()| Some(existing.keys))?,
            Err(failure) if failure.exit != Exit::Forbidden => return Err(failure),
            Err(_) if self.overwrite => None,
            Err(failure) => return Err(failure.hint("--overwrite imports without the permission to read")),
        };
        if !self.dry_run {
            let mut notice =
                InterruptionNotice::new(&ui, "the import may be partial; run it again to complete it");
            let appends =
                self.options.key.is_empty() && (self.options.start.is_none() || replaced == Some(0));
            let written = write(&ui, &client, &input, Checked { rows, appends }).await;
            notice.text.take();
            written?;
        }
        let columns = input.columns.iter().filter(|column| !column.name.is_empty()).collect();
        let duration_ms = started.elapsed().as_millis() as u64;
        Summary { rows, replaced, columns, dry_run: self.dry_run, duration_ms }.show(&ui)
    }
}

/// Checks that the user can write plain keys with the prefix, and returns the schemas of those keys.
async fn inspect_prefix(client: &Client, prefix: &[u8]) -> Result<Vec<StoredSchema>, Failure> {
    let what = || format!("cannot import into {}", escape::short(prefix, 60));
    if !prefix.is_empty() {
        format::validate_user_key(prefix)?;
    }
    let range = KeyRange::with_prefix(prefix).map_err(|error| Failure::usage(what()).caused_by(&error))?;
    client.require_permissions(&[Verb::Write], &range).await.or_fail(what)?;
    let guards = client.catalog().await.or_fail(what)?.guards;
    let mut owners =
        guards.iter().filter(|guard| prefix.starts_with(&guard.prefix)).map(|guard| guard.owner());
    if owners.any(|owner| matches!(owner, Owner::Graph | Owner::View)) {
        return Err(Failure::usage(what())
            .because("the prefix belongs to a graph or a materialized view")
            .hint("another --prefix, or nomad graph import"));
    }
    let mut schemas = client.schemas().await.or_fail(what)?;
    schemas.retain(|stored| !stored.record.dropped && prefixes_overlap(&stored.record.prefix, prefix));
    Ok(schemas)
}

/// Returns the fields that a schema declares for all keys with the prefix.
fn shape_of<'s>(schemas: &'s [StoredSchema], prefix: &str) -> Option<&'s Shape> {
    let stored = schemas.iter().find(|stored| prefix.starts_with(stored.schema.prefix.as_str()))?;
    stored.schema.shapes().first().map(|(_, shape)| *shape)
}

/// What the passes before the first write have found.
struct Checked {
    rows: u64,
    /// The rows are numbered, and their numbers were free.
    appends: bool,
}

async fn write(ui: &Ui, client: &Client, input: &Input<'_>, checked: Checked) -> Result<(), Failure> {
    let changed = |problem: String| Failure::usage("the file changed during the import").because(problem);
    let mut pass = input.pass(ui, "writing").await?;
    let mut writer = batch::new_writer(client.clone());
    let mut has_claimed = false;
    let read = async {
        let mut rows = 0;
        while !writer.has_failed()
            && let Some((position, row)) = pass.next().await?
        {
            rows += 1;
            let Row { key, value } = row.map_err(|problem| changed(problem).at(position))?;
            if rows == 1 && checked.appends && existing::claim_number(client, &key, value.clone()).await? {
                has_claimed = true;
                continue;
            }
            let operation = BatchOperation::Put { key, value, ttl: None };
            writer.add(Change { operation, expires_at_ms: None }, position).await;
        }
        if rows != checked.rows && !writer.has_failed() {
            return Err(changed(format!(
                "it had {}, and now has {rows}",
                counted(checked.rows, "row", "rows")
            )));
        }
        Ok::<(), Failure>(())
    }
    .await;
    writer.finish(read).await.map(drop).map_err(|failure| match has_claimed {
        true => failure.after_changes().because("the first row had been written before"),
        false => failure,
    })
}

impl Summary<'_> {
    fn show(&self, ui: &Ui) -> CommandResult {
        let rows = counted(self.rows, "row", "rows");
        match (ui.is_json(), self.dry_run) {
            (true, true) => ui.show_json(self)?,
            (true, false) => ui.after_write().show_json(self)?,
            (false, true) => {
                let line =
                    |column: &&Column| vec![escape::cell(column.name.as_bytes()), column.column_type.name()];
                if !self.columns.is_empty() {
                    ui.line(&render(
                        ui.columns(),
                        &["COLUMN", "TYPE"],
                        self.columns.iter().map(line).collect(),
                    ))?;
                }
                ui.note(&format!("{rows} can be imported; nothing was written"));
            }
            (false, false) => {
                ui.note(&format!("imported {rows} in {}", format::format_duration(self.duration_ms)))
            }
        }
        Ok(Exit::Done)
    }
}

#[cfg(test)]
mod tests;
