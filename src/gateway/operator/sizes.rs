//! `/v1/sizes`: the largest folders, and what else fills the disks.

use std::collections::BTreeMap;

use nodenomad_admin::sizes::{self, DELIMITERS_DEFAULT, Entry, Sizes};
use nodenomad_api::json::{Base64, Text, either};
use nodenomad_api::{Call, Json, Problem, Query};
use nodenomad_model::data::key::{KEY_MAX_BYTES, SYSTEM_PREFIX};
use nodenomad_net::wire::Size;
use nodenomad_view::escape::text_or_b64;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::admin::{ForCaller, Warned};
use super::values::NodeName;

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct SizeQuery {
    /// Measures the keys that start with this prefix.
    #[param(inline, nullable = false, example = "/user/")]
    prefix: Option<Text>,
    /// The prefix, in base64.
    #[param(inline, nullable = false)]
    prefix_b64: Option<Base64>,
    /// The characters that each end the name of a folder. The default is `/:`.
    #[param(inline, nullable = false)]
    delimiter: Option<Text>,
    /// The number of folders and keys to list. The default is 20.
    #[param(nullable = false, maximum = 255)]
    limit: Option<u8>,
}

/// Sizes are those of names and current values, in one replica and before compression.
#[derive(Serialize, ToSchema)]
pub struct KeySizes {
    bytes: u64,
    keys: u64,
    is_estimate: bool,
    /// Largest first. An entry of the type `other` comes last.
    entries: Vec<KeySize>,
    /// Empty for a prefix, and without the `monitor` permission.
    disks: Vec<DiskSizes>,
    warnings: Vec<String>,
}

#[derive(Serialize, ToSchema)]
struct KeySize {
    /// `folder`, `key`, the `indexes` of a schema, another `database`, or all `other` keys.
    #[serde(rename = "type")]
    kind: &'static str,
    /// The prefix, the key, the schema's name or the database's number, if it is UTF-8.
    name: Option<String>,
    name_b64: Option<String>,
    bytes: u64,
    keys: u64,
    is_estimate: bool,
}

#[derive(Serialize, ToSchema)]
struct DiskSizes {
    node: NodeName,
    data_bytes: u64,
    history_bytes: u64,
    /// The part of the history that is kept only for a `backup`, a `job` or a `feed`.
    held_bytes: BTreeMap<String, u64>,
    /// What awaits compaction.
    garbage_bytes: u64,
    log_bytes: u64,
    /// All other files, including those of other programs.
    other_bytes: u64,
    free_bytes: u64,
}

/// List the largest folders
///
/// Measures the keys that you are allowed to read. Large folders are estimated from samples.
#[utoipa::path(get, path = "/v1/sizes", operation_id = "getSizes", tag = "Cluster",
    params(SizeQuery), responses((status = 200, description = "The sizes", body = KeySizes)))]
pub async fn get(call: Call, Query(query): Query<SizeQuery>) -> Result<Warned<Json<KeySizes>>, Problem> {
    let prefix = either("prefix", query.prefix, query.prefix_b64)?.unwrap_or_default();
    if prefix.len() > KEY_MAX_BYTES || prefix.starts_with(SYSTEM_PREFIX) {
        return Err(Problem::invalid(format!(
            "a prefix has at most {KEY_MAX_BYTES} bytes, and cannot start with _/"
        )));
    }
    let delimiters = either("delimiter", query.delimiter, None)?.unwrap_or(DELIMITERS_DEFAULT.into());
    let limit = query.limit.map_or(20, usize::from);
    let outcome = sizes::measure(call.client(), &prefix, &delimiters, limit).await.for_caller(&call)?;
    let Sizes { entries, total: Size { bytes, keys, is_estimate }, disks } = outcome.result;
    let entries = entries.into_iter().map(|Entry { kind, name, size: Size { bytes, keys, is_estimate } }| {
        let (name, name_b64) = text_or_b64(&name);
        KeySize { kind: kind.name(), name, name_b64, bytes, keys, is_estimate }
    });
    let disks = disks.into_iter().map(|(node, disk)| DiskSizes {
        node: NodeName(node.0),
        data_bytes: disk.data_bytes,
        history_bytes: disk.history_bytes,
        held_bytes: disk.held.into_iter().map(|held| (held.holder, held.bytes)).collect(),
        garbage_bytes: disk.garbage_bytes,
        log_bytes: disk.log_bytes,
        other_bytes: disk.other_bytes,
        free_bytes: disk.free_bytes,
    });
    let (entries, disks, warnings) = (entries.collect(), disks.collect(), outcome.warnings);
    Ok(Warned(warnings.clone(), Json(KeySizes { bytes, keys, is_estimate, entries, disks, warnings })))
}
