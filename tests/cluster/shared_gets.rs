//! Concurrent gets of one client that share requests.

use std::cell::Cell;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::{join, join_all};
use nodenomad_client::{Client, Error};
use nodenomad_gateway::{Host, ReadPurpose};
use nodenomad_model::id::ShardId;
use nodenomad_simulation::wire_client::{WireClient, prepare};
use nodenomad_simulation::{World, for_seeds};
use tokio::time::{Instant, sleep};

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
