//! `nomad kv cas`: compare-and-set on one key.

use std::ffi::OsString;

use nodenomad_client::{self as client, Expected};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_view::escape::{self, AsText, JsonKey, JsonRow};
use serde::Serialize;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::input::key_args::KeyArgs;
use crate::kv::put::value_from_arg;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, OrFail};

/// Write a value if the key has the expected value
///
///   nomad kv cas KEY OLD NEW          if the value is OLD
///   nomad kv cas KEY --absent NEW     if the key does not exist
///
/// If the condition fails, nothing changes and the exit code is 1.
/// With -o json, the output includes the current value.
#[derive(Debug, clap::Args)]
#[command(
    verbatim_doc_comment,
    override_usage = "nomad kv cas [OPTIONS] <KEY> <OLD> <NEW>\n       nomad kv cas [OPTIONS] <KEY> --absent <NEW>"
)]
pub struct Cas {
    /// Key to write
    key: OsString,

    #[command(flatten)]
    naming: KeyArgs,

    /// Expected value, then the new value; `-` reads a value from stdin
    #[arg(required = true, num_args = 1..=2, value_names = ["OLD", "NEW"], allow_negative_numbers = true)]
    values: Vec<OsString>,

    /// Write only if the key does not exist
    #[arg(long)]
    absent: bool,
}

#[derive(Serialize)]
struct CasOutput {
    #[serde(flatten)]
    key: JsonKey,
    done: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    ts: Option<Timestamp>,
    #[serde(skip_serializing_if = "Option::is_none")]
    ts_text: Option<AsText<Timestamp>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    found: Option<JsonRow>,
}

impl Cas {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        let key = self.naming.key(&self.key)?;
        let (expected, new) = match (self.absent, self.values.as_slice()) {
            (true, [new]) => (Expected::Absent, value_from_arg(new)?),
            (false, [old, new]) => (Expected::Value(value_from_arg(old)?), value_from_arg(new)?),
            (true, _) => return Err(usage("--absent takes only a new value, not an old one")),
            (false, _) => return Err(usage("the new value is missing")),
        };
        let client = session::connect(global).await?;
        let result = client.cas(&key, expected, new).await;
        let name = JsonKey::new(&key);
        match result.or_fail(|| format!("cannot write {}", escape::short(&key, 60)))? {
            client::Cas::Done { stamp } => {
                let (ts, ts_text) = (Some(stamp), Some(AsText(stamp)));
                ui.after_write().show_json(&CasOutput { key: name, done: true, ts, ts_text, found: None })?;
                Ok(Exit::Done)
            }
            client::Cas::Failed { found } => {
                let current = found.as_ref().map_or("the key is absent".to_owned(), |found| {
                    format!("its value is `{}`", escape::short(&found.value, 60))
                });
                let found =
                    found.map(|found| JsonRow::new(&key, &found.value, found.stamp, found.expires_at_ms));
                match ui.is_json() {
                    true => {
                        ui.show_json(&CasOutput { key: name, done: false, ts: None, ts_text: None, found })?
                    }
                    false => ui.note(&format!("{} was not written: {current}", escape::short(&key, 60))),
                }
                Ok(Exit::No)
            }
        }
    }
}

fn usage(reason: &str) -> crate::output::failure::Failure {
    crate::output::failure::Failure::usage(reason)
        .hint("nomad kv cas KEY OLD NEW, or nomad kv cas KEY --absent NEW")
}
