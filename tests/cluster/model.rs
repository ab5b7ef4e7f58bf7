//! Model-based test: seeded random operations on a simulated cluster with shrunk bounds, compared with an ordered map.
//!
//! One client runs one operation at a time, so every result has exactly one right answer. Between operations the
//! cluster flushes, restarts and idles; splits and merges continue in the background. `tests/sim` covers concurrent
//! clients and faults during operations.
//!
//! `NODENOMAD_MODEL_SEEDS=100..200` runs other seeds, and `--nocapture` shows each step.

mod available;
mod classes;
mod memory_tier;
mod native;
mod redis;
mod reference;
mod restore;

use std::ops::Range;
use std::panic::catch_unwind;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use classes::ClassModel;
use nodenomad_backup::manifest::Manifest;
use nodenomad_backup::repository::Repository;
use nodenomad_client::{Client, ReadOptions};
use nodenomad_model::clock::time::Timestamp;
use nodenomad_model::data::key::{Key, KeyRange};
use nodenomad_model::data::row::RowKind;
use nodenomad_net::fault::{Armed, Bug, arm, disarm};
use nodenomad_net::rng::Rng;
use nodenomad_simulation::resharder::Resharder;
use nodenomad_simulation::resp::RedisGateways;
use nodenomad_simulation::{World, first_panic, for_seeds, show_panics, simulate_seed};
use reference::{Content, Entry, Reference};
use tokio::time::sleep;

/// The seeds with which a planted bug is searched.
const SEEDS: Range<u64> = 1..7;
const STEPS: usize = 120;

/// Each letter has [`DIGITS`] string keys, such as `a0`, and one Redis hash, `ah`.
const LETTERS: &[u8] = b"acfhkmpruz";
const DIGITS: usize = 5;

const SECOND_MS: u64 = 1_000;
const DAY_MS: u64 = 86_400 * SECOND_MS;
const TTLS_MS: [u64; 5] = [8 * SECOND_MS, 20 * SECOND_MS, 300 * SECOND_MS, DAY_MS, 5 * DAY_MS];
const IDLE_MS: [u64; 6] =
    [2 * SECOND_MS, 10 * SECOND_MS, 25 * SECOND_MS, 700 * SECOND_MS, DAY_MS, 3 * DAY_MS];
const RETENTIONS_MS: [u64; 3] = [60 * SECOND_MS, 1_000 * SECOND_MS, 30 * DAY_MS];
/// Heartbeats make longer idle periods too slow to simulate. For the rest of a period, all clocks jump together.
const SIMULATED_IDLE_MS: u64 = 25 * SECOND_MS;
/// How far the cluster time may be from the true time.
const CLOCK_ERROR_MS: u64 = SECOND_MS;
/// No operation starts this close before a key expires, because either result would be right. Reads at a timestamp
/// check the exact moment of expiry.
const OPERATION_MS: u64 = 5 * SECOND_MS;
/// How much an expiry time may move when a Redis command or a restore sets it from a time to live.
const EXPIRY_ERROR_MS: u64 = 3 * SECOND_MS;

#[derive(Clone, Copy, Debug)]
enum Step {
    Put,
    Available,
    Batch,
    Transaction,
    Get,
    Scan,
    Watch,
    RedisWrite,
    RedisRead,
    RedisList,
    Backup,
    Restore,
    HistoryRestore,
    Flush,
    Restart,
    Split,
    Merge,
    Idle,
    Class,
}

const WEIGHTS: [(Step, usize); 17] = [
    (Step::Put, 4),
    (Step::Batch, 5),
    (Step::Transaction, 6),
    (Step::Get, 4),
    (Step::Scan, 8),
    (Step::Watch, 3),
    (Step::RedisWrite, 5),
    (Step::RedisRead, 4),
    (Step::RedisList, 3),
    (Step::Backup, 2),
    (Step::Restore, 1),
    (Step::HistoryRestore, 2),
    (Step::Flush, 4),
    (Step::Restart, 1),
    (Step::Split, 1),
    (Step::Merge, 1),
    (Step::Idle, 5),
];

struct Run {
    world: Rc<World>,
    rng: Rng,
    client: Client,
    gateways: Rc<RedisGateways>,
    resharder: Resharder,
    repository: Repository,
    reference: Reference,
    classes: ClassModel,
    /// Each backup, with the classes at its time.
    backups: Vec<(Manifest, ClassModel)>,
    watch: Option<native::OpenWatch>,
    retention_ms: u64,
    /// The sum of all clock jumps.
    jumped_ms: u64,
}

fn key(name: &str) -> Key {
    Key::from_name(name.as_bytes()).unwrap()
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

fn string_names() -> Vec<String> {
    LETTERS.iter().flat_map(|letter| (0..DIGITS).map(|n| format!("{}{n}", char::from(*letter)))).collect()
}

fn is_hash(name: &str) -> bool {
    name.ends_with('h')
}

impl Run {
    async fn start(world: Rc<World>) -> Run {
        let rng = world.rng.fork();
        // A single node is several times cheaper to simulate, and has the same read paths.
        let client = if rng.between(0, 3) == 0 {
            world.start_cluster(3).await
        } else {
            world.start_single_node().await
        };
        Run::on_cluster(world, rng, client).await
    }

    async fn on_cluster(world: Rc<World>, rng: Rng, client: Client) -> Run {
        let retention_ms = RETENTIONS_MS[rng.between(0, RETENTIONS_MS.len() as u64) as usize];
        world.configure(&client, "retention_ms", &retention_ms.to_string()).await;
        Run {
            gateways: RedisGateways::new(&world),
            resharder: Resharder::new(&world).await,
            repository: restore::repository(&rng).await,
            reference: Reference::new(client.fresh_snapshot().await.unwrap().at()),
            classes: ClassModel::default(),
            backups: Vec::new(),
            watch: None,
            jumped_ms: 0,
            world,
            rng,
            client,
            retention_ms,
        }
    }

    async fn step(&mut self, step: Step) {
        match step {
            Step::Put => _ = self.put(&self.name()).await,
            Step::Available => self.available_writes().await,
            Step::Batch => self.batch().await,
            Step::Transaction => self.transaction().await,
            Step::Get => self.get().await,
            Step::Scan => self.scan().await,
            Step::Watch => self.watch().await,
            Step::RedisWrite => self.redis_write().await,
            Step::RedisRead => self.redis_read().await,
            Step::RedisList => self.redis_list().await,
            Step::Backup => self.backup().await,
            Step::Restore => self.restore().await,
            Step::HistoryRestore => self.history_restore().await,
            Step::Flush => self.flush().await,
            Step::Restart => self.restart().await,
            Step::Split => _ = self.resharder.split().await,
            Step::Merge => _ = self.resharder.merge().await,
            Step::Idle => self.idle(self.pick(&IDLE_MS)).await,
            Step::Class => self.change_class().await,
        }
    }

    fn one_in(&self, count: u64) -> bool {
        self.rng.between(0, count) == 0
    }

    fn pick<T: Clone>(&self, choices: &[T]) -> T {
        choices[self.rng.between(0, choices.len() as u64) as usize].clone()
    }

    fn name(&self) -> String {
        self.pick(&string_names())
    }

    fn value(&self) -> String {
        let bytes = self.pick(&[0, 0, 20, 200]);
        format!("{:.<bytes$}", self.rng.between(0, 10_000))
    }

    fn ttl_ms(&self) -> Option<u64> {
        self.one_in(4).then(|| self.pick(&TTLS_MS))
    }

    /// A range that has at least one string key.
    fn range(&self) -> KeyRange {
        let (one, other) = (key(&self.name()), key(&self.name()));
        match self.one_in(3) {
            true => KeyRange::user(),
            false => KeyRange::new(one.clone().min(other.clone()), Some(one.max(other).successor())),
        }
    }

    /// The true time. The model never asks the cluster for it.
    fn now_ms(&self) -> u64 {
        self.world.now_ms() + self.jumped_ms
    }

    /// A timestamp at which the model shows the present.
    fn present(&self) -> Timestamp {
        Timestamp::from_ms(self.now_ms()).max(self.reference.latest())
    }

    /// Whether the cluster may have discarded the history at `at`.
    fn may_be_expired(&self, at: Timestamp) -> bool {
        at.ms() + self.retention_ms < self.now_ms() + OPERATION_MS
    }

    /// A past timestamp whose history the cluster must still have.
    fn retained_time(&self) -> Option<Timestamp> {
        let mut times = self.reference.past_times(self.present());
        times.retain(|at| !self.may_be_expired(*at));
        (!times.is_empty()).then(|| self.pick(&times))
    }

    async fn wait_out_expiries(&self) {
        while let Some(at_ms) =
            self.reference.last_expiry_in(self.now_ms() - CLOCK_ERROR_MS..self.now_ms() + OPERATION_MS)
        {
            sleep(Duration::from_millis(at_ms + CLOCK_ERROR_MS + 1 - self.now_ms())).await;
        }
    }

    /// Checks and records the writes of an operation that began at `began_ms` and reported no timestamps. Point reads
    /// supply the timestamps and exact expiry times.
    async fn confirm_writes(&mut self, began_ms: u64, writes: Vec<(String, Option<Entry>)>) {
        self.confirm(began_ms, writes, true).await;
    }

    /// Like [`Run::confirm_writes`], for the verbatim writes of a restore.
    async fn confirm_restored(&mut self, began_ms: u64, writes: Vec<(String, Option<Entry>)>) {
        self.confirm(began_ms, writes, false).await;
    }

    async fn confirm(&mut self, began_ms: u64, writes: Vec<(String, Option<Entry>)>, gets_class_ttl: bool) {
        let began = Timestamp::from_ms(began_ms - CLOCK_ERROR_MS).max(self.reference.latest());
        let window = (began, self.client.fresh_snapshot().await.unwrap().at());
        let keys: Vec<_> = writes.iter().map(|(name, _)| key(name)).collect();
        let mut rows = self.client.get_many(&keys, &ReadOptions::default()).await.unwrap();
        for (name, entry) in writes {
            let (found, entry) = match (rows.remove(&key(&name)).expect("every key is answered"), entry) {
                (Some(found), Some(entry)) => (found, entry),
                (None, None) => {
                    self.reference.write_within(window, &name, None);
                    continue;
                }
                (found, entry) => panic!("model: after a write, {name} is {found:?} instead of {entry:?}"),
            };
            let (stamp, expires_at_ms) = (found.value.stamp, found.value.expires_at_ms);
            // A key that was written without an expiry time gets the TTL of its class.
            let default_ms = self
                .classes
                .ttl_ms(&name, None)
                .filter(|_| gets_class_ttl && stamp > began)
                .map(|ttl_ms| stamp.ms() + ttl_ms);
            let entry = Entry { expires_at_ms: entry.expires_at_ms.or(default_ms), ..entry };
            let error_ms = expires_at_ms.unwrap_or(0).abs_diff(entry.expires_at_ms.unwrap_or(0));
            assert!(error_ms <= EXPIRY_ERROR_MS, "model: {name} expires at {expires_at_ms:?}: {entry:?}");
            let entry = Entry { expires_at_ms, ..entry };
            match &entry.content {
                Content::Hash(_) => {
                    assert_eq!(found.kind, RowKind::Collection, "model: the kind of {name}");
                    self.check_hash(&name, Some(&entry)).await;
                    self.reference.write_within(window, &name, Some(entry));
                }
                Content::String(value) => {
                    assert_eq!(found.value.value, Bytes::from(value.clone()), "model: {name} after a write");
                    // A restore does not rewrite a key that already has the right value.
                    if self.reference.get(&name, began) != Some((stamp, &entry)) {
                        assert!(
                            window.0 < stamp && stamp <= window.1,
                            "model: {name} at {stamp}, {window:?}"
                        );
                        self.reference.write(stamp, &name, Some(entry));
                    }
                }
            }
        }
    }

    /// Flushes and sweeps about half of the replicas.
    async fn flush(&self) {
        for machine in (0..self.world.count()).map(|n| self.world.machine(n)) {
            for replica in machine.node().shards.all().iter().filter(|_| self.one_in(2)).cloned() {
                // A split or merge may have closed the replica. A store that fails shows in later reads.
                let work = machine.spawn(|_| async move {
                    _ = replica.flush().await;
                    _ = replica.store.sweep().await;
                });
                work.await.unwrap();
            }
        }
    }

    async fn restart(&self) {
        let machine = self.world.machine(self.resharder.random_index(self.world.count()));
        match self.rng.between(0, 3) {
            0 => self.world.cut_all_power(),
            1 => machine.cut_power(),
            _ => machine.crash(),
        }
        self.world.start_all().await;
        // Elections must not count against the next operation's time.
        let serves = || async { self.client.fresh_snapshot_of(&[KeyRange::user()]).await.is_ok() };
        self.world.until("every shard serves", Duration::from_secs(60), serves).await;
    }

    async fn idle(&mut self, period_ms: u64) {
        let simulated_ms = period_ms.min(SIMULATED_IDLE_MS);
        let jump_ms = period_ms - simulated_ms;
        sleep(Duration::from_millis(simulated_ms / 2)).await;
        for machine in (0..self.world.count()).map(|n| self.world.machine(n)) {
            machine.wall.skip_ms(jump_ms as i64);
            machine.wall.set_offset_ms(machine.wall.offset_ms() + jump_ms as i64);
        }
        self.jumped_ms += jump_ms;
        sleep(Duration::from_millis(simulated_ms / 2)).await;
    }
}

/// Panics at the first difference between the cluster and the model, with a message that contains `model:`.
async fn compare(world: Rc<World>, bug: Option<Bug>, more_steps: &[(Step, usize)]) {
    let armed = Armed::generate(world.rng.fork()).without_points().with_knobs(&world.rng);
    arm(bug.into_iter().fold(armed, Armed::with_bug));
    world.shrink_run_layouts();
    let mut run = Run::start(world).await;
    let steps: Vec<_> =
        WEIGHTS.iter().chain(more_steps).flat_map(|(step, weight)| vec![*step; *weight]).collect();
    for n in 0..STEPS {
        run.wait_out_expiries().await;
        let step = run.pick(&steps);
        println!("step {n} at {} ms: {step:?}", run.now_ms());
        run.step(step).await;
    }
    run.world.assert_equal_digests(&run.client).await;
    disarm();
}

fn seeds(default: Range<u64>) -> Range<u64> {
    std::env::var("NODENOMAD_MODEL_SEEDS").map_or(default, |text| {
        let (first, end) = text.split_once("..").expect("seeds are written as 1..100");
        first.parse().unwrap()..end.parse().unwrap()
    })
}

#[test]
fn the_cluster_matches_the_model() {
    for_seeds("the_cluster_matches_the_model", seeds(1..4), |world| compare(world, None, &[]));
}

#[test]
fn a_cluster_with_available_writes_matches_the_model() {
    for_seeds("a_cluster_with_available_writes_matches_the_model", seeds(1..3), |world| {
        world.services.borrow_mut().outbox = true;
        compare(world, None, &[(Step::Available, 6)])
    });
}

#[test]
#[ignore = "slow"]
fn a_cluster_with_classes_matches_the_model() {
    let steps = &[(Step::Class, 8), (Step::Backup, 2), (Step::Restore, 1)];
    for_seeds("a_cluster_with_classes_matches_the_model", seeds(1..3), |world| compare(world, None, steps));
}

/// Checks that one of the default seeds, which pass without the bug, finds a difference with it. To save time,
/// the search starts at a seed that is known to find it.
fn assert_detects(bug: Bug, first_seed: u64) {
    show_panics(false);
    let failure = (first_seed..SEEDS.end).chain(SEEDS.start..first_seed).find_map(|seed| {
        let outcome = catch_unwind(|| simulate_seed(seed, |world| compare(world, Some(bug), &[])));
        outcome.is_err().then(|| (seed, first_panic().unwrap_or_default().0))
    });
    show_panics(true);
    let (seed, message) = failure.unwrap_or_else(|| panic!("no seed detects {bug:?}"));
    println!("seed {seed} detects {bug:?}: {message}");
    assert!(message.contains("model:"), "seed {seed} fails for another reason: {message}");
}

#[test]
fn the_model_detects_a_scan_that_skips_keys() {
    assert_detects(Bug::ScanSkipsMemtable, 5);
}

#[test]
#[ignore = "slow"]
fn the_model_detects_a_frozen_snapshot_clock() {
    assert_detects(Bug::FrozenSnapshotClock, 1);
}
