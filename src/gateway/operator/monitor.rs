//! `/v1/monitor`: everything that a live display needs, in one poll.
//!
//! Tables that grow with the cluster are sent as columns, which avoids repeating field names, and contain only what
//! has changed since the caller's cursor.

use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use nodenomad_api::{Call, Json, Problem, Query};
use nodenomad_net::wire::{Event, EventKind};
use nodenomad_view::cluster::ReplicaView;
use nodenomad_view::plan;
use nodenomad_view::view_model::{ShardRow, ViewModel};

use super::cursor::{self, Cursor};
use super::health::{self, ClusterHealth, Load};
use super::migration_status::Migration;
use super::nodes::Node;
use super::plans::PlanProgress;
use super::state::{OperatorState, SharedState};
use super::values::{NodeName, Severity, ShardName, non_zero};

/// How far back samples and events are sent.
pub const RECENT_MS: u64 = 5 * 60 * 1000;
/// The number of ended migrations that are sent.
pub const ENDED_MIGRATIONS_MAX: usize = 50;

/// The changes since a cursor, as rows.
pub struct Update {
    pub cursor: String,
    pub cluster: ClusterHealth,
    pub nodes: Vec<Node>,
    pub migrations: Vec<Migration>,
    pub plans: Vec<PlanProgress>,
    /// Each shard's ID and label in key order, unless the caller has them.
    pub ranges: Option<Vec<(ShardName, String)>>,
    /// Whether `shards` is the whole table.
    pub full: bool,
    pub shards: Vec<ShardSummary>,
    pub samples: Vec<(u64, Load)>,
    pub events: Vec<MonitorEvent>,
}

/// One row of [`ShardColumns`].
#[derive(Hash)]
pub struct ShardSummary {
    pub id: ShardName,
    pub severity: Severity,
    pub status: String,
    pub leader: Option<NodeName>,
    pub voters: Vec<NodeName>,
    pub learners: Vec<NodeName>,
    pub unhealthy: Vec<NodeName>,
    pub bytes: u64,
    pub keys: u64,
    pub operations_per_s: u64,
    pub p99_us: u64,
}

/// The changes since a cursor.
#[derive(Serialize, ToSchema)]
pub struct Monitor {
    /// Send this with the next request.
    cursor: String,
    cluster: ClusterHealth,
    /// All nodes.
    nodes: Vec<Node>,
    /// The migrations that are not over, followed by the latest 50 others.
    migrations: Vec<Migration>,
    /// The applied plans.
    plans: Vec<PlanProgress>,
    /// Null if the ranges have not changed since the cursor.
    ranges: Option<RangeColumns>,
    shards: ShardColumns,
    samples: SampleColumns,
    /// The events since the cursor, oldest first, for at most five minutes.
    events: Vec<MonitorEvent>,
}

/// All shards in key order. A shard that is not listed no longer exists.
#[derive(Serialize, ToSchema)]
struct RangeColumns {
    id: Vec<ShardName>,
    /// The key range, formatted for display.
    label: Vec<String>,
}

/// The shards that have changed since the cursor. Each array has one element per shard.
#[derive(Default, Serialize, ToSchema)]
struct ShardColumns {
    /// The table has all shards, because there was no cursor or this node does not know it.
    full: bool,
    id: Vec<ShardName>,
    severity: Vec<Severity>,
    /// The state in a word or two, such as `ok` or `2 of 3`.
    status: Vec<String>,
    leader: Vec<Option<NodeName>>,
    /// The nodes whose replicas vote.
    voters: Vec<Vec<NodeName>>,
    /// The nodes whose replicas do not vote.
    learners: Vec<Vec<NodeName>>,
    /// The nodes whose replicas are failed, damaged, missing or silent.
    unhealthy: Vec<Vec<NodeName>>,
    bytes: Vec<u64>,
    keys: Vec<u64>,
    operations_per_s: Vec<u64>,
    p99_us: Vec<u64>,
}

/// One sample of the cluster's load per second since the cursor, oldest first, for at most five minutes.
#[derive(Serialize, ToSchema)]
struct SampleColumns {
    at_ms: Vec<u64>,
    reads_per_s: Vec<u64>,
    writes_per_s: Vec<u64>,
    read_p99_us: Vec<u64>,
    write_p99_us: Vec<u64>,
}

/// A change of a shard's leader or of a node's liveness.
#[derive(Serialize, ToSchema)]
pub struct MonitorEvent {
    pub at_ms: u64,
    /// `leader`, `silent` or `back`.
    pub kind: &'static str,
    /// For `leader`: the shard.
    pub shard: Option<ShardName>,
    pub node: NodeName,
    /// For `leader`: the previous leader, if it is known.
    pub node_before: Option<NodeName>,
}

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub struct MonitorQuery {
    /// The `cursor` of the previous response. Without a known cursor, the response has everything.
    #[serde(default)]
    cursor: String,
}

/// Poll for changes
///
/// Returns the health, nodes, migrations and plans, and the shards and load samples that have changed since the
/// cursor. Poll it about once per second, at any node. Without a quorum, `cluster.quorum` is false, and there are no
/// migrations or plans. Needs the `monitor` permission.
#[utoipa::path(get, path = "/v1/monitor", operation_id = "getMonitor", tag = "Cluster", params(MonitorQuery),
    responses((status = 200, description = "The changes since the cursor", body = Monitor)))]
pub async fn get(
    call: Call,
    state: SharedState,
    Query(query): Query<MonitorQuery>,
) -> Result<Json<Monitor>, Problem> {
    Ok(Json(update(&call, &state, &query.cursor).await?.into()))
}

pub async fn update(call: &Call, state: &OperatorState, cursor: &str) -> Result<Update, Problem> {
    let mut seen = state.observer.observe(call).await?;
    let cluster = health::summarize(call, state, &mut seen).await;
    let (known, model) = (Cursor::parse(cursor), &seen.model);
    let mut shards: Vec<ShardSummary> = model.shards.iter().map(ShardSummary::from).collect();
    let (rows, is_delta) = state.shard_tables.lock().retain_changed(&mut shards, known.rows);
    let ranges = ranges(model);
    let history = state.observer.history.lock();
    let samples = history.samples(known.sample_ms.max(model.now_ms.saturating_sub(RECENT_MS)));
    let samples: Vec<(u64, Load)> = samples.map(|(at_ms, slot)| (at_ms, slot.into())).collect();
    // The window excludes the current millisecond, in which more events can follow.
    let events = history.events(model.now_ms.saturating_sub(1), RECENT_MS);
    let mut events: Vec<MonitorEvent> =
        events.filter(|it| it.at_ms > known.event_ms).filter_map(event).collect();
    events.reverse();
    let next = Cursor {
        rows,
        ranges: cursor::hash(&ranges),
        sample_ms: samples.last().map_or(known.sample_ms, |(at_ms, _)| *at_ms),
        event_ms: events.last().map_or(known.event_ms, |event| event.at_ms),
    };
    let shown = model.migrations.iter().filter(|one| !one.is_over()).count() + ENDED_MIGRATIONS_MAX;
    Ok(Update {
        cursor: next.to_string(),
        cluster,
        nodes: model.nodes.iter().map(Node::from).collect(),
        migrations: model.migrations.iter().take(shown).map(Migration::from).collect(),
        plans: model.plans.iter().map(|one| plan::PlanProgress::new(one, &model.migrations).into()).collect(),
        ranges: (next.ranges != known.ranges).then_some(ranges),
        full: !is_delta,
        shards,
        samples,
        events,
    })
}

fn ranges(model: &ViewModel) -> Vec<(ShardName, String)> {
    let mut shards: Vec<&ShardRow> = model.shards.iter().collect();
    shards.sort_by_key(|shard| shard.key_index);
    shards.iter().map(|shard| (ShardName(shard.view.id), shard.range.clone())).collect()
}

fn event(event: &Event) -> Option<MonitorEvent> {
    let (kind, shard) = match event.kind() {
        EventKind::EventLeader => ("leader", Some(ShardName(event.shard))),
        EventKind::EventSilent => ("silent", None),
        EventKind::EventBack => ("back", None),
        EventKind::EventUnspecified => return None,
    };
    let node_before = non_zero(event.node_before).map(NodeName);
    Some(MonitorEvent { at_ms: event.at_ms, kind, shard, node: NodeName(event.node), node_before })
}

impl From<&ShardRow> for ShardSummary {
    fn from(row: &ShardRow) -> ShardSummary {
        let nodes = |has: fn(&ReplicaView) -> bool| {
            row.view.replicas.iter().filter(|replica| has(replica)).map(|it| NodeName(it.node)).collect()
        };
        ShardSummary {
            id: ShardName(row.view.id),
            severity: row.state.into(),
            status: row.status.clone(),
            leader: row.view.leader.map(NodeName),
            voters: nodes(|replica| replica.role == "voter"),
            learners: nodes(|replica| replica.role != "voter"),
            unhealthy: nodes(|replica| !replica.state.is_healthy()),
            bytes: row.view.bytes,
            keys: row.view.keys,
            operations_per_s: row.operations_per_s,
            p99_us: row.p99_us,
        }
    }
}

impl ShardColumns {
    fn new(full: bool, rows: Vec<ShardSummary>) -> ShardColumns {
        let mut table = ShardColumns { full, ..ShardColumns::default() };
        for row in rows {
            table.id.push(row.id);
            table.severity.push(row.severity);
            table.status.push(row.status);
            table.leader.push(row.leader);
            table.voters.push(row.voters);
            table.learners.push(row.learners);
            table.unhealthy.push(row.unhealthy);
            table.bytes.push(row.bytes);
            table.keys.push(row.keys);
            table.operations_per_s.push(row.operations_per_s);
            table.p99_us.push(row.p99_us);
        }
        table
    }
}

impl From<Update> for Monitor {
    fn from(update: Update) -> Monitor {
        let column = |field: fn(&Load) -> u64| update.samples.iter().map(|(_, load)| field(load)).collect();
        Monitor {
            samples: SampleColumns {
                at_ms: update.samples.iter().map(|(at_ms, _)| *at_ms).collect(),
                reads_per_s: column(|load| load.reads_per_s),
                writes_per_s: column(|load| load.writes_per_s),
                read_p99_us: column(|load| load.read_p99_us),
                write_p99_us: column(|load| load.write_p99_us),
            },
            cursor: update.cursor,
            cluster: update.cluster,
            nodes: update.nodes,
            migrations: update.migrations,
            plans: update.plans,
            ranges: update.ranges.map(|ranges| {
                let (id, label) = ranges.into_iter().unzip();
                RangeColumns { id, label }
            }),
            shards: ShardColumns::new(update.full, update.shards),
            events: update.events,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cursor::TableVersions;
    use crate::fixture::cluster;
    use nodenomad_net::wire::ShardLoad;

    #[test]
    fn poll_of_a_large_cluster_has_only_the_changed_shards() {
        let mut versions = TableVersions::default();
        let mut poll = |busy: u64, known: u64| {
            let load = |shard| ShardLoad { shard, operations_per_s: 150, p99_us: 900 };
            let seen = cluster(3, 3000, |response| response.shard_loads = (1..=busy).map(load).collect());
            let mut rows: Vec<ShardSummary> = seen.model.shards.iter().map(ShardSummary::from).collect();
            let (version, is_delta) = versions.retain_changed(&mut rows, known);
            let table = ShardColumns::new(!is_delta, rows);
            (version, table.id.len(), serde_json::to_vec(&table).unwrap().len())
        };
        let (version, rows, bytes) = poll(0, 0);
        assert!(rows == 3001 && bytes < 200_000, "{rows} rows in {bytes} bytes");
        let (version, rows, bytes) = poll(300, version);
        assert!(rows == 300 && bytes < 20_000, "{rows} rows in {bytes} bytes");
        assert_eq!(poll(300, version).1, 0);
    }
}
