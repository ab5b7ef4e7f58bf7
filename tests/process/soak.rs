//! A soak test: a cluster serves a steady open-loop load for an hour, while its shards migrate, split and merge.
//! Nodes join and drain ([`membership`]), and the cluster balances a moving [`hot_range`]. An index, views, jobs and
//! scrubs run throughout ([`background`]), as do a Redis [`queue`], [`watches`], a contended key with a feed
//! ([`sales`]) and the [`backup`] log. At the end, the backup is restored into a new cluster, which must have the same state.
//!
//! In the first half, every node is restarted twice and one is killed. No node restarts in the second half, because a
//! restart would hide a leak. The last quarter must then need about as much as the quarter before it.
//!
//! ```sh
//! NODENOMAD_SOAK_PROGRAM=target/release/nomad cargo test --test process -- --ignored soak:: --nocapture
//! ```
//!
//! `NODENOMAD_SOAK_S` sets another duration, from 180 seconds. The resources do not level off within less than half an
//! hour, so a shorter run does not check them. Run the test alone: the planner moves no load on saturated processors.

mod background;
mod hot_range;
mod membership;
mod queue;
mod sales;
mod watches;
mod backup;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::thread::JoinHandle;
use std::time::Duration;

use nodenomad_client::Client;
use nodenomad_net::rng::Rng;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval};

use crate::support::{Cluster, PROGRAM_OVERRIDE};
use crate::travel::{NODES, Resharder};
use backup::BackupLog;
use membership::Membership;
use sales::Sales;
use watches::{Put, Watches};

const REQUESTS_PER_S: u32 = 500;
const KEYS: u64 = 20_000;
/// Large enough that each node's WAL reaches the size at which it is compacted after about half an hour.
const VALUE_BYTES: usize = 1536;
const COUNTER: &[u8] = b"counter";
/// The time between two operations on shards, and between two samples of the resources.
const STEP_INTERVAL: Duration = Duration::from_secs(10);
/// Unoptimized code copies its nested futures onto the stack.
const BACKGROUND_STACK_BYTES: usize = 16 << 20;
/// The shortest run in which the resources level off.
const LEVEL_OFF_TIME: Duration = Duration::from_secs(1800);
/// The time after which a drain, a watch or a repeated Redis command counts as stuck.
const STUCK_TIMEOUT: Duration = Duration::from_secs(300);
const RESOURCES: [&str; 3] = ["MiB of memory", "open files", "MiB on disk"];

#[derive(Debug, Default)]
struct Tally {
    requests: u64,
    /// Requests that failed, or took more than a second from the time at which they were due.
    missed: u64,
    /// The same requests, by the second of the run in which they were due.
    missed_by_second: BTreeMap<u64, u64>,
    longest: Duration,
    increments_acknowledged: i64,
    increments_failed: i64,
}

/// Sends 45% gets, 45% puts and 10% increments, whether or not earlier requests have been answered. Half of the gets
/// and puts go to the hot range. Also returns the acknowledged puts.
async fn load(client: Client, begin: Instant, until: Instant) -> (Tally, Vec<Put>) {
    let puts = Arc::new(Mutex::new(Vec::<Put>::new()));
    let (rng, tally, mut requests) =
        (Rng::from_seed(60), Arc::new(Mutex::new(Tally::default())), JoinSet::new());
    let mut ticks = interval(Duration::from_secs(1) / REQUESTS_PER_S);
    while Instant::now() < until {
        let (due, client, tally) = (ticks.tick().await, client.clone(), Arc::clone(&tally));
        let puts = Arc::clone(&puts);
        let kind = rng.between(0, 20);
        let keys = if rng.between(0, 2) == 0 { hot_range::keys(due - begin) } else { 0..KEYS };
        let number = rng.between(keys.start, keys.end);
        let key = format!("k{number:05}");
        let value: Vec<u8> = (0..VALUE_BYTES / 8).flat_map(|_| rng.number().to_le_bytes()).collect();
        requests.spawn(async move {
            let result = match kind {
                0..2 => client.incr(COUNTER, 1).await.map(drop),
                2..11 => client.get(key.as_bytes()).await.map(drop),
                _ => client.put(key.as_bytes(), value).await.map(|stamp| puts.lock().push((stamp, number))),
            };
            let (mut tally, took) = (tally.lock(), due.elapsed());
            tally.requests += 1;
            if result.is_err() || took > Duration::from_secs(1) {
                tally.missed += 1;
                *tally.missed_by_second.entry((due - begin).as_secs()).or_default() += 1;
            }
            tally.longest = tally.longest.max(took);
            tally.increments_acknowledged += i64::from(kind < 2 && result.is_ok());
            tally.increments_failed += i64::from(kind < 2 && result.is_err());
        });
        while let Some(ended) = requests.try_join_next() {
            ended.unwrap();
        }
    }
    requests.join_all().await;
    (std::mem::take(&mut *tally.lock()), std::mem::take(&mut *puts.lock()))
}

/// Runs `work` on its own thread, because the test blocks its thread, and not all work is `Send`.
fn spawn_thread<F>(client: &Client, work: impl FnOnce(Client) -> F + Send + 'static) -> JoinHandle<F::Output>
where
    F: Future + 'static,
    F::Output: Send + 'static,
{
    let client = client.clone();
    let runtime = Handle::current();
    let thread = std::thread::Builder::new().stack_size(BACKGROUND_STACK_BYTES);
    thread.spawn(move || runtime.block_on(work(client))).unwrap()
}

/// Prepares `count` nodes with a memory limit.
fn new_cluster(count: usize) -> Cluster {
    let mut cluster = Cluster::new(count);
    for node in &mut cluster.nodes {
        node.env.push(("NODENOMAD_MEMORY", "1GiB".to_owned()));
    }
    cluster
}

fn disk_bytes(path: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt;
    // A running node can delete a file at any time.
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| disk_bytes(&entry.path())).sum(),
        Err(_) => path.metadata().map_or(0, |file| file.blocks() * 512),
    }
}

/// The [`RESOURCES`] of the permanent nodes together.
fn resources(cluster: &Cluster) -> [u64; 3] {
    let nodes = &cluster.nodes[..NODES];
    let total = |series: &str| nodes.iter().map(|node| node.metric(series) as u64).sum::<u64>();
    let disk: u64 = nodes.iter().map(|node| disk_bytes(&node.dir)).sum();
    [total("process_resident_memory_bytes ") >> 20, total("process_open_fds "), disk >> 20]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes an hour"]
async fn requests_stay_fast_and_resources_level_off() {
    if let Ok(program) = std::env::var("NODENOMAD_SOAK_PROGRAM") {
        PROGRAM_OVERRIDE.set(program).unwrap();
    }
    let seconds = std::env::var("NODENOMAD_SOAK_S").map_or(3600, |text| text.parse().unwrap());
    let mut cluster = new_cluster(NODES + membership::JOINS);
    let mut membership = Membership::new(cluster.nodes.split_off(NODES));
    let ports: Vec<u16> = cluster.nodes.iter_mut().map(queue::add_gateway).collect();
    // With more shards than nodes, the leader of the hot range usually has other work to give away.
    let split_keys = "k03000,k06000,k09000,k12000,k15000,k18000";
    cluster.start_all_with_settings(split_keys, &[("undo_window_ms", "1000")]);
    let client = cluster.client().await;
    cluster.wait_until_replicated(&client, 3).await;
    let undo_window_ms = background::UNDO_WINDOW.as_millis().to_string();
    cluster.nomad(&["config", "set", "data_undo_window_ms", &undo_window_ms]);
    let views = background::prepare(&client).await;
    let backup_log = BackupLog::start(&cluster);
    let before_load = client.fresh_snapshot().await.unwrap().at();

    let (begin, duration) = (Instant::now(), Duration::from_secs(seconds));
    let until = begin + duration;
    let watches = Watches::start(&client, before_load, until);
    let sales = Sales::start(&client, until).await;
    let load = tokio::spawn(load(client.clone(), begin, until));
    let background = spawn_thread(&client, move |client| background::run(client, views, begin, until));
    let hot_queries = spawn_thread(&client, move |client| hot_range::query(client, begin, until));
    let redis_port = ports[0];
    let queue = std::thread::spawn(move || queue::run(&ports, until));
    let (mut resharder, mut steps) = (Resharder::new(Rng::from_seed(60)), interval(STEP_INTERVAL));
    let (mut peaks, mut faults) = ([[0; RESOURCES.len()]; 4], 0);
    loop {
        steps.tick().await;
        let progress = begin.elapsed().div_duration_f64(duration);
        let Some(quarter) = peaks.get_mut((4.0 * progress) as usize) else { break };
        let (second, used) = (begin.elapsed().as_secs(), resources(&cluster));
        for (peak, now) in quarter.iter_mut().zip(used) {
            *peak = now.max(*peak);
        }
        println!("{second} s: {used:?} {}", resharder.step(&cluster).unwrap_or_default());
        membership.step(&mut cluster, progress);
        if faults <= 2 * NODES && progress > 0.04 * (faults + 1) as f64 {
            println!("{} s: restart {}", begin.elapsed().as_secs(), faults + 1);
            let node = &mut cluster.nodes[faults % NODES];
            match faults < 2 * NODES {
                true => assert_eq!(node.terminate(), Some(0), "{}", node.log()),
                false => node.kill(),
            }
            node.restart();
            faults += 1;
        }
    }

    let (tally, puts) = load.await.unwrap();
    println!("{tally:?}\n{:?}\npeaks of {RESOURCES:?} by quarter: {peaks:?}", resharder.done);
    let background = background.join().inspect(|report| println!("{report:?}"));
    let hot_queries = hot_queries.join().unwrap();
    let load_steps = hot_range::load_steps(&cluster);
    println!("queries by hot range: {hot_queries:?}\n{} steps for load: {load_steps:#?}", load_steps.len());
    watches.finish(&client, &puts).await;
    sales.finish(&client).await;
    queue.join().expect("the queue has panicked; see above");
    membership.finish(&mut cluster);
    assert_eq!(faults, 2 * NODES + 1);
    assert!(resharder.done.contains_key("moved"));
    let applied = client.incr(COUNTER, 0).await.unwrap();
    assert!((0..=tally.increments_failed).contains(&(applied - tally.increments_acknowledged)), "{applied}");
    let end = client.fresh_snapshot().await.unwrap().at();
    backup_log.stop_after(&cluster, end);
    cluster.wait_for_equal_digests(&client, Duration::from_secs(60)).await;
    background.expect("the background work has panicked; see above").assert_complete();
    println!("the increments, the digests and the background work are right");
    backup_log.assert_restores(&client, redis_port).await;
    assert!(hot_queries.len() >= 4, "the hot range has hardly moved");
    assert!(!load_steps.is_empty(), "the planner has moved no load; were the processors saturated?");
    assert!(1000 * tally.missed <= tally.requests);
    if duration < LEVEL_OFF_TIME {
        println!("the run is too short to check that the resources level off");
        return;
    }
    for (n, name) in RESOURCES.iter().enumerate() {
        assert!(peaks[3][n] <= peaks[2][n] + peaks[2][n] / 10, "the {name} keep growing");
    }
}
