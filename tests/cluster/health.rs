//! What `status`, the probes and the metrics report about an isolated leader, a lost quorum and a full disk.

use std::time::Duration;

use nodenomad_client::Client;
use nodenomad_model::id::ShardId;
use nodenomad_net::wire::{MonitorRequest, Request, RequestContext, StatusRequest, reply, request};
use nodenomad_node::liveness::isolation::ISOLATED_AFTER;
use nodenomad_node::readiness::Readiness;
use nodenomad_node::run::http::ProbedNode;
use nodenomad_services::Services;
use nodenomad_simulation::{World, for_first, for_seeds};
use nodenomad_view::cluster::SILENT_AFTER_MS;
use nodenomad_view::observation::{self, LeaderWait, Observed};
use nodenomad_view::probe;
use tokio::time::{Instant, sleep};

const LIMIT: Duration = Duration::from_secs(60);
const NODES_DOWN: &str = r#"nodenomad_cluster_problems{kind="node_down"}"#;

fn enable_health_check(world: &World) {
    world.services.replace(Services { health: true, ..Services::default() });
}

/// Starts three nodes, of which the first leads every shard.
async fn healthy_cluster(world: &World) -> Client {
    enable_health_check(world);
    let client = world.start_cluster(3).await;
    world.transfer_all_leaders(&client, 0).await;
    wait_until_healthy(world, &client).await;
    client
}

async fn wait_until_healthy(world: &World, client: &Client) {
    let is_healthy = || async { observation::health(client).await.is_ok_and(|health| health.healthy) };
    world.until("the cluster is healthy", LIMIT, is_healthy).await;
}

/// The value of a series, or `None` if the node does not export it.
fn metric(world: &World, n: usize, series: &str) -> Option<u64> {
    let text = world.machine(n).node().metrics.text();
    text.lines().find_map(|line| line.strip_prefix(series)?.strip_prefix(' ')?.parse().ok())
}

async fn start_probes(world: &World, n: usize) -> ProbedNode {
    world.machine(n).spawn(|node| async move { node.start_probes() }).await.unwrap()
}

/// The status codes of `/readyz` and `/servingz`.
fn codes(node: &ProbedNode) -> (u16, u16) {
    let holds = Readiness::default();
    (node.ready(&holds).0.as_u16(), node.serving(&holds).0.as_u16())
}

/// Drops or delivers all packets to the first node.
fn isolate(world: &World, is_cut: bool) {
    for n in 1..3 {
        world.net.partition_one_way(&world.machine(n).address, &world.machine(0).address, is_cut);
    }
}

#[test]
fn isolated_meta_leader_stops_serving_and_status_shows_the_majority() {
    for_first(
        "isolated_meta_leader_stops_serving_and_status_shows_the_majority",
        1..=2,
        |world| async move {
            let client = healthy_cluster(&world).await;
            let (isolated, other) = (start_probes(&world, 0).await, start_probes(&world, 1).await);
            // Each of these clients reaches all nodes, and remembers the first one as the meta leader.
            let (for_status, for_monitor) = (world.client("status").await, world.client("monitor").await);
            for_status.status().await.unwrap();
            for_monitor.status().await.unwrap();

            isolate(&world, true);
            sleep(ISOLATED_AFTER).await;
            assert_eq!(codes(&isolated), (200, 200), "a brief outage does not fail the probe");
            sleep(Duration::from_secs(25)).await;
            assert_eq!((codes(&isolated), codes(&other)), ((200, 503), (200, 200)));

            let health = observation::health(&client).await.unwrap();
            assert_eq!(
                (health.healthy, health.quorum, health.nodes_up, health.leaderless),
                (false, true, 2, 0)
            );
            let reports = for_status.status().await.unwrap().nodes;
            let up: Vec<u64> =
                reports.iter().filter(|it| it.silent_ms < SILENT_AFTER_MS).map(|it| it.node).collect();
            assert_eq!(up, [world.machine(1).id().0, world.machine(2).id().0]);
            let leader = world.wait_for_leader(ShardId::META).await;
            let reported_by = for_monitor.monitor(MonitorRequest::default()).await.unwrap().node;
            assert_eq!(reported_by, world.machine(leader).id().0);

            let reachable = [0, 1].map(|n| metric(&world, n, "nodenomad_quorum_reachable"));
            assert_eq!(reachable, [Some(0), Some(1)]);
            assert_eq!((metric(&world, 0, NODES_DOWN), metric(&world, leader, NODES_DOWN)), (None, Some(1)));

            isolate(&world, false);
            world.until("the node serves again", LIMIT, || async { codes(&isolated) == (200, 200) }).await;
            wait_until_healthy(&world, &client).await;
        },
    );
}

#[test]
fn without_a_quorum_status_shows_the_members_own_reports() {
    // The survivor is the meta leader with the first seed, and a follower with the second.
    for_seeds("without_a_quorum_status_shows_the_members_own_reports", 1..=2, |world| async move {
        let client = healthy_cluster(&world).await;
        let survivor = (world.seed as usize + 1) % 2;
        (0..3).filter(|n| *n != survivor).for_each(|n| world.machine(n).cut_power());
        // The old leader's reports still look healthy at this moment.
        let health = observation::health(&client).await.unwrap();
        assert_eq!((health.healthy, health.quorum, health.nodes, health.nodes_up), (false, false, 3, 1));
        let outage = health.outage().unwrap();
        assert!(outage.text.starts_with("the cluster has no quorum"), "{outage:?}");
        assert_eq!(outage.hint, probe::RECOVER_HINT);
        let model = observation::after_probe(&client, probe::members(&client).await).await.unwrap();
        assert_eq!(&model.messages[0], outage, "`doctor` agrees");
    });
}

#[test]
fn displays_show_the_reports_of_members_that_cannot_reach_each_other() {
    for_seeds("displays_show_the_reports_of_members_that_cannot_reach_each_other", [1], |world| async move {
        let client = healthy_cluster(&world).await.with_timeout(LIMIT);
        for (one, other) in [(0, 1), (0, 2), (1, 2)] {
            world.partition(one, other, true);
        }
        // The polls start in each phase of the leader's alternation between leading and silence.
        for pause_ms in (500..3000).step_by(500) {
            sleep(Duration::from_millis(pause_ms)).await;
            let begin = Instant::now();
            let observed =
                observation::observe(&client, LeaderWait::Brief, observation::from_leader(&client));
            let Observed::Members(probe) = observed.await.unwrap() else { panic!("no leader has a quorum") };
            assert!(begin.elapsed() < Duration::from_secs(6), "{:?}", begin.elapsed());
            let health = observation::from_members(&client, probe, None).unwrap().health;
            assert_eq!((health.healthy, health.quorum, health.nodes_up), (false, false, 3));
        }
    });
}

#[test]
fn status_waits_for_a_majority_that_returns_within_the_timeout() {
    for_seeds("status_waits_for_a_majority_that_returns_within_the_timeout", [1], |world| async move {
        let client = healthy_cluster(&world).await.with_timeout(LIMIT);
        (1..3).for_each(|n| world.machine(n).cut_power());
        let restart = async {
            sleep(Duration::from_secs(15)).await;
            world.start_all().await;
        };
        let (health, ()) = tokio::join!(observation::health(&client), restart);
        assert!(health.unwrap().quorum);
    });
}

#[test]
fn leader_without_a_quorum_still_reports_to_programs_and_to_older_clients() {
    for_seeds(
        "leader_without_a_quorum_still_reports_to_programs_and_to_older_clients",
        [1],
        |world| async move {
            let client = healthy_cluster(&world).await;
            (1..3).for_each(|n| world.machine(n).cut_power());
            // The requests start in each phase of the leader's alternation between leading and silence.
            for pause_ms in (500..5000).step_by(500) {
                sleep(Duration::from_millis(pause_ms)).await;
                assert_eq!(client.status().await.unwrap().nodes.len(), 3);
            }
            client.monitor(MonitorRequest::default()).await.unwrap();
            assert!(client.status_with_details().await.is_err(), "this request needs a quorum");

            // A request that does not ask for the workers needs no quorum.
            let is_served = || async {
                let body = Some(request::Body::Status(StatusRequest { cluster: true }));
                let plain = Request { timeout_ms: 100, body, ..Request::default() };
                let served = world.machine(0).spawn(|node| {
                    node.requests.clone().serve_in_process(node.member.node, plain, RequestContext::default())
                });
                matches!(served.await.unwrap().body, Some(reply::Body::Status(_)))
            };
            world.until("the leader serves a request without an extension", LIMIT, is_served).await;
        },
    );
}

#[test]
fn full_disk_is_unhealthy_in_status_and_in_the_metrics() {
    for_seeds("full_disk_is_unhealthy_in_status_and_in_the_metrics", [1], |world| async move {
        enable_health_check(&world);
        let client = world.start_single_node().await;
        let full_disks = || metric(&world, 0, r#"nodenomad_cluster_problems{kind="disk_full"}"#);
        world.until("the health check has run", LIMIT, || async { full_disks() == Some(0) }).await;
        world.machine(0).disk.borrow().leave_free(100 << 20);
        world.until("the metric counts the disk", LIMIT, || async { full_disks() == Some(1) }).await;
        let health = observation::health(&client).await.unwrap();
        assert_eq!((health.healthy, health.full_disks), (false, vec![1]));
        assert_eq!(
            metric(&world, 0, "nodenomad_recommended_nodes"),
            Some(1),
            "more nodes would not free the disk"
        );
        world.machine(0).disk.borrow().set_capacity(1 << 40);
        wait_until_healthy(&world, &client).await;
    });
}

#[test]
fn nodes_that_only_the_client_cannot_reach_are_no_outage() {
    for_seeds("nodes_that_only_the_client_cannot_reach_are_no_outage", [1], |world| async move {
        healthy_cluster(&world).await;
        let (address, client) = world.client_of("operator", &[2]).await;
        // First the leader is out of reach, and then a majority.
        for n in 0..2 {
            world.net.partition(&address, &world.machine(n).address, true);
            let health = observation::health(&client).await.unwrap();
            assert_eq!((health.quorum, health.nodes_up, health.leaderless), (true, 3, 0));
            let [problem] = &health.problems[..] else { panic!("{:?}", health.problems) };
            assert!(problem.message().unwrap().text.starts_with("this machine cannot reach n1"));
            let probe = probe::members(&client).await.ask_peers(&client).await;
            assert_eq!(nodenomad_view::advice::quorum_loss(&client, &probe).await, None);
        }
    });
}
