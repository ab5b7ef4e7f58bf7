//! Runs an etcd cluster and benchmarks it through its Rust client.
//!
//! The client follows etcd's documentation: writes go to the leader, reads go to all members, a range has an end key,
//! and the history is compacted between measurements.

use std::io;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

use etcd_client::{Client, CompactionOptions, Compare, CompareOp, GetOptions, Txn, TxnOp};
use hdrhistogram::Histogram;
use rand::rngs::SmallRng;
use rand::{Rng, RngExt, SeedableRng};

use crate::clients::{CONNECTIONS, collect, histogram, key};
use crate::gateways::{self, System};
use crate::machine::Servers;
use crate::{Measurement, Operation, Protocol, Result, Workload};

/// Concurrent transactions while the keys are loaded.
const LOADERS: u64 = 16;
/// Puts per load transaction; etcd accepts at most 128.
const LOAD_PUTS_MAX: u64 = 100;
/// Value bytes per load transaction; etcd accepts at most 1.5 MiB.
const LOAD_BYTES_MAX: usize = 1 << 20;
/// Earlier releases copy their write buffer for every read, which makes reads several times slower after writes.
const VERSION_MIN: [u32; 2] = [3, 5];
const START_TIMEOUT: Duration = Duration::from_secs(60);

pub struct Cluster {
    endpoints: Vec<String>,
    /// The directory that contains the members' data.
    pub dir: PathBuf,
    pub servers: Servers,
}

/// Returns the version of the installed etcd, or `None` if there is none.
pub fn installed_version() -> Result<Option<String>> {
    let Ok(output) = Command::new("etcd").arg("--version").output() else { return Ok(None) };
    let banner = String::from_utf8_lossy(&output.stdout);
    let version = banner.split_whitespace().nth(2).ok_or("`etcd --version` printed no version")?;
    let numbers: Vec<u32> = version.split('.').map_while(|part| part.parse().ok()).collect();
    if numbers[..] < VERSION_MIN[..] {
        return Err(
            format!("etcd {version} is too old for a fair comparison; install a current release").into()
        );
    }
    Ok(Some(version.to_owned()))
}

impl Cluster {
    pub async fn start(dir: &Path) -> Result<Cluster> {
        let dir = dir.join("etcd");
        let ports = free_ports(6)?;
        let peer = |n: usize| format!("http://127.0.0.1:{}", ports[3 + n]);
        let endpoints: Vec<_> = (0..3).map(|n| format!("http://127.0.0.1:{}", ports[n])).collect();
        let members: Vec<_> = (0..3).map(|n| format!("e{n}={}", peer(n))).collect();
        let mut children = Vec::new();
        for (n, endpoint) in endpoints.iter().enumerate() {
            let mut command = Command::new("etcd");
            command
                .args(["--name", &format!("e{n}"), "--initial-cluster-state", "new"])
                .args(["--listen-client-urls", endpoint, "--advertise-client-urls", endpoint])
                .args(["--listen-peer-urls", &peer(n), "--initial-advertise-peer-urls", &peer(n)])
                .args(["--initial-cluster", &members.join(","), "--quota-backend-bytes", "8589934592"])
                .arg("--data-dir")
                .arg(dir.join(format!("e{n}")))
                .stdout(Stdio::null())
                .stderr(Stdio::null());
            children.push(command.spawn()?);
        }
        let pids = children.iter().map(|child| child.id()).collect();
        let cluster = Cluster { endpoints, dir, servers: Servers { children, pids } };
        let start = Instant::now();
        while !cluster.is_ready().await {
            if start.elapsed() > START_TIMEOUT {
                return Err("etcd did not start in time".into());
            }
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        Ok(cluster)
    }

    async fn is_ready(&self) -> bool {
        let Ok(mut client) = Client::connect(&self.endpoints, None).await else { return false };
        client.put("ready", "", None).await.is_ok()
    }

    /// Returns the endpoint of the leader.
    async fn leader(&self) -> Result<String> {
        for endpoint in &self.endpoints {
            let status = Client::connect([endpoint], None).await?.status().await?;
            if status.header().is_some_and(|header| header.member_id() == status.leader()) {
                return Ok(endpoint.clone());
            }
        }
        Err("etcd has no leader".into())
    }

    /// Opens the connections for one kind of operation.
    async fn clients(&self, kind: Operation) -> Result<Vec<Client>> {
        let endpoints = match kind {
            Operation::Get { .. } | Operation::Scan { .. } => self.endpoints.clone(),
            _ => vec![self.leader().await?],
        };
        let mut clients = Vec::new();
        for endpoint in endpoints.iter().cycle().take(CONNECTIONS) {
            clients.push(Client::connect([endpoint], None).await?);
        }
        Ok(clients)
    }

    /// Removes the history of earlier measurements, and waits until all members have done so.
    async fn compact(&self) -> Result<()> {
        for endpoint in &self.endpoints {
            let mut client = Client::connect([endpoint], None).await?;
            let written = client.put("compacted", "", None).await?;
            let revision = written.header().ok_or("etcd sent no revision")?.revision();
            client.compact(revision, Some(CompactionOptions::new().with_physical())).await?;
        }
        Ok(())
    }

    /// Puts every key once.
    pub async fn load(&self, keys: u64, value_bytes: usize) -> Result<()> {
        let clients = self.clients(Operation::Put).await?;
        let puts_per_txn = LOAD_PUTS_MAX.min((LOAD_BYTES_MAX / value_bytes).max(1) as u64);
        let mut tasks = Vec::new();
        for n in 0..LOADERS {
            let mut client = clients[n as usize % clients.len()].clone();
            tasks.push(tokio::spawn(async move {
                let mut rng = SmallRng::seed_from_u64(n);
                for first in (n * puts_per_txn..keys).step_by((LOADERS * puts_per_txn) as usize) {
                    let put = |number| {
                        let mut value = vec![0; value_bytes];
                        rng.fill_bytes(&mut value);
                        TxnOp::put(key(number), value, None)
                    };
                    let puts: Vec<_> = (first..keys.min(first + puts_per_txn)).map(put).collect();
                    client.txn(Txn::new().and_then(puts)).await?;
                }
                Ok::<_, etcd_client::Error>(())
            }));
        }
        for task in tasks {
            task.await??;
        }
        Ok(())
    }

    pub async fn measure(&self, workload: &Workload) -> Result<Measurement> {
        self.compact().await?;
        if workload.protocol != Protocol::Native {
            let addresses: Vec<String> =
                self.endpoints.iter().map(|url| url.replace("http://", "")).collect();
            return gateways::measure(System::Etcd, &addresses, &self.servers, workload).await;
        }
        let clients = self.clients(workload.kind).await?;
        let cpu_before = self.servers.cpu_seconds();
        let (start, length) = (Instant::now(), Duration::from_secs_f64(workload.seconds));
        let mut tasks = Vec::new();
        for n in 0..workload.clients {
            let client = clients[n as usize % clients.len()].clone();
            tasks.push(tokio::spawn(run_client(
                client,
                *workload,
                (workload.seed << 32) | n,
                start + length,
            )));
        }
        collect(tasks, start, &self.servers, cpu_before).await
    }
}

/// Runs one client until `end`. Returns its latencies in microseconds and its number of errors.
async fn run_client(
    mut client: Client,
    workload: Workload,
    seed: u64,
    end: Instant,
) -> (Histogram<u64>, u64) {
    let mut rng = SmallRng::seed_from_u64(seed);
    let mut latency = histogram();
    let mut errors = 0;
    let mut value = vec![0; workload.value_bytes];
    // Each client has its own key, which it watches.
    let watched_key = key(seed & u64::from(u32::MAX));
    let mut watch = match workload.kind {
        Operation::Watch => client.watch(watched_key.clone(), None).await.ok(),
        _ => None,
    };
    while Instant::now() < end {
        let number = rng.random_range(0..workload.keys);
        let key = key(number);
        rng.fill_bytes(&mut value);
        let start = Instant::now();
        let result = match workload.kind {
            Operation::Put => client.put(key, value.clone(), None).await.map(drop),
            Operation::Get { stale } => {
                let options = if stale { GetOptions::new().with_serializable() } else { GetOptions::new() };
                client.get(key, Some(options)).await.map(drop)
            }
            Operation::Scan { rows } => {
                // With only a limit, etcd would count all keys after the first.
                let options = GetOptions::new().with_range(crate::clients::key(number + rows));
                client.get(key, Some(options)).await.map(drop)
            }
            Operation::Transfer => {
                let keys = [key, crate::clients::key(rng.random_range(0..workload.keys))];
                // etcd does not allow a transaction to write the same key twice.
                let keys = if keys[0] == keys[1] { &keys[..1] } else { &keys[..] };
                let exist = keys.iter().map(|key| Compare::version(key.clone(), CompareOp::Greater, 0));
                let puts = keys.iter().map(|key| TxnOp::put(key.clone(), value.clone(), None));
                let transfer = Txn::new().when(exist.collect::<Vec<_>>()).and_then(puts.collect::<Vec<_>>());
                client.txn(transfer).await.map(drop)
            }
            Operation::Cas | Operation::Txn => {
                let exists = Compare::version(key.clone(), CompareOp::Greater, 0);
                let put = TxnOp::put(key, value.clone(), None);
                client.txn(Txn::new().when([exists]).and_then([put])).await.map(drop)
            }
            Operation::Watch => {
                let Some(watch) = &mut watch else { return (latency, errors + 1) };
                let received = async {
                    loop {
                        let Some(response) = watch.message().await? else { continue };
                        let has_value = |kv: &etcd_client::KeyValue| kv.value() == value;
                        if response.events().iter().any(|event| event.kv().is_some_and(has_value)) {
                            return Ok(());
                        }
                    }
                };
                tokio::try_join!(client.put(watched_key.clone(), value.clone(), None), received).map(drop)
            }
            Operation::Ycsb(_) => unreachable!("YCSB workloads run only against nomad"),
        };
        match result {
            Ok(()) => latency.saturating_record(start.elapsed().as_micros() as u64),
            Err(_) => errors += 1,
        }
    }
    (latency, errors)
}

/// Ports that were free a moment ago.
fn free_ports(count: usize) -> Result<Vec<u16>> {
    let bind = |_| TcpListener::bind("127.0.0.1:0");
    let listeners: Vec<_> = (0..count).map(bind).collect::<io::Result<_>>()?;
    let port = |listener: &TcpListener| Ok(listener.local_addr()?.port());
    listeners.iter().map(port).collect()
}
