//! Runs the planner on modeled clusters, whose clients send as much as the busiest node can serve.

use std::collections::BTreeMap;
use std::ops::Range;

use super::split_points::{Obstacle, QUANTILES, SplitPoint};
use super::work::{Processors, Work};
use super::*;
use crate::clock::time::Timestamp;
use crate::data::collection::rng::Rng;
use crate::data::key::{Key, KeyRange};
use crate::id::{NodeId, ReplicaId, ShardId};
use crate::metadata::map::{NodeState, Replica, Role};
use crate::metadata::system::SystemKey;
use crate::schedule::placement::Limits;
use crate::schedule::placement::tests::cluster::Cluster;
use crate::wire::{JobPhase, JobRecord};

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
    schedule: Schedule,
    now_ms: u64,
    rng: Rng,
    moves: usize,
}

impl Model {
    /// The nodes are in `zones` zones, and the shards are spread over the first `holders`.
    fn spread(nodes: u64, zones: u64, shards: u64, holders: u64) -> Model {
        let mut cluster = Cluster::single_node(shards);
        (1..=nodes).for_each(|n| cluster.join(n, &format!("z{}", n % zones)));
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
            schedule: Schedule::default(),
            now_ms: 0,
            rng: Rng::new(1),
            moves: 0,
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
            shard.replicas.iter().for_each(|it| *sums.get_mut(&it.node).unwrap() += of(shard.id, it.node));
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
                    split_points: Ok(points.collect()),
                    region: None,
                },
            );
        }
        for draining in self.cluster.nodes.keys() {
            let processors = Processors { capacity: self.quota(*draining), used: 0.0, idle: 9.0 };
            facts.nodes.entry(*draining).or_insert(NodeFacts { processors, ..NodeFacts::default() });
        }
        (self.adjust)(&mut facts);
        facts
    }

    fn with_inputs<T>(&mut self, read: impl FnOnce(Inputs<'_>, &mut Schedule) -> T) -> T {
        let map = self.cluster.map();
        let mut facts = self.facts();
        self.schedule.complete(&mut facts, &map, self.now_ms);
        let Cluster { settings, liveness, .. } = &self.cluster;
        read(Inputs { map: &map, settings, liveness, facts: &facts }, &mut self.schedule)
    }

    /// Plans while the replicas of `shards` are being copied from n1 to `target`.
    fn plan_during_copies(&mut self, shards: &[u64], target: u64) -> Vec<Step> {
        self.with_inputs(|inputs, _| {
            let mut map = inputs.map.clone();
            for shard in shards.iter().copied().map(ShardId) {
                let remove = map.shard(shard).unwrap().replica_on(NodeId(1)).unwrap().id.0;
                let phase = JobPhase::JobLearn.into();
                let mut job = JobRecord { id: shard.0, shard: shard.0, remove, phase, ..Default::default() };
                job.add.get_or_insert_default().node = target;
                let record = prost::Message::encode_to_vec(&job);
                map.set(&SystemKey::Job(shard).key(), Some(&record), Timestamp(2)).unwrap();
            }
            plan(Inputs { map: &map, ..inputs }, Limits::NONE)
        })
    }

    /// Lets five seconds pass. Returns the number of planned steps, and of those that were due.
    fn round(&mut self, limits: Limits) -> (usize, usize) {
        self.now_ms += 5000;
        let now_ms = self.now_ms;
        let (planned, due) = self.with_inputs(|inputs, schedule| {
            let all = plan(inputs, limits);
            explain(inputs, &all)
                .iter()
                .take(all.len().min(8))
                .for_each(|note| println!("{now_ms}: {}", note.text));
            (all.len(), schedule.due(inputs, &all, now_ms))
        });
        for step in &due {
            let keys = self.keys(step.shard);
            match &step.action {
                Action::Transfer(transfer) => _ = self.leaders.insert(step.shard, transfer.to),
                Action::Move(proposal) => {
                    self.cluster.apply(proposal);
                    self.moves += 1;
                    self.elect(step.shard);
                }
                Action::Split(keys) => keys.iter().rev().for_each(|key| self.split(step.shard, number(key))),
                Action::Halve => self.split(step.shard, keys.start.midpoint(keys.end)),
                Action::CloseUndoWindow => unreachable!(),
            }
        }
        (planned, due.len())
    }

    /// A leader that leaves hands over to one of the old voters.
    fn elect(&mut self, id: ShardId) {
        let shard = &self.cluster.shards[&id];
        if shard.replica_on(self.leaders[&id]).is_none() {
            self.leaders.insert(id, shard.replicas[0].node);
        }
    }

    fn split(&mut self, id: ShardId, at: u64) {
        let keys = self.keys(id);
        assert!(keys.start < at && at < keys.end);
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

    /// Returns the number of steps until nothing is planned.
    fn converge(&mut self) -> usize {
        let mut steps = 0;
        for _ in 0..1000 {
            match self.round(Limits::NONE) {
                (0, _) => return steps,
                (_, due) => steps += due,
            }
        }
        panic!("planning does not converge: {:?}", self.notes());
    }

    fn merge_all(&mut self, needed_shards: usize) {
        let limits = MergeLimits { needed_shards, split_bytes: &|_| 8 << 30, can_link: &|_| true };
        // The waiting periods begin at slightly different times.
        let mut began = Rng::new(self.rng.below(u64::MAX));
        while let Some(pair @ (left, right)) = self.with_inputs(|inputs, _| {
            let mut pairs = merge_candidates(inputs, limits);
            pairs.sort_by_cached_key(|pair| (waiting_periods(inputs, *pair), began.below(1000)));
            pairs.into_iter().find(|pair| is_worth_merging(inputs, *pair))
        }) {
            while self.with_inputs(|inputs, _| needs_colocation(inputs, pair)) {
                let proposal = self.with_inputs(|inputs, _| colocating_move(inputs, pair)).unwrap();
                self.cluster.apply(&proposal);
                self.elect(proposal.shard);
            }
            self.cluster.shards.get_mut(&left).unwrap().range.end =
                self.cluster.shards.remove(&right).unwrap().range.end;
            let sizes = &mut self.cluster.liveness.stored_bytes;
            sizes.insert(left, sizes[&left] + sizes[&right]);
            self.leaders.remove(&right);
            let shards = self.leaders.len();
            self.converge();
            assert_eq!(self.leaders.len(), shards, "a merge has caused a split");
        }
    }

    fn notes(&mut self) -> Vec<Note> {
        self.with_inputs(|inputs, _| explain(inputs, &plan(inputs, Limits::NONE)))
    }

    fn grown(cost: Work) -> Model {
        let mut model = Model::new(3, cost);
        model.converge();
        assert_eq!((model.leaders.len(), model.moves), (3, 0));
        assert!(model.efficiency() > 0.99);
        (4..=6).for_each(|n| model.cluster.join(n, "z0"));
        model
    }
}

#[test]
fn three_more_nodes_take_half_of_the_load_with_three_moves() {
    for (cost, shards) in [(PUTS, 3), (GETS, 6)] {
        let mut model = Model::grown(cost);
        model.converge();
        assert_eq!((model.leaders.len(), model.moves), (shards, 3));
        assert!(model.efficiency() > 0.95, "{:?}", model.loads());
        assert!(model.notes().iter().all(|note| note.needs_nodes == Some(true)));
    }
}

#[test]
fn no_leadership_moves_to_a_node_before_its_copy_has_relieved_it() {
    let mut model = Model { cost: GETS, ..Model::spread(4, 1, 9, 3) };
    let steps = model.plan_during_copies(&[1, 4, 7], 4);
    assert!(!steps.iter().any(|step| matches!(step.action, Action::Transfer(_))), "{steps:?}");
}

#[test]
fn leadership_moves_to_an_idle_replica_while_copies_run() {
    // n1 leads two of three shards, but only one once its copy has finished.
    let mut model = Model { cost: GETS, ..Model::spread(5, 1, 3, 3) };
    model.leaders.insert(ShardId(3), NodeId(1));
    model.cluster.shards.get_mut(&ShardId(1)).unwrap().replicas[2].node = NodeId(4);
    let steps = model.plan_during_copies(&[3], 5);
    let [Step { action: Action::Transfer(transfer), .. }] = steps.as_slice() else { panic!("{steps:?}") };
    assert_eq!((transfer.shard, transfer.from, transfer.to), (ShardId(1), NodeId(1), NodeId(4)));
}

#[test]
fn no_move_for_size_starts_while_a_busy_node_is_being_relieved() {
    // Only s1 and s2 have requests, and n4 is empty.
    let mut model = Model { cost: GETS, hot: 0..KEYS / 4, ..Model::spread(4, 1, 8, 3) };
    model.cluster.settings.split_per_s = 0;
    model.cluster.liveness.stored_bytes.values_mut().for_each(|bytes| *bytes = 64 * MIB);
    let goals = |steps: Vec<Step>| steps.iter().map(|step| step.goal).collect::<Vec<_>>();
    assert!(goals(model.plan_during_copies(&[], 4)).contains(&Goal::Size), "no relief is possible");
    model.leaders.insert(ShardId(2), NodeId(1));
    assert_eq!(goals(model.plan_during_copies(&[], 4)), [Goal::Relief], "a transfer relieves n1");
    assert_eq!([(); 2].map(|()| model.round(Limits::NONE).1), [0, 1]);
    let kept = if model.leaders[&ShardId(1)] == NodeId(1) { 1 } else { 2 };
    assert_eq!(model.plan_during_copies(&[kept], 4), [], "a copy relieves n1");
}

#[test]
fn noise_does_not_prolong_balancing() {
    for seed in 0..10 {
        let mut model = Model::grown(Work { following: 0.08, leading: 1.0 });
        model.rng = Rng::new(seed);
        model.noise = 0.1;
        for _ in 0..60 {
            model.round(Limits::NONE);
        }
        assert!(
            model.moves <= 12 && model.efficiency() > 0.85,
            "seed {seed}: {} moves, {:?}",
            model.moves,
            model.loads()
        );
    }
}

#[test]
fn forecast_and_notes_name_the_moves() {
    let mut model = Model::grown(PUTS);
    assert_eq!(
        model.with_inputs(|inputs, _| forecast(inputs)).iter().filter(|it| it.shard != ShardId::META).count(),
        3
    );
    let note = model.notes().remove(0);
    assert_eq!(
        note.text,
        format!("{} is at 98% of its CPU; its replica of {} moves to n4", note.node, note.shard.unwrap())
    );
}

#[test]
fn any_number_of_nodes_shares_one_shard_and_follows_a_hot_range() {
    for (nodes, cost) in (3..=14).flat_map(|nodes| [(nodes, PUTS), (nodes, GETS)]) {
        let mut model = Model::new(nodes, cost);
        for hot in [0..KEYS / 10, KEYS / 2..KEYS / 10 * 6] {
            model.hot = hot;
            model.converge();
            assert!(model.efficiency() > 0.8, "{nodes} nodes, {cost:?}: {:?}", model.loads());
        }
        assert!(model.leaders.len() as u64 <= 4 * nodes);
    }
}

#[test]
fn load_follows_quotas_unless_nodes_have_weights() {
    for cost in [PUTS, GETS] {
        let mut model = Model::new(5, cost);
        model.quotas.insert(5, 0.4);
        model.converge();
        assert!(model.efficiency() > 0.9, "{:?}", model.loads());
    }
    let mut model = Model::new(3, GETS);
    model.cluster.nodes.get_mut(&NodeId(2)).unwrap().weight = 200;
    model.converge();
    assert_eq!(model.loads().into_values().collect::<Vec<_>>(), [1.25, 2.5, 1.25]);
}

#[test]
fn splits_need_a_divisible_load_and_a_node_with_spare_capacity() {
    let hot_key: fn(&mut Facts) =
        |facts| facts.shards.values_mut().for_each(|it| it.split_points = Err(Obstacle::HotKey));
    let shared: fn(&mut Facts) = |facts| {
        facts
            .nodes
            .values_mut()
            .for_each(|it| it.processors = Processors { capacity: 0.5, idle: 0.01, ..it.processors });
    };
    for (adjust, text) in [(hot_key, "one key"), (shared, "shares its processors")] {
        let mut model = Model { adjust, ..Model::new(6, PUTS) };
        assert_eq!(model.converge(), 0);
        let note = model.notes().remove(0);
        assert!(note.text.contains(text) && note.needs_nodes == Some(false), "{note:?}");
    }
    assert_eq!(Model { peak_use: 0.6, ..Model::new(6, PUTS) }.converge(), 0, "no node is busy");
    let copying: fn(&mut Facts) = |facts| facts.nodes.values_mut().for_each(|it| it.processors.used = 0.2);
    assert_eq!(Model { peak_use: 0.01, adjust: copying, ..Model::new(6, PUTS) }.converge(), 0);
}

#[test]
fn a_spike_causes_no_step_and_large_shards_wait_longer() {
    let mut model = Model::new(3, PUTS);
    for peak_use in [1.0, 0.3].repeat(5) {
        model.peak_use = peak_use;
        assert_eq!(model.round(Limits::NONE).1, 0);
    }
    let mut model = Model { peak_use: 0.3, ..Model::grown(PUTS) };
    model.cluster.settings.rebalance = 0;
    model.round(Limits::NONE);
    model.cluster.settings.rebalance = 1;
    model.peak_use = 1.0;
    model.cluster.liveness.stored_bytes.values_mut().for_each(|bytes| *bytes = 4096 * MIB);
    assert_eq!((0..20).position(|_| model.round(Limits::NONE).1 > 0), Some(14));
}

#[test]
fn shares_that_are_misstated_just_after_a_transfer_cause_no_split() {
    let mut model = Model::new(3, GETS);
    let has_transferred = (0..60).any(|_| {
        model.round(Limits::NONE);
        model.leaders.values().any(|leader| *leader != NodeId(1))
    });
    assert!(has_transferred);
    // While the rate rises, a report that is a second newer than the others has more work.
    model.adjust =
        |facts| facts.shards.values_mut().find(|it| it.leader == NodeId(1)).unwrap().work.leading *= 3.0;
    assert_eq!(model.round(Limits::NONE), (1, 0));
    model.adjust = |_| {};
    model.converge();
    assert_eq!(model.leaders.len(), 3);
}

#[test]
fn large_shards_move_at_once_when_nodes_join_after_a_long_overload() {
    let mut model = Model::spread(3, 1, 3, 3);
    model.cluster.liveness.stored_bytes.values_mut().for_each(|bytes| *bytes = 4096 * MIB);
    assert!((0..60).all(|_| model.round(Limits::NONE) == (0, 0)));
    (4..=6).for_each(|n| model.cluster.join(n, "z0"));
    assert_eq!([(); 2].map(|()| model.round(Limits::NONE).1), [0, 3]);
}

#[test]
fn pins_classes_and_settings_take_priority() {
    let changes: [fn(&mut Model); 6] = [
        |model| model.adjust = |facts| facts.pinned = facts.shards.keys().copied().collect(),
        |model| model.adjust = |facts| facts.avoided = [4, 5, 6].map(NodeId).into(),
        |model| model.cluster.settings.rebalance = 0,
        |model| (4..=6).for_each(|n| model.cluster.label(n, &[crate::metadata::label::COLD])),
        |model| model.cluster.liveness.room_bytes = (4..=6).map(|n| (NodeId(n), 0)).collect(),
        |model| model.cluster.liveness.silence_ms = (4..=6).map(|n| (NodeId(n), 5000)).collect(),
    ];
    for (n, change) in changes.iter().enumerate() {
        let mut model = Model::grown(PUTS);
        change(&mut model);
        assert_eq!(model.converge(), 0, "change {n}");
    }
    let changes: [fn(&mut Model); 4] = [
        |model| model.cluster.settings.split_per_s = 0,
        |model| model.cluster.settings.balance_leaders = 0,
        |model| model.cluster.liveness.unfit = [2, 3].map(NodeId).into(),
        |model| model.adjust = |facts| facts.shards.values_mut().for_each(|it| it.region = Some("eu".into())),
    ];
    for (n, change) in changes.iter().enumerate() {
        let mut model = Model::new(3, GETS);
        change(&mut model);
        assert_eq!(model.converge(), 0, "change {n}");
    }
}

#[test]
fn data_is_balanced_by_size_and_oversized_shards_are_split() {
    for (shards, largest_mib) in [(17, 2000), (1, 8000), (60, 200)] {
        let mut model = Model { peak_use: 0.0, ..Model::spread(7, 1, shards, 3) };
        for (id, bytes) in &mut model.cluster.liveness.stored_bytes {
            *bytes = largest_mib * MIB / if id.0 % 3 == 1 { 1 } else { 100 };
        }
        model.converge();
        assert!(model.fullest() <= 1.15, "{shards} shards: {}", model.fullest());
        model.merge_all(7);
        assert!(model.fullest() <= 1.15, "{shards} shards, merged: {}", model.fullest());
    }
}

#[test]
fn shards_merge_back_after_nodes_leave() {
    for seed in 0..10 {
        let mut model = Model { rng: Rng::new(seed), ..Model::grown(GETS) };
        model.converge();
        model.merge_all(6);
        assert_eq!(model.leaders.len(), 6);
        (4..=6).for_each(|n| model.cluster.set_state(n, NodeState::Draining));
        model.cluster.converge();
        model.leaders.clone().into_keys().for_each(|shard| model.elect(shard));
        model.converge();
        model.merge_all(3);
        assert!(model.leaders.len() == 3 && model.efficiency() > 0.95, "seed {seed}: {:?}", model.leaders);
    }
}

#[test]
fn no_merge_undoes_the_splits_for_unequal_nodes() {
    for (cost, peak_use) in [(PUTS, 0.98), (GETS, 0.98), (GETS, 0.6)] {
        let mut model = Model::new(6, cost);
        model.quotas.insert(6, 0.4);
        model.converge();
        let before = (model.leaders.clone(), model.moves);
        assert!(before.0.len() > 6, "{cost:?}: {before:?}");
        model.peak_use = peak_use;
        model.merge_all(6);
        assert_eq!((model.leaders, model.moves), before);
    }
}

#[test]
fn an_explicit_delay_merges_only_small_and_idle_shards() {
    let limits = MergeLimits { needed_shards: 3, split_bytes: &|_| 8 << 30, can_link: &|_| true };
    for (peak_use, mib, pairs) in [(0.0, 8, 11), (0.98, 8, 0), (0.0, 500, 0)] {
        let mut model = Model { peak_use, ..Model::spread(3, 1, 12, 3) };
        model.cluster.liveness.stored_bytes.values_mut().for_each(|bytes| *bytes = mib * MIB);
        model.with_inputs(|inputs, _| {
            assert_eq!(merge_candidates(inputs, limits).len(), 11);
            let mut map = inputs.map.clone();
            let setting = SystemKey::Config("merge_after_ms".to_owned()).key();
            map.set(&setting, Some(b"600000".as_slice()), Timestamp(2)).unwrap();
            let inputs = Inputs { map: &map, ..inputs };
            let candidates = merge_candidates(inputs, limits).into_iter();
            assert_eq!(
                candidates.map(|pair| waiting_periods(inputs, pair)).collect::<Vec<_>>(),
                vec![1; pairs]
            );
        });
    }
}

#[test]
fn random_clusters_converge_and_then_ignore_noise() {
    for seed in 0..40 {
        let mut rng = Rng::new(seed);
        let nodes = 3 + rng.below(10);
        let zones = 1 + 2 * rng.below(2);
        let mut model = Model::spread(nodes, zones, 1 + rng.below(20), 3);
        model.cost = Work { following: rng.below(3) as f64 / 2.0, leading: 1.1 };
        model.peak_use = [0.0, 0.3, 0.7, 1.0, 1.0][rng.below(5) as usize];
        model.hot = rng.below(KEYS / 2)..KEYS / 2 + 1 + rng.below(KEYS / 2);
        model.quotas = (1..=nodes).map(|n| (n, (1 + rng.below(4) / 3) as f64)).collect();
        model.cluster.liveness.stored_bytes.values_mut().for_each(|bytes| *bytes = MIB << rng.below(12));
        model.converge();
        for shard in model.cluster.shards.values().skip(1) {
            assert!(
                (0..zones).all(|zone| shard.replicas.iter().any(|it| it.node.0 % zones == zone)),
                "seed {seed}"
            );
        }
        model.now_ms += 60_000;
        model.converge();
        model.noise = 0.03;
        for _ in 0..20 {
            assert_eq!(model.round(Limits::NONE).1, 0, "seed {seed}");
        }
    }
}

/// Prints the time of the slowest round, which `benches/README.md` reports.
#[test]
#[ignore = "slow"]
fn a_hundred_nodes_converge() {
    let mut model = Model { hot: 0..KEYS / 2, ..Model::spread(100, 3, 10_000, 90) };
    let mut rng = Rng::new(1);
    model.cluster.liveness.stored_bytes.values_mut().for_each(|bytes| *bytes = (40 + rng.below(4000)) * MIB);
    let mut slowest = std::time::Duration::ZERO;
    for round in 0.. {
        assert!(round < 500, "planning does not converge");
        model.with_inputs(|inputs, _| {
            let begin = std::time::Instant::now();
            plan(inputs, Limits::of(inputs.settings));
            slowest = slowest.max(begin.elapsed());
        });
        model.now_ms += 10_000;
        if model.round(Limits::NONE).0 == 0 {
            break;
        }
    }
    println!("slowest round: {slowest:?}; {} moves", model.moves);
    assert!(
        model.efficiency() > 0.85 && model.fullest() < 1.15,
        "{} {}",
        model.efficiency(),
        model.fullest()
    );
}
