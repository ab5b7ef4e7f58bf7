//! A soak test: a cluster serves a steady open-loop load for an hour, while its shards migrate, split and merge.
//! An index, views, jobs and scrubs run throughout ([`background`]).
//!
//! In the first half, every node is restarted twice and one is killed. No node restarts in the second half, because a
//! restart would hide a leak. The last quarter must then need about as much as the quarter before it.
//!
//! ```sh
//! NODENOMAD_SOAK_PROGRAM=target/release/nomad cargo test --test process -- --ignored soak:: --nocapture
//! ```
//!
//! `NODENOMAD_SOAK_S` sets another duration. The resources do not level off within less than half an hour.

mod background;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use nodenomad::client::Client;
use nodenomad::net::rng::Rng;
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::{Instant, interval};

use crate::support::{Cluster, PROGRAM_OVERRIDE};
use crate::travel::{NODES, Resharder};

const REQUESTS_PER_S: u32 = 500;
const KEYS: u64 = 20_000;
/// Large enough that each node's WAL reaches the size at which it is compacted after about half an hour.
const VALUE_BYTES: usize = 1536;
const COUNTER: &[u8] = b"counter";
/// The time between two operations on shards, and between two samples of the resources.
const STEP_INTERVAL: Duration = Duration::from_secs(10);
/// Unoptimized code copies its nested futures onto the stack.
const BACKGROUND_STACK_BYTES: usize = 16 << 20;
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

/// Sends 45% gets, 45% puts and 10% increments, whether or not earlier requests have been answered.
async fn load(client: Client, begin: Instant, until: Instant) -> Tally {
    let (rng, tally, mut requests) =
        (Rng::from_seed(60), Arc::new(Mutex::new(Tally::default())), JoinSet::new());
    let mut ticks = interval(Duration::from_secs(1) / REQUESTS_PER_S);
    while Instant::now() < until {
        let (due, client, tally) = (ticks.tick().await, client.clone(), Arc::clone(&tally));
        let (kind, key) = (rng.between(0, 20), format!("k{:05}", rng.between(0, KEYS)));
        let value: Vec<u8> = (0..VALUE_BYTES / 8).flat_map(|_| rng.number().to_le_bytes()).collect();
        requests.spawn(async move {
            let result = match kind {
                0..2 => client.incr(COUNTER, 1).await.map(drop),
                2..11 => client.get(key.as_bytes()).await.map(drop),
                _ => client.put(key.as_bytes(), value).await.map(drop),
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
    std::mem::take(&mut tally.lock())
}

fn disk_bytes(path: &Path) -> u64 {
    use std::os::unix::fs::MetadataExt;
    // A running node can delete a file at any time.
    match std::fs::read_dir(path) {
        Ok(entries) => entries.flatten().map(|entry| disk_bytes(&entry.path())).sum(),
        Err(_) => path.metadata().map_or(0, |file| file.blocks() * 512),
    }
}

/// The [`RESOURCES`] of all nodes together.
fn resources(cluster: &Cluster) -> [u64; 3] {
    let total = |series: &str| cluster.nodes.iter().map(|node| node.metric(series) as u64).sum::<u64>();
    let disk: u64 = cluster.nodes.iter().map(|node| disk_bytes(&node.dir)).sum();
    [total("process_resident_memory_bytes ") >> 20, total("process_open_fds "), disk >> 20]
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "takes an hour"]
async fn requests_stay_fast_and_resources_level_off() {
    if let Ok(program) = std::env::var("NODENOMAD_SOAK_PROGRAM") {
        PROGRAM_OVERRIDE.set(program).unwrap();
    }
    let seconds = std::env::var("NODENOMAD_SOAK_S").map_or(3600, |text| text.parse().unwrap());
    let mut cluster = Cluster::new(NODES);
    for node in &mut cluster.nodes {
        node.env.push(("NODENOMAD_MEMORY", "1GiB".to_owned()));
    }
    let settings = [("rebalance", "0"), ("undo_window_ms", "1000"), ("merge_after_ms", "0")];
    cluster.start_all_with_settings("k05000,k10000,k15000", &settings);
    let client = cluster.client().await;
    cluster.wait_until_replicated(&client, 3).await;
    let undo_window_ms = background::UNDO_WINDOW.as_millis().to_string();
    cluster.nomad(&["config", "set", "data_undo_window_ms", &undo_window_ms]);
    let views = background::prepare(&client).await;

    let (begin, duration) = (Instant::now(), Duration::from_secs(seconds));
    let load = tokio::spawn(load(client.clone(), begin, begin + duration));
    let background = {
        let client = client.clone();
        let runtime = Handle::current();
        // The loop below blocks this thread, and the background work is not `Send`.
        let work = move || runtime.block_on(background::run(client, views, begin, begin + duration));
        std::thread::Builder::new().stack_size(BACKGROUND_STACK_BYTES).spawn(work).unwrap()
    };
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

    let tally = load.await.unwrap();
    println!("{tally:?}\n{:?}\npeaks of {RESOURCES:?} by quarter: {peaks:?}", resharder.done);
    let background = background.join().inspect(|report| println!("{report:?}"));
    assert_eq!(faults, 2 * NODES + 1);
    assert!(resharder.done.contains_key("moved"));
    let applied = client.incr(COUNTER, 0).await.unwrap();
    assert!((0..=tally.increments_failed).contains(&(applied - tally.increments_acknowledged)), "{applied}");
    cluster.wait_for_equal_digests(&client, Duration::from_secs(60)).await;
    background.expect("the background work has panicked; see above").assert_complete();
    println!("the increments, the digests and the background work are right");
    assert!(1000 * tally.missed <= tally.requests);
    for (n, name) in RESOURCES.iter().enumerate() {
        assert!(peaks[3][n] <= peaks[2][n] + peaks[2][n] / 10, "the {name} keep growing");
    }
}
