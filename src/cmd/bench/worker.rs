//! One benchmark client, which executes operations sequentially and validates each response.
//!
//! Every value read is validated against its key. With a ledger, a linearizable read counts as incorrect if
//! it is older than a write that was acknowledged before the read began. A worker does not retry; the client
//! library retries within a call.

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use futures_util::StreamExt;
use nodenomad_client::{
    Cas, Client, Consistency, Error, ErrorOutcome, Expected, RangeQuery, ReadOptions, Row, Value, Watch,
};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::reports::history_checker::{Action, CasOutcome};
use nodenomad_net::rng::Rng;
use parking_lot::Mutex;

use crate::bench::available::AvailableWrites;
use crate::bench::history::{self, History};
use crate::bench::key_chooser::{InsertFrontier, KeyChooser};
use crate::bench::keys::{KeyFamily, KeySpace};
use crate::bench::ledger::Ledger;
use crate::bench::pacer::Pacer;
use crate::bench::tally::{OpOutcome, Tally};
use crate::bench::value::{self, ValueGenerator, WriteId};
use crate::bench::workload::{OpKind, Workload};
use crate::bench::zipfian::ExactZipfian;

/// Delay after a failed operation, to avoid flooding an unavailable cluster.
const FAILURE_BACKOFF: Duration = Duration::from_millis(10);

/// The state shared by all clients of a run.
pub struct RunState {
    pub workload: Workload,
    pub keys: KeySpace,
    /// Number of keys to choose from.
    pub key_count: u64,
    pub values: ValueGenerator,
    pub inserts: InsertFrontier,
    /// True if all keys that can be chosen were loaded.
    pub loaded: bool,
    pub pacer: Pacer,
    pub read_options: ReadOptions,
    pub scan_length: u64,
    /// Present in verified runs and for workloads that need it.
    pub ledger: Option<Ledger>,
    /// Present in runs with `--check`.
    pub history: Option<History>,
    /// Present if the prefix has `writes=available`.
    pub available: Option<AvailableWrites>,
    pub run: u32,
    pub live: LiveCounters,
    /// The key distribution from `--zipf`, which overrides the workload's own.
    pub skewed: Option<ExactZipfian>,
}

/// Running totals for the whole run, including the warm-up.
#[derive(Default)]
pub struct LiveCounters {
    pub completed: AtomicU64,
    pub failed: AtomicU64,
    /// The number of incorrect responses, and a description of the first.
    wrong: Mutex<(u64, Option<String>)>,
}

/// One benchmark client.
pub struct Worker {
    pub(super) client: Client,
    pub(super) shared: Arc<RunState>,
    pub(super) rng: Rng,
    chooser: KeyChooser,
    pub(super) name: Vec<u8>,
    origin: WriteId,
    /// The value that this client last saw in each key. Used only with `--check`.
    last_seen: HashMap<u64, WriteId>,
    /// The watch on this client's own key.
    pub(super) watch: Option<Watch>,
}

impl RunState {
    /// Returns true if the ledger or the history has reached its limit.
    pub fn is_full(&self) -> bool {
        self.ledger.as_ref().is_some_and(Ledger::is_full)
            || self.history.as_ref().is_some_and(History::is_full)
    }
}

impl LiveCounters {
    /// Returns the number of incorrect responses, and a description of the first.
    pub fn wrong(&self) -> (u64, Option<String>) {
        self.wrong.lock().clone()
    }

    fn record_incorrect(&self, what: &str) {
        let mut wrong = self.wrong.lock();
        wrong.0 += 1;
        wrong.1.get_or_insert_with(|| what.to_owned());
    }
}

impl Worker {
    /// Creates a worker. `writer` is its index among the clients of the run.
    pub fn new(client: Client, shared: Arc<RunState>, rng: Rng, writer: u16) -> Worker {
        let chooser = match &shared.skewed {
            Some(skewed) => KeyChooser::Skewed(skewed.clone()),
            None => KeyChooser::new(shared.workload.distribution(), shared.key_count),
        };
        let origin = WriteId { run: shared.run, writer, sequence: 0 };
        let (name, held) = (Vec::new(), HashMap::new());
        Worker { client, shared, rng, chooser, name, origin, last_seen: held, watch: None }
    }

    /// Executes operations until the run ends.
    pub async fn run(mut self) -> Tally {
        let (mut tally, shared) = (Tally::default(), Arc::clone(&self.shared));
        while let Some(started) = shared.pacer.next().await {
            let kind = shared.workload.choose(&self.rng);
            let outcome = self.execute(kind).await;
            let (took, completed) = (started.elapsed(), outcome.is_completed());
            let live = if completed { &shared.live.completed } else { &shared.live.failed };
            live.fetch_add(1, Ordering::Relaxed);
            if let Some(after) = shared.pacer.measured_after(started) {
                tally.record(kind, outcome, after, took);
            }
            if shared.is_full() {
                shared.pacer.stop();
            }
            if !completed && !shared.pacer.is_open_loop() {
                tokio::time::sleep(FAILURE_BACKOFF).await;
            }
        }
        tally
    }

    async fn execute(&mut self, kind: OpKind) -> OpOutcome {
        if kind == OpKind::Insert {
            return self.insert().await;
        }
        let key = self.chooser.key(&self.shared.inserts, &self.rng);
        let outcome = match kind {
            OpKind::Get => self.get(key).await,
            OpKind::Put => self.put(key).await,
            OpKind::Cas => self.cas(key).await,
            OpKind::Incr => self.incr(key).await,
            OpKind::Scan => self.scan(key).await,
            OpKind::Rmw => match self.get(key).await {
                Ok(()) => self.put(key).await,
                failed => failed,
            },
            OpKind::Txn => self.transact(key).await,
            OpKind::Watch => self.put_and_await_event(u64::from(self.origin.writer)).await,
            OpKind::Transfer => {
                let other = self.chooser.key(&self.shared.inserts, &self.rng);
                self.transfer(key, other).await
            }
            OpKind::Insert => unreachable!("inserts are handled above"),
        };
        outcome.err().unwrap_or(OpOutcome::Done)
    }

    async fn insert(&mut self) -> OpOutcome {
        let key = self.shared.inserts.next();
        match self.put(key).await {
            Ok(()) => {
                self.shared.inserts.mark_inserted(key);
                OpOutcome::Done
            }
            Err(outcome) => {
                self.shared.inserts.mark_failed(key);
                outcome
            }
        }
    }

    async fn get(&mut self, key: u64) -> Result<(), OpOutcome> {
        self.shared.keys.write_name(KeyFamily::Values, key, &mut self.name);
        let floor = self.shared.ledger.as_ref().map_or(Timestamp::ZERO, |ledger| ledger.seen(key));
        let begin = self.now();
        let found = self.client.get_with(&self.name, &self.shared.read_options).await;
        let found = found.map_err(|error| OpOutcome::from_error(&error))?;
        self.record_read(key, begin, found.as_ref().map(|found| &found.value));
        self.check_read(key, floor, found.as_ref())
    }

    async fn put(&mut self, key: u64) -> Result<(), OpOutcome> {
        let (value, origin) = self.next_value(key);
        let begin = self.now();
        let written = self.client.put(&self.name, value).await.map(|stamp| Cas::Done { stamp });
        if let Some(available) = &self.shared.available {
            available.record(None, written.as_ref().err());
        }
        self.record_write(key, begin, &written, |value, _| Action::Put { value });
        self.finish_write(key, origin, written)
    }

    /// Executes a compare-and-set that expects the last seen version or, if none was seen, that the key
    /// exists.
    async fn cas(&mut self, key: u64) -> Result<(), OpOutcome> {
        let (value, origin) = self.next_value(key);
        let seen = self.shared.ledger.as_ref().map_or(Timestamp::ZERO, |ledger| ledger.seen(key));
        let held = self.last_seen.get(&key).copied();
        let expected = match held {
            // Each write has a unique value, so comparing the value identifies the write.
            Some(held) => Expected::Value(self.shared.values.generate(key, held)),
            None if self.shared.history.is_some() => Expected::Absent,
            None if seen == Timestamp::ZERO => Expected::Present,
            None => Expected::Stamp(seen),
        };
        let begin = self.now();
        let written = self.client.cas(&self.name, expected, value).await;
        let expected = held.zip(self.shared.history.as_ref()).map(|(held, history)| history.value_id(held));
        self.record_write(key, begin, &written, |value, outcome| Action::Cas {
            expected,
            value,
            told: outcome,
        });
        self.finish_write(key, origin, written)
    }

    async fn incr(&mut self, number: u64) -> Result<(), OpOutcome> {
        self.shared.keys.write_name(KeyFamily::Numbers, number, &mut self.name);
        let begin = self.now();
        let result = self.client.incr(&self.name, 1).await;
        if let Some(available) = &self.shared.available {
            available.record(Some(number), result.as_ref().err());
        }
        self.record_increment(number, begin, &result);
        match (result, &self.shared.ledger) {
            (Ok(sum), Some(ledger)) => ledger.record_increment(number, sum),
            (Err(error), ledger) => {
                if let (ErrorOutcome::Unknown, Some(ledger)) = (error.outcome(), ledger) {
                    ledger.record_unknown_increment(number);
                }
                return Err(OpOutcome::from_error(&error));
            }
            (Ok(_), None) => {}
        }
        Ok(())
    }

    async fn scan(&mut self, key: u64) -> Result<(), OpOutcome> {
        let shared = Arc::clone(&self.shared);
        let length = match shared.workload.scans_vary() {
            true => self.rng.between(1, shared.scan_length + 1),
            false => shared.scan_length,
        };
        let (range, options) = (shared.keys.range_from(KeyFamily::Values, key), shared.read_options);
        let query = RangeQuery { range, limit: Some(length), reverse: false, options };
        let (mut rows, mut first) = (self.client.range(query), true);
        let (begin, is_checked) = (self.now(), shared.history.is_some());
        let (mut next, mut left) = (key, length);
        while let Some(row) = rows.next().await {
            let Row { key: name, value, .. } = row.map_err(|error| OpOutcome::from_error(&error))?;
            let Some(number) = shared.keys.number(KeyFamily::Values, &name) else { continue };
            if first && number != key && !is_checked {
                break;
            }
            first = false;
            if is_checked {
                self.record_gap(next..number, length, begin);
                self.record_read(number, begin, Some(&value));
                (next, left) = (number + 1, left - 1);
            }
            value::check(&value, number)
                .map_err(|damage| self.incorrect_response(format!("invalid value in k{number}: {damage}")))?;
        }
        // The scan returned fewer rows than requested, so the remaining keys are absent.
        if left > 0 && is_checked {
            self.record_gap(next..shared.key_count, length, begin);
        }
        match first {
            true => self.check_absent(key),
            false => Ok(()),
        }
    }

    /// Generates the next value for the key, and stores the key's name in `name`.
    pub(super) fn next_value(&mut self, key: u64) -> (Bytes, WriteId) {
        self.shared.keys.write_name(KeyFamily::Values, key, &mut self.name);
        self.origin.sequence += 1;
        (self.shared.values.generate(key, self.origin), self.origin)
    }

    /// Returns the current time on the history's clock, or 0 if no history is recorded.
    fn now(&self) -> u64 {
        self.shared.history.as_ref().map_or(0, History::now)
    }

    /// Records that a scan found none of these keys. Only the start of a wide gap is recorded, to bound
    /// memory use.
    fn record_gap(&mut self, gap: Range<u64>, length: u64, begin: u64) {
        gap.take(length as usize).for_each(|absent| self.record_read(absent, begin, None));
    }

    /// Records a read in the history.
    fn record_read(&mut self, key: u64, begin: u64, found: Option<&Bytes>) {
        let Some(history) = &self.shared.history else { return };
        let found = observe_value(&mut self.last_seen, history, key, found);
        history.record_completed((KeyFamily::Values, key), self.origin.writer, begin, Action::Get { found });
    }

    /// Records the outcome of writing the most recently generated value in the history.
    fn record_write(
        &mut self,
        key: u64,
        begin: u64,
        written: &Result<Cas, Error>,
        action: impl Fn(u64, CasOutcome) -> Action,
    ) {
        let Some(history) = &self.shared.history else { return };
        let (name, writer, value) =
            ((KeyFamily::Values, key), self.origin.writer, history.value_id(self.origin));
        match written {
            Ok(Cas::Done { .. }) => {
                history.record_completed(name, writer, begin, action(value, CasOutcome::Done));
                self.last_seen.insert(key, self.origin);
            }
            Ok(Cas::Failed { found }) => {
                let found = observe_value(
                    &mut self.last_seen,
                    history,
                    key,
                    found.as_ref().map(|found| &found.value),
                );
                history.record_completed(name, writer, begin, action(value, CasOutcome::Failed { found }));
            }
            Err(error) if error.outcome() == ErrorOutcome::Unknown => {
                history.record_unknown(name, writer, begin, action(value, CasOutcome::Unknown));
            }
            Err(_) => {}
        }
    }

    fn record_increment(&self, number: u64, begin: u64, result: &Result<i64, Error>) {
        let Some(history) = &self.shared.history else { return };
        let (name, writer) = ((KeyFamily::Numbers, number), self.origin.writer);
        let action = |sum| Action::Incr { by: 1, sum };
        match result {
            Ok(sum) => history.record_completed(name, writer, begin, action(Some(*sum))),
            Err(error) if error.outcome() == ErrorOutcome::Unknown => {
                history.record_unknown(name, writer, begin, action(None));
            }
            Err(_) => {}
        }
    }

    /// Records the result of a write in the ledger and converts it to an operation outcome.
    pub(super) fn finish_write(
        &self,
        key: u64,
        origin: WriteId,
        written: Result<Cas, Error>,
    ) -> Result<(), OpOutcome> {
        let ledger = self.shared.ledger.as_ref();
        match written {
            Ok(Cas::Done { stamp }) => {
                if let Some(ledger) = ledger {
                    ledger.acknowledge(key, stamp, origin);
                }
                Ok(())
            }
            Ok(Cas::Failed { found: Some(found) }) => {
                if let Some(ledger) = ledger {
                    ledger.observe(key, found.stamp);
                }
                Err(OpOutcome::ConditionFailed)
            }
            Ok(Cas::Failed { found: None }) => self.check_absent(key).and(Err(OpOutcome::ConditionFailed)),
            Err(error) => {
                if let (ErrorOutcome::Unknown, Some(ledger)) = (error.outcome(), ledger) {
                    ledger.record_unknown(key, origin);
                }
                Err(OpOutcome::from_error(&error))
            }
        }
    }

    /// Validates the result of a read. The version must not be older than `floor`.
    fn check_read(&self, key: u64, floor: Timestamp, found: Option<&Value>) -> Result<(), OpOutcome> {
        let Some(found) = found else { return self.check_absent(key) };
        value::check(&found.value, key)
            .map_err(|damage| self.incorrect_response(format!("invalid value in k{key}: {damage}")))?;
        let Some(ledger) = &self.shared.ledger else { return Ok(()) };
        if self.shared.read_options.consistency == Consistency::Linearizable && found.stamp < floor {
            return Err(self.incorrect_response(format!(
                "stale read: k{key} had timestamp {} after timestamp {floor} was observed",
                found.stamp
            )));
        }
        ledger.observe(key, found.stamp);
        Ok(())
    }

    /// Handles an absent key. This is an error if the key was loaded, unless the read is allowed to be stale.
    fn check_absent(&self, key: u64) -> Result<(), OpOutcome> {
        let shared = &self.shared;
        if shared.loaded && shared.read_options.consistency == Consistency::Linearizable {
            return Err(self.incorrect_response(format!("k{key} is absent, although it was loaded")));
        }
        Ok(())
    }

    fn incorrect_response(&self, what: String) -> OpOutcome {
        self.shared.live.record_incorrect(&what);
        OpOutcome::incorrect(what)
    }
}

/// Returns the history ID of the value found in a key, and updates `last_seen`.
fn observe_value(
    last_seen: &mut HashMap<u64, WriteId>,
    history: &History,
    key: u64,
    found: Option<&Bytes>,
) -> Option<u64> {
    let Some(found) = found else {
        last_seen.remove(&key);
        return None;
    };
    match value::check(found, key) {
        Ok(origin) => {
            last_seen.insert(key, origin);
            Some(history.value_id(origin))
        }
        Err(_) => Some(history::FOREIGN_VALUE),
    }
}
