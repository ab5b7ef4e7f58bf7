//! Reads and digests, compared with a simple model that keeps every version, across flushes, compactions and
//! reopening.

use std::collections::BTreeMap;

use nodenomad_model::data::feed::Change;
use nodenomad_model::data::row::{RowKind, Version};
use proptest::prelude::*;

use super::*;

/// Names that are prefixes of each other, or whose suffix could be mistaken for an encoded timestamp.
pub(super) const NAMES: [&[u8]; 8] =
    [b"a", b"a\0", b"a\0\0\0\0\0\0\0\0", b"a\xff\xff\xff\xff\xff\xff\xff\xff", b"ab", b"b", b"c", b"d"];

#[derive(Clone, Debug)]
pub(super) enum Step {
    Put { key: usize, ttl_ms: u64, bytes: usize },
    Delete { key: usize },
    Increment { key: usize },
    Wait { ms: u64 },
    Watermark { back_ms: u64 },
    Members { voters: u64 },
    Flush,
    Compact,
    CloseIdle,
    Reopen,
}

pub(super) fn step() -> impl Strategy<Value = Step> {
    let key = 0..NAMES.len();
    let ttl_ms = prop_oneof![2 => Just(0u64), 1 => 1u64..12];
    // The largest values get blocks of their own.
    let bytes = prop_oneof![4 => Just(0usize), 1 => Just(2000), 1 => Just(4096), 1 => 3000..30_000usize];
    prop_oneof![
        6 => (key.clone(), ttl_ms, bytes).prop_map(|(key, ttl_ms, bytes)| Step::Put { key, ttl_ms, bytes }),
        3 => key.clone().prop_map(|key| Step::Delete { key }),
        2 => key.prop_map(|key| Step::Increment { key }),
        2 => (1u64..5).prop_map(|ms| Step::Wait { ms }),
        2 => (0u64..10).prop_map(|back_ms| Step::Watermark { back_ms }),
        1 => (1u64..4).prop_map(|voters| Step::Members { voters }),
        2 => Just(Step::Flush),
        1 => Just(Step::Compact),
        1 => Just(Step::CloseIdle),
        1 => Just(Step::Reopen),
    ]
}

/// Every version of every key.
#[derive(Default)]
pub(super) struct Model(BTreeMap<Key, Vec<Version>>);

impl Model {
    pub(super) fn at(&self, key: &Key, at: Timestamp) -> Option<&Version> {
        let newest = self.0.get(key)?.iter().rev().find(|version| version.stamp <= at)?;
        newest.live_at(at).map(|_| newest)
    }

    /// Every version, ordered by key and then by time.
    pub(super) fn versions(&self) -> Vec<(Key, Version)> {
        self.0
            .iter()
            .flat_map(|(key, all)| all.iter().map(|version| (key.clone(), version.clone())))
            .collect()
    }

    pub(super) fn live(&self, at: Timestamp) -> Vec<(Key, Version)> {
        self.0.keys().filter_map(|key| Some((key.clone(), self.at(key, at)?.clone()))).collect()
    }

    /// Returns all changes in `(after, upto]`.
    pub(super) fn changes(&self, after: Timestamp, upto: Timestamp) -> Vec<Change> {
        let mut changes = Vec::new();
        for (key, versions) in &self.0 {
            for (n, version) in versions.iter().enumerate() {
                changes.push(Change::of(key, version));
                let next = versions.get(n + 1).map_or(Timestamp::MAX, |next| next.stamp);
                changes.extend(
                    version.expires_at.filter(|end| *end < next).map(|end| Change::expired(key, end)),
                );
            }
        }
        changes.retain(|change| change.stamp > after && change.stamp <= upto);
        changes.sort_by(|one, other| (one.stamp, &one.key).cmp(&(other.stamp, &other.key)));
        changes
    }

    pub(super) fn add(
        &mut self,
        name: &[u8],
        stamp: Timestamp,
        expires_at: Option<Timestamp>,
        value: Option<String>,
    ) {
        let value = value.map(Bytes::from);
        self.0.entry(key(name)).or_default().push(Version { stamp, expires_at, value, kind: RowKind::Value });
    }
}

/// Adds a step to the log and the model.
pub(super) fn extend(log: &mut Log, model: &mut Model, step: &Step) {
    let next = log.stamp.plus(1);
    match *step {
        Step::Put { key, ttl_ms, bytes } => {
            let value = format!("{:0>bytes$}", next.0 % 1000);
            let stamp = log.write(vec![put(NAMES[key], &value, ttl_ms)]);
            let expires_at = (ttl_ms > 0).then(|| Timestamp::from_ms(stamp.ms() + ttl_ms));
            model.add(NAMES[key], stamp, expires_at, Some(value));
        }
        Step::Delete { key: n } => {
            let stamp = log.write(vec![delete(NAMES[n])]);
            if model.at(&key(NAMES[n]), stamp).is_some() {
                model.add(NAMES[n], stamp, None, None);
            }
        }
        Step::Increment { key: n } => {
            let stamp = log.write(vec![increment(NAMES[n])]);
            let old = model.at(&key(NAMES[n]), stamp).cloned();
            let number = old.as_ref().map_or(0, |old| {
                let text = std::str::from_utf8(old.value.as_ref().unwrap()).unwrap();
                text.parse::<i64>().unwrap()
            });
            let expires_at = old.and_then(|old| old.expires_at);
            model.add(NAMES[n], stamp, expires_at, Some((number + 1).to_string()));
        }
        Step::Wait { ms } => log.stamp = Timestamp::from_ms(log.stamp.ms() + ms),
        Step::Watermark { back_ms } => log.watermark(Timestamp::from_ms(log.stamp.ms() - back_ms)),
        Step::Members { voters } => log.members(&(1..=voters).collect::<Vec<_>>()),
        Step::Flush | Step::Compact | Step::CloseIdle | Step::Reopen => {}
    }
}

/// Runs a step's maintenance operation on the store, and then applies the log.
pub(super) async fn run_step(disk: &RamDisk, mut store: Store, log: &Log, step: &Step) -> Store {
    match step {
        Step::Flush => _ = flush(&store).await.unwrap(),
        Step::Compact => engines::collect_garbage(&store).await,
        Step::CloseIdle => store.close_if_idle(|| true).await.unwrap(),
        Step::Reopen => {
            store.close().await;
            assert!(matches!(store.apply(Vec::new()), Err(StoreError::Closed)));
            store = open(disk, "s");
            assert_eq!(store.durable_state().applied, store.applied().0);
        }
        _ => {}
    }
    log.replay(&store);
    store
}

fn check(store: &Store, model: &Model, at: Timestamp, limit: usize) -> Result<(), TestCaseError> {
    for key in model.0.keys() {
        let found = store.get(key, Some(at)).unwrap();
        let found = found.filter(|version| version.live_at(at).is_some());
        prop_assert_eq!(found.as_ref(), model.at(key, at), "{:?} at {}", key, at);
    }
    for reverse in [false, true] {
        let bounds = ScanOptions { limit, reverse, ..all(Some(at), at) };
        let pages = pages(store, &KeyRange::user(), &bounds);
        prop_assert!(pages.iter().all(|page| page.rows.len() <= limit));
        let mut rows: Vec<_> = pages.into_iter().flat_map(|page| page.rows).collect();
        if reverse {
            rows.reverse();
        }
        prop_assert_eq!(rows, model.live(at), "a range at {}, limit {}, reverse {}", at, limit, reverse);
    }
    Ok(())
}

/// Checks that `changes_since` returns all writes after `since`, or `None` if some may have been flushed.
fn check_changes(store: &Store, model: &Model, since: Timestamp) -> Result<(), TestCaseError> {
    let flushed = store.durable_state().state.highest_stamp;
    let Some(changes) = store.changes_since(since) else {
        prop_assert!(since < flushed, "the writes after {} are all in memory", since);
        return Ok(());
    };
    prop_assert!(since >= flushed);
    prop_assert_eq!(changes.highest_stamp, store.state(|state| state.highest_stamp));
    let mut rows = changes.rows;
    rows.sort_by(|(one, _), (other, _)| one.cmp(other));
    let newest = model.0.iter().filter_map(|(key, versions)| Some((key.clone(), versions.last()?.clone())));
    let newer: Vec<_> = newest.filter(|(_, version)| version.stamp > since).collect();
    prop_assert_eq!(rows, newer, "changes since {}", since);
    Ok(())
}

pub(super) fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().build().unwrap()
}

proptest! {
    #![proptest_config(ProptestConfig { cases: 40, ..ProptestConfig::default() })]

    // Covers log replay after a crash, and expiry by log timestamps instead of a replica's clock.
    #[test]
    fn reads_at_or_above_the_watermark_match_the_model(
        steps in prop::collection::vec((step(), 0.0..1.0f64, 1usize..5), 1..60),
    ) {
        runtime().block_on(async {
            let disk = RamDisk::default();
            let (mut store, mut log, mut model) = (open(&disk, "s"), Log::new(), Model::default());
            for (step, share, limit) in &steps {
                extend(&mut log, &mut model, step);
                store = run_step(&disk, store, &log, step).await;
                let (low, high) = store.state(|state| (state.watermark, state.highest_stamp));
                let between = Timestamp(low.0 + ((high.0 - low.0) as f64 * share) as u64);
                for at in [low, between, high] {
                    check(&store, &model, at, *limit)?;
                    check_changes(&store, &model, at)?;
                }
                let newest = pages(&store, &KeyRange::user(), &all(None, high)).remove(0).rows;
                prop_assert_eq!(newest, model.live(high));
                if low > Timestamp::ZERO {
                    let early = store.get(&key("a"), Some(low.previous()));
                    let refused = matches!(early, Err(StoreError::BelowWatermark { watermark }) if watermark == low);
                    prop_assert!(refused);
                }
            }
            Ok(())
        })?;
    }

    // Replicas flush at different times, but must have equal digests.
    #[test]
    fn digest_does_not_depend_on_flush_timing(
        steps in prop::collection::vec(step(), 1..60),
        other in prop::collection::vec(prop_oneof![Just(Step::Flush), Just(Step::Compact), Just(Step::CloseIdle), Just(Step::Reopen), Just(Step::Wait { ms: 1 })], 60),
    ) {
        runtime().block_on(async {
            let disks = [RamDisk::default(), RamDisk::default()];
            let mut stores = disks.clone().map(|disk| open(&disk, "s"));
            let mut log = Log::new();
            let mut model = Model::default();
            for (step, other) in steps.iter().zip(&other) {
                extend(&mut log, &mut model, step);
                stores[0] = run_step(&disks[0], stores[0].clone(), &log, step).await;
                stores[1] = run_step(&disks[1], stores[1].clone(), &log, other).await;
                let digests = (stores[0].digest().await.unwrap(), stores[1].digest().await.unwrap());
                prop_assert_eq!(digests.0, digests.1);
            }
            prop_assert_eq!(log.digest().await, stores[0].digest().await.unwrap());
            let full = |store: &Store| store.state(|state| (state.epoch, state.range.clone(), state.ceiling));
            prop_assert_eq!(full(&stores[0]), full(&stores[1]));
            Ok(())
        })?;
    }
}

#[tokio::test]
async fn digest_differs_when_rows_or_state_differ() {
    let mut log = Log::new();
    log.write(vec![put("a", "1", 0), put("b", "1", 0)]);
    let mut digests = vec![log.digest().await.digest];
    let change = |f: &dyn Fn(&mut Log)| {
        let mut other = log.clone();
        other.stamp = other.stamp.previous();
        other.entries.pop();
        f(&mut other);
        other
    };
    let others = [
        change(&|log| _ = log.write(vec![put("a", "2", 0), put("b", "1", 0)])),
        change(&|log| _ = log.write(vec![put("a", "1", 0)])),
        change(&|log| _ = log.write(vec![put("a", "1", 9), put("b", "1", 0)])),
        change(&|log| _ = log.batch(vec![vec![put("a", "1", 0), put("b", "1", 0)]], Timestamp(5))),
        change(&|log| {
            log.stamp = log.stamp.plus(1);
            log.write(vec![put("a", "1", 0), put("b", "1", 0)]);
        }),
    ];
    for other in others {
        digests.push(other.digest().await.digest);
    }
    let distinct: std::collections::BTreeSet<_> = digests.iter().collect();
    assert_eq!(distinct.len(), digests.len());
}

#[tokio::test]
async fn scan_over_deleted_rows_ends_the_page_early_and_continues() {
    use crate::query::read::SCAN_KEYS_MAX;
    let store = open_large(&RamDisk::default(), "s");
    let mut log = Log::new();
    let names: Vec<_> = (0..SCAN_KEYS_MAX + 10).map(|n| format!("k{n:06}")).collect();
    for names in names.chunks(1000) {
        log.write(names.iter().map(|name| put(name, "x", 0)).collect());
        log.write(names.iter().map(delete).collect());
    }
    log.write(vec![put("z", "alive", 0)]);
    log.replay(&store);
    for flushed in [false, true] {
        if flushed {
            flush(&store).await.unwrap();
        }
        for reverse in [false, true] {
            let first = if reverse { 1 } else { 0 };
            let pages = pages(&store, &KeyRange::user(), &ScanOptions { reverse, ..all(None, log.stamp) });
            let counts: Vec<_> = pages.iter().map(|page| page.rows.len()).collect();
            assert_eq!(counts, [first, 1 - first], "flushed {flushed}, reverse {reverse}");
        }
    }
}

/// The live keys of a shard, with the timestamp of their newest write.
type LiveKeys = BTreeMap<Key, Timestamp>;

/// Compares paged scans of `range` with the model, in both directions and with several page sizes.
fn assert_scans_match(store: &Store, range: &KeyRange, at: Option<Timestamp>, model: &LiveKeys, case: &str) {
    use crate::query::read::SCAN_KEYS_MAX;
    let sizes = [7, 64, 65, 1000, SCAN_KEYS_MAX, usize::MAX].map(|limit| (limit, usize::MAX));
    for (limit, max_bytes) in sizes.into_iter().chain([(100, 600)]) {
        for reverse in [false, true] {
            let bounds = ScanOptions { limit, max_bytes, reverse, ..all(at, Timestamp::ZERO) };
            let rows = pages(store, range, &bounds).into_iter().flat_map(|page| page.rows);
            let mut found: Vec<_> = rows.map(|(key, version)| (key, version.stamp)).collect();
            if reverse {
                found.reverse();
            }
            let expected = model.iter().filter(|(key, _)| range.contains(key));
            let expected: Vec<_> = expected.map(|(key, stamp)| (key.clone(), *stamp)).collect();
            assert_eq!(found.len(), expected.len(), "{case}, {bounds:?}");
            assert!(found == expected, "{case}, {bounds:?}");
        }
    }
}

#[tokio::test]
async fn paged_scans_match_a_btree_map() {
    use nodenomad_net::rng::Rng;

    use crate::query::read::SCAN_KEYS_MAX;
    let keys = SCAN_KEYS_MAX as u64 + 900;
    let name = |n: u64| format!("k{n:06}");
    for seed in 1..=2 {
        let (rng, store) = (Rng::from_seed(seed), open_large(&RamDisk::default(), "s"));
        let (mut log, mut model) = (Log::new(), LiveKeys::new());
        let mut snapshots = Vec::new();
        // Each round writes a sparse or dense run of keys: (keys, one in how many, deletes in percent, flush).
        // The dense runs stay in memory, between file keys that are far apart.
        let run = rng.between(100, keys - 500);
        let rounds = [
            (0..keys, 400, 0, true),
            (200..keys - 200, 1, 10, false),
            (run..run + 300, 1, 100, false),
            (0..keys, 9, 50, true),
            (0..keys, 2, 70, false),
        ];
        for (round, (numbers, one_in, delete_percent, flushes)) in rounds.into_iter().enumerate() {
            let chosen = numbers.filter(|_| rng.between(0, one_in) == 0).map(name);
            let chosen =
                chosen.chain((round == 0).then(|| ["a".to_owned(), "z".to_owned()]).into_iter().flatten());
            let changes: Vec<_> = chosen.map(|name| (name, rng.between(0, 100) < delete_percent)).collect();
            for changes in changes.chunks(500) {
                let change = |(name, deletes): &(String, bool)| {
                    if *deletes { delete(name) } else { put(name, "v", 0) }
                };
                let stamp = log.write(changes.iter().map(change).collect());
                for (name, deletes) in changes {
                    match deletes {
                        true => model.remove(&key(name)),
                        false => model.insert(key(name), stamp),
                    };
                }
            }
            log.replay(&store);
            if flushes {
                flush(&store).await.unwrap();
            }
            let case = format!("seed {seed}, round {round}");
            assert_scans_match(&store, &KeyRange::user(), None, &model, &case);
            if let Some((at, earlier)) = snapshots.get(rng.between(0, round.max(1) as u64) as usize) {
                let part = KeyRange::new(key(name(rng.between(0, 300))), Some(key(name(keys - 100))));
                assert_scans_match(&store, &part, Some(*at), earlier, &case);
            }
            snapshots.push((log.stamp, model.clone()));
        }
    }
}

#[test]
fn first_rows_continues_past_deleted_keys() {
    let store = open(&RamDisk::default(), "s");
    let mut log = Log::new();
    let names: Vec<_> = (0..210).map(|n| format!("k{n:03}")).collect();
    log.write(names.iter().map(|name| put(name, &"v".repeat(95), 0)).collect());
    log.write(names[..200].iter().map(delete).collect());
    log.replay(&store);
    for (limit, max_bytes, count) in [(4, usize::MAX, 4), (50, usize::MAX, 10), (50, 350, 3), (50, 0, 1)] {
        let rows = store.first_rows(&KeyRange::user(), limit, max_bytes).unwrap();
        let expected: Vec<_> = names[200..200 + count].iter().map(key).collect();
        assert_eq!(rows.into_iter().map(|row| row.0).collect::<Vec<_>>(), expected, "{limit}, {max_bytes}");
    }
}

#[test]
fn page_respects_the_byte_limit_except_for_its_first_row() {
    let store = open(&RamDisk::default(), "s");
    let mut log = Log::new();
    log.write((0..10).map(|n| put(format!("k{n}"), &"v".repeat(97), 0)).collect());
    log.replay(&store);
    for (max_bytes, rows) in [(0, 1), (99, 1), (100, 1), (250, 2), (300, 3)] {
        let bounds = ScanOptions { max_bytes, ..all(None, log.stamp) };
        assert_eq!(store.range(&KeyRange::user(), &bounds).unwrap().rows.len(), rows, "{max_bytes}");
    }
}

#[test]
fn keys_outside_the_shard_are_invisible() {
    let store = open(&RamDisk::default(), "s");
    assert_eq!(store.get(&key("a"), None).unwrap(), None);
    assert_eq!(store.range(&KeyRange::user(), &all(None, Timestamp::ZERO)).unwrap(), ScanPage::default());
    let mut log = Log { stamp: Timestamp(1), ..Log::default() };
    let genesis = wire::Genesis { start: key("b").to_bytes(), end: key("d").to_bytes(), stamp: 1 };
    log.entry(wire::entry::Kind::Genesis(genesis));
    for name in ["a", "b", "c", "d"] {
        log.write(vec![put(name, "x", 0)]);
    }
    log.replay(&store);
    let page = store.range(&KeyRange::user(), &all(None, log.stamp)).unwrap();
    assert_eq!(page.rows.into_iter().map(|row| row.0).collect::<Vec<_>>(), [key("b"), key("c")]);
    let upside_down = KeyRange::new(key("d"), Some(key("a")));
    assert_eq!(store.range(&upside_down, &all(None, log.stamp)).unwrap(), ScanPage::default());
}
