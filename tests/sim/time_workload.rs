//! A workload of historical (MVCC) reads, keys with a TTL, and additions to a set.
//!
//! | check | invariant |
//! |---|---|
//! | *history* | a read at the timestamp of an acknowledged write returns that write; two reads at the same timestamp return the same value |
//! | *ceiling* | a write that starts after a read at some timestamp has completed gets a higher timestamp |
//! | *expiry* | a key that was seen as expired stays expired; no key expires much too early or much too late |
//! | *set* | a scan returns every element whose addition was acknowledged earlier, and no element that was never added |
//!
//! Each key is written once, except for the keys used for historical reads. Every value is a number, as in
//! the register workload.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;
use std::time::Duration;

use futures_util::TryStreamExt;
use nodenomad_client::{Cas, Client, PutOptions, RangeQuery, ReadOptions, Row};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::id::ShardId;
use nodenomad_net::rng::Rng;
use nodenomad_simulation::World;
use nodenomad_simulation::clock_freeze::ClockFreeze;
use nodenomad_simulation::machine::EPOCH_MS;
use tokio::sync::Notify;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

/// Number of keys used for historical reads.
const PAST_KEYS: u64 = 4;
/// Number of clients.
const CLIENTS: u32 = 3;
/// Maximum pause between a client's operations, in milliseconds.
const PAUSE_MS: u64 = 40;
/// The range of TTLs, in milliseconds.
const TTL_MS: (u64, u64) = (200, 2500);
/// A key is polled if its expiry time is within this distance of the present.
const EXPIRY_POLL_WINDOW: Duration = Duration::from_millis(150);
/// Number of reads when a key is polled.
const EXPIRY_POLLS: u32 = 8;
/// How far a client reads ahead of the latest timestamp that it has seen, in milliseconds. The first bound is
/// less than the skew that a node accepts. The second stays within the range that the last write already
/// covers, so the node needs no further write to raise its timestamp ceiling.
const AHEAD_MS: u64 = 480;
const WITHIN_CEILING_MS: u64 = 100;
/// How far ahead of true time a client reads in order to get close to the limit of most clocks.
const NEAR_SKEW_LIMIT_MS: u64 = 450;
/// How far the cluster's clock may differ from true time, in milliseconds: the initial offset, plus a jump,
/// plus the amount by which faster clocks can pull it forward. The bound on lagging holds only while not all
/// clocks are frozen.
const CLOCK_ERROR_MAX_MS: u64 = 1100;
/// Number of historical values, and of expiring keys, that the workload keeps track of.
const TRACKED_MAX: usize = 40;

/// A key that expires.
#[derive(Clone, Copy)]
struct ExpiringKey {
    /// When the key's write started. `done` is when it was acknowledged.
    begun: Instant,
    done: Instant,
    ttl: Duration,
    /// When a client first saw that the key had expired.
    seen_expired: Option<Instant>,
}

/// The state shared by all clients of the workload.
pub struct TimeWorkload {
    next: Cell<u64>,
    stop: Cell<bool>,
    /// Each round has its own set, so that delayed writes from the previous round do no harm.
    round: Cell<u64>,
    pub done: Cell<u64>,
    /// A key, a timestamp, and the value that a read at that timestamp must return.
    past: RefCell<Vec<(String, Timestamp, Option<String>)>>,
    /// The highest timestamp at which each key and each shard has been read.
    read_at: RefCell<ReadTimestamps>,
    expiring: RefCell<BTreeMap<String, ExpiringKey>>,
    attempted: RefCell<BTreeSet<String>>,
    added: RefCell<BTreeSet<String>>,
}

struct Worker {
    workload: Rc<TimeWorkload>,
    client: Client,
    rng: Rng,
    promised: Rc<Notify>,
    /// When the simulated world began.
    begin: Instant,
    still: Rc<ClockFreeze>,
}

impl TimeWorkload {
    pub fn new() -> Rc<TimeWorkload> {
        Rc::new(TimeWorkload {
            next: Cell::new(0),
            stop: Cell::new(false),
            round: Cell::new(1),
            done: Cell::new(0),
            past: RefCell::default(),
            read_at: RefCell::default(),
            expiring: RefCell::default(),
            attempted: RefCell::default(),
            added: RefCell::default(),
        })
    }

    pub async fn start(self: &Rc<Self>, world: &World) -> Vec<JoinHandle<()>> {
        self.stop.set(false);
        let mut tasks = Vec::new();
        for number in 0..CLIENTS {
            let client = world.client(&format!("times-{number}")).await;
            let worker = self.worker(world, client);
            tasks.push(tokio::task::spawn_local(worker.run()));
        }
        tasks
    }

    /// Stops the clients, then reads the whole set once more.
    pub async fn stop(self: &Rc<Self>, world: &World, tasks: Vec<JoinHandle<()>>) {
        self.stop.set(true);
        for one in tasks {
            one.await.expect("clients do not panic");
        }
        let worker = self.worker(world, world.client("times").await);
        assert!(
            worker.scan_set().await,
            "settling in time: cannot read the set at the end\n{}",
            world.describe()
        );
    }

    /// Switches to a new set and discards the recorded state, except for the read timestamps that later
    /// writes must exceed.
    pub fn reset(&self) {
        self.past.take();
        self.expiring.take();
        self.attempted.take();
        self.added.take();
        self.round.set(self.round.get() + 1);
    }

    /// Returns the text that the keys of all elements of the current set contain.
    fn set(&self) -> String {
        format!("/set{}-", self.round.get())
    }

    fn worker(self: &Rc<Self>, world: &World, client: Client) -> Worker {
        let (rng, promised) = (world.rng.fork(), world.promised.clone());
        Worker {
            workload: self.clone(),
            client,
            rng,
            promised,
            begin: world.begin,
            still: world.clock_freeze.clone(),
        }
    }

    fn next(&self) -> u64 {
        self.next.set(self.next.get() + 1);
        self.next.get()
    }
}

/// Returns a random element, or `None` if the slice is empty.
fn pick<T: Clone>(all: &[T], rng: &Rng) -> Option<T> {
    (!all.is_empty()).then(|| all[rng.between(0, all.len() as u64) as usize].clone())
}

/// The highest timestamps at which reads have been served. A later write to the same key or shard must get a
/// higher timestamp.
#[derive(Clone, Default)]
struct ReadTimestamps {
    keys: BTreeMap<String, Timestamp>,
    shards: BTreeMap<ShardId, Timestamp>,
}

impl ReadTimestamps {
    fn raise(&mut self, shard: Option<ShardId>, key: &str, at: Timestamp) {
        let of_shard = shard.map(|shard| self.shards.entry(shard).or_default());
        for floor in of_shard.into_iter().chain([self.keys.entry(key.to_owned()).or_default()]) {
            *floor = at.max(*floor);
        }
    }

    /// Checks a write's timestamp. `shard` is the shard that executed the write, if that is known for
    /// certain.
    fn check(&self, shard: Option<ShardId>, key: &str, stamp: Timestamp) {
        let of_shard = shard.and_then(|shard| self.shards.get(&shard));
        for floor in of_shard.into_iter().chain(self.keys.get(key)) {
            assert!(
                stamp > *floor,
                "ceiling: {key} was written at {stamp}, but the key or its shard had already been read at \
                 {floor}"
            );
        }
    }
}

fn letter(n: u64) -> char {
    char::from(b'a' + (n * 7 % 26) as u8)
}

impl Worker {
    async fn run(self) {
        while !self.workload.stop.get() {
            let done = match self.rng.between(0, 100) {
                0..20 => self.write_past().await,
                20..40 => self.read_past().await,
                40..50 => self.read_ahead().await,
                50..62 => self.write_expiring().await,
                62..78 => self.poll_expiring().await,
                78..96 => self.add().await,
                _ => self.scan_set().await,
            };
            self.workload.done.set(self.workload.done.get() + u64::from(done));
            sleep(Duration::from_millis(self.rng.between(0, PAUSE_MS))).await;
        }
    }

    /// Returns the shard of a key, according to the client's current shard map.
    fn shard_of(&self, key: &str) -> Option<ShardId> {
        let key = Key::from_name(key.as_bytes()).expect("a key");
        let map = self.client.map();
        map.shards().find(|route| route.range.contains(&key)).map(|route| route.shard)
    }

    fn past_key(&self) -> String {
        let n = self.rng.between(0, PAST_KEYS);
        format!("{}/past-{n}", letter(n))
    }

    async fn write_past(&self) -> bool {
        let (key, value) = (self.past_key(), self.workload.next().to_string());
        let (floors, before) = (self.workload.read_at.borrow().clone(), self.shard_of(&key));
        let Ok(stamp) = self.client.put(key.as_bytes(), value.clone()).await else { return false };
        floors.check(before.filter(|shard| self.shard_of(&key) == Some(*shard)), &key, stamp);
        self.remember(key, stamp, Some(value));
        true
    }

    fn remember(&self, key: String, at: Timestamp, value: Option<String>) {
        let mut past = self.workload.past.borrow_mut();
        past.push((key, at, value));
        if past.len() > TRACKED_MAX {
            let n = self.rng.between(0, TRACKED_MAX as u64) as usize;
            past.swap_remove(n);
        }
    }

    /// Reads a key at a timestamp. Returns `None` if the read fails.
    async fn at(&self, key: &str, at: Timestamp) -> Option<Option<String>> {
        let options = ReadOptions { at: Some(at), ..ReadOptions::default() };
        let found = self.client.get_with(key.as_bytes(), &options).await.ok()?;
        self.workload.read_at.borrow_mut().raise(self.shard_of(key), key, at);
        Some(found.map(|value| String::from_utf8_lossy(&value.value).into_owned()))
    }

    async fn read_past(&self) -> bool {
        let wanted = pick(&self.workload.past.borrow(), &self.rng);
        let Some((key, at, value)) = wanted else { return false };
        let Some(found) = self.at(&key, at).await else { return false };
        assert!(found == value, "history: {key} at {at} was {value:?} and is now {found:?}");
        true
    }

    /// Reads at a timestamp in the future.
    async fn read_ahead(&self) -> bool {
        let key = self.past_key();
        let seen = self.client.seen().ms();
        let at = match self.rng.between(0, 4) {
            0 => seen + self.rng.between(1, AHEAD_MS),
            1 => seen + self.rng.between(1, WITHIN_CEILING_MS),
            _ => (seen + 1).max(EPOCH_MS + self.begin.elapsed().as_millis() as u64 + NEAR_SKEW_LIMIT_MS),
        };
        let at = Timestamp::from_ms(at);
        let Some(found) = self.at(&key, at).await else { return false };
        self.promised.notify_waiters();
        self.remember(key, at, found);
        true
    }

    async fn write_expiring(&self) -> bool {
        let n = self.workload.next();
        let key = format!("{}/mortal-{n}", letter(n));
        let (begun, ttl) = (Instant::now(), Duration::from_millis(self.rng.between(TTL_MS.0, TTL_MS.1)));
        let options = PutOptions { ttl: Some(ttl), condition: None };
        let Ok(Cas::Done { .. }) = self.client.put_with(key.as_bytes(), "1", &options).await else {
            return false;
        };
        let mut expiring = self.workload.expiring.borrow_mut();
        expiring.insert(key, ExpiringKey { begun, done: Instant::now(), ttl, seen_expired: None });
        if expiring.len() > TRACKED_MAX {
            let oldest = expiring.iter().min_by_key(|(_, expiring)| expiring.done + expiring.ttl);
            let oldest = oldest.map(|(key, _)| key.clone()).expect("the map is not empty");
            expiring.remove(&oldest);
        }
        true
    }

    /// Polls a key that is about to expire, until shortly after its expiry.
    async fn poll_expiring(&self) -> bool {
        let keys: Vec<String> = {
            let expiring = self.workload.expiring.borrow();
            let near = expiring.iter().filter(|(_, expiring)| {
                let (now, end) = (Instant::now(), expiring.done + expiring.ttl);
                now + EXPIRY_POLL_WINDOW > end && end + EXPIRY_POLL_WINDOW > now
            });
            near.map(|(key, _)| key.clone()).collect()
        };
        let Some(key) = pick(&keys, &self.rng) else { return false };
        let mut answered = false;
        for _ in 0..EXPIRY_POLLS {
            answered |= self.read_expiring(&key).await;
            sleep(Duration::from_millis(self.rng.between(0, PAUSE_MS))).await;
        }
        answered
    }

    async fn read_expiring(&self, key: &str) -> bool {
        let begin = Instant::now();
        let Ok(found) = self.client.get(key.as_bytes()).await else { return false };
        let mut expiring_keys = self.workload.expiring.borrow_mut();
        let Some(expiring) = expiring_keys.get_mut(key) else { return false };
        let (end, off) = (Instant::now(), Duration::from_millis(CLOCK_ERROR_MAX_MS));
        if found.is_some() {
            assert!(
                expiring.seen_expired.is_none_or(|seen_expired| seen_expired >= begin),
                "expiry: {key} was seen as expired {:?} before this read, and has reappeared",
                expiring.seen_expired.map(|seen_expired| begin - seen_expired)
            );
            let late = begin.saturating_duration_since(expiring.done + expiring.ttl);
            assert!(
                late < off + self.still.longest(),
                "expiry: {key} still exists {late:?} after its expiry time"
            );
        } else {
            let early = (expiring.begun + expiring.ttl).saturating_duration_since(end);
            assert!(early < off, "expiry: {key} expired {early:?} too early");
            expiring.seen_expired =
                Some(expiring.seen_expired.map_or(end, |seen_expired| seen_expired.min(end)));
        }
        true
    }

    async fn add(&self) -> bool {
        let n = self.workload.next();
        let key = format!("{}{}{n}", letter(n), self.workload.set());
        self.workload.attempted.borrow_mut().insert(key.clone());
        let (floors, before) = (self.workload.read_at.borrow().clone(), self.shard_of(&key));
        let Ok(stamp) = self.client.put(key.as_bytes(), "1").await else { return false };
        floors.check(before.filter(|shard| self.shard_of(&key) == Some(*shard)), &key, stamp);
        self.workload.added.borrow_mut().insert(key);
        true
    }

    async fn scan_set(&self) -> bool {
        let acknowledged = self.workload.added.borrow().clone();
        let all = KeyRange {
            start: Key::from_name(b"a").expect("a key"),
            end: Some(Key::from_name(b"~").expect("a key")),
        };
        let rows: Result<Vec<Row>, _> = self.client.range(RangeQuery::new(all)).try_collect().await;
        let Ok(rows) = rows else { return false };
        let names = rows.iter().map(|row| String::from_utf8_lossy(&row.key).into_owned());
        let set = self.workload.set();
        let found: Vec<String> = names.filter(|name| name.contains(&set)).collect();
        assert!(found.is_sorted_by(|a, b| a < b), "set: a scan returns duplicate or unsorted elements");
        let found: BTreeSet<String> = found.into_iter().collect();
        let missing: Vec<&String> = acknowledged.difference(&found).collect();
        assert!(missing.is_empty(), "set: a scan misses {missing:?}");
        let attempted = self.workload.attempted.borrow();
        let unexpected: Vec<&String> = found.difference(&attempted).collect();
        assert!(unexpected.is_empty(), "set: a scan returns {unexpected:?}, which no client added");
        true
    }
}
