//! `/v1/shards`: lists shards and their replicas.

use serde::Serialize;
use utoipa::ToSchema;

use nodenomad_api::{Call, Json, Path, Problem};
use nodenomad_view::view_model::{ShardRow, ViewModel};

use super::admin::missing;
use super::state::SharedState;
use super::values::{NoQuery, NodeName, Severity, ShardName};

/// A key range with its own Raft group.
#[derive(Debug, Serialize, ToSchema)]
pub struct Shard {
    pub id: ShardName,
    /// The first key. Null if it is not UTF-8.
    pub start: Option<String>,
    /// The first key in base64, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub start_b64: Option<String>,
    /// The exclusive end. Null if the range has no end, or if the key is not UTF-8.
    pub end: Option<String>,
    /// The exclusive end in base64, if it is not UTF-8.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub end_b64: Option<String>,
    /// The range, formatted for display.
    pub label: String,
    /// Increases when the range or the replicas change.
    pub epoch: u64,
    /// Null if the shard has no leader.
    pub leader: Option<NodeName>,
    pub severity: Severity,
    /// The state in a word or two, such as `ok` or `2 of 3`.
    pub status: String,
    /// The estimated size.
    pub bytes: u64,
    /// The estimated number of keys.
    pub keys: u64,
    /// The load, in single-key requests per second. A scan or a large write counts as several.
    pub operations_per_s: u64,
    pub p99_us: u64,
    pub replicas: Vec<Replica>,
}

/// One replica of a shard.
#[derive(Debug, Serialize, ToSchema)]
pub struct Replica {
    pub node: NodeName,
    /// Its Raft member ID.
    pub replica: u64,
    /// `voter` or `learner`.
    pub role: &'static str,
    /// Such as `leader`, `follower`, `learner`, `damaged`, `missing` or `silent`.
    pub state: &'static str,
    pub term: u64,
    pub applied_index: u64,
    pub last_index: u64,
    pub flushed_index: u64,
}

#[derive(Serialize, ToSchema)]
pub struct Shards {
    shards: Vec<Shard>,
    /// False if the data comes from each node's own status, because the meta shard has no leader.
    quorum: bool,
}

/// List shards
///
/// Works without a quorum. To follow many shards, poll `/v1/monitor` instead. Needs the `monitor` permission.
#[utoipa::path(get, path = "/v1/shards", operation_id = "listShards", tag = "Shards",
    responses((status = 200, description = "All shards, ordered by ID", body = Shards)))]
pub async fn get_all(call: Call, _: NoQuery, state: SharedState) -> Result<Json<Shards>, Problem> {
    let seen = state.observer.observe(&call).await?;
    Ok(Json(Shards {
        shards: seen.model.shards.iter().map(Shard::from).collect(),
        quorum: seen.has_quorum(),
    }))
}

/// Get a shard
///
/// Works without a quorum. Needs the `monitor` permission.
#[utoipa::path(get, path = "/v1/shards/{id}", operation_id = "getShard", tag = "Shards",
    params(("id" = inline(ShardName), Path)), responses((status = 200, description = "The shard", body = Shard)))]
pub async fn get(
    call: Call,
    _: NoQuery,
    state: SharedState,
    Path(id): Path<ShardName>,
) -> Result<Json<Shard>, Problem> {
    Ok(Json(find(&state.observer.observe(&call).await?.model, id)?.into()))
}

pub fn find(model: &ViewModel, id: ShardName) -> Result<&ShardRow, Problem> {
    model.shard(id.0).ok_or_else(|| missing(format!("shard {id}"), "nomad shard ls"))
}

impl From<&ShardRow> for Shard {
    fn from(row: &ShardRow) -> Shard {
        let view = row.view.clone();
        let replicas = view.replicas.iter().map(|replica| Replica {
            node: NodeName(replica.node),
            replica: replica.replica,
            role: replica.role,
            state: replica.state.word(),
            term: replica.term,
            applied_index: replica.applied_index,
            last_index: replica.last_index,
            flushed_index: replica.flushed_index,
        });
        Shard {
            id: ShardName(view.id),
            replicas: replicas.collect(),
            start: view.start,
            start_b64: view.start_b64,
            end: view.end,
            end_b64: view.end_b64,
            label: row.range.clone(),
            epoch: view.epoch,
            leader: view.leader.map(NodeName),
            severity: row.state.into(),
            status: row.status.clone(),
            bytes: view.bytes,
            keys: view.keys,
            operations_per_s: row.operations_per_s,
            p99_us: row.p99_us,
        }
    }
}
