//! The state that the workloads of a run share: the stop signal, retries, and counts of the work that was checked.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;
use std::time::Duration;

use futures_util::TryStreamExt;
use nodenomad_client::{Client, Error, RangeQuery, Row, Snapshot};
use nodenomad_model::data::key::KeyRange;
use nodenomad_node::run::running::Node;
use nodenomad_simulation::World;
use serde_json::{Value, json};
use tokio::time::{Instant, advance, sleep};

/// A short timeout lets a workload move on to other keys while a shard is unavailable.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
/// Without faults, every service must catch up within this time. It covers one retry of a failed backup.
const CATCH_UP_LIMIT: Duration = Duration::from_secs(120);
/// The time in which the workers perform the steps that became due while the cluster was suspended.
const RESUME_TIME: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_millis(250);

/// The result of an attempt. The error says why it must be repeated.
pub type Attempt<T> = Result<T, Box<dyn std::error::Error>>;

pub struct Run {
    pub world: Rc<World>,
    pub client: Client,
    /// How much work of each kind was checked.
    pub work: RefCell<BTreeMap<&'static str, u64>>,
    is_stopping: Cell<bool>,
}

impl Run {
    pub fn new(world: &Rc<World>, client: Client) -> Run {
        Run { world: world.clone(), client, work: RefCell::default(), is_stopping: Cell::new(false) }
    }

    /// Tells the workloads that the faults have ended.
    pub fn stop(&self) {
        self.is_stopping.set(true);
    }

    /// Sleeps for a random time. Returns false if the workload must stop.
    pub async fn pause(&self, low_ms: u64, high_ms: u64) -> bool {
        sleep(self.world.random_duration_ms(low_ms, high_ms)).await;
        !self.is_stopping.get()
    }

    /// Suspends the whole cluster, because simulating the heartbeats of a long wait would take most of the run's time.
    pub async fn skip(&self, duration: Duration) {
        advance(duration).await;
        sleep(RESUME_TIME).await;
    }

    pub fn count(&self, what: &'static str, count: usize) {
        *self.work.borrow_mut().entry(what).or_default() += count as u64;
    }

    /// Returns a random number below `bound`.
    pub fn below(&self, bound: u64) -> u64 {
        self.world.rng.between(0, bound)
    }

    /// Returns a client with [`REQUEST_TIMEOUT`].
    pub async fn workload_client(&self, name: &str) -> Client {
        self.world.client(name).await.with_timeout(REQUEST_TIMEOUT)
    }

    /// Returns a row that every view can aggregate.
    pub fn document(&self) -> Value {
        let city = ["Lima", "Oslo", "Pune", "Rome"][self.below(4) as usize];
        json!({ "city": city, "score": self.below(12) as i64 - 2 })
    }

    pub fn node(&self, n: usize) -> Attempt<Rc<Node>> {
        let machine = self.world.machine(n);
        if machine.is_running() { Ok(machine.node()) } else { Err(format!("machine {n} is down").into()) }
    }

    /// Repeats an attempt until it succeeds. Fault points fail some requests even while there are no faults.
    pub async fn eventually<T>(&self, what: &str, mut attempt: impl AsyncFnMut() -> Attempt<T>) -> T {
        let begin = Instant::now();
        loop {
            match Box::pin(attempt()).await {
                Ok(value) => {
                    self.world.trace.note(what);
                    return value;
                }
                Err(error) => assert!(
                    begin.elapsed() < CATCH_UP_LIMIT,
                    "{what}; still not true after {CATCH_UP_LIMIT:?}: {error:?}\n{}",
                    self.world.describe()
                ),
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    pub async fn put(&self, key: &str, value: &Value) {
        let put = async || Ok(self.client.put(key.as_bytes(), value.to_string()).await.map(drop)?);
        self.eventually(&format!("progress: {key} is written"), put).await;
    }

    pub async fn set_class(&self, prefix: &str, class: &str, options: &[&str]) {
        let set = async || Ok(self.client.set_class(prefix.as_bytes(), class, options).await?);
        self.eventually(&format!("progress: {prefix} has its class"), set).await;
    }

    /// Returns the current rows under a prefix.
    pub async fn rows(&self, prefix: &str) -> Vec<Row> {
        let read = async || Ok(rows_in(&self.client.fresh_snapshot().await?, prefix).await?);
        self.eventually(&format!("progress: {prefix} is read"), read).await
    }
}

pub fn range_of(prefix: &str) -> KeyRange {
    KeyRange::with_prefix(prefix.as_bytes()).unwrap()
}

pub async fn rows_in(snapshot: &Snapshot, prefix: &str) -> Result<Vec<Row>, Error> {
    snapshot.range(RangeQuery::new(range_of(prefix))).try_collect().await
}

pub fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}
