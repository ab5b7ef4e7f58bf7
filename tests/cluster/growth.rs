//! Horizontal scaling: clusters of different sizes form, balance, serve at capacity and replace a lost node.
//!
//! Every node has the same capacity, which is the rate at which it receives bytes and flushes its small memtable
//! budget. Shards and writers grow in proportion to the nodes, and each writer chooses its keys uniformly. A cluster is
//! compared with one of five nodes.
//!
//! In an idle cluster, the calls, bytes and CPU time of a node grow no faster than the number of its peers, and all user
//! shards hibernate.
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
use nodenomad_model::metadata::map::{Role, ShardMap};
use nodenomad_simulation::{World, run};
use rustix::time::{ClockId, clock_gettime};
use tokio::time::{Instant, sleep};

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
/// How long an idle cluster is measured. Every periodic check of a node runs at least once in this time.
const IDLE_SECONDS: u32 = 10;
/// The allowed excess over linear growth. A round of heartbeats can fall on either side of the measured time, and a large
/// simulation misses the processor's caches more often.
const TRAFFIC_TOLERANCE: f64 = 1.1;
const CPU_TOLERANCE: f64 = 2.0;

/// What a cluster achieves at capacity.
#[derive(Debug)]
struct Figures {
    puts_per_node_and_s: f64,
    /// All calls except node heartbeats.
    calls_per_put: f64,
    heartbeats_per_node_and_s: f64,
}

/// What one node of an idle cluster costs per simulated second.
#[derive(Debug)]
struct IdleCost {
    nodes: usize,
    calls: f64,
    /// The calls of the node that receives the most.
    busiest_calls: f64,
    bytes: f64,
    /// Real CPU time, which includes the simulated network and disk.
    cpu_us: f64,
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

/// Starts a cluster with one node, and adds the others.
async fn grow(world: &World, nodes: usize, shards: usize) -> Client {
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
    client
}

async fn exercise(world: Rc<World>, nodes: usize) -> Figures {
    let shards = SHARDS_PER_NODE * nodes;
    let report =
        |what: &str| println!("{nodes} nodes, {:.0?} of simulated time: {what}", world.begin.elapsed());
    let client = grow(&world, nodes, shards).await;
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

fn hibernating_replicas(world: &World) -> usize {
    let on = |n: usize| world.machine(n).node().shards.all().iter().filter(|it| it.group.is_asleep()).count();
    (0..world.count()).map(on).sum()
}

/// The number of calls that each node has received.
fn calls_by_node(world: &World) -> Vec<u64> {
    let of = |n: usize| world.machine(n).node().requests.counts.calls().map(|(_, count)| count).sum::<u64>();
    (0..world.count()).map(of).collect()
}

/// The CPU time of this thread, which runs the whole simulation. Other tests and processes do not count.
fn cpu_time() -> Duration {
    let time = clock_gettime(ClockId::ThreadCPUTime);
    Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
}

/// Measures a cluster with one shard per node, once all shards hibernate.
async fn measure_idle(world: Rc<World>, nodes: usize) -> IdleCost {
    let shards = nodes;
    let client = grow(&world, nodes, shards).await;
    let replicas = || settled_replicas(&world.machine(0).node().view.current().map, shards);
    let is_spread = || async {
        replicas().is_some_and(|counts| counts.len() == nodes && counts.values().all(|count| *count > 0))
    };
    world.until("every node has a replica", LIMIT, is_spread).await;
    // The remaining migrations and transfers would wake shards.
    for name in ["rebalance", "balance_leaders"] {
        world.configure(&client, name, "0").await;
    }
    drop(client);
    let is_idle = || async { replicas().is_some() && hibernating_replicas(&world) == 3 * shards };
    world.until("all shards hibernate", LIMIT, is_idle).await;

    let calls_before = calls_by_node(&world);
    let bytes_before = world.net.written_bytes();
    let cpu_before = cpu_time();
    for _ in 0..IDLE_SECONDS {
        sleep(Duration::from_secs(1)).await;
        assert_eq!(hibernating_replicas(&world), 3 * shards, "a shard has woken\n{}", world.describe());
    }
    let cpu = cpu_time() - cpu_before;
    let calls: Vec<u64> =
        calls_by_node(&world).into_iter().zip(calls_before).map(|(after, before)| after - before).collect();
    let seconds = f64::from(IDLE_SECONDS);
    let node_seconds = nodes as f64 * seconds;
    IdleCost {
        nodes,
        calls: calls.iter().sum::<u64>() as f64 / node_seconds,
        busiest_calls: *calls.iter().max().unwrap() as f64 / seconds,
        bytes: (world.net.written_bytes() - bytes_before) as f64 / node_seconds,
        cpu_us: cpu.as_micros() as f64 / node_seconds,
    }
}

/// Compares each size with the previous one, because the fixed costs of the smallest would hide faster growth.
fn assert_idle_cost_is_linear(test: &'static str, sizes: &[usize]) {
    let costs: Vec<IdleCost> =
        sizes.iter().map(|nodes| run(test, 1, |world| measure_idle(world, *nodes))).collect();
    println!(
        "per node and second:\n| nodes | calls | calls of the busiest | bytes | CPU µs |\n|---|---|---|---|---|"
    );
    for IdleCost { nodes, calls, busiest_calls, bytes, cpu_us } in &costs {
        println!("| {nodes} | {calls:.1} | {busiest_calls:.1} | {bytes:.0} | {cpu_us:.0} |");
    }
    for (small, large) in costs.iter().zip(&costs[1..]) {
        let growth = (large.nodes - 1) as f64 / (small.nodes - 1) as f64;
        for (what, ratio, tolerance) in [
            ("calls", large.calls / small.calls, TRAFFIC_TOLERANCE),
            ("calls of the busiest node", large.busiest_calls / small.busiest_calls, TRAFFIC_TOLERANCE),
            ("bytes", large.bytes / small.bytes, TRAFFIC_TOLERANCE),
            ("CPU time", large.cpu_us / small.cpu_us, CPU_TOLERANCE),
        ] {
            assert!(
                ratio <= tolerance * growth,
                "{what}: {ratio:.1} times as much in {large:?} as in {small:?}"
            );
        }
    }
}

#[test]
#[ignore = "slow"]
fn idle_cost_grows_linearly_up_to_twenty_nodes() {
    assert_idle_cost_is_linear("idle_cost_grows_linearly_up_to_twenty_nodes", &[BASE_NODES, 20]);
}

#[test]
#[ignore = "takes long"]
fn idle_cost_grows_linearly_up_to_one_hundred_nodes() {
    assert_idle_cost_is_linear(
        "idle_cost_grows_linearly_up_to_one_hundred_nodes",
        &[BASE_NODES, 20, 50, 100],
    );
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
