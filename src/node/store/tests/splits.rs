//! Shard splits: the child's contents are the same regardless of when the parent flushes or compacts.

use super::engines::compact_fully;
use super::*;
use nodenomad_machine::disk::Disk;

fn put_numbered(log: &mut Log, from: usize, to: usize) {
    for n in from..to {
        log.write(vec![put(format!("k{n:03}"), &format!("{n}"), 0)]);
    }
}

/// A store with a hundred keys in its file and none in memory.
async fn flushed_parent() -> (RamDisk, Log, Store) {
    let disk = RamDisk::default();
    let mut log = Log::new();
    put_numbered(&mut log, 0, 100);
    let parent = open(&disk, "parent");
    log.replay(&parent);
    flush(&parent).await.unwrap();
    (disk, log, parent)
}

/// Creates the child, and checks that completing its file and reopening it change nothing.
async fn child(disk: &RamDisk, parent: &Store, dir: &str) -> Store {
    let (child_store, file) = create_child(parent, dir).await.unwrap();
    let expected = child_store.digest().await.unwrap();
    file.finish().await.unwrap();
    assert_eq!(child_store.digest().await.unwrap(), expected);
    child_store.close().await;
    let opened = open_with(disk, dir, CHILD, options());
    assert_eq!(
        opened.digest().await.unwrap(),
        expected,
        "the file holds the rows that the child had in memory"
    );
    opened
}

#[tokio::test]
async fn children_created_early_or_late_have_the_same_contents() {
    let disk = RamDisk::default();
    let mut log = Log::new();
    put_numbered(&mut log, 0, 100);
    put_numbered(&mut log, 40, 70); // overwrite keys to create history
    let (early, late) = (open(&disk, "early"), open(&disk, "late"));
    log.replay_until(&late, 60);
    flush(&late).await.unwrap();
    log.split(&early, "k050");
    let one = child(&disk, &early, "one").await;
    put_numbered(&mut log, 0, 50);
    log.watermark(log.stamp);
    log.replay(&late);
    flush(&late).await.unwrap();
    compact_fully(&late).await.unwrap();
    let other = child(&disk, &late, "other").await;
    assert_eq!(one.digest().await.unwrap(), other.digest().await.unwrap());
    assert_eq!(one.applied().0, Some(wire::LogId::default()));
    assert_eq!(names(&one), (50..100).map(|n| format!("k{n:03}")).collect::<Vec<_>>());
    assert_eq!(names(&late), (0..50).map(|n| format!("k{n:03}")).collect::<Vec<_>>());
    assert_eq!(late.digest().await.unwrap(), log.digest().await);
}

#[tokio::test]
async fn parent_trims_the_childs_rows_after_the_split_is_finalized() {
    let disk = RamDisk::default();
    let mut log = Log::new();
    put_numbered(&mut log, 0, 100);
    let parent = open(&disk, "parent");
    log.split(&parent, "k030");
    flush(&parent).await.unwrap();
    assert_eq!(parent.split_key().await.unwrap().unwrap().name(), b"k016");
    compact_fully(&parent).await.unwrap();
    assert_eq!(parent.stats().keys, 100, "the rows stay while the child may be rebuilt from them");
    let child_store = child(&disk, &parent, "child").await;
    log.finalize_split();
    log.replay(&parent);
    flush(&parent).await.unwrap();
    for (half, keys) in [(&parent, 30), (&child_store, 70)] {
        let before = half.digest().await.unwrap();
        assert!(!half.has_foreign_rows());
        compact_fully(half).await.unwrap();
        assert_eq!(half.stats().keys, keys);
        assert_eq!(half.digest().await.unwrap(), before);
    }
}

/// The child takes rows from the parent's file and from several memtables, with and without older versions.
#[tokio::test]
async fn child_does_not_depend_on_when_the_parent_flushed() {
    for case in 0..8 {
        let [advances_watermark, flushes_before, flushes_after] = [1, 2, 4].map(|bit| case & bit != 0);
        let (disk, mut log, parent) = flushed_parent().await;
        put_numbered(&mut log, 20, 140);
        log.replay(&parent);
        match flushes_before {
            true => _ = flush(&parent).await.unwrap(),
            false => _ = parent.digest().await.unwrap(), // freezes the memtable
        }
        put_numbered(&mut log, 40, 150);
        if advances_watermark {
            log.watermark(log.stamp);
        }
        put_numbered(&mut log, 60, 80);
        log.split(&parent, "k050");
        if flushes_after {
            flush(&parent).await.unwrap();
        }
        let unflushed = open(&disk, "unflushed");
        log.replay(&unflushed);
        let (one, other) = (child(&disk, &parent, "one").await, child(&disk, &unflushed, "other").await);
        assert_eq!(one.digest().await.unwrap(), other.digest().await.unwrap(), "case {case}");
        assert_eq!(names(&one).len(), 150 - 50);
    }
}

/// Overwritten keys must not count as new keys, or a new child would be split again needlessly.
#[tokio::test]
async fn child_estimates_its_key_count_correctly() {
    let (disk, mut log, parent) = flushed_parent().await;
    put_numbered(&mut log, 40, 100);
    log.replay(&parent);
    put_numbered(&mut log, 50, 100);
    log.split(&parent, "k050");
    let child_store = child(&disk, &parent, "child").await;
    assert_eq!((child_store.stats().memtable_rows, child_store.stats().keys), (0, 50));
}

/// A replica that installs a snapshot during a split creates the child from that snapshot.
#[tokio::test]
async fn child_includes_the_rows_of_an_installed_snapshot() {
    let (disk, mut log, behind) = flushed_parent().await;
    let ahead = open(&disk, "ahead");
    put_numbered(&mut log, 100, 200);
    log.split(&ahead, "k050");
    flush(&ahead).await.unwrap();
    engines::send_snapshot(&ahead, &behind).await.unwrap();
    assert_eq!(names(&child(&disk, &behind, "child").await).len(), 200 - 50);
}

/// Closing waits for the child's file, because the caller may remove the parent's directory next.
#[tokio::test]
async fn closing_the_parent_ends_the_creation_of_the_childs_file() {
    let (disk, mut log, parent) = flushed_parent().await;
    log.split(&parent, "k050");
    let (child_store, file) = create_child(&parent, "child").await.unwrap();
    let mut closing = std::pin::pin!(parent.close());
    assert!(poll_once(closing.as_mut()).is_none());
    assert!(matches!(file.finish().await, Err(StoreError::Closed)));
    closing.await;
    assert!(matches!(child_store.apply(Vec::new()), Err(StoreError::Closed)));
    assert!(is_incomplete_child(&disk, Path::new("child")).unwrap());
}

/// Clients do not wait for the child's file. Until the file is complete, it has a temporary name and nothing
/// is flushed. After an interruption it is rebuilt from the parent's rows, and the log supplies the later
/// writes.
#[tokio::test]
async fn child_serves_requests_before_its_file_is_complete() {
    let (disk, mut log, parent) = flushed_parent().await;
    put_numbered(&mut log, 60, 120);
    log.split(&parent, "k050");
    let name = Path::new("child/shard.redb");
    let (first, file) = create_child(&parent, "child").await.unwrap();
    let mut since = log.of_child();
    put_numbered(&mut since, 70, 130);
    since.replay(&first);
    let whole = first.digest().await.unwrap();
    assert_eq!(names(&first).len(), 130 - 50);
    assert!(!first.is_file_complete() && !disk.exists(name).unwrap());
    let flushing = tokio::spawn({
        let first = first.clone();
        async move { flush(&first).await }
    });
    tokio::task::yield_now().await;
    assert!(!flushing.is_finished());
    flushing.abort();
    drop(file); // simulate a crash

    let again = create_finished_child(&parent, "child").await;
    assert!(again.is_file_complete() && disk.exists(name).unwrap());
    since.replay(&again);
    assert_eq!(again.digest().await.unwrap(), whole);
    flush(&again).await.unwrap();
    assert_eq!(again.digest().await.unwrap(), whole);
}

/// A transaction's writes get their timestamp when it commits on another shard, so they can arrive after many
/// writes with higher timestamps.
#[tokio::test]
async fn child_includes_late_transaction_writes() {
    let identity = wire::Identity { client: 9, sequence: 1, first_seen: 1 << 20, lowest_awaited: 1 };
    let step = |log: &mut Log, kind| {
        log.stamp = log.stamp.plus(1);
        let steps = vec![wire::Step { identity: Some(identity), kind: Some(kind) }];
        log.entry(wire::entry::Kind::Batch(wire::Batch { stamp: log.stamp.0, steps, ..Default::default() }));
    };
    for case in 0..4 {
        let [flushes_before, flushes_after] = [1, 2].map(|bit| case & bit != 0);
        let (disk, mut log, parent) = flushed_parent().await;
        let late = open(&disk, "late");
        let then = vec![put("k070", "late", 0), put("k0705", "new", 0), delete("k071")];
        let part = Some(wire::Transaction { then, ..Default::default() });
        step(&mut log, wire::step::Kind::Prepare(wire::Prepare { part, home: key("z").to_bytes() }));
        log.stamp = log.stamp.plus(1);
        let committed_at = log.stamp.0;
        put_numbered(&mut log, 40, 70);
        put_numbered(&mut log, 60, 70);
        log.replay(&parent);
        if flushes_before {
            flush(&parent).await.unwrap();
        }
        step(&mut log, wire::step::Kind::Resolve(wire::Resolve { committed_at }));
        put_numbered(&mut log, 72, 80);
        log.replay(&parent);
        if flushes_after {
            flush(&parent).await.unwrap();
        }
        log.split(&parent, "k050");
        log.replay(&late);
        let one = create_finished_child(&parent, "early child").await;
        let other = child(&disk, &late, "late child").await;
        assert_eq!(one.digest().await.unwrap(), other.digest().await.unwrap(), "case {case}");
        let found = ["k070", "k0705", "k071"].map(|name| value(&one, name));
        assert_eq!(found, [Some("late".into()), Some("new".into()), None], "case {case}");
    }
}

#[tokio::test]
async fn compaction_drops_the_childs_rows_only_after_the_split_is_finalized() {
    let (disk, mut log, parent) = flushed_parent().await;
    log.split(&parent, "k050");
    flush(&parent).await.unwrap();
    compact_fully(&parent).await.unwrap();
    assert_eq!(names(&child(&disk, &parent, "child").await).len(), 50);
    log.finalize_split();
    log.replay(&parent);
    flush(&parent).await.unwrap();
    compact_fully(&parent).await.unwrap();
    assert_eq!((parent.has_foreign_rows(), parent.stats().file_rows), (false, 50));
    assert_eq!(parent.digest().await.unwrap(), log.digest().await);
}
