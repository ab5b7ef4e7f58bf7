//! `/v1/classes`: reads and changes the data classes of key prefixes, and lists candidates for the cold tier.

use std::collections::BTreeMap;

use nodenomad_admin::classes::{self, Change, IdleView, Options};
use nodenomad_api::json::{Base64, Text, either};
use nodenomad_api::{Call, Json, Problem, Query};
use nodenomad_gateway::RequiredPermission;
use nodenomad_model::metadata::access::Verb;
use nodenomad_view::classes::ClassView;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::admin::{ForCaller, Warned};
use super::state::SharedState;
use super::values::{NoBody, NoQuery, Quantity, ShardName};

/// The class of a key prefix.
#[derive(Debug, Serialize, ToSchema)]
pub struct DataClass {
    /// Null if the prefix is not UTF-8.
    prefix: Option<String>,
    /// The prefix in base64, if it is not UTF-8.
    prefix_b64: Option<String>,
    /// `ephemeral`, `computational`, `session` or `persistent`.
    class: &'static str,
    /// Each option that has an effect, with its value.
    options: BTreeMap<String, String>,
    /// The options that differ from those of the class, each as `option=value`.
    overrides: Vec<String>,
    /// Null in the response to a change, and for a caller without the `monitor` permission.
    usage: Option<DataClassUsage>,
}

/// What the keys of a class use. The counts restart with each node.
#[derive(Debug, Serialize, ToSchema)]
pub struct DataClassUsage {
    /// The number of shards that hold only this class.
    shards: u64,
    /// Null unless the class has its own shards.
    keys: Option<u64>,
    /// Null unless the class has its own shards.
    bytes: Option<u64>,
    max_bytes: Option<u64>,
    evicted: u64,
    renewed: u64,
    /// The number of writes that were refused because the prefix was full.
    refused: u64,
    /// For the memory tier: the reads that found their key.
    hits: Option<u64>,
    /// For the memory tier: the reads that did not.
    misses: Option<u64>,
}

#[derive(Serialize, ToSchema)]
pub struct DataClasses {
    /// Ordered by prefix.
    classes: Vec<DataClass>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct ChangeQuery {
    /// The key prefix. Either `prefix` or `prefix_b64` is required.
    #[param(inline, nullable = false, example = "/login/")]
    prefix: Option<Text>,
    /// The key prefix, in base64.
    #[param(inline, nullable = false)]
    prefix_b64: Option<Base64>,
    /// Checks the change and reports its effects, but changes nothing.
    #[serde(default)]
    dry_run: bool,
    /// Deletes the existing keys if they move from disk to memory. Needs the permission to write them.
    #[serde(default)]
    discard: bool,
    /// Proceeds even if the change can delete existing keys, takes them out of the backups, or starts to renew them.
    #[serde(default)]
    force: bool,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({"class": "session", "options": {"ttl": "1h"}})))]
pub struct NewDataClass {
    /// `ephemeral`, `computational`, `session` or `persistent`.
    class: String,
    /// Options that override those of the class.
    #[serde(default)]
    options: BTreeMap<String, String>,
}

/// The result of a change or of its dry run.
#[derive(Serialize, ToSchema)]
pub struct DataClassChange {
    /// Null if the prefix had no class.
    before: Option<DataClass>,
    /// Null if the class was removed.
    after: Option<DataClass>,
    dry_run: bool,
    shards_added: u32,
    /// The consequences that a user might not expect.
    warnings: Vec<String>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct AdviceQuery {
    /// List the shards that have received no request for this long. The default is the setting `cold_after_ms`.
    #[param(inline, nullable = false)]
    idle_ms: Option<Quantity>,
}

#[derive(Serialize, ToSchema)]
pub struct IdleShards {
    pub shards: Vec<IdleShard>,
    pub summary: String,
    /// Why the list may be incomplete.
    pub warnings: Vec<String>,
}

/// A shard outside the cold tier that holds data and receives no requests.
#[derive(Serialize, ToSchema)]
pub struct IdleShard {
    pub shard: ShardName,
    /// The range, formatted for display.
    pub label: String,
    /// The estimated size.
    pub bytes: u64,
    /// The time since its last request.
    pub idle_ms: u64,
    /// `auto` if its class moves it to the cold tier, and otherwise `fixed`.
    pub tier: &'static str,
}

/// List data classes
///
/// Keys that match no prefix are persistent. Only the usage needs a permission, which is `monitor`.
#[utoipa::path(get, path = "/v1/classes", operation_id = "listClasses", tag = "Settings",
    responses((status = 200, description = "The prefixes that have a class", body = DataClasses)))]
pub async fn get_all(call: Call, _: NoQuery, state: SharedState) -> Result<Json<DataClasses>, Problem> {
    if !call.caller().is_allowed(RequiredPermission::Cluster(Verb::Monitor)) {
        let all = call.host().classes();
        let classes = all.iter().map(|owner| DataClass::from(&ClassView::new(Some(owner)))).collect();
        return Ok(Json(DataClasses { classes }));
    }
    let seen = state.observer.observe(&call).await?;
    Ok(Json(DataClasses { classes: seen.model.health.classes.iter().map(DataClass::from).collect() }))
}

/// Set the class of a prefix
///
/// Replaces all options of the prefix, and returns when the class is in force. The status is 409 if the class is invalid
/// or the cluster cannot satisfy it. Needs the `config` permission, and for eviction on disk the permission to write the
/// keys.
#[utoipa::path(put, path = "/v1/classes", operation_id = "setClass", tag = "Settings", params(ChangeQuery),
    request_body = NewDataClass, responses((status = 200, description = "The change", body = DataClassChange)))]
pub async fn put(
    call: Call,
    Query(query): Query<ChangeQuery>,
    Json(new): Json<NewDataClass>,
) -> Result<Warned<Json<DataClassChange>>, Problem> {
    let options = new.options.iter().map(|(name, value)| format!("{name}={value}")).collect();
    change(&call, query, Some((new.class, options))).await
}

/// Remove the class of a prefix
///
/// Its keys keep their expiry times, and get the class of the next shorter prefix. Needs the `config` permission, and
/// if that class evicts keys on disk, the permission to write them.
#[utoipa::path(delete, path = "/v1/classes", operation_id = "unsetClass", tag = "Settings", params(ChangeQuery),
    responses((status = 200, description = "The change", body = DataClassChange)))]
pub async fn delete(
    call: Call,
    Query(query): Query<ChangeQuery>,
    _: NoBody,
) -> Result<Warned<Json<DataClassChange>>, Problem> {
    change(&call, query, None).await
}

/// List candidates for the cold tier
///
/// Lists the shards that have not been used for a long time. Needs the `monitor` permission.
#[utoipa::path(get, path = "/v1/classes/advice", operation_id = "adviseClasses", tag = "Settings", params(AdviceQuery),
    responses((status = 200, description = "The idle shards", body = IdleShards)))]
pub async fn get_advice(
    call: Call,
    Query(query): Query<AdviceQuery>,
) -> Result<Warned<Json<IdleShards>>, Problem> {
    let idle = advise(&call, query.idle_ms.map_or(0, |idle| idle.0)).await?;
    Ok(Warned(idle.warnings.clone(), Json(idle)))
}

pub async fn advise(call: &Call, idle_ms: u64) -> Result<IdleShards, Problem> {
    let advice = classes::advise(call.client(), idle_ms).await.for_caller(call)?;
    let shards = advice.result.into_iter().map(|IdleView { shard, idle_ms, tier }| {
        let label = format!("{} to {}", shard.display_start(), shard.display_end());
        IdleShard { shard: ShardName(shard.id), label, bytes: shard.bytes, idle_ms, tier }
    });
    Ok(IdleShards { shards: shards.collect(), summary: advice.summary, warnings: advice.warnings })
}

async fn change(
    call: &Call,
    query: ChangeQuery,
    class: Option<(String, Vec<String>)>,
) -> Result<Warned<Json<DataClassChange>>, Problem> {
    let ChangeQuery { prefix, prefix_b64, dry_run, discard, force } = query;
    let prefix = either("prefix", prefix, prefix_b64)?
        .ok_or_else(|| Problem::invalid("either `prefix` or `prefix_b64` is required"))?;
    let change = Change::new(prefix, class).for_caller(call)?;
    let outcome = classes::change(call.client(), &change, Options { discard, force, dry_run })
        .await
        .for_caller(call)?;
    let changed = DataClassChange {
        before: outcome.result.before.as_ref().map(DataClass::from),
        after: outcome.result.after.as_ref().map(DataClass::from),
        dry_run,
        shards_added: outcome.result.shards_added,
        warnings: outcome.warnings.clone(),
    };
    Ok(Warned(outcome.warnings, Json(changed)))
}

impl From<&ClassView> for DataClass {
    fn from(view: &ClassView) -> DataClass {
        DataClass {
            prefix: view.prefix.clone(),
            prefix_b64: view.prefix_b64.clone(),
            class: view.class,
            options: view.options.iter().map(|(name, value)| ((*name).to_owned(), value.clone())).collect(),
            overrides: view.definition.overrides(),
            usage: view.usage.as_ref().map(|usage| DataClassUsage {
                shards: usage.shards,
                keys: usage.keys,
                bytes: usage.bytes,
                max_bytes: usage.max_bytes,
                evicted: usage.evicted,
                renewed: usage.renewed,
                refused: usage.refused,
                hits: usage.hits,
                misses: usage.misses,
            }),
        }
    }
}
