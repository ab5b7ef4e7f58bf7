//! Runs a nomad cluster and benchmarks it through the `nomad` command line.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::thread::sleep;
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::gateways::{self, System};
use crate::machine::Servers;
use crate::{Measurement, Operation, Protocol, Result, Workload};

const START_TIMEOUT: Duration = Duration::from_secs(60);

pub struct Cluster {
    program: PathBuf,
    context: PathBuf,
    /// The directory that contains the nodes' data.
    pub dir: PathBuf,
    pub servers: Servers,
}

impl Cluster {
    /// Starts a cluster whose shards are split at the keys in `split_keys`.
    pub fn start(program: &Path, dir: &Path, split_keys: &[String]) -> Result<Cluster> {
        let program = program.canonicalize().map_err(|error| format!("{}: {error}", program.display()))?;
        let dir = dir.join("nomad");
        fs::create_dir(&dir)?;
        let up = Command::new(&program)
            .args(["up", "-n", "3", "--dir"])
            .arg(&dir)
            .args(split_keys.iter().flat_map(|key| ["--split-at", key]))
            .env("HOME", &dir)
            .env("XDG_CONFIG_HOME", &dir)
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .spawn()?;
        let servers = Servers { pids: Vec::new(), children: vec![up] };
        let mut cluster = Cluster { program, context: dir.join("admin.toml"), dir, servers };
        let start = Instant::now();
        while !cluster.is_fully_replicated() {
            if start.elapsed() > START_TIMEOUT {
                return Err("nomad did not start in time".into());
            }
            sleep(Duration::from_millis(200));
        }
        cluster.servers.pids = children(&cluster.servers.children[0]);
        Ok(cluster)
    }

    /// Returns true if each shard has a voting replica on all three nodes.
    fn is_fully_replicated(&self) -> bool {
        let Ok(Value::Array(shards)) = self.json(&["shard", "ls"]) else { return false };
        let voters = |shard: &Value| {
            let replicas = shard.pointer("/replicas").and_then(Value::as_array);
            replicas.map_or(0, |all| all.iter().filter(|replica| replica["role"] == "voter").count())
        };
        shards.iter().all(|shard| voters(shard) == 3)
    }

    fn json(&self, args: &[&str]) -> Result<Value> {
        let mut command = Command::new(&self.program);
        command.args(args).args(["-o", "json", "--context"]).arg(&self.context);
        let output = command.stdin(Stdio::null()).output()?;
        match output.status.success() {
            // Commands that only perform an action print nothing.
            true if output.stdout.is_empty() => Ok(Value::Null),
            true => Ok(serde_json::from_slice(&output.stdout)?),
            false => Err(String::from_utf8_lossy(&output.stderr).into()),
        }
    }

    /// Returns the address at which each node serves its metrics.
    pub fn http_addresses(&self) -> Result<Vec<String>> {
        let mut addresses = Vec::new();
        for entry in fs::read_dir(&self.dir)? {
            let Ok(file) = fs::read(entry?.path().join("node.json")) else { continue };
            let file: Value = serde_json::from_slice(&file)?;
            addresses.extend(file["http"].as_str().map(str::to_owned));
        }
        Ok(addresses)
    }

    /// Puts every key once.
    pub fn load(&self, keys: u64, value_bytes: usize) -> Result<()> {
        let (keys, bytes) = (keys.to_string(), value_bytes.to_string());
        self.json(&["bench", "get", "--load-only", "--keys", &keys, "--value-bytes", &bytes])?;
        Ok(())
    }

    pub async fn measure(&self, workload: &Workload) -> Result<Measurement> {
        if workload.protocol != Protocol::Native {
            let created = self.json(&["user", "token", "admin"])?;
            // Meanwhile, the token reaches all nodes.
            self.load(workload.keys, workload.value_bytes)?;
            let token = format!("Bearer {}", created["token"].as_str().ok_or("nomad printed no token")?);
            return gateways::measure(
                System::Nomad { token },
                &self.http_addresses()?,
                &self.servers,
                workload,
            )
            .await;
        }
        let name = match workload.kind {
            Operation::Put => "put",
            Operation::Get { .. } => "get",
            Operation::Scan { .. } => "scan",
            Operation::Cas => "cas",
            Operation::Txn => "txn",
            Operation::Transfer => "bank",
            Operation::Watch => "watch",
            Operation::Ycsb(letter) => letter,
        };
        let number = |number: u64| number.to_string();
        let (clients, keys) = (number(workload.clients), number(workload.keys));
        let (seconds, bytes) = (workload.seconds.to_string(), workload.value_bytes.to_string());
        let mut args = vec!["bench", name, "--clients", &clients, "--keys", &keys, "--value-bytes", &bytes];
        // Load the data before timing starts. `nomad bench` itself connects before it starts timing.
        let load = [args.as_slice(), &["--load-only"]].concat();
        self.json(&load)?;
        let seed = number(workload.seed);
        args.extend(["--seconds", &seconds, "--warm-up", "0", "--seed", &seed]);
        let rows;
        if let Operation::Scan { rows: length } = workload.kind {
            rows = number(length);
            args.extend(["--scan-length", &rows]);
        }
        if workload.kind == (Operation::Get { stale: true }) {
            args.extend(["--consistency", "stale"]);
        }
        let cpu_before = self.servers.cpu_seconds();
        let result = self.json(&args)?;
        let cpu = self.servers.cpu_seconds() - cpu_before;
        let field = |path: &str| result.pointer(path).and_then(Value::as_f64).unwrap_or(f64::NAN);
        // Only committed transactions count.
        let rate = match workload.kind {
            Operation::Txn => "/operations/txn/commits_per_s",
            Operation::Transfer => "/operations/transfer/commits_per_s",
            _ => "/ops_per_s",
        };
        Ok(Measurement {
            per_second: field(rate),
            p50_us: field("/latency_us/p50"),
            p99_us: field("/latency_us/p99"),
            max_us: field("/latency_us/max"),
            longest_after_s: result.pointer("/longest_after_s").and_then(Value::as_f64),
            ops: field("/ops"),
            errors: (field("/errors") + field("/unknown")) as u64,
            server_cpu_us: cpu * 1e6 / field("/ops"),
            server_rss_mib: self.servers.rss_mib(),
        })
    }
}

/// The processes that `nomad up` started.
fn children(up: &Child) -> Vec<u32> {
    let path = format!("/proc/{0}/task/{0}/children", up.id());
    let list = fs::read_to_string(path).unwrap_or_default();
    list.split_whitespace().filter_map(|pid| pid.parse().ok()).collect()
}
