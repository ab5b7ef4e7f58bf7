use prost::Message;

use super::*;
use crate::clock::time::Timestamp;
use crate::jobs::job::migration::{self, MigrationAction, MoveRequest, apply_action};
use crate::metadata::system::SystemKey;
use crate::schedule::placement::tests::cluster::Cluster;

fn converged_cluster(users: u64, nodes: u64) -> Cluster {
    let mut cluster = Cluster::single_node(users);
    (2..=nodes).for_each(|node| cluster.join(node, ""));
    cluster.converge();
    cluster
}

/// Returns an explanation as one text, for a map in which n1 leads all shards.
fn explain(
    cluster: &Cluster,
    map: &ShardMap,
    waits: &[(u64, Waiting)],
    of: impl FnOnce(&ClusterFacts<'_>) -> Option<Vec<String>>,
) -> String {
    let facts = ClusterFacts {
        map,
        settings: &cluster.settings,
        liveness: &cluster.liveness,
        leaders: map.shards().map(|shard| (shard.id, NodeId(1))).collect(),
        waits: waits.iter().copied().collect(),
        clocks: BTreeMap::from([
            (NodeId(2), NodeClock { ahead_ms: -3_600_000, stamps_ahead_ms: 0 }),
            (NodeId(3), NodeClock { ahead_ms: 0, stamps_ahead_ms: 3_600_000 }),
        ]),
        now_ms: 100_000,
    };
    let sentences = of(&facts).expect("the shard or node exists");
    assert!(
        sentences.iter().all(|sentence| sentence.ends_with('.') || sentence.contains("nomad ")),
        "{sentences:?}"
    );
    sentences.join("\n")
}

fn with_job(map: &ShardMap, job: &JobRecord) -> ShardMap {
    let mut map = map.clone();
    let key = SystemKey::Job(ShardId(job.shard)).key();
    map.set(&key, Some(&job.encode_to_vec()), Timestamp(2)).unwrap();
    map
}

/// Returns a job that migrates a replica of s1 to a node that has none.
fn migration_job(cluster: &Cluster, map: &ShardMap) -> (JobRecord, NodeId, NodeId) {
    let shard = map.shard(ShardId(1)).unwrap();
    let from = shard.replicas[0].node;
    let to = cluster.nodes.keys().copied().find(|node| shard.replica_on(*node).is_none()).unwrap();
    let request = MoveRequest { shard: ShardId(1), from: Some(from), to, force: false, keep_p99_us: 0 };
    let plan = migration::begin(map, &cluster.settings, &cluster.liveness, request).unwrap();
    (plan.job(7, ReplicaId(900), 60_000, 0), from, to)
}

#[test]
fn shard_may_still_serve_if_the_meta_leader_cannot_reach_it() {
    let cluster = converged_cluster(4, 3);
    let map = cluster.map();
    let first = |silent: &[u64]| {
        let silence_ms = silent.iter().map(|node| (NodeId(*node), 5_000)).collect();
        let (leaders, waits, clocks) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        let liveness = &Liveness { silence_ms, ..cluster.liveness.clone() };
        let (map, settings) = (&map, &cluster.settings);
        let facts = ClusterFacts { map, settings, liveness, leaders, waits, clocks, now_ms: 0 };
        facts.shard(ShardId(1)).unwrap().swap_remove(0)
    };
    assert!(first(&[3]).contains("serves neither reads nor writes"), "{}", first(&[3]));
    assert!(first(&[2, 3]).contains("n2 n3 cannot be reached"), "{}", first(&[2, 3]));
}

#[test]
fn healthy_shard_reports_its_ring_ranks() {
    let cluster = converged_cluster(4, 3);
    let map = cluster.map();
    let text = explain(&cluster, &map, &[], |facts| facts.shard(ShardId(1)));
    assert!(text.starts_with("s1 has 3 replicas (3 voting), and its leader is on n1."), "{text}");
    for rank in ["1st of 3", "2nd of 3", "3rd of 3"] {
        assert!(text.contains(rank), "{text}");
    }
    assert!(text.ends_with("No change is needed."), "{text}");
    let meta = explain(&cluster, &map, &[], |facts| facts.shard(ShardId::META));
    assert!(meta.contains("because every member has one"), "{meta}");
    let facts = |facts: &ClusterFacts<'_>| {
        assert!(facts.shard(ShardId(99)).is_none() && facts.node(NodeId(99)).is_none());
        Some(Vec::new())
    };
    explain(&cluster, &map, &[], facts);
}

#[test]
fn unresponsive_node_and_its_repair_are_explained() {
    let mut cluster = converged_cluster(4, 3);
    cluster.liveness.silence_ms.insert(NodeId(2), 60_000);
    let map = cluster.map();
    let text = explain(&cluster, &map, &[], |facts| facts.shard(ShardId(1)));
    assert!(
        text.contains("has been unreachable for 60 s; in another 240 s its replicas will be rebuilt"),
        "{text}"
    );
    let text = explain(&cluster, &map, &[], |facts| facts.node(NodeId(2)));
    assert!(text.contains("It has been unreachable for 60 s."), "{text}");
    cluster.silence(2);
    let text = explain(&cluster, &map, &[], |facts| facts.shard(ShardId(1)));
    assert!(
        text.contains("It should have 3 healthy replicas but has 2. No replica is being added"),
        "{text}"
    );
    cluster.join(4, "");
    let text = explain(&cluster, &cluster.map(), &[], |facts| facts.shard(ShardId(1)));
    assert!(text.contains("Next change (repair): a new replica on n4 replaces the replica on n2."), "{text}");
}

#[test]
fn clock_offset_is_reported_as_the_cause() {
    let cluster = converged_cluster(4, 3);
    let of = |node| explain(&cluster, &cluster.map(), &[], |facts| facts.node(NodeId(node)));
    assert!(of(2).contains("Its clock is 60 min behind the cluster time. It uses the other nodes' time"));
    assert!(of(3).contains("60 min ahead of the other nodes, which reject them, so it leads no shards"));
    assert!(!of(1).contains("clock"));
    let shard = explain(&cluster, &cluster.map(), &[], |facts| facts.shard(ShardId(1)));
    assert!(shard.contains("n3 cannot be the leader because of its clock: nomad why node n3"), "{shard}");
}

#[test]
fn migration_reports_its_stage_and_wait_reason() {
    let cluster = converged_cluster(4, 4);
    let idle_map = cluster.map();
    let (job, from, to) = migration_job(&cluster, &idle_map);
    let of = |job: &JobRecord, waits: &[(u64, Waiting)]| {
        explain(&cluster, &with_job(&idle_map, job), waits, |facts| facts.shard(ShardId(1)))
    };
    let running = of(&job, &[]);
    assert!(
        running.contains(&format!("m7 moves s1 from {from} to {to}, at an administrator's request")),
        "{running}"
    );
    assert!(running.ends_with("It is running: nomad migrate show m7 --watch."), "{running}");
    let waits = of(&job, &[(7, Waiting::Silent(to)), (8, Waiting::NoLeader)]);
    let hint = format!(
        "It is waiting: {to} is not responding. Start {to}, or cancel the migration: nomad migrate cancel m7."
    );
    assert!(waits.ends_with(&hint), "{waits}");
    let paused = of(&apply_action(&job, MigrationAction::Pause, 0).unwrap(), &[]);
    assert!(paused.contains("It is paused: nomad migrate resume m7"), "{paused}");
    let back = of(&apply_action(&job, MigrationAction::Cancel, 0).unwrap(), &[]);
    assert!(back.ends_with("It is rolling back: it was cancelled."), "{back}");
    let mut over = JobRecord { phase: crate::wire::JobPhase::JobRemove.into(), ..job };
    over.migration.as_mut().unwrap().cut_over_at_ms = 90_000;
    let window = of(&over, &[]);
    assert!(window.contains("can be undone for another 50 s: nomad migrate undo m7."), "{window}");
    let undone = of(&apply_action(&over, MigrationAction::Undo, 95_000).unwrap(), &[]);
    assert!(undone.ends_with(&format!("It is being undone: s1 is served from {from} again.")), "{undone}");
    let kept = of(&apply_action(&over, MigrationAction::Keep, 95_000).unwrap(), &[]);
    assert!(kept.contains("the source replica is being removed"), "{kept}");
    let node = explain(&cluster, &with_job(&idle_map, &over), &[], |facts| facts.node(to));
    assert!(node.contains("m7 moves s1"), "{node}");
}

#[test]
fn jobs_other_than_migrations_are_explained() {
    let mut cluster = converged_cluster(4, 3);
    cluster.join(4, "");
    cluster.silence(2);
    let repair = cluster.plan().into_iter().find(|of| of.shard == ShardId(1)).unwrap();
    let map = with_job(&cluster.map(), &repair.job(7, ReplicaId(900), 0));
    let text = explain(&cluster, &map, &[(7, Waiting::NoQuorum)], |facts| facts.shard(ShardId(1)));
    assert!(text.contains("In progress (repair): a new replica on n4 replaces the replica on n2."), "{text}");
    assert!(
        text.contains(
            "It is waiting: too few of the shard's future voters are alive. Start the shard's nodes"
        ),
        "{text}"
    );
}

#[test]
fn draining_node_reports_its_remaining_replicas() {
    let mut cluster = converged_cluster(4, 4);
    let holds = cluster.replica_count_on(2) - 1;
    cluster.set_state(2, NodeState::Draining);
    let text = explain(&cluster, &cluster.map(), &[], |facts| facts.node(NodeId(2)));
    assert!(text.contains(&format!("It still holds {holds} replicas of user shards; 0 of them")), "{text}");
    assert!(!text.contains("adding a node would help"), "{text}");
    cluster.silence(1);
    let text = explain(&cluster, &cluster.map(), &[], |facts| facts.node(NodeId(2)));
    assert!(text.contains("adding a node would help"), "{text}");
    cluster.liveness = Liveness::default();
    cluster.converge();
    let text = explain(&cluster, &cluster.map(), &[], |facts| facts.node(NodeId(2)));
    assert!(text.contains("nomad node remove n2"), "{text}");
}

#[test]
fn member_reports_its_share() {
    let mut cluster = converged_cluster(8, 4);
    let text = explain(&cluster, &cluster.map(), &[], |facts| facts.node(NodeId(3)));
    assert!(
        text.contains("its share, by weight and zones, is 6.0 (") && text.contains("it is balanced"),
        "{text}"
    );
    cluster.join(5, "");
    let text = explain(&cluster, &cluster.map(), &[], |facts| facts.node(NodeId(5)));
    assert!(text.contains("It holds 0 replicas") && text.contains("is being rebalanced"), "{text}");
    cluster.settings.rebalance = 0;
    let text = explain(&cluster, &cluster.map(), &[], |facts| facts.node(NodeId(5)));
    assert!(text.contains("nomad config set rebalance 1"), "{text}");
}

fn busy_note() -> Note {
    let text = "n1 is busy".to_owned();
    Note { node: NodeId(1), shard: Some(ShardId(1)), text, cause: None, needs_nodes: None }
}

#[test]
fn shard_with_a_note_does_not_claim_that_no_change_is_needed() {
    let cluster = converged_cluster(4, 3);
    let text = |shard| {
        explain(&cluster, &cluster.map(), &[], |it| it.shard_with_notes(ShardId(shard), &[busy_note()]))
    };
    assert!(text(1).ends_with("n1 is busy.") && !text(1).contains("No change"), "{}", text(1));
    assert!(text(2).ends_with("No change is needed."), "{}", text(2));
}

#[test]
fn node_reports_its_load_and_no_share_by_count_once_shards_are_weighed() {
    let mut cluster = converged_cluster(4, 3);
    cluster.join(4, "");
    let processors = balance::work::Processors { capacity: 0.2, used: 0.19, idle: 1.0 };
    let mut load = balance::Facts::default();
    load.nodes.insert(NodeId(1), balance::NodeFacts { processors, ..Default::default() });
    load.active.insert(ShardId(1));
    let [busy, new] = [1, 4].map(|node| {
        explain(&cluster, &cluster.map(), &[], |it| it.node_with_load(NodeId(node), &load, &[busy_note()]))
    });
    assert!(busy.ends_with("95% of its CPU capacity: 0.19 of 0.20 processors.\nn1 is busy."), "{busy}");
    assert!(new.contains("by size and load") && !new.contains("balanced") && !new.contains("n1"), "{new}");
    let processors = balance::work::Processors { capacity: 0.2, used: 0.08, idle: 0.01 };
    load.nodes.insert(NodeId(1), balance::NodeFacts { processors, ..Default::default() });
    let shared = explain(&cluster, &cluster.map(), &[], |it| it.node_with_load(NodeId(1), &load, &[]));
    assert!(shared.ends_with("0.08 of 0.20 processors. Other processes leave only 0.01 unused."), "{shared}");
    cluster.liveness.stored_bytes.insert(ShardId(1), 1 << 30);
    let large = explain(&cluster, &cluster.map(), &[], |it| it.node(NodeId(1)));
    assert!(large.contains("by size and load"), "{large}");
}
