//! The metric of background tasks.

use super::metric::MetricKind::Gauge;
use super::metric::{Metric, labeled};
use nodenomad_net::wire::WorkerState;

pub(super) const METRICS: &[Metric] = &[labeled(
    Gauge,
    ("nodenomad_worker_tasks", "state"),
    "Background tasks on this node, such as one per view, by state",
    "`stopped` or `lagging` above 0: a view is outdated, or a schema change is unfinished; `nomad doctor` names it",
    |scrape, out| {
        let tasks = scrape.requests.counts.workers.statuses();
        (0..).map_while(|number: i32| WorkerState::try_from(number).ok()).try_for_each(|state| {
            let label = state.as_str_name().trim_start_matches("WORKER_").to_lowercase();
            out.with_label(label, tasks.iter().filter(|task| task.state() == state).count())
        })
    },
)];
