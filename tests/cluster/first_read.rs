//! Transactions whose first read chooses the timestamp: their round trips, and partial snapshots.

use std::collections::BTreeSet;
use std::time::Duration;

use nodenomad_client::{Client, Error, RangeQuery, Reading};
use nodenomad_gateway::local_client;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::data::row::RowKind;
use nodenomad_model::id::ShardId;
use nodenomad_net::planted_bug::{Bug, plant};
use nodenomad_simulation::wire_client::key;
use nodenomad_simulation::{World, for_seeds};
use tokio::time::{Instant, sleep};

const ROUND_TRIP: Duration = Duration::from_millis(40);
/// Longer than a read ceiling lasts, and too short for a shard to sleep.
const IDLE: Duration = Duration::from_millis(150);
const SKEW_MS: u64 = 200;

fn reads(ranges: &[KeyRange]) -> BTreeSet<Reading> {
    ranges.iter().cloned().map(Reading::from).collect()
}

async fn increment(client: &Client, keys: &[&str]) {
    let done = client.txn(|txn| async move {
        for key in keys {
            txn.incr(key.as_bytes(), 1).await?;
        }
        Ok::<(), Error>(())
    });
    done.await.unwrap();
}

#[test]
fn a_read_modify_write_takes_two_round_trips_for_each_shard() {
    for_seeds("a_read_modify_write_takes_two_round_trips_for_each_shard", [1], |world| async move {
        let client = world.start_cluster(3).await;
        world.transfer_all_leaders(&client, 0).await;
        for n in 0..3 {
            world.net.set_region(&world.machine(n).address, &format!("region-{n}"));
        }
        for (keys, expected) in [(&["a"][..], 2), (&["a", "b", "c"][..], 2), (&["a", "z"][..], 4)] {
            // The difference between two distances leaves out the time of disks and of the client's link.
            let mut medians = Vec::new();
            for round_trip in [ROUND_TRIP, 2 * ROUND_TRIP] {
                world.net.set_region_round_trip(round_trip);
                let mut times = Vec::new();
                for _ in 0..5 {
                    sleep(IDLE).await;
                    let begin = Instant::now();
                    increment(&client, keys).await;
                    times.push(begin.elapsed());
                }
                times.sort();
                medians.push(times[2]);
            }
            let limit = medians[0] + ROUND_TRIP * expected + ROUND_TRIP / 2;
            assert!(medians[1] < limit, "{keys:?} took {medians:?}");
        }
    });
}

#[test]
fn a_later_shard_with_a_faster_clock_advances_the_timestamp() {
    for_seeds("a_later_shard_with_a_faster_clock_advances_the_timestamp", [1], |world| async move {
        let client = world.start_cluster(3).await;
        world.transfer_all_leaders(&client, 0).await;
        world.transfer_leader(ShardId(3), 1).await;
        let writer = world.client("writer").await;
        client.put(b"a", "old").await.unwrap();
        writer.put(b"z", "old").await.unwrap();
        // Node 2 completes each quorum before one leader hears of the other leader's clock.
        world.net.set_region(&world.machine(0).address, "east");
        world.net.set_region(&world.machine(1).address, "west");
        world.net.set_region_round_trip(5 * ROUND_TRIP);
        let clock = world.machine(1).node().requests.clock.clone();
        clock.advance(Timestamp::from_ms(clock.peek().ms() + SKEW_MS));
        let written = writer.put(b"z", "new").await.unwrap();

        let [a, z] = ["a", "z"].map(|name| [KeyRange::of(&key(name))]);
        let partial = client.fresh_snapshot_of(&a).await.unwrap().at();
        assert!(partial < written, "the clock of the leader of a must lag");
        let first = client.first_timestamp(&a).await.unwrap();
        assert!(first.is_partial || first.at >= written);
        assert!(client.extend_snapshot(partial, &reads(&a), &reads(&z)).await.unwrap() >= Some(written));
    });
}

/// Reads `a` and `z`. Between the two reads of every run, `writer` increments `written`. Returns the values, and the
/// number of runs.
async fn read_during_writes(reader: &Client, writer: &Client, written: &[&str]) -> ([i64; 2], u32) {
    let mut runs = 0;
    let values = reader.txn(|txn| {
        runs += 1;
        async move {
            let a = txn.incr(b"a", 0).await?;
            // The writes must get later timestamps, although the clocks differ slightly.
            sleep(IDLE).await;
            increment(writer, written).await;
            let z = txn.incr(b"z", 0).await?;
            txn.roll_back();
            Ok::<_, Error>([a, z])
        }
    });
    let values = values.await.unwrap();
    (values, runs)
}

/// Leaves nodes 0 and 1 as the leaders of `a` and `z`, and the shard between them without a quorum.
async fn lose_middle_shard(world: &World) {
    let client = world.start_cluster(3).await;
    world.transfer_all_leaders(&client, 0).await;
    world.pin_leaders(&client).await;
    world.transfer_leader(ShardId(3), 1).await;
    let replica = |n| world.replica(n, ShardId(2)).unwrap();
    let seen = replica(0).group.status().membership.log_id;
    replica(0).change_voters(&[replica(0).id.0, replica(2).id.0], seen.as_ref()).await.unwrap();
    world.machine(2).crash();
}

#[test]
fn a_leaders_gateway_gets_a_timestamp_while_another_shard_has_no_quorum() {
    for_seeds(
        "a_leaders_gateway_gets_a_timestamp_while_another_shard_has_no_quorum",
        [1],
        |world| async move {
            lose_middle_shard(&world).await;
            let node = world.machine(0).node().handle(world.machine(0).address.clone());
            let gateway = local_client::connect(&node, "test", &world.rng.fork()).await;
            let a = [KeyRange::of(&key("a"))];
            // The leader needs one round in its term before it can rely on its ceiling.
            gateway.fresh_snapshot_of(&a).await.unwrap().get(b"a").await.unwrap();
            // The first transaction follows a write, whose ceiling lets it postpone the request to its own shard.
            for (pause, has_ceiling) in [(Duration::ZERO, true), (IDLE, false)] {
                let written = gateway.put(b"a", "1").await.unwrap();
                sleep(pause).await;
                assert_eq!(world.replica(0, ShardId(1)).unwrap().has_ceiling_ahead(&a[0]), has_ceiling);
                let begin = Instant::now();
                let first = gateway.first_timestamp(&a).await.unwrap();
                assert!(
                    first.is_partial && first.at >= written && begin.elapsed() < IDLE,
                    "{:?}",
                    begin.elapsed()
                );
            }
        },
    );
}

#[test]
fn a_partial_snapshot_advances_or_restarts() {
    for_seeds("a_partial_snapshot_advances_or_restarts", [1], |world| async move {
        lose_middle_shard(&world).await;
        let reader = world.client_of("reader", &[0]).await.1;
        let writer = world.client_of("writer", &[1]).await.1;
        increment(&reader, &["a", "z"]).await;
        writer.put(b"z", "10").await.unwrap();
        assert_eq!(read_during_writes(&reader, &writer, &[]).await, ([1, 10], 1));
        assert_eq!(read_during_writes(&reader, &writer, &["a"]).await, ([1, 10], 1), "the timestamp stays");
        assert_eq!(
            read_during_writes(&reader, &writer, &["z"]).await,
            ([2, 11], 1),
            "the timestamp advances"
        );
        assert_eq!(
            read_during_writes(&reader, &writer, &["a", "z"]).await,
            ([3, 12], 2),
            "one restart suffices"
        );

        plant(Some(Bug::ReadsNotRefreshed));
        let torn = read_during_writes(&reader, &writer, &["a", "z"]).await;
        plant(None);
        assert_eq!(torn, ([4, 14], 1));

        writer.txn(|txn| async move { txn.put_for(b"z", "brief", 4 * IDLE) }).await.unwrap();
        let expired = reader.txn(|txn| async move {
            let a = txn.get(b"a").await?.unwrap();
            // An absolute expiry time needs no snapshot of all shards.
            txn.write_until(key("b"), "1".into(), RowKind::Value, a.stamp.ms() + 60_000).await?;
            sleep(8 * IDLE).await;
            let z = txn.get(b"z").await?;
            txn.roll_back();
            Ok::<_, Error>(z.is_none())
        });
        assert!(expired.await.unwrap(), "an expiry advances the timestamp");

        let mut runs = 0;
        let saved = reader.txn(|txn| {
            runs += 1;
            let is_first = runs == 1;
            async move {
                if is_first {
                    txn.get(b"a").await?;
                }
                txn.draft()
            }
        });
        assert_eq!(saved.await.unwrap().snapshot(), None, "a partial snapshot cannot be saved");
    });
}

#[test]
fn a_partial_snapshot_restarts_beyond_its_limits() {
    for_seeds("a_partial_snapshot_restarts_beyond_its_limits", [1], |world| async move {
        let client = world.start_single_node().await;
        let z = reads(&[KeyRange::of(&key("z"))]);
        let ranges = Vec::from_iter((0..1001).map(|n| KeyRange::of(&key(&format!("b{n}")))));
        let at = client.fresh_snapshot().await.unwrap().at();
        assert_eq!(client.extend_snapshot(at, &reads(&ranges), &z).await.unwrap(), Some(at));
        let written = client.put(b"z", "new").await.unwrap();
        assert!(client.extend_snapshot(at, &reads(&ranges[..1000]), &z).await.unwrap() >= Some(written));
        assert_eq!(client.extend_snapshot(at, &reads(&ranges), &z).await.unwrap(), None);

        let rows = reads(&[KeyRange::with_prefix(b"a").unwrap()]);
        for (added, advances) in [(0..10_000, true), (10_000..10_001, false)] {
            let txn = client.begin();
            added.for_each(|n| txn.put(format!("a{n}").as_bytes(), "v").unwrap());
            txn.commit().await.unwrap();
            let at = client.fresh_snapshot().await.unwrap().at();
            let written = client.put(b"z", advances.to_string()).await.unwrap();
            let extended = client.extend_snapshot(at, &rows, &z).await.unwrap();
            assert_eq!(extended.map(|at| at >= written), advances.then_some(true));
        }
    });
}

#[test]
fn a_partial_snapshot_covers_only_the_rows_within_a_limit() {
    for_seeds("a_partial_snapshot_covers_only_the_rows_within_a_limit", [1], |world| async move {
        lose_middle_shard(&world).await;
        let reader = world.client_of("reader", &[0]).await.1;
        let writer = &world.client_of("writer", &[1]).await.1;
        increment(writer, &["a1", "a2", "z1", "z2", "z3"]).await;
        let first = |prefix: &[u8], reverse| RangeQuery {
            limit: Some(1),
            reverse,
            ..RangeQuery::new(KeyRange::with_prefix(prefix).unwrap())
        };
        let mut runs = 0;
        let last = reader.txn(|txn| {
            runs += 1;
            async move {
                txn.range(first(b"a", false)).await?;
                sleep(IDLE).await;
                increment(writer, &["a2", "z3"]).await;
                assert_eq!(txn.range(first(b"z", false)).await?[0].key, "z1");
                txn.range(first(b"z", true)).await
            }
        });
        let last = last.await.unwrap();
        assert_eq!((&last[0].value[..], runs), (&b"2"[..], 1), "the timestamp advances past the write of a2");
    });
}

#[test]
fn a_transaction_needs_all_shards_after_eight_restarts() {
    for_seeds("a_transaction_needs_all_shards_after_eight_restarts", [1], |world| async move {
        lose_middle_shard(&world).await;
        let reader = world.client_of("reader", &[0]).await.1;
        let writer = &world.client_of("writer", &[1]).await.1;
        increment(&reader, &["a", "z"]).await;
        let mut runs = 0;
        let result = reader.txn(|txn| {
            runs += 1;
            let run = runs;
            async move {
                txn.get(b"a").await?;
                assert!(run <= 8, "run {run} has a partial snapshot");
                // No earlier run has named this key.
                let name = format!("z{run}");
                sleep(IDLE).await;
                increment(writer, &["a", name.as_str()]).await;
                txn.get(name.as_bytes()).await
            }
        });
        let result = result.await;
        assert!(matches!(result, Err(Error::Unreachable(_) | Error::TimedOut(_))), "{result:?}");
        assert_eq!(runs, 9);
    });
}
