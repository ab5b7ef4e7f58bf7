//! Shard merges in simulated time, under load and with machine failures, and automatic splits and merges.

use std::cell::Cell;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use nodenomad_client::Client;
use nodenomad_model::data::key::Key;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::why_get::What;
use nodenomad_net::wire::{MigrationBegin, MigrationList, ShardMerge, WhyGet};
use nodenomad_simulation::resharder::{LIMIT, Resharder, ScanWorkload};
use nodenomad_simulation::{Ledger, World, for_first, for_seeds};
use tokio::time::{Instant, sleep};

/// Performs `count` random splits.
async fn split_randomly(resharder: &Resharder, count: usize) {
    for _ in 0..count {
        let (_, started) = resharder.split().await;
        resharder.wait_until_settled(ShardId(started.child)).await;
    }
}

/// Returns the number of user shards.
async fn user_shard_count(resharder: &Resharder) -> usize {
    loop {
        if let Ok(map) = resharder.client.refresh().await {
            return map.shards().filter(|route| route.shard != ShardId::META).count();
        }
    }
}

#[test]
#[ignore = "slow"]
fn merges_cause_no_client_errors() {
    for_first("merges_cause_no_client_errors", 1..=2, |world| async move {
        let client = world.start_cluster(4).await;
        let resharder = Resharder::new(&world).await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 4, 20);
        let mut merged = 0;
        for n in 0..8 {
            if user_shard_count(&resharder).await < 3 {
                split_randomly(&resharder, 2).await;
            }
            sleep(world.random_duration_ms(0, 1000)).await;
            let begin = Instant::now();
            let (left, right) = resharder.merge().await.expect("there are shards to merge");
            let right_exists = resharder.wait_until_settled(right).await;
            merged += usize::from(!right_exists);
            ledger.note(&format!("{n}: {left} has {right}: {} after {:?}", !right_exists, begin.elapsed()));
            ledger.while_paused(world.assert_equal_digests(&client)).await;
        }
        assert!(
            merged >= 6,
            "only {merged} of 8 merges succeeded although no node failed: {}",
            ledger.trace()
        );
        ledger.stop(workers).await;
        assert_eq!(ledger.first_error(), None, "no writer receives an error");
        ledger.verify(&client).await;
        world.wait_for_replica_cleanup(&resharder.client).await;
        world.cut_all_power();
        world.start_all().await;
        ledger.verify(&client).await;
        world.assert_equal_digests(&client).await;
        world.wait_for_replica_cleanup(&resharder.client).await;
    });
}

/// Every scan sees all keys while shards are split and merged.
#[test]
#[ignore = "slow"]
fn scans_miss_nothing_while_shards_are_merged() {
    for_first("scans_miss_nothing_while_shards_are_merged", 1..=2, |world| async move {
        let client = world.start_cluster(3).await;
        let resharder = Resharder::new(&world).await;
        let scans = ScanWorkload::start(&world, &client).await;
        for _ in 0..8 {
            if user_shard_count(&resharder).await < 3 {
                split_randomly(&resharder, 1).await;
            }
            if let Some((_, right)) = resharder.merge().await {
                resharder.wait_until_settled(right).await;
            }
        }
        scans.stop().await;
    });
}

/// Machines lose power at a random point of a merge: the meta leader, the leader of either shard, a random
/// machine, or all machines.
#[test]
#[ignore = "slow"]
fn merge_survives_any_power_cut() {
    for_seeds("merge_survives_any_power_cut", 1..=2, |world| async move {
        let client = world.start_cluster(4).await;
        let resharder = Resharder::new(&world).await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 3, 40);
        for _ in 0..6 {
            if user_shard_count(&resharder).await < 3 {
                split_randomly(&resharder, 2).await;
            }
            let (left, right) = resharder.merge().await.expect("there are shards to merge");
            let long = [100, 400, 3000][resharder.random_index(3)];
            sleep(world.random_duration_ms(0, long)).await;
            let victims: Vec<usize> = match world.rng.between(0, 5) {
                0 => vec![world.leader_of(ShardId::META).unwrap_or(0)],
                1 => vec![world.leader_of(left).unwrap_or(0)],
                2 => vec![world.leader_of(right).unwrap_or(0)],
                3 => (0..world.count()).collect(),
                _ => vec![resharder.random_index(4)],
            };
            for victim in &victims {
                world.machine(*victim).cut_power();
            }
            sleep(world.random_duration_ms(0, 5000)).await;
            world.start_all().await;
            let right_exists = resharder.wait_until_settled(right).await;
            ledger.note(&format!("{victims:?} failed, and {left} has {right}: {}", !right_exists));
        }
        ledger.stop(workers).await;
        ledger.verify(&client).await;
        world.wait_until_replicated(&client).await;
        world.assert_equal_digests(&client).await;
        world.wait_for_replica_cleanup(&resharder.client).await;
    });
}

/// A replica that is created after a merge replays the log. It must not see rows there that the shard had
/// given away in an earlier split.
#[test]
#[ignore = "slow"]
fn shard_migrates_after_a_split_and_a_merge() {
    for_first("shard_migrates_after_a_split_and_a_merge", 1..=2, |world| async move {
        let client = world.start_cluster(4).await;
        let resharder = Resharder::new(&world).await;
        world.configure(&client, "rebalance", "0").await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 4, 20);
        for _ in 0..3 {
            ledger.wait_for(50, LIMIT).await;
            split_randomly(&resharder, 1).await;
            ledger.wait_for(50, LIMIT).await;
            let (left, right) = resharder.merge().await.expect("there are shards to merge");
            assert!(!resharder.wait_until_settled(right).await, "the merge succeeds without faults");
            let map = client.refresh().await.expect("all nodes are running");
            let here: Vec<NodeId> = map
                .shard(left)
                .expect("the left shard remains")
                .replicas
                .iter()
                .map(|replica| replica.node)
                .collect();
            let to = map
                .members()
                .map(|(node, _)| node)
                .find(|node| !here.contains(node))
                .expect("one node has no replica");
            let (from_node, to_node) = (here[resharder.random_index(here.len())].0, to.0);
            let request = MigrationBegin { shard: left.0, from_node, to_node, force: false, keep_p99_us: 0 };
            client.admin(Body::MigrationBegin(request)).await.expect("no other job is running");
            world
                .until("the migration has finished", LIMIT, || async {
                    let all = client.admin(Body::MigrationList(MigrationList {})).await;
                    all.is_ok_and(|all| all.migrations.iter().all(|status| status.ended_at_ms != 0))
                })
                .await;
            ledger.while_paused(world.assert_equal_digests(&client)).await;
        }
        ledger.stop(workers).await;
        assert_eq!(ledger.first_error(), None, "no writer receives an error");
        ledger.verify(&client).await;
        world.wait_for_replica_cleanup(&resharder.client).await;
    });
}

/// A single node must recover a merge without peers, at whichever point it loses power.
#[test]
fn single_node_recovers_from_a_power_cut_during_a_merge() {
    for_first("single_node_recovers_from_a_power_cut_during_a_merge", 1..=2, |world| async move {
        let client = world.start_single_node().await;
        let resharder = Resharder::new(&world).await;
        let ledger = Ledger::new(world.now_ms());
        let workers = ledger.start(&client, &world.rng, 3, 20);
        for _ in 0..6 {
            split_randomly(&resharder, 1).await;
            let (_, right) = resharder.merge().await.expect("there are two shards to merge");
            sleep(world.random_duration_ms(0, 500)).await;
            world.machine(0).cut_power();
            world.start_all().await;
            resharder.wait_until_settled(right).await;
        }
        ledger.stop(workers).await;
        ledger.verify(&client).await;
        world.wait_for_replica_cleanup(&resharder.client).await;
    });
}

/// A growing shard is split automatically. Emptied, idle shards are merged automatically. A manual split is
/// not undone.
#[test]
#[ignore = "slow"]
fn shards_are_split_by_size_and_merged_again() {
    for_first("shards_are_split_by_size_and_merged_again", 1..=2, |world| async move {
        let client = world.start_cluster(3).await;
        let resharder = Resharder::new(&world).await;
        for (name, value) in [("split_bytes", "128KiB"), ("merge_after_ms", "20s"), ("retention_ms", "1s")] {
            world.configure(&client, name, value).await;
        }
        let before = user_shard_count(&resharder).await;
        let value = Bytes::from(vec![7; 1024]);
        let names: Vec<String> = (0..512).map(|n| format!("{n:04}")).collect();
        for name in &names {
            client.put(name.as_bytes(), value.clone()).await.expect("the write succeeds");
        }
        let all = Rc::new(names);
        world
            .until("the shard is split automatically", LIMIT, || async {
                user_shard_count(&resharder).await >= before + 3
            })
            .await;
        resharder.wait_until_settled(ShardId::META).await;
        let most = user_shard_count(&resharder).await;
        assert!(most <= 10, "{most} shards for 512 KiB");
        for name in all.iter() {
            assert!(client.get(name.as_bytes()).await.expect("the read succeeds").is_some(), "{name}");
            client.delete(name.as_bytes()).await.expect("the delete succeeds");
        }
        client.put(b"0001", value.clone()).await.expect("the write succeeds");
        world
            .until("the shards are merged automatically", Duration::from_secs(600), || async {
                user_shard_count(&resharder).await == before
            })
            .await;
        assert_eq!(
            client.get(b"0001").await.expect("the read succeeds").map(|found| found.value),
            Some(value)
        );
        let (_, started) = resharder.split().await;
        assert!(resharder.wait_until_settled(ShardId(started.child)).await);
        sleep(Duration::from_secs(60)).await;
        assert_eq!(user_shard_count(&resharder).await, before + 1, "a manual split is kept");
        world.assert_equal_digests(&client).await;
        world.wait_for_replica_cleanup(&resharder.client).await;
    });
}

/// Starts four tasks that keep writing the keys that `name` derives from random numbers, until `stop` is set.
fn start_writers(world: &Rc<World>, client: &Client, stop: &Rc<Cell<bool>>, name: fn(u64) -> String) {
    for _ in 0..4 {
        let (client, stop, rng) = (client.clone(), stop.clone(), world.rng.fork());
        tokio::task::spawn_local(async move {
            while !stop.get() {
                let name = name(rng.between(0, 1000));
                client.put(name.as_bytes(), Bytes::from_static(b"value")).await.expect("the write succeeds");
                sleep(Duration::from_millis(rng.between(10, 40))).await;
            }
        });
    }
}

/// A shard that receives nearly all requests is split until the load can be spread. A shard with a single hot
/// key is not split, and the cluster explains why.
#[test]
#[ignore = "slow"]
fn busy_shards_are_split_by_load_and_one_hot_key_is_not() {
    for_seeds("busy_shards_are_split_by_load_and_one_hot_key_is_not", 1..=1, |world| async move {
        let client = world.start_cluster(3).await;
        let resharder = Resharder::new(&world).await;
        world.configure(&client, "split_per_s", "20").await;
        let before = user_shard_count(&resharder).await;
        let stop = Rc::new(Cell::new(false));
        start_writers(&world, &client, &stop, |_| "a0500".to_owned());
        sleep(Duration::from_secs(65)).await;
        assert_eq!(user_shard_count(&resharder).await, before, "a split cannot divide one key");
        let shard = client.map().route(&Key::from_name(b"a0500").expect("a key")).expect("known").shard;
        let why = client.admin(Body::WhyGet(WhyGet { what: Some(What::Shard(shard.0)) })).await;
        let explanation = why.expect("the request succeeds").sentences.join(" ");
        assert!(explanation.contains("one key receives most of the requests"), "{explanation}");
        stop.set(true);
        let stop = Rc::new(Cell::new(false));
        // The shortest boundary halves binary keys. With decimal ones, it can leave 40%, which needs no further split.
        start_writers(&world, &client, &stop, |n| format!("a{:010b}", n * 1023 / 1000));
        world
            .until("the shard is split by load", Duration::from_secs(300), || async {
                user_shard_count(&resharder).await >= before + 3
            })
            .await;
        sleep(Duration::from_secs(40)).await;
        let after = user_shard_count(&resharder).await;
        assert!(after <= before + 5, "{after} shards: splitting must stop");
        stop.set(true);
    });
}

/// Pauses the leader of one of the three shards that take part, just after the right one has stopped taking writes.
/// Returns how long a write to the right shard waits.
async fn write_pause(world: &World, paused: ShardId) -> Duration {
    let client = world.start_cluster(3).await;
    world.configure(&client, "balance_leaders", "0").await;
    let map = client.refresh().await.unwrap();
    let [left, right] = [b"a", b"k"].map(|key| map.route(&Key::from_name(key).unwrap()).unwrap().shard);
    for (n, shard) in [ShardId::META, left, right].into_iter().enumerate() {
        world.transfer_leader(shard, n).await;
    }
    client.put(b"k", "1").await.unwrap();
    let merge = || async { client.admin(Body::ShardMerge(ShardMerge { shard: left.0 })).await.is_ok() };
    world.until("the merge begins", LIMIT, merge).await;
    let (replica, begin) = (world.replica(2, right).unwrap(), Instant::now());
    while replica.store.state(|state| state.frozen_by) == 0 {
        assert!(begin.elapsed() < LIMIT, "{}", world.describe());
        sleep(Duration::from_millis(1)).await;
    }
    let machine = world.machine(world.leader_of(paused).unwrap());
    machine.pause();
    let begin = Instant::now();
    world.until("the write succeeds", LIMIT, || async { client.put(b"k", "2").await.is_ok() }).await;
    machine.resume();
    begin.elapsed()
}

#[test]
fn a_paused_node_does_not_prolong_the_write_pause_of_a_merge() {
    // The meta shard, the left shard and the right shard.
    for paused in [0, 1, 2].map(ShardId) {
        for_seeds(
            "a_paused_node_does_not_prolong_the_write_pause_of_a_merge",
            [1],
            move |world| async move {
                let pause = write_pause(&world, paused).await;
                // Five seconds until the merge is abandoned, and one for resuming writes.
                assert!(pause < Duration::from_secs(6), "{pause:?} with the leader of {paused} paused");
            },
        );
    }
}
