//! `/v1/ring` and `/v1/meta`: the placement ring and the raw cluster metadata.

use nodenomad_api::{Call, Json, OrProblem, Problem, Query, Ts};
use nodenomad_model::data::key::SYSTEM_PREFIX;
use nodenomad_net::wire::Row;
use nodenomad_view::ring::RingView;
use nodenomad_view::{escape, metadata};
use serde::{Deserialize, Serialize};
use serde_json::Value;
use utoipa::{IntoParams, ToSchema};

use super::values::{NoQuery, NodeName, ShardName};

/// No metadata key is longer than this.
const PREFIX_MAX_CHARS: usize = 256;

/// The placement ring.
#[derive(Serialize, ToSchema)]
pub struct Ring {
    nodes: Vec<NodeShare>,
    /// The user shards, ordered by position.
    shards: Vec<ShardPosition>,
}

/// A node's share of all replicas of user shards.
#[derive(Serialize, ToSchema)]
struct NodeShare {
    node: NodeName,
    zone: String,
    weight: u32,
    replicas: u64,
    leaders: u64,
    share_percent: f64,
    /// The share that its weight calls for.
    want_percent: f64,
}

#[derive(Serialize, ToSchema)]
struct ShardPosition {
    /// 16 hexadecimal digits.
    position: String,
    shard: ShardName,
    nodes: Vec<NodeName>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct MetadataQuery {
    /// List only the keys with this prefix.
    #[param(pattern = "^_/", max_length = 256, example = "_/nodes/")]
    prefix: Option<String>,
}

#[derive(Serialize, ToSchema)]
pub struct MetadataRecords {
    records: Vec<MetadataRecord>,
}

/// A metadata record. It has exactly one of `record`, `value` and `value_b64`.
#[derive(Serialize, ToSchema)]
struct MetadataRecord {
    key: String,
    /// The decoded record, if its type is known.
    #[serde(skip_serializing_if = "Option::is_none")]
    record: Option<Value>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value: Option<String>,
    #[serde(skip_serializing_if = "Option::is_none")]
    value_b64: Option<String>,
    ts: Ts,
}

/// Get the placement ring
///
/// Shows how evenly replicas are spread over the nodes. Needs the `monitor` permission.
#[utoipa::path(get, path = "/v1/ring", operation_id = "getRing", tag = "Cluster",
    responses((status = 200, description = "The nodes' shares and the shards' positions", body = Ring)))]
pub async fn get_ring(call: Call, _: NoQuery) -> Result<Json<Ring>, Problem> {
    let client = call.client();
    let parts = tokio::try_join!(client.newest_map(), client.status(), metadata::rows(client, b"_/shards/"));
    let (map, status, stored) = parts.or_problem("cannot read the placement ring")?;
    let ring = RingView::new(&metadata::to_wire(client, &map), &status, &stored);
    let nodes = ring.nodes.into_iter().map(|share| NodeShare {
        node: NodeName(share.node),
        zone: share.zone,
        weight: share.weight,
        replicas: share.replicas,
        leaders: share.leaders,
        share_percent: share.share_percent,
        want_percent: share.want_percent,
    });
    let shards = ring.shards.into_iter().map(|at| ShardPosition {
        position: at.position,
        shard: ShardName(at.shard),
        nodes: at.nodes.into_iter().map(NodeName).collect(),
    });
    Ok(Json(Ring { nodes: nodes.collect(), shards: shards.collect() }))
}

/// List metadata records
///
/// Returns the cluster's own records, whose keys start with `_/`, for debugging. Their contents can change with any
/// release. Secrets are never returned. Needs the `monitor` permission.
#[utoipa::path(get, path = "/v1/meta", operation_id = "listMetadata", tag = "Cluster", params(MetadataQuery),
    responses((status = 200, description = "The records, ordered by key", body = MetadataRecords)))]
pub async fn get_records(
    call: Call,
    Query(query): Query<MetadataQuery>,
) -> Result<Json<MetadataRecords>, Problem> {
    let prefix = query.prefix.as_deref().unwrap_or("_/");
    if !prefix.as_bytes().starts_with(SYSTEM_PREFIX) || prefix.chars().count() > PREFIX_MAX_CHARS {
        return Err(Problem::invalid(format!(
            "`prefix` must start with `_/` and have at most {PREFIX_MAX_CHARS} characters"
        )));
    }
    let rows = metadata::rows(call.client(), prefix.as_bytes()).await;
    let rows = rows.or_problem("cannot read the cluster metadata")?;
    Ok(Json(MetadataRecords { records: rows.iter().map(record).collect() }))
}

fn record(row: &Row) -> MetadataRecord {
    let name = metadata::name(row);
    let record = metadata::decode_record(&name, &row.value);
    let (value, value_b64) = if record.is_some() { (None, None) } else { escape::text_or_b64(&row.value) };
    MetadataRecord { key: escape::cell(&name), record, value, value_b64, ts: Ts(row.stamp) }
}
