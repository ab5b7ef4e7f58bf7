//! A workload of single-key operations on registers and counters, whose histories are checked for
//! linearizability.
//!
//! Each operation has one of three outcomes: succeeded, failed (nothing changed, so it is not added to the
//! history) or unknown. The workload never retries an operation, although the client library may retry
//! internally. No value is written twice, so each value identifies its write.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_util::TryStreamExt;
use futures_util::future::join_all;
use nodenomad_client::{Cas, Client, Error, ErrorOutcome, Expected, RangeQuery, Value};
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::reports::history_checker::{
    Action, CasOutcome, Operation, Verdict, check_linearizability,
};
use nodenomad_net::rng::Rng;
use nodenomad_simulation::World;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

/// Number of register keys. They are few, to cause contention, and are spread over all shards.
const REGISTERS: u64 = 9;
/// Number of counter keys.
const COUNTERS: u64 = 3;
/// Number of counters that a burst uses at once. It exceeds the operations that a client sends alone.
const BURST_COUNTERS: u32 = 14;
/// Maximum pause between bursts, in milliseconds.
const BURST_PAUSE_MS: u64 = 800;
/// Percentage of operations that are reads.
const READ_PERCENT: u64 = 35;
/// Maximum pause between a client's operations, in milliseconds.
const PAUSE_MS: u64 = 60;
/// Maximum padding of a value, in bytes. Every third value uses the larger limit, so that it can span more
/// than two sectors.
const FILLER_MAX: u64 = 900;
const LARGE_FILLER_MAX: u64 = 4000;

/// The operation histories of all clients of a run.
pub struct RegisterWorkload {
    world: Rc<World>,
    begin: Instant,
    histories: RefCell<BTreeMap<String, Vec<Operation>>>,
    next_value: Cell<u64>,
    pub done: Cell<u64>,
    pub failed: Cell<u64>,
    pub unknown: Cell<u64>,
    stop: Cell<bool>,
    /// Each round has its own keys, so that delayed writes from the previous round do no harm.
    round: Cell<u64>,
}

/// One client.
struct Worker {
    workload: Rc<RegisterWorkload>,
    client: Client,
    number: u32,
    rng: Rng,
    /// The value that this client last saw in each register.
    seen: BTreeMap<String, Option<u64>>,
}

impl RegisterWorkload {
    pub fn new(world: &Rc<World>) -> Rc<RegisterWorkload> {
        Rc::new(RegisterWorkload {
            world: world.clone(),
            begin: Instant::now(),
            histories: RefCell::default(),
            next_value: Cell::new(0),
            done: Cell::new(0),
            failed: Cell::new(0),
            unknown: Cell::new(0),
            stop: Cell::new(false),
            round: Cell::new(1),
        })
    }

    /// Starts `count` clients, each with its own session.
    pub async fn start(self: &Rc<Self>, count: u32) -> Vec<JoinHandle<()>> {
        self.stop.set(false);
        let mut tasks = Vec::new();
        for number in 0..count {
            let client = self.world.client(&format!("worker-{number}")).await;
            let (workload, rng) = (self.clone(), self.world.rng.fork());
            let worker = Worker { workload, client, number, rng, seen: BTreeMap::new() };
            tasks.push(tokio::task::spawn_local(worker.run()));
        }
        tasks
    }

    /// Starts one more client, which increments or reads neighbouring counters in bursts, so that they share requests.
    pub async fn start_bursts(self: &Rc<Self>) -> JoinHandle<()> {
        let client = self.world.client("bursts").await;
        let worker = |n: u32| Worker {
            workload: self.clone(),
            client: client.clone(),
            number: 1000 + n,
            rng: self.world.rng.fork(),
            seen: BTreeMap::new(),
        };
        let mut workers: Vec<Worker> = (0..BURST_COUNTERS).map(worker).collect();
        let workload = self.clone();
        let rng = self.world.rng.fork();
        tokio::task::spawn_local(async move {
            while !workload.stop.get() {
                let burst = workers.iter_mut().zip(workload.burst_counters());
                if rng.between(0, 100) < READ_PERCENT {
                    join_all(burst.map(|(worker, key)| worker.get(key))).await;
                } else {
                    join_all(burst.map(|(worker, key)| worker.incr(key))).await;
                }
                sleep(Duration::from_millis(rng.between(0, BURST_PAUSE_MS))).await;
            }
        })
    }

    /// Stops the clients and waits for the operations in progress.
    pub async fn stop(&self, tasks: Vec<JoinHandle<()>>) {
        self.stop.set(true);
        for one in tasks {
            one.await.expect("clients do not panic");
        }
    }

    /// Reads every key once more. All reads must succeed.
    pub async fn read_all(self: &Rc<Self>) {
        let client = self.world.client("reader").await;
        let (workload, rng) = (self.clone(), self.world.rng.fork());
        let mut worker = Worker { workload, client, number: u32::MAX, rng, seen: BTreeMap::new() };
        let failed = self.failed.get();
        let used = self.burst_counters().filter(|key| self.histories.borrow().contains_key(key));
        for key in self.registers().chain(self.counters()).chain(used) {
            worker.get(key).await;
        }
        worker.scan().await;
        assert_eq!(self.failed.get(), failed, "every key must be readable at the end");
    }

    /// Checks all histories with [`check_histories`].
    pub fn check(&self) -> (usize, usize) {
        check_histories(&self.histories.borrow())
    }

    /// Switches to new keys and discards the histories.
    pub fn reset(&self) {
        self.histories.take();
        self.round.set(self.round.get() + 1);
    }

    fn now(&self) -> u64 {
        self.begin.elapsed().as_nanos() as u64
    }

    /// Returns the register keys of the current round.
    fn registers(&self) -> impl Iterator<Item = String> + use<> {
        let round = self.round.get();
        (0..REGISTERS)
            .map(move |n| format!("{}/register-{round}", char::from(b'a' + (n * 26 / REGISTERS) as u8)))
    }

    fn burst_counters(&self) -> impl Iterator<Item = String> + use<> {
        let round = self.round.get();
        (0..BURST_COUNTERS).map(move |n| format!("i/burst-{round}-{n}"))
    }

    fn counters(&self) -> impl Iterator<Item = String> + use<> {
        let round = self.round.get();
        (0..COUNTERS)
            .map(move |n| format!("{}/counter-{round}", char::from(b'a' + (n * 26 / COUNTERS) as u8)))
    }
}

/// Checks each key's history for linearizability. Returns the number of operations, and the number of keys
/// for which the check was inconclusive.
pub fn check_histories(histories: &BTreeMap<String, Vec<Operation>>) -> (usize, usize) {
    let (mut operations, mut undecided) = (0, 0);
    for (key, history) in histories {
        operations += history.len();
        match check_linearizability(history) {
            Verdict::Linearizable => {}
            Verdict::Undecided => undecided += 1,
            Verdict::Impossible { operation, state } => {
                let violation = history[operation];
                let near = |other: &&Operation| {
                    other.end.is_none_or(|end| end + 2_000_000_000 > violation.begin)
                        && other.begin < violation.end.unwrap_or(u64::MAX)
                };
                let around: Vec<_> = history.iter().filter(near).collect();
                panic!(
                    "linearizability: no ordering explains {violation:?} on {key}; in the best ordering the key held {state:?}; \
                     nearby operations:\n{around:#?}"
                );
            }
        }
    }
    (operations, undecided)
}

/// Returns a range that covers all keys that the workloads write.
fn all_keys() -> KeyRange {
    KeyRange { start: Key::from_name(b"a").expect("a key"), end: Some(Key::from_name(b"~").expect("a key")) }
}

/// Deletes all keys of the workloads.
pub async fn delete_all(client: &Client) {
    let rows: Result<Vec<_>, Error> = client.range(RangeQuery::new(all_keys())).try_collect().await;
    for row in rows.unwrap_or_else(|error| panic!("cannot scan the keys at the end: {error}")) {
        let deleted = client.delete(&row.key).await;
        deleted.unwrap_or_else(|error| panic!("cannot delete {:?} at the end: {error}", row.key));
    }
}

fn value_bytes(value: u64) -> Vec<u8> {
    let most = if value.is_multiple_of(3) { LARGE_FILLER_MAX } else { FILLER_MAX };
    format!("{value}:{}", "v".repeat((value.wrapping_mul(7919) % most) as usize)).into_bytes()
}

fn number_of(value: &[u8]) -> u64 {
    let text = std::str::from_utf8(value).expect("only text was written");
    text.split(':').next().and_then(|number| number.parse().ok()).expect("the value starts with a number")
}

impl Worker {
    async fn run(mut self) {
        while !self.workload.stop.get() {
            let register = self
                .workload
                .registers()
                .nth(self.rng.between(0, REGISTERS) as usize)
                .expect("the index is in range");
            // Some clients only read, so they do not learn about a new leader from failed writes.
            let kinds = if self.number % 3 == 2 { READ_PERCENT } else { 100 };
            match self.rng.between(0, kinds) {
                0..READ_PERCENT => self.get(register).await,
                READ_PERCENT..60 => self.put(register).await,
                60..75 => self.cas(register).await,
                75..80 => self.delete(register).await,
                80..95 => {
                    let n = self.rng.between(0, COUNTERS) as usize;
                    self.incr(self.workload.counters().nth(n).expect("the index is in range")).await;
                }
                _ => self.scan().await,
            }
            sleep(Duration::from_millis(self.rng.between(0, PAUSE_MS))).await;
        }
    }

    async fn get(&mut self, key: String) {
        let begin = self.workload.now();
        let got = self.client.get(key.as_bytes()).await;
        let found = got.map(|found| self.observe(&key, found));
        self.record_outcome(key, begin, found, |found| Action::Get { found }, None);
    }

    async fn put(&mut self, key: String) {
        let (value, begin) = (self.next_value(), self.workload.now());
        let put = self.client.put(key.as_bytes(), value_bytes(value)).await;
        self.record_outcome(key, begin, put, |_| Action::Put { value }, Some(Action::Put { value }));
    }

    async fn delete(&mut self, key: String) {
        let begin = self.workload.now();
        let deleted = self.client.delete(key.as_bytes()).await;
        let action = |existed| Action::Delete { existed };
        self.record_outcome(key, begin, deleted, |existed| action(Some(existed)), Some(action(None)));
    }

    async fn cas(&mut self, key: String) {
        let expected = self.seen.get(&key).copied().flatten();
        let condition = expected.map_or(Expected::Absent, |value| Expected::Value(value_bytes(value).into()));
        let (value, begin) = (self.next_value(), self.workload.now());
        let swapped = self.client.cas(key.as_bytes(), condition, value_bytes(value)).await;
        let action = |outcome| Action::Cas { expected, value, told: outcome };
        let outcome = swapped.map(|swapped| match swapped {
            Cas::Done { .. } => CasOutcome::Done,
            Cas::Failed { found } => CasOutcome::Failed { found: self.observe(&key, found) },
        });
        self.record_outcome(key, begin, outcome, action, Some(action(CasOutcome::Unknown)));
    }

    async fn incr(&mut self, key: String) {
        let (by, begin) = (1 + self.rng.between(0, 3) as i64, self.workload.now());
        let counted = self.client.incr(key.as_bytes(), by).await;
        let action = |sum| Action::Incr { by, sum };
        self.record_outcome(key, begin, counted, |sum| action(Some(sum)), Some(action(None)));
    }

    /// Scans all keys, and records a read of each: its value, or its absence.
    async fn scan(&mut self) {
        let begin = self.workload.now();
        let rows: Result<Vec<_>, Error> = self.client.range(RangeQuery::new(all_keys())).try_collect().await;
        let rows = rows.map(|rows| {
            rows.iter().map(|row| (row.key.to_vec(), number_of(&row.value))).collect::<BTreeMap<_, _>>()
        });
        match rows {
            Err(error) => self.record_outcome(
                String::new(),
                begin,
                Err::<(), _>(error),
                |()| Action::Get { found: None },
                None,
            ),
            Ok(rows) => {
                for key in self.workload.registers().chain(self.workload.counters()) {
                    let found = rows.get(key.as_bytes()).copied();
                    self.record_outcome(key, begin, Ok(()), |()| Action::Get { found }, None);
                }
            }
        }
    }

    fn next_value(&self) -> u64 {
        self.workload.next_value.set(self.workload.next_value.get() + 1);
        self.workload.next_value.get()
    }

    fn observe(&mut self, key: &str, found: Option<Value>) -> Option<u64> {
        let found = found.map(|found| number_of(&found.value));
        self.seen.insert(key.to_owned(), found);
        found
    }

    /// Records the outcome of an operation. `unknown` is the action that may have taken effect if the outcome
    /// is unknown.
    fn record_outcome<T>(
        &self,
        key: String,
        begin: u64,
        result: Result<T, Error>,
        action: impl FnOnce(T) -> Action,
        unknown: Option<Action>,
    ) {
        let workload = &self.workload;
        let (action, end) = match result {
            Ok(result) => {
                workload.done.set(workload.done.get() + 1);
                (action(result), Some(workload.now()))
            }
            Err(error) => {
                let is_unknown = error.outcome() == ErrorOutcome::Unknown;
                let count = if is_unknown { &workload.unknown } else { &workload.failed };
                count.set(count.get() + 1);
                workload.world.trace.note(&format!("{} {key} {:?}", self.number, error.outcome()));
                let Some(action) = unknown.filter(|_| is_unknown) else { return };
                (action, None)
            }
        };
        workload.world.trace.note(&format!("{} {key} {action:?}", self.number));
        let operation = Operation { client: self.number, begin, end, action };
        workload.histories.borrow_mut().entry(key).or_default().push(operation);
    }
}
