//! `/v1/nodes`: lists, labels, drains and removes nodes.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use nodenomad_admin::nodes::{self, LabelChange, Options};
use nodenomad_api::{Call, Json, Path, Problem, Query};
use nodenomad_model::id::NodeId;
use nodenomad_view::view_model::NodeRow;

use super::action::{Action, ActionOptions, Started, flag, shell_word};
use super::admin::{ForCaller, missing};
use super::observer::Observation;
use super::state::SharedState;
use super::values::{NoBody, NoQuery, NodeName, Severity};

/// A member of the cluster.
#[derive(Debug, Serialize, ToSchema)]
pub struct Node {
    pub id: NodeName,
    /// The address for nodes and native clients, as `HOST:PORT`.
    pub addr: String,
    /// Why no peer reaches the node at `addr`. Null unless that is the case.
    pub address_failure: Option<String>,
    /// The address of the HTTP port.
    pub http: String,
    /// Null if the node has no region.
    pub region: Option<String>,
    pub zone: String,
    /// `up`, `draining`, `silent` or `leaving`.
    pub state: &'static str,
    pub severity: Severity,
    /// The number of shards that the node leads.
    pub leaders: u64,
    pub replicas: u64,
    /// The replicas that a drain has yet to move. Null unless the node is draining. Unlike `replicas`, this omits the
    /// learner of the meta shard, which a node keeps until it is removed.
    pub replicas_to_drain: Option<u64>,
    /// The estimated size of its replicas.
    pub bytes: u64,
    /// The node's relative share of the replicas.
    pub weight: u32,
    /// The labels by which classes select nodes, as `KEY=VALUE`.
    pub labels: Vec<String>,
    /// The node's release.
    pub version: String,
    pub uptime_ms: u64,
    /// The time since its last report. Null if there is no report.
    pub silent_ms: Option<u64>,
    pub wal_bytes: u64,
    pub memtable_bytes: u64,
    /// Free disk space, including the reserve.
    pub free_bytes: u64,
    /// With less free space than this, the node rejects writes that add data.
    pub reserve_bytes: u64,
    pub disk_used_percent: Option<u64>,
    /// Processor use, in thousandths of one processor.
    pub cpu_permille: u64,
    pub processors: u32,
    pub memory_bytes: u64,
    /// How far its clock is ahead of the meta leader's.
    pub clock_ahead_ms: i64,
    /// The time until its certificate expires.
    pub certificate_left_ms: Option<u64>,
    /// Its share of all replicas of user shards, in thousandths.
    pub share_permille: u64,
    /// The share that its weight calls for.
    pub target_permille: u64,
    /// The address of its Redis gateway.
    pub redis: Option<String>,
}

#[derive(Serialize, ToSchema)]
pub struct Nodes {
    nodes: Vec<Node>,
    /// False if the data comes from each node's own status, because the meta shard has no leader.
    quorum: bool,
}

#[derive(Clone, Copy, Deserialize, ToSchema, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct NodeOptions {
    /// Only describe the action.
    #[serde(default)]
    pub dry_run: bool,
    /// Proceed even if shards lose replicas.
    #[serde(default)]
    pub force: bool,
}

#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(examples(json!({"set": ["disk=ssd"]})))]
pub struct NodeLabels {
    /// The labels to add or replace, as `KEY=VALUE`.
    #[serde(default)]
    pub set: Vec<String>,
    /// The keys of the labels to remove.
    #[serde(default)]
    pub remove: Vec<String>,
    /// Proceed even if a class then has too few nodes.
    #[serde(default)]
    pub force: bool,
    /// Only describe the change.
    #[serde(default)]
    pub dry_run: bool,
}

/// List nodes
///
/// Works without a quorum. Needs the `monitor` permission.
#[utoipa::path(get, path = "/v1/nodes", operation_id = "listNodes", tag = "Nodes",
    responses((status = 200, description = "All members, ordered by ID", body = Nodes)))]
pub async fn get_all(call: Call, _: NoQuery, state: SharedState) -> Result<Json<Nodes>, Problem> {
    let seen = state.observer.observe(&call).await?;
    Ok(Json(Nodes { nodes: seen.model.nodes.iter().map(Node::from).collect(), quorum: seen.has_quorum() }))
}

/// Get a node
///
/// Works without a quorum. Needs the `monitor` permission.
#[utoipa::path(get, path = "/v1/nodes/{id}", operation_id = "getNode", tag = "Nodes",
    params(("id" = inline(NodeName), Path)), responses((status = 200, description = "The node", body = Node)))]
pub async fn get(
    call: Call,
    _: NoQuery,
    state: SharedState,
    Path(id): Path<NodeName>,
) -> Result<Json<Node>, Problem> {
    Ok(Json(find(&state.observer.observe(&call).await?, id)?))
}

/// Drain a node
///
/// Moves all replicas off the node, without downtime. The node stays a member until it is removed. The status is 409
/// if too few nodes would remain, unless `force` is set. Needs the `operate` and `monitor` permissions.
#[utoipa::path(post, path = "/v1/nodes/{id}/drain", operation_id = "drainNode", tag = "Nodes",
    params(("id" = inline(NodeName), Path)), request_body = NodeOptions, responses(Started))]
pub async fn post_drain(
    call: Call,
    _: NoQuery,
    Path(id): Path<NodeName>,
    Json(options): Json<NodeOptions>,
) -> Result<Action, Problem> {
    drain(&call, id, options).await
}

/// Cancel a drain
///
/// Replicas that have already moved stay where they are until the cluster is rebalanced. Needs the `operate`
/// permission.
#[utoipa::path(post, path = "/v1/nodes/{id}/undrain", operation_id = "undrainNode", tag = "Nodes",
    params(("id" = inline(NodeName), Path)), request_body = ActionOptions,
    responses((status = 200, description = "The node is back in service, or would be", body = Action)))]
pub async fn post_undrain(
    call: Call,
    _: NoQuery,
    Path(id): Path<NodeName>,
    Json(options): Json<ActionOptions>,
) -> Result<Action, Problem> {
    undrain(&call, id, options.dry_run).await
}

/// Remove a node
///
/// Removes the node permanently; its ID is never reused. Drain it first, unless it has failed. The status is 409 if
/// it still holds replicas, unless `force` is set. Needs the `operate` permission.
#[utoipa::path(delete, path = "/v1/nodes/{id}", operation_id = "removeNode", tag = "Nodes",
    params(("id" = inline(NodeName), Path), NodeOptions),
    responses((status = 200, description = "The node was removed, or can be removed", body = Action)))]
pub async fn delete(
    call: Call,
    Path(id): Path<NodeName>,
    Query(options): Query<NodeOptions>,
    _: NoBody,
) -> Result<Action, Problem> {
    remove(&call, id, options).await
}

/// Change a node's labels
///
/// Replicas move as their classes require, which `plan` shows. The status is 409 if a label is invalid, or if a class
/// would have too few nodes and `force` is not set. Needs the `operate` permission.
#[utoipa::path(post, path = "/v1/nodes/{id}/labels", operation_id = "labelNode", tag = "Nodes",
    params(("id" = inline(NodeName), Path)), request_body = NodeLabels,
    responses((status = 200, description = "The labels were changed, or can be changed", body = Action)))]
pub async fn post_labels(
    call: Call,
    _: NoQuery,
    Path(id): Path<NodeName>,
    Json(labels): Json<NodeLabels>,
) -> Result<Action, Problem> {
    label(&call, id, labels).await
}

pub fn find(seen: &Observation, id: NodeName) -> Result<Node, Problem> {
    seen.model.node(id.0).map(Node::from).ok_or_else(|| missing(format!("node {id}"), "nomad node ls"))
}

pub async fn drain(
    call: &Call,
    id: NodeName,
    NodeOptions { dry_run, force }: NodeOptions,
) -> Result<Action, Problem> {
    let outcome =
        nodes::drain(call.client(), NodeId(id.0), Options { force, dry_run }).await.for_caller(call)?;
    let action = Action::new(&outcome, format!("nomad node drain {id}{}", flag(force, "force")), dry_run);
    Ok(Action { plan: Some(outcome.result.into()), progress_at: Some(format!("/v1/nodes/{id}")), ..action })
}

pub async fn undrain(call: &Call, id: NodeName, dry_run: bool) -> Result<Action, Problem> {
    let outcome = nodes::undrain(call.client(), NodeId(id.0), Options { force: false, dry_run }).await;
    Ok(Action::new(&outcome.for_caller(call)?, format!("nomad node undrain {id}"), dry_run))
}

pub async fn remove(
    call: &Call,
    id: NodeName,
    NodeOptions { dry_run, force }: NodeOptions,
) -> Result<Action, Problem> {
    let outcome =
        nodes::remove(call.client(), NodeId(id.0), Options { force, dry_run }).await.for_caller(call)?;
    Ok(Action::new(&outcome, format!("nomad node remove {id}{}", flag(force, "force")), dry_run))
}

pub async fn label(call: &Call, id: NodeName, labels: NodeLabels) -> Result<Action, Problem> {
    let NodeLabels { set, remove, force, dry_run } = labels;
    let added = set.iter().map(|label| format!(" {}", shell_word(label.as_bytes())));
    let removed = remove.iter().map(|key| format!(" --remove={}", shell_word(key.as_bytes())));
    let command =
        format!("nomad node label {id}{}{}", added.chain(removed).collect::<String>(), flag(force, "force"));
    let outcome =
        nodes::label(call.client(), NodeId(id.0), LabelChange { set, remove }, Options { force, dry_run })
            .await;
    let outcome = outcome.for_caller(call)?;
    let action = Action::new(&outcome, command, dry_run);
    Ok(Action { plan: Some(outcome.result.plan.into()), ..action })
}

impl From<&NodeRow> for Node {
    fn from(row: &NodeRow) -> Node {
        let view = row.view.clone();
        Node {
            id: NodeName(view.id),
            addr: view.addr,
            address_failure: view.address_failure,
            http: view.http,
            region: view.region,
            zone: view.zone,
            state: view.state.word(),
            severity: row.state.into(),
            leaders: view.leaders,
            replicas: view.replicas,
            replicas_to_drain: view.replicas_to_drain,
            bytes: view.bytes,
            weight: view.weight,
            labels: view.labels,
            version: view.version,
            uptime_ms: view.uptime_ms,
            silent_ms: view.silent_ms,
            wal_bytes: view.wal_bytes,
            memtable_bytes: view.memtable_bytes,
            free_bytes: view.free_bytes,
            reserve_bytes: view.reserve_bytes,
            disk_used_percent: row.disk_used,
            cpu_permille: row.cpu_permille,
            processors: row.processors,
            memory_bytes: row.memory_bytes,
            clock_ahead_ms: row.clock_ahead_ms,
            certificate_left_ms: row.certificate_left_ms,
            share_permille: row.share_permille,
            target_permille: row.target_permille,
            redis: view.redis.map(|redis| redis.addr),
        }
    }
}
