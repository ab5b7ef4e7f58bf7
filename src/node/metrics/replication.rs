//! Metrics of the whole cluster's replication, which only the meta leader can compute.

use std::collections::BTreeSet;

use nodenomad_model::id::NodeId;
use nodenomad_model::metadata::map::{Replica, Shard};

use super::metric::MetricKind::Gauge;
use super::metric::{Metric, Scrape, unlabeled};
use crate::liveness::catch_up::wanted_voters;
use crate::meta::reports::SILENT_AFTER;
use crate::meta::reports::leaders::leaders;

pub(super) const METRICS: &[Metric] = &[unlabeled(
    Gauge,
    "nodenomad_shards_under_replicated",
    "Shards of the cluster with fewer healthy voters than they should have; 0 on all nodes but the meta leader",
    "a node is down or has damaged replicas, and the next failure may stop these shards; run `nomad doctor`",
    |scrape, out| out.value(under_replicated(scrape)),
)];

/// Counts like `nomad status`, from the nodes' status reports. Unlike [`super::health`], it needs no quorum.
fn under_replicated(scrape: &Scrape<'_>) -> usize {
    let Some(term) = scrape.requests.metadata.leader_term() else { return 0 };
    let (cluster, reports) = (scrape.view.current(), &scrape.requests.reports);
    let silence = reports.silence(term, cluster.map.members().map(|node| node.id));
    let statuses = reports.last(term);
    let reporting: BTreeSet<u64> = statuses.iter().map(|status| status.node).collect();
    let replicas = statuses.iter().flat_map(|status| &status.replicas);
    let healthy: BTreeSet<u64> =
        replicas.filter(|status| status.condition().is_healthy()).map(|status| status.replica).collect();
    let leading: BTreeSet<NodeId> = leaders(&statuses).values().map(|report| report.leader).collect();
    let current =
        leading.into_iter().filter(|node| silence.get(node).is_some_and(|silence| *silence <= SILENT_AFTER));
    let lagging: BTreeSet<u64> = current.flat_map(|node| reports.lagging_replicas(node)).collect();
    let is_healthy = |voter: &&Replica| {
        // A new leader has no reports yet, which must not raise an alert.
        silence.get(&voter.node).is_some_and(|silence| *silence <= SILENT_AFTER)
            && !lagging.contains(&voter.id.0)
            && (healthy.contains(&voter.id.0) || !reporting.contains(&voter.node.0))
    };
    let is_under_replicated = |shard: &&Shard| {
        shard.voters().filter(is_healthy).count() < wanted_voters(&cluster, shard, silence.len())
    };
    cluster.map.shards().filter(is_under_replicated).count()
}
