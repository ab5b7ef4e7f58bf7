//! Interrupts each operation on sorted runs at every one of its disk operations: by a power cut, by a kill that a power
//! cut follows after the restart, and by a disk that is full for a moment.

use nodenomad_net::scheduler::WorkClass;

use super::engines::{
    assert_no_unused_files, compact_fully, numbered, put_rows, recover_child, send_snapshot, simulate,
};
use super::ram_disk::Access;
use super::*;

/// Power cuts after a complete operation. They differ in what survives of the unsynced changes.
const FINAL_CUTS: u64 = 6;

#[derive(Clone, Copy, PartialEq)]
pub(super) enum Work {
    Flush,
    Compaction,
    Installation,
    Split,
}

/// A store with rows in two partitions, and a log with further entries.
struct Case {
    work: Work,
    prepared: RamDisk,
    log: Log,
    /// Another replica, which has flushed the whole log.
    ahead: Store,
    digest: Digest,
    child_digest: Option<Digest>,
}

impl Case {
    async fn new(work: Work) -> Case {
        let prepared = RamDisk::default();
        let store = open(&prepared, "s");
        let ahead = open(&RamDisk::default(), "ahead");
        let mut log = Log::new();
        for (keys, fill) in [(0..28, "1"), (12..24, "2")] {
            put_rows(&mut log, keys, fill);
            log.flush_into(&store).await;
        }
        store.close().await;
        log.watermark(log.stamp);
        put_rows(&mut log, 16..26, "3");
        log.write(vec![delete(numbered(3)), increment("n")]);
        let mut child_digest = None;
        if work == Work::Split {
            log.split(&ahead, &numbered(14));
            child_digest = Some(create_child(&ahead, "child").await.unwrap().0.digest().await.unwrap());
        }
        log.flush_into(&ahead).await;
        let digest = log.digest().await;
        Case { work, prepared, log, ahead, digest, child_digest }
    }

    fn start(&self) -> (RamDisk, Store) {
        let disk = self.prepared.kill();
        let store = open(&disk, "s");
        self.log.replay(&store);
        (disk, store)
    }

    async fn run(&self, store: &Store) -> Result<(), StoreError> {
        match self.work {
            Work::Flush => flush(store).await.map(drop),
            Work::Compaction => compact_fully(store).await,
            Work::Installation => send_snapshot(&self.ahead, store).await.map(drop),
            Work::Split => create_child(store, "child").await?.1.finish().await,
        }
    }

    /// Restarts on `disk`, and checks that the log leads to the same state. Returns the state that was durable.
    async fn recover(&self, disk: &RamDisk) -> DurableState {
        let store = open(disk, "s");
        let names = store.disk().list(store.dir()).unwrap();
        assert!(names.iter().all(|name| name == FILE_NAME || name.ends_with(RUN_SUFFIX)), "{names:?}");
        store.sweep().await.unwrap();
        assert_no_unused_files(&store);
        self.log.replay(&store);
        assert_eq!(store.digest().await.unwrap(), self.digest);
        if let Some(expected) = self.child_digest {
            let (child, file) = recover_child(disk, &store).await;
            if let Some(file) = file {
                file.finish().await.unwrap();
            }
            assert_no_unused_files(&child);
            assert_eq!(child.digest().await.unwrap(), expected);
        }
        store.durable_state()
    }

    async fn crash_at_each_operation(&self) {
        for changes in 0.. {
            println!("the disk breaks after {changes} changes");
            let (disk, store) = self.start();
            let before = store.durable_state();
            disk.fail_after(changes);
            let outcome = self.run(&store).await;
            assert!(
                matches!(outcome, Ok(()) | Err(StoreError::Failed(_) | StoreError::Copy(_))),
                "{outcome:?}"
            );
            let is_whole = disk.repair().is_none();
            if self.work == Work::Flush && outcome.is_err() {
                assert!(
                    matches!(flush(&store).await, Err(StoreError::Failed(_))),
                    "a failed flush is not retried"
                );
                assert!(matches!(store.apply(Vec::new()), Err(StoreError::Failed(_))));
            }
            for seed in changes..changes + if is_whole { FINAL_CUTS } else { 1 } {
                let found = self.recover(&disk.cut_power(seed)).await;
                match outcome {
                    Ok(()) => assert_eq!(found, store.durable_state()),
                    Err(_) => assert!(found == before || found.applied == Some(self.digest.applied)),
                }
            }
            if is_whole {
                assert!(outcome.is_ok() && changes > 10, "{changes} changes: {outcome:?}");
                return assert_no_unused_files(&store);
            }
            // The restart sees unsynced writes, and removes files on their basis.
            let killed = disk.kill();
            let restarted = open(&killed, "s");
            restarted.sweep().await.unwrap();
            assert_eq!(self.recover(&killed.cut_power(changes)).await, restarted.durable_state());
        }
    }

    async fn run_out_of_space_at_each_operation(&self) {
        for changes in 0.. {
            println!("the disk is full after {changes} changes");
            let (disk, store) = self.start();
            disk.fail_once_after(changes, libc::ENOSPC);
            let outcome = self.run(&store).await;
            let Some(refused) = disk.repair() else { return outcome.unwrap() };
            let has_failed = matches!(outcome, Err(StoreError::Failed(_)));
            assert!(
                refused != Access::RunWrite || !has_failed,
                "a lack of space before the commit is retried"
            );
            if matches!(self.work, Work::Flush | Work::Compaction) {
                assert!(refused != Access::Sync || has_failed, "a failed sync stops the store: {outcome:?}");
                assert_eq!(store.apply(Vec::new()).is_err(), has_failed);
            }
            match outcome {
                Ok(()) | Err(StoreError::Failed(_)) => {}
                Err(StoreError::Postponed(_) | StoreError::Copy(_)) => self.run(&store).await.unwrap(),
                Err(error) => panic!("{error:?}"),
            }
            if !has_failed {
                assert_eq!(store.digest().await.unwrap(), self.digest);
                store.sweep().await.unwrap();
                assert_no_unused_files(&store);
            }
            self.recover(&disk.cut_power(changes)).await;
        }
    }
}

fn interrupt(work: Work) {
    simulate(small_layout(), async {
        let case = Case::new(work).await;
        case.crash_at_each_operation().await;
        case.run_out_of_space_at_each_operation().await;
    });
}

/// Like [`interrupt`], without a full disk. An encrypted disk syncs each new file, and that failure is retried.
pub(super) fn crash(work: Work) {
    simulate(small_layout(), async { Case::new(work).await.crash_at_each_operation().await });
}

/// The part of the test of flushes that needs no fault but the power cut.
pub(super) async fn cut_power_after_a_flush() {
    let case = Case::new(Work::Flush).await;
    let (disk, store) = case.start();
    let durable = flush(&store).await.unwrap();
    for seed in 0..FINAL_CUTS {
        assert_eq!(case.recover(&disk.cut_power(seed)).await, durable);
    }
}

#[test]
fn interrupted_flush_leaves_the_old_or_the_new_runs() {
    interrupt(Work::Flush);
}

#[test]
fn interrupted_compaction_changes_no_state() {
    interrupt(Work::Compaction);
}

#[test]
fn interrupted_installation_leaves_the_old_or_the_new_runs() {
    interrupt(Work::Installation);
}

#[test]
fn interrupted_child_is_rebuilt_from_its_parent() {
    interrupt(Work::Split);
}

/// Under a CPU quota, work outside the scheduler can take so much time from the requests that heartbeats time out.
#[tokio::test]
async fn all_work_of_a_split_is_charged_to_the_copy_class() {
    let case = Case::new(Work::Split).await;
    let (_disk, store) = case.start();
    let lane = store.lane(WorkClass::Copy);
    let before = lane.charged();
    store.split_key().await.unwrap();
    let after_search = lane.charged();
    case.run(&store).await.unwrap();
    assert!(before < after_search && after_search < lane.charged());
}

#[tokio::test]
pub(super) async fn interrupted_creation_leaves_a_valid_file_or_none() {
    let mut log = Log::new();
    put_rows(&mut log, 0..20, "1");
    for changes in 0.. {
        let disk = RamDisk::default();
        disk.fail_after(changes);
        let opened = try_open(&disk, "s");
        let whole = opened.is_ok();
        drop(opened);
        for seed in 0..2 {
            let store = open(&disk.cut_power(seed), "s");
            assert_eq!(store.durable_state().applied, None);
            log.replay(&store);
        }
        if whole {
            return assert!(changes > 5);
        }
    }
}
