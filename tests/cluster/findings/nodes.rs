//! Findings about quorums, members, their links and their checks of themselves.

use std::path::Path;
use std::time::Duration;

use nodenomad_admin::why::{self, Subject};
use nodenomad_client::Client;
use nodenomad_net::wire::{AddressEvidence, CheckFinding, NodeCheck};
use nodenomad_simulation::{World, for_seeds};
use nodenomad_view::severity::Severity;
use nodenomad_view::view_model::{Topic, ViewModel};
use tokio::time::sleep;

use super::{Case, Followed, Found, SECOND, collect, execute, with_edited_reports, with_n4_drained};

pub(super) async fn lost_quorum(case: Case) -> Followed {
    let client = case.world.start_cluster(3).await.with_timeout(600 * SECOND);
    (1..3).for_each(|n| case.world.machine(n).cut_power());
    let begin_ms = case.world.now_ms();
    let text = why::explain(&client, Subject::Node(2)).await.unwrap().join("\n");
    assert!(case.world.now_ms() - begin_ms < 10_000, "`why` has waited for the timeout");
    for part in ["are unknown", "the cluster has no quorum", "n2 is silent. Try: start n2."] {
        assert!(text.contains(part), "{text}");
    }
    let text = why::explain(&client, Subject::Shard(1)).await.unwrap().join("\n");
    assert!(text.contains("have no leader") && text.contains("n3 is silent"), "{text}");
    assert!(why::explain(&client, Subject::Node(9)).await.is_err());
    case.wait(&client).await.shows(&["lost its quorum"]).await
}

pub(super) async fn isolated_nodes(case: Case) -> Followed {
    let client = case.world.start_cluster(3).await;
    for (one, other) in [(0, 1), (0, 2), (1, 2)] {
        case.world.partition(one, other, true);
    }
    sleep(15 * SECOND).await;
    case.wait(&client).await.shows(&["n1 n2 down", "n1 n3 down", "n2 n3 down"]).await
}

pub(super) async fn leader_out_of_reach(case: Case) -> Followed {
    let client = case.world.start_cluster(3).await;
    case.world.transfer_all_leaders(&client, 0).await;
    let (address, client) = case.world.client_of("operator", &[2]).await;
    case.world.net.partition(&address, &case.world.machine(0).address, true);
    case.wait(&client).await.advises("let UDP pass").await;
    case.world.net.partition(&address, &case.world.machine(0).address, false);
    case.wait_until_gone(&client, "UDP passes").await
}

#[test]
fn status_names_a_follower_that_only_the_client_cannot_reach() {
    for_seeds("findings::nodes::follower_out_of_reach", [1], |world| async move {
        let client = world.start_cluster(3).await;
        world.transfer_all_leaders(&client, 0).await;
        let (address, client) = world.client_of("operator", &[0]).await;
        let local = |model: &ViewModel| {
            let found = model.messages.iter().find(|it| it.topic == Topic::Local);
            found.map(|it| (it.state, it.text.clone()))
        };
        let is_healthy = || async { collect(&client).await.unwrap().health.healthy };
        world.until("the cluster is healthy", 10 * SECOND, is_healthy).await;
        world.net.partition(&address, &world.machine(1).address, true);
        let model = collect(&client).await.unwrap();
        assert!(model.health.healthy, "{:?}", model.messages);
        let text = "this machine gets no response from n2".to_owned();
        assert_eq!(local(&model), Some((Severity::Warning, text)));

        world.net.partition(&address, &world.machine(1).address, false);
        let is_gone = || async { local(&collect(&client).await.unwrap()).is_none() };
        world.until("the warning is gone", 10 * SECOND, is_gone).await;
    });
}

#[test]
fn status_does_not_name_a_removed_node() {
    for_seeds("findings::nodes::removed_node", [1], |world| async move {
        let client = world.start_cluster(4).await;
        world.transfer_all_leaders(&client, 0).await;
        let (_, watcher) = world.client_of("operator", &[0]).await;
        assert_eq!(collect(&watcher).await.unwrap().nodes.len(), 4);
        execute(&client, "node drain n4").await.unwrap();
        let is_removed = || async {
            execute(&client, "node remove n4").await.unwrap();
            client.newest_map().await.unwrap().members().count() == 3
        };
        world.until("n4 is removed", 60 * SECOND, is_removed).await;
        world.machine(3).cut_power();
        let model = collect(&watcher).await.unwrap();
        assert!(model.health.healthy && model.messages.iter().all(|it| it.topic != Topic::Local));
    });
}

#[test]
fn status_does_not_wait_for_a_node_that_is_cut_off() {
    for_seeds("findings::nodes::cut_off_node", [1], |world| async move {
        let client = world.start_cluster(3).await;
        world.transfer_all_leaders(&client, 0).await;
        let observer = with_edited_reports(&world, &client, |it| {
            (it.evidence.node, it.evidence.cut_off) = (2, "reaches no quorum".to_owned());
        });
        let observer = observer.await;
        world.machine(1).cut_power();
        let begin_ms = world.now_ms();
        let model = collect(&observer).await.unwrap();
        assert!(model.messages.iter().any(|it| it.text.starts_with("n2 reaches no quorum")));
        assert!(world.now_ms() - begin_ms < 700, "it has taken {} ms", world.now_ms() - begin_ms);
    });
}

/// Reports a cluster from which one of three nodes has been removed.
async fn without_n3(case: &Case) -> Found {
    let client = case.world.start_cluster(3).await;
    let found = case.edit(&client, |it| {
        it.map.nodes.retain(|node| node.node != 3);
        it.map.shards.iter_mut().for_each(|shard| shard.replicas.retain(|replica| replica.node != 3));
    });
    found.await
}

pub(super) async fn two_nodes(case: Case) -> Followed {
    without_n3(&case).await.shows(&["--join"]).await
}

pub(super) async fn no_node_for_a_third_replica(case: Case) -> Followed {
    without_n3(&case).await.saying("2 of 3 replicas").shows(&["--join"]).await
}

pub(super) async fn silent_node(case: Case) -> Followed {
    let client = case.world.start_cluster(3).await;
    case.world.machine(2).cut_power();
    let found = case.wait(&client).await;
    found.shows(&["Problem: n3 is silent", "Try: start n3; if its data is lost: nomad node remove n3"]).await
}

pub(super) async fn missing_replicas(case: Case) -> Followed {
    let client = case.world.start_cluster(3).await;
    case.world.machine(2).cut_power();
    sleep(10 * SECOND).await;
    case.wait(&client).await.shows(&["2 of 3 replicas", "n3 is silent"]).await
}

pub(super) async fn dependence_on_a_region(case: Case) -> Followed {
    let client = case.world.start_cluster(3).await;
    let found = case.edit(&client, |it| {
        it.map.nodes.iter_mut().for_each(|node| node.zone = format!("r{}/", node.node));
        it.map.shards[1].replicas.truncate(1);
    });
    found.await.shows(&["--join"]).await
}

pub(super) async fn wrong_clock(case: Case) -> Followed {
    case.reported(|it| it.poll.node_loads[0].clock_ahead_ms = 400).await.advises("timedatectl").await
}

pub(super) async fn long_round_trip(case: Case) -> Followed {
    let client = case.world.start_cluster(3).await;
    case.world.net.set_latency(Duration::from_millis(175), Duration::from_millis(176));
    sleep(20 * SECOND).await;
    case.wait(&client).await.shows(&["n1 - 3"]).await
}

/// Cuts the link between n2 and n3, and returns when the cluster can tell.
async fn cut_link(world: &World) -> Client {
    let client = world.start_cluster(3).await;
    world.transfer_all_leaders(&client, 0).await;
    world.partition(1, 2, true);
    sleep(15 * SECOND).await;
    client
}

pub(super) async fn broken_link(case: Case) -> Followed {
    case.wait(&cut_link(&case.world).await).await.shows(&["n2 n3 down"]).await
}

pub(super) async fn lossy_node(case: Case) -> Followed {
    let client = cut_link(&case.world).await;
    let found = case.edit(&client, |it| {
        (it.evidence.node, it.evidence.cut_off) = (2, "loses packets".to_owned());
    });
    found.await.saying("n2 loses packets, and refuses requests").shows(&["LOST CAUSE", "n2 n3 down"]).await
}

pub(super) async fn lagging_replicas(case: Case) -> Followed {
    let client = cut_link(&case.world).await;
    let found = case.edit(&client, |it| {
        let replicas = it.map.shards.iter().flat_map(|shard| &shard.replicas);
        it.evidence.lagging_replicas.extend(replicas.filter(|one| one.node == 3).map(|one| one.replica));
    });
    found.await.shows(&["n2 n3 down"]).await
}

pub(super) async fn unreachable_address(case: Case) -> Followed {
    let address = AddressEvidence { address: "db:1".to_owned(), failure: "refused".to_owned(), for_ms: 9 };
    case.reported(|it| it.evidence.address = Some(address)).await.advises("--advertise").await
}

pub(super) async fn drain(case: Case) -> Followed {
    let client = case.world.start_cluster(3).await;
    execute(&client, "node drain n3 --force").await.unwrap();
    case.wait(&client).await.shows(&["n3 is draining, ", "It still holds", "Try: nomad migrate ls"]).await
}

pub(super) async fn drained_node(case: Case) -> Followed {
    case.resolve(&with_n4_drained(&case).await).await
}

async fn failed(case: &Case, check: NodeCheck) -> Found {
    let finding = CheckFinding { check: check as i32, text: "a fault".to_owned() };
    case.reported(|it| it.evidence.findings.push(finding)).await
}

/// A node that runs cannot be removed before it is drained.
pub(super) async fn missing_files(case: Case) -> Followed {
    let client = case.world.start_cluster(4).await;
    case.world.machine(0).disk().remove_dir(Path::new("replicas")).unwrap();
    case.wait(&client).await.shows(&["n1 is draining"]).await
}

pub(super) async fn peer_with_another_secret(case: Case) -> Followed {
    failed(&case, NodeCheck::PeerSecret).await.advises("the same secret file").await
}

pub(super) async fn unknown_check(case: Case) -> Followed {
    failed(&case, NodeCheck::Unknown).await.advises("the log of n1").await
}

pub(super) async fn second_cluster(case: Case) -> Followed {
    failed(&case, NodeCheck::SecondCluster).await.advises("correct --peers").await
}

pub(super) async fn time_ahead(case: Case) -> Followed {
    failed(&case, NodeCheck::Time).await.advises("timedatectl").await
}
