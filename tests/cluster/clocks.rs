//! Clock skew and clock corrections: the cluster's time keeps advancing, and writes keep succeeding.

use std::rc::Rc;
use std::time::Duration;

use nodenomad_client::{Client, PutOptions};
use nodenomad_model::id::ShardId;
use tokio::time::{Instant, sleep};

use nodenomad_simulation::{World, for_first, for_seeds};

const HOUR_MS: i64 = 3_600_000;
/// One key in each user shard.
const KEYS: [&[u8]; 3] = [b"a", b"k", b"z"];

/// Writes to all shards for `how_long`, from one client that has seen the timestamps of every shard. No write
/// may be refused, and every timestamp must be close to true time. Returns the latency of the slowest write.
async fn write_for(world: &World, client: &Client, how_long: Duration) -> Duration {
    let begin = Instant::now();
    let mut slowest = Duration::ZERO;
    while begin.elapsed() < how_long {
        for key in KEYS {
            let sent = Instant::now();
            let timestamp = client.put(key, "1").await.unwrap_or_else(|error| {
                panic!("refused after {:?}: {error}\n{}", begin.elapsed(), world.describe())
            });
            let off_ms = timestamp.ms().abs_diff(world.now_ms());
            assert!(off_ms < 700, "a write's timestamp is {off_ms} ms from true time");
            slowest = slowest.max(sent.elapsed());
        }
        sleep(Duration::from_millis(100)).await;
    }
    slowest
}

/// Checks that a key with a TTL of two seconds exists after one second and is gone after three.
async fn assert_time_advances(client: &Client) {
    let options = PutOptions { ttl: Some(Duration::from_secs(2)), ..PutOptions::default() };
    client.put_with(b"short", "1", &options).await.unwrap();
    sleep(Duration::from_secs(1)).await;
    assert!(client.get(b"short").await.unwrap().is_some());
    sleep(Duration::from_secs(2)).await;
    assert!(client.get(b"short").await.unwrap().is_none(), "the cluster's time does not advance");
}

/// The clock of one shard's leader falls behind the clocks of the other leaders.
#[test]
fn leader_with_a_slow_clock_refuses_no_write() {
    for_first("leader_with_a_slow_clock_refuses_no_write", 1..=2, |world| async move {
        let client = world.start_cluster(3).await;
        world.transfer_all_leaders(&client, 0).await;
        world.transfer_leader(ShardId(1), 1).await;
        for behind_ms in [1_000, 5_000] {
            world.machine(1).wall.set_offset_ms(-behind_ms);
            write_for(&world, &client, Duration::from_secs(5)).await;
        }
        // The machine was suspended, so its monotonic clock is behind too until the other nodes correct it.
        world.machine(1).wall.skip_ms(-30_000);
        sleep(Duration::from_secs(1)).await;
        write_for(&world, &client, Duration::from_secs(5)).await;
    });
}

/// The two survivors of three nodes need each other for every write, so their times must not diverge.
#[test]
fn fast_monotonic_clock_is_corrected_while_a_voter_is_down() {
    for_first("fast_monotonic_clock_is_corrected_while_a_voter_is_down", 1..=2, |world| async move {
        let client = world.start_cluster(3).await;
        world.transfer_all_leaders(&client, 0).await;
        world.machine(2).cut_power();
        let leader = world.machine(0);
        leader.wall.set_counter_rate_permille(100);
        let slowest = write_for(&world, &client, Duration::from_secs(12)).await;
        assert!(slowest < Duration::from_millis(500), "a write took {slowest:?} during the drift");
        leader.wall.set_counter_rate_permille(0);
        // The leader's timestamps cannot decrease, so writes resume once the time has reached them.
        leader.wall.skip_ms(3_000);
        let resumed = client.put(KEYS[0], "1").await;
        resumed.unwrap_or_else(|error| panic!("{error}\n{}", world.describe()));
        sleep(Duration::from_secs(3)).await;
        write_for(&world, &client, Duration::from_secs(2)).await;
        assert_time_advances(&client).await;
    });
}

/// A node refuses appends from the future, including those that would give it the voters, which are its time sources.
#[test]
fn node_without_metadata_corrects_its_time_and_is_repaired() {
    for_first("node_without_metadata_corrects_its_time_and_is_repaired", 1..=2, |world| async move {
        let client = world.start_cluster(3).await;
        world.transfer_all_leaders(&client, 0).await;
        let machine = world.machine(2);
        machine.cut_power();
        let mut segments = machine.files("wal");
        segments.retain(|path| path.extension().is_some_and(|kind| kind == "seg"));
        machine.disk().remove(segments.last().unwrap()).unwrap();
        world.start_all().await;
        let node = machine.node();
        while node.requests.clock.report_time().time_ms == 0 {
            sleep(Duration::from_millis(1)).await;
        }
        let knows_voters = || {
            let meta = node.shards.get(ShardId::META);
            meta.is_some_and(|meta| !meta.group.status().membership.members.is_empty())
        };
        assert!(!knows_voters(), "the repair was faster than the fault\n{}", world.describe());
        machine.wall.skip_ms(-30_000);
        world.until("the metadata arrives", Duration::from_secs(20), || async { knows_voters() }).await;
        let off_ms = node.requests.clock.report_time().time_ms.abs_diff(world.now_ms());
        assert!(off_ms < 700, "the node's time is {off_ms} ms from true time");
        world.wait_until_replicated(&client).await;
    });
}

/// All clocks are set back at once, and the nodes later restart with those clocks.
#[test]
fn setting_all_clocks_back_an_hour_has_no_effect() {
    for_first("setting_all_clocks_back_an_hour_has_no_effect", 1..=2, |world: Rc<World>| async move {
        let client = world.start_cluster(3).await;
        write_for(&world, &client, Duration::from_secs(1)).await;
        (0..3).for_each(|n| world.machine(n).wall.set_offset_ms(-HOUR_MS));
        write_for(&world, &client, Duration::from_secs(5)).await;
        assert_time_advances(&client).await;
        let before = client.put(KEYS[0], "before").await.unwrap();
        world.cut_all_power();
        world.start_all().await;
        let client = world.client("later").await;
        let after = client.put(KEYS[0], "after").await.unwrap();
        assert!(after > before, "timestamp {after} was assigned after {before}");
        for key in KEYS {
            client.put(key, "after").await.unwrap();
        }
        assert_time_advances(&client).await;
    });
}

/// One clock that is far ahead does not advance the time of any node, including its own.
#[test]
fn one_clock_an_hour_ahead_has_no_effect() {
    for_first("one_clock_an_hour_ahead_has_no_effect", 1..=2, |world: Rc<World>| async move {
        let client = world.start_cluster(3).await;
        world.transfer_all_leaders(&client, 0).await;
        world.machine(0).wall.set_offset_ms(HOUR_MS);
        write_for(&world, &client, Duration::from_secs(5)).await;
        world.machine(0).wall.set_offset_ms(0);
        write_for(&world, &client, Duration::from_secs(5)).await;
        assert_eq!(world.leader_of(ShardId(1)), Some(0), "the node remained leader throughout");
        // A node that starts with such a clock adopts the time of the others and can become leader.
        world.machine(0).cut_power();
        world.machine(0).wall.set_offset_ms(HOUR_MS);
        world.start_all().await;
        world.transfer_all_leaders(&client, 0).await;
        write_for(&world, &client, Duration::from_secs(5)).await;
    });
}

/// More nodes can join after a node with a wrong clock has joined.
#[test]
fn joining_node_with_a_wrong_clock_blocks_nothing() {
    for off_ms in [-HOUR_MS, HOUR_MS] {
        for_seeds("joining_node_with_a_wrong_clock_blocks_nothing", 1..=1, |world: Rc<World>| async move {
            world.bootstrap().await;
            let token = world.token().await;
            world.join_with_clock(&token, off_ms).await;
            world.join(&token).await;
            let client = world.client("new").await;
            world.wait_until_replicated(&client).await;
            write_for(&world, &client, Duration::from_secs(5)).await;
        });
    }
}
