//! A large cluster in simulated time: its nodes join and serve, and are then lost permanently, one after the
//! other.
//!
//! `cargo test --test cluster scale:: -- --ignored --nocapture` runs 100 nodes with 300
//! shards and loses 30 nodes. It takes a long time, and prints its timings.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use nodenomad_client::Client;
use nodenomad_model::id::{NodeId, ShardId};
use tokio::time::{Instant, sleep, timeout};

use nodenomad_simulation::{World, for_seeds};

/// The dimensions of a run.
#[derive(Clone, Copy)]
struct Size {
    nodes: usize,
    shards: usize,
    lost: usize,
}

/// A node that is silent for longer than this is replaced.
const SILENT_AFTER: &str = "10s";
/// The interval between two checks. Each check fetches the whole map.
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Placement moves a few shards at a time.
const REPLICATION_LIMIT: Duration = Duration::from_secs(600);
/// Time allowed for rebuilding the replicas of a lost node on other nodes.
const REPAIR_LIMIT: Duration = Duration::from_secs(120);

fn key(n: usize) -> String {
    format!("k{n:04}")
}

/// Returns whether every user shard has exactly three replicas, all of them voters and none on a lost node.
async fn is_replicated(client: &Client, shards: usize, lost: &BTreeSet<NodeId>) -> bool {
    let Ok(map) = client.refresh().await else { return false };
    map.shards().filter(|shard| shard.shard != ShardId::META).count() == shards
        && map.shards().filter(|shard| shard.shard != ShardId::META).all(|shard| {
            shard.replicas.len() == 3
                && shard.replicas.iter().all(|replica| replica.voter && !lost.contains(&replica.node))
        })
}

async fn wait_until_replicated(
    world: &World,
    client: &Client,
    shards: usize,
    lost: &BTreeSet<NodeId>,
    limit: Duration,
) {
    let replicated = async {
        while !is_replicated(client, shards, lost).await {
            sleep(POLL_INTERVAL).await;
        }
    };
    let waited = timeout(limit, replicated).await;
    assert!(waited.is_ok(), "not fully replicated after {limit:?}\n{}", world.describe());
}

/// Checks that every key has the value that was written last.
async fn read_all(client: &Client, shards: usize, written: &str) {
    for n in 0..shards {
        let found = client.get(key(n).as_bytes()).await.unwrap_or_else(|error| panic!("{}: {error}", key(n)));
        assert_eq!(found.map(|found| found.value), Some(written.to_owned().into()), "{}", key(n));
    }
}

async fn write_all(client: &Client, shards: usize, value: &str) {
    for n in 0..shards {
        client
            .put(key(n).as_bytes(), value.to_owned())
            .await
            .unwrap_or_else(|error| panic!("{}: {error}", key(n)));
    }
}

async fn lose_nodes(world: Rc<World>, Size { nodes, shards, lost: count }: Size) {
    let real = std::time::Instant::now();
    let begin = Instant::now();
    let report = |what: &str| {
        println!(
            "{:>6.1?} s simulated, {:>6.1?} s real: {what}",
            begin.elapsed().as_secs_f64(),
            real.elapsed().as_secs_f64()
        )
    };
    world.bootstrap_split_at((1..shards).map(|n| key(n).into_bytes()).collect()).await;
    let token = world.token().await;
    for _ in 1..nodes {
        world.join(&token).await;
    }
    report("all have joined");
    let client = world.client("scale").await;
    world.configure(&client, "silent_after_ms", SILENT_AFTER).await;
    // The test measures repair. Rebalancing would follow it, and keeps an extra replica during the undo
    // window.
    world.configure(&client, "rebalance", "0").await;
    let mut lost = BTreeSet::new();
    wait_until_replicated(&world, &client, shards, &lost, REPLICATION_LIMIT).await;
    report("every shard has three voters");
    write_all(&client, shards, "first").await;
    read_all(&client, shards, "first").await;
    report("every shard was written and read");

    for n in 0..count {
        // Any node may be lost, including the leader of the meta shard.
        let machine = loop {
            let index = world.rng.between(0, nodes as u64) as usize;
            if world.machine(index).is_running() {
                break world.machine(index);
            }
        };
        lost.insert(machine.id());
        machine.cut_power();
        let cut = Instant::now();
        wait_until_replicated(&world, &client, shards, &lost, REPAIR_LIMIT).await;
        let value = format!("after {n}");
        write_all(&client, shards, &value).await;
        read_all(&client, shards, &value).await;
        report(&format!("{} lost, healed after {:.1?}", lost.len(), cut.elapsed()));
        sleep(Duration::from_secs(1)).await;
    }
}

#[test]
#[ignore = "slow"]
fn replicas_of_successively_lost_nodes_are_rebuilt() {
    let size = Size { nodes: 9, shards: 18, lost: 3 };
    for_seeds("replicas_of_successively_lost_nodes_are_rebuilt", [1], |world| lose_nodes(world, size));
}

#[test]
#[ignore = "takes long"]
fn a_hundred_nodes_lose_thirty_one_after_the_other() {
    let size = Size { nodes: 100, shards: 300, lost: 30 };
    for_seeds("a_hundred_nodes_lose_thirty_one_after_the_other", [1], |world| lose_nodes(world, size));
}
