//! `/v1/plans`: dry runs of replica placement, and their execution.

use axum::http::StatusCode;
use axum::http::header::LOCATION;
use axum::response::IntoResponse;
use serde::de::IgnoredAny;
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;

use nodenomad_admin::migrations;
use nodenomad_admin::plans::{self, Event, SavedChange, SavedPlan};
use nodenomad_api::json::{Object, present};
use nodenomad_api::{Call, Json, Path, Problem};
use nodenomad_model::id::{NodeId, PlanId, ShardId};
use nodenomad_view::plan::{self, PlanView};

use super::admin::{ForCaller, Warned, missing};
use super::values::{NoOptions, NoQuery, NodeName, PlanName, Quantity, ShardName, True};

/// A dry run: the changes that an event would cause.
#[derive(Debug, Serialize, ToSchema)]
pub struct Plan {
    /// A fingerprint of the current placement. The plan can be applied only while the placement is unchanged.
    pub made_for: String,
    /// The changes, in execution order.
    pub changes: Vec<PlannedChange>,
    /// The disk space of each node that receives a replica.
    // The name is that of the CLI's plan files.
    #[serde(rename = "room")]
    pub disk_space: Vec<DiskSpace>,
    /// The total number of bytes to copy.
    pub bytes: u64,
    /// The estimated duration.
    pub seconds: u64,
    pub summary: String,
    /// What gets worse.
    pub warnings: Vec<String>,
}

/// A replica that is moved, added or removed.
#[derive(Debug, Serialize, ToSchema)]
pub struct PlannedChange {
    pub shard: ShardName,
    /// Null if a replica is added.
    pub source: Option<NodeName>,
    /// Null if a replica is removed.
    pub target: Option<NodeName>,
    pub bytes: u64,
    /// The number of voters that can fail at any point during the change without making the shard unavailable.
    pub may_fail: u64,
    pub reason: String,
}

/// The disk space of a node that receives replicas.
#[derive(Debug, Serialize, ToSchema)]
pub struct DiskSpace {
    pub node: NodeName,
    pub needed_bytes: u64,
    /// The free space, excluding the reserve.
    pub free_bytes: u64,
}

/// The progress of an applied plan.
#[derive(Debug, Serialize, ToSchema)]
pub struct PlanProgress {
    pub id: PlanName,
    pub moves: u64,
    /// The number of moves that have cut over or were abandoned.
    pub moved: u64,
    pub in_progress: u64,
    /// `running`, `stopping`, `done` or `stopped`.
    pub state: &'static str,
    /// Why the remaining moves are not executed.
    pub reason: Option<String>,
    pub started_at_ms: u64,
    pub ended_at_ms: Option<u64>,
}

#[derive(Serialize, ToSchema)]
pub struct Plans {
    /// Oldest first.
    plans: Vec<PlanProgress>,
}

/// The event to plan for. Set exactly one field.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(min_properties = 1, max_properties = 1, examples(json!({"rebalance": true})))]
pub struct PlanRequest {
    /// Drain this node.
    #[serde(default, deserialize_with = "present")]
    #[schema(nullable = false)]
    drain: Option<NodeName>,
    /// Make the remaining moves to this new node.
    #[serde(default, deserialize_with = "present")]
    #[schema(nullable = false)]
    join: Option<NodeName>,
    /// Rebalance all nodes.
    #[serde(default, deserialize_with = "present")]
    #[schema(nullable = false)]
    rebalance: Option<True>,
    /// Move one replica.
    #[serde(default, deserialize_with = "present", rename = "move")]
    #[schema(value_type = Option<Move>, nullable = false)]
    one_move: Option<Object<Move>>,
}

/// The move of one replica.
#[derive(Clone, Copy, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Move {
    pub shard: ShardName,
    pub to: NodeName,
    /// The node whose replica is moved. The default is the fullest node that has a replica.
    pub from: Option<NodeName>,
}

/// A plan as `POST /v1/plans` returned it. Only `made_for` and `changes` are used.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct PlanToApply {
    made_for: String,
    #[schema(value_type = Vec<ChangeToApply>)]
    changes: Vec<Object<ChangeToApply>>,
    #[serde(rename = "room")]
    #[schema(value_type = Option<Vec<Value>>)]
    _disk_space: Option<Vec<IgnoredAny>>,
    #[serde(rename = "bytes")]
    _bytes: Option<Quantity>,
    #[serde(rename = "seconds")]
    _seconds: Option<Quantity>,
    #[serde(rename = "summary")]
    _summary: Option<String>,
    #[serde(rename = "warnings")]
    _warnings: Option<Vec<String>>,
}

/// A change of a plan. Only `shard`, `source` and `target` are used.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
struct ChangeToApply {
    shard: ShardName,
    source: Option<NodeName>,
    target: Option<NodeName>,
    #[serde(rename = "bytes")]
    _bytes: Option<Quantity>,
    #[serde(rename = "may_fail")]
    _may_fail: Option<Quantity>,
    #[serde(rename = "reason")]
    _reason: Option<String>,
}

/// Compute a plan
///
/// Shows which replicas would move, how many bytes that copies, how long it takes and what gets worse. Nothing is
/// changed. Needs the `monitor` permission.
#[utoipa::path(post, path = "/v1/plans", operation_id = "computePlan", tag = "Plans", request_body = PlanRequest,
    responses((status = 200, description = "The plan", body = Plan)))]
pub async fn post(
    call: Call,
    _: NoQuery,
    Json(request): Json<PlanRequest>,
) -> Result<Warned<Json<Plan>>, Problem> {
    let event = match (request.drain, request.join, request.rebalance, request.one_move) {
        (Some(node), None, None, None) => Event::Drain(NodeId(node.0)),
        (None, Some(node), None, None) => Event::Join(NodeId(node.0)),
        (None, None, Some(True), None) => Event::Rebalance,
        (None, None, None, Some(Object(one))) => Event::Move(one.with_force(true)),
        _ => return Err(Problem::invalid("set exactly one of `drain`, `join`, `rebalance` and `move`")),
    };
    let plan = plans::compute(call.client(), event).await.for_caller(&call)?;
    Ok(Warned(plan.warnings, Json(plan.result.into())))
}

/// Apply a plan
///
/// Executes exactly the moves of a plan, in order, as ordinary migrations. The status is 409 if the replicas or nodes
/// have changed since the plan was computed, or if it has no moves. Needs the `operate` and `monitor` permissions.
#[utoipa::path(post, path = "/v1/plans/apply", operation_id = "applyPlan", tag = "Plans", request_body = PlanToApply,
    responses((status = 202, description = "The plan has started", body = PlanProgress,
        headers(("Location" = String, description = "The URL of the plan's progress")))))]
pub async fn post_apply(
    call: Call,
    _: NoQuery,
    Json(plan): Json<PlanToApply>,
) -> Result<impl IntoResponse, Problem> {
    let changes = plan.changes.iter().map(|Object(change)| saved(change.shard, change.source, change.target));
    let plan = SavedPlan { changes: changes.collect(), made_for: plan.made_for };
    let started = plans::apply(call.client(), plan).await.for_caller(&call)?;
    let location = [(LOCATION, format!("/v1/plans/{}", PlanName(started.result.plan)))];
    Ok(Warned(started.warnings, (StatusCode::ACCEPTED, location, Json(PlanProgress::from(started.result)))))
}

/// List applied plans
///
/// Needs the `monitor` permission.
#[utoipa::path(get, path = "/v1/plans", operation_id = "listPlans", tag = "Plans",
    responses((status = 200, description = "The running and finished plans", body = Plans)))]
pub async fn get_all(call: Call, _: NoQuery) -> Result<Json<Plans>, Problem> {
    Ok(Json(Plans { plans: list(&call).await? }))
}

/// Get an applied plan
///
/// Needs the `monitor` permission.
#[utoipa::path(get, path = "/v1/plans/{id}", operation_id = "getPlan", tag = "Plans",
    params(("id" = inline(PlanName), Path)),
    responses((status = 200, description = "The plan's progress", body = PlanProgress)))]
pub async fn get(call: Call, _: NoQuery, Path(id): Path<PlanName>) -> Result<Json<PlanProgress>, Problem> {
    let found = list(&call).await?.into_iter().find(|plan| plan.id == id);
    found.map(Json).ok_or_else(|| missing(format!("plan {id}"), "nomad migrate plans"))
}

/// Stop a plan
///
/// The plan starts no more moves. Migrations that have started will finish. Needs the `operate` and `monitor`
/// permissions.
#[utoipa::path(post, path = "/v1/plans/{id}/stop", operation_id = "stopPlan", tag = "Plans",
    params(("id" = inline(PlanName), Path)), request_body = NoOptions,
    responses((status = 200, description = "The plan's progress", body = PlanProgress)))]
pub async fn post_stop(
    call: Call,
    _: NoQuery,
    Path(id): Path<PlanName>,
    _: Json<NoOptions>,
) -> Result<Warned<Json<PlanProgress>>, Problem> {
    let stopped = plans::stop(call.client(), PlanId(id.0)).await.for_caller(&call)?;
    Ok(Warned(stopped.warnings, Json(stopped.result.into())))
}

pub async fn list(call: &Call) -> Result<Vec<PlanProgress>, Problem> {
    Ok(plans::list(call.client()).await.for_caller(call)?.into_iter().map(PlanProgress::from).collect())
}

pub fn saved(shard: ShardName, source: Option<NodeName>, target: Option<NodeName>) -> SavedChange {
    SavedChange { shard: shard.0, source: source.map(|node| node.0), target: target.map(|node| node.0) }
}

impl Move {
    pub fn with_force(self, force: bool) -> migrations::Move {
        let from = self.from.map(|node| NodeId(node.0));
        migrations::Move { shard: ShardId(self.shard.0), from, to: NodeId(self.to.0), force }
    }
}

impl From<PlanView> for Plan {
    fn from(view: PlanView) -> Plan {
        let (summary, warnings) = (view.summary(), view.warnings());
        let changes = view.changes.into_iter().map(|change| PlannedChange {
            shard: ShardName(change.shard),
            source: change.source.map(NodeName),
            target: change.target.map(NodeName),
            bytes: change.bytes,
            may_fail: change.may_fail,
            reason: change.reason,
        });
        let disk_space = view.room.iter().map(|space| DiskSpace {
            node: NodeName(space.node),
            needed_bytes: space.needed_bytes,
            free_bytes: space.free_bytes,
        });
        let PlanView { made_for, bytes, seconds, .. } = view;
        Plan {
            made_for,
            changes: changes.collect(),
            disk_space: disk_space.collect(),
            bytes,
            seconds,
            summary,
            warnings,
        }
    }
}

impl From<plan::PlanProgress> for PlanProgress {
    fn from(view: plan::PlanProgress) -> PlanProgress {
        let plan::PlanProgress { plan, moves, moved, in_progress, state, reason, started_at_ms, ended_at_ms } =
            view;
        PlanProgress {
            id: PlanName(plan),
            moves,
            moved,
            in_progress,
            state,
            reason,
            started_at_ms,
            ended_at_ms,
        }
    }
}
