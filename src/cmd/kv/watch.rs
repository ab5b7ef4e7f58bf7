//! `nomad kv watch`: streams changes to keys.

use std::ffi::OsString;
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use nodenomad_client::{Change, ChangeKind, Client, Error};
use nodenomad_machine::wall_clock::{SystemWallClock, WallClock};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_view::escape::{self, AsText, JsonKey, JsonRow};
use nodenomad_view::watch::{HISTORY_LIMITS, missing_history};
use serde::Serialize;
use tokio::time::MissedTickBehavior;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::key_args::KeyArgs;
use crate::input::time_arg::{TimeArg, cluster_time};
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::ui::{Format, StdoutWriter, Ui, json};
use crate::output::{format, stdio};

/// Interval between progress lines with `--progress`.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

/// Print changes to a key or prefix as they happen
///
/// Runs until ctrl-C. Each change is printed once, in timestamp order, even if nodes fail or shards move. A
/// key whose TTL runs out is reported as `expired`.
///
/// On a pipe, or with -o jsonl, each line is {"change": "put", "key", "value", "ts_text"}; `change` can also
/// be `deleted` or `expired`. "more": true means that the next line has the same timestamp, because one write
/// or transaction made both changes. To resume later, pass the `ts_text` of the last line without "more" to
/// --from. You can resume from any point in the retained history: 5 minutes unless `retention_ms` is changed,
/// but as little as 30 s on a shard with many overwrites. A feed keeps its position for longer; see nomad feed.
/// The exit code is 1 if --from is older than the retained history or than the cluster.
#[derive(Debug, clap::Args)]
pub struct Watch {
    /// Key to watch
    #[arg(required_unless_present = "prefix", conflicts_with = "prefix")]
    key: Option<OsString>,

    /// Watch all keys with this prefix; "" watches every key
    #[arg(long, value_name = "P")]
    prefix: Option<OsString>,

    #[command(flatten)]
    naming: KeyArgs,

    /// Also print past changes after this point: a timestamp as shown in `ts_text`, a time such as
    /// 2026-01-31T12:00:00Z, or -3m for three minutes ago
    #[arg(long, value_name = "TS", allow_hyphen_values = true, value_parser = TimeArg::parse)]
    from: Option<TimeArg>,

    /// Exit after this many changes. Changes that share a timestamp are always printed together
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..))]
    limit: Option<u64>,

    /// Also print the value that each key had before its change: "previous", which is null for a new key
    #[arg(long)]
    previous: bool,

    /// Every 10 s, also print the timestamp up to which all changes were delivered, for use with --from:
    /// {"told_text"}
    #[arg(long)]
    progress: bool,
}

impl Watch {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        let range = self.range()?;
        let client = session::connect(global).await?;
        let what = || "cannot watch".to_owned();
        let from = TimeArg::resolve(self.from, &client).await?;
        // The local clock only avoids the request in the usual case.
        if let Some(from) = from.filter(|from| from.ms() > SystemWallClock.now_ms())
            && from > cluster_time(&client).await?
        {
            return Err(Failure::usage(format!("{} is in the future", format::datetime(from.ms())))
                .because("the watch would skip all changes until then")
                .hint("omit --from to start now"));
        }
        if let Some(reason) = from.and_then(|from| missing_history(&client.map(), &range, from)) {
            match self.from {
                // Unlike a timestamp, a relative time cannot be a position in the history of another cluster.
                Some(TimeArg::Ago(_)) => ui.warn(&reason),
                _ => {
                    let failure = Failure::new(Exit::No, "--from is older than this cluster's history");
                    return Err(with_history_hint(failure.because(reason)));
                }
            }
        }
        let mut watch = client.watch(range.clone(), from).await.or_fail(what).map_err(with_history_hint)?;
        session::warn_of_memory_prefixes(&ui, &client, &range, "watches");
        let mut printer = Printer::new(&ui);
        let mut ticks = tokio::time::interval(PROGRESS_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut remaining = self.limit;
        let mut stdout_closed = std::pin::pin!(stdio::stdout_closed());
        while remaining != Some(0) {
            let set = tokio::select! {
                biased;
                set = watch.next() => set,
                () = &mut stdout_closed => break,
                _ = ticks.tick(), if self.progress => {
                    printer.progress(watch.progress())?;
                    continue;
                }
            };
            match set.unwrap_or_else(|| unreachable!("a watch stream ends only after an error")) {
                Ok(set) => {
                    remaining = remaining.map(|remaining| remaining.saturating_sub(set.changes.len() as u64));
                    printer.print_changes(&set.changes, self.previous.then_some(&client)).await?;
                }
                Err(error) if error.retryable() => printer.warn_of_retry(&ui, &error),
                Err(error @ Error::TooOld(_)) => {
                    return Err(with_history_hint(
                        Failure::from_client(what(), &error).because(HISTORY_LIMITS),
                    ));
                }
                Err(error) => return Err(with_history_hint(Failure::from_client(what(), &error))),
            }
        }
        Ok(Exit::Done)
    }

    fn range(&self) -> Result<KeyRange, Failure> {
        if let Some(prefix) = &self.prefix {
            return self.naming.prefix(prefix);
        }
        let key = self.naming.key(self.key.as_ref().expect("clap requires a key or --prefix"))?;
        let key = Key::from_name(&key);
        let key = key.map_err(|error| Failure::usage("invalid key").caused_by(&error))?;
        Ok(KeyRange::of(&key))
    }
}

/// Adds a hint if the requested history is no longer available.
fn with_history_hint(failure: Failure) -> Failure {
    match failure.exit {
        Exit::No => failure
            .hint("omit --from; use nomad range to read the current data, and nomad feed to keep a position"),
        _ => failure,
    }
}

/// Prints changes as they arrive.
pub struct Printer {
    out: StdoutWriter,
    format: Format,
    is_warned: bool,
}

/// A change as JSON.
#[derive(Serialize)]
struct JsonChange {
    change: &'static str,
    #[serde(flatten)]
    what: JsonPayload,
    #[serde(flatten)]
    previous: Option<JsonPrevious>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    more: bool,
}

#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum JsonPrevious {
    Previous(Option<String>),
    PreviousB64(String),
}

#[derive(Serialize)]
#[serde(untagged)]
enum JsonPayload {
    Put(JsonRow),
    Gone {
        #[serde(flatten)]
        key: JsonKey,
        ts: Timestamp,
        ts_text: AsText<Timestamp>,
    },
}

impl Printer {
    pub fn new(ui: &Ui) -> Printer {
        Printer { out: ui.out(), format: ui.stream_format(), is_warned: false }
    }

    /// Warns once per interruption.
    pub fn warn_of_retry(&mut self, ui: &Ui, error: &Error) {
        if !std::mem::replace(&mut self.is_warned, true) {
            ui.warn(&format!("the watch was interrupted; retrying: {}", error.cause()));
        }
    }

    /// With `previous_from`, reads and prints the previous values too.
    pub async fn print_changes(
        &mut self,
        changes: &[Change],
        previous_from: Option<&Client>,
    ) -> Result<(), Failure> {
        /// Limits the memory for previous values, whose size is not known in advance.
        const PREVIOUS_AT_ONCE: usize = 64;
        self.is_warned = false;
        let mut previous = Vec::new();
        for (n, change) in changes.iter().enumerate() {
            if let Some(client) = previous_from.filter(|_| n % PREVIOUS_AT_ONCE == 0) {
                let read = client.previous_values(&changes[n..changes.len().min(n + PREVIOUS_AT_ONCE)]).await;
                previous = read.or_fail(|| "cannot read the previous values".to_owned())?;
            }
            let line = match (self.format, previous.get(n % PREVIOUS_AT_ONCE)) {
                (Format::Json | Format::Jsonl, previous) => {
                    let more = changes.get(n + 1).is_some_and(|next| next.stamp == change.stamp);
                    let previous = previous.map(|value| JsonPrevious::new(value.as_ref()));
                    json(&JsonChange { previous, ..JsonChange::new(change, more) }, false).into_bytes()
                }
                (Format::Raw, _) => raw(change),
                (_, Some(Some(value))) => {
                    format!("{}  (was {})", row(change), escape::cell(value)).into_bytes()
                }
                _ => row(change).into_bytes(),
            };
            self.out.write(&line)?;
            self.out.write(b"\n")?;
        }
        self.out.flush()
    }

    fn progress(&mut self, resolved: Timestamp) -> Result<(), Failure> {
        let line = match self.format {
            Format::Json | Format::Jsonl => format!("{{\"told_text\":\"{resolved}\"}}\n"),
            _ => format!("delivered up to {resolved}\n"),
        };
        self.out.write(line.as_bytes())?;
        self.out.flush()
    }
}

/// Formats a change as a table row.
fn row(change: &Change) -> String {
    let key = escape::cell(change.key.name());
    match &change.kind {
        ChangeKind::Put { value, .. } => {
            format!("{:<8} {key}  {}", change_name(&change.kind), escape::cell(value))
        }
        ChangeKind::Collection | ChangeKind::Deleted | ChangeKind::Expired => {
            format!("{:<8} {key}", change_name(&change.kind))
        }
    }
}

/// Formats a change as the unescaped key, a tab and the value, or as the key alone if there is no value.
fn raw(change: &Change) -> Vec<u8> {
    match &change.kind {
        ChangeKind::Put { value, .. } => [change.key.name(), b"\t", value].concat(),
        ChangeKind::Collection | ChangeKind::Deleted | ChangeKind::Expired => change.key.name().to_vec(),
    }
}

fn change_name(kind: &ChangeKind) -> &'static str {
    match kind {
        ChangeKind::Put { .. } => "put",
        ChangeKind::Collection => "changed",
        ChangeKind::Deleted => "deleted",
        ChangeKind::Expired => "expired",
    }
}

impl JsonPrevious {
    fn new(value: Option<&Bytes>) -> JsonPrevious {
        match value.map(|value| escape::text_or_b64(value)).unwrap_or_default() {
            (_, Some(base64)) => JsonPrevious::PreviousB64(base64),
            (text, None) => JsonPrevious::Previous(text),
        }
    }
}

impl JsonChange {
    fn new(change: &Change, more: bool) -> JsonChange {
        let (key, ts) = (change.key.name(), change.stamp);
        let what = match &change.kind {
            ChangeKind::Put { value, expires_at_ms } => {
                JsonPayload::Put(JsonRow::new(key, value, ts, *expires_at_ms))
            }
            ChangeKind::Collection | ChangeKind::Deleted | ChangeKind::Expired => {
                JsonPayload::Gone { key: JsonKey::new(key), ts, ts_text: AsText(ts) }
            }
        };
        JsonChange { change: change_name(&change.kind), what, previous: None, more }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_serializes_to_one_json_object() {
        let change = |kind| Change { key: Key::from_name(b"a").unwrap(), stamp: Timestamp(7), kind };
        let put = change(ChangeKind::Put { value: "vÿ".into(), expires_at_ms: None });
        let text = json(&JsonChange::new(&put, true), false);
        assert_eq!(text, r#"{"change":"put","key":"a","value":"vÿ","ts":7,"ts_text":"7","more":true}"#);
        let previous = Some(JsonPrevious::new(None));
        assert!(
            json(&JsonChange { previous, ..JsonChange::new(&put, false) }, false)
                .ends_with(r#","previous":null}"#)
        );
        let gone = json(&JsonChange::new(&change(ChangeKind::Expired), false), false);
        assert_eq!(gone, r#"{"change":"expired","key":"a","ts":7,"ts_text":"7"}"#);
    }
}
