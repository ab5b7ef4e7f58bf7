//! Broken links and wrong addresses: health names them, placement avoids them, and nothing else raises their problems.

use std::time::Duration;

use futures_util::future::join_all;
use nodenomad_admin::why::{self, Subject};
use nodenomad_client::Client;
use nodenomad_machine::member::{Member, Seed};
use nodenomad_model::id::{NodeId, ReplicaId, ShardId};
use nodenomad_net::wire::JoinRequest;
use nodenomad_node::readiness::Readiness;
use nodenomad_node::run::running::{Node, NodeDeps};
use nodenomad_simulation::machine::Machine;
use nodenomad_simulation::{World, for_seeds};
use nodenomad_view::cluster::Health;
use nodenomad_view::cluster::problems::ProblemKind;
use nodenomad_view::links::{self, LinkState};
use nodenomad_view::observation;
use prost::Message;
use tokio::time::{Instant, sleep};

const LIMIT: Duration = Duration::from_secs(90);
pub(crate) const TYPO: &str = "typo:7300";

/// Starts a cluster whose first node leads the meta shard.
async fn healthy_cluster(world: &World, nodes: usize) -> Client {
    let client = world.start_cluster(nodes).await;
    world.pin_leaders(&client).await;
    world.transfer_leader(ShardId::META, 0).await;
    wait_for(&client, "the new cluster is healthy", |health| health.healthy).await;
    client
}

async fn wait_for(client: &Client, what: &str, condition: impl Fn(&Health) -> bool) -> Health {
    let deadline = Instant::now() + LIMIT;
    loop {
        match observation::health(client).await {
            Ok(health) if condition(&health) => return health,
            last => assert!(Instant::now() < deadline, "expected that {what}: {last:#?}"),
        }
        sleep(Duration::from_secs(1)).await;
    }
}

fn texts(health: &Health, kind: ProblemKind) -> Vec<&str> {
    let problems = health.problems.iter().filter(|problem| problem.kind == kind);
    problems.map(|problem| problem.message().unwrap().text.as_str()).collect()
}

/// Whether the link between these machines is the only one that is named.
fn names_link(world: &World, health: &Health, one: usize, other: usize) -> bool {
    let [text] = texts(health, ProblemKind::LinkDown)[..] else { return false };
    [(one, other), (other, one)].into_iter().any(|(from, to)| {
        text.starts_with(&format!(
            "the link from {} to {} is down",
            world.machine(from).id(),
            world.machine(to).id()
        ))
    })
}

async fn assert_explains(client: &Client, subject: Subject, expected: &str) {
    let text = why::explain(client, subject).await.unwrap().join("\n");
    assert!(text.contains(expected), "{text}");
}

pub(crate) fn drop_packets(world: &World, from: usize, to: usize) {
    world.net.partition_one_way(&world.machine(from).address, &world.machine(to).address, true);
}

async fn cut_every_link(world: &World, nodes: usize) {
    let client = healthy_cluster(world, nodes).await;
    for (one, other) in (0..nodes).flat_map(|one| (0..one).map(move |other| (one, other))) {
        for directions in [&[(one, other)][..], &[(other, one)][..], &[(one, other), (other, one)][..]] {
            directions.iter().for_each(|(from, to)| drop_packets(world, *from, *to));
            let what = format!("the cut {directions:?} is named");
            let health = wait_for(&client, &what, |health| names_link(world, health, one, other)).await;
            assert!(
                !health.healthy && texts(&health, ProblemKind::AddressUnreachable).is_empty(),
                "{health:#?}"
            );
            world.partition(one, other, false);
            wait_for(&client, &format!("the cut {directions:?} has healed"), |health| health.healthy).await;
        }
    }
}

#[test]
fn every_cut_link_of_three_nodes_is_named() {
    for_seeds("every_cut_link_of_three_nodes_is_named", [1], |world| async move {
        cut_every_link(&world, 3).await
    });
}

#[test]
#[ignore = "slow"]
fn every_cut_link_of_five_nodes_is_named() {
    for_seeds("every_cut_link_of_five_nodes_is_named", [1], |world| async move {
        cut_every_link(&world, 5).await
    });
}

#[test]
fn voter_behind_a_down_link_is_not_healthy() {
    for_seeds("voter_behind_a_down_link_is_not_healthy", [1], |world| async move {
        let client = healthy_cluster(&world, 3).await;
        world.transfer_leader(ShardId(1), 1).await;
        world.transfer_leader(ShardId(2), 2).await;
        drop_packets(&world, 1, 2);
        let is_reported = |health: &Health| health.under_replicated > 0 && names_link(&world, health, 1, 2);
        assert_eq!(wait_for(&client, "a shard lacks a voter", is_reported).await.nodes_up, 3);
        let metrics = world.machine(0).node().metrics.text();
        let count = metrics.lines().find_map(|line| line.strip_prefix("nodenomad_shards_under_replicated "));
        assert!(count.unwrap().parse::<f64>().unwrap() > 0.0, "{count:?}");
        assert_explains(&client, Subject::Shard(1), "Problem: the link from n").await;

        let heartbeats = |n: usize| world.machine(n).node().requests.heartbeats.clone();
        assert_eq!(heartbeats(0).link_down_for(NodeId(3)), None);
        assert!(heartbeats(1).link_down_for(NodeId(3)).is_some());
        assert_eq!(heartbeats(0).links_reported_by(NodeId(2)).unwrap().down, [NodeId(3)]);
        world.partition(1, 2, false);
        wait_for(&client, "the link has healed", |health| health.healthy).await;
    });
}

#[test]
fn node_cut_off_from_the_meta_leader_is_shown_as_a_broken_link() {
    for_seeds("node_cut_off_from_the_meta_leader_is_shown_as_a_broken_link", [1], |world| async move {
        let client = healthy_cluster(&world, 3).await;
        world.partition(0, 2, true);
        let health = wait_for(&client, "the link is named", |health| names_link(&world, health, 0, 2)).await;
        let first = &health.problems[0].message().unwrap().text;
        assert!(first.ends_with("n3 seems silent, but n2 reaches it"), "{health:#?}");
        assert_explains(&client, Subject::Node(3), "n3 seems silent, but n2 reaches it").await;
        let bystander = why::explain(&client, Subject::Node(2)).await.unwrap().join("\n");
        assert!(!bystander.contains("the link from"), "{bystander}");
        let matrix = links::fetch(&client).await.unwrap();
        for link in &matrix.links {
            let is_cut = link.from != 2 && link.to != 2;
            assert_eq!(link.state, if is_cut { LinkState::Down } else { LinkState::Up }, "{matrix:#?}");
            assert!(if is_cut { link.lost > 0 } else { link.round_trip_us.is_some() }, "{matrix:#?}");
        }
        assert_eq!(matrix.links.len(), 6);
    });
}

async fn assert_no_link_problem_for(client: &Client, seconds: u64) {
    let end = Instant::now() + Duration::from_secs(seconds);
    while Instant::now() < end {
        let health = observation::health(client).await.unwrap();
        for kind in [ProblemKind::LinkDown, ProblemKind::AddressUnreachable] {
            assert!(texts(&health, kind).is_empty(), "{:#?}", health.problems);
        }
        sleep(Duration::from_millis(250)).await;
    }
}

#[test]
#[ignore = "slow"]
fn paused_or_restarted_node_raises_no_link_problem() {
    for_seeds("paused_or_restarted_node_raises_no_link_problem", [1], |world| async move {
        let client = healthy_cluster(&world, 3).await;
        assert_no_link_problem_for(&client, 10).await;
        for seconds in [2, 6, 20] {
            world.machine(2).pause();
            assert_no_link_problem_for(&client, seconds).await;
            world.machine(2).resume();
            assert_no_link_problem_for(&client, 12).await;
        }
        world.machine(2).crash();
        assert_no_link_problem_for(&client, 8).await;
        let moved = world.machine(2).with_address("10.0.3.3:7300".to_owned());
        world.machines.borrow_mut()[2] = moved.into();
        assert!(world.machine(2).start().await);
        assert_no_link_problem_for(&client, 15).await;
        wait_for(&client, "the node is back", |health| health.healthy).await;
    });
}

/// Starts a node that advertises `advertise`, with the readiness rules of a production node.
pub(crate) async fn start_at(machine: &Machine, advertise: &str) -> Readiness {
    let member = Member::load(&machine.disk()).unwrap().unwrap();
    let deps = NodeDeps { advertise: advertise.to_owned(), ..machine.node_deps(member) };
    assert!(machine.launch(Node::start(deps)).await.unwrap());
    let readiness = Readiness::default();
    let shared = readiness.clone();
    machine.spawn(|node| async move { drop(node.catch_up(&shared)) }).await.unwrap();
    readiness
}

/// Waits until health and the node's readiness both name the address, and no link.
async fn assert_address_is_named(client: &Client, node: NodeId, readiness: &Readiness) {
    let expected = format!("{node}: no peer reaches its advertised address {TYPO}");
    let is_named = |health: &Health| matches!(texts(health, ProblemKind::AddressUnreachable)[..], [text] if text.starts_with(&expected));
    let health = wait_for(client, "the address is named", is_named).await;
    assert!(texts(&health, ProblemKind::LinkDown).is_empty(), "{health:#?}");
    assert_explains(client, Subject::Node(node.0), &expected).await;
    let model = observation::from_leader(client).await.unwrap();
    let marked = model.nodes.iter().filter(|row| row.view.address_failure.is_some());
    assert_eq!(marked.map(|row| row.view.id).collect::<Vec<_>>(), [node.0]);
    let reason = readiness.reason().expect("the node is not ready");
    assert!(reason.is_blocked && reason.text.contains(TYPO), "{reason:?}");
}

#[test]
fn member_restarted_with_a_wrong_address_is_not_ready_and_leads_nothing() {
    for_seeds(
        "member_restarted_with_a_wrong_address_is_not_ready_and_leads_nothing",
        [1],
        |world| async move {
            let client = healthy_cluster(&world, 3).await;
            world.transfer_all_leaders(&client, 0).await;
            let machine = world.machine(2);
            machine.crash();
            let readiness = start_at(&machine, TYPO).await;
            sleep(Duration::from_secs(2)).await;
            world.configure(&client, "balance_leaders", "1").await;
            for _ in 0..450 {
                assert!(readiness.reason().is_some(), "the node is never ready");
                assert!(
                    (0..4).all(|shard| world.leader_of(ShardId(shard)) != Some(2)),
                    "{}",
                    world.describe()
                );
                sleep(Duration::from_millis(100)).await;
            }
            assert_address_is_named(&client, machine.id(), &readiness).await;
            for put in join_all([b"a", b"k", b"z"].map(|key| client.put(key, "1"))).await {
                put.unwrap();
            }

            machine.crash();
            let readiness = start_at(&machine, &machine.address).await;
            world.until("the node is ready", LIMIT, || async { readiness.reason().is_none() }).await;
            wait_for(&client, "the address is repaired", |health| health.healthy).await;
        },
    );
}

#[test]
fn joiner_with_a_wrong_address_does_not_block_a_repair() {
    for_seeds("joiner_with_a_wrong_address_does_not_block_a_repair", [1], |world| async move {
        let client = healthy_cluster(&world, 3).await;
        world.configure(&client, "silent_after_ms", "20s").await;
        world.configure(&client, "undo_window_ms", "0").await;
        let token = world.token().await;
        let machine = world.add_machine();
        let reply = world.request_join(&token, TYPO, "typo").await;
        let seeds = reply.nodes.iter().map(|node| Seed { node: NodeId(node.node), quic: node.quic.clone() });
        let member = Member {
            cluster_id: reply.cluster_id.clone(),
            node: NodeId(reply.node),
            meta_replica: ReplicaId(reply.meta_replica),
            insecure: true,
            seeds: seeds.collect(),
            opened: false,
            fenced: false,
            bootstrap: None,
        };
        member.save(&machine.disk()).unwrap();
        let readiness = start_at(&machine, TYPO).await;
        sleep(Duration::from_secs(15)).await;
        assert_address_is_named(&client, member.node, &readiness).await;

        world.machine(2).lose();
        world.join(&token).await;
        let is_repaired = || async {
            let cluster = world.machine(0).node().view.current();
            cluster.map.shards().filter(|shard| shard.id != ShardId::META).all(|shard| {
                let mut nodes: Vec<u64> = shard.voters().map(|voter| voter.node.0).collect();
                nodes.sort_unstable();
                nodes == [1, 2, 5] && shard.replica_on(NodeId(4)).is_none()
            })
        };
        world.until("the user shards are on the three good nodes", 2 * LIMIT, is_repaired).await;
    });
}

#[test]
fn join_at_the_address_of_a_running_member_is_refused() {
    for_seeds("join_at_the_address_of_a_running_member_is_refused", [1], |world| async move {
        healthy_cluster(&world, 3).await;
        let token = world.token().await;
        let request = JoinRequest {
            token_id: token.id.clone(),
            secret: bytes::Bytes::copy_from_slice(token.secret()),
            csr_der: bytes::Bytes::from_static(b"key"),
            quic: world.machine(2).address.clone(),
            versions: world.supports.get().to_wire(),
            ..JoinRequest::default()
        };
        let join = || {
            let body = bytes::Bytes::from(request.encode_to_vec());
            world.machine(0).spawn(|node| async move { node.requests.join_handler.join(body).await })
        };
        let reply = join().await.unwrap();
        assert!(reply.refused.starts_with("member n3 responds at") && !reply.retry, "{reply:?}");
        // A machine that has lost its disk returns at the same address.
        world.machine(2).lose();
        let reply = join().await.unwrap();
        assert_eq!((reply.refused.as_str(), reply.node), ("", 4));
    });
}

/// Returns how long the meta leader says that `node` has been unreachable, in seconds.
async fn unreachable_seconds(client: &Client, node: NodeId) -> Option<u64> {
    let text = why::explain(client, Subject::Node(node.0)).await.unwrap().join("\n");
    Some(text.split_once("It has been unreachable for ")?.1.split_once(' ')?.0.parse().unwrap())
}

#[test]
fn changes_of_the_meta_leader_postpone_no_repair() {
    for_seeds("changes_of_the_meta_leader_postpone_no_repair", [1], |world| async move {
        let client = healthy_cluster(&world, 4).await;
        world.configure(&client, "silent_after_ms", "35s").await;
        world.configure(&client, "undo_window_ms", "0").await;
        let voters = |shard| {
            let cluster = world.machine(0).node().view.current();
            let voters = cluster.map.shard(shard).unwrap().voters();
            Vec::from_iter(voters.map(|voter| world.machine_index(voter.node)))
        };
        let lost = voters(ShardId(1)).into_iter().find(|n| *n != 0).unwrap();
        let other = voters(ShardId::META).into_iter().find(|n| ![0, lost].contains(n)).unwrap();
        let node = world.machine(lost).id();
        world.machine(lost).lose();
        let lost_at = Instant::now();
        for leader in [other, 0].repeat(3) {
            // The explanation mentions only a silence of more than ten seconds.
            sleep(Duration::from_secs(10)).await;
            world.transfer_leader(ShardId::META, leader).await;
            sleep(Duration::from_secs(3)).await;
            let (actual, shown) = (lost_at.elapsed().as_secs(), unreachable_seconds(&client, node).await);
            assert!(shown.is_some_and(|shown| shown.abs_diff(actual) <= 2), "{shown:?} after {actual} s");
            assert!(actual >= 34 || voters(ShardId(1)).contains(&lost), "repaired after only {actual} s");
        }
        assert!(!voters(ShardId(1)).contains(&lost), "{}", world.describe());
    });
}

#[test]
fn an_outage_of_the_whole_network_is_not_silence() {
    for_seeds("an_outage_of_the_whole_network_is_not_silence", [1], |world| async move {
        let client = healthy_cluster(&world, 3).await;
        let late = world.machine(2).id();
        for (one, other) in [(0, 1), (0, 2), (1, 2)] {
            world.partition(one, other, true);
        }
        sleep(Duration::from_secs(40)).await;
        world.partition(0, 1, false);
        let healed_at = Instant::now();
        sleep(Duration::from_secs(15)).await;
        // Start a term in which the last node has not reported.
        for leader in [1, 0] {
            world.transfer_leader(ShardId::META, leader).await;
        }
        sleep(Duration::from_secs(3)).await;
        let (shown, actual) = (unreachable_seconds(&client, late).await, healed_at.elapsed().as_secs());
        assert!(shown.is_some_and(|shown| (8..=actual).contains(&shown)), "{shown:?} after {actual} s");
    });
}
