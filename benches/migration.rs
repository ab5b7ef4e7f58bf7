//! Benchmarks a shard migration: its duration, its effect on client latency, and the accuracy of its time
//! estimate.
//!
//! ```sh
//! cargo bench --bench migration                           # a 256 MiB shard, 2,000 writes per second
//! cargo bench --bench migration -- --mib 64 --writes 500  # TMPDIR selects the data directory
//! cargo bench --bench migration -- --flush                # flush first, so that no flush overlaps a migration
//! cargo bench --bench migration -- --seconds              # also print per-second statistics
//! cargo bench --bench migration -- --nomad PATH           # measure another executable
//! ```
//!
//! A virtual machine may have to request memory from its host if the memory was not used recently, which
//! takes ten times as long as using it. `--warm-gib 5` touches that memory before each migration of an idle
//! shard, which keeps this cost out of the measurement.
//!
//! Four nodes run as processes on this machine. One user shard has replicas on three of them, and one replica
//! is migrated to the fourth: first while idle, then while writes arrive at a constant rate. Write latency is
//! measured from the scheduled start time, so it includes queueing delay. Each migration is then undone, and
//! the undo is timed as well.

#[allow(dead_code, reason = "the benchmark uses only part of the module")]
#[path = "../tests/process/support/mod.rs"]
mod support;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU8, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use clap::Parser;
use nodenomad_client::Client;
use nodenomad_model::id::{NodeId, ShardId};
use nodenomad_net::wire::admin_request::Body;
use nodenomad_net::wire::{
    ConfigSet, MigrationBegin, MigrationList, MigrationRequest, MigrationRequestKind, MigrationStatus,
};
use parking_lot::Mutex;
use support::Cluster;
use tokio::task::JoinSet;

const VALUE_BYTES: usize = 1 << 10;
#[cfg(target_os = "linux")]
const LARGE_PAGE_BYTES: usize = 2 << 20;
/// Concurrent writes while loading.
const LOADERS: u64 = 256;
/// How often the migration's status is polled. Each poll contacts a quorum, which may affect the measured
/// writes.
const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The poll interval for an undo, which finishes quickly.
const UNDO_POLL_INTERVAL: Duration = Duration::from_millis(10);
/// Maximum memtable bytes per node before a migration under load starts.
const FLUSHED_BYTES: u32 = 1 << 20;
/// How long latency is measured before and after a migration.
const BASELINE_PERIOD: Duration = Duration::from_secs(10);

#[derive(Debug, Parser)]
struct Options {
    /// Shard size in MiB
    #[arg(long, default_value_t = 256)]
    mib: u64,
    /// Writes per second in the runs under load
    #[arg(long, default_value_t = 2_000)]
    writes: u64,
    /// In the last runs, throttle the migration while p99 latency exceeds this many milliseconds
    #[arg(long, default_value_t = 10)]
    keep_p99_ms: u64,
    /// Path of the nomad binary to measure
    #[arg(long)]
    nomad: Option<String>,
    /// Touch and free this many GiB of memory before each migration without load
    #[arg(long, default_value_t = 0)]
    warm_gib: usize,
    /// Number of times to repeat each measurement
    #[arg(long, default_value_t = 3)]
    rounds: u32,
    /// Flush all nodes before each migration under load, so that no flush overlaps it
    #[arg(long)]
    flush: bool,
    /// Also print per-second statistics for migrations under load
    #[arg(long)]
    seconds: bool,
    /// Passed by Cargo to every benchmark
    #[arg(long, hide = true)]
    bench: bool,
}

/// The phase of the migration in which a write was scheduled.
const BEFORE: u8 = 0;
const DURING: u8 = 1;
const AFTER: u8 = 2;

/// A write that was acknowledged.
struct Write {
    due: Instant,
    phase: u8,
    took_ms: f64,
}

/// The status reports of a migration, each with its time.
type StatusLog = Mutex<Vec<(Instant, String)>>;

/// Issues writes at a constant rate.
struct Load {
    now: Arc<AtomicU8>,
    writes: Arc<Mutex<Vec<Write>>>,
    failed: Arc<AtomicU64>,
    work: tokio::task::JoinHandle<()>,
}

impl Load {
    fn start(client: &Client, keys: u64, per_second: u64) -> Load {
        let (now, writes) = (Arc::new(AtomicU8::new(BEFORE)), Arc::<Mutex<Vec<Write>>>::default());
        let failed = Arc::new(AtomicU64::new(0));
        let (client, seen) = (client.clone(), Arc::clone(&now));
        let (results, errors) = (Arc::clone(&writes), Arc::clone(&failed));
        let work = tokio::spawn(async move {
            let (begin, mut sent) = (Instant::now(), 0u64);
            loop {
                let due = begin + Duration::from_secs_f64(sent as f64 / per_second as f64);
                tokio::time::sleep_until(due.into()).await;
                let (client, results, errors) = (client.clone(), Arc::clone(&results), Arc::clone(&errors));
                let (phase, key) = (seen.load(Ordering::Relaxed), key(sent.wrapping_mul(7_919) % keys));
                sent += 1;
                tokio::spawn(async move {
                    match client.put(key.as_bytes(), vec![b'w'; VALUE_BYTES]).await {
                        Ok(_) => {
                            let took_ms = due.elapsed().as_secs_f64() * 1e3;
                            results.lock().push(Write { due, phase, took_ms });
                        }
                        Err(_) => _ = errors.fetch_add(1, Ordering::Relaxed),
                    }
                });
            }
        });
        Load { now, writes, failed, work }
    }

    fn set_phase(&self, when: u8) {
        self.now.store(when, Ordering::Relaxed);
    }

    /// Returns the p99 and maximum latency of a phase, in milliseconds.
    fn latency_ms(&self, when: u8) -> [f64; 2] {
        let writes = self.writes.lock();
        let took_ms = writes.iter().filter(|write| write.phase == when).map(|write| write.took_ms);
        quantiles(took_ms.collect(), [0.99, 1.0])
    }
}

fn key(n: u64) -> String {
    format!("k{n:09}")
}

async fn load(client: &Client, keys: u64) {
    let mut tasks = JoinSet::new();
    for from in 0..LOADERS {
        let client = client.clone();
        tasks.spawn(async move {
            for n in (from..keys).step_by(LOADERS as usize) {
                // Values are incompressible, so the bytes transferred equal the bytes counted.
                let mut noise = n.wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
                let value: Vec<u8> = (0..VALUE_BYTES / 8)
                    .flat_map(|_| {
                        noise ^= noise << 13;
                        noise ^= noise >> 7;
                        noise ^= noise << 17;
                        noise.to_le_bytes()
                    })
                    .collect();
                client.put(key(n).as_bytes(), value).await.unwrap();
            }
        });
    }
    while let Some(done) = tasks.join_next().await {
        done.unwrap();
    }
}

async fn set(client: &Client, name: &str, value: &str) {
    let set = ConfigSet { name: name.to_owned(), value: value.to_owned(), ..ConfigSet::default() };
    client.admin(Body::ConfigSet(set)).await.unwrap();
}

/// Makes all nodes flush their memtables, and waits until they have. A flush affects client latency whether
/// or not a shard is migrating.
async fn flush(client: &Client, cluster: &Cluster) {
    set(client, "memtable_bytes", &FLUSHED_BYTES.to_string()).await;
    let holds = |node: &support::Node| node.metric("nodenomad_memtable_bytes") > f64::from(FLUSHED_BYTES);
    while cluster.nodes.iter().any(holds) {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let reset = ConfigSet { name: "memtable_bytes".to_owned(), reset: true, ..ConfigSet::default() };
    client.admin(Body::ConfigSet(reset)).await.unwrap();
}

async fn find(client: &Client, id: u64) -> MigrationStatus {
    let all = client.admin(Body::MigrationList(MigrationList {})).await.unwrap().migrations;
    all.into_iter().find(|status| status.id == id).unwrap()
}

/// Touches and frees memory, and returns the time taken in seconds per GiB. Uses huge pages, because the host
/// reclaims memory in that unit.
fn warm_memory(gib: usize) -> f64 {
    let begin = Instant::now();
    let mut memory = vec![0_u8; gib << 30];
    #[cfg(target_os = "linux")]
    {
        let from = memory.as_ptr().align_offset(LARGE_PAGE_BYTES);
        let large = &mut memory[from..];
        // SAFETY: this advice does not affect the memory's contents. A kernel that does not support it
        // returns an error.
        unsafe { libc::madvise(large.as_mut_ptr().cast(), large.len(), libc::MADV_HUGEPAGE) };
    }
    memory.iter_mut().step_by(4096).for_each(|page| *page = 1);
    drop(std::hint::black_box(memory));
    begin.elapsed().as_secs_f64() / gib as f64
}

/// The measurements of one migration.
struct MigrationResult {
    seconds: f64,
    transfer_s: f64,
    mib: f64,
    write_pause_ms: f64,
    /// The remaining time that was estimated when half of the bytes were copied, minus the actual remaining
    /// time, in seconds. `None` if the transfer was too fast to observe that point.
    estimate_error_s: Option<f64>,
    undo_s: f64,
}

/// Migrates the shard off one of its nodes, then undoes the migration.
async fn migrate_and_undo(
    client: &Client,
    shard: ShardId,
    keep_p99_us: u64,
    when: impl Fn(u8),
    status_log: &StatusLog,
) -> MigrationResult {
    let map = client.refresh().await.unwrap();
    let replica_nodes: Vec<NodeId> =
        map.shard(shard).unwrap().replicas.iter().map(|replica| replica.node).collect();
    let to = map.members().map(|(node, _)| node).find(|node| !replica_nodes.contains(node)).unwrap();
    when(DURING);
    let begin = Instant::now();
    let request = MigrationBegin {
        shard: shard.0,
        from_node: replica_nodes[0].0,
        to_node: to.0,
        force: false,
        keep_p99_us,
    };
    let id = client.admin(Body::MigrationBegin(request)).await.unwrap().migrations[0].id;
    let (mut transfer, mut half, mut moved_all) = (None, None, None);
    let status = loop {
        let status = find(client, id).await;
        status_log.lock().push((Instant::now(), format_status(&status)));
        let left = status.bytes_total.saturating_sub(status.bytes_done);
        if status.stage == "transfer" {
            transfer.get_or_insert_with(Instant::now);
            if left * 2 <= status.bytes_total && status.left_ms > 0 {
                half.get_or_insert_with(|| (Instant::now(), status.left_ms as f64 / 1e3));
            }
        }
        if transfer.is_some() && status.stage != "transfer" {
            moved_all.get_or_insert_with(Instant::now);
        }
        match status.state.as_str() {
            "done" => break status,
            "running" | "waiting" => tokio::time::sleep(POLL_INTERVAL).await,
            other => panic!("{other}: {}", status.reason),
        }
    };
    let seconds = begin.elapsed().as_secs_f64();
    when(AFTER);
    tokio::time::sleep(BASELINE_PERIOD).await;
    let undo = Instant::now();
    let undo_request = MigrationRequest { id, order: MigrationRequestKind::OrderUndo.into() };
    client.admin(Body::MigrationOrder(undo_request)).await.unwrap();
    while find(client, id).await.state != "undone" {
        tokio::time::sleep(UNDO_POLL_INTERVAL).await;
    }
    let undo_s = undo.elapsed().as_secs_f64();
    while find(client, id).await.ended_at_ms == 0 {
        tokio::time::sleep(POLL_INTERVAL).await;
    }
    let (transfer, moved_all) = (transfer.unwrap_or(begin), moved_all.unwrap_or_else(Instant::now));
    MigrationResult {
        seconds,
        transfer_s: (moved_all - transfer).as_secs_f64(),
        mib: status.bytes_total as f64 / f64::from(1 << 20),
        write_pause_ms: status.write_pause_us as f64 / 1e3,
        estimate_error_s: half.map(|(at, estimate_s)| estimate_s - (moved_all - at).as_secs_f64()),
        undo_s,
    }
}

#[tokio::main]
async fn main() {
    let options = Options::parse();
    if let Some(program) = &options.nomad {
        support::PROGRAM_OVERRIDE.set(program.clone()).expect("no node has been started yet");
    }
    let mut cluster = Cluster::new(4);
    cluster.start_all("");
    let client = cluster.client().await;
    cluster.wait_until_replicated(&client, 3).await;
    set(&client, "rebalance", "0").await;
    set(&client, "undo_window_ms", "5m").await;
    // Disable splitting, to keep a single shard of the requested size.
    set(&client, "split_bytes", "0").await;
    set(&client, "split_per_s", "0").await;
    let keys = (options.mib << 20) / VALUE_BYTES as u64;
    let begin = Instant::now();
    load(&client, keys).await;
    let map = client.refresh().await.unwrap();
    let shard = map.shards().map(|route| route.shard).find(|shard| *shard != ShardId::META).unwrap();
    println!(
        "{keys} keys of {VALUE_BYTES} B loaded in {:.1} s; migrating {shard}",
        begin.elapsed().as_secs_f64()
    );
    println!(
        "| load | seconds | MiB | MiB/s | write pause ms | estimate error at half, s | undo s | p99 \
         before/during/after ms | longest before/during/after ms | errors |"
    );
    println!("|---|---|---|---|---|---|---|---|---|---|");
    for _ in 0..options.rounds {
        if options.warm_gib > 0 {
            println!("memory warm-up: {:.2} s per GiB", warm_memory(options.warm_gib));
        }
        let took = migrate_and_undo(&client, shard, 0, |_| {}, &StatusLog::default()).await;
        print_row("none", &took, "-", "-", 0);
    }
    for keep_p99_ms in [0, options.keep_p99_ms] {
        for _ in 0..options.rounds {
            if options.flush {
                flush(&client, &cluster).await;
            }
            let load = Load::start(&client, keys, options.writes);
            tokio::time::sleep(BASELINE_PERIOD).await;
            let stages = StatusLog::default();
            let took =
                migrate_and_undo(&client, shard, keep_p99_ms * 1000, |when| load.set_phase(when), &stages)
                    .await;
            load.work.abort();
            if options.seconds {
                print_per_second(&load.writes.lock(), &stages.lock());
            }
            let all = [BEFORE, DURING, AFTER].map(|when| load.latency_ms(when));
            let p99 = all.map(|[p99, _]| format!("{p99:.1}")).join(" / ");
            let longest = all.map(|[_, longest]| format!("{longest:.0}")).join(" / ");
            let failed = load.failed.load(Ordering::Relaxed);
            let keep =
                if keep_p99_ms == 0 { String::new() } else { format!(", p99 target {keep_p99_ms} ms") };
            print_row(&format!("{} writes/s{keep}", options.writes), &took, &p99, &longest, failed);
        }
    }
}

fn format_status(status: &MigrationStatus) -> String {
    let mib = |bytes: u64| bytes >> 20;
    let (stage, done, per_s) = (&status.stage, mib(status.bytes_done), mib(status.bytes_per_s));
    format!("{stage}: {done} MiB, {per_s} MiB/s, {} s left", status.left_ms / 1000)
}

/// Prints latency statistics for each second, counted from the start of the migration.
fn print_per_second(writes: &[Write], status_log: &[(Instant, String)]) {
    let begin = status_log[0].0;
    let second = |at: Instant| match at.checked_duration_since(begin) {
        Some(since) => since.as_secs() as i64,
        None => -1 - (begin - at).as_secs() as i64,
    };
    let mut all: BTreeMap<i64, Vec<f64>> = BTreeMap::new();
    writes.iter().for_each(|write| all.entry(second(write.due)).or_default().push(write.took_ms));
    for (n, took_ms) in all {
        let stage = status_log.iter().rfind(|(at, _)| second(*at) == n).map_or("", |(_, status)| status);
        let [median, p99, longest] = quantiles(took_ms, [0.5, 0.99, 1.0]);
        println!("{n:4} s: median {median:.1}, p99 {p99:.1}, longest {longest:.0} ms  {stage}");
    }
}

/// Returns the latency at each of the given quantiles.
fn quantiles<const N: usize>(mut took_ms: Vec<f64>, quantiles: [f64; N]) -> [f64; N] {
    took_ms.sort_by(f64::total_cmp);
    let last = took_ms.len().saturating_sub(1);
    quantiles.map(|part| {
        took_ms.get(((took_ms.len() as f64 * part) as usize).min(last)).copied().unwrap_or(f64::NAN)
    })
}

fn print_row(load: &str, took: &MigrationResult, p99: &str, longest: &str, failed: u64) {
    let off = took.estimate_error_s.map_or("-".to_owned(), |off| format!("{off:+.2}"));
    println!(
        "| {load} | {:.1} | {:.0} | {:.0} | {:.1} | {off} | {:.2} | {p99} | {longest} | {failed} |",
        took.seconds,
        took.mib,
        took.mib / took.transfer_s,
        took.write_pause_ms,
        took.undo_s,
    );
}
