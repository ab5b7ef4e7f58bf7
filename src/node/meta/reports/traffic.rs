//! What clients ask for and how long it takes, from what nodes report one after the other.
//!
//! Nodes tell counts that only rise; what happened between two reports is their difference. In memory of the
//! meta leader only.
//!
//! Promises: a node that began anew (its counts are lower) is not taken for anything else. Does not: know
//! what requests are about.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::latency;
use nodenomad_net::wire::{NodeStatus, ReplicaStatus, ShardLoad};

/// Reports that are remembered of each node, one a second.
const REPORTS_MAX: usize = 11;
/// How much a new report counts for a rate, in percent.
const RATE_PERCENT: u64 = 20;
/// How much of a shard's recent latencies is forgotten with each new report, in percent.
const FADE_PERCENT: u64 = 20;
/// Recent latencies are counted as so many each, so that few of them fade evenly.
const FINENESS: u64 = 64;
/// Requests of which a percentile is worth telling.
const ENOUGH: u64 = 20 * FINENESS;

/// What is known of all nodes.
#[derive(Clone, Debug, Default)]
pub struct Traffic {
    latencies: BTreeMap<NodeId, VecDeque<Latencies>>,
    rates: BTreeMap<NodeId, BTreeMap<ReplicaId, Rate>>,
}

/// How many requests took how long.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Latencies(Vec<u64>);

#[derive(Clone, Debug)]
struct Rate {
    shard: ShardId,
    operations: u64,
    per_s: u64,
    /// As reported last.
    counts: Vec<u64>,
    /// Those of the last seconds, in [`FINENESS`]; older ones count less and less.
    recent: Vec<u64>,
}

impl Traffic {
    /// Takes in a report, `elapsed` after the one before.
    pub fn hear(&mut self, status: &NodeStatus, elapsed: Duration) {
        let node = NodeId(status.node);
        let counts = Latencies(status.latency_counts.clone());
        let reports = self.latencies.entry(node).or_default();
        if reports.back().is_some_and(|last| counts.since(last).is_none()) {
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
            (id, Rate::new(replica, before, elapsed))
        };
        *known = status.replicas.iter().map(rate).collect();
    }

    /// A node has fallen silent: nothing is asked of it any more.
    pub fn silence(&mut self, node: NodeId) {
        self.rates.remove(&node);
    }

    /// Operations a second asked of a shard's replica on a node, smoothed over some seconds.
    pub fn per_s(&self, node: NodeId, shard: ShardId, replica: ReplicaId) -> u64 {
        let rate = self.rates.get(&node).and_then(|replicas| replicas.get(&replica));
        rate.filter(|rate| rate.shard == shard).map_or(0, |rate| rate.per_s)
    }

    /// What is asked of each shard, of all its replicas together; those that are not asked for anything are
    /// left out.
    pub fn loads(&self) -> Vec<ShardLoad> {
        let mut shards: BTreeMap<ShardId, (u64, Vec<u64>)> = BTreeMap::new();
        let is_asked = |rate: &&Rate| rate.per_s > 0 || rate.recent.iter().any(|count| *count > 0);
        for rate in self.rates.values().flat_map(BTreeMap::values).filter(is_asked) {
            let (per_s, recent) = shards.entry(rate.shard).or_default();
            *per_s += rate.per_s;
            latency::add(recent, &rate.recent);
        }
        let load = |(shard, (operations_per_s, recent)): (ShardId, (u64, Vec<u64>))| {
            let enough = recent.iter().sum::<u64>() >= ENOUGH;
            let p99_us = if enough { latency::COARSE.part_us(&recent, 990) } else { 0 };
            ShardLoad { shard: shard.0, operations_per_s, p99_us }
        };
        shards.into_iter().map(load).collect()
    }

    /// What each of these nodes told last.
    pub fn counts(&self, nodes: &[NodeId]) -> BTreeMap<NodeId, Latencies> {
        let last = |node: &NodeId| Some((*node, self.latencies.get(node)?.back()?.clone()));
        nodes.iter().filter_map(last).collect()
    }

    /// Of the requests at these nodes in the last seconds.
    pub fn lately(&self, nodes: &[NodeId], seconds: usize) -> Latencies {
        let mut all = Latencies::default();
        for reports in nodes.iter().filter_map(|node| self.latencies.get(node)) {
            let (Some(last), Some(before)) =
                (reports.back(), reports.iter().rev().take(seconds + 1).next_back())
            else {
                continue;
            };
            last.since(before).into_iter().for_each(|between| all.add(&between));
        }
        all
    }

    /// Of the requests at nodes since they told these counts.
    pub fn since(&self, counts: &BTreeMap<NodeId, Latencies>) -> Latencies {
        let mut all = Latencies::default();
        for (node, before) in counts {
            let last = self.latencies.get(node).and_then(|reports| reports.back());
            last.and_then(|last| last.since(before)).into_iter().for_each(|between| all.add(&between));
        }
        all
    }
}

impl Rate {
    /// `before`: what the same replica told last, `elapsed` ago.
    fn new(replica: &ReplicaStatus, before: Option<&Rate>, elapsed: Duration) -> Rate {
        let (shard, operations) = (ShardId(replica.shard), replica.operations);
        let counts = replica.latency_counts.clone();
        let Some(before) = before else {
            return Rate { shard, operations, per_s: 0, counts, recent: Vec::new() };
        };
        let now = (operations - before.operations) * 1000 / (elapsed.as_millis() as u64).max(1);
        let per_s = (now * RATE_PERCENT + before.per_s * (100 - RATE_PERCENT)) / 100;
        let mut recent: Vec<u64> =
            before.recent.iter().map(|count| count * (100 - FADE_PERCENT) / 100).collect();
        let new = latency::between(&before.counts, &counts).unwrap_or_default();
        latency::add(&mut recent, &new.iter().map(|count| count * FINENESS).collect::<Vec<_>>());
        Rate { shard, operations, per_s, counts, recent }
    }
}

impl Latencies {
    fn since(&self, before: &Latencies) -> Option<Latencies> {
        latency::between(&before.0, &self.0).map(Latencies)
    }

    fn add(&mut self, other: &Latencies) {
        latency::add(&mut self.0, &other.0);
    }

    /// How many requests.
    pub fn count(&self) -> u64 {
        self.0.iter().sum()
    }

    /// What all but a hundredth of them took at most, in microseconds, as exactly as the buckets tell; 0 of
    /// none.
    pub fn p99_us(&self) -> u64 {
        latency::FINE.part_us(&self.0, 990)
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

    fn rate(traffic: &Traffic) -> u64 {
        traffic.per_s(NodeId(1), ShardId(3), ReplicaId(7))
    }

    #[test]
    fn rates_follow_what_is_asked_and_begin_anew_with_a_node() {
        let mut traffic = Traffic::default();
        for second in 0..40 {
            traffic.hear(&report(1, &[], second * 1000), SECOND);
        }
        assert!((980..=1000).contains(&rate(&traffic)), "{}", rate(&traffic));
        traffic.hear(&report(1, &[], 5), SECOND);
        assert_eq!(rate(&traffic), 0, "it began anew");
        assert_eq!(traffic.per_s(NodeId(2), ShardId(3), ReplicaId(7)), 0);
        traffic.hear(&NodeStatus { node: 1, ..NodeStatus::default() }, SECOND);
        assert!(traffic.rates[&NodeId(1)].is_empty(), "what is not there any more is forgotten");
    }

    #[test]
    fn a_shard_is_as_busy_as_its_replicas_together() {
        let mut traffic = Traffic::default();
        for second in 0..60 {
            for node in [1, 2] {
                let mut report = report(node, &[], second * 100);
                report.replicas[0].replica = node;
                // All from 250 us to 1 ms, but one in fifty.
                report.replicas[0].latency_counts = vec![0, second * 98, 0, second * 2];
                traffic.hear(&report, SECOND);
            }
        }
        let [load] = traffic.loads().try_into().unwrap();
        assert!((190..=200).contains(&load.operations_per_s), "{load:?}");
        assert!((4_000..=16_000).contains(&load.p99_us), "{load:?}");
        traffic.silence(NodeId(2));
        assert!(
            (95..=100).contains(&traffic.loads()[0].operations_per_s),
            "half of it is gone with its node"
        );
        for _ in 0..60 {
            (1..=2).for_each(|node| traffic.hear(&NodeStatus { node, ..NodeStatus::default() }, SECOND));
        }
        assert!(traffic.loads().is_empty());
    }

    #[test]
    fn what_happened_is_what_lies_between_two_reports() {
        let mut traffic = Traffic::default();
        let (one, two) = (NodeId(1), NodeId(2));
        traffic.hear(&report(1, &[10, 0], 0), SECOND);
        traffic.hear(&report(2, &[500, 5], 0), SECOND);
        let begin = traffic.counts(&[one, two]);
        traffic.hear(&report(1, &[110, 1], 0), SECOND);
        traffic.hear(&report(1, &[210, 1], 0), SECOND);
        assert_eq!(traffic.lately(&[one], 1), Latencies(vec![100, 0]));
        assert_eq!(traffic.lately(&[one, two], 10), Latencies(vec![200, 1]));
        assert_eq!(traffic.since(&begin), Latencies(vec![200, 1]));
        // One begins anew: what it tells is not what happened since.
        traffic.hear(&report(1, &[3, 0], 0), SECOND);
        assert_eq!((traffic.since(&begin).count(), traffic.lately(&[one], 5).count()), (0, 0));
        traffic.hear(&report(1, &[4, 0], 0), SECOND);
        assert_eq!(traffic.lately(&[one], 5).count(), 1);
    }

    #[test]
    fn only_so_many_reports_are_remembered() {
        let mut traffic = Traffic::default();
        (0..100).for_each(|second| traffic.hear(&report(1, &[second], 0), SECOND));
        assert_eq!(traffic.latencies[&NodeId(1)].len(), REPORTS_MAX);
        assert_eq!(traffic.lately(&[NodeId(1)], 50).count(), REPORTS_MAX as u64 - 1);
    }
}
