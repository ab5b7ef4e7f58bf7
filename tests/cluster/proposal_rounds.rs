//! Concurrent entries of more shards than one proposal round holds (`src/node/replication/replica/proposal_slots.rs`).

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use nodenomad_model::id::ShardId;
use nodenomad_model::time::Timestamp;
use nodenomad_node::raft::silence::SilenceCause;
use nodenomad_node::replica::Replica;
use nodenomad_simulation::{World, for_seeds};
use tokio::time::{Instant, sleep};

const SHARDS: usize = 32;
/// Enough shards to fill a round.
const STALLED_SHARDS: usize = 10;
/// The longest wait for a slot, and a margin for the resolution of timers.
const WAIT_MAX: Duration = Duration::from_millis(20 + 5);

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
        // Waiting for three other rounds would take about twice the limit.
        let together = latency(&leaders, 10).await;
        assert!(together < distant + WAIT_MAX, "{together:?} over long links, against {distant:?} alone");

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
        assert!(first < usual + WAIT_MAX, "{first:?} behind a stalled round, against {usual:?}");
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
