//! Partial salvage of stores whose runs are damaged.

use std::collections::BTreeMap;

use nodenomad_machine::disk::Disk;
use nodenomad_model::data::row::{RowKind, Version};
use nodenomad_model::shard::evaluate::to_row;
use nodenomad_net::rng::Rng;

use super::conversion::fixtures::Fixture;
use super::engines::{
    compact_any, numbered, put_rows, random_layout, run_files, run_options, simulate, single_stack_layout,
};
use super::*;
use crate::salvage::{Combination, Origin, SalvagedStore};

/// The keys of the model test.
const MODEL_KEYS: usize = 80;

/// Creates a store that has uncompressed runs with the entries of `log`, and closes it.
async fn store_log(disk: &RamDisk, dir: &str, log: &Log) {
    let store = open(disk, dir);
    log.flush_into(&store).await;
    store.close().await;
}

/// Flips a bit of the first occurrence of `text` in the newest run that has it.
fn damage(disk: &RamDisk, dir: &str, text: &str) {
    let disk = encrypted::mount(disk);
    let names = disk.list(Path::new(dir)).unwrap();
    let mut numbers: Vec<u64> =
        names.iter().filter_map(|name| name.strip_suffix(RUN_SUFFIX)?.parse().ok()).collect();
    numbers.sort_unstable();
    for number in numbers.into_iter().rev() {
        let file = disk.open(&Path::new(dir).join(format!("{number}{RUN_SUFFIX}")), false).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_at(0, &mut bytes).unwrap();
        if let Some(at) = bytes.windows(text.len()).position(|found| found == text.as_bytes()) {
            return file.write_at(at as u64, &[bytes[at] ^ 1]).unwrap();
        }
    }
    panic!("no run has {text}: {names:?}");
}

fn replayed(mut store: SalvagedStore, log: &Log) -> Arc<SalvagedStore> {
    let next = store.applied().map_or(0, |applied| applied.index as usize + 1);
    log.entries[next..].iter().for_each(|entry| store.replay(entry.clone()).unwrap());
    Arc::new(store)
}

fn salvaged(disk: &RamDisk, dir: &str, log: &Log) -> Arc<SalvagedStore> {
    replayed(
        SalvagedStore::open(&encrypted::mount(disk), Path::new(dir), SHARD, &run_options()).unwrap(),
        log,
    )
}

/// The combination of the replicas, and its rows.
fn combined(replicas: Vec<Arc<SalvagedStore>>) -> (Combination, BTreeMap<Key, Version>) {
    let combination = Combination::new(&KeyRange::user(), replicas).unwrap();
    let page = combination.rows(&KeyRange::user()).unwrap();
    assert_eq!(page.next, None);
    (combination, page.rows.into_iter().collect())
}

fn origin_of(combination: &Combination, key: &Key) -> Origin {
    combination.pieces().iter().find(|piece| piece.range.contains(key)).unwrap().origin
}

fn value_in(rows: &BTreeMap<Key, Version>, name: &str) -> Option<String> {
    rows.get(&key(name)).map(|version| String::from_utf8(version.value.clone().unwrap().to_vec()).unwrap())
}

#[test]
pub(super) fn a_lost_tombstone_is_reported_and_its_key_is_not_revived() {
    simulate(single_stack_layout(), async {
        let disk = RamDisk::default();
        let store = open(&disk, "s");
        let mut log = Log::new();
        put_rows(&mut log, 0..200, "a");
        log.flush_into(&store).await;
        log.write((0..200).step_by(2).map(|n| delete(numbered(n))).collect());
        log.flush_into(&store).await;
        log.write(vec![put("k0102", "newer run", 0)]);
        log.flush_into(&store).await;
        store.close().await;
        log.write(vec![put("k0104", "log", 0)]);
        log.write(vec![if_exists("k0100"), put("dependent", "1", 0)]);
        damage(&disk, "s", "k0100");

        let (combination, rows) = combined(vec![salvaged(&disk, "s", &log)]);
        let pieces = combination.pieces();
        for name in ["k0100", "k0101", "dependent"] {
            assert_eq!(origin_of(&combination, &key(name)), Origin::Missing, "{name}: {pieces:?}");
            assert_eq!(value_in(&rows, name), None, "{name}");
        }
        assert_eq!(combination.missing().count(), 2, "{pieces:?}");
        assert_eq!(value_in(&rows, "k0102").as_deref(), Some("newer run"));
        assert_eq!(value_in(&rows, "k0104").as_deref(), Some("log"));
        for n in (0..70).chain(130..200) {
            assert_eq!(origin_of(&combination, &key(numbered(n))), Origin::Current(0), "{n}: {pieces:?}");
            assert_eq!(value_in(&rows, &numbered(n)), (n % 2 == 1).then(|| "a".repeat(100)), "{n}");
        }
    });
}

/// Generates writes and transaction steps, and sometimes repeats an earlier one.
struct Workload {
    rng: Rng,
    log: Log,
    batches: Vec<wire::Batch>,
    prepared: Vec<wire::Identity>,
}

impl Workload {
    fn name(&self) -> String {
        numbered(self.rng.between(0, MODEL_KEYS as u64) as usize)
    }

    fn operations(&self) -> Vec<Operation> {
        let operation = |_| match self.rng.between(0, 8) {
            0 => delete(self.name()),
            1 => increment(self.name()),
            2 => if_exists(self.name()),
            _ => put(self.name(), &self.rng.between(0, 1 << 40).to_string(), 0),
        };
        (0..self.rng.between(1, 4)).map(operation).collect()
    }

    fn part(&self) -> Option<wire::Transaction> {
        let start = self.rng.between(0, MODEL_KEYS as u64) as usize;
        let span = KeyRange::new(key(numbered(start)), Some(key(numbered(start + 4))));
        Some(wire::Transaction {
            snapshot: self.log.stamp.0 - self.rng.between(0, 30),
            relies_on: vec![nodenomad_model::shard::txn::ReadDependency::Span(span).to_wire()],
            then: self.operations(),
            ..Default::default()
        })
    }

    fn append(&mut self) {
        let now = self.log.stamp.0;
        let sequence = self.log.entries.len() as u64;
        let identity = wire::Identity { client: 9, sequence, first_seen: now, lowest_awaited: 0 };
        let step = |identity, kind| wire::Batch {
            steps: vec![wire::Step { identity: Some(identity), kind: Some(kind) }],
            ..Default::default()
        };
        let home = key("home").to_bytes();
        let batch = match self.rng.between(0, 10) {
            0 if !self.batches.is_empty() => {
                let recent = self.rng.between(0, self.batches.len().min(20) as u64) as usize;
                self.batches[self.batches.len() - 1 - recent].clone()
            }
            1 => {
                self.prepared.push(identity);
                step(identity, wire::step::Kind::Prepare(wire::Prepare { part: self.part(), home }))
            }
            2 | 3 if !self.prepared.is_empty() => {
                let resolve = wire::Resolve { committed_at: now * self.rng.between(0, 2) };
                step(self.prepared.remove(0), wire::step::Kind::Resolve(resolve))
            }
            4 => {
                let decide = wire::Decide { part: self.part(), home, ..Default::default() };
                step(identity, wire::step::Kind::Decide(decide))
            }
            _ => {
                let write = wire::Write {
                    identity: Some(identity),
                    operations: self.operations(),
                    ..Default::default()
                };
                wire::Batch { writes: vec![write], ..Default::default() }
            }
        };
        self.log.stamp = self.log.stamp.plus(1);
        self.log.entry(wire::entry::Kind::Batch(wire::Batch { stamp: self.log.stamp.0, ..batch.clone() }));
        self.batches.push(batch);
    }
}

/// Damages random bytes of a random store, and returns how many keys are then in a gap.
async fn check_random_damage(seed: u64) -> usize {
    let rng = Rng::from_seed(seed);
    let disk = RamDisk::default();
    let store = open(&disk, "s");
    let mut workload =
        Workload { rng: rng.fork(), log: Log::new(), batches: Vec::new(), prepared: Vec::new() };
    for _ in 0..4 {
        (0..50).for_each(|_| workload.append());
        workload.log.flush_into(&store).await;
        if rng.between(0, 3) == 0 {
            compact_any(&store, &rng).await;
        }
    }
    (0..60).for_each(|_| workload.append());
    workload.log.replay(&store);
    let rows = store.first_rows(&KeyRange::user(), MODEL_KEYS, usize::MAX).unwrap();
    let expected: BTreeMap<Key, Version> = rows.into_iter().collect();
    let files = Vec::from_iter(run_files(&store));
    store.close().await;

    let (_, rebuilt) = combined(vec![replayed(SalvagedStore::empty(SHARD), &workload.log)]);
    assert_eq!(rebuilt, expected, "seed {seed}: the log alone");
    let (intact, rows) = combined(vec![salvaged(&disk, "s", &workload.log)]);
    assert_eq!((intact.missing().count(), &rows), (0, &expected), "seed {seed}: before the damage");

    for _ in 0..files.len().min(2) {
        let path = Path::new("s").join(&files[rng.between(0, files.len() as u64) as usize]);
        let bytes = |disk: &dyn Disk| disk.open(&path, false).unwrap().len().unwrap();
        // The rows of an encrypted file follow a header.
        disk.flip(&path, bytes(&disk) - 1 - rng.between(0, bytes(&*encrypted::mount(&disk))));
    }
    let (combination, rows) = combined(vec![salvaged(&disk, "s", &workload.log)]);
    let mut in_gaps = 0;
    for key in (0..MODEL_KEYS).map(|n| key(numbered(n))) {
        let is_in_gap = origin_of(&combination, &key) == Origin::Missing;
        if !is_in_gap || rows.contains_key(&key) {
            assert_eq!(
                rows.get(&key),
                expected.get(&key),
                "seed {seed}, {key:?}: {:?}",
                combination.pieces()
            );
        }
        in_gaps += usize::from(is_in_gap);
    }
    in_gaps
}

#[test]
pub(super) fn each_key_is_right_or_in_a_gap() {
    let check = |seed| simulate(random_layout(&Rng::from_seed(seed)), check_random_damage(seed));
    let in_gaps: Vec<usize> = (0..60).map(check).collect();
    let partial = in_gaps.iter().filter(|keys| (1..MODEL_KEYS).contains(*keys)).count();
    assert!(partial >= 5, "the damage must often cost some keys, but not all: {in_gaps:?}");
}

#[test]
fn replicas_that_are_damaged_in_different_places_combine_to_the_whole() {
    simulate(single_stack_layout(), async {
        let disk = RamDisk::default();
        let mut log = Log::new();
        put_rows(&mut log, 0..100, "a");
        for (dir, name) in [("a", "k0020"), ("b", "k0070")] {
            store_log(&disk, dir, &log).await;
            damage(&disk, dir, name);
        }
        log.write(vec![if_exists("k0020"), put("dependent", "1", 0)]);
        let replicas = vec![salvaged(&disk, "a", &log), salvaged(&disk, "b", &log)];
        assert!(replicas.iter().all(|replica| !replica.gaps().is_empty()));
        let (combination, rows) = combined(replicas);
        assert_eq!(combination.missing().count(), 0, "{:?}", combination.pieces());
        assert_eq!(origin_of(&combination, &key("k0020")), Origin::Current(1));
        assert_eq!(origin_of(&combination, &key("k0070")), Origin::Current(0));
        assert_eq!(rows.len(), 101);
        assert_eq!(rows, combined(vec![replayed(SalvagedStore::empty(SHARD), &log)]).1);
    });
}

#[test]
fn a_replica_that_is_behind_fills_a_gap_as_stale() {
    simulate(single_stack_layout(), async {
        let disk = RamDisk::default();
        let mut log = Log::new();
        log.write((0..100).map(|n| put(numbered(n), "old", 0)).collect());
        let behind = log.clone();
        store_log(&disk, "behind", &behind).await;
        log.write((0..100).map(|n| put(numbered(n), "new", 0)).collect());
        store_log(&disk, "ahead", &log).await;
        damage(&disk, "ahead", "k0053");
        log.write(vec![put("k0053", "log", 0)]);

        let (combination, rows) =
            combined(vec![salvaged(&disk, "ahead", &log), salvaged(&disk, "behind", &behind)]);
        let origins = Vec::from_iter(combination.pieces().iter().map(|piece| piece.origin));
        assert_eq!(origins, [Origin::Current(0), Origin::Stale(1), Origin::Current(0)]);
        for name in (0..100).map(numbered) {
            let expected = match origin_of(&combination, &key(&name)) {
                _ if name == "k0053" => "log",
                Origin::Stale(_) => "old",
                _ => "new",
            };
            assert_eq!(value_in(&rows, &name).as_deref(), Some(expected), "{name}");
        }
    });
}

#[test]
fn a_gap_never_cuts_a_collection() {
    let write_collection = |log: &mut Log, mark: &str| {
        let row = |key: Key, kind: RowKind, value: Bytes| {
            let put = wire::Put { value, kind: kind.number(), ..Default::default() };
            Operation { key: key.to_bytes(), condition: None, change: Some(operation::Change::Put(put)) }
        };
        // A head starts with its type and its next page number.
        let head = row(key("c"), RowKind::Collection, [&[0x10, 41][..], mark.as_bytes()].concat().into());
        let page = |n| row(key("c").page(7, n), RowKind::Page, format!("{mark} page {n:02}").into());
        log.write((1..=40).map(page).chain([head]).collect());
    };
    simulate(single_stack_layout(), async {
        let disk = RamDisk::default();
        let mut log = Log::new();
        log.write(vec![put("a", "before", 0), put("z", "after", 0)]);
        write_collection(&mut log, "old");
        let behind = log.clone();
        store_log(&disk, "behind", &behind).await;
        write_collection(&mut log, "new");
        for (dir, page) in [("a", "new page 15"), ("b", "new page 30")] {
            store_log(&disk, dir, &log).await;
            damage(&disk, dir, page);
        }
        let damaged = salvaged(&disk, "a", &log);

        let (alone, rows) = combined(vec![damaged.clone()]);
        assert_eq!(origin_of(&alone, &key("c")), Origin::Missing, "{:?}", alone.pieces());
        assert_eq!(Vec::from_iter(rows.into_keys()), [key("a"), key("z")]);

        let behind = salvaged(&disk, "behind", &behind);
        let (stale, rows) = combined(vec![damaged.clone(), behind.clone()]);
        assert_eq!(origin_of(&stale, &key("c")), Origin::Stale(1), "{:?}", stale.pieces());
        assert_eq!(rows, combined(vec![behind]).1);

        let (_, rows) = combined(vec![damaged, salvaged(&disk, "b", &log)]);
        assert_eq!(rows, combined(vec![replayed(SalvagedStore::empty(SHARD), &log)]).1);
    });
}

#[test]
fn a_tree_is_read_whole_or_not_at_all() {
    for name in ["inherited_rows", "merge_of_deleted_keys"] {
        let fixture = Fixture::load(name);
        let disk = fixture.disk();
        let open = || SalvagedStore::open(&encrypted::mount(&disk), Path::new("s"), SHARD, &run_options());
        let mut store = open().unwrap();
        fixture.replica.remaining.iter().for_each(|entry| store.replay(entry.committed()).unwrap());
        let (combination, rows) = combined(vec![Arc::new(store)]);
        assert_eq!(combination.missing().count(), 0, "{:?}", combination.pieces());
        let rows = rows
            .iter()
            .map(|(key, version)| wire::Row { key: key.to_bytes(), versions: vec![to_row(version)] });
        assert_eq!(Vec::from_iter(rows), fixture.replica.last.scans.last().unwrap().rows);
        assert!(is_tree_file(&disk, Path::new("s")), "salvage converts nothing");

        disk.flip(Path::new("s").join(FILE_NAME), 0);
        let opened = open();
        assert!(matches!(opened, Err(StoreError::Damaged { .. })), "{:?}", opened.err());
    }
}
