//! The load reports, which travel in each status report and become the facts of
//! [`nodenomad_model::schedule::balance`], and the planner's notes, which are among the observations of the meta leader.

use std::collections::BTreeMap;

use nodenomad_model::data::key::Key;
use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_model::schedule::balance::split_points::{Obstacle, QUANTILES, SplitPoint};
use nodenomad_model::schedule::balance::work::{Processors, Work};
use nodenomad_model::schedule::balance::{Facts, NodeFacts, Note, ShardFacts};
use nodenomad_net::scheduler::WorkClass;
use nodenomad_net::wire::{BalanceNote, LoadReport, ShardWork, SplitObstacle};
use tokio::time::Instant;

use super::leaders::LeaderReport;
use super::load_meter::Reading;
use super::{NodeReports, SILENT_AFTER};

/// Maximum number of notes that are kept.
const NOTES_MAX: usize = 256;
/// Maximum number of shards whose split points a monitor receives.
const MONITORED_SHARDS_MAX: usize = 8;

impl NodeReports {
    /// Measures the load that this node's next reports carry.
    pub(super) fn measure_load(&self) {
        let sources = &self.own.sources;
        let http_requests: u64 = sources.requests.http.responses().map(|(_, count)| count).sum();
        let replicas = sources.shards.all();
        // All stores share one scheduler.
        let charged = |class| replicas.first().map(|it| it.store.lane(class).charged()).unwrap_or_default();
        let reading = Reading {
            at: Instant::now(),
            cpu_ms: (sources.used)().cpu_ms,
            background: WorkClass::ALL.map(charged),
            supply: (sources.processor_supply)(),
            gateway_requests: sources.requests.redis.commands() + http_requests,
        };
        let report = self.own.load_meter.lock().measure(reading, &replicas);
        if let Some(processors) = report.processors.filter(|it| it.capacity > 0.0) {
            sources.shards.heartbeat().distances.set_utilization(processors.used / processors.capacity);
        }
        *self.own.load.lock() = report;
    }

    /// Records the load of a node whose report has just been recorded.
    pub fn record_load(&self, node: NodeId, load: Option<LoadReport>) {
        let mut received = self.received.lock();
        match load.filter(|_| received.nodes.contains_key(&node)) {
            Some(load) => received.loads.insert(node, load),
            None => received.loads.remove(&node),
        };
    }

    /// Returns the measurements of the nodes that are not silent. There is no load while one of them reports none.
    pub fn load_facts(&self, term: u64, leaders: &BTreeMap<ShardId, LeaderReport<'_>>) -> Facts {
        let received = self.received_in(term);
        let mut facts = Facts::default();
        for (shard, seen) in leaders.iter().filter(|(shard, _)| **shard != ShardId::META) {
            let idle = ShardFacts {
                leader: seen.leader,
                work: Work::default(),
                per_s: received.traffic.per_s(seen.leader, *shard, ReplicaId(seen.status.replica)),
                live_bytes: (seen.status.birth == 0 && !seen.status.has_foreign).then_some(seen.status.bytes),
                split_points: Ok(Vec::new()),
                region: None,
            };
            facts.shards.insert(*shard, idle);
        }
        let current = received.nodes.iter().filter(|(_, (at, _))| at.elapsed() <= SILENT_AFTER);
        let loads: Option<Vec<_>> =
            current.map(|(node, _)| Some((*node, received.loads.get(node)?))).collect();
        for (node, load) in loads.unwrap_or_default() {
            let Some(reported) = load.processors.filter(|it| it.capacity > 0.0) else { continue };
            let processors = Processors {
                capacity: reported.capacity.into(),
                used: reported.used.into(),
                idle: reported.idle.into(),
            };
            let fixed_work = load.fixed_work.into();
            facts.nodes.insert(node, NodeFacts { processors, fixed_work, is_throttling: load.is_throttling });
            for reported in &load.shards {
                let Some(shard) = facts.shards.get_mut(&ShardId(reported.shard)) else { continue };
                // After a transfer, the old and the new leader each report a part.
                shard.work += Work { following: reported.following.into(), leading: reported.leading.into() };
                if shard.leader == node {
                    shard.split_points = split_points(reported);
                }
            }
        }
        facts
    }

    /// Returns the reports of the shards with the most work, the busiest first.
    pub fn busiest_shards(&self) -> Vec<ShardWork> {
        let Some(received) = self.received_as_leader() else { return Vec::new() };
        let current = received.nodes.iter().filter(|(_, (at, _))| at.elapsed() <= SILENT_AFTER);
        let loads = current.filter_map(|(node, _)| received.loads.get(node));
        let mut shards: Vec<&ShardWork> = loads.flat_map(|load| &load.shards).collect();
        shards.sort_by(|a, b| (b.following + b.leading).total_cmp(&(a.following + a.leading)));
        shards.into_iter().take(MONITORED_SHARDS_MAX).cloned().collect()
    }

    /// Sets what the planner has concluded in `term`.
    pub fn set_balance_notes(&self, term: u64, notes: Vec<Note>) {
        let mut received = self.received.lock();
        if received.term == term {
            received.balance_notes = notes.into_iter().take(NOTES_MAX).collect();
        }
    }

    /// Returns the planner's notes, or none if this node has lost the leadership in which it made them.
    pub fn planner_notes(&self) -> Vec<Note> {
        self.received_as_leader().map_or(Vec::new(), |received| received.balance_notes.clone())
    }

    /// Returns [`Self::planner_notes`] in their wire format.
    pub fn balance_notes(&self) -> Vec<BalanceNote> {
        let notes = self.planner_notes().into_iter().map(|note| BalanceNote {
            node: note.node.0,
            shard: note.shard.map_or(0, |shard| shard.0),
            text: note.text,
            needs_nodes: note.needs_nodes,
        });
        notes.collect()
    }
}

fn split_points(reported: &ShardWork) -> Result<Vec<SplitPoint>, Obstacle> {
    let points = reported.split_points.iter().take(QUANTILES).filter_map(|point| {
        Some(SplitPoint { key: Key::from_internal(point.key.clone()).ok()?, below: point.below.into() })
    });
    match reported.obstacle() {
        SplitObstacle::ObstacleNone => Ok(points.collect()),
        SplitObstacle::ObstacleInMemory => Err(Obstacle::InMemory),
        SplitObstacle::ObstacleHotKey => Err(Obstacle::HotKey),
        SplitObstacle::ObstacleMovingKeys => Err(Obstacle::MovingKeys),
        SplitObstacle::ObstacleTransactions => Err(Obstacle::Transactions),
    }
}
