//! Concurrent writes of one client that share requests.

use std::cell::Cell;
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{join, join_all};
use nodenomad_client::{Cas, Client, Error, Expected, TraceParent};
use nodenomad_gateway::{Host, ReadPurpose};
use nodenomad_model::id::ShardId;
use nodenomad_model::requests::admission::CONCURRENCY_MIN;
use nodenomad_net::fault::{Armed, Point, arm, disarm};
use nodenomad_net::wire::{ShardSplit, SlowQuery, admin_request};
use nodenomad_simulation::wire_client::{WireClient, key, prepare};
use nodenomad_simulation::{World, for_seeds};
use tokio::time::{Instant, sleep};

use crate::query::restricted_client;

/// How many concurrent writes are sent alone before the others share requests.
const DIRECT: usize = 8;
const SECOND: Duration = Duration::from_secs(1);

/// The result of an increment, and how long it took.
type Timed = (Result<i64, Error>, Duration);

/// Starts three nodes with a latency of `one_way_ms`. The first leads all shards, and the client knows that.
async fn start(world: &World, one_way_ms: u64) -> Client {
    let client = world.start_cluster(3).await;
    world.pin_leaders(&client).await;
    world.transfer_all_leaders(&client, 0).await;
    world.net.set_latency(Duration::from_millis(one_way_ms), Duration::from_millis(one_way_ms));
    sleep(2 * SECOND).await;
    client.put(b"a", "v").await.unwrap();
    client
}

fn names(prefix: &str, count: usize) -> Vec<String> {
    (0..count).map(|n| format!("{prefix}{n}")).collect()
}

async fn shard_of(client: &Client, name: &str) -> ShardId {
    client.newest_map().await.unwrap().route(&key(name)).unwrap().shard
}

/// Adds 1 to all keys at the same time.
async fn increment_all(client: &Client, keys: &[String]) -> Vec<Timed> {
    let begin = Instant::now();
    join_all(keys.iter().map(|name| async move { (client.incr(name.as_bytes(), 1).await, begin.elapsed()) }))
        .await
}

/// The number of client requests that the first node has received over the network.
fn requests(world: &World) -> u64 {
    let node = world.machine(0).node();
    node.requests.counts.calls().find(|(kind, _)| kind == "client_request").unwrap().1
}

/// The number of writes in the first node's request metrics.
fn counted_writes(world: &World) -> u64 {
    let node = world.machine(0).node();
    node.requests.counts.seconds().find(|(operation, _)| *operation == "write").unwrap().1.count()
}

/// Increments keys at the same time, and returns how many requests that took.
async fn count_requests(world: &World, client: &Client, keys: &[String]) -> usize {
    let before = requests(world);
    let sums = increment_all(client, keys).await;
    assert!(sums.iter().all(|(sum, _)| sum.is_ok()), "{sums:?}");
    (requests(world) - before) as usize
}

#[test]
fn writes_share_requests_and_keep_their_own_results() {
    const TEXT: usize = 20;
    const COUNTER: usize = 30;
    const LOCKED: usize = 50;
    for_seeds("writes_share_requests_and_keep_their_own_results", [1], |world| async move {
        let client = start(&world, 10).await.with_timeout(30 * SECOND);
        world.configure(&client, "slow_ms", "10").await;
        let keys = names("a", 100);
        client.put(keys[TEXT].as_bytes(), "text").await.unwrap();
        client.put(keys[COUNTER].as_bytes(), "41").await.unwrap();
        let coordinator = WireClient::new(&world, "coordinator");
        let identity = coordinator.identity(coordinator.snapshot().await);
        prepare(&world, identity, &keys[LOCKED], "x").await;

        let before = requests(&world);
        let sums = increment_all(&client, &keys).await;
        let sent = requests(&world) - before;
        assert!(
            (12..50).contains(&sent),
            "8 direct writes, 2 shared requests and 2 skipped writes, not {sent}"
        );
        for (n, (sum, took)) in sums.iter().enumerate() {
            let is_right = match n {
                TEXT => matches!(sum, Err(Error::Invalid(_))),
                COUNTER => matches!(sum, Ok(42)),
                _ => matches!(sum, Ok(1)),
            };
            assert!(is_right, "key {n}: {sum:?}");
            assert!(
                n == LOCKED || n == TEXT || *took < sums[LOCKED].1,
                "key {n} waited for the lock: {sums:?}"
            );
        }

        let query = SlowQuery { limit: u32::MAX, ..SlowQuery::default() };
        let slow = client.slow_requests(world.machine(0).id(), query).await.unwrap();
        let shared = slow.iter().find(|record| record.operation == "write" && record.bytes > 500);
        assert!(shared.is_some_and(|record| !record.key.is_empty() && record.entry_index > 0), "{slow:?}");

        let more_keys = names("a", 110);
        let existed = join_all(more_keys[80..].iter().map(|name| client.delete(name.as_bytes()))).await;
        let existed: Vec<bool> = existed.into_iter().map(Result::unwrap).collect();
        assert_eq!(existed, Vec::from_iter((80..110).map(|n| n < 100)));

        let swaps = join_all((0..20).map(|_| client.cas(b"b", Expected::Absent, "v"))).await;
        let failed = swaps.iter().filter(|swap| matches!(swap, Ok(Cas::Failed { found: Some(_) }))).count();
        assert!(failed == 19 && swaps.iter().all(Result::is_ok), "{swaps:?}");

        world.configure(&client, "value_max_bytes", "100").await;
        let put = |n| client.put(b"c", vec![b'v'; if n == 15 { 101 } else { 100 }]);
        for (n, written) in join_all((0..20).map(put)).await.iter().enumerate() {
            let is_refused = matches!(written, Err(Error::Invalid(_)));
            assert!(if n == 15 { is_refused } else { written.is_ok() }, "put {n}: {written:?}");
        }
    });
}

#[test]
fn increments_are_exact_despite_a_split_lost_responses_and_a_crash() {
    for_seeds("increments_are_exact_despite_a_split_lost_responses_and_a_crash", [1], |world| async move {
        let client = start(&world, 10).await.with_timeout(30 * SECOND);
        let operator = world.client("operator").await;
        let parent = shard_of(&operator, "a").await;
        arm(Armed::generate(world.rng.fork()).without_points().with_points(&[(Point::LostAnswer, 100)]));
        let keys = [names("a", 12), names("c", 12)].concat();
        let is_done = Cell::new(false);
        let write = async {
            let mut round = 0;
            while !is_done.get() {
                round += 1;
                let sums = increment_all(&client, &keys).await;
                assert!(
                    sums.iter().all(|(sum, _)| sum.as_ref().ok() == Some(&round)),
                    "round {round}: {sums:?}"
                );
            }
        };
        let disturb = async {
            sleep(SECOND).await;
            let starts = || async {
                let split = ShardSplit { shard: parent.0, at: key("b").to_bytes() };
                operator.admin(admin_request::Body::ShardSplit(split)).await.is_ok()
            };
            world.until("the split starts", 30 * SECOND, starts).await;
            let has_split = || async { shard_of(&operator, "c").await != parent };
            world.until("the shard has split", 30 * SECOND, has_split).await;
            sleep(2 * SECOND).await;
            world.machine(0).crash();
            sleep(3 * SECOND).await;
            is_done.set(true);
        };
        join(write, disturb).await;
        disarm();
    });
}

#[test]
fn writes_stay_shared_after_a_split_and_a_leader_transfer() {
    for_seeds("writes_stay_shared_after_a_split_and_a_leader_transfer", [1], |world| async move {
        let client = start(&world, 10).await;
        let operator = world.client("operator").await;
        let parent = shard_of(&operator, "a").await;
        let keys = [names("a", 100), names("c", 100)].concat();
        let split = ShardSplit { shard: parent.0, at: key("b").to_bytes() };
        let starts =
            || async { operator.admin(admin_request::Body::ShardSplit(split.clone())).await.is_ok() };
        world.until("the split starts", 30 * SECOND, starts).await;
        world
            .until("the shard has split", 30 * SECOND, || async { shard_of(&operator, "c").await != parent })
            .await;
        sleep(2 * SECOND).await;
        world.transfer_all_leaders(&operator, 0).await;
        let with_old_map = count_requests(&world, &client, &keys).await;

        world.transfer_all_leaders(&operator, 1).await;
        count_requests(&world, &client, &keys).await;
        world.transfer_all_leaders(&operator, 0).await;
        let with_old_leaders = count_requests(&world, &client, &keys).await;
        assert!(with_old_map.max(with_old_leaders) < 60, "{with_old_map} and {with_old_leaders} requests");
        let sums = increment_all(&client, &keys).await;
        assert!(sums.iter().all(|(sum, _)| matches!(sum, Ok(4))), "{sums:?}");
    });
}

#[test]
fn writes_in_doubt_are_applied_at_most_once_and_end_by_their_deadline() {
    for_seeds(
        "writes_in_doubt_are_applied_at_most_once_and_end_by_their_deadline",
        [1],
        |world| async move {
            let client = start(&world, 10).await;
            let hasty = client.with_timeout(SECOND);
            let keys = names("a", 60);
            world.machine(1).pause();
            world.machine(2).pause();
            let later = async {
                sleep(SECOND / 2).await;
                increment_all(&hasty, &keys[30..]).await
            };
            let (first, second) = join(increment_all(&hasty, &keys[..30]), later).await;
            assert!(first.iter().any(|(sum, _)| matches!(sum, Err(Error::Unknown(_)))), "{first:?}");
            world.machine(1).resume();
            world.machine(2).resume();

            // This write follows all that the leader still had in its queue.
            client.with_timeout(30 * SECOND).put(b"a", "v").await.unwrap();
            for (name, (sum, took)) in keys.iter().zip(first.into_iter().chain(second)) {
                assert!(
                    sum.is_err() && (950..1050).contains(&took.as_millis()),
                    "{name}: {sum:?} after {took:?}"
                );
                let found = client.get(name.as_bytes()).await.unwrap().map(|found| found.value);
                let may_be_applied = matches!(sum, Err(Error::Unknown(_)));
                assert!(
                    found.as_ref().is_none_or(|value| may_be_applied && value[..] == *b"1"),
                    "{name}: {sum:?}, {found:?}"
                );
            }
        },
    );
}

#[test]
fn each_write_takes_a_slot_and_only_a_long_queue_ends_the_sharing() {
    const EXCESS: usize = 150;
    for_seeds("each_write_takes_a_slot_and_only_a_long_queue_ends_the_sharing", [1], |world| async move {
        let client = start(&world, 50).await;
        let replica = world.replica(0, shard_of(&client, "a").await).unwrap();
        let keys = names("a", CONCURRENCY_MIN + EXCESS);
        let free_slots = async {
            // The requests have arrived, and no entry is committed yet.
            sleep(Duration::from_millis(90)).await;
            replica.write_gate.admit_without_waiting(1, Instant::now() + 10 * SECOND).len()
        };
        let before = counted_writes(&world);
        let (sent, free_slots) = join(count_requests(&world, &client, &keys), free_slots).await;
        assert_eq!(free_slots, 0);
        assert_eq!(counted_writes(&world) - before, keys.len() as u64, "each write is counted once");
        assert!(sent < 50, "the excess waits in its shared requests, but there were {sent} requests");

        // The writes of this request get no turn in three quarters of their time.
        let taken = replica.write_gate.admit_without_waiting(usize::MAX, Instant::now() + 10 * SECOND);
        let release = async {
            sleep(Duration::from_millis(7500)).await;
            drop(taken);
        };
        let (skipped, ()) = join(count_requests(&world, &client, &keys[..30]), release).await;
        assert!(skipped > 30, "skipped writes are sent alone, but there were {skipped} requests");
        let paused = count_requests(&world, &client, &keys[..30]).await;
        sleep(SECOND).await;
        let resumed = count_requests(&world, &client, &keys[..30]).await;
        assert!(paused >= 30 && resumed < 20, "30 writes took {paused} requests, and later {resumed}");
    });
}

#[test]
fn a_cancelled_write_affects_no_other() {
    for_seeds("a_cancelled_write_affects_no_other", [1], |world| async move {
        let client = start(&world, 10).await;
        let keys = names("a", 30);
        let mut writes: Vec<_> = keys.iter().map(|name| Box::pin(client.incr(name.as_bytes(), 1))).collect();
        for write in &mut writes {
            assert!(write.as_mut().now_or_never().is_none());
        }
        drop(writes.remove(20));
        // The shared request is now in progress, and this is its first write.
        sleep(Duration::from_millis(5)).await;
        drop(writes.remove(DIRECT));
        let sums = join_all(writes).await;
        assert!(sums.iter().all(|sum| matches!(sum, Ok(1))), "{sums:?}");
        assert!(
            client.get(b"a20").await.unwrap().is_none(),
            "a write that is cancelled in the queue is not sent"
        );
    });
}

#[test]
fn each_write_is_authorized_and_traced_or_delegated_writes_share_nothing() {
    for_seeds(
        "each_write_is_authorized_and_traced_or_delegated_writes_share_nothing",
        [1],
        |world| async move {
            start(&world, 1).await;
            let ann = restricted_client(&world, "ann", &[("read", "a/"), ("write", "a/")]).await;
            // The other nodes learn of the user.
            sleep(SECOND).await;
            ann.put(b"a/", "v").await.unwrap();
            let keys = names("a/", 30);
            let native = count_requests(&world, &ann, &keys).await;
            assert!(native < 20, "30 writes took {native} requests");

            let mut with_forbidden = keys.clone();
            with_forbidden[DIRECT] = "b/secret".to_owned();
            for (n, (sum, _)) in increment_all(&ann, &with_forbidden).await.iter().enumerate() {
                let is_forbidden = matches!(sum, Err(Error::Forbidden(_)));
                assert!(if n == DIRECT { is_forbidden } else { matches!(sum, Ok(2)) }, "key {n}: {sum:?}");
            }
            let machine = world.machine(0);
            let audited =
                machine.spawn(|node| async move { node.requests.audit.last(100).await }).await.unwrap();
            assert_eq!(audited.iter().filter(|line| line.contains("write keys")).count(), 1, "{audited:?}");

            let traced = ann.with_trace(TraceParent { trace_id: 7, span_id: 8, sampled: true });
            let machine = world.machine(1);
            let host = Host::start(machine.node().handle(machine.address.clone()), None, world.rng.fork());
            let address = SocketAddr::from(([127, 0, 0, 1], 1));
            let caller = host.anonymous(address, address, Some("ann")).await;
            for client in [&traced, caller.client(ReadPurpose::ForCaller)] {
                let sent = count_requests(&world, client, &keys).await;
                assert!(sent >= 30, "30 writes took {sent} requests");
            }
        },
    );
}
