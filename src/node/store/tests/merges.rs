//! Shard merges: rows are ingested before their keys belong to the absorbing shard, and must survive flushes
//! and compactions in between.

use nodenomad_model::data::feed::VersionQuery;

use super::engines::compact_fully;
use super::*;

const ATTEMPT: u64 = 5;

/// Creates a store and a log for a shard with the bounds `from` and `to`.
pub(super) fn half(disk: &RamDisk, dir: &str, from: &str, to: &str) -> (Store, Log) {
    let store = open(disk, dir);
    let bound = |name: &str| match name {
        "" => Bytes::new(),
        name => Key::from_name(name.as_bytes()).unwrap().to_bytes(),
    };
    (store, Log::between(bound(from), bound(to)))
}

fn put_numbered(log: &mut Log, from: usize, to: usize) {
    for n in from..to {
        log.write(vec![put(format!("k{n:03}"), &format!("{n}"), 0)]);
    }
}

#[tokio::test]
async fn merged_rows_survive_a_flush_at_any_stage() {
    for flush_at in 0..5 {
        let disk = RamDisk::default();
        let (left, mut log) = half(&disk, "left", "a", "k050");
        let (right, mut other) = half(&disk, "right", "k050", "");
        put_numbered(&mut log, 0, 50);
        put_numbered(&mut other, 50, 90);
        put_numbered(&mut other, 60, 70); // history
        log.replay(&left);
        other.replay(&right);
        if flush_at == 1 {
            flush(&left).await.unwrap();
            flush(&right).await.unwrap();
        }
        assert!(!left.has_foreign_rows());
        log.ingest(&right, &mut other, ATTEMPT).await;
        log.replay(&left);
        assert!(left.has_foreign_rows(), "the ingested rows are still outside the bounds");
        if flush_at == 2 {
            flush(&left).await.unwrap();
            compact_fully(&left).await.unwrap();
        }
        let own = right.state(|state| state.range.clone()).unwrap();
        let (theirs, watermark) = right.range_digest(own.clone(), Timestamp::ZERO).await.unwrap();
        let (ours, _) = left.range_digest(own.clone(), watermark).await.unwrap();
        assert_eq!(theirs, ours);
        assert_eq!(names(&left).len(), 50, "the ingested rows are invisible");
        let behind = right.state(|state| state.highest_stamp);
        log.take_over(ATTEMPT);
        log.replay(&left);
        if flush_at >= 3 {
            flush(&left).await.unwrap();
            compact_fully(&left).await.unwrap();
        }
        assert_eq!(names(&left).len(), 90);
        let key = Key::from_name(b"k065").unwrap();
        let before = left.get(&key, Some(Timestamp(behind.0 - 5))).unwrap();
        assert_eq!(before, right.get(&key, Some(Timestamp(behind.0 - 5))).unwrap(), "history, too");
        if flush_at == 4 {
            assert!(!left.has_foreign_rows());
        }
    }
}

#[tokio::test]
async fn rows_of_an_aborted_merge_are_removed() {
    for flushes in [false, true] {
        let disk = RamDisk::default();
        let (left, mut log) = half(&disk, "left", "a", "k050");
        let (right, mut other) = half(&disk, "right", "k050", "");
        put_numbered(&mut log, 0, 50);
        put_numbered(&mut other, 50, 90);
        log.replay(&left);
        other.replay(&right);
        log.ingest(&right, &mut other, ATTEMPT).await;
        if flushes {
            log.replay(&left);
            flush(&left).await.unwrap();
        }
        log.abort_merge(ATTEMPT);
        log.take_over(ATTEMPT);
        log.replay(&left);
        assert!(left.has_foreign_rows(), "the ingested rows are in memory or in the file");
        flush(&left).await.unwrap();
        assert!(!left.has_foreign_rows());
        assert_eq!((names(&left).len(), left.flushed_rows()), (50, 50));
    }
}

/// Merged rows keep their original timestamps, so by timestamp alone they appear to be flushed already.
#[tokio::test]
async fn split_includes_merged_rows_that_are_not_flushed_yet() {
    let disk = RamDisk::default();
    let (right, mut other) = half(&disk, "right", "k050", "");
    put_numbered(&mut other, 50, 90);
    other.replay(&right);
    let (left, mut log) = half(&disk, "left", "a", "k050");
    log.stamp = other.stamp;
    put_numbered(&mut log, 0, 50);
    log.replay(&left);
    flush(&left).await.unwrap();
    log.ingest(&right, &mut other, ATTEMPT).await;
    log.take_over(ATTEMPT);
    log.split(&left, "k060");
    let child_store = create_finished_child(&left, "child").await;
    assert_eq!(names(&child_store).len(), 30);
}

#[tokio::test]
async fn large_rows_are_exported_in_small_chunks() {
    let disk = RamDisk::default();
    let (right, mut other) = half(&disk, "right", "k", "");
    for n in 0..9 {
        other.write(vec![put(format!("k{n:03}"), &"x".repeat(400_000), 0)]);
    }
    other.replay(&right);
    let chunk = right.export_chunk(None, 1 << 20).await.unwrap();
    assert_eq!((chunk.rows.len(), chunk.rest.is_some()), (3, false));
    let after = Key::from_internal(chunk.rows[2].key.clone()).unwrap();
    let rest = right.export_chunk(Some(Key::from_name(b"k005").unwrap()), 1 << 20).await.unwrap();
    assert_eq!((rest.rows.len(), rest.rest.is_some()), (3, true));
    assert_eq!(after.name(), b"k002");
}

/// The file's highest timestamp is that of the left shard, and does not cover the rows ingested from the
/// right shard.
#[tokio::test]
async fn change_feed_includes_rows_flushed_before_the_merge_completed() {
    let disk = RamDisk::default();
    let (left, mut log) = half(&disk, "left", "a", "k050");
    let (right, mut other) = half(&disk, "right", "k050", "");
    other.stamp = log.stamp.plus(1 << 40);
    let after = other.stamp;
    put_numbered(&mut other, 50, 60);
    other.replay(&right);
    log.ingest(&right, &mut other, ATTEMPT).await;
    log.replay(&left);
    flush(&left).await.unwrap();
    log.take_over(ATTEMPT);
    log.replay(&left);
    let (range, upto) = (KeyRange::user(), other.stamp);
    let query = ChangeQuery { range: range.clone(), after, upto, from: Timestamp::ZERO };
    assert_eq!(left.changes(&query).await.unwrap().changes.len(), 10);
    let query = VersionQuery { range, start_stamp: Timestamp::ZERO, after, upto };
    assert_eq!(left.versions_between(query).await.unwrap().versions.len(), 10);
}
