//! The option `--seen`, and the report of whether a write was committed or only accepted.
//!
//! Both states are a success, with exit code 0. An accepted write has no result, so a command that prints a result
//! prints `accepted` in its place.

use nodenomad_client::{Client, WriteState};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_view::escape::{self, AsText, JsonKey};
use serde::Serialize;

use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::ui::Ui;

/// The causal context of a write.
#[derive(Clone, Debug, clap::Args)]
pub struct SeenArg {
    /// With writes=available: the timestamp of the read that this write is based on (`seen_text`, or `ts_text` of kv
    /// get). If the write is delivered late, it supersedes only what that read saw
    #[arg(long, value_name = "TS")]
    seen: Option<u64>,
}

/// What the result of a committed write means.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ResultKind {
    None,
    /// Whether the key existed. It appears only in JSON.
    Existed,
    /// A number, which is printed.
    Number,
}

#[derive(Serialize)]
struct WriteOutput {
    #[serde(flatten)]
    key: JsonKey,
    state: &'static str,
    #[serde(skip_serializing_if = "Option::is_none")]
    copies: Option<u32>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ts: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ts_text: Option<AsText<Timestamp>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    existed: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    number: Option<i64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    number_text: Option<AsText<i64>>,
}

impl SeenArg {
    /// Returns the timestamp, or zero if the option is absent. Fails if it would have no effect on this key.
    pub fn for_key(&self, client: &Client, key: &[u8]) -> Result<Timestamp, Failure> {
        match self.seen {
            Some(_) if !client.has_available_writes(key) => {
                Err(Failure::usage(format!("--seen has no effect on {}", escape::short(key, 60)))
                    .because("the key's class does not have writes=available")
                    .hint("omit --seen, or use nomad kv cas for a conditional write"))
            }
            seen => Ok(Timestamp(seen.unwrap_or(0))),
        }
    }
}

pub fn report(ui: &Ui, key: &[u8], state: WriteState, kind: ResultKind) -> CommandResult {
    let (copies, ts, result) = match state {
        WriteState::Committed { stamp, number } => (None, Some(stamp), Some(number)),
        WriteState::Accepted { copies } => (Some(copies), None, None),
    };
    let number = result.filter(|_| kind == ResultKind::Number);
    let output = WriteOutput {
        key: JsonKey::new(key),
        state: if copies.is_some() { "accepted" } else { "committed" },
        copies,
        ts,
        ts_text: ts.map(AsText),
        existed: result.filter(|_| kind == ResultKind::Existed).map(|count| count > 0),
        number,
        number_text: number.map(AsText),
    };
    if ui.is_json() || kind == ResultKind::Number {
        let text = || number.map_or_else(|| output.state.to_owned(), |number| number.to_string());
        ui.after_write().show(&output, text, text)?;
    }
    match copies {
        _ if ui.is_json() => {}
        None => ui.note("committed"),
        Some(1) => ui.warn("accepted (1 copy), not committed yet; it is lost if that node's disk fails"),
        Some(copies) => ui.warn(&format!("accepted ({copies} copies), not committed yet")),
    }
    Ok(Exit::Done)
}

/// Says that a read was local. `pending` is [`nodenomad_client::types::Observed::pending`].
pub fn note_local_read(ui: &Ui, pending: Option<u64>) {
    if let Some(pending) = pending.filter(|_| !ui.is_json()) {
        ui.note(&format!("local read, possibly out of date; undelivered writes included: {pending}"));
    }
}
