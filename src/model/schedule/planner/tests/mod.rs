//! Runs the planner on modeled clusters, whose clients send as much as the busiest node can serve.

mod balancing;
mod growth;
mod rules;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

use prost::Message;

use super::*;
use crate::data::collection::rng::Rng;
use crate::data::key::KeyRange;
use crate::id::{NodeId, ReplicaId};
use crate::jobs::job::migration;
use crate::metadata::map::{NodeState, Replica, Role};
use crate::metadata::system::SystemKey;
use crate::schedule::balance::split_points::QUANTILES;
use crate::schedule::balance::work::{Processors, Work};
use crate::schedule::balance::{NodeFacts, ShardFacts};
use crate::schedule::placement::tests::cluster::Cluster;
use crate::wire::JobRecord;

const MIB: u64 = 1 << 20;
const KEYS: u64 = 600_000_000;
const PUTS: Work = Work { following: 1.0, leading: 1.1 };
const GETS: Work = Work { following: 0.0, leading: 1.0 };

fn key(number: u64) -> Key {
    Key::from_name(format!("{number:09}").as_bytes()).unwrap()
}

fn number(key: &Key) -> u64 {
    str::from_utf8(key.name()).unwrap().parse().unwrap()
}

/// A migration that the planner has started.
#[derive(Debug)]
struct Migration {
    proposal: Proposal,
    source: NodeId,
    sender: NodeId,
    bytes: u64,
    period_ms: Range<u64>,
}

struct Model {
    cluster: Cluster,
    leaders: BTreeMap<ShardId, NodeId>,
    quotas: BTreeMap<u64, f64>,
    cost: Work,
    /// The requests are spread evenly over these keys.
    hot: Range<u64>,
    /// The use of the busiest node's quota.
    peak_use: f64,
    /// The largest relative error of a measurement.
    noise: f64,
    adjust: fn(&mut Facts),
    planner: Planner,
    limits: Limits,
    /// The number of shards below which the small size limit applies, and above which large shards merge.
    needed_shards: usize,
    /// 0 if migrations take no time.
    copy_ms_per_mib: u64,
    now_ms: u64,
    rng: Rng,
    migrations: Vec<Migration>,
    /// The running migrations, by their position in `migrations`.
    jobs: BTreeMap<usize, JobRecord>,
    /// The numbers of all executed steps, and of the splits and the merges among them.
    steps: usize,
    splits: usize,
    merges: usize,
}

impl Model {
    /// The nodes are in `zones` zones, and the shards are spread over the first `holders`.
    fn spread(nodes: u64, zones: u64, shards: u64, holders: u64) -> Model {
        let mut cluster = Cluster::single_node(shards);
        (1..=nodes).for_each(|n| cluster.join(n, &format!("z{}", n % zones)));
        cluster.settings.merge_after_ms = 0;
        let mut leaders = BTreeMap::new();
        for (n, shard) in (0..).zip(cluster.shards.values_mut().skip(1)) {
            let replica = |r| Replica {
                id: ReplicaId((1 << 40) + n * 3 + r),
                node: NodeId((n + r) % holders + 1),
                role: Role::Voter,
            };
            shard.replicas = (0..3).map(replica).collect();
            shard.range = KeyRange::new(key(KEYS * n / shards), Some(key(KEYS * (n + 1) / shards)));
            shard.by_itself = true;
            leaders.insert(shard.id, shard.replicas[0].node);
            cluster.liveness.stored_bytes.insert(shard.id, 8 * MIB);
        }
        Model {
            cluster,
            leaders,
            quotas: BTreeMap::new(),
            cost: PUTS,
            hot: 0..KEYS,
            peak_use: 0.98,
            noise: 0.0,
            adjust: |_| {},
            planner: Planner::default(),
            limits: Limits::NONE,
            needed_shards: 0,
            copy_ms_per_mib: 0,
            now_ms: 0,
            rng: Rng::new(1),
            migrations: Vec::new(),
            jobs: BTreeMap::new(),
            steps: 0,
            splits: 0,
            merges: 0,
        }
    }

    fn new(nodes: u64, cost: Work) -> Model {
        Model { cost, ..Model::spread(nodes, 1, 1, 3) }
    }

    fn keys(&self, shard: ShardId) -> Range<u64> {
        let range = &self.cluster.shards[&shard].range;
        number(&range.start)..number(range.end.as_ref().unwrap())
    }

    fn requested(&self, shard: ShardId) -> (Range<u64>, f64) {
        let keys = self.keys(shard);
        let keys = keys.start.max(self.hot.start)..keys.end.min(self.hot.end);
        let share = keys.end.saturating_sub(keys.start) as f64 / (self.hot.end - self.hot.start) as f64;
        (keys, share)
    }

    fn quota(&self, node: NodeId) -> f64 {
        self.quotas.get(&node.0).copied().unwrap_or(0.2)
    }

    fn per_node(&self, of: impl Fn(ShardId, NodeId) -> f64) -> BTreeMap<NodeId, f64> {
        let members = self.cluster.nodes.values().filter(|node| node.state == NodeState::Member);
        let mut sums: BTreeMap<NodeId, f64> = members.map(|node| (node.id, 0.0)).collect();
        for shard in self.cluster.shards.values().skip(1) {
            shard.replicas.iter().for_each(|it| *sums.entry(it.node).or_default() += of(shard.id, it.node));
        }
        sums
    }

    fn loads(&self) -> BTreeMap<NodeId, f64> {
        self.per_node(|shard, node| {
            let work = if self.leaders[&shard] == node { self.cost.of_leader() } else { self.cost.following };
            work * self.requested(shard).1 / self.quota(node)
        })
    }

    /// The throughput, as a share of that of a perfect balance.
    fn efficiency(&self) -> f64 {
        let loads = self.loads();
        let quota: f64 = loads.keys().map(|node| self.quota(*node)).sum();
        (self.cost.leading + 3.0 * self.cost.following) / quota / loads.into_values().fold(0.0, f64::max)
    }

    fn fullest(&self) -> f64 {
        let bytes = self.per_node(|shard, _| self.cluster.liveness.stored_bytes[&shard] as f64);
        bytes.values().copied().fold(0.0, f64::max) * bytes.len() as f64 / bytes.values().sum::<f64>()
    }

    fn facts(&mut self) -> Facts {
        let loads = self.loads();
        let rate = self.peak_use / loads.values().copied().fold(0.0, f64::max);
        let mut facts = Facts::default();
        for (node, load) in loads {
            let processors =
                Processors { capacity: self.quota(node), used: load * rate * self.quota(node), idle: 9.0 };
            facts.nodes.insert(node, NodeFacts { processors, ..NodeFacts::default() });
        }
        for (shard, leader) in &self.leaders {
            let (keys, share) = self.requested(*shard);
            let error = 1.0 + self.noise * (self.rng.below(2001) as f64 / 1000.0 - 1.0);
            let points = (1..QUANTILES as u64).filter(|_| share > 0.01).map(|n| SplitPoint {
                key: key(keys.start + (keys.end - keys.start) * n / QUANTILES as u64),
                below: n as f64 / QUANTILES as f64,
            });
            let work = self.cost.scaled(share * rate * error);
            facts.shards.insert(
                *shard,
                ShardFacts {
                    leader: *leader,
                    work,
                    per_s: 0,
                    live_bytes: Some(self.cluster.liveness.stored_bytes[shard]),
                    split_points: Ok(points.collect()),
                    region: None,
                },
            );
        }
        for draining in self.cluster.nodes.keys() {
            let processors = Processors { capacity: self.quota(*draining), used: 0.0, idle: 9.0 };
            facts.nodes.entry(*draining).or_insert(NodeFacts { processors, ..NodeFacts::default() });
        }
        self.cluster.liveness.leaders.clone_from(&self.leaders);
        (self.adjust)(&mut facts);
        facts
    }

    fn map(&self) -> ShardMap {
        let mut map = self.cluster.map();
        for job in self.jobs.values() {
            map.set(&SystemKey::Job(ShardId(job.shard)).key(), Some(&job.encode_to_vec()), Timestamp(2))
                .unwrap();
        }
        map
    }

    fn with_inputs<T>(&mut self, read: impl FnOnce(Inputs<'_>) -> T) -> T {
        let map = self.map();
        let mut facts = self.facts();
        self.planner.complete(&mut facts, &map, self.now_ms);
        let Cluster { settings, liveness, .. } = &self.cluster;
        read(Inputs { map: &map, settings, liveness, facts: &facts })
    }

    /// Lets time pass, and executes one plan. Returns the number of planned steps for load and size and of those that were
    /// due, or `None` if balancing is waiting for a split or for reports.
    fn tick(&mut self, elapsed_ms: u64) -> Option<(usize, usize)> {
        self.now_ms += elapsed_ms;
        self.finish_migrations();
        if self.cluster.shards[&ShardId::META].replicas.len() < self.cluster.nodes.len() {
            while let Some(meta) = self.cluster.plan().into_iter().find(|it| it.shard == ShardId::META) {
                self.cluster.apply(&meta);
            }
        }
        let (map, facts) = (self.map(), self.facts());
        let reports = Reports {
            map: &map,
            settings: &self.cluster.settings,
            liveness: &self.cluster.liveness,
            facts,
            machines: vec![(0, 0); self.needed_shards],
            rates: BTreeMap::new(),
            round_trips: RoundTrips::new(),
            limits: self.limits,
            may_rebalance: true,
        };
        let plan = self.planner.plan(reports, self.now_ms);
        plan.announcements.iter().take(8).for_each(|text| println!("{}: {text}", self.now_ms));
        let planned = plan.notes.iter().flatten().filter(|note| note.cause.is_some()).count();
        let is_waiting = plan.notes.is_none() || !plan.splits.is_empty();
        let due = plan.announcements.len();
        self.execute(&map, plan);
        (!is_waiting).then_some((planned, due))
    }

    fn execute(&mut self, map: &ShardMap, plan: Plan) {
        self.steps += plan.transfers.len() + plan.splits.len();
        self.leaders.extend(plan.transfers.iter().map(|transfer| (transfer.shard, transfer.to)));
        // A shard has one job at a time.
        let mut changed = BTreeSet::new();
        for (shard, position) in plan.splits.into_iter().filter(|(shard, _)| changed.insert(*shard)) {
            let keys = self.keys(shard);
            let at = match position {
                SplitPosition::At(at) => number(&Key::from_internal(at).unwrap()),
                _ => keys.start.midpoint(keys.end),
            };
            self.split(shard, at);
        }
        if let Some((left, right)) = plan.merge {
            self.planner.record_merge(right, false);
            self.merge(left, right);
            changed.extend([left, right]);
        }
        for Move { proposal, .. } in plan.moves.into_iter().filter(|it| changed.insert(it.proposal.shard)) {
            let Some(proposed) =
                migration::Move::proposed(map, &proposal).filter(|_| proposal.shard != ShardId::META)
            else {
                self.cluster.apply(&proposal);
                continue;
            };
            let (index, shard) = (self.migrations.len(), proposal.shard);
            let bytes = self.cluster.liveness.stored_bytes[&shard];
            self.jobs.insert(index, proposed.job(index as u64 + 1, ReplicaId(1 << 50), 0, 0));
            self.steps += 1;
            self.migrations.push(Migration {
                source: self.cluster.shards[&shard].replica(proposal.remove.unwrap()).unwrap().node,
                sender: self.leaders[&shard],
                bytes,
                period_ms: self.now_ms..self.now_ms + bytes / MIB * self.copy_ms_per_mib,
                proposal,
            });
        }
        self.finish_migrations();
    }

    fn finish_migrations(&mut self) {
        self.jobs.retain(|index, _| {
            let Migration { proposal, source, period_ms, .. } = &self.migrations[*index];
            let is_running = self.now_ms < period_ms.end;
            if !is_running {
                self.cluster.apply(proposal);
                if self.leaders[&proposal.shard] == *source {
                    self.leaders.insert(proposal.shard, proposal.add.unwrap());
                }
            }
            is_running
        });
    }

    /// Lets five seconds pass, and then the time until balancing continues.
    fn round(&mut self) -> (usize, usize) {
        let mut delays_ms = [5000].into_iter().chain([1000; 1000]);
        delays_ms.find_map(|delay_ms| self.tick(delay_ms)).expect("balancing continues")
    }

    /// Returns the number of steps until nothing is planned, even after the planner's short timers have expired.
    fn converge(&mut self) -> usize {
        let (first, mut quiet_rounds) = (self.steps, 0);
        for _ in 0..1000 {
            let before = self.steps;
            let is_quiet = self.round().0 == 0 && self.steps == before && self.jobs.is_empty();
            quiet_rounds = if is_quiet { quiet_rounds + 1 } else { 0 };
            match quiet_rounds {
                1 => self.now_ms += 400_000,
                3 => return self.steps - first,
                _ => {}
            }
        }
        panic!("planning does not converge: {:?}", self.notes());
    }

    fn split(&mut self, id: ShardId, at: u64) {
        let keys = self.keys(id);
        assert!(keys.start < at && at < keys.end);
        self.splits += 1;
        let mut child = self.cluster.shards[&id].clone();
        child.id = ShardId(self.cluster.shards.keys().last().unwrap().0 + 1);
        child.range.start = key(at);
        self.cluster.shards.get_mut(&id).unwrap().range.end = Some(key(at));
        let sizes = &mut self.cluster.liveness.stored_bytes;
        let upper = sizes[&id] * (keys.end - at) / (keys.end - keys.start);
        sizes.extend([(id, sizes[&id] - upper), (child.id, upper)]);
        self.leaders.insert(child.id, self.leaders[&id]);
        self.cluster.shards.insert(child.id, child);
    }

    fn merge(&mut self, left: ShardId, right: ShardId) {
        self.cluster.shards.get_mut(&left).unwrap().range.end =
            self.cluster.shards.remove(&right).unwrap().range.end;
        let sizes = &mut self.cluster.liveness.stored_bytes;
        sizes.insert(left, sizes[&left] + sizes[&right]);
        self.leaders.remove(&right);
        self.steps += 1;
        self.merges += 1;
    }

    /// Plans with the default `merge_after_ms` until no merge has been made for four such periods.
    fn merge_all(&mut self, needed_shards: usize) {
        self.needed_shards = needed_shards;
        self.converge();
        let (splits, period_ms) = (self.splits, Settings::default().merge_after_ms);
        self.cluster.settings.merge_after_ms = period_ms;
        let (mut merged_ms, mut changed_ms) = (self.now_ms, 0);
        while self.now_ms - merged_ms < 4 * period_ms {
            let (steps, merges) = (self.steps, self.merges);
            let planned = self.round().0;
            merged_ms = if self.merges > merges { self.now_ms } else { merged_ms };
            changed_ms = if self.steps > steps || planned > 0 { self.now_ms } else { changed_ms };
            self.now_ms += if self.now_ms - changed_ms > 20_000 { 50_000 } else { 0 };
        }
        assert_eq!(self.splits, splits, "a merge has caused a split");
        self.cluster.settings.merge_after_ms = 0;
    }

    fn notes(&mut self) -> Vec<Note> {
        self.with_inputs(|inputs| balance::explain(inputs, &balance::plan(inputs, Limits::NONE)))
    }

    fn grown(cost: Work) -> Model {
        let mut model = Model::new(3, cost);
        model.converge();
        assert_eq!((model.leaders.len(), model.migrations.len()), (3, 0));
        assert!(model.efficiency() > 0.99);
        (4..=6).for_each(|n| model.cluster.join(n, "z0"));
        model
    }
}
