//! A linearizability check for single-writer registers: records acknowledged writes and checks every later
//! read against them.
//!
//! Each key has one writer, which writes 1, 2, 3, ... and never repeats a number. A linearizable read must
//! therefore return at least the last number that was acknowledged before the read began, and at most the
//! last number that was attempted before the read ended.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use nodenomad_client::Client;
use nodenomad_client::ErrorOutcome;
use nodenomad_model::clock::time::Timestamp;
use nodenomad_net::rng::Rng;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use super::trace::Trace;

/// Allowed distance between a timestamp and true time, in milliseconds: the clock bound plus the clock skew.
const STAMP_BOUND_MS: u64 = 700;
/// How often paused writers check whether they may continue.
const PAUSE_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Number of keys per writer.
const KEYS: u64 = 6;

#[derive(Clone, Copy, Debug, Default)]
struct KeyState {
    acknowledged: u64,
    attempted: u64,
    stamp: Timestamp,
}

/// The record of writes, shared by all writers and readers of a simulation.
pub struct Ledger {
    known: RefCell<BTreeMap<String, KeyState>>,
    trace: Trace,
    begin: Instant,
    /// True time when the ledger was created, in milliseconds since the Unix epoch.
    begin_ms: u64,
    acknowledged: Cell<u64>,
    last_acknowledged: Cell<Instant>,
    stop: Cell<bool>,
    paused: Cell<bool>,
    pub value_bytes: Cell<usize>,
}

/// One client of the workload.
#[derive(Clone)]
pub struct Worker {
    pub client: Client,
    pub rng: Rng,
    pub name: String,
    /// The longest pause between two operations, in milliseconds.
    pub pause_ms: u64,
}

impl Ledger {
    pub fn new(begin_ms: u64) -> Rc<Ledger> {
        Rc::new(Ledger {
            known: RefCell::default(),
            trace: Trace::new(),
            begin: Instant::now(),
            begin_ms,
            acknowledged: Cell::new(0),
            last_acknowledged: Cell::new(Instant::now()),
            stop: Cell::new(false),
            paused: Cell::new(false),
            value_bytes: Cell::new(200),
        })
    }

    /// Starts `count` writers, which also read each other's keys.
    pub fn start(
        self: &Rc<Self>,
        client: &Client,
        rng: &Rng,
        count: u64,
        pause_ms: u64,
    ) -> Vec<JoinHandle<()>> {
        let worker = |writer: u64| Worker {
            client: client.clone(),
            rng: rng.fork(),
            // Two ledgers in one simulation use different keys.
            name: format!("writer-{}-{writer}", self.begin_ms % 1_000_000),
            pause_ms,
        };
        (0..count).map(|writer| tokio::task::spawn_local(self.clone().work(worker(writer)))).collect()
    }

    /// Stops the workers and waits for their operations in progress.
    pub async fn stop(&self, workers: Vec<JoinHandle<()>>) {
        self.stop.set(true);
        for worker in workers {
            worker.await.expect("writers do not panic");
        }
        self.stop.set(false);
    }

    /// Awaits `action` while no writer starts an operation.
    pub async fn while_paused<T>(&self, action: impl Future<Output = T>) -> T {
        self.paused.set(true);
        let output = action.await;
        self.paused.set(false);
        output
    }

    async fn work(self: Rc<Self>, worker: Worker) {
        while !self.stop.get() {
            if self.paused.get() {
                sleep(PAUSE_POLL_INTERVAL).await;
                continue;
            }
            match worker.rng.between(0, 4) {
                0 => drop(self.read_any(&worker).await),
                _ => drop(self.write(&worker).await),
            }
            if worker.pause_ms > 0 {
                sleep(Duration::from_millis(worker.rng.between(0, worker.pause_ms))).await;
            }
        }
    }

    /// Writes the next number to one of the worker's own keys. Returns whether the write was acknowledged.
    pub async fn write(&self, worker: &Worker) -> bool {
        let n = worker.rng.between(0, KEYS);
        // Spread over all shards.
        let letter = char::from(b'a' + (n * 26 / KEYS) as u8);
        self.write_key(worker, format!("{letter}/{}/{n}", worker.name)).await
    }

    pub async fn write_key(&self, worker: &Worker, key: String) -> bool {
        let number = {
            let mut known = self.known.borrow_mut();
            let known = known.entry(key.clone()).or_default();
            known.attempted += 1;
            known.attempted
        };
        let value = format!(
            "{number}:{}",
            "v".repeat(worker.rng.between(0, self.value_bytes.get() as u64 + 1) as usize)
        );
        let put = worker.client.put(key.as_bytes(), value.into_bytes()).await;
        let outcome = match &put {
            Ok(stamp) => {
                self.acknowledge(&key, number, *stamp);
                format!("done at {stamp}")
            }
            Err(error) => format!("{:?}", error.outcome()),
        };
        self.note(&format!("put {key} {number} {outcome}"));
        if let Err(error) = &put
            && error.outcome() == ErrorOutcome::Failed
        {
            let why = (error.exit_code(), error.cause());
            assert_eq!(why.0, 3, "a write may fail only with a timeout: {why:?}");
        }
        put.is_ok()
    }

    fn acknowledge(&self, key: &str, number: u64, stamp: Timestamp) {
        let mut known = self.known.borrow_mut();
        let known = known.get_mut(key).expect("the write was recorded as attempted");
        assert!(stamp > known.stamp, "timestamps of {key} must increase: {stamp} after {}", known.stamp);
        let now_ms = self.begin_ms + self.begin.elapsed().as_millis() as u64;
        assert!(
            stamp.ms() <= now_ms + STAMP_BOUND_MS,
            "the timestamp of {key} is {} ms ahead",
            stamp.ms() - now_ms
        );
        (known.acknowledged, known.stamp) = (number, stamp);
        self.acknowledged.set(self.acknowledged.get() + 1);
        self.last_acknowledged.set(Instant::now());
    }

    async fn read_any(&self, worker: &Worker) -> bool {
        if self.known.borrow().is_empty() {
            return false;
        }
        let key = self.any_key(&worker.rng);
        self.read(&worker.client, &key).await
    }

    /// Returns a random key among those written.
    pub fn any_key(&self, rng: &Rng) -> String {
        let known = self.known.borrow();
        let n = rng.between(0, known.len() as u64) as usize;
        known.keys().nth(n).expect("the index is in range").clone()
    }

    /// Reads a key linearizably and checks the result. Returns whether the read succeeded.
    pub async fn read(&self, client: &Client, key: &str) -> bool {
        let floor = self.known.borrow()[key].acknowledged;
        let begin = self.begin.elapsed();
        let result = client.get(key.as_bytes()).await;
        let attempted = self.known.borrow()[key].attempted;
        let found = match &result {
            Ok(None) => Some(0),
            Ok(Some(value)) => {
                let text = std::str::from_utf8(&value.value).unwrap();
                Some(text.split(':').next().unwrap().parse::<u64>().unwrap())
            }
            Err(_) => None,
        };
        self.note(&format!("get {key} {found:?}"));
        let Some(found) = found else { return false };
        let during = format!("from {begin:?} to {:?}", self.begin.elapsed());
        assert!(
            found >= floor,
            "{key}, read {during}: {floor} was acknowledged earlier, but the read returned {found}"
        );
        assert!(found <= attempted, "{key}, read {during}: {found} was never written");
        true
    }

    /// Reads and checks every key. Every key must be readable.
    pub async fn verify(&self, client: &Client) {
        let keys: Vec<String> = self.known.borrow().keys().cloned().collect();
        for key in keys {
            let mut answered = self.read(client, &key).await;
            for _ in 0..3 {
                answered = answered || self.read(client, &key).await;
            }
            assert!(answered, "cannot read {key}");
        }
    }

    pub fn acknowledged(&self) -> u64 {
        self.acknowledged.get()
    }

    /// Returns the time since the last acknowledged write.
    pub fn time_since_last_ack(&self) -> Duration {
        self.last_acknowledged.get().elapsed()
    }

    /// Waits until `more` further writes have been acknowledged. Returns the time that this took.
    pub async fn wait_for(&self, more: u64, limit: Duration) -> Duration {
        let (begin, target) = (Instant::now(), self.acknowledged() + more);
        while self.acknowledged() < target {
            assert!(begin.elapsed() < limit, "fewer than {more} writes in {limit:?}");
            sleep(Duration::from_millis(5)).await;
        }
        begin.elapsed()
    }

    /// Adds a line to the trace.
    pub fn note(&self, line: &str) {
        self.trace.note(line);
    }

    /// Returns the first error that a writer received, if any.
    pub fn first_error(&self) -> Option<String> {
        let errors = [ErrorOutcome::Failed, ErrorOutcome::Unknown].map(|outcome| format!(" {outcome:?}"));
        let trace = self.trace();
        let first = trace.lines().find(|line| errors.iter().any(|error| line.ends_with(error.as_str())));
        first.map(str::to_owned)
    }

    /// Returns the trace so far.
    pub fn trace(&self) -> String {
        self.trace.text()
    }
}
