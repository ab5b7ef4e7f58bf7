//! `nomad kv get`: prints a value or a collection.

use std::ffi::OsString;

use nodenomad_client::types::ReadSource;
use nodenomad_client::{Client, Error, Value};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_view::browse::content;
use nodenomad_view::escape::{self, JsonRow};

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::key_args::KeyArgs;
use crate::input::read_args::ReadArgs;
use crate::kv::elements;
use crate::kv::write_state::note_local_read;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::ui::{Format, Ui};
use crate::output::{format, table};

/// Print the value of a key
///
/// On a pipe, prints the value's exact bytes without a trailing newline. On a terminal, unprintable
/// characters are escaped. With -o json, prints {"key", "value", "ts_text"}, using `key_b64` and `value_b64`
/// for bytes that are not UTF-8, or null if the key is absent. The exit code is 1 if the key is absent.
///
/// `ts_text` is the timestamp of the write, which you can pass to --at. `ts` is the same timestamp as a
/// number, which jq and JavaScript round.
#[derive(Debug, clap::Args)]
pub struct Get {
    /// Key to read
    key: OsString,

    #[command(flatten)]
    naming: KeyArgs,

    /// Also show the write timestamp and the remaining time to live
    #[arg(long)]
    meta: bool,

    /// Print the elements of a collection also on a pipe and as JSON, one per line; a terminal shows them by default
    #[arg(long, conflicts_with_all = ["meta", "local"])]
    elements: bool,

    #[command(flatten)]
    reading: ReadArgs,

    /// Read one node's replica and its undelivered writes, which needs no quorum and may be out of date
    #[arg(long, conflicts_with_all = ["consistency", "at", "meta"])]
    local: bool,
}

#[derive(serde::Serialize)]
struct LocalRow {
    #[serde(flatten)]
    row: JsonRow,
    pending_writes: Option<u64>,
}

impl Get {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        let key = self.naming.key(&self.key)?;
        let client = session::connect(global).await?;
        if self.local {
            return get_local(&ui, &client, &key).await;
        }
        let stored = Key::from_name(&key).expect("the key has been validated");
        let options = self.reading.options(&client, &KeyRange::of(&stored)).await?;
        // Looking at the remaining time must not extend it.
        let read = if self.meta { client.peeking() } else { client.clone() }.get_with(&key, &options).await;
        if let Err(error @ Error::Invalid(_)) = &read {
            let source = options.at.map_or(ReadSource::Latest, ReadSource::Snapshot);
            return Box::pin(self.get_collection(&ui, &client, &stored, source, error)).await;
        }
        match read.or_fail(|| format!("cannot read {}", escape::short(&key, 60)))? {
            Some(found) => {
                // Fetch the cluster's time, because the client's last seen timestamp is that of the last
                // write, which may be old.
                let status = match self.meta && found.expires_at_ms.is_some() {
                    true => client.status().await.ok(),
                    false => None,
                };
                let now = status.map_or(client.seen(), |status| Timestamp(status.now));
                let class = client.classes().find(&stored).map(|owner| owner.class.preset.name());
                show_with_class(&ui, (&key, class), &found, self.meta, now)?;
                Ok(Exit::Done)
            }
            None => report_absent(&ui, &key),
        }
    }

    /// Handles a refused read. A script that expects a plain value still gets the `refusal` for a collection.
    async fn get_collection(
        &self,
        ui: &Ui,
        client: &Client,
        key: &Key,
        source: ReadSource,
        refusal: &Error,
    ) -> CommandResult {
        let what = format!("cannot read {}", escape::short(key.name(), 60));
        let failure = Failure::from_client(&what, refusal);
        let is_shown = self.elements || (ui.stdout_is_terminal() && ui.stream_format() == Format::Table);
        let found = match content::peek(client, key, source, 0).await {
            Err(error) if is_shown && error.retryable() => return Err(Failure::from_client(what, &error)),
            found => found.unwrap_or_default(),
        };
        let (Some(row), Some(_)) = (&found.row, found.kind) else { return Err(failure) };
        let kind = content::type_name(found.kind);
        if !is_shown {
            return Err(failure.hint(format!("nomad kv get KEY --elements prints the {kind}")));
        }
        if !self.meta {
            return elements::print(ui, client, key, found).await;
        }
        let mut rows = vec![
            ("key", escape::cell(key.name())),
            ("type", kind.to_owned()),
            ("items", format::count(found.elements.length)),
        ];
        rows.extend(time_rows(&row.value, found.at));
        ui.line(&table::pairs(&rows))?;
        Ok(Exit::Done)
    }
}

fn time_rows(found: &Value, now: Timestamp) -> [(&'static str, String); 2] {
    let left = found.expires_at_ms.map(|at_ms| at_ms.saturating_sub(now.ms()));
    [
        ("ts", format!("{} ({})", found.stamp, format::datetime(found.stamp.ms()))),
        ("expires", left.map_or("never".to_owned(), |ms| format!("in {}", format::format_duration(ms)))),
    ]
}

async fn get_local(ui: &Ui, client: &Client, key: &[u8]) -> CommandResult {
    let read = client.register(key).local().get().await;
    let read = read.or_fail(|| format!("cannot read {}", escape::short(key, 60)))?;
    note_local_read(ui, read.pending);
    match read.value {
        None => return report_absent(ui, key),
        Some(found) if ui.is_json() => {
            let row = JsonRow::new(key, &found.value, found.stamp, found.expires_at_ms);
            ui.show_json(&LocalRow { row, pending_writes: read.pending })?;
        }
        Some(found) => show(ui, key, &found, false, read.seen)?,
    }
    Ok(Exit::Done)
}

/// Reports that the key is absent.
pub(crate) fn report_absent(ui: &Ui, key: &[u8]) -> CommandResult {
    match ui.is_json() {
        true => ui.line("null")?,
        false => ui.note(&format!("{} is absent", escape::short(key, 60))),
    }
    Ok(Exit::No)
}

/// Prints the value. `now` is the cluster's time, used to compute the remaining TTL.
pub(crate) fn show(ui: &Ui, key: &[u8], found: &Value, meta: bool, now: Timestamp) -> Result<(), Failure> {
    show_with_class(ui, (key, None), found, meta, now)
}

fn show_with_class(
    ui: &Ui,
    (key, class): (&[u8], Option<&'static str>),
    found: &Value,
    meta: bool,
    now: Timestamp,
) -> Result<(), Failure> {
    match ui.format() {
        Some(Format::Json | Format::Jsonl) => {
            let row = JsonRow::new(key, &found.value, found.stamp, found.expires_at_ms).with_class(class);
            ui.show_json(&row)
        }
        Some(Format::Raw) => ui.bytes(&found.value),
        _ if meta => {
            let mut rows = vec![
                ("key", escape::cell(key)),
                ("value", escape::cell(&found.value)),
                ("bytes", format::count(found.value.len() as u64)),
            ];
            rows.extend(time_rows(found, now));
            rows.extend(class.map(|class| ("class", class.to_owned())));
            ui.line(&table::pairs(&rows))
        }
        _ => match ui.stdout_is_terminal() {
            true => ui.line(&escape::value(&found.value)),
            false => ui.bytes(&found.value),
        },
    }
}
