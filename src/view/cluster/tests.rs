//! Tests of the cluster's view models.

use nodenomad_model::reports::state::{NodeCondition, ReplicaState};

use super::*;

fn record(shard: u64, start: &[u8], end: &[u8], nodes: &[u64]) -> ShardRecord {
    let replica = |(at, node): (usize, &u64)| ReplicaRecord {
        replica: shard * 10 + at as u64,
        node: *node,
        role: ReplicaRole::RoleVoter as i32,
    };
    ShardRecord {
        shard,
        start: start.to_vec().into(),
        end: end.to_vec().into(),
        epoch: 1,
        replicas: nodes.iter().enumerate().map(replica).collect(),
        ring_position: 0,
        by_itself: false,
    }
}

/// Three nodes that each host the meta shard and one user shard. The first node leads both.
fn cluster() -> (MapReply, StatusReply) {
    let nodes: Vec<u64> = vec![1, 2, 3];
    let map = MapReply {
        version: 9,
        cluster_id: "c".into(),
        nodes: nodes
            .iter()
            .map(|node| NodeRecord { node: *node, quic: format!("h:{node}"), ..NodeRecord::default() })
            .collect(),
        shards: vec![record(1, &[0x10], b"", &nodes), record(0, &[0], &[0x10], &nodes)],
        ..MapReply::default()
    };
    let status = |node: &u64| NodeStatus {
        node: *node,
        state: "up".into(),
        replicas: [0, 1]
            .map(|shard| ReplicaStatus {
                shard,
                replica: shard * 10 + node - 1,
                state: if *node == 1 { "leader".into() } else { "follower".into() },
                term: 2,
                bytes: 100,
                keys: 10 * node,
                ..ReplicaStatus::default()
            })
            .into(),
        ..NodeStatus::default()
    };
    let status = StatusReply { nodes: nodes.iter().map(status).collect(), now: 0 };
    (map, status)
}

#[test]
fn fully_replicated_cluster_is_healthy() {
    let (map, status) = cluster();
    let health = Cluster::new(&map, &status).health(3);
    assert!(health.healthy);
    assert_eq!((health.nodes, health.shards, health.leaderless, health.under_replicated), (3, 2, 0, 0));
    assert_eq!(health.map_epoch, 9);
}

#[test]
fn silent_node_is_not_shown_as_leader() {
    let (mut map, mut status) = cluster();
    status.nodes[0].silent_ms = SILENT_AFTER_MS;
    map.leaders = vec![nodenomad_net::wire::Leader { shard: 1, node: 1 }];
    let cluster = Cluster::new(&map, &status);
    let health = cluster.health(3);
    assert!(!health.healthy);
    assert_eq!((health.nodes_up, health.leaderless, health.under_replicated), (2, 2, 2));
    let shard = &cluster.shards()[1];
    assert_eq!(shard.leader, None);
    assert_eq!(shard.replicas[0].state, ReplicaState::Silent);
    assert_eq!(shard.keys, 30, "the highest count reported by a node that is up");
    assert_eq!(cluster.nodes()[0].state, NodeCondition::Silent);
}

#[test]
fn shard_without_a_quorum_has_no_leader() {
    let (mut map, mut status) = cluster();
    status.nodes[1..].iter_mut().for_each(|node| node.silent_ms = SILENT_AFTER_MS);
    map.leaders = vec![nodenomad_net::wire::Leader { shard: 1, node: 1 }];
    assert_eq!(Cluster::new(&map, &status).health(3).leaderless, 2);
}

#[test]
fn meta_learner_does_not_keep_a_drained_node_from_being_empty() {
    let (mut map, status) = cluster();
    let counts = |map: &MapReply| {
        let nodes = Cluster::new(map, &status).nodes();
        (nodes[2].replicas, nodes[2].shown_replicas())
    };
    map.shards[0].replicas.pop();
    map.nodes[2].state = NodeState::Draining.name().to_owned();
    assert_eq!(counts(&map), (1, 1), "a voter has yet to give up its vote");
    map.shards[1].replicas[2].set_role(ReplicaRole::RoleLearner);
    assert_eq!(counts(&map), (1, 0));
    let response =
        nodenomad_net::wire::MonitorReply { nodes: status.nodes.clone(), replicas: 3, ..Default::default() };
    let messages = crate::view_model::ViewModel::new(&map, &response).messages;
    assert!(messages.iter().any(|message| message.text == "n3 is drained"), "{messages:?}");
    map.nodes[2].state.clear();
    assert_eq!(counts(&map), (1, 1), "the node is no longer draining");
}

#[test]
fn full_disk_makes_the_cluster_unhealthy() {
    let (map, mut status) = cluster();
    (status.nodes[1].free_bytes, status.nodes[1].reserve_bytes) = (5, 6);
    let health = Cluster::new(&map, &status).health(3);
    assert_eq!((health.healthy, health.nodes_up, health.full_disks), (false, 3, vec![2]));
    let text = &health.problems[0].message().unwrap().text;
    assert!(text.starts_with("n2: disk full") && text.ends_with("5 B free, 6 B reserved"), "{text}");
}

#[test]
fn missing_replica_makes_its_shard_under_replicated() {
    let (map, mut status) = cluster();
    status.nodes[2].replicas.truncate(1);
    let health = Cluster::new(&map, &status).health(3);
    assert_eq!((health.healthy, health.leaderless, health.under_replicated), (false, 0, 1));
}

#[test]
fn outage_is_a_problem_even_if_every_report_looks_healthy() {
    let (map, status) = cluster();
    let cluster = Cluster::new(&map, &status);
    let (nodes, shards) = (cluster.nodes(), cluster.shards());
    let health = cluster.health_with(Evidence {
        outage: Some("why"),
        replicas: 3,
        nodes: &nodes,
        shards: &shards,
        observed: cluster.observed(),
    });
    assert!(!health.healthy && !health.quorum);
    assert!(health.outage().is_some_and(|outage| outage.text == "why" && outage.hint.contains("--serving")));
}

/// The observations of three nodes that have run for a minute. `down` lists links that have been down for as long.
fn observations(down: &[(u64, u64)]) -> Vec<NodeEvidence> {
    let link = |node: u64| nodenomad_net::wire::LinkEvidence {
        node,
        is_down: true,
        for_ms: 60_000,
        lost: 100,
        cause: "why".to_owned(),
        observed_ms: 60_000,
    };
    let of_node = |node: u64| NodeEvidence {
        node,
        links: down.iter().filter(|(from, _)| *from == node).map(|(_, to)| link(*to)).collect(),
        running_ms: 60_000,
        ..NodeEvidence::default()
    };
    (1..=3).map(of_node).collect()
}

#[test]
fn down_link_is_a_problem_unless_its_other_end_explains_it() {
    let (map, mut status) = cluster();
    let named = |status: &StatusReply, evidence: &[NodeEvidence]| -> Vec<String> {
        let problems = Cluster::new(&map, status).with_evidence(evidence).health(3).problems;
        let links = problems.iter().filter(|problem| problem.kind == ProblemKind::LinkDown);
        links.map(|problem| problem.message().unwrap().text.clone()).collect()
    };
    assert_eq!(named(&status, &observations(&[(2, 3), (3, 2)])), ["the link from n2 to n3 is down: why"]);
    assert_eq!(
        named(&status, &observations(&[(3, 1), (3, 2)])),
        ["the links from n3 to n1, n2 are down: why"]
    );
    let mut evidence = observations(&[(1, 3)]);
    evidence[2].running_ms = RECONNECT_MS - 1;
    assert!(named(&status, &evidence).is_empty(), "n3 has just resumed");
    status.nodes[2].state = NodeCondition::Leaving.to_string();
    assert!(named(&status, &observations(&[(1, 3)])).is_empty(), "n3 is stopping");
    status.nodes[2].silent_ms = SILENT_AFTER_MS;
    assert!(named(&status, &observations(&[(1, 3), (2, 3)])).is_empty(), "n3 is down");
    assert!(named(&status, &observations(&[(1, 3)]))[0].ends_with("n3 seems silent, but n2 reaches it"));
}

#[test]
fn only_the_leader_can_report_a_voter_as_lagging() {
    let (map, mut status) = cluster();
    let under_replicated = |status: &StatusReply, reporter: usize| {
        let mut evidence = observations(&[]);
        evidence[reporter].lagging_replicas = vec![12];
        Cluster::new(&map, status).with_evidence(&evidence).health(3).under_replicated
    };
    assert_eq!(under_replicated(&status, 0), 0, "the voter's node has just started");
    status.nodes[2].uptime_ms = RECONNECT_MS;
    assert_eq!((under_replicated(&status, 0), under_replicated(&status, 1)), (1, 0));
}

#[test]
fn only_a_failed_address_is_marked() {
    let (map, status) = cluster();
    let mut evidence = observations(&[]);
    let untested = nodenomad_net::wire::AddressEvidence::default();
    evidence[1].address = Some(untested.clone());
    evidence[2].address =
        Some(nodenomad_net::wire::AddressEvidence { failure: "why".to_owned(), ..untested });
    let nodes = Cluster::new(&map, &status).with_evidence(&evidence).nodes();
    let failures: Vec<Option<&str>> = nodes.iter().map(|node| node.address_failure.as_deref()).collect();
    assert_eq!(failures, [None, None, Some("why")]);
}

#[test]
fn leader_with_the_higher_term_wins() {
    let (map, mut status) = cluster();
    status.nodes[2].replicas[1].state = "leader".into();
    status.nodes[2].replicas[1].term = 3;
    assert_eq!(Cluster::new(&map, &status).shards()[1].leader, Some(3));
}

#[test]
fn single_node_cluster_is_not_under_replicated() {
    let (mut map, mut status) = cluster();
    map.nodes.truncate(1);
    map.shards = vec![record(0, &[0], &[0x10], &[1]), record(1, &[0x10], b"", &[1])];
    status.nodes.truncate(1);
    assert!(Cluster::new(&map, &status).health(3).healthy);
}

#[test]
fn json_field_names_are_stable() {
    let (map, status) = cluster();
    let cluster = Cluster::new(&map, &status);
    let shards = serde_json::to_value(cluster.shards()).unwrap();
    assert_eq!(shards[0]["id"], 0);
    assert_eq!((&shards[0]["start"], &shards[0]["end"]), (&"_/".into(), &"".into()));
    assert_eq!((&shards[1]["start"], &shards[1]["end"]), (&"".into(), &serde_json::Value::Null));
    for name in ["epoch", "leader", "bytes", "keys"] {
        assert!(shards[1][name].is_u64(), "{name}");
    }
    for name in ["node", "replica", "role", "state"] {
        assert!(!shards[1]["replicas"][0][name].is_null(), "{name}");
    }
    let node = serde_json::to_value(cluster.nodes()).unwrap()[0].clone();
    for name in ["id", "addr", "zone", "state", "leaders", "replicas", "bytes"] {
        assert!(!node[name].is_null(), "{name}");
    }
    assert_eq!(node["leaders"], 2);
    let health = serde_json::to_value(cluster.health(3)).unwrap();
    for name in ["cluster_id", "healthy", "nodes", "shards", "leaderless", "under_replicated", "map_epoch"] {
        assert!(!health[name].is_null(), "{name}");
    }
}

#[test]
fn bounds_that_are_not_text_are_base64() {
    assert_eq!(bound(b"\x10\xff"), Some((None, Some("/w==".into()))));
    assert_eq!(bound(b"\x10/a"), Some((Some("/a".into()), None)));
    assert_eq!(bound(b"\x20\x01\xff"), Some((Some("_/hidden/01ff".into()), None)));
    assert_eq!(bound(b""), None);
}

#[test]
fn regions_are_listed_with_the_shards_that_depend_on_them() {
    let (mut map, status) = cluster();
    assert_eq!(Cluster::new(&map, &status).health(3).regions, []);
    map.nodes.iter_mut().zip(["us/a", "us/b", "eu/"]).for_each(|(node, label)| node.zone = label.to_owned());
    let first = Cluster::new(&map, &status).nodes().remove(0);
    assert_eq!((first.region.as_deref(), first.zone.as_str()), (Some("us"), "a"));
    let two = Cluster::new(&map, &status).health(3).regions;
    let figures: Vec<_> =
        two.iter().map(|it| (it.name.as_str(), it.nodes, it.leaders, it.dependent_shards)).collect();
    assert_eq!(figures, [("eu", 1, 0, 0), ("us", 2, 2, 2)]);
    assert_eq!(regions::single_points_of_failure(&two, 3).count(), 0, "two regions cannot do better");
    map.nodes.push(NodeRecord { node: 4, zone: "ap/".to_owned(), ..NodeRecord::default() });
    let three = Cluster::new(&map, &status).health(3).regions;
    assert!(regions::single_points_of_failure(&three, 3).map(|it| it.name.as_str()).eq(["us"]));
}
