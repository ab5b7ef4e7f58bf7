//! Concurrent gets of one client that share requests.

use std::cell::Cell;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all};
use nodenomad_client::{Client, Error};
use nodenomad_gateway::{Host, ReadPurpose};
use nodenomad_model::id::ShardId;
use nodenomad_replication::raft::group::Wake;
use nodenomad_replication::raft::silence::SilenceCause;
use nodenomad_simulation::resharder::Resharder;
use nodenomad_simulation::wire_client::{WireClient, prepare};
use nodenomad_simulation::{World, for_seeds};
use tokio::time::{Instant, sleep, timeout};

use crate::query::restricted_client;

/// The result of a get, and how long it took.
type Timed = (Result<Option<Bytes>, Error>, Duration);

/// Starts three nodes. The first leads all shards.
async fn start(world: &World) -> Client {
    let client = world.start_cluster(3).await;
    world.pin_leaders(&client).await;
    world.transfer_all_leaders(&client, 0).await;
    client
}

/// Starts the gets of all keys at the same time.
async fn get_all(client: &Client, keys: &[&str]) -> Vec<Timed> {
    let begin = Instant::now();
    let gets = keys.iter().map(|key| async move {
        let found = client.get(key.as_bytes()).await;
        (found.map(|found| found.map(|it| it.value)), begin.elapsed())
    });
    join_all(gets).await
}

/// The number of client requests that the first node has received over the network.
fn requests(world: &World) -> u64 {
    let node = world.machine(0).node();
    node.requests.counts.calls().find(|(kind, _)| kind == "client_request").unwrap().1
}

/// The number of gets in the first node's request metrics.
fn counted_gets(world: &World) -> u64 {
    let node = world.machine(0).node();
    node.requests.counts.seconds().find(|(operation, _)| *operation == "get").unwrap().1.count()
}

fn has_value(timed: &Timed, expected: &str) -> bool {
    matches!(&timed.0, Ok(Some(value)) if value[..] == *expected.as_bytes())
}

#[test]
fn gets_share_requests_and_keep_their_own_results() {
    const LOCKED: usize = 50;
    for_seeds("gets_share_requests_and_keep_their_own_results", [1], |world| async move {
        let client = start(&world).await;
        let names: Vec<String> = (0..100).map(|n| format!("a{n}")).collect();
        let keys: Vec<&str> = names.iter().map(String::as_str).collect();
        let puts = names.iter().step_by(2).map(|name| client.put(name.as_bytes(), name.clone()));
        assert!(join_all(puts).await.iter().all(Result::is_ok));

        // One response holds only a few of these values.
        let large = "v".repeat(150 << 10);
        client.put(b"b", large.clone()).await.unwrap();
        let counted_before = counted_gets(&world);
        assert!(get_all(&client, &["b"; 20]).await.iter().all(|found| has_value(found, &large)));
        let counted = counted_gets(&world) - counted_before;
        assert!((20..23).contains(&counted), "20 gets, of which some did not fit, count as {counted}");

        let coordinator = WireClient::new(&world, "coordinator");
        let identity = coordinator.identity(coordinator.snapshot().await);
        prepare(&world, identity, keys[LOCKED], "x").await;
        world.net.set_latency(Duration::from_millis(10), Duration::from_millis(10));
        let before = requests(&world);
        let counted_before = counted_gets(&world);
        let found = get_all(&client, &keys).await;
        let sent = requests(&world) - before;
        assert!((11..50).contains(&sent), "8 direct gets, 2 shared requests and the locked key, not {sent}");
        let counted = counted_gets(&world) - counted_before;
        assert!((100..104).contains(&counted), "100 gets count as {counted}");
        for (n, timed) in found.iter().enumerate() {
            let is_right = if n % 2 == 0 { has_value(timed, keys[n]) } else { matches!(timed.0, Ok(None)) };
            assert!(is_right, "key {n}: {timed:?}");
            assert!(n == LOCKED || timed.1 < found[LOCKED].1, "key {n} waited for the lock: {found:?}");
        }
    });
}

#[test]
fn shared_gets_are_never_stale_and_end_by_their_deadline() {
    const WRITES: u64 = 40;
    for_seeds("shared_gets_are_never_stale_and_end_by_their_deadline", [1], |world| async move {
        let client = start(&world).await;
        let writer = world.client("writer").await;
        writer.put(b"a", "0").await.unwrap();
        let acknowledged = Cell::new(0);
        let write = async {
            for n in 1..=WRITES {
                if n == WRITES / 2 {
                    world.machine(0).crash();
                }
                writer.put(b"a", n.to_string()).await.unwrap();
                acknowledged.set(n);
            }
        };
        let read = async |pause_ms: u64| {
            while acknowledged.get() < WRITES {
                let at_least = acknowledged.get();
                let value = client.get(b"a").await.unwrap().unwrap().value;
                let found: u64 = std::str::from_utf8(&value).unwrap().parse().unwrap();
                assert!(found >= at_least, "read {found} after {at_least} was acknowledged");
                sleep(Duration::from_millis(pause_ms)).await;
            }
        };
        join(write, join_all((0..48).map(|n| read(n % 3)))).await;

        world.machine(1).crash();
        let hasty = client.with_timeout(Duration::from_secs(1));
        let later = async {
            sleep(Duration::from_millis(500)).await;
            get_all(&hasty, &["a"; 30]).await
        };
        let (first, second) = join(get_all(&hasty, &["a"; 30]), later).await;
        for (result, took) in first.into_iter().chain(second) {
            assert!(matches!(result, Err(Error::TimedOut(_) | Error::Unreachable(_))), "{result:?}");
            assert!((950..1050).contains(&took.as_millis()), "{result:?} after {took:?}");
        }
    });
}

#[test]
fn a_stalled_shard_delays_no_other() {
    for_seeds("a_stalled_shard_delays_no_other", [1], |world| async move {
        let client = start(&world).await;
        world.transfer_leader(ShardId(3), 1).await;
        client.put(b"x", "x").await.unwrap();
        client.put(b"a", "a").await.unwrap();
        world.machine(1).pause();
        let keys = ["x", "a"].repeat(50);
        for (key, timed) in keys.iter().zip(get_all(&client, &keys).await) {
            assert!(has_value(&timed, key), "{key}: {timed:?}");
            assert_eq!(timed.1 < Duration::from_millis(100), *key == "a", "{key}: {timed:?}");
        }
        world.machine(1).resume();
    });
}

#[test]
fn each_key_is_authorized_and_a_gateways_callers_share_nothing() {
    for_seeds("each_key_is_authorized_and_a_gateways_callers_share_nothing", [1], |world| async move {
        let client = start(&world).await;
        client.put(b"a/open", "1").await.unwrap();
        client.put(b"b/secret", "2").await.unwrap();
        let ann = restricted_client(&world, "ann", &[("read", "a/")]).await;
        // The other nodes learn of the user, and the client of the leader.
        sleep(Duration::from_secs(1)).await;
        ann.get(b"a/open").await.unwrap();
        let count = async |client: &Client| {
            let before = requests(&world);
            let found = get_all(client, &["a/open"; 30]).await;
            assert!(found.iter().all(|timed| has_value(timed, "1")), "{found:?}");
            requests(&world) - before
        };
        let native = count(&ann).await;
        assert!(native < 20, "30 gets took {native} requests");

        let mut keys = ["a/open"; 30];
        keys[20] = "b/secret";
        for (n, timed) in get_all(&ann, &keys).await.iter().enumerate() {
            let is_forbidden = matches!(timed.0, Err(Error::Forbidden(_)));
            assert!(if n == 20 { is_forbidden } else { has_value(timed, "1") }, "key {n}: {timed:?}");
        }

        // A gateway's requests are visible only if they cross the network.
        let machine = world.machine(1);
        let host = Host::start(machine.node().handle(machine.address.clone()), None, world.rng.fork());
        let address = SocketAddr::from(([127, 0, 0, 1], 1));
        let caller = host.anonymous(address, address, Some("ann")).await;
        let delegated = count(caller.client(ReadPurpose::ForCaller)).await;
        assert!(delegated >= 30, "30 gets took {delegated} requests");
    });
}

/// Stores each key as its own value. The client then knows the leaders.
async fn put_names(client: &Client, keys: &[&str]) {
    for key in keys {
        client.put(key.as_bytes(), (*key).to_owned()).await.unwrap();
    }
}

#[test]
fn gets_of_many_shards_share_requests() {
    for_seeds("gets_of_many_shards_share_requests", [1], |world| async move {
        let names: Vec<String> = (10..34).map(|n| format!("k{n}")).collect();
        let keys: Vec<&str> = names.iter().map(String::as_str).collect();
        let split_at = keys[1..].iter().map(|key| key.as_bytes().to_vec()).collect();
        world.bootstrap_split_at(split_at).await;
        let client = world.client("reader").await;
        put_names(&client, &keys).await;
        // The last shard also has the hidden keys, which background workers read.
        let reads = || -> Vec<u64> {
            (1..24).map(|n| world.replica(0, ShardId(n)).unwrap().counts.read_seconds.count()).collect()
        };
        let expected: Vec<u64> = reads().iter().map(|count| count + 3).collect();
        let before = requests(&world);
        let counted_before = counted_gets(&world);
        let repeated = keys.repeat(3);
        for (key, timed) in repeated.iter().zip(get_all(&client, &repeated).await) {
            assert!(has_value(&timed, key), "{key}: {timed:?}");
        }
        let sent = requests(&world) - before;
        assert!((9..14).contains(&sent), "8 direct gets and 1 shared request, not {sent}");
        let counted = counted_gets(&world) - counted_before;
        assert!((72..76).contains(&counted), "72 gets count as {counted}");
        assert_eq!(reads(), expected);

        let ann = restricted_client(&world, "ann", &[("read", "k1"), ("read", "k3")]).await;
        for (key, timed) in keys.iter().zip(get_all(&ann, &keys).await) {
            let is_forbidden = matches!(timed.0, Err(Error::Forbidden(_)));
            let is_right = if key.starts_with("k2") { is_forbidden } else { has_value(&timed, key) };
            assert!(is_right, "{key}: {timed:?}");
        }
    });
}

#[test]
fn a_shard_without_a_quorum_or_a_slot_leaves_the_requests_of_its_node() {
    for_seeds("a_shard_without_a_quorum_or_a_slot", [1], |world| async move {
        let client = start(&world).await.with_timeout(Duration::from_millis(500));
        world.net.set_latency(Duration::from_millis(1), Duration::from_millis(1));
        put_names(&client, &["x", "a", "i"]).await;
        // The first shared key belongs to the shard that will stall.
        let keys = ["a", "i", "x"].repeat(10);
        let check = async |limit_ms: u128| {
            let found = get_all(&client, &keys).await;
            for (key, timed) in keys.iter().zip(&found).filter(|(key, _)| **key != "x") {
                assert!(has_value(timed, key) && timed.1.as_millis() < limit_ms, "{key}: {timed:?}");
            }
            found.iter().filter(|timed| timed.0.is_err()).count()
        };

        let replica = world.replica(0, ShardId(3)).unwrap();
        let slots =
            replica.read_gate.admit_without_waiting(usize::MAX, Instant::now() + Duration::from_secs(60));
        let before = requests(&world);
        check(40).await;
        let sent = requests(&world) - before;
        assert!(sent >= 17, "8 direct gets, 1 shared request and 8 skipped gets, not {sent}");
        drop(slots);
        sleep(Duration::from_secs(11)).await;
        put_names(&client, &["x", "a", "i"]).await;

        for n in [1, 2] {
            world.replica(n, ShardId(3)).unwrap().group.set_silent(SilenceCause::DiskHangs, true);
        }
        assert_eq!(check(90).await, 10);
        assert_eq!(check(40).await, 10);
    });
}

#[test]
fn gets_and_increments_are_exact_while_shards_split_merge_and_change_leaders() {
    for_seeds("gets_and_increments_are_exact", [1], |world| async move {
        let client = start(&world).await.with_timeout(Duration::from_secs(30));
        // The reader learns no route from the writes.
        let reader = world.client("reader").await.with_timeout(Duration::from_secs(30));
        let resharder = Resharder::new(&world).await;
        let names: Vec<String> = ('a'..='z').map(String::from).collect();
        let keys: Vec<&str> = names.iter().map(String::as_str).collect();
        let is_done = Cell::new(false);
        let work = async {
            let mut round = 0_i64;
            while !is_done.get() {
                round += 1;
                let sums =
                    join_all(keys.iter().zip(1..).map(|(key, by)| client.incr(key.as_bytes(), by))).await;
                assert!(sums.iter().all(Result::is_ok), "{sums:?}");
                for (timed, by) in get_all(&reader, &keys).await.iter().zip(1_i64..) {
                    assert!(
                        has_value(timed, &(round * by).to_string()),
                        "round {round}, key {by}: {timed:?}"
                    );
                }
                sleep(Duration::from_millis(100)).await;
            }
        };
        let disturb = async {
            world.transfer_leader(ShardId(2), 1).await;
            let (parent, _) = resharder.split().await;
            resharder.wait_until_settled(parent).await;
            let (_, gone) = resharder.merge().await.unwrap();
            resharder.wait_until_settled(gone).await;
            sleep(Duration::from_secs(2)).await;
            world.machine(0).crash();
            sleep(Duration::from_secs(2)).await;
            is_done.set(true);
        };
        join(work, disturb).await;
    });
}

/// Time allowed for a group to hibernate, or to park.
const HIBERNATE_LIMIT: Duration = Duration::from_secs(60);

fn is_hibernating(world: &World, shard: ShardId) -> bool {
    (0..3).all(|n| world.replica(n, shard).unwrap().group.is_asleep())
}

fn is_parked(world: &World, shard: ShardId) -> bool {
    (0..3).all(|n| world.replica(n, shard).unwrap().group.is_parked())
}

/// Parks the replicas of a hibernating shard without waiting for the flusher.
async fn park(world: &World, shard: ShardId) {
    let try_park = || async {
        for n in 0..3 {
            let replica = world.replica(n, shard).unwrap();
            replica.purge_log().await;
            replica.park().await.unwrap();
        }
        is_parked(world, shard)
    };
    world.until("all replicas are parked", HIBERNATE_LIMIT, try_park).await;
}

/// Reads `a` and `i` in one request across shards. The eight direct gets go to the third shard.
async fn assert_gets_across(client: &Client, expected: [&str; 2]) {
    let found = get_all(client, &["x", "x", "x", "x", "x", "x", "x", "x", "a", "i"]).await;
    assert!(has_value(&found[8], expected[0]) && has_value(&found[9], expected[1]), "{found:?}");
}

#[test]
fn gets_across_shards_let_groups_hibernate() {
    const SHARDS: [ShardId; 2] = [ShardId(1), ShardId(2)];
    for_seeds("gets_across_shards_let_groups_hibernate", [1], |world| async move {
        let client = start(&world).await;
        world.net.set_latency(Duration::from_millis(1), Duration::from_millis(1));
        put_names(&client, &["x", "a", "i"]).await;
        let terms = world.terms(&SHARDS);
        let hibernate = || async {
            // Shorter than the quiet state, so that some gets find a quiet leader.
            sleep(Duration::from_millis(200)).await;
            assert_gets_across(&client, ["a", "i"]).await;
            SHARDS.iter().all(|shard| is_hibernating(&world, *shard))
        };
        world.until("the shards hibernate under gets", HIBERNATE_LIMIT, hibernate).await;
        assert!(!is_hibernating(&world, ShardId(3)), "direct gets keep their shard awake");

        for shard in SHARDS {
            assert_gets_across(&client, ["a", "i"]).await;
            assert!(is_hibernating(&world, shard), "{}", world.describe());
            park(&world, shard).await;
        }
        // Longer than the lease and the election timeout.
        for _ in 0..6 {
            assert_gets_across(&client, ["a", "i"]).await;
            sleep(Duration::from_millis(500)).await;
            assert!(SHARDS.iter().all(|shard| is_parked(&world, *shard)), "{}", world.describe());
        }

        client.put(b"a", "new").await.unwrap();
        assert_gets_across(&client, ["new", "i"]).await;
        assert!(!is_hibernating(&world, SHARDS[0]) && is_parked(&world, SHARDS[1]), "{}", world.describe());
        assert_eq!(client.get(b"i").await.unwrap().unwrap().value, "i");
        assert!(!is_hibernating(&world, SHARDS[1]), "an ordinary get wakes its shard");
        assert_eq!(world.terms(&SHARDS), terms, "no election took place");
    });
}

#[test]
fn a_replaced_hibernating_leader_confirms_no_read() {
    const SHARD: ShardId = ShardId(1);
    for parks in [false, true] {
        for_seeds("a_replaced_hibernating_leader_confirms_no_read", [1], |world| async move {
            let client = start(&world).await;
            world.transfer_leader(ShardId::META, 1).await;
            client.put(b"a", "old").await.unwrap();
            let hibernates = || async { is_hibernating(&world, SHARD) };
            world.until("the shard hibernates", HIBERNATE_LIMIT, hibernates).await;
            if parks {
                park(&world, SHARD).await;
            }
            let old = world.replica(0, SHARD).unwrap();
            assert!(old.confirm_reads(Wake::IfNeeded).await.is_ok());

            // The writer is cut off too, because its request would wake the old leader.
            let (address, writer) = world.client_of("writer", &[1, 2]).await;
            world.net.partition(&address, &world.machine(0).address, true);
            for n in [1, 2] {
                world.partition(0, n, true);
            }
            writer.put(b"a", "new").await.unwrap();
            assert!(old.group.is_asleep() && (!parks || old.group.is_parked()), "{}", world.describe());
            assert!(old.group.claim(Wake::IfNeeded).is_some(), "the old leader knows of no successor");

            let confirmed = timeout(Duration::from_secs(10), old.confirm_reads(Wake::IfNeeded)).await;
            assert!(confirmed.unwrap().is_err(), "the old leader would serve a stale value");
            assert!(!old.group.is_asleep(), "a failed vote check wakes the leader");
            assert_eq!(writer.get(b"a").await.unwrap().unwrap().value, "new");
        });
    }
}

#[test]
fn hibernating_groups_that_serve_gets_replace_a_killed_leader_at_once() {
    const SHARDS: [ShardId; 2] = [ShardId(1), ShardId(2)];
    for_seeds(
        "hibernating_groups_that_serve_gets_replace_a_killed_leader_at_once",
        [1],
        |world| async move {
            let client = start(&world).await;
            put_names(&client, &["x", "a", "i"]).await;
            let hibernate = || async { SHARDS.iter().all(|shard| is_hibernating(&world, *shard)) };
            world.until("the shards hibernate", HIBERNATE_LIMIT, hibernate).await;
            assert_gets_across(&client, ["a", "i"]).await;
            assert!(hibernate().await);

            world.machine(0).crash();
            let has_leader = |shard| (1..3).any(|n| world.replica(n, shard).unwrap().group.leadership().here);
            let have_leaders = || async { SHARDS.into_iter().all(has_leader) };
            // Idle groups would wait for 1.5 s of silence.
            world.until("the shards have new leaders", Duration::from_secs(1), have_leaders).await;
            assert_gets_across(&client, ["a", "i"]).await;
        },
    );
}
