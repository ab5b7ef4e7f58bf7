//! `/v1/slow-requests`: the slow-request logs of all nodes, merged by time.

use std::time::Duration;

use nodenomad_admin::slow_requests::{self, Selection};
use nodenomad_api::{Call, Json, Problem, Query};
use nodenomad_model::data::key::{Database, Key};
use nodenomad_model::id::NodeId;
use nodenomad_model::requests::trace_parent::parse_trace_id;
use nodenomad_net::wire;
use nodenomad_view::escape::text_or_b64;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::admin::{ForCaller, Warned};
use super::values::{NodeName, ShardName, SlowRequestLimit, non_zero};

const LIMIT_DEFAULT: u32 = 100;
/// A node that is down delays the response by this long.
const NODE_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct SlowRequestQuery {
    /// The maximum number of requests. The default is 100.
    #[param(inline, nullable = false)]
    limit: Option<SlowRequestLimit>,
    /// List only the requests that this node received.
    #[param(inline, nullable = false)]
    node: Option<NodeName>,
    /// List only the requests of this trace.
    #[param(nullable = false, pattern = "^[0-9a-f]{32}$")]
    trace_id: Option<String>,
}

#[derive(Serialize, ToSchema)]
pub struct SlowRequests {
    /// Newest first.
    requests: Vec<SlowRequest>,
    /// One sentence for each node whose requests are missing.
    warnings: Vec<String>,
}

/// One attempt of a read or write that was slow or traced.
#[derive(Serialize, ToSchema)]
struct SlowRequest {
    /// The request's ID in the node's log.
    id: String,
    /// When the node received the request.
    at_ms: u64,
    node: NodeName,
    /// Such as `get`, `range`, `write` or `commit`.
    operation: String,
    /// Null if the request concerns no single shard.
    shard: Option<ShardName>,
    /// The user or member that made the request.
    caller: String,
    /// The caller's address, or the member whose gateway forwarded the request.
    from: String,
    /// `ok`, or the kind of failure.
    result: String,
    /// The size of the request.
    bytes: u64,
    /// The first key, if you are allowed to read it and it is UTF-8.
    key: Option<String>,
    /// The same key in base64, if it is not UTF-8.
    key_b64: Option<String>,
    /// The database of the key.
    database: Option<u8>,
    total_us: u64,
    /// Consecutive parts of `total_us`.
    stages: Vec<SlowRequestStage>,
    /// How long the last follower of the quorum took to make the write durable.
    follower_fsync_us: Option<u64>,
    /// The index of the Raft log entry that carried the request.
    log_index: Option<u64>,
    trace_id: Option<String>,
}

#[derive(Serialize, ToSchema)]
struct SlowRequestStage {
    /// Such as `queue`, `fsync` or `replicate`.
    name: String,
    duration_us: u64,
}

/// List slow requests
///
/// Each node keeps its last 1,000 reads and writes that took longer than the setting `slow_ms`, or that were traced.
/// Works without a quorum. Needs the `monitor` permission.
#[utoipa::path(get, path = "/v1/slow-requests", operation_id = "listSlowRequests", tag = "History",
    params(SlowRequestQuery), responses((status = 200, description = "The latest requests", body = SlowRequests)))]
pub async fn get(
    call: Call,
    Query(query): Query<SlowRequestQuery>,
) -> Result<Warned<Json<SlowRequests>>, Problem> {
    let malformed = || Problem::invalid("`trace_id` must have 32 lower-case hexadecimal digits");
    let selection = Selection {
        node: query.node.map(|node| NodeId(node.0)),
        limit: query.limit.map_or(LIMIT_DEFAULT, |limit| limit.0),
        trace_id: query.trace_id.map(|text| parse_trace_id(&text).ok_or_else(malformed)).transpose()?,
    };
    let client = call.client().with_timeout(call.timeout().min(NODE_TIMEOUT));
    let outcome = slow_requests::list(&client, selection).await.for_caller(&call)?;
    let requests = outcome.result.into_iter().rev().map(describe).collect();
    Ok(Warned(outcome.warnings.clone(), Json(SlowRequests { requests, warnings: outcome.warnings })))
}

fn describe((node, record): (NodeId, wire::SlowRequest)) -> SlowRequest {
    let stored_key = Key::from_internal(record.key).ok();
    let (key, key_b64) = stored_key.as_ref().map(|key| text_or_b64(key.name())).unwrap_or_default();
    let stage =
        |stage: wire::StageTime| SlowRequestStage { name: stage.name, duration_us: stage.duration_us };
    let trace_id = <[u8; 16]>::try_from(&record.trace_id[..]).ok().map(u128::from_be_bytes);
    SlowRequest {
        id: format!("{:016x}", record.id),
        at_ms: record.received_us / 1000,
        node: NodeName(node.0),
        operation: record.operation,
        shard: non_zero(record.shard).map(ShardName),
        caller: record.caller,
        from: record.from,
        result: record.result,
        bytes: record.bytes,
        key,
        key_b64,
        database: stored_key.as_ref().and_then(Key::database).map(Database::number),
        total_us: record.total_us,
        stages: record.stages.into_iter().map(stage).collect(),
        follower_fsync_us: non_zero(record.follower_fsync_us),
        log_index: non_zero(record.entry_index),
        trace_id: trace_id.map(|id| format!("{id:032x}")),
    }
}
