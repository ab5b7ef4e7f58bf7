//! Benchmarks overload: three real nodes share part of one processor, and get an open-loop load of ten times their peak
//! throughput. With a whole processor, the nodes would serve more than a tenth of what another one can generate.
//!
//! ```sh
//! cargo bench --bench overload
//! ```
//!
//! It needs a quiet Linux machine with `taskset` and two processors, and takes about two minutes. For puts and for gets,
//! it prints the throughput of the requests that succeed within their timeout, and the latency of a client that sends
//! one request at a time. Gets cost so little that one processor cannot always generate ten times their peak.
//! `tests/cluster/overload.rs` asserts the same properties in simulated time.

#[allow(dead_code, reason = "the benchmark uses only part of the module")]
#[path = "../tests/process/support/mod.rs"]
mod support;

use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use nodenomad_client::Client;
use tokio::runtime::{Builder, Runtime};

use support::Cluster;

/// Over 5 s, the throughput varies by more than 20%.
const MEASUREMENT: Duration = Duration::from_secs(15);
/// The timeout of the heavy client. The load also runs this long before a measurement, so that the queues are full.
const TIMEOUT: Duration = Duration::from_secs(1);
const KEYS: u64 = 1000;
/// QUIC sends about 20 datagrams each time that its task runs, so larger rounds would starve the connection.
const STARTS_PER_ROUND_MAX: u64 = 64;
/// The nodes together get `QUOTA` of processor time in each `PERIOD`.
const QUOTA: Duration = Duration::from_micros(2500);
const PERIOD: Duration = Duration::from_millis(10);

#[derive(Clone, Copy, Debug)]
enum Operation {
    Put,
    Get,
}

impl Operation {
    async fn run(self, client: &Client, n: u64) -> bool {
        let key = (n % KEYS).to_string();
        match self {
            Operation::Put => client.put(key.as_bytes(), &[7u8; 1024][..]).await.is_ok(),
            Operation::Get => client.get(key.as_bytes()).await.is_ok(),
        }
    }
}

fn pin(pid: u32, processors: &str) {
    let pinned =
        Command::new("taskset").args(["-a", "-p", "-c", processors, &pid.to_string()]).output().unwrap();
    assert!(pinned.status.success(), "{pinned:?}");
}

#[cfg(not(target_os = "linux"))]
fn processor_time(_: &[i32]) -> Duration {
    panic!("this benchmark needs Linux")
}

#[cfg(target_os = "linux")]
fn processor_time(pids: &[i32]) -> Duration {
    let of_process = |&pid: &i32| {
        let (mut clock, mut time) = (0, libc::timespec { tv_sec: 0, tv_nsec: 0 });
        // SAFETY: Both calls write only to the variables above.
        assert!(unsafe {
            libc::clock_getcpuclockid(pid, &mut clock) == 0 && libc::clock_gettime(clock, &mut time) == 0
        });
        Duration::new(time.tv_sec as u64, time.tv_nsec as u32)
    };
    pids.iter().map(of_process).sum()
}

/// Pauses the processes whenever they have used their quota, as `cpu.max` of a control group does. Unlike a control
/// group, this needs no privileges.
fn enforce_quota(pids: &[i32], is_done: &AtomicBool) {
    // SAFETY: `kill` has no effect on this process's memory.
    let signal = |signal| pids.iter().for_each(|&pid| assert_eq!(unsafe { libc::kill(pid, signal) }, 0));
    let (mut allowed, mut period_end) = (processor_time(pids), Instant::now());
    while !is_done.load(Relaxed) {
        // Unused time expires, and an overrun is charged to the next period.
        allowed = allowed.min(processor_time(pids)) + QUOTA;
        period_end = period_end.max(Instant::now() - PERIOD) + PERIOD;
        while let Some(left) = period_end.checked_duration_since(Instant::now()) {
            match allowed.checked_sub(processor_time(pids)) {
                Some(unused) => std::thread::sleep(unused.min(left)),
                None => {
                    signal(libc::SIGSTOP);
                    std::thread::sleep(left);
                    signal(libc::SIGCONT);
                }
            }
        }
    }
}

fn runtime() -> Runtime {
    Builder::new_current_thread().enable_all().build().unwrap()
}

/// The throughput of `clients` that each send one request at a time.
async fn closed_loop(client: &Client, operation: Operation, clients: u64) -> f64 {
    let begin = Instant::now();
    let tasks = (0..clients).map(|first| {
        let client = client.clone();
        tokio::spawn(async move {
            let mut succeeded = 0;
            while begin.elapsed() < MEASUREMENT {
                succeeded += u64::from(operation.run(&client, first + succeeded).await);
            }
            succeeded
        })
    });
    let succeeded: u64 = join_all(tasks).await.into_iter().map(Result::unwrap).sum();
    succeeded as f64 / begin.elapsed().as_secs_f64()
}

/// Starts requests on a fixed schedule. Returns the rates at which they were started and succeeded.
async fn open_loop(client: &Client, operation: Operation, per_s: f64) -> (f64, f64) {
    let (succeeded, begin, mut started) = (Arc::new(AtomicU64::new(0)), Instant::now(), 0);
    while begin.elapsed() < TIMEOUT + MEASUREMENT {
        let due = ((begin.elapsed().as_secs_f64() * per_s) as u64).min(started + STARTS_PER_ROUND_MAX);
        for n in started..due {
            let (client, succeeded) = (client.clone(), succeeded.clone());
            tokio::spawn(async move {
                if operation.run(&client, n).await && begin.elapsed() >= TIMEOUT {
                    succeeded.fetch_add(1, Relaxed);
                }
            });
        }
        if due - started < STARTS_PER_ROUND_MAX {
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
        started = due;
        // Tasks run in order, so this waits for those above. A generator that is too slow then offers less load.
        // Otherwise its own run queue would grow, and the responses would time out in there.
        tokio::spawn(async {}).await.unwrap();
    }
    let elapsed = begin.elapsed();
    (
        started as f64 / elapsed.as_secs_f64(),
        succeeded.load(Relaxed) as f64 / (elapsed - TIMEOUT).as_secs_f64(),
    )
}

/// The p50 and p99 of a new client on its own runtime, where it does not wait for the load generator's tasks.
fn light_latency(cluster: &Cluster, operation: Operation) -> [Duration; 2] {
    runtime().block_on(async {
        let (client, mut latencies) = (cluster.client().await, Vec::new());
        assert!(operation.run(&client, 0).await);
        let end = Instant::now() + MEASUREMENT;
        while Instant::now() < end {
            let begin = Instant::now();
            assert!(operation.run(&client, 0).await, "the light client never fails");
            latencies.push(begin.elapsed());
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        latencies.sort_unstable();
        [50, 99].map(|percent| latencies[latencies.len() * percent / 100])
    })
}

fn overload(operation: Operation) {
    let processors = std::thread::available_parallelism().unwrap().get();
    assert!(processors >= 2, "the nodes and the load need separate processors");
    let (mut cluster, load) = (Cluster::new(3), runtime());
    cluster.nodes.iter_mut().for_each(|node| node.env.push(("TOKIO_WORKER_THREADS", "1".to_owned())));
    cluster.start_all_with_settings("", &[("split_per_s", "0"), ("balance_leaders", "0")]);
    let client = load.block_on(cluster.client());
    load.block_on(cluster.wait_until_replicated(&client, 3));
    cluster.nodes.iter().for_each(|node| pin(node.pid(), "0"));
    pin(std::process::id(), &format!("1-{}", processors - 1));
    let (pids, is_done) =
        (cluster.nodes.iter().map(|node| node.pid() as i32), Arc::new(AtomicBool::new(false)));
    let quota = std::thread::spawn({
        let (pids, is_done) = (pids.collect::<Vec<_>>(), is_done.clone());
        move || enforce_quota(&pids, &is_done)
    });

    // New nodes preallocate their logs, which would inflate the idle latency.
    std::thread::sleep(5 * TIMEOUT);
    let idle = light_latency(&cluster, operation);
    let peaks = [256, 1024].map(|clients| load.block_on(closed_loop(&client, operation, clients)));
    let (peak, heavy) = (peaks[0].max(peaks[1]), client.with_timeout(TIMEOUT));
    let ((offered, goodput), loaded) = std::thread::scope(|scope| {
        let generator = scope.spawn(|| load.block_on(open_loop(&heavy, operation, 10.0 * peak)));
        std::thread::sleep(TIMEOUT);
        let loaded = light_latency(&cluster, operation);
        (generator.join().unwrap(), loaded)
    });
    is_done.store(true, Relaxed);
    quota.join().unwrap();
    pin(std::process::id(), &format!("0-{}", processors - 1));
    let series = r#"nodenomad_admission_refused_total{reason="deadline"} "#;
    let refused: f64 = cluster.nodes.iter().map(|node| node.metric(series)).sum();
    println!(
        "{operation:?}: peaks {peaks:.0?}/s, offered {offered:.0}/s, succeeded {goodput:.0}/s, {refused} refusals; p50 \
         and p99 of the light client {idle:.1?} idle, {loaded:.1?} overloaded"
    );
}

fn main() {
    overload(Operation::Put);
    overload(Operation::Get);
}
