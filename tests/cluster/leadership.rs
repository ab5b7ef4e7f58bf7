//! Leadership leaves a node with a wrong address, worse links or a slow disk, and nothing else moves it.

use std::time::Duration;

use futures_util::future::join_all;
use nodenomad_client::Client;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_simulation::wire_client::key;
use nodenomad_simulation::{World, for_first, for_seeds};
use nodenomad_view::cluster::problems::{Problem, ProblemKind};
use nodenomad_view::observation;
use tokio::time::sleep;

use crate::links::{TYPO, drop_packets, start_at};

const SHARDS: [ShardId; 4] = [ShardId::META, ShardId(1), ShardId(2), ShardId(3)];
const LIMIT: Duration = Duration::from_secs(60);
/// Time allowed for a leadership to leave a broken link or a wrong address.
const MOVE_LIMIT: Duration = Duration::from_secs(10);

/// Starts three nodes without the balancer. The first node leads every shard.
async fn start(world: &World) -> Client {
    let client = world.start_cluster(3).await;
    world.transfer_all_leaders(&client, 0).await;
    client
}

fn leads_all(world: &World, n: usize) -> bool {
    SHARDS.iter().all(|shard| world.leader_of(*shard) == Some(n))
}

fn has_left(world: &World, shard: ShardId, n: usize) -> bool {
    world.leader_of(shard).is_some_and(|leader| leader != n)
}

/// The sum of the node's counters of handovers whose reason starts with `reason`.
fn handovers(world: &World, n: usize, reason: &str) -> u64 {
    let series = format!("nodenomad_leader_handovers_total{{reason=\"{reason}");
    let text = world.machine(n).node().metrics.text();
    let lines = text.lines().filter(|line| line.starts_with(&series));
    lines.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap() as u64).sum()
}

async fn problems(client: &Client, kind: ProblemKind) -> Vec<Problem> {
    let all = observation::health(client).await.unwrap().problems;
    all.into_iter().filter(|problem| problem.kind == kind).collect()
}

async fn assert_leaders_stay(world: &World, seconds: u64) {
    let terms = world.terms(&SHARDS);
    sleep(Duration::from_secs(seconds)).await;
    assert_eq!(world.terms(&SHARDS), terms, "after {seconds} s\n{}", world.describe());
}

/// Writes to the first user shard while `scenario` runs, so that every node syncs its log.
async fn while_writing(client: &Client, scenario: impl Future<Output = ()>) {
    let write = async {
        while client.put(b"a", "1").await.is_ok() {
            sleep(Duration::from_millis(200)).await;
        }
    };
    tokio::select! {
        biased;
        () = scenario => {}
        () = write => panic!("a write has failed"),
    }
}

/// Writes `key` forever, even if writes time out.
async fn keep_writing(client: &Client, key: &str) {
    loop {
        let _ = client.put(key.as_bytes(), "1").await;
        sleep(Duration::from_millis(200)).await;
    }
}

#[test]
fn leadership_moves_to_the_node_that_reaches_both() {
    for_first("leadership_moves_to_the_node_that_reaches_both", 1..=2, |world| async move {
        let client = start(&world).await;
        world.transfer_leader(ShardId(1), 1).await;
        world.transfer_leader(ShardId(2), 2).await;
        let sleeps = |shard| (0..3).all(|n| world.replica(n, ShardId(shard)).unwrap().group.is_asleep());
        world.until("the user shards hibernate", LIMIT, || async { (1..=3).all(sleeps) }).await;

        drop_packets(&world, 1, 2);
        let has_moved = || async {
            assert!(sleeps(3), "a shard with a well-connected leader was woken");
            leads_all(&world, 0)
        };
        world.until("the first node leads every shard", MOVE_LIMIT, has_moved).await;
        assert_leaders_stay(&world, 10).await;
        assert_eq!([0, 1, 2].map(|n| handovers(&world, n, "worse_links")), [0, 1, 1]);
        assert_eq!(problems(&client, ProblemKind::LinkDown).await.len(), 1);
        assert_eq!(problems(&client, ProblemKind::ShardUnderReplicated).await, []);
        for name in [b"a", b"k", b"z"] {
            client.put(name, "1").await.unwrap();
        }
    });
}

#[test]
fn meta_shard_follows_the_members_at_most_once_a_minute() {
    for_seeds("meta_shard_follows_the_members_at_most_once_a_minute", [1], |world| async move {
        world.start_cluster(4).await;
        let first = world.wait_for_leader(ShardId::META).await;
        let cluster = world.machine(first).node().view.current();
        let voters: Vec<NodeId> =
            cluster.map.shard(ShardId::META).unwrap().voters().map(|voter| voter.node).collect();
        let learner = (0..4).find(|n| !voters.contains(&world.machine(*n).id())).unwrap();

        world.partition(first, learner, true);
        let has_moved = || async { has_left(&world, ShardId::META, first) };
        world.until("the meta shard moves", MOVE_LIMIT, has_moved).await;
        let second = world.wait_for_leader(ShardId::META).await;
        world.partition(first, learner, false);
        world.partition(second, learner, true);
        sleep(Duration::from_secs(55)).await;
        assert_eq!(world.leader_of(ShardId::META), Some(second), "{}", world.describe());
        let has_moved = || async { has_left(&world, ShardId::META, second) };
        world.until("the meta shard moves again", MOVE_LIMIT, has_moved).await;
    });
}

#[test]
fn memory_table_moves_with_the_leadership() {
    for_seeds("memory_table_moves_with_the_leadership", [1], |world| async move {
        let client = start(&world).await;
        client.set_class(b"m/", "ephemeral", &[]).await.unwrap();
        client.put(b"m/1", "cached").await.unwrap();
        let shard = client.newest_map().await.unwrap().route(&key("m/1")).unwrap().shard;
        world.transfer_leader(shard, 0).await;
        client.put(b"m/1", "cached").await.unwrap();
        world.partition(0, 2, true);
        world.until("the shard moves", LIMIT, || async { world.leader_of(shard) == Some(1) }).await;
        assert_eq!(client.get(b"m/1").await.unwrap().expect("the row has moved").value, "cached");
    });
}

#[test]
fn leadership_leaves_a_node_with_a_wrong_address() {
    for_seeds("leadership_leaves_a_node_with_a_wrong_address", [1], |world| async move {
        let client = start(&world).await;
        let machine = world.machine(2);
        machine.crash();
        start_at(&machine, TYPO).await;
        sleep(Duration::from_secs(15)).await;
        // The node can still win an election, because its peers fall back to its old address.
        world.transfer_leader(ShardId(1), 2).await;
        world.until("the shard moves", MOVE_LIMIT, || async { has_left(&world, ShardId(1), 2) }).await;
        client.put(b"a", "1").await.unwrap();
        assert_leaders_stay(&world, 10).await;
        assert_eq!(handovers(&world, 2, "address_unreachable"), 1);
    });
}

#[test]
#[ignore = "slow"]
fn slow_disk_is_named_and_leads_nothing() {
    for_seeds("slow_disk_is_named_and_leads_nothing", [1], |world| async move {
        let client = start(&world).await;
        let scenario = async {
            world.machine(0).slow_down(600);
            assert_leaders_stay(&world, 14).await;
            let early = problems(&client, ProblemKind::DiskSlow).await;
            assert_eq!(early.len(), 1, "the disk is named before its leaderships move: {early:?}");
            assert_leaders_stay(&world, 10).await;
            let leads_nothing = || async { SHARDS.iter().all(|shard| has_left(&world, *shard, 0)) };
            world.until("the slow node leads no shard", LIMIT, leads_nothing).await;
            world.configure(&client, "balance_leaders", "1").await;
            sleep(Duration::from_secs(20)).await;
            assert!(leads_nothing().await && handovers(&world, 0, "slow_disk") > 0, "{}", world.describe());
            let slow = problems(&client, ProblemKind::DiskSlow).await;
            assert!(
                slow.len() == 1 && slow[0].message().unwrap().text.starts_with("n1: slow disk"),
                "{slow:?}"
            );

            world.machine(0).slow_down(0);
            sleep(Duration::from_secs(15)).await;
            let health = observation::health(&client).await.unwrap();
            assert!(health.healthy && leads_nothing().await, "{health:#?}\n{}", world.describe());
        };
        while_writing(&client, scenario).await;
    });
}

#[test]
fn very_slow_disk_of_a_single_node_is_named() {
    for_seeds("very_slow_disk_of_a_single_node_is_named", [1], |world| async move {
        let client = world.start_single_node().await;
        let is_named = || async {
            let health = observation::health(&client).await;
            let is_slow = |problem: &Problem| problem.kind == ProblemKind::DiskSlow;
            health.is_ok_and(|health| !health.healthy && health.problems.iter().any(is_slow))
        };
        let scenario = async {
            world.machine(0).slow_down(100);
            sleep(Duration::from_secs(10)).await;
            assert_eq!(problems(&client, ProblemKind::DiskSlow).await, []);
            world.machine(0).slow_down(1500);
            world.until("health names the disk", LIMIT, is_named).await;
            world.machine(0).slow_down(0);
            sleep(Duration::from_secs(15)).await;
            assert_eq!(problems(&client, ProblemKind::DiskSlow).await, []);
        };
        tokio::select! {
            biased;
            () = scenario => {}
            _ = join_all(["a", "k", "z"].map(|key| keep_writing(&client, key))) => {}
        }
        assert_eq!(handovers(&world, 0, ""), 0);
    });
}

#[test]
#[ignore = "slow"]
fn uniform_slowness_and_a_dead_node_move_nothing() {
    for_seeds("uniform_slowness_and_a_dead_node_move_nothing", [1], |world| async move {
        let client = start(&world).await;
        let scenario = async {
            (0..3).for_each(|n| world.machine(n).slow_down(100));
            assert_leaders_stay(&world, 15).await;
            assert_eq!(problems(&client, ProblemKind::DiskSlow).await, []);
            (0..3).for_each(|n| world.machine(n).slow_down(400));
            assert_leaders_stay(&world, 50).await;
            // These disks can exceed the absolute threshold, but none is slow in comparison with another.
            for problem in problems(&client, ProblemKind::DiskSlow).await {
                assert!(!problem.message().unwrap().text.contains(" ms on "), "{problem:?}");
            }
            (0..3).for_each(|n| world.machine(n).slow_down(0));

            world.machine(2).crash();
            assert_leaders_stay(&world, 20).await;
            assert!(world.machine(2).start().await);
            assert_leaders_stay(&world, 15).await;
        };
        while_writing(&client, scenario).await;
        assert_eq!(handovers(&world, 0, ""), 0);
        assert!((0..3).all(|n| !world.machine(n).node().requests.heartbeats.is_on_probation()));
    });
}

#[test]
#[ignore = "slow"]
fn balancer_waits_longer_after_each_relapse() {
    for_seeds("balancer_waits_longer_after_each_relapse", [1], |world| async move {
        let client = world.start_cluster(3).await;
        world.transfer_leader(ShardId::META, 0).await;
        for probation_seconds in [60, 120] {
            world.partition(1, 2, true);
            sleep(Duration::from_secs(20)).await;
            assert!(leads_all(&world, 0), "{}", world.describe());
            world.partition(1, 2, false);
            assert_leaders_stay(&world, probation_seconds - 5).await;
            let has_returned = || async { SHARDS.iter().any(|shard| has_left(&world, *shard, 0)) };
            world.until("the balancer returns a shard", LIMIT / 2, has_returned).await;
        }
        client.put(b"a", "1").await.unwrap();
    });
}
