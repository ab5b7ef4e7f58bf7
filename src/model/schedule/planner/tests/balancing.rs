//! Balancing of load and size, and merges.

use super::*;
use crate::schedule::balance::split_points::Obstacle;
use crate::wire::JobPhase;

impl Model {
    /// Plans while the replicas of `shards` are being copied from n1 to `target`.
    fn plan_during_copies(&mut self, shards: &[u64], target: u64) -> Vec<Step> {
        self.with_inputs(|inputs| {
            let mut map = inputs.map.clone();
            for shard in shards.iter().copied().map(ShardId) {
                let remove = map.shard(shard).unwrap().replica_on(NodeId(1)).unwrap().id.0;
                let phase = JobPhase::JobLearn.into();
                let mut job = JobRecord { id: shard.0, shard: shard.0, remove, phase, ..Default::default() };
                job.add.get_or_insert_default().node = target;
                map.set(&SystemKey::Job(shard).key(), Some(&job.encode_to_vec()), Timestamp(2)).unwrap();
            }
            balance::plan(Inputs { map: &map, ..inputs }, Limits::NONE)
        })
    }
}

#[test]
fn three_more_nodes_take_half_of_the_load_with_three_moves() {
    for (cost, shards) in [(PUTS, 3), (GETS, 6)] {
        let mut model = Model::grown(cost);
        model.converge();
        assert_eq!((model.leaders.len(), model.migrations.len()), (shards, 3));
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
    assert_eq!([(); 2].map(|()| model.round().1), [0, 1]);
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
            model.round();
        }
        assert!(
            model.migrations.len() <= 12 && model.efficiency() > 0.85,
            "seed {seed}: {} moves, {:?}",
            model.migrations.len(),
            model.loads()
        );
    }
}

#[test]
fn forecast_and_notes_name_the_moves() {
    let mut model = Model::grown(PUTS);
    assert_eq!(model.with_inputs(balance::forecast).iter().filter(|it| it.shard != ShardId::META).count(), 3);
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
        assert_eq!(model.round().1, 0);
    }
    let mut model = Model { peak_use: 0.3, ..Model::grown(PUTS) };
    model.cluster.settings.rebalance = 0;
    model.round();
    model.cluster.settings.rebalance = 1;
    model.peak_use = 1.0;
    model.cluster.liveness.stored_bytes.values_mut().for_each(|bytes| *bytes = 4096 * MIB);
    assert_eq!((0..20).position(|_| model.round().1 > 0), Some(14));
}

#[test]
fn shares_that_are_misstated_just_after_a_transfer_cause_no_split() {
    let mut model = Model::new(3, GETS);
    let has_transferred = (0..60).any(|_| {
        model.round();
        model.leaders.values().any(|leader| *leader != NodeId(1))
    });
    assert!(has_transferred);
    // The parts inherit their shares for one more round.
    model.round();
    // While the rate rises, a report that is a second newer than the others has more work.
    model.adjust =
        |facts| facts.shards.values_mut().find(|it| it.leader == NodeId(1)).unwrap().work.leading *= 3.0;
    assert_eq!(model.round(), (1, 0));
    model.adjust = |_| {};
    model.converge();
    assert_eq!(model.leaders.len(), 3);
}

#[test]
fn large_shards_move_at_once_when_nodes_join_after_a_long_overload() {
    let mut model = Model::spread(3, 1, 3, 3);
    model.cluster.liveness.stored_bytes.values_mut().for_each(|bytes| *bytes = 4096 * MIB);
    assert!((0..60).all(|_| model.round() == (0, 0)));
    (4..=6).for_each(|n| model.cluster.join(n, "z0"));
    assert_eq!([(); 2].map(|()| model.round().1), [0, 3]);
}

#[test]
fn pins_classes_and_settings_take_priority() {
    let changes: [fn(&mut Model); 6] = [
        |model| model.planner.ledger.replace(&Hold::Plan, model.leaders.keys().map(|shard| (*shard, None))),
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
    let mut model = Model::grown(GETS);
    model.merge_all(6);
    assert_eq!(model.leaders.len(), 6);
    (4..=6).for_each(|n| model.cluster.set_state(n, NodeState::Draining));
    model.merge_all(3);
    assert!(model.leaders.len() == 3 && model.efficiency() > 0.95, "{:?}", model.leaders);
}

#[test]
fn no_merge_undoes_the_splits_for_unequal_nodes() {
    for (cost, peak_use) in [(PUTS, 0.98), (GETS, 0.98), (GETS, 0.6)] {
        let mut model = Model::new(6, cost);
        model.quotas.insert(6, 0.4);
        model.converge();
        let before = (model.leaders.clone(), model.migrations.len());
        assert!(before.0.len() > 6, "{cost:?}: {before:?}");
        model.peak_use = peak_use;
        model.merge_all(6);
        assert_eq!((model.leaders.clone(), model.migrations.len()), before);
    }
}

#[test]
fn an_explicit_delay_merges_only_small_and_idle_shards() {
    for (peak_use, mib, pairs) in [(0.0, 8, 11), (0.98, 8, 0), (0.0, 500, 0)] {
        let mut model = Model { peak_use, ..Model::spread(3, 1, 12, 3) };
        model.cluster.liveness.stored_bytes.values_mut().for_each(|bytes| *bytes = mib * MIB);
        model.cluster.settings = Settings::default();
        model.with_inputs(|inputs| {
            let limits = &SplitLimits::new(inputs.map, &[(0, 0); 3]);
            assert_eq!(balance::merge_candidates(inputs, limits).len(), 11);
            let mut map = inputs.map.clone();
            let setting = SystemKey::Config("merge_after_ms".to_owned()).key();
            map.set(&setting, Some(b"600000".as_slice()), Timestamp(2)).unwrap();
            let inputs = Inputs { map: &map, ..inputs };
            let candidates = balance::merge_candidates(inputs, limits).into_iter();
            assert_eq!(
                candidates.map(|pair| balance::waiting_periods(inputs, pair)).collect::<Vec<_>>(),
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
        model.noise = 0.03;
        for _ in 0..20 {
            assert_eq!(model.round().1, 0, "seed {seed}");
        }
    }
}

/// Prints the time of the slowest round.
#[test]
#[ignore = "slow"]
fn a_hundred_nodes_converge() {
    let mut model = Model { hot: 0..KEYS / 2, ..Model::spread(100, 3, 10_000, 90) };
    let mut rng = Rng::new(1);
    model.cluster.liveness.stored_bytes.values_mut().for_each(|bytes| *bytes = (40 + rng.below(4000)) * MIB);
    let mut slowest = std::time::Duration::ZERO;
    let mut quiet_rounds = 0;
    for round in 0.. {
        assert!(round < 500, "planning does not converge");
        model.with_inputs(|inputs| {
            let begin = std::time::Instant::now();
            balance::plan(inputs, Limits::of(inputs.settings));
            slowest = slowest.max(begin.elapsed());
        });
        // Large copies can change their direction after a pause.
        model.now_ms += if quiet_rounds == 0 { 10_000 } else { 400_000 };
        quiet_rounds = if model.round().0 == 0 { quiet_rounds + 1 } else { 0 };
        if quiet_rounds == 2 {
            break;
        }
    }
    println!("slowest round: {slowest:?}; {} moves", model.migrations.len());
    assert!(
        model.efficiency() > 0.85 && model.fullest() < 1.15,
        "{} {}",
        model.efficiency(),
        model.fullest()
    );
}
