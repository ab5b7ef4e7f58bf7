//! Test clusters of real processes, with real QUIC and real files in a temporary directory.
//!
//! Dropping the [`Cluster`] kills its processes and removes its files, whatever the test did.

pub mod commands;
pub mod namespaces;
mod skip;
pub mod stalls;
pub mod terminal;
mod threads;
pub mod writers;

use std::io::{BufRead, BufReader, Lines, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream, UdpSocket};
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdout, Command, Stdio};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use namespaces::Namespaces;
use nodenomad_client::Client;
use nodenomad_cmd::cluster::context_file::Context;
use nodenomad_cmd::cluster::session;
use nodenomad_model::id::{ReplicaId, ShardId};
use tempfile::TempDir;

pub use skip::skip;

/// The executable under test.
pub const NOMAD: &str = env!("CARGO_BIN_EXE_nomad");
/// The executable that clusters run, by default `NODENOMAD_TEST_EXECUTABLE` or else [`NOMAD`]. Benchmarks set it to
/// measure another build, and the variable shows whether a regression test fails on an earlier release.
pub static PROGRAM_OVERRIDE: OnceLock<String> = OnceLock::new();
/// Held by the tests that saturate the processors or depend on timing, so that no two of them overlap.
pub static LOAD_LOCK: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
/// Held by the tests of `nomad up`, which could otherwise both find its preferred ports free.
pub static UP_LOCK: parking_lot::Mutex<()> = parking_lot::Mutex::new(());
/// The time within which a cluster must be fully replicated.
const REPLICATION_TIMEOUT: Duration = Duration::from_secs(60);
/// The time within which a process that is expected to exit must do so.
const EXIT_TIMEOUT: Duration = Duration::from_secs(30);
/// The time within which a condition outside this process must hold. Some conditions, such as the replacement of a
/// node, follow timeouts of 10 s in the nodes.
const CONDITION_TIMEOUT: Duration = Duration::from_secs(60);
/// The interval for polling a condition outside this process.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The number of lines of each node's log that a failure prints.
const LOG_LINES: usize = 60;
/// The ports that [`free_port`] returns. They are below the range from which the kernel assigns ports.
const TEST_PORTS: Range<u16> = 20_000..30_000;
const PORTS_PER_BLOCK: u16 = 100;

/// A node's process and data directory.
pub struct Node {
    pub dir: PathBuf,
    child: Option<Child>,
    /// The network namespace that the process runs in, if any.
    namespace: Option<(Arc<Namespaces>, usize)>,
    /// The executable to run from the next start on, instead of the one under test.
    pub program: Option<PathBuf>,
    /// Additional environment variables, from the next start on.
    pub env: Vec<(&'static str, String)>,
}

/// The nodes of one test cluster.
pub struct Cluster {
    pub nodes: Vec<Node>,
    /// The executable that runs commands, instead of the one under test.
    pub client_program: Option<PathBuf>,
    home: TempDir,
    /// The nodes' network namespaces. Commands run in an additional one, after the nodes'.
    namespaces: Option<Arc<Namespaces>>,
}

/// Returns the executable that clusters run. See [`PROGRAM_OVERRIDE`].
pub fn program() -> &'static str {
    PROGRAM_OVERRIDE
        .get_or_init(|| std::env::var("NODENOMAD_TEST_EXECUTABLE").unwrap_or_else(|_| NOMAD.to_owned()))
}

/// Starts the Redis server for a comparison, without persistence. Returns it with its port. Skips the test if Redis
/// 7.2, whose replies the gateway follows, is not installed.
pub fn start_redis_server() -> Option<(Child, u16)> {
    start_redis_server_with(&[])
}

/// Like [`start_redis_server`], with more options.
pub fn start_redis_server_with(options: &[&str]) -> Option<(Child, u16)> {
    let program = std::env::var("NODENOMAD_REDIS_SERVER").unwrap_or_else(|_| "redis-server".to_owned());
    let banner =
        Command::new(&program).arg("--version").output().map(|output| output.stdout).unwrap_or_default();
    if !String::from_utf8_lossy(&banner).contains(" v=7.2.") {
        skip("redis", "Redis 7.2 is not installed");
        return None;
    }
    Some(spawn_redis_server_with(&program, options))
}

/// Like [`start_redis_server`], for a server of any version.
pub fn spawn_redis_server(program: &str) -> (Child, u16) {
    spawn_redis_server_with(program, &[])
}

pub fn spawn_redis_server_with(program: &str, options: &[&str]) -> (Child, u16) {
    let (mut command, port) = (Command::new(program), free_port());
    command.args(["--port", &port.to_string(), "--bind", "127.0.0.1", "--save", "", "--appendonly", "no"]);
    (command.args(options).stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap(), port)
}

/// Returns a port that is free for TCP and UDP. Unlike a port from a bind to port 0, it stays free until its server
/// starts: the kernel assigns it to no socket, and no other test gets it.
pub fn free_port() -> u16 {
    static UNUSED: parking_lot::Mutex<Range<u16>> = parking_lot::Mutex::new(0..0);
    let is_free = |port: &u16| {
        let address = (Ipv4Addr::LOCALHOST, *port);
        TcpListener::bind(address).is_ok() && UdpSocket::bind(address).is_ok()
    };
    let mut unused = UNUSED.lock();
    loop {
        match unused.find(is_free) {
            Some(port) => return port,
            None => *unused = reserve_ports(),
        }
    }
}

/// Reserves a block of ports against other test processes, by listening on its first port until this process exits.
fn reserve_ports() -> Range<u16> {
    let listen = |port| Some((port, TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok()?));
    let (first, listener) =
        TEST_PORTS.step_by(PORTS_PER_BLOCK.into()).find_map(listen).expect("a block of ports is free");
    std::mem::forget(listener);
    first + 1..first + PORTS_PER_BLOCK
}

/// Returns bytes that depend only on `seed`, and that the storage engine cannot compress.
pub fn incompressible(seed: usize, bytes: usize) -> Vec<u8> {
    let mut value = vec![0; bytes];
    blake3::Hasher::new().update(&seed.to_le_bytes()).finalize_xof().fill(&mut value);
    value
}

/// Reads from a socket that has a timeout. The kernel does not restart such a read after a signal, and the test process
/// receives SIGCHLD all the time.
pub fn read_uninterrupted(stream: &mut impl Read, buffer: &mut [u8]) -> std::io::Result<usize> {
    loop {
        match stream.read(buffer) {
            Err(error) if error.kind() == std::io::ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}

impl Node {
    pub fn start(&mut self, args: &[&str]) {
        let lines = self.spawn(args);
        self.wait_until_ready(lines);
    }

    /// Starts the process without waiting until it is ready. The caller must keep its output open.
    pub fn spawn(&mut self, args: &[&str]) -> Lines<BufReader<ChildStdout>> {
        assert!(self.child.is_none(), "the node is already running");
        let log =
            std::fs::File::options().create(true).append(true).open(self.dir.with_extension("log")).unwrap();
        let (mut command, host) = match &self.namespace {
            None => {
                let program = self.program.as_deref().unwrap_or(Path::new(program()));
                (Command::new(program), "127.0.0.1".to_owned())
            }
            Some((namespaces, n)) => (namespaces.command(*n, program()), namespaces.address(*n)),
        };
        let mut child = command
            .args(["serve", "--listen", &format!("{host}:0"), "--no-context", "--data"])
            .arg(&self.dir)
            .args(args)
            .envs(self.env.clone())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(log)
            .spawn()
            .unwrap();
        let lines = BufReader::new(child.stdout.take().unwrap()).lines();
        self.child = Some(child);
        lines
    }

    fn wait_until_ready(&self, mut lines: Lines<BufReader<ChildStdout>>) {
        let ready = lines.by_ref().map_while(Result::ok).any(|line| line.starts_with("ready:"));
        assert!(ready, "{} did not become ready:\n{}", self.dir.display(), self.log());
        std::thread::spawn(move || lines.for_each(drop));
    }

    /// Kills the process with SIGKILL, so no destructor runs.
    pub fn kill(&mut self) {
        if let Some(mut child) = self.child.take() {
            child.kill().unwrap();
            child.wait().unwrap();
        }
    }

    /// Sends SIGTERM, waits, and returns the exit code.
    pub fn terminate(&mut self) -> Option<i32> {
        self.request_stop();
        self.child.take().unwrap().wait().unwrap().code()
    }

    /// Sends SIGTERM.
    pub fn request_stop(&self) {
        assert!(Command::new("kill").args(["-TERM", &self.pid().to_string()]).status().unwrap().success());
    }

    /// Waits for the process to exit by itself, and returns its exit code. Returns `None` if it keeps
    /// running.
    pub fn wait_for_exit(&mut self) -> Option<i32> {
        let (child, begin) = (self.child.as_mut().expect("the node is running"), Instant::now());
        while begin.elapsed() < EXIT_TIMEOUT {
            if let Some(status) = child.try_wait().unwrap() {
                self.child = None;
                return status.code();
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        None
    }

    /// Pauses or resumes the process with SIGSTOP or SIGCONT. A paused process has stopped when this returns.
    pub fn pause(&self, paused: bool) {
        let (signal, pid) = (if paused { "-STOP" } else { "-CONT" }, self.pid().to_string());
        assert!(Command::new("kill").args([signal, &pid]).status().unwrap().success());
        if paused {
            // The other threads continue, and can accept a request, until one thread is scheduled and takes the signal.
            let state = || Command::new("ps").args(["-o", "stat=", "-p", &pid]).output().unwrap().stdout;
            commands::eventually(|| state().trim_ascii().starts_with(b"T"));
        }
    }

    /// Empties the data directory of a stopped node, except for a `node.json` that makes it listen at `address`.
    pub fn wipe(&self, address: &str) {
        assert!(self.child.is_none(), "the node is running");
        let _ = std::fs::remove_dir_all(&self.dir);
        std::fs::create_dir(&self.dir).unwrap();
        let file = serde_json::json!({"node_id": 0, "pid": 0, "quic": address, "http": "", "cluster_id": ""});
        std::fs::write(self.dir.join("node.json"), file.to_string()).unwrap();
    }

    /// Restarts the process on its data directory.
    pub fn restart(&mut self) {
        self.start(&[]);
    }

    /// Returns the ID of the running process.
    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("the node is running").id()
    }

    pub fn is_running(&self) -> bool {
        self.child.is_some()
    }

    pub fn log(&self) -> String {
        std::fs::read_to_string(self.dir.with_extension("log")).unwrap_or_default()
    }

    /// Returns the run files of all replicas. A run of a few KiB has no file, because `shard.redb` holds it.
    pub fn run_files(&self) -> Vec<PathBuf> {
        // A running node can remove a replica's directory at any time.
        let list =
            |dir: PathBuf| std::fs::read_dir(dir).into_iter().flatten().flatten().map(|entry| entry.path());
        let files = list(self.dir.join("replicas")).flat_map(list);
        files.filter(|path| path.extension().is_some_and(|extension| extension == "run")).collect()
    }

    fn file(&self) -> serde_json::Value {
        let text = std::fs::read_to_string(self.dir.join("node.json")).unwrap();
        serde_json::from_str(&text).unwrap()
    }

    /// Returns the node ID from `node.json`.
    pub fn id(&self) -> u64 {
        self.file()["node_id"].as_u64().unwrap()
    }

    /// Like [`Node::metric`], for a value that includes all earlier events. Nothing reveals when the node's cached
    /// response expires, so this function waits for its whole lifetime.
    pub fn current_metric(&self, series: &str) -> f64 {
        std::thread::sleep(Duration::from_secs(1));
        self.metric(series)
    }

    /// Returns the value of one series from the node's `/metrics`, which can be a second old. The node must be running.
    pub fn metric(&self, series: &str) -> f64 {
        let mut node = TcpStream::connect(self.file()["http"].as_str().unwrap()).unwrap();
        node.write_all(b"GET /metrics HTTP/1.1\r\nhost: node\r\nconnection: close\r\n\r\n").unwrap();
        let mut text = String::new();
        node.read_to_string(&mut text).unwrap();
        let value = text.lines().find_map(|line| line.strip_prefix(series));
        value.unwrap_or_else(|| panic!("{series} is not in\n{text}")).trim().parse().unwrap()
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        // A killed process writes no coverage profile.
        if self.is_running() && std::env::var_os("LLVM_PROFILE_FILE").is_some() {
            self.request_stop();
            self.wait_for_exit();
        }
        self.kill();
    }
}

impl Drop for Cluster {
    /// Prints the nodes' logs if the test is failing.
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.logs());
        }
    }
}

impl Cluster {
    /// Starts a cluster of `count` nodes with these split keys. It does not wait until the shards are fully
    /// replicated.
    pub fn start(count: usize, split_at: &str) -> Cluster {
        let mut cluster = Cluster::new(count);
        cluster.start_all(split_at);
        cluster
    }

    /// Prepares directories for `count` nodes without starting them.
    pub fn new(count: usize) -> Cluster {
        let home = TempDir::new().unwrap();
        let node = |n: usize| {
            let dir = home.path().join(format!("n{n}"));
            Node { dir, child: None, namespace: None, program: None, env: Vec::new() }
        };
        Cluster { nodes: (1..=count).map(node).collect(), client_program: None, home, namespaces: None }
    }

    /// Unpacks the named cluster from `tests/version-1`, as its release left it, without starting the nodes.
    pub fn from_version_1(name: &str, count: usize) -> Cluster {
        let cluster = Cluster::new(count);
        let archive = format!("{}/tests/version-1/{name}.tar.gz", env!("CARGO_MANIFEST_DIR"));
        let unpacked =
            Command::new("tar").args(["-xzf", &archive, "-C"]).arg(cluster.dir()).status().unwrap();
        assert!(unpacked.success());
        cluster
    }

    /// Like [`Cluster::new`], with each node in its own network namespace. One more namespace is needed for
    /// commands.
    pub fn in_namespaces(count: usize, namespaces: Namespaces) -> Cluster {
        let (mut cluster, namespaces) = (Cluster::new(count), Arc::new(namespaces));
        for (n, node) in cluster.nodes.iter_mut().enumerate() {
            node.namespace = Some((namespaces.clone(), n));
        }
        cluster.namespaces = Some(namespaces);
        cluster
    }

    /// Returns the network namespaces, which can partition the nodes.
    pub fn namespaces(&self) -> Option<&Namespaces> {
        self.namespaces.as_deref()
    }

    /// One running node with one shard for user keys.
    pub fn single() -> Cluster {
        let mut cluster = Cluster::new(1);
        cluster.restart_all_with(&["--bootstrap"]);
        cluster
    }

    /// Returns a `nomad` command with the administrator's context, in a namespace that can reach the nodes.
    pub fn command(&self, args: &[&str]) -> Command {
        let mut command = match &self.namespaces {
            None => Command::new(self.client_program.as_deref().unwrap_or(Path::new(program()))),
            Some(namespaces) => namespaces.command(self.nodes.len(), program()),
        };
        command.args(args).arg("-c").arg(self.context()).env("XDG_CONFIG_HOME", self.home.path());
        command.env("XDG_STATE_HOME", self.home.path());
        command
    }

    /// Starts a new cluster's nodes.
    pub fn start_all(&mut self, split_at: &str) {
        self.start_all_with_settings(split_at, &[]);
    }

    /// Like `start_all`, and applies these settings before the second node joins.
    pub fn start_all_with_settings(&mut self, split_at: &str, settings: &[(&str, &str)]) {
        let mut first = vec!["--bootstrap"];
        if !split_at.is_empty() {
            first.extend(["--split-at", split_at]);
        }
        self.nodes[0].start(&first);
        for (name, value) in settings {
            self.nomad(&["config", "set", name, value]);
        }
        if self.nodes.len() > 1 {
            let token = self.nomad(&["token", "new", "--uses", "100", "-o", "raw"]);
            let address = self.quic(0);
            for node in &mut self.nodes[1..] {
                node.start(&["--join", &address, "--token", token.trim()]);
            }
        }
    }

    /// Like [`Cluster::start`], and waits until all shards are fully replicated.
    pub async fn start_replicated(count: usize, split_at: &str) -> (Cluster, Client) {
        let cluster = Cluster::start(count, split_at);
        let client = cluster.client().await;
        cluster.wait_until_replicated(&client, count).await;
        (cluster, client)
    }

    /// Waits until every node is up, and every shard has a leader and all its voters.
    pub fn wait_until_healthy(&self) {
        commands::eventually(|| self.nomad_with(&["status"], b"").0 == Some(0));
    }

    /// Chooses a free port for the first start of every node, by writing its `node.json`. Returns the addresses.
    pub fn choose_ports(&self) -> Vec<String> {
        let addresses: Vec<_> = self.nodes.iter().map(|_| format!("127.0.0.1:{}", free_port())).collect();
        self.nodes.iter().zip(&addresses).for_each(|(node, address)| node.wipe(address));
        addresses
    }

    /// Gives every node new ports for its next start by rewriting its `node.json`. All nodes must be stopped.
    pub fn change_ports(&self) {
        for node in &self.nodes {
            let address = format!("127.0.0.1:{}", free_port());
            let mut file = node.file();
            (file["quic"], file["http"]) = (address.clone().into(), address.into());
            std::fs::write(node.dir.join("node.json"), file.to_string()).unwrap();
        }
    }

    /// Starts all stopped nodes in parallel.
    pub fn restart_all(&mut self) {
        self.restart_all_with(&[]);
    }

    /// Like `restart_all`, with these options.
    pub fn restart_all_with(&mut self, args: &[&str]) {
        let stopped = self.nodes.iter_mut().filter(|node| !node.is_running());
        let starting: Vec<_> = stopped.map(|node| (node.spawn(args), node)).collect();
        for (lines, node) in starting {
            node.wait_until_ready(lines);
        }
    }

    /// The administrator's context file. An encrypted directory has none, so the first call issues one with the key of
    /// the running node.
    pub fn context(&self) -> PathBuf {
        let (founder, issued) = (&self.nodes[0], self.dir().join("issued-admin.toml"));
        if !founder.dir.join("keys.json").exists() {
            return founder.dir.join("admin.toml");
        }
        if !issued.exists() {
            let mut command = Command::new(program());
            command.args(["user", "cert", "admin", "--file"]).arg(&issued).envs(founder.env.clone());
            command.env("NODENOMAD_DATA", &founder.dir);
            let output = command
                .env("XDG_CONFIG_HOME", self.dir())
                .env("XDG_STATE_HOME", self.dir())
                .output()
                .unwrap();
            assert!(output.status.success(), "{output:?}");
        }
        issued
    }

    pub fn dir(&self) -> &Path {
        self.home.path()
    }

    /// Returns a node's QUIC address.
    pub fn quic(&self, n: usize) -> String {
        let text = std::fs::read_to_string(self.nodes[n].dir.join("node.json")).unwrap();
        serde_json::from_str::<serde_json::Value>(&text).unwrap()["quic"].as_str().unwrap().to_owned()
    }

    /// Runs a command against the cluster, asserts that it succeeds, and returns its stdout.
    pub fn nomad(&self, args: &[&str]) -> String {
        let (code, out, err) = self.nomad_with(args, b"");
        assert_eq!(code, Some(0), "nomad {args:?}: {err}");
        String::from_utf8(out).unwrap()
    }

    /// Runs a command against the cluster with this input, and returns its exit code, stdout and stderr.
    pub fn nomad_with(&self, args: &[&str], input: &[u8]) -> (Option<i32>, Vec<u8>, String) {
        use std::io::Write;
        let mut child = self
            .command(args)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        // A command that does not read its input closes the pipe, which is not an error.
        let _ = child.stdin.take().unwrap().write_all(input);
        let output = child.wait_with_output().unwrap();
        (output.status.code(), output.stdout, String::from_utf8_lossy(&output.stderr).into_owned())
    }

    /// Returns a library client with the administrator's identity.
    pub async fn client(&self) -> Client {
        let context = Context::read(&self.context()).expect("bootstrap writes a context");
        let client = session::connect_to(&context, Duration::from_secs(30)).await;
        client.expect("the cluster responds")
    }

    /// Waits until every shard has exactly `voters` voters and no other replicas, so none is being added or
    /// removed. The meta shard is the exception: it has a replica on every node.
    pub async fn wait_until_replicated(&self, client: &Client, voters: usize) {
        self.wait_until_replicated_without(client, voters, &[]).await;
    }

    /// Like [`Cluster::wait_until_replicated`], and also waits until the `excluded` replicas are gone.
    pub async fn wait_until_replicated_without(
        &self,
        client: &Client,
        voters: usize,
        excluded: &[ReplicaId],
    ) {
        let replicated = async {
            loop {
                let map = client.refresh().await;
                let settled = map.is_ok_and(|map| {
                    let replicated = map.shards().all(|shard| {
                        let voting = shard.replicas.iter().filter(|replica| replica.voter).count();
                        let all = if shard.shard == ShardId::META { map.members().count() } else { voters };
                        voting == voters
                            && shard.replicas.len() == all
                            && !shard.replicas.iter().any(|replica| excluded.contains(&replica.replica))
                    });
                    // A node registers its HTTP address with its first report, which can come after its replicas.
                    let registered = map.members().all(|(_, member)| !member.http.is_empty());
                    replicated && registered && map.shards().count() > 1
                });
                if settled {
                    return;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        if tokio::time::timeout(REPLICATION_TIMEOUT, replicated).await.is_err() {
            panic!("the cluster is not fully replicated after {REPLICATION_TIMEOUT:?}");
        }
    }

    /// Returns the replicas that the shard map places on a node.
    pub async fn replicas_on(&self, client: &Client, n: usize) -> Vec<ReplicaId> {
        let (map, node) = (client.refresh().await.expect("the cluster responds"), self.nodes[n].id());
        let placed = map.shards().flat_map(|route| &route.replicas).filter(|replica| replica.node.0 == node);
        placed.map(|replica| replica.replica).collect()
    }

    /// Waits until all replicas of each shard report the same applied index, and asserts that their digests
    /// are equal.
    pub async fn wait_for_equal_digests(&self, client: &Client, limit: Duration) {
        let equal = async {
            loop {
                if self.digests_agree(client).await {
                    return;
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        if tokio::time::timeout(limit, equal).await.is_err() {
            panic!("the replicas did not converge within {limit:?}");
        }
    }

    /// Returns whether all replicas of each shard are at the same applied index. Panics if their digests
    /// differ at that index.
    async fn digests_agree(&self, client: &Client) -> bool {
        let Ok(map) = client.refresh().await else { return false };
        for shard in map.shards() {
            let mut digests = Vec::new();
            for replica in &shard.replicas {
                match client.digest(replica.node, shard.shard).await {
                    Ok(digest) => digests.push(digest),
                    Err(error) => {
                        println!("no digest of {} from {}: {error:?}", shard.shard, replica.node);
                        return false;
                    }
                }
            }
            if digests.windows(2).any(|pair| pair[0].applied_index != pair[1].applied_index) {
                let indexes: Vec<u64> = digests.iter().map(|digest| digest.applied_index).collect();
                println!("the replicas of {} are at {indexes:?}", shard.shard);
                return false;
            }
            for pair in digests.windows(2) {
                assert_eq!(
                    pair[0].digest, pair[1].digest,
                    "replicas of {} differ at the same index",
                    shard.shard
                );
                assert_eq!(pair[0].keys, pair[1].keys);
            }
        }
        true
    }

    /// Returns the index in `nodes` of a shard's leader.
    pub async fn leader_of(&self, client: &Client, shard: u64) -> usize {
        loop {
            if client.refresh().await.is_ok()
                && let Some(leader) = client.leader(ShardId(shard))
                && let Some(n) = self.nodes.iter().position(|node| node.is_running() && node.id() == leader.0)
            {
                return n;
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Waits until a metric meets the condition on every running node.
    pub async fn wait_for_metric(&self, series: &str, condition: impl Fn(f64) -> bool, limit: Duration) {
        let reached = async {
            while self.nodes.iter().any(|node| node.is_running() && !condition(node.metric(series))) {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::time::timeout(limit, reached)
            .await
            .unwrap_or_else(|_| panic!("{series} does not meet the condition after {limit:?}"));
    }

    /// Waits until every running node has truncated a shard's log to less than `bytes`.
    pub async fn wait_for_log_truncation(&self, shard: u64, bytes: u64, limit: Duration) {
        let series = format!("nodenomad_shard_log_bytes{{shard=\"{shard}\"}}");
        self.wait_for_metric(&series, |held| held < bytes as f64, limit).await;
    }

    pub fn logs(&self) -> String {
        let tail = |text: String| {
            let lines: Vec<&str> = text.lines().collect();
            lines[lines.len().saturating_sub(LOG_LINES)..].join("\n")
        };
        self.nodes.iter().map(|node| format!("== {}\n{}\n", node.dir.display(), tail(node.log()))).collect()
    }
}
