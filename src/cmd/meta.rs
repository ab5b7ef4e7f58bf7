//! `nomad meta`: shows the raw cluster metadata.

use clap::Subcommand;
use nodenomad_client::Client;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{KeyRange, SYSTEM_PREFIX};
use nodenomad_net::wire::Row;
use nodenomad_view::escape::{self, AsText};
use serde::Serialize;
use serde_json::Value;

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure, OrFail};
use crate::output::ui::Format;
pub use nodenomad_view::metadata::name;
use nodenomad_view::metadata::{self, decode_record};

/// Read cluster metadata (keys that start with `_/`)
#[derive(Debug, Subcommand)]
pub enum Meta {
    /// List metadata records
    Ls {
        /// List only keys with this prefix
        #[arg(default_value = "_/")]
        prefix: String,
    },
    /// Print one metadata record
    Get {
        /// Key of the record
        key: String,
    },
}

/// A metadata record, prepared for output.
#[derive(Serialize)]
struct RecordView {
    key: String,
    /// The decoded record, if its type is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    record: Option<Value>,
    /// The raw value of a record of unknown type. One that is not text is in `value_b64` instead.
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_b64: Option<String>,
    ts: Timestamp,
    ts_text: AsText<Timestamp>,
    #[serde(skip)]
    bytes: Vec<u8>,
}

impl Meta {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        let (Meta::Ls { prefix: name } | Meta::Get { key: name }) = &self;
        let name = name.as_bytes();
        if !name.starts_with(SYSTEM_PREFIX) {
            return Err(Failure::usage(format!("{} is not a system key", escape::short(name, 60)))
                .because("cluster metadata keys start with `_/`")
                .hint("nomad meta ls, or nomad kv get for a user key"));
        }
        let client = session::connect(global).await?;
        let mut records: Vec<RecordView> = rows(&client, name).await?.into_iter().map(record).collect();
        match self {
            Meta::Ls { .. } => ui.list(&records, &["KEY", "RECORD"], row, |record| record.key.clone())?,
            Meta::Get { key } => {
                records.retain(|record| record.key == key);
                let Some(found) = records.first() else {
                    ui.note(&format!("{} is absent", escape::short(key.as_bytes(), 60)));
                    return Ok(Exit::No);
                };
                match ui.format() {
                    Some(Format::Raw) => ui.bytes(&found.bytes)?,
                    _ => ui.show(found, || text(found), String::new)?,
                }
            }
        }
        Ok(Exit::Done)
    }
}

/// Fetches the metadata records whose keys start with `prefix`. The cluster never returns secrets.
pub async fn rows(client: &Client, prefix: &[u8]) -> Result<Vec<Row>, Failure> {
    let invalid = |error| Failure::usage("invalid key").caused_by(&error);
    KeyRange::with_prefix(prefix).map_err(invalid)?;
    metadata::rows(client, prefix).await.or_fail(|| "cannot read the cluster metadata".to_owned())
}

fn record(row: Row) -> RecordView {
    let name = name(&row);
    let known = decode_record(&name, &row.value);
    let (value, value_b64) = if known.is_some() { (None, None) } else { escape::text_or_b64(&row.value) };
    let key = escape::cell(&name);
    let ts = Timestamp(row.stamp);
    RecordView { key, record: known, value, value_b64, ts, ts_text: AsText(ts), bytes: row.value.to_vec() }
}

fn row(record: &RecordView) -> Vec<String> {
    vec![record.key.clone(), escape::short(text(record).as_bytes(), 200)]
}

fn text(record: &RecordView) -> String {
    match &record.record {
        Some(known) => known.to_string(),
        None => escape::cell(&record.bytes),
    }
}
