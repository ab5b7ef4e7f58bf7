//! The check whether nodes can stop, as the command runs it and as a node runs it after a stop signal.

use std::time::Duration;

use nodenomad_admin::ErrorKind;
use nodenomad_admin::can_stop::check;
use nodenomad_client::{Client, Error};
use nodenomad_model::id::NodeId;
use nodenomad_model::reports::can_stop::Intent;
use nodenomad_model::schedule::fitness::LAG_MAX;
use nodenomad_services::shutdown_wait;
use nodenomad_simulation::{World, for_seeds};
use nodenomad_view::can_stop::causes;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::query::restricted_client;
use crate::stalled_jobs::{start_founders, start_stuck_migration};

const LIMIT: Duration = Duration::from_secs(90);
/// Enough for a few checks.
const SHORT: Duration = Duration::from_secs(5);

/// Why the nodes with these IDs cannot stop. Empty if they can.
async fn why_not(client: &Client, ids: &[u64]) -> Vec<String> {
    let nodes: Vec<NodeId> = ids.iter().copied().map(NodeId).collect();
    let outcome = check(client, &nodes).await.unwrap();
    assert!(outcome.warnings.is_empty(), "{outcome:?}");
    assert_eq!(outcome.result.can_stop, outcome.result.shards.is_empty(), "{outcome:?}");
    causes(&outcome.result.shards)
}

async fn wait_for_causes(client: &Client, ids: &[u64], expected: &[&str]) {
    let deadline = Instant::now() + LIMIT;
    loop {
        let found = why_not(client, ids).await;
        if found == expected {
            return;
        }
        assert!(Instant::now() < deadline, "{ids:?}: expected {expected:?}, but found {found:?}");
        sleep(Duration::from_secs(1)).await;
    }
}

/// Starts three nodes, of which the first leads all four shards.
async fn start(world: &World) -> Client {
    let client = start_founders(world).await;
    for id in 1..=3 {
        wait_for_causes(&client, &[id], &[]).await;
    }
    client
}

/// Writes more entries to s1 than a voter may lack.
async fn outrun_lagging_voters(client: &Client) {
    for _ in 0..LAG_MAX + 20 {
        client.put(b"a", "1").await.unwrap();
    }
}

/// Does what `nomad serve` does between a signal and the shutdown. The task returns whether the check has passed.
fn signal(world: &World, n: usize, limit: Duration) -> JoinHandle<bool> {
    let machine = world.machine(n);
    let node = machine.node().handle(machine.address.clone());
    let rng = world.rng.fork();
    shutdown_wait::announce(&node, limit);
    machine.spawn(|_| async move { shutdown_wait::wait(&node, limit, &rng).await })
}

async fn passes_soon(wait: JoinHandle<bool>) -> bool {
    matches!(timeout(SHORT, wait).await, Ok(Ok(true)))
}

#[test]
fn node_that_has_just_died_blocks_the_others() {
    for_seeds("node_that_has_just_died_blocks_the_others", [1], |world| async move {
        let client = start(&world).await;
        world.machine(2).crash();
        assert_eq!(why_not(&client, &[2]).await, ["s0, s1, s2, s3: n3 does not respond"]);
        wait_for_causes(&client, &[3], &[]).await;
        assert!(!signal(&world, 1, 2 * SHORT).await.unwrap(), "the wait ends at its limit");

        let wait = signal(&world, 1, LIMIT);
        client.put(b"a", "1").await.unwrap();
        assert!(world.machine(2).start().await);
        assert!(wait.await.unwrap(), "{}", world.describe());
    });
}

#[test]
fn cut_link_between_the_remaining_voters_blocks() {
    for_seeds("cut_link_between_the_remaining_voters_blocks", [1], |world| async move {
        let client = start(&world).await;
        world.partition(1, 2, true);
        assert_eq!(why_not(&client, &[1]).await, ["s0, s1, s2, s3: the link between n2 and n3 is down"]);
        wait_for_causes(&client, &[2], &[]).await;
        world.partition(1, 2, false);
        wait_for_causes(&client, &[1], &[]).await;
    });
}

#[test]
fn lagging_hung_or_full_voter_does_not_count() {
    for_seeds("lagging_hung_or_full_voter_does_not_count", [1], |world| async move {
        let client = start(&world).await;
        for peer in [0, 1] {
            world.partition(peer, 2, true);
        }
        outrun_lagging_voters(&client).await;
        let found = why_not(&client, &[2]).await;
        assert!(found.iter().any(|line| line == "s1: n3 lags behind the leader"), "{found:?}");
        for peer in [0, 1] {
            world.partition(peer, 2, false);
        }
        wait_for_causes(&client, &[2], &[]).await;

        world.machine(2).gate.close();
        client.put(b"a", "2").await.unwrap();
        wait_for_causes(&client, &[2], &["s0, s1, s2, s3: n3 has a hung disk"]).await;
        world.machine(2).gate.open();
        wait_for_causes(&client, &[2], &[]).await;

        world.machine(2).disk.borrow().leave_free(100 << 20);
        wait_for_causes(&client, &[2], &["s0, s1, s2, s3: n3 has a full disk"]).await;
    });
}

#[test]
fn target_voters_of_a_migration_need_a_majority() {
    for_seeds("target_voters_of_a_migration_need_a_majority", [1], |world| async move {
        // s1 moves from n1 to n4, which receives nothing.
        let (client, _) = start_stuck_migration(&world).await;
        outrun_lagging_voters(&client).await;
        let found = why_not(&client, &[3]).await;
        assert!(matches!(&found[..], [only] if only.starts_with("s1: n4 ")), "{found:?}");
        wait_for_causes(&client, &[1], &[]).await;
    });
}

#[test]
fn several_of_five_nodes_can_stop_if_every_shard_keeps_a_majority() {
    for_seeds("several_of_five_nodes_can_stop_if_every_shard_keeps_a_majority", [1], |world| async move {
        // The user shards stay on the first three nodes, and all five vote in the meta shard.
        let client = start(&world).await;
        let token = world.token().await;
        world.join(&token).await;
        world.join(&token).await;
        world.wait_until_replicated(&client).await;
        wait_for_causes(&client, &[4, 5], &[]).await;
        wait_for_causes(&client, &[1, 4, 1], &[]).await;
        wait_for_causes(&client, &[1, 2], &["s1, s2, s3: too few voters would remain (1 of 3)"]).await;
        wait_for_causes(&client, &[1, 4, 5], &["s0: too few voters would remain (2 of 5)"]).await;
        world.machine(4).crash();
        assert_eq!(why_not(&client, &[1, 4]).await, ["s0: n5 does not respond"]);
    });
}

#[test]
fn only_one_of_two_signaled_nodes_passes() {
    for_seeds("only_one_of_two_signaled_nodes_passes", [1], |world| async move {
        start(&world).await;
        // The higher ID has a head start, which covers each step of its checks.
        for head_start_ms in [0, 1, 2, 4, 6, 9, 13, 20, 30, 50, 200] {
            let higher = signal(&world, 1, SHORT);
            sleep(Duration::from_millis(head_start_ms)).await;
            let lower = signal(&world, 0, SHORT);
            assert_ne!(lower.await.unwrap(), higher.await.unwrap(), "{head_start_ms} ms apart");
            for n in [0, 1] {
                world.machine(n).node().requests.set_stop_intent(Intent::Running);
            }
        }
    });
}

#[test]
fn second_signaled_node_waits_until_the_first_is_back() {
    for_seeds("second_signaled_node_waits_until_the_first_is_back", [1], |world| async move {
        let client = start(&world).await;
        let second = signal(&world, 1, LIMIT);
        assert!(passes_soon(signal(&world, 0, LIMIT)).await, "the lower ID goes first");
        world.machine(0).spawn(|node| async move { node.shutdown().await }).await.unwrap();
        world.machine(0).crash();
        sleep(2 * SHORT).await;
        client.put(b"a", "1").await.unwrap();
        assert!(!second.is_finished(), "{}", world.describe());
        assert!(world.machine(0).start().await);
        assert!(second.await.unwrap(), "{}", world.describe());
    });
}

/// Signals all but the last three of `count` nodes. The first three hold every user shard.
async fn shrink_to_three(world: &World, count: usize) {
    let client = start(world).await;
    let token = world.token().await;
    for _ in 3..count {
        world.join(&token).await;
    }
    world.wait_until_replicated(&client).await;
    let stop = |n: usize| async move {
        assert!(signal(world, n, 2 * LIMIT).await.unwrap(), "{}", world.describe());
        world.machine(n).spawn(|node| async move { node.shutdown().await }).await.unwrap();
        world.machine(n).crash();
    };
    futures_util::future::join_all((0..count - 3).map(stop)).await;
    for key in [b"a", b"k", b"x"] {
        client.put(key, "1").await.unwrap();
    }
    world.configure(&client, "rebalance", "1").await;
}

#[test]
fn shrinking_to_three_nodes_keeps_every_quorum() {
    for_seeds("shrinking_to_three_nodes_keeps_every_quorum", [1], |world| async move {
        shrink_to_three(&world, 5).await;
    });
}

#[test]
#[ignore = "slow"]
fn shrinking_to_three_nodes_tolerates_another_failure() {
    for_seeds("shrinking_to_three_nodes_tolerates_another_failure", [1], |world| async move {
        shrink_to_three(&world, 5).await;
        assert!(signal(&world, 2, 2 * LIMIT).await.unwrap(), "{}", world.describe());
        world.machine(2).crash();
        sleep(LIMIT).await;
        let client = world.client("survivors").await;
        client.put(b"a", "2").await.unwrap();
        world.configure(&client, "rebalance", "0").await;
    });
}

#[test]
#[ignore = "slow"]
fn shrinking_from_seven_nodes_moves_the_meta_voters() {
    for_seeds("shrinking_from_seven_nodes_moves_the_meta_voters", [1], |world| async move {
        shrink_to_three(&world, 7).await;
    });
}

#[test]
fn no_node_waits_once_all_are_signaled() {
    for_seeds("no_node_waits_once_all_are_signaled", [1], |world| async move {
        start(&world).await;
        assert!(passes_soon(signal(&world, 0, LIMIT)).await);
        let second = signal(&world, 1, LIMIT);
        sleep(SHORT).await;
        assert!(!second.is_finished(), "n3 is still running");
        assert!(passes_soon(signal(&world, 2, LIMIT)).await && passes_soon(second).await);
    });
}

#[test]
fn sole_voter_cannot_stop_but_does_not_wait() {
    for_seeds("sole_voter_cannot_stop_but_does_not_wait", [1], |world| async move {
        let client = world.start_single_node().await;
        world.configure(&client, "rebalance", "0").await;
        world.join(&world.token().await).await;
        wait_for_causes(&client, &[1], &["s0, s1, s2, s3: too few voters would remain (0 of 1)"]).await;
        assert!(passes_soon(signal(&world, 0, LIMIT)).await);
    });
}

#[test]
fn check_needs_known_nodes_and_the_monitor_permission() {
    for_seeds("check_needs_known_nodes_and_the_monitor_permission", [1], |world| async move {
        let client = world.start_single_node().await;
        let error = check(&client, &[NodeId(1), NodeId(9)]).await.unwrap_err();
        assert!(
            matches!(error.kind, ErrorKind::Missing) && error.what == "node n9 does not exist",
            "{error:?}"
        );

        let reader = restricted_client(&world, "ann", &[("read", "")]).await;
        let error = check(&reader, &[NodeId(1)]).await.unwrap_err();
        assert!(matches!(error.cluster_error(), Some(Error::Forbidden(_))), "{error:?}");
        let monitor = restricted_client(&world, "bob", &[("monitor", "")]).await;
        assert!(!why_not(&monitor, &[1]).await.is_empty());
    });
}
