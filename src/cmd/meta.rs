//! `nomad meta`: shows the raw cluster metadata.

use bytes::Bytes;
use clap::Subcommand;
use prost::Message;
use serde::Serialize;
use serde_json::{Value, json};

use crate::cluster::global::Global;
use crate::cluster::session;
use crate::output::exit::Exit;
use crate::output::failure::{CommandResult, Failure};
use crate::output::format;
use crate::output::ui::Format;
use nodenomad_client::Client;
use nodenomad_model::key::{Key, KeyRange, SYSTEM_PREFIX};
use nodenomad_model::time::Timestamp;
use nodenomad_model::wire::{
    AccessRecord, JobRecord, MigrationRecord, NodeRecord, ReplicaRecord, ReplicaRole, RoleRecord,
    ShardRecord, TokenRecord, UserRecord, VersionRecord,
};
use nodenomad_net::wire::MetaGet;
use nodenomad_net::wire::Row;
use nodenomad_net::wire::admin_request::Body;
use nodenomad_tui::escape::{self, AsText};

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
    #[serde(flatten, skip_serializing_if = "Option::is_none")]
    other: Option<RawValue>,
    ts: Timestamp,
    ts_text: AsText<Timestamp>,
    #[serde(skip)]
    bytes: Vec<u8>,
}

/// The raw value of a record of unknown type.
#[derive(Serialize)]
#[serde(rename_all = "snake_case")]
enum RawValue {
    Value(String),
    ValueB64(String),
}

impl Meta {
    pub async fn run(self, global: &Global) -> CommandResult {
        let ui = global.ui();
        let (name, exact) = match &self {
            Meta::Ls { prefix } => (prefix.as_bytes(), false),
            Meta::Get { key } => (key.as_bytes(), true),
        };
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
                let Some(found) = records.first().filter(|_| exact) else {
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
    let range = KeyRange::with_prefix(prefix).map_err(invalid)?;
    let end = range.end.as_ref().map_or(&b"_0"[..], |end| match end == &Key::FIRST_USER {
        true => &b"_0"[..],
        false => end.name(),
    });
    let body = Body::MetaGet(MetaGet { start: prefix.to_vec().into(), end: end.to_vec().into() });
    Ok(session::admin(client, body, || "cannot read the cluster metadata".to_owned()).await?.rows)
}

/// Returns the user-visible name of a row's system key.
pub fn name(row: &Row) -> Vec<u8> {
    match Key::from_internal(row.key.clone()) {
        Ok(key) if key.is_system() => key.name().to_vec(),
        _ => row.key.to_vec(),
    }
}

fn record(row: Row) -> RecordView {
    let name = name(&row);
    let known = decode_record(&name, &row.value);
    let other = known.is_none().then(|| match std::str::from_utf8(&row.value) {
        Ok(text) => RawValue::Value(text.to_owned()),
        Err(_) => {
            use base64::Engine as _;
            RawValue::ValueB64(base64::prelude::BASE64_STANDARD.encode(&row.value))
        }
    });
    let key = escape::cell(&name);
    let ts = Timestamp(row.stamp);
    RecordView { key, record: known, other, ts, ts_text: AsText(ts), bytes: row.value.to_vec() }
}

/// Decodes a record whose type is known from its key.
fn decode_record(name: &[u8], value: &[u8]) -> Option<Value> {
    let under = |prefix: &str| name.starts_with(prefix.as_bytes());
    if under("_/nodes/") {
        let node = NodeRecord::decode(value).ok()?;
        return Some(json!({"node": node.node, "quic": node.quic, "http": node.http, "zone": node.zone,
            "weight": node.weight, "joined_at_ms": node.joined_at_ms, "state": node.state}));
    }
    if under("_/cluster/version") {
        let record = VersionRecord::decode(value).ok()?;
        return Some(json!({"version": record.version.max(1), "held": record.held}));
    }
    if under("_/shards/") {
        let shard = ShardRecord::decode(value).ok()?;
        let replicas: Vec<Value> = shard.replicas.iter().map(replica).collect();
        return Some(json!({"shard": shard.shard, "start": bound(&shard.start), "end": bound(&shard.end),
            "epoch": shard.epoch, "replicas": replicas,
            "ring_position": format!("{:016x}", shard.ring_position)}));
    }
    if under("_/jobs/") {
        let job = JobRecord::decode(value).ok()?;
        return Some(json!({"id": job.id, "shard": job.shard, "reason": job.reason,
            "started_at_ms": job.started_at_ms, "phase": enum_label(job.phase().as_str_name())}));
    }
    if under("_/migrations/") {
        let record = MigrationRecord::decode(value).ok()?;
        let migration = record.migration.clone().unwrap_or_default();
        let node = |replica: Option<ReplicaRecord>| replica.map(|replica| replica.node);
        return Some(json!({"id": record.id, "shard": record.shard, "source": node(migration.source),
            "target": node(migration.target), "end": enum_label(record.end().as_str_name()), "because": migration.because,
            "started_at_ms": record.started_at_ms, "ended_at_ms": record.ended_at_ms}));
    }
    if under("_/cluster/access") {
        return Some(json!({"enforced": AccessRecord::decode(value).ok()?.enforced}));
    }
    if under("_/users/") {
        let user = UserRecord::decode(value).ok()?;
        return Some(json!({"name": user.name, "roles": user.roles, "created_at_ms": user.created_at_ms}));
    }
    if under("_/roles/") {
        let role = RoleRecord::decode(value).ok()?;
        let rules: Vec<String> = role.rules.iter().map(format::rule).collect();
        return Some(json!({"name": role.name, "rules": rules, "requests_per_s": role.requests_per_s}));
    }
    if under("_/tokens/") {
        let token = TokenRecord::decode(value).ok()?;
        return Some(json!({"id": token.id, "created_at_ms": token.created_at_ms,
            "expires_at_ms": token.expires_at_ms, "uses_left": token.uses_left, "nodes": token.nodes}));
    }
    None
}

fn replica(replica: &ReplicaRecord) -> Value {
    let role = match replica.role() {
        ReplicaRole::RoleVoter => "voter",
        ReplicaRole::RoleLearner => "learner",
        ReplicaRole::RoleUnspecified => "unknown",
    };
    json!({"replica": replica.replica, "node": replica.node, "role": role})
}

/// Formats a range bound without its keyspace byte, as `shard ls` does. `None` for the end of the keyspace.
fn bound(internal: &Bytes) -> Option<String> {
    let key = Key::from_internal(internal.clone()).ok()?;
    Some(escape::cell(&key.display_name()))
}

/// Converts a protobuf enum name for display: `END_ROLLED_BACK` becomes `rolled back`.
fn enum_label(name: &str) -> String {
    let word = name.split_once('_').map_or(name, |(_, word)| word);
    word.to_lowercase().replace('_', " ")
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
