//! What the load generators of this program share.

use std::time::Instant;

use hdrhistogram::Histogram;
use tokio::task::JoinHandle;

use crate::machine::Servers;
use crate::{Measurement, Result};

/// Connections that all clients share, spread over the members.
pub const CONNECTIONS: usize = 16;

/// Waits for the clients, which began at `start`, and sums their latencies and errors.
pub async fn collect(
    tasks: Vec<JoinHandle<(Histogram<u64>, u64)>>,
    start: Instant,
    servers: &Servers,
    cpu_before: f64,
) -> Result<Measurement> {
    let (mut latency, mut errors) = (histogram(), 0);
    for task in tasks {
        let (client_latency, failed) = task.await?;
        latency.add(client_latency)?;
        errors += failed;
    }
    let seconds = start.elapsed().as_secs_f64();
    let cpu = servers.cpu_seconds() - cpu_before;
    Ok(Measurement {
        per_second: latency.len() as f64 / seconds,
        p50_us: latency.value_at_quantile(0.5) as f64,
        p99_us: latency.value_at_quantile(0.99) as f64,
        max_us: latency.max() as f64,
        longest_after_s: None,
        ops: latency.len() as f64,
        errors,
        server_cpu_us: cpu * 1e6 / latency.len() as f64,
        server_rss_mib: servers.rss_mib(),
    })
}

/// Creates a histogram for latencies of up to a minute, in microseconds.
pub fn histogram() -> Histogram<u64> {
    Histogram::new_with_bounds(1, 60_000_000, 3).expect("the bounds are valid")
}

/// Returns a key of the same length as the keys of `nomad bench`.
pub fn key(number: u64) -> String {
    format!("bench/{number:010}")
}
