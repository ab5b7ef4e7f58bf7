//! Ordinary calls on a memory prefix, the features that are refused there, and changes of the tier.

use std::time::Duration;

use futures_util::future::join_all;
use futures_util::{StreamExt, TryStreamExt};
use nodenomad_client::{
    BatchOperation, Cas, Consistency, Error, Expected, MemoryOutcome, PutOptions, RangeQuery, ReadOptions,
};
use nodenomad_model::wire::operation::Change;
use nodenomad_model::wire::{self, Operation};
use nodenomad_net::fault::{Armed, Point, arm, disarm};
use nodenomad_net::wire::ClassChange;
use nodenomad_net::wire::admin_request::Body;
use nodenomad_simulation::for_seeds;
use tokio::time::{Instant, sleep};

use super::{LIMIT, discard, fill, key, names_in, prefix, shard_of, split_at, start, value_of};

fn operation(name: &str, change: Change) -> Operation {
    Operation { key: key(name).to_bytes(), condition: None, change: Some(change) }
}

#[test]
#[ignore = "slow"]
fn ordinary_calls_work_without_the_log() {
    for_seeds("ordinary_calls_work_without_the_log", [1], |world| async move {
        world.start_cluster_split_at(3, Vec::new()).await;
        // This client has not heard of the class.
        let (client, admin) = (world.client("early").await, world.client("admin").await);
        world.configure(&admin, "balance_leaders", "0").await;
        admin.set_class(b"/cache/", "ephemeral", &[]).await.unwrap();
        let shard = shard_of(&admin, "/cache/").await;
        let log_end = || world.log_bounds(world.leader_of(shard).unwrap(), shard).1;
        let before = log_end();

        let stamp = client.put(b"/cache/a", "1").await.unwrap();
        let found = client.get(b"/cache/a").await.unwrap().unwrap();
        assert_eq!((found.stamp, found.expires_at_ms), (stamp, Some(stamp.ms() + 600_000)));
        assert!(matches!(client.cas(b"/cache/a", Expected::Stamp(stamp), "5").await, Ok(Cas::Done { .. })));
        let failed = client.cas(b"/cache/a", Expected::Stamp(stamp), "6").await.unwrap();
        assert!(matches!(failed, Cas::Failed { found: Some(found) } if found.value == "5"));
        assert_eq!(client.incr(b"/cache/a", 2).await.unwrap(), 7);
        assert!(matches!(client.incr(b"/cache/a", i64::MAX).await, Err(Error::Invalid(_))));
        for consistency in [Consistency::Session, Consistency::Stale].repeat(3) {
            let options = ReadOptions { consistency, at: None };
            assert_eq!(client.get_with(b"/cache/a", &options).await.unwrap().unwrap().value, "7");
        }
        assert!(client.delete(b"/cache/a").await.unwrap() && !client.delete(b"/cache/a").await.unwrap());
        let brief = PutOptions { ttl: Some(Duration::from_secs(2)), condition: None };
        client.put_with(b"/cache/brief", "1", &brief).await.unwrap();
        client.put(b"/cache/large", vec![1; 3 << 20]).await.unwrap();
        fill(&client, "/cache/n/", 9_000).await;
        assert_eq!(log_end(), before, "nothing was logged");

        // The group hibernates and is parked.
        sleep(Duration::from_secs(300)).await;
        assert_eq!(value_of(&client, "/cache/brief").await, None);
        assert_eq!(value_of(&client, "/cache/large").await.unwrap().len(), 3 << 20);
        let keys: Vec<_> = (0..2_500).map(|n| key(&format!("/cache/n/{:06}", 4 * n))).collect();
        let found = client.get_many(&keys, &ReadOptions::default()).await.unwrap();
        assert_eq!(found.values().flatten().count(), 2_250);
        for name in ["/a", "/z"] {
            client.put(name.as_bytes(), "on disk").await.unwrap();
        }
        let mut names = names_in(&client, RangeQuery::new(prefix("/"))).await;
        assert!(names.len() == 9_003 && names.is_sorted(), "{}", names.len());
        names.reverse();
        assert!(
            names == names_in(&client, RangeQuery { reverse: true, ..RangeQuery::new(prefix("/")) }).await
        );

        sleep(Duration::from_secs(360)).await;
        let table = world.replica(world.leader_of(shard).unwrap(), shard).unwrap().memory.status().unwrap();
        assert_eq!((table.keys, table.bytes), (0, 0), "expired keys are freed without a request");
    });
}

#[test]
fn pipeline_keeps_its_order_and_shares_a_leadership_check() {
    for_seeds("pipeline_keeps_its_order_and_shares_a_leadership_check", [1], |world| async move {
        let client = start(&world, 3, &[]).await;
        split_at(&world, &client, "/cache/m").await;
        let increment =
            |name| operation(name, Change::Increment(wire::Increment { by: 1, ..Default::default() }));
        let get = |name| operation(name, Change::Get(wire::Get {}));
        let put = |name, kind| {
            operation(name, Change::Put(wire::Put { value: "text".into(), kind, ..Default::default() }))
        };
        let mixed = [
            increment("/cache/a"),
            put("/cache/z", 0),
            increment("/cache/z"),
            get("/disk"),
            put("/cache/b", 1),
            get("/cache/a"),
        ];
        let outcomes = client.memory_pipeline(&mixed).await;
        let is_expected = matches!(&outcomes[..], [
            Ok(MemoryOutcome::Written { number: 1, .. }),
            Ok(MemoryOutcome::Written { .. }),
            Err(Error::Invalid(_)),
            Ok(MemoryOutcome::OnDisk),
            Err(Error::Invalid(collection)),
            Ok(MemoryOutcome::Read(Some(found))),
        ] if collection.is_memory_tier() && found.value == "1");
        assert!(is_expected, "{outcomes:?}");

        let leader = world
            .replica(
                world.leader_of(shard_of(&client, "/cache/n").await).unwrap(),
                shard_of(&client, "/cache/n").await,
            )
            .unwrap();
        let before = leader.counts.write_seconds.count();
        let outcomes = client.memory_pipeline(&vec![increment("/cache/n"); 3_000]).await;
        assert!(
            (1..)
                .zip(outcomes)
                .all(|(n, it)| matches!(it, Ok(MemoryOutcome::Written { number, .. }) if number == n))
        );
        assert_eq!(
            leader.counts.write_seconds.count() - before,
            3,
            "one confirmed request per 1,024 operations"
        );

        client.put(b"/cache/vast", vec![1; 600 << 10]).await.unwrap();
        let (reads, mut responses) = (vec![get("/cache/vast"); 5], Vec::new());
        let before = leader.counts.read_seconds.count();
        let deliver = |outcome| {
            assert!(matches!(outcome, Ok(MemoryOutcome::Read(Some(_)))));
            responses.push(leader.counts.read_seconds.count() - before);
        };
        client.memory_pipeline_with(&reads, deliver).await;
        assert_eq!(responses, [1, 1, 2, 2, 3], "large values are passed on response by response");
    });
}

#[test]
fn concurrent_writes_share_requests_and_keep_their_own_results() {
    for_seeds("concurrent_writes_share_requests_and_keep_their_own_results", [1], |world| async move {
        let client = start(&world, 3, &[]).await;
        let shard = shard_of(&client, "/cache/").await;
        client.put(b"/cache/text", "text").await.unwrap();
        let leader = world.replica(world.leader_of(shard).unwrap(), shard).unwrap();
        let before = leader.counts.write_seconds.count();
        let increment = |n| client.incr(if n == 500 { &b"/cache/text"[..] } else { b"/cache/n" }, 1);
        let mut results = join_all((0..=1_000).map(increment)).await;
        assert!(matches!(results.remove(500), Err(Error::Invalid(_))));
        let mut numbers: Vec<i64> = results.into_iter().map(Result::unwrap).collect();
        numbers.sort_unstable();
        assert!(numbers.into_iter().eq(1..=1_000));
        assert!(leader.counts.write_seconds.count() - before <= 10);

        // Every write ends by its own timeout, and one that is reported as not applied never is.
        let (hasty, begin) = (client.with_timeout(Duration::from_secs(1)), Instant::now());
        arm(Armed::generate(world.rng.fork()).without_points().with_points(&[(Point::LostAnswer, 1000)]));
        let results = join_all((0..3_000).map(|_| hasty.incr(b"/cache/late", 1))).await;
        disarm();
        assert!(begin.elapsed() < Duration::from_millis(1_100));
        let unknown = results.iter().filter(|it| matches!(it, Err(Error::Unknown(_)))).count();
        let unsent = results.iter().filter(|it| matches!(it, Err(Error::TimedOut(_)))).count();
        assert!(unknown + unsent == 3_000 && unsent > 0, "{unknown} and {unsent}");
        sleep(Duration::from_secs(5)).await;
        assert!((1..=unknown as i64).contains(&client.incr(b"/cache/late", 0).await.unwrap()));
    });
}

#[test]
fn shards_share_the_max_of_their_class() {
    for_seeds("shards_share_the_max_of_their_class", [1], |world| async move {
        let client = start(&world, 1, &["max=256KiB"]).await;
        let used = || world.machine(0).node().shards.table_budget().used_bytes();
        fill(&client, "/cache/a", 5_000).await;
        assert!((250 << 10..=256 << 10).contains(&used()), "{}", used());
        split_at(&world, &client, "/cache/m").await;
        fill(&client, "/cache/z", 5_000).await;
        world.until("the first shard has shrunk", LIMIT, || async { used() <= 256 << 10 }).await;
        assert!(used() > 250 << 10, "{}", used());
        assert!(matches!(client.put(b"/cache/a", vec![0; 200 << 10]).await, Err(Error::Invalid(_))));

        client.set_class(b"/fixed/", "ephemeral", &["max=64KiB", "evict=no"]).await.unwrap();
        let put = |n| BatchOperation::Put {
            key: format!("/fixed/{n:03}").into(),
            value: vec![0; 1_000].into(),
            ttl: None,
        };
        assert!(
            matches!(client.batch((0..100).map(put).collect()).await, Err(Error::Unknown(_))),
            "partly applied"
        );
        assert!(matches!(client.put(b"/fixed/more", vec![0; 1_000]).await, Err(Error::Full(_))));
        assert!(client.delete(b"/fixed/000").await.unwrap());
        client.put(b"/fixed/more", vec![0; 1_000]).await.unwrap();
    });
}

#[test]
fn unsupported_features_are_refused_and_wider_ranges_skip_the_prefix() {
    for_seeds("unsupported_features_are_refused_and_wider_ranges_skip_the_prefix", [1], |world| async move {
        let client = start(&world, 1, &[]).await;
        let mut wider = client.watch(prefix("/"), None).await.unwrap();
        client.put(b"/cache/a", "1").await.unwrap();
        client.put(b"/disk", "1").await.unwrap();
        let snapshot = client.fresh_snapshot().await.unwrap();
        let both = client.txn(|t| async move { t.put(b"/cache/a", "2").and(t.put(b"/disk", "2")) });
        let refusals = [
            both.await.err(),
            client.txn(|t| async move { t.get(b"/cache/a").await }).await.err(),
            snapshot.get(b"/cache/a").await.err(),
            snapshot.range(RangeQuery::new(prefix("/cache/"))).try_next().await.err(),
            client.watch(prefix("/cache/a"), None).await.err(),
        ];
        for (n, refusal) in refusals.into_iter().enumerate() {
            let Some(Error::Invalid(cause)) = refusal else { panic!("{n}: {refusal:?}") };
            assert!(cause.is_memory_tier() && cause.to_string().contains("`/cache/`"), "{n}: {cause}");
        }
        assert_eq!(value_of(&client, "/disk").await.unwrap(), "1");

        assert_eq!(client.memory_prefixes(&prefix("/")), ["/cache/"]);
        assert_eq!(wider.next().await.unwrap().unwrap().changes[0].key, key("/disk"));
        let rows: Vec<_> =
            snapshot.range(RangeQuery::new(prefix("/"))).map_ok(|row| row.key).try_collect().await.unwrap();
        assert_eq!(rows, ["/disk"]);

        let mut narrow = client.watch(prefix("/later/"), None).await.unwrap();
        world.client("admin").await.set_class(b"/later/", "ephemeral", &[]).await.unwrap();
        assert!(narrow.next().await.unwrap().is_err_and(|error| error.cause().is_memory_tier()));
    });
}

#[test]
fn keys_on_disk_are_discarded_only_on_request() {
    for_seeds("keys_on_disk_are_discarded_only_on_request", [1], |world| async move {
        let client = start(&world, 3, &[]).await;
        let count = async |name| names_in(&client, RangeQuery::new(prefix(name))).await.len();
        fill(&client, "/data/", 2_500).await;
        let shards = client.newest_map().await.unwrap().shards().count();
        let refused = client.set_class(b"/data/", "ephemeral", &[]).await.unwrap_err();
        assert!(
            matches!(&refused, Error::Invalid(cause) if cause.to_string().contains("--discard")),
            "{refused:?}"
        );
        let map = client.newest_map().await.unwrap();
        assert!(map.classes().get(b"/data/").is_none() && map.shards().count() == shards);

        // A client stores the class and then disappears.
        let change = ClassChange {
            prefix: "/data/".into(),
            class: "ephemeral".into(),
            discard: true,
            ..Default::default()
        };
        client.admin(Body::ClassChange(change)).await.unwrap();
        sleep(Duration::from_secs(60)).await;
        client.put(b"/data/more", "1").await.unwrap();
        assert_eq!(count("/data/").await, 2_501, "the cluster never deletes keys by itself");

        client.put(b"/data0", "neighbour").await.unwrap();
        discard(&client, "/data/").await;
        assert_eq!((count("/data/").await, count("/data0").await), (0, 1));

        // A persistent prefix inside a memory prefix.
        client.put(b"/data/a", "1").await.unwrap();
        client.set_class(b"/data/keep/", "persistent", &[]).await.unwrap();
        client.put(b"/data/keep/a", "1").await.unwrap();
        assert!(client.unset_class(b"/data/keep/").await.is_err());
        assert_eq!(count("/data/").await, 2);
        client.unset_class(b"/cache/").await.unwrap();
        client.put(b"/cache/a", "durable").await.unwrap();
        world.cut_all_power();
        world.start_all().await;
        assert_eq!(
            names_in(&client, RangeQuery::new(prefix("/"))).await,
            ["/cache/a", "/data/keep/a", "/data0"]
        );
        client.put(b"/data/a", "2").await.unwrap();
        world.assert_equal_digests(&client).await;
    });
}

#[test]
fn write_in_doubt_is_not_repeated_on_the_next_table() {
    for_seeds("write_in_doubt_is_not_repeated_on_the_next_table", [1], |world| async move {
        let client = start(&world, 3, &[]).await;
        let shard = shard_of(&client, "/cache/").await;
        client.put(b"/cache/x", "1").await.unwrap();
        arm(Armed::generate(world.rng.fork()).without_points().with_points(&[(Point::LostAnswer, 1000)]));
        let failover = async {
            sleep(Duration::from_millis(200)).await;
            world.transfer_leader(shard, (world.leader_of(shard).unwrap() + 1) % 3).await;
            disarm();
        };
        let (written, ()) = tokio::join!(client.put(b"/cache/x", "2"), failover);
        assert!(matches!(written, Err(Error::Unknown(_))), "{written:?}");
        assert_eq!(value_of(&client, "/cache/x").await, None);

        // A write that is not in doubt moves to the next table unnoticed.
        world.transfer_leader(shard, (world.leader_of(shard).unwrap() + 1) % 3).await;
        client.put(b"/cache/x", "3").await.unwrap();
    });
}
