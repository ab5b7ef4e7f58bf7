use super::super::placement::tests::cluster::Cluster;
use super::*;

fn converged_cluster(users: u64, nodes: u64) -> Cluster {
    let mut cluster = Cluster::single_node(users);
    (2..=nodes).for_each(|node| cluster.join(node, ""));
    cluster.converge();
    cluster
}

fn led(shard: u64, leader: u64, per_s: u64) -> ShardLoad {
    ShardLoad { shard: ShardId(shard), leader: NodeId(leader), per_s, stays: false }
}

fn proposed_transfers(cluster: &Cluster, led: &[ShardLoad]) -> Vec<LeaderTransfer> {
    let map = cluster.map();
    choose_transfers(&map, led, possible_transfers(&map, &cluster.liveness, led), TRANSFER_BATCH_MAX)
}

/// Applies proposed transfers until there are no more, and returns their number.
fn balance(cluster: &Cluster, led: &mut [ShardLoad]) -> usize {
    let map = cluster.map();
    let load = |led: &[ShardLoad], node: u64| -> u64 {
        led.iter()
            .filter(|shard_load| shard_load.leader == NodeId(node))
            .map(|shard_load| shard_load.per_s)
            .sum()
    };
    let mut transfers = 0;
    loop {
        let busiest = |led: &[ShardLoad]| cluster.nodes.keys().map(|node| load(led, node.0)).max().unwrap();
        let before = busiest(led);
        let all = proposed_transfers(cluster, led);
        if all.is_empty() {
            return transfers;
        }
        transfers += all.len();
        for LeaderTransfer { shard, from, to, heir } in all {
            let shard_load = led.iter_mut().find(|shard_load| shard_load.shard == shard).unwrap();
            assert_eq!(shard_load.leader, from);
            assert!(map.shard(shard).unwrap().voters().any(|voter| (voter.id, voter.node) == (heir, to)));
            shard_load.leader = to;
        }
        assert!(busiest(led) <= before.max(MIN_LOAD_PER_S), "the maximum load does not increase");
        assert!(transfers < 1000, "balancing terminates");
    }
}

#[test]
fn transfer_target_must_be_a_healthy_voter() {
    let mut cluster = converged_cluster(1, 4);
    let (map, shard) = (cluster.map(), ShardId(1));
    let (holders, outsider): (Vec<u64>, Vec<u64>) =
        (1..=4).partition(|node| map.shard(shard).unwrap().replica_on(NodeId(*node)).is_some());
    let target = |cluster: &Cluster, shard: u64, node: u64| {
        transfer_target(&cluster.map(), &cluster.liveness, ShardId(shard), NodeId(node))
    };
    for node in &holders {
        let replica = map.shard(shard).unwrap().replica_on(NodeId(*node)).unwrap().id;
        assert_eq!(target(&cluster, 1, *node), Ok(replica));
    }
    assert_eq!(target(&cluster, 9, 1), Err(LeadershipRefusal::NoShard(ShardId(9))));
    assert_eq!(target(&cluster, 1, 9), Err(LeadershipRefusal::NoNode(NodeId(9))));
    assert!(matches!(target(&cluster, 1, outsider[0]), Err(LeadershipRefusal::NotThere { .. })));
    assert!(
        matches!(target(&cluster, 0, 4), Err(LeadershipRefusal::Learner { .. })),
        "four nodes, three meta voters"
    );
    cluster.silence(holders[0]);
    assert!(matches!(target(&cluster, 1, holders[0]), Err(LeadershipRefusal::Silent { .. })));
    let damaged = map.shard(shard).unwrap().replica_on(NodeId(holders[1])).unwrap().id;
    cluster.liveness.damaged.insert(damaged);
    assert!(matches!(target(&cluster, 1, holders[1]), Err(LeadershipRefusal::Damaged { .. })));
}

#[test]
fn balancing_converges_under_constant_load() {
    let mut seed = 1_u64;
    let mut random = |below: u64| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (seed >> 33) % below
    };
    for nodes in [2, 3, 5, 9] {
        let cluster = converged_cluster(24, nodes);
        let map = cluster.map();
        for _ in 0..40 {
            let voter = |shard: u64, random: &mut dyn FnMut(u64) -> u64| {
                let voters: Vec<u64> =
                    map.shard(ShardId(shard)).unwrap().voters().map(|v| v.node.0).collect();
                voters[random(voters.len() as u64) as usize]
            };
            let mut all: Vec<ShardLoad> = (1..=24)
                .map(|shard| {
                    let leader = voter(shard, &mut random);
                    let per_s = random(3) * random(4000);
                    led(shard, leader, per_s)
                })
                .collect();
            balance(&cluster, &mut all);
        }
    }
}

#[test]
fn equally_loaded_shards_are_spread_over_all_nodes() {
    let cluster = converged_cluster(12, 3);
    let mut all: Vec<ShardLoad> = (1..=12).map(|shard| led(shard, 1, 1000)).collect();
    assert_eq!(balance(&cluster, &mut all), 8, "the minimum number of transfers");
    for node in 1..=3 {
        assert_eq!(all.iter().filter(|shard_load| shard_load.leader == NodeId(node)).count(), 4);
    }
}

#[test]
fn a_node_of_twice_the_weight_leads_twice_as_much() {
    let mut cluster = converged_cluster(12, 3);
    cluster.nodes.get_mut(&NodeId(2)).unwrap().weight = 200;
    let mut all: Vec<ShardLoad> = (1..=12).map(|shard| led(shard, 1, 1000)).collect();
    while let [given, ..] = proposed_transfers(&cluster, &all)[..] {
        all.iter_mut().find(|shard_load| shard_load.shard == given.shard).unwrap().leader = given.to;
    }
    let count = |node| all.iter().filter(|shard_load| shard_load.leader == NodeId(node)).count();
    assert_eq!((count(1), count(2), count(3)), (3, 6, 3));
}

#[test]
fn single_hot_shard_keeps_its_leader() {
    let cluster = converged_cluster(4, 3);
    let hot = [led(1, 1, 50_000), led(2, 2, 10), led(3, 3, 10), led(4, 1, 10)];
    assert!(proposed_transfers(&cluster, &hot).is_empty());
}

#[test]
fn idle_shards_are_balanced_by_count() {
    let cluster = converged_cluster(50, 3);
    let count =
        |all: &[ShardLoad], node| all.iter().filter(|shard_load| shard_load.leader == NodeId(node)).count();
    let mut all: Vec<ShardLoad> = (1..=50).map(|shard| led(shard, 1, 3)).collect();
    assert!(balance(&cluster, &mut all) <= 33, "the minimum number of transfers");
    assert!((1..=3).all(|node| (14..=20).contains(&count(&all, node))), "{all:?}");

    // As after a bulk load: all shards that resulted from splits have the leader of the original shard.
    let mut few: Vec<ShardLoad> = (1..=4).map(|shard| led(shard, 1, 0)).collect();
    assert_eq!(balance(&cluster, &mut few), 2);
    assert!((1..=3).all(|node| count(&few, node) >= 1), "{few:?}");

    // A node that is busy with one hot shard receives no idle shards.
    let mut with_hot_shard: Vec<ShardLoad> = (2..=9).map(|shard| led(shard, 2, 1)).collect();
    with_hot_shard.push(led(1, 1, 50_000));
    balance(&cluster, &mut with_hot_shard);
    let counts = [1, 2, 3].map(|node| count(&with_hot_shard, node));
    assert_eq!(counts, [1, 4, 4]);
    assert!(proposed_transfers(&cluster, &[]).is_empty());
}

/// The effect of a transfer on load must be observed before the next transfer; its effect on the count is
/// known in advance.
#[test]
fn idle_shards_are_transferred_in_batches() {
    let cluster = converged_cluster(100, 3);
    let many = |per_s| {
        let all: Vec<ShardLoad> = (1..=100).map(|shard| led(shard, 1, per_s)).collect();
        proposed_transfers(&cluster, &all).len()
    };
    assert_eq!((many(1000), many(1)), (1, TRANSFER_BATCH_MAX));
    assert_eq!(many(50), 3, "a larger batch would exceed the load limit for one idle shard");
    let all: Vec<ShardLoad> =
        (1..=100).map(|shard| led(shard, 1, if shard <= 20 { 190 } else { 0 })).collect();
    assert_eq!(
        proposed_transfers(&cluster, &all).len(),
        TRANSFER_BATCH_MAX,
        "shards without load fill the batch"
    );
}

/// A node whose load cannot be reduced does not block transfers from other nodes.
#[test]
fn second_busiest_node_also_sheds_load() {
    let cluster = converged_cluster(12, 4);
    let mut all = vec![led(1, 1, 50_000)];
    all.extend((2..=12).map(|shard| led(shard, 2, 10_000)));
    all.retain(|shard_load| {
        cluster.map().shard(shard_load.shard).unwrap().replica_on(shard_load.leader).is_some()
    });
    assert!(balance(&cluster, &mut all) > 0);
    assert_eq!(all[0].leader, NodeId(1), "a transfer would only move the hot spot");
}

/// Each shard has little load, but their sum is large.
#[test]
fn many_small_loads_are_spread_as_one_large_one() {
    let cluster = converged_cluster(100, 3);
    for per_s in [150, 900] {
        let mut all: Vec<ShardLoad> = (1..=100).map(|shard| led(shard, 1, per_s)).collect();
        balance(&cluster, &mut all);
        let counts =
            [1, 2, 3].map(|node| all.iter().filter(|shard_load| shard_load.leader == NodeId(node)).count());
        assert!(counts.iter().all(|count| (26..=40).contains(count)), "{per_s}: {counts:?}");
    }
}

#[test]
fn only_responsive_members_receive_leadership() {
    let mut cluster = converged_cluster(4, 3);
    let all: Vec<ShardLoad> = (1..=4).map(|shard| led(shard, 1, 1000)).collect();
    cluster.liveness.silence_ms.insert(NodeId(2), Silence::LATE_AFTER_MS + 1);
    let given = proposed_transfers(&cluster, &all);
    assert_eq!(given[0].to, NodeId(3));
    cluster.liveness.unfit.insert(NodeId(3));
    assert!(proposed_transfers(&cluster, &all).is_empty(), "the node's disk is full, or it is stopping");
    cluster.liveness.unfit.clear();
    cluster.liveness.hears.insert(NodeId(1), [NodeId(2)].into());
    assert!(proposed_transfers(&cluster, &all).is_empty(), "the node does not respond to the leader");
    cluster.liveness.hears.clear();
    cluster.set_state(3, NodeState::Draining);
    assert!(proposed_transfers(&cluster, &all).is_empty());
    cluster.liveness = Liveness::default();
    let held: Vec<ShardLoad> =
        all.iter().map(|shard_load| ShardLoad { stays: true, ..*shard_load }).collect();
    assert!(proposed_transfers(&cluster, &held).is_empty(), "the shards were transferred recently");
}
