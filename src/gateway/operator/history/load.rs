//! `GET /v1/history`: the load of the cluster, a node or a shard, as columns of numbers.

use std::collections::BTreeMap;

use nodenomad_admin::{events::gather, members};
use nodenomad_api::{Call, Code, Json, Problem, Query};
use nodenomad_model::reports::latency::FINE;
use nodenomad_model::reports::load_history::{
    NODE_RESOLUTIONS, POINTS_MAX, SHARD_RESOLUTIONS, SPAN_MAX_MS, Window,
};
use nodenomad_model::wire::LoadStep;
use nodenomad_net::wire::{LoadQuery, history_request};
use serde::{Deserialize, Serialize};
use utoipa::{IntoParams, ToSchema};

use super::members::{MissingNode, Scope, count_within, member_timeout, missing_nodes};
use crate::admin::ForCaller;
use crate::values::{NodeName, Quantity, ShardName};

const SPAN_DEFAULT: &str = "1h";
const POINTS_DEFAULT: u32 = 300;
const SPAN_UNITS: [(char, u64); 6] = [
    ('s', 1000),
    ('m', 60_000),
    ('h', 3_600_000),
    ('d', 86_400_000),
    ('w', 7 * 86_400_000),
    ('y', 365 * 86_400_000),
];

/// The name of a series, and its value at a point that has data.
type Series = (&'static str, fn(&LoadStep) -> Option<f64>);

const NODE_SERIES: &[Series] = &[
    ("reads_per_s", |load| load.per_second(load.reads)),
    ("writes_per_s", |load| load.per_second(load.writes)),
    ("errors_per_s", |load| load.per_second(load.errors)),
    ("read_p50_ms", |load| percentile_ms(&load.read_counts, 500)),
    ("read_p90_ms", |load| percentile_ms(&load.read_counts, 900)),
    ("read_p99_ms", |load| percentile_ms(&load.read_counts, 990)),
    ("write_p50_ms", |load| percentile_ms(&load.write_counts, 500)),
    ("write_p90_ms", |load| percentile_ms(&load.write_counts, 900)),
    ("write_p99_ms", |load| percentile_ms(&load.write_counts, 990)),
    ("cpu_cores", |load| load.per_second(load.cpu_ms).map(|ms| ms / 1000.0)),
    ("memory_bytes", |load| Some(load.memory_bytes as f64)),
    ("disk_used_bytes", |load| Some(load.used_bytes as f64)),
    ("disk_free_bytes", |load| Some(load.free_bytes as f64)),
    ("replicas", |load| Some(load.replicas as f64)),
    ("leaders", |load| Some(load.leaders as f64)),
];
const SHARD_SERIES: &[Series] =
    &[NODE_SERIES[0], NODE_SERIES[1], ("bytes", |load| Some(load.used_bytes as f64))];

#[derive(Deserialize, IntoParams)]
#[serde(deny_unknown_fields)]
#[into_params(parameter_in = Query)]
pub(super) struct LoadParameters {
    /// Comma-separated names of series; all by default. The cluster and a node have `reads_per_s`, `writes_per_s`,
    /// `errors_per_s`, `read_p50_ms`, `read_p90_ms`, `read_p99_ms`, the same percentiles for `write`, `cpu_cores`,
    /// `memory_bytes`, `disk_used_bytes`, `disk_free_bytes`, `replicas` and `leaders`. A shard has `reads_per_s`,
    /// `writes_per_s` and `bytes`.
    #[param(example = "reads_per_s,writes_per_s", nullable = false)]
    series: Option<String>,
    /// The length of the period, such as `90s`, `6h`, `14d` or `1y`. The default is `1h`, and the maximum `400d`.
    #[param(pattern = "^[1-9][0-9]*[smhdwy]$", example = "6h", nullable = false)]
    span: Option<String>,
    /// A time within the last point, in milliseconds since 1970. The default is now.
    #[param(inline, nullable = false)]
    end_ms: Option<Quantity>,
    /// The maximum number of points. The default is 300.
    #[param(minimum = 1, maximum = 500, nullable = false)]
    points: Option<u32>,
    /// Returns the load of this node.
    #[param(inline, nullable = false)]
    node: Option<NodeName>,
    /// Returns the load of this shard, which need not exist any more.
    #[param(inline, nullable = false)]
    shard: Option<ShardName>,
}

/// Load over time. Point `i` starts at `start_ms + i * step_ms`.
#[derive(Serialize, ToSchema)]
pub(super) struct LoadHistory {
    /// `cluster`, or the name of the node or shard.
    scope: String,
    start_ms: u64,
    step_ms: u64,
    points: u32,
    /// One value per point for each series. It is null if nothing was recorded, and for a percentile of no requests.
    series: BTreeMap<String, Vec<Option<f64>>>,
    /// For each point, the number of nodes that contributed to it.
    reporting: Vec<u32>,
    missing: Vec<MissingNode>,
}

/// Read the load history
///
/// Returns the load of the cluster, of one node or of one shard. Needs the `monitor` permission, and no quorum.
#[utoipa::path(get, path = "/v1/history", operation_id = "getLoadHistory", tag = "History", params(LoadParameters),
    responses((status = 200, description = "The load at each point", body = LoadHistory)))]
pub(super) async fn load_history(
    call: Call,
    Query(parameters): Query<LoadParameters>,
) -> Result<Json<LoadHistory>, Problem> {
    let scope = Scope::new(parameters.node, parameters.shard)?;
    let (name, known, resolutions) = match scope {
        Scope::Cluster => ("cluster".to_owned(), NODE_SERIES, NODE_RESOLUTIONS),
        Scope::Node(node) => (node.to_string(), NODE_SERIES, NODE_RESOLUTIONS),
        Scope::Shard(shard) => (shard.to_string(), SHARD_SERIES, SHARD_RESOLUTIONS),
    };
    let series = select_series(known, parameters.series.as_deref())?;
    let span_ms = parse_span(parameters.span.as_deref().unwrap_or(SPAN_DEFAULT))?;
    let points = count_within("points", parameters.points.unwrap_or(POINTS_DEFAULT), POINTS_MAX)?;
    let now_ms = call.host().now_ms();
    let end_ms = parameters.end_ms.map_or(now_ms, |end_ms| end_ms.0);
    let Window { start_ms, step_ms, points } = Window::covering(resolutions, now_ms, end_ms, span_ms, points);

    // Any member may have led a shard in the past.
    let mut nodes = members::refresh(call.client()).await;
    if let Some(node) = scope.node() {
        if !nodes.contains(&node) {
            return Err(Problem::new(Code::NotFound, format!("{node} is not a member of the cluster")));
        }
        nodes = vec![node];
    }
    let query = LoadQuery { shard: scope.shard().map(|shard| shard.0), start_ms, step_ms, points };
    let add = if query.shard.is_some() { LoadStep::add_replica } else { LoadStep::add_node };
    let (mut sums, mut reporting) = (vec![LoadStep::default(); points as usize], vec![0; points as usize]);
    let query = history_request::Query::Load(query);
    let missing = gather(call.client(), nodes, query, member_timeout(&call), |reply| {
        for ((sum, nodes), load) in sums.iter_mut().zip(&mut reporting).zip(&reply.points) {
            add(sum, load);
            *nodes += u32::from(load.covered_ms > 0);
        }
    });
    let missing = missing_nodes(&missing.await.for_caller(&call)?);
    let series = series.into_iter().map(|(name, value)| (name.to_owned(), column(&sums, value))).collect();
    Ok(Json(LoadHistory { scope: name, start_ms, step_ms, points, series, reporting, missing }))
}

fn select_series(known: &[Series], names: Option<&str>) -> Result<Vec<Series>, Problem> {
    let Some(names) = names else { return Ok(known.to_vec()) };
    if let Some(unknown) = names.split(',').find(|name| known.iter().all(|(known, _)| known != name)) {
        let known: Vec<&str> = known.iter().map(|(name, _)| *name).collect();
        return Err(Problem::invalid(format!("the series `{unknown}` does not exist"))
            .hint(format!("choose from {}", known.join(", "))));
    }
    Ok(known.iter().filter(|(known, _)| names.split(',').any(|name| name == *known)).copied().collect())
}

fn parse_span(text: &str) -> Result<u64, Problem> {
    let with_unit =
        |(unit, unit_ms): &(char, u64)| text.strip_suffix(*unit)?.parse::<u64>().ok()?.checked_mul(*unit_ms);
    let span_ms = SPAN_UNITS.iter().find_map(with_unit).filter(|ms| (1..=SPAN_MAX_MS).contains(ms));
    span_ms.ok_or_else(|| {
        Problem::invalid("invalid parameter `span`")
            .because("expected a duration from 1s to 400d, such as 6h")
    })
}

/// Values are rounded to six decimal places, which keeps one request per day above zero.
fn column(points: &[LoadStep], value: fn(&LoadStep) -> Option<f64>) -> Vec<Option<f64>> {
    let rounded = |number: f64| if number.fract() == 0.0 { number } else { (number * 1e6).round() / 1e6 };
    points.iter().map(|load| value(load).filter(|_| load.covered_ms > 0).map(rounded)).collect()
}

fn percentile_ms(counts: &[u64], permille: u64) -> Option<f64> {
    counts.iter().any(|count| *count > 0).then(|| FINE.percentile_us(counts, permille) as f64 / 1000.0)
}
