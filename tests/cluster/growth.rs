//! Horizontal scaling: clusters of different sizes form, balance, serve at capacity and replace a lost node.
//!
//! Every node has the same capacity, which is the rate at which it receives bytes and flushes its small memtable
//! budget. Shards and writers grow in proportion to the nodes, and each writer chooses its keys uniformly. A cluster is
//! compared with one of five nodes.
//!
//! `cargo test --test cluster growth:: -- --ignored --nocapture` runs 20 and 100 nodes, and prints the figures.
//! `NODENOMAD_TEST_NODES` selects another size.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use nodenomad_client::Client;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_model::map::{Role, ShardMap};
use tokio::time::{Instant, sleep};

use nodenomad_simulation::{World, run};

const BASE_NODES: usize = 5;
/// Each node holds 12 replicas, so 10% is more than one replica.
const SHARDS_PER_NODE: usize = 4;
const WRITERS_PER_NODE: usize = 3;
const NODE_BYTES_PER_S: u64 = 1 << 20;
const VALUE_BYTES: usize = 8 << 10;
const WARM_UP: Duration = Duration::from_secs(1);
const MEASURED: Duration = Duration::from_secs(3);
const LIMIT: Duration = Duration::from_secs(900);
/// The call kind of node heartbeats.
const HEARTBEAT: &str = "pulse";

/// What a cluster achieves at capacity.
#[derive(Debug)]
struct Figures {
    puts_per_node_and_s: f64,
    /// All calls except node heartbeats.
    calls_per_put: f64,
    heartbeats_per_node_and_s: f64,
}

fn key(shard: usize) -> Vec<u8> {
    format!("k{shard:04}").into_bytes()
}

/// The number of user replicas on each member, once every shard has exactly three voters and no job is running.
fn settled_replicas(map: &ShardMap, shards: usize) -> Option<BTreeMap<NodeId, usize>> {
    let mut counts: BTreeMap<NodeId, usize> = map.members().map(|node| (node.id, 0)).collect();
    let replicas = map.shards().filter(|shard| shard.id != ShardId::META).flat_map(|shard| &shard.replicas);
    for replica in replicas {
        *counts.get_mut(&replica.node).filter(|_| replica.role == Role::Voter)? += 1;
    }
    let has_meta = map.shard(ShardId::META)?.replicas.len() == counts.len();
    (has_meta && counts.values().sum::<usize>() == 3 * shards && map.jobs().next().is_none())
        .then_some(counts)
}

/// Waits until every node except `lost` holds its share of the replicas within 10%, and `lost` holds none.
async fn wait_until_balanced(world: &World, shards: usize, lost: Option<NodeId>) {
    let share = (3 * shards) as f64 / (world.count() - usize::from(lost.is_some())) as f64;
    let is_fair = |(node, count): (NodeId, usize)| match Some(node) == lost {
        true => count == 0,
        false => (count as f64 - share).abs() <= share / 10.0,
    };
    let is_balanced = || async {
        let counts = settled_replicas(&world.machine(0).node().view.current().map, shards);
        counts.is_some_and(|counts| counts.len() == world.count() && counts.into_iter().all(is_fair))
    };
    world.until("every node is within 10% of its share", LIMIT, is_balanced).await;
}

/// The calls that all nodes have received, by kind.
fn calls(world: &World) -> BTreeMap<String, u64> {
    let mut all = BTreeMap::new();
    for n in 0..world.count() {
        for (kind, count) in world.machine(n).node().requests.counts.calls() {
            *all.entry(kind).or_default() += count;
        }
    }
    all
}

async fn saturate(world: &World, client: &Client, shards: usize) -> Figures {
    let nodes = world.count();
    // Wakes the shards, and lets the client find their leaders.
    join_all((0..shards).map(|shard| async move { client.put(&key(shard), "v").await.unwrap() })).await;
    (0..nodes).for_each(|n| world.net.limit_inbound(&world.machine(n).address, NODE_BYTES_PER_S));
    let (puts, end) = (Rc::new(Cell::new(0u64)), Instant::now() + WARM_UP + MEASURED);
    let writer = |_| {
        let (client, rng, puts) = (client.clone(), world.rng.fork(), puts.clone());
        tokio::task::spawn_local(async move {
            let value = Bytes::from(vec![7; VALUE_BYTES]);
            while Instant::now() < end {
                client.put(&key(rng.between(0, shards as u64) as usize), value.clone()).await.unwrap();
                puts.set(puts.get() + 1);
            }
        })
    };
    let writers: Vec<_> = (0..WRITERS_PER_NODE * nodes).map(writer).collect();
    sleep(WARM_UP).await;
    let (puts_before, calls_before) = (puts.get(), calls(world));
    sleep(MEASURED).await;
    let (puts, mut calls) = ((puts.get() - puts_before) as f64, calls(world));
    calls.iter_mut().for_each(|(kind, count)| *count -= calls_before[kind]);
    calls.retain(|_, count| *count > 0);
    println!("{nodes} nodes: {puts} puts and the calls {calls:?}");
    join_all(writers).await.into_iter().for_each(Result::unwrap);
    // The simulated limit is one queue per node, in which snapshots would hold up heartbeats as they do not in QUIC.
    (0..nodes).for_each(|n| world.net.limit_inbound(&world.machine(n).address, u64::MAX));
    let node_seconds = nodes as f64 * MEASURED.as_secs_f64();
    Figures {
        puts_per_node_and_s: puts / node_seconds,
        heartbeats_per_node_and_s: calls.remove(HEARTBEAT).unwrap() as f64 / node_seconds,
        calls_per_put: calls.values().sum::<u64>() as f64 / puts,
    }
}

async fn exercise(world: Rc<World>, nodes: usize) -> Figures {
    let shards = SHARDS_PER_NODE * nodes;
    let report =
        |what: &str| println!("{nodes} nodes, {:.0?} of simulated time: {what}", world.begin.elapsed());
    world.bootstrap_split_at((1..shards).map(key).collect()).await;
    let (token, client) = (world.token().await, world.client("growth").await);
    for (name, value) in
        [("undo_window_ms", "0"), ("max_concurrent_migrations", "64"), ("silent_after_ms", "10s")]
    {
        world.configure(&client, name, value).await;
    }
    for _ in 1..nodes {
        world.join(&token).await;
    }
    report("all have joined");
    wait_until_balanced(&world, shards, None).await;
    report("the replicas are balanced");
    let figures = saturate(&world, &client, shards).await;
    report(&format!("{figures:.2?}"));

    let lost = world.machine(nodes / 2);
    lost.lose();
    wait_until_balanced(&world, shards, Some(lost.id())).await;
    let keys: Vec<Vec<u8>> = (0..shards).map(key).collect();
    for found in join_all(keys.iter().map(|key| client.get(key))).await {
        assert!(found.unwrap().is_some());
    }
    report("a lost node is replaced");
    figures
}

fn assert_scales(test: &'static str, nodes: usize) {
    let nodes = std::env::var("NODENOMAD_TEST_NODES").map_or(nodes, |text| text.parse().unwrap());
    let [base, large] = [BASE_NODES, nodes].map(|nodes| run(test, 1, |world| exercise(world, nodes)));
    assert!(large.puts_per_node_and_s >= 0.8 * base.puts_per_node_and_s, "{base:?}, {large:?}");
    assert!(large.calls_per_put <= 1.1 * base.calls_per_put, "{base:?}, {large:?}");
    // Twice a second to each other member. The measured time can include one more round.
    let rounds_per_s = 2.0 + 1.0 / MEASURED.as_secs_f64();
    assert!(large.heartbeats_per_node_and_s <= rounds_per_s * (nodes - 1) as f64, "{large:?}");
}

#[test]
#[ignore = "takes long"]
fn twenty_nodes_scale_linearly() {
    assert_scales("twenty_nodes_scale_linearly", 20);
}

#[test]
#[ignore = "takes long"]
fn one_hundred_nodes_scale_linearly() {
    assert_scales("one_hundred_nodes_scale_linearly", 100);
}
