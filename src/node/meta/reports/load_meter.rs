//! Measures this node's load in a sliding window: its processor time, and the work of the shards that it leads.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use nodenomad_machine::process::ProcessorSupply;
use nodenomad_model::id::{ReplicaId, ShardId};
use nodenomad_model::schedule::balance::split_points::{KEY_MAX_BYTES, Obstacle};
use nodenomad_model::schedule::balance::work::{self, Work};
use nodenomad_net::wire::{LoadReport, LoadSplitPoint, ProcessorUse, ShardWork, SplitObstacle};
use nodenomad_replication::replica::Replica;
use tokio::time::Instant;

const LOAD_WINDOW: Duration = Duration::from_millis(work::LOAD_WINDOW_MS);
/// The window also ends after this many reports, which can follow each other closely.
const INTERVALS_MAX: usize = 64;
/// Split points are reported for a shard with this share of the node's work, so for at most five.
const SPLIT_MIN_SHARE: f64 = 0.2;
/// They are not computed for less than this share of a processor, or of the quota if that is less.
const SPLIT_MIN_LOAD: f64 = 0.01;

/// The counters of a node at one moment.
#[derive(Clone, Copy)]
pub struct Reading {
    pub at: Instant,
    /// 0 if the system does not report it.
    pub cpu_ms: u64,
    /// The CPU time of each class of background work.
    pub background: [Duration; 4],
    pub supply: ProcessorSupply,
    pub gateway_requests: u64,
}

/// The work between two reports.
struct Interval {
    start: Reading,
    led: Vec<(ShardId, Work)>,
    /// The stale reads of followers.
    fixed: f64,
}

#[derive(Default)]
pub struct LoadMeter {
    last: Option<Reading>,
    /// The total work of each replica at the last report, and whether it was the leader.
    totals: BTreeMap<ReplicaId, (Work, bool)>,
    intervals: VecDeque<Interval>,
}

impl LoadMeter {
    /// Ends an interval, and returns the rates in the window.
    pub fn measure(&mut self, now: Reading, replicas: &[Arc<Replica>]) -> LoadReport {
        self.end_interval(now, replicas);
        let start = self.intervals[0].start;
        let seconds = (now.at - start.at).as_secs_f64().max(1.0);
        let per_s = 1.0 / seconds;
        let mut led: BTreeMap<ShardId, Work> = BTreeMap::new();
        for (shard, work) in self.intervals.iter().flat_map(|interval| &interval.led) {
            *led.entry(*shard).or_default() += work.scaled(per_s);
        }
        let led_work: f64 = led.values().map(|work| work.of_leader()).sum();
        let gateways = work::of_gateway(now.gateway_requests.saturating_sub(start.gateway_requests));
        let fixed_work = per_s * self.intervals.iter().fold(gateways, |sum, interval| sum + interval.fixed);
        let rate = |start_ms: u64, now_ms: u64| now_ms.saturating_sub(start_ms) as f64 / 1e3 * per_s;
        let capacity = now.supply.capacity;
        let used = if now.cpu_ms == 0 { led_work + fixed_work } else { rate(start.cpu_ms, now.cpu_ms) };
        let idle = now.supply.unused_since(&start.supply, seconds);
        let split_from = (led_work * SPLIT_MIN_SHARE).max(capacity.min(1.0) * SPLIT_MIN_LOAD);
        let of_shard = |(shard, work): (ShardId, Work)| {
            let hot =
                replicas.iter().take_while(|_| work.of_leader() >= split_from).find(|it| it.shard == shard);
            ShardWork {
                shard: shard.0,
                following: work.following as f32,
                leading: work.leading as f32,
                ..hot.map(|replica| with_split_points(replica)).unwrap_or_default()
            }
        };
        let [flush, compaction, copy, maintenance] = [0, 1, 2, 3]
            .map(|n| now.background[n].saturating_sub(start.background[n]).div_f64(seconds).as_secs_f32());
        LoadReport {
            processors: Some(ProcessorUse {
                capacity: capacity as f32,
                used: used as f32,
                idle: idle as f32,
                flush,
                compaction,
                copy,
                maintenance,
            }),
            fixed_work: fixed_work as f32,
            // All stores share one budget.
            is_throttling: replicas.first().is_some_and(|it| it.store.budget().throttled_for().is_some()),
            shards: led.into_iter().map(of_shard).collect(),
        }
    }

    fn end_interval(&mut self, now: Reading, replicas: &[Arc<Replica>]) {
        let mut interval =
            Interval { start: self.last.replace(now).unwrap_or(now), led: Vec::new(), fixed: 0.0 };
        let before = std::mem::take(&mut self.totals);
        for replica in replicas.iter().filter(|replica| replica.shard != ShardId::META) {
            let total = replica.counts.served().work();
            let leads = replica.group.leadership().here;
            self.totals.insert(replica.id, (total, leads));
            let (earlier, has_led) = before.get(&replica.id).copied().unwrap_or_default();
            let work = Work {
                following: (total.following - earlier.following).max(0.0),
                leading: (total.leading - earlier.leading).max(0.0),
            };
            if work == Work::default() {
                replica.key_sample.expire();
            } else if leads || has_led {
                interval.led.push((replica.shard, work));
            } else {
                interval.fixed += work.leading;
            }
        }
        self.intervals.push_back(interval);
        while self.intervals.len() > INTERVALS_MAX
            || self.intervals.get(1).is_some_and(|second| now.at - second.start.at >= LOAD_WINDOW)
        {
            self.intervals.pop_front();
        }
    }
}

fn with_split_points(replica: &Replica) -> ShardWork {
    let obstacle = match replica.split_points() {
        Ok(points) => {
            let mut sampled = replica.requested_keys();
            sampled.sort_unstable();
            let points = points.iter().map(|it| {
                let next = sampled.get(sampled.partition_point(|key| *key < it.key)).unwrap_or(&it.key);
                let sampled_key = next.to_bytes().slice(..next.as_bytes().len().min(KEY_MAX_BYTES));
                LoadSplitPoint { key: it.key.to_bytes(), below: it.below as f32, sampled_key }
            });
            return ShardWork { split_points: points.collect(), ..ShardWork::default() };
        }
        Err(Obstacle::InMemory) => SplitObstacle::ObstacleInMemory,
        Err(Obstacle::HotKey) => SplitObstacle::ObstacleHotKey,
        Err(Obstacle::MovingKeys) => SplitObstacle::ObstacleMovingKeys,
        Err(Obstacle::Transactions) => SplitObstacle::ObstacleTransactions,
    };
    ShardWork { obstacle: obstacle.into(), ..ShardWork::default() }
}
