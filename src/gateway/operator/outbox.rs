//! `/v1/outbox`: lists undelivered writes, resolves dead letters, and stores merge functions.

use axum::http::StatusCode;
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};
use utoipa_axum::router::OpenApiRouter;
use utoipa_axum::routes;

use nodenomad_admin::outbox::{self, LaneView, LetterView, Resolution, WriteView};
use nodenomad_api::{Call, Json, Path, Problem, Query, Ts};
use nodenomad_net::wire::{self, LaneId};

use super::action::Action;
use super::admin::{ForCaller, Warned, no_content};
use super::values::{Name, NoBody, NoOptions, NoQuery, NodeName, Quantity};

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
struct OutboxQuery {
    /// Start at the dead letter with this number.
    #[param(inline, nullable = false)]
    from: Option<Quantity>,
}

#[derive(Serialize, ToSchema)]
pub struct Outbox {
    /// The lanes of the nodes that responded.
    pub lanes: Vec<OutboxLane>,
    /// The nodes that did not respond, and that may have further lanes.
    pub unreachable_nodes: Vec<NodeName>,
    /// One page of the dead letters whose keys the caller is allowed to read.
    pub dead_letters: Vec<DeadLetter>,
    /// The `from` of the next page. Null after the last page. It repeats `from` if the queue cannot be read.
    pub next: Option<u64>,
    /// What could not be read.
    pub warnings: Vec<String>,
}

/// One node's copy of a sequence of undelivered writes.
#[derive(Serialize, ToSchema)]
pub struct OutboxLane {
    /// Such as `n2/1798300000000`.
    pub lane: String,
    /// The node that stores this copy.
    pub node: NodeName,
    /// The number of undelivered writes.
    pub pending: u64,
    pub bytes: u64,
    /// When the oldest of them was accepted.
    pub oldest_ms: Option<u64>,
    /// The number of writes that are corrupt on this node's disk.
    pub lost: u64,
    /// Why the last delivery failed.
    pub problem: Option<String>,
}

/// A write that was accepted but did not take effect, or that lost a conflict.
#[derive(Serialize, ToSchema)]
pub struct DeadLetter {
    pub number: u64,
    /// The node that accepted the write.
    pub node: NodeName,
    pub accepted_ms: u64,
    pub user: Option<String>,
    /// Such as `conflict`, `wrong_type` or `lost`.
    pub reason: String,
    pub message: String,
    /// The `key`, `operation`, `arguments` and `ttl_ms`. Null if the letter reports lost writes.
    #[schema(value_type = Option<Object>)]
    pub write: Option<WriteView>,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({"source": "return current .. late"})))]
struct NewMergeFunction {
    /// The Lua body of a function of `base`, `current` and `late` that returns the merged value.
    source: String,
}

/// A function for `conflict=merge:NAME`.
#[derive(Serialize, ToSchema)]
struct MergeFunction {
    name: String,
    source: String,
    /// When it was stored.
    version: Ts,
}

pub fn routes() -> OpenApiRouter {
    OpenApiRouter::new()
        .routes(routes!(get))
        .routes(routes!(post_apply))
        .routes(routes!(delete_letter))
        .routes(routes!(delete_lane))
        .routes(routes!(get_function, put_function, delete_function))
}

/// List undelivered writes and dead letters
///
/// The lanes are listed even without a quorum. Needs the `monitor` permission.
#[utoipa::path(get, path = "/v1/outbox", operation_id = "getOutbox", tag = "Outbox", params(OutboxQuery),
    responses((status = 200, description = "The lanes, and one page of dead letters", body = Outbox)))]
async fn get(call: Call, Query(query): Query<OutboxQuery>) -> Result<Warned<Json<Outbox>>, Problem> {
    let listed = list(&call, query.from.map_or(1, |from| from.0)).await?;
    Ok(Warned(listed.warnings.clone(), Json(listed)))
}

/// Apply a dead letter
///
/// Executes it as a new write, and removes it. A put replaces the key's current value. The status is 409 if the write
/// still does not fit its key. Needs the `operate` permission, and permission to write the key.
#[utoipa::path(post, path = "/v1/outbox/letters/{number}/apply", operation_id = "applyDeadLetter", tag = "Outbox",
    params(("number" = inline(Quantity), Path, example = 1)), request_body = NoOptions,
    responses((status = 200, description = "The write has taken effect", body = Action)))]
async fn post_apply(
    call: Call,
    _: NoQuery,
    Path(number): Path<Quantity>,
    _: Json<NoOptions>,
) -> Result<Action, Problem> {
    resolve(&call, number.0, Resolution::Apply).await
}

/// Discard a dead letter
///
/// Needs the `operate` permission, and permission to write the key.
#[utoipa::path(delete, path = "/v1/outbox/letters/{number}", operation_id = "dropDeadLetter", tag = "Outbox",
    params(("number" = inline(Quantity), Path, example = 1)),
    responses((status = 200, description = "The letter was removed", body = Action)))]
async fn delete_letter(
    call: Call,
    _: NoQuery,
    Path(number): Path<Quantity>,
    _: NoBody,
) -> Result<Action, Problem> {
    resolve(&call, number.0, Resolution::Discard).await
}

/// Give up on the lost writes of a lane
///
/// The path ends with the lane's name. A node that is down may still have the writes. The status is 409 if a node that
/// responds has them. Needs the `operate` and `monitor` permissions.
#[utoipa::path(delete, path = "/v1/outbox/lanes/{node}/{number}", operation_id = "dropLostWrites", tag = "Outbox",
    params(("node" = inline(NodeName), Path), ("number" = inline(Quantity), Path, example = 1)),
    responses((status = 200, description = "The lane's delivery continues", body = Action)))]
async fn delete_lane(
    call: Call,
    _: NoQuery,
    Path(lane): Path<(NodeName, Quantity)>,
    _: NoBody,
) -> Result<Action, Problem> {
    let (NodeName(node), Quantity(number)) = lane;
    drop_lane(&call, LaneId { node, number }).await
}

/// Get a merge function
///
/// Needs the `monitor` permission.
#[utoipa::path(get, path = "/v1/outbox/functions/{name}", operation_id = "getMergeFunction", tag = "Outbox",
    params(("name" = inline(Name), Path, example = "concat")),
    responses((status = 200, description = "The function", body = MergeFunction)))]
async fn get_function(
    call: Call,
    _: NoQuery,
    Path(name): Path<Name>,
) -> Result<Json<MergeFunction>, Problem> {
    Ok(describe(outbox::function(call.client(), &name.0).await.for_caller(&call)?))
}

/// Store a merge function
///
/// The status is 409 if the source is empty or does not compile. Needs the `config` permission.
#[utoipa::path(put, path = "/v1/outbox/functions/{name}", operation_id = "putMergeFunction", tag = "Outbox",
    params(("name" = inline(Name), Path, example = "concat")), request_body = NewMergeFunction,
    responses((status = 200, description = "The function", body = MergeFunction)))]
async fn put_function(
    call: Call,
    _: NoQuery,
    Path(name): Path<Name>,
    Json(new): Json<NewMergeFunction>,
) -> Result<Warned<Json<MergeFunction>>, Problem> {
    let stored = outbox::set_function(call.client(), &name.0, Some(new.source)).await.for_caller(&call)?;
    Ok(Warned(stored.warnings, describe(stored.result)))
}

/// Delete a merge function
///
/// Its conflicts are then handled as with `conflict=keep`. Needs the `config` and `monitor` permissions.
#[utoipa::path(delete, path = "/v1/outbox/functions/{name}", operation_id = "deleteMergeFunction", tag = "Outbox",
    params(("name" = inline(Name), Path, example = "concat")),
    responses((status = 204, description = "The function was deleted")))]
async fn delete_function(
    call: Call,
    _: NoQuery,
    Path(name): Path<Name>,
    _: NoBody,
) -> Result<Warned<StatusCode>, Problem> {
    outbox::set_function(call.client(), &name.0, None).await.for_caller(&call).map(no_content)
}

pub async fn list(call: &Call, from: u64) -> Result<Outbox, Problem> {
    let listed = outbox::list(call.client(), from, None).await.for_caller(call)?;
    let outbox::Listing { lanes, unreachable_nodes, dead_letters, next } = listed.result;
    let lane = |LaneView { lane, node, pending, bytes, oldest_ms, lost, problem }| OutboxLane {
        lane,
        node: NodeName(node),
        pending,
        bytes,
        oldest_ms,
        lost,
        problem,
    };
    let letter = |LetterView { number, node, accepted_ms, user, reason, message, write }| DeadLetter {
        number,
        node: NodeName(node),
        accepted_ms,
        user,
        reason,
        message,
        write,
    };
    Ok(Outbox {
        lanes: lanes.into_iter().map(lane).collect(),
        unreachable_nodes: unreachable_nodes.into_iter().map(NodeName).collect(),
        next: if dead_letters.is_some() { next } else { Some(from) },
        dead_letters: dead_letters.into_iter().flatten().map(letter).collect(),
        warnings: listed.warnings,
    })
}

pub async fn resolve(call: &Call, number: u64, resolution: Resolution) -> Result<Action, Problem> {
    let outcome = outbox::resolve(call.client(), number, resolution).await.for_caller(call)?;
    let verb = if resolution == Resolution::Apply { "apply" } else { "drop" };
    Ok(Action::new(&outcome, format!("nomad outbox {verb} {number}"), false))
}

pub async fn drop_lane(call: &Call, lane: LaneId) -> Result<Action, Problem> {
    let outcome = outbox::drop_lane(call.client(), lane, false).await.for_caller(call)?;
    Ok(Action::new(&outcome, format!("nomad outbox drop {}", outbox::lane_name(lane)), false))
}

fn describe(function: wire::MergeFunction) -> Json<MergeFunction> {
    Json(MergeFunction { name: function.name, source: function.source, version: Ts(function.version) })
}
