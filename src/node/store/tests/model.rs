//! Model-based test: seeded random operations on a store with shrunk bounds, compared with an ordered map.
//!
//! Writes cover runs of neighboring keys, so that dense and sparse stretches alternate between the memtables and the
//! file. `NODENOMAD_MODEL_SEEDS=1000..2000` runs other seeds.

use std::ops::Range;
use std::time::Duration;

use proptest::prelude::*;

use super::versions::Model;
use super::*;
use nodenomad_model::checksum::Checksum;
use nodenomad_model::feed::VersionQuery;
use nodenomad_model::row::Version;
use nodenomad_net::fault::{Armed, Bug, arm, disarm};
use nodenomad_net::rng::Rng;

const SEEDS: Range<u64> = 0..40;
const STEPS: usize = 60;
const KEYS: u64 = 48;
/// Times to live and idle periods.
const PERIODS_MS: [u64; 5] = [1, 7, 1_000, 60_000, 86_400_000];

struct Run {
    rng: Rng,
    disk: RamDisk,
    store: Store,
    log: Log,
    model: Model,
    /// Timestamps at which something was written or expires.
    events: Vec<Timestamp>,
}

/// Knobs belong to a thread, so the store must do all its work on this one.
fn open_inline(disk: &RamDisk) -> Store {
    let exec = Exec::Inline { delay: Duration::ZERO, gate: None };
    Store::create_or_open(Arc::new(disk.clone()), Path::new("s"), SHARD, exec, options()).unwrap()
}

/// Every second name is the immediate successor of the name before it.
fn name(n: u64) -> String {
    format!("k{:02}{}", n / 2, if n.is_multiple_of(2) { "" } else { "\0" })
}

impl Run {
    fn pick<T: Copy>(&self, choices: &[T]) -> T {
        choices[self.rng.between(0, choices.len() as u64) as usize]
    }

    async fn step(&mut self) {
        match self.rng.between(0, 17) {
            0..7 => self.write(),
            7 | 8 => self.log.stamp = Timestamp::from_ms(self.log.stamp.ms() + self.pick(&PERIODS_MS)),
            9 => self.log.watermark(self.readable_time()),
            10 | 11 => _ = flush(&self.store).await.unwrap(),
            12 | 13 => _ = self.store.sweep().await.unwrap(),
            14 => self.store.close_if_idle(|| true).await.unwrap(),
            15 => _ = compact(&self.store).await.unwrap(),
            _ => {
                self.store.close().await;
                self.store = open_inline(&self.disk);
            }
        }
        self.log.replay(&self.store);
    }

    fn write(&mut self) {
        let first = self.rng.between(0, KEYS);
        let end = KEYS.min(first + self.pick(&[1, 4, 16, KEYS]));
        let delete_percent = self.pick(&[0, 0, 30, 100]);
        let (stamp, mut operations) = (self.log.stamp.plus(1), Vec::new());
        for name in (first..end).step_by(self.pick(&[1, 1, 2, 11])).map(name) {
            if self.rng.between(0, 100) < delete_percent {
                if self.model.at(&key(&name), stamp).is_some() {
                    self.model.add(name.as_bytes(), stamp, None, None);
                }
                operations.push(delete(name));
                continue;
            }
            // The largest values are stored in pieces.
            let bytes = if self.rng.between(0, 40) == 0 { 9_000 } else { self.pick(&[0, 10, 100]) };
            let value = format!("{:.<bytes$}", self.rng.between(0, 1_000));
            let ttl_ms = if self.rng.between(0, 3) == 0 { self.pick(&PERIODS_MS) } else { 0 };
            let expires_at = (ttl_ms > 0).then(|| Timestamp::from_ms(stamp.ms() + ttl_ms));
            operations.push(put(&name, &value, ttl_ms));
            self.model.add(name.as_bytes(), stamp, expires_at, Some(value));
            self.events.extend(expires_at);
        }
        self.events.push(self.log.write(operations));
    }

    /// A timestamp between the watermark and the last write, at or just before an event.
    fn readable_time(&self) -> Timestamp {
        let (low, high) = self.store.state(|state| (state.watermark, state.highest_stamp));
        let events = self.events.iter().flat_map(|at| [at.previous(), *at]);
        let times: Vec<_> =
            events.filter(|at| (low..=high).contains(at)).chain([low, high.max(low)]).collect();
        self.pick(&times)
    }

    fn range(&self) -> KeyRange {
        let first = self.rng.between(0, KEYS);
        match self.rng.between(0, 2) {
            0 => KeyRange::user(),
            _ => KeyRange::new(key(name(first)), Some(key(name(self.rng.between(first, KEYS) + 1)))),
        }
    }

    fn expected_rows(&self, range: &KeyRange, at: Timestamp) -> Vec<(Key, Version)> {
        self.model.live(at).into_iter().filter(|(key, _)| range.contains(key)).collect()
    }

    /// `at`: `None` reads the newest versions.
    fn check_reads(&self, at: Option<Timestamp>) -> Result<(), TestCaseError> {
        let live_at = at.unwrap_or(self.log.stamp);
        for key in (0..8).map(|_| key(name(self.rng.between(0, KEYS)))) {
            let found = self.store.get(&key, at).unwrap().filter(|found| found.live_at(live_at).is_some());
            prop_assert_eq!(found.as_ref(), self.model.at(&key, live_at), "get {:?} at {:?}", key, at);
        }
        for reverse in [false, true] {
            let (limit, max_bytes) = (self.pick(&[1, 3, 10, usize::MAX]), self.pick(&[0, 200, usize::MAX]));
            let (range, bounds) = (self.range(), ScanOptions { at, live_at, limit, max_bytes, reverse });
            let pages = pages(&self.store, &range, &bounds);
            prop_assert!(pages.iter().all(|page| page.rows.len() <= limit));
            let mut rows: Vec<_> = pages.into_iter().flat_map(|page| page.rows).collect();
            if reverse {
                rows.reverse();
            }
            prop_assert_eq!(rows, self.expected_rows(&range, live_at), "scan of {:?}, {:?}", range, bounds);
        }
        Ok(())
    }

    async fn check_checksum(&self, at: Timestamp) -> Result<(), TestCaseError> {
        let (range, known) = (self.range(), self.pick(&[Timestamp::ZERO, self.readable_time()]));
        let (mut expected, mut found) = (Checksum::default(), Checksum::default());
        for (key, version) in self.expected_rows(&range, at) {
            let value = version.value.as_deref().filter(|_| version.stamp > known);
            let expires_at_ms = version.expires_at.map(Timestamp::ms);
            expected += Checksum::of_row(&key, version.stamp, expires_at_ms, version.kind, value);
        }
        let mut next = Some(range.start.clone());
        while let Some(start) = next {
            let page =
                self.store.checksum(&KeyRange::new(start, range.end.clone()), at, known).await.unwrap();
            found += page.checksum;
            next = page.next;
        }
        prop_assert_eq!(found, expected, "checksum of {:?} at {}", range, at);
        Ok(())
    }

    /// Checks what watches and the backup log read.
    async fn check_changes(&self, after: Timestamp) -> Result<(), TestCaseError> {
        let (range, upto) = (self.range(), self.store.state(|state| state.highest_stamp));
        let mut expected = self.model.changes(after, upto);
        expected.retain(|change| range.contains(&change.key));
        let mut query = ChangeQuery { range: range.clone(), after, upto, from: Timestamp::ZERO };
        let mut changes = Vec::new();
        while query.after < upto {
            let page = self.store.changes(&query).await.unwrap();
            prop_assert!(page.settled > query.after, "no progress after {}", query.after);
            query.after = page.settled;
            changes.extend(page.changes);
        }
        prop_assert_eq!(changes, expected, "changes of {:?} after {}", range, after);

        let mut expected = self.model.versions();
        expected.retain(|(key, version)| range.contains(key) && version.stamp > after);
        let (mut next, mut versions) = (Some((range.start.clone(), Timestamp::ZERO)), Vec::new());
        while let Some((start, start_stamp)) = next {
            let query =
                VersionQuery { range: KeyRange::new(start, range.end.clone()), start_stamp, after, upto };
            let page = self.store.versions_between(query).await.unwrap();
            versions.extend(page.versions);
            next = page.next;
        }
        prop_assert_eq!(versions, expected, "versions of {:?} after {}", range, after);
        Ok(())
    }
}

/// Returns the first difference between the store and the model.
fn run(seed: u64, bug: Option<Bug>) -> Result<(), String> {
    let rng = Rng::from_seed(seed);
    let armed = Armed::generate(rng.fork()).without_points().with_knobs(&rng);
    arm(bug.into_iter().fold(armed, Armed::with_bug));
    let runtime =
        tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build().unwrap();
    let outcome = tokio::task::LocalSet::new().block_on(&runtime, async {
        let disk = RamDisk::default();
        let (store, log) = (open_inline(&disk), Log::new());
        log.replay(&store);
        let mut run = Run { rng, disk, store, log, model: Model::default(), events: Vec::new() };
        for _ in 0..STEPS {
            run.step().await;
            run.check_reads(None)?;
            run.check_reads(Some(run.readable_time()))?;
            // These freeze the memtable or start the change cache, which would hide the other states.
            match run.rng.between(0, 6) {
                0 => run.check_checksum(run.readable_time()).await?,
                1 => run.check_changes(run.readable_time()).await?,
                _ => {}
            }
        }
        Ok::<(), TestCaseError>(())
    });
    disarm();
    outcome.map_err(|error| error.to_string())
}

#[test]
fn the_store_matches_the_model() {
    let seeds = std::env::var("NODENOMAD_MODEL_SEEDS").map_or(SEEDS, |text| {
        let (first, end) = text.split_once("..").expect("seeds are written as 1..100");
        first.parse().unwrap()..end.parse().unwrap()
    });
    for seed in seeds {
        // The test harness shows this only after a failure, also after a panic in the store.
        println!("NODENOMAD_MODEL_SEEDS={seed}..{}", seed + 1);
        run(seed, None).unwrap_or_else(|difference| panic!("seed {seed}: {difference}"));
    }
}

#[test]
fn the_model_detects_a_scan_that_skips_keys() {
    let mut differences = SEEDS.filter_map(|seed| run(seed, Some(Bug::ScanSkipsMemtable)).err());
    let difference = differences.next().expect("no seed detects the planted bug");
    assert!(difference.contains("scan of") && difference.contains("reverse: false"), "{difference}");
}
