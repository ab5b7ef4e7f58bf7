//! Compactions: the file shrinks, and its contents survive power cuts, disk errors and concurrent reads.

use super::*;
use nodenomad_machine::disk::Disk;

const ROWS: usize = 200;

fn name(n: usize) -> String {
    format!("k{n:04}")
}

fn write_all(log: &mut Log, rows: usize, value: &str) -> Timestamp {
    log.write((0..rows).map(|n| put(name(n), value, 0)).collect())
}

fn file_bytes(disk: &RamDisk) -> u64 {
    disk.open(&Path::new("s").join(FILE_NAME), false).unwrap().len().unwrap()
}

#[tokio::test]
pub(super) async fn interrupted_compaction_leaves_the_old_or_the_new_state() {
    let mut log = Log::new();
    write_all(&mut log, 20, &"1".repeat(300));
    let half = log.entries.len();
    write_all(&mut log, 20, &"2".repeat(300));
    log.write(vec![delete(name(3)), increment("n")]);
    let reference = log.digest().await;
    let (mut old, mut new) = (0, 0);
    for changes in 0.. {
        let disk = RamDisk::default();
        let store = open(&disk, "s");
        log.replay_until(&store, half);
        let before = flush(&store).await.unwrap();
        log.replay(&store);
        disk.fail_after(changes);
        let compacted = compact(&store).await;
        for seed in 0..3 {
            let disk = disk.cut_power(seed);
            let store = open(&disk, "s");
            assert_eq!(disk.list(Path::new("s")).unwrap(), [FILE_NAME]);
            match store.durable_state() == before {
                true => old += 1,
                false => new += 1,
            }
            assert!(compacted.iter().all(|durable| store.durable_state() == *durable));
            log.replay(&store);
            assert_eq!(store.digest().await.unwrap(), reference, "after {changes} changes, seed {seed}");
        }
        if compacted.is_ok() {
            break;
        }
    }
    assert!(old > 10 && new >= 3, "the cuts fell before and after the rename: {old} and {new}");
}

#[tokio::test]
async fn compaction_returns_the_space_of_rows_below_the_watermark() {
    let (disk, mut log) = (RamDisk::default(), Log::new());
    let store = open(&disk, "s");
    let written_at = write_all(&mut log, ROWS, &"v".repeat(20_000));
    log.replay(&store);
    flush(&store).await.unwrap();
    let deleted_at = log.write((1..ROWS).map(|n| delete(name(n))).collect());
    log.replay(&store);
    compact(&store).await.unwrap();
    let with_history = file_bytes(&disk);
    assert!(store.get(&key(name(7)), Some(written_at)).unwrap().is_some_and(|found| found.value.is_some()));

    log.watermark(deleted_at);
    log.replay(&store);
    compact(&store).await.unwrap();
    assert!(file_bytes(&disk) < with_history / 4, "{} of {with_history} bytes", file_bytes(&disk));
    let stats = store.stats();
    assert_eq!((stats.keys, stats.file_rows, stats.history_rows), (1, 1, 0));
    assert_eq!(store.digest().await.unwrap(), log.digest().await);
}

#[tokio::test]
async fn a_snapshot_outlives_the_file_that_a_compaction_replaces() {
    let (disk, mut log) = (RamDisk::default(), Log::new());
    let store = open(&disk, "s");
    write_all(&mut log, ROWS, "old");
    log.replay(&store);
    flush(&store).await.unwrap();
    let snapshot = store.shared.view.read().snapshot.clone();
    write_all(&mut log, ROWS, "new");
    log.replay(&store);
    compact(&store).await.unwrap();
    for name in (0..ROWS).map(name) {
        assert_eq!(snapshot.get(&key(&name), None).unwrap().unwrap().value.unwrap(), "old");
        assert_eq!(value(&store, &name).unwrap(), "new");
    }
}

/// The new file would have valid checksums, so corruption must not be copied into it.
#[tokio::test]
async fn compaction_of_a_corrupt_file_reports_damage() {
    let (disk, mut log) = (RamDisk::default(), Log::new());
    let store = open(&disk, "s");
    write_all(&mut log, ROWS, &"marker".repeat(50));
    log.replay(&store);
    flush(&store).await.unwrap();
    store.close().await;
    let (path, mut bytes) = (Path::new("s").join(FILE_NAME), vec![0; file_bytes(&disk) as usize]);
    disk.open(&path, false).unwrap().read_at(0, &mut bytes).unwrap();
    let markers: Vec<usize> = (0..bytes.len()).filter(|at| bytes[*at..].starts_with(b"marker")).collect();
    let store = open(&disk, "s");
    disk.flip(&path, markers[markers.len() / 2] as u64);
    assert!(matches!(compact(&store).await, Err(StoreError::Damaged { .. })));
    assert_eq!(disk.list(Path::new("s")).unwrap(), [FILE_NAME]);
}
