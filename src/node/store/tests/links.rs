//! Merges by hard links: a shard is split, both halves change, and the parent absorbs the child again.

use std::collections::BTreeMap;

use nodenomad_machine::disk::encrypted::{EncryptedDisk, Keyring, WrappingKey};
use nodenomad_model::jobs::link_merge::begin_entry;
use nodenomad_net::identity::Secrets;
use nodenomad_net::planted_bug::{Bug, plant, planted};
use nodenomad_net::rng::Rng;

use super::engines::{
    assert_no_unused_files, compact_any, compact_fully, numbered, put_rows, random_layout, runs_of,
    send_snapshot, simulate, single_stack_layout,
};
use super::*;

const KEYS: usize = 60;
const BOUNDARY: usize = 30;

/// Both halves of a split, with the values that their keys must have.
struct Halves {
    disk: RamDisk,
    left: Store,
    right: Store,
    log: Log,
    right_log: Log,
    model: BTreeMap<String, String>,
}

impl Halves {
    async fn new() -> Halves {
        let disk = RamDisk::default();
        let left = open(&disk, "left");
        let mut log = Log::new();
        put_rows(&mut log, 0..KEYS, "0");
        log.flush_into(&left).await;
        log.split(&left, &numbered(BOUNDARY));
        let right = create_finished_child(&left, "child").await;
        let right_log = log.of_child();
        log.finalize_split();
        log.flush_into(&left).await;
        let model = (0..KEYS).map(|n| (numbered(n), "0".repeat(100))).collect();
        Halves { disk, left, right, log, right_log, model }
    }

    /// Puts or deletes a key, and lets compactions discard its history.
    fn write(&mut self, n: usize, value: Option<String>) {
        let log = if n < BOUNDARY { &mut self.log } else { &mut self.right_log };
        let name = numbered(n);
        let stamp = log.write(vec![value.as_ref().map_or(delete(&name), |value| put(&name, value, 0))]);
        log.watermark(stamp);
        self.model.remove(&name);
        self.model.extend(value.map(|value| (name, value)));
    }

    /// Executes the steps before `Link`.
    async fn freeze(&mut self, attempt: u64) {
        self.log.entry(wire::entry::Kind::Ingest(begin_entry(attempt, &Key::FIRST_USER)));
        self.log.flush_into(&self.left).await;
        self.right_log.entry(wire::entry::Kind::Freeze(wire::Freeze { attempt }));
        self.right_log.replay(&self.right);
        assert_eq!(self.left.state(|state| state.linking_attempt()), Some(attempt));
    }

    async fn link(&self, attempt: u64) {
        if !planted(Bug::UnflushedShardLinked) {
            flush(&self.right).await.unwrap();
        }
        self.left.link_runs(&self.right, attempt).await.unwrap();
    }

    /// Appends the remaining entries of the merge, without applying them.
    fn decide(&mut self, attempt: u64) {
        let entry = self.left.linked_state_entry(&self.right, attempt).unwrap();
        self.log.entry(wire::entry::Kind::Ingest(entry));
        self.log.take_over(attempt);
    }

    /// Randomly flushes and compacts each store, and cuts the power.
    async fn disturb(&mut self, rng: &Rng) {
        if rng.between(0, 3) == 0 {
            self.disk = self.disk.cut_power(rng.between(0, 1000));
            self.left = open(&self.disk, "left");
            self.right = open_with(&self.disk, "child", CHILD, options());
        }
        for (store, log) in [(&self.left, &self.log), (&self.right, &self.right_log)] {
            log.replay(store);
            if rng.between(0, 2) == 0 {
                flush(store).await.unwrap();
            }
            for _ in 0..rng.between(0, 3) {
                compact_any(store, rng).await;
            }
        }
    }

    fn matches(&self, store: &Store) -> bool {
        self.log.replay(store);
        let is_right = |name: String| value(store, &name) == self.model.get(&name).cloned().map(Bytes::from);
        (0..KEYS).map(numbered).all(is_right) && names(store).iter().eq(self.model.keys())
    }
}

#[test]
fn linked_merges_match_the_model() {
    for seed in 0..10 {
        let rng = Rng::from_seed(seed);
        simulate(random_layout(&rng), async {
            let mut halves = Halves::new().await;
            for attempt in [1, 2] {
                for _ in 0..20 {
                    let value = (rng.between(0, 2) == 0).then(|| format!("{attempt}").repeat(50));
                    halves.write(rng.between(0, KEYS as u64) as usize, value);
                }
                halves.disturb(&rng).await;
                halves.freeze(attempt).await;
                halves.disturb(&rng).await;
                halves.link(attempt).await;
                halves.write(BOUNDARY - 1, Some(format!("during {attempt}")));
                halves.disturb(&rng).await;
                halves.link(attempt).await;
                assert!(names(&halves.left).iter().all(|name| *name < numbered(BOUNDARY)), "seed {seed}");
                if attempt == 1 {
                    halves.log.abort_merge(attempt);
                    halves.right_log.abort_merge(attempt);
                    halves.log.flush_into(&halves.left).await;
                    assert!(!halves.left.has_foreign_rows(), "seed {seed}");
                }
            }
            let newcomer = open(&RamDisk::default(), "new");
            send_snapshot(&halves.left, &newcomer).await.unwrap();
            halves.decide(2);
            halves.disturb(&rng).await;
            halves.right.close().await;
            Store::destroy(&**halves.left.disk(), Path::new("child")).unwrap();
            let restarted = open(&halves.disk.cut_power(seed), "left");
            for store in [&newcomer, &halves.left, &restarted] {
                assert!(halves.matches(store), "seed {seed}");
                assert_eq!(store.digest().await.unwrap(), newcomer.digest().await.unwrap(), "seed {seed}");
            }
        });
    }
}

#[test]
fn interrupted_link_leaves_all_runs_or_none() {
    simulate(small_layout(), async {
        let mut halves = Halves::new().await;
        halves.write(BOUNDARY, None);
        halves.freeze(1).await;
        let early = halves.left.link_runs(&halves.right, 1).await;
        assert!(matches!(early, Err(StoreError::Mismatch(_))), "the freeze is not flushed");
        flush(&halves.right).await.unwrap();
        halves.decide(1);
        let open_both = |disk: &RamDisk| (open(disk, "left"), open_with(disk, "child", CHILD, options()));
        for changes in 0.. {
            let disk = halves.disk.kill();
            let (left, right) = open_both(&disk);
            disk.fail_after(changes);
            let outcome = left.link_runs(&right, 1).await;
            let is_whole = disk.repair().is_none();
            let (left, right) = open_both(&disk.cut_power(changes));
            assert!(outcome.is_err() || left.linked_attempt() == 1, "{changes} changes");
            left.link_runs(&right, 1).await.unwrap();
            left.sweep().await.unwrap();
            assert_no_unused_files(&left);
            assert!(halves.matches(&left), "{changes} changes");
            if is_whole {
                assert!(outcome.is_ok() && changes > 2);
                break;
            }
        }
    });
}

#[test]
fn takeover_without_links_is_damage() {
    simulate(small_layout(), async {
        let mut halves = Halves::new().await;
        halves.freeze(1).await;
        let applied = halves.log.entries.len();
        halves.decide(1);
        assert!(halves.left.apply(halves.log.entries[applied..].to_vec()).is_err());
        assert!(halves.left.is_damaged());
    });
}

/// Transactions skip the file in their validation if this bound is below their snapshot.
#[test]
fn timestamp_bound_of_the_file_covers_linked_rows() {
    simulate(small_layout(), async {
        let mut halves = Halves::new().await;
        halves.write(BOUNDARY, None);
        halves.freeze(1).await;
        halves.link(1).await;
        let written = halves.right.state(|state| state.highest_stamp);
        assert!(halves.left.durable_state().state.highest_stamp < written);
        assert!(halves.left.shared.view.read().snapshot.header().stamp_bound() >= written);
    });
}

#[test]
fn planted_link_bugs_are_detected() {
    for bug in [Some(Bug::UnflushedShardLinked), Some(Bug::LinkedBoundsDropped), None] {
        plant(bug);
        let is_correct = simulate(single_stack_layout(), async {
            let mut halves = Halves::new().await;
            // Afterwards, only the child's file has this key, outside its bounds.
            halves.write(0, None);
            halves.log.flush_into(&halves.left).await;
            compact_fully(&halves.left).await.unwrap();
            halves.write(BOUNDARY, None);
            halves.freeze(1).await;
            halves.link(1).await;
            halves.decide(1);
            // The compaction joins the two small partitions.
            compact_fully(&halves.left).await.unwrap();
            halves.matches(&halves.left)
        });
        assert_eq!(is_correct, bug.is_none(), "{bug:?}");
    }
}

#[test]
fn split_and_merge_rewrite_no_run() {
    simulate(single_stack_layout(), async {
        let mut halves = Halves::new().await;
        assert!(!halves.left.has_foreign_rows(), "a flush is enough for the cleanliness check");
        halves.freeze(1).await;
        halves.link(1).await;
        halves.decide(1);
        assert!(halves.matches(&halves.left));
        let runs = runs_of(&halves.left);
        let hashes = Vec::from_iter(runs.manifest().files().map(|one| one.description().hash.clone()));
        assert!(matches!(&hashes[..], [left, right] if left == right), "{hashes:?}");
    });
}

/// Needs an encrypted disk.
pub fn linked_runs_survive_a_key_rotation() {
    simulate(single_stack_layout(), async {
        let mut halves = Halves::new().await;
        halves.write(BOUNDARY, None);
        halves.freeze(1).await;
        halves.link(1).await;
        halves.decide(1);
        halves.right.close().await;
        Store::destroy(&**halves.left.disk(), Path::new("child")).unwrap();
        // A `RamDisk` lists no directories, so the rotation finds only the names in its root.
        for name in halves.left.disk().list(Path::new("left")).unwrap() {
            halves.left.disk().link(&Path::new("left").join(&name), Path::new(&name)).unwrap();
        }
        let stored = Arc::new(halves.disk.kill());
        let node_key = |seed| WrappingKey::generate(&Secrets::Simulated(Rng::from_seed(seed)));
        let mount = |keys| EncryptedDisk::new(stored.clone(), Arc::new(Keyring::new(keys)), Secrets::System);
        mount(vec![node_key(2), node_key(1)]).rewrap_all().unwrap();
        let disk = Arc::new(mount(vec![node_key(2)]));
        let left = Store::create_or_open(disk, Path::new("left"), SHARD, engines::exec(), options()).unwrap();
        assert!(halves.matches(&left));
    });
}
