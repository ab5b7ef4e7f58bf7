//! Sustained write throughput: random puts over many keys for many minutes, first on one system and then on
//! the other.

use std::path::Path;
use std::time::Duration;

use crate::disk::{PROBE, Writer};
use crate::machine::{self, Servers, disk_mib};
use crate::{Measurement, Operation, Protocol, Result, Workload, etcd, nomad};

/// Number of concurrent puts.
const CLIENTS: u64 = 256;

/// Loads and measures each system in turn, and prints one line per minute. `dir` must be on the disk that
/// both systems use.
pub async fn run(
    dir: &Path,
    nomad: &nomad::Cluster,
    etcd: Option<&etcd::Cluster>,
    (keys, value_bytes): (u64, usize),
    minutes: u32,
) -> Result<()> {
    let workload = |seed| Workload {
        kind: Operation::Put,
        protocol: Protocol::Native,
        clients: CLIENTS,
        seconds: 60.0,
        keys,
        value_bytes,
        seed,
    };
    if let Some(etcd) = etcd {
        etcd.servers.pause();
    }
    nomad.servers.pause();
    let probe = Writer::start(dir, "probe", PROBE)?;
    tokio::time::sleep(Duration::from_secs(60)).await;
    println!("longest 4 KiB sync during one minute on an otherwise idle disk: {:.0} ms", probe.longest_ms());
    nomad.servers.resume();
    machine::wait_for_leaders().await;
    println!("puts to {keys} preloaded keys with values of {value_bytes} B, from {CLIENTS} clients");
    println!(
        "| system, minute | puts/s | p50 ms | p99 ms | longest ms | longest sync ms | CPU us/put | MiB memory | MiB on disk | errors |"
    );
    println!("|---|---|---|---|---|---|---|---|---|---|");
    nomad.load(keys, value_bytes)?;
    let mut nomad_results = Vec::new();
    for minute in 1..=minutes {
        probe.longest_ms();
        let measured = nomad.measure(&workload(minute.into())).await?;
        print_row("nomad", minute, (&measured, probe.longest_ms()), &nomad.servers, &nomad.dir);
        nomad_results.push(measured);
    }
    let Some(etcd) = etcd else { return Ok(()) };
    nomad.servers.pause();
    etcd.servers.resume();
    machine::wait_for_leaders().await;
    etcd.load(keys, value_bytes).await?;
    let mut etcd_results = Vec::new();
    for minute in 1..=minutes {
        probe.longest_ms();
        let measured = etcd.measure(&workload(minute.into())).await?;
        print_row("etcd", minute, (&measured, probe.longest_ms()), &etcd.servers, &etcd.dir);
        etcd_results.push(measured);
    }
    println!("ratio: {:.2}", mean(&nomad_results) / mean(&etcd_results));
    Ok(())
}

fn mean(minutes: &[Measurement]) -> f64 {
    minutes.iter().map(|minute| minute.per_second).sum::<f64>() / minutes.len() as f64
}

fn print_row(
    system: &str,
    minute: u32,
    (measured, sync_ms): (&Measurement, f64),
    servers: &Servers,
    dir: &Path,
) {
    println!(
        "| {system}, {minute} | {:.0} | {:.2} | {:.1} | {:.0}{} | {sync_ms:.0} | {:.0} | {:.0} | {:.0} | {} |",
        measured.per_second,
        measured.p50_us / 1000.0,
        measured.p99_us / 1000.0,
        measured.max_us / 1000.0,
        measured.longest_after_s.map_or(String::new(), |after| format!(" (at {after:.1} s)")),
        measured.server_cpu_us,
        servers.rss_mib(),
        disk_mib(dir),
        measured.errors,
    );
}
