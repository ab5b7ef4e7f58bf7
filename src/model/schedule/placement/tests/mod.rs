pub mod cluster;
mod classes;
mod rebalancing;
mod regions;

use proptest::prelude::*;
use prost::Message;

use super::*;
use crate::metadata::system::SystemKey;
use cluster::Cluster;

#[test]
fn a_cluster_grows_node_by_node() {
    let mut cluster = Cluster::single_node(4);
    cluster.settings.replicas = 5;
    let expected = [(1, 0), (1, 1), (3, 0), (3, 1), (5, 0), (5, 0)];
    let meta = [(1, 0), (1, 1), (3, 0), (3, 1), (5, 0), (5, 1), (5, 2)];
    for nodes in 1..=7usize {
        cluster.join(nodes as u64, "");
        cluster.converge();
        assert_eq!(cluster.roles(0), meta[nodes - 1], "meta with {nodes} nodes");
        for shard in 1..=4 {
            assert_eq!(cluster.roles(shard), expected[nodes.min(6) - 1], "{shard} with {nodes} nodes");
        }
    }
}

#[test]
fn default_replication_factor_is_three() {
    let mut cluster = Cluster::single_node(6);
    (2..=5).for_each(|id| cluster.join(id, ""));
    cluster.converge();
    for shard in 1..=6 {
        assert_eq!(cluster.roles(shard), (3, 0));
    }
    cluster.settings.replicas = 5;
    cluster.converge();
    assert_eq!(cluster.roles(3), (5, 0));
    cluster.settings.replicas = 1;
    cluster.converge();
    assert_eq!((cluster.roles(3), cluster.roles(0)), ((1, 0), (5, 0)));
}

#[test]
fn unresponsive_node_is_replaced_after_the_timeout() {
    let mut cluster = Cluster::single_node(6);
    (2..=4).for_each(|id| cluster.join(id, ""));
    cluster.converge();
    let held = cluster.replica_count_on(2) - 1;
    cluster.liveness.silence_ms.insert(NodeId(2), cluster.settings.silent_after_ms);
    assert_eq!(cluster.plan(), vec![], "not before the timeout");
    cluster.silence(2);
    assert!(cluster.plan().iter().all(|p| matches!(p.reason, Reason::Repair | Reason::Meta)));
    let votes = cluster.voters(0).contains(&2);
    assert_eq!(cluster.converge(), held + usize::from(votes));
    // The member keeps its meta replica, but as a learner.
    assert_eq!((cluster.replica_count_on(2), cluster.roles(0)), (1, (3, 1)));
    assert!(!cluster.voters(0).contains(&2));
    assert!((1..=6).all(|shard| cluster.roles(shard) == (3, 0)));
}

#[test]
fn replicas_are_kept_if_there_is_no_spare_node() {
    let mut cluster = Cluster::single_node(2);
    (2..=3).for_each(|id| cluster.join(id, ""));
    cluster.converge();
    cluster.silence(3);
    assert_eq!(cluster.plan(), vec![]);
    cluster.silence(2);
    assert_eq!(cluster.plan(), vec![]);
}

fn without_two_of_five(zones: [&str; 5], replicas: u64) -> Cluster {
    let mut cluster = Cluster::single_node(2);
    cluster.settings.replicas = replicas;
    (1..).zip(zones).for_each(|(id, zone)| cluster.join(id, zone));
    cluster.converge();
    (4..=5).for_each(|id| cluster.silence(id));
    cluster.converge();
    cluster
}

#[test]
fn lost_meta_voters_are_demoted_only_if_that_is_safer() {
    for (zones, replicas, roles) in [
        ([""; 5], 3, (3, 2)),
        (["a", "b", "c", "a", "b"], 3, (3, 2)),
        (["a", "a", "b", "c", "c"], 3, (5, 0)),
        (["us/a", "us/b", "eu/a", "ap/a", "ap/b"], 3, (5, 0)),
        ([""; 5], 5, (5, 0)),
    ] {
        assert_eq!(without_two_of_five(zones, replicas).roles(0), roles, "{zones:?}, {replicas} replicas");
    }
}

#[test]
fn demoted_meta_voters_are_promoted_only_after_they_report() {
    let mut cluster = without_two_of_five([""; 5], 3);
    // An election resets the silence of all nodes.
    cluster.liveness = Liveness::default();
    for id in 1..=5 {
        assert_eq!(cluster.voters(0), [1, 2, 3]);
        cluster.liveness.hears.insert(NodeId(id), BTreeSet::new());
        cluster.converge();
    }
    assert_eq!(cluster.roles(0), (5, 0));
}

#[test]
fn damaged_replica_is_rebuilt_on_the_same_node() {
    let mut cluster = Cluster::single_node(2);
    (2..=3).for_each(|id| cluster.join(id, ""));
    cluster.converge();
    let on_two = |cluster: &Cluster| -> BTreeSet<ReplicaId> {
        let replicas = cluster.shards.values().flat_map(|shard| shard.replicas.clone());
        replicas.filter(|replica| replica.node == NodeId(2)).map(|replica| replica.id).collect()
    };
    let damaged = on_two(&cluster);
    cluster.liveness.damaged = damaged.clone();
    let plan = cluster.plan();
    assert_eq!(plan.len(), 3, "one proposal for the meta shard and one for each user shard");
    for proposal in &plan {
        assert_eq!(proposal.add, Some(NodeId(2)));
        assert!(damaged.contains(&proposal.remove.unwrap()) && proposal.add_votes);
        assert_eq!(proposal.voters.len(), 2, "the other replicas remain voters throughout");
    }
    // The damaged replica is not removed while its node is unresponsive.
    cluster.liveness.silence_ms.insert(NodeId(2), Silence::UNREACHABLE_AFTER_MS + 1);
    assert_eq!(cluster.plan(), vec![]);
    cluster.liveness.silence_ms.clear();
    assert_eq!(cluster.converge(), 3);
    assert!(on_two(&cluster).is_disjoint(&damaged) && on_two(&cluster).len() == 3);
    assert!((0..=2).all(|shard| cluster.roles(shard) == (3, 0)));
}

#[test]
fn replicas_of_a_removed_node_are_dropped_immediately() {
    let mut cluster = Cluster::single_node(2);
    (2..=3).for_each(|id| cluster.join(id, ""));
    cluster.converge();
    cluster.set_state(2, NodeState::Left);
    cluster.silence(2);
    cluster.converge();
    assert_eq!(
        (cluster.replica_count_on(2), cluster.roles(0), cluster.roles(1), cluster.roles(2)),
        (0, (2, 0), (2, 0), (2, 0))
    );
    // The last replica is never dropped.
    cluster.set_state(1, NodeState::Left);
    cluster.set_state(3, NodeState::Left);
    cluster.converge();
    assert!((0..=2).all(|shard| cluster.roles(shard).0 >= 1));
}

/// Returns a three-node cluster whose third node has died and was removed.
fn shrunk_to_two() -> Cluster {
    let mut cluster = Cluster::single_node(2);
    (2..=3).for_each(|id| cluster.join(id, ""));
    cluster.converge();
    cluster.silence(3);
    cluster.set_state(3, NodeState::Left);
    cluster.converge();
    cluster
}

#[test]
fn two_remaining_nodes_both_vote() {
    let mut cluster = shrunk_to_two();
    let all_have = |cluster: &Cluster, voters: &[u64]| (0..=2).all(|shard| cluster.voters(shard) == voters);
    assert!(all_have(&cluster, &[1, 2]));
    cluster.silence(2);
    assert_eq!(cluster.plan(), vec![], "a silent voter is not demoted");
    cluster.liveness.silence_ms.remove(&NodeId(2));

    let mut grown = cluster.clone();
    grown.join(4, "");
    grown.converge();
    assert!(all_have(&grown, &[1, 2, 4]));

    let mut drained = cluster.clone();
    drained.set_state(1, NodeState::Draining);
    drained.converge();
    assert!(all_have(&drained, &[2]), "a forced drain still leads to a single node");

    cluster.settings.replicas = 1;
    cluster.converge();
    assert!((0..=2).all(|shard| cluster.roles(shard).0 == 1));
}

#[test]
fn a_draining_node_keeps_only_its_meta_replica() {
    let mut cluster = Cluster::single_node(5);
    (2..=5).for_each(|id| cluster.join(id, ""));
    cluster.converge();
    cluster.set_state(1, NodeState::Draining);
    cluster.converge();
    assert_eq!((cluster.replica_count_on(1), cluster.roles(0)), (1, (5, 0)));
    assert!((1..=5).all(|shard| cluster.roles(shard) == (3, 0)));
    cluster.join(6, "");
    cluster.converge();
    assert_eq!(cluster.voters(0), [2, 3, 4, 5, 6]);
}

#[test]
fn drain_proceeds_despite_a_dead_node() {
    // Nodes 1, 2 and 3 hold all shards. Node 3 is unresponsive and has no replacement, but node 2 can still
    // be drained to node 4.
    let mut cluster = Cluster::single_node(1);
    (2..=3).for_each(|id| cluster.join(id, ""));
    cluster.converge();
    cluster.silence(3);
    cluster.join(4, "");
    cluster.set_state(2, NodeState::Draining);
    cluster.converge();
    assert!(cluster.replica_count_on(2) == 1 && cluster.shards[&ShardId(1)].replica_on(NodeId(4)).is_some());
}

#[test]
fn voters_are_spread_across_zones() {
    let mut cluster = Cluster::single_node(8);
    cluster.join(1, "a");
    for (id, zone) in [(2, "a"), (3, "a"), (4, "b"), (5, "b"), (6, "c")] {
        cluster.join(id, zone);
    }
    cluster.converge();
    let zone = |node: &NodeId| cluster.nodes[node].zone.clone();
    for shard in cluster.shards.values() {
        let zones: BTreeSet<String> = shard.voters().map(|replica| zone(&replica.node)).collect();
        assert_eq!(zones.len(), 3, "{shard:?}");
    }
}

#[test]
fn retired_learner_is_removed() {
    // A late job step added a retired replica to the group.
    let mut cluster = Cluster::single_node(1);
    cluster.join(2, "");
    cluster.converge();
    let learner = *cluster.shards[&ShardId(1)].replica_on(NodeId(2)).unwrap();
    let mut map = cluster.map();
    map.set(&SystemKey::Retired(learner.id).key(), Some(b""), Timestamp(2)).unwrap();
    let proposals = plan(&map, &cluster.settings, &cluster.liveness);
    assert_eq!(
        (proposals.len(), proposals[0].reason, proposals[0].remove),
        (1, Reason::Retired, Some(learner.id))
    );
}

#[test]
fn running_jobs_count_toward_the_limits() {
    let mut cluster = Cluster::single_node(40);
    (2..=3).for_each(|id| cluster.join(id, ""));
    let first = cluster.plan();
    let users = first.iter().filter(|proposal| proposal.shard != ShardId::META).count();
    assert_eq!(users, 2 * JOBS_PER_NODE_MAX, "limited by the capacity of the two target nodes");
    let mut map = cluster.map();
    for (i, proposal) in first.iter().enumerate() {
        let job = proposal.job(i as u64, ReplicaId(1_000 + i as u64), 0);
        let key = SystemKey::Job(proposal.shard).key();
        map.set(&key, Some(&job.encode_to_vec()), Timestamp(2)).unwrap();
    }
    assert_eq!(plan(&map, &cluster.settings, &cluster.liveness), vec![]);
}

#[test]
fn nothing_is_copied_to_an_unresponsive_node() {
    let mut cluster = Cluster::single_node(3);
    cluster.join(2, "");
    cluster.liveness.silence_ms.insert(NodeId(2), Silence::UNREACHABLE_AFTER_MS + 1);
    assert_eq!(cluster.plan(), vec![]);
}

proptest! {
    #[test]
    fn planning_converges_to_a_valid_placement(
        users in 1u64..6,
        replicas in prop::sample::select(vec![1u64, 3, 5]),
        events in prop::collection::vec((1u64..9, 0u8..6, 0u64..4), 1..16),
    ) {
        let mut cluster = Cluster::single_node(users);
        cluster.settings.replicas = replicas;
        for (id, event, zone) in events {
            let known = cluster.nodes.contains_key(&NodeId(id));
            let others = cluster.nodes.values().filter(|n| n.id.0 != id && n.state == NodeState::Member);
            let last = others.filter(|n| !cluster.liveness.silence_ms.contains_key(&n.id)).count() == 0;
            match (event, known) {
                (0..=2, false) => cluster.join(id, &format!("z{zone}")),
                (3, true) if !last => cluster.set_state(id, NodeState::Left),
                (4, true) if !last && cluster.nodes[&NodeId(id)].state == NodeState::Member => {
                    cluster.set_state(id, NodeState::Draining);
                }
                (5, true) if !last => cluster.silence(id),
                (_, true) => _ = cluster.liveness.silence_ms.remove(&NodeId(id)),
                _ => {}
            }
            cluster.converge();
            let voters: Vec<usize> = (0..=users).map(|shard| cluster.roles(shard).0).collect();
            prop_assert!(voters.iter().all(|voters| is_voter_count(*voters)), "{:?}", voters);
            for node in cluster.nodes.values().filter(|node| node.state != NodeState::Left) {
                let meta = cluster.shards[&ShardId::META].replica_on(node.id);
                prop_assert!(meta.is_some() || cluster.liveness.silence_ms.contains_key(&node.id), "{} lost meta", node.id);
            }
        }
        // Once all nodes are responsive again, the placement is as configured.
        cluster.liveness = Liveness::default();
        cluster.converge();
        let fit = cluster.nodes.values().filter(|node| node.state == NodeState::Member).count();
        for shard in 1..=users {
            let (voters, learners) = cluster.roles(shard);
            prop_assert_eq!(voters + learners, fit.min(replicas as usize));
            prop_assert!(voters == largest_odd(voters + learners) || (voters, learners) == (2, 0));
        }
        let members = cluster.nodes.values().filter(|node| node.state != NodeState::Left).count();
        let usual = (largest_odd(members).min(5), members - largest_odd(members).min(5));
        prop_assert!(cluster.roles(0) == usual || (members, cluster.roles(0)) == (2, (2, 0)));
    }
}

#[test]
fn a_node_sends_one_large_copy_at_a_time() {
    let mut cluster = Cluster::single_node(6);
    (2..=3).for_each(|node| cluster.join(node, ""));
    cluster.converge();
    (4..=6).for_each(|node| cluster.join(node, ""));
    cluster.converge();
    cluster.liveness.leaders = (1..=6).map(|shard| (ShardId(shard), NodeId(1 + shard % 2))).collect();
    let planned = |cluster: &Cluster, bytes: u64| {
        let stored_bytes = (1..=6).map(|shard| (ShardId(shard), bytes)).collect();
        let liveness = Liveness { stored_bytes, ..cluster.liveness.clone() };
        let proposals = plan(&cluster.map(), &cluster.settings, &liveness);
        proposals.iter().filter(|proposal| proposal.shard != ShardId::META).count()
    };
    cluster.set_state(3, NodeState::Draining);
    assert_eq!([LARGE_COPY_BYTES - 1, LARGE_COPY_BYTES].map(|bytes| planned(&cluster, bytes)), [4, 2]);
    cluster.silence(3);
    assert_eq!([LARGE_COPY_BYTES - 1, LARGE_COPY_BYTES].map(|bytes| planned(&cluster, bytes)), [6, 2]);
}
