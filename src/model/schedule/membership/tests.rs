use super::super::forecast::with_state;
use super::super::placement::tests::cluster::Cluster;
use super::*;

fn converged_cluster(users: u64, nodes: u64) -> Cluster {
    let mut cluster = Cluster::single_node(users);
    (2..=nodes).for_each(|id| cluster.join(id, ""));
    cluster.converge();
    cluster
}

fn request(
    cluster: &Cluster,
    node: u64,
    action: MembershipAction,
    force: bool,
) -> Result<NodeState, MembershipRefusal> {
    next_state(&cluster.map(), &cluster.settings, &cluster.liveness, NodeId(node), action, force)
}

#[test]
fn removal_never_loses_data_or_a_quorum() {
    let mut cluster = converged_cluster(4, 4);
    let holds = request(&cluster, 2, MembershipAction::Remove, false);
    assert!(matches!(holds, Err(MembershipRefusal::Holds { node: NodeId(2), .. })), "{holds:?}");
    assert_eq!(
        request(&cluster, 2, MembershipAction::Remove, true),
        Ok(NodeState::Left),
        "the other nodes form a quorum"
    );
    cluster.set_state(2, NodeState::Draining);
    cluster.converge();
    assert_eq!(request(&cluster, 2, MembershipAction::Remove, false), Ok(NodeState::Left));
    // A dead node can be removed without a drain, unless another voter is also dead.
    let mut cluster = converged_cluster(4, 3);
    cluster.silence(3);
    assert_eq!(request(&cluster, 3, MembershipAction::Remove, false), Ok(NodeState::Left));
    cluster.silence(2);
    for force in [false, true] {
        let quorum = request(&cluster, 3, MembershipAction::Remove, force);
        assert!(matches!(quorum, Err(MembershipRefusal::Quorum { alive: 1, voters: 3, .. })), "{quorum:?}");
    }
}

#[test]
fn last_node_cannot_be_drained_or_removed() {
    let cluster = converged_cluster(1, 1);
    for action in [MembershipAction::Drain, MembershipAction::Remove] {
        assert_eq!(request(&cluster, 1, action, true), Err(MembershipRefusal::Last(NodeId(1))));
    }
}

#[test]
fn drain_needs_enough_remaining_nodes() {
    let cluster = converged_cluster(4, 3);
    let fewer = MembershipRefusal::Fewer { node: NodeId(2), left: 2, replicas: 3 };
    assert_eq!(request(&cluster, 2, MembershipAction::Drain, false), Err(fewer));
    assert_eq!(request(&cluster, 2, MembershipAction::Drain, true), Ok(NodeState::Draining));
    let cluster = converged_cluster(4, 4);
    assert_eq!(request(&cluster, 2, MembershipAction::Drain, false), Ok(NodeState::Draining));
    // Draining a second node would leave too few nodes. Draining the same node again is idempotent.
    let map = with_state(&cluster.map(), NodeId(2), NodeState::Draining);
    let again =
        |node, action| next_state(&map, &cluster.settings, &cluster.liveness, NodeId(node), action, false);
    assert_eq!(again(2, MembershipAction::Drain), Ok(NodeState::Draining));
    assert!(matches!(again(3, MembershipAction::Drain), Err(MembershipRefusal::Fewer { left: 2, .. })));
    assert_eq!(again(2, MembershipAction::Undrain), Ok(NodeState::Member));
}

#[test]
fn removed_node_cannot_return() {
    let mut cluster = converged_cluster(1, 3);
    cluster.set_state(3, NodeState::Left);
    assert_eq!(
        request(&cluster, 3, MembershipAction::Undrain, true),
        Err(MembershipRefusal::Left(NodeId(3)))
    );
    assert_eq!(request(&cluster, 3, MembershipAction::Drain, true), Err(MembershipRefusal::Left(NodeId(3))));
    assert_eq!(request(&cluster, 3, MembershipAction::Remove, false), Ok(NodeState::Left));
    assert_eq!(
        request(&cluster, 9, MembershipAction::Drain, true),
        Err(MembershipRefusal::NoNode(NodeId(9)))
    );
}
