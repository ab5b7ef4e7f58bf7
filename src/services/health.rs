//! Checks the cluster's health and capacity for the metrics, with the rules that `status` and `doctor` use.
//!
//! Only a meta leader with a quorum publishes a result, so an isolated node raises no alert about the majority.

use std::time::Duration;

use nodenomad_client::Error;
use nodenomad_node::counters::cluster_summary::ClusterSummary;
use nodenomad_node::metadata_view::ClusterMetadata;
use nodenomad_node::run::worker::{Step, Task, Worker, WorkerError};
use nodenomad_view::capacity::{self, Trends};
use nodenomad_view::cluster::problems::ProblemKind;
use nodenomad_view::observation;
use tokio::time::Instant;

use crate::context::Context;

/// Shorter than the usual interval between scrapes.
const CHECK_INTERVAL: Duration = Duration::from_secs(10);
/// How long trends are reused. Reading them takes requests to every node.
const TRENDS_TTL: Duration = Duration::from_secs(60);

pub struct HealthCheck(pub Context);

#[derive(Default)]
pub struct CachedTrends {
    trends: Trends,
    read_at: Option<Instant>,
}

impl Worker for HealthCheck {
    const NAME: &'static str = "health check";
    type State = CachedTrends;

    fn tasks(&self, _: &ClusterMetadata) -> Result<Vec<Task<CachedTrends>>, WorkerError> {
        Ok(vec![Task::on_meta_leader("", 0, CachedTrends::default())])
    }

    async fn step(&self, cached: &mut CachedTrends) -> Result<Step, WorkerError> {
        // A lost quorum has its own alert, so it is not a failure of this task.
        let summary = self.check(cached).await;
        if let Err(error) = &summary {
            tracing::warn!(%error, "cannot check the cluster's health; its metrics are absent meanwhile");
        }
        self.publish(summary.ok());
        Ok(Step::pause(CHECK_INTERVAL))
    }

    fn end(&self, _: CachedTrends) {
        self.publish(None);
    }
}

impl HealthCheck {
    async fn check(&self, cached: &mut CachedTrends) -> Result<ClusterSummary, Error> {
        let client = self.0.client().await;
        let model = observation::from_leader(client).await?;
        if cached.read_at.is_none_or(|at| at.elapsed() >= TRENDS_TTL) {
            cached.trends = capacity::trends(client, &model).await;
            cached.read_at = Some(Instant::now());
        }
        let problems = &model.health.problems;
        Ok(ClusterSummary {
            problems: ProblemKind::LABELS
                .iter()
                .map(|(kind, label)| (*label, kind.count_in(problems)))
                .collect(),
            recommended_nodes: capacity::recommended_nodes(&model, &cached.trends),
        })
    }

    fn publish(&self, summary: Option<ClusterSummary>) {
        *self.0.node.requests.counts.cluster.lock() = summary;
    }
}
