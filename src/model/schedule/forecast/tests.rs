use super::super::placement::tests::cluster::Cluster;
use super::super::placement::{is_uneven, plan};
use super::*;

fn converged_cluster(users: u64, nodes: u64) -> Cluster {
    let mut cluster = Cluster::single_node(users);
    (2..=nodes).for_each(|id| cluster.join(id, ""));
    cluster.converge();
    cluster
}

/// Returns the map after all predicted changes.
fn after(cluster: &Cluster, map: &ShardMap) -> ShardMap {
    let mut run =
        DryRun { map: map.clone(), liveness: Cow::Borrowed(&cluster.liveness), changes: Vec::new() };
    run.run_to_completion(&cluster.settings, &mut |map, liveness| {
        rebalance(map, &cluster.settings, liveness, &BTreeSet::new(), Limits::NONE)
    });
    run.map
}

#[test]
fn forecast_ends_where_the_planner_proposes_nothing() {
    let cluster = converged_cluster(40, 5);
    let map = with_state(&cluster.map(), NodeId(2), NodeState::Draining);
    let end = after(&cluster, &map);
    assert_eq!(plan(&end, &cluster.settings, &cluster.liveness), vec![]);
    assert!(!is_uneven(&end, &cluster.settings, &cluster.liveness));
    let on_two =
        end.shards().filter(|shard| shard.id != ShardId::META && shard.replica_on(NodeId(2)).is_some());
    assert_eq!(on_two.count(), 0);
    let changes = forecast(&map, &cluster.settings, &cluster.liveness);
    let held = cluster.replica_count_on(2) - 1;
    let drained: Vec<&PredictedChange> =
        changes.iter().filter(|change| change.reason == Reason::Drain).collect();
    assert_eq!(drained.len(), held, "each replica of the node is drained once");
    assert!(drained.iter().all(|change| change.from == Some(NodeId(2)) && change.to.is_some()));
}

#[test]
fn jobs_in_progress_count_as_finished() {
    let mut cluster = converged_cluster(6, 4);
    let map = with_state(&cluster.map(), NodeId(2), NodeState::Draining);
    let held = cluster.replica_count_on(2) - 1;
    cluster.set_state(2, NodeState::Draining);
    let proposal = cluster.plan().into_iter().find(|proposal| proposal.reason == Reason::Drain).unwrap();
    let mut busy = map.clone();
    let job = proposal.job(1, ReplicaId(900), 0);
    set(&mut busy, &SystemKey::Job(proposal.shard), &job.encode_to_vec());
    let changes = forecast(&busy, &cluster.settings, &cluster.liveness);
    let drained: Vec<&PredictedChange> =
        changes.iter().filter(|change| change.from == Some(NodeId(2))).collect();
    assert_eq!(drained.len(), held - 1, "{changes:?}");
    assert!(drained.iter().all(|change| change.shard != proposal.shard));
    // A migration that is rolling back leaves its replica on the node, so the forecast includes it.
    let migration = Some(Migration { direction: Direction::Back.into(), ..Migration::default() });
    let back = JobRecord { migration, ..job };
    set(&mut busy, &SystemKey::Job(proposal.shard), &back.encode_to_vec());
    let changes = forecast(&busy, &cluster.settings, &cluster.liveness);
    assert_eq!(changes.iter().filter(|change| change.from == Some(NodeId(2))).count(), held);
}

#[test]
fn no_step_of_a_forecast_lowers_the_margin() {
    let mut cluster = converged_cluster(40, 5);
    cluster.join(6, "");
    let map = with_state(&cluster.map(), NodeId(2), NodeState::Draining);
    let changes = forecast(&map, &cluster.settings, &cluster.liveness);
    let users = changes.iter().filter(|change| change.shard != ShardId::META);
    assert!(users.clone().count() > 0 && users.clone().all(|change| change.margin >= 1), "{changes:?}");
    // With an unresponsive voter the margin is zero, and the forecast reports that.
    cluster
        .liveness
        .silence_ms
        .insert(NodeId(1), crate::schedule::silence::Silence::UNREACHABLE_AFTER_MS + 1);
    let changes = forecast(&map, &cluster.settings, &cluster.liveness);
    assert!(changes.iter().any(|change| change.margin == 0));
}

#[test]
fn balanced_cluster_has_an_empty_forecast() {
    let mut cluster = converged_cluster(4, 3);
    assert_eq!(forecast(&cluster.map(), &cluster.settings, &cluster.liveness), vec![]);
    // The forecast omits rebalancing if the cluster has it disabled.
    cluster.settings.rebalance = 0;
    cluster.join(4, "");
    cluster.converge();
    assert_eq!(forecast(&cluster.map(), &cluster.settings, &cluster.liveness), vec![]);
    assert!(!forecast(&cluster.map(), &Settings::default(), &cluster.liveness).is_empty());
}
