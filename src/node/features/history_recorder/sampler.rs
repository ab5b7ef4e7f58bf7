//! Turns the node's cumulative counters into the load of each step, and notices leader changes.
//!
//! The samplers only read counters that requests maintain anyway. They do not wake a sleeping shard.

use std::collections::BTreeMap;
use std::sync::Arc;

use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::reports::latency;
use nodenomad_model::reports::load_history::SHARD_RESOLUTIONS;
use nodenomad_model::reports::timeline::leader_event;
use nodenomad_model::wire::{LoadStep, TimelineEvent};
use nodenomad_net::wire::NodeStatus;
use nodenomad_replication::replica::Replica;
use tokio::time::Instant;

use crate::counters::request_metrics::RequestMetrics;

/// The failures that count as errors. The others are redirects, or mistakes of the caller.
const ERRORS: [&str; 5] = ["busy", "timeout", "unknown", "internal", "full"];

/// A reading of the node's counters, which count from the start of the process.
pub(super) struct NodeReading {
    /// The cluster's time of the reading.
    pub at_ms: u64,
    /// Durations come from the monotonic clock, so that a jump of the time does not distort rates.
    taken: Instant,
    totals: LoadStep,
}

impl NodeReading {
    pub fn new(at_ms: u64, requests: &RequestMetrics, status: &NodeStatus) -> NodeReading {
        let histogram = |operations: [&str; 2]| {
            let mut sum = Vec::new();
            for (_, seconds) in requests.seconds().filter(|(name, _)| operations.contains(name)) {
                latency::add(&mut sum, &seconds.counts().collect::<Vec<_>>());
            }
            sum
        };
        let errors = requests.failures().filter(|(name, _)| ERRORS.contains(&name.as_str()));
        let totals = LoadStep {
            errors: errors.map(|(_, count)| count).sum(),
            read_counts: histogram(["get", "range"]),
            write_counts: histogram(["write", "commit"]),
            cpu_ms: status.cpu_ms,
            memory_bytes: status.memory_bytes,
            used_bytes: status.disk_bytes.saturating_sub(status.free_bytes),
            free_bytes: status.free_bytes,
            replicas: status.replicas.len() as u64,
            leaders: status.replicas.iter().filter(|replica| replica.is_leader()).count() as u64,
            ..LoadStep::default()
        };
        NodeReading { at_ms, taken: Instant::now(), totals }
    }

    /// The load between an earlier reading and this one.
    pub fn since(&self, earlier: &NodeReading) -> LoadStep {
        let (now, before) = (&self.totals, &earlier.totals);
        let read_counts = latency::subtract(&now.read_counts, &before.read_counts);
        let write_counts = latency::subtract(&now.write_counts, &before.write_counts);
        LoadStep {
            covered_ms: (self.taken - earlier.taken).as_millis() as u64,
            reads: read_counts.iter().sum(),
            writes: write_counts.iter().sum(),
            errors: now.errors.saturating_sub(before.errors),
            cpu_ms: now.cpu_ms.saturating_sub(before.cpu_ms),
            read_counts,
            write_counts,
            ..*now
        }
    }
}

/// Follows the replicas of this node.
#[derive(Default)]
pub(super) struct ShardSampler(BTreeMap<ReplicaId, ReplicaTrack>);

struct ReplicaTrack {
    shard: ShardId,
    leader: Option<NodeId>,
    reads: u64,
    writes: u64,
    /// The load that is not stored yet, and the time at which it started.
    pending: Option<(u64, LoadStep)>,
}

impl ShardSampler {
    /// Measures the interval that started at `start_ms`. Returns an event for each shard whose leader this node has
    /// become.
    pub fn sample(
        &mut self,
        replicas: &[Arc<Replica>],
        start_ms: u64,
        now_ms: u64,
        lasted_ms: u64,
    ) -> Vec<TimelineEvent> {
        let mut events = Vec::new();
        for replica in replicas {
            let new = ReplicaTrack { shard: replica.shard, leader: None, reads: 0, writes: 0, pending: None };
            let (track, leadership) = (self.0.entry(replica.id).or_insert(new), replica.group.leadership());
            if let Some(leader) = leadership.node
                && track.leader != Some(leader)
            {
                let previous = track.leader.replace(leader);
                events.extend(leadership.here.then(|| leader_event(now_ms, replica.shard, leader, previous)));
            }
            let (reads, writes) = (replica.counts.read_seconds.count(), replica.counts.write_seconds.count());
            let load = LoadStep {
                covered_ms: if leadership.here { lasted_ms } else { 0 },
                reads: reads.saturating_sub(std::mem::replace(&mut track.reads, reads)),
                writes: writes.saturating_sub(std::mem::replace(&mut track.writes, writes)),
                ..LoadStep::default()
            };
            if load != LoadStep::default() {
                let load = LoadStep { used_bytes: replica.store.stats().live_bytes, ..load };
                track.pending.get_or_insert((start_ms, LoadStep::default())).1.add_later(&load);
            }
        }
        events
    }

    /// Returns the load to store, and stops following removed replicas. The load of an idle shard is returned only at
    /// the end of its step, so that idle shards cause few writes.
    pub fn take(&mut self, replicas: &[Arc<Replica>], now_ms: u64) -> Vec<(Option<ShardId>, u64, LoadStep)> {
        let step_ms = SHARD_RESOLUTIONS[0].step_ms;
        let is_due = |(start_ms, load): &mut (u64, LoadStep)| {
            load.reads + load.writes > 0 || *start_ms / step_ms != now_ms / step_ms
        };
        let due = self.0.values_mut().filter_map(|track| {
            let (start_ms, load) = track.pending.take_if(is_due)?;
            Some((Some(track.shard), start_ms, load))
        });
        let due = due.collect();
        self.0 = replicas.iter().filter_map(|replica| self.0.remove_entry(&replica.id)).collect();
        due
    }
}
