//! Leaders without a quorum, in simulated time: when a leader must stop sending heartbeats (fall silent), and
//! when it must not.
//!
//! One-way partitions are tested as scenarios (`deaf-leader`, `mute-leader`, `deaf-follower`).

use std::time::Duration;

use nodenomad_model::id::ShardId;
use nodenomad_model::wire::Vote;
use nodenomad_node::run::http::readiness;
use nodenomad_replication::raft::types::{log_id, vote_from_wire};
use nodenomad_simulation::{Ledger, World, for_first, for_seeds};
use nodenomad_wal::GroupId;
use openraft::raft::VoteRequest;
use tokio::time::{Instant, sleep};

const ALL: [ShardId; 4] = [ShardId(0), ShardId(1), ShardId(2), ShardId(3)];
/// How often the replicas are checked.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

fn is_silent(world: &World, n: usize, shard: ShardId) -> bool {
    world.machine(n).node().shards.get(shard).expect("the node has the replica").group.is_silent()
}

/// Asserts that none of the machine's replicas falls silent for the given time.
async fn assert_never_silent(world: &World, n: usize, time: Duration) {
    let begin = Instant::now();
    while begin.elapsed() < time {
        for shard in ALL {
            assert!(!is_silent(world, n, shard), "{shard} after {:?}\n{}", begin.elapsed(), world.describe());
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// A node that has become ready stays ready without a quorum. Otherwise all nodes would leave the load balancer at
/// once.
#[test]
fn a_node_that_knows_of_no_leader_is_ready() {
    for_seeds("a_node_that_knows_of_no_leader_is_ready", [1], |world| async move {
        world.start_cluster(3).await;
        let (machine, meta) =
            (world.machine(1), world.replica(1, ShardId::META).expect("the node has the replica"));
        [0, 2].into_iter().for_each(|n| world.machine(n).cut_power());
        // The node votes for a candidate that dies before it becomes leader. That happens when nodes are
        // stopped one after the other.
        let state = machine.node().wal.group(GroupId(meta.id.0)).state();
        let (vote, last) =
            (state.vote.expect("the replica has voted"), state.last.expect("the replica has a log"));
        let vote = vote_from_wire(&Vote { term: vote.term + 1, committed: false, ..vote });
        let last_log_id = Some(log_id(last.term, last.index));
        let request = VoteRequest { vote, last_log_id, leadership_transfer: true };
        meta.group.handle_vote_request(request, false, false).await.unwrap();
        let has_no_leader = || async { meta.group.leadership().node.is_none() };
        world.until("the node knows no leader", Duration::from_secs(5), has_no_leader).await;
        let (code, why) = readiness(&machine.node().shards, &machine.node().wal);
        assert_eq!(code, 200, "{why}");
    });
}

#[test]
fn a_leader_with_one_slow_follower_never_falls_silent() {
    for_first("a_leader_with_one_slow_follower_never_falls_silent", 1..=2, |world| async move {
        let client = world.start_cluster(3).await;
        let leader = world.rng.between(0, 3) as usize;
        world.transfer_all_leaders(&client, leader).await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 3, 200);
        ledger.wait_for(20, Duration::from_secs(30)).await;
        // First few of the follower's responses arrive in time, and then none do.
        let slow = world.machine((leader + 1) % 3);
        for pause_ms in [2000, 2600, 3200, 20_000] {
            slow.pause();
            assert_never_silent(&world, leader, Duration::from_millis(pause_ms)).await;
            slow.resume();
            assert_never_silent(&world, leader, Duration::from_millis(300)).await;
        }
        ledger.wait_for(20, Duration::from_secs(30)).await;
        assert!(ALL.iter().all(|shard| world.leader_of(*shard) == Some(leader)), "{}", world.describe());
        ledger.stop(workers).await;
        ledger.verify(&client).await;
        world.assert_equal_digests(&client).await;
    });
}

/// The leader alternates between silence and heartbeats. It must serve soon, in whichever phase its followers
/// return.
#[test]
fn a_leader_whose_followers_were_dead_serves_soon() {
    for_first("a_leader_whose_followers_were_dead_serves_soon", 1..=4, |world| async move {
        let client = world.start_cluster(3).await;
        let leader = world.rng.between(0, 3) as usize;
        world.transfer_all_leaders(&client, leader).await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 3, 200);
        ledger.wait_for(20, Duration::from_secs(30)).await;
        for n in (0..3).filter(|n| *n != leader) {
            world.machine(n).cut_power();
        }
        for turn in [true, false, true] {
            let turns = || async { ALL.iter().all(|shard| is_silent(&world, leader, *shard) == turn) };
            world
                .until("the leader alternates between silence and heartbeats", Duration::from_secs(10), turns)
                .await;
        }
        sleep(world.random_duration_ms(20_000, 25_000)).await;
        let begin = Instant::now();
        world.start_all().await;
        for key in ["a/back", "k/back", "z/back"] {
            let put = client.put(key.as_bytes(), "1").await;
            assert!(
                put.is_ok() && begin.elapsed() < Duration::from_secs(5),
                "{:?}: {put:?}",
                begin.elapsed()
            );
        }
        ledger.wait_for(20, Duration::from_secs(30)).await;
        ledger.stop(workers).await;
        ledger.verify(&client).await;
        world.assert_equal_digests(&client).await;
    });
}

#[test]
fn hibernating_leader_does_not_fall_silent() {
    for_seeds("hibernating_leader_does_not_fall_silent", [1], |world| async move {
        let client = world.start_cluster(3).await;
        let leader = world.rng.between(0, 3) as usize;
        world.transfer_all_leaders(&client, leader).await;
        world.configure(&client, "hibernate_after_ms", "1000").await;
        let asleep = || {
            let all = world.machine(leader).node().shards.all();
            all.iter()
                .filter(|replica| replica.shard != ShardId::META)
                .all(|replica| replica.group.is_asleep())
        };
        world.until("all groups hibernate", Duration::from_secs(60), || async { asleep() }).await;
        for n in (0..3).filter(|n| *n != leader) {
            world.machine(n).cut_power();
        }
        let begin = Instant::now();
        while begin.elapsed() < Duration::from_secs(20) {
            assert!(asleep() && ALL[1..].iter().all(|shard| !is_silent(&world, leader, *shard)));
            sleep(POLL_INTERVAL).await;
        }
        // The meta shard never hibernates.
        assert!(is_silent(&world, leader, ShardId::META) || world.leader_of(ShardId::META) == Some(leader));
        world.start_all().await;
        client.put(b"a", "1").await.unwrap();
        world.assert_equal_digests(&client).await;
    });
}

/// All nodes are paused for a while. The leader's last acknowledgment is then old, although no follower has
/// failed.
#[test]
fn leader_continues_after_all_nodes_were_paused() {
    for_first("leader_continues_after_all_nodes_were_paused", 1..=2, |world| async move {
        let client = world.start_cluster(3).await;
        let leader = world.rng.between(0, 3) as usize;
        world.transfer_all_leaders(&client, leader).await;
        (0..3).for_each(|n| world.machine(n).pause());
        sleep(Duration::from_secs(8)).await;
        (0..3).for_each(|n| world.machine(n).resume());
        assert_never_silent(&world, leader, Duration::from_secs(5)).await;
        client.put(b"a", "1").await.unwrap();
        world.assert_equal_digests(&client).await;
    });
}

/// Openraft ignores a heartbeat response that arrives after the next heartbeat is due. On a slow network,
/// leaders would then have no lease unless writes are continuous.
#[test]
#[ignore = "slow"]
fn cluster_with_long_round_trips_serves_after_idle_periods() {
    const ONE_WAY: Duration = Duration::from_millis(125);
    const IDLE: Duration = Duration::from_secs(600);
    for_seeds("cluster_with_long_round_trips_serves_after_idle_periods", [1], |world| async move {
        world.net.set_latency(ONE_WAY, ONE_WAY);
        let client = world.start_cluster(3).await;
        let serves = async |when: &'static str| {
            for key in ["a", "k", "z"] {
                let begin = Instant::now();
                client.put(key.as_bytes(), when).await.unwrap();
                assert!(client.get(key.as_bytes()).await.unwrap().is_some(), "{when}: {key}");
                let took = begin.elapsed();
                assert!(took < Duration::from_secs(3), "{when}: {key} took {took:?}");
            }
            client.refresh().await.unwrap();
        };
        // The groups are awake but unused, as the meta shard always is.
        world.configure(&client, "hibernate_after_ms", "0").await;
        sleep(Duration::from_secs(30)).await;
        let terms = world.terms(&ALL);
        sleep(Duration::from_secs(120)).await;
        serves("awake").await;
        assert_eq!(world.terms(&ALL), terms, "no election took place meanwhile");
        world.configure(&client, "hibernate_after_ms", "10000").await;
        sleep(IDLE).await;
        serves("asleep").await;
    });
}
