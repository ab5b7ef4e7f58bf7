//! Request rates and latency histograms, computed from successive status reports.
//!
//! Nodes report monotonic counters, so the activity between two reports is their difference. Only the meta
//! leader keeps this state, in memory.
//!
//! A node restart, which shows as lower counters, is never mistaken for traffic. This module knows nothing
//! about the content of requests.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::reports::latency;
use nodenomad_net::wire::{NodeStatus, ReplicaStatus, ShardLoad};

/// Number of reports kept for each node, at one report per second.
const REPORTS_MAX: usize = 11;
/// Weight of a new report in the moving average of a rate, in percent.
const RATE_PERCENT: u64 = 20;
/// Decay of a shard's recent latency counts with each new report, in percent.
const DECAY_PERCENT: u64 = 20;
/// Fixed-point scale of the recent latency counts, so that small counts decay smoothly.
const COUNT_SCALE: u64 = 64;
/// Minimum number of requests (scaled) for a percentile to be reported.
const PERCENTILE_MIN_COUNT: u64 = 20 * COUNT_SCALE;

/// The request rates and latencies of all nodes.
#[derive(Clone, Debug, Default)]
pub struct TrafficStats {
    /// The cumulative histograms in each node's last reports, on the scale [`latency::FINE`].
    latencies: BTreeMap<NodeId, VecDeque<Vec<u64>>>,
    rates: BTreeMap<NodeId, BTreeMap<ReplicaId, ReplicaRate>>,
}

#[derive(Clone, Debug)]
struct ReplicaRate {
    shard: ShardId,
    operations: u64,
    per_s: u64,
    /// The latency histogram in the last report.
    counts: Vec<u64>,
    /// The histogram of the last few seconds, scaled by [`COUNT_SCALE`], with exponential decay.
    recent: Vec<u64>,
}

impl TrafficStats {
    /// Records a report that was made `elapsed` after the previous one.
    pub fn record(&mut self, status: &NodeStatus, elapsed: Duration) {
        let node = NodeId(status.node);
        let counts = status.latency_counts.clone();
        let reports = self.latencies.entry(node).or_default();
        if reports.back().is_some_and(|last| latency::between(last, &counts).is_none()) {
            reports.clear();
        }
        reports.push_back(counts);
        if reports.len() > REPORTS_MAX {
            reports.pop_front();
        }
        let known = self.rates.entry(node).or_default();
        let rate = |replica: &ReplicaStatus| {
            let id = ReplicaId(replica.replica);
            let before = known.get(&id).filter(|before| before.operations <= replica.operations);
            (id, ReplicaRate::new(replica, before, elapsed))
        };
        *known = status.replicas.iter().map(rate).collect();
    }

    /// Drops the rates of a node that has become silent, because it no longer serves requests.
    pub fn mark_silent(&mut self, node: NodeId) {
        self.rates.remove(&node);
    }

    /// Returns the operations per second of a shard's replica on a node, smoothed over a few seconds.
    pub fn per_s(&self, node: NodeId, shard: ShardId, replica: ReplicaId) -> u64 {
        let rate = self.rates.get(&node).and_then(|replicas| replicas.get(&replica));
        rate.filter(|rate| rate.shard == shard).map_or(0, |rate| rate.per_s)
    }

    /// Returns the load of each shard, summed over its replicas. Idle shards are omitted.
    pub fn loads(&self) -> Vec<ShardLoad> {
        let mut shards: BTreeMap<ShardId, (u64, Vec<u64>)> = BTreeMap::new();
        let is_active = |rate: &&ReplicaRate| rate.per_s > 0 || rate.recent.iter().any(|count| *count > 0);
        for rate in self.rates.values().flat_map(BTreeMap::values).filter(is_active) {
            let (per_s, recent) = shards.entry(rate.shard).or_default();
            *per_s += rate.per_s;
            latency::add(recent, &rate.recent);
        }
        let load = |(shard, (operations_per_s, recent)): (ShardId, (u64, Vec<u64>))| {
            let enough = recent.iter().sum::<u64>() >= PERCENTILE_MIN_COUNT;
            let p99_us = if enough { latency::COARSE.percentile_us(&recent, 990) } else { 0 };
            ShardLoad { shard: shard.0, operations_per_s, p99_us }
        };
        shards.into_iter().map(load).collect()
    }

    /// Returns the cumulative latency histogram that each of `nodes` reported last.
    pub fn counts(&self, nodes: &[NodeId]) -> BTreeMap<NodeId, Vec<u64>> {
        let last = |node: &NodeId| Some((*node, self.latencies.get(node)?.back()?.clone()));
        nodes.iter().filter_map(last).collect()
    }

    /// Returns the latencies of the requests on `nodes` in the last `seconds`.
    pub fn recent_latencies(&self, nodes: &[NodeId], seconds: usize) -> Vec<u64> {
        let mut all = Vec::new();
        for reports in nodes.iter().filter_map(|node| self.latencies.get(node)) {
            let (Some(last), Some(before)) =
                (reports.back(), reports.iter().rev().take(seconds + 1).next_back())
            else {
                continue;
            };
            latency::add(&mut all, &latency::between(before, last).unwrap_or_default());
        }
        all
    }

    /// Returns the latencies of the requests since each node reported the histogram in `counts`.
    pub fn since(&self, counts: &BTreeMap<NodeId, Vec<u64>>) -> Vec<u64> {
        let mut all = Vec::new();
        for (node, before) in counts {
            let last = self.latencies.get(node).and_then(|reports| reports.back());
            let between = last.and_then(|last| latency::between(before, last));
            latency::add(&mut all, &between.unwrap_or_default());
        }
        all
    }
}

impl ReplicaRate {
    /// `before` is the state from the same replica's previous report, `elapsed` ago.
    fn new(replica: &ReplicaStatus, before: Option<&ReplicaRate>, elapsed: Duration) -> ReplicaRate {
        let (shard, operations) = (ShardId(replica.shard), replica.operations);
        let counts = replica.latency_counts.clone();
        let Some(before) = before else {
            return ReplicaRate { shard, operations, per_s: 0, counts, recent: Vec::new() };
        };
        let now = (operations - before.operations) * 1000 / (elapsed.as_millis() as u64).max(1);
        let per_s = (now * RATE_PERCENT + before.per_s * (100 - RATE_PERCENT)) / 100;
        let mut recent: Vec<u64> =
            before.recent.iter().map(|count| count * (100 - DECAY_PERCENT) / 100).collect();
        let new = latency::between(&before.counts, &counts).unwrap_or_default();
        latency::add(&mut recent, &new.iter().map(|count| count * COUNT_SCALE).collect::<Vec<_>>());
        ReplicaRate { shard, operations, per_s, counts, recent }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn report(node: u64, latency_counts: &[u64], operations: u64) -> NodeStatus {
        let replica = ReplicaStatus { shard: 3, replica: 7, operations, ..ReplicaStatus::default() };
        let (latency_counts, replicas) = (latency_counts.to_vec(), vec![replica]);
        NodeStatus { node, latency_counts, replicas, ..NodeStatus::default() }
    }

    fn rate(traffic: &TrafficStats) -> u64 {
        traffic.per_s(NodeId(1), ShardId(3), ReplicaId(7))
    }

    #[test]
    fn rates_follow_the_load_and_reset_when_a_node_restarts() {
        let mut traffic = TrafficStats::default();
        for second in 0..40 {
            traffic.record(&report(1, &[], second * 1000), SECOND);
        }
        assert!((980..=1000).contains(&rate(&traffic)), "{}", rate(&traffic));
        traffic.record(&report(1, &[], 5), SECOND);
        assert_eq!(rate(&traffic), 0, "the node restarted");
        assert_eq!(traffic.per_s(NodeId(2), ShardId(3), ReplicaId(7)), 0);
        traffic.record(&NodeStatus { node: 1, ..NodeStatus::default() }, SECOND);
        assert!(traffic.rates[&NodeId(1)].is_empty(), "replicas that are no longer reported are dropped");
    }

    #[test]
    fn shard_load_is_the_sum_of_its_replicas() {
        let mut traffic = TrafficStats::default();
        for second in 0..60 {
            for node in [1, 2] {
                let mut report = report(node, &[], second * 100);
                report.replicas[0].replica = node;
                // All requests take 250 us to 1 ms, except one in fifty.
                report.replicas[0].latency_counts = vec![0, second * 98, 0, second * 2];
                traffic.record(&report, SECOND);
            }
        }
        let [load] = traffic.loads().try_into().unwrap();
        assert!((190..=200).contains(&load.operations_per_s), "{load:?}");
        assert!((4_000..=16_000).contains(&load.p99_us), "{load:?}");
        traffic.mark_silent(NodeId(2));
        assert!(
            (95..=100).contains(&traffic.loads()[0].operations_per_s),
            "half of the load is dropped with the silent node"
        );
        for _ in 0..60 {
            (1..=2).for_each(|node| traffic.record(&NodeStatus { node, ..NodeStatus::default() }, SECOND));
        }
        assert!(traffic.loads().is_empty());
    }

    #[test]
    fn latencies_are_the_difference_between_two_reports() {
        let mut traffic = TrafficStats::default();
        let (one, two) = (NodeId(1), NodeId(2));
        traffic.record(&report(1, &[10, 0], 0), SECOND);
        traffic.record(&report(2, &[500, 5], 0), SECOND);
        let begin = traffic.counts(&[one, two]);
        traffic.record(&report(1, &[110, 1], 0), SECOND);
        traffic.record(&report(1, &[210, 1], 0), SECOND);
        assert_eq!(traffic.recent_latencies(&[one], 1), [100, 0]);
        assert_eq!(traffic.recent_latencies(&[one, two], 10), [200, 1]);
        assert_eq!(traffic.since(&begin), [200, 1]);
        // A node restarts, so its counters no longer give the activity since the earlier report.
        traffic.record(&report(1, &[3, 0], 0), SECOND);
        assert_eq!(traffic.since(&begin), [0, 0]);
        assert_eq!(traffic.recent_latencies(&[one], 5), [0, 0]);
        traffic.record(&report(1, &[4, 0], 0), SECOND);
        assert_eq!(traffic.recent_latencies(&[one], 5), [1, 0]);
    }

    #[test]
    fn number_of_kept_reports_is_bounded() {
        let mut traffic = TrafficStats::default();
        (0..100).for_each(|second| traffic.record(&report(1, &[second], 0), SECOND));
        assert_eq!(traffic.latencies[&NodeId(1)].len(), REPORTS_MAX);
        assert_eq!(traffic.recent_latencies(&[NodeId(1)], 50), [REPORTS_MAX as u64 - 1]);
    }
}
