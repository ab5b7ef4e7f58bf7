//! Model-based test: seeded random operations on a store with shrunk bounds, compared with an ordered map.
//!
//! Writes cover runs of neighboring keys, so that dense and sparse stretches alternate between the memtables and the
//! file. Each seed has a layout of its own. `NODENOMAD_MODEL_SEEDS=1000..2000` runs other seeds.

use std::ops::Range;

use nodenomad_model::data::checksum::Checksum;
use nodenomad_model::data::feed::VersionQuery;
use nodenomad_model::data::row::Version;
use nodenomad_net::fault::{Armed, Bug};
use nodenomad_net::rng::Rng;
use proptest::prelude::*;

use super::engines::{collect_garbage, compact_any, random_layout, simulate_armed};
use super::versions::Model;
use super::*;

const SEEDS: Range<u64> = 0..40;
const STEPS: usize = 60;
pub(super) const KEYS: u64 = 48;
/// Times to live and idle periods.
pub(super) const PERIODS_MS: [u64; 5] = [1, 7, 1_000, 60_000, 86_400_000];

struct Run {
    rng: Rng,
    disk: RamDisk,
    store: Store,
    log: Log,
    model: Model,
    /// Timestamps at which something was written or expires.
    events: Vec<Timestamp>,
}

/// Every second name is the immediate successor of the name before it.
pub(super) fn name(n: u64) -> String {
    format!("k{:02}{}", n / 2, if n.is_multiple_of(2) { "" } else { "\0" })
}

pub(super) fn pick<T: Copy>(rng: &Rng, choices: &[T]) -> T {
    choices[rng.between(0, choices.len() as u64) as usize]
}

/// The seeds that `NODENOMAD_MODEL_SEEDS` selects.
pub(super) fn selected_seeds() -> Option<Range<u64>> {
    let text = std::env::var("NODENOMAD_MODEL_SEEDS").ok()?;
    let (first, end) = text.split_once("..").expect("seeds are written as 1..100");
    Some(first.parse().unwrap()..end.parse().unwrap())
}

/// Returns puts and deletes of some of these keys, and adds them to the model at `stamp`. Adds their expiries to `events`.
pub(super) fn random_changes(
    rng: &Rng,
    (model, events): (&mut Model, &mut Vec<Timestamp>),
    keys: Range<u64>,
    stamp: Timestamp,
) -> Vec<Operation> {
    let first = rng.between(keys.start, keys.end);
    let end = keys.end.min(first + pick(rng, &[1, 4, 16, KEYS]));
    let delete_percent = pick(rng, &[0, 0, 30, 100]);
    let mut operations = Vec::new();
    for name in (first..end).step_by(pick(rng, &[1, 1, 2, 11])).map(name) {
        if rng.between(0, 100) < delete_percent {
            if model.at(&key(&name), stamp).is_some() {
                model.add(name.as_bytes(), stamp, None, None);
            }
            operations.push(delete(name));
            continue;
        }
        // The largest values are stored in blocks of their own.
        let bytes = if rng.between(0, 40) == 0 { 9_000 } else { pick(rng, &[0, 10, 100]) };
        let value = format!("{:.<bytes$}", rng.between(0, 1_000));
        let ttl_ms = if rng.between(0, 3) == 0 { pick(rng, &PERIODS_MS) } else { 0 };
        let expires_at = (ttl_ms > 0).then(|| Timestamp::from_ms(stamp.ms() + ttl_ms));
        operations.push(put(&name, &value, ttl_ms));
        model.add(name.as_bytes(), stamp, expires_at, Some(value));
        events.extend(expires_at);
    }
    operations
}

impl Run {
    fn pick<T: Copy>(&self, choices: &[T]) -> T {
        pick(&self.rng, choices)
    }

    async fn step(&mut self) {
        match self.rng.between(0, 17) {
            0..7 => self.write(),
            7 | 8 => self.log.stamp = Timestamp::from_ms(self.log.stamp.ms() + self.pick(&PERIODS_MS)),
            9 => self.log.watermark(self.readable_time()),
            10 | 11 => _ = flush(&self.store).await.unwrap(),
            12 | 13 => collect_garbage(&self.store).await,
            14 => self.store.close_if_idle(|| true).await.unwrap(),
            15 => compact_any(&self.store, &self.rng).await,
            _ => {
                self.store.close().await;
                self.store = open(&self.disk, "s");
            }
        }
        self.log.replay(&self.store);
    }

    fn write(&mut self) {
        let stamp = self.log.stamp.plus(1);
        let operations = random_changes(&self.rng, (&mut self.model, &mut self.events), 0..KEYS, stamp);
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
            let known = self.pick(&[None, None, Some(self.readable_time())]);
            let projection = Projection { keys_only: false, known };
            let (range, bounds) =
                (self.range(), ScanOptions { at, live_at, limit, max_bytes, reverse, projection });
            let pages = pages(&self.store, &range, &bounds);
            prop_assert!(pages.iter().all(|page| page.rows.len() <= limit));
            let mut rows: Vec<_> = pages.into_iter().flat_map(|page| page.rows).collect();
            if reverse {
                rows.reverse();
            }
            let mut expected = self.expected_rows(&range, live_at);
            for (_, version) in expected.iter_mut().filter(|(_, version)| Some(version.stamp) <= known) {
                version.value = Some(Bytes::new());
            }
            prop_assert_eq!(rows, expected, "scan of {:?}, {:?}", range, bounds);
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
    let layout = random_layout(&Rng::from_seed(!seed));
    let outcome = simulate_armed(layout, bug.into_iter().fold(armed, Armed::with_bug), async {
        let disk = RamDisk::default();
        let store = open(&disk, "s");
        let log = Log::new();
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
    outcome.map_err(|error| error.to_string())
}

#[test]
fn the_store_matches_the_model() {
    for seed in selected_seeds().unwrap_or(SEEDS) {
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
