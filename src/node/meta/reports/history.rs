//! A time series of recent cluster activity for monitoring, with one sample per second: request latency
//! histograms, leader changes, and nodes that became silent.
//!
//! The meta leader builds the series from the status reports and keeps it in memory only, so a new leader
//! starts empty. Samples and events are numbered, so that a client can request only those after the last one
//! it has.
//!
//! Everything that a node counted between two reports goes into one sample, the one during which the later
//! report arrived. Memory use is bounded. Activity during a period without a meta leader is not recorded.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::reports::latency;
use nodenomad_net::wire::{Event, EventKind, LoadSample, NodeLoad, NodeStatus};
use tokio::time::Instant;

/// Maximum number of samples kept: one hour.
const SAMPLES_MAX: usize = 3600;
/// Maximum number of events kept.
const EVENTS_MAX: usize = 1000;
/// Maximum number of shards whose leader is tracked.
const SHARDS_MAX: usize = 100_000;

/// The cluster's activity since this node became the leader of the meta shard.
#[derive(Default)]
pub struct ActivityHistory {
    samples: VecDeque<LoadSample>,
    events: VecDeque<Event>,
    /// The numbers of the last sample and the last event.
    last_sample: u64,
    last_event: u64,
    nodes: BTreeMap<NodeId, NodeCounters>,
    leaders: BTreeMap<ShardId, (u64, NodeId)>,
    sample_ended_at: Option<Instant>,
}

/// The counters in a node's last report, and the node's activity since the last sample.
struct NodeCounters {
    at: Instant,
    all_counts: Vec<u64>,
    write_counts: Vec<u64>,
    reads_since: Vec<u64>,
    writes_since: Vec<u64>,
    cpu_ms: u64,
    cpu_permille: u64,
    clock_ahead_ms: i64,
    redis_commands: u64,
    redis_per_s: u64,
    is_silent: bool,
}

impl ActivityHistory {
    /// Records a report that was made `elapsed` after the previous one. `now_ms` is this node's clock.
    pub fn record(&mut self, status: &NodeStatus, elapsed: Duration, now_ms: u64) {
        let node = NodeId(status.node);
        for replica in status.replicas.iter().filter(|replica| replica.is_leader()) {
            self.record_leader(ShardId(replica.shard), replica.term, node, now_ms);
        }
        let before = self.nodes.remove(&node);
        if before.as_ref().is_some_and(|before| before.is_silent) {
            self.record_event(
                Event { kind: EventKind::EventBack.into(), node: node.0, ..Event::default() },
                now_ms,
            );
        }
        self.nodes.insert(node, NodeCounters::new(status, before, elapsed, now_ms));
    }

    /// Ends the current sample. Called about once per second. Returns the nodes that became silent during the
    /// sample.
    pub fn end_sample(&mut self, silent_after: Duration, now_ms: u64) -> Vec<NodeId> {
        let duration =
            self.sample_ended_at.replace(Instant::now()).map(|sample_ended_at| sample_ended_at.elapsed());
        let mut sample = LoadSample { at_ms: now_ms, ..LoadSample::default() };
        for counters in self.nodes.values_mut() {
            latency::add(&mut sample.read_counts, &std::mem::take(&mut counters.reads_since));
            latency::add(&mut sample.write_counts, &std::mem::take(&mut counters.writes_since));
        }
        if let Some(duration) = duration.filter(|duration| !duration.is_zero()) {
            self.last_sample += 1;
            (sample.number, sample.lasted_ms) = (self.last_sample, duration.as_millis() as u64);
            push_bounded(&mut self.samples, sample, SAMPLES_MAX);
        }
        let mut silent = Vec::new();
        for (node, counters) in &mut self.nodes {
            if !counters.is_silent && counters.at.elapsed() > silent_after {
                counters.is_silent = true;
                silent.push(*node);
            }
        }
        for node in &silent {
            self.record_event(
                Event { kind: EventKind::EventSilent.into(), node: node.0, ..Event::default() },
                now_ms,
            );
        }
        silent
    }

    /// Returns the samples and events after the given numbers, oldest first.
    pub fn since(&self, sample: u64, event: u64) -> (Vec<LoadSample>, Vec<Event>) {
        let samples = self.samples.iter().filter(|one| one.number > sample).cloned();
        let events = self.events.iter().filter(|one| one.number > event).copied();
        (samples.collect(), events.collect())
    }

    /// Returns each node's CPU usage, clock offset and rate of Redis commands.
    pub fn node_loads(&self) -> Vec<NodeLoad> {
        let load = |(node, counters): (&NodeId, &NodeCounters)| NodeLoad {
            node: node.0,
            cpu_permille: counters.cpu_permille,
            clock_ahead_ms: counters.clock_ahead_ms,
            redis_per_s: counters.redis_per_s,
        };
        self.nodes.iter().map(load).collect()
    }

    /// Records a node's claim to lead a shard.
    fn record_leader(&mut self, shard: ShardId, term: u64, node: NodeId, now_ms: u64) {
        let before = self.leaders.get(&shard).copied();
        if before.is_some_and(|(known, _)| known >= term)
            || before.is_none() && self.leaders.len() >= SHARDS_MAX
        {
            return;
        }
        self.leaders.insert(shard, (term, node));
        if let Some((_, node_before)) = before.filter(|(_, before)| *before != node) {
            let (shard, node, node_before) = (shard.0, node.0, node_before.0);
            let kind = EventKind::EventLeader.into();
            self.record_event(Event { kind, shard, node, node_before, ..Event::default() }, now_ms);
        }
    }

    fn record_event(&mut self, event: Event, at_ms: u64) {
        self.last_event += 1;
        push_bounded(&mut self.events, Event { number: self.last_event, at_ms, ..event }, EVENTS_MAX);
    }
}

impl NodeCounters {
    fn new(
        status: &NodeStatus,
        before: Option<NodeCounters>,
        elapsed: Duration,
        now_ms: u64,
    ) -> NodeCounters {
        let (at, all_counts) = (Instant::now(), status.latency_counts.clone());
        let write_counts = status.write_latency_counts.clone();
        let cpu_ms = status.cpu_ms;
        let clock_ahead_ms = status.wall_ms as i64 - now_ms as i64;
        let redis_commands = status.redis.as_ref().map_or(0, |redis| redis.commands);
        let (mut reads_since, mut writes_since, mut cpu_permille, mut redis_per_s) =
            (Vec::new(), Vec::new(), 0, 0);
        if let Some(before) = before {
            (reads_since, writes_since) = (before.reads_since, before.writes_since);
            // If the node restarted, the differences are unknown and count as zero.
            let all = latency::between(&before.all_counts, &all_counts).unwrap_or_default();
            let writes = latency::between(&before.write_counts, &write_counts).unwrap_or_default();
            latency::add(&mut reads_since, &latency::subtract(&all, &writes));
            latency::add(&mut writes_since, &writes);
            let per_s = |more: u64| more * 1000 / (elapsed.as_millis() as u64).max(1);
            cpu_permille = per_s(cpu_ms.saturating_sub(before.cpu_ms));
            redis_per_s = per_s(redis_commands.saturating_sub(before.redis_commands));
        }
        NodeCounters {
            at,
            all_counts,
            write_counts,
            reads_since,
            writes_since,
            cpu_ms,
            cpu_permille,
            clock_ahead_ms,
            redis_commands,
            redis_per_s,
            is_silent: false,
        }
    }
}

fn push_bounded<T>(all: &mut VecDeque<T>, one: T, capacity: usize) {
    if all.len() == capacity {
        all.pop_front();
    }
    all.push_back(one);
}

#[cfg(test)]
mod tests {
    use super::*;
    use nodenomad_net::wire::{RedisStatus, ReplicaStatus};

    const SECOND: Duration = Duration::from_secs(1);
    const SILENT_AFTER: Duration = Duration::from_secs(4);

    fn status(node: u64, all: &[u64], writes: &[u64], cpu_ms: u64) -> NodeStatus {
        NodeStatus {
            node,
            latency_counts: all.to_vec(),
            write_latency_counts: writes.to_vec(),
            cpu_ms,
            wall_ms: 1007,
            redis: Some(RedisStatus { commands: 40 * cpu_ms, ..RedisStatus::default() }),
            ..NodeStatus::default()
        }
    }

    #[tokio::test(start_paused = true)]
    async fn sample_sums_the_counter_differences_of_all_nodes() {
        let mut history = ActivityHistory::default();
        for (second, reads) in [0, 10, 30].into_iter().enumerate() {
            for node in [1, 2] {
                let status = status(node, &[reads, 2 * reads], &[0, reads], 250 * second as u64);
                history.record(&status, SECOND, 1000);
            }
            history.end_sample(SILENT_AFTER, 1000);
            tokio::time::advance(SECOND).await;
        }
        let (samples, events) = history.since(0, 0);
        let counts: Vec<_> =
            samples.iter().map(|m| (m.number, &m.read_counts[..], &m.write_counts[..])).collect();
        assert_eq!(counts, [(1, &[20, 20][..], &[0, 20][..]), (2, &[40, 40], &[0, 40])]);
        assert!(events.is_empty() && samples[1].lasted_ms == 1000);
        assert_eq!(history.since(1, 0).0.len(), 1, "only new samples are returned");
        let load = history.node_loads()[0];
        assert_eq!((load.cpu_permille, load.clock_ahead_ms, load.redis_per_s), (250, 7, 10_000));
        // One node restarts, so its counters do not give the activity since its last report. The other node
        // does not report.
        history.record(&status(1, &[5], &[5], 0), SECOND, 1000);
        history.end_sample(SILENT_AFTER, 1000);
        assert_eq!(history.since(2, 0).0[0].read_counts.iter().sum::<u64>(), 0);
        // Two reports arrive in one sample, and the second counts a write that its total does not include
        // yet.
        tokio::time::advance(SECOND).await;
        history.record(&status(1, &[8], &[5], 0), SECOND, 1000);
        history.record(&status(1, &[10, 0], &[5, 1], 0), SECOND, 1000);
        history.end_sample(SILENT_AFTER, 1000);
        let last = &history.since(3, 0).0[0];
        assert_eq!((&last.read_counts[..], &last.write_counts[..]), (&[5, 0][..], &[0, 1][..]));
    }

    #[tokio::test(start_paused = true)]
    async fn leader_changes_and_silent_nodes_are_reported_once() {
        let mut history = ActivityHistory::default();
        let mut leads = |node, term| {
            let replica =
                ReplicaStatus { shard: 3, state: "leader".into(), term, ..ReplicaStatus::default() };
            history.record(&NodeStatus { node, replicas: vec![replica], ..NodeStatus::default() }, SECOND, 5);
        };
        for (node, term) in [(1, 2), (2, 3), (1, 2), (2, 4)] {
            leads(node, term);
        }
        tokio::time::advance(5 * SECOND).await;
        leads(2, 4);
        for _ in 0..3 {
            history.end_sample(SILENT_AFTER, 6);
        }
        history.record(&status(1, &[], &[], 0), SECOND, 7);
        let events: Vec<_> =
            history.since(0, 0).1.iter().map(|e| (e.kind(), e.shard, e.node, e.node_before)).collect();
        let expected = [
            (EventKind::EventLeader, 3, 2, 1),
            (EventKind::EventSilent, 0, 1, 0),
            (EventKind::EventBack, 0, 1, 0),
        ];
        assert_eq!(events, expected);
    }

    #[test]
    fn history_is_bounded() {
        let mut all = VecDeque::new();
        (0..10).for_each(|n| push_bounded(&mut all, n, 3));
        assert_eq!(all, [7, 8, 9]);
    }
}
