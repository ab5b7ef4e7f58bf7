//! Metrics of the whole cluster's health and capacity, of this node's contact with the majority, and of its tokens.

use super::metric::MetricKind::Gauge;
use super::metric::{Metric, Scrape, labeled, unlabeled};
use crate::counters::cluster_summary::ClusterSummary;

pub(super) const METRICS: &[Metric] = &[
    labeled(
        Gauge,
        ("nodenomad_cluster_problems", "kind"),
        "Problems that make the cluster unhealthy, as of the last 10 s; only on a meta leader with a quorum",
        "`nomad status` is unhealthy while any kind is above 0, and `nomad doctor` names the nodes and shards",
        |scrape, out| {
            let problems = summary(scrape).map(|cluster| cluster.problems).unwrap_or_default();
            problems.into_iter().try_for_each(|(kind, count)| out.with_label(kind, count))
        },
    ),
    unlabeled(
        Gauge,
        "nodenomad_recommended_nodes",
        "Nodes that the cluster should have, according to the capacity advice; only on a meta leader with a quorum",
        "above the number of nodes: add nodes; below it: nodes can be drained and removed",
        |scrape, out| summary(scrape).map_or(Ok(()), |cluster| out.value(cluster.recommended_nodes)),
    ),
    unlabeled(
        Gauge,
        "nodenomad_quorum_reachable",
        "1 if a majority of the meta shard's voters responds to this node, otherwise 0",
        "0 on some nodes: they are cut off from the others; 0 on all nodes: the cluster has no quorum",
        |scrape, out| out.value(u64::from(scrape.requests.heartbeats.reaches_quorum())),
    ),
    unlabeled(
        Gauge,
        "nodenomad_tokens_expiring",
        "User tokens that are in use at this node and expire soon",
        "above 0: a program will soon be refused; `nomad doctor` names the token",
        |scrape, out| out.value(scrape.requests.reports.tokens().expiring().len() as u64),
    ),
];

fn summary(scrape: &Scrape<'_>) -> Option<ClusterSummary> {
    scrape.requests.counts.cluster.lock().clone()
}
