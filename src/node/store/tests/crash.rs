//! Power cuts and failing disks at every point of a flush, a creation and an installation.

use super::*;
use crate::backend::CorruptionFlag;
use crate::cache::CacheShare;
use crate::database::{OpenDatabase, catch_corruption};
use crate::engine::FrozenState;
use crate::legacy::engine::TreeEngine;
use crate::legacy::file::ShardFile;
use crate::memtable::Memtable;
use nodenomad_machine::disk::Disk;
use nodenomad_model::evaluate::ShardState;
use nodenomad_model::row::{RowKind, Version};

/// Returns a log and the length of its first half. Tests flush that half first, and inject faults while
/// writing the second.
fn history() -> (Log, usize) {
    let mut log = Log::new();
    let write = |log: &mut Log, round: usize| {
        for n in 0..20 {
            log.write(vec![put(format!("k{n}"), &format!("{round}").repeat(300), 0), increment("n")]);
        }
    };
    write(&mut log, 1);
    let half = log.entries.len();
    write(&mut log, 2);
    log.write(vec![delete("k3")]);
    (log, half)
}

#[tokio::test]
pub(super) async fn interrupted_flush_leaves_the_old_or_the_new_state() {
    // Whatever reached the disk, replaying the log leads to the same state.
    let (log, half) = history();
    let reference = log.digest().await;
    let (mut old, mut new) = (0, 0);
    for changes in 0.. {
        let disk = RamDisk::default();
        let store = open(&disk, "s");
        log.replay_until(&store, half);
        let before = flush(&store).await.unwrap();
        log.replay(&store);
        disk.fail_after(changes);
        let flushed = flush(&store).await;
        let whole = flushed.is_ok();
        if !whole {
            assert!(matches!(flushed, Err(StoreError::Failed(_))), "{flushed:?}");
            assert!(
                matches!(flush(&store).await, Err(StoreError::Failed(_))),
                "a failed flush is not retried"
            );
            assert!(matches!(store.apply(Vec::new()), Err(StoreError::Failed(_))));
        }
        for seed in 0..3 {
            let disk = disk.cut_power(seed);
            let store = open(&disk, "s");
            match store.durable_state().applied == before.applied {
                true => old += 1,
                false => new += 1,
            }
            assert!(!whole || store.durable_state() == *flushed.as_ref().unwrap());
            log.replay(&store);
            assert_eq!(store.digest().await.unwrap(), reference, "after {changes} changes, seed {seed}");
        }
        if whole {
            break;
        }
    }
    assert!(old > 10 && new >= 3, "the cuts fell before and after the commit: {old} and {new}");
}

/// The non-durable parts of a large flush must not become durable when the file is closed cleanly.
#[tokio::test]
async fn large_flush_that_hits_a_disk_error_is_rolled_back() {
    let mut log = Log::new();
    let write = |log: &mut Log, round: usize| {
        for n in 0..40 {
            let row = |m| put(format!("k{:04}", n * 10 + m), &format!("{round}").repeat(2000), 0);
            log.write((0..10).map(row).collect());
        }
    };
    write(&mut log, 1);
    let half = log.entries.len();
    write(&mut log, 2);
    let reference = log.digest().await;
    let (mut failed, mut was_old) = (0, true);
    for changes in (0..).step_by(10) {
        let disk = RamDisk::default();
        let store = open(&disk, "s");
        log.replay_until(&store, half);
        let before = flush(&store).await.unwrap();
        log.replay(&store);
        disk.fail_after(changes);
        let flushed = flush(&store).await;
        disk.fail_after(u64::MAX);
        store.close().await;
        let store = open(&disk, "s");
        // A failure after the commit does not undo the flush.
        let is_old = store.durable_state().applied == before.applied;
        assert!(flushed.is_err() || !is_old, "after {changes} changes");
        assert!(was_old || !is_old, "a single commit separates the old state from the new state");
        was_old = is_old;
        for n in (0..400).step_by(37) {
            let found = value(&store, &format!("k{n:04}")).unwrap();
            assert_eq!(found.starts_with(b"1"), is_old, "after {changes} changes");
        }
        log.replay(&store);
        assert_eq!(store.digest().await.unwrap(), reference, "after {changes} changes");
        if flushed.is_ok() {
            break;
        }
        failed += usize::from(is_old);
    }
    assert!(failed > 5, "{failed} failures, some of them between two parts");
}

/// Like the previous test, but with a healthy disk, on which redb would close the file cleanly.
#[test]
fn large_flush_that_panics_is_rolled_back() {
    let disk = RamDisk::default();
    let dir = Path::new("s");
    disk.create_dir(dir).unwrap();
    ShardFile::create(&disk, dir, "f", ShardId(1)).unwrap();
    let open = || {
        let cache = CacheShare::temporary(1 << 20);
        let file = OpenDatabase::open(&disk, &dir.join("f"), cache, &CorruptionFlag::default());
        ShardFile::new(file.unwrap()).unwrap()
    };
    // The last key is rewritten with the same timestamp, which makes the flush panic.
    let frozen = |index: u64, stamp: u64, last: u64| {
        let mut table = Memtable::default();
        for n in 0..400 {
            let stamp = Timestamp(if n == 399 { last } else { stamp });
            let version = Version {
                stamp,
                value: Some(vec![index as u8; 2000].into()),
                expires_at: None,
                kind: RowKind::Value,
            };
            table.write(&mut vec![(key(format!("k{n:04}")), version)], Timestamp::ZERO);
        }
        FrozenState {
            tables: vec![Arc::new(table)],
            state: ShardState::new(ShardId(1)).to_wire(),
            applied: wire::LogId { index, ..wire::LogId::default() },
            membership: wire::Membership::default(),
            uniform: None,
            only_range: None,
        }
    };
    let mut file = open();
    catch_corruption(|| file.flush(&frozen(1, 10, 10))).unwrap();
    assert!(catch_corruption(|| file.flush(&frozen(2, 20, 10))).is_err());
    drop(file);
    let file = open();
    let snapshot = file.snapshot();
    assert_eq!(snapshot.header().applied.unwrap().index, 1);
    for n in 0..400 {
        let found = snapshot.get(&key(format!("k{n:04}")), None).unwrap().unwrap();
        assert_eq!(found.stamp, Timestamp(10), "{n}");
    }
}

#[tokio::test]
pub(super) async fn interrupted_creation_leaves_a_valid_file_or_none() {
    let (log, _) = history();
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

#[tokio::test]
pub(super) async fn interrupted_installation_leaves_the_old_or_the_new_file() {
    // A crash while a copy is installed must leave the old state or the new one, never a mixture.
    let (log, half) = history();
    let reference = log.digest().await;
    let end = log.entries.last().unwrap().log_id;
    let (mut old, mut new) = (0, 0);
    for changes in 0.. {
        let disk = RamDisk::default();
        let source = open(&disk, "source");
        log.replay(&source);
        flush(&source).await.unwrap();
        let target = open(&disk, "target");
        log.replay_until(&target, half);
        let before = flush(&target).await.unwrap();
        source.copy_file(Path::new("target/in.received")).await.unwrap();
        disk.fail_after(changes);
        let whole = target.install(Path::new("target/in.received"), &end).await.is_ok();
        for seed in 0..4 {
            let disk = disk.cut_power(seed);
            let store = open(&disk, "target");
            assert_eq!(disk.list(Path::new("target")).unwrap(), [FILE_NAME]);
            match store.durable_state() == before {
                true => old += 1,
                false => new += 1,
            }
            assert!(!whole || store.durable_state().applied == Some(end));
            log.replay(&store);
            assert_eq!(store.digest().await.unwrap(), reference, "after {changes} changes, seed {seed}");
        }
        if whole {
            break;
        }
    }
    assert!(old > 0 && new > 0, "the cuts fell before and after the rename: {old} and {new}");
}

#[tokio::test]
async fn corrupt_empty_or_foreign_file_is_reported_as_damaged() {
    // Corruption must produce an error, never an empty shard or a panic.
    let (log, _) = history();
    let disk = RamDisk::default();
    let store = open(&disk, "s");
    log.replay(&store);
    flush(&store).await.unwrap();
    store.close().await;
    for offset in 0..64 {
        disk.flip("s/shard.redb", offset);
    }
    let opened = try_open(&disk, "s");
    assert!(matches!(opened, Err(StoreError::Damaged { ref path, .. }) if path.ends_with(FILE_NAME)));
    let other = open(&disk, "other");
    other.close().await;
    let wrong = Store::create_or_open(
        Arc::new(disk.clone()),
        Path::new("other"),
        ShardId(8),
        Exec::Threads,
        options(),
    );
    assert!(matches!(wrong, Err(StoreError::Damaged { .. })));
    disk.open(Path::new("empty/shard.redb"), true).unwrap();
    assert!(matches!(try_open(&disk, "empty"), Err(StoreError::Damaged { .. })));
}

on_runs!(small_layout() => [corrupt_empty_or_foreign_file_is_reported_as_damaged]);
