use std::collections::BTreeSet;

use super::super::*;
use super::Cluster;
use crate::jobs::job::migration::{MOVES_MAX, Move};

/// Rebalances a few replicas at a time, as the cluster does. Returns the shard, source and target of each
/// move.
fn rebalance_fully(cluster: &mut Cluster, pinned: &BTreeSet<ShardId>) -> Vec<(ShardId, NodeId, NodeId)> {
    let mut moved = Vec::new();
    for _ in 0..10_000 {
        assert_eq!(cluster.plan(), vec![], "nothing more urgent");
        let limits = Limits::of(&cluster.settings);
        let proposals = rebalance(&cluster.map(), &cluster.settings, &cluster.liveness, pinned, limits);
        assert!(proposals.len() <= limits.migrations);
        if proposals.is_empty() {
            return moved;
        }
        for proposal in &proposals {
            let plan = Move::proposed(&cluster.map(), proposal).expect("a rebalancing move is a migration");
            assert_eq!(plan.proposal().reason, Reason::Rebalance);
            let shard = &cluster.shards[&proposal.shard];
            let from = shard.replica(proposal.remove.unwrap()).unwrap().node;
            moved.push((proposal.shard, from, proposal.add.unwrap()));
            cluster.apply(proposal);
        }
    }
    panic!("rebalancing does not converge");
}

fn balanced_cluster(users: u64, nodes: u64) -> Cluster {
    let mut cluster = Cluster::single_node(users);
    (2..=nodes).for_each(|id| cluster.join(id, ""));
    cluster.converge();
    rebalance_fully(&mut cluster, &BTreeSet::new());
    cluster
}

fn is_uneven(cluster: &Cluster) -> bool {
    super::super::is_uneven(&cluster.map(), &cluster.settings, &cluster.liveness)
}

#[test]
fn new_node_receives_its_share() {
    for (users, nodes) in [(4, 3), (30, 3), (100, 5), (200, 10)] {
        let mut cluster = balanced_cluster(users, nodes);
        assert!(!is_uneven(&cluster));
        cluster.join(nodes + 1, "");
        assert!(is_uneven(&cluster), "{users} shards, {nodes} nodes");
        cluster.converge();
        let moved = rebalance_fully(&mut cluster, &BTreeSet::new());
        let share = (users * 3) as f64 / (nodes + 1) as f64;
        let held = (cluster.replica_count_on(nodes + 1) - 1) as f64;
        assert!(
            held >= (0.9 * share).floor().min(share - 1.0) && held <= share * 1.1 + 1.0,
            "{held} of {share}"
        );
        assert!(moved.iter().all(|(_, _, to)| *to == NodeId(nodes + 1)), "nothing else moves");
        assert!(moved.len() as f64 <= share, "{} moved, the share is {share}", moved.len());
        assert!(!is_uneven(&cluster));
        assert!((1..=users).all(|shard| cluster.roles(shard) == (3, 0)));
    }
}

#[test]
fn balanced_cluster_is_not_changed() {
    let mut cluster = balanced_cluster(50, 6);
    assert_eq!(rebalance_fully(&mut cluster, &BTreeSet::new()), vec![]);
}

#[test]
fn pinned_shards_are_not_moved() {
    let mut cluster = balanced_cluster(4, 3);
    cluster.join(4, "");
    cluster.converge();
    let pinned = BTreeSet::from([ShardId(2), ShardId(3)]);
    let moved = rebalance_fully(&mut cluster, &pinned);
    assert!(!moved.is_empty() && moved.iter().all(|(shard, ..)| !pinned.contains(shard)), "{moved:?}");
    let all = (1..=4).map(ShardId).collect();
    let mut other = balanced_cluster(4, 3);
    other.join(4, "");
    other.converge();
    assert_eq!(rebalance_fully(&mut other, &all), vec![]);
}

#[test]
fn nothing_moves_while_a_voter_is_unresponsive() {
    let mut cluster = balanced_cluster(4, 3);
    cluster.join(4, "");
    cluster.converge();
    cluster.liveness.silence_ms.insert(NodeId(2), Silence::UNREACHABLE_AFTER_MS + 1);
    assert_eq!(rebalance_fully(&mut cluster, &BTreeSet::new()), vec![]);
}

#[test]
fn nothing_moves_to_a_node_without_disk_space() {
    let mut cluster = balanced_cluster(4, 3);
    cluster.join(4, "");
    cluster.converge();
    cluster.liveness.room_bytes.insert(NodeId(4), 99);
    (1..=3).for_each(|shard| _ = cluster.liveness.stored_bytes.insert(ShardId(shard), 100));
    cluster.liveness.stored_bytes.insert(ShardId(4), 99);
    let moved = rebalance_fully(&mut cluster, &BTreeSet::new());
    assert!(moved.iter().all(|(shard, ..)| *shard == ShardId(4)), "{moved:?}");
}

#[test]
fn replicas_spread_across_zones_once_there_are_enough() {
    let mut cluster = Cluster::single_node(6);
    for (id, zone) in [(1, "a"), (2, "a"), (3, "b")] {
        cluster.join(id, zone);
    }
    cluster.converge();
    cluster.join(4, "c");
    cluster.converge();
    rebalance_fully(&mut cluster, &BTreeSet::new());
    let zone = |node: NodeId| cluster.nodes[&node].zone.clone();
    for shard in cluster.shards.values().filter(|shard| shard.id != ShardId::META) {
        let zones: BTreeSet<String> = shard.replicas.iter().map(|replica| zone(replica.node)).collect();
        assert_eq!(zones.len(), 3, "{shard:?}");
    }
}

#[test]
fn migration_limits_leave_capacity_for_manual_moves() {
    let mut cluster = balanced_cluster(100, 4);
    cluster.set_state(4, NodeState::Draining);
    let proposals = cluster.plan();
    assert_eq!(proposals.len(), JOBS_PER_NODE_MAX, "all migrations have the same source node");
    cluster.settings.max_concurrent_migrations = 6;
    let limits = Limits::of(&cluster.settings);
    assert_eq!(limits.migrations, 6);
    assert!(limits.kept < MOVES_MAX, "capacity remains for requested migrations");
}
