//! Tests of the quorum check on one shard, whose replica IDs equal the IDs of their nodes.

use super::*;

const SHARD: ShardId = ShardId(1);
const LEADER_INDEX: u64 = 1000;

/// Five sound nodes, and a shard with these voter sets.
fn cluster(sets: &[&[u64]]) -> Snapshot {
    let replica = ReplicaReport { state: ReplicaState::Follower, applied_index: LEADER_INDEX };
    let report = |id: u64| NodeReport {
        reached: (1..=5).map(NodeId).collect(),
        replicas: [(ReplicaId(id), replica)].into(),
        ..NodeReport::default()
    };
    let voter = |id: &u64| Voter { replica: ReplicaId(*id), node: NodeId(*id) };
    let voter_sets = sets.iter().map(|set| set.iter().map(voter).collect()).collect();
    Snapshot {
        nodes: (1..=5).map(|id| (NodeId(id), report(id))).collect(),
        shards: [(SHARD, ShardReport { leader_index: Some(LEADER_INDEX), voter_sets })].into(),
    }
}

fn node(snapshot: &mut Snapshot, id: u64) -> &mut NodeReport {
    snapshot.nodes.get_mut(&NodeId(id)).unwrap()
}

fn replica(snapshot: &mut Snapshot, id: u64) -> &mut ReplicaReport {
    node(snapshot, id).replicas.get_mut(&ReplicaId(id)).unwrap()
}

fn cut(snapshot: &mut Snapshot, one: u64, other: u64) {
    node(snapshot, one).reached.remove(&NodeId(other));
    node(snapshot, other).reached.remove(&NodeId(one));
}

/// Why the nodes cannot stop. Empty if they can.
fn cause(snapshot: &Snapshot, nodes: &[u64]) -> String {
    let nodes: Vec<NodeId> = nodes.iter().copied().map(NodeId).collect();
    let cause = check(snapshot, &nodes).pop().map(|blocking| blocking.cause);
    assert_ne!(cause.as_deref(), Some(""), "a blocking shard has a cause");
    cause.unwrap_or_default()
}

fn waits(snapshot: &Snapshot, id: u64) -> bool {
    !check_signaled(snapshot.clone(), NodeId(id)).is_empty()
}

#[test]
fn a_minority_of_the_voters_can_stop() {
    let three = cluster(&[&[1, 2, 3]]);
    assert_eq!(cause(&three, &[1]), "");
    assert_eq!(cause(&three, &[1, 4, 5]), "");
    assert_eq!(cause(&three, &[1, 2]), "too few voters would remain (1 of 3)");
    let five = cluster(&[&[1, 2, 3, 4, 5]]);
    assert_eq!(cause(&five, &[1, 2]), "");
    assert_eq!(cause(&five, &[1, 2, 3]), "too few voters would remain (2 of 5)");
}

#[test]
fn only_a_working_voter_counts() {
    let with = |fault: fn(&mut Snapshot)| {
        let mut snapshot = cluster(&[&[1, 2, 3]]);
        fault(&mut snapshot);
        assert_eq!(cause(&snapshot, &[3]), "", "the faulty node itself can stop");
        cause(&snapshot, &[2])
    };
    assert_eq!(with(|it| it.nodes.retain(|id, _| id.0 != 3)), "n3 does not respond");
    assert_eq!(with(|it| node(it, 3).intent = Intent::Waiting), "n3 is stopping");
    assert_eq!(with(|it| node(it, 3).intent = Intent::Stopping), "n3 is stopping");
    assert_eq!(with(|it| node(it, 3).is_hung = true), "n3 has a hung disk");
    assert_eq!(with(|it| node(it, 3).is_full = true), "n3 has a full disk");
    assert_eq!(with(|it| node(it, 3).has_lost_files = true), "n3 has lost its files");
    assert_eq!(with(|it| node(it, 3).replicas.clear()), "n3 has no working replica");
    assert_eq!(with(|it| replica(it, 3).state = ReplicaState::Damaged), "n3 has no working replica");
    assert_eq!(with(|it| replica(it, 3).applied_index -= LAG_MAX), "");
    assert_eq!(with(|it| replica(it, 3).applied_index -= LAG_MAX + 1), "n3 lags behind the leader");
}

#[test]
fn a_shard_without_a_leader_blocks_only_its_voters() {
    let mut snapshot = cluster(&[&[1, 2, 3]]);
    snapshot.shards.get_mut(&SHARD).unwrap().leader_index = None;
    assert_eq!(cause(&snapshot, &[1]), "no leader responds");
    assert_eq!(cause(&snapshot, &[4]), "");
}

#[test]
fn one_voter_must_reach_a_majority() {
    let mut snapshot = cluster(&[&[1, 2, 3, 4, 5]]);
    cut(&mut snapshot, 1, 2);
    assert_eq!(cause(&snapshot, &[4, 5]), "", "n3 reaches both others");
    cut(&mut snapshot, 2, 3);
    assert_eq!(
        cause(&snapshot, &[4, 5]),
        "the link between n1 and n2 is down; the link between n2 and n3 is down"
    );
}

#[test]
fn every_voter_set_needs_a_majority() {
    let mut snapshot = cluster(&[&[1, 2, 3], &[2, 3, 4]]);
    assert_eq!(cause(&snapshot, &[2]), "");
    assert_eq!(cause(&snapshot, &[2, 4]), "too few voters would remain (1 of 3)");
    replica(&mut snapshot, 4).applied_index = 0;
    assert_eq!(cause(&snapshot, &[2]), "n4 lags behind the leader");
    assert_eq!(cause(&snapshot, &[1]), "");
}

#[test]
fn lowest_waiting_node_goes_first() {
    let mut snapshot = cluster(&[&[1, 2, 3]]);
    node(&mut snapshot, 1).intent = Intent::Waiting;
    node(&mut snapshot, 2).intent = Intent::Waiting;
    assert!(!waits(&snapshot, 1) && waits(&snapshot, 2));
    node(&mut snapshot, 2).intent = Intent::Stopping;
    assert!(waits(&snapshot, 1), "n2 no longer waits");
}

#[test]
fn no_node_waits_when_all_responding_members_are_stopping() {
    let mut snapshot = cluster(&[&[1, 2, 3]]);
    snapshot.nodes.remove(&NodeId(1));
    for id in 2..=5 {
        assert!(waits(&snapshot, 3), "n{id} is still running");
        node(&mut snapshot, id).intent = Intent::Waiting;
    }
    assert!(!waits(&snapshot, 3));
}

#[test]
fn a_shard_without_redundancy_blocks_the_command_but_delays_no_signal() {
    for snapshot in [cluster(&[&[1]]), cluster(&[&[1, 2]]), cluster(&[&[1], &[1, 2, 3]])] {
        assert!(cause(&snapshot, &[1]).starts_with("too few voters"), "{:?}", snapshot.shards);
        assert!(!waits(&snapshot, 1), "{:?}", snapshot.shards);
    }
}
