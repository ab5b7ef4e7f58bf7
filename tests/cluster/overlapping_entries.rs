//! Concurrent entries of many shards, and several entries of one shard in flight
//! (`src/node/replication/replica/in_flight.rs`).

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use nodenomad_client::Client;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::id::ShardId;
use nodenomad_net::wire::Consistency;
use nodenomad_replication::raft::silence::SilenceCause;
use nodenomad_replication::replica::{ReadRequest, Replica};
use nodenomad_simulation::{World, for_seeds, wire_client};
use tokio::time::{Instant, sleep};

const SHARDS: usize = 32;
const STALLED_SHARDS: usize = 10;
/// For the resolution of timers.
const MARGIN: Duration = Duration::from_millis(5);
const ROUND_TRIP: Duration = Duration::from_millis(40);
const WRITERS: u64 = 8;
const WRITES_EACH: u64 = 15;
/// The shard of the keys that begin with `/`.
const SHARD: ShardId = ShardId(1);

/// Starts a cluster in which machine 0 leads all user shards. Returns its replicas.
async fn start(world: &World) -> Vec<Arc<Replica>> {
    let split_at = (1..SHARDS).map(|n| format!("k{n:02}").into_bytes()).collect();
    let client = world.start_cluster_split_at(3, split_at).await;
    world.configure(&client, "balance_leaders", "0").await;
    world.net.set_latency(Duration::from_millis(1), Duration::from_millis(1));
    let mut leaders = world.machine(0).node().shards.all().to_vec();
    leaders.retain(|replica| replica.shard != ShardId::META);
    for leader in &leaders {
        world.transfer_leader(leader.shard, 0).await;
    }
    leaders
}

/// Commits `count` entries in sequence in each shard. Returns the mean latency of the slowest shard.
async fn latency(leaders: &[Arc<Replica>], count: u32) -> Duration {
    let begin = Instant::now();
    join_all(leaders.iter().map(|leader| async move {
        for _ in 0..count {
            // An entry without rows, so that no flush affects the timing.
            assert_eq!(leader.proposer.reserve(Timestamp::ZERO).await, Ok(()), "shard {}", leader.shard);
        }
    }))
    .await;
    begin.elapsed() / count
}

/// Makes the followers of these shards reject all requests, or accept them again.
fn set_followers_stalled(world: &World, leaders: &[Arc<Replica>], is_stalled: bool) {
    for leader in leaders {
        for n in [1, 2] {
            world.replica(n, leader.shard).unwrap().group.set_silent(SilenceCause::DiskHangs, is_stalled);
        }
    }
}

#[test]
fn slow_shards_followers_and_links_add_a_bounded_wait() {
    for_seeds("slow_shards_followers_and_links_add_a_bounded_wait", [1], |world| async move {
        let leaders = start(&world).await;
        let (stalled, healthy) = leaders.split_at(STALLED_SHARDS);
        world.net.set_latency(Duration::from_millis(7), Duration::from_millis(7));
        // Wakes the groups.
        latency(&leaders, 2).await;
        let distant = latency(&leaders[..1], 10).await;
        let together = latency(&leaders, 10).await;
        assert!(together < distant + MARGIN, "{together:?} over long links, against {distant:?} alone");

        world.net.set_latency(Duration::from_millis(1), Duration::from_millis(1));
        latency(&leaders, 2).await;
        let alone = latency(&healthy[..1], 10).await;
        assert!(alone < Duration::from_millis(10), "an entry of an idle node took {alone:?}");
        let usual = latency(healthy, 10).await;

        set_followers_stalled(&world, stalled, true);
        let propose = |leader: &Arc<Replica>| {
            let proposer = leader.proposer.clone();
            tokio::task::spawn_local(async move { proposer.reserve(Timestamp::ZERO).await })
        };
        let stuck = Vec::from_iter(stalled.iter().map(propose));
        sleep(Duration::from_millis(1)).await;
        let first = latency(healthy, 1).await;
        assert!(first < usual + MARGIN, "{first:?} behind stalled shards, against {usual:?}");
        let later = latency(healthy, 10).await;
        assert!(later < usual * 3 / 2, "{later:?} beside stalled shards, against {usual:?}");
        assert!(stuck.iter().all(|entry| !entry.is_finished()), "an entry without a quorum has an outcome");
        set_followers_stalled(&world, stalled, false);

        world.machine(2).gate.close();
        let without_follower = latency(healthy, 10).await;
        assert!(without_follower < usual * 3 / 2, "{without_follower:?} with a hung disk, against {usual:?}");
        world.machine(2).gate.open();

        // Unlike a hung disk, a paused process also leaves the shared connection unread.
        world.machine(2).pause();
        let without_peer = latency(healthy, 10).await;
        assert!(without_peer < usual * 3 / 2, "{without_peer:?} with a paused follower, against {usual:?}");
        world.machine(2).resume();
    });
}

/// Starts three nodes with this round trip between them, and none to the client. Machine 0 leads all shards.
async fn start_apart(world: &World, round_trip: Duration) -> Client {
    let client = world.start_cluster(3).await;
    world.pin_leaders(&client).await;
    world.transfer_all_leaders(&client, 0).await;
    for (n, region) in ["ap", "eu", "us"].into_iter().enumerate() {
        world.net.set_region(&world.machine(n).address, region);
    }
    world.net.set_region_round_trip(round_trip);
    // The estimates of the round trips rise slowly.
    sleep(Duration::from_secs(18)).await;
    // Wakes the group.
    write_latency(world, &client, 1).await;
    client
}

/// Increments one key from independent writers. Returns the mean latency.
async fn write_latency(world: &World, client: &Client, writers: u64) -> Duration {
    let totals = join_all((0..writers).map(|_| async move {
        let mut total = Duration::ZERO;
        for _ in 0..WRITES_EACH {
            sleep(Duration::from_millis(world.rng.between(0, 30))).await;
            let begin = Instant::now();
            client.incr(b"/count", 1).await.unwrap();
            total += begin.elapsed();
        }
        total
    }));
    totals.await.into_iter().sum::<Duration>() / (writers * WRITES_EACH) as u32
}

#[test]
fn independent_writes_take_one_long_round_trip() {
    for_seeds("independent_writes_take_one_long_round_trip", [1], |world| async move {
        let client = start_apart(&world, ROUND_TRIP).await;
        let alone = write_latency(&world, &client, 1).await;
        assert!((ROUND_TRIP..ROUND_TRIP * 3 / 2).contains(&alone), "a single writer waits for {alone:?}");
        let together = write_latency(&world, &client, WRITERS).await;
        assert!(together < alone + ROUND_TRIP / 5, "{together:?}, against {alone:?} for a single writer");
    });
}

#[test]
fn slow_disks_keep_one_entry_in_flight() {
    for_seeds("slow_disks_keep_one_entry_in_flight", [1], |world| async move {
        let client = start_apart(&world, Duration::ZERO).await;
        (0..3).for_each(|n| world.machine(n).slow_down(40));
        let leader = world.replica(0, SHARD).unwrap();
        let check = async {
            for _ in 0..100 {
                let status = leader.group.status();
                assert!(status.last_index <= status.applied.index + 1, "{status:?}");
                sleep(Duration::from_millis(5)).await;
            }
        };
        tokio::join!(biased; write_latency(&world, &client, WRITERS), check);
    });
}

#[test]
fn overlapping_entries_keep_snapshots_and_counts_across_leader_transfers() {
    for_seeds("overlapping_entries_keep_snapshots_and_counts", [1], |world| async move {
        let client = start_apart(&world, ROUND_TRIP).await;
        let key = wire_client::key("/count");
        let read = async |n: usize, at: Timestamp| {
            let request =
                ReadRequest { consistency: Consistency::Linearizable, at: Some(at), seen: Timestamp::ZERO };
            world.replica(n, SHARD).unwrap().get(&key, request).await.unwrap()
        };
        for (from, to) in [(0, 1), (1, 0)] {
            let read_and_transfer = async {
                sleep(4 * ROUND_TRIP).await;
                let at = world.machine(from).node().requests.clock.now();
                let seen = read(from, at).await;
                world.transfer_leader(SHARD, to).await;
                (at, seen)
            };
            let (_, (at, seen)) =
                tokio::join!(biased; write_latency(&world, &client, WRITERS), read_and_transfer);
            assert_eq!(read(to, at).await, seen);
        }
        assert_eq!(client.incr(b"/count", 0).await.unwrap() as u64, (1 + 2 * WRITERS) * WRITES_EACH);
    });
}
