//! `/v1/cluster`: the cluster's health, its problems and its current load.

use std::time::Duration;

use nodenomad_api::{Call, Json, Problem};
use nodenomad_model::reports::latency::FINE;
use nodenomad_net::compile_once;
use nodenomad_view::history::{CURRENT_WINDOW_MS, TimeSlot};
use nodenomad_view::settings;
use nodenomad_view::view_model::{HealthMessage, Topic};
use nodenomad_view::workers::WorkerView;
use serde::Serialize;
use utoipa::ToSchema;

use super::classes::DataClass;
use super::observer::Observation;
use super::outlook::HealthProblem;
use super::state::{OperatorState, SharedState};
use super::values::{NoQuery, NodeName, Severity, non_empty};

/// A forecast is not worth a longer delay of the health report.
const SETTINGS_TIMEOUT: Duration = Duration::from_millis(500);

/// The cluster's health.
#[derive(Debug, Serialize, ToSchema)]
pub struct ClusterHealth {
    pub cluster_id: String,
    /// The clock of the node that collected the data.
    pub now_ms: u64,
    pub reported_by: NodeName,
    /// False if the meta shard has no leader with a majority. The data then comes from this node's copy of the
    /// shard map and from each node's own status.
    pub quorum: bool,
    /// Every node is up, no disk is full, and every shard has a leader and all its replicas.
    pub healthy: bool,
    pub severity: Severity,
    pub nodes: u64,
    pub nodes_up: u64,
    /// The number of shards, including the meta shard.
    pub shards: u64,
    /// The number of shards without a leader.
    pub leaderless: u64,
    /// The number of shards with too few healthy voters.
    pub under_replicated: u64,
    /// The replication factor.
    pub replicas: u64,
    /// The estimated size of the user data, counting one replica of each shard.
    pub bytes: u64,
    /// The estimated number of user keys.
    pub keys: u64,
    /// The current problems, worst first. Those whose `id` starts with `capacity/` are capacity advice.
    pub problems: Vec<HealthProblem>,
    /// Health messages that need no action.
    pub notes: Vec<String>,
    /// The prefixes that have a data class. Omitted if there are none.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub classes: Vec<DataClass>,
    /// The background tasks of the nodes that are up. Omitted without a quorum.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    #[schema(required = false)]
    pub workers: Vec<WorkerTask>,
    /// The requests of the last five seconds. Null without a quorum.
    pub load: Option<Load>,
}

/// A background task on one node.
#[derive(Debug, Serialize, ToSchema)]
pub struct WorkerTask {
    pub node: NodeName,
    /// The kind of work, such as `view`.
    pub kind: String,
    /// What the task works on, such as the name of a view.
    pub subject: Option<String>,
    /// `idle`, `busy`, `lagging`, `retrying` or `stopped`.
    pub state: &'static str,
    /// Why the last step failed.
    pub error: Option<String>,
    /// How long the task has been failing, or how far it lags.
    pub for_ms: u64,
}

impl From<WorkerView> for WorkerTask {
    fn from(WorkerView { node, kind, subject, state, error, for_ms }: WorkerView) -> WorkerTask {
        WorkerTask {
            node: NodeName(node),
            kind,
            subject: non_empty(subject),
            state,
            error: non_empty(error),
            for_ms,
        }
    }
}

/// Request rates and latency percentiles. A percentile is 0 if there were no requests.
#[derive(Clone, Copy, Debug, Serialize, ToSchema)]
pub struct Load {
    pub reads_per_s: u64,
    pub writes_per_s: u64,
    pub read_p50_us: u64,
    pub read_p99_us: u64,
    pub write_p50_us: u64,
    pub write_p99_us: u64,
}

impl From<TimeSlot> for Load {
    fn from(slot: TimeSlot) -> Load {
        let rates = slot.rates();
        Load {
            reads_per_s: rates.reads,
            writes_per_s: rates.writes,
            read_p50_us: FINE.percentile_us(&slot.read_counts, 500),
            read_p99_us: FINE.percentile_us(&slot.read_counts, 990),
            write_p50_us: FINE.percentile_us(&slot.write_counts, 500),
            write_p99_us: FINE.percentile_us(&slot.write_counts, 990),
        }
    }
}

/// Get the cluster's health
///
/// Lists each problem with its start time, a forecast and a command that helps. The status is 200 even if the
/// cluster is not healthy. Without a quorum, the response arrives after about a second and has `quorum: false`.
/// Needs the `monitor` permission.
#[utoipa::path(get, path = "/v1/cluster", operation_id = "getCluster", tag = "Cluster",
    responses((status = 200, description = "The cluster's health", body = ClusterHealth)))]
pub async fn get(call: Call, _: NoQuery, state: SharedState) -> Result<Json<ClusterHealth>, Problem> {
    let mut seen = state.observer.observe(&call).await?;
    Ok(Json(summarize(&call, &state, &mut seen).await))
}

#[compile_once]
pub async fn summarize(call: &Call, state: &OperatorState, seen: &mut Observation) -> ClusterHealth {
    state.capacity.inspect(call, &mut seen.model).await;
    let (model, health, quorum) = (&seen.model, &seen.model.health, seen.has_quorum());
    let mut rebuild_after_ms = None;
    if quorum
        && health.nodes_up < health.nodes
        && let Ok(Ok(settings)) = tokio::time::timeout(SETTINGS_TIMEOUT, settings::fetch(call.client())).await
    {
        rebuild_after_ms = Some(settings.silent_after_ms);
    }
    let problems = state.outlook.lock().problems(seen, rebuild_after_ms);
    let is_note = |message: &&HealthMessage| {
        Severity::from(message.state) == Severity::Good && (quorum || message.topic != Topic::Summary)
    };
    let user_shards = || model.shards.iter().map(|shard| &shard.view).filter(|shard| shard.id != 0);
    ClusterHealth {
        cluster_id: health.cluster_id.clone(),
        now_ms: model.now_ms,
        reported_by: NodeName(model.reported_by),
        quorum,
        healthy: health.healthy,
        severity: problems.iter().map(|problem| problem.severity).max().unwrap_or(Severity::Good),
        nodes: health.nodes,
        nodes_up: health.nodes_up,
        shards: health.shards,
        leaderless: health.leaderless,
        under_replicated: health.under_replicated,
        replicas: model.replicas,
        bytes: user_shards().map(|shard| shard.bytes).sum(),
        keys: user_shards().map(|shard| shard.keys).sum(),
        problems,
        notes: model.messages.iter().filter(is_note).map(|message| message.text.clone()).collect(),
        classes: health.classes.iter().map(DataClass::from).collect(),
        workers: health.workers.iter().cloned().map(WorkerTask::from).collect(),
        load: quorum.then(|| state.observer.history.lock().sum(model.now_ms, CURRENT_WINDOW_MS).into()),
    }
}
