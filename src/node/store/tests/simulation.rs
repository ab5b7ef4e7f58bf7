//! A seeded crash simulation of sorted runs, compared with an ordered map and with the digest of another replica.
//!
//! One shard is repeatedly split and merged again. Compactions advance a few steps at a time between its writes, flushes
//! and installations, while readers and transfers pin old runs. The disk breaks or fills up at random
//! operations, and the node restarts after a kill or a power cut. `NODENOMAD_MODEL_SEEDS=1000..2000` runs other seeds.

use std::collections::BTreeSet;
use std::ops::Range;
use std::time::Duration;

use nodenomad_machine::disk::Disk;
use nodenomad_model::data::row::Version;
use nodenomad_net::rng::Rng;

use super::engines::{
    SteppedCompaction, any_compaction, assert_no_unused_files, compact_while_due, random_layout,
    recover_child, send_runs, send_snapshot, simulate_armed, without_faults,
};
use super::model::{KEYS, PERIODS_MS, name, pick, random_changes, selected_seeds};
use super::versions::Model;
use super::*;
use crate::engine::load;
use crate::lsm::snapshot::RunSnapshot;

const SEEDS: Range<u64> = 0..30;
const STEPS: usize = 200;
/// The default seeds must reach all of these.
const EVENTS: [&str; 9] = [
    "aborted merge",
    "committed compaction",
    "discarded compaction",
    "failure",
    "installation",
    "merge",
    "postponed",
    "rebuilt child",
    "transfer",
];

#[derive(Clone, Copy, Debug, PartialEq)]
enum Phase {
    Whole,
    Splitting,
    Split,
    Merging,
}

struct Replica {
    store: Store,
    log: Log,
    /// The numbers of the shard's keys.
    keys: Range<u64>,
    compaction: Option<SteppedCompaction>,
}

struct World {
    rng: Rng,
    disk: RamDisk,
    /// The parent, and its child unless the phase is `Whole`.
    shards: Vec<Replica>,
    child_file: Option<ChildFile>,
    /// Another replica of the parent, whose disk never fails.
    peer: Store,
    phase: Phase,
    attempt: u64,
    clock: Timestamp,
    model: Model,
    /// Timestamps at which something was written or expires.
    stamps: Vec<Timestamp>,
    /// Old runs of the parent, with what they must contain.
    reader: Option<(RunSnapshot, Vec<(Key, Version)>)>,
    export: Option<(RunExport, Digest)>,
    events: BTreeSet<&'static str>,
}

fn all_versions(runs: &RunSnapshot) -> Vec<(Key, Version)> {
    let rows = runs.versions_lazy(&KeyRange::user(), None).map(Result::unwrap);
    rows.map(|(key, version)| (key, load(version).unwrap())).collect()
}

/// Removes the rows outside the shard's bounds, as every replica does before a merge.
async fn remove_foreign_rows(store: &Store) {
    flush(store).await.unwrap();
    assert!(!store.has_foreign_rows());
}

impl World {
    fn new(rng: Rng) -> World {
        let disk = RamDisk::default();
        let log = Log::new();
        World {
            peer: open(&RamDisk::default(), "peer"),
            clock: log.stamp,
            stamps: vec![log.stamp],
            shards: vec![Replica { store: open(&disk, "s"), log, keys: 0..KEYS, compaction: None }],
            rng,
            disk,
            child_file: None,
            phase: Phase::Whole,
            attempt: 0,
            model: Model::default(),
            reader: None,
            export: None,
            events: BTreeSet::new(),
        }
    }

    fn parent(&self) -> Store {
        self.shards[0].store.clone()
    }

    fn replay(&self) {
        self.shards.iter().for_each(|shard| shard.log.replay(&shard.store));
        self.shards[0].log.replay(&self.peer);
    }

    async fn step(&mut self) {
        let side = self.rng.between(0, self.shards.len() as u64) as usize;
        let action = self.rng.between(0, 34);
        println!("action {action} on shard {side}, {:?}", self.phase);
        match action {
            0..8 => self.write(side),
            8 => self.clock = Timestamp::from_ms(self.clock.ms() + pick(&self.rng, &PERIODS_MS)),
            9 | 10 => {
                let watermark = self.readable_time(side);
                let log = &mut self.shards[side].log;
                log.stamp = self.clock;
                self.clock = log.batch(Vec::new(), watermark);
            }
            11..15 => self.reshard().await,
            15 => self.pin_or_read(),
            16 => self.export_or_send().await,
            17 => self.shards[side].store.close_if_idle(|| true).await.unwrap(),
            18 => self.restart().await,
            19 => self.check_directories().await,
            _ => self.maintain_with_faults(side).await,
        }
        self.replay();
        (0..self.shards.len()).for_each(|side| self.check_reads(side));
        // A digest freezes the memtable, which would hide the other states.
        if self.rng.between(0, 8) == 0 {
            assert_eq!(self.parent().digest().await.unwrap(), self.peer.digest().await.unwrap());
        }
    }

    fn write(&mut self, side: usize) {
        if side == 1 && self.phase == Phase::Merging {
            return; // the shard is frozen
        }
        let Replica { log, keys, .. } = &mut self.shards[side];
        let stamp = self.clock.plus(1);
        let mut keys = keys.clone();
        let is_conditional = keys.end - keys.start > 1 && self.rng.between(0, 3) == 0;
        let guard = is_conditional.then(|| keys.next_back().map(name)).flatten();
        let takes_effect = guard.as_ref().is_none_or(|guard| self.model.at(&key(guard), stamp).is_some());
        let mut discarded = Model::default();
        let model = if takes_effect { &mut self.model } else { &mut discarded };
        let mut operations = random_changes(&self.rng, (model, &mut self.stamps), keys, stamp);
        operations.extend(guard.map(if_exists));
        log.stamp = self.clock;
        self.clock = log.write(operations);
        self.stamps.push(self.clock);
    }

    /// Takes the next step of a split or a merge.
    async fn reshard(&mut self) {
        let parent = self.parent();
        self.phase = match (self.phase, &mut self.shards[..]) {
            (Phase::Whole, [left]) => {
                left.keys.end = self.rng.between(1, KEYS);
                left.log.split(&parent, &name(left.keys.end));
                let (store, file) = create_child(&parent, "child").await.unwrap();
                let right =
                    Replica { store, log: left.log.of_child(), keys: left.keys.end..KEYS, compaction: None };
                self.shards.push(right);
                self.child_file = Some(file);
                Phase::Splitting
            }
            (Phase::Splitting, [left, _]) => {
                if let Some(file) = self.child_file.take() {
                    return file.finish().await.unwrap();
                }
                left.log.finalize_split();
                Phase::Split
            }
            (Phase::Split, [left, right]) => {
                remove_foreign_rows(&parent).await;
                remove_foreign_rows(&self.peer).await;
                self.attempt += 1;
                left.log.ingest(&right.store, &mut right.log, self.attempt).await;
                Phase::Merging
            }
            (Phase::Merging, [left, right]) if self.rng.between(0, 2) == 0 => {
                left.log.abort_merge(self.attempt);
                right.log.abort_merge(self.attempt);
                self.events.insert("aborted merge");
                Phase::Split
            }
            (Phase::Merging, [left, right]) => {
                left.log.take_over(self.attempt);
                left.keys.end = KEYS;
                right.compaction = None;
                right.store.close().await;
                Store::destroy(&self.disk, right.store.dir()).unwrap();
                self.disk.sync_dir(right.store.dir()).unwrap(); // this disk has no nested directories
                self.shards.pop();
                self.events.insert("merge");
                Phase::Whole
            }
            (phase, shards) => unreachable!("{phase:?} with {} shards", shards.len()),
        };
    }

    async fn maintain_with_faults(&mut self, side: usize) {
        let operations = self.rng.between(0, pick(&self.rng, &[4, 15, 60]));
        let fault = self.rng.between(0, 8);
        match fault {
            0 => self.disk.fail_after(operations),
            1 => self.disk.fail_once_after(operations, libc::ENOSPC),
            _ => {}
        }
        let outcome = self.maintain(side).await;
        let has_fault = self.disk.repair().is_some();
        println!("fault {fault} after {operations} operations: {outcome:?}");
        match outcome {
            Ok(()) => {}
            Err(StoreError::Postponed(_)) if has_fault => _ = self.events.insert("postponed"),
            Err(StoreError::Failed(_) | StoreError::Copy(_)) if has_fault => {}
            Err(error) => panic!("{error:?}"),
        }
        let has_failed = self.shards.iter().any(|shard| shard.store.shared.check_usable().is_err());
        assert!(has_fault || !has_failed);
        if has_failed || (has_fault && fault == 0) {
            self.events.insert("failure");
            self.restart().await;
        }
    }

    /// Runs an operation that writes to the disk.
    async fn maintain(&mut self, side: usize) -> Result<(), StoreError> {
        if let Some(file) = self.child_file.take_if(|_| side == 1) {
            return file.finish().await;
        }
        let store = self.shards[side].store.clone();
        match self.rng.between(0, 14) {
            0..5 => _ = flush(&store).await?,
            5 if side == 0 => {
                flush(&self.peer).await.unwrap();
                send_snapshot(&self.peer, &store).await?;
                self.events.insert("installation");
            }
            _ => {
                if self.shards[side].compaction.is_none() {
                    let due = store.due_compaction(pick(&self.rng, &[false, true]));
                    let due = due.or_else(|| any_compaction(&store, &self.rng));
                    self.shards[side].compaction = due.map(|due| SteppedCompaction::new(&store, due));
                }
                self.advance_compaction(side, pick(&self.rng, &[1, 2, 4, u64::MAX])).await?;
            }
        }
        Ok(())
    }

    async fn advance_compaction(&mut self, side: usize, steps: u64) -> Result<(), StoreError> {
        let Replica { store, compaction, .. } = &mut self.shards[side];
        let Some(running) = compaction else { return Ok(()) };
        let before = store.durable_state();
        let Some(result) = running.advance(steps).await else { return Ok(()) };
        *compaction = None;
        assert_eq!(store.durable_state(), before, "a compaction changes no replicated state");
        self.events.insert(if result?.is_some() { "committed compaction" } else { "discarded compaction" });
        Ok(())
    }

    fn pin_or_read(&mut self) {
        match self.reader.take() {
            Some((runs, expected)) => assert_eq!(all_versions(&runs), expected, "pinned runs do not change"),
            None => self.reader = self.parent().own_runs().map(|runs| (runs.clone(), all_versions(&runs))),
        }
    }

    async fn export_or_send(&mut self) {
        if let Some((export, digest)) = self.export.take() {
            let receiver = open(&RamDisk::default(), "receiver");
            send_runs(export, &receiver).await.unwrap();
            assert_eq!(receiver.digest().await.unwrap(), digest);
            assert_no_unused_files(&receiver);
            self.events.insert("transfer");
            return;
        }
        // An export may have to compact.
        self.advance_compaction(0, u64::MAX).await.unwrap();
        let parent = self.parent();
        flush(&parent).await.unwrap();
        let digest = parent.digest().await.unwrap();
        self.export = Some((parent.export_runs().await.unwrap(), digest));
    }

    async fn restart(&mut self) {
        self.disk = match self.rng.between(0, 3) {
            0 => self.disk.kill(),
            _ => self.disk.cut_power(self.rng.number()),
        };
        (self.reader, self.export, self.child_file) = (None, None, None);
        let parent = open(&self.disk, "s");
        self.shards[0].log.replay(&parent);
        let mut stores = vec![parent.clone()];
        if self.phase != Phase::Whole {
            let (child, file) = recover_child(&self.disk, &parent).await;
            self.events.extend(file.is_some().then_some("rebuilt child"));
            self.child_file = file;
            stores.push(child);
        }
        for (shard, store) in self.shards.iter_mut().zip(stores) {
            if shard.store.is_file_complete() {
                let (found, acknowledged) = (store.flushed(), shard.store.flushed());
                assert!(found.map(|id| id.index) >= acknowledged.map(|id| id.index), "a flush is durable");
            }
            (shard.store, shard.compaction) = (store, None);
        }
        assert_eq!(parent.digest().await.unwrap(), self.peer.digest().await.unwrap());
    }

    /// Releases all pins. Compactions must then come to an end, and leave only the files of the manifests.
    async fn check_directories(&mut self) {
        (self.reader, self.export) = (None, None);
        if let Some(file) = self.child_file.take() {
            file.finish().await.unwrap();
        }
        tokio::time::sleep(Duration::from_secs(601)).await; // the files of a failed transfer expire
        for shard in &mut self.shards {
            shard.compaction = None;
            compact_while_due(&shard.store, true).await;
            shard.store.sweep().await.unwrap();
            assert_no_unused_files(&shard.store);
        }
    }

    /// A timestamp between the shard's watermark and the present, at or just before an event.
    fn readable_time(&self, side: usize) -> Timestamp {
        let low = self.shards[side].store.state(|state| state.watermark);
        let stamps = self.stamps.iter().flat_map(|at| [at.previous(), *at]);
        let times: Vec<_> = stamps.filter(|at| (low..=self.clock).contains(at)).chain([low]).collect();
        pick(&self.rng, &times)
    }

    fn check_reads(&self, side: usize) {
        let Replica { store, keys, .. } = &self.shards[side];
        let own = key(name(keys.start))..key(name(keys.end));
        for at in [None, Some(self.readable_time(side))] {
            let live_at = at.unwrap_or(self.clock);
            for key in (0..4).map(|_| key(name(self.rng.between(keys.start, keys.end)))) {
                let found = store.get(&key, at).unwrap().filter(|found| found.live_at(live_at).is_some());
                assert_eq!(found.as_ref(), self.model.at(&key, live_at), "get {key:?} at {at:?}");
            }
            let reverse = pick(&self.rng, &[false, true]);
            let pages = pages(store, &KeyRange::user(), &ScanOptions { reverse, ..all(at, live_at) });
            let mut rows: Vec<_> = pages.into_iter().flat_map(|page| page.rows).collect();
            if reverse {
                rows.reverse();
            }
            let mut expected = self.model.live(live_at);
            expected.retain(|(key, _)| own.contains(key));
            assert_eq!(rows, expected, "scan of shard {side} at {at:?}, reverse {reverse}");
        }
    }
}

#[test]
fn sorted_runs_survive_crashes_splits_and_merges() {
    let mut events = BTreeSet::new();
    for seed in selected_seeds().unwrap_or(SEEDS) {
        // The test harness shows this only after a failure.
        println!("NODENOMAD_MODEL_SEEDS={seed}..{}", seed + 1);
        let rng = Rng::from_seed(seed);
        events.extend(simulate_armed(random_layout(&rng), without_faults(), async {
            let mut world = World::new(rng);
            world.replay();
            for _ in 0..STEPS {
                world.step().await;
            }
            world.check_directories().await;
            world.restart().await;
            world.replay();
            (0..world.shards.len()).for_each(|side| world.check_reads(side));
            world.events
        }));
    }
    assert!(selected_seeds().is_some() || events == BTreeSet::from(EVENTS), "only {events:?} occurred");
}
