//! The background work of the soak test: an index and two views under writes, bulk jobs with undos, and scrubs.
//!
//! All rows belong to one schema. A writer changes the *live* rows, and the jobs change the *bulk* rows, so both feed
//! the index and the views. The prefixes lie between the keys of the main load, whose shards are being resharded.
//!
//! A request can fail at any time, and is then repeated. A wrong result panics at once.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::TryStreamExt;
use nodenomad_client::{Client, Error, RangeQuery, ReadOptions, Row};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::KeyRange;
use nodenomad_model::id::ShardId;
use nodenomad_model::jobs::data_job::wire::{Migrate, Range, Undo};
use nodenomad_model::jobs::data_job::{JobKind, JobOrder, JobRequest, JobState};
use nodenomad_net::rng::Rng;
use nodenomad_net::wire::Integrity;
use nodenomad_sql::views::{View, ViewQuery};
use nodenomad_sql::{Parameters, Query, QueryOptions};
use serde_json::{Value, from_value, json};
use tokio::time::{Instant, sleep, sleep_until, timeout_at};

const PREFIX: &str = "k07/";
const LIVE: &str = "k07/live/";
const BULK: &str = "k07/bulk/";
const SCHEMA: &str = r#"{"title": "order", "x-prefix": "k07/",
    "properties": {"city": {"type": "integer", "x-index": true}, "n": {"type": "integer"}}}"#;
/// The name of each view, its target, and the lowest `n` that it counts.
const VIEWS: [(&str, &str, u64); 2] = [("all", "k12/", 0), ("large", "k17/", 500)];
/// The number of live rows, and also of bulk rows. Each job changes half of the bulk rows.
const ROWS: u64 = 200;
/// The live rows are in this many cities, and the bulk rows in as many others.
const CITIES: u64 = 8;
/// A migration adds this to `n`, which is lower in all other rows.
const MIGRATED_N: u64 = 1000;

const WRITE_INTERVAL: Duration = Duration::from_millis(200);
const ROUND_INTERVAL: Duration = Duration::from_secs(15);
const SCRUB_INTERVAL: Duration = Duration::from_secs(120);
const RETRY_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_TIMEOUT: Duration = Duration::from_secs(300);
/// The setting `data_undo_window_ms`. It is short, so that even a short run sees windows end.
pub const UNDO_WINDOW: Duration = Duration::from_secs(60);
/// The jobs of two undo windows, with up to three in a round.
const RETAINED_JOBS_MAX: u64 = 2 * 3 * UNDO_WINDOW.as_secs() / ROUND_INTERVAL.as_secs();
/// Twice the default of `retention_ms`. Only a job's hold could keep older history.
const HISTORY_AGE_MAX: Duration = Duration::from_secs(600);

type Failure = Box<dyn std::error::Error>;
type Orders = BTreeMap<String, Order>;

#[derive(Clone, Copy, Debug, PartialEq)]
struct Order {
    city: u64,
    n: u64,
}

impl Order {
    fn to_json(self) -> String {
        json!({"city": self.city, "n": self.n}).to_string()
    }
}

#[derive(Debug, Default)]
pub struct Report {
    /// How often each piece of work was completed with the right result, by quarter.
    done: BTreeMap<&'static str, [u64; 4]>,
    /// The most jobs that still had their undo data, by quarter.
    retained_jobs: [u64; 4],
    /// The age of the oldest round whose history was still readable at the end.
    history_age: Duration,
    /// The failed attempts of each step.
    retries: BTreeMap<&'static str, u64>,
}

impl Report {
    pub fn assert_complete(&self) {
        let changes = ["indexed writes", "migrations", "deletions", "undos"];
        for work in changes.into_iter().chain(["view checks", "index checks", "scrub passes"]) {
            let [a, b, c, d] = self.done.get(work).copied().unwrap_or_default();
            assert!(a + b > 0 && c + d > 0, "half of the run had no {work}: {self:?}");
        }
        assert!(self.retained_jobs[3] <= RETAINED_JOBS_MAX, "undo data accumulates: {self:?}");
        assert!(self.history_age <= HISTORY_AGE_MAX, "ended jobs still hold history: {self:?}");
    }
}

/// Creates the schema, the live rows and the views.
pub async fn prepare(client: &Client) -> Vec<View> {
    client.apply_schema(SCHEMA).await.unwrap();
    let live = (0..ROWS).map(|i| (format!("{LIVE}{i:03}"), Order { city: i % CITIES, n: i }));
    write(client, &live.collect()).await.unwrap();
    let mut views = Vec::new();
    for (name, target, n_min) in VIEWS {
        let columns = "city, count(*) AS orders, sum(n) AS total";
        let text = format!("SELECT {columns} FROM '{PREFIX}' WHERE n >= {n_min} GROUP BY city");
        views.push(View::create(client, name, &ViewQuery::parse(&text).unwrap(), target).await.unwrap());
    }
    views
}

/// Runs all background work until `until`, and then checks the views and the index once more.
pub async fn run(client: Client, views: Vec<View>, begin: Instant, until: Instant) -> Report {
    let work = Background { client, views, begin, until, next_job: Cell::new(1), report: RefCell::default() };
    let ((), rounds, ()) = tokio::join!(work.write_live_rows(), work.run_rounds(), work.scrub_all());
    work.check_views().await;
    work.check_index().await;
    for (ended, at) in rounds {
        if work.has_history(at).await {
            work.report.borrow_mut().history_age = ended.elapsed();
            break;
        }
    }
    work.report.into_inner()
}

async fn write(client: &Client, orders: &Orders) -> Result<Timestamp, Failure> {
    let txn = client.begin();
    for (key, order) in orders {
        txn.put(key.as_bytes(), order.to_json())?;
    }
    Ok(txn.commit().await?)
}

fn keys(prefix: &str) -> KeyRange {
    KeyRange::with_prefix(prefix.as_bytes()).unwrap()
}

struct Background {
    client: Client,
    /// In the order of [`VIEWS`].
    views: Vec<View>,
    begin: Instant,
    until: Instant,
    /// The ID of the next job. Nothing else starts jobs.
    next_job: Cell<u64>,
    report: RefCell<Report>,
}

impl Background {
    fn quarter(&self) -> usize {
        let progress = self.begin.elapsed().div_duration_f64(self.until - self.begin);
        ((4.0 * progress) as usize).min(3)
    }

    fn count(&self, work: &'static str) {
        self.report.borrow_mut().done.entry(work).or_default()[self.quarter()] += 1;
    }

    /// Sleeps for `interval`, or until the run ends. Returns whether the run continues.
    async fn pause(&self, interval: Duration) -> bool {
        sleep_until(self.until.min(Instant::now() + interval)).await;
        Instant::now() < self.until
    }

    async fn retry<T>(&self, step: &'static str, attempt: impl AsyncFn() -> Result<T, Failure>) -> T {
        let deadline = Instant::now() + RETRY_TIMEOUT;
        loop {
            match timeout_at(deadline, attempt()).await {
                Ok(Ok(result)) => return result,
                Ok(Err(error)) if Instant::now() < deadline => {
                    println!("{} s: cannot {step}: {error:?}", self.begin.elapsed().as_secs());
                }
                _ => panic!("cannot {step} for {RETRY_TIMEOUT:?}: {:?}", self.report.borrow()),
            }
            *self.report.borrow_mut().retries.entry(step).or_default() += 1;
            sleep(RETRY_INTERVAL).await;
        }
    }

    async fn write_live_rows(&self) {
        let rng = Rng::from_seed(61);
        while self.pause(WRITE_INTERVAL).await {
            let key = format!("{LIVE}{:03}", rng.between(0, ROWS));
            let order = Order { city: rng.between(0, CITIES), n: rng.between(0, MIGRATED_N) };
            let result = self.client.put(key.as_bytes(), order.to_json()).await;
            self.count(if result.is_ok() { "indexed writes" } else { "failed indexed writes" });
        }
    }

    /// In each round, writes the bulk rows, migrates half of them, and deletes another half. Two of three rounds undo
    /// one of their jobs. Returns the end of each round, and the timestamp of its rows.
    async fn run_rounds(&self) -> Vec<(Instant, Timestamp)> {
        let mut rounds = Vec::new();
        while self.pause(ROUND_INTERVAL).await {
            let round = rounds.len() as u64;
            let order = |i: u64| Order { city: CITIES + i % CITIES, n: (round + 5 * i) % MIGRATED_N };
            let mut bulk: Orders = (0..ROWS).map(|i| (format!("{BULK}{i:03}"), order(i))).collect();
            let at = self.retry("write the bulk rows", async || write(&self.client, &bulk).await).await;

            let city_min = CITIES + CITIES / 2;
            let migration = JobKind::Migrate(Migrate {
                name: "order".to_owned(),
                set: vec![format!("n = n + {MIGRATED_N}")],
                filter: Some(format!("city >= {city_min}")),
                ..Migrate::default()
            });
            let mut migrated = bulk.clone();
            for order in migrated.values_mut().filter(|order| order.city >= city_min) {
                order.n += MIGRATED_N;
            }
            let job = self.run_job("migrations", migration, &migrated).await;
            if round % 3 == 1 {
                self.run_job("undos", JobKind::Undo(Undo { job, overwrite: false }), &bulk).await;
            } else {
                bulk = migrated;
            }

            let deleted = format!("{BULK}1");
            let mut remaining = bulk.clone();
            remaining.retain(|key, _| !key.starts_with(&deleted));
            let job =
                self.run_job("deletions", JobKind::Delete(Range::new(&keys(&deleted))), &remaining).await;
            if round % 3 == 2 {
                self.run_job("undos", JobKind::Undo(Undo { job, overwrite: false }), &bulk).await;
            }

            self.check_views().await;
            self.check_index().await;
            self.sample_retained_jobs().await;
            rounds.push((Instant::now(), at));
        }
        rounds
    }

    /// Runs a job, and checks that it leaves the `expected` bulk rows and spares the live rows. Returns its ID.
    async fn run_job(&self, work: &'static str, kind: JobKind, expected: &Orders) -> u64 {
        let request = JobRequest { kind: Some(kind), ..JobRequest::default() };
        let id = self.next_job.get();
        // An attempt with an unknown outcome may have created the job.
        let start = self.retry("start a job", async || match self.client.job(id).await {
            Ok(_) => Ok(id),
            Err(_) => Ok(self.client.start_job(&request).await?.job.id),
        });
        // If the job existed after all, a second deletion follows it, and finds no keys.
        let last = start.await;
        self.next_job.set(last + 1);
        for waited in id..=last {
            let ended = self.retry("wait for a job", async || {
                let status = self.client.wait_for_job(waited, true, &|_| {}).await?;
                // Otherwise the next migration would attach to this one.
                self.client.order_job(waited, JobOrder::Acknowledge).await?;
                Ok(status)
            });
            let job = ended.await.job.unwrap();
            let changed = if waited == id { ROWS / 2 } else { 0 };
            let counts = job.counts();
            assert_eq!((job.state(), counts.changed, counts.kept), (JobState::Done, changed, 0), "{job:?}");
        }

        let read = self.retry("read the rows", async || self.read(self.now().await?).await);
        let mut bulk = read.await;
        let live = bulk.split_off(LIVE);
        assert_eq!(&bulk, expected, "after job {id}");
        let is_spared = live.len() as u64 == ROWS && live.values().all(|order| order.n < MIGRATED_N);
        assert!(is_spared, "job {id} has changed live rows: {live:?}");
        self.count(work);
        id
    }

    async fn sample_retained_jobs(&self) {
        let jobs = self.retry("list the jobs", async || Ok(self.client.jobs().await?)).await;
        let retained = jobs.iter().flat_map(|status| &status.job).filter(|job| !job.is_cleaned).count();
        let mut report = self.report.borrow_mut();
        let peak = &mut report.retained_jobs[self.quarter()];
        *peak = (*peak).max(retained as u64);
    }

    async fn has_history(&self, at: Timestamp) -> bool {
        let key = format!("{BULK}000");
        let read =
            self.retry("read history", async || match self.client.snapshot(at).get(key.as_bytes()).await {
                Ok(_) => Ok(true),
                Err(Error::TooOld(_)) => Ok(false),
                Err(error) => Err(Failure::from(error)),
            });
        read.await
    }

    async fn now(&self) -> Result<Timestamp, Failure> {
        Ok(self.client.fresh_snapshot_of(&[keys(PREFIX)]).await?.at())
    }

    async fn read(&self, at: Timestamp) -> Result<Orders, Failure> {
        let rows: Vec<Row> =
            self.client.snapshot(at).range(RangeQuery::new(keys(PREFIX))).try_collect().await?;
        let parse = |row: &Row| {
            let value: Value = serde_json::from_slice(&row.value).unwrap();
            let order = Order { city: value["city"].as_u64().unwrap(), n: value["n"].as_u64().unwrap() };
            (String::from_utf8(row.key.to_vec()).unwrap(), order)
        };
        Ok(rows.iter().map(parse).collect())
    }

    /// Waits until each view has caught up, and recomputes it from the rows at its timestamp.
    async fn check_views(&self) {
        for (view, (name, _, n_min)) in self.views.iter().zip(VIEWS) {
            let read = self.retry("read a view", async || {
                let now = self.now().await?;
                if let Some(error) = view.wait_for(&self.client, Some(now)).await?.error {
                    return Err(Failure::from(error));
                }
                let contents = view.read(&self.client).await?;
                let orders = self.read(contents.status.at.unwrap()).await?;
                Ok((contents, orders))
            });
            let (contents, orders) = read.await;
            let mut groups = BTreeMap::<u64, [u64; 3]>::new();
            for order in orders.values().filter(|order| order.n >= n_min) {
                let group = groups.entry(order.city).or_insert([order.city, 0, 0]);
                group[1] += 1;
                group[2] += order.n;
            }
            let mut rows: Vec<[u64; 3]> = from_value(json!(contents.rows)).unwrap();
            rows.sort_unstable();
            assert_eq!(rows, Vec::from_iter(groups.into_values()), "{name}: {:?}", contents.status);
        }
        self.count("view checks");
    }

    /// Compares all entries of the index with the rows, and then what a query finds through the index.
    async fn check_index(&self) {
        let check = self
            .retry("check the schema", async || Ok(self.client.check_schema("order", &|_, _| {}).await?));
        let report = check.await;
        assert!(report.is_clean() && report.entries > 0, "{report:?}");

        let city = self.next_job.get() % (2 * CITIES);
        let text = format!("SELECT key FROM '{PREFIX}' WHERE city = {city}");
        let query = Query::parse(&text, &Parameters::new()).unwrap();
        let lookup = self.retry("query the index", async || {
            let at = self.now().await?;
            let read = ReadOptions { at: Some(at), ..ReadOptions::default() };
            let mut rows = query.run(&self.client, QueryOptions { read, ..QueryOptions::default() }).await?;
            let found = rows.collect().await?;
            Ok((found, self.read(at).await?))
        });
        let (found, mut orders) = lookup.await;
        let mut found: Vec<[String; 1]> = from_value(json!(found)).unwrap();
        found.sort_unstable();
        orders.retain(|_, order| order.city == city);
        assert_eq!(found.concat(), Vec::from_iter(orders.into_keys()), "{text}");
        self.count("index checks");
    }

    /// Scrubs one shard after the other. A pass is complete when each shard was found sound, or was merged away.
    async fn scrub_all(&self) {
        loop {
            for shard in self.retry("list the shards", async || self.shards().await).await {
                self.retry("scrub a shard", async || self.scrub(shard).await).await;
            }
            self.count("scrub passes");
            if !self.pause(SCRUB_INTERVAL).await {
                return;
            }
        }
    }

    async fn shards(&self) -> Result<Vec<ShardId>, Failure> {
        let map = self.client.newest_map().await?;
        let shards = map.shards().map(|route| route.shard).collect();
        Ok(shards)
    }

    async fn scrub(&self, shard: ShardId) -> Result<(), Failure> {
        if !self.shards().await?.contains(&shard) {
            return Ok(());
        }
        let scrubs = self.client.scrub(&[shard], |_| {}).await?;
        let results: Vec<Integrity> =
            scrubs.iter().flat_map(|scrub| &scrub.replicas).map(|replica| replica.integrity()).collect();
        let is_intact =
            results.iter().all(|result| matches!(result, Integrity::Sound | Integrity::Unchecked));
        assert!(is_intact, "a scrub has found damage: {scrubs:?}");
        if results.is_empty() || results.contains(&Integrity::Unchecked) {
            return Err(Failure::from(format!("the results of {shard} are {results:?}")));
        }
        self.count("sound shards");
        Ok(())
    }
}
