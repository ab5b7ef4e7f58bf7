//! Placement with classes and labels.

use std::collections::BTreeSet;

use proptest::prelude::*;

use super::cluster::Cluster;
use crate::id::{NodeId, ShardId};
use crate::jobs::job::migration::{self, MigrationRefusal, MoveRequest};
use crate::jobs::job::plan::placement_fingerprint;
use crate::metadata::map::NodeState;
use crate::reports::why::ClusterFacts;
use crate::schedule::forecast::{forecast, with_boundaries};
use crate::schedule::membership::{MembershipAction, next_state};
use crate::schedule::placement::{Limits, Policy, Proposal, plan, problems, rebalance};

/// The prefix of the shards 10 to 19.
const PREFIX: &str = "00001";
const CLASSED: std::ops::Range<u64> = 10..20;
const MIB: u64 = 1 << 20;

/// Returns a balanced cluster of 24 shards, with a node for each `ZONE LABEL...`.
fn cluster(nodes: &[&str]) -> Cluster {
    let mut cluster = Cluster::single_node(24);
    cluster.join_ranges(&[(10, "00001"), (20, "00002")]);
    for (id, node) in (1..).zip(nodes) {
        let mut words = node.split(' ');
        cluster.join(id, words.next().unwrap());
        cluster.label(id, &words.collect::<Vec<_>>());
    }
    settle(&mut cluster, |_, _| {});
    cluster
}

fn next(cluster: &Cluster) -> Vec<Proposal> {
    let (map, Cluster { settings, liveness, .. }) = (cluster.map(), cluster);
    match plan(&map, settings, liveness) {
        urgent if urgent.is_empty() => rebalance(&map, settings, liveness, &BTreeSet::new(), Limits::NONE),
        urgent => urgent,
    }
}

/// Plans until nothing is proposed. `check` sees each proposal before it is applied.
fn settle(cluster: &mut Cluster, check: impl Fn(&Cluster, &Proposal)) {
    for _ in 0..200 {
        let proposals = next(cluster);
        if proposals.is_empty() {
            return;
        }
        for proposal in &proposals {
            check(cluster, proposal);
            cluster.apply(proposal);
        }
    }
    panic!("planning does not converge: {:?}", next(cluster));
}

fn with_class(nodes: &[&str], options: &[&str]) -> Cluster {
    let mut cluster = cluster(nodes);
    cluster.set_class(PREFIX, options);
    settle(&mut cluster, |_, _| {});
    cluster
}

fn used_nodes(cluster: &Cluster, shards: std::ops::Range<u64>) -> Vec<u64> {
    let replicas = shards.flat_map(|shard| &cluster.shards[&ShardId(shard)].replicas);
    BTreeSet::from_iter(replicas.map(|replica| replica.node.0)).into_iter().collect()
}

/// Returns the problems as (missing nodes, text).
fn findings(cluster: &Cluster) -> Vec<(usize, String)> {
    let found = problems(&cluster.map(), &cluster.settings, &cluster.liveness);
    found.into_iter().map(|problem| (problem.missing_nodes, problem.text)).collect()
}

const MIXED: [&str; 7] = ["a", "b", "c", "a disk=ssd", "b disk=ssd", "c disk=ssd", "c"];

#[test]
fn copies_apply_to_their_prefix_only() {
    let mut cluster = with_class(&MIXED, &["copies=5"]);
    (1..=24)
        .for_each(|shard| assert_eq!(cluster.roles(shard).0, if CLASSED.contains(&shard) { 5 } else { 3 }));
    cluster.classes.remove(PREFIX.as_bytes());
    settle(&mut cluster, |_, _| {});
    (1..=24).for_each(|shard| assert_eq!(cluster.roles(shard), (3, 0)));
}

#[test]
fn shard_stays_under_replicated_unless_it_spills() {
    let mut cluster = with_class(&MIXED, &["placement=performance"]);
    assert_eq!((used_nodes(&cluster, CLASSED), findings(&cluster)), (vec![4, 5, 6], vec![]));
    cluster.set_state(6, NodeState::Left);
    settle(&mut cluster, |_, _| {});
    assert_eq!(used_nodes(&cluster, CLASSED), [4, 5]);
    let text =
        "the class of \"00001\" needs 3 nodes with the label disk=ssd, but only 2 are available (n4 n5)";
    assert_eq!(findings(&cluster), [(1, text.to_owned())]);

    cluster.set_class(PREFIX, &["placement=performance", "spill=yes"]);
    settle(&mut cluster, |_, _| {});
    assert_eq!(used_nodes(&cluster, CLASSED), [3, 4, 5], "it spills to the zone that is missing");
    assert!(matches!(&findings(&cluster)[..], [(0, text)] if text.contains("spills to n3")));
    cluster.label(7, &["disk=ssd"]);
    settle(&mut cluster, |_, _| {});
    assert_eq!((used_nodes(&cluster, CLASSED), findings(&cluster)), (vec![4, 5, 7], vec![]));
}

#[test]
fn removing_a_label_drops_no_replica() {
    let mut cluster = with_class(&MIXED, &["placement=performance"]);
    (4..=6).for_each(|node| cluster.label(node, &[]));
    assert_eq!(next(&cluster), []);
    assert_eq!(findings(&cluster)[0].0, 3);
}

#[test]
fn durability_never_has_a_quorum_in_one_zone() {
    let mut cluster = cluster(&["a", "a", "a", "b", "c"]);
    cluster.set_class(PREFIX, &["placement=durability"]);
    assert!(matches!(&findings(&cluster)[..], [(1, text)] if text.ends_with("the zones allow only 4")));
    cluster.join(6, "b");
    assert_eq!(findings(&cluster), []);
    let most_in_zone_a = |cluster: &Cluster| {
        let voters_in_a = |shard| cluster.voters(shard).into_iter().filter(|node| *node <= 3).count();
        CLASSED.map(voters_in_a).max()
    };
    settle(&mut cluster, |_, _| {});
    CLASSED.for_each(|shard| assert_eq!(cluster.roles(shard), (5, 0)));
    assert_eq!(most_in_zone_a(&cluster), Some(2));
    cluster.silence(5);
    settle(&mut cluster, |_, _| {});
    assert_eq!(most_in_zone_a(&cluster), Some(2), "the spare node of zone a does not replace zone c");
}

#[test]
fn cost_uses_hard_disks_or_as_few_nodes_as_zones_and_space_allow() {
    let hard_disks = ["a", "b", "c", "a disk=hdd", "b disk=hdd", "c disk=hdd"];
    assert_eq!(used_nodes(&with_class(&hard_disks, &["placement=cost"]), CLASSED), [4, 5, 6]);
    let one_zone =
        with_class(&["a", "b", "c", "a disk=hdd", "a disk=hdd", "a disk=hdd"], &["placement=cost"]);
    CLASSED.for_each(|shard| assert_eq!(one_zone.voters(shard)[..2], [2, 3]));

    let mut cluster = with_class(&["a"; 6], &["placement=cost"]);
    let packed = used_nodes(&cluster, CLASSED);
    assert_eq!(packed.len(), 3);
    cluster.liveness.stored_bytes = CLASSED.map(|shard| (ShardId(shard), 10 * MIB)).collect();
    cluster.liveness.room_bytes = (1..=6).map(|node| (NodeId(node), 20 * MIB)).collect();
    assert_eq!((next(&cluster), findings(&cluster)), (vec![], vec![]), "exactly 20% are free");
    cluster.liveness.room_bytes = packed.iter().map(|node| (NodeId(*node), 19 * MIB)).collect();
    let moves = forecast(&cluster.map(), &cluster.settings, &cluster.liveness);
    assert_eq!(BTreeSet::from_iter(moves.iter().map(|change| change.to)).len(), 1, "one more node is enough");
    cluster.liveness.room_bytes = (1..=6).map(|node| (NodeId(node), MIB)).collect();
    assert!(matches!(&findings(&cluster)[..], [(1, text)] if text.contains("of 100 MiB and 20% growth")));
}

#[test]
fn cold_nodes_hold_only_cold_data_unless_the_others_are_too_few() {
    let nodes = ["a", "b", "c", "a storage=cold", "b storage=cold", "c storage=cold"];
    let mut cluster = with_class(&nodes, &["storage=cold"]);
    assert_eq!((used_nodes(&cluster, 1..10), used_nodes(&cluster, CLASSED)), (vec![1, 2, 3], vec![4, 5, 6]));
    cluster.silence(3);
    settle(&mut cluster, |_, _| {});
    assert_eq!(used_nodes(&cluster, 1..10), [1, 2, 6]);
    assert!(matches!(&findings(&cluster)[..], [(0, text)] if text.contains("spills to n6")));
}

#[test]
fn a_spill_to_a_cold_node_names_the_tier_as_its_cause() {
    let nodes = ["a disk=ssd", "b disk=ssd", "c disk=ssd storage=cold"];
    for (option, kind) in [("placement=performance", " with the label disk=ssd"), ("placement=cost", "")] {
        let found = findings(&with_class(&nodes, &[option]));
        let end = format!("spills to n3, because there are too few nodes outside the cold tier{kind}");
        assert!(found.iter().any(|(_, text)| text.contains(PREFIX) && text.ends_with(&end)), "{found:?}");
    }
}

#[test]
fn filters_keep_the_spread_over_regions_or_warn() {
    let nodes = ["us/a", "eu/a", "ap/a", "us/a disk=ssd", "us/b disk=ssd", "eu/a disk=ssd", "ap/a disk=ssd"];
    let mut cluster = cluster(&nodes);
    cluster.set_class(PREFIX, &["placement=performance"]);
    settle(&mut cluster, |cluster, proposal| {
        let mut after = cluster.clone();
        after.apply(proposal);
        let map = after.map();
        let regions =
            BTreeSet::from_iter(map.shard(proposal.shard).unwrap().voters().map(|it| map.region(it.node)));
        assert_eq!(regions.len(), 3, "{proposal:?}");
    });
    assert_eq!(used_nodes(&cluster, CLASSED), [4, 5, 6, 7]);
    cluster.label(7, &[]);
    assert!(matches!(&findings(&cluster)[..], [(0, text)] if text.contains("loss of a region")));
}

#[test]
fn moves_drains_and_plans_respect_the_filter() {
    let mut cluster = with_class(&MIXED, &["placement=performance"]);
    let (map, settings, liveness) = (cluster.map(), cluster.settings.clone(), cluster.liveness.clone());
    let request =
        MoveRequest { shard: ShardId(10), from: Some(NodeId(6)), to: NodeId(7), force: true, keep_p99_us: 0 };
    let refusal = migration::check(&map, &settings, &liveness, request).unwrap_err();
    assert!(matches!(refusal, MigrationRefusal::Policy { .. }), "{refusal}");
    let drain = |map, force| next_state(map, &settings, &liveness, NodeId(6), MembershipAction::Drain, force);
    assert!(
        drain(&map, false).unwrap_err().to_string().starts_with("without n6, the class of \"00001\" needs 3")
    );
    assert!(drain(&map, true).is_ok());

    cluster.label(7, &["disk=ssd"]);
    let labelled = cluster.map();
    assert!(drain(&labelled, false).is_ok());
    let moved = migration::check(&labelled, &settings, &liveness, request).unwrap();
    let job = moved.job(1, crate::id::ReplicaId(9_999), 60_000, 0);
    assert_eq!(migration::check_undo(&labelled, &settings, &liveness, &job), Ok(()));
    cluster.label(6, &[]);
    assert!(migration::check_undo(&cluster.map(), &settings, &liveness, &job).is_err());

    let maps = [&map, &labelled, &map.with_classes(Default::default())];
    assert_eq!(BTreeSet::from(maps.map(placement_fingerprint)).len(), 3);
}

#[test]
fn nothing_moves_until_the_ends_of_a_class_are_split() {
    let mut cluster = with_class(&MIXED, &["placement=performance"]);
    cluster.set_class("000012x", &["copies=5"]);
    let map = cluster.map();
    assert_eq!(Policy::of_shard(&map, map.shard(ShardId(12)).unwrap()).label.as_deref(), Some("disk=ssd"));
    assert_eq!(next(&cluster), []);
    let (split, sizes) = with_boundaries(&map, &cluster.liveness, ShardId(25));
    assert_eq!(split.shards().count(), map.shards().count() + 2);
    let changes = forecast(&split, &cluster.settings, &sizes);
    assert!(
        changes.len() == 2 && changes.iter().all(|it| it.shard == ShardId(25) && it.from.is_none()),
        "{changes:?}"
    );
}

#[test]
fn why_names_the_class_the_nodes_and_the_problem() {
    let mut cluster = with_class(&MIXED, &["placement=performance"]);
    cluster.label(6, &["disk=hdd"]);
    let (map, Cluster { settings, liveness, .. }) = (&cluster.map(), &cluster);
    let (leaders, waits, clocks) = Default::default();
    let facts = ClusterFacts { map, settings, liveness, leaders, waits, clocks, now_ms: 0 };
    let text = [facts.shard(ShardId(10)), facts.node(NodeId(6))].map(|it| it.unwrap().join(" ")).join(" ");
    for part in [
        "It follows the class of \"00001\" (placement=performance): 3 replicas on nodes with the label disk=ssd.",
        "Eligible now: n4 n5.",
        "To fix it: nomad node label NODE disk=ssd",
        "One replica is on n6, which is not eligible",
        "Its labels are disk=hdd. It holds 10 replicas for classes",
    ] {
        assert!(text.contains(part), "{part}\n{text}");
    }
}

const CLASSES: [&[&str]; 9] = [
    &[],
    &["copies=5"],
    &["placement=performance"],
    &["placement=performance", "spill=yes"],
    &["placement=durability"],
    &["placement=durability", "spill=yes"],
    &["placement=cost"],
    &["storage=cold"],
    &["storage=cold", "placement=cost", "spill=yes"],
];
const LABELS: [&[&str]; 4] = [&[], &["disk=ssd"], &["disk=hdd"], &["storage=cold"]];

fn any_cluster() -> impl Strategy<Value = Cluster> {
    let zones = ["us/a", "us/b", "eu/a", "ap/a"];
    prop::collection::vec((0..zones.len(), 0..LABELS.len()), 3..11).prop_map(move |nodes| {
        let describe =
            |(zone, labels): &(usize, usize)| [&[zones[*zone]][..], LABELS[*labels]].concat().join(" ");
        let nodes: Vec<String> = nodes.iter().map(describe).collect();
        cluster(&nodes.iter().map(String::as_str).collect::<Vec<_>>())
    })
}

impl std::fmt::Debug for Cluster {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list()
            .entries(self.nodes.values().map(|node| (&node.zone, self.labels.get(&node.id))))
            .finish()
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn random_changes_respect_the_filters_and_converge(
        mut cluster in any_cluster(),
        changes in prop::collection::vec((0..CLASSES.len(), 1..11u64, 0..LABELS.len() + 1), 1..5),
    ) {
        for (class, node, labels) in changes {
            cluster.set_class(PREFIX, CLASSES[class]);
            match LABELS.get(labels) {
                Some(labels) => cluster.label(node, labels),
                None => cluster.silence(node),
            }
            let class = cluster.classes.get(PREFIX.as_bytes()).unwrap().class.clone();
            let (policy, map) = (Policy::of_class(&class), cluster.map());
            settle(&mut cluster, |cluster, proposal| {
                let shard = &cluster.shards[&proposal.shard];
                let is_classed = CLASSED.contains(&shard.id.0);
                match proposal.add {
                    Some(node) => assert!(!is_classed || policy.spill || policy.accepts(&map, node), "{proposal:?}"),
                    None if proposal.remove.is_some() => assert!(shard.replicas.len() > 3, "{proposal:?}"),
                    None => {}
                }
            });
            if findings(&cluster).is_empty() && cluster.liveness.silence_ms.is_empty() {
                for shard in CLASSED {
                    let voters = cluster.voters(shard);
                    prop_assert_eq!(voters.len(), policy.replicas(&cluster.settings));
                    prop_assert!(voters.iter().all(|node| policy.suits(&map, NodeId(*node))));
                }
            }
        }
    }

    #[test]
    fn forecast_matches_any_order_of_execution(
        mut cluster in any_cluster(),
        (before, after) in (0..CLASSES.len(), 0..CLASSES.len()),
        order in prop::collection::vec(any::<prop::sample::Index>(), 16),
    ) {
        cluster.set_class(PREFIX, CLASSES[before]);
        settle(&mut cluster, |_, _| {});
        cluster.set_class(PREFIX, CLASSES[after]);
        cluster.settings.rebalance = 0;
        let predicted = forecast(&cluster.map(), &cluster.settings, &cluster.liveness);
        let mut predicted: Vec<_> = predicted.iter().map(|it| (it.shard, it.from, it.to)).collect();
        let mut made = Vec::new();
        for pick in order.iter().cycle().take(1_000) {
            let proposals = cluster.plan();
            if proposals.is_empty() {
                break;
            }
            let proposal = pick.get(&proposals);
            let from = proposal.remove.map(|id| cluster.shards[&proposal.shard].replica(id).unwrap().node);
            made.push((proposal.shard, from, proposal.add));
            cluster.apply(proposal);
        }
        // The sort is stable, so the order within each shard is compared too.
        predicted.sort_by_key(|change| change.0);
        made.sort_by_key(|change| change.0);
        prop_assert_eq!(made, predicted);
    }
}
