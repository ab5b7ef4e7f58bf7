//! Idle nodes return the disk space of expired and deleted keys, also on a full disk.

use std::rc::Rc;
use std::time::Duration;

use nodenomad_client::{Client, Error, PutOptions};
use nodenomad_machine::disk::Disk;
use nodenomad_model::id::ShardId;
use nodenomad_simulation::{World, for_seeds};
use tokio::time::sleep;

use crate::disk::incompressible;

const SHARD: ShardId = ShardId(1);
const MIB: u64 = 1 << 20;
/// Slightly more than a flush must leave free, so that a few megabytes of unflushed rows matter.
const RESERVE_BYTES: u64 = 84 * MIB;
const TTL: Duration = Duration::from_secs(30);
/// Covers the longest delay of a flush, and a few rounds of garbage collection.
const LIMIT: Duration = Duration::from_secs(480);

/// Starts nodes whose memtables can hold a whole workload.
async fn start(world: &World, nodes: usize) -> Client {
    world.on_new_machine(|machine| machine.memtable_bytes.set(256 * MIB));
    let client = if nodes == 1 { world.start_single_node().await } else { world.start_cluster(nodes).await };
    world.configure(&client, "retention_ms", "5s").await;
    world.configure(&client, "disk_reserve_bytes", &RESERVE_BYTES.to_string()).await;
    client
}

async fn put(world: &World, client: &Client, key: &str, ttl: Option<Duration>) -> Result<(), Error> {
    let value = incompressible(&world.rng, world.rng.between(20_000, 100_000) as usize);
    client.put_with(key.as_bytes(), value, &PutOptions { ttl, ..PutOptions::default() }).await.map(drop)
}

/// The size of the user shards' rows on a machine, flushed or not.
fn stored_bytes(world: &World, n: usize) -> u64 {
    let replicas = world.machine(n).node().shards.all();
    let stats = replicas.iter().filter(|one| one.shard != ShardId::META).map(|one| one.store.stats());
    stats.map(|stats| stats.memtable_bytes + stats.runs.file_bytes).sum()
}

/// Writes, overwrites and deletes random keys. The seed's low bits select whether the disks fill up, whether all keys
/// expire, the number of nodes, and whether the last of three is far below its reserve.
async fn run_workload(world: Rc<World>) {
    let fills_disk = world.seed & 1 != 0;
    let expiring_percent = if world.seed & 2 != 0 { 100 } else { world.rng.between(0, 50) };
    let nodes = if world.seed & 4 != 0 { 3 } else { 1 };
    let client = start(&world, nodes).await;
    // A group that hibernates would purge its log anyway.
    if fills_disk {
        world.configure(&client, "hibernate_after_ms", "0").await;
    }
    let disk = |n: usize| world.machine(n).disk.borrow().clone();
    let spare_bytes = if fills_disk { world.rng.between(16, 20) * MIB } else { 1024 * MIB };
    let is_small = |n| n == 2 && world.seed & 8 != 0 && !fills_disk;
    let free_bytes = |n| if is_small(n) { 60 * MIB } else { RESERVE_BYTES + spare_bytes };
    (0..nodes).for_each(|n| disk(n).leave_free(free_bytes(n)));
    // A full node hands over its leaderships.
    sleep(Duration::from_secs(10)).await;
    let prefixes = world.rng.between(1, 4);
    let mut permanent = Vec::new();
    let mut is_full = false;
    for n in 0..if fills_disk { 2000 } else { 150 } {
        let prefix = ["a", "k", "z"][world.rng.between(0, prefixes) as usize];
        let key = format!("{prefix}/{}", world.rng.between(0, n + 1));
        let ttl =
            (world.rng.between(0, 100) < expiring_percent).then(|| TTL + world.random_duration_ms(0, 30_000));
        let result = match world.rng.between(0, 10) {
            0 => client.delete(key.as_bytes()).await.map(drop),
            _ => put(&world, &client, &key, ttl).await,
        };
        is_full = matches!(result, Err(Error::Full(_)));
        if is_full {
            break;
        }
        result.unwrap();
        permanent.extend(ttl.is_none().then_some(key));
        sleep(Duration::from_millis(10)).await;
    }
    assert_eq!(is_full, fills_disk);
    for key in permanent {
        client.delete(key.as_bytes()).await.unwrap();
    }
    if world.rng.between(0, 2) == 0 {
        world.cut_all_power();
        world.start_all().await;
    }
    let is_empty = || async { (0..nodes).all(|n| stored_bytes(&world, n) == 0) };
    world.until("the rows are gone", LIMIT, is_empty).await;
    let accepts_writes = || async { client.put(b"a", "1").await.is_ok() };
    world.until("writes are accepted", Duration::from_secs(5), accepts_writes).await;
    world.configure(&client, "hibernate_after_ms", "1000").await;
    // The log keeps a few segments.
    let is_freed = |n| disk(n).free_bytes().unwrap() > free_bytes(n) - 3 * MIB;
    world.until("the space is returned", LIMIT, || async { (0..nodes).all(is_freed) }).await;
    world.assert_equal_digests(&client).await;
}

#[test]
#[ignore = "slow"]
fn idle_nodes_free_the_space_of_any_workload() {
    for_seeds("idle_nodes_free_the_space_of_any_workload", [1, 3, 12], run_workload);
}

/// Another program takes the space that the flush would need.
#[test]
fn deletes_free_a_disk_that_is_too_full_to_flush() {
    for_seeds("deletes_free_a_disk_that_is_too_full_to_flush", [1], |world| async move {
        let client = start(&world, 1).await;
        for n in 0..150 {
            put(&world, &client, &format!("a/{n}"), None).await.unwrap();
        }
        world.configure(&client, "disk_reserve_bytes", "24MiB").await;
        world.machine(0).disk.borrow().leave_free(22 * MIB);
        sleep(Duration::from_secs(15)).await;
        assert!(matches!(client.put(b"a", "1").await, Err(Error::Full(_))));
        for n in 0..150 {
            client.delete(format!("a/{n}").as_bytes()).await.unwrap();
        }
        let accepts_writes = || async { client.put(b"a", "1").await.is_ok() };
        world.until("writes are accepted", Duration::from_secs(60), accepts_writes).await;
    });
}

#[test]
fn expired_time_series_is_freed_and_its_shards_merge() {
    for_seeds("expired_time_series_is_freed_and_its_shards_merge", [1], |world| async move {
        let client = world.start_single_node().await;
        for (name, value) in [("retention_ms", "5s"), ("split_bytes", "1MiB"), ("merge_after_ms", "1s")] {
            world.configure(&client, name, value).await;
        }
        let shards = || world.machine(0).node().shards.all().len();
        let initial_shards = shards();
        for n in 0..60 {
            put(&world, &client, &format!("a/{n:02}"), Some(TTL)).await.unwrap();
            sleep(Duration::from_millis(500)).await;
        }
        assert!(shards() >= initial_shards + 2, "{} shards", shards());
        let is_freed = || async { shards() == initial_shards && stored_bytes(&world, 0) == 0 };
        world.until("the shards are empty and merged", LIMIT, is_freed).await;
    });
}

#[test]
fn idle_shard_commits_only_entries_that_free_space() {
    for_seeds("idle_shard_commits_only_entries_that_free_space", [1], |world| async move {
        let client = start(&world, 1).await;
        for n in 0..100 {
            put(&world, &client, &format!("a/{n}"), Some(TTL)).await.unwrap();
        }
        let replica = world.replica(0, SHARD).unwrap();
        replica.flush().await.unwrap();
        sleep(3 * TTL).await;
        assert_eq!(stored_bytes(&world, 0), 0);
        let index = replica.applied().borrow().index;
        let last_change = replica.store.state(|state| state.highest_stamp);
        sleep(2 * TTL).await;
        assert_eq!(replica.applied().borrow().index, index);
        // Reads commit such entries. An old snapshot of the unchanged shard must stay readable.
        replica.proposer.reserve(last_change).await.unwrap();
        assert_eq!(replica.store.state(|state| state.watermark), last_change);
    });
}
