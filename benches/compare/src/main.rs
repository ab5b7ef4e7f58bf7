//! Benchmarks a three-node nomad cluster against a three-node etcd cluster, with the same workloads, on this
//! machine over loopback.
//!
//! Run `cargo build --release`, then `cargo run --release --manifest-path benches/compare/Cargo.toml`
//! (see `--help`). The comparison needs a current `etcd` in `PATH`, and building this program needs `protoc`.
//!
//! The result that matters is the ratio. In each of several rounds, the two systems run every workload one
//! after the other, and the table shows the medians. nomad runs with mutual TLS and checksums, as always.
//! etcd runs with its defaults, without TLS. Both sync every write to disk. While one system is
//! measured, the other is suspended with SIGSTOP so that its timers use no CPU time.

mod clients;
mod cost;
mod disk;
mod etcd;
mod gateways;
mod machine;
mod nomad;
mod sustained;
mod table;

use std::path::PathBuf;

use clap::Parser;

use table::{Cell, Table};

pub type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Default value size.
const VALUE_BYTES: usize = 256;
/// Maximum total size of all values in the benchmarks that vary the value size.
const VALUES_MAX_BYTES: usize = 256 << 20;

/// Compare nomad with etcd
#[derive(Parser)]
struct Options {
    /// Number of rounds; the table shows the medians
    #[arg(long, default_value_t = 3)]
    rounds: usize,
    /// Duration of each measurement, in seconds
    #[arg(long, default_value_t = 5.0)]
    seconds: f64,
    /// Number of keys
    #[arg(long, default_value_t = 100_000)]
    keys: u64,
    /// Value size in bytes
    #[arg(long, default_value_t = VALUE_BYTES)]
    value_bytes: usize,
    /// Run only workloads whose name starts with this, such as "put" or "get linearizable, 64"; can be
    /// repeated
    #[arg(long, default_value = "")]
    only: Vec<String>,
    /// Path of the nomad binary to measure
    #[arg(long, default_value = "target/release/nomad")]
    nomad: PathBuf,
    /// Set of workloads to run
    #[arg(long, value_enum, default_value_t = Set::Usual)]
    set: Set,
    /// Number of nomad shards; etcd always has one
    #[arg(long, default_value_t = 1)]
    shards: u64,
    /// Instead of the comparison, report nomad's server-side cost per operation (including allocations if
    /// perf can count them)
    #[arg(long)]
    cost: bool,
    /// Instead of the comparison, load the keys, then write random keys from 256 clients for this many
    /// minutes and print one line per minute
    #[arg(long, value_name = "MINUTES")]
    sustained: Option<u32>,
    /// Instead of the comparison, measure sync latency for this many minutes while plain writers imitate
    /// nomad's write volume
    #[arg(long, value_name = "MINUTES")]
    disk: Option<u32>,
    /// Data directory; must be on a real disk [default: under the system's temporary directory]
    #[arg(long)]
    dir: Option<PathBuf>,
}

/// A group of related workloads.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
enum Set {
    /// Each kind of operation, with few and with many clients
    Usual,
    /// Puts and gets of 16 B to 64 KiB
    Values,
    /// Puts and gets by 1 to 1,024 clients
    Clients,
    /// Single-shard and two-shard transactions; ignores --shards
    Transactions,
    /// YCSB a to f, nomad only
    Ycsb,
    /// Puts and gets by 256 clients through gRPC, and through REST and etcd's JSON gateway
    Gateways,
}

/// How the clients of a workload reach the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Protocol {
    /// Each system's own client library.
    Native,
    Grpc,
    Rest,
}

/// The operation that a workload performs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Put,
    Get {
        stale: bool,
    },
    Scan {
        rows: u64,
    },
    Cas,
    /// Compare-and-put, performed as a transaction.
    Txn,
    /// A transaction on two keys, which nomad stores in different shards.
    Transfer,
    /// A put, timed until a watcher of the key receives the event.
    Watch,
    /// A YCSB core workload, identified by its letter.
    Ycsb(&'static str),
}

/// The parameters of one measurement.
#[derive(Clone, Copy, Debug)]
pub struct Workload {
    pub kind: Operation,
    pub protocol: Protocol,
    pub clients: u64,
    pub seconds: f64,
    pub keys: u64,
    pub value_bytes: usize,
    /// Seeds the choice of keys: the same seed selects the same keys.
    pub seed: u64,
}

/// The result of one measurement.
#[derive(Clone, Copy, Debug, Default)]
pub struct Measurement {
    pub per_second: f64,
    pub p50_us: f64,
    pub p99_us: f64,
    pub max_us: f64,
    /// When the slowest operation started, in seconds after the start of the measurement, if known.
    pub longest_after_s: Option<f64>,
    pub errors: u64,
    pub ops: f64,
    /// CPU time of all servers per operation.
    pub server_cpu_us: f64,
    /// Resident memory of all servers at the end of the measurement.
    pub server_rss_mib: f64,
}

impl Workload {
    fn name(&self) -> String {
        let kind = match self.kind {
            Operation::Put => "put".to_owned(),
            Operation::Get { stale: false } => "get linearizable".to_owned(),
            Operation::Get { stale: true } => "get stale".to_owned(),
            Operation::Scan { rows } => format!("scan of {rows}"),
            Operation::Cas => "compare and put".to_owned(),
            Operation::Txn => "transaction that compares and puts".to_owned(),
            Operation::Transfer => "transaction over two shards".to_owned(),
            Operation::Watch => "put until a watcher receives it".to_owned(),
            Operation::Ycsb(letter) => format!("YCSB {letter}"),
        };
        let kind = match self.protocol {
            Protocol::Native => kind,
            Protocol::Grpc => format!("gRPC {kind}"),
            Protocol::Rest => format!("REST {kind}"),
        };
        match self.value_bytes {
            VALUE_BYTES => format!("{kind}, {}", self.clients),
            other => format!("{kind} of {other} B, {}", self.clients),
        }
    }
}

fn workloads(options: &Options) -> Vec<Workload> {
    let Options { seconds, keys, value_bytes, .. } = *options;
    let workload = |kind, clients| Workload {
        kind,
        protocol: Protocol::Native,
        clients,
        seconds,
        keys,
        value_bytes,
        seed: 1,
    };
    let get = |stale| Operation::Get { stale };
    let both = |clients| [workload(Operation::Put, clients), workload(get(false), clients)];
    let all = match options.set {
        Set::Usual => vec![
            workload(Operation::Put, 1),
            workload(Operation::Put, 64),
            workload(Operation::Put, 256),
            workload(get(false), 1),
            workload(get(false), 64),
            workload(get(false), 256),
            workload(get(true), 64),
            workload(Operation::Scan { rows: 1000 }, 64),
            workload(Operation::Cas, 64),
        ],
        Set::Values => {
            let with_size = |value_bytes: usize| {
                // Limit the data so that three replicas of it fit on one machine.
                let keys = keys.min((VALUES_MAX_BYTES / value_bytes) as u64);
                both(64).map(|workload| Workload { keys, value_bytes, ..workload })
            };
            [16, 256, 1 << 10, 4 << 10, 16 << 10, 64 << 10].into_iter().flat_map(with_size).collect()
        }
        Set::Clients => [1, 4, 16, 64, 256, 1024].into_iter().flat_map(both).collect(),
        Set::Transactions => vec![
            workload(Operation::Txn, 1),
            workload(Operation::Txn, 64),
            workload(Operation::Transfer, 1),
            workload(Operation::Transfer, 64),
            workload(Operation::Watch, 1),
            workload(Operation::Watch, 64),
        ],
        Set::Gateways => {
            let through = |protocol| both(256).map(|workload| Workload { protocol, ..workload });
            [Protocol::Grpc, Protocol::Rest].into_iter().flat_map(through).collect()
        }
        Set::Ycsb => {
            ["a", "b", "c", "d", "e", "f"].map(|letter| workload(Operation::Ycsb(letter), 64)).into()
        }
    };
    let is_selected = |name: &str| options.only.iter().any(|prefix| name.starts_with(prefix.as_str()));
    all.into_iter().filter(|workload| is_selected(&workload.name())).collect()
}

#[tokio::main]
async fn main() -> Result<()> {
    let options = Options::parse();
    let dir = match &options.dir {
        Some(parent) => tempfile::tempdir_in(parent)?,
        None => tempfile::tempdir()?,
    };
    if let Some(minutes) = options.disk {
        println!("{}", machine::describe());
        return disk::run(dir.path(), minutes).await;
    }
    let etcd_version = etcd::installed_version()?;
    let workloads = workloads(&options);
    let split_keys = match options.set {
        // This split point sorts after all keys except the destinations of transfers.
        Set::Transactions => vec!["bench/l".to_owned()],
        _ => {
            (1..options.shards).map(|n| format!("bench/k{:012}", n * options.keys / options.shards)).collect()
        }
    };
    let nomad = nomad::Cluster::start(&options.nomad, dir.path(), &split_keys)?;
    if options.cost {
        println!("{}", machine::describe());
        return cost::run(&nomad, &workloads).await;
    }
    let etcd = match etcd_version.is_some() && options.set != Set::Ycsb {
        true => Some(etcd::Cluster::start(dir.path()).await?),
        false => None,
    };
    match etcd_version {
        Some(version) => println!("etcd {version}"),
        None => eprintln!("etcd is not installed: only nomad is measured"),
    }
    println!("{}", machine::describe());
    if let Some(minutes) = options.sustained {
        let data_set = (options.keys, options.value_bytes);
        return sustained::run(dir.path(), &nomad, etcd.as_ref(), data_set, minutes).await;
    }
    let mut table = Table::default();
    // The key count and value size that are currently loaded into etcd.
    let mut loaded = (0, 0);
    for round in 1..=options.rounds {
        for workload in &workloads {
            if let Some(etcd) = &etcd {
                etcd.servers.pause();
                nomad.servers.resume();
                machine::wait_for_leaders().await;
            }
            let nomad_result = nomad.measure(workload).await?;
            let etcd_result = match &etcd {
                None => None,
                Some(etcd) => {
                    nomad.servers.pause();
                    etcd.servers.resume();
                    machine::wait_for_leaders().await;
                    if loaded != (workload.keys, workload.value_bytes) {
                        etcd.load(workload.keys, workload.value_bytes).await?;
                        loaded = (workload.keys, workload.value_bytes);
                    }
                    Some(etcd.measure(workload).await?)
                }
            };
            eprintln!("{round}/{} {}: {nomad_result:?} {etcd_result:?}", options.rounds, workload.name());
            table.add(workload.name(), Cell { nomad: nomad_result, etcd: etcd_result });
        }
    }
    print!("{table}");
    Ok(())
}
