//! A workload of multi-key transactions across the whole cluster: list appends, bank transfers and bounded additions.
//!
//! | check | property |
//! |---|---|
//! | *accounts* | at every timestamp, the balances sum to the initial total |
//! | *stock* | at every timestamp, each stock is within its bounds, and the stocks sum to the initial total; each committed addition has taken effect once, and no refused one has |
//! | *serializable* | one serial order explains all reads of the lists, and agrees with the real-time order of requests and responses ([`check_transactions`]) |

use std::cell::{Cell, RefCell};
use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use nodenomad_client::{Client, Reading};
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::reports::history_checker::{self, check_transactions};
use nodenomad_model::shard::evaluate::committed_at;
use nodenomad_model::wire::{self, Refusal, outcome};
use nodenomad_net::rng::Rng;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::World;
use super::wire_client::{WireClient, is_applied, key, put, unchanged};

/// Key prefixes that cover all initial shards.
const LETTERS: [&str; 6] = ["a", "e", "j", "n", "r", "z"];
/// The initial balance of each account.
const INITIAL_BALANCE: i64 = 100;
/// The initial value of each stock. It stays between 0 and twice this value, so additions often meet a bound.
const INITIAL_STOCK: i64 = 2;
/// Counts the commits that move stock.
const MOVES: &str = "n/moves";
/// The longest pause of a client, in milliseconds.
const PAUSE_MS: u64 = 60;

/// The state that all clients of the workload share, including the recorded history.
pub struct TxnWorkload {
    begin: Instant,
    /// Chooses the timestamps of reads.
    client: Client,
    stop: Cell<bool>,
    next: Cell<u64>,
    pub transfers: Cell<u64>,
    /// The least and the greatest number of moves of stock that can have committed.
    moves: Cell<(i64, i64)>,
    history: RefCell<Vec<history_checker::Transaction>>,
}

struct Worker {
    work: Rc<TxnWorkload>,
    client: WireClient,
    rng: Rng,
}

/// The outcomes of all transactions.
#[derive(Debug)]
pub struct TxnSummary {
    pub transfers: u64,
    pub committed: usize,
    pub aborted: usize,
    pub unknown: usize,
}

impl TxnSummary {
    /// Returns the number of committed transactions.
    pub fn count(&self) -> usize {
        self.transfers as usize + self.committed
    }
}

impl TxnWorkload {
    /// Opens the accounts and starts the clients.
    pub async fn start(world: &Rc<World>, workers: u32) -> (Rc<TxnWorkload>, Vec<JoinHandle<()>>) {
        let work = Rc::new(TxnWorkload {
            begin: world.begin,
            client: world.client("timestamps").await,
            stop: Cell::new(false),
            next: Cell::new(0),
            transfers: Cell::new(0),
            moves: Cell::default(),
            history: RefCell::default(),
        });
        let first = work.worker(world, "first");
        while !first.open_accounts().await {}
        let worker = |n| {
            let worker = work.worker(world, &format!("hand-{n}"));
            tokio::task::spawn_local(worker.run())
        };
        (work.clone(), (0..workers).map(worker).collect())
    }

    fn worker(self: &Rc<Self>, world: &Rc<World>, name: &str) -> Worker {
        Worker { work: self.clone(), client: WireClient::new(world, name), rng: world.rng.fork() }
    }

    /// Stops the clients, reads all keys once more, and checks the history.
    pub async fn stop(self: &Rc<Self>, world: &Rc<World>, tasks: Vec<JoinHandle<()>>) -> TxnSummary {
        self.stop.set(true);
        for one in tasks {
            one.await.expect("clients do not panic");
        }
        let last = self.worker(world, "last");
        while !(last.check_total().await && last.read_lists(&LETTERS).await.is_some()) {}
        while !last.check_stock().await {}
        let counted = last.client.get(MOVES, 0).await.expect("the latest value is retained");
        let (moves, (least, most)) = (counted.map_or(0, |value| number(Some(value))), self.moves.get());
        assert!(
            (least..=most).contains(&moves),
            "stock: {moves} moves took effect, instead of {least} to {most}"
        );
        let history = self.history.borrow();
        if let Err(anomaly) = check_transactions(&history) {
            let named = match &anomaly {
                history_checker::Anomaly::Circle { transactions, .. } => transactions.as_slice(),
                _ => &[],
            };
            let named: Vec<_> = named.iter().map(|n| &history[*n]).collect();
            panic!("serializable: {anomaly:?}: {named:#?}");
        }
        let count = |outcome| history.iter().filter(|txn| txn.outcome == outcome).count();
        TxnSummary {
            transfers: self.transfers.get(),
            committed: count(history_checker::Outcome::Committed),
            aborted: count(history_checker::Outcome::Aborted),
            unknown: count(history_checker::Outcome::Unknown),
        }
    }

    fn now(&self) -> u64 {
        self.begin.elapsed().as_nanos() as u64
    }
}

fn account(letter: &str) -> String {
    format!("{letter}/account")
}

fn stock(letter: &str) -> String {
    format!("{letter}/stock")
}

fn add(name: &str, increment: wire::Increment) -> wire::Operation {
    wire::Operation { change: Some(wire::operation::Change::Increment(increment)), ..put(name, "") }
}

fn is_expired(outcome: &wire::Outcome) -> bool {
    matches!(&outcome.kind, Some(outcome::Kind::Refused(refused)) if refused.reason() == Refusal::Forgotten)
}

fn list(letter: &str) -> String {
    format!("{letter}/list")
}

fn number(found: Option<Bytes>) -> i64 {
    std::str::from_utf8(&found.expect("every account exists")).unwrap().parse().unwrap()
}

/// Encodes a list as its length followed by its elements. Other workloads that read all keys expect a leading
/// number.
fn encode_list(list: &[u64]) -> String {
    let elements: Vec<String> = list.iter().map(u64::to_string).collect();
    format!("{}:{}", list.len(), elements.join(","))
}

fn elements(found: Option<&Bytes>) -> Vec<u64> {
    let text = found.map(|value| std::str::from_utf8(value).expect("only text was written"));
    let elements = text.and_then(|text| text.split_once(':')).map(|(_, elements)| elements);
    elements.into_iter().flat_map(|all| all.split(',')).map(|one| one.parse().expect("a number")).collect()
}

impl Worker {
    async fn run(self) {
        while !self.work.stop.get() {
            match self.rng.between(0, 125) {
                0..40 => self.append().await,
                40..50 => _ = self.read_lists(&self.random_letters(4)).await,
                50..90 => self.transfer().await,
                90..100 => _ = self.check_total().await,
                100..120 => self.move_stock().await,
                _ => _ = self.check_stock().await,
            }
            sleep(Duration::from_millis(self.rng.between(0, PAUSE_MS))).await;
        }
    }

    /// Returns between one and `most` distinct random letters.
    fn random_letters(&self, most: u64) -> Vec<&'static str> {
        let (first, count) = (self.rng.between(0, LETTERS.len() as u64), self.rng.between(1, most + 1));
        // A step that is coprime to the number of letters visits each of them.
        let step = if self.rng.between(0, 2) == 0 { 1 } else { 5 };
        (0..count).map(|n| LETTERS[((first + n * step) % LETTERS.len() as u64) as usize]).collect()
    }

    async fn open_accounts(&self) -> bool {
        let mut then = LETTERS.map(|letter| put(&account(letter), &INITIAL_BALANCE.to_string())).to_vec();
        then.extend(LETTERS.map(|letter| put(&stock(letter), &INITIAL_STOCK.to_string())));
        let begin = self.client.snapshot().await;
        is_applied(&self.client.commit(begin, wire::Transaction { then, ..Default::default() }).await)
    }

    /// Returns a timestamp, and the values of the keys at that timestamp.
    async fn read(&self, names: &[String]) -> Option<(u64, Vec<Option<Bytes>>)> {
        if let Some(read) = self.read_from_first_key(names).await {
            return Some(read);
        }
        let at = self.client.snapshot().await;
        let mut values = Vec::new();
        for name in names {
            values.push(self.client.get(name, at).await?);
        }
        Some((at, values))
    }

    /// Lets the first read choose the timestamp. Every third snapshot is partial even if all shards are available.
    async fn read_from_first_key(&self, names: &[String]) -> Option<(u64, Vec<Option<Bytes>>)> {
        let client = &self.work.client;
        let ranges: Vec<KeyRange> = names.iter().map(|name| KeyRange::of(&key(name))).collect();
        let (mut at, is_partial) = match self.rng.between(0, 3) {
            0 => (client.fresh_snapshot_of(&ranges[..1]).await.ok()?.at(), true),
            _ => client.first_timestamp(&ranges[..1]).await.map(|first| (first.at, first.is_partial)).ok()?,
        };
        let mut values = Vec::new();
        for (n, name) in names.iter().enumerate() {
            if is_partial && n > 0 {
                let [earlier, next] = [&ranges[..n], &ranges[n..=n]]
                    .map(|some| BTreeSet::from_iter(some.iter().cloned().map(Reading::from)));
                at = client.extend_snapshot(at, &earlier, &next).await.ok()??;
            }
            values.push(self.client.get(name, at.0).await?);
        }
        Some((at.0, values))
    }

    /// Checks the sum of all balances at one snapshot. Returns false if the snapshot has expired.
    async fn check_total(&self) -> bool {
        let Some((at, balances)) = self.read(&LETTERS.map(account)).await else { return false };
        let sum: i64 = balances.into_iter().map(number).sum();
        assert_eq!(sum, INITIAL_BALANCE * LETTERS.len() as i64, "accounts: wrong total at {at}");
        true
    }

    /// Checks all stocks at one snapshot. Returns false if the snapshot has expired.
    async fn check_stock(&self) -> bool {
        let Some((at, found)) = self.read(&LETTERS.map(stock)).await else { return false };
        let stocks: Vec<i64> = found.into_iter().map(number).collect();
        let is_valid = stocks.iter().all(|stock| (0..=2 * INITIAL_STOCK).contains(stock))
            && stocks.iter().sum::<i64>() == INITIAL_STOCK * LETTERS.len() as i64;
        assert!(is_valid, "stock: {stocks:?} at {at}");
        true
    }

    /// Takes from the first stock and adds 1 to each of the others, without a read.
    async fn move_stock(&self) {
        let letters = self.random_letters(3);
        let change = |(n, letter): (usize, &&str)| {
            let by = if n == 0 { 1 - letters.len() as i64 } else { 1 };
            add(&stock(letter), wire::Increment::within(by, 0..=2 * INITIAL_STOCK))
        };
        let then = letters.iter().enumerate().map(change).chain([add(MOVES, wire::Increment::within(1, ..))]);
        let transaction = wire::Transaction { then: then.collect(), ..Default::default() };
        let outcome = self.client.commit(self.client.snapshot().await, transaction).await;
        let (done, (least, most)) = (i64::from(is_applied(&outcome)), self.work.moves.get());
        self.work.moves.set((least + done, most + done + i64::from(is_expired(&outcome))));
    }

    async fn transfer(&self) {
        let letters = self.random_letters(3);
        let snapshot = self.client.snapshot().await;
        let (mut relies_on, mut then) = (Vec::new(), Vec::new());
        for (n, letter) in letters.iter().enumerate() {
            let name = account(letter);
            let Some(found) = self.client.get(&name, snapshot).await else { return };
            // The first account pays 1 to each of the others.
            let change = if n == 0 { 1 - letters.len() as i64 } else { 1 };
            relies_on.push(unchanged(&name));
            then.push(put(&name, &(number(found) + change).to_string()));
        }
        let transaction = wire::Transaction { snapshot, relies_on, then, ..Default::default() };
        let is_done = is_applied(&self.client.commit(snapshot, transaction).await);
        self.work.transfers.set(self.work.transfers.get() + u64::from(is_done));
    }

    /// Reads some lists at one snapshot and records the result.
    async fn read_lists(&self, letters: &[&str]) -> Option<()> {
        let begin = self.work.now();
        let (_, reads) = self.lists(letters).await?;
        self.record(begin, history_checker::Outcome::Committed, reads, Vec::new());
        Some(())
    }

    /// Returns a snapshot timestamp and the contents of the lists at that timestamp.
    async fn lists(&self, letters: &[&str]) -> Option<(u64, Vec<(u64, Vec<u64>)>)> {
        let names: Vec<String> = letters.iter().copied().map(list).collect();
        let (snapshot, values) = self.read(&names).await?;
        let mut reads = Vec::new();
        for (letter, found) in letters.iter().zip(values) {
            reads.push((u64::from(letter.as_bytes()[0]), elements(found.as_ref())));
        }
        Some((snapshot, reads))
    }

    /// Reads some lists, and appends to the first and sometimes to the second.
    async fn append(&self) {
        let (letters, begin) = (self.random_letters(4), self.work.now());
        let Some((snapshot, reads)) = self.lists(&letters).await else { return };
        let relies_on = letters.iter().map(|letter| unchanged(&list(letter))).collect();
        let (mut then, mut appends) = (Vec::new(), Vec::new());
        let most = self.rng.between(1, 3) as usize;
        for (letter, (number, read)) in letters.iter().zip(&reads).take(most) {
            self.work.next.set(self.work.next.get() + 1);
            let element = self.work.next.get();
            then.push(put(&list(letter), &encode_list(&[&read[..], &[element]].concat())));
            appends.push((*number, element));
        }
        let transaction = wire::Transaction { snapshot, relies_on, then, ..Default::default() };
        let outcome = self.client.commit(snapshot, transaction).await;
        let recorded = match committed_at(&outcome) {
            Some(_) => history_checker::Outcome::Committed,
            None if is_expired(&outcome) => history_checker::Outcome::Unknown,
            None => history_checker::Outcome::Aborted,
        };
        self.record(begin, recorded, reads, appends);
    }

    fn record(
        &self,
        begin: u64,
        outcome: history_checker::Outcome,
        reads: Vec<(u64, Vec<u64>)>,
        appends: Vec<(u64, u64)>,
    ) {
        let end = self.work.now();
        self.work.history.borrow_mut().push(history_checker::Transaction {
            begin,
            end,
            outcome,
            reads,
            appends,
        });
    }
}
