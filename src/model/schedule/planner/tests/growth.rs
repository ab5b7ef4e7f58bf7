//! Nodes join a saturated cluster with 2 GiB of data, under the default limits and with copies that take time.

use super::*;

const DATA_BYTES: u64 = 2048 * MIB;

/// What a growth has cost.
#[derive(Debug)]
struct Growth {
    first_copy_ms: u64,
    copied_bytes: u64,
    /// The bytes on the new nodes at the end, which any way to that layout must copy.
    needed_bytes: u64,
    efficiency: f64,
}

/// Returns three saturated nodes, whose shards hold equal shares of the keys.
fn saturated(shards: u64) -> Model {
    let mut model = Model::spread(3, 1, shards, 3);
    model.limits = Limits::of(&model.cluster.settings);
    model.copy_ms_per_mib = 30;
    model.cluster.liveness.stored_bytes.values_mut().for_each(|bytes| *bytes = DATA_BYTES / shards);
    model
}

/// Adds nodes at this interval until there are `nodes`, and plans until no step has been made for a minute.
fn grow(model: &mut Model, nodes: u64, interval_s: u64) -> Growth {
    model.converge();
    assert!(model.migrations.is_empty());
    for node in 4..=nodes {
        model.cluster.join(node, "z0");
        (0..interval_s).for_each(|_| _ = model.tick(1000));
    }
    let joined_ms = model.now_ms;
    let mut changed_ms = joined_ms;
    while model.now_ms - changed_ms < 60_000 {
        assert!(model.now_ms - joined_ms < 3_600_000, "planning does not converge: {:?}", model.notes());
        let steps = model.steps;
        model.tick(1000);
        changed_ms = if model.steps > steps || !model.jobs.is_empty() { model.now_ms } else { changed_ms };
    }
    let large: Vec<&Migration> =
        model.migrations.iter().filter(|it| it.bytes >= placement::LARGE_COPY_BYTES).collect();
    for (n, copy) in large.iter().enumerate() {
        assert_eq!(copy.sender, copy.source, "the leaving replica sends: {copy:?}");
        let overlaps = |it: &&&Migration| it.sender == copy.sender && it.period_ms.end > copy.period_ms.start;
        assert!(large[..n].iter().filter(overlaps).count() == 0, "a second copy of one sender: {copy:?}");
    }
    let bytes = model.per_node(|shard, _| model.cluster.liveness.stored_bytes[&shard] as f64);
    let growth = Growth {
        first_copy_ms: model.migrations[0].period_ms.start.saturating_sub(joined_ms),
        copied_bytes: model.migrations.iter().map(|it| it.bytes).sum(),
        needed_bytes: bytes.range(NodeId(4)..).map(|(_, bytes)| *bytes as u64).sum(),
        efficiency: model.efficiency(),
    };
    println!("{nodes} nodes, {} shards: {growth:?}\n{:?}", model.leaders.len(), model.loads());
    assert!(growth.copied_bytes * 5 <= growth.needed_bytes * 6, "{growth:?}");
    growth
}

#[test]
fn saturated_nodes_grow_at_once_with_few_bytes() {
    // Six nodes need the leading replicas. Twelve need three quarters of the work, which is in two of three replicas.
    for (nodes, least_bytes, shards) in [(6, DATA_BYTES, 3), (12, 2 * DATA_BYTES, 6)] {
        let mut model = saturated(3);
        let growth = grow(&mut model, nodes, 0);
        assert!(growth.copied_bytes * 5 <= least_bytes * 6 && growth.efficiency > 0.95, "{growth:?}");
        assert!(growth.first_copy_ms <= 5_000 && model.leaders.len() == shards, "{growth:?}");
    }
}

#[test]
fn node_with_two_small_shards_sends_them_without_a_pause() {
    let mut model = saturated(1);
    for (shard, percent) in [(1, 19), (2, 38), (3, 69)] {
        model.split(ShardId(shard), KEYS * percent / 100);
    }
    model
        .leaders
        .extend([(1, 3), (2, 3), (3, 1), (4, 2)].map(|(shard, node)| (ShardId(shard), NodeId(node))));
    let growth = grow(&mut model, 6, 0);
    let end_ms = model.migrations.iter().map(|it| it.period_ms.end).max().unwrap();
    let sending_ms = DATA_BYTES * 38 / 100 / MIB * model.copy_ms_per_mib;
    assert!(end_ms - model.migrations[0].period_ms.start <= sending_ms + 3_000, "{:?}", model.migrations);
    assert!(growth.copied_bytes <= DATA_BYTES && growth.efficiency > 0.85, "{growth:?}");
}

#[test]
fn copies_have_a_debt_while_they_relieve_nodes_but_not_during_a_drain() {
    let mut model = saturated(3);
    model.converge();
    (4..=6).for_each(|node| model.cluster.join(node, "z0"));
    let debt = |model: &mut Model| {
        (0..3).for_each(|_| _ = model.tick(1000));
        assert!(!model.jobs.is_empty());
        crate::schedule::background::copy_debt(&model.map())
    };
    assert_eq!(debt(&mut model), 1.0);
    model.converge();
    model.cluster.set_state(4, NodeState::Draining);
    assert_eq!(debt(&mut model), 0.0);
}

#[test]
fn nodes_that_join_one_by_one_cause_no_needless_copy() {
    for (nodes, interval_s) in [(6, 2), (6, 4), (12, 2), (12, 4)] {
        let growth = grow(&mut saturated(3), nodes, interval_s);
        assert!(growth.efficiency > 0.85, "{growth:?}");
    }
}

#[test]
fn whole_shards_move_while_a_larger_one_is_split() {
    let mut model = saturated(2);
    model.split(ShardId(1), KEYS / 4);
    model.leaders.insert(ShardId(3), NodeId(3));
    model.cluster.settings.split_per_s = 0;
    model.converge();
    model.cluster.settings.split_per_s = Settings::default().split_per_s;
    (4..=6).for_each(|node| model.cluster.join(node, "z0"));
    (0..3).for_each(|_| _ = model.tick(1000));
    let moved: Vec<ShardId> = model.migrations.iter().map(|it| it.proposal.shard).collect();
    assert!(model.leaders.len() == 4 && !moved.is_empty() && !moved.contains(&ShardId(2)), "{moved:?}");
}

/// Otherwise two voters would hash all rows, on the processors that are already scarce.
#[test]
fn leaving_replica_of_an_idle_shard_sends_it_although_processors_are_contended() {
    let mut model = Model { peak_use: 0.0, ..Model::spread(4, 1, 4, 3) };
    model.adjust = |facts| facts.nodes.values_mut().for_each(|node| node.processors.idle = 0.0);
    model.cluster.liveness.stored_bytes.values_mut().for_each(|bytes| *bytes = 256 * MIB);
    model.cluster.settings.split_bytes = 0;
    model.converge();
    let moves = &model.migrations;
    assert!(moves.len() == 3 && moves.iter().all(|it| it.sender == it.source), "{moves:?}");
}

#[test]
fn noise_moves_nothing_among_saturated_nodes() {
    for seed in 0..3 {
        let mut model = Model { rng: Rng::new(seed), ..saturated(6) };
        let growth = grow(&mut model, 6, 0);
        model.noise = 0.15;
        (0..100).for_each(|_| _ = model.round());
        assert_eq!(
            model.migrations.iter().map(|it| it.bytes).sum::<u64>(),
            growth.copied_bytes,
            "seed {seed}"
        );
    }
}

#[test]
#[ignore = "slow"]
fn three_nodes_grow_to_a_hundred() {
    for nodes in [24, 48, 100] {
        let mut model = saturated(3);
        model.cluster.liveness.stored_bytes.values_mut().for_each(|bytes| *bytes *= 4);
        let growth = grow(&mut model, nodes, 0);
        // Each halving of a shard takes a round.
        assert!(growth.first_copy_ms <= 8_000 && growth.efficiency > 0.7, "{nodes} nodes: {growth:?}");
    }
}
