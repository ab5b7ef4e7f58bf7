//! Shards that travel between real processes while clients work: they migrate, are split and merged, and
//! change their leaders, one after the other without a pause. What clients were told is judged by
//! `nomad bench --check`, and nobody may be told an error.
//!
//! `NODENOMAD_TRAVEL_S` says for how many seconds (600 for what is promised; a few here, since CI has other
//! things to do):
//!
//! ```sh
//! NODENOMAD_TRAVEL_S=600 cargo test --test process travel:: -- --nocapture
//! ```
//!
//! The same for transactions, while nodes are killed as well; `NODENOMAD_TRAVEL_PROGRAM` names the program that
//! the nodes run, if not the one of the tests.

use std::collections::BTreeMap;
use std::process::{Child, Stdio};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::support::answers::{done, run};
use crate::support::{Cluster, MEASURED};
use futures_util::future::join_all;
use nodenomad::client::{self, Client, Error};
use nodenomad::model::history::{Outcome, Transaction, judge_transactions};
use nodenomad::net::chance::Chance;
use serde_json::Value;

const NODES: usize = 4;
/// Without being told otherwise.
const USUAL_S: u64 = 25;
/// More shards than this are merged rather than split.
const SHARDS_MAX: usize = 8;
/// After the travelling everything that is under way comes to its end.
const END_LIMIT: Duration = Duration::from_secs(60);

/// What is done, and how often it was.
type Done = BTreeMap<&'static str, u64>;

fn shards(cluster: &Cluster) -> Vec<Value> {
    let mut all = done(cluster, "shard ls -o json").json();
    let mut all = std::mem::take(all.as_array_mut().expect("a list"));
    all.retain(|shard| shard["id"] != 0);
    all.sort_by_key(|shard| shard["start"].as_str().unwrap_or("").to_owned());
    all
}

fn nodes_of(shard: &Value) -> Vec<u64> {
    let replicas = shard["replicas"].as_array().expect("a list").iter();
    replicas.filter_map(|replica| replica["node"].as_u64()).collect()
}

struct Traveller {
    chance: Chance,
    done: Done,
    refused: Done,
}

impl Traveller {
    fn pick<'v, T>(&self, all: &'v [T]) -> &'v T {
        &all[self.chance.between(0, all.len() as u64) as usize]
    }

    /// Does one thing and waits for its end. What is refused for now has changed nothing, and is no failure.
    fn one(&mut self, cluster: &Cluster) {
        let shards = shards(cluster);
        let shard = self.pick(&shards);
        let here = nodes_of(shard);
        let free: Vec<u64> = (1..=NODES as u64).filter(|node| !here.contains(node)).collect();
        let at = shards.iter().position(|other| other["id"] == shard["id"]).expect("it is one of them");
        let id = &shard["id"];
        let (name, line) = match self.chance.between(0, 4) {
            0 if !free.is_empty() => {
                let (from, to) = (self.pick(&here), self.pick(&free));
                ("moved", format!("migrate --shard {id} --from {from} --to {to} -o jsonl"))
            }
            1 => ("led elsewhere", format!("shard lead {id} --to {}", self.pick(&here))),
            2 if shards.len() < SHARDS_MAX => ("split", format!("shard split {id}")),
            _ if at + 1 < shards.len() => ("merged", format!("shard merge {id}")),
            _ => return,
        };
        let answer = run(cluster, &line);
        // 1: it went back; 2: too few keys to be halved, or who should lead does not hold it any more; 3, 4:
        // not now.
        assert!((0..=4).contains(&answer.code), "{line}: {answer:?}\n{}", cluster.logs());
        let told = if answer.code == 0 { &mut self.done } else { &mut self.refused };
        *told.entry(name).or_default() += 1;
        if answer.code == 1 {
            println!("{line}: {}", answer.text().lines().last().unwrap_or(&answer.err));
        }
    }
}

/// Clients at work until the time is over, whose history is judged in the end. They ask for about as much as
/// can be done, so how long they wait says little.
fn clients(cluster: &Cluster, seconds: u64) -> Child {
    let seconds = seconds.to_string();
    let args = ["bench", "mixed", "--check", "--clients", "8", "--keys", "400", "--rate", "800", "--seconds"];
    let args = [&args[..], &[&seconds, "--warm-up", "0", "-o", "json"]].concat();
    cluster.command(&args).stdin(Stdio::null()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap()
}

fn seconds() -> u64 {
    std::env::var("NODENOMAD_TRAVEL_S").map_or(USUAL_S, |told| told.parse().unwrap())
}

/// Nothing moves in it, or is merged, but by us; nothing stays for an undo long.
async fn cluster(split_at: &str) -> (Cluster, Client) {
    let mut cluster = Cluster::new(NODES);
    let settings = [("rebalance", "0"), ("undo_window_ms", "1000"), ("merge_after_ms", "0")];
    cluster.start_all_set(split_at, &settings);
    let client = cluster.client().await;
    cluster.wait_until_whole(&client, 3).await;
    (cluster, client)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn shards_travel_and_no_client_is_told_an_error() {
    let seconds = seconds();
    let (cluster, client) = cluster("").await;
    let (mut working, begin) = (clients(&cluster, seconds), Instant::now());
    let chance = Chance::from_seed(seconds);
    let mut traveller = Traveller { chance, done: Done::new(), refused: Done::new() };
    // A busy machine may need longer to draw each of the four kinds.
    while begin.elapsed().as_secs() < if traveller.done.len() < 4 { 4 * seconds } else { seconds } {
        traveller.one(&cluster);
    }
    let Traveller { done: did, refused, .. } = traveller;
    println!("{seconds} s: {did:?}; not done for now: {refused:?}");
    assert!(
        working.try_wait().unwrap().is_none() || begin.elapsed().as_secs() >= seconds,
        "they work all the time"
    );
    let output = working.wait_with_output().unwrap();
    let (told, errors) = (String::from_utf8_lossy(&output.stdout), String::from_utf8_lossy(&output.stderr));
    assert!(output.status.success(), "{told}\n{errors}\n{}", cluster.logs());
    let told: Value = serde_json::from_str(&told).unwrap();
    println!(
        "{} operations, p99 {} us, longest {} us: {}",
        told["ops"], told["latency_us"]["p99"], told["latency_us"]["max"], told["checked"]
    );
    assert_eq!((&told["errors"], &told["unknown"]), (&0.into(), &0.into()), "{told}\n{}", cluster.logs());
    assert!(told["ops"].as_u64().unwrap() > 100 * seconds, "{told}");
    for what in ["moved", "led elsewhere", "split", "merged"] {
        assert!(did.contains_key(what), "never {what}: {did:?} {refused:?}\n{}", cluster.logs());
    }
    cluster.equal_digests(&client, END_LIMIT).await;
}

/// Where lists and accounts are: all over the keys.
const LETTERS: [char; 10] = ['b', 'd', 'g', 'i', 'l', 'o', 'q', 't', 'w', 'y'];
/// So many lists, and as many accounts: what a dead node has locked is not in everybody's way.
const PLACES: usize = 120;
/// What each account holds at first.
const EACH: i64 = 100;
/// Clients at work at once.
const HANDS: u64 = 24;
/// After this time lists are judged, and others begin: the longer they are the longer each takes.
const ROUND: Duration = Duration::from_secs(4);
/// For how long a node is gone.
const KILLED_FOR: Duration = Duration::from_secs(2);

fn place(at: usize) -> String {
    format!("{}/{}", LETTERS[at % LETTERS.len()], at / LETTERS.len())
}

fn account(at: usize) -> String {
    format!("{}/account", place(at))
}

/// What a list holds.
fn elements(found: Option<client::Value>) -> Vec<u64> {
    let text = found.map_or(String::new(), |found| String::from_utf8(found.value.to_vec()).unwrap());
    text.split_terminator(',').map(|one| one.parse().unwrap()).collect()
}

/// What all clients of a round share.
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
        format!("{}/list/{}", place(at), self.number)
    }

    /// One client, one transaction after the other.
    async fn work(self: Arc<Round>, chance: Chance) -> Vec<Transaction> {
        let mut told = Vec::new();
        while !self.stop.load(Ordering::Relaxed) {
            match chance.between(0, 4) {
                0 => self.transfer(&chance).await,
                _ => told.extend(self.append(&chance).await),
            }
        }
        told
    }

    /// Reads some lists at one moment, and appends to up to two of them.
    async fn append(&self, chance: &Chance) -> Option<Transaction> {
        let (first, count) = (chance.between(0, PLACES as u64) as usize, chance.between(1, 4) as usize);
        let lists: Vec<usize> = (0..count).map(|n| (first + 7 * n) % PLACES).collect();
        let writes = chance.between(0, 3).min(count as u64) as usize;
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

    async fn transfer(&self, chance: &Chance) {
        let [from, to] = &[0, 1].map(|_| account(chance.between(0, PLACES as u64) as usize));
        // Whatever it comes to: the sum tells whether any of it was lost.
        let _ = self
            .client
            .txn(|t| async move {
                t.incr(from.as_bytes(), -1).await?;
                t.incr(to.as_bytes(), 1).await?;
                Ok::<_, Error>(())
            })
            .await;
    }

    /// What all accounts hold, and the lists once more.
    async fn last(&self) -> Transaction {
        loop {
            let (begin, txn) = (self.now(), self.client.begin());
            let looked = join_all((0..PLACES).map(|at| {
                let (txn, list, account) = (txn.clone(), self.list(at), account(at));
                async move {
                    let money = txn.incr(account.as_bytes(), 0).await?;
                    Ok::<_, Error>((money, (at as u64, elements(txn.get(list.as_bytes()).await?))))
                }
            }));
            let looked: Result<Vec<_>, _> = looked.await.into_iter().collect();
            let Ok(looked) = looked else { continue };
            let (money, reads): (Vec<i64>, Vec<_>) = looked.into_iter().unzip();
            txn.roll_back();
            assert_eq!(money.iter().sum::<i64>(), EACH * PLACES as i64, "money was lost or made");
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

/// Rounds until it is told to stop; how many transactions were committed, aborted and of unknown outcome.
async fn transact(client: Client, stop: Arc<AtomicBool>) -> [usize; 3] {
    let mut told = [0; 3];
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
        let hands =
            (0..HANDS).map(|hand| tokio::spawn(round.clone().work(Chance::from_seed(number * HANDS + hand))));
        let hands: Vec<_> = hands.collect();
        tokio::time::sleep(ROUND).await;
        round.stop.store(true, Ordering::Relaxed);
        let mut all: Vec<Transaction> = join_all(hands).await.into_iter().flat_map(Result::unwrap).collect();
        all.push(round.last().await);
        judge_transactions(&all).unwrap_or_else(|anomaly| panic!("round {number}: {anomaly:?}"));
        for transaction in all {
            told[transaction.outcome as usize] += 1;
        }
    }
    told
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn transactions_come_one_after_the_other_whatever_travels_and_dies() {
    if let Ok(program) = std::env::var("NODENOMAD_TRAVEL_PROGRAM") {
        MEASURED.set(program).unwrap();
    }
    let (seconds, (mut cluster, client)) = (seconds(), cluster("h,p").await);
    let open = client.txn(|t| async move {
        (0..PLACES).try_for_each(|at| t.put(account(at).as_bytes(), EACH.to_string()))
    });
    open.await.unwrap();
    let stop = Arc::new(AtomicBool::new(false));
    let (working, begin) = (tokio::spawn(transact(client.clone(), stop.clone())), Instant::now());
    let chance = Chance::from_seed(seconds);
    let mut traveller = Traveller { chance: chance.fork(), done: Done::new(), refused: Done::new() };
    let mut killed = 0;
    while begin.elapsed() < Duration::from_secs(seconds) && !working.is_finished() {
        traveller.one(&cluster);
        if chance.between(0, 8) == 0 {
            cluster.nodes[chance.between(0, NODES as u64) as usize].kill();
            tokio::time::sleep(KILLED_FOR).await;
            cluster.restart_all();
            cluster.wait_until_whole(&client, 3).await;
            killed += 1;
        }
    }
    stop.store(true, Ordering::Relaxed);
    let [committed, aborted, unknown] =
        working.await.unwrap_or_else(|why| panic!("{why}\n{}", cluster.logs()));
    println!("{seconds} s: {committed} committed, {aborted} aborted, {unknown} of unknown outcome");
    println!("{killed} nodes killed, {:?}; not done for now: {:?}", traveller.done, traveller.refused);
    assert!(committed as u64 > 10 * seconds, "{committed} are few");
    cluster.equal_digests(&client, END_LIMIT).await;
}
