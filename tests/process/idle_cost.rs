//! Measures the cost of idle shards with real processes, and prints the results.
//!
//! Run it with `cargo test --release --test process idle_cost:: -- --ignored --nocapture`; it takes ten
//! minutes. For 300 shards, both unused and after a load, it prints a node's CPU and memory use, the latency of the
//! first write to an idle shard, and the duration of a failover.

use std::time::{Duration, Instant};

use crate::support::commands::succeeds;
use crate::support::{Cluster, LOAD_LOCK, Node};
use nodenomad_client::Client;
use nodenomad_model::id::ShardId;

const SHARDS: usize = 300;
/// The timeout is long because placement migrates only a few shards at a time.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(600);
/// Keys per shard.
const KEYS: usize = 1000;
/// The duration of the load on all shards, in seconds.
const LOAD_SECONDS: u64 = 100;
/// The number of awake replicas on a node whose user shards are asleep: only the meta shard's.
const AWAKE: f64 = 1.0;
/// The time until freed memory is returned to the operating system.
const MEMORY_RELEASE_DELAY: Duration = Duration::from_secs(65);
/// The duration of the CPU measurement.
const MEASUREMENT_TIME: Duration = Duration::from_secs(20);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// Returns the first key of a shard, in the key format of `nomad bench`.
fn key(n: usize) -> String {
    format!("bench/k{:012}", n * KEYS)
}

/// Seconds of processor time used, and resident memory in MiB.
fn usage(pid: u32) -> (f64, u64) {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).unwrap();
    let fields: Vec<&str> = stat.rsplit(')').next().unwrap().split_whitespace().collect();
    let ticks: u64 = fields[11].parse::<u64>().unwrap() + fields[12].parse::<u64>().unwrap();
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).unwrap();
    let resident = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    let kib: u64 = resident.split_whitespace().next().unwrap().parse().unwrap();
    // Linux counts in hundredths of a second.
    (ticks as f64 / 100.0, kib / 1024)
}

async fn wait_until(what: &str, limit: Duration, condition: impl AsyncFn() -> bool) -> Duration {
    let begin = Instant::now();
    while !condition().await {
        assert!(begin.elapsed() < limit, "timed out after {limit:?} waiting until {what}");
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    begin.elapsed()
}

/// Waits until all shards are idle, and prints each node's CPU and memory use.
async fn measure_idle(cluster: &Cluster) {
    let in_state = |node: &Node, state| node.metric(&format!("nodenomad_raft_groups{{state=\"{state}\"}}"));
    // Leaders are balanced first, and each shard stays awake for ten seconds after that.
    let asleep = async || cluster.nodes.iter().all(|node| in_state(node, "awake") <= AWAKE);
    println!("asleep after {:?}", wait_until("the shards are asleep", SETTLE_TIMEOUT, asleep).await);
    let parked = async || cluster.nodes.iter().all(|node| in_state(node, "parked") >= SHARDS as f64);
    println!("and parked after {:?}", wait_until("the shards are parked", SETTLE_TIMEOUT, parked).await);
    // Nodes return freed memory to the operating system once a minute.
    tokio::time::sleep(MEMORY_RELEASE_DELAY).await;
    let pids: Vec<u32> = cluster.nodes.iter().map(|node| node.pid()).collect();
    let before: Vec<f64> = pids.iter().map(|pid| usage(*pid).0).collect();
    tokio::time::sleep(MEASUREMENT_TIME).await;
    for (n, (pid, before)) in pids.iter().zip(before).enumerate() {
        let (seconds, mib) = usage(*pid);
        let share = 100.0 * (seconds - before) / MEASUREMENT_TIME.as_secs_f64();
        println!("node {n}: {share:.2} % of a core, {mib} MiB");
    }
}

async fn timed_put(client: &Client, n: usize) -> Duration {
    let begin = Instant::now();
    client.put(key(n).as_bytes(), "v").await.unwrap();
    begin.elapsed()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "prints figures; takes minutes"]
async fn three_hundred_idle_shards() {
    let _load_guard = LOAD_LOCK.lock().await;
    let split_at: Vec<String> = (1..SHARDS).map(key).collect();
    let mut cluster = Cluster::start(3, &split_at.join(","));
    let client = cluster.client().await;
    let is_replicated = || async {
        client.refresh().await.is_ok_and(|map| {
            map.shards().all(|shard| shard.replicas.iter().filter(|replica| replica.voter).count() == 3)
        })
    };
    println!(
        "fully replicated after {:?}",
        wait_until("all shards have three voters", SETTLE_TIMEOUT, is_replicated).await
    );
    println!("shards that were never used:");
    measure_idle(&cluster).await;
    let put = format!("bench put --keys {} --clients 256 --seconds {LOAD_SECONDS}", SHARDS * KEYS);
    println!("{}", succeeds(&cluster, &put).text());
    // Without this, the first flush would take minutes, and flushing all shards five more.
    succeeds(&cluster, "config set memtable_bytes 64KiB");
    println!("the same shards after the load:");
    measure_idle(&cluster).await;
    succeeds(&cluster, "config reset memtable_bytes");

    let mut first_writes: Vec<Duration> = Vec::new();
    for n in (0..SHARDS).step_by(10) {
        first_writes.push(timed_put(&client, n).await);
    }
    first_writes.sort();
    let (median, last) = (first_writes[first_writes.len() / 2], first_writes[first_writes.len() - 1]);
    println!("first write to a sleeping shard: half within {median:?}, all within {last:?}");
    println!("a write after that: {:?}", timed_put(&client, 0).await);

    tokio::time::sleep(Duration::from_secs(20)).await;
    let leader = cluster.leader_of(&client, 1).await;
    let first = client.leader(ShardId(1));
    cluster.nodes[leader].kill();
    let begin = Instant::now();
    for n in 0..SHARDS {
        let tried = Instant::now();
        while client.put(key(n).as_bytes(), "w").await.is_err() {
            assert!(tried.elapsed() < Duration::from_secs(30), "the shard of {} has no leader", key(n));
        }
        if n == 0 {
            println!("after the kill of {first:?}: first write after {:?}", begin.elapsed());
        }
    }
    println!("every shard has been written after {:?}", begin.elapsed());
}
