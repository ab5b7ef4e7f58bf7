use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;

use super::super::*;
use super::Cluster;

/// Runs repair and rebalancing to the end. Checks that no migration raises the number of voters that a shard loses
/// with one region.
fn settle(cluster: &mut Cluster) {
    for _ in 0..1_000 {
        cluster.converge();
        let (map, limits) = (cluster.map(), Limits::of(&cluster.settings));
        let allowed = balance(&map, &cluster.settings, &cluster.liveness).region_max();
        let proposals = rebalance(&map, &cluster.settings, &cluster.liveness, &BTreeSet::new(), limits);
        if proposals.is_empty() {
            return;
        }
        for proposal in &proposals {
            let before = most_in_one_region(cluster, proposal.shard.0);
            cluster.apply(proposal);
            assert!(most_in_one_region(cluster, proposal.shard.0) <= before.max(allowed), "{proposal:?}");
        }
    }
    panic!("rebalancing does not converge");
}

fn settled(shards: u64, replicas: u64, labels: &[&str]) -> Cluster {
    let mut cluster = Cluster::single_node(shards);
    cluster.settings.replicas = replicas;
    for (node, label) in (1..).zip(labels) {
        cluster.join(node, label);
        cluster.converge();
    }
    settle(&mut cluster);
    cluster
}

fn most_in_one_region(cluster: &Cluster, shard: u64) -> usize {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    for node in cluster.voters(shard) {
        *counts.entry(Locality::parse(&cluster.nodes[&NodeId(node)].zone).region).or_default() += 1;
    }
    counts.into_values().max().unwrap()
}

#[test]
fn regions_come_before_zones() {
    let cluster = settled(30, 3, &["us/a", "us/b", "us/c", "eu/a", "eu/a", "ap/a"]);
    assert!((1..=30).all(|shard| most_in_one_region(&cluster, shard) == 1));
    assert_eq!(most_in_one_region(&cluster, 0), 2, "the five voters of the meta shard");
    assert!(!is_uneven(&cluster.map(), &cluster.settings, &cluster.liveness));
    assert_eq!(cluster.replica_count_on(6), 31, "the only node of a region holds every shard");
}

#[test]
fn replicas_in_one_region_use_its_zones() {
    let cluster = settled(30, 5, &["us/a", "us/a", "us/b", "us/b", "eu/a", "eu/a", "ap/a", "ap/a"]);
    for shard in 1..=30 {
        let voters = cluster.voters(shard);
        assert_eq!(most_in_one_region(&cluster, shard), 2);
        assert!(!voters.starts_with(&[1, 2]) && !voters.windows(2).any(|pair| pair == [3, 4]), "{voters:?}");
    }
}

#[test]
fn lost_region_is_replaced_and_gets_its_replicas_back() {
    let mut cluster = settled(12, 3, &["us/a", "us/b", "eu/a", "eu/b", "ap/a", "ap/b"]);
    cluster.silence(1);
    settle(&mut cluster);
    assert!((1..=12).all(|shard| cluster.voters(shard).contains(&2)), "a node is replaced within its region");
    cluster.silence(2);
    settle(&mut cluster);
    assert!((1..=12).all(|shard| cluster.roles(shard) == (3, 0) && cluster.voters(shard)[0] > 2));
    cluster.liveness = Liveness::default();
    settle(&mut cluster);
    assert!((1..=12).all(|shard| most_in_one_region(&cluster, shard) == 1));
}

#[test]
fn busy_target_does_not_put_two_replicas_in_one_region() {
    let mut cluster = settled(1, 3, &["us/a", "eu/a", "ap/a"]);
    (4..).zip(["us/a", "eu/a"]).for_each(|(node, label)| cluster.join(node, label));
    cluster.converge();
    let (map, wanted) = (cluster.map(), [4, 5, 3].map(NodeId));
    cluster.liveness.silence_ms.insert(NodeId(4), Silence::UNREACHABLE_AFTER_MS + 1);
    let planner = Planner::new(&map, &cluster.settings, &cluster.liveness, Limits::NONE);
    let proposal = planner.next_move(map.shard(ShardId(1)).unwrap(), &wanted).unwrap();
    assert_eq!((planner.source_node(&proposal), proposal.add), (Some(NodeId(2)), Some(NodeId(5))));
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]
    #[test]
    fn any_three_regions_survive_the_loss_of_one(
        more in prop::collection::vec((0..4u8, 0..3u8), 0..8),
        first in 0..11usize,
    ) {
        let mut labels: Vec<String> =
            [(0, 0), (1, 0), (2, 0)].iter().chain(&more).map(|(region, zone)| format!("r{region}/z{zone}")).collect();
        let first = first % labels.len();
        labels.rotate_left(first);
        let cluster = settled(20, 3, &labels.iter().map(String::as_str).collect::<Vec<_>>());
        for shard in 1..=20 {
            prop_assert_eq!((cluster.roles(shard), most_in_one_region(&cluster, shard)), ((3, 0), 1));
        }
        prop_assert!(!is_uneven(&cluster.map(), &cluster.settings, &cluster.liveness));
    }
}
