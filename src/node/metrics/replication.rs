//! Metrics of the whole cluster's replication, which only the meta leader can compute.

use std::collections::BTreeSet;

use super::metric::MetricKind::Gauge;
use super::metric::{Metric, Scrape, unlabeled};
use crate::meta::reports::SILENT_AFTER;
use nodenomad_model::id::ShardId;
use nodenomad_model::map::{Replica, Shard};
use nodenomad_model::placement::{META_VOTERS_MAX, Policy};

pub(super) const METRICS: &[Metric] = &[unlabeled(
    Gauge,
    "nodenomad_shards_under_replicated",
    "Shards of the cluster with fewer healthy voters than they should have; 0 on all nodes but the meta leader",
    "a node is down or has damaged replicas, and the next failure may stop these shards; run `nomad doctor`",
    |scrape, out| out.value(under_replicated(scrape)),
)];

/// Counts like `nomad status`, from the nodes' status reports.
fn under_replicated(scrape: &Scrape<'_>) -> usize {
    let leadership = scrape.shards.get(ShardId::META).map(|meta| meta.group.leadership());
    let Some(term) = leadership.filter(|leadership| leadership.here).map(|leadership| leadership.term) else {
        return 0;
    };
    let (cluster, reports) = (scrape.view.current(), &scrape.requests.reports);
    let silence = reports.silence(term, cluster.map.members().map(|node| node.id));
    let statuses = reports.last(term);
    let reporting: BTreeSet<u64> = statuses.iter().map(|status| status.node).collect();
    let replicas = statuses.iter().flat_map(|status| &status.replicas);
    let healthy: BTreeSet<u64> =
        replicas.filter(|status| status.condition().is_healthy()).map(|status| status.replica).collect();
    let is_healthy = |voter: &&Replica| {
        // A new leader has no reports yet, which must not raise an alert.
        silence.get(&voter.node).is_some_and(|silence| *silence <= SILENT_AFTER)
            && (healthy.contains(&voter.id.0) || !reporting.contains(&voter.node.0))
    };
    let is_under_replicated = |shard: &&Shard| {
        let replicas = if shard.id == ShardId::META {
            META_VOTERS_MAX
        } else {
            Policy::of_shard(&cluster.map, shard).replicas(&cluster.settings)
        };
        shard.voters().filter(is_healthy).count()
            < target_voters(replicas, silence.len(), shard.voters().count())
    };
    cluster.map.shards().filter(is_under_replicated).count()
}

/// The number of voters that a shard should have. A shard with two voters has lost its third.
fn target_voters(replicas: usize, members: usize, voters: usize) -> usize {
    let possible = replicas.min(if voters == 2 { members.max(3) } else { members });
    // The largest odd number that is not greater.
    possible.saturating_sub(1) | 1
}

#[cfg(test)]
mod tests {
    use super::target_voters;

    #[test]
    fn target_is_the_largest_odd_number_of_voters_that_fits() {
        for (replicas, members, voters, target) in
            [(3, 1, 1, 1), (3, 2, 1, 1), (3, 2, 2, 3), (3, 9, 1, 3), (5, 4, 3, 3), (5, 5, 3, 5), (1, 3, 1, 1)]
        {
            assert_eq!(target_voters(replicas, members, voters), target, "{replicas}, {members}, {voters}");
        }
    }
}
