//! Copying a replica: the export of its runs, and their installation on another replica.

use std::cell::Cell;
use std::path::PathBuf;

use super::engines::{
    assert_no_unused_files, compact_while_due, receive_runs, runs_of, send_runs, simulate, values,
};
use super::*;
use nodenomad_machine::disk::Disk;

fn write_numbered(log: &mut Log, writes: usize) {
    for n in 0..writes {
        let name = format!("k{}", n * 37 % 500);
        log.write(vec![put(name, &format!("{n}").repeat(40), 0), increment("n")]);
    }
}

/// Gives `target` the runs of a replica that has flushed `log`. Returns the file to install, and its state.
async fn receive(log: &Log, target: &Store) -> (PathBuf, DurableState) {
    let source = open(&RamDisk::default(), "source");
    log.flush_into(&source).await;
    let export = source.export_runs().await.unwrap();
    (receive_runs(export, target).await.unwrap(), source.durable_state())
}

#[test]
fn exports_during_flushes_and_compactions_are_consistent() {
    simulate(small_layout(), async {
        let store = open(&RamDisk::default(), "source");
        let mut log = Log::new();
        log.flush_into(&store).await;
        write_numbered(&mut log, 200);
        let is_done = Cell::new(false);
        let write = async {
            for end in (20..log.entries.len()).step_by(20) {
                log.replay_until(&store, end);
                flush(&store).await.unwrap();
                compact_while_due(&store, false).await;
            }
            is_done.set(true);
        };
        let export = async {
            let mut exports = Vec::new();
            while !is_done.get() {
                exports.push(store.export_runs().await.unwrap());
            }
            exports
        };
        let ((), mut exports) = tokio::join!(write, export);
        exports.dedup_by(|one, other| one.manifest == other.manifest);
        assert!(exports.len() > 10, "{}", exports.len());
        for export in exports {
            let (state, target) = (export.state.clone(), open(&RamDisk::default(), "target"));
            assert_eq!(send_runs(export, &target).await.unwrap(), state);
            let until_then =
                Log { entries: log.entries[..=state.applied.unwrap().index as usize].to_vec(), ..log };
            assert_eq!(target.digest().await.unwrap(), until_then.digest().await);
        }
    });
}

#[tokio::test]
async fn installed_file_replaces_all_state_and_survives_reopening() {
    let disk = RamDisk::default();
    let (target, mut log) = (open(&disk, "target"), Log::new());
    write_numbered(&mut log, 100);
    log.replay_until(&target, 50);
    assert!(target.memtable_rows() > 0);
    let (path, state) = receive(&log, &target).await;
    assert_eq!(target.install(&path, &state.applied.unwrap()).await.unwrap(), state);
    assert_eq!((target.memtable_rows(), target.applied().0), (0, state.applied));
    assert!(!disk.exists(&path).unwrap());
    write_numbered(&mut log, 10);
    log.replay(&target);
    assert_eq!(target.digest().await.unwrap(), log.digest().await);
    flush(&target).await.unwrap();
    target.close().await;
    let target = open(&disk, "target");
    assert_eq!(target.digest().await.unwrap(), log.digest().await);
    target.close().await;
    Store::destroy(&disk, Path::new("target")).unwrap();
    assert!(disk.list(Path::new("target")).unwrap().is_empty());
}

#[tokio::test]
async fn reads_in_progress_survive_an_installation() {
    for is_idle in [false, true] {
        let (target, mut log) = (open(&RamDisk::default(), "target"), Log::new());
        engines::put_rows(&mut log, 0..60, "1");
        log.flush_into(&target).await;
        target.close_if_idle(move || is_idle).await.unwrap();
        let pinned = runs_of(&target);
        engines::put_rows(&mut log, 0..80, "2");
        let (path, state) = receive(&log, &target).await;
        target.install(&path, &state.applied.unwrap()).await.unwrap();
        assert_eq!(Vec::from_iter(values(&pinned)), vec![Bytes::from("1".repeat(100)); 60]);
        drop(pinned);
        write_numbered(&mut log, 10);
        log.flush_into(&target).await;
        assert_eq!(target.digest().await.unwrap(), log.digest().await);
        assert_no_unused_files(&target);
    }
}

#[tokio::test]
async fn mismatched_or_stale_file_is_rejected_without_changes() {
    // An old snapshot must not replace newer state.
    let disk = RamDisk::default();
    let (target, mut log) = (open(&disk, "target"), Log::new());
    write_numbered(&mut log, 100);
    let (path, state) = receive(&log, &target).await;
    let end = state.applied.unwrap();
    let other = wire::LogId { index: end.index - 1, ..end };
    assert!(matches!(target.install(&path, &other).await, Err(StoreError::Mismatch(_))));

    let foreign = open_with(&disk, "foreign", CHILD, options());
    let (foreign_path, _) = receive(&log, &foreign).await;
    assert!(matches!(foreign.install(&foreign_path, &end).await, Err(StoreError::Mismatch(_))));
    assert_eq!(foreign.applied().0, None);

    write_numbered(&mut log, 1);
    log.replay(&target);
    let stale = target.install(&path, &end).await;
    let applied = target.applied().0.unwrap();
    assert!(
        matches!(stale, Err(StoreError::Stale { offered, applied: found }) if offered == end && found == applied)
    );
    assert_eq!(target.digest().await.unwrap(), log.digest().await);
    flush(&target).await.unwrap();
}

/// [`super::safety_rules`] damages the runs of a transfer. This damages the file with their manifest.
#[tokio::test]
async fn a_damaged_file_is_not_installed() {
    // Each flipped byte is either detected or harmless.
    let disk = RamDisk::default();
    let (target, mut log) = (open(&disk, "target"), Log::new());
    write_numbered(&mut log, 30);
    let (expected, mut refused) = (log.digest().await, 0);
    for n in 0..40 {
        let (path, state) = receive(&log, &target).await;
        let file = disk.open(&path, false).unwrap();
        let mut bytes = vec![0; file.len().unwrap() as usize];
        file.read_at(0, &mut bytes).unwrap();
        let used = Vec::from_iter((0..bytes.len()).filter(|at| ![0, 0xff].contains(&bytes[*at])));
        disk.flip(&path, used[used.len() * n / 40] as u64);
        match target.install(&path, &state.applied.unwrap()).await {
            Err(StoreError::Damaged { .. }) => refused += 1,
            installed => assert_eq!(installed.unwrap(), state),
        }
        assert!(!target.is_damaged());
        if target.applied().0.is_some() {
            assert_eq!(target.digest().await.unwrap(), expected, "byte {n} of 40");
        }
    }
    assert!(refused > 5, "{refused}");
}
