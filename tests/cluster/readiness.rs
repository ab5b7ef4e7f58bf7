//! When a restarted node becomes ready, in simulated time.

use std::time::Duration;

use nodenomad_model::id::ShardId;
use nodenomad_node::liveness::catch_up::STALL_TIMEOUT;
use nodenomad_node::readiness::{Readiness, Reason};
use nodenomad_simulation::{World, for_first, for_seeds};
use tokio::time::{Instant, sleep, timeout};

const USER_SHARDS: [ShardId; 3] = [ShardId(1), ShardId(2), ShardId(3)];
/// Long enough for elections, and shorter than the time after which a shard is no longer waited for.
const PROMPTLY: Duration = Duration::from_secs(15);

/// Starts a machine, with the readiness rule of a production node.
async fn start(world: &World, n: usize) -> Readiness {
    assert!(world.machine(n).start().await);
    follow_readiness(world, n).await
}

async fn follow_readiness(world: &World, n: usize) -> Readiness {
    let readiness = Readiness::default();
    let shared = readiness.clone();
    world.machine(n).spawn(|node| async move { drop(node.catch_up(&shared)) }).await.unwrap();
    readiness
}

/// Returns at the instant at which the node becomes ready.
async fn wait_until_ready(readiness: &Readiness, limit: Duration) {
    let ready = async {
        while let Some(reason) = readiness.reason() {
            readiness.changed(Some(&reason)).await;
        }
    };
    timeout(limit, ready).await.unwrap_or_else(|_| panic!("not ready: {:?}", readiness.reason()));
}

fn blocked(text: &str) -> Option<Reason> {
    Some(Reason { text: text.to_owned(), is_blocked: true })
}

#[test]
fn restarted_node_is_ready_only_after_it_has_caught_up() {
    for_first("restarted_node_is_ready_only_after_it_has_caught_up", 1..=3, |world| async move {
        let client = world.start_cluster(3).await;
        world.transfer_all_leaders(&client, 0).await;
        world.machine(2).cut_power();
        for n in 0..300 {
            let key = format!("{}/{n}", ["a", "k", "z"][n % 3]);
            client.put(key.as_bytes(), vec![0; 4_000]).await.unwrap();
        }
        let applied = |n| USER_SHARDS.map(|shard| world.replica(n, shard).unwrap().applied().borrow().index);
        let committed = applied(0);
        // Catching up must take longer than finding the leaders.
        world.machine(2).slow_down(20);
        let readiness = start(&world, 2).await;
        let writes = async {
            loop {
                client.put(b"a/more", vec![0]).await.unwrap();
            }
        };
        tokio::select! {
            biased;
            () = wait_until_ready(&readiness, STALL_TIMEOUT) => {}
            () = writes => {}
        }
        let own = applied(2);
        assert!(
            own.iter().zip(&committed).all(|(own, committed)| own >= committed),
            "{own:?}, {committed:?}"
        );
    });
}

#[test]
fn first_node_after_an_outage_waits_for_a_quorum() {
    for_seeds("first_node_after_an_outage_waits_for_a_quorum", [1], |world| async move {
        world.start_cluster(3).await;
        world.cut_all_power();
        let first = start(&world, 0).await;
        sleep(3 * STALL_TIMEOUT).await;
        assert_eq!(first.reason(), blocked("waiting for a quorum: found no leader for the meta shard"));
        let second = start(&world, 1).await;
        wait_until_ready(&first, PROMPTLY).await;
        wait_until_ready(&second, PROMPTLY).await;
    });
}

#[test]
fn lost_shard_delays_readiness_only_for_a_while() {
    for_seeds("lost_shard_delays_readiness_only_for_a_while", [1], |world| async move {
        world.start_cluster(3).await;
        world.machine(2).cut_power();
        for n in 0..2 {
            let destroyed = world.machine(n).spawn(|node| async move {
                let replica = node.shards.get(ShardId(2)).unwrap();
                node.shards.destroy(replica.shard, replica.id).await.unwrap();
            });
            destroyed.await.unwrap();
        }
        let (readiness, begin) = (start(&world, 2).await, Instant::now());
        sleep(PROMPTLY).await;
        assert_eq!(readiness.reason(), blocked("waiting for a quorum: found no leader for shard s2"));
        wait_until_ready(&readiness, 2 * STALL_TIMEOUT).await;
        assert!(begin.elapsed() >= STALL_TIMEOUT);
    });
}

#[test]
fn idle_shards_do_not_delay_readiness() {
    for_seeds("idle_shards_do_not_delay_readiness", [1], |world| async move {
        let client = world.start_cluster(3).await;
        world.transfer_all_leaders(&client, 0).await;
        world.configure(&client, "hibernate_after_ms", "2s").await;
        let are_asleep =
            || async { USER_SHARDS.iter().all(|shard| world.replica(0, *shard).unwrap().group.is_asleep()) };
        world.until("the shards hibernate", Duration::from_secs(60), are_asleep).await;
        let terms = world.terms(&USER_SHARDS);
        world.machine(2).cut_power();
        wait_until_ready(&start(&world, 2).await, Duration::from_secs(5)).await;
        assert_eq!(world.terms(&USER_SHARDS), terms, "there was no election");
        world.until("the shards hibernate again", Duration::from_secs(60), are_asleep).await;
    });
}

#[test]
fn third_node_is_ready_only_after_the_shards_are_replicated() {
    for_first("third_node_is_ready_only_after_the_shards_are_replicated", 1..=2, |world| async move {
        world.bootstrap().await;
        let token = world.token().await;
        for (n, voters) in [(1, 1), (2, 3)] {
            world.join(&token).await;
            wait_until_ready(&follow_readiness(&world, n).await, PROMPTLY).await;
            let view = world.machine(n).spawn(|node| async move { node.view.current() }).await.unwrap();
            let counts: Vec<usize> = view.map.shards().map(|shard| shard.voters().count()).collect();
            assert_eq!(counts, [voters; 4]);
        }
    });
}
