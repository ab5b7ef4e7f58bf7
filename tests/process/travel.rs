//! Resharding under load, with real processes: shards are continuously migrated, split and merged, and their
//! leaders transferred. `nomad bench --check` checks the clients' history for linearizability, and no client
//! may get an error.
//!
//! `NODENOMAD_TRAVEL_S` sets the duration in seconds. The documented guarantee is tested with 600; the
//! default is short to keep CI fast:
//!
//! ```sh
//! NODENOMAD_TRAVEL_S=600 cargo test --test process travel:: -- --include-ignored --nocapture
//! ```
//!
//! A second test does the same with transactions, and also kills nodes. `NODENOMAD_TRAVEL_PROGRAM` names an
//! executable for the nodes to run instead of the one under test.

use std::collections::BTreeMap;
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use futures_util::future::join_all;
use nodenomad_client::{self as client, Client, Error};
use nodenomad_model::reports::history_checker::{Outcome, Transaction, check_transactions};
use nodenomad_net::rng::Rng;
use serde_json::Value;

use crate::support::commands::{run, succeeds};
use crate::support::{Cluster, PROGRAM_OVERRIDE};

pub const NODES: usize = 4;
/// The default duration, in seconds.
const DEFAULT_SECONDS: u64 = 25;
/// With this many shards, the test merges instead of splitting.
const SHARDS_MAX: usize = 8;
/// The time within which all operations in progress must finish after the resharding stops.
const END_TIMEOUT: Duration = Duration::from_secs(60);

/// The number of operations of each kind.
type OperationCounts = BTreeMap<&'static str, u64>;

pub fn shards(cluster: &Cluster) -> Vec<Value> {
    let mut all = succeeds(cluster, "shard ls -o json").json();
    let mut all = std::mem::take(all.as_array_mut().expect("a list"));
    all.retain(|shard| shard["id"] != 0);
    // The hidden keys, such as index entries, follow all user keys.
    all.sort_by_key(|shard| {
        let start = shard["start"].as_str().unwrap_or("");
        (start.starts_with("_/"), start.to_owned())
    });
    all
}

pub fn nodes_of(shard: &Value) -> Vec<u64> {
    let replicas = shard["replicas"].as_array().expect("a list").iter();
    replicas.filter_map(|replica| replica["node"].as_u64()).collect()
}

pub struct Resharder {
    rng: Rng,
    pub done: OperationCounts,
    refused: OperationCounts,
}

impl Resharder {
    pub fn new(rng: Rng) -> Resharder {
        Resharder { rng, done: OperationCounts::new(), refused: OperationCounts::new() }
    }

    fn pick<'v, T>(&self, all: &'v [T]) -> &'v T {
        &all[self.rng.between(0, all.len() as u64) as usize]
    }

    /// Runs one random operation, waits for it to end, and returns its command. A temporary refusal changes nothing
    /// and is not a failure.
    pub fn step(&mut self, cluster: &Cluster) -> Option<String> {
        let shards = shards(cluster);
        let shard = self.pick(&shards);
        let holders = nodes_of(shard);
        let free: Vec<u64> = (1..=NODES as u64).filter(|node| !holders.contains(node)).collect();
        let at =
            shards.iter().position(|other| other["id"] == shard["id"]).expect("the shard is in the list");
        let id = &shard["id"];
        let (name, line) = match self.rng.between(0, 4) {
            0 if !free.is_empty() => {
                let (from, to) = (self.pick(&holders), self.pick(&free));
                ("moved", format!("migrate --shard {id} --from {from} --to {to} -o jsonl"))
            }
            1 => ("transferred leadership", format!("shard lead {id} --to {}", self.pick(&holders))),
            2 if shards.len() < SHARDS_MAX => ("split", format!("shard split {id}")),
            _ if at + 1 < shards.len() => ("merged", format!("shard merge {id}")),
            _ => return None,
        };
        let output = run(cluster, &line);
        // Exit code 1: the migration rolled back. 2: too few keys to split, or the intended leader no longer
        // has a replica. 3 and 4: the operation is temporarily refused.
        assert!((0..=4).contains(&output.code), "{line}: {output:?}\n{}", cluster.logs());
        let counts = if output.code == 0 { &mut self.done } else { &mut self.refused };
        *counts.entry(name).or_default() += 1;
        if output.code == 1 {
            println!("{line}: {}", output.text().lines().last().unwrap_or(&output.err));
        }
        Some(line)
    }
}

/// Starts clients that run until they are interrupted, for at most `seconds`, and then check their history.
/// Their rate is close to the cluster's capacity, so their latency is not meaningful.
fn clients(cluster: &Cluster, seconds: u64) -> Child {
    let seconds = seconds.to_string();
    let args = ["bench", "mixed", "--check", "--clients", "8", "--keys", "400", "--rate", "800", "--seconds"];
    let args = [&args[..], &[&seconds, "--warm-up", "0", "-o", "json"]].concat();
    cluster.command(&args).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

fn seconds() -> u64 {
    std::env::var("NODENOMAD_TRAVEL_S").map_or(DEFAULT_SECONDS, |text| text.parse().unwrap())
}

/// Starts a cluster without automatic migrations or merges, and with a short undo window.
async fn cluster(split_at: &str) -> (Cluster, Client) {
    let mut cluster = Cluster::new(NODES);
    let settings = [("rebalance", "0"), ("undo_window_ms", "1000"), ("merge_after_ms", "0")];
    cluster.start_all_with_settings(split_at, &settings);
    let client = cluster.client().await;
    cluster.wait_until_replicated(&client, 3).await;
    (cluster, client)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn resharding_causes_no_client_errors() {
    let seconds = seconds();
    let (cluster, client) = cluster("").await;
    // A busy machine may need longer to complete each of the four kinds of operation.
    let seconds_max = 4 * seconds;
    let (mut workers, begin) = (clients(&cluster, seconds_max + END_TIMEOUT.as_secs()), Instant::now());
    let rng = Rng::from_seed(seconds);
    let mut resharder = Resharder::new(rng);
    while begin.elapsed().as_secs() < if resharder.done.len() < 4 { seconds_max } else { seconds } {
        resharder.step(&cluster);
    }
    let Resharder { done: completed, refused, .. } = resharder;
    println!("{seconds} s: {completed:?}; temporarily refused: {refused:?}");
    if workers.try_wait().unwrap().is_none() {
        // SAFETY: the call touches no memory, and the child has not been reaped.
        unsafe { libc::kill(workers.id() as i32, libc::SIGINT) };
    }
    let output = workers.wait_with_output().unwrap();
    let (report, errors) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    // Exit code 130: the clients ran until the interrupt, and their history passed the check.
    assert_eq!(output.status.code(), Some(130), "{report}\n{errors}\n{}", cluster.logs());
    let report: Value = serde_json::from_str(&report).unwrap();
    println!(
        "{} operations, p99 {} us, longest {} us: {}",
        report["ops"], report["latency_us"]["p99"], report["latency_us"]["max"], report["checked"]
    );
    assert_eq!(
        (&report["errors"], &report["unknown"]),
        (&0.into(), &0.into()),
        "{report}\n{}",
        cluster.logs()
    );
    assert!(report["ops"].as_u64().unwrap() > 100 * seconds, "{report}");
    for what in ["moved", "transferred leadership", "split", "merged"] {
        assert!(completed.contains_key(what), "never {what}: {completed:?} {refused:?}\n{}", cluster.logs());
    }
    cluster.wait_for_equal_digests(&client, END_TIMEOUT).await;
}

/// Key prefixes that spread the lists and accounts over the key space.
const LETTERS: [char; 10] = ['b', 'd', 'g', 'i', 'l', 'o', 'q', 't', 'w', 'y'];
/// The number of lists, and also of accounts. There are enough that the locks of a dead node do not block
/// every client.
const SLOTS: usize = 120;
/// The initial balance of each account.
const INITIAL_BALANCE: i64 = 100;
/// The number of concurrent clients.
const WORKERS: u64 = 24;
/// After this time, the lists are checked and new ones are started, because longer lists make each
/// transaction slower.
const ROUND: Duration = Duration::from_secs(4);
/// How long a killed node stays down.
const DOWNTIME: Duration = Duration::from_secs(2);

fn slot_prefix(at: usize) -> String {
    format!("{}/{}", LETTERS[at % LETTERS.len()], at / LETTERS.len())
}

fn account(at: usize) -> String {
    format!("{}/account", slot_prefix(at))
}

/// Parses the elements of a list.
fn elements(found: Option<client::Value>) -> Vec<u64> {
    let text = found.map_or(String::new(), |found| String::from_utf8(found.value.to_vec()).unwrap());
    text.split_terminator(',').map(|one| one.parse().unwrap()).collect()
}

/// The state that all clients of a round share.
struct Round {
    client: Client,
    number: u64,
    begin: Instant,
    stop: AtomicBool,
    next: AtomicU64,
}

impl Round {
    fn now(&self) -> u64 {
        self.begin.elapsed().as_nanos() as u64
    }

    fn list(&self, at: usize) -> String {
        format!("{}/list/{}", slot_prefix(at), self.number)
    }

    /// Runs one client's transactions in sequence, and returns their history.
    async fn work(self: Arc<Round>, rng: Rng) -> Vec<Transaction> {
        let mut history = Vec::new();
        while !self.stop.load(Ordering::Relaxed) {
            match rng.between(0, 4) {
                0 => self.transfer(&rng).await,
                _ => history.extend(self.append(&rng).await),
            }
        }
        history
    }

    /// Reads some lists in one transaction, and appends to up to two of them.
    async fn append(&self, rng: &Rng) -> Option<Transaction> {
        let (first, count) = (rng.between(0, SLOTS as u64) as usize, rng.between(1, 4) as usize);
        let lists: Vec<usize> = (0..count).map(|n| (first + 7 * n) % SLOTS).collect();
        let writes = rng.between(0, 3).min(count as u64) as usize;
        let (begin, txn) = (self.now(), self.client.begin());
        let (mut reads, mut appends) = (Vec::new(), Vec::new());
        for (n, list) in lists.into_iter().enumerate() {
            let name = self.list(list);
            let found = txn.get(name.as_bytes()).await.ok()?;
            let read = elements(found);
            if n < writes {
                let element = self.next.fetch_add(1, Ordering::Relaxed);
                let text: String = read.iter().chain([&element]).map(|one| format!("{one},")).collect();
                txn.put(name.as_bytes(), text).unwrap();
                appends.push((list as u64, element));
            }
            reads.push((list as u64, read));
        }
        let outcome = match txn.commit().await {
            Ok(_) => Outcome::Committed,
            Err(Error::Unknown(_)) => Outcome::Unknown,
            Err(_) => Outcome::Aborted,
        };
        Some(Transaction { begin, end: self.now(), outcome, reads, appends })
    }

    async fn transfer(&self, rng: &Rng) {
        let [from, to] = &[0, 1].map(|_| account(rng.between(0, SLOTS as u64) as usize));
        // The outcome does not matter: the total balance reveals a partly applied transfer.
        let _ = self
            .client
            .txn(|t| async move {
                t.incr(from.as_bytes(), -1).await?;
                t.incr(to.as_bytes(), 1).await?;
                Ok::<_, Error>(())
            })
            .await;
    }

    /// Checks the total balance, and reads all lists a last time.
    async fn final_read(&self) -> Transaction {
        loop {
            let (begin, txn) = (self.now(), self.client.begin());
            let results = join_all((0..SLOTS).map(|at| {
                let (txn, list, account) = (txn.clone(), self.list(at), account(at));
                async move {
                    let money = txn.incr(account.as_bytes(), 0).await?;
                    Ok::<_, Error>((money, (at as u64, elements(txn.get(list.as_bytes()).await?))))
                }
            }));
            let results: Result<Vec<_>, _> = results.await.into_iter().collect();
            let Ok(results) = results else { continue };
            let (money, reads): (Vec<i64>, Vec<_>) = results.into_iter().unzip();
            txn.roll_back();
            assert_eq!(
                money.iter().sum::<i64>(),
                INITIAL_BALANCE * SLOTS as i64,
                "the total balance changed"
            );
            return Transaction {
                begin,
                end: self.now(),
                outcome: Outcome::Committed,
                reads,
                appends: Vec::new(),
            };
        }
    }
}

/// Runs rounds until `stop` is set. Returns the numbers of transactions that committed, aborted and had an
/// unknown outcome.
async fn transact(client: Client, stop: Arc<AtomicBool>) -> [usize; 3] {
    let mut counts = [0; 3];
    for number in 0.. {
        if stop.load(Ordering::Relaxed) {
            break;
        }
        let round = Round {
            client: client.clone(),
            number,
            begin: Instant::now(),
            stop: AtomicBool::new(false),
            next: AtomicU64::new(0),
        };
        let round = Arc::new(round);
        let workers = (0..WORKERS)
            .map(|worker| tokio::spawn(round.clone().work(Rng::from_seed(number * WORKERS + worker))));
        let workers: Vec<_> = workers.collect();
        tokio::time::sleep(ROUND).await;
        round.stop.store(true, Ordering::Relaxed);
        let mut all: Vec<Transaction> =
            join_all(workers).await.into_iter().flat_map(Result::unwrap).collect();
        all.push(round.final_read().await);
        check_transactions(&all).unwrap_or_else(|anomaly| panic!("round {number}: {anomaly:?}"));
        for transaction in all {
            counts[transaction.outcome as usize] += 1;
        }
    }
    counts
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "slow"]
async fn transactions_are_serializable_during_resharding_and_node_failures() {
    if let Ok(program) = std::env::var("NODENOMAD_TRAVEL_PROGRAM") {
        PROGRAM_OVERRIDE.set(program).unwrap();
    }
    let (seconds, (mut cluster, client)) = (seconds(), cluster("h,p").await);
    let open = client.txn(|t| async move {
        (0..SLOTS).try_for_each(|at| t.put(account(at).as_bytes(), INITIAL_BALANCE.to_string()))
    });
    open.await.unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let (workers, begin) = (tokio::spawn(transact(client.clone(), stop.clone())), Instant::now());
    let rng = Rng::from_seed(seconds);
    let mut resharder = Resharder::new(rng.fork());
    let mut killed = 0;
    while begin.elapsed() < Duration::from_secs(seconds) && !workers.is_finished() {
        resharder.step(&cluster);
        if rng.between(0, 8) == 0 {
            cluster.nodes[rng.between(0, NODES as u64) as usize].kill();
            tokio::time::sleep(DOWNTIME).await;
            cluster.restart_all();
            cluster.wait_until_replicated(&client, 3).await;
            killed += 1;
        }
    }
    stop.store(true, Ordering::Relaxed);
    let [committed, aborted, unknown] =
        workers.await.unwrap_or_else(|why| panic!("{why}\n{}", cluster.logs()));
    println!("{seconds} s: {committed} committed, {aborted} aborted, {unknown} of unknown outcome");
    println!("{killed} nodes killed, {:?}; temporarily refused: {:?}", resharder.done, resharder.refused);
    assert!(committed as u64 > 10 * seconds, "only {committed} transactions committed");
    cluster.wait_for_equal_digests(&client, END_TIMEOUT).await;
}
